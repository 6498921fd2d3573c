//! The reasons for which a pod stops: deletion, its deadline, and the node's requests to fail or suspend it.

use std::time::Duration;

use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::Worker;
use super::plan::{self, TerminationReason};
use super::registry::{Activity, StopRequest};
use crate::reconcile::{EventType, Object};

impl Worker {
    pub(super) fn termination_reason(&self) -> Option<TerminationReason> {
        if self.gone || self.model.pod.is_deleting() {
            return Some(TerminationReason::Deleted);
        }
        self.failure.as_ref().map(|_| TerminationReason::Failed)
    }

    /// Whether the containers must stop, permanently or for a node shutdown.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_suspended || self.termination_reason().is_some()
    }

    /// Whether no container of the pod will ever start again.
    pub(super) fn has_ended_for_good(&self) -> bool {
        self.termination_reason().is_some() || self.is_completed()
    }

    fn is_completed(&self) -> bool {
        self.model.is_terminal() || plan::is_pod_completed(&self.model, &self.attempts)
    }

    pub(super) fn has_running_containers(&self) -> bool {
        self.attempts.values().any(|list| plan::is_running(list.last()))
    }

    /// Acts on the node's requests to fail, suspend or resume the pod.
    pub(super) fn apply_stop_request(&mut self) {
        let StopRequest { termination, suspension_grace } = self.registration.stop_request();
        let termination_grace = termination.as_ref().and_then(|request| request.grace_seconds);
        let was_stopping = self.is_stopping();

        if let Some(request) =
            termination.filter(|_| self.failure.is_none() && !self.is_completed())
        {
            self.failure = Some((request.reason.clone(), request.message.clone()));
            self.termination = Some(request);
        }

        self.is_suspended = suspension_grace.is_some();
        if let Some(grace) = termination_grace.into_iter().chain(suspension_grace).min() {
            self.shorten_grace_period(grace.max(0));
        }

        match (was_stopping, self.is_stopping()) {
            (false, true) => {
                self.retry_at.clear();
                self.cancel_starts.cancel();
            }
            (true, false) => {
                self.restarts.clear();
                self.retry_at.clear();
                self.undo_stop();
            }
            _ => {}
        }
    }

    /// Lets containers start again, and restores the pod's own grace period.
    pub(super) fn undo_stop(&mut self) {
        self.cancel_starts = CancellationToken::new();
        self.grace = self.model.grace_seconds();
    }

    /// Publishes the pod's stop progress to the pod registry, and releases its resources once no
    /// container runs.
    pub(super) fn publish_activity(&self, is_finished: bool) {
        let is_running = self.has_running_containers();
        if !is_running && self.has_ended_for_good() {
            self.registration.vacate();
        }
        if self.gone || (!is_running && self.has_ended_for_good()) {
            self.registration.release();
        } else {
            // A cluster restore may have brought the pod back.
            self.registration.allocate(&self.model.pod);
        }

        self.registration.set_activity(match is_finished {
            true => Activity::Finished,
            false if self.is_suspended && !is_running && self.busy.is_empty() => {
                Activity::Suspended
            }
            false => Activity::Running,
        });
    }

    /// Applies a shortened grace period to containers that are already being stopped.
    pub(super) fn shorten_grace_period(&mut self, grace: i64) {
        if grace >= self.grace {
            return;
        }

        self.grace = grace;
        for name in &self.busy {
            if let Some(container) = plan::newest(&self.attempts, name)
                && plan::is_running(Some(container))
            {
                self.stop_with_shorter_grace(name, &container.id);
            }
        }
    }

    /// Fails the pod once `activeDeadlineSeconds` is exceeded; otherwise returns the deadline.
    pub(super) fn enforce_active_deadline(&mut self) -> Option<Timestamp> {
        let seconds = self.model.spec().active_deadline_seconds?;
        let status = self.model.pod.status.as_ref();
        let started = status.and_then(|status| status.start_time.as_ref());
        let started = started.map_or(self.first_seen, |time| time.0);
        let deadline = started + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));

        if self.has_ended_for_good() {
            return None;
        }
        if deadline > self.kubelet.clock.now() {
            return Some(deadline);
        }

        let message = "Pod was active on the node longer than the specified deadline".to_owned();
        let model = &self.model;
        self.kubelet.pod_event(model, EventType::Normal, "DeadlineExceeded", message.clone());
        self.failure = Some(("DeadlineExceeded".to_owned(), message));
        self.cancel_starts.cancel();
        None
    }
}
