//! A pod worker's API writes: status updates, and the final deletion of the pod.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::plan::{POD_KEY, Round};
use super::status::{self, StatusInputs, TrueCondition, restart_all};
use super::{OperationResult, Termination, WRITE_RETRY, Worker, ops, plan};
use crate::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use crate::object::Status;
use crate::reconcile::{CacheEntry, Object};
use crate::runtime::{devices, engine_outage};

impl Worker {
    /// Computes the pod's current status.
    fn current_status(&self) -> core::PodStatus {
        // As upstream, a terminated pod stays Running until its containers have stopped.
        let is_draining = self.termination.is_some() && self.has_running_containers();
        let draining = is_draining.then(|| self.status_with_failure(None));
        let mut status = draining
            .filter(|status| !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")))
            .unwrap_or_else(|| self.status_with_failure(self.failure.as_ref()));

        self.add_resize_status(&mut status);
        super::trial::record_if_passed(&self.model.pod, &mut status, self.kubelet.clock.now());
        self.record_if_task_ended(&mut status);
        self.record_if_command_interrupted(&mut status);
        self.record_requests(&mut status);
        self.record_health(&mut status);
        devices::complete_status(&self.kubelet, &self.model, &mut status);
        if let Some(Termination { disruption_reason: Some(reason), message, .. }) =
            &self.termination
        {
            let generation = self.model.pod.metadata.generation;
            let condition = TrueCondition { kind: "DisruptionTarget", reason, message, generation };
            condition.set_in(&mut status, self.kubelet.clock.now());
        }
        status
    }

    fn status_with_failure(&self, failure: Option<&(String, String)>) -> core::PodStatus {
        let running = self.has_running_containers();
        let completed = plan::is_pod_completed(&self.model, &self.attempts);
        let ended = !running
            && self.busy.is_empty()
            && !self.kubelet.devices.claims.is_held_by(self.model.pod.uid())
            && (self.termination_reason().is_some() || completed);

        // The containers of a stopping pod may exit with a code that matches a restart rule.
        let round = match self.is_stopping() {
            true => Round::default(),
            false => Round::current(&self.model, &self.attempts),
        };
        let mut waiting = self.waiting.clone();
        restart_all::add_waiting_reasons(&self.model, &self.attempts, &round, &mut waiting);
        self.add_waits_for_owners(&mut waiting);
        self.add_requested_waits(&mut waiting);

        let now = self.kubelet.clock.now();
        let mut status = status::status(&StatusInputs {
            model: &self.model,
            attempts: &self.attempts,
            health: &self.readiness(),
            waiting: &waiting,
            messages: &self.termination_messages,
            sandbox: self.is_set_up(),
            addresses: &self.addresses,
            host_ips: self.kubelet.config.ips,
            failure,
            ended,
            first_seen: self.first_seen,
            now,
        });

        if self.model.may_restart_all() {
            restart_all::set_condition(&mut status, &round, now);
        }
        status
    }

    /// Whether the pod has its volumes, its sandbox and its network.
    fn is_set_up(&self) -> bool {
        // A restarted process believes the status until it has repeated the setup.
        let status = self.model.pod.status.iter();
        let was_set_up = status
            .flat_map(|status| status.conditions.iter().flatten())
            .any(|known| known.type_ == "PodReadyToStartContainers" && known.status == "True");

        plan::is_running(self.sandbox.as_ref())
            && (self.sandbox_id.is_some() || (was_set_up && self.addresses.is_empty()))
    }

    /// Starts a status update if the status has changed. Returns true if there is nothing to write.
    pub(super) fn report_status_if_changed(&mut self) -> bool {
        if self.gone || self.deleting {
            return true;
        }
        let now = self.kubelet.clock.now();
        if self.writing || self.write_retry_at.is_some_and(|until| until > now) {
            return false;
        }
        self.write_retry_at = None;

        // Workflow engines take a step's result from the first status that shows its exit.
        if !self.pending_messages.is_empty() {
            return false;
        }

        let old = self.model.pod.status.clone().unwrap_or_default();
        let mut new = self.current_status();
        engine_outage::mark_ended(&mut new, &old, &self.kubelet.ended_containers.lock(), now);

        let uid = self.model.pod.uid();
        let Some(patch) = status::patch(uid, &old, &new) else { return true };

        if let Some(pod) = self.kubelet.static_pods.set_status(uid, &new) {
            self.handle_pod_update(CacheEntry::changed(pod));
            return true;
        }

        // Skip a status patch that was already sent for this revision of the pod and changed nothing;
        // resending it would loop forever.
        let last_patch = (self.revision, patch.clone());
        if self.last_patch.as_ref() == Some(&last_patch) {
            return true;
        }
        self.last_patch = Some(last_patch);

        let pod = &self.model.pod;
        tracing::trace!(%patch, "updating pod status");
        let target = Target::object(&core::Pod::gvr(), pod.namespace(), pod.name()).sub("status");
        let client = self.kubelet.client.clone();
        self.writing = true;
        self.spawn_operation(POD_KEY, async move {
            let options =
                WriteOptions { field_manager: "kubelet".to_owned(), ..WriteOptions::default() };
            let response = client.patch(&target, PatchKind::Strategic, patch, &options).await;
            let pod =
                response.and_then(|value| core::Pod::from_value(value).map_err(Status::internal));
            OperationResult::Written(pod.map(Box::new))
        });
        false
    }

    pub(super) fn handle_status_result(&mut self, result: Result<Box<core::Pod>, Status>) {
        self.writing = false;
        match result {
            Ok(pod) => self.handle_pod_update(CacheEntry::changed(Arc::new(*pod))),
            Err(status) if status.is_not_found() => self.gone = true,
            Err(status) => {
                tracing::debug!(error = %status, "failed to update pod status");
                self.last_patch = None;
                self.write_retry_at = Some(self.kubelet.clock.now() + WRITE_RETRY);
            }
        }
    }

    /// Deletes a terminated pod from the API if it is marked for deletion, then releases its local state.
    pub(super) fn finalize_terminated_pod(&mut self) {
        // The event that ends the worker is followed by one more sync.
        if self.ended {
            return;
        }
        if self.gone {
            self.release_pod_resources();
            return;
        }
        if !self.model.pod.is_deleting() || self.deleting || self.write_retry_at.is_some() {
            return;
        }

        self.deleting = true;
        let pod = &self.model.pod;
        let target = Target::object(&core::Pod::gvr(), pod.namespace(), pod.name());
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            uid: Some(pod.uid().to_owned()),
            ..DeleteOptions::default()
        };

        let client = self.kubelet.client.clone();
        self.spawn_operation(POD_KEY, async move {
            OperationResult::Deleted(client.delete(&target, &options).await.map(drop))
        });
    }

    pub(super) fn handle_delete_result(&mut self, result: Result<(), Status>) {
        self.deleting = false;
        match result {
            // Finalizers may keep the object, but the kubelet is done with the pod.
            Ok(()) => self.release_pod_resources(),
            Err(status) if status.is_not_found() || status.is_conflict() => {
                self.release_pod_resources()
            }
            Err(status) => {
                tracing::debug!(error = %status, "failed to delete pod");
                self.write_retry_at = Some(self.kubelet.clock.now() + WRITE_RETRY);
            }
        }
    }

    fn release_pod_resources(&mut self) {
        tracing::debug!("removing pod from the node");
        let uid = self.model.pod.uid().to_owned();
        self.kubelet.sources.release(&uid);
        self.kubelet.images.forget(&uid);
        self.kubelet.stats.probes.remove_pod_series(&uid);
        self.spawn_detached(ops::remove_pod_resources(self.kubelet.host.clone(), uid));
        self.mailbox.finished.store(true, std::sync::atomic::Ordering::SeqCst);
        self.ended = true;
    }
}
