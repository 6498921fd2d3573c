//! Carries out VolumeOperations: one at a time for each PVC, in the order of their creation.
//!
//! An operation can be repeated from its start at any point, as it is by a new leader. Its choices are in its
//! status before it acts on them, and [`switch`] finds out what has been done.

mod backup;
mod checkpoint;
mod cloning;
mod destination;
mod earlier_namespace;
mod relocate;
mod restore;
mod run;
mod staging;
mod switch;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio_util::sync::DropGuard;
use tracing::Instrument;

use self::run::Run;
use super::error::{Error, Result};
use super::repository;
use super::settings::time_between;
use super::state::State;
use crate::model::volume_operations::{OperationKind, Phase, VolumeOperation};
use crate::object::status;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Change, Controller, Object, ObjectKey, Queue};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;

/// The operations that one namespace runs at a time.
const RUNNING_MAX: usize = 16;
/// How long a finished operation with a generated name stays. One with a fixed name may come from a manifest,
/// which would create it again and so repeat a restore.
const FINISHED_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The retries of an operation last for about a minute, which covers a restart of clusterd on a node.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
const RETRIES_MAX: u32 = 10;

pub(super) struct OperationController {
    state: Arc<State>,
    /// The tasks of the unfinished operations, by namespace and uid. Removing one cancels it.
    running: Mutex<HashMap<String, HashMap<String, DropGuard>>>,
}

impl OperationController {
    pub fn new(state: Arc<State>) -> Self {
        Self { state, running: Mutex::default() }
    }

    fn start_and_cancel(&self, namespace: &str, mut operations: Vec<Arc<VolumeOperation>>) {
        let mut all = self.running.lock();
        let mut running = all.remove(namespace).unwrap_or_default();

        operations.retain(|it| !it.status.phase.is_finished() && !it.is_deleting());
        running.retain(|uid, _| operations.iter().any(|operation| operation.uid() == uid));

        // A pending operation still has the revision of its creation.
        operations.sort_unstable_by_key(|it| {
            (!running.contains_key(it.uid()), it.status.phase == Phase::Pending, it.revision())
        });

        let mut busy_claims = HashSet::new();
        for operation in &operations {
            // A failover must not wait behind operations that need the lost node.
            let is_urgent = operation.spec.kind == OperationKind::Failover;
            let claim = operation.spec.to.as_ref().unwrap_or(&operation.spec.claim);
            let is_for_images = operation.spec.kind == OperationKind::RestoreImages;
            let is_next = busy_claims.insert((claim, is_urgent, is_for_images));
            let limit = if is_urgent { 2 * RUNNING_MAX } else { RUNNING_MAX };

            if is_next && running.len() < limit && !running.contains_key(operation.uid()) {
                running.insert(operation.uid().to_owned(), self.spawn(operation));
            }
        }

        if !running.is_empty() {
            all.insert(namespace.to_owned(), running);
        }
    }

    fn spawn(&self, operation: &Arc<VolumeOperation>) -> DropGuard {
        let stop = self.state.tasks.stop_token().child_token();
        let guard = stop.clone().drop_guard();

        let run = Run::new(self.state.clone(), operation.clone());
        let span = tracing::info_span!("volume operation", name = %operation.key());
        self.state.tasks.spawn_once(format!("volume operation {}", operation.key()), async move {
            let work = run.report(Box::pin(attempt_with_retries(&run)));
            stop.run_until_cancelled(work).instrument(span).await;
        });
        guard
    }
}

#[async_trait]
impl Controller for OperationController {
    fn name(&self) -> &'static str {
        "volume-operation"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.state.caches_to_sync()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.state.operations.subscribe_to_changes(move |event| {
            if let Some(operation) = event.newest() {
                queue.add_batched(ObjectKey::new("", operation.namespace()));
            }
        })]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let operations = self.state.operations.keys().into_iter();
        operations.map(|key| ObjectKey::new("", key.namespace)).collect()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> status::Result<Action> {
        let operations = self.state.operations.list(&key.name);
        pass.record_objects(operations.len());
        self.start_and_cancel(&key.name, operations.clone());

        let now = self.state.clock.now();
        for operation in operations.iter().filter(|it| it.metadata.generate_name.is_some()) {
            let age = operation.status.completion_time.map(|time| time_between(time, now));
            if age > Some(FINISHED_LIFETIME) && !operation.is_deleting() {
                pass.apply(Change::delete(&**operation)).await?;
            }
        }

        Ok(Action::Await)
    }
}

async fn attempt_with_retries(run: &Run) -> Result<String> {
    let mut retry = Retry::new(RETRY);
    loop {
        match attempt(run).await {
            Err(error) if error.is_transient() && retry.failures() < RETRIES_MAX => {
                run.update(|status| status.waiting = false);
                run.step(format!("retrying: {error}"));
                retry.sleep().await;
            }
            result => return result,
        }
    }
}

/// Runs an operation once from its start, and returns a description of the result.
async fn attempt(run: &Run) -> Result<String> {
    if run.status().cluster != Some((run.state.identity)().id) {
        return Err(Error::OtherCluster);
    }

    match run.spec().kind {
        OperationKind::Backup => backup::back_up(run).await,
        OperationKind::Restore | OperationKind::Undelete => restore::restore(run).await,
        OperationKind::Checkpoint => checkpoint::checkpoint(run).await,
        OperationKind::Clone => cloning::clone_volumes(run).await,
        OperationKind::Move => relocate::move_volumes(run).await,
        OperationKind::Failover => relocate::fail_over(run).await,
        OperationKind::RestoreImages => {
            run.step("restoring pushed images".to_owned());
            let namespace = run.claim().namespace;
            let ids = &run.spec().images;
            repository::images::restore(&run.state, &namespace, ids, run.is_by_administrator())
                .await
        }
    }
}
