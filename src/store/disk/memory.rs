//! An in-memory disk for the simulation, which chooses what survives a crash.
//!
//! It gives the same guarantees as the real disk and no more. Log writes are readable immediately. After
//! a power loss, some prefix of the unsynced writes survives, each one atomically (real recovery discards
//! torn writes too). The state survives as of its last flush. Persistent maps make each version that
//! might survive cheap to retain.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::Mutex;

use super::{Batch, Change, Disk, Engine, RowLocation, ScanVisitor};
use crate::store::encoding::rows::Table;
use crate::store::error::Error;

type Rows = OrdMap<Bytes, Bytes>;
type State = [Rows; 3];

/// Row changes that the simulated disk writes atomically.
#[derive(Default)]
pub(super) struct ChangeBatch(Vec<OwnedChange>);

enum OwnedChange {
    Put(RowLocation, Bytes, Bytes),
    Delete(RowLocation, Bytes),
    DeleteRange(RowLocation, Bytes, Bytes),
}

/// How an fsync of the log fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) enum FsyncFault {
    /// The fsync fails, and the written data may be lost.
    Lost,
    /// The fsync fails although the written data is durable.
    Persisted,
}

/// A simulated disk. It outlives the member's process.
#[derive(Default)]
pub(in crate::store) struct SimDisk(Mutex<DiskContents>);

#[derive(Default)]
struct DiskContents {
    log: Rows,
    /// The versions of the log that may survive a power loss: after the last sync and each later write.
    crash_versions: Vec<Rows>,
    state: State,
    flushed: State,
    flushing: Option<State>,
    free: u64,
    /// The injected fsync fault: how many more fsyncs succeed, and how the one after them fails.
    fault: Option<(u32, FsyncFault)>,
    /// A write has failed, so the process must not write again.
    failed: bool,
    /// Counts the processes that have opened the disk.
    run: u64,
}

/// One process's handle to a simulated disk.
struct SimDiskHandle {
    sim_disk: Arc<SimDisk>,
    run: u64,
}

impl SimDisk {
    /// Creates an empty disk with `free` bytes of free space.
    pub(in crate::store) fn new(free: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(DiskContents {
            free,
            crash_versions: vec![Rows::new()],
            ..DiskContents::default()
        })))
    }

    /// Opens the disk for a starting process.
    pub(in crate::store) fn open(self: &Arc<Self>) -> Disk {
        let run = self.0.lock().run;
        Disk::with_engine(Box::new(SimDiskHandle { sim_disk: self.clone(), run }), None)
    }

    /// Simulates a process crash. Unsynced log writes survive; unflushed state rows are lost.
    pub(in crate::store) fn simulate_process_crash(&self) {
        let mut contents = self.0.lock();
        contents.run += 1;
        contents.fault = None;
        contents.failed = false;
        contents.flushing = None;
        contents.state = contents.flushed.clone();
    }

    /// Simulates a power loss. `choose` picks which of the possible versions of the log survives.
    pub(in crate::store) fn simulate_power_loss(&self, choose: impl FnOnce(usize) -> usize) {
        self.simulate_process_crash();
        let mut contents = self.0.lock();
        let survivor = choose(contents.crash_versions.len());
        contents.log = contents.crash_versions[survivor].clone();
        contents.crash_versions = vec![contents.log.clone()];
    }

    /// Starts a simulated flush of the state database, as a full RocksDB memtable would. Returns false if
    /// a flush is already running.
    pub(in crate::store) fn begin_flush(&self) -> bool {
        let mut contents = self.0.lock();
        let free = contents.flushing.is_none();
        if free {
            contents.flushing = Some(contents.state.clone());
        }
        free
    }

    pub(in crate::store) fn is_flushing(&self) -> bool {
        self.0.lock().flushing.is_some()
    }

    /// Completes the running flush of the simulated state database.
    pub(in crate::store) fn end_flush(&self) {
        let mut contents = self.0.lock();
        if let Some(state) = contents.flushing.take() {
            contents.flushed = state;
        }
    }

    /// Makes an fsync of the Raft log fail once `after` more fsyncs have succeeded.
    pub(in crate::store) fn inject_sync_failure(&self, after: u32, fault: FsyncFault) {
        self.0.lock().fault = Some((after, fault));
    }

    /// Clears all injected faults and sets the free space.
    pub(in crate::store) fn clear_faults(&self, free: u64) {
        let mut contents = self.0.lock();
        contents.fault = None;
        contents.free = free;
    }

    /// Sets the free space. At 0, log writes fail.
    pub(in crate::store) fn set_free_space(&self, bytes: u64) {
        self.0.lock().free = bytes;
    }

    /// Flips one bit of a stored value while the member is down. `choose` picks the row and the bit.
    /// Returns false if there are no rows.
    pub(in crate::store) fn flip_bit(
        &self,
        location: RowLocation,
        mut choose: impl FnMut(usize) -> usize,
    ) -> bool {
        let mut contents = self.0.lock();
        let DiskContents { log, state, flushed, crash_versions, .. } = &mut *contents;
        let rows = match location {
            RowLocation::Log => &mut *log,
            RowLocation::State(table) => &mut flushed[table_index(table)],
        };
        if rows.is_empty() {
            return false;
        }

        let nth = choose(rows.len());
        let Some((key, mut value)) = rows.iter().nth(nth).map(|(k, v)| (k.clone(), v.to_vec()))
        else {
            return false;
        };

        let bit = choose(value.len() * 8);
        value[bit / 8] ^= 1 << (bit % 8);
        rows.insert(key, value.into());

        match location {
            RowLocation::Log => *crash_versions = vec![log.clone()],
            RowLocation::State(_) => *state = flushed.clone(),
        }
        true
    }
}

fn table_index(table: Table) -> usize {
    table as usize - 1
}

impl DiskContents {
    /// Returns the fault to inject into the current fsync, if any.
    fn next_fault(&mut self) -> Option<FsyncFault> {
        match &mut self.fault {
            Some((after @ 1.., _)) => {
                *after -= 1;
                None
            }
            _ => self.fault.take().map(|(_, fault)| fault),
        }
    }

    fn rows_at_location(&mut self, location: RowLocation) -> &mut Rows {
        match location {
            RowLocation::Log => &mut self.log,
            RowLocation::State(table) => &mut self.state[table_index(table)],
        }
    }

    fn apply(&mut self, changes: ChangeBatch) {
        for change in changes.0 {
            match change {
                OwnedChange::Put(location, key, value) => {
                    self.rows_at_location(location).insert(key, value);
                }
                OwnedChange::Delete(location, key) => {
                    self.rows_at_location(location).remove(&key);
                }
                OwnedChange::DeleteRange(location, from, to) if from < to => {
                    let rows = self.rows_at_location(location);
                    let deleted: Vec<_> =
                        rows.range(from..to).map(|(key, _)| key.clone()).collect();
                    deleted.iter().for_each(|key| {
                        rows.remove(key);
                    });
                }
                OwnedChange::DeleteRange(..) => {}
            }
        }
    }
}

impl SimDiskHandle {
    /// Locks the simulated disk's contents. Fails if the process that opened this handle was killed.
    fn lock_contents(&self) -> Result<parking_lot::MutexGuard<'_, DiskContents>, Error> {
        let contents = self.sim_disk.0.lock();
        match contents.run == self.run {
            true => Ok(contents),
            false => Err(Error::Disk("this process was killed".to_owned())),
        }
    }
}

impl Engine for SimDiskHandle {
    fn add(&self, batch: &mut Batch, location: RowLocation, change: Change) {
        let copy = Bytes::copy_from_slice;
        batch.memory.0.push(match change {
            Change::Put(key, value) => OwnedChange::Put(location, copy(key), copy(value)),
            Change::Delete(key) => OwnedChange::Delete(location, copy(key)),
            Change::DeleteRange(from, to) => {
                OwnedChange::DeleteRange(location, copy(from), copy(to))
            }
        });
    }

    fn write_log(&self, batch: Batch, sync: bool) -> Result<(), Error> {
        let mut contents = self.lock_contents()?;
        assert!(!contents.failed, "the log is written after a write that failed");
        if contents.free == 0 {
            contents.failed = true;
            return Err(Error::Disk("no space left on device".to_owned()));
        }

        contents.apply(batch.memory);
        let log = contents.log.clone();
        let fault = if sync { contents.next_fault() } else { None };

        if sync && fault != Some(FsyncFault::Lost) {
            contents.crash_versions.clear();
        }
        contents.crash_versions.push(log);

        contents.failed = fault.is_some();
        match fault {
            None => Ok(()),
            Some(fault) => Err(Error::Disk(format!("input/output error ({fault:?})"))),
        }
    }

    fn write_state(&self, batch: Batch) -> Result<(), Error> {
        self.lock_contents()?.apply(batch.memory);
        Ok(())
    }

    fn mark_log_synced(&self) -> Result<(), Error> {
        Ok(())
    }

    fn log_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.lock_contents()?.log.get(key).map(|value| value.to_vec()))
    }

    fn flushed_meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let contents = self.lock_contents()?;
        Ok(contents.flushed[table_index(Table::Meta)].get(key).map(|value| value.to_vec()))
    }

    fn flush_state(&self, wait: bool) -> Result<bool, Error> {
        let mut contents = self.lock_contents()?;
        if wait {
            contents.flushing = None;
            contents.flushed = contents.state.clone();
            return Ok(true);
        }

        drop(contents);
        Ok(self.sim_disk.begin_flush())
    }

    fn scan(&self, location: RowLocation, from: &[u8], row: ScanVisitor) -> Result<(), Error> {
        let rows = self.lock_contents()?.rows_at_location(location).clone();
        for (key, value) in rows.range::<_, [u8]>((Bound::Included(from), Bound::Unbounded)) {
            if !row(key, value)? {
                break;
            }
        }
        Ok(())
    }

    fn compact(&self, _: RowLocation) -> Result<(), Error> {
        self.lock_contents().map(drop)
    }

    fn memory_bytes(&self) -> u64 {
        0
    }

    fn free_bytes(&self) -> Result<u64, Error> {
        Ok(self.lock_contents()?.free)
    }
}
