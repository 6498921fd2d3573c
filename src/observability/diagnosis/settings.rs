//! States how an object is set up, for the steps that pass.
//!
//! Where nothing fails, only the asker can tell a mistake from the intent. No variable's value is
//! quoted.

use std::collections::BTreeSet;

use super::inventory::{Inventory, Item, Kind};
use super::path::list;
use super::placement;
use super::workloads::Replicas;
use crate::model::finding::{Outcome, Step};
use crate::model::view::nodes::Taint;
use crate::model::view::pods::{PodVolume, VariablesSource};
use crate::model::view::storage::PvcView;
use crate::model::view::workloads::{AutoscalerView, WorkloadBody};
use crate::object::time;
use crate::object::time_zone::UTC;

const MOUNTS_MAX: usize = 50;

/// What the files of a volume are for.
#[derive(Clone, Copy, PartialEq)]
enum Content {
    Configuration,
    Temporary,
    Lasting,
}

pub(super) fn workload(inventory: &Inventory, item: &Item) -> String {
    let WorkloadBody { spec, status, .. } = item.workload();
    match item.kind {
        Kind::CRON_JOB => format!(
            "Its schedule is \"{}\" in {}, with concurrencyPolicy {}. Last run: {}.",
            spec.schedule,
            spec.time_zone.as_deref().or(inventory.cron_job_zone.as_deref()).unwrap_or(UTC),
            spec.concurrency_policy,
            status.last_schedule_time.map_or("none".to_owned(), time::seconds),
        ),
        Kind::JOB => format!(
            "Completions: {} of {}, {} at a time. A pod completes when its containers exit.",
            status.succeeded,
            spec.completions.unwrap_or(1),
            spec.parallelism,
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

    let selection = placement::selection(&item.workload().spec.template.spec);
    Some(format!("It has no pod on {}. {selection}", list(vacant)).trim_end().to_owned())
}

fn with_taints(node: &Item) -> String {
    let taints = node.node().spec.taints.iter().map(|Taint { key, value, effect }| {
        let pair = format!("{key}={value}");
        format!("{}:{effect}", pair.trim_end_matches('='))
    });
    format!("{} (taints: {})", node.metadata.name, list(taints))
}

pub(super) fn object(item: &Item) -> String {
    match item.kind {
        Kind::CLAIM if item.status.phase == "Bound" => {
            let PvcView { spec, status } = item.claim();
            format!(
                "It is bound to the volume {}: {}, {}.",
                spec.volume_name,
                status.capacity.storage,
                list(&status.access_modes)
            )
        }
        Kind::AUTOSCALER => {
            let AutoscalerView { spec, status } = item.autoscaler();
            format!(
                "It sets the replicas of {} to {}, within {} to {}.",
                spec.scale_target_ref.name,
                status.desired_replicas,
                spec.min_replicas,
                spec.max_replicas
            )
        }
        _ => "It reports no failure.".to_owned(),
    }
}

pub(super) fn containers(pod: &Item) -> String {
    let containers = pod.pod().spec.containers.iter();
    let images = containers.map(|container| {
        format!("{} (pull policy {})", container.image, container.image_pull_policy)
    });

    let statuses = pod.pod().status.container_statuses.iter();
    let restarts = statuses.map(|status| status.restart_count).fold(0, i64::saturating_add);
    format!("They run {}. Restarts: {restarts}.", list(images))
}

pub(super) fn readiness(pod: &Item) -> &'static str {
    if pod.pod().spec.containers.iter().any(|container| container.readiness_probe.is_some()) {
        "The pod is ready."
    } else {
        "The pod has no readiness probe, so it counts as ready once it has started."
    }
}

/// Says where the containers get their configuration, and which of their files last.
pub(super) fn data_steps(pod: &Item) -> Vec<Step> {
    let mut variables: Vec<String> = Vec::new();
    for container in &pod.pod().spec.containers {
        variables.extend(container.env.iter().map(|variable| variable.name.clone()));
        for VariablesSource { config_map_ref, secret_ref, .. } in &container.env_from {
            let sources = config_map_ref.iter().chain(secret_ref);
            variables.extend(sources.map(|source| format!("the keys of {}", source.name)));
        }
    }

    let mut steps = Vec::new();
    let files = mounts(pod, Content::Configuration);
    if !variables.is_empty() || !files.is_empty() {
        let detail = format!("Variables: {}. Mounts: {}.", list(variables), list(files));
        steps.push(Step::new("Configuration", Outcome::Passed, detail));
    }

    steps.push(Step::new("Storage", Outcome::Passed, storage(pod)));
    steps
}

fn storage(pod: &Item) -> String {
    let lasting = mounts(pod, Content::Lasting);
    let temporary = mounts(pod, Content::Temporary);
    if lasting.is_empty() && temporary.is_empty() {
        return "No PVC is mounted: files that a container writes are lost at a restart.".into();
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

/// Returns `PATH (TYPE)` for each mount of a volume that has this content.
fn mounts(pod: &Item, content: Content) -> Vec<String> {
    let spec = &pod.pod().spec;
    let all = spec.containers.iter().flat_map(|container| &container.volume_mounts);
    let described = all.take(MOUNTS_MAX).filter_map(|mount| {
        let kind = type_with(spec.volume_of(mount)?, content)?;
        Some(format!("{} ({kind})", mount.mount_path))
    });
    described.collect()
}

/// Returns the name of a volume's type, if that type has this content.
fn type_with(volume: &PodVolume, content: Content) -> Option<&'static str> {
    let types = [
        ("configMap", Content::Configuration, volume.config_map.is_some()),
        ("secret", Content::Configuration, volume.secret.is_some()),
        ("emptyDir", Content::Temporary, volume.empty_dir.is_some()),
        ("ephemeral", Content::Temporary, volume.ephemeral.is_some()),
        ("persistentVolumeClaim", Content::Lasting, volume.persistent_volume_claim.is_some()),
        ("hostPath", Content::Lasting, volume.host_path.is_some()),
        ("nfs", Content::Lasting, volume.nfs.is_some()),
        ("iscsi", Content::Lasting, volume.iscsi.is_some()),
        ("csi", Content::Lasting, volume.csi.is_some()),
    ];
    types.into_iter().find_map(|(name, own, is_set)| (is_set && own == content).then_some(name))
}

/// Returns the volumes of a pod that none of its containers uses.
pub(super) fn unmounted_volumes(pod: &Item) -> impl Iterator<Item = &PodVolume> {
    let spec = &pod.pod().spec;
    let mut used = BTreeSet::new();
    for container in spec.all_containers() {
        used.extend(container.volume_mounts.iter().map(|mount| &mount.name));
        used.extend(container.volume_devices.iter().map(|device| &device.name));
    }

    spec.volumes.iter().filter(move |volume| !used.contains(&volume.name))
}
