//! The Services behind a route, and the URLs and ports at which an application is published.
//!
//! A URL has the scheme with which the ingress serves it now. A rule for a wildcard or for all hosts has no
//! URL.

use std::collections::BTreeSet;

use super::application::Members;
use super::inventory::{Item, Kind};
use super::path::facts::{INGRESS, served_in};
use super::workloads::pod_spec;
use crate::model::finding::{PublishedPort, Site, Subject};
use crate::model::request_path::{CertificateFault, Served, Table, rule_name};
use crate::object::annotations::HTTP_UNTIL_CERTIFICATE;
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};

const SITES_MAX: usize = 10;
const AFFECTED_SERVICES_MAX: usize = 10;

/// Returns the names of the Services of its own namespace to which a route leads.
///
/// The table knows every kind of route. The object also counts, for a route that is not being served.
pub(super) fn backends<'a>(route: &'a Item, table: Option<&'a Table>) -> BTreeSet<&'a str> {
    let namespace = &route.metadata.namespace;
    let served = served_in(table, route).into_iter().flat_map(|served| &served.backends);
    let served =
        served.filter(|backend| backend.namespace == *namespace).map(|backend| &backend.service);

    let spec = &route.route().spec;
    let of_paths = spec.rules.iter().flat_map(|rule| &rule.http.paths).map(|path| &path.backend);
    let of_ingress = of_paths.chain(&spec.default_backend).map(|backend| &backend.service.name);
    let references = spec.rules.iter().flat_map(|rule| &rule.backend_refs);
    let local = references
        .filter(|reference| reference.namespace.as_ref().is_none_or(|other| other == namespace));

    served
        .chain(of_ingress)
        .chain(local.map(|reference| &reference.name))
        .map(String::as_str)
        .collect()
}

/// Returns the Services to which an Ingress sends the requests for `hosts`. It returns none if it cannot
/// name them all, or if they are all the route's Services.
pub(super) fn services_of(route: &Item, hosts: &BTreeSet<&str>) -> Vec<Subject> {
    let spec = &route.route().spec;
    let rules = Vec::from_iter(spec.rules.iter().filter(|rule| hosts.contains(rule.host.as_str())));
    let named: BTreeSet<&str> = rules.iter().map(|rule| rule.host.as_str()).collect();

    let paths = rules.iter().flat_map(|rule| &rule.http.paths);
    let own = paths.map(|path| &path.backend).chain(&spec.default_backend);
    let names: BTreeSet<&str> = own.map(|backend| backend.service.name.as_str()).collect();
    if named != *hosts || names.len() > AFFECTED_SERVICES_MAX || names == backends(route, None) {
        return Vec::new();
    }
    names.into_iter().map(|name| Kind::SERVICE.subject(&route.metadata.namespace, name)).collect()
}

/// Returns the first few sites of an application. Of the paths of one host, only the shortest is listed.
pub(super) fn of(members: &Members<'_>, table: Option<&Table>) -> Vec<Site> {
    let mut hosts = BTreeSet::new();
    let mut sites = Vec::new();

    for route in members.routes.iter().take(SITES_MAX) {
        let served = served_in(table, route);
        let mut rules = rules_of(route, served, members);
        rules.sort_by_key(String::len);

        for rule in &rules {
            let (host, path) = rule.split_at(rule.find('/').unwrap_or(rule.len()));
            if sites.len() < SITES_MAX && is_plain(host) && hosts.insert(host.to_owned()) {
                // What follows the plain start of a path is a pattern.
                let is_literal = |letter: char| letter == '/' || is_plain_letter(letter);
                let path = path.split(|letter| !is_literal(letter)).next().unwrap_or("/");
                let url = origin(route, served, host) + path.trim_end_matches('.');
                sites.push(Site { url, route: route.subject() });
            }
        }
    }
    sites
}

/// Returns the first few ports on which an application is published without a route.
pub(super) fn ports(members: &Members<'_>) -> Vec<PublishedPort> {
    let of_services = members.services.iter().copied().flat_map(service_ports);
    let of_pods = members.workloads.iter().copied().flat_map(host_ports);
    let distinct: BTreeSet<PublishedPort> = of_services.chain(of_pods).take(SITES_MAX).collect();
    distinct.into_iter().collect()
}

fn service_ports(service: &Item) -> impl Iterator<Item = PublishedPort> {
    let view = service.service();
    let balanced = view.status.load_balancer.ingress.iter().find_map(|own| own.ip_or_hostname());
    let address = balanced.or(view.spec.external_ips.first().map(String::as_str));

    view.spec.ports.iter().filter_map(move |entry| {
        let port = if address.is_some() { entry.port } else { entry.node_port? };
        let address = address.map(str::to_owned);
        Some(PublishedPort { port, protocol: entry.protocol.clone(), address })
    })
}

/// Returns the ports that a workload's pods take on their nodes.
pub(super) fn host_ports(workload: &Item) -> impl Iterator<Item = PublishedPort> {
    let entries = pod_spec(workload).containers.iter().flat_map(|container| &container.ports);
    entries.filter(|entry| entry.host_port > 0).map(|entry| {
        let is_any = ["", "0.0.0.0", "::"].contains(&entry.host_ip.as_str());
        let address = (!is_any).then(|| entry.host_ip.clone());
        PublishedPort { port: entry.host_port, protocol: entry.protocol.clone(), address }
    })
}

/// Returns the hosts and paths that lead to the application. Only an Ingress tells them apart by backend.
fn rules_of(route: &Item, served: Option<&Served>, members: &Members<'_>) -> Vec<String> {
    if route.kind != INGRESS {
        return served.map(|served| served.rules.iter().cloned().collect()).unwrap_or_default();
    }

    let is_own = |name: &str| members.is_backend(&route.metadata.namespace, name);
    let has_own_backend = backends(route, None).into_iter().any(is_own);

    let mut rules = Vec::new();
    for rule in &route.route().spec.rules {
        let own = rule
            .http
            .paths
            .iter()
            .filter(|path| !has_own_backend || is_own(&path.backend.service.name));
        rules.extend(own.map(|path| rule_name(&rule.host, &path.path)));
    }
    rules
}

fn is_plain(host: &str) -> bool {
    !host.is_empty() && host.chars().all(is_plain_letter)
}

fn is_plain_letter(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "-._".contains(letter)
}

/// Returns the scheme, the host and, unless it is the usual one, the port.
fn origin(route: &Item, served: Option<&Served>, host: &str) -> String {
    let offers = served.into_iter().flat_map(|served| &served.certificates);
    let is_missing = offers
        .filter(|offer| offer.host == host)
        .any(|offer| offer.fault == Some(CertificateFault::Missing));
    if is_missing && route.annotation(HTTP_UNTIL_CERTIFICATE) == Some("true") {
        return format!("http://{host}");
    }

    // An Ingress is on port 443 for all its hosts if it has a certificate for one.
    if route.kind == INGRESS {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        let covers =
            |name: &String| name == host || (parent.is_some() && name.strip_prefix("*.") == parent);
        let has_tls = route
            .route()
            .spec
            .tls
            .iter()
            .any(|tls| tls.hosts.is_empty() || tls.hosts.iter().any(covers));
        return format!("{}://{host}", if has_tls { "https" } else { "http" });
    }

    let ports = served.map(|served| served.ports.clone()).unwrap_or_default();
    match ports.first() {
        _ if ports.contains(&HTTPS_PORT) => format!("https://{host}"),
        None | Some(&HTTP_PORT) => format!("http://{host}"),
        Some(port) => format!("http://{host}:{port}"),
    }
}
