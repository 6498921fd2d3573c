//! Delays the replacement of pods that fail right after they are created.
//!
//! A pod that its node rejects, or that is pinned to a node whose taint evicts it, ends within
//! milliseconds, and so does its replacement. Upstream replaces such pods without limit.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use super::pods::{condition, is_terminal};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{Informer, Subscription};
use crate::reconcile::{EventType, Object};
use crate::stdx::backoff::Backoff;
use crate::stdx::clock::SharedClock;

/// The delay from the second failure on; the first pod is replaced at once.
const DELAY: Backoff =
    Backoff { base: Duration::from_secs(1), max: Duration::from_secs(300), jitter: 0.0 };
/// The failure of an older pod is no sign of a loop.
const EARLY_SECONDS: i64 = 120;
/// Failures are forgotten this long after the last delay has ended.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// Failed pods that a ReplicaSet or ReplicationController keeps for inspection.
const FAILED_PODS_MAX: usize = 5;

#[derive(Default)]
struct Streak {
    failures: u32,
    until: Duration,
    /// The owner's generation: a changed spec is tried at once.
    generation: Option<i64>,
    /// The last failure, until an event has reported it.
    unreported: Option<String>,
}

/// Early failures by owner uid. After a restart the delays are reset.
#[derive(Clone)]
pub struct FailureBackoff {
    streaks: Arc<Mutex<HashMap<String, Streak>>>,
    clock: SharedClock,
}

/// Why a pod is evicted by a taint, if it is.
pub fn eviction(pod: &Pod) -> Option<&str> {
    let reason = condition(pod, "DisruptionTarget")?.reason.as_deref();
    reason.filter(|reason| *reason == "DeletionByTaintManager")
}

/// Why a pod that should run for ever has ended, unless it was simply deleted.
pub fn failure(pod: &Pod) -> Option<&str> {
    let status = pod.status.as_ref().filter(|_| is_terminal(pod) && !pod.is_deleting());
    status.and_then(|it| it.reason.as_deref().or(it.phase.as_deref())).or(eviction(pod))
}

/// An owner's failed pods, except the newest few.
pub fn surplus(pods: &Informer<Pod>, owner: &str) -> Vec<Arc<Pod>> {
    let mut failed = pods.owned_by(owner);
    failed.retain(|pod| {
        is_terminal(pod) && !pod.is_deleting() && pod.controller().is_some_and(|it| it.uid == owner)
    });
    failed.sort_by_key(|pod| pod.revision());
    failed.truncate(failed.len().saturating_sub(FAILED_PODS_MAX));
    failed
}

impl FailureBackoff {
    pub fn new(clock: SharedClock) -> Self {
        Self { streaks: Arc::default(), clock }
    }

    /// Counts the pods of owners of `kind` for which `cause` begins to give a reason.
    pub fn watch(
        &self,
        pods: &Informer<Pod>,
        kind: &'static str,
        cause: fn(&Pod) -> Option<&str>,
    ) -> Subscription {
        let this = self.clone();
        pods.subscribe(move |notice| {
            if let Some(pod) = notice.new
                && let Some(owner) = pod.controller().filter(|owner| owner.kind == kind)
                && let Some(reason) = cause(pod)
                && notice.old.is_none_or(|old| old.uid() != pod.uid() || cause(old).is_none())
                && let Some(created) = &pod.metadata.creation_timestamp
                && this.clock.now().duration_since(created.0).as_secs() < EARLY_SECONDS
            {
                this.record(&owner.uid, reason);
            }
        })
    }

    fn record(&self, owner: &str, reason: &str) {
        let (now, mut streaks) = (self.clock.monotonic(), self.streaks.lock());
        streaks.retain(|_, streak| now < streak.until + FORGET_AFTER);
        let streak = streaks.entry(owner.to_owned()).or_default();
        // Pods that were created together count as one failure.
        if now >= streak.until {
            let delay =
                if streak.failures == 0 { Duration::ZERO } else { DELAY.exact(streak.failures) };
            streak.until = now + delay;
            streak.failures += 1;
            streak.unreported = Some(reason.to_owned());
        }
    }

    /// How long the owner must wait before it creates pods. One event reports each delay.
    pub fn wait<T: Object>(&self, pass: &Pass, owner: &T) -> Option<Duration> {
        let mut streaks = self.streaks.lock();
        let streak = streaks.get_mut(owner.uid())?;
        let generation = owner.metadata().generation.unwrap_or(0);
        if *streak.generation.get_or_insert(generation) != generation {
            streaks.remove(owner.uid());
            return None;
        }
        let wait = streak.until.checked_sub(self.clock.monotonic()).filter(|it| !it.is_zero())?;
        if let Some(reason) = streak.unreported.take() {
            let message =
                format!("Back-off replacing pods that fail right after creation: {reason}");
            pass.event(owner, EventType::Warning, "BackOff", message);
        }
        Some(wait)
    }
}
