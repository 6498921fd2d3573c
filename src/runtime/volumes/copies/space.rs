//! Shares the storage disk between pods and copies.
//!
//! As the disk fills, first new copies are refused, then retained data gives way, oldest first, and only then
//! are pods evicted. So no copy causes either of the later steps.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::interrupt::Interrupt;
use super::inventory;
use super::store::Store;
use crate::model::volume_copies::RetainedData;
use crate::reconcile::EventType;
use crate::runtime::Kubelet;
use crate::runtime::eviction::Signal;
use crate::runtime::stats::machine::{self, Disk};
use crate::runtime::volumes::local_path::disk_image_size;
use crate::runtime::volumes::system::{is_btrfs, run_on_blocking_thread};
use crate::runtime::volumes::{disk_failure, tree};
use crate::stdx::os::optional_io::or_log;
use crate::volume_worker::job::{DISK_FULL, Origin, Reserve};

/// Copies go while this much of the disk is still free above the eviction thresholds.
const MARGIN_PERCENT: u64 = 2;
/// New copies stop a hundredth of the disk before that, up to this much, since jobs check only now and then.
const SLACK_BYTES_MAX: u64 = 256 << 20;
const SLACK_INODES: u64 = 64;
/// However low the thresholds are, new copies leave a twentieth of the disk to pods, up to this much.
const FLOOR_BYTES_MAX: u64 = 2 << 30;
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Returns when the disk has enough space, or no copy is left to remove.
pub(in crate::runtime) async fn relieve_shortage(kubelet: &Kubelet) {
    if is_short(kubelet) {
        log_failure(remove_while(kubelet, &|| is_short(kubelet)).await);
    }
}

/// Whether the storage disk is nearly full, and there may be copies that can give way.
pub(in crate::runtime) fn is_short(kubelet: &Kubelet) -> bool {
    let store = &kubelet.volumes.copies;
    if !store.has_expendable.load(Ordering::Relaxed) {
        return false;
    }
    let Some(disk) = machine::disk(&store.storage) else { return false };

    let level = shortage_level(kubelet, &disk);
    disk.available < level.bytes || disk.inodes_free < level.inodes
}

/// Returns what a job must leave free.
pub(super) fn reserve(kubelet: &Kubelet) -> Result<Reserve> {
    let disk = storage_disk(kubelet)?;
    let level = shortage_level(kubelet, &disk);

    let slack = (disk.capacity / 100).min(SLACK_BYTES_MAX);
    let floor = (disk.capacity / 20).min(FLOOR_BYTES_MAX);
    Ok(Reserve { bytes: (level.bytes + slack).max(floor), inodes: level.inodes + SLACK_INODES })
}

/// Interrupts a job that reads live data before a pool is full. While the job shares a file's blocks, every
/// write of a pod takes new ones, which the job's own checks do not see.
pub(super) async fn protect_writers(kubelet: &Kubelet, job: &Interrupt) {
    let storage = &kubelet.volumes.storage_dir;
    if !is_btrfs(storage) {
        return;
    }
    let Ok(reserve) = reserve(kubelet) else { return };
    let Some(before) = machine::disk(storage) else { return };

    // A pool that is within its reserve can still be backed up.
    let least = reserve.bytes.min(before.available) / 2;
    while machine::disk(storage).is_none_or(|disk| disk.available >= least) {
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
    job.raise("the volumes' disk is nearly full: free space, or run `clusterd volume-pool grow`");
}

/// Returns what a job that fills slots of `volumes` must leave free. That includes the images that they and
/// the standbys need to become live data.
pub(super) async fn reserve_with_images(kubelet: &Kubelet, volumes: &[Origin]) -> Result<Reserve> {
    let mut others = kubelet.volumes.copies.with_lock(inventory::standbys).await?;
    others.retain(|other| volumes.iter().all(|volume| volume.handle != other.origin.handle));

    let all = others.iter().map(|other| &other.origin).chain(volumes);
    let images = all.filter(|volume| volume.enforce_size);
    let bytes = images.map(|it| disk_image_size(it.capacity_bytes)).fold(0, u64::saturating_add);

    // A job that finds nothing to write would not notice.
    if volumes.iter().any(|volume| volume.enforce_size) {
        require_for_images(kubelet, bytes).await?;
    }

    let reserve = reserve(kubelet)?;
    Ok(Reserve { bytes: reserve.bytes.saturating_add(bytes), ..reserve })
}

pub(super) async fn require_for_images(kubelet: &Kubelet, bytes: u64) -> Result<()> {
    let reserve = reserve(kubelet)?;
    if room_above(kubelet, reserve)? < bytes {
        erase_discarded(kubelet).await;
    }

    let room = room_above(kubelet, reserve)?;
    ensure!(
        bytes <= room,
        "{DISK_FULL}: volumes with enforceSize need {} MiB for their images, and copies may take \
         {} MiB more; free some space on the node",
        bytes >> 20,
        room >> 20
    );
    Ok(())
}

/// Returns the bytes that new copies may take.
pub(in crate::runtime::volumes) async fn room(kubelet: &Kubelet) -> Result<u64> {
    erase_discarded(kubelet).await;
    room_above(kubelet, reserve_with_images(kubelet, &[]).await?)
}

/// Returns once new copies may take fewer than `bytes`.
pub(super) async fn until_room_is_below(kubelet: &Kubelet, bytes: u64) -> Result<()> {
    let reserve = reserve(kubelet)?;
    while room_above(kubelet, reserve)? > bytes {
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
    Ok(())
}

/// What cannot be erased only leaves less room.
pub(super) async fn erase_discarded(kubelet: &Kubelet) {
    log_failure(kubelet.volumes.copies.erase_discarded().await);
}

fn room_above(kubelet: &Kubelet, reserve: Reserve) -> Result<u64> {
    let disk = storage_disk(kubelet)?;
    let lacks_inodes = disk.inodes > 0 && disk.inodes_free < reserve.inodes;
    Ok(if lacks_inodes { 0 } else { disk.available.saturating_sub(reserve.bytes) })
}

/// Returns the disk space of the files in `directory`.
pub(in crate::runtime::volumes) async fn measure(directory: PathBuf) -> Result<u64> {
    let failure = format!("cannot measure {}", directory.display());
    let usage = run_on_blocking_thread(move || tree::disk_usage(&directory)).await;
    Ok(usage.context(failure)?.bytes)
}

/// The storage directory does not exist before the node's first volume.
fn storage_or_parent(kubelet: &Kubelet) -> &Path {
    let storage = &kubelet.volumes.storage_dir;
    storage.ancestors().find(|dir| !matches!(dir.try_exists(), Ok(false))).unwrap_or(storage)
}

pub(super) fn storage_disk(kubelet: &Kubelet) -> Result<Disk> {
    let dir = storage_or_parent(kubelet);
    disk_failure::probe(dir)
        .with_context(|| format!("the disk of {} has failed", dir.display()))?;
    machine::disk(dir).with_context(|| format!("cannot find the free space of {}", dir.display()))
}

fn device(path: &Path) -> Option<u64> {
    or_log(path.metadata(), path).map(|metadata| metadata.dev())
}

/// Returns the free space below which retained data gives way.
fn shortage_level(kubelet: &Kubelet, disk: &Disk) -> Reserve {
    let mut bytes = level_of(kubelet, Signal::NodeFs, disk.capacity);
    let mut inodes = level_of(kubelet, Signal::NodeFsInodes, disk.inodes);
    if device(storage_or_parent(kubelet)) == device(&kubelet.image_directory()) {
        bytes = bytes.max(level_of(kubelet, Signal::ImageFs, disk.capacity));
        inodes = inodes.max(level_of(kubelet, Signal::ImageFsInodes, disk.inodes));
    }

    // Btrfs reports no inodes, because it has no limit.
    Reserve { bytes, inodes: inodes.min(disk.inodes) }
}

fn level_of(kubelet: &Kubelet, signal: Signal, capacity: u64) -> u64 {
    let signed = i64::try_from(capacity).unwrap_or(i64::MAX);
    let thresholds = kubelet.options.eviction.thresholds();
    let own = thresholds.iter().filter(|threshold| threshold.signal == signal);
    let highest = own.map(|threshold| threshold.amount.resolve(signed)).max().unwrap_or(0);

    highest.unsigned_abs() + capacity / 100 * MARGIN_PERCENT
}

/// Frees the space that the `image` of a pod's volume lacks for `capacity`, if the copies have that much.
pub(in crate::runtime) async fn make_room_for_image(
    kubelet: &Kubelet,
    image: &Path,
    capacity: i64,
) {
    let length = or_log(tokio::fs::metadata(image).await, image).map_or(0, |file| file.len());
    log_failure(make_room(kubelet, disk_image_size(capacity).saturating_sub(length)).await);
}

async fn make_room(kubelet: &Kubelet, bytes: u64) -> Result<()> {
    let store = &kubelet.volumes.copies;
    if lacking(store, bytes) == 0 {
        return Ok(());
    }
    store.erase_discarded().await?;

    // A PVC that can never fit must not cost other namespaces their copies.
    let mut freeable = 0;
    for copy in store.with_lock(expendable).await? {
        freeable += measure(store.retained_dir(&copy.id)).await?;

        if freeable >= lacking(store, bytes) {
            return remove_while(kubelet, &|| lacking(store, bytes) > 0).await;
        }
    }

    Ok(())
}

fn lacking(store: &Store, bytes: u64) -> u64 {
    machine::disk(&store.storage).map_or(0, |disk| bytes.saturating_sub(disk.available))
}

/// Returns the retained data that gives way, in that order: first the checkpoints, and the oldest first.
fn expendable(store: &Store) -> Result<Vec<RetainedData>> {
    let mut copies = store.kept()?;
    copies.retain(|copy| store.is_expendable(copy));
    copies.sort_by_key(|copy| !copy.is_checkpoint());
    Ok(copies)
}

async fn remove_while(kubelet: &Kubelet, needs_space: &(dyn Fn() -> bool + Sync)) -> Result<()> {
    let store = &kubelet.volumes.copies;
    let _turn = kubelet.volumes.acquire_named_lock("copies/space").await;
    store.erase_discarded().await?;

    while needs_space() {
        let Some(copy) = store.with_lock(discard_oldest).await? else { break };
        report_removal(kubelet, &copy, "the disk needs the space");
        kubelet.volumes.changed.send_replace(());
        store.erase_discarded().await?;

        // Btrfs and XFS count the space as free only later, which would cost further copies.
        let storage = store.storage.clone();
        run_on_blocking_thread(|| Ok(rustix::fs::syncfs(std::fs::File::open(storage)?)?)).await?;
    }

    Ok(())
}

/// Discards the oldest retained data that gives way. That is never data without a time limit, data that a
/// restore has replaced, or the only copy of a deleted PVC.
fn discard_oldest(store: &Store) -> Result<Option<RetainedData>> {
    let Some(oldest) = expendable(store)?.into_iter().next() else { return Ok(None) };
    store.discard_retained(&oldest, "the disk needs the space")?;
    Ok(Some(oldest))
}

pub(super) fn report_removal(kubelet: &Kubelet, copy: &RetainedData, reason: &str) {
    let RetainedData { id, origin, .. } = copy;
    let claim = format!("{}/{}", origin.namespace, origin.claim);
    let message = format!("removed the retained data {id} of PVC {claim} early, because {reason}");

    kubelet.record_node_event(EventType::Warning, "KeptCopyRemoved", &message);
}

fn log_failure(result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!("failed to free the space of retained data: {error:#}");
    }
}
