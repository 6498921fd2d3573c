//! Rows in, rows out, one sync per Raft batch; what a row's value passes on its way to the disk.
//!
//! Two parts. The *log*'s rows are appended to files of our own with a sync (`journal`). The *state*'s
//! rows go to a database and reach the disk when memory is flushed, all tables together, so the state
//! on disk is always the state after *one* log entry, named by its position row, if perhaps with less
//! history than there was then; the log may be cut below that entry and nowhere else
//! ([`Disk::flushed_index`]).
//!
//! Why a face over two engines: `rocks` is the real one, `memory` its twin for the simulation, which
//! forgets what was not synced, tears, flips, fills up and fails as a seed says. Both get and give
//! only what [`Disk::put`] and [`Disk::open_row`] have passed, so how a value looks on the disk is
//! decided in one place: encrypted by the keys of `vault`, which `renewal` replaces.

pub(super) mod deferred_writes;
mod journal;
#[cfg(test)]
pub(super) mod memory;
mod reencrypt;
mod rocks;
pub(super) mod space;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use rocks::Rocks;
pub(super) use rocks::{JOURNAL_DIR, OLD_LOG_DIR, STATE_DIR};

use super::encoding::rows::{Loader, POSITION_KEY, Row, Table, position_index};
use super::encryption::keyring::{self, Session, Vault};
use super::error::Error;
use crate::stdx::format;

const TABLES: [Table; 3] = [Table::State, Table::History, Table::Meta];

/// Where a row lives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// The log: entries, hard state, whose directory it is.
    Log,
    /// A table of the state.
    State(Table),
}

impl Place {
    const ALL: [Place; 4] = [
        Place::Log,
        Place::State(Table::State),
        Place::State(Table::History),
        Place::State(Table::Meta),
    ];

    /// Part of what an encrypted value is bound to.
    fn byte(self) -> u8 {
        match self {
            Place::Log => 0,
            Place::State(table) => table as u8,
        }
    }
}

/// One change of log or state.
enum Change<'a> {
    Put(&'a [u8], &'a [u8]),
    Delete(&'a [u8]),
    /// From the first key up to, not including, the second.
    DeleteRange(&'a [u8], &'a [u8]),
}

/// Changes of log or state that reach the disk together.
#[derive(Default)]
pub(super) struct Batch {
    journal: journal::Changes,
    rocks: rocks::Changes,
    #[cfg(test)]
    memory: memory::Changes,
    /// What its values are encrypted with.
    session: Option<Arc<Session>>,
}

impl Batch {
    /// For rows of the state that take about so many bytes.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { rocks: rocks::Changes::with_capacity(bytes), ..Self::default() }
    }
}

type TakeRow<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;
/// The same for who may have enough: false ends the reading.
type TakeSome<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<bool, Error>;

/// What keeps the rows.
trait Engine: Send + Sync {
    fn add(&self, batch: &mut Batch, place: Place, change: Change);
    /// Writes changes of the log; with `sync` they are on disk when this returns.
    fn write_log(&self, batch: Batch, sync: bool) -> Result<(), Error>;
    /// Writes changes of the state; they reach the disk with a later flush.
    fn write_state(&self, batch: Batch) -> Result<(), Error>;
    /// Lets the next start know that all of the log that was synced must be there.
    fn vouch_for_log(&self) -> Result<(), Error>;
    /// A row of the log.
    fn log_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// A row of the state's bookkeeping as it was flushed last.
    fn flushed_meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// Flushes the state; false where that has to wait for another flush and `wait` is not set.
    fn flush_state(&self, wait: bool) -> Result<bool, Error>;
    /// Rows of a place from a key on, in the order of keys.
    fn scan(&self, place: Place, from: &[u8], row: TakeSome) -> Result<(), Error>;
    /// Writes the files anew: nothing stays in them that was replaced or removed.
    fn compact(&self, place: Place) -> Result<(), Error>;
    /// Memory for unflushed rows and blocks.
    fn memory_bytes(&self) -> u64;
    /// Bytes that can still be written.
    fn free_bytes(&self) -> Result<u64, Error>;
}

/// An open directory.
pub(super) struct Disk {
    engine: Box<dyn Engine>,
    /// `None`: values lie there as they are (the simulation's, which must replay).
    vault: Option<Vault>,
    /// Held while rows are written, for [`renewal`]: one for the log, one for the state.
    writing: [Mutex<()>; 2],
    /// `None` in the simulation.
    dir: Option<PathBuf>,
}

impl Disk {
    /// Opens or makes log and state in `dir`.
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        Self::over(dir, Rocks::open(dir)?)
    }

    /// The same where files are damaged: whoever needs them is told. For reading what is sound.
    pub(super) fn open_damaged(dir: &Path) -> Result<Self, Error> {
        Self::over(dir, Rocks::open_damaged(dir)?)
    }

    /// Removes history with its files, whatever they are like. Nobody may have the directory open.
    pub(super) fn drop_history(dir: &Path) -> Result<(), Error> {
        Rocks::open_damaged(dir)?.drop_table(Table::History)
    }

    fn over(dir: &Path, engine: Rocks) -> Result<Self, Error> {
        let vault = match Vault::read(dir)? {
            Some(vault) => vault,
            None => Vault::make(dir, has_clear_rows(dir, &engine)?)?,
        };
        Ok(Self { dir: Some(dir.to_owned()), ..Self::on(Box::new(engine), Some(vault)) })
    }

    fn on(engine: Box<dyn Engine>, vault: Option<Vault>) -> Self {
        Self { engine, vault, writing: Default::default(), dir: None }
    }

    /// Keeps releases that do not support `version` from opening the directory.
    pub(super) fn mark_version(&self, version: u32) -> Result<(), Error> {
        let Some(dir) = &self.dir else { return Ok(()) };
        format::mark(dir, version)
            .map_err(|error| Error::Disk(format!("{}: {error}", dir.display())))
    }

    /// Adds a row. Here, and in [`Self::open_row`], a value is changed for its stay on the disk.
    fn put(&self, batch: &mut Batch, place: Place, key: &[u8], value: &[u8]) {
        let Some(vault) = &self.vault else {
            return self.engine.add(batch, place, Change::Put(key, value));
        };
        let session = batch.session.get_or_insert_with(|| vault.current());
        let stored = session.seal(place.byte(), key, value);
        self.engine.add(batch, place, Change::Put(key, &stored));
    }

    /// The value that [`Self::put`] was given.
    fn open_row<'a>(
        &self,
        place: Place,
        key: &[u8],
        stored: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, Error> {
        match &self.vault {
            Some(vault) => vault.open(place.byte(), key, stored),
            None => Ok(Cow::Borrowed(stored)),
        }
    }

    fn scan(&self, place: Place, row: TakeRow) -> Result<(), Error> {
        self.engine.scan(place, &[], &mut |key, stored| {
            row(key, &self.open_row(place, key, stored)?)?;
            Ok(true)
        })
    }

    /// Adds a row of the state to a batch.
    pub(super) fn add(&self, batch: &mut Batch, row: Row) {
        let (table, change) = match &row {
            Row::Put(table, key, value) => {
                return self.put(batch, Place::State(*table), key, value);
            }
            Row::Delete(table, key) => (*table, Change::Delete(key)),
            Row::DeleteRange(table, from, to) => (*table, Change::DeleteRange(from, to)),
        };
        self.engine.add(batch, Place::State(table), change);
    }

    /// Adds the removal of every row of the state.
    pub(super) fn add_clear(&self, batch: &mut Batch) {
        for table in TABLES {
            self.add(batch, Row::DeleteRange(table, Vec::new(), [u8::MAX; 4].to_vec()));
        }
    }

    /// Writes rows of the state; they reach the disk with the next flush.
    pub(super) fn write_state(&self, batch: Batch) -> Result<(), Error> {
        let _writing = self.writing[1].lock();
        self.engine.write_state(batch)
    }

    /// Adds a row of the log.
    pub(super) fn add_log(&self, batch: &mut Batch, key: &[u8], value: &[u8]) {
        self.put(batch, Place::Log, key, value);
    }

    /// Adds the removal of log rows from one key to before another.
    pub(super) fn cut_log(&self, batch: &mut Batch, from: &[u8], to: &[u8]) {
        self.engine.add(batch, Place::Log, Change::DeleteRange(from, to));
    }

    /// Writes rows of the log; with `sync` they are on disk when this returns. An error here must
    /// end the process: after a failed sync the kernel may have dropped the pages.
    pub(super) fn write_log(&self, batch: Batch, sync: bool) -> Result<(), Error> {
        let _writing = self.writing[0].lock();
        self.engine.write_log(batch, sync)
    }

    /// Lets the next start know that all of the log that was synced must be there.
    pub(super) fn vouch_for_log(&self) -> Result<(), Error> {
        let _writing = self.writing[0].lock();
        self.engine.vouch_for_log()
    }

    /// The last log entry whose effects have been flushed with the state.
    pub(super) fn flushed_index(&self) -> Result<u64, Error> {
        let Some(stored) = self.engine.flushed_meta(POSITION_KEY)? else { return Ok(0) };
        position_index(&self.open_row(Place::State(Table::Meta), POSITION_KEY, &stored)?)
    }

    /// Flushes the state and waits for it.
    pub(super) fn flush_state(&self) -> Result<(), Error> {
        self.engine.flush_state(true).map(|_| ())
    }

    /// Starts a flush of the state; false where the disk is behind with flushes as it is.
    pub(super) fn start_state_flush(&self) -> Result<bool, Error> {
        self.engine.flush_state(false)
    }

    /// Reads every row of the state, with those of history or without.
    pub(super) fn load(&self, history: bool, loader: &mut Loader) -> Result<(), Error> {
        let mut tables = TABLES.into_iter().filter(|table| history || *table != Table::History);
        tables.try_for_each(|table| {
            self.scan(Place::State(table), &mut |key, value| loader.row(table, key, value))
        })
    }

    /// Reads every row of the log.
    pub(super) fn load_log(
        &self,
        mut row: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.scan(Place::Log, &mut row)
    }

    /// One row of the log.
    pub(super) fn log_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let Some(stored) = self.engine.log_row(key)? else { return Ok(None) };
        Ok(Some(self.open_row(Place::Log, key, &stored)?.into_owned()))
    }

    /// Memory that the disk's engine holds for unflushed rows and blocks.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.engine.memory_bytes()
    }

    /// Bytes that can still be written.
    pub(super) fn free_bytes(&self) -> Result<u64, Error> {
        self.engine.free_bytes()
    }
}

/// Whether a directory without keys is one from before encryption; an empty one is not. Keys that
/// were lost are no reason to begin anew.
fn has_clear_rows(dir: &Path, engine: &dyn Engine) -> Result<bool, Error> {
    let mut clear = false;
    for place in Place::ALL {
        engine.scan(place, &[], &mut |_, stored| {
            clear = true;
            match keyring::is_sealed(stored) {
                true => Err(keyring::missing(dir)),
                false => Ok(true),
            }
        })?;
    }
    Ok(clear)
}
