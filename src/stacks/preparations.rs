//! Runs the preparations of deployments beside the passes, a few at a time.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::error::{Error, Result};
use super::live::Live;
use super::prepare::{self, Finished};
use super::scope::Scope;
use crate::model::stack::kind::Stack;
use crate::reconcile::{Object, ObjectKey, Queue};
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::tasks::Tasks;

const PREPARATIONS_MAX: usize = 16;
const PREPARATIONS_PER_NAMESPACE: usize = 2;

pub(super) enum Progress {
    /// With what it is doing, if that is worth telling.
    Running(String),
    Done(Box<Result<Finished>>),
}

/// A preparation that has been started. Dropping it cancels the preparation.
pub(super) struct Started {
    progress: Arc<Mutex<Progress>>,
    _cancel: DropGuard,
}

impl Started {
    pub(super) fn take_progress(&self) -> Progress {
        std::mem::replace(&mut self.progress.lock(), Progress::Running(String::new()))
    }
}

pub(super) struct Preparations {
    tasks: Tasks,
    turns: Turns,
    /// Gets the key of a Stack whose preparation has news.
    pub queue: Mutex<Queue<ObjectKey>>,
}

impl Preparations {
    pub(super) fn new(tasks: &Tasks) -> Self {
        let turns = Turns::with_share(PREPARATIONS_MAX, PREPARATIONS_PER_NAMESPACE);
        Self { tasks: tasks.clone(), turns, queue: Mutex::new(Queue::new()) }
    }

    pub(super) fn start(&self, scope: &Scope, stack: Stack, live: Live) -> Started {
        let progress = Arc::new(Mutex::new(Progress::Running(String::new())));
        let cancelled = CancellationToken::new();
        let started =
            Started { progress: progress.clone(), _cancel: cancelled.clone().drop_guard() };

        let queue = self.queue.lock().clone();
        let key = stack.key();
        let publish = move |latest: Progress| {
            *progress.lock() = latest;
            queue.add(key.clone());
        };

        let scope = scope.clone();
        let turns = self.turns.clone();
        let work = async move {
            let _turn = turns.acquire(&Tenant::namespace(&scope.namespace)).await;
            let rollout = stack.status.deployment.clone().unwrap_or_default();
            let report = |message| publish(Progress::Running(message));

            let result = AssertUnwindSafe(prepare::run(&scope, &stack, &rollout, live, &report))
                .catch_unwind()
                .await;
            let result = result.unwrap_or_else(|_panic| {
                Err(Error::Refused("the controller has failed; see the master's log".to_owned()))
            });
            publish(Progress::Done(Box::new(result)));
        };

        let stop = self.tasks.stop_token();
        self.tasks.spawn_once("preparation of a stack", async move {
            stop.run_until_cancelled(cancelled.run_until_cancelled(work.boxed())).await;
        });
        started
    }
}
