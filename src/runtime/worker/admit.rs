//! Admits a new pod to the node, or rejects it. A critical pod may preempt others.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::registry::was_admitted;
use super::status::REJECTED;
use super::{Termination, Worker};
use crate::client::Target;
use crate::reconcile::{EventType, Object};
use crate::runtime::node::cached::{cached_node, has_allocatable};
use crate::runtime::pod::admission::{self, Rejection};
use crate::runtime::pod::model::PodModel;
use crate::runtime::pod::{container_spec, preemption, settings, sysctls};
use crate::runtime::{Kubelet, devices};

/// Timeout for reading the Node from a master; after it, admission uses the cached Node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum preemption rounds for one critical pod, in case new pods take the released resources.
const PREEMPTIONS_MAX: usize = 3;
/// How long to wait for a preempted pod beyond its grace period.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const PREEMPTED: &str = "Preempted in order to admit critical pod";

impl Worker {
    /// Admits the pod if that needs no request to a master. A rejection is left to
    /// [`Worker::restore_and_admit`], because the cached Node may be stale.
    pub(super) fn try_admit_from_cache(&mut self) {
        let pod = &self.model.pod;
        let has_containers = !self.attempts.is_empty() || self.sandbox.is_some();
        if self.model.is_terminal() {
            self.is_admission_done = true;
        } else if has_containers || was_admitted(pod) || pod.is_deleting() {
            self.registration.allocate(pod);
            self.is_admission_done = true;
        } else if self.observed {
            self.is_admission_done =
                self.try_admit(&cached_node(&self.kubelet, &self.kubelet.options)).is_ok();
        }
    }

    /// Restores saved exits and the state of an earlier resize, then finishes the pod's admission.
    pub(super) async fn restore_and_admit(&mut self) {
        self.restore_saved_exits().await;
        self.restore_resize_checkpoint().await;
        if !self.is_admission_done {
            self.try_admit_from_cache();
        }
        if std::mem::replace(&mut self.is_admission_done, true) {
            return;
        }

        let node = read_node(&self.kubelet).await;
        let mut result = self.try_admit(&node);
        for _ in 0..PREEMPTIONS_MAX {
            let Err(Rejection { shortages, .. }) = &result else { break };
            if !preemption::is_critical(&self.model.pod) || shortages.is_empty() {
                break;
            }

            let running = self.kubelet.workers.active_pods();
            let Some(victims) = preemption::select_victims(&self.model.pod, running, shortages)
            else {
                break;
            };
            futures::future::join_all(victims.into_iter().map(|pod| preempt(&self.kubelet, pod)))
                .await;
            result = self.try_admit(&node);
        }

        if let Err(Rejection { reason, message, .. }) = result {
            tracing::debug!(reason, "rejected pod");
            self.kubelet.pod_event(&self.model, EventType::Warning, &reason, message.clone());
            self.failure = Some((reason, format!("{REJECTED}{message}")));
        }
    }

    fn try_admit(&self, node: &core::Node) -> Result<(), Rejection> {
        let pod = &self.model.pod;
        check_pod_alone(&self.kubelet, &self.model)?;
        self.registration.try_allocate(pod, |others| admission::check_fit(pod, others, node))
    }
}

/// Makes the checks of admission that do not depend on the node's other pods.
pub(in crate::runtime) fn check_pod_alone(
    kubelet: &Kubelet,
    model: &PodModel,
) -> Result<(), Rejection> {
    if let Some(field) = container_spec::unsupported(model) {
        let message = format!("{field} is not supported by this node");
        return Err(Rejection::new("UnsupportedField", message));
    }
    if let Some((reason, message)) = check_node_admission(kubelet, &model.pod) {
        return Err(Rejection::new(reason, message));
    }
    settings::check(&model.pod)?;
    sysctls::check(&model.pod, &kubelet.options.allowed_unsafe_sysctls)
}

/// Returns the reason and message if a shutdown, resource pressure or a lack of devices forbids a new pod.
fn check_node_admission(kubelet: &Kubelet, pod: &core::Pod) -> Option<(String, String)> {
    let rejection = kubelet.shutdown.check_admission();
    let rejection = rejection.or_else(|| kubelet.eviction.check_admission(pod));
    rejection.or_else(|| devices::check_admission(kubelet, pod))
}

async fn read_node(kubelet: &Kubelet) -> Arc<core::Node> {
    let target = Target::object(&core::Node::gvr(), "", &kubelet.config.name);
    let response = tokio::time::timeout(NODE_TIMEOUT, kubelet.client.get(&target)).await;
    let node = match response {
        Ok(Ok(node)) => core::Node::from_value(node).ok(),
        Ok(Err(status)) => {
            tracing::debug!(error = %status, "failed to read the Node for admission");
            None
        }
        Err(_) => None,
    };

    node.filter(has_allocatable).map_or_else(|| cached_node(kubelet, &kubelet.options), Arc::new)
}

async fn preempt(kubelet: &Kubelet, victim: Arc<core::Pod>) {
    let victim = PodModel::new(victim);
    kubelet.pod_event(&victim, EventType::Warning, "Preempting", PREEMPTED.to_owned());
    let termination = Termination {
        reason: "Preempting".to_owned(),
        message: PREEMPTED.to_owned(),
        disruption_reason: Some("TerminationByKubelet".to_owned()),
        grace_seconds: None,
    };

    // The victim's resources are free once its containers stop, even if its volumes cannot be unmounted.
    let grace = Duration::from_secs(victim.grace_seconds().unsigned_abs());
    let terminated = kubelet.workers.terminate_pod(victim.pod.uid(), termination);
    tokio::time::timeout(grace.saturating_add(TEARDOWN_TIMEOUT), terminated).await.ok();
}
