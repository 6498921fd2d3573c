//! The volume manager's state, which its tasks and the CSI code share.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;

use super::copies::interrupt::Interrupt;
use super::copies::readers::Readers;
use super::copies::store::Store;
use super::data_checks::DataGuard;
use super::record::MountRecords;
use super::{Volumes, resolve};
use crate::client::WriteOptions;
use crate::reconcile::Object;
use crate::reconcile::ObjectKey;
use crate::runtime::csi::drivers::Drivers;
use crate::runtime::engine::Device;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::stats::volume_cache::VolumeUsageCache;
use crate::stdx::tasks::backoff::Backoff;

/// Backoff after a failed volume operation (as upstream).
pub(crate) const RETRY: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(120));

/// The state of all volumes of a node.
#[derive(Default)]
pub(crate) struct Manager {
    pub records: MountRecords,
    pub drivers: Drivers,
    pub data_guard: DataGuard,
    pub usage: VolumeUsageCache,
    /// Wakes the volume manager's node-wide sync loops.
    pub changed: watch::Sender<()>,
    pub(super) pods: Mutex<BTreeMap<String, PodMountTask>>,
    /// The uids of pods whose last [`super::manager::unmount_pod_volumes`] has failed.
    pub(super) unreleased: Mutex<BTreeSet<String>>,
    locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// Where `local-path` volumes are stored.
    pub(in crate::runtime) storage_dir: PathBuf,
    pub(super) copies: Arc<Store>,
    pub(in crate::runtime) readers: Arc<Readers>,
    /// The requests that are filling slots, by the slot's directory.
    pub(super) slot_fillers: Mutex<BTreeMap<PathBuf, Interrupt>>,
    /// The directories of the running restore tests, by the pod that may mount them.
    pub(super) lent_files: Mutex<BTreeMap<ObjectKey, Volumes>>,
}

#[derive(Clone)]
pub(super) struct PodMountTask {
    pub(super) stop: CancellationToken,
    /// The host paths of the pod's volumes, sent once all are mounted. The channel closes when the pod's
    /// mount task ends.
    pub(super) mounted: watch::Receiver<Option<Volumes>>,
}

/// A container's `volumeDevices` names a volume that has a file system.
#[derive(Debug, thiserror::Error)]
#[error("volume {0:?} is not a block volume")]
pub(crate) struct NotABlockVolume(String);

pub(crate) fn write_options() -> WriteOptions {
    WriteOptions { field_manager: "kubelet".to_owned(), ..WriteOptions::default() }
}

impl Manager {
    pub fn new(storage_dir: PathBuf) -> Self {
        let copies = Arc::new(Store::new(storage_dir.clone()));
        Self { storage_dir, copies, ..Self::default() }
    }

    /// Acquires the lock with this name, creating it on demand.
    pub async fn acquire_named_lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(name.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// Whether the volume is always mounted read-only, regardless of `volumeMounts[].readOnly`.
    pub fn is_read_only(&self, model: &PodModel, name: &str) -> bool {
        model.spec().volumes.iter().flatten().filter(|one| one.name == name).any(
            |volume| match self.records.get(model.pod.uid(), name) {
                Some(record) => record.read_only || resolve::claims_read_only(volume),
                None => volume.host_path.is_none() && volume.empty_dir.is_none(),
            },
        )
    }

    /// A container's `volumeDevices`.
    pub fn container_volume_devices(
        &self,
        model: &PodModel,
        unit: &PodContainer,
    ) -> Result<Vec<Device>, NotABlockVolume> {
        let device = |wanted: &core::VolumeDevice| {
            let name = &wanted.name;
            let record = self.records.get(model.pod.uid(), name).filter(|record| record.block);
            let path = record.and_then(|record| record.state.path);
            let path = path.ok_or_else(|| NotABlockVolume(name.clone()))?;
            Ok(Device {
                source: path.display().to_string(),
                target: wanted.device_path.clone(),
                read_only: self.is_read_only(model, name),
            })
        };
        unit.spec.volume_devices.iter().flatten().map(device).collect()
    }
}
