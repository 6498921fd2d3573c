//! Resets the DisruptionTarget condition of pods whose planned deletion never happened.
//!
//! A Job's pod failure policy may ignore failures of pods with this condition, so a stale one must not
//! remain (upstream's `syncStalePodDisruption`).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use serde_json::json;

use crate::controllers::common::pods;
use crate::object::status::Result;
use crate::object::time;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// How long a pod may have the DisruptionTarget condition without being deleted before the condition is
/// reset.
const TIMEOUT: Duration = Duration::from_secs(2 * 60);

/// The pods whose condition may become stale, all under "".
static DISRUPTED: IndexBy<CachedPod> =
    IndexBy(|pod| Vec::from_iter(disruption_time(pod).map(|_| String::new())));

/// The controller for stale DisruptionTarget conditions.
pub struct StaleDisruptionController {
    pods: Informer<CachedPod>,
    clock: SharedClock,
}

impl StaleDisruptionController {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        let pods = informers.of::<CachedPod>();
        pods.add_index(&DISRUPTED);
        Self { pods, clock }
    }
}

/// The time at which an active pod got the DisruptionTarget condition, unless the kubelet set it.
fn disruption_time(pod: &CachedPod) -> Option<Timestamp> {
    let condition = pod.status.disruption_target.as_ref().filter(|it| it.status == "True")?;
    let by_kubelet = condition.reason == "TerminationByKubelet";
    let is_active = !pod.is_deleting() && !pods::is_terminal(pod);
    (is_active && !by_kubelet).then(|| condition.since.unwrap_or(Timestamp::UNIX_EPOCH))
}

#[async_trait]
impl Controller for StaleDisruptionController {
    fn name(&self) -> &'static str {
        "stale-disruption"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.pods.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.pods.indexed(&DISRUPTED).iter().map(|pod| pod.key()).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.pods.subscribe_to_changes(move |event| {
            if let Some(pod) = event.new.filter(|pod| disruption_time(pod).is_some()) {
                queue.add(pod.key());
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(pod) = self.pods.get_by_key(key) else { return Ok(Action::Await) };
        let Some(since) = disruption_time(&pod) else { return Ok(Action::Await) };

        let now = self.clock.now();
        let left = Duration::try_from((since + TIMEOUT).duration_since(now)).unwrap_or_default();
        if !left.is_zero() {
            return Ok(Action::After(left));
        }

        let condition = json!({"type": "DisruptionTarget", "status": "False", "reason": null,
            "message": null, "lastTransitionTime": time::seconds(now),
            "observedGeneration": pod.metadata.generation});
        match pass.apply(pods::set_conditions_patch(&pod, &[condition])).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(Action::Await),
        }
    }
}
