//! Selects the pods that the kubelet terminates to admit a critical pod.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::admission::{Shortage, requests_with_count};
use super::resources::{SYSTEM_CRITICAL_PRIORITY, qos_class};
use crate::model::predicates::Amounts;
use crate::runtime::static_pods::is_static;
use crate::stdx::sort::StableSort;

fn priority(pod: &core::Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// A pod that may be preempted.
struct Candidate {
    pod: Arc<core::Pod>,
    requests: Amounts,
}

impl Candidate {
    fn request(&self, resource: &str) -> i64 {
        self.requests.get(resource).copied().unwrap_or(0)
    }

    /// The candidate with the lowest rank is the last to be spared.
    fn rank(&self) -> (usize, i64, i64) {
        let class =
            ["BestEffort", "Burstable"].iter().position(|name| *name == qos_class(&self.pod));
        (class.unwrap_or(usize::MAX), self.request("memory"), self.request("cpu"))
    }
}

fn frees_enough(victims: &[Candidate], shortages: &[Shortage]) -> bool {
    shortages.iter().all(|shortage| {
        let freed = victims.iter().map(|victim| victim.request(&shortage.resource));
        freed.fold(0, i64::saturating_add) >= shortage.missing()
    })
}

/// Whether a pod may preempt others: a static pod, or one with a system-critical priority.
pub(in crate::runtime) fn is_critical(pod: &core::Pod) -> bool {
    is_static(pod) || priority(pod) >= SYSTEM_CRITICAL_PRIORITY
}

/// Returns the pods to preempt to free the missing resources, or `None` if that is impossible. As
/// upstream, it spares Guaranteed pods first, then Burstable ones, and within a QoS class the larger
/// pods.
pub(in crate::runtime) fn select_victims(
    pod: &core::Pod,
    mut candidates: Vec<Arc<core::Pod>>,
    shortages: &[Shortage],
) -> Option<Vec<Arc<core::Pod>>> {
    candidates.retain(|other| !is_critical(other) || priority(other) < priority(pod));
    let mut victims: Vec<_> = candidates
        .into_iter()
        .map(|pod| Candidate { requests: requests_with_count(&pod), pod })
        .collect();
    victims.sort_stable_by_key(Candidate::rank);
    if !frees_enough(&victims, shortages) {
        return None;
    }

    // Start with all candidates as victims, and spare each one without which the others suffice.
    for position in (0..victims.len()).rev() {
        let spared = victims.remove(position);
        if !frees_enough(&victims, shortages) {
            victims.insert(position, spared);
        }
    }

    Some(victims.into_iter().map(|victim| victim.pod).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reconcile::Object;

    fn pod(name: &str, class: &str, cpu: &str, priority: i32) -> Arc<core::Pod> {
        let container = json!({"name": "a", "resources": {"requests": {"cpu": cpu}}});
        let pod = json!({"metadata": {"name": name}, "status": {"qosClass": class},
            "spec": {"priority": priority, "containers": [container]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn only_the_needed_pods_of_the_lowest_class_are_preempted() {
        let critical = pod("critical", "Burstable", "4", SYSTEM_CRITICAL_PRIORITY);
        let running = vec![
            pod("idle", "BestEffort", "0", 0),
            pod("guaranteed", "Guaranteed", "2", 0),
            pod("large", "Burstable", "1", 0),
            pod("small", "Burstable", "100m", 0),
            critical.clone(),
        ];
        let victims = |requested| {
            let shortage = Shortage { resource: "cpu".into(), requested, used: 0, capacity: 0 };
            let victims = select_victims(&critical, running.clone(), &[shortage])?;
            Some(victims.iter().map(|victim| victim.name()).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(victims(100).as_deref(), Some("small"));
        assert_eq!(victims(1100).as_deref(), Some("small large"));
        assert_eq!(victims(2000).as_deref(), Some("guaranteed"));
        assert_eq!(victims(3101), None);
    }
}
