//! Delays the replacement of pods that fail right after they are created.
//!
//! A pod that its node rejects, or that is pinned to a node whose taint evicts it, ends within
//! milliseconds, and so does its replacement. Upstream replaces such pods without limit.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::pods::is_terminal;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{Informer, Subscription};
use crate::reconcile::{CachedPod, EventType, Object};
use crate::stdx::clock::SharedClock;
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::backoff::Backoff;

/// The backoff before a failed pod is replaced. It applies from the second failure on; the first failed
/// pod is replaced at once.
const DELAY: Backoff =
    Backoff { base: Duration::from_secs(1), max: Duration::from_secs(300), jitter: 0.0 };
/// A pod's failure counts only if the pod is younger than this, since a later failure does not indicate a
/// create-and-fail loop.
const EARLY_SECONDS: i64 = 120;
/// An owner's pod failures are forgotten this long after its last backoff delay has ended.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// The number of failed pods that a ReplicaSet or ReplicationController keeps for inspection.
const FAILED_PODS_MAX: usize = 5;

#[derive(Default)]
struct OwnerBackoff {
    failures: u32,
    until: Duration,
    /// The `metadata.generation` of the pods' owner. A spec change resets the backoff.
    generation: Option<i64>,
    /// The reason for the last pod failure, if no BackOff event has reported it yet.
    unreported: Option<String>,
}

/// The pod replacement backoff of each owner, by uid. It is in memory only, so a restart resets it.
#[derive(Clone)]
pub struct FailureBackoff {
    by_owner: Arc<Mutex<HashMap<String, OwnerBackoff>>>,
    clock: SharedClock,
}

/// Returns the reason of the pod's DisruptionTarget condition if the pod is being evicted by a taint.
fn eviction(pod: &CachedPod) -> Option<&str> {
    let reason = pod.status.disruption_target.as_ref().map(|it| it.reason.as_str());
    reason.filter(|reason| *reason == "DeletionByTaintManager")
}

/// Returns the reason why a long-running pod has terminated or is being evicted; `None` for an ordinary
/// deletion.
pub fn failure(pod: &CachedPod) -> Option<&str> {
    if !is_terminal(pod) || pod.is_deleting() {
        return eviction(pod);
    }

    let status = &pod.status;
    Some(if status.reason.is_empty() { &status.phase } else { &status.reason })
}

/// Returns the terminated pods of the owner with this uid, except the newest [`FAILED_PODS_MAX`].
pub fn excess_terminated_pods(pods: &Informer<CachedPod>, owner: &str) -> Vec<Arc<CachedPod>> {
    let mut failed = pods.owned_by(owner);
    failed.retain(|pod| {
        is_terminal(pod) && !pod.is_deleting() && pod.controller().is_some_and(|it| it.uid == owner)
    });

    failed.sort_stable_by_key(|pod| pod.revision());
    failed.truncate(failed.len().saturating_sub(FAILED_PODS_MAX));
    failed
}

impl FailureBackoff {
    pub fn new(clock: SharedClock) -> Self {
        Self { by_owner: Arc::default(), clock }
    }

    /// Watches the pods of controllers of this `kind`. The first time that a recently created pod fails,
    /// as judged by the callback `cause`, records a failure for its controller.
    pub fn watch(
        &self,
        pods: &Informer<CachedPod>,
        kind: &'static str,
        cause: fn(&CachedPod) -> Option<&str>,
    ) -> Subscription {
        let this = self.clone();
        pods.subscribe(move |event| {
            if let Some(pod) = event.new
                && let Some(owner) = pod.controller().filter(|owner| owner.kind == kind)
                && let Some(reason) = cause(pod)
                && event.old.is_none_or(|old| old.uid() != pod.uid() || cause(old).is_none())
                && let Some(created) = &pod.metadata.creation_timestamp
                && this.clock.now().duration_since(created.0).as_secs() < EARLY_SECONDS
            {
                this.record_failure(&owner.uid, reason);
            }
        })
    }

    fn record_failure(&self, owner: &str, reason: &str) {
        let now = self.clock.monotonic();
        let mut by_owner = self.by_owner.lock();
        by_owner.retain(|_, backoff| now < backoff.until + FORGET_AFTER);

        let backoff = by_owner.entry(owner.to_owned()).or_default();
        // Pods that were created together count as one failure.
        if now >= backoff.until {
            let delay =
                if backoff.failures == 0 { Duration::ZERO } else { DELAY.exact(backoff.failures) };
            backoff.until = now + delay;
            backoff.failures += 1;
            backoff.unreported = Some(reason.to_owned());
        }
    }

    /// Returns how long the owner must back off before it creates pods. Records one BackOff event per
    /// delay.
    pub fn wait<T: Object>(&self, pass: &Pass, owner: &T) -> Option<Duration> {
        let mut by_owner = self.by_owner.lock();
        let backoff = by_owner.get_mut(owner.uid())?;

        let generation = owner.metadata().generation.unwrap_or(0);
        if *backoff.generation.get_or_insert(generation) != generation {
            by_owner.remove(owner.uid());
            return None;
        }

        let wait = backoff.until.checked_sub(self.clock.monotonic()).filter(|it| !it.is_zero())?;
        if let Some(reason) = backoff.unreported.take() {
            let message =
                format!("Back-off replacing pods that fail right after creation: {reason}");
            pass.event(owner, EventType::Warning, "BackOff", message);
        }
        Some(wait)
    }
}
