//! Keeps containers from starting on a node-local volume whose data is missing.
//!
//! The PersistentVolume records whether the volume has held data ([`crate::object::volume_usage`]), and
//! [`super::presence`] looks for that data. A pod's own mount record shows the same without the API, so a pod
//! that has run restarts while no master is reachable.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1 as core;
use serde_json::json;

use super::copies::{description, promotion};
use super::presence::{Contents, Location};
use super::record::{MountRecord, VolumeBackend};
use super::resolve::get_api_object;
use super::state::write_options;
use super::system::run_on_blocking_thread;
use super::{builtin, disk_failure, lineage_guard};
use crate::client::PatchKind;
use crate::model::storage::PvcOrVolume;
use crate::model::volume_operations::{HELD_MESSAGE, is_held};
use crate::object::Status;
use crate::object::volume_usage::{ACCEPT_EMPTY, DATA_NODE, HAS_HELD_DATA, Usage};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{EventType, Object};
use crate::runtime::engine::State;
use crate::runtime::pod::model::PodModel;
use crate::runtime::{Host, Kubelet, labels};
use crate::stdx::os::files;
use crate::stdx::os::optional_io::or_log;

/// The file in the node's directory that holds [`first_revision`].
const FIRST_REVISION_FILE: &str = "volume-records-since";
/// How often a waiting pod looks for its data. Neither a mount nor a move announces itself.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// A volume that has held data is absent or empty.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data in {} is missing: restore it, or accept an empty volume with `kubectl annotate pv {volume} \
     {}=true`",
    path.display(),
    ACCEPT_EMPTY
)]
struct DataMissing {
    path: PathBuf,
    volume: String,
}

/// What a pod that is about to get a volume would find in it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// The volume has its data, or has never had any.
    NothingLost,
    /// The data is missing, so the pod waits.
    Missing,
    /// The data is missing, and an administrator has accepted an empty volume.
    LossAccepted,
}

/// The permission to set up a volume. [`Clearance::record_use`] must succeed before a container gets it.
pub(super) struct Clearance {
    location: Location,
    /// The PersistentVolume, if its annotations would still allow an empty volume.
    to_record: Option<core::PersistentVolume>,
    /// Whether an administrator has accepted an empty volume in place of missing data.
    pub replaces_data: bool,
}

impl Clearance {
    pub async fn record_use(self, host: &Host, record: &mut MountRecord) -> Result<()> {
        self.location.mark_in_use().await;

        if let Some(volume) = &self.to_record {
            let written = write_record(host, volume).await;
            written.context("cannot record the volume's use in its PersistentVolume")?;
        }

        record.state.marked = true;
        Ok(())
    }
}

/// Fails if the volume's data is missing or about to be replaced. Returns `None` for a volume that is not
/// node-local.
pub(super) async fn check(
    kubelet: &Kubelet,
    model: &PodModel,
    record: &MountRecord,
) -> Result<Option<Clearance>> {
    let Some(location) = Location::of(kubelet, record) else { return Ok(None) };
    let guard = &kubelet.volumes.data_guard;
    let contents = inspect(kubelet, &location, record).await.inspect_err(|error| {
        if disk_failure::is_cause_of(error) {
            guard.set_missing(model, record, true);
        }
    })?;

    let was_mounted = record.state.path.is_some();
    if was_mounted && is_as_pod_left_it(kubelet, record, contents).await? {
        guard.set_missing(model, record, false);
        return Ok(Some(Clearance { location, to_record: None, replaces_data: false }));
    }

    let path = record.host_path.clone().unwrap_or_else(|| location.path.clone());
    let missing = DataMissing { path, volume: record.name.clone() };
    let volume: core::PersistentVolume = match get_api_object(kubelet, "", &record.name).await {
        Ok(volume) => volume,
        Err(_) if was_mounted => {
            guard.set_missing(model, record, true);
            return Err(missing.into());
        }
        Err(error) => return Err(error),
    };

    // The caller has the volume's lock, so a promotion or a final copy either sees this mount or prevents it.
    ensure!(was_mounted || !is_held(&volume), HELD_MESSAGE);

    let first_revision = first_revision(kubelet).await;
    let usage = usage_on_node(&volume, &kubelet.config.name, first_revision);
    let is_lost = was_mounted || is_data_lost(usage, contents, record);
    let finding = match is_lost {
        false => Finding::NothingLost,
        true if is_empty_volume_accepted(&volume) => Finding::LossAccepted,
        true => Finding::Missing,
    };

    let has_changed = guard.set_missing(model, record, finding == Finding::Missing);
    if finding == Finding::Missing {
        if has_changed {
            record_claim_event(kubelet, &volume, "VolumeDataMissing", missing.to_string());
        }
        return Err(missing.into());
    }

    lineage_guard::check(kubelet, model, record, &volume).await?;
    if finding == Finding::LossAccepted {
        // The empty volume must not keep the lost data's lineage, or it would overwrite the standby.
        tracing::info!(
            volume = record.name,
            "giving up a volume's missing data, as its annotation accepts"
        );
        if let VolumeBackend::LocalPath { handle, .. } = record.source.clone() {
            let store = &kubelet.volumes.copies;
            store.with_lock(move |store| description::forget(store, &handle)).await?;
        }

        let message = format!("starting with an empty volume in {}", location.path.display());
        record_claim_event(kubelet, &volume, "EmptyVolumeAccepted", message);
    }

    // Every other record already protects the data, so the pod need not wait for its update.
    let must_record = is_lost || stored_usage(&volume) == Some(Usage::Unused);
    Ok(Some(Clearance {
        location,
        to_record: must_record.then_some(volume),
        replaces_data: is_lost,
    }))
}

async fn inspect(kubelet: &Kubelet, location: &Location, record: &MountRecord) -> Result<Contents> {
    if let VolumeBackend::LocalPath { handle, .. } = &record.source {
        promotion::ensure_decided(&kubelet.volumes.copies, handle).await?;
    }

    location.inspect(record).await
}

/// Fails if a disk of a storage area network is blank although it has held data, as when its LUN was
/// replaced. Returns the PersistentVolume if [`write_record`] must follow the mount.
pub(super) async fn check_disk(
    kubelet: &Kubelet,
    record: &MountRecord,
    device: &Path,
) -> Result<Option<core::PersistentVolume>> {
    let is_blank = builtin::is_unformatted_device(device).await?;
    if record.claim.is_none() {
        let was_mounted = record.state.path.is_some();
        ensure!(
            !(is_blank && was_mounted),
            "the disk has become blank: restore it, or replace the pod"
        );
        return Ok(None);
    }

    let volume: core::PersistentVolume = get_api_object(kubelet, "", &record.name).await?;
    let is_used = stored_usage(&volume) == Some(Usage::Used);
    let is_accepted = is_empty_volume_accepted(&volume);

    if is_blank && is_used && !is_accepted {
        let missing = DataMissing { path: device.to_owned(), volume: record.name.clone() };
        record_claim_event(kubelet, &volume, "VolumeDataMissing", missing.to_string());
        return Err(missing.into());
    }

    Ok((!is_used || is_accepted).then_some(volume))
}

/// Whether a volume that the pod has mounted before still has its data.
async fn is_as_pod_left_it(host: &Host, record: &MountRecord, contents: Contents) -> Result<bool> {
    let usage = if record.state.marked { Usage::Used } else { Usage::Unknown };
    if !is_data_lost(usage, contents, record) {
        return Ok(true);
    }
    if record.state.marked || contents == Contents::Absent {
        return Ok(false);
    }

    // An earlier release mounted this empty directory without marking it. If the pod has been running since,
    // the host has not restarted, and the directory is the same.
    let containers = host.engine.list(labels::POD_UID, &record.pod).await?;
    Ok(containers.iter().any(|container| matches!(container.state, State::Running { .. })))
}

fn is_data_lost(usage: Usage, contents: Contents, record: &MountRecord) -> bool {
    match (usage, contents) {
        (Usage::Unused, _) | (_, Contents::Intact) => false,
        // Earlier releases marked no directory. A local-path directory is no mount point, however: it
        // disappears with its disk.
        (Usage::Unknown, Contents::Empty) => {
            !matches!(record.source, VolumeBackend::LocalPath { .. })
        }
        (Usage::Used, Contents::Empty) | (_, Contents::Absent) => true,
    }
}

/// Returns the volume's record. A volume that has never been bound needs none to be unused.
fn stored_usage(volume: &core::PersistentVolume) -> Option<Usage> {
    let is_new = matches!(volume.phase(), "Pending" | "Available");
    volume.annotation(HAS_HELD_DATA).map(Usage::parse).or(is_new.then_some(Usage::Unused))
}

/// Decides whether the volume may have held data on this node.
fn usage_on_node(volume: &core::PersistentVolume, node: &str, first_revision: u64) -> Usage {
    let spec = volume.spec.as_ref();
    let is_local_path = spec.is_some_and(|spec| spec.csi.is_some());
    let is_pinned = spec.is_some_and(|spec| spec.node_affinity.is_some());

    // A hostPath volume for many nodes is a different directory on each.
    if volume.is_multi_node() && !is_pinned && volume.annotation(DATA_NODE) != Some(node) {
        return Usage::Unused;
    }

    // An older version of the object comes from a snapshot, or from before the node's upgrade. It knows
    // nothing of what the node has done since.
    let is_current = volume.revision() > first_revision;
    match stored_usage(volume) {
        // Unlike a static volume, a local-path volume cannot be older than its node for an innocent reason.
        Some(Usage::Unused) if is_local_path && !is_current => Usage::Unknown,
        Some(usage) => usage,
        None => Usage::Unknown,
    }
}

fn is_empty_volume_accepted(volume: &core::PersistentVolume) -> bool {
    volume.annotation(ACCEPT_EMPTY) == Some("true")
}

fn record_claim_event(host: &Host, volume: &core::PersistentVolume, reason: &str, message: String) {
    if let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
        host.recorder.event(claim, EventType::Warning, reason, message);
    }
}

pub(super) async fn write_record(
    host: &Host,
    volume: &core::PersistentVolume,
) -> Result<(), Status> {
    let annotations = json!({
        HAS_HELD_DATA: Usage::Used.as_str(),
        DATA_NODE: host.config.name,
        ACCEPT_EMPTY: null,
    });
    let patch = json!({"metadata": {"uid": volume.uid(), "annotations": annotations}});

    host.client.patch(&volume.target(), PatchKind::Merge, patch, &write_options()).await.map(drop)
}

/// Updates the record of a mounted volume: one from an earlier release or a snapshot, or one with an
/// acceptance that was not needed and must not excuse a later loss.
pub(super) async fn update_record(
    kubelet: &Kubelet,
    record: &MountRecord,
    volume: &core::PersistentVolume,
) -> Result<()> {
    if stored_usage(volume) == Some(Usage::Used) && !is_empty_volume_accepted(volume) {
        return Ok(());
    }

    // If the data is gone, the next start of a container needs the acceptance.
    let Some(location) = Location::of(kubelet, record) else { return Ok(()) };
    if location.inspect(record).await? != Contents::Intact {
        return Ok(());
    }

    Ok(write_record(kubelet, volume).await?)
}

/// Completes when data that the pod waits for is back, and never if it waits for none.
pub(super) async fn data_returned(kubelet: &Kubelet, uid: &str) {
    let manager = &kubelet.volumes;
    let claims = manager.data_guard.missing_claims(uid);
    let mut records = manager.records.records_for_pod(uid);
    records.retain(|record| record.claim.as_ref().is_some_and(|claim| claims.contains(claim)));
    if records.is_empty() {
        return std::future::pending().await;
    }

    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        for record in &records {
            if let Some(location) = Location::of(kubelet, record)
                && matches!(location.inspect(record).await, Ok(Contents::Intact))
            {
                return;
            }
        }
    }
}

/// Returns the store's revision when this node, with this data directory, began to record the use of volumes.
pub(super) async fn first_revision(kubelet: &Kubelet) -> u64 {
    let cell = &kubelet.volumes.data_guard.first_revision;
    *cell.get_or_init(|| read_first_revision(kubelet)).await
}

async fn read_first_revision(host: &Host) -> u64 {
    host.nodes.synced().await;
    let current = CacheSync::progress(&host.nodes).revision;

    let path = host.config.data_dir.join(FIRST_REVISION_FILE);
    let stored = run_on_blocking_thread(move || Ok(keep_lowest_revision(&path, current)?)).await;
    stored.unwrap_or_else(|error| {
        tracing::warn!(file = FIRST_REVISION_FILE, "failed to save volume state: {error:#}");
        current
    })
}

/// Returns the revision in the file, or stores `current`. That is lower only if the node has joined another
/// cluster.
fn keep_lowest_revision(path: &Path, current: u64) -> std::io::Result<u64> {
    let text = or_log(std::fs::read_to_string(path), path).unwrap_or_default();
    if let Some(stored) = text.trim().parse::<u64>().ok().filter(|stored| *stored <= current) {
        return Ok(stored);
    }

    files::replace(path, format!("{current}\n").as_bytes())?;
    Ok(current)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const FIRST_REVISION: u64 = 100;

    fn usage_of(spec: &Value, annotations: Value, revision: u64) -> Usage {
        let volume = json!({
            "metadata": {"resourceVersion": revision.to_string(), "annotations": annotations},
            "spec": spec,
            "status": {"phase": "Bound"},
        });
        let volume = serde_json::from_value(volume).unwrap();

        usage_on_node(&volume, "n1", FIRST_REVISION)
    }

    #[test]
    fn a_local_path_volume_is_unused_only_by_a_record_that_the_node_can_vouch_for() {
        let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}});
        for (record, revision, expected) in [
            (json!({HAS_HELD_DATA: "false"}), 101, Usage::Unused),
            (json!({HAS_HELD_DATA: "false"}), 100, Usage::Unknown),
            (json!({HAS_HELD_DATA: "unknown"}), 101, Usage::Unknown),
            (json!({HAS_HELD_DATA: "no"}), 101, Usage::Used),
            (json!({}), 101, Usage::Unknown),
            (json!({}), 100, Usage::Unknown),
        ] {
            let found = usage_of(&spec, record.clone(), revision);
            assert_eq!(found, expected, "{record} at {revision}");
        }
    }

    #[test]
    fn a_host_path_for_many_nodes_is_protected_on_the_node_that_used_it() {
        for (mode, node, expected) in [
            ("ReadWriteMany", "n1", Usage::Used),
            ("ReadWriteMany", "n2", Usage::Unused),
            ("ReadWriteOnce", "n2", Usage::Used),
        ] {
            let spec = json!({"hostPath": {"path": "/data"}, "accessModes": [mode]});
            let record = json!({HAS_HELD_DATA: "true", DATA_NODE: node});
            assert_eq!(usage_of(&spec, record, 1), expected, "{mode} on {node}");
        }
    }

    #[test]
    fn the_first_revision_survives_a_restart_but_not_a_move_to_a_younger_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FIRST_REVISION_FILE);

        let found = [50, 70, 5, 70].map(|current| keep_lowest_revision(&path, current).unwrap());
        assert_eq!(found, [50, 50, 5, 5]);
    }
}
