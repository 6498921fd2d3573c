//! `ctl dashboard publish`: serves the dashboard under a host name, through the ingress.
//!
//! The route is served only over HTTPS. It leads to the Service `kubernetes`, so any master serves it. The
//! ingress knows the route by its name: it serves nothing else on that host name, verifies the masters, and
//! has them accept only sessions.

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
/// The kinds that can have a host name, each with its group, version and resource.
const ROUTE_KINDS: [(&str, &str, &str, &str); 5] = [
    ("Ingress", "networking.k8s.io", "v1", "ingresses"),
    ("IngressRoute", "traefik.io", "v1alpha1", "ingressroutes"),
    ("HTTPRoute", "gateway.networking.k8s.io", "v1", "httproutes"),
    ("GRPCRoute", "gateway.networking.k8s.io", "v1", "grpcroutes"),
    ("TLSRoute", "gateway.networking.k8s.io", "v1", "tlsroutes"),
];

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

        let earlier = match session.http.get(&published_dashboard::ingress()).await {
            Err(status) if status.is_not_found() => Value::Null,
            other => other?,
        };
        if earlier["spec"]["rules"][0]["host"] != host {
            check_unused(session, host).await?;
        }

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

        if !allowed.is_empty() {
            notice!("{host} admits only clients from {allowed}.");
        }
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

/// Fails if a route names `host`, because the dashboard would take the name from that route's site.
async fn check_unused(session: &Session, host: &str) -> Result<()> {
    for (kind, group, version, resource) in ROUTE_KINDS {
        let all = Target::all(&Gvr::new(group, version, resource), "");
        let routes = match session.http.list(&all, &ListOptions::default()).await {
            Err(status) if status.is_not_found() => continue,
            other => other?,
        };

        for item in routes.items {
            let route: Value = serde_json::from_slice(&item)?;
            ensure!(
                !names_host(&route["spec"], host),
                "the {kind} {}/{} serves {host}, and the dashboard needs the whole name: choose a \
                 host name that nothing else uses",
                meta::namespace(&route),
                meta::name(&route)
            );
        }
    }
    Ok(())
}

/// Returns whether the `spec` of one of the [`ROUTE_KINDS`] has exactly this host.
fn names_host(spec: &Value, host: &str) -> bool {
    let items = |field: &str| spec[field].as_array().into_iter().flatten();
    let quoted = format!("`{host}`");

    items("rules").any(|rule| rule["host"] == host)
        || items("hostnames").any(|name| *name == host)
        || items("routes").any(|route| meta::text(route, &["match"]).contains(&quoted))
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
    fn a_route_of_any_kind_can_use_the_name() {
        for spec in [
            json!({"rules": [{"host": "a.test"}]}),
            json!({"hostnames": ["a.test"], "rules": [{}]}),
            json!({"routes": [{"match": "Host(`a.test`) && PathPrefix(`/b`)"}]}),
        ] {
            assert!(names_host(&spec, "a.test") && !names_host(&spec, "test"), "{spec}");
        }
    }

    #[test]
    fn only_a_plain_host_name_is_published() {
        assert_eq!(parse_host("Dash.Example.com.").unwrap(), "dash.example.com");

        for refused in ["", "*.example.com", "https://a.org", "a.org:443", "a.org/ui", "192.0.2.1"]
        {
            assert!(parse_host(refused).is_err(), "{refused}");
        }
    }
}
