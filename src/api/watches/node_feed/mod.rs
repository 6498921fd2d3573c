//! Serves the agents' watches on all Nodes, Services and EndpointSlices in the format of
//! [`crate::client::node_feed`].
//!
//! Each frame is built once. A node's watch is only a cursor into the frames, so a change costs the master
//! one write of a few dozen bytes per node, shared with the other changes of its batch.

mod changes;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::changes::FrameLog;
use self::snapshot::Snapshot;
use crate::api::object_store::ObjectStore;
use crate::api::storage;
use crate::client::node_feed::frame::{self, Kind};
use crate::client::node_feed::projection::Projection;
use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::{Entry, KeyRange};

/// Nodes are served in turn, each once per interval. The interval grows with their number, so that a feed
/// makes about 1,600 writes per second up to 5,000 nodes.
const INTERVAL_PER_NODE: Duration = Duration::from_micros(600);
const INTERVAL_MAX: Duration = Duration::from_secs(3);
/// The number of nodes that are served together.
const NODES_PER_TURN: u32 = 16;
/// A node's pending frames are joined into one write up to this size.
const JOINED_BYTES_MAX: usize = 64 * 1024;

/// The feeds that nodes have asked for.
#[derive(Default)]
pub(crate) struct Feeds(Mutex<HashMap<Projection, Arc<Feed>>>);

pub(crate) struct Feed {
    data: ObjectStore,
    range: KeyRange,
    projection: Projection,
    /// Has one receiver for each node's watch, and one for [`Self::give_turns`].
    log: watch::Sender<FrameLog>,
    /// The queue of the watches that have sent all frames.
    turn: Notify,
    snapshot: Arc<tokio::sync::Mutex<Snapshot>>,
}

/// Where a node's watch starts.
#[derive(Clone, Copy)]
pub(crate) enum Start {
    /// With all objects, at this revision or a later one.
    Objects(u64),
    /// With the changes after this revision.
    After(u64),
}

impl Feeds {
    /// Returns the feed of the resource that is stored as `(resource, group)`.
    pub(crate) fn get_or_start(
        &self,
        projection: Projection,
        (resource, group): &(String, String),
        data: &ObjectStore,
        tasks: &Tasks,
    ) -> Arc<Feed> {
        let mut feeds = self.0.lock();
        let feed = feeds.entry(projection).or_insert_with(|| {
            let range = KeyRange::prefix(storage::prefix(resource, group));
            Feed::start(data.clone(), range, projection, tasks)
        });
        feed.clone()
    }
}

impl Feed {
    fn start(
        data: ObjectStore,
        range: KeyRange,
        projection: Projection,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let feed = Arc::new(Self {
            data,
            range,
            projection,
            log: watch::Sender::new(FrameLog::default()),
            turn: Notify::new(),
            snapshot: Arc::default(),
        });

        let publisher = feed.clone();
        tasks.spawn_loop("node feed", RESTART, move || publisher.clone().publish_changes());
        let waker = feed.clone();
        tasks.spawn_loop("node feed turns", RESTART, move || waker.clone().give_turns());
        feed
    }

    fn nodes(&self) -> u32 {
        u32::try_from(self.log.receiver_count().saturating_sub(1)).unwrap_or(u32::MAX)
    }

    /// Returns the time in which all nodes get a turn.
    fn interval(&self) -> Duration {
        INTERVAL_PER_NODE.saturating_mul(self.nodes()).min(INTERVAL_MAX)
    }

    /// After each change of the log, wakes all waiting watches, a few at a time. Waking thousands at once
    /// would delay every other request.
    async fn give_turns(self: Arc<Self>) -> anyhow::Result<()> {
        let mut log = self.log.subscribe();
        loop {
            let nodes = self.nodes();
            let interval = self.interval();
            for first in (0..nodes).step_by(NODES_PER_TURN as usize) {
                let count = NODES_PER_TURN.min(nodes - first);
                (0..count).for_each(|_| self.turn.notify_one());
                tokio::time::sleep(interval * count / nodes).await;
            }
            log.changed().await?;
        }
    }

    /// Returns the key of an object in the records.
    fn record_key(&self, entry: &Entry) -> String {
        String::from_utf8_lossy(&entry.key[self.range.start.len()..]).into_owned()
    }

    /// Returns the frames of one node's watch.
    pub(crate) fn subscribe(
        self: Arc<Self>,
        start: Start,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        let subscriber = Subscriber {
            log: self.log.subscribe(),
            feed: self,
            position: Some(start),
            initial: Vec::new().into_iter(),
        };
        let step = |mut subscriber: Subscriber| async move {
            let frame = subscriber.next().await?;
            Ok::<_, io::Error>(frame.map(|frame| (frame, subscriber)))
        };
        futures::stream::try_unfold(subscriber, step).boxed()
    }
}

struct Subscriber {
    feed: Arc<Feed>,
    log: watch::Receiver<FrameLog>,
    /// What to send after `initial`, or `None` if the watch has expired.
    position: Option<Start>,
    initial: std::vec::IntoIter<Bytes>,
}

impl Subscriber {
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if let Some(frame) = self.initial.next() {
                return Ok(Some(frame));
            }

            // An idle watch holds no buffer.
            self.initial = Vec::new().into_iter();

            let cursor = match self.position {
                None => return Ok(None),
                Some(Start::After(cursor)) => cursor,
                Some(Start::Objects(oldest)) => {
                    let (revision, frames) = self.feed.initial_frames(oldest).await?;
                    self.position = Some(Start::After(revision));
                    self.initial = frames.into_iter();
                    continue;
                }
            };

            // The watch joins the queue first, so that it has a turn after any later change.
            let mut turn = pin!(self.feed.turn.notified());
            turn.as_mut().enable();
            {
                let log = self.log.borrow();
                if log.has_dropped_changes_after(cursor) {
                    self.position = None;
                    return frame::encode(Kind::Expired, cursor, &[]).map(Some);
                }
                if let Some((revision, frames)) = log.frames_after(cursor, JOINED_BYTES_MAX) {
                    self.position = Some(Start::After(revision));
                    return Ok(Some(frames));
                }
            }
            turn.await;
        }
    }
}
