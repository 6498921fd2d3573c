//! Housekeeping of the Raft thread: the log's length, and memory that traffic has left behind.
//!
//! Why here and not in the disk layer: only who knows the log's entries knows which part of it is
//! still needed.

use std::sync::atomic::Ordering;

use super::node::Node;
use crate::store::error::Error;
use crate::store::state::apply::Work;

/// Entries that stay in the log below the flushed index, for followers a little behind.
const LOG_TAIL_ENTRIES: u64 = 1_000;
/// How many times longer the log may grow while a member is being given the state: it goes on from
/// there.
const HELD_FACTOR: u64 = 4;
/// Ticks between looks at the figures while the log is short.
const LOOK_TICKS: u64 = 10;
/// How often to look whether traffic is low.
const CALM_TICKS: u64 = 100;
/// Transactions between two looks that still count as low traffic.
const CALM_TXNS_MAX: u64 = 1_000;
/// Unflushed memory that low traffic may keep.
const CALM_MEMORY_BYTES: u64 = 3 * 1024 * 1024;

impl Node {
    /// Lets go of memtables that little traffic has filled slowly: an idle store stays small.
    pub(super) fn flush_when_calm(&mut self) -> Result<(), Error> {
        if !self.ticks.is_multiple_of(CALM_TICKS) {
            return Ok(());
        }
        let txns = self.shared.counters.txns.load(Ordering::Relaxed);
        let calm = txns - self.calm_txns < CALM_TXNS_MAX;
        self.calm_txns = txns;
        if calm && !self.shared.is_disk_cramped() && self.disk.memory_bytes() > CALM_MEMORY_BYTES {
            self.disk.start_state_flush()?;
        }
        Ok(())
    }

    /// Cuts the log below what is flushed; asks for a flush where too little is.
    pub(super) fn cut_log(&mut self) -> Result<(), Error> {
        let store = self.raw.store();
        let entries = store.last() + 1 - store.first();
        let long =
            entries > self.config.log_entries_max || store.bytes() > self.config.log_bytes_max;
        if !long && !self.ticks.is_multiple_of(LOOK_TICKS) {
            return Ok(());
        }
        self.disk.vouch_for_log()?;
        let flushed = self.disk.flushed_index()?;
        let counters = &self.shared.counters;
        counters.flushed_index.store(flushed, Ordering::Relaxed);
        counters.log_first_index.store(store.first(), Ordering::Relaxed);
        counters.log_bytes.store(store.bytes(), Ordering::Relaxed);
        counters.disk_memory_bytes.store(self.disk.memory_bytes(), Ordering::Relaxed);
        if !long {
            return Ok(());
        }
        let tail = LOG_TAIL_ENTRIES.min(self.config.log_entries_max / 2);
        let mut keep_from = store.tail(tail, self.config.log_bytes_max / 2).min(flushed + 1);
        let bearable = entries < self.config.log_entries_max * HELD_FACTOR
            && store.bytes() < self.config.log_bytes_max * HELD_FACTOR;
        if let Some(oldest) = store.offers.borrow().oldest().filter(|_| bearable) {
            keep_from = keep_from.min(oldest + 1);
        }
        // Full memtables are flushed by themselves. Many small entries may fill the log before: one
        // flush, and no other until it is done, or small files pile up faster than they merge.
        let far =
            entries > self.config.log_entries_max || store.bytes() > self.config.log_bytes_max * 2;
        if far && !self.shared.is_disk_cramped() {
            self.shorten(flushed, entries)?;
        }
        if keep_from > self.raw.store().first() {
            self.raw.mut_store().cut(keep_from - 1)?;
        }
        Ok(())
    }

    /// Where most of a long log is not flushed yet: asks for its rows, then for their flush.
    fn shorten(&mut self, flushed: u64, entries: u64) -> Result<(), Error> {
        // What is not applied yet cannot be flushed: a flush for it would change nothing, and the
        // next one would wait for it for ever.
        let applied = self.shared.state.load().index;
        let written = self.shared.counters.written_index.load(Ordering::Relaxed);
        let unflushed = applied.saturating_sub(flushed);
        if unflushed <= entries / 2 {
            return Ok(());
        }
        if applied.saturating_sub(written) > unflushed / 2 {
            if written >= self.write_asked {
                self.write_asked = written + 1;
                self.work.send(Work::Write).map_err(|_| Error::Closed)?;
            }
        } else if flushed >= self.flush_asked && self.disk.start_state_flush()? {
            self.flush_asked = flushed + 1;
        }
        Ok(())
    }
}
