//! One simulated member: its disk, its clock, and the process that runs on them or does not.
//!
//! Why all real but the threads: the node, the apply code and the handle are those of a master. What
//! the Raft thread gives to others waits here in queues until the world lets it happen.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;

use super::oracle::Truth;
use crate::stdx::clock::Clock;
use crate::store::disk::deferred_writes::Unwritten;
use crate::store::disk::memory::Medium;
use crate::store::error::Error;
use crate::store::lifecycle::{Recovery, recover};
use crate::store::raft::node::{Node, Parts};
use crate::store::raft::{Helpers, Input, Transport};
use crate::store::state::apply::{Applier, Work};
use crate::store::{Config, Store};

/// Wall time at the beginning of every run, in milliseconds.
pub(super) const START_MS: i64 = 1_800_000_000_000;

/// A member's clock: monotonic time is the world's, wall time may be elsewhere.
#[derive(Default)]
pub(super) struct MemberClock {
    now_ms: AtomicU64,
    off_ms: AtomicI64,
}

impl MemberClock {
    pub(super) fn set(&self, now_ms: u64) {
        self.now_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Puts the wall clock so far from where it should be.
    pub(super) fn put_off(&self, ms: i64) {
        self.off_ms.store(ms, Ordering::Relaxed);
    }

    pub(super) fn wall_ms(&self) -> i64 {
        START_MS + self.now_ms.load(Ordering::Relaxed) as i64 + self.off_ms.load(Ordering::Relaxed)
    }
}

impl Clock for MemberClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millisecond(self.wall_ms()).expect("a time in this millennium")
    }
    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.now_ms.load(Ordering::Relaxed))
    }
}

/// Messages that a member has sent in its turn.
#[derive(Default)]
pub(super) struct Outbox {
    pub(super) messages: Mutex<Vec<(u64, Vec<u8>)>>,
    /// Members that refuse connections.
    pub(super) refusing: Mutex<Vec<u64>>,
}

impl Transport for Outbox {
    fn send(&self, to: u64, message: Vec<u8>) -> bool {
        let reached = !self.refusing.lock().contains(&to);
        if reached {
            self.messages.lock().push((to, message));
        }
        reached
    }
}

/// The apply thread's place.
struct Desk {
    applier: Applier,
    work: Receiver<Work>,
    next: Option<Work>,
    truth: Rc<RefCell<Truth>>,
    /// Where the log ended at the start: until then the state may lack some history.
    whole_from: u64,
}

impl Desk {
    fn waits(&mut self) -> bool {
        if self.next.is_none() {
            self.next = self.work.try_recv().ok();
        }
        self.next.is_some()
    }

    fn step(&mut self) -> Result<bool, Error> {
        if !self.waits() {
            return Ok(false);
        }
        let Some(work) = self.next.take() else { return Ok(false) };
        if let Work::Entries(entries) = &work {
            self.truth.borrow_mut().committed(entries);
        }
        self.applier.take(work)?;
        if self.applier.state.index >= self.whole_from {
            self.truth.borrow_mut().applied(&self.applier.state);
        }
        Ok(true)
    }
}

type Jobs = Rc<RefCell<VecDeque<Box<dyn FnOnce() + Send>>>>;

/// Does in turn what other threads would do.
struct InTurn {
    desk: Rc<RefCell<Desk>>,
    jobs: Jobs,
}

impl Helpers for InTurn {
    fn start(&self, _: &str, job: Box<dyn FnOnce() + Send>) -> Result<(), Error> {
        self.jobs.borrow_mut().push_back(job);
        Ok(())
    }

    fn wait(&self, done: &Receiver<()>) -> Result<(), Error> {
        while self.desk.borrow_mut().step()? {}
        done.try_recv().map_err(|_| Error::Closed)
    }
}

/// A process that runs.
pub(super) struct Process {
    pub(super) store: Store,
    pub(super) outbox: Arc<Outbox>,
    node: Node,
    inputs: Receiver<Input>,
    next: Option<Input>,
    desk: Rc<RefCell<Desk>>,
    jobs: Jobs,
}

impl Process {
    /// Starts on what the disk holds.
    pub(super) fn start(
        mut config: Config,
        medium: &Arc<Medium>,
        session: u64,
        truth: Rc<RefCell<Truth>>,
    ) -> Result<Self, Error> {
        let outbox = Arc::new(Outbox::default());
        config.transport = Some(outbox.clone());
        // Only the ballast would be there, and a simulated disk has none.
        (config.dir, config.ballast_bytes) = (PathBuf::from("/nowhere"), 0);
        let disk = Arc::new(medium.open());
        let Recovery { disk, log, shared, state, .. } = recover(&config, disk, session)?;
        let (to_raft, inputs) = channel();
        let (to_apply, work) = channel();
        let store = Store::over(shared.clone(), to_raft.clone(), &config);
        let applier = Applier {
            disk: disk.clone(),
            shared: shared.clone(),
            inputs: to_raft.clone(),
            state,
            unwritten: Unwritten::default(),
        };
        let whole_from = log.last();
        let desk = Desk { applier, work, next: None, truth, whole_from };
        let desk = Rc::new(RefCell::new(desk));
        let jobs = Jobs::default();
        let helpers = Box::new(InTurn { desk: desk.clone(), jobs: jobs.clone() });
        let parts = Parts { config, disk, log, shared, work: to_apply, inputs: to_raft, helpers };
        let node = Node::new(parts)?;
        Ok(Self { store, outbox, node, inputs, next: None, desk, jobs })
    }

    /// Whether the Raft thread has something to do.
    pub(super) fn input_waits(&mut self) -> bool {
        if self.next.is_none() {
            self.next = self.inputs.try_recv().ok();
        }
        self.next.is_some()
    }

    /// Whether the apply thread has something to do.
    pub(super) fn work_waits(&self) -> bool {
        self.desk.borrow_mut().waits()
    }

    /// Writes the rows of everything applied, as a long log makes it do.
    pub(super) fn write(&self) -> Result<(), Error> {
        self.desk.borrow_mut().applier.write(true)
    }

    /// Whether something waits for a thread of its own.
    pub(super) fn job_waits(&self) -> bool {
        !self.jobs.borrow().is_empty()
    }

    /// Syncs of its log so far.
    pub(super) fn syncs(&self) -> u64 {
        self.store.shared.counters.syncs.load(Ordering::Relaxed)
    }

    /// A turn of the Raft thread.
    pub(super) fn turn(&mut self, tick: bool) -> Result<(), Error> {
        self.input_waits();
        self.node.turn(self.next.take(), &self.inputs, tick).map(|_| ())
    }

    /// One piece of the apply thread's work.
    pub(super) fn work(&self) -> Result<(), Error> {
        self.desk.borrow_mut().step().map(|_| ())
    }

    /// One job of another thread.
    pub(super) fn job(&self) {
        let job = self.jobs.borrow_mut().pop_front();
        if let Some(job) = job {
            job();
        }
    }
}

/// A member, running or not.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) medium: Arc<Medium>,
    pub(super) clock: Arc<MemberClock>,
    pub(super) process: Option<Process>,
    /// It came when the group was there already.
    pub(super) joined: bool,
    /// Counts its processes.
    pub(super) run: u64,
    /// The Raft thread waits for the disk until then.
    pub(super) busy_until: u64,
    /// Nothing of the process runs until then.
    pub(super) frozen_until: u64,
    /// How long a sync takes, at least and at most.
    pub(super) sync_ms: (u64, u64),
    /// How long the apply thread waits before its next piece of work, at least and at most.
    pub(super) apply_ms: (u64, u64),
    /// A turn, a piece of work, a job, the end of a flush are planned.
    pub(super) planned: [bool; 4],
}

impl Member {
    pub(super) fn new(id: u64, free: u64) -> Self {
        Self {
            id,
            medium: Medium::new(free),
            clock: Arc::new(MemberClock::default()),
            process: None,
            joined: false,
            run: 0,
            busy_until: 0,
            frozen_until: 0,
            sync_ms: (0, 2),
            apply_ms: (0, 2),
            planned: [false; 4],
        }
    }
}
