//! What the store's threads and its handles share: the published state and who waits for what.
//!
//! Why so little: readers load one pointer; writers leave a one-shot sender. No lock is held while
//! the disk works.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{OnceLock, Weak};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, oneshot, watch};

use super::disk::Disk;
use super::encryption::keyring::Encryption;
use super::error::Error;
use super::members::{Consistency, Members, Progress};
use super::raft::wire::mark;
use super::state::lease::Lessor;
use super::state::machine::{Space, State};
use super::txn::{Event, EventKind, Keyspace, TxnReply};
use super::view::View;
use super::watcher::Hub;

/// Old revisions kept put together.
const OLD_VIEWS_MAX: usize = 4;

/// Who leads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// The leader, if one is known.
    pub leader_id: Option<u64>,
    /// The current term: what a leader-only writer puts into [`super::Txn::term`].
    pub term: u64,
    /// This member leads and has applied everything that earlier leaders committed.
    pub is_self: bool,
}

/// Figures for metrics and tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// The last applied log entry.
    pub applied_index: u64,
    /// The last log entry whose effects are flushed with the state.
    pub flushed_index: u64,
    /// The first entry that the log still holds.
    pub log_first_index: u64,
    /// Bytes of the log.
    pub log_bytes: u64,
    /// Syncs of the log so far.
    pub syncs: u64,
    /// Transactions applied so far (since start).
    pub txns: u64,
    /// Keys of all keyspaces.
    pub keys: u64,
    /// Events in the history of all keyspaces.
    pub history_events: u64,
    /// What history weighs.
    pub history_bytes: u64,
    /// Ranges that are watched.
    pub watched_ranges: u64,
    /// Memory that RocksDB holds for unflushed rows and blocks.
    pub disk_memory_bytes: u64,
    /// Writes are refused because the disk is nearly full.
    pub disk_full: bool,
}

/// What a person must look at, in etcd's words. Each ends by itself, once its reason has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Alarm {
    /// The disk is nearly full: writes are refused, or left to members that have room.
    NoSpace,
    /// When the members' states were last compared, this one's was another.
    Corrupt,
}

impl Alarm {
    /// All that there are.
    pub const ALL: [Self; 2] = [Self::NoSpace, Self::Corrupt];

    /// As etcd's tools print it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

/// Who waits for a transaction.
pub(super) struct Waiter {
    pub(super) reply: oneshot::Sender<Result<TxnReply, Error>>,
    /// Its share of the bytes under way; given back with the reply.
    pub(super) _permit: OwnedSemaphorePermit,
}

/// Transactions that share a log entry, until that entry comes by.
pub(super) struct Group {
    pub(super) waiters: Vec<Waiter>,
    pub(super) only_deletes: bool,
    /// What is submitted again if it may have got lost; `None` where it cannot.
    pub(super) data: Option<Arc<Vec<u8>>>,
    /// How often a leader was given it.
    pub(super) attempts: u64,
    /// So many of them, from the first on, did not take it.
    pub(super) refused: u64,
    /// The tick at which it is submitted again.
    pub(super) again: u64,
}

impl Group {
    /// Answers everyone why it is not taken, after so many attempts: if one of them may have reached a
    /// log, nobody knows what becomes of it.
    pub(super) fn refuse(self, attempts: u64, why: &Error) {
        let none_was_taken = self.refused == attempts;
        self.fail(if none_was_taken { why } else { &Error::Unknown });
    }

    /// Answers everyone with an error.
    pub(super) fn fail(self, error: &Error) {
        for waiter in self.waiters {
            let _ = waiter.reply.send(Err(error.clone()));
        }
    }
}

/// Who runs here.
pub(super) struct Run {
    /// This member.
    pub(super) member: u64,
    /// Tells this run's proposals from those of every earlier one.
    pub(super) session: u64,
    /// Tells this member's election timeouts from those of others.
    pub(super) salt: u64,
    pub(super) cluster_id: String,
}

/// What all parts share.
pub(super) struct Shared {
    /// The newest cluster version that this member supports. Tests raise it to act as a later release.
    pub(super) supported_version: AtomicU32,
    pub(super) member: u64,
    pub(super) session: u64,
    pub(super) salt: u64,
    pub(super) cluster_id: String,
    /// The cluster's mark in messages between members.
    pub(super) mark: [u8; 8],
    pub(super) state: ArcSwap<State>,
    pub(super) applied: watch::Sender<u64>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) members: watch::Sender<Members>,
    /// What the leader knows of the members.
    pub(super) progress: Mutex<Vec<Progress>>,
    /// What is known of the members' states.
    pub(super) consistency: watch::Sender<Vec<Consistency>>,
    pub(super) hub: Hub,
    /// By number.
    pub(super) waiting: Mutex<BTreeMap<u64, Group>>,
    pub(super) expiry: Expiry,
    pub(super) lessor: Lessor,
    /// This member leads and there is no other: its applied state is linearizable as it stands.
    pub(super) alone: AtomicBool,
    pub(super) counters: Counters,
    /// The directory, while the store's threads have it open.
    pub(super) disk: OnceLock<Weak<Disk>>,
    /// How that is encrypted.
    pub(super) encryption: watch::Sender<Option<Encryption>>,
    /// The last old revisions that were put together: a paged list asks for the same one often.
    old_views: Mutex<VecDeque<(Keyspace, View)>>,
}

#[derive(Default)]
pub(super) struct Counters {
    /// The last log entry whose effects are among the state's rows, flushed or not.
    pub(super) written_index: AtomicU64,
    pub(super) flushed_index: AtomicU64,
    pub(super) log_first_index: AtomicU64,
    pub(super) log_bytes: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) txns: AtomicU64,
    pub(super) disk_memory_bytes: AtomicU64,
    pub(super) disk_full: AtomicBool,
    pub(super) disk_cramped: AtomicBool,
}

impl Shared {
    pub(super) fn new(run: Run, members: Members, state: State) -> Self {
        let Run { member, session, salt, cluster_id } = run;
        let expiry = Expiry::default();
        expiry.load(&state);
        let lessor = Lessor::default();
        lessor.load(&state.leases);
        let hub = Hub::default();
        hub.publish(&state, std::iter::empty());
        let counters = Counters { written_index: state.index.into(), ..Counters::default() };
        Self {
            member,
            session,
            salt,
            mark: mark(&cluster_id),
            cluster_id,
            members: watch::Sender::new(members),
            progress: Mutex::new(Vec::new()),
            consistency: watch::Sender::default(),
            applied: watch::Sender::new(state.index),
            state: ArcSwap::from_pointee(state),
            leadership: watch::Sender::new(Leadership::default()),
            hub,
            waiting: Mutex::new(BTreeMap::new()),
            expiry,
            lessor,
            supported_version: AtomicU32::new(crate::stdx::format::SUPPORTED),
            alone: AtomicBool::new(false),
            counters,
            disk: OnceLock::new(),
            encryption: watch::Sender::new(None),
            old_views: Mutex::new(VecDeque::new()),
        }
    }

    /// Answers everyone who waits for a transaction with an error.
    pub(super) fn fail_waiting(&self, error: &Error) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.into_values().for_each(|group| group.fail(error));
    }

    /// The keyspace at an old revision that history reaches.
    pub(super) fn old_view(&self, keyspace: Keyspace, space: &Space, revision: u64) -> View {
        let known = |kept: &&(Keyspace, View)| kept.0 == keyspace && kept.1.revision == revision;
        if let Some((_, view)) = self.old_views.lock().iter().find(known) {
            return view.clone();
        }
        let view = View { revision, map: space.map_at(revision) };
        let mut kept = self.old_views.lock();
        kept.truncate(OLD_VIEWS_MAX - 1);
        kept.push_front((keyspace, view.clone()));
        view
    }

    /// History was dropped: what it kept alive goes too.
    pub(super) fn forget_views_before(&self, keyspace: Keyspace, revision: u64) {
        self.old_views.lock().retain(|(of, view)| *of != keyspace || view.revision >= revision);
    }

    /// The state was replaced, and may have been wrong.
    pub(super) fn forget_old_views(&self) {
        self.old_views.lock().clear();
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.counters.disk_full.load(Ordering::Relaxed)
    }

    /// Whether half of the reserve is gone too. The state's rows wait then: they and the merges that they
    /// set off can be more than the ballast, and the log holds all that they say.
    pub(super) fn is_disk_cramped(&self) -> bool {
        self.counters.disk_cramped.load(Ordering::Relaxed)
    }

    pub(super) fn alarms(&self) -> Vec<(u64, Alarm)> {
        let full = self.is_disk_full().then_some((self.member, Alarm::NoSpace));
        let compared = self.consistency.borrow();
        let odd = compared.iter().filter(|member| member.agrees == Some(false));
        full.into_iter().chain(odd.map(|member| (member.id, Alarm::Corrupt))).collect()
    }

    pub(super) fn stats(&self) -> Stats {
        let state = self.state.load();
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let sum = |of: fn(&Space) -> usize| state.spaces.iter().map(of).sum::<usize>() as u64;
        Stats {
            applied_index: state.index,
            flushed_index: load(&self.counters.flushed_index),
            log_first_index: load(&self.counters.log_first_index),
            log_bytes: load(&self.counters.log_bytes),
            syncs: load(&self.counters.syncs),
            txns: load(&self.counters.txns),
            keys: sum(|space| space.map.len()),
            history_events: sum(|space| space.history.len()),
            history_bytes: sum(|space| space.history_bytes),
            watched_ranges: self.hub.ranges() as u64,
            disk_memory_bytes: load(&self.counters.disk_memory_bytes),
            disk_full: self.is_disk_full(),
        }
    }
}

/// Keys that expire, soonest first.
#[derive(Default)]
pub(super) struct Expiry {
    due: Mutex<BTreeSet<(u64, Keyspace, Bytes)>>,
    /// Told when something is added that may be sooner than all else.
    pub(super) sooner: Notify,
}

impl Expiry {
    /// Starts again from a whole state.
    pub(super) fn load(&self, state: &State) {
        let mut due = self.due.lock();
        due.clear();
        for keyspace in Keyspace::ALL {
            let entries = state.space(keyspace).map.values();
            due.extend(entries.filter_map(|entry| {
                entry.expires_at_ms.map(|at| (at, keyspace, entry.key.clone()))
            }));
        }
        drop(due);
        self.sooner.notify_one();
    }

    /// Follows a change.
    pub(super) fn follow(&self, keyspace: Keyspace, event: &Event) {
        let before = event.prev.as_ref().and_then(|prev| prev.expires_at_ms);
        let put = event.kind == EventKind::Put;
        let after = if put { event.entry.expires_at_ms } else { None };
        if before == after {
            return;
        }
        let mut due = self.due.lock();
        if let Some(at) = before {
            due.remove(&(at, keyspace, event.entry.key.clone()));
        }
        if let Some(at) = after {
            let sooner = due.first().is_none_or(|first| at < first.0);
            due.insert((at, keyspace, event.entry.key.clone()));
            drop(due);
            if sooner {
                self.sooner.notify_one();
            }
        }
    }

    /// When the next key expires.
    pub(super) fn next(&self) -> Option<u64> {
        self.due.lock().first().map(|first| first.0)
    }

    /// Up to `most` keys that are due at `now`.
    pub(super) fn due(&self, now: u64, most: usize) -> Vec<(Keyspace, Bytes)> {
        let due = self.due.lock();
        let found = due.iter().take_while(|(at, ..)| *at <= now).take(most);
        found.map(|(_, keyspace, key)| (*keyspace, key.clone())).collect()
    }
}
