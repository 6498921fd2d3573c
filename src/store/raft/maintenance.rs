//! Periodic work on the Raft thread: log truncation, and releasing memory when idle.
//!
//! This is not in the disk layer, because only the Raft thread knows which entries are still needed.

use std::sync::atomic::Ordering;

use super::apply::ApplyRequest;
use super::node::Node;
use crate::store::error::Error;

/// The number of already flushed entries that Raft log truncation keeps, so that a slightly lagging
/// follower needs no snapshot.
const LOG_TAIL_ENTRIES: u64 = 1_000;
/// The factor by which the log may exceed its limits during a snapshot transfer. The receiver needs the
/// entries that follow the snapshot.
const SNAPSHOT_LOG_FACTOR: u64 = 4;
/// The factor by which the log exceeds its size limit before a flush is forced. Each flush writes all changed
/// keys, so fewer flushes save work on frequently written keys, at the price of a longer replay.
const FLUSH_LOG_FACTOR: u64 = 3;
/// The interval in Raft ticks between updates of the Raft log metrics while the log is within its size
/// limits.
pub(super) const METRICS_TICKS: u64 = 10;
/// The interval in Raft ticks between checks whether the store is idle and can flush its memtables.
const IDLE_CHECK_TICKS: u64 = 100;
/// The store is idle if it applies fewer transactions than this between two idle checks.
const IDLE_TXNS_MAX: u64 = 1_000;
/// The RocksDB memory use in bytes above which an idle store flushes its memtables.
const IDLE_MEMORY_BYTES: u64 = 3 * 1024 * 1024;

impl Node {
    /// Lets an idle store use little memory. Flushes memtables that light traffic has slowly filled, and
    /// has the apply thread release what a burst of writes has left.
    pub(super) fn flush_if_idle(&mut self) -> Result<(), Error> {
        if !self.ticks.is_multiple_of(IDLE_CHECK_TICKS) {
            return Ok(());
        }

        let txns = self.shared.counters.txns.load(Ordering::Relaxed);
        let idle = txns - self.idle_check_txns < IDLE_TXNS_MAX;
        self.idle_check_txns = txns;
        if !idle {
            return Ok(());
        }

        // If the apply thread has failed, it reports the error itself.
        let _ = self.work.send(ApplyRequest::Idle);

        if !self.shared.is_disk_critical() && self.disk.memory_bytes() > IDLE_MEMORY_BYTES {
            self.disk.start_state_flush()?;
        }
        Ok(())
    }

    pub(super) fn is_log_over_limit(&self) -> bool {
        let store = self.raw.store();
        let entries = store.last_log_index() + 1 - store.first_log_index();
        entries > self.config.log_entries_max || store.size_bytes() > self.config.log_bytes_max
    }

    /// Truncates the Raft log up to the last entry whose effects RocksDB has flushed. Requests a flush if
    /// that would leave the log too long.
    pub(super) fn truncate_log(&mut self) -> Result<(), Error> {
        let store = self.raw.store();
        let entries = store.last_log_index() + 1 - store.first_log_index();
        let over_limit = self.is_log_over_limit();
        if !over_limit && !self.ticks.is_multiple_of(METRICS_TICKS) {
            return Ok(());
        }

        self.disk.mark_log_synced()?;
        let flushed = self.disk.flushed_index()?;

        let counters = &self.shared.counters;
        counters.flushed_index.store(flushed, Ordering::Relaxed);
        counters.log_first_index.store(store.first_log_index(), Ordering::Relaxed);
        counters.log_bytes.store(store.size_bytes(), Ordering::Relaxed);
        counters.disk_memory_bytes.store(self.disk.memory_bytes(), Ordering::Relaxed);
        if !over_limit {
            return Ok(());
        }

        // Entries after the flushed index are the only durable copy of their writes.
        let tail = LOG_TAIL_ENTRIES.min(self.config.log_entries_max / 2);
        let mut keep_from =
            store.suffix_start_within_limits(tail, self.config.log_bytes_max / 2).min(flushed + 1);
        let can_retain = entries < self.config.log_entries_max * SNAPSHOT_LOG_FACTOR
            && store.size_bytes() < self.config.log_bytes_max * SNAPSHOT_LOG_FACTOR;
        if let Some(oldest) = store.offers.borrow().oldest_snapshot_index().filter(|_| can_retain) {
            keep_from = keep_from.min(oldest + 1);
        }

        // Full memtables flush automatically, but many small entries can fill the log first. Run one
        // flush at a time, or small files pile up faster than they are compacted.
        let needs_flush = entries > self.config.log_entries_max
            || store.size_bytes() > self.config.log_bytes_max * FLUSH_LOG_FACTOR;
        if needs_flush && !self.shared.is_disk_critical() {
            self.request_flush(flushed, entries)?;
        }

        if keep_from > self.raw.store().first_log_index() {
            self.raw.mut_store().truncate(keep_from - 1)?;
        }
        Ok(())
    }

    /// Advances the flushed index if more than half of the log's `entries` are applied but not flushed:
    /// first asks the apply thread to write its deferred changes to RocksDB, then starts a memtable
    /// flush.
    fn request_flush(&mut self, flushed: u64, entries: u64) -> Result<(), Error> {
        // Only applied entries can be flushed. A flush for later ones would not advance the flushed
        // index, and the next flush would wait for it forever.
        let applied = self.shared.state.load().index;
        let written = self.shared.counters.written_index.load(Ordering::Relaxed);
        let unflushed = applied.saturating_sub(flushed);
        if unflushed <= entries / 2 {
            return Ok(());
        }

        if applied.saturating_sub(written) > unflushed / 2 {
            if written >= self.write_target {
                self.write_target = written + 1;
                self.work.send(ApplyRequest::Write).map_err(|_| Error::Closed)?;
            }
        } else if flushed >= self.flush_target && self.disk.start_state_flush()? {
            self.flush_target = flushed + 1;
        }
        Ok(())
    }
}
