//! The directories of a node's copies. They are in the storage directory, so that a rename moves a volume.
//!
//! | in `.copies/` | content |
//! |---|---|
//! | `kept/ID/`, `incoming/HANDLE/` | `copy.json`, and the directory `data` or the image `data.img` |
//! | `replica/HANDLE/` | `copy.json`, and the directory `work` of the `Receive` job |
//! | `promoted/HANDLE` | the token of the volume's last promotion |
//! | `replacing/HANDLE` | the plan of an unfinished restore into a path of the host |
//! | `live/HANDLE` | the description of the volume's live data |
//! | `scratch/NAME/` | the temporary files of a request, or discarded data that is still to be erased |
//!
//! A record is written before its data arrives, and data is discarded by a rename. So a kill can leave a
//! record without data, but never a part of the data that looks complete.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::model::stack::staging::COPY_OF_STACK;
use crate::model::volume_copies::{Keep, RetainedData, Slot};
use crate::runtime::volumes::host;
use crate::runtime::volumes::system::{remove_file, run_on_blocking_thread};
use crate::stdx::ids;
use crate::stdx::os::files;
use crate::stdx::os::optional_io::or_log;
use crate::volume_worker::job::{Origin, SNAPSHOT};

/// The directory of all copies, in the storage directory.
pub(crate) const COPIES: &str = ".copies";
pub(super) const KEPT: &str = "kept";
pub(super) const INCOMING: &str = "incoming";
pub(super) const REPLICA: &str = "replica";
pub(super) const PROMOTED: &str = "promoted";
pub(super) const LIVE: &str = "live";
pub(super) const REPLACING: &str = "replacing";
const SCRATCH: &str = "scratch";

pub(super) const RECORD: &str = "copy.json";
pub(super) const DATA: &str = "data";
pub(super) const IMAGE: &str = "data.img";
/// The part of a slot that belongs to the `Receive` job.
pub(super) const WORK: &str = "work";
const FORMAT_VERSION: u32 = 1;

#[derive(Deserialize, Serialize)]
struct Versioned<T> {
    version: u32,
    content: T,
}

#[derive(Deserialize, Serialize)]
pub(super) struct SlotRecord {
    pub origin: Origin,
    pub time: Timestamp,
}

/// What is stored with data that becomes retained data.
#[derive(Default)]
pub(super) struct Provenance {
    pub origin: Option<Origin>,
    /// The point in time of a standby.
    pub copied: Option<Timestamp>,
}

impl Provenance {
    /// Returns the copy's record, without an ID. The leader knows the volume as it is now, and this data may
    /// be older, so the lineage in `keep` never counts.
    pub fn into_retained(self, keep: &Keep, now: Timestamp) -> RetainedData {
        let mut origin = Origin { lineage: None, ..keep.origin.clone() };
        if let Some(stored) = self.origin {
            origin.lineage = stored.lineage;
            origin.labels = stored.labels;
            origin.annotations = stored.annotations;
        }

        // Otherwise each refresh of a staging copy would block the room for all its data for a week.
        let is_only_copy = keep.is_only_copy && !origin.annotations.contains_key(COPY_OF_STACK);
        RetainedData {
            id: String::new(),
            origin,
            reason: keep.reason,
            time: now,
            expires: keep.expiry(now),
            copied: self.copied,
            is_only_copy,
            token: None,
            bytes: None,
        }
    }

    /// Like [`Self::into_retained`], for live data that the promotion with this token displaces.
    pub fn displaced_by(self, token: &str, keep: &Keep, now: Timestamp) -> RetainedData {
        RetainedData { token: Some(token.to_owned()), ..self.into_retained(keep, now) }
    }
}

/// Its methods do blocking I/O, and belong in [`Store::with_lock`] unless they only compute a path.
#[derive(Default)]
pub(in crate::runtime) struct Store {
    pub(super) storage: PathBuf,
    lock: Mutex<()>,
    pins: Mutex<Vec<Weak<Path>>>,
    /// Held while data is erased, which takes too long for the other lock.
    erasing: tokio::sync::Mutex<()>,
    /// Whether the last upkeep saw anything that could give way on a full disk.
    pub(super) has_expendable: AtomicBool,
}

/// A directory that the upkeep leaves alone while this value exists.
pub(super) type Pinned = Arc<Path>;

impl Store {
    pub(in crate::runtime) fn new(storage: PathBuf) -> Self {
        Self { storage, ..Self::default() }
    }

    /// Runs steps that nobody may see half done. Once begun, they finish even if the future is dropped.
    pub(in crate::runtime::volumes) async fn with_lock<T: Send + 'static>(
        self: &Arc<Self>,
        steps: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.clone();
        run_on_blocking_thread(move || {
            let _lock = store.lock.lock();
            steps(&store)
        })
        .await
    }

    pub(super) fn area(&self, name: &str) -> PathBuf {
        self.storage.join(COPIES).join(name)
    }

    /// Returns the directory or the image in which a volume has its live data.
    pub(super) fn live_path(&self, volume: &Origin) -> PathBuf {
        let extension = if volume.enforce_size { "img" } else { "" };
        self.storage.join(&volume.handle).with_extension(extension)
    }

    pub(super) fn retained_dir(&self, id: &str) -> PathBuf {
        self.area(KEPT).join(id)
    }

    pub(super) fn slot_dir(&self, slot: Slot, handle: &str) -> PathBuf {
        match slot {
            Slot::Replica => self.area(REPLICA).join(handle),
            Slot::Incoming => self.area(INCOMING).join(handle),
        }
    }

    pub(super) fn pin(&self, dir: &Path) -> Pinned {
        let pinned = Pinned::from(dir);
        let mut pins = self.pins.lock();
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pinned));
        pinned
    }

    pub(super) fn is_pinned(&self, dir: &Path) -> bool {
        self.pins.lock().iter().filter_map(Weak::upgrade).any(|pin| *pin == *dir)
    }

    pub(super) fn is_expendable(&self, copy: &RetainedData) -> bool {
        copy.gives_way() && !self.is_pinned(&self.retained_dir(&copy.id))
    }

    /// Creates an empty directory, which the upkeep erases once it is no longer pinned. Its name is new, so
    /// the process of a cancelled job cannot write to it.
    pub(in crate::runtime::volumes) fn new_scratch(&self) -> Result<Pinned> {
        let dir = self.pin(&self.area(SCRATCH).join(ids::uid()));
        create_dir(&dir)?;
        Ok(dir)
    }

    pub(super) fn scratch_dirs(&self) -> Result<Vec<PathBuf>> {
        entries(&self.area(SCRATCH))
    }

    /// Returns the retained data that is present, oldest first.
    pub(super) fn kept(&self) -> Result<Vec<RetainedData>> {
        let mut copies = Vec::new();
        for dir in entries(&self.area(KEPT))? {
            // A record that cannot be read, perhaps of a later release, is no reason to touch the data.
            if let Some(copy) = or_log(read_record::<RetainedData>(&dir.join(RECORD)), &dir)
                && dir == self.retained_dir(&copy.id)
                && data_in(&dir)?.is_some()
            {
                copies.push(copy);
            }
        }

        copies.sort_unstable_by(|a, b| (a.time, &a.id).cmp(&(b.time, &b.id)));
        Ok(copies)
    }

    /// Removes the time limit of retained data.
    pub(super) fn preserve(&self, id: &str) -> Result<()> {
        let copy = self.kept()?.into_iter().find(|copy| copy.id == id);
        let copy =
            copy.with_context(|| format!("the node no longer has the retained data {id}"))?;

        self.rewrite(&RetainedData { expires: None, ..copy })
    }

    /// Records the disk space of retained data, if the node still has it.
    pub(super) fn record_size(&self, id: &str, bytes: u64) -> Result<()> {
        let Some(copy) = self.kept()?.into_iter().find(|copy| copy.id == id) else { return Ok(()) };
        self.rewrite(&RetainedData { bytes: Some(bytes), ..copy })
    }

    /// Replaces the record of retained data.
    pub(super) fn rewrite(&self, copy: &RetainedData) -> Result<()> {
        write_record(&self.retained_dir(&copy.id).join(RECORD), copy)
    }

    /// Records retained data under a new ID, and returns the path to which `data` is to be renamed.
    pub(super) fn prepare_retained(&self, data: &Path, copy: RetainedData) -> Result<PathBuf> {
        let id = loop {
            let id = ids::hex(&rand::random::<[u8; 4]>());
            if !self.retained_dir(&id).try_exists()? {
                break id;
            }
        };
        let dir = self.retained_dir(&id);
        write_record(&dir.join(RECORD), &RetainedData { id, ..copy })?;

        Ok(dir.join(if data.is_dir() { DATA } else { IMAGE }))
    }

    /// Turns a directory or an image into retained data. On a full disk, a copy that gives way would be the
    /// next to go, so its data stays in its place for the caller to erase.
    pub(super) fn keep_if_room(&self, data: &Path, copy: RetainedData) -> Result<()> {
        let gives_way = copy.gives_way();
        let RetainedData { reason, expires, .. } = copy;
        let volume = copy.origin.handle.clone();

        match self.prepare_retained(data, copy).and_then(|kept| rename(data, &kept)) {
            Err(error) if is_disk_full(&error) && gives_way => {
                tracing::warn!(path = %data.display(), "the disk is too full to keep unused data");
            }
            Err(error) => return Err(error),
            Ok(()) => tracing::info!(volume, ?reason, ?expires, "retained a volume's data"),
        }
        Ok(())
    }

    /// Discards retained data, and logs why.
    pub(super) fn discard_retained(&self, copy: &RetainedData, reason: &str) -> Result<()> {
        self.discard(&self.retained_dir(&copy.id))?;
        tracing::info!(
            copy = copy.id,
            volume = copy.origin.handle,
            reason,
            "removed retained data"
        );
        Ok(())
    }

    /// Takes a copy's directory away, if it exists. [`Self::erase_discarded`] frees its space.
    pub(super) fn discard(&self, dir: &Path) -> Result<()> {
        if !dir.try_exists()? {
            return Ok(());
        }

        let scratch = self.area(SCRATCH);
        match create_dir(&scratch).and_then(|()| rename(dir, &scratch.join(ids::uid()))) {
            // Without its record, half-erased data is no copy either.
            Err(error) if is_disk_full(&error) => {
                remove_file(&dir.join(RECORD))?;
                erase(dir)
            }
            moved => moved,
        }
    }

    pub(super) async fn erase_discarded(self: &Arc<Self>) -> Result<()> {
        let _erasing = self.erasing.lock().await;
        let mut dirs = self.with_lock(Self::scratch_dirs).await?;
        dirs.retain(|dir| !self.is_pinned(dir));

        // What is left has been discarded, or belongs to a request that has ended.
        let mut result = Ok(());
        for dir in dirs {
            result = result.and(run_on_blocking_thread(move || erase(&dir)).await);
        }
        result
    }

    /// Removes the directories that hold nothing, so that `uninstall` does not take them for user data.
    pub(super) fn remove_empty_areas(&self) -> Result<()> {
        for area in [KEPT, INCOMING, REPLICA, PROMOTED, LIVE, REPLACING, SCRATCH, ""] {
            let dir = self.area(area);
            if let Err(error) = fs::remove_dir(&dir)
                && !matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound)
            {
                return Err(error).with_context(|| format!("cannot remove {}", dir.display()));
            }
        }

        Ok(())
    }
}

/// Returns the directory or the image in a copy's directory.
pub(super) fn data_in(dir: &Path) -> Result<Option<PathBuf>> {
    for data in [dir.join(DATA), dir.join(IMAGE)] {
        if data.try_exists().with_context(|| format!("cannot read {}", dir.display()))? {
            return Ok(Some(data));
        }
    }

    Ok(None)
}

/// Lists a directory in order. One that does not exist is empty.
pub(in crate::runtime::volumes) fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let listing = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        listing => listing.with_context(|| format!("cannot read {}", dir.display()))?,
    };

    let mut paths = listing.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort_unstable();
    Ok(paths)
}

pub(super) fn read_record<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let Versioned { version, content } = serde_json::from_slice(&fs::read(path)?)?;
    if version != FORMAT_VERSION {
        return Err(io::Error::other(format!("format {version} needs a later release")));
    }

    Ok(content)
}

/// Writes a record durably, and creates its directory if need be.
pub(super) fn write_record(path: &Path, content: &impl Serialize) -> Result<()> {
    create_dir(parent(path))?;

    let json = serde_json::to_vec_pretty(&Versioned { version: FORMAT_VERSION, content })?;
    files::replace(path, &json).with_context(|| format!("cannot write {}", path.display()))
}

/// Creates a directory and its parents durably, since they may get the only copy of a volume.
pub(in crate::runtime::volumes) fn create_dir(dir: &Path) -> Result<()> {
    if dir.is_dir() {
        return Ok(());
    }

    create_dir(parent(dir))?;
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    sync_parent(dir)
}

pub(in crate::runtime::volumes) fn rename(from: &Path, to: &Path) -> Result<()> {
    ensure!(!host::is_mount_point(from)?, "{} is a mount point: unmount it", from.display());
    fs::rename(from, to)
        .with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))?;

    sync_parent(to)?;
    sync_parent(from)
}

pub(super) fn sync_parent(path: &Path) -> Result<()> {
    let dir = parent(path);
    let synced = fs::File::open(dir).and_then(|dir| dir.sync_all());
    synced.with_context(|| format!("cannot sync {}", dir.display()))
}

pub(in crate::runtime::volumes) fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn erase(dir: &Path) -> Result<()> {
    if dir.is_symlink() || dir.is_file() {
        return remove_file(dir);
    }

    // Erasing moves deep directories to the top, which cannot be outside their subvolume.
    let snapshot = dir.join(SNAPSHOT);
    if snapshot.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        host::remove(&snapshot).with_context(|| format!("cannot erase {}", snapshot.display()))?;
    }

    host::remove(dir).with_context(|| format!("cannot erase {}", dir.display()))
}

fn is_disk_full(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}
