//! The timing of `--failover-after`, which the node lifecycle and taint eviction controllers share.
//!
//! When a host has been unreachable for that long, its node counts as unresponsive, and its pods' default
//! toleration ends. Taints, their rate limits and the eviction itself are upstream's.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Toleration};
use parking_lot::Mutex;

use crate::model::host_reachability::unreachable_condition;
use crate::object::well_known::taint::UNREACHABLE;
use crate::reconcile::{CachedPod, Object, ObjectKey};

/// How long admission lets a pod tolerate an unreachable node.
const DEFAULT_TOLERATION: Duration = Duration::from_secs(300);

/// One period in which a host is unreachable.
#[derive(Clone, Copy)]
struct Outage {
    /// The condition's `lastTransitionTime`, which only tells one outage from the next.
    id: Option<Timestamp>,
    /// When this leader first saw it, in monotonic time. A new leader therefore waits the full delay.
    observed_at: Duration,
}

#[derive(Default)]
pub struct Failover {
    delay: Option<Duration>,
    outages: Mutex<HashMap<String, Outage>>,
}

impl Failover {
    pub fn new(delay: Option<Duration>) -> Self {
        Self { delay, outages: Mutex::default() }
    }

    pub fn is_enabled(&self) -> bool {
        self.delay.is_some()
    }

    /// Returns the time until the node's failover, or `None` without the flag or an outage.
    pub fn time_left(&self, node: &Node, now: Duration) -> Option<Duration> {
        let delay = self.delay?;
        let mut outages = self.outages.lock();
        let Some(condition) = unreachable_condition(node) else {
            outages.remove(node.name());
            return None;
        };

        let id = condition.last_transition_time.as_ref().map(|time| time.0);
        let new = Outage { id, observed_at: now };
        let outage = outages.entry(node.name().to_owned()).or_insert(new);
        if outage.id != id {
            *outage = new;
        }
        Some((outage.observed_at + delay).saturating_sub(now))
    }

    /// How long the default toleration lasts if the failover does not end it. A long delay extends it.
    pub fn default_toleration(&self) -> Duration {
        self.delay.unwrap_or_default().max(DEFAULT_TOLERATION)
    }

    /// Forgets the outages of deleted nodes.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        self.outages.lock().retain(|name, _| exists(name));
    }
}

/// Whether this is the toleration of unreachable nodes that admission adds.
pub fn is_default_toleration(toleration: &Toleration) -> bool {
    toleration.key.as_deref() == Some(UNREACHABLE)
        && toleration.operator.as_deref() == Some("Exists")
        && toleration.effect.as_deref() == Some("NoExecute")
        && toleration.toleration_seconds == i64::try_from(DEFAULT_TOLERATION.as_secs()).ok()
}

/// Whether evicting a pod gets it a replacement that may run beside it. An unreachable host may only be cut
/// off, and still run the pod.
pub fn is_replaceable(
    pod: &CachedPod,
    claim: impl Fn(&ObjectKey) -> Option<Arc<PersistentVolumeClaim>>,
) -> bool {
    if pod.controller().is_none_or(|owner| owner.kind == "StatefulSet") {
        return false;
    }

    // The replacement gets ephemeral volumes of its own.
    let mut lasting = pod.claims.iter().filter(|volume| !volume.is_ephemeral);
    lasting.all(|volume| {
        let key = ObjectKey::new(pod.namespace(), &volume.claim_name);
        claim(&key).is_some_and(|claim| is_shared(&claim))
    })
}

fn is_shared(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(status: &str, minute: u32) -> Node {
        let condition = json!({"type": "HostUnreachable", "status": status,
            "lastTransitionTime": format!("2026-01-01T00:{minute:02}:00Z")});
        let node = json!({"metadata": {"name": "n"}, "status": {"conditions": [condition]}});
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn each_outage_gets_the_full_delay() {
        let failover = Failover::new(Some(Duration::from_secs(30)));
        let left = |node: Node, second| {
            failover.time_left(&node, Duration::from_secs(second)).map(|time| time.as_secs())
        };

        assert_eq!(left(node("True", 0), 100), Some(30));
        assert_eq!(left(node("True", 0), 120), Some(10));
        assert_eq!(left(node("True", 0), 140), Some(0));
        assert_eq!(left(node("True", 1), 150), Some(30));
        assert_eq!(left(node("False", 2), 200), None);
        assert_eq!(Failover::default().time_left(&node("True", 0), Duration::ZERO), None);
    }

    #[test]
    fn only_pods_that_can_run_twice_are_replaceable() {
        let claim = |key: &ObjectKey| {
            let mode = key.name.strip_prefix("mode-")?;
            let claim = json!({"metadata": {}, "spec": {"accessModes": [mode]}});
            Some(Arc::new(serde_json::from_value(claim).unwrap()))
        };
        let using =
            |name: &str| json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);

        for (owner, volumes, expected) in [
            (Some("ReplicaSet"), json!([]), true),
            (Some("ReplicaSet"), json!([{"name": "v", "ephemeral": {}}]), true),
            (Some("ReplicaSet"), using("mode-ReadWriteMany"), true),
            (Some("ReplicaSet"), using("mode-ReadWriteOnce"), false),
            (Some("ReplicaSet"), using("missing"), false),
            (Some("StatefulSet"), json!([]), false),
            (None, json!([]), false),
        ] {
            let owners: Vec<Value> = Vec::from_iter(owner.map(|kind| {
                json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "o", "controller": true})
            }));
            let pod = json!({"metadata": {"name": "p", "namespace": "ns", "ownerReferences": owners},
                "spec": {"containers": [], "volumes": volumes}});
            let pod: CachedPod = serde_json::from_value(pod).unwrap();
            assert_eq!(is_replaceable(&pod, claim), expected, "{owner:?} {volumes}");
        }
    }
}
