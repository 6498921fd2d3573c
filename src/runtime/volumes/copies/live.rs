//! Inspects, replaces and retires the live data of a volume, under the lock that pods take to mount it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use super::call::Call;
use super::promotion::{self, Promotion};
use super::store::{IMAGE, Pinned, Store};
use super::{image, slots, space};
use crate::model::local_path::DRIVER;
use crate::model::volume_copies::{Candidate, Keep, LiveData, Slot};
use crate::runtime::Kubelet;
use crate::runtime::volumes::local_path::Volume;
use crate::runtime::volumes::record::{MountRecord, csi_unique_volume_name};
use crate::runtime::volumes::{presence, system};
use crate::volume_data::job::Origin;

/// How long the node may take to release the volume of a pod that the leader has seen go.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
pub(in crate::runtime::volumes) const IN_USE: &str = "a pod on the node still uses the volume";

pub(super) async fn lock(kubelet: &Kubelet, handle: &str) -> OwnedMutexGuard<()> {
    kubelet.volumes.acquire_named_lock(&csi_unique_volume_name(DRIVER, handle)).await
}

/// Returns the volume's mounts, without those of pods that still wait for it.
pub(in crate::runtime::volumes) fn mounts(kubelet: &Kubelet, handle: &str) -> Vec<MountRecord> {
    let id = csi_unique_volume_name(DRIVER, handle);
    kubelet.volumes.records.filter(|record| record.state.path.is_some() && record.id() == id)
}

pub(super) async fn lock_when_unused(
    kubelet: &Kubelet,
    call: &Call,
    handle: &str,
) -> Result<OwnedMutexGuard<()>> {
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    let mut changes = kubelet.volumes.changed.subscribe();

    loop {
        let lock = call.wait(lock(kubelet, handle)).await?;
        if mounts(kubelet, handle).is_empty() {
            return Ok(lock);
        }

        drop(lock);
        ensure!(call.wait(timeout_at(deadline, changes.changed())).await?.is_ok(), IN_USE);
    }
}

/// Unmounts an image that only a job had mounted.
pub(super) async fn unmount_if_unused(kubelet: &Kubelet, handle: &str) {
    let _lock = lock(kubelet, handle).await;
    if mounts(kubelet, handle).is_empty()
        && !kubelet.volumes.readers.is_reading(handle)
        && let Err(error) = Volume::new(kubelet, handle).unmount().await
    {
        tracing::warn!(volume = handle, "failed to unmount the volume after a copy: {error:#}");
    }
}

pub(super) async fn inspect(kubelet: &Kubelet, origin: &Origin) -> Result<LiveData> {
    let volume = Volume::new(kubelet, &origin.handle);
    // As for pods, a mounted image keeps its data whatever became of its file.
    let is_mounted = origin.enforce_size && system::is_mounted(&volume.mount_point).await?;

    let origin = origin.clone();
    let inspected = kubelet.volumes.copies.with_lock(move |store| {
        promotion::recover(store)?;
        if !is_mounted && !presence::is_intact(volume.data(origin.enforce_size))? {
            return Ok(LiveData::default());
        }

        Ok(LiveData { is_present: true, token: promotion::last_token(store, &origin.handle)? })
    });
    inspected.await
}

pub(super) async fn promote(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
    from: &Candidate,
    token: String,
    displaced: Keep,
) -> Result<()> {
    let store = &kubelet.volumes.copies;
    let reserved = slots::reserve_candidate(kubelet, call, &origin.handle, from).await?;
    if inspect(kubelet, origin).await?.token.as_ref() == Some(&token) {
        return Ok(());
    }

    let mut copy = reserved.data(kubelet, call).await?;
    let is_image = copy.ends_with(IMAGE);
    ensure!(origin.enforce_size || !is_image, "the copy needs a StorageClass with enforceSize");

    let scratch = store.with_lock(Store::new_scratch).await?;
    if origin.enforce_size && !is_image {
        image::build(kubelet, call, &copy, &scratch.join(IMAGE), origin.capacity_bytes).await?;
        copy = scratch.join(IMAGE);
    }

    let _lock = lock_to_replace(kubelet, call, origin).await?;
    let volume = Volume::new(kubelet, &origin.handle);
    kubelet.volumes.readers.stop(&origin.handle).await;
    volume.unmount().await?;

    // The claim may have grown since the image was kept.
    if is_image && matches!(from, Candidate::Kept(_)) {
        volume.resize_at_next_mount().await?;
    }

    let replacement = Replacement {
        handle: origin.handle.clone(),
        live: volume.data(origin.enforce_size).to_owned(),
        copy,
        copy_dir: reserved.dir.clone(),
        token,
        displaced,
    };
    let now = kubelet.clock.now();
    store.with_lock(move |store| replacement.apply(store, now)).await
}

/// A pod whose data went missing after it had mounted the volume waits for the promotion, not the reverse.
async fn lock_to_replace(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
) -> Result<OwnedMutexGuard<()>> {
    let lock = call.wait(lock(kubelet, &origin.handle)).await?;
    if !inspect(kubelet, origin).await?.is_present {
        return Ok(lock);
    }

    drop(lock);
    lock_when_unused(kubelet, call, &origin.handle).await
}

struct Replacement {
    handle: String,
    live: PathBuf,
    copy: PathBuf,
    copy_dir: Pinned,
    token: String,
    displaced: Keep,
}

impl Replacement {
    fn apply(self, store: &Store, now: Timestamp) -> Result<()> {
        presence::mark_restored(&self.copy)?;

        // An empty directory that stands for missing data must not become a copy that can be restored.
        let mut displaced = None;
        if presence::is_intact(&self.live)? {
            let kept = store.prepare_kept(&self.live, &self.displaced, now)?;
            displaced = Some(relative(store, &kept)?);
        } else {
            store.discard(&self.live)?;
        }

        let promotion = Promotion {
            token: self.token,
            copy: relative(store, &self.copy)?,
            copy_dir: relative(store, &self.copy_dir)?,
            live: relative(store, &self.live)?,
            displaced,
        };
        promotion.run(store, &self.handle)
    }
}

fn relative(store: &Store, path: &Path) -> Result<PathBuf> {
    Ok(path.strip_prefix(&store.storage)?.to_owned())
}

pub(super) async fn retire(kubelet: &Kubelet, call: &Call, keep: Keep) -> Result<()> {
    let handle = keep.origin.handle.clone();
    let _lock = call.wait(lock(kubelet, &handle)).await?;
    ensure!(mounts(kubelet, &handle).is_empty(), IN_USE);

    remove(kubelet, &handle, Some(keep)).await
}

/// Removes an unused volume, and keeps its data as `keep` says. The caller holds the volume's lock.
pub(in crate::runtime::volumes) async fn remove(
    kubelet: &Kubelet,
    handle: &str,
    keep: Option<Keep>,
) -> Result<()> {
    let volume = Volume::new(kubelet, handle);
    kubelet.volumes.readers.stop(handle).await;
    volume.unmount().await?;

    // On a full disk, older copies go before this one.
    let keep = keep.filter(|keep| keep.seconds != Some(0));
    if keep.is_some() {
        space::relieve_shortage(kubelet).await;
    }

    let places = [volume.directory.clone(), volume.image.clone()];
    let handle = handle.to_owned();
    let now = kubelet.clock.now();
    let kept = kubelet.volumes.copies.with_lock(move |store| {
        for data in &places {
            if let Some(keep) = &keep
                && presence::is_intact(data)?
            {
                store.keep_if_room(data, keep, now)?;
            }
        }

        // An owner who asks for erasure means the data of an unfinished restore too.
        let incoming = store.slot_dir(Slot::Incoming, &handle);
        if keep.is_none() && !store.is_pinned(&incoming) {
            store.discard(&incoming)?;
        }
        promotion::forget_token(store, &handle)
    });
    kept.await?;

    volume.delete().await
}
