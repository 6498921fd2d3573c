//! Reports the firing alerts that no finding explains, so that `ctl status` never contradicts an alert.

use std::collections::HashSet;

use super::inquiry::Inquiry;
use super::inventory::{Inventory, Item, Kind, Lookup};
use super::{path, risks, sites, workloads};
use crate::model::finding::{Finding, Severity, Subject, ctl_command};
use crate::model::view::monitoring::{Alert, Data, Series};
use crate::model::view::pods::PodBody;
use crate::object::time;
use crate::stdx::encoding::percent;

/// The floating addresses that have failed for a minute, and still do. Their alert waits longer.
const FAILING_ADDRESSES: &str = r#"min_over_time(clusterd_background_job_failing{
    namespace="", name="floating-address", target!="pool"}[1m]) == 1"#;

const DATA_MISSING: &str = "VolumeDataMissing";

/// The kinds that a label can name, the most specific first.
const LABELLED_KINDS: &[Kind] = &[
    Kind::DEPLOYMENT,
    Kind::STATEFUL_SET,
    Kind::DAEMON_SET,
    Kind::CRON_JOB,
    Kind::JOB,
    Kind::AUTOSCALER,
    Kind::CLAIM,
    Kind::POD,
];

/// Returns findings for the firing alerts that `known` does not explain. `alerts` is the data of the
/// Prometheus API's `/alerts`.
pub(super) fn unexplained(inventory: &Inventory, alerts: &Data, known: &[Finding]) -> Vec<Finding> {
    let failures = known.iter().filter(|it| it.severity != Severity::Risk);
    let explained: HashSet<&Subject> = failures.filter_map(|it| it.subject.as_ref()).collect();

    alerts
        .alerts
        .iter()
        .filter(|alert| alert.state == "firing" && alert.silenced_until.is_none())
        .filter(|alert| !risks::COVERED_ALERTS.contains(&alert.label("alertname")))
        .filter_map(|alert| to_finding(inventory, alert))
        .filter(|finding| finding.subject.as_ref().is_none_or(|it| !explained.contains(it)))
        .collect()
}

/// Names the namespaces whose own rules have more alerts than monitoring puts into one answer.
pub(super) fn left_out(alerts: &Data) -> Vec<String> {
    let namespaces = alerts.truncated_namespaces.iter();
    namespaces.map(|it| format!("some alerts of the rules in {it}: there are too many")).collect()
}

pub(super) async fn failing_addresses(inquiry: &Inquiry) -> Vec<Finding> {
    if !inquiry.namespace.is_empty() {
        return Vec::new();
    }

    // If monitoring does not answer, the report already says so of the alerts.
    let query = format!("query={}", percent::encode(FAILING_ADDRESSES));
    let data = inquiry.prometheus("query", &query).await.unwrap_or_default();
    data.result.iter().map(failing_address).collect()
}

fn failing_address(series: &Series) -> Finding {
    let reason = "FloatingAddressFailed";
    let address = &series.metric.target;
    let node = &series.metric.node;

    Finding::degraded(reason, format!("Node {node} reports that floating address {address} fails."))
        .evidence("Its background job floating-address is failing.")
        .advice("The event says why. Check --api-vip, or the pool that the address is from.")
        .command(ctl_command(&format!("get events --field-selector reason={reason}"), "default"))
}

fn to_finding(inventory: &Inventory, alert: &Alert) -> Option<Finding> {
    let severity = match alert.label("severity") {
        "info" | "none" => return None,
        "critical" => Severity::Broken,
        _ => Severity::Degraded,
    };

    let name = alert.label("alertname");
    let namespace = alert.label("namespace");
    let host = alert.label("host");
    let place = if host.is_empty() { String::new() } else { format!(" for {host}") };
    let summary = format!("The alert {name} is firing{place}. {}", alert.annotations.summary);
    let finding = Finding::new(severity, "AlertFiring", summary.trim_end())
        .evidence(&alert.annotations.description)
        .advice("Follow the alert's description.")
        .command(ctl_command("alerts", namespace))
        .since(time::parse(&alert.active_at));

    if namespace.is_empty() {
        // Every series has the label of the node that stores it.
        let node = alert.label("node");
        let is_about_node = !node.is_empty() && (name.contains("Node") || name.contains("Host"));
        return Some(Finding {
            subject: is_about_node.then(|| Kind::NODE.subject("", node)),
            ..finding
        });
    }

    // The rules end the alerts of a deleted namespace only at their next evaluation.
    let holder = inventory.get(Kind::NAMESPACE, "", namespace);
    if holder.is_absent() || holder.found().is_some_and(Item::is_deleting) {
        return None;
    }

    if let Some(route) = path::KINDS.iter().find(|it| alert.label("kind") == it.name) {
        let subject = route.subject(namespace, alert.label("name"));
        let affects = match inventory.get(*route, namespace, &subject.name) {
            Lookup::Absent => return None,
            Lookup::Found(item) if *route == path::facts::INGRESS => {
                sites::services_of(item, &[host].into())
            }
            _ => Vec::new(),
        };

        // A route that fails now has a finding of its own, which replaces this one.
        let finding = finding.evidence("The alert covers past requests, so it outlasts a repair.");
        return Some(Finding { severity: Severity::Degraded, affects, ..finding }.about(subject));
    }

    let Some(&kind) = LABELLED_KINDS.iter().find(|kind| !label(alert, **kind).is_empty()) else {
        return Some(finding.about(Kind::NAMESPACE.subject("", namespace)));
    };
    match inventory.get(kind, namespace, label(alert, kind)) {
        Lookup::Found(claim) if name == DATA_MISSING && is_repaired(inventory, claim, alert) => {
            None
        }
        Lookup::Found(item) => Some(finding.about(workloads::owner_of(inventory, item))),
        // An alert outlasts its pod by the range of its query.
        Lookup::Absent if kind == Kind::POD => None,
        _ => Some(finding.about(kind.subject(namespace, label(alert, kind)))),
    }
}

/// Whether a pod of a PVC has started since the alert about its data began. A node starts no pod on missing
/// data, so the alert only waits for its next evaluation.
fn is_repaired(inventory: &Inventory, claim: &Item, alert: &Alert) -> bool {
    let Some(began) = time::parse(&alert.active_at) else { return false };
    let name = claim.metadata.name.as_str();

    let all = inventory.list(Kind::POD, &claim.metadata.namespace).unwrap_or_default();
    all.iter().filter(|pod| pod.is_ready() && pod.mentions(name)).any(|pod| {
        let PodBody { spec, status, .. } = pod.pod();
        let mut runs =
            status.container_statuses.iter().filter_map(|own| own.state.running.as_ref());
        spec.volumes.iter().any(|volume| volume.claim_name() == Some(name))
            && runs.any(|run| run.started_at > Some(began))
    })
}

/// Returns the label with which kube-state-metrics names an object of `kind`.
fn label(alert: &Alert, kind: Kind) -> &str {
    let key = if kind == Kind::JOB { "job_name".to_owned() } else { kind.name.to_lowercase() };
    alert.label(&key)
}
