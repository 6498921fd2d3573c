//! Makes checkpoints and clones, and bounds the checkpoints that a node keeps.
//!
//! A checkpoint is retained data that gives way on a full disk, and has a time limit. A volume's earlier
//! checkpoints also give way to its next one.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use jiff::Timestamp;
use tokio::sync::mpsc;

use super::call::Call;
use super::readers::Reader;
use super::reading::{self, Purpose};
use super::store::{self, DATA, Pinned, RECORD, SlotRecord, Store};
use super::{slots, space};
use crate::model::volume_copies::{Keep, KeepReason, RetainedData, Slot};
use crate::model::volume_operations::CHECKPOINT_LIFETIME;
use crate::runtime::Kubelet;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::volume_worker::frames::Frame;
use crate::volume_worker::job::{Checkpoint, Checkpointed, DISK_FULL, Job, Origin, Source};

/// How many checkpoints of one volume a node keeps.
const PER_VOLUME_MAX: usize = 5;
/// While all checkpoints together take more of the disk than this, a new one replaces its predecessors.
const DISK_PERCENT_MAX: u64 = 10;

/// Complete copies, each of which is `data` in its scratch directory.
struct Copies {
    scratch: Vec<Pinned>,
    result: Checkpointed,
}

/// Copies the volumes, and keeps the copies as retained data.
pub(super) async fn take(
    kubelet: &Kubelet,
    call: &Call,
    volumes: Vec<Origin>,
    token: String,
    keep: Vec<String>,
) -> Result<()> {
    let store = &kubelet.volumes.copies;
    let repeated = token.clone();
    let cleared = store.with_lock(move |store| {
        let mut earlier = store.kept()?;
        earlier.retain(|copy| copy.is_checkpoint() && copy.token.as_ref() == Some(&repeated));
        earlier.iter().try_for_each(|copy| store.discard_retained(copy, "it is being made again"))
    });
    cleared.await?;

    let Copies { scratch, result } = copy(kubelet, call, &volumes).await?;
    let now = kubelet.clock.now();
    let expires = now.checked_add(CHECKPOINT_LIFETIME)?;
    let bytes_max = space::storage_disk(kubelet)?.capacity / 100 * DISK_PERCENT_MAX;

    let stored = store.with_lock(move |store| {
        let mut earlier = predecessors(store, &volumes, &keep)?;
        for ((origin, scratch), bytes) in volumes.into_iter().zip(&scratch).zip(result.bytes) {
            let copy = RetainedData {
                id: String::new(),
                origin,
                reason: KeepReason::Standby,
                time: now,
                expires: Some(expires),
                copied: Some(result.time),
                is_only_copy: false,
                token: Some(token.clone()),
                bytes: Some(bytes),
            };
            let data = scratch.join(DATA);
            store::rename(&data, &store.prepare_retained(&data, copy)?)?;
        }

        // The new checkpoint is durable by now, so no volume is left without one.
        while !earlier.is_empty() && exceeds_limits(&store.kept()?, &earlier, bytes_max) {
            discard_oldest_set(store, &mut earlier)?;
        }
        Ok(())
    });
    stored.await
}

/// Copies the volumes into the [`Slot::Incoming`] of `clones`, and returns which of them are single files.
pub(super) async fn fill_clones(
    kubelet: &Kubelet,
    call: &Call,
    volumes: &[Origin],
    clones: Vec<Origin>,
) -> Result<Vec<bool>> {
    ensure!(volumes.len() == clones.len(), "the request needs one clone for each volume");
    let store = &kubelet.volumes.copies;
    let dirs = clones.iter().map(|clone| store.slot_dir(Slot::Incoming, &clone.handle));
    let mut reservations = Vec::new();
    for dir in BTreeSet::from_iter(dirs) {
        reservations.push(slots::reserve_to_fill(kubelet, call, dir).await?);
    }

    let Copies { scratch, .. } = copy(kubelet, call, volumes).await?;
    let time = kubelet.clock.now();
    let filled = store.with_lock(move |store| {
        let mut single_files = Vec::new();
        for (origin, scratch) in clones.into_iter().zip(&scratch) {
            // An earlier attempt may have left a copy here, which no pod has used.
            let dir = store.slot_dir(Slot::Incoming, &origin.handle);
            store.discard(&dir)?;
            store::write_record(&dir.join(RECORD), &SlotRecord { origin, time })?;
            store::rename(&scratch.join(DATA), &dir.join(DATA))?;
            single_files.push(super::linked::is_single_file(&dir.join(DATA))?);
        }
        Ok(single_files)
    });
    filled.await
}

async fn copy(kubelet: &Kubelet, call: &Call, volumes: &[Origin]) -> Result<Copies> {
    let mut scratch = Vec::new();
    for _ in volumes {
        scratch.push(kubelet.volumes.copies.with_lock(Store::new_scratch).await?);
    }

    let targets = scratch.iter().map(|dir| dir.join(DATA)).collect();
    let result = reading::read(kubelet, call, volumes, Purpose::Checkpoint { targets }).await?;
    Ok(Copies { scratch, result: serde_json::from_slice(&result)? })
}

/// Runs the worker. Pods may come and go while it copies ahead, so it learns of them only afterwards.
pub(super) async fn run_job(
    kubelet: &Kubelet,
    call: &Call,
    volumes: &[Origin],
    reader: &Reader,
    sources: Vec<Source>,
    targets: Vec<PathBuf>,
) -> Result<Bytes> {
    let cgroups_file = sources.first().context("there is no volume")?.scratch.join("cgroups");
    let (to_worker, input) = mpsc::channel(1);
    let mut from_leader = call.replace_input(input).context("the request has run another job")?;

    let release = async {
        from_leader.recv().await;
        announce_pods(kubelet, volumes, reader, &cgroups_file).await?;

        // A worker that has ended says why in its own result.
        to_worker.send(Frame::Data(Bytes::from_static(&[0]))).await.ok();
        std::future::pending().await
    };

    let job = Job::Checkpoint(Checkpoint { sources, targets, cgroups_file: cgroups_file.clone() });
    tokio::select! {
        result = call.run(&job, space::reserve(kubelet)?) => result,
        failure = release => failure,
        // The worker checks only before its own writes, and pods may fill the disk while it waits.
        watched = space::until_room_is_below(kubelet, 0) => {
            watched?;
            bail!("{DISK_FULL} to finish the copy: free some space on the node")
        }
    }
}

/// Writes the freezer cgroups of each volume's pods to `file`.
async fn announce_pods(
    kubelet: &Kubelet,
    volumes: &[Origin],
    reader: &Reader,
    file: &Path,
) -> Result<()> {
    // From here on, a pod is either found below, or waits for the point in time before it starts.
    reader.end_copying_ahead();

    let mut cgroups = Vec::new();
    for volume in volumes {
        let pods = reading::running_pods(kubelet, std::slice::from_ref(volume)).await?;
        let freezers = reading::freezers(kubelet, &pods).await?;
        cgroups.push(Vec::from_iter(freezers.values().cloned()));
        reader.cgroups.lock().extend(freezers);
    }

    let written = tokio::fs::write(file, serde_json::to_vec(&cgroups)?).await;
    written.with_context(|| format!("cannot write {}", file.display()))
}

/// Removes earlier checkpoints of the volumes until `bytes` fit. It removes none if that would not suffice.
pub(super) async fn make_room(
    kubelet: &Kubelet,
    volumes: Vec<Origin>,
    bytes: u64,
    keep: Vec<String>,
) -> Result<()> {
    let lacking = bytes.saturating_sub(space::room(kubelet).await?);
    if lacking == 0 {
        return Ok(());
    }

    let store = &kubelet.volumes.copies;
    let discarded = store.with_lock(move |store| {
        let mut earlier = predecessors(store, &volumes, &keep)?;
        let Some(may_stay) = total_bytes(&earlier).checked_sub(lacking) else { return Ok(false) };
        while total_bytes(&earlier) > may_stay {
            discard_oldest_set(store, &mut earlier)?;
        }
        Ok(true)
    });
    if !discarded.await? {
        return Ok(());
    }

    // Btrfs and XFS count the space as free only later.
    space::erase_discarded(kubelet).await;
    let storage = store.storage.clone();
    run_on_blocking_thread(|| Ok(rustix::fs::syncfs(File::open(storage)?)?)).await
}

/// Makes sure that the checkpoints of a removed volume do not outlast its data, which stays as `keep` says.
pub(super) fn end_with_volume(
    store: &Store,
    handle: &str,
    keep: Option<&Keep>,
    now: Timestamp,
) -> Result<()> {
    let volume = Origin { handle: handle.to_owned(), ..Origin::default() };
    for copy in predecessors(store, &[volume], &[])? {
        match keep {
            None => store.discard_retained(&copy, "its volume is erased")?,
            Some(keep) if keep.reason == KeepReason::Deleted => {
                let expires = keep.expiry(now).into_iter().chain(copy.expires).min();
                store.rewrite(&RetainedData { expires, ..copy })?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Returns the checkpoints of these volumes that may give way, oldest first.
fn predecessors(store: &Store, volumes: &[Origin], keep: &[String]) -> Result<Vec<RetainedData>> {
    let mut copies = store.kept()?;
    copies.retain(|copy| {
        copy.is_checkpoint()
            && store.is_expendable(copy)
            && !keep.contains(&copy.id)
            && volumes.iter().any(|volume| volume.handle == copy.origin.handle)
    });
    Ok(copies)
}

/// Discards the first of `copies`, and the others of its operation, which are useless without it.
fn discard_oldest_set(store: &Store, copies: &mut Vec<RetainedData>) -> Result<()> {
    let token = copies.first().and_then(|copy| copy.token.clone());
    for copy in copies.extract_if(.., |copy| copy.token == token) {
        store.discard_retained(&copy, "a later checkpoint takes its place")?;
    }
    Ok(())
}

/// Whether the checkpoints among `kept` are too large, or a volume of `earlier` has too many of them.
fn exceeds_limits(kept: &[RetainedData], earlier: &[RetainedData], bytes_max: u64) -> bool {
    let checkpoints = || kept.iter().filter(|copy| copy.is_checkpoint());
    let has_too_many = |copy: &RetainedData| {
        checkpoints().filter(|other| other.origin.handle == copy.origin.handle).count()
            > PER_VOLUME_MAX
    };

    total_bytes(checkpoints()) > bytes_max || earlier.iter().any(has_too_many)
}

fn total_bytes<'a>(copies: impl IntoIterator<Item = &'a RetainedData>) -> u64 {
    copies.into_iter().filter_map(|copy| copy.bytes).fold(0, u64::saturating_add)
}
