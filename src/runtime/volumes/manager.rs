//! The node's volume manager: PVCs, generic ephemeral volumes, inline NFS and inline CSI volumes.
//!
//! Each pod with such volumes has one task ([`super::mounter`]) from [`wait_for_pod_mounts`] to
//! [`unmount_pod_volumes`]. Operations on the same storage are serialized; a slow volume delays only the
//! pods that use it.

use anyhow::{Result, anyhow};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::copies::upkeep;
use super::record::VolumeBackend;
use super::state::{PodMountTask, RETRY};
use super::{Volumes, data_guard, deletion, is_managed, mounter};
use crate::reconcile::Object;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::{Kubelet, SharedKubelet, csi, orphan_span};
use crate::stdx::tasks::RESTART;
use crate::stdx::tasks::retry::Retry;

/// The wait for a pod's volumes ended before all were mounted.
#[derive(Debug, thiserror::Error)]
#[error("stopped waiting for the pod's volumes")]
pub(crate) struct StoppedWaiting;

/// A volume that was mounted is no longer fit for a container.
#[derive(Debug, thiserror::Error)]
#[error("volume {volume:?}: {cause:#}")]
pub(crate) struct RemountError {
    volume: String,
    cause: anyhow::Error,
}

/// Why some of a pod's volumes are still mounted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnmountError {
    #[error("{0:#}")]
    SubPaths(anyhow::Error),
    #[error("UnmountVolume.TearDown failed for volume {name:?} : {cause:#}")]
    Volume { name: String, cause: anyhow::Error },
}

/// Loads the persisted mount records and starts the volume manager's node-wide tasks. Call it before any
/// pod worker runs.
pub(in crate::runtime) fn start(kubelet: &SharedKubelet) {
    kubelet.volumes.records.load(&kubelet.config);
    upkeep::start(kubelet);
    super::stack::rescue::start_reports(kubelet);
    csi::registry::start(kubelet);

    // A volume that is created from now on must count as newer than the node, so this cannot wait for the
    // first mount.
    let shared = kubelet.clone();
    kubelet.tasks.spawn_once("volume records", async move {
        let stop = shared.tasks.stop_token();
        stop.run_until_cancelled(data_guard::first_revision(&shared)).await;
    });

    start_sync_loop(kubelet, "local-path deletion", |kubelet| {
        deletion::delete_requested_volumes(kubelet).boxed()
    });
    start_sync_loop(kubelet, "volume inventory", |kubelet| upkeep::publish_digest(kubelet).boxed());
    start_sync_loop(kubelet, "orphaned volumes", |kubelet| {
        unmount_orphaned_volumes(kubelet).boxed()
    });
    start_sync_loop(kubelet, "CSI node status", |kubelet| csi::node_status::sync(kubelet).boxed());
}

/// Starts a sync loop that runs when the Node object or the volume manager's state changes, and retries
/// errors with backoff.
fn start_sync_loop(
    kubelet: &SharedKubelet,
    name: &'static str,
    sync: fn(&Kubelet) -> BoxFuture<'_, Result<()>>,
) {
    let shared = kubelet.clone();
    kubelet.tasks.spawn_loop(name, RESTART, move || {
        let kubelet = shared.clone();
        async move {
            let wake = kubelet.volumes.changed.clone();
            let own = kubelet.config.name.clone();
            let mut changed = wake.subscribe();
            let _subscription = kubelet.nodes.subscribe(move |notice| {
                if notice.new.is_some_and(|node| node.name() == own) {
                    wake.send_replace(());
                }
            });

            let mut retry = Retry::new(RETRY);
            loop {
                changed.mark_unchanged();
                let error = sync(&kubelet).await.err();
                let delay = retry.delay_if(error.is_some());

                // Warn once per outage, and not for a conflict that a retry resolves.
                if let Some(error) = error.filter(|_| retry.failures() == 5) {
                    tracing::warn!(task = name, "volume manager sync keeps failing: {error:#}");
                }

                tokio::select! {
                    woken = changed.changed() => woken?,
                    () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                }
            }
        }
    });
}

/// Waits until the pod's PVC, NFS and CSI volumes are mounted, or until `stop` is cancelled.
pub(in crate::runtime) async fn wait_for_pod_mounts(
    kubelet: &SharedKubelet,
    model: &PodModel,
    stop: &CancellationToken,
) -> Result<Volumes, StoppedWaiting> {
    if !model.spec().volumes.iter().flatten().any(is_managed) {
        return Ok(Volumes::new());
    }

    let mut task = {
        // A cluster restore may bring back a deleted pod, so wait for any unmount of its volumes to
        // finish.
        let _lock = kubelet.volumes.acquire_named_lock(model.pod.uid()).await;
        kubelet.volumes.unreleased.lock().remove(model.pod.uid());
        let mut pods = kubelet.volumes.pods.lock();
        pods.retain(|_, task| task.mounted.has_changed().is_ok());
        pods.entry(model.pod.uid().to_owned())
            .or_insert_with(|| spawn_mount_task(kubelet, model))
            .clone()
    };

    let mounted = async { task.mounted.wait_for(Option::is_some).await.ok()?.clone() };
    let mounted = stop.run_until_cancelled(mounted).await.flatten();
    mounted.ok_or(StoppedWaiting)
}

/// Checks that the data of a container's node-local volumes is still there. It may have disappeared since
/// the pod was set up, as when the container has crashed because its disk was unmounted.
pub(in crate::runtime) async fn check_container_volumes(
    kubelet: &Kubelet,
    model: &PodModel,
    unit: &PodContainer,
) -> Result<(), RemountError> {
    for volume in model.spec().volumes.iter().flatten() {
        let is_mounted = unit.spec.volume_mounts.iter().flatten().any(|it| it.name == volume.name);
        if is_mounted && is_managed(volume) {
            // Boxed, because every container start would carry the state of a mount.
            let checked = Box::pin(mounter::remount_if_node_local(kubelet, model, volume)).await;
            checked.map_err(|cause| RemountError { volume: volume.name.clone(), cause })?;
        }
    }

    Ok(())
}

/// Waits until the jobs that copy the pod's volumes allow one of its containers to start.
pub(in crate::runtime) async fn wait_for_copies(kubelet: &Kubelet, uid: &str) {
    for record in kubelet.volumes.records.records_for_pod(uid) {
        if let VolumeBackend::LocalPath { handle, .. } = &record.source {
            kubelet.volumes.readers.admit_container(uid, handle).await;
        }
    }
}

fn spawn_mount_task(kubelet: &SharedKubelet, model: &PodModel) -> PodMountTask {
    let (sender, mounted) = watch::channel(None);
    let tasks = kubelet.tasks.child();
    let shutdown = kubelet.tasks.stop_token();
    let stop = tasks.stop_token();
    let run = mounter::run(kubelet.clone(), model.clone(), tasks, sender).in_current_span();
    kubelet.tasks.spawn_once(format!("volumes {}", model.pod.name()), async move {
        shutdown.run_until_cancelled(run).await;
    });
    PodMountTask { stop, mounted }
}

/// Unmounts a pod's subPaths and its PVC, NFS and CSI volumes. The pod's directory must not be removed
/// until this succeeds.
pub(in crate::runtime) async fn unmount_pod_volumes(
    kubelet: &Kubelet,
    uid: &str,
) -> Result<(), UnmountError> {
    let manager = &kubelet.volumes;
    let _lock = manager.acquire_named_lock(uid).await;
    unmount_all(kubelet, uid).await.inspect_err(|_| {
        if manager.unreleased.lock().insert(uid.to_owned()) {
            manager.changed.send_replace(());
        }
    })
}

/// Retries unmounting the volumes of deleted pods. After a reboot, the first attempt may run before the
/// CSI driver has registered, and replacement pods wait for these volumes.
async fn unmount_orphaned_volumes(kubelet: &Kubelet) -> Result<()> {
    let manager = &kubelet.volumes;
    let uids = manager.unreleased.lock().clone();
    let mut result = Ok(());
    for uid in uids {
        if kubelet.pods.list("").iter().any(|pod| pod.uid() == uid) {
            continue;
        }
        let _lock = manager.acquire_named_lock(&uid).await;
        if manager.unreleased.lock().contains(&uid) {
            let unmounted = unmount_all(kubelet, &uid).instrument(orphan_span(&uid)).await;
            result = result.and(unmounted.map_err(|error| anyhow!("pod {uid}: {error}")));
        }
    }
    result
}

async fn unmount_all(kubelet: &Kubelet, uid: &str) -> Result<(), UnmountError> {
    let manager = &kubelet.volumes;
    let task = manager.pods.lock().remove(uid);
    if let Some(mut task) = task {
        // Wait for the pod's mount task to stop, or a mount in progress could complete after the unmount.
        task.stop.cancel();
        while task.mounted.changed().await.is_ok() {}
    }

    manager.data_guard.forget_pod(uid);
    let records = manager.records.records_for_pod(uid);
    if !records.is_empty() {
        let subpaths = kubelet.config.pod_dir(uid).join("volume-subpaths");
        let cleaned =
            super::system::run_on_blocking_thread(move || Ok(super::clean(&subpaths)?)).await;
        cleaned.map_err(UnmountError::SubPaths)?;
    }

    let mut result = Ok(());
    for record in records {
        if let Err(cause) = mounter::unmount(kubelet, &record).await {
            result = Err(UnmountError::Volume { name: record.name, cause });
        }
    }

    if result.is_ok() {
        manager.unreleased.lock().remove(uid);
    }
    result
}
