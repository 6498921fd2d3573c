//! `ctl access`: gives a person or a CI job an expiring kubeconfig for one namespace, and confines it.
//!
//! The master grants, lists and revokes (`api::grants`). It checks a grant's arguments before the namespace
//! is confined.

mod addresses;
mod confine;
mod kubeconfig;
mod obstacles;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use http::{Method, Request, header};
use http_body_util::Full;
use jiff::Timestamp;
use serde::de::DeserializeOwned;

use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::model::confinement_rules::has_label;
use crate::object::grants::{GrantList, GrantRequest, Issued, LIFETIMES, PATH, Revoked, VIEW};
use crate::object::{Value, meta, time};
use crate::stdx::encoding::{duration, percent};
use confine::{Confine, namespace_target};
use kubeconfig::Destination;

/// Arguments of `ctl access`.
#[derive(Args, Debug)]
pub(crate) struct Access {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Keep a namespace's users from harming the hosts and other namespaces
    #[command(
        after_help = "Example:\n  clusterd ctl access confine shop --allow namespace/database"
    )]
    Confine(Confine),
    /// Print an expiring kubeconfig for a namespace; an earlier one of that name stops working
    #[command(after_help = "Example:\n  clusterd ctl access grant ci --role edit -n shop >ci.yaml")]
    Grant(Grant),
    /// List the grants of all namespaces, or of the one given with -n
    #[command(visible_alias = "list")]
    Ls {
        /// List those of all namespaces, even with -n
        #[arg(long, short = 'A')]
        all_namespaces: bool,
    },
    /// End a grant at once
    Revoke {
        /// Name of the person or job
        name: String,
    },
}

#[derive(Args, Debug)]
struct Grant {
    /// Name of the person or job
    name: String,
    /// view, edit, admin, or another ClusterRole or Role; any role but view confines the namespace
    #[arg(long)]
    role: String,
    /// Do not confine the namespace, although a role other than view can then become root on the hosts
    #[arg(long)]
    unconfined: bool,
    /// How long the kubeconfig works, such as 8h or 90d
    #[arg(long, default_value = "30d", value_parser = parse_lifetime)]
    duration: Duration,
    /// URL at which the grantee reaches the API, such as a public address that is forwarded to a master
    /// [default: that of your kubeconfig, or on a master its public address]
    #[arg(long, value_name = "URL")]
    server: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("use a time from 10m to 3650d, such as 8h or 90d")]
struct InvalidLifetime;

fn parse_lifetime(text: &str) -> Result<Duration, InvalidLifetime> {
    let lifetime = duration::parse_with_days(text);
    lifetime.filter(|lifetime| LIFETIMES.contains(lifetime)).ok_or(InvalidLifetime)
}

impl Access {
    pub(crate) async fn run(&self, global: &GlobalFlags) -> Result<i32> {
        let session = Session::open(global)?;

        match &self.action {
            Action::Confine(confine) => confine.run(&session, output::print).await?,
            Action::Grant(grant) => grant.run(global, &session).await?,
            Action::Ls { all_namespaces } => list(&session, *all_namespaces).await?,
            Action::Revoke { name } => revoke(&session, name).await?,
        }
        Ok(0)
    }
}

impl Grant {
    async fn run(&self, global: &GlobalFlags, session: &Session) -> Result<()> {
        let Self { name, role, .. } = self;
        let namespace = session.namespace.as_str();
        let destination = Destination::find(global, session, self.server.as_deref()).await?;
        let request = GrantRequest {
            namespace: namespace.to_owned(),
            name: name.clone(),
            role: role.clone(),
            expiration_seconds: self.duration.as_secs(),
            servers: destination.urls.clone(),
            trust: Some(destination.trust.clone()),
            unconfined: self.unconfined,
            ..GrantRequest::default()
        };

        if role != VIEW && !self.unconfined {
            submit(session, &GrantRequest { dry_run: true, ..request.clone() }).await?;
            let owner = session.get(&namespace_target(namespace)).await?;
            confine_for_grant(session, &owner).await.with_context(|| {
                format!(
                    "nothing was granted, because the role {role} needs a confined namespace \
                     (--unconfined skips that, and lets {name} become root on the hosts)"
                )
            })?;
        }

        let issued = submit(session, &request).await?;
        kubeconfig::print(&issued.kubeconfig)?;

        notice!(
            "{name} has the role {role} in the namespace {namespace} until {}, at {}.",
            issued.expires,
            destination.url()
        );
        destination.advise_on_network();
        if issued.replaces_earlier {
            notice!("The earlier kubeconfig of {name} no longer works.");
        }
        Ok(())
    }
}

async fn submit(session: &Session, request: &GrantRequest) -> Result<Issued> {
    call(session, Method::POST, PATH, serde_json::to_vec(request)?).await
}

/// Sends a request to the master's service for grants, and returns its answer.
async fn call<T: DeserializeOwned>(
    session: &Session,
    method: Method,
    path: &str,
    body: Vec<u8>,
) -> Result<T> {
    let request = Request::builder().method(method).uri(path);
    let request = request.header(header::CONTENT_TYPE, "application/json");

    match session.http.call(request.body(Full::from(body))?).await {
        Ok(answer) => serde_json::from_slice(&answer).context("cannot read the master's answer"),
        // This is a mistake in the command's arguments, and is printed like one.
        Err(status) if status.code == 400 => bail!("{status}"),
        Err(status) => Err(status.into()),
    }
}

/// Confines a namespace, unless that would stop one of its workloads or leave a way out of it.
async fn confine_for_grant(session: &Session, namespace: &Value) -> Result<()> {
    let name = meta::name(namespace);
    let obstacles = obstacles::find(session, name, has_label(namespace)).await?;
    ensure!(
        obstacles.is_empty(),
        "change these objects, or move them out of the namespace {name}:\n  {}",
        obstacles.join("\n  ")
    );

    if has_label(namespace) {
        return Ok(());
    }
    Confine::for_grant(name).run(session, print_as_notice).await
}

/// Prints to standard error, because the standard output of `grant` is the kubeconfig.
fn print_as_notice(text: &str) -> Result<()> {
    notice!("{}", text.trim_end());
    Ok(())
}

async fn revoke(session: &Session, name: &str) -> Result<()> {
    let namespace = &session.namespace;
    let path =
        format!("{PATH}?namespace={}&name={}", percent::encode(namespace), percent::encode(name));
    let Revoked { existed, warnings } = call(session, Method::DELETE, &path, Vec::new()).await?;

    for warning in warnings {
        notice!("Warning: {warning}");
    }
    ensure!(
        existed,
        "{name} has no grant in the namespace {namespace}: see `clusterd ctl access ls`, and pass -n"
    );

    output::print(&format!("revoked the access of {name} to the namespace {namespace}\n"))
}

async fn list(session: &Session, all_namespaces: bool) -> Result<()> {
    let is_scoped = session.namespace_is_explicit && !all_namespaces;
    let namespace = if is_scoped { session.namespace.as_str() } else { "" };
    let path = format!("{PATH}?namespace={}", percent::encode(namespace));
    let GrantList { items: grants } = call(session, Method::GET, &path, Vec::new()).await?;
    if grants.is_empty() {
        notice!("No grants found.");
        return Ok(());
    }

    let mut rows = vec![["NAMESPACE", "NAME", "ROLE", "EXPIRES"].map(str::to_owned).to_vec()];
    for grant in grants {
        let role = grant.role.unwrap_or_else(|| "<none>".to_owned());
        let expires = format_expiry(&grant.expires, Timestamp::now());
        rows.push(vec![grant.namespace, grant.name, role, expires]);
    }
    output::print(&ColumnWidths::default().lines(&rows))
}

fn format_expiry(expires: &str, now: Timestamp) -> String {
    match time::parse(expires).map(|end| end.as_second() - now.as_second()) {
        Some(left @ 1..) => format!("{expires} (in {})", time::human_duration(left)),
        Some(_) => format!("{expires} (expired)"),
        None => "<not issued>".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_grant_expires() {
        assert_eq!(parse_lifetime("2d").unwrap(), parse_lifetime("48h").unwrap());

        for refused in ["0", "0d", "9m", "-1d", "3651d", "30", "d", "99999999999d"] {
            assert!(parse_lifetime(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn an_expired_grant_is_marked() {
        let now = "2030-01-01T00:00:00Z".parse().unwrap();

        assert!(format_expiry("2030-01-31T00:00:00Z", now).ends_with("(in 30d)"));
        assert!(format_expiry("2030-01-01T00:00:00Z", now).ends_with("(expired)"));
    }
}
