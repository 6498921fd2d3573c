//! Persistent storage for the Raft log and the state.
//!
//! *Log* rows are appended to segment files with one fsync per Raft batch (`journal`). *State* rows are
//! written to RocksDB and become durable when all its tables are flushed atomically. The state on disk
//! therefore always corresponds to exactly one log index, which its position row stores, although it may
//! have less history. The log may only be truncated up to that index ([`Disk::flushed_index`]).
//!
//! There are two engines: `rocks` for production, and `memory` for the simulation, which injects data
//! loss, bit flips, full disks and I/O errors. Values reach both only through [`Disk::put`] and
//! [`Disk::decrypt_row`], so encryption at rest is implemented in one place.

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
use super::encryption::keyring::{self, Keyring, RowCipher};
use super::error::{Error, IoContext};
use crate::stdx::format;

const TABLES: [Table; 3] = [Table::State, Table::History, Table::Meta];

/// Where a row is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Location {
    /// The Raft log: entries, hard state and the member's identity.
    Log,
    /// A table of the state machine's data in RocksDB.
    State(Table),
}

impl Location {
    const ALL: [Location; 4] = [
        Location::Log,
        Location::State(Table::State),
        Location::State(Table::History),
        Location::State(Table::Meta),
    ];

    /// Returns the byte that identifies this location in a row's associated data for encryption.
    fn byte(self) -> u8 {
        match self {
            Location::Log => 0,
            Location::State(table) => table as u8,
        }
    }
}

/// One change to the log or the state.
enum Change<'a> {
    Put(&'a [u8], &'a [u8]),
    Delete(&'a [u8]),
    /// Deletes from the first key (inclusive) to the second (exclusive).
    DeleteRange(&'a [u8], &'a [u8]),
}

/// Changes to the log or the state that are written atomically.
#[derive(Default)]
pub(super) struct Batch {
    journal: journal::Changes,
    rocks: rocks::Changes,
    #[cfg(test)]
    memory: memory::Changes,
    /// The cipher that encrypts this batch's values.
    cipher: Option<Arc<RowCipher>>,
}

impl Batch {
    /// Creates a batch for about `bytes` bytes of state rows.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { rocks: rocks::Changes::with_capacity(bytes), ..Self::default() }
    }
}

type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;
/// A row visitor that stops the scan by returning false.
type ScanVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<bool, Error>;

/// A storage backend for rows.
trait Engine: Send + Sync {
    fn add(&self, batch: &mut Batch, location: Location, change: Change);
    /// Writes log changes. With `sync`, they are durable when this returns.
    fn write_log(&self, batch: Batch, sync: bool) -> Result<(), Error>;
    /// Writes state changes. They become durable with a later flush.
    fn write_state(&self, batch: Batch) -> Result<(), Error>;
    /// Records how far the log is synced, so that recovery reports missing records as corruption.
    fn mark_log_synced(&self) -> Result<(), Error>;
    /// Reads one row of the log.
    fn log_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// Reads a metadata row as of the last flush.
    fn flushed_meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// Flushes the state. Without `wait`, returns false if another flush has to finish first.
    fn flush_state(&self, wait: bool) -> Result<bool, Error>;
    /// Visits the rows from `from` on, in key order.
    fn scan(&self, location: Location, from: &[u8], row: ScanVisitor) -> Result<(), Error>;
    /// Rewrites the files, so that no overwritten or deleted data remains in them.
    fn compact(&self, location: Location) -> Result<(), Error>;
    /// Returns the memory used by memtables, caches and indexes.
    fn memory_bytes(&self) -> u64;
    /// Returns the free disk space in bytes.
    fn free_bytes(&self) -> Result<u64, Error>;
}

/// An open data directory.
pub(super) struct Disk {
    engine: Box<dyn Engine>,
    /// `None` disables encryption. The simulation needs that to be deterministic.
    keyring: Option<Keyring>,
    /// Held while writing, to exclude [`reencrypt`]: one lock for the log and one for the state.
    write_locks: [Mutex<()>; 2],
    /// `None` in the simulation.
    dir: Option<PathBuf>,
}

impl Disk {
    /// Opens or creates the log and the state in `dir`.
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        Self::with_encryption(dir, Rocks::open(dir)?)
    }

    /// Opens a corrupt directory to read what is intact. Only reads of the corrupt parts fail.
    pub(super) fn open_corrupt(dir: &Path) -> Result<Self, Error> {
        Self::with_encryption(dir, Rocks::open_corrupt(dir)?)
    }

    /// Deletes the history table and its files, even if they are corrupt. The directory must be closed.
    pub(super) fn drop_history(dir: &Path) -> Result<(), Error> {
        Rocks::open_corrupt(dir)?.drop_table(Table::History)
    }

    fn with_encryption(dir: &Path, engine: Rocks) -> Result<Self, Error> {
        let keyring = match Keyring::read(dir)? {
            Some(keyring) => keyring,
            None => Keyring::create(dir, has_plaintext_rows(dir, &engine)?)?,
        };
        Ok(Self { dir: Some(dir.to_owned()), ..Self::with_engine(Box::new(engine), Some(keyring)) })
    }

    fn with_engine(engine: Box<dyn Engine>, keyring: Option<Keyring>) -> Self {
        Self { engine, keyring, write_locks: Default::default(), dir: None }
    }

    /// Prevents releases that do not support `version` from opening the directory.
    pub(super) fn mark_version(&self, version: u32) -> Result<(), Error> {
        let Some(dir) = &self.dir else { return Ok(()) };
        format::mark(dir, version).io_context("write the format marker in", dir)
    }

    /// Encrypts a value and adds its row to the batch.
    fn put(&self, batch: &mut Batch, location: Location, key: &[u8], value: &[u8]) {
        let Some(keyring) = &self.keyring else {
            return self.engine.add(batch, location, Change::Put(key, value));
        };
        let cipher = batch.cipher.get_or_insert_with(|| keyring.current());
        let stored = cipher.encrypt(location.byte(), key, value);
        self.engine.add(batch, location, Change::Put(key, &stored));
    }

    /// Decrypts a value written by [`Self::put`].
    fn decrypt_row<'a>(
        &self,
        location: Location,
        key: &[u8],
        stored: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, Error> {
        match &self.keyring {
            Some(keyring) => keyring.decrypt(location.byte(), key, stored),
            None => Ok(Cow::Borrowed(stored)),
        }
    }

    fn scan(&self, location: Location, row: RowVisitor) -> Result<(), Error> {
        self.engine.scan(location, &[], &mut |key, stored| {
            row(key, &self.decrypt_row(location, key, stored)?)?;
            Ok(true)
        })
    }

    /// Adds a state row to the batch.
    pub(super) fn add(&self, batch: &mut Batch, row: Row) {
        let (table, change) = match &row {
            Row::Put(table, key, value) => {
                return self.put(batch, Location::State(*table), key, value);
            }
            Row::Delete(table, key) => (*table, Change::Delete(key)),
            Row::DeleteRange(table, from, to) => (*table, Change::DeleteRange(from, to)),
        };
        self.engine.add(batch, Location::State(table), change);
    }

    /// Adds the deletion of all state rows to the batch.
    pub(super) fn add_clear(&self, batch: &mut Batch) {
        for table in TABLES {
            self.add(batch, Row::DeleteRange(table, Vec::new(), [u8::MAX; 4].to_vec()));
        }
    }

    /// Writes state rows. They become durable with the next flush.
    pub(super) fn write_state(&self, batch: Batch) -> Result<(), Error> {
        let _lock = self.write_locks[1].lock();
        self.engine.write_state(batch)
    }

    /// Adds a log row to the batch.
    pub(super) fn add_log(&self, batch: &mut Batch, key: &[u8], value: &[u8]) {
        self.put(batch, Location::Log, key, value);
    }

    /// Adds the deletion of the log rows in `from..to` to the batch.
    pub(super) fn delete_log_range(&self, batch: &mut Batch, from: &[u8], to: &[u8]) {
        self.engine.add(batch, Location::Log, Change::DeleteRange(from, to));
    }

    /// Writes log rows. With `sync`, they are durable when this returns. An error must terminate the
    /// process, because the kernel may drop dirty pages after a failed fsync.
    pub(super) fn write_log(&self, batch: Batch, sync: bool) -> Result<(), Error> {
        let _lock = self.write_locks[0].lock();
        self.engine.write_log(batch, sync)
    }

    /// Records how far the log is synced, so that recovery reports missing records as corruption.
    pub(super) fn mark_log_synced(&self) -> Result<(), Error> {
        let _lock = self.write_locks[0].lock();
        self.engine.mark_log_synced()
    }

    /// Returns the last log index whose effects have been flushed.
    pub(super) fn flushed_index(&self) -> Result<u64, Error> {
        let Some(stored) = self.engine.flushed_meta(POSITION_KEY)? else { return Ok(0) };
        position_index(&self.decrypt_row(Location::State(Table::Meta), POSITION_KEY, &stored)?)
    }

    /// Flushes the state and waits for the flush to finish.
    pub(super) fn flush_state(&self) -> Result<(), Error> {
        self.engine.flush_state(true).map(|_| ())
    }

    /// Starts a flush of the state. Returns false if earlier flushes are still pending.
    pub(super) fn start_state_flush(&self) -> Result<bool, Error> {
        self.engine.flush_state(false)
    }

    /// Feeds all state rows to `loader`, optionally including history.
    pub(super) fn load(&self, history: bool, loader: &mut Loader) -> Result<(), Error> {
        let mut tables = TABLES.into_iter().filter(|table| history || *table != Table::History);
        tables.try_for_each(|table| {
            self.scan(Location::State(table), &mut |key, value| loader.row(table, key, value))
        })
    }

    /// Visits all rows of the log.
    pub(super) fn load_log(
        &self,
        mut row: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.scan(Location::Log, &mut row)
    }

    /// Reads one row of the log.
    pub(super) fn log_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let Some(stored) = self.engine.log_row(key)? else { return Ok(None) };
        Ok(Some(self.decrypt_row(Location::Log, key, &stored)?.into_owned()))
    }

    /// Returns the memory used by memtables, caches and indexes.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.engine.memory_bytes()
    }

    /// Returns the free disk space in bytes.
    pub(super) fn free_bytes(&self) -> Result<u64, Error> {
        self.engine.free_bytes()
    }
}

/// Returns whether a directory without a key file holds unencrypted rows. Fails if it holds encrypted
/// ones: the keys were lost then, and must not be replaced by new ones.
fn has_plaintext_rows(dir: &Path, engine: &dyn Engine) -> Result<bool, Error> {
    let mut has_rows = false;
    for location in Location::ALL {
        engine.scan(location, &[], &mut |_, stored| {
            has_rows = true;
            match keyring::is_encrypted(stored) {
                true => Err(keyring::missing_keys_error(dir)),
                false => Ok(true),
            }
        })?;
    }
    Ok(has_rows)
}
