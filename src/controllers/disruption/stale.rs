//! Takes back the announcement that a pod will be disrupted when it was not.
//!
//! Why: a Job's policy may spare pods that were disrupted; one that only was to be must not count
//! (upstream's `syncStalePodDisruption`).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::controllers::common::pods;
use crate::object::status::Result;
use crate::object::time;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// How long a pod may be announced and not deleted.
const TIMEOUT: Duration = Duration::from_secs(2 * 60);

/// The controller.
pub struct StaleDisruptions {
    pods: Informer<Pod>,
    clock: SharedClock,
}

impl StaleDisruptions {
    /// Over the pods of `informers`.
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self { pods: informers.of(), clock }
    }
}

/// Since when a pod that lives is announced.
fn announced(pod: &Pod) -> Option<Timestamp> {
    let condition = pods::condition(pod, "DisruptionTarget").filter(|it| it.status == "True")?;
    let by_node = condition.reason.as_deref() == Some("TerminationByKubelet");
    let lives = !pod.is_deleting() && !pods::is_terminal(pod);
    let since = condition.last_transition_time.as_ref().map(|time| time.0);
    (lives && !by_node).then(|| since.unwrap_or(Timestamp::UNIX_EPOCH))
}

#[async_trait]
impl Controller for StaleDisruptions {
    fn name(&self) -> &'static str {
        "stale-disruption"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![Arc::new(self.pods.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let pods = self.pods.list("");
        pods.iter().filter(|pod| announced(pod).is_some()).map(|pod| pod.key()).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.pods.subscribe(move |notice| {
            if let Some(pod) = notice.new.filter(|pod| announced(pod).is_some()) {
                queue.add(pod.key());
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(pod) = self.pods.at(key) else { return Ok(Action::Await) };
        let Some(since) = announced(&pod) else { return Ok(Action::Await) };
        let now = self.clock.now();
        let left = Duration::try_from((since + TIMEOUT).duration_since(now)).unwrap_or_default();
        if !left.is_zero() {
            return Ok(Action::After(left));
        }
        let condition = json!({"type": "DisruptionTarget", "status": "False", "reason": null,
            "message": null, "lastTransitionTime": time::seconds(now)});
        match pass.apply(pods::set_conditions(&pod, &[condition])).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(Action::Await),
        }
    }
}
