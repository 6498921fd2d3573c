//! The bounded disk buffer of remote write: one file for each request that is still to be sent.
//!
//! A file is named `SEQUENCE-SAMPLES.batch`. It holds [`MAGIC`], the CRC-32 of the body in little-endian
//! order, and the body. Files are not synced, because a damaged one loses only its own samples. While the
//! disk is unusable, a few batches are kept in memory, so a working receiver still gets everything.
//!
//! All methods block.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::delivery::telemetry::{DeliveryCounters, WarningLimiter};

/// The start of a file. Its last byte is the format's version.
const MAGIC: &[u8; 4] = b"CRW\x01";
const HEADER_BYTES: usize = 8;
/// A file's size is rounded up to this, which is what it takes on the disk.
const BLOCK_BYTES: u64 = 4096;
/// The free disk space that the buffer leaves to the store and to pods.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// Maximum size of the batches that could not be written to the disk.
const MEMORY_BYTES_MAX: u64 = 8 << 20;

/// A compressed WriteRequest.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Batch {
    pub body: Bytes,
    pub samples: u32,
}

/// A queue of batches that drops the oldest when it is full.
pub(super) struct BatchQueue {
    dir: PathBuf,
    bytes_max: u64,
    free_bytes_min: u64,
    counters: Arc<DeliveryCounters>,
    pub pending_samples: AtomicU64,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    is_loaded: bool,
    /// The batch that is being sent. It is not dropped to make room.
    sending: Option<QueuedBatch>,
    waiting: VecDeque<QueuedBatch>,
    next_sequence: u64,
    /// The size of all batches, and of those among them that are in memory.
    bytes: u64,
    memory_bytes: u64,
    drop_warnings: WarningLimiter,
}

struct QueuedBatch {
    sequence: u64,
    samples: u32,
    bytes: u64,
    /// The body, if it is not in a file.
    in_memory: Option<Bytes>,
}

/// Returns the sequence number and the number of samples in the name of a batch's file.
fn parse_file_name(name: &str) -> Option<(u64, u32)> {
    let (sequence, samples) = name.strip_suffix(".batch")?.split_once('-')?;
    Some((sequence.parse().ok()?, samples.parse().ok()?))
}

/// Returns `None` for a file that is not a batch.
fn read_entry(entry: io::Result<fs::DirEntry>) -> io::Result<Option<QueuedBatch>> {
    let entry = entry?;
    let Some((sequence, samples)) = entry.file_name().to_str().and_then(parse_file_name) else {
        return Ok(None);
    };

    let bytes = entry.metadata()?.len().next_multiple_of(BLOCK_BYTES);
    Ok(Some(QueuedBatch { sequence, samples, bytes, in_memory: None }))
}

impl BatchQueue {
    /// Creates a queue without I/O. The files in `dir` are found on first use.
    pub(super) fn new(dir: PathBuf, bytes_max: u64, counters: Arc<DeliveryCounters>) -> Self {
        let pending_samples = AtomicU64::new(0);
        let state = Mutex::default();
        Self { dir, bytes_max, free_bytes_min: FREE_BYTES_MIN, counters, pending_samples, state }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_loaded, true) {
            self.find_files().into_iter().for_each(|batch| self.append(&mut state, batch));
        }
        state
    }

    /// Lists the batches that an earlier process left, oldest first.
    fn find_files(&self) -> Vec<QueuedBatch> {
        let dir = self.dir.display();
        let entries = match fs::read_dir(&self.dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
            Err(error) => {
                tracing::warn!(%dir, %error, "failed to list the remote write batches");
                return Vec::new();
            }
        };

        let mut found = Vec::new();
        for entry in entries {
            match read_entry(entry) {
                Ok(batch) => found.extend(batch),
                Err(error) => tracing::warn!(%dir, %error, "skipped a remote write batch"),
            }
        }

        found.sort_by_key(|batch| batch.sequence);
        found
    }

    fn path(&self, batch: &QueuedBatch) -> PathBuf {
        self.dir.join(format!("{:016}-{}.batch", batch.sequence, batch.samples))
    }

    fn append(&self, state: &mut QueueState, batch: QueuedBatch) {
        state.next_sequence = batch.sequence.saturating_add(1);
        state.bytes += batch.bytes;
        state.memory_bytes += batch.in_memory.as_ref().map_or(0, |_| batch.bytes);
        self.pending_samples.fetch_add(batch.samples.into(), Ordering::Relaxed);
        state.waiting.push_back(batch);
    }

    /// Frees the space of a batch that has left the queue.
    fn release(&self, state: &mut QueueState, batch: &QueuedBatch) {
        state.bytes -= batch.bytes;
        self.pending_samples.fetch_sub(batch.samples.into(), Ordering::Relaxed);
        if batch.in_memory.is_some() {
            state.memory_bytes -= batch.bytes;
        } else if let Err(error) = fs::remove_file(self.path(batch)) {
            tracing::debug!(%error, "failed to remove a remote write batch");
        }
    }

    fn count_dropped(&self, state: &mut QueueState, samples: u32, reason: &str) {
        self.counters.dropped.fetch_add(samples.into(), Ordering::Relaxed);
        if state.drop_warnings.allows() {
            tracing::warn!(dir = %self.dir.display(), reason, "remote write is dropping samples");
        }
    }

    fn write_file(&self, batch: &QueuedBatch, body: &[u8]) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let disk = rustix::fs::statvfs(&self.dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < self.free_bytes_min {
            return Err(io::Error::other("the disk is almost full"));
        }

        let content = [&MAGIC[..], &crc32fast::hash(body).to_le_bytes(), body].concat();
        fs::write(self.path(batch), content).inspect_err(|_| {
            let _ = fs::remove_file(self.path(batch));
        })
    }

    fn read_body(&self, batch: &QueuedBatch) -> io::Result<Bytes> {
        if let Some(body) = &batch.in_memory {
            return Ok(body.clone());
        }

        let content = Bytes::from(fs::read(self.path(batch))?);
        let is_intact = content.split_at_checked(HEADER_BYTES).is_some_and(|(header, body)| {
            header.starts_with(MAGIC) && header.ends_with(&crc32fast::hash(body).to_le_bytes())
        });
        match is_intact {
            true => Ok(content.slice(HEADER_BYTES..)),
            false => Err(io::Error::other("a file is damaged or has an unknown format")),
        }
    }

    /// Appends a batch, and drops the oldest ones if there is no room for it.
    pub(super) fn push(&self, Batch { body, samples }: Batch) {
        let state = &mut *self.lock();
        let bytes = ((HEADER_BYTES + body.len()) as u64).next_multiple_of(BLOCK_BYTES);
        while state.bytes + bytes > self.bytes_max
            && let Some(oldest) = state.waiting.pop_front()
        {
            self.release(state, &oldest);
            self.count_dropped(state, oldest.samples, "--remote-write-buffer-size is reached");
        }

        let mut batch =
            QueuedBatch { sequence: state.next_sequence, samples, bytes, in_memory: None };
        if let Err(error) = self.write_file(&batch, &body) {
            if state.memory_bytes + bytes > MEMORY_BYTES_MAX {
                return self.count_dropped(state, samples, &error.to_string());
            }
            // The copy has no spare capacity.
            batch.in_memory = Some(Bytes::copy_from_slice(&body));
        }

        self.append(state, batch);
    }

    /// Returns the oldest batch. It stays in the queue until [`Self::finish_sending`].
    pub(super) fn start_sending(&self) -> Option<Batch> {
        let state = &mut *self.lock();
        loop {
            let batch = state.sending.take().or_else(|| state.waiting.pop_front())?;
            let samples = batch.samples;
            match self.read_body(&batch) {
                Ok(body) => {
                    state.sending = Some(batch);
                    return Some(Batch { body, samples });
                }
                Err(error) => {
                    self.release(state, &batch);
                    self.count_dropped(state, samples, &error.to_string());
                }
            }
        }
    }

    /// Removes the batch that [`Self::start_sending`] returned.
    pub(super) fn finish_sending(&self) {
        let state = &mut *self.lock();
        if let Some(batch) = state.sending.take() {
            self.release(state, &batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &tempfile::TempDir, blocks: u64, free_bytes_min: u64) -> BatchQueue {
        let queue = BatchQueue::new(dir.path().join("queue"), blocks * BLOCK_BYTES, Arc::default());
        BatchQueue { free_bytes_min, ..queue }
    }

    fn batch(samples: u32) -> Batch {
        Batch { body: format!("body {samples}").into(), samples }
    }

    /// Sends everything. Returns the sample counts of the batches, and the number of dropped samples.
    fn drain(queue: &BatchQueue) -> (Vec<u32>, u64) {
        let mut sent = Vec::new();
        while let Some(batch) = queue.start_sending() {
            sent.push(batch.samples);
            queue.finish_sending();
        }
        assert_eq!((queue.pending_samples.load(Ordering::Relaxed), queue.lock().bytes), (0, 0));
        assert_eq!(fs::read_dir(&queue.dir).unwrap().count(), 0);
        (sent, queue.counters.dropped.load(Ordering::Relaxed))
    }

    #[test]
    fn a_restart_keeps_unconfirmed_batches_in_order_and_skips_damaged_ones() {
        let dir = tempfile::tempdir().unwrap();
        let queue = open(&dir, 100, 0);
        (1..=4).for_each(|samples| queue.push(batch(samples)));
        assert_eq!(queue.start_sending(), Some(batch(1)));
        fs::write(queue.dir.join("0000000000000001-2.batch"), b"CRW\x01....body 2").unwrap();
        fs::write(queue.dir.join("0000000000000002-3.batch"), b"").unwrap();
        let queue = open(&dir, 100, 0);
        queue.push(batch(9));
        assert_eq!(drain(&queue), (vec![1, 4, 9], 5));
    }

    #[test]
    fn a_full_queue_drops_the_oldest_waiting_batches() {
        let dir = tempfile::tempdir().unwrap();
        let queue = open(&dir, 3, 0);
        queue.push(batch(1));
        queue.start_sending();
        (2..=6).for_each(|samples| queue.push(batch(samples)));
        assert_eq!(fs::read_dir(&queue.dir).unwrap().count(), 3);
        assert_eq!(drain(&queue), (vec![1, 5, 6], 9));
    }

    #[test]
    fn a_full_disk_leaves_a_bounded_queue_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let queue = open(&dir, 1 << 20, u64::MAX);
        (1..=3).for_each(|samples| queue.push(Batch { body: vec![0; 3 << 20].into(), samples }));
        assert_eq!(fs::read_dir(&queue.dir).unwrap().count(), 0);
        assert_eq!(drain(&queue), (vec![1, 2], 3));
    }
}
