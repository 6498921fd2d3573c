//! States how an object is set up, for the steps that pass.
//!
//! Where nothing fails, only the asker can tell a mistake from the intent. No variable's value is
//! quoted.

use std::collections::BTreeSet;

use super::inventory::{Inventory, Item, Kind, items, number, text};
use super::path::list;
use super::placement;
use super::workloads::Replicas;
use crate::model::finding::{Outcome, Step};
use crate::object::Value;
use crate::object::time_zone::UTC;

const MOUNTS_MAX: usize = 50;
const CONFIGURATION_VOLUMES: &[&str] = &["configMap", "secret"];
const TEMPORARY_VOLUMES: &[&str] = &["emptyDir", "ephemeral"];
const LASTING_VOLUMES: &[&str] = &["persistentVolumeClaim", "hostPath", "nfs", "iscsi", "csi"];

pub(super) fn workload(inventory: &Inventory, item: &Item) -> String {
    let spec = &item.value()["spec"];
    match item.kind {
        Kind::CRON_JOB => format!(
            "Its schedule is \"{}\" in {}, with concurrencyPolicy {}. Last run: {}.",
            text(spec, "/schedule"),
            spec["timeZone"].as_str().or(inventory.cron_job_zone.as_deref()).unwrap_or(UTC),
            text(spec, "/concurrencyPolicy"),
            item.value()["status"]["lastScheduleTime"].as_str().unwrap_or("none"),
        ),
        Kind::JOB => format!(
            "Completions: {} of {}, {} at a time. A pod completes when its containers exit.",
            item.number("/status/succeeded"),
            spec["completions"].as_i64().unwrap_or(1),
            number(spec, "/parallelism"),
        ),
        Kind::POD if item.controller().is_none() => {
            "It has no controller, so nothing replaces it.".to_owned()
        }
        _ => Replicas::of(item).map_or("It exists.".to_owned(), |it| it.describe()),
    }
}

/// States which nodes have no pod of a DaemonSet. Its status counts only the eligible ones.
pub(super) fn vacant_nodes(inventory: &Inventory, item: &Item) -> Option<String> {
    inventory
        .list(Kind::POD, &item.metadata.namespace)
        .filter(|_| item.kind == Kind::DAEMON_SET)?;
    let pods = inventory.children(Kind::POD, item);
    let used: BTreeSet<&str> = pods.iter().map(|it| it.spec.node_name.as_str()).collect();

    let nodes = inventory.all(Kind::NODE).iter();
    let vacant: Vec<String> =
        nodes.filter(|it| !used.contains(it.metadata.name.as_str())).map(with_taints).collect();
    if vacant.is_empty() {
        return None;
    }

    let selection = placement::selection(&item.value()["spec"]["template"]["spec"]);
    Some(format!("It has no pod on {}. {selection}", list(vacant)).trim_end().to_owned())
}

fn with_taints(node: &Item) -> String {
    let taints = node.items("/spec/taints").iter().map(|taint| {
        let pair = format!("{}={}", text(taint, "/key"), text(taint, "/value"));
        format!("{}:{}", pair.trim_end_matches('='), text(taint, "/effect"))
    });
    format!("{} (taints: {})", node.metadata.name, list(taints))
}

pub(super) fn object(item: &Item) -> String {
    match item.kind {
        Kind::CLAIM if item.status.phase == "Bound" => format!(
            "It is bound to the volume {}: {}, {}.",
            item.text("/spec/volumeName"),
            item.text("/status/capacity/storage"),
            list(item.items("/status/accessModes").iter().filter_map(Value::as_str)),
        ),
        Kind::AUTOSCALER => format!(
            "It sets the replicas of {} to {}, within {} to {}.",
            item.text("/spec/scaleTargetRef/name"),
            item.number("/status/desiredReplicas"),
            item.number("/spec/minReplicas"),
            item.number("/spec/maxReplicas"),
        ),
        _ => "It reports no failure.".to_owned(),
    }
}

pub(super) fn containers(pod: &Item) -> String {
    let images = pod
        .items("/spec/containers")
        .iter()
        .map(|it| format!("{} (pull policy {})", text(it, "/image"), text(it, "/imagePullPolicy")));
    let statuses = pod.items("/status/containerStatuses").iter();
    let restarts = statuses.map(|it| number(it, "/restartCount")).fold(0, i64::saturating_add);
    format!("They run {}. Restarts: {restarts}.", list(images))
}

pub(super) fn readiness(pod: &Item) -> &'static str {
    if pod.items("/spec/containers").iter().any(|it| it["readinessProbe"].is_object()) {
        "The pod is ready."
    } else {
        "The pod has no readiness probe, so it counts as ready once it has started."
    }
}

/// Says where the containers get their configuration, and which of their files last.
pub(super) fn data_steps(pod: &Item) -> Vec<Step> {
    let mut variables: Vec<String> = Vec::new();
    for container in pod.items("/spec/containers") {
        variables.extend(items(container, "/env").iter().map(|it| text(it, "/name").to_owned()));
        variables.extend(items(container, "/envFrom").iter().map(|it| {
            format!("the keys of {}{}", text(it, "/configMapRef/name"), text(it, "/secretRef/name"))
        }));
    }

    let mut steps = Vec::new();
    let files = mounts(pod, CONFIGURATION_VOLUMES);
    if !variables.is_empty() || !files.is_empty() {
        let detail = format!("Variables: {}. Mounts: {}.", list(variables), list(files));
        steps.push(Step::new("Configuration", Outcome::Passed, detail));
    }

    steps.push(Step::new("Storage", Outcome::Passed, storage(pod)));
    steps
}

fn storage(pod: &Item) -> String {
    let lasting = mounts(pod, LASTING_VOLUMES);
    let temporary = mounts(pod, TEMPORARY_VOLUMES);
    if lasting.is_empty() && temporary.is_empty() {
        return "No claim is mounted: files that a container writes are lost at a restart.".into();
    }

    let mut detail = String::new();
    if !lasting.is_empty() {
        detail = format!("Kept: {}. ", list(lasting));
    }
    if !temporary.is_empty() {
        detail += &format!("Lost with the pod: {}. ", list(temporary));
    }
    detail + "Files written elsewhere are lost at a restart."
}

/// Returns `PATH (TYPE)` for each mount of a volume that has one of `types`.
fn mounts(pod: &Item, types: &[&str]) -> Vec<String> {
    let all = pod.items("/spec/containers").iter().flat_map(|it| items(it, "/volumeMounts"));
    let described = all.take(MOUNTS_MAX).filter_map(|mount| {
        let volume = pod.items("/spec/volumes").iter().find(|it| it["name"] == mount["name"])?;
        let kind = types.iter().find(|it| volume[**it].is_object())?;
        Some(format!("{} ({kind})", text(mount, "/mountPath")))
    });
    described.collect()
}

/// Returns the volumes of a pod that none of its containers uses.
pub(super) fn unmounted_volumes(pod: &Item) -> impl Iterator<Item = &Value> {
    let containers = pod.items("/spec/initContainers").iter().chain(pod.items("/spec/containers"));
    let used: BTreeSet<&str> = containers
        .flat_map(|container| {
            items(container, "/volumeMounts").iter().chain(items(container, "/volumeDevices"))
        })
        .map(|mount| text(mount, "/name"))
        .collect();

    pod.items("/spec/volumes").iter().filter(move |volume| !used.contains(text(volume, "/name")))
}
