//! The requests about copies that no pod uses: slots and retained data.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use tokio::sync::OwnedMutexGuard;

use super::call::Call;
use super::store::{self, DATA, IMAGE, Pinned, Provenance, RECORD, SlotRecord, Store, WORK};
use super::{image, inventory, promotion, space};
use crate::model::volume_copies::{Candidate, Keep, Slot};
use crate::runtime::Kubelet;
use crate::runtime::volumes::disk_failure;
use crate::volume_worker::job::{
    Comparison, Copied, Destination, Job, Origin, Repository, Reserve, Source,
};

pub(super) struct Complete {
    /// The copy's directory or image.
    pub data: PathBuf,
    /// The point in time of a replica.
    pub time: Option<Timestamp>,
}

/// The exclusive use of a copy's directory, which need not exist.
pub(super) struct Reserved {
    pub dir: Pinned,
    _lock: OwnedMutexGuard<()>,
}

/// A request reserves its directories in the order of their paths, so that two cannot wait for each other.
pub(super) async fn reserve(kubelet: &Kubelet, call: &Call, dir: PathBuf) -> Result<Reserved> {
    let manager = &kubelet.volumes;

    // The connection of a leader whose host has died stays open for longer than a failover may take.
    if let Some(filler) = manager.slot_fillers.lock().remove(&dir) {
        filler.raise("a newer request needs the same copy");
    }

    let lock = call.wait(manager.acquire_named_lock(&dir.to_string_lossy())).await?;
    let reserved = Reserved { dir: manager.copies.pin(&dir), _lock: lock };

    // An interrupted promotion may have the copy. The lock also waits for an upkeep that missed the pin.
    let recovered = manager.copies.with_lock(move |store| {
        disk_failure::probe(&dir).with_context(|| format!("cannot read {}", dir.display()))?;
        promotion::recover(store)
    });
    recovered.await.map(|()| reserved)
}

/// Reserves a slot until another request asks for it.
pub(super) async fn reserve_to_fill(
    kubelet: &Kubelet,
    call: &Call,
    dir: PathBuf,
) -> Result<Reserved> {
    let reserved = reserve(kubelet, call, dir.clone()).await?;

    let mut fillers = kubelet.volumes.slot_fillers.lock();
    fillers.retain(|_, filler| !filler.is_raised());
    fillers.insert(dir, call.interrupt.clone());
    Ok(reserved)
}

pub(super) fn candidate_dir(kubelet: &Kubelet, handle: &str, candidate: &Candidate) -> PathBuf {
    match candidate {
        Candidate::Slot(slot) => kubelet.volumes.copies.slot_dir(*slot, handle),
        Candidate::Kept(id) => kubelet.volumes.copies.retained_dir(id),
    }
}

impl Reserved {
    async fn find_complete(&self, call: &Call) -> Result<Option<Complete>> {
        if !tokio::fs::try_exists(self.dir.join(RECORD)).await? {
            return Ok(None);
        }

        let replica = self.dir.join(WORK);
        if !tokio::fs::try_exists(&replica).await? {
            return Ok(store::data_in(&self.dir)?.map(|data| Complete { data, time: None }));
        }

        // A committed update has had its space checked, and the copy is unusable until it is applied.
        let data = replica.join(DATA);
        let settled = call.run(&Job::Settle { replica }, Reserve::default()).await;
        if !call.interrupt.is_raised() && !tokio::fs::try_exists(&data).await? {
            return Ok(None);
        }

        let copied: Copied = serde_json::from_slice(&settled?)?;
        Ok(Some(Complete { data, time: Some(copied.time) }))
    }

    pub async fn complete(&self, call: &Call) -> Result<Complete> {
        let data = self.find_complete(call).await?;
        data.with_context(|| format!("there is no complete copy in {}", self.dir.display()))
    }
}

pub(super) async fn restore(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
    repository: Repository,
    id: String,
    allow_damaged: bool,
) -> Result<Bytes> {
    fill_incoming(kubelet, call, origin, |work| Job::Restore {
        repository,
        id,
        target: work.join(DATA),
        allow_damaged,
    })
    .await
}

pub(super) async fn receive_incoming(
    kubelet: &Kubelet,
    call: &Call,
    origin: &Origin,
) -> Result<Bytes> {
    fill_incoming(kubelet, call, origin, |work| Job::Receive {
        replicas: vec![destination(work.to_owned(), origin)],
    })
    .await
}

pub(super) async fn receive_replicas(
    kubelet: &Kubelet,
    call: &Call,
    volumes: &[Origin],
    comparison: Comparison,
) -> Result<Bytes> {
    if let Some(path) = volumes.iter().find_map(|volume| volume.host_path.as_ref()) {
        anyhow::bail!("{} is a path of its host, and stays there", path.display());
    }

    let store = &kubelet.volumes.copies;
    let dirs: BTreeSet<_> =
        volumes.iter().map(|it| store.slot_dir(Slot::Replica, &it.handle)).collect();
    let mut reservations = Vec::new();
    for dir in dirs {
        reservations.push(reserve_to_fill(kubelet, call, dir).await?);
    }
    let keep_free = space::reserve_with_images(kubelet, volumes).await?;

    let mut replicas = Vec::new();
    for volume in volumes {
        let dir = store.slot_dir(Slot::Replica, &volume.handle);
        replicas.push(Destination { comparison, ..destination(dir.join(WORK), volume) });

        // The record is written before the data, which may never arrive.
        let origin = Origin { lineage: None, ..volume.clone() };
        let record = SlotRecord { origin, time: kubelet.clock.now() };
        store.with_lock(move |store| prepare_replica(store, &dir, &record)).await?;
    }
    kubelet.volumes.changed.send_replace(());

    call.run(&Job::Receive { replicas }, keep_free).await
}

fn destination(directory: PathBuf, volume: &Origin) -> Destination {
    Destination {
        directory,
        lineage: volume.lineage.as_deref().cloned(),
        comparison: Comparison::default(),
    }
}

fn prepare_replica(store: &Store, dir: &Path, record: &SlotRecord) -> Result<()> {
    let path = dir.join(RECORD);

    // A slot gets its record before any data, so what is here without one was being erased.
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

    // An earlier restore may have left a copy of its source here, which no pod has used.
    store.with_lock(move |store| store.discard(&dir)).await?;
    call.wait(space::erase_discarded(kubelet)).await?;
    let keep_free = space::reserve_with_images(kubelet, std::slice::from_ref(origin)).await?;

    let work = store.with_lock(Store::new_scratch).await?;
    let result = call.run(&make_job(&work), keep_free).await?;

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

/// Sends the copy in `dir`: retained data, or the replica of `time`.
pub(super) async fn send(
    kubelet: &Kubelet,
    call: &Call,
    dir: PathBuf,
    time: Option<Timestamp>,
) -> Result<Bytes> {
    let reserved = reserve(kubelet, call, dir).await?;
    let copy = reserved.complete(call).await?;
    ensure!(copy.time == time, "the standby has been updated since it was chosen: try again");

    let keep_free = space::reserve(kubelet)?;
    let scratch = kubelet.volumes.copies.with_lock(Store::new_scratch).await?;
    let opened = image::Opened::new(kubelet, copy.data).await?;

    let directory = opened.directory.clone();
    let source = Source { directory, scratch: scratch.to_path_buf(), cgroups: Vec::new() };
    let result = call.run(&Job::Send { sources: vec![source] }, keep_free).await;
    opened.close().await.and(result)
}

pub(super) async fn measure(
    kubelet: &Kubelet,
    call: &Call,
    handle: &str,
    copy: &Candidate,
) -> Result<u64> {
    let dir = candidate_dir(kubelet, handle, copy);
    // A reservation would interrupt the replica's update.
    if *copy == Candidate::Slot(Slot::Replica) {
        return call.wait(space::measure(dir.join(WORK).join(DATA))).await?;
    }

    let reserved = reserve(kubelet, call, dir).await?;
    let opened = image::Opened::new(kubelet, reserved.complete(call).await?.data).await?;
    let bytes = space::measure(opened.directory.clone()).await;
    opened.close().await.and(bytes)
}

pub(super) async fn retire_replica(kubelet: &Kubelet, call: &Call, keep: Keep) -> Result<()> {
    let store = &kubelet.volumes.copies;
    let dir = store.slot_dir(Slot::Replica, &keep.origin.handle);
    let reserved = reserve(kubelet, call, dir.clone()).await?;

    let copy = match keep.seconds {
        Some(0) => None,
        _ => reserved.find_complete(call).await?,
    };

    let now = kubelet.clock.now();
    let retired = store.with_lock(move |store| {
        if let Some(copy) = copy {
            let origin = inventory::standby_in(&dir).map(|standby| standby.origin);
            let provenance = Provenance { origin, copied: copy.time };
            store.keep_if_room(&copy.data, provenance.into_retained(&keep, now))?;
        } else if dir.try_exists()? {
            let reason = match keep.seconds {
                Some(0) => "it is not to be retained",
                _ => "it has never been complete",
            };
            tracing::info!(volume = keep.origin.handle, reason, "erasing a standby");
        }

        // The leader has decided in `keep` whether the data may go. If it may not, it has left this slot.
        store.discard(&dir)
    });
    retired.await
}

/// Erases the retained data with this ID, which an administrator has given up. It first waits for any request
/// that is reading the data.
pub(super) async fn discard(kubelet: &Kubelet, call: &Call, id: &str) -> Result<()> {
    let store = &kubelet.volumes.copies;
    let dir = store.retained_dir(id);
    let _reserved = reserve(kubelet, call, dir.clone()).await?;

    store.with_lock(move |store| store.discard(&dir)).await
}
