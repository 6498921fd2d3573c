//! The directory of a replica, the order in which it changes, and the job `Settle`.
//!
//! | Name | Contents |
//! |---|---|
//! | `data/` | The copy. |
//! | `copy.json` | The version of this layout and the copy's time. Absent until the copy is complete. |
//! | `listing` | The sender's listing of the copy. Without it, all files are compared. |
//! | `journal/` | The next update's data, then its `listing`, and last its `copy.json`, which commits it. |
//!
//! `data/` changes only while there is a committed journal. An uncommitted one is discarded, except that
//! the next attempt at a first copy goes on with it: that compares every file, so nothing stale is used.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::apply::Update;
use super::durability::{crash_point, sync_file_system, sync_path};
use super::journal::Journal;
use super::manifest;
use crate::stdx::files::{self, AtomicFile};
use crate::volume_data::job::Copied;
use crate::volume_data::tree::{At, Listing, Root, walk};

const FORMAT_VERSION: u32 = 1;

const DATA: &str = "data";
const STATE: &str = "copy.json";
const LISTING: &str = "listing";
const JOURNAL: &str = "journal";

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the copy in {0:?} has never been complete, so it cannot be used")]
    Incomplete(PathBuf),
    #[error("{0:?} was written by a newer release of clusterd; run that release on this node")]
    NewerFormat(PathBuf),
}

#[derive(Deserialize, Serialize)]
struct State {
    version: u32,
    copied: Copied,
}

#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

/// Finishes or discards an interrupted update, so that `directory/data` is one point in time.
pub(crate) fn settle(directory: &Path) -> io::Result<Copied> {
    if let Some(replica) = unless_missing(Replica::lock(directory))? {
        if let Some(copied) = replica.recover()? {
            return Ok(copied);
        }

        replica.discard_unless_committed()?;

        // It is empty before the first commit. Its absence tells the node that there is nothing to keep.
        let data = directory.join(DATA);
        unless_missing(fs::remove_dir(&data)).at("remove the incomplete copy", &data)?;
    }

    Err(io::Error::other(Error::Incomplete(directory.to_owned())))
}

pub(super) struct Replica {
    directory: PathBuf,
    journal: PathBuf,
    /// A worker that was killed may still be in its last system call.
    _lock: File,
}

impl Replica {
    /// Opens or creates a replica, and settles it.
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        create_directory(directory)?;
        let replica = Self::lock(directory)?;

        replica.recover()?;
        create_directory(&directory.join(DATA))?;
        Ok(replica)
    }

    fn lock(directory: &Path) -> io::Result<Self> {
        let lock = File::open(directory).at("open", directory)?;
        lock.lock().at("lock", directory)?;
        Ok(Self { directory: directory.to_owned(), journal: directory.join(JOURNAL), _lock: lock })
    }

    pub(super) fn data(&self) -> io::Result<Root> {
        Root::open(&self.directory.join(DATA))
    }

    pub(super) fn has_been_complete(&self) -> io::Result<bool> {
        Ok(read_state(&self.directory)?.is_some())
    }

    pub(super) fn listing(&self) -> io::Result<Option<Listing>> {
        if !self.has_been_complete()? {
            return Ok(None);
        }

        let path = self.directory.join(LISTING);
        let Some(bytes) = unless_missing(fs::read(&path)).at("read", &path)? else {
            return Ok(None);
        };

        // It only saves work, and the update replaces a damaged one.
        Ok(manifest::read(&mut bytes.as_slice()).ok())
    }

    pub(super) fn begin_journal(&self) -> io::Result<Journal> {
        create_directory(&self.journal)?;
        Journal::open(self.journal.clone())
    }

    /// Records that the copy is also that of a later time.
    pub(super) fn confirm(&self, copied: Copied) -> io::Result<()> {
        write_state(&self.directory, copied)
    }

    /// The journal's data must be durable.
    pub(super) fn commit(&self, listing: &Listing, copied: Copied) -> io::Result<()> {
        let path = self.journal.join(LISTING);
        let mut file = AtomicFile::create(&path).at("create", &path)?;
        manifest::write(&mut file, listing).and_then(|()| file.commit()).at("write", &path)?;
        sync_path(&self.directory)?;

        crash_point()?;
        write_state(&self.journal, copied)
    }

    /// Retires a journal that has been applied.
    pub(super) fn finish(&self) -> io::Result<()> {
        for name in [LISTING, STATE] {
            crash_point()?;
            let path = self.journal.join(name);
            unless_missing(fs::rename(&path, self.directory.join(name))).at("rename", &path)?;
            sync_path(&self.directory)?;
        }

        Ok(())
    }

    pub(super) fn discard_unless_committed(&self) -> io::Result<()> {
        crash_point()?;
        if read_state(&self.journal)?.is_none() {
            unless_missing(fs::remove_dir_all(&self.journal)).at("remove", &self.journal)?;
        }

        Ok(())
    }

    /// Leaves no committed journal, and returns the copy if there is a complete one.
    fn recover(&self) -> io::Result<Option<Copied>> {
        // Nothing of a newer layout may be touched.
        let has_been_complete = self.has_been_complete()?;
        let is_committed = read_state(&self.journal)?.is_some();

        match unless_missing(self.data())? {
            None => self.forget_copy()?,
            Some(data) if is_committed => {
                self.apply_again(&data)?;
                self.finish()?;
            }
            Some(_) if has_been_complete => {}
            Some(_) => return Ok(None),
        }

        self.discard_unless_committed()?;
        read_state(&self.directory)
    }

    /// The copy has been moved away, and a new empty directory must not pass for it.
    fn forget_copy(&self) -> io::Result<()> {
        for path in
            [self.journal.join(STATE), self.directory.join(STATE), self.directory.join(LISTING)]
        {
            unless_missing(fs::remove_file(&path)).at("remove", &path)?;
        }

        sync_path(&self.directory)
    }

    fn apply_again(&self, data: &Root) -> io::Result<()> {
        // The listing leaves the journal when the update is durable.
        let path = self.journal.join(LISTING);
        let Some(mut file) = unless_missing(File::open(&path)).at("open", &path)? else {
            return Ok(());
        };

        let wanted = manifest::read(&mut file).at("read", &path)?;
        let present = walk(data, None)?.listing;
        let journal = Journal::open(self.journal.clone())?;
        Update::plan(data, &present, &wanted, &journal).apply()?;

        // This plan knows nothing of what the interrupted job did and left unsynced.
        sync_file_system(&self.directory)
    }
}

fn read_state(directory: &Path) -> io::Result<Option<Copied>> {
    let path = directory.join(STATE);
    let Some(json) = unless_missing(fs::read(&path)).at("read", &path)? else { return Ok(None) };

    if serde_json::from_slice::<Versioned>(&json).at("read", &path)?.version > FORMAT_VERSION {
        return Err(io::Error::other(Error::NewerFormat(path)));
    }
    Ok(Some(serde_json::from_slice::<State>(&json).at("read", &path)?.copied))
}

fn write_state(directory: &Path, copied: Copied) -> io::Result<()> {
    let path = directory.join(STATE);
    let json = serde_json::to_vec(&State { version: FORMAT_VERSION, copied })?;
    files::replace(&path, &json).at("write", &path)
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).at("create", path)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
