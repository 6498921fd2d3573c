//! Records what a volume's live data is: its PVC and its lineage, as the leader has described them.
//!
//! The record cannot be stored inside the data, which belongs to pods. It identifies the data instead, and
//! counts as absent once other data is in that place. So code that replaces the data need not know of the
//! record.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::promotion;
use super::store::{self, LIVE, PROMOTED, Provenance, Store};
use crate::runtime::volumes::presence;
use crate::runtime::volumes::system::remove_file;
use crate::volume_worker::job::Origin;
use crate::volume_worker::lineage::Lineage;

#[derive(Deserialize, Serialize)]
struct Record {
    origin: Origin,
    data: Identity,
}

/// Identifies the directory or image that holds a volume's data. It has no device number and no node name,
/// which can change while the data stays.
#[derive(PartialEq, Deserialize, Serialize)]
struct Identity {
    /// The token of the last promotion. The inode is not enough, because retained data that is promoted again
    /// still has its inode.
    token: Option<String>,
    inode: u64,
    /// When the inode was created. A new directory often gets the inode of the one that was just removed.
    born: Option<Timestamp>,
}

/// Returns the identity of the data that is now in the place of `volume`, or `None` if the data is missing.
fn identify(store: &Store, volume: &Origin) -> Result<Option<Identity>> {
    let path = store.live_path(volume);
    if !presence::is_intact(&path)? {
        return Ok(None);
    }

    // A user's own file or directory gets a new inode from an editor or a checkout, and is still the same.
    let metadata = if presence::is_link(&path) { path.symlink_metadata() } else { path.metadata() };
    let metadata = metadata.with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Some(Identity {
        token: promotion::last_token(store, &volume.handle)?,
        inode: metadata.ino(),
        born: metadata.created().ok().and_then(|time| time.try_into().ok()),
    }))
}

fn record_path(store: &Store, volume: &Origin) -> PathBuf {
    store.area(LIVE).join(&volume.handle)
}

fn generation_id(volume: &Origin) -> Option<&str> {
    volume.lineage.as_ref().map(|lineage| lineage.generation.id.as_str())
}

fn load(store: &Store, volume: &Origin) -> Result<Option<Record>> {
    let path = record_path(store, volume);
    match store::read_record::<Record>(&path) {
        // One that is damaged, or of a later release, says nothing, and the leader replaces it.
        Err(error) if error.kind() == ErrorKind::NotFound || error.raw_os_error().is_none() => {
            Ok(None)
        }
        record => record.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Returns the description of the data that is now in the place of `volume`.
pub(in crate::runtime::volumes) fn read(store: &Store, volume: &Origin) -> Result<Option<Origin>> {
    let Some(record) = load(store, volume)? else { return Ok(None) };
    Ok((identify(store, volume)? == Some(record.data)).then_some(record.origin))
}

/// Returns the lineage in a record whose data has been replaced other than by a promotion. If the record has
/// come back from a file-level backup together with the data, it shows how far the host was set back.
pub(super) fn stale_lineage(store: &Store, volume: &Origin) -> Result<Option<Box<Lineage>>> {
    let Some(record) = load(store, volume)? else { return Ok(None) };
    let found = identify(store, volume)?;

    let is_stale = found.is_some_and(|data| data != record.data && data.token == record.data.token);
    Ok(record.origin.lineage.filter(|_| is_stale))
}

pub(super) fn provenance(store: &Store, volume: &Origin) -> Result<Provenance> {
    Ok(Provenance { origin: read(store, volume)?, copied: None })
}

pub(super) fn write(store: &Store, volume: &Origin, former: Option<&str>) -> Result<()> {
    promotion::recover(store)?;
    let path = store.live_path(volume);
    let data = identify(store, volume)?;
    let data = data.with_context(|| format!("the data in {} is missing", path.display()))?;

    let stored = read(store, volume)?;
    if stored.as_ref() == Some(volume) {
        return Ok(());
    }

    let generation = generation_id(volume);
    ensure!(
        [former, generation].contains(&stored.as_ref().and_then(generation_id)),
        "the data in {} is of another generation than the leader has seen",
        path.display()
    );

    store::write_record(&record_path(store, volume), &Record { origin: volume.clone(), data })?;
    if former != generation {
        tracing::info!(
            volume = volume.handle,
            generation,
            "recorded the lineage of the volume's data"
        );
    }
    Ok(())
}

/// Fails if the leader expects another sequence number than the stored one.
pub(super) fn ensure_sequence(store: &Store, volume: &Origin, expected: Option<u64>) -> Result<()> {
    ensure!(
        expected.is_none() || read(store, volume)?.and_then(|stored| stored.sequence()) == expected,
        "another copy of the data in {} has begun since the leader looked: try again",
        store.live_path(volume).display()
    );
    Ok(())
}

/// Makes the records of `original` hold for `copy`, which has the same files under other inodes.
pub(in crate::runtime::volumes) fn carry_over(original: &Store, copy: &Store) -> Result<()> {
    promotion::recover(original)?;

    for record in store::entries(&original.area(LIVE))? {
        let Some(handle) = record.file_name().and_then(|name| name.to_str()) else { continue };
        for place in places(handle) {
            if let Some(origin) = read(original, &place)? {
                write(copy, &origin, None)?;
            }
        }
    }

    Ok(())
}

/// Fails if `volume` has a lineage, and the live data is not of that generation.
pub(super) fn ensure_generation(store: &Store, volume: &Origin) -> Result<()> {
    let Some(expected) = generation_id(volume) else { return Ok(()) };
    ensure!(
        read(store, volume)?.as_ref().and_then(generation_id) == Some(expected),
        "the data in {} is of another generation than the volume: see `kubectl describe pvc`",
        store.live_path(volume).display()
    );
    Ok(())
}

/// Removes the description and the promotion's token, durably: an emptied directory keeps its identity.
pub(in crate::runtime::volumes) fn forget(store: &Store, handle: &str) -> Result<()> {
    for path in [LIVE, PROMOTED].map(|area| store.area(area).join(handle)) {
        if path.try_exists()? {
            remove_file(&path)?;
            store::sync_parent(&path)?;
        }
    }

    Ok(())
}

/// Removes the records whose data is gone, which `uninstall` would take for a user's data.
pub(super) fn forget_orphans(store: &Store) -> Result<()> {
    for area in [LIVE, PROMOTED] {
        for record in store::entries(&store.area(area))? {
            let Some(handle) = record.file_name().and_then(|name| name.to_str()) else { continue };

            let mut places = places(handle).into_iter().map(|place| store.live_path(&place));
            let is_linked = |path: &Path| presence::is_link(path) && path.is_symlink();
            if places
                .all(|path| !is_linked(&path) && matches!(presence::is_intact(&path), Ok(false)))
            {
                // A disk that cannot be read does not count as empty, and keeps its records.
                forget(store, handle)?;
                tracing::info!(
                    volume = handle,
                    "forgot the lineage of a volume whose data is gone"
                );
            }
        }
    }

    Ok(())
}

/// Names the directory and the image in which a volume can have its data.
pub(super) fn places(handle: &str) -> [Origin; 2] {
    [false, true].map(|enforce_size| Origin {
        handle: handle.to_owned(),
        enforce_size,
        ..Origin::default()
    })
}
