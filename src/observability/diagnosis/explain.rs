//! Applies the rules to a whole inventory, or to one object step by step.
//!
//! A step passes only if it was checked.

use std::collections::BTreeSet;

use super::inventory::{Inventory, Item, Kind};
use super::pods::{self, Stage};
use super::{objects, settings, workloads};
use crate::model::finding::{Explanation, Finding, Outcome, Severity, Step, Subject};
use crate::model::view::pods::{ContainerSpec, PodVolume};

const RELATED_MAX: usize = 20;

/// Explains an object that runs no pods.
pub(super) fn object(inventory: &Inventory, item: &Item, subject: &Subject) -> Explanation {
    let mut findings = objects::examine(inventory, item);
    if item.kind == Kind::CLAIM {
        findings.extend(objects::failed_conditions(inventory, item, 0));
    }
    if findings.is_empty() {
        findings.extend(objects::remark(inventory, item));
    }

    let step = if let Some(cause) = findings.iter().find(|it| it.severity != Severity::Risk) {
        Step::new(&subject.kind, Outcome::Failed, &cause.summary)
    } else if item.is_deleting() {
        Step::new(&subject.kind, Outcome::NotChecked, "It is being deleted.")
    } else if item.kind == Kind::CLAIM && item.status.phase == "Pending" {
        Step::new(&subject.kind, Outcome::NotChecked, "It waits for its first pod, or its volume.")
    } else if item.kind == objects::OTHER && item.conditions().is_empty() {
        Step::new(&subject.kind, Outcome::NotChecked, "It exists, and has no conditions to check.")
    } else {
        Step::new(&subject.kind, Outcome::Passed, settings::object(item))
    };

    Explanation {
        steps: vec![step.about(subject.clone())],
        findings: findings.into_iter().map(|it| it.about(subject.clone())).collect(),
        related: vec![subject.clone()],
    }
}

/// Follows a workload down to the containers of its worst pod.
pub(super) fn workload(inventory: &Inventory, item: &Item) -> Explanation {
    let pods = workloads::pods_of(inventory, item);

    let mut findings = workloads::examine(inventory, item);
    findings.extend(objects::examine(inventory, item));
    if item.kind != Kind::POD {
        findings.extend(pods.iter().flat_map(|pod| objects::examine(inventory, pod)).take(1));
    }
    findings.extend(workloads::remark(inventory, item));

    let cause = findings.first();
    let first = if let Some(cause) = cause.filter(|it| it.pods.is_empty()) {
        Step::new(item.kind.name, Outcome::Failed, &cause.summary)
    } else {
        Step::new(item.kind.name, Outcome::Passed, settings::workload(inventory, item))
    };

    let mut steps = vec![first.about(item.subject())];
    if let Some(detail) = settings::vacant_nodes(inventory, item) {
        // Beside a failure, it is not known whether these nodes are left out on purpose.
        let outcome = if cause.is_none() { Outcome::Passed } else { Outcome::NotChecked };
        steps.push(Step::new("Coverage", outcome, detail));
    }

    let cause = cause.filter(|it| !it.pods.is_empty());
    if let Some(pod) = worst_pod(&pods, cause) {
        steps.extend(pod_steps(inventory, pod, cause));
        if findings.is_empty() {
            steps.extend(settings::data_steps(pod));
        }
    } else if let Some(detail) = workloads::stopped_by_autoscaler(inventory, item) {
        steps.push(Step::new("Pods", Outcome::Passed, detail));
    } else {
        let kinds = [Kind::POD, workloads::child_kind(item.kind).unwrap_or(Kind::POD)];
        let is_known =
            kinds.iter().all(|it| inventory.list(*it, &item.metadata.namespace).is_some());
        let detail = if is_known { "None runs." } else { "You may not list them or their owners." };
        steps.push(Step::new("Pods", Outcome::NotChecked, detail));
    }

    Explanation { steps, findings, related: related(inventory, item) }
}

fn worst_pod<'a>(pods: &[&'a Item], cause: Option<&Finding>) -> Option<&'a Item> {
    let mut pods = pods.iter().copied().filter(|pod| !pod.is_deleting());
    match cause.and_then(|it| it.pods.first()) {
        Some(name) => pods.find(|pod| pod.metadata.name == *name),
        None => pods.min_by_key(|pod| (pod.has_done_its_work(), pod.is_ready())),
    }
}

fn pod_steps(inventory: &Inventory, pod: &Item, cause: Option<&Finding>) -> Vec<Step> {
    if pod.has_done_its_work() || pod.is_stopped() {
        let text = match pod.has_done_its_work() {
            true => "All have finished successfully.",
            false => "They have been told to stop.",
        };
        let step = Step::new("Containers", Outcome::Passed, text);
        return vec![step.about(pod.subject())];
    }

    let reached = pods::stage(inventory, pod);
    let node = &pod.spec.node_name;
    let sees_nodes = inventory.list(Kind::NODE, "").is_some();

    let steps =
        [Stage::Scheduling, Stage::Node, Stage::Containers, Stage::Readiness].map(|stage| {
            let name = format!("{stage:?}");
            if reached.is_some_and(|it| it < stage) {
                return Step::new(&name, Outcome::NotChecked, "Not reached.");
            }

            if reached == Some(stage) {
                let step = match cause {
                    Some(cause) => Step::new(&name, Outcome::Failed, &cause.summary),
                    None => Step::new(&name, Outcome::NotChecked, progress(inventory, pod)),
                };
                return step.about(pod.subject());
            }

            let detail = match stage {
                Stage::Scheduling => format!("Pod {} is on node {node}.", pod.metadata.name),
                Stage::Node if sees_nodes => format!("Node {node} is up."),
                Stage::Node => {
                    return Step::new(&name, Outcome::NotChecked, "You may not list nodes.");
                }
                Stage::Containers => settings::containers(pod),
                Stage::Readiness => settings::readiness(pod).to_owned(),
            };
            Step::new(&name, Outcome::Passed, detail)
        });
    steps.into()
}

/// Describes a pod that is not ready, but has not failed for long enough to say why.
fn progress(inventory: &Inventory, pod: &Item) -> String {
    let warning = inventory.warnings(pod).first().map(|newest| newest.event().message.as_str());
    let unmet = pod.conditions().iter().find(|it| it.status == "False" && !it.message.is_empty());

    match warning.or(unmet.map(|it| it.message.as_str())) {
        Some(message) => format!("Not ready yet, and too early to tell. So far: {message}"),
        None => "Not ready yet, and too early to tell.".to_owned(),
    }
}

/// Returns a workload, its owner, and the objects that its pods read.
fn related(inventory: &Inventory, item: &Item) -> Vec<Subject> {
    let mut related = vec![item.subject(), workloads::owner_of(inventory, item)];
    related.dedup();
    related.extend(references(item));
    related
}

/// Returns the first few ConfigMaps, Secrets and PVCs that a workload's pods read.
pub(super) fn references(item: &Item) -> Vec<Subject> {
    let spec = workloads::pod_spec(item);
    let containers = spec.all_containers().chain(&spec.ephemeral_containers);
    let references: BTreeSet<Subject> = containers
        .flat_map(references_of_container)
        .chain(spec.volumes.iter().flat_map(references_of_volume))
        .filter(|(_, name)| !name.is_empty())
        .map(|(kind, name)| kind.subject(&item.metadata.namespace, name))
        .collect();
    references.into_iter().take(RELATED_MAX).collect()
}

fn references_of_container(container: &ContainerSpec) -> Vec<(Kind, &String)> {
    let mut found = Vec::new();
    for source in container.env.iter().flat_map(|variable| &variable.value_from) {
        found.extend(source.config_map_key_ref.as_ref().map(|key| (Kind::CONFIG_MAP, &key.name)));
        found.extend(source.secret_key_ref.as_ref().map(|key| (Kind::SECRET, &key.name)));
    }

    for source in &container.env_from {
        found.extend(source.config_map_ref.as_ref().map(|map| (Kind::CONFIG_MAP, &map.name)));
        found.extend(source.secret_ref.as_ref().map(|secret| (Kind::SECRET, &secret.name)));
    }
    found
}

fn references_of_volume(volume: &PodVolume) -> Vec<(Kind, &String)> {
    let PodVolume { persistent_volume_claim, config_map, secret, projected, .. } = volume;

    let mut found = Vec::new();
    found.extend(persistent_volume_claim.as_ref().map(|claim| (Kind::CLAIM, &claim.claim_name)));
    found.extend(config_map.as_ref().map(|map| (Kind::CONFIG_MAP, &map.name)));
    found.extend(secret.as_ref().map(|secret| (Kind::SECRET, &secret.secret_name)));
    found.extend(volume.login_secret().map(|secret| (Kind::SECRET, &secret.name)));

    for source in projected.iter().flat_map(|projected| &projected.sources) {
        found.extend(source.config_map.as_ref().map(|map| (Kind::CONFIG_MAP, &map.name)));
        found.extend(source.secret.as_ref().map(|secret| (Kind::SECRET, &secret.name)));
    }
    found
}

/// Applies the rules for workloads and other objects to all of a namespace, or of the cluster.
pub(super) fn everything(inventory: &Inventory, namespace: &str) -> Vec<Finding> {
    let items = inventory.everything().filter(|item| {
        let is_namespace = item.kind == Kind::NAMESPACE;
        let own = if is_namespace { &item.metadata.name } else { &item.metadata.namespace };
        namespace.is_empty() || own == namespace
    });

    let findings = inventory.examine_each(items, |item| {
        let mut findings = objects::examine(inventory, item);
        if workloads::is_workload(item.kind) && workloads::parent(inventory, item).is_none() {
            findings.extend(workloads::examine(inventory, item));
        }
        findings
    });
    findings.into_iter().flatten().collect()
}
