//! Keeps containers from starting on a local-path volume whose data may be outdated.
//!
//! A pod is checked before its first mount, and before each start of a container. It is not checked when a
//! restarted clusterd finds its volumes mounted, so running containers are never disturbed. While no master
//! answers, the last answer that this process got applies, and without one the container starts.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::PersistentVolume;

use super::copies::description;
use super::data_checks::Objection;
use super::record::{MountRecord, VolumeBackend};
use super::resolve::get_api_object;
use super::system::run_on_blocking_thread;
use crate::model::local_path::NODE_ATTRIBUTE;
use crate::model::storage::csi_source;
use crate::model::volume_copies::{UNVERIFIED, recorded_lineage};
use crate::object::Status;
use crate::reconcile::Object;
use crate::runtime::Kubelet;
use crate::runtime::pod::model::PodModel;
use crate::volume_worker::job::Origin;

/// How long a container's start waits for masters that do not answer. It is enough to try three of them.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// Checks a volume that the pod has mounted.
pub(super) async fn check_mounted(
    kubelet: &Kubelet,
    model: &PodModel,
    record: &MountRecord,
) -> Result<()> {
    if !matches!(record.source, VolumeBackend::LocalPath { .. }) {
        return Ok(());
    }

    // A watch would not do: after a reboot, it may begin with what the node knew before.
    let request = get_api_object::<PersistentVolume>(kubelet, "", &record.name);
    match tokio::time::timeout(ANSWER_TIMEOUT, request).await {
        Ok(Ok(volume)) => check(kubelet, model, record, &volume).await,
        Ok(Err(error)) if is_withdrawn(&error) => {
            Err(error).context("the volume may have left this node: see `kubectl describe pvc`")
        }
        Ok(Err(_)) | Err(_) => enforce(kubelet, model, record),
    }
}

/// Whether the API has answered 403 or 404. A node may no longer read a volume once a failover has deleted
/// its pod.
pub(super) fn is_withdrawn(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(|status| matches!(status.code, 403 | 404))
}

pub(super) async fn check(
    kubelet: &Kubelet,
    model: &PodModel,
    record: &MountRecord,
    volume: &PersistentVolume,
) -> Result<()> {
    let VolumeBackend::LocalPath { handle, enforce_size } = record.source.clone() else {
        return Ok(());
    };

    let store = kubelet.volumes.copies.clone();
    let place = Origin { handle, enforce_size, ..Origin::default() };
    let stored = run_on_blocking_thread(move || description::read(&store, &place)).await?;

    let objection = find_objection(volume, &kubelet.config.name, stored);
    kubelet.volumes.data_guard.set_objection(model, record, objection);
    enforce(kubelet, model, record)
}

fn find_objection(
    volume: &PersistentVolume,
    node: &str,
    stored: Option<Origin>,
) -> Option<Objection> {
    let home = csi_source(volume).and_then(|it| it.volume_attributes.as_ref()?.get(NODE_ATTRIBUTE));
    if let Some(other) = home.filter(|home| *home != node) {
        return Some(Objection::Moved(other.clone()));
    }

    if let Some(found) = stored.and_then(|stored| stored.lineage).map(|it| it.generation)
        && let Some(expected) = recorded_lineage(volume).map(|it| it.generation)
        && expected.supersedes(&found)
    {
        return Some(Objection::Superseded { found: found.number, expected: expected.number });
    }

    volume.annotation(UNVERIFIED).map(|_| Objection::Unverified)
}

fn enforce(kubelet: &Kubelet, model: &PodModel, record: &MountRecord) -> Result<()> {
    let Some(objection) = kubelet.volumes.data_guard.objection(model, record) else {
        return Ok(());
    };

    let namespace = model.pod.namespace();
    let claim = record.claim.as_deref().unwrap_or_default();
    bail!(
        "{objection}; see the condition DataCurrent in `kubectl describe pvc -n {namespace} {claim}`"
    )
}
