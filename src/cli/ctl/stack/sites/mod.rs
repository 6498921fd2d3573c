//! Checks each site of a stack after a deployment, and prints its URL or what is still missing.
//!
//! A URL is called working only if the cluster finds no failure on its path, and every address of its name
//! answers with this site. While a user moves in, the name may still lead to the old server, so an answer
//! alone proves nothing.

mod removed;
mod visit;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

pub(super) use self::removed::{describe_removed, left_behind};
use self::visit::{Visit, Visitor};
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
use crate::object::ingress::site_id;
use crate::object::well_known::annotation::ACME_ORDER_PREFIX;
use crate::object::{Value, meta};

/// How long to wait for a certificate. An order takes a few seconds if the host name leads to the cluster.
const CERTIFICATE_WAIT: Duration = Duration::from_secs(60);
/// The time that the nodes have to learn of a new route.
const ROUTE_WAIT: Duration = Duration::from_secs(10);
/// For so long, a failed request is repeated. The node that `why` asks may be ahead of the others.
const VISIT_WAIT: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
const CONCURRENT_CHECKS: usize = 8;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// More sites than this are not checked, so that a deployment ends in reasonable time.
const SITES_MAX: usize = 50;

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
    sites: &'a [Site],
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
    let mut checker =
        Checker { stack, sites, addresses: BTreeSet::new(), routes: Vec::new(), started };
    checker.read_addresses().await?;

    let checks = Vec::from_iter(sites.iter().take(SITES_MAX).map(|site| checker.check(site)));
    let mut texts = stream::iter(checks).buffered(CONCURRENT_CHECKS);
    while let Some(text) = texts.next().await {
        output::print(&text?)?;
    }
    if sites.len() > SITES_MAX {
        output::print(&format!("{} more sites were not checked\n", sites.len() - SITES_MAX))?;
    }
    Ok(())
}

impl Checker<'_> {
    /// Waits before another attempt. A route is usually there at once, but a certificate takes seconds.
    async fn pause(&self) {
        tokio::time::sleep((self.started.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }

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
            self.pause().await;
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

        let dns = look_up(host).await;
        if !dns.is_empty() {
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
        let mut state = "is not working yet";
        if missing.is_empty() {
            let visits = self.visit(&url, &dns).await?;
            if visits.iter().all(|visit| *visit == Visit::Site) {
                state = "is working";
            } else if !visits.iter().any(|visit| matches!(visit, Visit::Failure(_))) {
                state = "is served, but could not be checked from here";
            }

            for visit in visits {
                if let Visit::Failure(text) | Visit::Unknown(text) = visit
                    && !missing.contains(&text)
                {
                    missing.push(text);
                }
            }
        }

        if verdict.certificate == Certificate::Off {
            missing.push(format!("For HTTPS, run `{ENABLE_CERTIFICATES}` on a master."));
        }
        let steps: String = missing.iter().map(|step| line(2, step)).collect();
        Ok(line(0, &format!("{service}: {url} {state}")) + &steps)
    }

    /// Requests a URL at each address. A failure is tried again while the nodes may still be learning of the
    /// route.
    async fn visit(&self, url: &str, addresses: &BTreeSet<IpAddr>) -> Result<Vec<Visit>> {
        let url = url.parse()?;
        let ids = self.routes.iter().map(|route| site_id(meta::uid(route)).to_string());
        let visitor = Visitor {
            own_addresses: &self.addresses,
            site_ids: ids.collect(),
            hosts: self.sites.iter().map(|site| site.host.as_str()).collect(),
        };

        loop {
            let visits = join_all(addresses.iter().map(|ip| visitor.visit(&url, *ip))).await;
            let has_failed = visits.iter().any(|visit| matches!(visit, Visit::Failure(_)));
            if !has_failed || self.started.elapsed() > VISIT_WAIT {
                return Ok(visits);
            }
            self.pause().await;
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

    async fn wait_for_verdict(&self, site: &Site, dns: &BTreeSet<IpAddr>) -> Result<Verdict> {
        loop {
            let verdict = self.ask_cluster(site).await?;
            let is_ordering = verdict.certificate == Certificate::Missing && !dns.is_empty();
            let patience = match verdict.failure {
                Some(_) => ROUTE_WAIT,
                None if is_ordering => CERTIFICATE_WAIT,
                None => return Ok(verdict),
            };

            if self.started.elapsed() > patience {
                return Ok(verdict);
            }
            self.pause().await;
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

        // An API may well have no page at the path of its site.
        let failure = findings
            .into_iter()
            .find(|finding| finding.severity != Severity::Risk && finding.reason != "OnlyNotFound");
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
        let advice = "Choose another host name, or remove that route. To add a path to another stack's site, name \
             this stack in that service's `x-clusterd: {shared_with: STACK}`.";
        (!is_own).then(|| Finding::broken("HostConflict", summary).advice(advice))
    }

    fn missing_steps(&self, host: &str, dns: &BTreeSet<IpAddr>, verdict: &Verdict) -> Vec<String> {
        let own = describe(&self.addresses);
        let mut steps = Vec::new();
        let has_no_certificate =
            matches!(verdict.certificate, Certificate::Missing | Certificate::OffButNeeded);
        let others = dns - &self.addresses;
        if dns.is_empty() {
            steps.push(format!("Add a DNS record that leads {host} to {own}."));
        } else if has_no_certificate && !others.is_empty() {
            // No request can tell whether those belong to this server, to a router or to a CDN.
            steps.push(format!(
                "{host} leads to {}. Unless that is this server or forwards to it, change the DNS \
                 record to {own}.",
                describe(&others)
            ));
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

/// Returns the addresses of a host name, in both families.
async fn look_up(host: &str) -> BTreeSet<IpAddr> {
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
    lookup.into_iter().flatten().flatten().map(|address| address.ip().to_canonical()).collect()
}
