//! The disk of a simulated member: what a crash leaves of it is the simulation's choice.
//!
//! It keeps the promises of the real one and no others. The log's writes are read back at once, and after a
//! power cut some first part of those behind the last sync is there, each write whole or not at all
//! (a torn one is forgotten by the real one's recovery too). The state is there as it was flushed
//! last. Why persistent maps: every version that a power cut may leave is a clone of a pointer.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use parking_lot::Mutex;

use super::{Batch, Change, Disk, Engine, Place, TakeSome};
use crate::store::encoding::rows::Table;
use crate::store::error::Error;

type Rows = OrdMap<Bytes, Bytes>;
type State = [Rows; 3];

/// Changes on their way.
#[derive(Default)]
pub(super) struct Changes(Vec<Step>);

enum Step {
    Put(Place, Bytes, Bytes),
    Delete(Place, Bytes),
    DeleteRange(Place, Bytes, Bytes),
}

/// How a synced write of the log fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) enum Fault {
    /// It fails, and nothing of it need be on the disk.
    Lost,
    /// It fails all the same, but everything is on the disk.
    Kept,
}

/// What a member writes on; outlives the member's process.
#[derive(Default)]
pub(in crate::store) struct Medium(Mutex<Contents>);

#[derive(Default)]
struct Contents {
    log: Rows,
    /// What a power cut may leave of the log: as it was synced last, and after each write since.
    remains: Vec<Rows>,
    state: State,
    flushed: State,
    flushing: Option<State>,
    free: u64,
    /// How many synced writes still succeed, and how the one after them fails.
    fault: Option<(u32, Fault)>,
    /// A write has failed: the process must not write again.
    failed: bool,
    /// Counts the processes that have had it open.
    run: u64,
}

/// The medium as one process has it open.
struct Memory {
    medium: Arc<Medium>,
    run: u64,
}

impl Medium {
    /// An empty disk with so many bytes free.
    pub(in crate::store) fn new(free: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Contents {
            free,
            remains: vec![Rows::new()],
            ..Contents::default()
        })))
    }

    /// Opens it, as a process does that starts.
    pub(in crate::store) fn open(self: &Arc<Self>) -> Disk {
        let run = self.0.lock().run;
        Disk::on(Box::new(Memory { medium: self.clone(), run }), None)
    }

    /// Ends the process that has it open. What was written and not synced stays, except the state's
    /// rows, which were in the process's memory.
    pub(in crate::store) fn kill(&self) {
        let mut contents = self.0.lock();
        contents.run += 1;
        (contents.fault, contents.failed) = (None, false);
        contents.flushing = None;
        contents.state = contents.flushed.clone();
    }

    /// Cuts the power: `choose` says, of so many possible remains of the log, which is left.
    pub(in crate::store) fn cut_power(&self, choose: impl FnOnce(usize) -> usize) {
        self.kill();
        let mut contents = self.0.lock();
        let left = choose(contents.remains.len());
        contents.log = contents.remains[left].clone();
        contents.remains = vec![contents.log.clone()];
    }

    /// Starts a flush of the state, as full memory does; false while another one is under way.
    pub(in crate::store) fn begin_flush(&self) -> bool {
        let mut contents = self.0.lock();
        let free = contents.flushing.is_none();
        if free {
            contents.flushing = Some(contents.state.clone());
        }
        free
    }

    /// Whether a flush of the state is under way.
    pub(in crate::store) fn is_flushing(&self) -> bool {
        self.0.lock().flushing.is_some()
    }

    /// The flush under way has reached the disk.
    pub(in crate::store) fn end_flush(&self) {
        let mut contents = self.0.lock();
        if let Some(state) = contents.flushing.take() {
            contents.flushed = state;
        }
    }

    /// Lets a synced write fail after so many that succeed.
    pub(in crate::store) fn fail_sync(&self, after: u32, fault: Fault) {
        self.0.lock().fault = Some((after, fault));
    }

    /// Lets nothing fail any more.
    pub(in crate::store) fn repair(&self, free: u64) {
        let mut contents = self.0.lock();
        (contents.fault, contents.free) = (None, free);
    }

    /// Sets how many bytes are free; with none, the log cannot be written.
    pub(in crate::store) fn set_free(&self, bytes: u64) {
        self.0.lock().free = bytes;
    }

    /// Flips a bit of a stored value while no process runs: `choose` picks one of so many. False
    /// where there is no row.
    pub(in crate::store) fn flip(
        &self,
        place: Place,
        mut choose: impl FnMut(usize) -> usize,
    ) -> bool {
        let mut contents = self.0.lock();
        let Contents { log, state, flushed, remains, .. } = &mut *contents;
        let rows = match place {
            Place::Log => &mut *log,
            Place::State(table) => &mut flushed[table_index(table)],
        };
        if rows.is_empty() {
            return false;
        }
        let nth = choose(rows.len());
        let Some((key, value)) = rows.iter().nth(nth).map(|(k, v)| (k.clone(), v.to_vec())) else {
            return false;
        };
        let mut value = value;
        let bit = choose(value.len() * 8);
        value[bit / 8] ^= 1 << (bit % 8);
        rows.insert(key, value.into());
        match place {
            Place::Log => *remains = vec![log.clone()],
            Place::State(_) => *state = flushed.clone(),
        }
        true
    }
}

fn table_index(table: Table) -> usize {
    table as usize - 1
}

impl Contents {
    /// How this synced write fails, if it does.
    fn next_fault(&mut self) -> Option<Fault> {
        match &mut self.fault {
            Some((after @ 1.., _)) => {
                *after -= 1;
                None
            }
            _ => self.fault.take().map(|(_, fault)| fault),
        }
    }

    fn rows(&mut self, place: Place) -> &mut Rows {
        match place {
            Place::Log => &mut self.log,
            Place::State(table) => &mut self.state[table_index(table)],
        }
    }

    fn apply(&mut self, changes: Changes) {
        for step in changes.0 {
            match step {
                Step::Put(place, key, value) => {
                    self.rows(place).insert(key, value);
                }
                Step::Delete(place, key) => {
                    self.rows(place).remove(&key);
                }
                Step::DeleteRange(place, from, to) if from < to => {
                    let rows = self.rows(place);
                    let gone: Vec<_> = rows.range(from..to).map(|(key, _)| key.clone()).collect();
                    gone.iter().for_each(|key| {
                        rows.remove(key);
                    });
                }
                Step::DeleteRange(..) => {}
            }
        }
    }
}

impl Memory {
    /// The contents, if this process is the one that runs.
    fn contents(&self) -> Result<parking_lot::MutexGuard<'_, Contents>, Error> {
        let contents = self.medium.0.lock();
        match contents.run == self.run {
            true => Ok(contents),
            false => Err(Error::Disk("this process was killed".to_owned())),
        }
    }
}

impl Engine for Memory {
    fn add(&self, batch: &mut Batch, place: Place, change: Change) {
        let copy = Bytes::copy_from_slice;
        batch.memory.0.push(match change {
            Change::Put(key, value) => Step::Put(place, copy(key), copy(value)),
            Change::Delete(key) => Step::Delete(place, copy(key)),
            Change::DeleteRange(from, to) => Step::DeleteRange(place, copy(from), copy(to)),
        });
    }

    fn write_log(&self, batch: Batch, sync: bool) -> Result<(), Error> {
        let mut contents = self.contents()?;
        assert!(!contents.failed, "the log is written after a write that failed");
        if contents.free == 0 {
            contents.failed = true;
            return Err(Error::Disk("no space left on device".to_owned()));
        }
        contents.apply(batch.memory);
        let log = contents.log.clone();
        let fault = if sync { contents.next_fault() } else { None };
        if sync && fault != Some(Fault::Lost) {
            contents.remains.clear();
        }
        contents.remains.push(log);
        contents.failed = fault.is_some();
        match fault {
            None => Ok(()),
            Some(fault) => Err(Error::Disk(format!("input/output error ({fault:?})"))),
        }
    }

    fn write_state(&self, batch: Batch) -> Result<(), Error> {
        self.contents()?.apply(batch.memory);
        Ok(())
    }

    fn vouch_for_log(&self) -> Result<(), Error> {
        Ok(())
    }

    fn log_row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.contents()?.log.get(key).map(|value| value.to_vec()))
    }

    fn flushed_meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let contents = self.contents()?;
        Ok(contents.flushed[table_index(Table::Meta)].get(key).map(|value| value.to_vec()))
    }

    fn flush_state(&self, wait: bool) -> Result<bool, Error> {
        let mut contents = self.contents()?;
        if wait {
            contents.flushing = None;
            contents.flushed = contents.state.clone();
            return Ok(true);
        }
        drop(contents);
        Ok(self.medium.begin_flush())
    }

    fn scan(&self, place: Place, from: &[u8], row: TakeSome) -> Result<(), Error> {
        let rows = self.contents()?.rows(place).clone();
        for (key, value) in rows.range::<_, [u8]>((Bound::Included(from), Bound::Unbounded)) {
            if !row(key, value)? {
                break;
            }
        }
        Ok(())
    }

    fn compact(&self, _: Place) -> Result<(), Error> {
        self.contents().map(drop)
    }

    fn memory_bytes(&self) -> u64 {
        0
    }

    fn free_bytes(&self) -> Result<u64, Error> {
        Ok(self.contents()?.free)
    }
}
