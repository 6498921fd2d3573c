//! Gives up kept copies with a time limit, oldest first, when the storage disk needs their space.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;

use anyhow::Result;

use super::store::Store;
use crate::model::volume_copies::KeptCopy;
use crate::reconcile::EventType;
use crate::runtime::Kubelet;
use crate::runtime::eviction::Signal;
use crate::runtime::optional_io::or_log;
use crate::runtime::stats::machine::{self, Disk};
use crate::runtime::volumes::local_path::disk_image_size;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::volumes::tree;

/// Copies go while this much of the disk is still free above the eviction thresholds.
const MARGIN_PERCENT: u64 = 2;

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

    let holds_images = device(&store.storage) == device(&kubelet.image_directory());
    is_below(kubelet, &disk, Signal::NodeFs, Signal::NodeFsInodes)
        || (holds_images && is_below(kubelet, &disk, Signal::ImageFs, Signal::ImageFsInodes))
}

fn device(path: &Path) -> Option<u64> {
    or_log(path.metadata(), path).map(|metadata| metadata.dev())
}

fn is_below(kubelet: &Kubelet, disk: &Disk, bytes: Signal, inodes: Signal) -> bool {
    disk.available < reserve(kubelet, bytes, disk.capacity)
        || (disk.inodes > 0 && disk.inodes_free < reserve(kubelet, inodes, disk.inodes))
}

fn reserve(kubelet: &Kubelet, signal: Signal, capacity: u64) -> u64 {
    let signed = i64::try_from(capacity).unwrap_or(i64::MAX);
    let thresholds = kubelet.options.eviction.thresholds();
    let own = thresholds.iter().filter(|threshold| threshold.signal == signal);
    let highest = own.map(|threshold| threshold.amount.resolve(signed)).max().unwrap_or(0);

    highest.unsigned_abs() + capacity / 100 * MARGIN_PERCENT
}

/// Frees the space that `image` lacks for `capacity`, if the copies have that much.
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

    // A claim that can never fit must not cost other namespaces their copies.
    let mut freeable = 0;
    for copy in store.with_lock(expendable).await? {
        let dir = store.kept_dir(&copy.id);
        freeable += run_on_blocking_thread(move || tree::disk_usage(&dir)).await?.bytes;

        if freeable >= lacking(store, bytes) {
            return remove_while(kubelet, &|| lacking(store, bytes) > 0).await;
        }
    }

    Ok(())
}

fn lacking(store: &Store, bytes: u64) -> u64 {
    machine::disk(&store.storage).map_or(0, |disk| bytes.saturating_sub(disk.available))
}

fn expendable(store: &Store) -> Result<Vec<KeptCopy>> {
    let mut copies = store.kept()?;
    copies.retain(|copy| store.is_expendable(copy));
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

fn discard_oldest(store: &Store) -> Result<Option<KeptCopy>> {
    let Some(oldest) = expendable(store)?.into_iter().next() else { return Ok(None) };
    store.discard(&store.kept_dir(&oldest.id))?;
    Ok(Some(oldest))
}

pub(super) fn report_removal(kubelet: &Kubelet, copy: &KeptCopy, reason: &str) {
    let KeptCopy { id, origin, .. } = copy;
    let claim = format!("{}/{}", origin.namespace, origin.claim);
    let message = format!("removed the kept copy {id} of claim {claim} early, because {reason}");

    kubelet.record_node_event(EventType::Warning, "KeptCopyRemoved", &message);
}

fn log_failure(result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!("failed to free the space of kept volume copies: {error:#}");
    }
}
