//! Starts the pod of a stack's service only once its predecessor has stopped writing to the same files.
//!
//! A Deployment waits for the old pod only in an update. It replaces a pod that is deleted or evicted at
//! once, while a database may still be writing its last checkpoint.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::model::stack::data::write_same_files;
use crate::model::stack::one_off::is_one_off;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::reconcile::{EventType, Object};
use crate::runtime::Kubelet;
use crate::runtime::pod::model::PodModel;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns `None` if the pod is stopped meanwhile.
pub(super) async fn wait_for_predecessors(
    kubelet: &Kubelet,
    model: &PodModel,
    stop: &CancellationToken,
) -> Option<()> {
    let pod = &model.pod;
    let predecessor = || {
        pod.label(STACK_LABEL)?;
        let stopping = kubelet.workers.stopping_pods(pod.namespace());
        stopping.into_iter().find(|other| is_predecessor(other, pod))
    };
    let Some(first) = predecessor() else { return Some(()) };

    let message =
        format!("Waiting until {} has stopped, which writes to the same files", first.name());
    kubelet.pod_event(model, EventType::Normal, "WaitingForPredecessor", message);
    stop.run_until_cancelled(async {
        while predecessor().is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await
}

/// Other services and one-off commands that have the same volume share it on purpose, and may take long to
/// stop.
fn is_predecessor(stopping: &Pod, pod: &Pod) -> bool {
    stopping.uid() != pod.uid()
        && !is_one_off(stopping)
        && !is_one_off(pod)
        && [STACK_LABEL, SERVICE_LABEL].iter().all(|key| stopping.label(key) == pod.label(key))
        && write_same_files(stopping, pod)
}
