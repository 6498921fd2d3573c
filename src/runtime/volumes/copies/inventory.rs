//! What the node tells the leader about its data.
//!
//! Every lineage in it was stored with the data. What cannot be read is left out, so that the leader neither
//! relies on a failed disk nor waits for it.

use std::fs;
use std::path::Path;

use anyhow::Result;
use jiff::Timestamp;

use super::description;
use super::store::{self, RECORD, REPLICA, SlotRecord, Store, WORK};
use crate::model::local_path::is_valid_volume_handle;
use crate::model::volume_copies::{Directory, Inventory, StandbyCopy};
use crate::runtime::csi;
use crate::runtime::volumes::{disk_failure, presence};
use crate::stdx::os::optional_io::or_log;
use crate::volume_worker::job::Origin;
use crate::volume_worker::transfer;

/// The number of a directory's entries among which its latest change is sought.
const SAMPLED_ENTRIES_MAX: usize = 64;

pub(super) fn report(store: &Store) -> Result<Inventory> {
    let mut inventory = list(store)?;
    for directory in &mut inventory.directories {
        directory.modified = recent_change(&store.live_path(&directory.origin));
    }

    Ok(Inventory { knows_lineage: true, ..inventory })
}

/// Returns a short hash of the node's inventory, or `None` if the node has no data.
pub(super) fn digest(store: &Store) -> Result<Option<String>> {
    let mut inventory = list(store)?;
    if inventory == Inventory::default() {
        return Ok(None);
    }
    for standby in &mut inventory.standbys {
        standby.time = Timestamp::UNIX_EPOCH;
        standby.origin = standby.origin.unnumbered();
    }
    for directory in &mut inventory.directories {
        directory.origin = directory.origin.unnumbered();
    }

    let mut digest = csi::sha256_hex(&[&serde_json::to_string(&inventory)?]);
    digest.truncate(16);
    Ok(Some(digest))
}

/// Returns the inventory without the directories' times.
fn list(store: &Store) -> Result<Inventory> {
    let mut inventory = Inventory::default();
    if disk_failure::probe(&store.storage).is_err() {
        return Ok(inventory);
    }

    for dir in store::entries(&store.area(REPLICA))? {
        let record = or_log(store::read_record::<SlotRecord>(&dir.join(RECORD)), &dir);
        inventory.replicas.extend(record.map(|record| record.origin));
    }

    for place in store::entries(&store.storage)?.iter().filter_map(|path| place_of(path)) {
        match undated_directory(store, &place) {
            Ok(found) => inventory.directories.extend(found),
            Err(error) => tracing::debug!("failed to list a volume's data: {error:#}"),
        }
    }

    Ok(Inventory { kept: store.kept()?, standbys: standbys(store)?, ..inventory })
}

pub(super) fn standbys(store: &Store) -> Result<Vec<StandbyCopy>> {
    let dirs = store::entries(&store.area(REPLICA))?;
    Ok(dirs.iter().filter_map(|dir| standby_in(dir)).collect())
}

/// Returns the replica in a slot's directory, if it is complete.
pub(super) fn standby_in(dir: &Path) -> Option<StandbyCopy> {
    let record = or_log(store::read_record::<SlotRecord>(&dir.join(RECORD)), dir)?;
    let state = or_log(transfer::peek(&dir.join(WORK)), dir)??;

    let origin = Origin { lineage: state.lineage.map(Box::new), ..record.origin };
    Some(StandbyCopy { origin, time: state.time })
}

pub(super) fn directory(store: &Store, volume: &Origin) -> Result<Option<Directory>> {
    let modified = recent_change(&store.live_path(volume));
    Ok(undated_directory(store, volume)?.map(|found| Directory { modified, ..found }))
}

/// Returns what an entry of the storage directory says about itself, if it can be a volume's data.
fn place_of(path: &Path) -> Option<Origin> {
    let name = path.file_name()?.to_str()?;
    let metadata = or_log(fs::metadata(path), path)?;

    let enforce_size = !metadata.is_dir() && !presence::is_link(path);
    let handle = if enforce_size { name.strip_suffix(".img")? } else { name };
    let capacity_bytes = if enforce_size { metadata.len().try_into().ok()? } else { 0 };

    let place =
        Origin { handle: handle.to_owned(), enforce_size, capacity_bytes, ..Origin::default() };
    is_valid_volume_handle(handle).then_some(place)
}

/// Returns what is known of the data in a volume's place, if there is any.
fn undated_directory(store: &Store, volume: &Origin) -> Result<Option<Directory>> {
    let path = store.live_path(volume);
    let (origin, stale_lineage) = match description::read(store, volume)? {
        None if presence::is_intact(&path)? => {
            (place_of(&path), description::stale_lineage(store, volume)?)
        }
        described => (described, None),
    };

    Ok(origin.map(|origin| Directory { origin, modified: Timestamp::UNIX_EPOCH, stale_lineage }))
}

fn recent_change(data: &Path) -> Timestamp {
    let entries = fs::read_dir(data).into_iter().flatten().take(SAMPLED_ENTRIES_MAX);
    let sampled = entries.map(|entry| entry?.metadata()).chain([fs::metadata(data)]);

    let latest = sampled.filter_map(|metadata| metadata.ok()?.modified().ok()).max();
    latest.and_then(|time| time.try_into().ok()).unwrap_or_default()
}
