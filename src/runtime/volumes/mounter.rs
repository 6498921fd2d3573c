//! The task that mounts one pod's volumes, retrying with backoff, and then expands and republishes them
//! while the pod runs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::time::SystemTime;

use anyhow::{Result, ensure};
use futures::FutureExt;
use k8s_openapi::api::core::v1 as core;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::attachment::{NodeIsFullError, NotAttachedError};
use super::copies::linked;
use super::copies::{live, space};
use super::local_path::Volume;
use super::presence::Location;
use super::record::is_implied;
use super::record::{MountRecord, VolumeBackend};
use super::state::RETRY;
use super::{
    Volumes, builtin, data_guard, expand, flex, is_managed, lineage_guard, pod_view, resolve, san,
    system, tree,
};
use crate::model::local_path::ANONYMOUS_VOLUMES_MARKS;
use crate::reconcile::informer::Subscription;
use crate::reconcile::{EventType, Informer, Object};
use crate::runtime::pod::model::PodModel;
use crate::runtime::worker::registry::Termination;
use crate::runtime::worker::status::REJECTED;
use crate::runtime::{Kubelet, SharedKubelet, csi};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::retry::Retry;

/// How long to wait for a volume to be attached before reporting a failure.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a pod waits for another volume to be detached from a full node (as upstream).
const FULL_NODE_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a driver with `requiresRepublish` is called (upstream's pod sync period).
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);

struct Mounter {
    kubelet: SharedKubelet,
    model: PodModel,
    /// A watch on each of the pod's PVCs, by PVC name.
    claims: BTreeMap<String, (Informer<core::PersistentVolumeClaim>, Subscription)>,
    /// A watch on each of the pod's node-local PersistentVolumes, by their name.
    local_volumes: BTreeMap<String, (Informer<core::PersistentVolume>, Subscription)>,
    mounted: Volumes,
    /// When to call NodePublishVolume again for a CSI driver with `requiresRepublish`, by volume name.
    republish: BTreeMap<String, Instant>,
    started: Instant,
    /// Whether the pod has been failed because the node is full.
    is_rejected: bool,
    /// The backoff of failed syncs.
    sync_retry: Retry,
    /// The backoff of failed updates of the volumes' records.
    record_retry: Retry,
}

/// Runs a pod's mount task until it is stopped, and sends the volumes' host paths once all are mounted.
pub(super) async fn run(
    kubelet: SharedKubelet,
    model: PodModel,
    tasks: Tasks,
    sender: watch::Sender<Option<Volumes>>,
) {
    let stop = tasks.stop_token();
    let wake = Arc::new(Notify::new());
    let _stop_watches = stop.clone().drop_guard();

    let volumes = model.spec().volumes.iter().flatten().filter(|volume| is_managed(volume));
    let volumes: Vec<core::Volume> = volumes.cloned().collect();
    let mut claims = BTreeMap::new();
    for name in volumes.iter().filter_map(|volume| resolve::claim_name(&model, volume)) {
        let field = format!("metadata.name={name}");
        let wake = wake.clone();
        claims.entry(name).or_insert_with(|| {
            let claim: Informer<core::PersistentVolumeClaim> =
                Informer::start(&tasks, kubelet.client.clone(), model.pod.namespace(), "", &field);
            let subscription = claim.subscribe(move |_| wake.notify_one());
            (claim, subscription)
        });
    }

    let mut drivers = kubelet.volumes.drivers.subscribe();
    let mut changes = kubelet.volumes.changed.subscribe();
    let mut mounter = Mounter {
        kubelet,
        model,
        claims,
        local_volumes: BTreeMap::new(),
        mounted: Volumes::new(),
        republish: BTreeMap::new(),
        started: Instant::now(),
        is_rejected: false,
        sync_retry: Retry::new(RETRY),
        record_retry: Retry::new(RETRY),
    };

    while !stop.is_cancelled() {
        let delay = mounter.sync(&volumes).await;
        if mounter.mounted.len() == volumes.len() {
            sender.send_replace(Some(mounter.mounted.clone()));
        }

        // This comes after the pod may start, because it hangs while no master is reachable.
        mounter.watch_local_volumes(&tasks, &wake);
        let retry = stop.run_until_cancelled(mounter.update_records()).await.flatten();
        let delay = delay.into_iter().chain(retry).min();

        // A promotion or a new description ends this wait without a change of any API object.
        let guard = &mounter.kubelet.volumes.data_guard;
        let is_superseded = guard.has_superseded_data(mounter.model.pod.uid());

        tokio::select! {
            () = stop.cancelled() => {}
            () = data_guard::data_returned(&mounter.kubelet, mounter.model.pod.uid()) => {}
            () = wake.notified() => {}
            _ = changes.changed(), if is_superseded => {}
            _ = drivers.changed() => {}
            () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => {}
        }
    }
}

impl Mounter {
    /// Mounts, republishes and expands each volume as needed; returns the delay until the next sync.
    async fn sync(&mut self, volumes: &[core::Volume]) -> Option<Duration> {
        let mut delays = Vec::new();
        let mut failed = false;
        for volume in volumes {
            let mounted = self.sync_mount(volume).await;
            let waited = self.started.elapsed();
            match mounted {
                Ok(delay) => delays.extend(delay),
                // Poll, because a node is not authorized to watch a VolumeAttachment that does not exist
                // yet.
                Err(error) if error.is::<NotAttachedError>() && waited < ATTACH_TIMEOUT => {
                    delays.push(Duration::from_millis(100) + waited / 8);
                }
                Err(error) => {
                    self.record_mount_failure("FailedMount", "SetUp", volume, &error);
                    if let Some(full) = error.downcast_ref::<NodeIsFullError>() {
                        self.reject_if_node_stays_full(full).await;
                    }
                    failed = true;
                }
            }

            if let Err(error) = self.sync_volume_size(volume).await {
                self.record_mount_failure("VolumeResizeFailed", "NodeExpandVolume", volume, &error);
                failed = true;
            }
        }

        delays.into_iter().chain(self.sync_retry.delay_if(failed)).min()
    }

    /// Fails the pod, so that its controller replaces it on another node. As upstream, this applies only to a
    /// driver that can correct the node's volume limit. Otherwise the scheduler would choose this node again.
    async fn reject_if_node_stays_full(&mut self, error: &NodeIsFullError) {
        const REASON: &str = "VolumeAttachmentLimitExceeded";

        if self.is_rejected || self.started.elapsed() < FULL_NODE_TIMEOUT {
            return;
        }
        let spec = csi::registry::csi_driver_spec(&self.kubelet, &error.driver).await;
        if !spec.is_ok_and(|spec| spec.node_allocatable_update_period_seconds.is_some()) {
            return;
        }

        self.is_rejected = true;
        self.kubelet.volumes.drivers.refresh_volume_limits();

        let message = format!("Node has reached its volume attachment limit: {error}");
        self.kubelet.pod_event(&self.model, EventType::Warning, REASON, message.clone());
        let termination = Termination {
            reason: REASON.to_owned(),
            message: format!("{REJECTED}{message}"),
            disruption_reason: None,
            grace_seconds: None,
        };
        // The first poll makes the request. The teardown waits for this task, so waiting would deadlock.
        self.kubelet.workers.terminate_pod(self.model.pod.uid(), termination).now_or_never();
    }

    /// Watches the node-local PersistentVolumes, on which an administrator may accept an empty volume, and
    /// the leader ends its hold.
    fn watch_local_volumes(&mut self, tasks: &Tasks, wake: &Arc<Notify>) {
        for record in self.kubelet.volumes.records.records_for_pod(self.model.pod.uid()) {
            let is_watched = self.local_volumes.contains_key(&record.name);
            if is_watched || Location::of(&self.kubelet, &record).is_none() {
                continue;
            }

            let field = format!("metadata.name={}", record.name);
            let volume: Informer<core::PersistentVolume> =
                Informer::start(tasks, self.kubelet.client.clone(), "", "", &field);
            let wake = wake.clone();
            let subscription = volume.subscribe(move |_| wake.notify_one());
            self.local_volumes.insert(record.name, (volume, subscription));
        }
    }

    /// Records the use of mounted volumes in the API; returns the delay until a retry, if one is needed.
    async fn update_records(&mut self) -> Option<Duration> {
        let mut failed = false;
        for record in self.kubelet.volumes.records.records_for_pod(self.model.pod.uid()) {
            let watched = self.local_volumes.get(&record.name);
            let volume = watched.and_then(|(informer, _)| informer.get("", &record.name));
            if let Some(volume) = volume.filter(|_| self.mounted.contains_key(&record.volume))
                && let Err(error) = data_guard::update_record(&self.kubelet, &record, &volume).await
            {
                tracing::debug!(volume = %record.name, "failed to record the volume's use: {error:#}");
                failed = true;
            }
        }

        self.record_retry.delay_if(failed)
    }

    fn find_mount_record(&self, volume: &core::Volume) -> Option<MountRecord> {
        self.kubelet.volumes.records.get(self.model.pod.uid(), &volume.name)
    }

    async fn sync_mount(&mut self, volume: &core::Volume) -> Result<Option<Duration>> {
        let kubelet = &self.kubelet;
        let model = &self.model;
        let is_new = !self.mounted.contains_key(&volume.name);
        if is_new {
            self.mounted.insert(volume.name.clone(), mount(kubelet, model, volume).await?);
        }

        let Some(record) = self.find_mount_record(volume) else { return Ok(None) };
        let VolumeBackend::Csi(source) = &record.source else { return Ok(None) };
        if csi::registry::csi_driver_spec(kubelet, &source.driver).await?.requires_republish
            != Some(true)
        {
            return Ok(None);
        }

        if let Some(due) = self.republish.get(&volume.name).filter(|due| **due > Instant::now()) {
            return Ok(Some(*due - Instant::now()));
        }

        if !is_new {
            let _lock = kubelet.volumes.acquire_named_lock(&record.id()).await;
            csi::Volume::new(kubelet, &record, source).await?.republish(model).await?;
        }
        self.republish.insert(volume.name.clone(), Instant::now() + REPUBLISH_INTERVAL);
        Ok(Some(REPUBLISH_INTERVAL))
    }

    async fn sync_volume_size(&self, volume: &core::Volume) -> Result<()> {
        let record = self.find_mount_record(volume).filter(|record| !record.read_only);
        let Some(record) = record.filter(|_| self.mounted.contains_key(&volume.name)) else {
            return Ok(());
        };
        let cached = |name: &String| self.claims.get(name)?.0.get(self.model.pod.namespace(), name);
        let Some(claim) = record.claim.as_ref().and_then(cached) else { return Ok(()) };
        expand::expand_if_pending(&self.kubelet, &self.model, record, &claim).await
    }

    fn record_mount_failure(
        &self,
        reason: &str,
        step: &str,
        volume: &core::Volume,
        error: &anyhow::Error,
    ) {
        let name = self
            .find_mount_record(volume)
            .map_or_else(|| volume.name.clone(), |record| record.name);
        let message = format!("MountVolume.{step} failed for volume {name:?} : {error:#}");
        self.kubelet.pod_event(&self.model, EventType::Warning, reason, message);
    }
}

/// Returns the mount record for a pod's volume. It is resolved from the API until the first successful
/// mount, so that a corrected PersistentVolume takes effect; after that the persisted record is used.
async fn desired_mount_record(
    kubelet: &Kubelet,
    model: &PodModel,
    volume: &core::Volume,
) -> Result<MountRecord> {
    let known = kubelet.volumes.records.get(model.pod.uid(), &volume.name);
    if let Some(known) = known.as_ref().filter(|known| known.state.path.is_some()) {
        return Ok(known.clone());
    }

    let mut record = resolve::resolve_mount_record(kubelet, model, volume).await?;
    match known {
        Some(known) if known.id() == record.id() && known.target() == record.target() => {
            record.state = known.state;
        }
        Some(known) => unmount(kubelet, &known).await?,
        None => {}
    }

    let others = kubelet.volumes.records.records_for_pod(&record.pod);
    ensure!(
        !others.iter().any(|other| other.collides_with(&record)),
        "an inline volume and a PV of this pod are both named {:?}: rename one",
        record.name
    );
    Ok(record)
}

/// Repeats the mount of a node-local volume, which checks its data, and replaces it if its loss is accepted.
pub(super) async fn remount_if_node_local(
    kubelet: &Kubelet,
    model: &PodModel,
    volume: &core::Volume,
) -> Result<()> {
    let record = kubelet.volumes.records.get(model.pod.uid(), &volume.name);
    if let Some(record) = record.filter(|record| Location::of(kubelet, record).is_some()) {
        mount(kubelet, model, volume).await?;
        lineage_guard::check_mounted(kubelet, model, &record).await?;
    }

    Ok(())
}

/// Mounts a volume, or finds it mounted; returns the path for containers.
pub(super) async fn mount(
    kubelet: &Kubelet,
    model: &PodModel,
    volume: &core::Volume,
) -> Result<PathBuf> {
    let records = &kubelet.volumes.records;
    let mut record = desired_mount_record(kubelet, model, volume).await?;
    let _lock = kubelet.volumes.acquire_named_lock(&record.id()).await;

    let others = records.others_sharing_volume(&record);
    ensure!(
        !record.has_mode("ReadWriteOncePod") || others.iter().all(|one| one.pod == record.pod),
        "volume uses the ReadWriteOncePod access mode and is already in use by another pod"
    );
    records.put(&kubelet.config, &record).await?;
    if let (VolumeBackend::LocalPath { handle, .. }, Some(path)) =
        (&record.source, &record.host_path)
    {
        linked::attach(kubelet, handle, path).await?;
        linked::finish_replacement(kubelet, handle).await?;
    }

    let missing = kubelet.volumes.data_guard.missing_claims(&record.pod);
    let was_missing = record.claim.as_ref().is_some_and(|claim| missing.contains(claim));

    let clearance = match data_guard::check(kubelet, model, &record).await {
        Ok(clearance) => clearance,
        Err(error) => {
            // A disk cannot be repaired while the view has it mounted.
            pod_view::hide(kubelet, &record).await?;
            return Err(error);
        }
    };

    let path = set_up_storage(kubelet, model, &mut record).await?;
    let is_replaced =
        was_missing || clearance.as_ref().is_some_and(|clearance| clearance.replaces_data);
    if let Some(clearance) = clearance {
        clearance.record_use(kubelet, &mut record).await?;
    }

    // As upstream, `fsGroup` is applied only for the first pod that mounts the volume, so file ownership
    // does not change under a running pod.
    let is_first = others.iter().chain([&record]).all(|one| one.state.path.is_none());
    let has_managed_files = record.source.has_managed_files();
    if (is_first || is_replaced) && has_managed_files && !record.block && !record.read_only {
        tree::apply_fs_group(model, &path).await?;
    }

    record.state.path = Some(path.clone());
    records.put(&kubelet.config, &record).await?;

    if !is_implied(&record.volume)
        && let Err(error) = pod_view::show(kubelet, &record, &path).await
    {
        let message = format!("Backup tools will not find volume {:?}: {error:#}", record.name);
        kubelet.pod_event(model, EventType::Warning, "VolumeNotInPodDirectory", message);
    }
    Ok(path)
}

/// Makes the volume's storage available on the host, creating it if need be; returns the path for containers.
async fn set_up_storage(
    kubelet: &Kubelet,
    model: &PodModel,
    record: &mut MountRecord,
) -> Result<PathBuf> {
    // The guard has let a missing path pass, so it is created as Docker would.
    if let Some(path) = &record.host_path {
        if !tokio::fs::try_exists(path).await? {
            tokio::fs::create_dir_all(path).await?;
        }
        return Ok(path.clone());
    }

    let target = kubelet.config.data_dir.join(record.target());
    let path = match record.source.clone() {
        VolumeBackend::HostPath(source) => {
            let check = move || Ok(super::host::set_up_host_path(&source)?);
            builtin::set_up_host_directory(
                record,
                system::run_on_blocking_thread(check).await?,
                target,
            )
            .await?
        }
        VolumeBackend::Local(source) => {
            builtin::set_up_local_volume(record, &source, target).await?
        }
        VolumeBackend::San(source) => san::mount(kubelet, record, &source, target).await?,
        VolumeBackend::Nfs(source) => builtin::mount_nfs(record, &source, target).await?,
        VolumeBackend::LocalPath { handle, enforce_size: true } => {
            mount_image(kubelet, &handle, record).await?
        }
        VolumeBackend::LocalPath { handle, enforce_size: false } => {
            let dir = Volume::new(kubelet, &handle).directory().await?;
            builtin::set_up_host_directory(record, dir, target).await?
        }

        VolumeBackend::Csi(source) => {
            // A volume that is still mounted after a kubelet restart needs no calls to the CSI driver or
            // the API server.
            if record.state.path.is_none() || !system::is_mounted(&target).await? {
                *record = csi::Volume::new(kubelet, record, &source).await?.mount(model).await?;
            }
            target
        }
        VolumeBackend::Flex(source) => {
            if record.state.path.is_none() || !system::is_mounted(&target).await? {
                *record = flex::Volume::new(kubelet, record, &source).await?.mount(model).await?;
            }
            target
        }
    };

    Ok(path)
}

async fn mount_image(kubelet: &Kubelet, handle: &str, record: &MountRecord) -> Result<PathBuf> {
    let volume = Volume::new(kubelet, handle);
    if live::mounts(kubelet, handle).is_empty() {
        volume.remount(&record.options).await?;
    }

    space::make_room_for_image(kubelet, &volume.image, record.capacity).await;
    volume.mount(record).await
}

/// Undoes a complete or partial mount and removes its record. It deletes no data.
pub(super) async fn unmount(kubelet: &Kubelet, record: &MountRecord) -> Result<()> {
    let manager = &kubelet.volumes;
    let _lock = manager.acquire_named_lock(&record.id()).await;
    pod_view::hide(kubelet, record).await?;

    match &record.source {
        VolumeBackend::Csi(_) | VolumeBackend::Flex(_)
            if !record.state.staged && !record.state.published => {}
        VolumeBackend::Flex(source) => {
            flex::Volume::new(kubelet, record, source).await?.unmount().await?
        }
        VolumeBackend::Csi(source) => {
            csi::Volume::new(kubelet, record, source).await?.unmount().await?
        }
        VolumeBackend::LocalPath { handle, enforce_size: true } => {
            if manager.records.others_sharing_volume(record).is_empty()
                && !manager.readers.is_reading(handle)
            {
                Volume::new(kubelet, handle).unmount().await?;
            }
        }
        VolumeBackend::San(source) => san::unmount(kubelet, record, source).await?,
        _ => system::unmount(&kubelet.config.data_dir.join(record.target())).await?,
    }

    let is_last = manager.records.others_sharing_volume(record).is_empty();
    if let Some(location) = Location::of(kubelet, record).filter(|_| is_last) {
        location.mark_released().await;
    }
    // A new pod of a stack prefers the anonymous volumes that were freed last. Other volumes have no mark.
    if let VolumeBackend::LocalPath { handle, .. } = &record.source {
        let mark = kubelet.config.data_dir.join(ANONYMOUS_VOLUMES_MARKS).join(handle);
        std::fs::File::open(mark).and_then(|mark| mark.set_modified(SystemTime::now())).ok();
    }

    manager.records.remove(&kubelet.config, record).await;
    manager.changed.send_replace(());
    Ok(())
}
