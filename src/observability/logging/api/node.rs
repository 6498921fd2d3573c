//! Serves the masters' requests from this node's store.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::protocol::{Operation, PATH, Reply, Request, SCAN_TIME_MAX, Selection, WAIT_MAX};
use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::{NodeBody, full_body};
use crate::object::status::{Result, Status};
use crate::observability::logging::NodeLogs;
use crate::observability::logging::entry::{Entry, Fields, source};
use crate::observability::logging::index::{Page, Scan, Snapshot};
use crate::observability::logging::query::Query;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The pause between two scans for a follower, so that a busy node sends batches.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);
/// Maximum size of the entries on each side of a context.
const CONTEXT_BYTES_MAX: usize = 2 * 1024 * 1024;

#[async_trait]
impl NodeService for NodeLogs {
    async fn handle(&self, path: &str, body: Bytes) -> Result<NodeBody> {
        if path != PATH {
            return Err(Status::no_such_path());
        }

        // A request of a newer release makes the result partial, and does not fail it.
        let request = serde_json::from_slice(&body).map_err(Status::internal)?;

        self.wait_for_sequence(0, WAIT_MAX).await;
        let reply = match request {
            Request::EventRevision => {
                let event_revision = self.0.event_revision.load(Ordering::Relaxed);
                Reply { event_revision, ..Reply::default() }
            }
            Request::Read(selection, Operation::Follow { sequence, bytes_max }) => {
                self.follow(selection, sequence, bytes_max).await?
            }
            Request::Read(selection, operation) => self.read(selection, operation).await?,
        };

        let json = spawn_blocking(move || serde_json::to_vec(&reply)).await;
        Ok(full_body(json.map_err(Status::internal)?.map_err(Status::internal)?))
    }
}

impl NodeLogs {
    /// Waits until the store is open and would not give the next entry this number. Returns whether it is so.
    async fn wait_for_sequence(&self, sequence: u64, time_max: Duration) -> bool {
        let mut next = self.0.store.subscribe();
        let changed = async { next.wait_for(|next| *next != sequence).await.is_ok() };
        timeout(time_max, changed).await.unwrap_or(false)
    }

    async fn follow(
        &self,
        selection: Selection,
        mut sequence: Option<u64>,
        bytes_max: usize,
    ) -> Result<Reply> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let reply =
                self.read(selection.clone(), Operation::Follow { sequence, bytes_max }).await?;

            let time_left = deadline.saturating_duration_since(Instant::now());
            let has_news = !reply.entries.is_empty() || !reply.warnings.is_empty();
            if has_news
                || time_left.is_zero()
                || !self.wait_for_sequence(reply.next_sequence, time_left).await
            {
                return Ok(reply);
            }

            if !reply.has_more {
                tokio::time::sleep(FOLLOW_PAUSE).await;
            }
            sequence = Some(reply.next_sequence);
        }
    }

    /// Runs an operation on a blocking thread, which stops early if this future is dropped.
    async fn read(&self, selection: Selection, operation: Operation) -> Result<Reply> {
        let turns = match operation {
            Operation::Follow { .. } => &self.0.scans.followers,
            _ => &self.0.scans.searches,
        };
        let tenant = selection.tenant();
        let Ok(turn) = timeout(WAIT_MAX, turns.acquire(&tenant)).await else {
            return Err(Status::too_many_requests("too many log searches are running", 1));
        };

        let unopened = || Status::unavailable("the log store is not open; see the node's log");
        let snapshot = self.0.store.snapshot().ok_or_else(unopened)?;

        let logs = self.clone();
        let cancellation = CancellationToken::new();
        let _cancel_on_drop = cancellation.clone().drop_guard();
        let read = move || {
            let _turn = turn;
            let deadline = Instant::now() + SCAN_TIME_MAX;
            let should_stop = || cancellation.is_cancelled() || Instant::now() > deadline;
            logs.read_snapshot(&snapshot, &selection, operation, &should_stop)
        };
        spawn_blocking(read).await.map_err(Status::internal)?
    }

    fn read_snapshot(
        &self,
        snapshot: &Snapshot,
        selection: &Selection,
        operation: Operation,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Reply> {
        // Segments are removed whole, so some entries are stored beyond the retention.
        let times = selection.start.max(self.now() - self.0.options.limits().age)..selection.end;
        let mut query = Query::parse(&selection.query)
            .map_err(|error| Status::bad_request(error.to_string()))?
            .and(selection.access.query());
        let first_time = |fields: &Fields| selection.access.first_time(fields);

        let mut anchor = None;
        if let Operation::Context { sequence, .. } = operation {
            let entry = Scan::new(snapshot, &query, times.clone(), should_stop)
                .starting_streams_at(&first_time)
                .entry(sequence);
            let Some(entry) = entry else { return Ok(Reply::default()) };
            query = query.and(same_origin(&entry));
            anchor = Some(entry);
        }

        let mut scan =
            Scan::new(snapshot, &query, times, should_stop).starting_streams_at(&first_time);
        let mut reply = Reply { next_sequence: snapshot.next_sequence(), ..Reply::default() };
        match operation {
            Operation::Search { entries_max: 0, .. } => {}
            Operation::Search { is_forward, after, entries_max, bytes_max } => {
                let after = after.map(|cursor| (cursor.time, cursor.sequence));
                let page = Page { is_forward, after, entries_max, bytes_max };
                (reply.entries, reply.has_more) = scan.search(page);
            }
            Operation::Histogram { origin, step, buckets } => {
                let histogram = scan.histogram(origin, step, buckets);
                reply.counts = histogram.counts;
                reply.errors = histogram.errors;
            }
            Operation::Values { field, count_max } => {
                reply.values = scan.field_values(&field, count_max)
            }
            Operation::Context { before, after, .. } => {
                reply.entries =
                    anchor.map(|it| context(&mut scan, it, before, after)).unwrap_or_default();
            }
            Operation::Follow { sequence, bytes_max } => {
                let batch = scan.read_from(sequence.unwrap_or(reply.next_sequence), bytes_max);
                reply.has_more = batch.next < reply.next_sequence;
                reply.entries = batch.entries;
                reply.next_sequence = batch.next;
            }
        }

        if scan.is_stopped {
            let seconds = SCAN_TIME_MAX.as_secs();
            reply.warnings.push(format!(
                "the search stopped after {seconds} s; shorten the time range or add a whole word"
            ));
        }
        if scan.damaged_blocks > 0 {
            self.0.store.count_damage(scan.damaged_blocks);
            reply
                .warnings
                .push(format!("{} damaged blocks of entries were skipped", scan.damaged_blocks));
        }
        Ok(reply)
    }
}

/// Returns the query for the same run of a container, the same object's events, or clusterd's log.
fn same_origin(entry: &Entry) -> Query {
    let names: &[&'static str] = match entry.fields.get("source") {
        Some(source::CONTAINER) => &["source", "uid", "container", "restart"],
        Some(source::EVENT) => &["source", "namespace", "kind", "object"],
        _ => &["source"],
    };
    let fields =
        names.iter().filter_map(|name| Some(Query::field_is(name, entry.fields.get(name)?)));
    fields.fold(Query::everything(), Query::and)
}

fn context(scan: &mut Scan<'_>, anchor: Entry, before: usize, after: usize) -> Vec<Entry> {
    let start = Some((anchor.time, anchor.sequence));
    let mut side = |is_forward: bool, entries_max: usize| {
        scan.search(Page { is_forward, after: start, entries_max, bytes_max: CONTEXT_BYTES_MAX }).0
    };
    let earlier = side(false, before);
    let later = side(true, after);
    earlier.into_iter().rev().chain([anchor]).chain(later).collect()
}
