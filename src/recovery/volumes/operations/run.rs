//! A running operation and its status.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::json;
use tokio::sync::{Mutex, watch};

use crate::client::{PatchKind, WriteOptions};
use crate::model::volume_operations::{FailureReason, WAIT};
use crate::model::volume_operations::{OperationSpec, OperationStatus, Phase, VolumeOperation};
use crate::object::Status;
use crate::object::storage_class::BY_ADMINISTRATOR;
use crate::reconcile::change::reference_to;
use crate::reconcile::{EventType, Object, ObjectKey};
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::planner::promote::Refusal;
use crate::recovery::volumes::state::State;
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::retry::Retry;
use crate::volume_worker::job::Progress;

/// The least time between two writes of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
const RESULT_RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

pub(super) struct Run {
    pub state: Arc<State>,
    operation: Arc<VolumeOperation>,
    status: watch::Sender<OperationStatus>,
    /// Keeps an older status from overtaking a newer one.
    writing: Mutex<()>,
}

impl Run {
    pub fn new(state: Arc<State>, operation: Arc<VolumeOperation>) -> Self {
        let mut status =
            OperationStatus { phase: Phase::Running, waiting: false, ..operation.status.clone() };
        status.cluster.get_or_insert_with(|| (state.identity)().id);
        Self { state, operation, status: watch::Sender::new(status), writing: Mutex::default() }
    }

    pub fn uid(&self) -> &str {
        self.operation.uid()
    }

    pub fn spec(&self) -> &OperationSpec {
        &self.operation.spec
    }

    pub fn is_by_administrator(&self) -> bool {
        self.operation.annotation(BY_ADMINISTRATOR).is_some()
    }

    /// Returns the PVC that is backed up, moved or filled.
    pub fn claim(&self) -> ObjectKey {
        let spec = self.spec();
        ObjectKey::new(self.operation.namespace(), spec.to.as_ref().unwrap_or(&spec.claim))
    }

    pub fn keys(&self, claims: &[String]) -> Vec<ObjectKey> {
        claims.iter().map(|name| ObjectKey::new(self.operation.namespace(), name)).collect()
    }

    pub fn status(&self) -> OperationStatus {
        self.status.borrow().clone()
    }

    pub fn update(&self, change: impl FnOnce(&mut OperationStatus)) {
        self.status.send_if_modified(|status| {
            let before = status.clone();
            change(status);
            *status != before
        });
    }

    pub fn warn(&self, message: String) {
        if !self.status().warnings.contains(&message) {
            tracing::warn!("{message}");
            self.update(|status| status.warnings.push(message));
        }
    }

    pub fn step(&self, message: String) {
        tracing::info!("{message}");
        self.update(|status| status.message = message);
        self.set_progress(Progress::default());
    }

    pub fn set_progress(&self, progress: Progress) {
        self.update(|status| {
            status.done_bytes = progress.done_bytes;
            status.total_bytes = progress.total_bytes;
            status.paused_millis = status.paused_millis.max(progress.paused_millis);
        });
    }

    /// Writes the status now. It fails on a former leader, and once the operation is deleted.
    pub async fn save(&self) -> Result<()> {
        let _writing = self.writing.lock().await;
        let patch = json!({"metadata": {"uid": self.uid()}, "status": self.status()});

        let target = self.operation.target().sub("status");
        self.state.client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
        Ok(())
    }

    /// Waits while the operation has the annotation [`WAIT`].
    pub async fn wait_for_release(&self) -> Result<()> {
        let operations = &self.state.operations;
        let mut changes = operations.changes();
        let is_held = || {
            operations
                .get_by_key(&self.operation.key())
                .is_some_and(|current| current.annotation(WAIT).is_some())
        };
        if !is_held() {
            return Ok(());
        }

        self.update(|status| status.waiting = true);
        self.step(format!("waiting until the annotation {WAIT} is removed"));
        self.save().await?;
        let released = async { while is_held() && changes.changed().await.is_ok() {} };
        let released = tokio::time::timeout(WAIT_MAX, released).await;

        // The write fails if the operation was deleted instead.
        self.update(|status| (status.waiting, status.message) = (false, String::new()));
        released.map_err(|_| Error::NotReleased)?;
        self.save().await
    }

    /// Publishes the progress of `work`, and then its result.
    pub async fn report(&self, work: BoxFuture<'_, Result<String>>) {
        let finishing = async {
            // An operation that never finished would keep its volume from pods.
            let result = AssertUnwindSafe(work).catch_unwind().await;
            self.finish(result.unwrap_or_else(|_| Err(Status::internal("it panicked").into())))
                .await;
        };

        tokio::select! {
            () = finishing => {}
            () = self.publish_progress() => {}
        }
    }

    async fn publish_progress(&self) {
        let mut changes = self.status.subscribe();
        changes.mark_changed();

        while changes.changed().await.is_ok() {
            if let Err(error) = self.save().await {
                tracing::debug!(operation = %self.operation.key(), %error, "failed to write progress");
            }
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }

    async fn finish(&self, result: Result<String>) {
        if let Err(Error::Refused(Refusal::Ambiguous { choices, .. })) = &result {
            self.update(|status| status.choices = choices.iter().map(|it| it.id.clone()).collect());
        }

        let phase = if result.is_ok() { Phase::Succeeded } else { Phase::Failed };
        let reason =
            result.as_ref().is_err_and(Error::shows_full_disk).then_some(FailureReason::NoRoom);
        let message = result.unwrap_or_else(|error| error.to_string());

        if let Some(claim) = self.state.caches.claims.get_by_key(&self.claim()) {
            let kind = if phase == Phase::Failed { EventType::Warning } else { EventType::Normal };
            let reason = format!("{:?}{phase:?}", self.spec().kind);
            self.state.recorder.event(&reference_to(&*claim), kind, &reason, message.clone());
        }

        self.step(message);
        self.update(|status| {
            status.phase = phase;
            status.reason = reason;
            status.waiting = false;
            status.completion_time = Some(self.state.clock.now());
        });

        // This task is cancelled when the operation is deleted, or the leadership ends.
        let mut retry = Retry::new(RESULT_RETRY);
        while self.save().await.is_err() {
            retry.sleep().await;
        }
    }
}
