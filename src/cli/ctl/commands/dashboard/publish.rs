//! `ctl dashboard publish`: serves the dashboard under a host name, through the ingress.
//!
//! The route is served only over HTTPS, and only on a host name that no other Ingress has: a page of the
//! same origin could read the session token. It leads to the Service `kubernetes`, so any master serves it.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::Session;
use crate::client::{Client, DeleteOptions, ListOptions, PatchKind, Target, WriteOptions};
use crate::model::published_dashboard::{self, NAME};
use crate::object::selector::is_dns_subdomain;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::annotation::TLS_ACME;
use crate::object::{Gvr, Value, meta};
use crate::stdx::net::ip::IpCidr;

const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ALLOW_LIST: &str = "nginx.ingress.kubernetes.io/allowlist-source-range";
/// The idle timeout of the route. It is long because watches, followed logs and terminals may send nothing
/// for a long time.
const IDLE_TIMEOUT_SECONDS: &str = "3600";

#[derive(Args, Clone, Debug)]
pub(super) struct Publish {
    /// Host name that leads to the cluster, and that no other site uses
    #[arg(required_unless_present = "undo", value_parser = parse_host)]
    host: Option<String>,
    /// Admit only clients from this network, such as 203.0.113.0/24, or 0.0.0.0/0 for all of IPv4
    /// (repeatable) [default: the networks given before, or else all]
    #[arg(long, value_name = "CIDR")]
    allow: Vec<IpCidr>,
    /// Use the certificate in this Secret of kube-system, in place of an automatic one
    #[arg(long, value_name = "NAME")]
    tls_secret: Option<String>,
    /// Remove the route
    #[arg(long, conflicts_with_all = ["host", "allow", "tls_secret"])]
    undo: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("give only a host name, such as dashboard.example.com")]
struct InvalidHost;

fn parse_host(text: &str) -> Result<String, InvalidHost> {
    let host = text.trim_end_matches('.').to_ascii_lowercase();
    let is_name = is_dns_subdomain(&host) && host.parse::<std::net::IpAddr>().is_err();
    if is_name { Ok(host) } else { Err(InvalidHost) }
}

fn service_target() -> Target {
    Target::object(&Gvr::new("", "v1", "services"), SYSTEM_NAMESPACE, NAME)
}

impl Publish {
    pub(super) async fn run(&self, session: &Session) -> Result<i32> {
        let Some(host) = self.host.as_deref().filter(|_| !self.undo) else {
            return remove(session).await.map(|()| 0);
        };

        let earlier = find_own_route(session, host).await?;
        let allowed = match self.allow.as_slice() {
            [] => meta::text(&earlier, &["metadata", "annotations", ALLOW_LIST]).to_owned(),
            networks => Vec::from_iter(networks.iter().map(IpCidr::to_string)).join(","),
        };

        let options =
            WriteOptions { field_manager: NAME.to_owned(), force: true, ..WriteOptions::default() };
        session.http.patch(&service_target(), PatchKind::Apply, service(), &options).await?;
        let route = self.ingress(host, &allowed);
        session
            .http
            .patch(&published_dashboard::ingress(), PatchKind::Apply, route, &options)
            .await?;

        let clients = if allowed.is_empty() { "any address" } else { &allowed };
        notice!(
            "The dashboard calls the cluster's API, so {host} also accepts the cluster's tokens, from {clients}."
        );
        wait_for_certificate(session, host).await?;

        output::print(&format!("https://{host}/ui/\n"))?;
        notice!("For a link that signs you in, run `clusterd ctl dashboard`.");
        Ok(0)
    }

    fn ingress(&self, host: &str, allowed: &str) -> Value {
        let mut annotations = json!({
            "nginx.ingress.kubernetes.io/app-root": "/ui/",
            "nginx.ingress.kubernetes.io/backend-protocol": "HTTPS",
            "nginx.ingress.kubernetes.io/force-ssl-redirect": "true",
            "nginx.ingress.kubernetes.io/proxy-read-timeout": IDLE_TIMEOUT_SECONDS,
        });
        if self.tls_secret.is_none() {
            annotations[TLS_ACME] = "true".into();
        }
        if !allowed.is_empty() {
            annotations[ALLOW_LIST] = allowed.into();
        }

        // With a Secret for each host, the certificate of an earlier host is never taken for this one's.
        let secret = self.tls_secret.clone().unwrap_or_else(|| format!("{host}-tls"));
        let backend = json!({"service": {"name": NAME, "port": {"number": 443}}});
        let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "Ingress",
            "metadata": {"name": NAME, "namespace": SYSTEM_NAMESPACE, "annotations": annotations},
            "spec": {
                "ingressClassName": "clusterd",
                "tls": [{"hosts": [host], "secretName": secret}],
                "rules": [{"host": host, "http": {"paths": [path]}}],
            },
        })
    }
}

/// Returns an ExternalName Service that leads to the API. The route needs it, because an Ingress can name
/// only a Service of its own namespace.
fn service() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": NAME, "namespace": SYSTEM_NAMESPACE},
        "spec": {
            "type": "ExternalName",
            "externalName": "kubernetes.default.svc",
            "ports": [{"name": "https", "port": 443}],
        },
    })
}

/// Returns the dashboard's Ingress, or null if there is none. Fails if another Ingress has `host`.
async fn find_own_route(session: &Session, host: &str) -> Result<Value> {
    let all = Target::all(&published_dashboard::ingress().gvr, "");
    let mut own = Value::Null;

    for item in session.http.list(&all, &ListOptions::default()).await?.items {
        let ingress: Value = serde_json::from_slice(&item)?;
        let namespace = meta::text(&ingress, &["metadata", "namespace"]);
        let name = meta::name(&ingress);
        if namespace == SYSTEM_NAMESPACE && name == NAME {
            own = ingress;
            continue;
        }

        let mut rules = ingress["spec"]["rules"].as_array().into_iter().flatten();
        ensure!(
            !rules.any(|rule| rule["host"] == host),
            "the Ingress {namespace}/{name} serves {host}, and its pages could read the dashboard's \
             sessions: choose a host name that nothing else uses"
        );
    }
    Ok(own)
}

async fn wait_for_certificate(session: &Session, host: &str) -> Result<()> {
    let deadline = Instant::now() + CERTIFICATE_TIMEOUT;
    notice!("Waiting for the certificate.");

    while published_dashboard::host(&session.http).await.is_none() {
        if Instant::now() >= deadline {
            bail!(
                "{host} has no certificate yet. The route stays, and works once it has one. An \
                 automatic certificate needs `clusterd acme enable`, a DNS record that leads to \
                 this cluster, and an open port 80. To see what is missing, run `clusterd ctl why \
                 https://{host}/ui/`"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Deletes the dashboard's Ingress and Service. The certificate's Secret stays, so that publishing again does
/// not have to order a new certificate.
async fn remove(session: &Session) -> Result<()> {
    for target in [published_dashboard::ingress(), service_target()] {
        match session.http.delete(&target, &DeleteOptions::default()).await {
            Err(status) if !status.is_not_found() => return Err(status.into()),
            _ => {}
        }
    }
    output::print("The dashboard is not published. It is served only on the API's port.\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_host_name_is_published() {
        assert_eq!(parse_host("Dash.Example.com.").unwrap(), "dash.example.com");

        for refused in ["", "*.example.com", "https://a.org", "a.org:443", "a.org/ui", "192.0.2.1"]
        {
            assert!(parse_host(refused).is_err(), "{refused}");
        }
    }
}
