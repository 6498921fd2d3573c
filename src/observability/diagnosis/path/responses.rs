//! Looks at the responses that a route really gives: server errors, redirect loops, and nothing but 404.
//!
//! Nodes count the responses. An error counts only while the process that gave it is still behind the route,
//! so a repair ends the finding without another request, and an edit that repairs nothing does not.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use jiff::SignedDuration;

use super::facts::{Facts, INGRESS, Purpose};
use super::trace::Trace;
use super::{routes, services, sockets, wording};
use crate::model::finding::{ContainerLog, Finding, Severity, UNKNOWN_CAUSE};
use crate::model::request_path::{FailingRule, FailureKind, Served};
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::observability::diagnosis::workloads;
use crate::stdx::sort::StableSort;

pub(super) const STEP: &str = "Responses";
/// From this share of failed requests, a route is broken and not only degraded.
const BROKEN_PERCENT: u64 = 50;
const TLS_PORTS: [u16; 3] = [443, 8443, 9443];
/// A container's start is stored in whole seconds, by the clock of its node.
const SKEW_SECONDS: i64 = 2;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Symptom {
    ServerErrors,
    RedirectLoop,
}

/// A streak of failed requests on one node.
struct Streak<'a> {
    node: &'a str,
    symptom: Symptom,
    failing: &'a FailingRule,
    /// The pod to which the last of them went, if that is known.
    pod: Option<&'a Item>,
}

/// Where the endpoint of a failed request is now.
enum Endpoint<'a> {
    Pod(&'a Item),
    /// The request had none, or the route has backends that are not pods.
    Unknown,
    /// The route no longer leads there, or the pod has started anew.
    Gone,
}

/// Checks the responses that a route has given, or only those of `rule` if one is given. A finding is at most
/// as severe as `worst`.
pub(super) fn check(
    facts: &Facts,
    route: &Item,
    served: &Served,
    rule: Option<&String>,
    worst: Severity,
    trace: &mut Trace,
) {
    let streaks = worst_streaks(facts, served, rule);
    let mut findings =
        Vec::from_iter(streaks.iter().map(|streak| explain(facts, route, streak, worst)));
    if findings.is_empty() {
        findings.extend(only_not_found(facts, route, served, rule));
    }

    if findings.is_empty() {
        trace.pass(STEP, route, "No node sees lasting 5xx responses or a redirect loop.");
    }
    for finding in findings {
        trace.fail(STEP, finding.about(route.subject()));
    }
}

/// Checks the responses of the pods behind `served`, which is the part of a route that has no other fault.
pub(super) fn check_pods(
    facts: &Facts,
    route: &Item,
    served: &Served,
    rule: Option<&String>,
    trace: &mut Trace,
) {
    for streak in worst_streaks(facts, served, rule).iter().filter(|streak| streak.pod.is_some()) {
        trace.fail(STEP, explain(facts, route, streak, Severity::Broken).about(route.subject()));
    }
}

fn explain(facts: &Facts, route: &Item, streak: &Streak<'_>, worst: Severity) -> Finding {
    let FailingRule { percent, rule, is_one_path, .. } = streak.failing;
    let is_down = *percent >= BROKEN_PERCENT && !is_one_path;
    let began = streak.failing.first_error_age.and_then(|age| {
        facts.inventory.now.checked_sub(SignedDuration::from_secs(age.try_into().ok()?)).ok()
    });

    let share = format!("{percent}% of the recent requests for {rule} on node {}", streak.node);
    let finding = match streak.symptom {
        Symptom::ServerErrors => with_pod(facts, route, streak, server_errors(route, streak))
            .evidence(format!("{share} got 5xx.")),
        Symptom::RedirectLoop => {
            let finding = with_pod(facts, route, streak, redirect_loop(route, rule));
            Finding { log: None, ..finding }
                .evidence(format!("{share} were redirected to the same URL."))
        }
    };

    let finding = finding.evidence(routes::last_warning(facts, route)).since(began);
    Finding { severity: if is_down { worst } else { Severity::Degraded }, ..finding }
}

/// Returns the worst streak of each workload, because a route can lead to several applications.
fn worst_streaks<'a>(facts: &'a Facts, served: &Served, rule: Option<&String>) -> Vec<Streak<'a>> {
    let mut streaks = Vec::new();
    for (node, traffic) in &facts.traffic {
        let errors = traffic.failing.iter().map(|failing| (Symptom::ServerErrors, failing));
        let loops = traffic.looping.iter().map(|failing| (Symptom::RedirectLoop, failing));
        let own = errors.chain(loops).filter(|(_, failing)| {
            failing.route == served.id && rule.is_none_or(|rule| *rule == failing.rule)
        });

        for (symptom, failing) in own {
            let pod = match locate(facts, served, failing) {
                Endpoint::Pod(pod) => Some(pod),
                Endpoint::Unknown => None,
                Endpoint::Gone => continue,
            };
            streaks.push(Streak { node, symptom, failing, pod });
        }
    }

    streaks.sort_stable_by_key(|streak| {
        (streak.failing.is_one_path, streak.symptom, Reverse(streak.failing.percent))
    });
    let mut owners = BTreeSet::new();
    streaks.retain(|streak| {
        owners.insert(streak.pod.map(|pod| workloads::owner_of(&facts.inventory, pod)))
    });
    streaks
}

fn locate<'a>(facts: &'a Facts, served: &Served, failing: &FailingRule) -> Endpoint<'a> {
    let Some(endpoint) = failing.endpoint else { return Endpoint::Unknown };
    let address = endpoint.ip().to_string();
    let inventory = &facts.inventory;

    let mut are_all_pods = true;
    for backend in &served.backends {
        let Some(service) =
            inventory.get(Kind::SERVICE, &backend.namespace, &backend.service).found()
        else {
            are_all_pods = false;
            continue;
        };
        let spec = &service.service().spec;
        are_all_pods &= !spec.selector.is_empty()
            && !spec.cluster_ips.contains(&address)
            && inventory.list(Kind::POD, &backend.namespace).is_some();

        let has_address = |pod: &&Item| {
            pod.mentions(&address) && pod.pod().status.pod_ips.iter().any(|own| own.ip == address)
        };
        let Some(pod) = services::selected_pods(facts, service).into_iter().find(has_address)
        else {
            continue;
        };

        let mut ports = spec
            .ports
            .iter()
            .filter(|port| port.port.to_string() == backend.port || port.name == backend.port);
        let has_port = sockets::forwards_all_ports(service)
            || ports.any(|port| sockets::target_number(port, pod) == Some(endpoint.port()));
        if has_port && !pod.is_deleting() && !has_started_since(facts, pod, failing) {
            return Endpoint::Pod(pod);
        }
    }
    if are_all_pods { Endpoint::Gone } else { Endpoint::Unknown }
}

/// Whether every container of a pod has started after the last error. An address passes from pod to pod.
fn has_started_since(facts: &Facts, pod: &Item, failing: &FailingRule) -> bool {
    let Some(error_age) = failing.last_error_age.and_then(|age| i64::try_from(age).ok()) else {
        return false;
    };

    let mut runs = pod
        .pod()
        .status
        .container_statuses
        .iter()
        .map(|container| container.state.running.as_ref());
    runs.len() > 0
        && runs.all(|run| {
            run.is_some_and(|run| facts.inventory.age(run.started_at) + SKEW_SECONDS < error_age)
        })
}

/// Names the pod of the last failed request, and its log.
fn with_pod(facts: &Facts, route: &Item, streak: &Streak<'_>, mut finding: Finding) -> Finding {
    if let Some(endpoint) = streak.failing.endpoint {
        finding = finding.evidence(format!("The last failed request went to {endpoint}."));
    }
    let Some(pod) = streak.pod else { return finding };

    finding.affects.push(workloads::owner_of(&facts.inventory, pod));
    if finding.command.is_empty() {
        finding.command = pod.subject().command("logs");
    }

    // A finding's pods and log are in the namespace of its subject.
    if pod.metadata.namespace == route.metadata.namespace
        && let Some(container) = pod.pod().spec.containers.first()
    {
        finding.pods.push(pod.metadata.name.clone());
        finding.log = Some(ContainerLog {
            pod: pod.metadata.name.clone(),
            container: container.name.clone(),
            error_age: Some(streak.failing.last_error_age.unwrap_or(0)),
            ..ContainerLog::default()
        });
    }
    finding
}

fn server_errors(route: &Item, streak: &Streak<'_>) -> Finding {
    let FailingRule { status, rule, failure_kind, .. } = streak.failing;
    let backend_failing = |failure: &str| {
        let summary = format!("The ingress answers {status} for {rule}: {failure}.");
        Finding::broken("BackendFailing", summary)
    };

    match (&streak.failing.failure, streak.failing.endpoint) {
        (Some(failure), _) if *failure_kind == FailureKind::Confined => backend_failing(failure)
            .advice("An administrator can allow that with `clusterd ctl access confine --allow`."),
        (Some(failure), Some(endpoint))
            if seems_to_expect_tls(route, streak, endpoint.port()) =>
        {
            let port = endpoint.port();
            let summary = format!(
                "The ingress sends plain HTTP to port {port}, where the backend expects HTTPS."
            );
            let finding = Finding::broken("BackendFailing", summary)
                .evidence(format!("The ingress answers {status} for {rule}: {failure}."))
                .advice(
                    "Give the Ingress the annotation nginx.ingress.kubernetes.io/backend-protocol: HTTPS, or \
                     send the requests to the backend's HTTP port.",
                );
            Finding { cause: Some("BackendNeedsTls".to_owned()), ..finding }
        }
        (Some(failure), _) if *failure_kind == FailureKind::Timeout => {
            backend_failing(failure).advice(
                "Read the backend's log. If its requests are meant to take that long, raise the annotation \
                 nginx.ingress.kubernetes.io/proxy-read-timeout, which is 60 seconds by default.",
            )
        }
        (Some(failure), _) => backend_failing(failure)
            .advice("Read the backend's log, and check that it speaks the route's protocol."),
        (None, Some(_)) => {
            let part = if streak.failing.is_one_path { "one path below " } else { "" };
            let summary = format!("The application itself answers {status} for {part}{rule}.");
            Finding::broken("ServerErrors", summary).advice("Read its log.")
        }
        (None, None) => {
            let summary =
                format!("A rule or filter of the route answers {status} for {rule} itself.");
            Finding::broken(UNKNOWN_CAUSE, summary)
                .advice("Check its authentication, rate limits and middlewares.")
        }
    }
}

/// Whether a port that is usual for HTTPS drops all plain requests of an Ingress that names no protocol.
fn seems_to_expect_tls(route: &Item, streak: &Streak<'_>, port: u16) -> bool {
    let is_dropped = streak.failing.failure_kind == FailureKind::Dropped;
    let names_protocol = route.kind != INGRESS || route.mentions("/backend-protocol");
    is_dropped && streak.failing.percent == 100 && TLS_PORTS.contains(&port) && !names_protocol
}

fn redirect_loop(route: &Item, rule: &str) -> Finding {
    let summary =
        format!("The application redirects requests for {rule} to the same URL, in a loop.");
    Finding::broken("RedirectLoop", summary)
        .evidence("Usually it insists on HTTPS, and sees only the plain HTTP connection from the ingress.")
        .advice(
            "Make the application trust the header X-Forwarded-Proto, or turn off its own redirect to HTTPS. \
             Check that its configured URL starts with https://, and that the route strips no prefix that it expects.",
        )
        .command(route.subject().command("describe"))
}

/// Returns a finding if a rule of the route answers nothing but 404. Scanners alone can cause this on an idle
/// site, so `status` leaves it out.
fn only_not_found(
    facts: &Facts,
    route: &Item,
    served: &Served,
    rule: Option<&String>,
) -> Option<Finding> {
    // Nodes do not say which backend has answered, so on a shared route it may be another application's.
    let is_shared = facts.served(route).is_some_and(|whole| whole.backends != served.backends);
    if facts.purpose == Purpose::Status || (rule.is_none() && is_shared) {
        return None;
    }

    facts.traffic.iter().find_map(|(node, traffic)| {
        let mut own = traffic.not_found.iter().filter(|failing| failing.route == served.id);
        let name = &own.find(|failing| rule.is_none_or(|rule| *rule == failing.rule))?.rule;

        let summary =
            format!("Requests for {name} get 404, and none has succeeded on node {node}.");
        let finding = Finding::degraded("OnlyNotFound", summary)
            .evidence(format!("The route leads to {}.", wording::backends(served)))
            .evidence("Unless the route rewrites it, the backend gets the path with its prefix.")
            .advice("Send the path to a Service that serves it, or rewrite it in the route.");
        Some(finding)
    })
}
