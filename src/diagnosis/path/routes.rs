//! Follows a route to its backends, and then looks at the responses that it really gives.

use super::facts::{Facts, GATEWAY, Purpose};
use super::trace::{Trace, list};
use super::{admission, certificates, remarks, services, wording};
use crate::diagnosis::inventory::{Item, Kind};
use crate::model::finding::{Finding, Severity, UNKNOWN_CAUSE};
use crate::model::request_path::{FailingRule, Served};

pub(super) const STEP: &str = "Route";
const RESPONSES_STEP: &str = "Responses";
pub(super) const NO_TABLE: &str =
    "No node has listed routes that it serves. Nodes of release 0.2.0 cannot.";
/// From this share of 5xx responses, a route is broken and not only degraded.
const BROKEN_PERCENT: u64 = 50;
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

    let served = facts.served(route);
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
    trace.hints.extend(super::ownership::guest(facts, route, served));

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
        trace.not_checked.insert("routes: no node has listed routes that it serves".to_owned());
    }
}

pub(super) fn ingress_hosts(facts: &Facts) -> String {
    let rules = facts.routes().flat_map(|it| it.items("/spec/rules"));
    format!("The hosts of Ingresses: {}.", list(rules.filter_map(|it| it["host"].as_str())))
}

/// Quotes an event that may be outdated, and so is no finding by itself.
pub(super) fn last_warning(facts: &Facts, route: &Item) -> String {
    let reasons = ["InvalidConfiguration", "InvalidAuthSecret", "LimitExceeded", "PortConflict"];
    let event = facts.warning(route, &reasons);
    event.map(|it| format!("Its last warning: {}", it.text("/message"))).unwrap_or_default()
}

fn check_served(facts: &Facts, route: &Item, served: &Served) -> Option<Finding> {
    if served.is_closed {
        let summary = "The route answers 503, because a guard or middleware cannot be applied.";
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
    let evidence = if facts.sees_all_routes() { conflict } else { "The first claim stays." };

    let summary = "Another namespace was first to claim a host or path of this route.";
    let finding = Finding::broken("HostConflict", summary).evidence(evidence);
    Some(finding.advice("Use another host or path, or have it removed from the other route."))
}

/// Counts only the responses of `rule`, if one is given.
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
    for backend in &served.backends {
        if trace.findings.len() - earlier >= BACKEND_FINDINGS_MAX {
            trace.not_checked.insert("further backends of routes with many faults".to_owned());
            break;
        }
        services::follow_backend(facts, route, backend, trace);
    }
    if trace.findings[earlier..].iter().any(|it| it.severity == Severity::Broken) {
        return;
    }

    let worst = facts
        .traffic
        .iter()
        .flat_map(|(node, traffic)| traffic.failing.iter().map(move |it| (node, it)))
        .filter(|(_, it)| it.route == served.id && rule.is_none_or(|rule| *rule == it.rule))
        .max_by_key(|(_, it)| it.percent);
    let Some((node, failing)) = worst else {
        if let Some(finding) = only_not_found(facts, served, rule) {
            return trace.fail(RESPONSES_STEP, finding.about(route.subject()));
        }
        return trace.pass(RESPONSES_STEP, route, "No node sees lasting 5xx responses.");
    };

    // A fault on the way is the better explanation, so it stays first.
    let is_broken = failing.percent >= BROKEN_PERCENT && trace.findings.len() == earlier;
    let severity = if is_broken { Severity::Broken } else { Severity::Degraded };
    let FailingRule { percent, rule, .. } = failing;
    let finding = explain_responses(facts, served, failing)
        .evidence(format!("{percent}% of the recent requests for {rule} on node {node} got 5xx."))
        .evidence(last_warning(facts, route))
        .about(route.subject());
    trace.fail(RESPONSES_STEP, Finding { severity, ..finding });
}

/// Scanners alone can cause this on an idle site, so `status` leaves it out.
fn only_not_found(facts: &Facts, served: &Served, rule: Option<&String>) -> Option<Finding> {
    if facts.purpose == Purpose::Status {
        return None;
    }

    facts.traffic.iter().find_map(|(node, traffic)| {
        let mut own = traffic.not_found.iter().filter(|it| it.route == served.id);
        let name = &own.find(|it| rule.is_none_or(|rule| *rule == it.rule))?.rule;

        let summary =
            format!("Requests for {name} get 404, and none has succeeded on node {node}.");
        let finding = Finding::degraded("OnlyNotFound", summary)
            .evidence(format!("The route leads to {}.", wording::backends(served)))
            .evidence("Unless the route rewrites it, the backend gets the path with its prefix.")
            .advice("Send the path to a Service that serves it, or rewrite it in the route.");
        Some(finding)
    })
}

fn explain_responses(facts: &Facts, served: &Served, failing: &FailingRule) -> Finding {
    let status = failing.status;
    let finding = match (&failing.failure, failing.endpoint) {
        // Nodes send a failure only as text.
        (Some(failure), _) if failure.contains("namespace is confined") => {
            Finding::broken("BackendFailing", format!("The ingress answers {status}: {failure}."))
                .advice(
                    "An administrator can allow that with `clusterd ctl access confine --allow`.",
                )
        }
        (Some(failure), _) => {
            Finding::broken("BackendFailing", format!("The ingress answers {status}: {failure}."))
                .advice("Read the backend's log, and check that it speaks the route's protocol.")
        }
        (None, Some(_)) => {
            Finding::broken("ServerErrors", format!("The application itself answers {status}."))
                .advice("Read its log.")
        }
        (None, None) => {
            let summary = format!("A rule or filter of the route answers {status} itself.");
            Finding::broken(UNKNOWN_CAUSE, summary)
                .advice("Check its authentication, rate limits and middlewares.")
        }
    };

    let Some(endpoint) = failing.endpoint else { return finding };
    let finding = finding.evidence(format!("The last failed request went to {endpoint}."));
    let address = endpoint.ip().to_string();

    let pod = served
        .backends
        .iter()
        .filter_map(|it| facts.inventory.get(Kind::SERVICE, &it.namespace, &it.service).found())
        .flat_map(|service| services::selected_pods(facts, service))
        .find(|pod| pod.text("/status/podIP") == address);
    match pod {
        Some(pod) => finding.command(pod.subject().command("logs")),
        None => finding,
    }
}

/// Gives a route a finding of its own if something behind it is broken, to show which site is down.
pub(super) fn add_consequence(route: &Item, trace: &mut Trace) {
    let subject = route.subject();
    let cause = trace.findings.iter().find(|it| it.severity == Severity::Broken);
    let Some(cause) = cause else { return };
    let Some(backend) = cause.subject.as_ref().filter(|it| **it != subject) else { return };

    let finding =
        Finding::broken("BackendUnavailable", format!("Its requests fail at the {backend}."))
            .evidence(&cause.summary)
            .advice(&cause.advice)
            .command(subject.command("why"));
    trace.findings.push(finding.about(subject));
}
