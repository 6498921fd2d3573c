//! What decisions lead to: bindings, conditions and events, and the end of preempted pods.
//!
//! Why apart from deciding: these wait for the store. A write that fails puts back what was assumed,
//! and the pod is tried again.

use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::PodCondition;
use serde_json::{Value, json};

use super::cycle::{Nominate, Unschedulable};
use super::framework::ClusterEvent;
use super::pod::PodInfo;
use super::run::{NAME, Scheduler};
use crate::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use crate::object::status::{Result, Status};
use crate::object::{Gvr, time};
use crate::reconcile::change::reference_to;
use crate::reconcile::recorder::EventType;

/// Bytes of an event's message (upstream's `NoteLengthLimit`); longer ones end in " ...".
const MESSAGE_BYTES_MAX: usize = 1024;

fn target(pod: &PodInfo) -> Target {
    Target::object(&Gvr::new("", "v1", "pods"), &pod.key.0, &pod.key.1)
}

fn truncated(message: &str) -> String {
    if message.len() <= MESSAGE_BYTES_MAX {
        return message.to_owned();
    }
    let mut ends = (0..=MESSAGE_BYTES_MAX - 4).rev();
    let end = ends.find(|at| message.is_char_boundary(*at)).unwrap_or(0);
    format!("{} ...", &message[..end])
}

impl Scheduler {
    pub(super) async fn bind(&self, pod: Arc<PodInfo>, node: String) {
        let (namespace, name) = &pod.key;
        let body = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": name, "namespace": namespace, "uid": pod.uid},
            "target": {"kind": "Node", "name": node},
        });
        let target = target(&pod).sub("binding");
        match self.context.client.create(&target, body, &WriteOptions::default()).await {
            Ok(_) => {
                let message = format!("Successfully assigned {namespace}/{name} to {node}");
                let about = reference_to(&*pod.pod);
                self.recorder.event(&about, EventType::Normal, "Scheduled", message);
            }
            Err(status) => self.bind_failed(&pod, &node, &status),
        }
    }

    fn bind_failed(&self, pod: &PodInfo, node: &str, status: &Status) {
        tracing::warn!(pod = ?pod.key, node, "binding failed: {status}");
        self.forget_assumed(pod, status.is_not_found());
    }

    /// Frees the room of a pod that was not bound, and queues it again unless it is deleted.
    pub(super) fn forget_assumed(&self, pod: &PodInfo, is_deleted: bool) {
        let now = self.context.clock.monotonic();
        let mut state = self.state.lock();
        // The informer may have shown it bound by someone else meanwhile: then that counts.
        let counted = state.cluster.table.counted(&pod.uid);
        let is_assumed = counted.is_some_and(|counted| counted.node().is_empty());
        let gone = if is_assumed { state.cluster.remove_pod(&pod.uid) } else { None };
        if is_deleted {
            state.queue.remove(&pod.uid);
        } else {
            state.queue.failed(&pod.uid, now);
        }
        // Its room is free again, and nobody else will tell those who wait for it.
        if gone.is_some() {
            let event = ClusterEvent::Pod { old: gone.as_deref(), new: None };
            state.happened(&event, &self.plugins, now);
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Says why a pod waits, and makes room for it where that was decided. `displaced` lose the node
    /// that was kept for them.
    pub(super) async fn refuse(
        &self,
        pod: Arc<PodInfo>,
        why: Unschedulable,
        displaced: Vec<Arc<PodInfo>>,
    ) {
        let about = reference_to(&*pod.pod);
        let message = truncated(&why.message);
        self.recorder.event(&about, EventType::Warning, "FailedScheduling", message);
        self.write_refusal(&pod, &why).await;
        let Nominate::Node(node) = &why.nominate else { return };
        for other in displaced {
            let status = json!({"nominatedNodeName": null});
            self.logged(&other, self.patch_status(&other, status).await);
        }
        let ends = why.victims.iter().map(|victim| self.preempt(victim, &pod, node));
        if join_all(ends).await.contains(&false) {
            let now = self.context.clock.monotonic();
            self.state.lock().queue.wake(&pod.uid, now);
            self.wake.notify_one();
        }
    }

    async fn write_refusal(&self, pod: &PodInfo, why: &Unschedulable) {
        let status = pod.pod.status.as_ref();
        let conditions = status.and_then(|status| status.conditions.as_ref());
        let said = |condition: &PodCondition| {
            condition.type_ == "PodScheduled"
                && condition.reason.as_deref() == Some("Unschedulable")
                && condition.message.as_deref() == Some(why.message.as_str())
        };
        let nominated = match &why.nominate {
            Nominate::Keep => None,
            Nominate::Node(node) => Some(node.as_str()),
            Nominate::Nowhere => Some(""),
        };
        let nominated = nominated.filter(|node| *node != pod.nominated_node());
        if nominated.is_none() && conditions.into_iter().flatten().any(said) {
            return;
        }
        let mut status = json!({"conditions": [self.condition(
            pod, "PodScheduled", "False", "Unschedulable", &why.message,
        )]});
        if let Some(node) = nominated {
            status["nominatedNodeName"] = if node.is_empty() { Value::Null } else { json!(node) };
        }
        self.logged(pod, self.patch_status(pod, status).await);
    }

    fn condition(
        &self,
        pod: &PodInfo,
        kind: &str,
        status: &str,
        reason: &str,
        message: &str,
    ) -> Value {
        let mut condition = json!({
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message,
            "lastProbeTime": null,
            "lastTransitionTime": time::seconds(self.context.clock.now()),
        });
        if let Some(generation) = pod.pod.metadata.generation {
            condition["observedGeneration"] = json!(generation);
        }
        condition
    }

    async fn patch_status(&self, pod: &PodInfo, status: Value) -> Result<Value> {
        let body = json!({"metadata": {"uid": pod.uid}, "status": status});
        let (target, options) = (target(pod).sub("status"), WriteOptions::default());
        self.context.client.patch(&target, PatchKind::Strategic, body, &options).await
    }

    fn logged(&self, pod: &PodInfo, written: Result<Value>) {
        if let Err(status) = written
            && !status.is_not_found()
        {
            tracing::warn!(pod = ?pod.key, "the pod's status can't be written: {status}");
        }
    }

    /// Ends a pod, gracefully, in favour of another. `false`: it runs on.
    async fn preempt(&self, victim: &PodInfo, preemptor: &PodInfo, node: &str) -> bool {
        if victim.terminating {
            return true;
        }
        let message = format!("{NAME}: preempting to accommodate a higher priority pod");
        let reason = "PreemptionByScheduler";
        let condition = self.condition(victim, "DisruptionTarget", "True", reason, &message);
        let marked = self.patch_status(victim, json!({"conditions": [condition]})).await;
        let options = DeleteOptions { uid: Some(victim.uid.clone()), ..DeleteOptions::default() };
        let ended = match marked {
            Ok(_) => self.context.client.delete(&target(victim), &options).await,
            Err(status) => Err(status),
        };
        match ended {
            Ok(_) => {
                let message = format!("Preempted by pod {} on node {node}", preemptor.uid);
                let about = reference_to(&*victim.pod);
                self.recorder.event(&about, EventType::Normal, "Preempted", message);
                true
            }
            Err(status) if status.is_not_found() => true,
            Err(status) => {
                tracing::warn!(pod = ?victim.key, "the pod can't be preempted: {status}");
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
    use crate::scheduler::testing::{idle, node, pod};
    use crate::stdx::tasks::Tasks;

    #[tokio::test]
    async fn the_room_of_a_failed_binding_is_offered_to_those_who_wait() {
        const T0: Duration = Duration::ZERO;
        let scheduler = idle(&Tasks::new());
        let bound = pod("bound", "1", json!({}));
        {
            let mut state = scheduler.state.lock();
            state.cluster.set_node(node("n", "1", json!({})));
            state.cluster.add_pod(bound.clone(), "n");
            state.queue.put(pod("waits", "1", json!({})), false);
            state.queue.pop(T0).unwrap();
            let by = vec!["NodeResourcesFit"];
            state.queue.refused("waits", by, vec![EventKind::PodLeft], T0);
            assert!(state.queue.pop(T0).is_none());
        }
        scheduler.bind_failed(&bound, "n", &Status::unavailable("no master leads"));
        let next = scheduler.state.lock().queue.pop(T0);
        assert_eq!(next.unwrap().uid, "waits");
    }
}
