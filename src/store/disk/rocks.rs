//! The production storage engine: RocksDB for the state and `journal` for the log.
//!
//! RocksDB's write-ahead log is disabled, because replaying the Raft log restores unflushed state.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily, ColumnFamilyDescriptor,
    CompactOptions, DB, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, ErrorKind, FlushOptions,
    IteratorMode, LogLevel, Options, ReadOptions, ReadTier, WriteBatch, WriteOptions,
};

use super::journal::{self, Journal};
use super::{Batch, Change, Engine, RowLocation, ScanVisitor, TABLES};
use crate::stdx::migrations::LocalMigration;
use crate::store::encoding::rows::Table;
use crate::store::error::{Error, IoContext};

/// The memtable size of one column family.
const MEMTABLE_BYTES: usize = 8 * 1024 * 1024;
/// The total memtable size at which all column families are flushed.
const MEMTABLES_BYTES_MAX: usize = 12 * 1024 * 1024;
/// The allocation unit of memtables. It is small so that an idle store uses little memory.
const ARENA_BLOCK_BYTES: usize = 128 * 1024;
/// The block cache only serves startup and compaction, because reads use the in-memory state.
const BLOCK_CACHE_BYTES: usize = 1024 * 1024;
/// The block size of keys and history. They are only scanned, and each block costs a system call.
const SCANNED_BLOCK_BYTES: usize = 32 * 1024;
/// The number of flushed files of keys or history that are compacted together. Each overlaps the whole next
/// level, which is up to 256 MiB and is rewritten. More files do not slow reads, which use memory.
const FILES_PER_COMPACTION: i32 = 10;
const OPEN_FILES_MAX: i32 = 32;
/// The number of threads for flushes and compactions.
const BACKGROUND_JOBS: i32 = 2;
/// Maximum attempts at a manual compaction. A concurrent automatic one can move a file out of its range.
const COMPACTION_ATTEMPTS_MAX: usize = 3;

/// The subdirectory of the log segments.
pub(in crate::store) const JOURNAL_DIR: &str = "journal";
/// The subdirectory of the RocksDB database.
pub(in crate::store) const STATE_DIR: &str = "state";
/// The subdirectory in which older releases stored the log, as a RocksDB database.
pub(in crate::store) const OLD_LOG_DIR: &str = "log";

/// The OS error texts for an unreadable sector and a missing file.
const MISSING_DATA_ERRORS: [&str; 3] =
    ["Input/output error", "I/O error", "No such file or directory"];
/// A substring that occurs in RocksDB's error message if the failed operation was a read.
const READ_MARKER: &str = "read";

/// The log segments and the state database of one directory.
pub(super) struct RocksDbEngine {
    dir: PathBuf,
    /// The Raft log's segment files, or the error from opening them.
    log: Result<Journal, Error>,
    state: DB,
    cache: Cache,
}

#[derive(Default)]
pub(super) struct RocksWriteBatch(WriteBatch);

impl RocksWriteBatch {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self(WriteBatch::with_capacity_bytes(bytes))
    }
}

/// Converts a RocksDB error to a store error that names the failed operation and the path.
fn db_error(operation: &str, path: &Path, error: &rocksdb::Error) -> Error {
    match error.kind() {
        ErrorKind::Corruption => Error::corrupt(operation, path, error),
        _ => Error::disk(operation, path, error),
    }
}

/// Converts a read error. An unreadable sector counts as corruption. So does a missing file, whose name
/// may have been corrupted.
fn read_error(operation: &str, path: &Path, error: &rocksdb::Error) -> Error {
    match is_missing_data(error.as_ref()) {
        true => Error::corrupt(operation, path, error),
        false => db_error(operation, path, error),
    }
}

/// Returns whether a RocksDB error message reports an unreadable sector or a missing file. RocksDB's
/// errors do not expose the OS error code.
fn is_missing_data(text: &str) -> bool {
    text.contains(READ_MARKER) && MISSING_DATA_ERRORS.iter().any(|error| text.contains(error))
}

fn table_name(table: Table) -> &'static str {
    match table {
        Table::State => "state",
        Table::History => "history",
        Table::Meta => "meta",
    }
}

fn db_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_paranoid_checks(true);

    options.set_max_background_jobs(BACKGROUND_JOBS);
    options.set_max_open_files(OPEN_FILES_MAX);
    // Files are read sequentially, so the kernel should read ahead.
    options.set_advise_random_on_open(false);
    options.set_max_file_opening_threads(1);

    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1024 * 1024);
    options.set_skip_stats_update_on_db_open(true);

    options.set_max_manifest_file_size(4 * 1024 * 1024);
    options
}

fn column_family_options(of: Table, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);

    let mut options = Options::default();
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    options.set_max_write_buffer_number(3);
    options.set_target_file_size_base(MEMTABLE_BYTES as u64);

    if of != Table::Meta {
        table.set_block_size(SCANNED_BLOCK_BYTES);
        options.set_level_zero_file_num_compaction_trigger(FILES_PER_COMPACTION);
        options.set_level_zero_slowdown_writes_trigger(4 * FILES_PER_COMPACTION);
        options.set_level_zero_stop_writes_trigger(6 * FILES_PER_COMPACTION);
    }

    options.set_block_based_table_factory(&table);
    options
}

fn open(
    dir: &Path,
    options: &Options,
    mut families: Vec<ColumnFamilyDescriptor>,
) -> Result<DB, Error> {
    if families.iter().all(|family| family.name() != DEFAULT_COLUMN_FAMILY_NAME) {
        families.push(ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, Options::default()));
    }

    DB::open_cf_descriptors(options, dir, families).map_err(|error| {
        let text = error.to_string();
        let locked = text.contains("lock hold by") || text.contains("While lock file");
        if locked { Error::Locked(dir.to_owned()) } else { read_error("open", dir, &error) }
    })
}

/// Returns the options for a full scan, which bypasses the block cache.
fn scan_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}

fn open_log(dir: &Path) -> Result<Journal, Error> {
    let log = Journal::open(&dir.join(JOURNAL_DIR))?;
    if LocalMigration::RaftLog.is_enabled() {
        migrate_legacy_log(&dir.join(OLD_LOG_DIR), &log)?;
    }
    Ok(log)
}

/// Migrates a legacy RocksDB log into the journal in one write, then deletes it.
fn migrate_legacy_log(old: &Path, log: &Journal) -> Result<(), Error> {
    // Without RocksDB's CURRENT file, the directory is only the remainder of an interrupted deletion.
    let current = old.join("CURRENT");
    if current.exists() {
        let database = open(old, &db_options(), Vec::new())?;
        let mut changes = journal::ChangeBatch::default();
        for row in database.iterator(IteratorMode::Start) {
            let (key, value) = row.map_err(|error| read_error("read", old, &error))?;
            changes.add(&Change::Put(&key, &value));
        }
        log.write(changes, true)?;

        drop(database);
        // The deletion of the legacy log must be durable before newer entries are written to the journal.
        fs::remove_file(&current).io_context("remove", &current)?;
        fs::File::open(old).and_then(|old| old.sync_all()).io_context("sync", old)?;
    }

    if old.exists() { fs::remove_dir_all(old).io_context("remove", old) } else { Ok(()) }
}

impl RocksDbEngine {
    /// Opens or creates the store in `dir`. RocksDB is opened first, because its lock excludes other
    /// processes.
    pub(super) fn open(dir: &Path) -> Result<Self, Error> {
        let rocks = Self::open_intact_or_corrupt(dir, true)?;
        rocks.log()?;
        Ok(rocks)
    }

    /// Opens a corrupt store. Reads of corrupt files fail, and automatic compaction is disabled.
    pub(super) fn open_corrupt(dir: &Path) -> Result<Self, Error> {
        Self::open_intact_or_corrupt(dir, false)
    }

    fn open_intact_or_corrupt(dir: &Path, intact: bool) -> Result<Self, Error> {
        let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
        let mut state = db_options();
        state.set_atomic_flush(true);
        state.set_db_write_buffer_size(MEMTABLES_BYTES_MAX);
        state.set_paranoid_checks(intact);

        let families = TABLES.map(|table| {
            let mut options = column_family_options(table, &cache);
            options.set_disable_auto_compactions(!intact);
            ColumnFamilyDescriptor::new(table_name(table), options)
        });

        let state = open(&dir.join(STATE_DIR), &state, families.into())?;
        Ok(Self { dir: dir.to_owned(), log: open_log(dir), state, cache })
    }

    /// Drops a column family and its files, even if they are corrupt. The next open recreates it.
    pub(super) fn drop_table(mut self, table: Table) -> Result<(), Error> {
        let result = self.state.drop_cf(table_name(table));
        result.map_err(|error| db_error("drop a column family of", self.state.path(), &error))
    }

    fn log(&self) -> Result<&Journal, Error> {
        self.log.as_ref().map_err(Clone::clone)
    }

    /// Compacts a table and verifies that none of its files is left. The RocksDB C API discards the
    /// result of a manual compaction, so a full disk or a corrupt file shows only in this way.
    fn rewrite_table_files(&self, table: Table) -> Result<(), Error> {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);

        let mut old_files = self.table_files(table)?;
        for _ in 0..COMPACTION_ATTEMPTS_MAX {
            self.state.compact_range_cf_opt(
                self.column_family(table),
                None::<&[u8]>,
                None::<&[u8]>,
                &options,
            );

            let live_files = self.table_files(table)?;
            old_files.retain(|name| live_files.contains(name));
            if old_files.is_empty() {
                return Ok(());
            }
        }

        Err(Error::Disk(format!(
            "failed to compact {}: old files remain; the file LOG there has the cause",
            self.state.path().display()
        )))
    }

    /// Returns the names of the files that hold a table.
    fn table_files(&self, table: Table) -> Result<BTreeSet<String>, Error> {
        let files = self.state.live_files();
        let files =
            files.map_err(|error| db_error("list the files of", self.state.path(), &error))?;
        let files = files.into_iter().filter(|file| file.column_family_name == table_name(table));
        Ok(files.map(|file| file.name).collect())
    }

    fn column_family(&self, table: Table) -> &ColumnFamily {
        // `open` creates all column families, so a missing one is a bug and not a disk failure.
        self.state.cf_handle(table_name(table)).expect("column family")
    }
}

impl Engine for RocksDbEngine {
    fn add(&self, batch: &mut Batch, location: RowLocation, change: Change) {
        let RowLocation::State(table) = location else { return batch.journal.add(&change) };

        let rows = &mut batch.rocks.0;
        let family = self.column_family(table);
        match change {
            Change::Put(key, value) => rows.put_cf(family, key, value),
            Change::Delete(key) => rows.delete_cf(family, key),
            Change::DeleteRange(from, to) => rows.delete_range_cf(family, from, to),
        }
    }

    fn write_log(&self, batch: Batch, sync: bool) -> Result<(), Error> {
        self.log()?.write(batch.journal, sync)
    }

    fn write_state(&self, batch: Batch) -> Result<(), Error> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let result = self.state.write_opt(batch.rocks.0, &options);
        result.map_err(|error| db_error("write to", self.state.path(), &error))
    }

    fn mark_log_synced(&self) -> Result<(), Error> {
        self.log()?.mark_synced()
    }

    fn log_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.log()?.get_row(key)
    }

    fn flushed_meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let result = self.state.get_cf_opt(self.column_family(Table::Meta), key, &options);
        result.map_err(|error| read_error("read", self.state.path(), &error))
    }

    fn flush_state(&self, wait: bool) -> Result<bool, Error> {
        let mut options = FlushOptions::default();
        options.set_wait(wait);

        let [state, history, meta] = TABLES.map(|table| self.column_family(table));
        match self.state.flush_cfs_opt(&[&state, &history, &meta], &options) {
            Ok(()) => Ok(true),
            // RocksDB cannot start this flush until earlier flushes have finished.
            Err(error) if !wait && error.kind() == ErrorKind::TryAgain => Ok(false),
            Err(error) => Err(db_error("flush", self.state.path(), &error)),
        }
    }

    fn scan(&self, location: RowLocation, from: &[u8], row: ScanVisitor) -> Result<(), Error> {
        let RowLocation::State(table) = location else { return self.log()?.scan(from, row) };

        let mut rows = self.state.raw_iterator_cf_opt(self.column_family(table), scan_options());
        rows.seek(from);
        while let Some((key, value)) = rows.item() {
            if !row(key, value)? {
                return Ok(());
            }
            rows.next();
        }

        rows.status().map_err(|error| read_error("read", self.state.path(), &error))
    }

    fn compact(&self, location: RowLocation) -> Result<(), Error> {
        let RowLocation::State(table) = location else { return self.log()?.rewrite_live_rows() };
        self.flush_state(true)?;
        self.rewrite_table_files(table)
    }

    fn memory_bytes(&self) -> u64 {
        const MEMTABLES: &str = "rocksdb.cur-size-all-mem-tables";
        let state = TABLES
            .map(|table| self.state.property_int_value_cf(self.column_family(table), MEMTABLES));
        let state = state.into_iter().filter_map(|size| size.ok().flatten()).sum::<u64>();

        let log = self.log.as_ref().map_or(0, Journal::memory_bytes);
        state + self.cache.get_usage() as u64 + log
    }

    fn free_bytes(&self) -> Result<u64, Error> {
        let found =
            rustix::fs::statvfs(&self.dir).io_context("query the free space of", &self.dir)?;
        Ok(super::inodes::usable_bytes(&found))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_compaction_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(dir.path()).unwrap();
        let (location, mut batch) = (RowLocation::State(Table::State), Batch::default());
        for key in 0..1000_u32 {
            engine.add(&mut batch, location, Change::Put(&key.to_be_bytes(), &[7; 100]));
        }
        engine.write_state(batch).unwrap();
        engine.compact(location).unwrap();
        let name = engine.table_files(Table::State).unwrap().pop_first().unwrap();
        let path = dir.path().join(STATE_DIR).join(name.trim_start_matches('/'));
        let file = fs::File::options().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, b"corrupt", 50_000).unwrap();
        let error = engine.compact(location).unwrap_err().to_string();
        assert!(error.contains("failed to compact"), "{error}");
    }

    #[test]
    fn only_read_errors_count_as_corruption() {
        for text in [
            "IO error: While pread offset 0 len 53: /d/state/000012.sst: Input/output error",
            "IO error: No such file or directory: While opening a file for sequentially reading: \
             /d/state/MANIFEST-000004: No such file or directory",
        ] {
            assert!(is_missing_data(text), "{text}");
        }
        for text in [
            "IO error: While fdatasync: /d/state/000012.sst: Input/output error",
            "IO error: No space left on device: While appending to file: /d/state/000012.sst: \
             No space left on device",
        ] {
            assert!(!is_missing_data(text), "{text}");
        }
    }
}
