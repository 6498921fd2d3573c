//! Checks each site of a stack after a deployment, and prints its URL or what is still missing.
//!
//! A URL is called working only if the cluster finds no failure on its path, its name leads to this cluster,
//! and a request from here gets an answer. While a user moves in, the name may still lead to the old server,
//! so an answer alone proves nothing.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use crate::cli::ctl::diagnosis::text::line;
use crate::cli::ctl::stack::objects::Stack;
use crate::cli::ctl::stack::{items, kind};
use crate::cli::ctl::{diagnosis, output};
use crate::client::{Client, PatchKind, WriteOptions};
use crate::compose::routes::Site;
use crate::model::finding::{
    CERTIFICATE_STEP, CERTIFICATES_OFF, ENABLE_CERTIFICATES, Explanation, Finding, Outcome,
    Severity, Step,
};
use crate::object::well_known::annotation::ACME_ORDER_PREFIX;
use crate::object::{Value, meta};
use crate::stdx::net::connector;
use crate::stdx::net::tls::TrustedCertificates;

/// How long to wait for a certificate. An order takes a few seconds if the host name leads to the cluster.
const CERTIFICATE_WAIT: Duration = Duration::from_secs(60);
/// The time that the nodes have to learn of a new route.
const ROUTE_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// More sites than this are not checked, so that a deployment ends in reasonable time.
const SITES_MAX: usize = 50;

/// Where a host name leads.
#[derive(Debug, PartialEq)]
enum Dns {
    Missing,
    Here,
    /// To addresses that the cluster does not know as its own. They may belong to a router or a CDN in front.
    Elsewhere(BTreeSet<IpAddr>),
}

/// What the cluster says about a site's certificate.
#[derive(Debug, PartialEq)]
enum Certificate {
    NotWanted,
    Valid,
    /// No ACME server is set, and the site is served over HTTP.
    Off,
    /// No ACME server is set, and the site is served only over HTTPS.
    OffButNeeded,
    Missing,
}

/// What the cluster says about a site.
struct Verdict {
    certificate: Certificate,
    failure: Option<Finding>,
}

struct Checker<'a> {
    stack: &'a Stack<'a>,
    /// The addresses at which the cluster serves the stack's routes.
    addresses: BTreeSet<IpAddr>,
    /// The stack's Ingress, IngressRoutes and Middlewares.
    routes: Vec<Value>,
    started: Instant,
}

/// Prints a line for each site, and below it what is missing.
pub(crate) async fn print(stack: &Stack<'_>, sites: &[Site]) -> Result<()> {
    if sites.is_empty() {
        return Ok(());
    }

    let started = Instant::now();
    let mut checker = Checker { stack, addresses: BTreeSet::new(), routes: Vec::new(), started };
    checker.read_addresses().await?;

    for site in sites.iter().take(SITES_MAX) {
        output::print(&checker.check(site).await?)?;
    }
    if sites.len() > SITES_MAX {
        output::print(&format!("{} more sites were not checked\n", sites.len() - SITES_MAX))?;
    }
    Ok(())
}

impl Checker<'_> {
    /// Reads the stack's routes, and waits briefly until they have addresses. The leader publishes the
    /// addresses of a new Ingress a moment after its creation.
    async fn read_addresses(&mut self) -> Result<()> {
        loop {
            self.routes = self.stack.routes().await?;
            let entries = self.routes.iter();
            let entries = entries.flat_map(|it| items(&it["status"]["loadBalancer"]["ingress"]));
            self.addresses = entries.filter_map(|it| it["ip"].as_str()?.parse().ok()).collect();

            if !self.addresses.is_empty() || self.started.elapsed() > ROUTE_WAIT {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn check(&self, site: &Site) -> Result<String> {
        let Site { service, host, path, .. } = site;
        if host.starts_with('*') {
            return Ok(line(
                0,
                &format!("{service}: the hosts {host} are routed, but not checked"),
            ));
        }

        let dns = self.look_up(host).await;
        if dns != Dns::Missing {
            self.retry_failed_order(host).await?;
        }
        let verdict = match self.wait_for_verdict(site, &dns).await {
            Ok(verdict) => verdict,
            Err(error) => {
                return Ok(line(
                    0,
                    &format!("{service}: {host} is routed, but not checked: {error}"),
                ));
            }
        };

        let is_plain = matches!(verdict.certificate, Certificate::NotWanted | Certificate::Off);
        let url = format!("{}://{host}{path}", if is_plain { "http" } else { "https" });
        let mut missing = self.missing_steps(host, &dns, &verdict);
        if missing.is_empty() {
            missing.extend(request(&url).await.err());
        }

        let state = if missing.is_empty() { "is working" } else { "is not working yet" };
        if verdict.certificate == Certificate::Off {
            missing.push(format!("For HTTPS, run `{ENABLE_CERTIFICATES}` on a master."));
        }
        let steps: String = missing.iter().map(|step| line(2, step)).collect();
        Ok(line(0, &format!("{service}: {url} {state}")) + &steps)
    }

    async fn look_up(&self, host: &str) -> Dns {
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
        let found = lookup.into_iter().flatten().flatten();
        let found: BTreeSet<IpAddr> = found.map(|address| address.ip().to_canonical()).collect();

        if found.is_empty() {
            Dns::Missing
        } else if found.is_disjoint(&self.addresses) {
            Dns::Elsewhere(found)
        } else {
            Dns::Here
        }
    }

    /// Makes the cluster retry a failed certificate order now. The pause between orders grows to a day, and
    /// the usual cause of the failure is a missing DNS record that the user has added since.
    async fn retry_failed_order(&self, host: &str) -> Result<()> {
        for ingress in &self.routes {
            let mut entries = items(&ingress["spec"]["tls"]).iter();
            let Some(entry) = entries.find(|entry| entry["hosts"][0] == host) else { continue };

            let annotations = meta::annotations(ingress).into_iter().flatten();
            for (key, state) in annotations.filter(|(key, _)| key.starts_with(ACME_ORDER_PREFIX)) {
                let state: Value =
                    serde_json::from_str(state.as_str().unwrap_or_default()).unwrap_or_default();
                if state["secret"] == entry["secretName"] && state["error"].is_string() {
                    let patch = json!({"metadata": {"annotations": {key: null}}});
                    let target = self.stack.target(ingress).await?;
                    let http = &self.stack.session.http;
                    http.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
                }
            }
        }
        Ok(())
    }

    async fn wait_for_verdict(&self, site: &Site, dns: &Dns) -> Result<Verdict> {
        loop {
            let verdict = self.ask_cluster(site).await?;
            let is_ordering = verdict.certificate == Certificate::Missing && *dns != Dns::Missing;
            let patience = match verdict.failure {
                Some(_) => ROUTE_WAIT,
                None if is_ordering => CERTIFICATE_WAIT,
                None => return Ok(verdict),
            };

            if self.started.elapsed() > patience {
                return Ok(verdict);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn ask_cluster(&self, site: &Site) -> Result<Verdict> {
        let scheme = if site.has_tls { "https" } else { "http" };
        let url = format!("{scheme}://{}{}", site.host, site.path);
        let response = diagnosis::request(self.stack.session, "why", &[("url", &url)]).await?;
        let Explanation { steps, findings, .. } = Explanation::deserialize(&response)?;

        let has_passed =
            steps.iter().any(|it| it.name == CERTIFICATE_STEP && it.outcome == Outcome::Passed);
        let is_off = findings.iter().any(|finding| finding.reason == CERTIFICATES_OFF);
        let certificate = match site.has_tls {
            false => Certificate::NotWanted,
            true if has_passed => Certificate::Valid,
            true if is_off && site.has_http => Certificate::Off,
            true if is_off => Certificate::OffButNeeded,
            true => Certificate::Missing,
        };

        let failure = findings.into_iter().find(|finding| finding.severity != Severity::Risk);
        Ok(Verdict { certificate, failure: self.other_route(site, &steps).or(failure) })
    }

    /// Returns a finding if the requests for a site go to a route of somebody else, which may well be
    /// healthy.
    fn other_route(&self, site: &Site, steps: &[Step]) -> Option<Finding> {
        let mut subjects = steps.iter().flat_map(|step| &step.subject);
        let route = subjects.find(|it| it.kind == "Ingress" || it.kind.ends_with("Route"))?;
        let is_own = route.namespace == self.stack.namespace
            && self.routes.iter().any(|it| kind(it) == route.kind && meta::name(it) == route.name);

        let summary = format!(
            "The requests go to the {} {}/{}, which had {} first.",
            route.kind, route.namespace, route.name, site.host
        );
        let advice = "Choose another host name, or remove that route.";
        (!is_own).then(|| Finding::broken("HostConflict", summary).advice(advice))
    }

    fn missing_steps(&self, host: &str, dns: &Dns, verdict: &Verdict) -> Vec<String> {
        let own = describe(&self.addresses);
        let mut steps = Vec::new();
        match dns {
            Dns::Missing => steps.push(format!("Add a DNS record that leads {host} to {own}.")),
            // A valid certificate shows that the name leads here, if by way of a router.
            Dns::Elsewhere(found) if verdict.certificate != Certificate::Valid => {
                let found = describe(found);
                steps.push(format!(
                    "{host} leads to {found}. Unless that forwards to this cluster, change the DNS \
                     record to {own}."
                ));
            }
            _ => {}
        }

        match &verdict.failure {
            Some(failure) => {
                steps.push(failure.summary.clone());
                steps.extend(failure.evidence.iter().cloned());
                steps.push(format!("{} {}", failure.advice, failure.command));
            }
            None if verdict.certificate == Certificate::Missing => steps.push(
                "The certificate follows once the name leads here and port 80 is open. Deploy again \
                 then, to order it at once."
                    .to_owned(),
            ),
            None if verdict.certificate == Certificate::OffButNeeded => steps.push(format!(
                "Browsers warn until it has a certificate. Run `{ENABLE_CERTIFICATES}` on a master."
            )),
            None => {}
        }
        steps
    }
}

/// Returns the public ones among some addresses, or else all of them.
fn describe(addresses: &BTreeSet<IpAddr>) -> String {
    let is_public = |address: &&IpAddr| match address {
        IpAddr::V4(address) => !address.is_private() && !address.is_loopback(),
        IpAddr::V6(address) => !address.is_unique_local() && !address.is_loopback(),
    };
    let mut shown = Vec::from_iter(addresses.iter().filter(is_public).map(IpAddr::to_string));
    if shown.is_empty() {
        shown.extend(addresses.iter().map(IpAddr::to_string));
    }

    if shown.is_empty() { "the server's address".to_owned() } else { shown.join(", ") }
}

/// Requests a URL as a visitor would. The error says what went wrong.
async fn request(url: &str) -> Result<(), String> {
    let send = async {
        let tls = TrustedCertificates::of_system().client_builder()?.with_no_client_auth();
        let client = connector::http_client(url, tls).timeout(REQUEST_TIMEOUT).build()?;
        anyhow::Ok(client.get(url).send().await?.status())
    };

    match send.await {
        Ok(status) if status.is_server_error() => {
            Err(format!("It answers {status}. `clusterd ctl stack logs` shows the services' logs."))
        }
        Ok(_) => Ok(()),
        Err(error) => Err(format!(
            "The cluster serves it, but a request from here failed: {}. Check that the firewall \
             admits ports 80 and 443.",
            error.root_cause()
        )),
    }
}
