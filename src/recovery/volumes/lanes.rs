//! Keeps the jobs of one PVC from interfering with each other, and remembers how its background jobs ended.
//!
//! Each PVC has a few *lanes*, one for each kind of work, and each lane runs one job at a time. A background
//! job starts only if its lane is free for all of its PVCs. An operation that replaces or moves the data
//! takes all lanes, and cancels the background jobs in them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::error::{Error, Result};
use crate::reconcile::{ObjectKey, Queue};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::backoff::Backoff;

const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// The delays after reading a backup back has found damage. Each attempt downloads a whole backup, which can
/// cost money.
const READ_BACK_RETRY: Backoff =
    Backoff::new(Duration::from_secs(30), Duration::from_secs(6 * 3600));
/// The delays after a job could not start, as for lack of a node. Such a job has cost nothing and paused no
/// pod.
const START_RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(20));
/// How often a transient error must occur before it is reported. A node's restart interrupts its jobs.
const TRANSIENT_FAILURES_MAX: u32 = 3;
/// The delay before another try while a lane is taken. A PVC is not told when another PVC's lane becomes
/// free.
const BUSY_RETRY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(super) enum Lane {
    Backup,
    /// Everything that touches the volume's copies on other nodes.
    Standby,
    CleanUp,
    RestoreTest,
    Size,
    /// Only operations use it.
    Checkpoint,
    /// The records of the live data. Jobs of the other lanes enter it briefly, so it comes last.
    Lineage,
}

const LANES: [Lane; 7] = [
    Lane::Backup,
    Lane::Standby,
    Lane::CleanUp,
    Lane::RestoreTest,
    Lane::Size,
    Lane::Checkpoint,
    Lane::Lineage,
];

/// A background job, and the PVCs that it works on.
#[derive(Clone)]
pub(super) struct LaneJob {
    pub lane: Lane,
    pub claims: Vec<ObjectKey>,
}

/// How the jobs of a lane have ended under this leader.
#[derive(Clone, Default)]
pub(super) struct History {
    /// When the last successful job started.
    pub succeeded_at: Option<Timestamp>,
    /// How long that job took.
    pub duration: Duration,
    pub error: Option<String>,
    failures: u32,
    retry_at: Option<Instant>,
}

#[derive(Default)]
struct LaneState {
    lock: Arc<tokio::sync::Mutex<()>>,
    background: CancellationToken,
    history: History,
    /// The sequence number of the copy that the lane's job is making.
    copy: Option<u64>,
}

#[derive(Default)]
pub(super) struct Lanes {
    claims: Mutex<HashMap<ObjectKey, [LaneState; LANES.len()]>>,
    /// The queue that gets the PVCs to reconcile, as when a lane has become free.
    pub observer: Mutex<Option<Queue<ObjectKey>>>,
}

pub(super) struct LaneGuard {
    lanes: Arc<Lanes>,
    claim: ObjectKey,
    lane: Lane,
    lock: Option<OwnedMutexGuard<()>>,
}

impl Drop for LaneGuard {
    fn drop(&mut self) {
        self.lanes.with(&self.claim, self.lane, |state| state.copy = None);

        // The reconcile must find the lane free.
        self.lock.take();
        self.lanes.wake(&self.claim, Duration::ZERO);
    }
}

impl Lanes {
    fn with<T>(&self, claim: &ObjectKey, lane: Lane, visit: impl FnOnce(&mut LaneState) -> T) -> T {
        visit(&mut self.claims.lock().entry(claim.clone()).or_default()[lane as usize])
    }

    pub fn wake(&self, claim: &ObjectKey, delay: Duration) {
        if let Some(queue) = &*self.observer.lock() {
            queue.add_after(claim.clone(), delay);
        }
    }

    pub fn history(&self, claim: &ObjectKey, lane: Lane) -> History {
        self.with(claim, lane, |state| state.history.clone())
    }

    pub fn clear_history(&self, claim: &ObjectKey, lane: Lane) {
        self.with(claim, lane, |state| state.history = History::default());
    }

    /// Notes that an operation, which began at `started`, has done the work of the lane's job.
    pub fn note_success(&self, claim: &ObjectKey, lane: Lane, started: Timestamp) {
        self.with(claim, lane, |state| state.history.record(&Ok(()), started, Duration::ZERO));
    }

    /// Notes that the job in `lane` makes the copy `sequence`. Returns the number of a copy that another
    /// lane is making.
    pub fn begin_copy(&self, claim: &ObjectKey, lane: Lane, sequence: Option<u64>) -> Option<u64> {
        let mut claims = self.claims.lock();
        let lanes = claims.get_mut(claim)?;

        lanes[lane as usize].copy = sequence;
        lanes.iter().filter_map(|state| state.copy).find(|other| Some(*other) != sequence)
    }

    pub fn try_enter(self: &Arc<Self>, claim: &ObjectKey, lane: Lane) -> Option<LaneGuard> {
        let lock = self.with(claim, lane, |state| state.lock.clone()).try_lock_owned().ok()?;
        Some(LaneGuard { lanes: self.clone(), claim: claim.clone(), lane, lock: Some(lock) })
    }

    pub async fn enter(self: &Arc<Self>, claim: &ObjectKey, lane: Lane) -> LaneGuard {
        let lock = self.with(claim, lane, |state| state.lock.clone()).lock_owned().await;
        LaneGuard { lanes: self.clone(), claim: claim.clone(), lane, lock: Some(lock) }
    }

    /// Takes all lanes of some PVCs, and cancels their background jobs. `claims` must be in the order of
    /// their names.
    pub async fn take_over(self: &Arc<Self>, claims: &[ObjectKey]) -> Vec<LaneGuard> {
        let mut guards = Vec::new();
        for lane in LANES {
            for claim in claims {
                // Joining the queue first keeps another background job from taking the cancelled one's place.
                let cancel = async { self.with(claim, lane, |state| state.background.cancel()) };
                let (guard, ()) = futures::future::join(self.enter(claim, lane), cancel).await;

                self.clear_history(claim, lane);
                guards.push(guard);
            }
        }

        guards
    }

    /// Starts a background job for `claim`, unless a lane is taken or the PVC's own lane waits for a retry.
    /// In every case, the PVC is reconciled again afterwards.
    pub fn start(
        self: &Arc<Self>,
        tasks: &Tasks,
        claim: &ObjectKey,
        job: &LaneJob,
        now: Timestamp,
        work: BoxFuture<'static, Result<()>>,
    ) {
        let lane = job.lane;
        let started = Instant::now();
        if let Some(at) = self.history(claim, lane).retry_at.filter(|at| *at > started) {
            return self.wake(claim, at - started);
        }

        let stop = tasks.stop_token().child_token();
        let Some(guards) = self.try_enter_all(job, &stop) else {
            if job.claims.len() > 1 {
                self.wake(claim, BUSY_RETRY);
            }
            return;
        };

        let run = async move {
            // A cluster at rest copies too, so only a change of health is logged at a higher level.
            tracing::debug!("the job starts");
            let Some(result) = stop.run_until_cancelled(work).await else {
                tracing::debug!("the job is cancelled");
                return;
            };
            tracing::debug!(succeeded = result.is_ok(), "the job has ended");

            for guard in &guards {
                guard.lanes.with(&guard.claim, lane, |state| {
                    state.history.record(&result, now, started.elapsed());
                });
            }
        };

        let span = tracing::info_span!(parent: None, "volume job", ?lane, %claim);
        tasks.spawn_once(format!("volume {lane:?} {claim}"), run.instrument(span));
    }

    fn try_enter_all(
        self: &Arc<Self>,
        job: &LaneJob,
        stop: &CancellationToken,
    ) -> Option<Vec<LaneGuard>> {
        let mut all = self.claims.lock();
        let mut locks = Vec::new();
        for claim in &job.claims {
            let state = &all.entry(claim.clone()).or_default()[job.lane as usize];
            locks.push(state.lock.clone().try_lock_owned().ok()?);
        }

        let guards = job.claims.iter().zip(locks).map(|(claim, lock)| {
            all.entry(claim.clone()).or_default()[job.lane as usize].background = stop.clone();
            LaneGuard {
                lanes: self.clone(),
                claim: claim.clone(),
                lane: job.lane,
                lock: Some(lock),
            }
        });
        Some(guards.collect())
    }

    /// Cancels the background jobs of a PVC that is gone, and forgets the PVC once its lanes are free.
    pub fn forget(&self, claim: &ObjectKey) {
        let mut claims = self.claims.lock();
        let Some(lanes) = claims.get(claim) else { return };

        lanes.iter().for_each(|lane| lane.background.cancel());
        if lanes.iter().all(|lane| Arc::strong_count(&lane.lock) == 1) {
            claims.remove(claim);
        }
    }
}

impl History {
    fn record(&mut self, result: &Result<()>, started: Timestamp, duration: Duration) {
        let Err(error) = result else {
            if self.error.is_some() {
                tracing::info!("the job succeeds again");
            }
            *self = Self { succeeded_at: Some(started), duration, ..Self::default() };
            return;
        };

        let backoff = match error {
            Error::StillDamaged(_) => READ_BACK_RETRY,
            Error::Job { .. } => RETRY,
            _ => START_RETRY,
        };
        self.failures += 1;
        self.retry_at = Some(Instant::now() + backoff.delay(self.failures));

        if !error.is_transient() || self.failures >= TRANSIENT_FAILURES_MAX {
            if self.error.is_none() {
                tracing::info!(%error, "the job has begun to fail");
            }
            self.error = Some(error.to_string());
        }
    }
}
