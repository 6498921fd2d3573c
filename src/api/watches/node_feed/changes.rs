//! Encodes a feed's changes in batches, and keeps the recent ones.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::Feed;
use crate::api::watches::bookmarks::{CHECK_INTERVAL, is_leaving_history};
use crate::client::node_feed::frame::{self, Kind, RECORDS_BYTES_TARGET};
use crate::client::node_feed::records;
use crate::stdx::limits::{HISTORY_AGE_MAX, WATCH_BOOKMARK_INTERVAL};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::{Event, EventKind, Keyspace};

/// The limits of the frames from which a node can resume.
const LOG_BYTES_MAX: usize = 8 * 1024 * 1024;
const LOG_FRAMES_MAX: usize = 4096;
/// More batches would reach the nodes a little sooner, but compress worse.
const BATCHES_PER_INTERVAL: u32 = 4;

struct Frame {
    /// The revision up to which the frame has all changes.
    end: u64,
    added: Instant,
    bytes: Bytes,
}

/// The frames of all changes after `start`.
#[derive(Default)]
pub(super) struct FrameLog {
    start: u64,
    frames: VecDeque<Frame>,
    bytes: usize,
}

impl FrameLog {
    pub(super) fn has_dropped_changes_after(&self, revision: u64) -> bool {
        revision < self.start
    }

    /// Returns the first frame after `revision`, joined with the next ones that fit into `bytes_max`, and the
    /// revision of the last.
    pub(super) fn frames_after(&self, revision: u64, bytes_max: usize) -> Option<(u64, Bytes)> {
        let first = self.frames.partition_point(|frame| frame.end <= revision);
        let (mut end, frame) = self.frames.get(first).map(|frame| (frame.end, &frame.bytes))?;

        let mut joined = vec![&frame[..]];
        let mut bytes = frame.len();
        for next in self.frames.range(first + 1..) {
            bytes += next.bytes.len();
            if bytes > bytes_max {
                break;
            }
            joined.push(&next.bytes[..]);
            end = next.end;
        }

        Some((end, if joined.len() == 1 { frame.clone() } else { joined.concat().into() }))
    }

    fn end(&self) -> u64 {
        self.frames.back().map_or(self.start, |frame| frame.end)
    }

    fn push(&mut self, end: u64, bytes: Bytes) {
        self.bytes += bytes.len();
        self.frames.push_back(Frame { end, added: Instant::now(), bytes });
        self.trim();
    }

    /// Drops the frames beyond the limits, and those that are older than any other watch can resume from.
    ///
    /// The frames of a large rollout are small, but each lies on another of the allocator's pages, among the
    /// pods of its time. They would keep all those pages in use after the pods are gone.
    fn trim(&mut self) {
        while let Some(oldest) = self.frames.front()
            && (self.bytes > LOG_BYTES_MAX
                || self.frames.len() > LOG_FRAMES_MAX
                || oldest.added.elapsed() >= HISTORY_AGE_MAX)
        {
            self.start = oldest.end;
            self.bytes -= oldest.bytes.len();
            self.frames.pop_front();
        }
    }
}

impl Feed {
    /// Fills the log until shutdown. It starts with the store's whole history, so that nodes can resume
    /// after a restart of this master or a failover from another one.
    pub(super) async fn publish_changes(self: Arc<Self>) -> anyhow::Result<()> {
        // A watch after revision 0 would start at the current revision.
        let start = self.data.store().oldest_revision(Keyspace::Kubernetes).max(1);
        let mut watcher = self.data.watch(self.range.clone(), start)?;
        self.log.send_replace(FrameLog { start, ..FrameLog::default() });

        let mut bookmark_at = Instant::now() + WATCH_BOOKMARK_INTERVAL;
        loop {
            let mut batch = match tokio::time::timeout(CHECK_INTERVAL, watcher.next()).await {
                Ok(Some(events)) => events?,
                // The store has stopped.
                Ok(None) => std::future::pending().await,
                Err(_) => Vec::new(),
            };
            self.drop_unused_snapshot();
            self.log.send_if_modified(|log| {
                log.trim();
                // The watches have nothing new to send.
                false
            });

            let mut events = Vec::new();
            while !batch.is_empty() {
                events.append(&mut batch);
                batch = watcher.take()?;
            }

            let feed = self.clone();
            let revision = watcher.progress();
            let mut frames = Vec::new();
            if !events.is_empty() {
                let encode = move || feed.encode_changes(&events, revision);
                frames = spawn_blocking(encode).await??;
            }

            let oldest = self.data.store().oldest_revision(Keyspace::Kubernetes);
            let is_due = Instant::now() >= bookmark_at
                || is_leaving_history(self.log.borrow().end(), oldest, revision);
            if frames.is_empty() && !is_due {
                continue;
            }
            bookmark_at = Instant::now() + WATCH_BOOKMARK_INTERVAL;
            if frames.is_empty() {
                if revision <= self.log.borrow().end() {
                    continue;
                }
                frames.push((revision, frame::encode(Kind::Changes, revision, &[])?));
            }

            self.log.send_modify(|log| frames.into_iter().for_each(|(end, it)| log.push(end, it)));
            tokio::time::sleep(self.interval() / BATCHES_PER_INTERVAL).await;
        }
    }

    /// Encodes all events up to `revision`. Returns no frame if none changes a field that nodes read.
    fn encode_changes(&self, events: &[Event], revision: u64) -> io::Result<Vec<(u64, Bytes)>> {
        let mut frames = Vec::new();
        let mut lines = String::new();
        for transaction in events.chunk_by(|a, b| a.revision == b.revision) {
            if lines.len() >= RECORDS_BYTES_TARGET {
                let end = transaction[0].revision - 1;
                frames.push((end, frame::encode(Kind::Changes, end, lines.as_bytes())?));
                lines.clear();
            }

            for event in transaction {
                let entries = match event.kind {
                    EventKind::Put => [event.prev.as_ref(), Some(&event.entry)],
                    EventKind::Delete => [Some(&event.entry), None],
                };
                let [old, new] = entries.map(|entry| self.projection.apply(&entry?.value));
                if old != new {
                    let key = self.record_key(&event.entry);
                    records::write(
                        &mut lines,
                        &key,
                        event.revision,
                        old.as_deref(),
                        new.as_deref(),
                    );
                }
            }
        }

        if !lines.is_empty() {
            frames.push((revision, frame::encode(Kind::Changes, revision, lines.as_bytes())?));
        }
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_drops_its_oldest_frames() {
        let mut log = FrameLog::default();
        for revision in [10, 20, 30] {
            log.push(revision, vec![0_u8; LOG_BYTES_MAX / 2].into());
        }
        assert!(log.has_dropped_changes_after(9) && !log.has_dropped_changes_after(10));
        let next = |revision| log.frames_after(revision, 0).map(|(end, _)| end);
        assert_eq!([10, 19, 20, 30].map(next), [Some(20), Some(20), Some(30), None]);
    }

    #[test]
    fn small_frames_are_joined() {
        let mut log = FrameLog::default();
        for (revision, frame) in [(10, "a"), (20, "bb"), (30, "cc"), (40, "d")] {
            log.push(revision, frame.into());
        }
        assert_eq!(log.frames_after(10, 4), Some((30, "bbcc".into())));
        assert_eq!(log.frames_after(0, 9), Some((40, "abbccd".into())));
    }

    #[tokio::test(start_paused = true)]
    async fn frames_expire_and_a_node_that_has_them_continues() {
        let mut log = FrameLog::default();
        log.push(10, "old".into());
        tokio::time::advance(HISTORY_AGE_MAX / 2).await;
        log.push(20, "new".into());
        assert_eq!(log.frames_after(0, 100), Some((20, "oldnew".into())));

        tokio::time::advance(HISTORY_AGE_MAX / 2).await;
        log.trim();
        assert!(log.has_dropped_changes_after(9) && !log.has_dropped_changes_after(10));
        assert_eq!(log.frames_after(10, 100), Some((20, "new".into())));

        tokio::time::advance(HISTORY_AGE_MAX / 2).await;
        log.trim();
        assert_eq!((log.frames.len(), log.bytes, log.end()), (0, 0, 20));
        assert!(!log.has_dropped_changes_after(20));
    }
}
