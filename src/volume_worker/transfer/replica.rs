//! The directory of a replica, the order in which it changes, and the job `Settle`.
//!
//! | Name | Contents |
//! |---|---|
//! | `data/` | The copy. |
//! | `copy.json` | The layout's version, and the copy's time and lineage. Absent until it is complete. |
//! | `listing` | The sender's listing of the copy. Without it, all files are compared. |
//! | `journal/` | The next update's data, then its `listing`, and last its `copy.json`, which commits it. |
//!
//! `data/` changes only while there is a committed journal. An uncommitted one is discarded, except that
//! the next attempt at a first copy goes on with it: that compares every file, so nothing stale is used.
//!
//! Several replicas commit in one step. Each journal gets its state as `prepared.json`, and a hard link
//! `decision` to one empty file. Giving that file a length commits them all. Each replica then renames its
//! state to `copy.json`, for which it needs no other, so they agree even after some have been removed.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::apply::Update;
use super::durability::{crash_point, sync_file_system, sync_path};
use super::journal::Journal;
use super::manifest;
use crate::stdx::os::files::{self, AtomicFile};
use crate::volume_worker::job::{Copied, Destination, ReplicaState};
use crate::volume_worker::lineage::Lineage;
use crate::volume_worker::tree::{At, Listing, Root, walk};

const FORMAT_VERSION: u32 = 1;

const DATA: &str = "data";
const STATE: &str = "copy.json";
const LISTING: &str = "listing";
const JOURNAL: &str = "journal";
const PREPARED: &str = "prepared.json";
const DECISION: &str = "decision";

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
    /// The data's lineage. Release 0.2.0 stored none.
    #[serde(skip_serializing_if = "Option::is_none")]
    lineage: Option<Lineage>,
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

/// Returns what [`settle`] would yield, without a lock or a write.
pub(crate) fn peek(directory: &Path) -> io::Result<Option<ReplicaState>> {
    let data = directory.join(DATA);
    if !data.try_exists().at("inspect", &data)? {
        return Ok(None);
    }

    // The state is sought in the order of its renames, so a running job cannot hide it.
    let state = match committed_state(&directory.join(JOURNAL))? {
        None => read_state(&directory.join(STATE))?,
        state => state,
    };
    Ok(state.map(|state| ReplicaState { time: state.copied.time, lineage: state.lineage }))
}

/// Commits all journals or none. Their contents must be durable.
pub(super) fn commit(replicas: &[Replica], copied: Copied) -> io::Result<()> {
    replicas.iter().try_for_each(|replica| sync_path(&replica.directory))?;

    crash_point()?;
    let shared = match replicas {
        [] => return Ok(()),
        [only] => return only.write_state(&only.journal.join(STATE), copied),
        [first, ..] => first.journal.join(DECISION),
    };

    let decision = File::create_new(&shared).at("create", &shared)?;
    for replica in replicas {
        let link = replica.journal.join(DECISION);
        if link != shared {
            fs::hard_link(&shared, &link).at("create", &link)?;
        }

        // This also syncs the link's directory.
        replica.write_state(&replica.journal.join(PREPARED), copied)?;
        crash_point()?;
    }

    decision.set_len(1).at("write", &shared)?;
    replicas.iter().try_for_each(Replica::follow_decision)
}

/// Records that the copies are also those of a later time.
pub(super) fn confirm(replicas: &[Replica], copied: Copied) -> io::Result<()> {
    if let [only] = replicas {
        return only.write_state(&only.directory.join(STATE), copied);
    }

    // A journal without a listing changes no data.
    commit(replicas, copied)?;
    replicas.iter().try_for_each(Replica::finish)
}

pub(super) struct Replica {
    directory: PathBuf,
    journal: PathBuf,
    /// The lineage that the next commit stores.
    lineage: Option<Lineage>,
    /// The lock on the replica. A worker that was killed may still be in its last system call.
    _lock: File,
}

impl Replica {
    /// Opens or creates a replica, and settles it.
    pub(super) fn create(destination: &Destination) -> io::Result<Self> {
        let directory = &destination.directory;
        create_directory(directory)?;
        let replica = Self { lineage: destination.lineage.clone(), ..Self::lock(directory)? };

        replica.recover()?;
        create_directory(&directory.join(DATA))?;
        Ok(replica)
    }

    fn lock(directory: &Path) -> io::Result<Self> {
        let lock = File::open(directory).at("open", directory)?;
        lock.lock().at("lock", directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            journal: directory.join(JOURNAL),
            lineage: None,
            _lock: lock,
        })
    }

    pub(super) fn data(&self) -> io::Result<Root> {
        Root::open(&self.directory.join(DATA))
    }

    pub(super) fn has_been_complete(&self) -> io::Result<bool> {
        Ok(read_state(&self.directory.join(STATE))?.is_some())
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

        // An interrupted first copy may share its decision with replicas that have no part in this one.
        let decision = self.journal.join(DECISION);
        unless_missing(fs::remove_file(&decision)).at("remove", &decision)?;
        Journal::open(self.journal.clone())
    }

    /// Adds to the journal what the copy is to become.
    pub(super) fn store_listing(&self, listing: &Listing) -> io::Result<()> {
        let path = self.journal.join(LISTING);
        let mut file = AtomicFile::create(&path).at("create", &path)?;
        manifest::write(&mut file, listing).and_then(|()| file.commit()).at("write", &path)
    }

    fn write_state(&self, path: &Path, copied: Copied) -> io::Result<()> {
        let state = State { version: FORMAT_VERSION, copied, lineage: self.lineage.clone() };
        files::replace(path, &serde_json::to_vec(&state)?).at("write", path)
    }

    /// Turns a commit of several replicas into one of this replica alone.
    fn follow_decision(&self) -> io::Result<()> {
        let state = self.journal.join(STATE);
        if !is_decided(&self.journal)? || read_state(&state)?.is_some() {
            return Ok(());
        }

        // Once one replica has acted on the decision, no power cut may take it from the others.
        crash_point()?;
        sync_path(&self.journal.join(DECISION))?;

        let prepared = self.journal.join(PREPARED);
        unless_missing(fs::rename(&prepared, state)).at("rename", &prepared)?;
        sync_path(&self.journal)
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
        if committed_state(&self.journal)?.is_none() {
            unless_missing(fs::remove_dir_all(&self.journal)).at("remove", &self.journal)?;
        }

        Ok(())
    }

    /// Leaves no committed journal, by applying it. Returns the replica's state if the replica is complete.
    fn recover(&self) -> io::Result<Option<Copied>> {
        // Nothing of a newer layout may be touched.
        let has_been_complete = self.has_been_complete()?;
        let is_committed = committed_state(&self.journal)?.is_some();
        self.follow_decision()?;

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
        Ok(read_state(&self.directory.join(STATE))?.map(|state| state.copied))
    }

    /// Removes the state of a copy that has been moved away, so that a new empty directory is not mistaken
    /// for it.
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

fn is_decided(journal: &Path) -> io::Result<bool> {
    let path = journal.join(DECISION);
    Ok(unless_missing(path.metadata()).at("inspect", &path)?.is_some_and(|it| it.len() > 0))
}

fn committed_state(journal: &Path) -> io::Result<Option<State>> {
    let decided = if is_decided(journal)? { read_state(&journal.join(PREPARED))? } else { None };
    Ok(read_state(&journal.join(STATE))?.or(decided))
}

fn read_state(path: &Path) -> io::Result<Option<State>> {
    let Some(json) = unless_missing(fs::read(path)).at("read", path)? else { return Ok(None) };

    if serde_json::from_slice::<Versioned>(&json).at("read", path)?.version > FORMAT_VERSION {
        return Err(io::Error::other(Error::NewerFormat(path.to_owned())));
    }
    serde_json::from_slice(&json).map(Some).at("read", path)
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
