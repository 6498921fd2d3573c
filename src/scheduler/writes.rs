//! The scheduler's API writes: bindings, pod conditions, events and the deletion of preemption victims.
//!
//! They wait for the store, so they run outside the scheduling cycle. A failed binding forgets the
//! assumed pod and requeues it.

use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::PodCondition;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::cycle::{Nomination, Unschedulable};
use super::extenders::Extender;
use super::framework::ClusterEvent;
use super::pod::PodInfo;
use super::run::Scheduler;
use crate::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use crate::object::status::{Result, Status};
use crate::object::{Gvr, time};
use crate::reconcile::Object;
use crate::reconcile::change::reference_to;
use crate::reconcile::errors::{is_transient, log_failure};
use crate::reconcile::recorder::EventType;
use crate::stdx::budget::MIB;
use crate::stdx::encoding::excerpt::first_bytes;
use crate::stdx::encoding::json_size::JsonSize;

/// Maximum size of an event message (upstream's `NoteLengthLimit`); longer ones are truncated.
const MESSAGE_BYTES_MAX: usize = 1024;
/// After this many failed bindings of one pod, transient errors are logged as warnings.
const PERSISTENT_FAILURES: u32 = 5;

/// The limit of the pods whose status is patched at once, by [`JsonSize::memory_to_write`]. It is low because
/// the scheduler's copies lack the managed fields, which the API server decodes too.
const STATUS_WRITE_BYTES_MAX: usize = 4 * MIB;

/// Bounds the memory of concurrent status patches. A patch is small, but the whole pod is decoded for it.
pub(super) struct StatusWrites(Semaphore);

impl Default for StatusWrites {
    fn default() -> Self {
        Self(Semaphore::new(STATUS_WRITE_BYTES_MAX))
    }
}

impl StatusWrites {
    /// Waits for room. A pod that exceeds the limit is patched alone.
    async fn admit(&self, pod: &PodInfo) -> Option<SemaphorePermit<'_>> {
        let bytes = JsonSize::of(&*pod.pod).memory_to_write().min(STATUS_WRITE_BYTES_MAX);
        self.0.acquire_many(bytes as u32).await.ok()
    }
}

fn pod_api_target(pod: &PodInfo) -> Target {
    Target::object(&Gvr::new("", "v1", "pods"), &pod.key.0, &pod.key.1)
}

fn find_condition<'a>(pod: &'a PodInfo, kind: &str) -> Option<&'a PodCondition> {
    let conditions = pod.pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}

fn truncate_message(message: &str) -> String {
    if message.len() <= MESSAGE_BYTES_MAX {
        return message.to_owned();
    }
    format!("{} ...", first_bytes(message, MESSAGE_BYTES_MAX - 4))
}

impl Scheduler {
    pub(super) fn event(&self, pod: &PodInfo, kind: EventType, reason: &str, message: String) {
        self.profiles.of(pod).recorder.event(&reference_to(&*pod.pod), kind, reason, message);
    }

    /// Returns whether the pod is bound.
    pub(super) async fn bind(&self, pod: Arc<PodInfo>, node: String) -> bool {
        let binder = self.extenders_of(&pod).into_iter().find(|extender| extender.binds());
        let is_bound = match binder {
            // Boxed, so that it does not enlarge the future of every binding.
            Some(extender) => Box::pin(self.bind_by_extender(extender, &pod, &node)).await,
            None => self.create_binding(&pod, &node).await,
        };

        if is_bound {
            let (namespace, name) = &pod.key;
            let message = format!("Successfully assigned {namespace}/{name} to {node}");
            self.event(&pod, EventType::Normal, "Scheduled", message);
        }
        is_bound
    }

    async fn bind_by_extender(&self, extender: &Extender, pod: &PodInfo, node: &str) -> bool {
        let Err(error) = extender.bind(pod, node).await else { return true };

        // No condition is written, because the extender may have bound the pod before it failed.
        self.event(
            pod,
            EventType::Warning,
            "FailedScheduling",
            truncate_message(&error.to_string()),
        );
        self.forget_assumed(pod, false);
        false
    }

    async fn create_binding(&self, pod: &PodInfo, node: &str) -> bool {
        let (namespace, name) = &pod.key;
        let body = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": name, "namespace": namespace, "uid": pod.uid},
            "target": {"kind": "Node", "name": node},
        });

        let target = pod_api_target(pod).sub("binding");
        let created = self.context.client.create(&target, body, &WriteOptions::default()).await;
        let Err(status) = created else { return true };

        // A refusal, such as a webhook's, lasts, and nothing else would say why the pod is pending.
        if !is_transient(&status) {
            let message = format!("running Bind plugin \"DefaultBinder\": {}", status.message);
            Box::pin(self.report_error(pod, message)).await;
        }
        self.handle_bind_failure(pod, node, &status);
        false
    }

    fn handle_bind_failure(&self, pod: &PodInfo, node: &str, status: &Status) {
        self.forget_assumed(pod, status.is_not_found());
        let is_persistent =
            self.state.lock().queue.failed_binding_count(&pod.uid) >= PERSISTENT_FAILURES;
        let pod = pod.pod.key();
        log_failure!(status, is_persistent, %pod, node, error = %status, "failed to bind pod");
    }

    /// Removes an assumed pod from the cache, and requeues it unless it was deleted.
    pub(super) fn forget_assumed(&self, pod: &PodInfo, is_deleted: bool) {
        let now = self.context.clock.monotonic();
        let mut state = self.state.lock();
        // The informer may have reported the pod as bound in the meantime; then it stays in the cache.
        let is_assumed = state.cluster.table.is_assumed(&pod.uid);
        let removed = if is_assumed { state.cluster.remove_pod(&pod.uid) } else { None };

        if is_deleted {
            state.queue.remove(&pod.uid);
        } else {
            state.queue.mark_binding_failed(&pod.uid, now);
        }

        // No informer event will announce the freed resources, so notify the queue here.
        if removed.is_some() {
            let event = ClusterEvent::Pod { old: removed.as_deref(), new: None };
            state.on_cluster_event(&event, &self.profiles, now);
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Reports an unschedulable pod and preempts its victims, if any. Clears `status.nominatedNodeName`
    /// of the lower-priority pods that lose their nomination to it.
    pub(super) async fn handle_unschedulable(
        &self,
        pod: Arc<PodInfo>,
        why: Unschedulable,
        displaced: Vec<Arc<PodInfo>>,
    ) {
        self.report(&pod, "Unschedulable", &why.message(), &why.nominate).await;

        let Nomination::Node(node) = &why.nominate else { return };
        for other in displaced {
            let status = json!({"nominatedNodeName": null});
            self.log_patch_error(&other, self.patch_status(&other, status).await);
        }

        let deletions = why.victims.iter().map(|victim| self.preempt(victim, &pod, node));
        if join_all(deletions).await.contains(&false) {
            let now = self.context.clock.monotonic();
            self.state.lock().queue.wake(&pod.uid, now);
            self.wake.notify_one();
        }
    }

    /// Reports a failure that more nodes would not cure, so that autoscalers add none.
    pub(super) async fn report_error(&self, pod: &PodInfo, message: String) {
        self.report(pod, "SchedulerError", &message, &Nomination::Nowhere).await;
    }

    async fn report(&self, pod: &PodInfo, reason: &str, message: &str, nominate: &Nomination) {
        self.event(pod, EventType::Warning, "FailedScheduling", truncate_message(message));

        let is_current = find_condition(pod, "PodScheduled").is_some_and(|condition| {
            condition.reason.as_deref() == Some(reason)
                && condition.message.as_deref() == Some(message)
                && condition.observed_generation == pod.pod.metadata.generation
        });

        let nominated = match nominate {
            Nomination::Keep => None,
            Nomination::Node(node) => Some(node.as_str()),
            Nomination::Nowhere => Some(""),
        };
        let nominated = nominated.filter(|node| *node != pod.nominated_node());
        if nominated.is_none() && is_current {
            return;
        }

        let mut status = json!({"conditions": [self.build_pod_condition(
            pod, "PodScheduled", "False", reason, message,
        )]});
        if let Some(node) = nominated {
            status["nominatedNodeName"] = if node.is_empty() { Value::Null } else { json!(node) };
        }
        let mut written = self.patch_status(pod, status).await;

        // The binding of a later attempt has overtaken this report.
        if written.as_ref().is_ok_and(|pod| pod["spec"]["nodeName"].is_string()) {
            let condition = self.build_pod_condition(pod, "PodScheduled", "True", "", "");
            written = self.patch_status(pod, json!({"conditions": [condition]})).await;
        }
        self.log_patch_error(pod, written);
    }

    fn build_pod_condition(
        &self,
        pod: &PodInfo,
        kind: &str,
        status: &str,
        reason: &str,
        message: &str,
    ) -> Value {
        // A new message is no transition, so the time still says how long the pod has been pending.
        let unchanged = find_condition(pod, kind).filter(|present| present.status == status);
        let since = unchanged.and_then(|present| present.last_transition_time.as_ref());
        let since = since.map_or_else(|| self.context.clock.now(), |since| since.0);

        let mut condition = json!({
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message,
            "lastProbeTime": null,
            "lastTransitionTime": time::seconds(since),
        });
        if let Some(generation) = pod.pod.metadata.generation {
            condition["observedGeneration"] = json!(generation);
        }
        condition
    }

    pub(super) async fn patch_status(&self, pod: &PodInfo, status: Value) -> Result<Value> {
        let _permit = self.status_writes.admit(pod).await;

        let body = json!({"metadata": {"uid": pod.uid}, "status": status});
        let target = pod_api_target(pod).sub("status");
        let options = WriteOptions::default();
        self.context.client.patch(&target, PatchKind::Strategic, body, &options).await
    }

    pub(super) fn log_patch_error(&self, pod: &PodInfo, written: Result<Value>) {
        if let Err(status) = written
            && !status.is_not_found()
        {
            let pod = pod.pod.key();
            log_failure!(&status, false, %pod, error = %status, "failed to update pod status");
        }
    }

    /// Gracefully deletes a preemption victim, or requeues one that still waits for its volumes or devices.
    /// Returns false on failure.
    async fn preempt(&self, victim: &PodInfo, preemptor: &PodInfo, node: &str) -> bool {
        if victim.terminating {
            return true;
        }

        tracing::debug!(
            victim = %victim.pod.key(),
            victim_priority = victim.priority,
            priority = preemptor.priority,
            node,
            "preempting a pod of lower priority"
        );

        let profile = self.profiles.of(preemptor);
        let regarding = reference_to(&*victim.pod);
        let preempted = format!("Preempted by pod {} on node {node}", preemptor.uid);
        if self.cancel_preparation(victim) {
            let message = format!("{preempted} before it was bound");
            profile.recorder.event(&regarding, EventType::Normal, "Preempted", message);
            return true;
        }

        let scheduler = profile.config.name;
        let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
        let reason = "PreemptionByScheduler";
        let condition =
            self.build_pod_condition(victim, "DisruptionTarget", "True", reason, &message);
        let marked = self.patch_status(victim, json!({"conditions": [condition]})).await;

        let options = DeleteOptions { uid: Some(victim.uid.clone()), ..DeleteOptions::default() };
        let deleted = match marked {
            Ok(_) => self.context.client.delete(&pod_api_target(victim), &options).await,
            Err(status) => Err(status),
        };

        match deleted {
            Ok(_) => {
                profile.recorder.event(&regarding, EventType::Normal, "Preempted", preempted);
                true
            }
            Err(status) if status.is_not_found() => true,
            Err(status) => {
                let pod = victim.pod.key();
                log_failure!(&status, false, %pod, error = %status, "failed to preempt pod");
                self.state.lock().cluster.doomed.remove(&victim.uid);
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::scheduler::framework::EventKind;
    use crate::scheduler::testing::{idle_scheduler, node, pod};
    use crate::stdx::tasks::Tasks;

    #[tokio::test]
    async fn a_failed_binding_requeues_unschedulable_pods() {
        const T0: Duration = Duration::ZERO;
        let scheduler = idle_scheduler(&Tasks::new());
        let bound = pod("bound", "1", json!({}));
        {
            let mut state = scheduler.state.lock();
            state.cluster.set_node(node("n", "1", json!({})));
            state.cluster.add_pod(bound.clone(), "n");
            state.queue.put(pod("waits", "1", json!({})), false);
            state.queue.pop(T0).unwrap();
            let by = vec!["NodeResourcesFit"];
            state.queue.mark_unschedulable("waits", by, vec![EventKind::PodLeft], T0);
            assert!(state.queue.pop(T0).is_none());
        }
        scheduler.handle_bind_failure(&bound, "n", &Status::unavailable("no leader"));
        let next = scheduler.state.lock().queue.pop(T0).map(|(pod, _)| pod);
        assert_eq!(next.unwrap().uid, "waits");
    }
}
