//! The requests about copies that no pod uses: slots and kept copies.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;

use super::call::Call;
use super::image;
use super::store::{self, DATA, IMAGE, Pinned, RECORD, SlotRecord, Store};
use crate::model::volume_copies::{Candidate, Keep, Slot};
use crate::runtime::Kubelet;
use crate::runtime::volumes::system;
use crate::volume_data::job::{Job, Origin, Repository, Source};

/// The part of a slot that belongs to the `Receive` job.
const WORK: &str = "work";

/// The exclusive use of a copy's directory, which need not exist.
pub(super) struct Reserved {
    pub dir: Pinned,
    _lock: OwnedMutexGuard<()>,
}

async fn reserve(kubelet: &Kubelet, call: &Call, dir: PathBuf) -> Result<Reserved> {
    let manager = &kubelet.volumes;

    // The connection of a leader whose host has died stays open for longer than a failover may take.
    if let Some(filler) = manager.slot_fillers.lock().remove(&dir) {
        filler.raise("a newer request needs the same copy");
    }

    let lock = call.wait(manager.acquire_named_lock(&dir.to_string_lossy())).await?;
    Ok(Reserved { dir: manager.copies.pin(&dir), _lock: lock })
}

/// Reserves a slot until another request asks for it.
async fn reserve_to_fill(kubelet: &Kubelet, call: &Call, dir: PathBuf) -> Result<Reserved> {
    let reserved = reserve(kubelet, call, dir.clone()).await?;

    let mut fillers = kubelet.volumes.slot_fillers.lock();
    fillers.retain(|_, filler| !filler.is_raised());
    fillers.insert(dir, call.interrupt.clone());
    Ok(reserved)
}

pub(super) async fn reserve_candidate(
    kubelet: &Kubelet,
    call: &Call,
    handle: &str,
    candidate: &Candidate,
) -> Result<Reserved> {
    let dir = match candidate {
        Candidate::Slot(slot) => kubelet.volumes.copies.slot_dir(*slot, handle),
        Candidate::Kept(id) => kubelet.volumes.copies.kept_dir(id),
    };
    reserve(kubelet, call, dir).await
}

impl Reserved {
    /// Returns the directory or the image of the copy, if that is complete.
    async fn find_data(&self, kubelet: &Kubelet, call: &Call) -> Result<Option<PathBuf>> {
        // The lock waits for an upkeep that has not seen the pin.
        let record = self.dir.join(RECORD);
        if !kubelet.volumes.copies.with_lock(move |_| Ok(record.try_exists()?)).await? {
            return Ok(None);
        }

        let replica = self.dir.join(WORK);
        if !tokio::fs::try_exists(&replica).await? {
            return store::data_in(&self.dir);
        }

        let data = replica.join(DATA);
        let settled = call.run(&Job::Settle { replica }).await;
        if !call.interrupt.is_raised() && !tokio::fs::try_exists(&data).await? {
            return Ok(None);
        }
        settled.map(|_| Some(data))
    }

    pub async fn data(&self, kubelet: &Kubelet, call: &Call) -> Result<PathBuf> {
        let data = self.find_data(kubelet, call).await?;
        data.with_context(|| format!("there is no complete copy in {}", self.dir.display()))
    }
}

pub(super) async fn restore(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
    repository: Repository,
    id: String,
) -> Result<Bytes> {
    fill_incoming(kubelet, call, origin, |work| Job::Restore {
        repository,
        id,
        target: work.join(DATA),
    })
    .await
}

pub(super) async fn receive(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
    slot: Slot,
) -> Result<Bytes> {
    if slot == Slot::Incoming {
        return fill_incoming(kubelet, call, origin, |work| Job::Receive { replica: work.into() })
            .await;
    }

    let store = &kubelet.volumes.copies;
    let reserved = reserve_to_fill(kubelet, call, store.slot_dir(slot, &origin.handle)).await?;

    let dir = reserved.dir.clone();
    let record = SlotRecord { origin: origin.clone(), time: kubelet.clock.now() };
    store.with_lock(move |store| prepare_replica(store, &dir, &record)).await?;
    kubelet.volumes.changed.send_replace(());

    call.run(&Job::Receive { replica: reserved.dir.join(WORK) }).await
}

fn prepare_replica(store: &Store, dir: &Path, record: &SlotRecord) -> Result<()> {
    let path = dir.join(RECORD);
    if !path.try_exists()? {
        store.discard(dir)?;
    }

    if !store::read_record::<SlotRecord>(&path).is_ok_and(|old| old.origin == record.origin) {
        store::write_record(&path, record)?;
    }
    store::create_dir(&dir.join(WORK))
}

/// Runs a job that creates `data` in a scratch directory. The slot gets it only when it is complete.
async fn fill_incoming(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
    make_job: impl FnOnce(&Path) -> Job,
) -> Result<Bytes> {
    let store = &kubelet.volumes.copies;
    let dir = store.slot_dir(Slot::Incoming, &origin.handle);
    let reserved = reserve_to_fill(kubelet, call, dir.clone()).await?;

    store.with_lock(move |store| store.discard(&dir)).await?;
    kubelet.volumes.changed.send_replace(());

    let work = store.with_lock(Store::new_scratch).await?;
    let result = call.run(&make_job(&work)).await?;

    // The pods still run, which they no longer do at the promotion.
    let name = if origin.enforce_size { IMAGE } else { DATA };
    if origin.enforce_size {
        let capacity = origin.capacity_bytes;
        image::build(kubelet, call, &work.join(DATA), &work.join(IMAGE), capacity).await?;
    }

    let dir = reserved.dir.clone();
    let record = SlotRecord { origin: origin.clone(), time: kubelet.clock.now() };
    let filled = store.with_lock(move |_| {
        store::write_record(&dir.join(RECORD), &record)?;
        store::rename(&work.join(name), &dir.join(name))
    });
    filled.await.map(|()| result)
}

pub(super) async fn send_kept(kubelet: &Kubelet, call: &Call, id: &str) -> Result<Bytes> {
    let store = &kubelet.volumes.copies;
    let reserved = reserve(kubelet, call, store.kept_dir(id)).await?;
    let directory = reserved.data(kubelet, call).await?;

    let scratch = store.with_lock(Store::new_scratch).await?;
    let mut source = Source { directory, scratch: scratch.to_path_buf(), cgroups: Vec::new() };
    if source.directory.ends_with(DATA) {
        return call.run(&Job::Send { source }).await;
    }

    let mount_point = image::mount(kubelet, &source.directory).await?;
    source.directory = mount_point.join(DATA);
    let result = call.run(&Job::Send { source }).await;

    system::unmount(&mount_point).await?;
    result
}

pub(super) async fn retire_replica(kubelet: &Kubelet, call: &Call, keep: Keep) -> Result<()> {
    let store = &kubelet.volumes.copies;
    let dir = store.slot_dir(Slot::Replica, &keep.origin.handle);
    let reserved = reserve(kubelet, call, dir.clone()).await?;

    let data = match keep.seconds {
        Some(0) => None,
        _ => reserved.find_data(kubelet, call).await?,
    };

    let now = kubelet.clock.now();
    let retired = store.with_lock(move |store| {
        if let Some(data) = data {
            store.keep_if_room(&data, &keep, now)?;
        }
        store.discard(&dir)
    });
    retired.await
}
