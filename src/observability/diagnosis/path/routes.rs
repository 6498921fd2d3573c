//! Follows a route to its backends, and then looks at the responses that it really gives.

use super::facts::{Facts, GATEWAY, Purpose};
use super::trace::{Trace, list};
use super::{admission, certificates, remarks, responses, services, wording};
use crate::model::finding::{Finding, Severity};
use crate::model::request_path::Served;
use crate::observability::diagnosis::inventory::Item;

pub(super) const STEP: &str = "Route";
/// The reason of a route whose backend has a finding of its own.
pub(in crate::observability::diagnosis) const BACKEND_UNAVAILABLE: &str = "BackendUnavailable";
pub(super) const NO_TABLE: &str = "No node has listed routes that it serves.";
pub(super) const ROUTES_NOT_CHECKED: &str = "routes: no node has listed routes that it serves";
/// Each finding about a missing port reads all ports of its Service, so a route gets only so many.
const BACKEND_FINDINGS_MAX: usize = 20;

pub(super) fn follow(facts: &Facts, route: &Item, trace: &mut Trace) {
    if facts.purpose == Purpose::Why && route.kind != GATEWAY {
        for parent in admission::gateways(route) {
            if let Some(item) =
                facts.inventory.get(GATEWAY, &parent.namespace, &parent.name).found()
            {
                follow(facts, item, trace);
            }
        }
    }

    follow_served(facts, route, facts.served(route), trace);
}

/// Follows the backends of `served`, which may be only a part of the route's.
pub(super) fn follow_served(
    facts: &Facts,
    route: &Item,
    served: Option<&Served>,
    trace: &mut Trace,
) {
    check(facts, route, served, trace);
    if let Some(served) = served {
        certificates::check(facts, route, &served.certificates, trace);
        follow_backends(facts, route, served, None, trace);
    }
}

/// Adds the step of the route itself.
pub(super) fn check(facts: &Facts, route: &Item, served: Option<&Served>, trace: &mut Trace) {
    let step = if route.kind == GATEWAY { GATEWAY.name } else { STEP };
    trace.related.insert(route.subject());
    trace.hints.extend(remarks::route(facts, route));

    let finding = admission::check(facts, route).or_else(|| check_served(facts, route, served?));
    if let Some(finding) = finding {
        trace.fail(step, finding.about(route.subject()));
    } else if route.condition_with("Programmed", "True").is_some() {
        trace.pass(step, route, "It is programmed.");
    } else if let Some(served) = served {
        let detail = format!("{} {}", wording::route(route, served), last_warning(facts, route));
        trace.pass(step, route, detail.trim_end());
    } else if facts.table.is_some() {
        trace.skip(step, "It has no rules here: it is another controller's, or a canary.");
    } else {
        trace.skip(step, NO_TABLE);
        trace.not_checked.insert(ROUTES_NOT_CHECKED.to_owned());
    }
}

pub(super) fn ingress_hosts(facts: &Facts) -> String {
    let rules = facts.routes().flat_map(|it| &it.route().spec.rules);
    let hosts = rules.map(|rule| &rule.host).filter(|host| !host.is_empty());
    format!("The hosts of Ingresses: {}.", list(hosts))
}

/// Quotes an event that may be outdated, and so is no finding by itself.
pub(super) fn last_warning(facts: &Facts, route: &Item) -> String {
    let reasons = ["InvalidConfiguration", "InvalidAuthSecret", "LimitExceeded", "PortConflict"];
    let event = facts.warning(route, &reasons);
    event.map(|it| format!("Its last warning: {}", it.event().message)).unwrap_or_default()
}

fn check_served(facts: &Facts, route: &Item, served: &Served) -> Option<Finding> {
    if served.is_closed {
        let summary =
            "The route answers 503, because an access control or middleware cannot be applied.";
        let warning = served.warnings.first().cloned();
        let finding = Finding::broken("RouteClosed", summary)
            .evidence(warning.unwrap_or_else(|| last_warning(facts, route)))
            .advice("Correct or remove the annotation or middleware that its events name.");
        return Some(finding);
    }

    check_ports(facts, served).or_else(|| check_conflict(facts, served))
}

fn check_ports(facts: &Facts, served: &Served) -> Option<Finding> {
    served.ports.iter().find_map(|port| {
        let errors: Vec<String> = facts
            .traffic
            .iter()
            .filter_map(|(node, it)| Some(format!("Node {node}: {}", it.unbound.get(port)?)))
            .collect();
        let first = errors.first()?;

        let total = facts.traffic.len();
        let severity = if errors.len() == total { Severity::Broken } else { Severity::Degraded };
        let summary =
            format!("The ingress cannot open port {port} on {} of {total} nodes.", errors.len());
        let finding = Finding::new(severity, "PortUnavailable", &summary).evidence(first);
        Some(finding.advice("Free the port on those nodes."))
    })
}

pub(super) fn check_conflict(facts: &Facts, served: &Served) -> Option<Finding> {
    let conflict = served.conflict.as_deref()?;
    let evidence = if facts.sees_all_routes() { conflict } else { "The first reservation stays." };

    let summary = "Another namespace was first to reserve a host or path of this route.";
    let finding = Finding::broken("HostConflict", summary).evidence(evidence);
    Some(finding.advice(
        "Use another host or path. To share a host, its owner lists this namespace in the \
         annotation clusterd.io/shared-with of its route, or in `shared_with` of `x-clusterd`.",
    ))
}

/// Follows a route to its backends. If `rule` is given, only the responses of that rule count.
pub(super) fn follow_backends(
    facts: &Facts,
    route: &Item,
    served: &Served,
    rule: Option<&String>,
    trace: &mut Trace,
) {
    if served.backends.is_empty() {
        return;
    }

    let earlier = trace.findings.len();
    let mut working = served.backends.clone();
    for backend in &served.backends {
        if trace.findings.len() - earlier >= BACKEND_FINDINGS_MAX {
            trace.not_checked.insert("further backends of routes with many faults".to_owned());
            break;
        }

        let known = trace.findings.len();
        services::follow_backend(facts, route, backend, trace);
        if trace.findings[known..].iter().any(|finding| finding.severity == Severity::Broken) {
            working.remove(backend);
        }
    }

    if working.len() == served.backends.len() {
        // A fault on the way is the better explanation, so it stays first.
        let worst =
            if trace.findings.len() == earlier { Severity::Broken } else { Severity::Degraded };
        responses::check(facts, route, served, rule, worst, trace);
    } else if !working.is_empty() {
        // One application's fault must not hide the errors of another on the same route.
        responses::check_pods(
            facts,
            route,
            &Served { backends: working, ..served.clone() },
            rule,
            trace,
        );
    }
}

/// Gives a route a finding of its own if something behind it is broken, to show which site is down.
pub(super) fn add_consequence(route: &Item, trace: &mut Trace) {
    let subject = route.subject();
    let cause = trace.findings.iter().find(|it| it.severity == Severity::Broken);
    let Some(cause) = cause else { return };
    let Some(backend) = cause.subject.as_ref().filter(|it| **it != subject) else { return };

    let finding =
        Finding::broken(BACKEND_UNAVAILABLE, format!("Its requests fail at the {backend}."))
            .evidence(&cause.summary)
            .advice("Repair its backend. The next command says how.")
            .command(subject.command("why"));
    trace.findings.push(Finding { affects: vec![backend.clone()], ..finding }.about(subject));
}
