//! The node's volume manager: claims, generic ephemeral volumes, inline NFS and inline CSI volumes.
//!
//! Each pod with such volumes has one task ([`super::mounter`]) from [`wait_for_pod_mounts`] to
//! [`unmount_pod_volumes`]. Operations on the same storage are serialized; a slow volume delays only the
//! pods that use it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::Result;
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::data_guard::{self, DataGuard};
use super::record::MountRecords;
use super::{Volumes, local_path, mounter, resolve};
use crate::client::WriteOptions;
use crate::reconcile::Object;
use crate::runtime::engine::Device;
use crate::runtime::orphan_span;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::{Host, Node, NodeConfig, SharedHost, csi, stats};
use crate::stdx::backoff::Backoff;
use crate::stdx::tasks::RESTART;

/// Backoff after a failed volume operation (as upstream).
pub(crate) const RETRY: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(120));

/// The state of all volumes of a node.
#[derive(Default)]
pub(crate) struct Manager {
    pub records: MountRecords,
    pub drivers: csi::registry::Drivers,
    pub data_guard: DataGuard,
    pub usage: stats::volumes::VolumeUsageCache,
    /// Wakes the volume manager's node-wide sync loops.
    pub changed: watch::Sender<()>,
    pods: Mutex<BTreeMap<String, PodMountTask>>,
    /// The uids of pods whose last [`unmount_pod_volumes`] has failed.
    unreleased: Mutex<BTreeSet<String>>,
    locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    storage_dir: OnceLock<PathBuf>,
}

#[derive(Clone)]
struct PodMountTask {
    stop: CancellationToken,
    /// The host paths of the pod's volumes, sent once all are mounted. The channel closes when the pod's
    /// mount task ends.
    mounted: watch::Receiver<Option<Volumes>>,
}

impl Host {
    pub(crate) fn volume_manager(&self) -> &Manager {
        &self.sources.volumes
    }
}

impl Node {
    /// Sets where `local-path` volumes are stored. Call it before [`Node::start`].
    pub(crate) fn set_storage_dir(&self, dir: PathBuf) {
        self.host.volume_manager().storage_dir.get_or_init(|| dir);
    }
}

/// Whether the volume manager handles this volume: a PVC, generic ephemeral, NFS or CSI volume.
pub(crate) fn is_managed(volume: &core::Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.nfs.is_some()
        || volume.csi.is_some()
}

pub(crate) fn write_options() -> WriteOptions {
    WriteOptions { field_manager: "kubelet".to_owned(), ..WriteOptions::default() }
}

impl Manager {
    pub fn storage_dir(&self, config: &NodeConfig) -> PathBuf {
        self.storage_dir.get_or_init(|| config.data_dir.join(super::STORAGE)).clone()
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
    ) -> Result<Vec<Device>, String> {
        let device = |wanted: &core::VolumeDevice| {
            let name = &wanted.name;
            let record = self.records.get(model.pod.uid(), name).filter(|record| record.block);
            let path = record.and_then(|record| record.state.path);
            let path = path.ok_or_else(|| format!("volume {name:?} is not a block volume"))?;
            Ok(Device {
                source: path.display().to_string(),
                target: wanted.device_path.clone(),
                read_only: self.is_read_only(model, name),
            })
        };
        unit.spec.volume_devices.iter().flatten().map(device).collect()
    }
}

/// Loads the persisted mount records and starts the volume manager's node-wide tasks. Call it before any
/// pod worker runs.
pub(crate) fn start(host: &SharedHost) {
    host.volume_manager().records.load(&host.config);
    csi::registry::start(host);

    // A volume that is created from now on must count as newer than the node, so this cannot wait for the
    // first mount.
    let shared = host.clone();
    host.tasks.spawn_once("volume records", async move {
        let stop = shared.tasks.stop_token();
        stop.run_until_cancelled(data_guard::first_revision(&shared)).await;
    });

    start_sync_loop(host, "local-path deletion", |host| {
        local_path::delete_requested_volumes(host).boxed()
    });
    start_sync_loop(host, "orphaned volumes", |host| unmount_orphaned_volumes(host).boxed());
    start_sync_loop(host, "CSI node status", |host| csi::node_status::sync(host).boxed());
}

/// Starts a sync loop that runs when the Node object or the volume manager's state changes, and retries
/// errors with backoff.
fn start_sync_loop(
    host: &SharedHost,
    name: &'static str,
    sync: fn(&Host) -> BoxFuture<'_, Result<()>>,
) {
    let shared = host.clone();
    host.tasks.spawn_loop(name, RESTART, move || {
        let host = shared.clone();
        async move {
            let (wake, own) = (host.volume_manager().changed.clone(), host.config.name.clone());
            let mut changed = wake.subscribe();
            let _subscription = host.nodes.subscribe(move |notice| {
                if notice.new.is_some_and(|node| node.name() == own) {
                    wake.send_replace(());
                }
            });
            let mut failures = 0;
            loop {
                changed.mark_unchanged();
                let error = sync(&host).await.err();
                failures = if error.is_some() { failures + 1 } else { 0 };
                // Warn once per outage, and not for a conflict that a retry resolves.
                if let Some(error) = error.filter(|_| failures == 5) {
                    tracing::warn!(task = name, "volume manager sync keeps failing: {error:#}");
                }
                tokio::select! {
                    woken = changed.changed() => woken?,
                    () = tokio::time::sleep(RETRY.delay(failures)), if failures > 0 => {}
                }
            }
        }
    });
}

/// Waits until the pod's PVC, NFS and CSI volumes are mounted, or until `stop` is cancelled.
pub(crate) async fn wait_for_pod_mounts(
    host: &SharedHost,
    model: &PodModel,
    stop: &CancellationToken,
) -> Result<Volumes, String> {
    if !model.spec().volumes.iter().flatten().any(is_managed) {
        return Ok(Volumes::new());
    }
    let mut task = {
        // A cluster restore may bring back a deleted pod, so wait for any unmount of its volumes to
        // finish.
        let _lock = host.volume_manager().acquire_named_lock(model.pod.uid()).await;
        host.volume_manager().unreleased.lock().remove(model.pod.uid());
        let mut pods = host.volume_manager().pods.lock();
        pods.retain(|_, task| task.mounted.has_changed().is_ok());
        pods.entry(model.pod.uid().to_owned())
            .or_insert_with(|| spawn_mount_task(host, model))
            .clone()
    };
    let mounted = async { task.mounted.wait_for(Option::is_some).await.ok()?.clone() };
    let mounted = stop.run_until_cancelled(mounted).await.flatten();
    mounted.ok_or_else(|| "stopped waiting for the pod's volumes".to_owned())
}

/// Checks that the data of a container's node-local volumes is still there. It may have disappeared since
/// the pod was set up, as when the container has crashed because its disk was unmounted.
pub(crate) async fn check_container_volumes(
    host: &Host,
    model: &PodModel,
    unit: &PodContainer,
) -> Result<(), String> {
    for volume in model.spec().volumes.iter().flatten() {
        let is_mounted = unit.spec.volume_mounts.iter().flatten().any(|it| it.name == volume.name);
        if is_mounted && is_managed(volume) {
            // Boxed, because every container start would carry the state of a mount.
            let checked = Box::pin(mounter::remount_if_node_local(host, model, volume)).await;
            checked.map_err(|error| format!("volume {:?}: {error:#}", volume.name))?;
        }
    }

    Ok(())
}

fn spawn_mount_task(host: &SharedHost, model: &PodModel) -> PodMountTask {
    let (sender, mounted) = watch::channel(None);
    let (tasks, shutdown) = (host.tasks.child(), host.tasks.stop_token());
    let stop = tasks.stop_token();
    let run = mounter::run(host.clone(), model.clone(), tasks, sender).in_current_span();
    host.tasks.spawn_once(format!("volumes {}", model.pod.name()), async move {
        shutdown.run_until_cancelled(run).await;
    });
    PodMountTask { stop, mounted }
}

/// Unmounts a pod's subPaths and its PVC, NFS and CSI volumes. The pod's directory must not be removed
/// until this succeeds.
pub(crate) async fn unmount_pod_volumes(host: &Host, uid: &str) -> Result<(), String> {
    let manager = host.volume_manager();
    let _lock = manager.acquire_named_lock(uid).await;
    unmount_all(host, uid).await.inspect_err(|_| {
        if manager.unreleased.lock().insert(uid.to_owned()) {
            manager.changed.send_replace(());
        }
    })
}

/// Retries unmounting the volumes of deleted pods. After a reboot, the first attempt may run before the
/// CSI driver has registered, and replacement pods wait for these volumes.
async fn unmount_orphaned_volumes(host: &Host) -> Result<()> {
    let manager = host.volume_manager();
    let (uids, mut result) = (manager.unreleased.lock().clone(), Ok(()));
    for uid in uids {
        if host.pods.list("").iter().any(|pod| pod.uid() == uid) {
            continue;
        }
        let _lock = manager.acquire_named_lock(&uid).await;
        if manager.unreleased.lock().contains(&uid) {
            let unmounted = unmount_all(host, &uid).instrument(orphan_span(&uid)).await;
            result = result.and(unmounted.map_err(|error| format!("pod {uid}: {error}")));
        }
    }
    result.map_err(anyhow::Error::msg)
}

async fn unmount_all(host: &Host, uid: &str) -> Result<(), String> {
    let manager = host.volume_manager();
    let task = manager.pods.lock().remove(uid);
    if let Some(mut task) = task {
        // Wait for the pod's mount task to stop, or a mount in progress could complete after the unmount.
        task.stop.cancel();
        while task.mounted.changed().await.is_ok() {}
    }
    manager.data_guard.forget_pod(uid);
    let records = manager.records.records_for_pod(uid);
    if !records.is_empty() {
        let subpaths = host.config.pod_dir(uid).join("volume-subpaths");
        let cleaned =
            super::system::run_on_blocking_thread(move || Ok(super::clean(&subpaths)?)).await;
        cleaned.map_err(|error| format!("{error:#}"))?;
    }
    let mut result = Ok(());
    for record in records {
        if let Err(error) = mounter::unmount(host, &record).await {
            let name = &record.name;
            result = Err(format!("UnmountVolume.TearDown failed for volume {name:?} : {error:#}"));
        }
    }
    if result.is_ok() {
        manager.unreleased.lock().remove(uid);
    }
    result
}
