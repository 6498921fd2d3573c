//! Leases: keys that end together unless somebody renews them in time.
//!
//! Why no time in the state: a wall clock that jumps an hour must end no lease. The log says when a
//! lease was granted and renewed only by its own position; each member counts the seconds from
//! when it applied that, and the leader proposes the end, naming the renewal it saw last, so that a
//! renewal under way wins. A new leader counts anew: without a leader nobody could renew.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::stdx::tasks::{RESTART, Tasks};
use crate::store::error::Error;
use crate::store::txn::{Event, EventKind, Keyspace, Op, Txn};
use crate::store::{Leadership, Store};

/// Most leases whose end is proposed in one go.
const ENDS_PER_PASS_MAX: usize = 500;

/// A lease as the log knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// Its id, never 0.
    pub id: i64,
    /// Seconds that it lives without a renewal.
    pub ttl: u64,
    /// The log entry that granted or last renewed it.
    pub renewed: u64,
}

/// What can happen to a lease. Each is a transaction's only operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseOp {
    /// Makes one; nothing happens where the id is taken.
    Grant {
        /// Its id, never 0.
        id: i64,
        /// Seconds that it lives without a renewal.
        ttl: u64,
    },
    /// Lets it live for its whole time again.
    Renew {
        /// Its id.
        id: i64,
    },
    /// Ends it and deletes its keys.
    Revoke {
        /// Its id.
        id: i64,
        /// Only if this was its last renewal.
        renewed: Option<u64>,
    },
}

/// All leases and their keys.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct Leases {
    all: OrdMap<i64, Lease>,
    /// Known from the entries; not on disk.
    keys: OrdSet<(i64, Bytes)>,
}

impl Leases {
    pub(crate) fn holds(&self, id: i64) -> bool {
        self.all.contains_key(&id)
    }

    pub(crate) fn get(&self, id: i64) -> Option<Lease> {
        self.all.get(&id).copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.behind(None)
    }

    /// Those with a higher id; `None`: all.
    pub(crate) fn behind(&self, id: Option<i64>) -> impl Iterator<Item = &Lease> {
        let from = id.map_or(Bound::Unbounded, Bound::Excluded);
        self.all.range((from, Bound::Unbounded)).map(|(_, lease)| lease)
    }

    pub(crate) fn put(&mut self, lease: Lease) {
        self.all.insert(lease.id, lease);
    }

    pub(crate) fn remove(&mut self, id: i64) {
        self.all.remove(&id);
    }

    pub(crate) fn keys(&self, id: i64) -> Vec<Bytes> {
        let from = self.keys.range((id, Bytes::new())..);
        from.take_while(|(lease, _)| *lease == id).map(|(_, key)| key.clone()).collect()
    }

    pub(crate) fn attach(&mut self, id: i64, key: &Bytes) {
        if id != 0 {
            self.keys.insert((id, key.clone()));
        }
    }

    /// Follows a change of a key.
    pub(crate) fn follow(&mut self, event: &Event) {
        let before = event.prev.as_ref().map_or(0, |prev| prev.lease);
        let after = if event.kind == EventKind::Put { event.entry.lease } else { 0 };
        if before != after {
            if before != 0 {
                self.keys.remove(&(before, event.entry.key.clone()));
            }
            self.attach(after, &event.entry.key);
        }
    }
}

/// When each lease ends, as this member counts.
#[derive(Default)]
pub(crate) struct Lessor {
    counted: Mutex<Counted>,
    changed: Notify,
}

#[derive(Default)]
struct Counted {
    /// What the log said since the last look; `None`: it is gone.
    news: HashMap<i64, Option<Lease>>,
    ends: HashMap<i64, (Instant, Lease)>,
    due: BTreeSet<(Instant, i64)>,
}

impl Counted {
    fn take_news(&mut self, now: Instant) {
        for (id, lease) in std::mem::take(&mut self.news) {
            self.set(id, lease, now);
        }
    }

    fn set(&mut self, id: i64, lease: Option<Lease>, now: Instant) {
        if let Some((end, _)) = self.ends.remove(&id) {
            self.due.remove(&(end, id));
        }
        if let Some(lease) = lease {
            let end = now + Duration::from_secs(lease.ttl);
            self.ends.insert(id, (end, lease));
            self.due.insert((end, id));
        }
    }
}

impl Lessor {
    /// Starts again from a whole state.
    pub(crate) fn load(&self, leases: &Leases) {
        let mut counted = self.counted.lock();
        *counted = Counted::default();
        counted.news = leases.iter().map(|lease| (lease.id, Some(*lease))).collect();
        drop(counted);
        self.changed.notify_one();
    }

    /// Takes what a log entry did. It is counted from the next look on, which is soon.
    pub(crate) fn follow(&self, changes: &[(i64, Option<Lease>)]) {
        if !changes.is_empty() {
            self.counted.lock().news.extend(changes.iter().copied());
            self.changed.notify_one();
        }
    }

    /// What is left of a lease's time.
    pub(crate) fn left(&self, id: i64) -> Option<Duration> {
        let mut counted = self.counted.lock();
        let now = Instant::now();
        counted.take_news(now);
        counted.ends.get(&id).map(|(end, _)| end.saturating_duration_since(now))
    }

    /// Every lease has its whole time again.
    fn count_anew(&self) {
        let mut counted = self.counted.lock();
        let now = Instant::now();
        counted.take_news(now);
        let all: Vec<Lease> = counted.ends.values().map(|(_, lease)| *lease).collect();
        all.into_iter().for_each(|lease| counted.set(lease.id, Some(lease), now));
    }

    /// The leases whose time is over, and when the next one's is.
    fn look(&self) -> (Vec<Lease>, Option<Instant>) {
        let mut counted = self.counted.lock();
        let now = Instant::now();
        counted.take_news(now);
        let over = counted.due.iter().take_while(|(end, _)| *end <= now).take(ENDS_PER_PASS_MAX);
        let over = over.filter_map(|(_, id)| counted.ends.get(id).map(|(_, lease)| *lease));
        (over.collect(), counted.due.first().map(|(end, _)| *end))
    }
}

/// Starts the task that counts, and ends leases where this member leads.
pub(crate) fn spawn(store: &Store, tasks: &Tasks) {
    let store = store.clone();
    tasks.spawn_loop("store leases", RESTART, move || {
        let store = store.clone();
        async move { run(&store).await.map_err(anyhow::Error::from) }
    });
}

async fn run(store: &Store) -> Result<(), Error> {
    let mut leadership = store.leadership();
    let lessor = &store.shared.lessor;
    let mut led = None;
    loop {
        let Leadership { is_self, term, .. } = *leadership.borrow_and_update();
        if is_self && led != Some(term) {
            lessor.count_anew();
            led = Some(term);
        }
        let (over, next) = lessor.look();
        if is_self && !over.is_empty() {
            end(store, term, over).await?;
            continue;
        }
        tokio::select! {
            () = sleep_until(next.filter(|_| is_self)) => {}
            () = lessor.changed.notified() => {}
            changed = leadership.changed() => changed.map_err(|_| Error::Closed)?,
        }
    }
}

async fn sleep_until(end: Option<Instant>) {
    match end {
        Some(end) => tokio::time::sleep_until(end).await,
        None => std::future::pending().await,
    }
}

async fn end(store: &Store, term: u64, over: Vec<Lease>) -> Result<(), Error> {
    let ends = over.into_iter().map(|lease| {
        let op = LeaseOp::Revoke { id: lease.id, renewed: Some(lease.renewed) };
        store.txn(Txn::new(Keyspace::Etcd).then(Op::Lease(op)).in_term(term))
    });
    for outcome in futures::future::join_all(ends).await {
        match outcome {
            // Another leader's work from here on.
            Ok(_) | Err(Error::Fenced { .. } | Error::Unknown) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
