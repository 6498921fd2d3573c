//! Evicts the pods of a drain's plan, and notices when they are gone.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::run::{POLL_INTERVAL, RETRY_INTERVAL, Run, Step, eviction_error};
use crate::client::{DeleteOptions, WriteOptions};
use crate::model::node_drain::{DrainedPod, PodState};
use crate::object::status::{Result, Status};
use crate::reconcile::{Action, Object};

impl Run<'_> {
    /// Is done once every pod has left. A pod whose eviction fails does not stop the others.
    pub(super) async fn evict_pods(&mut self) -> Result<Step> {
        let pods = self.node_pods("").await?;
        let by_uid: HashMap<&str, &Pod> = pods.iter().map(|pod| (pod.uid(), pod)).collect();

        for index in 0..self.drain.status.pods.len() {
            let planned = &mut self.drain.status.pods[index];
            if !planned.is_pending() {
                continue;
            }

            let Some(pod) = by_uid.get(planned.uid.as_str()) else {
                let was_tried = planned.state != PodState::Waiting;
                planned.state = if was_tried { PodState::Evicted } else { PodState::Gone };
                planned.message.clear();
                continue;
            };

            if matches!(planned.state, PodState::Waiting | PodState::Refused) {
                if !self.is_still_wanted().await? {
                    return Ok(Step::Wait(Action::After(POLL_INTERVAL)));
                }
                let result = self.remove(pod).await;
                let is_dry_run = self.drain.spec.preview.is_some();
                let planned = &mut self.drain.status.pods[index];
                note_result(planned, pod, result);

                if is_dry_run && planned.state == PodState::Terminating {
                    planned.state = PodState::Evicted;
                }
            }
        }
        Ok(self.summarize())
    }

    fn summarize(&mut self) -> Step {
        let status = &mut self.drain.status;
        let count = |state| status.pods.iter().filter(|pod| pod.state == state).count();
        let refused = count(PodState::Refused);
        let remaining = refused + count(PodState::Terminating);

        if remaining > 0 {
            status.message = format!("evicting pods: {remaining} left");
            let delay = if refused > 0 { RETRY_INTERVAL } else { POLL_INTERVAL };
            return Step::Wait(Action::After(delay));
        }

        let failed = status.pods.iter().filter(|pod| pod.state == PodState::Failed);
        let errors: Vec<String> = failed.map(|pod| eviction_error(pod, &pod.message)).collect();
        if errors.is_empty() { Step::Done } else { Step::Failed(errors) }
    }

    /// Evicts or deletes a pod. The uid protects a successor of the same name, as a StatefulSet makes one.
    async fn remove(&self, pod: &Pod) -> Result<()> {
        let spec = &self.drain.spec;
        let dry_run = spec.preview.is_some();

        if spec.disable_eviction {
            let options = DeleteOptions {
                grace_period_seconds: spec.grace_period_seconds,
                uid: Some(pod.uid().to_owned()),
                dry_run,
                ..DeleteOptions::default()
            };
            return self.author.delete(&pod.target(), &options).await.map(drop);
        }

        let mut options = json!({"preconditions": {"uid": pod.uid()}});
        if let Some(seconds) = spec.grace_period_seconds {
            options["gracePeriodSeconds"] = seconds.into();
        }
        if dry_run {
            options["dryRun"] = json!(["All"]);
        }

        let body = json!({"apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"name": pod.name(), "namespace": pod.namespace()}, "deleteOptions": options});
        let target = pod.target().sub("eviction");
        self.author.create(&target, body, &WriteOptions::default()).await.map(drop)
    }
}

fn note_result(planned: &mut DrainedPod, pod: &Pod, result: Result<()>) {
    let is_leaving = |status: &Status| {
        status.is_not_found() || (is_namespace_terminating(status) && pod.is_deleting())
    };

    match result {
        Err(status) if !is_leaving(&status) => {
            // A 500 is final, because it also means that the pod has several disruption budgets.
            let is_temporary =
                matches!(status.code, 409 | 429 | 503 | 504) || is_namespace_terminating(&status);
            planned.state = if is_temporary { PodState::Refused } else { PodState::Failed };
            planned.message = status.message;
        }
        _ => {
            planned.state = PodState::Terminating;
            planned.message.clear();
        }
    }
}

fn is_namespace_terminating(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    status.code == 403 && causes.any(|cause| cause.reason == "NamespaceTerminating")
}
