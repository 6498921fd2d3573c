//! Reads from the manifest of a route or a Service where its requests go.
//!
//! A rollback has only manifests, so these functions do not need the Compose file.

use std::collections::BTreeSet;

use crate::cli::ctl::stack::{items, kind};
use crate::object::annotations::PLACEHOLDER_PORT;
use crate::object::{Value, meta};

/// A host name, route or Service port at which requests arrive, and the pods' port to which it leads.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli::ctl::stack) struct Target<'a> {
    /// A host name, the rule of a route, or the name of a Service's port.
    pub entrance: &'a str,
    /// The name of the Service.
    pub service: &'a str,
    pub port: u16,
}

/// Whether an object publishes services under a host name.
pub(in crate::cli::ctl::stack) fn is_route(object: &Value) -> bool {
    matches!(kind(object), "Ingress" | "IngressRoute")
}

/// Returns the TCP targets of an object. Objects other than routes and Services have none.
pub(in crate::cli::ctl::stack) fn targets(object: &Value) -> BTreeSet<Target<'_>> {
    let spec = &object["spec"];
    let mut found = BTreeSet::new();

    match kind(object) {
        "Ingress" => {
            for rule in items(&spec["rules"]) {
                let services =
                    items(&rule["http"]["paths"]).iter().map(|it| &it["backend"]["service"]);
                let host = meta::text(rule, &["host"]);
                found.extend(services.filter_map(|it| {
                    target(host, meta::text(it, &["name"]), &it["port"]["number"])
                }));
            }
        }
        "IngressRoute" => {
            for route in items(&spec["routes"]) {
                let rule = meta::text(route, &["match"]);
                let services = items(&route["services"]).iter();
                found.extend(
                    services.filter_map(|it| target(rule, meta::text(it, &["name"]), &it["port"])),
                );
            }
        }
        "Service" => {
            let ports = items(&spec["ports"]).iter();
            let ports =
                ports.filter(|it| it["protocol"] == "TCP" && it["targetPort"] != PLACEHOLDER_PORT);
            let name = meta::name(object);
            found.extend(
                ports.filter_map(|it| target(meta::text(it, &["name"]), name, &it["targetPort"])),
            );
        }
        _ => {}
    }
    found
}

fn target<'a>(entrance: &'a str, service: &'a str, port: &Value) -> Option<Target<'a>> {
    Some(Target { entrance, service, port: port.as_u64()?.try_into().ok()? })
}

/// Whether a route would lose any of its targets.
pub(in crate::cli::ctl::stack) fn loses_target(live: &Value, wanted: &Value) -> bool {
    is_route(wanted) && !targets(live).is_subset(&targets(wanted))
}

/// Whether applying `wanted` would take requests away from the port at which the running version gets them.
/// A route that only loses a host name does not count, because that name must stop working at once.
pub(in crate::cli::ctl::stack) fn changes_target(live: &Value, wanted: &Value) -> bool {
    let before = targets(live);
    let after = targets(wanted);
    let entrances: BTreeSet<&str> = after.iter().map(|target| target.entrance).collect();

    let mut lost = before.difference(&after);
    lost.any(|target| !is_route(wanted) || entrances.contains(target.entrance))
}

/// Returns the names of the Services that a route would stop using.
pub(in crate::cli::ctl::stack) fn abandoned_services(
    live: &Value,
    wanted: &Value,
) -> BTreeSet<String> {
    let services = |route| targets(route).into_iter().map(|target| target.service.to_owned());
    let kept = BTreeSet::from_iter(services(wanted));
    services(live).filter(|name| is_route(wanted) && !kept.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ingress(rules: &[(&str, u16)]) -> Value {
        let rules = rules.iter().map(|(host, port)| {
            let backend = json!({"service": {"name": "web", "port": {"number": port}}});
            json!({"host": host, "http": {"paths": [{"backend": backend}]}})
        });
        json!({"kind": "Ingress", "spec": {"rules": Value::from_iter(rules)}})
    }

    #[test]
    fn only_another_port_for_the_same_host_changes_a_route() {
        let live = ingress(&[("a", 80), ("b", 80)]);
        assert!(!changes_target(&live, &ingress(&[("a", 80), ("c", 81)])));
        assert!(changes_target(&live, &ingress(&[("a", 81), ("b", 80)])));
    }

    #[test]
    fn a_route_abandons_a_service_only_when_it_leads_to_none_of_its_ports() {
        let live = ingress(&[("a", 80)]);
        assert!(abandoned_services(&live, &ingress(&[("a", 81)])).is_empty());
        assert_eq!(Vec::from_iter(abandoned_services(&live, &ingress(&[]))), ["web"]);
    }

    #[test]
    fn a_service_changes_when_it_loses_a_real_port() {
        let service = |port: u16| {
            let entry = json!({"protocol": "TCP", "targetPort": port});
            json!({"kind": "Service", "spec": {"ports": [entry]}})
        };
        assert!(changes_target(&service(8000), &service(9000)));
        assert!(!changes_target(&service(PLACEHOLDER_PORT), &service(9000)));
    }
}
