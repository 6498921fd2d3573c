//! Hints about Services and Ingresses: settings that are often mistakes. Only `why` gives them.

use std::net::IpAddr;

use super::facts::{Facts, Purpose};
use crate::model::closed_ports::{self, ClosedPort, Firewalls, published_port};
use crate::model::finding::Finding;
use crate::model::view::NumberOrName;
use crate::model::view::routes::{IngressPath, ServiceBackend};
use crate::observability::diagnosis::inventory::{Item, Kind};

const REWRITE_TARGET: &str = "nginx.ingress.kubernetes.io/rewrite-target";
const CLOSED_PORTS_MAX: usize = 10;

pub(super) fn service(service: &Item) -> Option<Finding> {
    let spec = &service.service().spec;
    let maps_port = spec.ports.iter().any(
        |entry| matches!(entry.target_port, NumberOrName::Number(target) if target != entry.port),
    );

    let finding = if spec.external_name.parse::<IpAddr>().is_ok() {
        Finding::risk("ExternalNameIsAddress", "Its externalName is an address, not a DNS name.")
            .advice("For an address, use a Service without a selector, and an EndpointSlice.")
    } else if maps_port && spec.cluster_ip == "None" {
        Finding::risk("HeadlessPortNotMapped", "It is headless, so it translates no ports.")
            .advice("Pods that use its name must connect to the targetPort.")
    } else {
        return None;
    };
    Some(finding.about(service.subject()))
}

/// Returns a hint for each published port of a Service that a node's firewall closes.
pub(super) fn firewalls(facts: &Facts, service: &Item) -> Vec<Finding> {
    let spec = &service.service().spec;
    if !["NodePort", "LoadBalancer"].contains(&spec.kind.as_str()) {
        return Vec::new();
    }

    let mut firewalls = Firewalls::default();
    for node in facts.inventory.all(Kind::NODE) {
        let annotation = node.annotation(closed_ports::ANNOTATION).unwrap_or_default();
        firewalls.add(&node.metadata.name, annotation);
    }

    let closed = spec.ports.iter().flat_map(|entry| {
        let port = published_port(&spec.kind, entry.port, entry.node_port);
        port.map(|port| firewalls.closing(&entry.protocol, port)).unwrap_or_default()
    });
    let hints = closed.take(CLOSED_PORTS_MAX).map(|ClosedPort { summary, command }| {
        Finding::risk("PortClosedByFirewall", summary)
            .advice(format!("To open the port, run there as root: {command}"))
            .about(service.subject())
    });
    hints.collect()
}

pub(super) fn route(facts: &Facts, route: &Item) -> Option<Finding> {
    if facts.purpose == Purpose::Status {
        return None;
    }

    let mut paths = route.route().spec.rules.iter().flat_map(|rule| &rule.http.paths);
    let hint =
        paths.find_map(|it| tls_backend(facts, route, it).or_else(|| ingress_path(route, it)));
    Some(hint?.about(route.subject()))
}

fn tls_backend(facts: &Facts, route: &Item, entry: &IngressPath) -> Option<Finding> {
    let ServiceBackend { name, port } = &entry.backend.service;
    let suggests_tls = port
        .as_ref()
        .is_some_and(|port| matches!(port.number, Some(443 | 8443)) || port.name == "https");
    let service = facts.inventory.get(Kind::SERVICE, &route.metadata.namespace, name).found()?;
    let has_protocol = service.mentions("appProtocol")
        || route.mentions("/backend-protocol")
        || route.mentions("/ssl-passthrough");

    let summary = "A backend has a port that is usual for HTTPS, and the route names no protocol.";
    let finding = Finding::risk("BackendMayNeedTls", summary).advice(
        "If it fails with 400 or 502, set the annotation \
                 nginx.ingress.kubernetes.io/backend-protocol: HTTPS.",
    );
    (suggests_tls && !has_protocol).then_some(finding)
}

fn ingress_path(route: &Item, entry: &IngressPath) -> Option<Finding> {
    let path = &entry.path;

    // The class traefik ignores the usual targets on a plain path.
    let target = route.annotation(REWRITE_TARGET).unwrap_or("");
    let rewrites = target.starts_with('/')
        && entry.path_type != "Exact"
        && route.route().spec.ingress_class_name != "traefik";
    let has_groups = (1..=path.matches('(').count()).any(|it| target.contains(&format!("${it}")));
    let has_variable = target.split('$').skip(1).any(|it| !it.starts_with(char::is_numeric));

    let summary = format!("Its rewrite-target gives all requests under {path} the same path.");
    let finding = Finding::risk("RewriteDropsPath", summary)
        .advice("To keep the rest, use a path like /app(/|$)(.*) and /$2.");
    (rewrites && !has_groups && !has_variable).then_some(finding)
}
