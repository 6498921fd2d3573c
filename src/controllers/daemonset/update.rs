//! Rolling updates of DaemonSets, limited by `maxSurge` and `maxUnavailable`.
//!
//! An update counts the existing pods, so it runs only when no pod is missing or surplus (upstream's
//! `rollingUpdate`).

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Node;

use super::placement::NodeEligibility;
use super::plan::{ByNode, PlannedPodChanges, Planner};
use crate::controllers::common::int_or_percent::resolve_against_total;
use crate::reconcile::{CachedPod, Object};

/// Whether the update strategy is RollingUpdate.
pub fn is_rolling(set: &DaemonSet) -> bool {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()).unwrap_or("RollingUpdate")
        == "RollingUpdate"
}

/// Resolves `maxSurge` and `maxUnavailable` to pod counts. Percentages refer to `wanted`, the number of
/// nodes that should run the pod.
pub fn max_surge_and_unavailable(set: &DaemonSet, wanted: i32) -> (usize, usize) {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let Some(rolling) = rolling.filter(|_| is_rolling(set)) else { return (0, 0) };
    let count = |value| usize::try_from(resolve_against_total(value, wanted, true)).unwrap_or(0);
    (count(rolling.max_surge.as_ref()), count(rolling.max_unavailable.as_ref()))
}

/// Returns a node's up-to-date and outdated daemon pod, ignoring terminating ones. `None` if it has more
/// than one of either.
fn new_and_old<'a>(
    planner: &Planner<'_>,
    node_pods: &'a [Arc<CachedPod>],
) -> Option<(Option<&'a Arc<CachedPod>>, Option<&'a Arc<CachedPod>>)> {
    let mut new = None;
    let mut old = None;
    for pod in node_pods.iter().filter(|pod| !pod.is_deleting()) {
        let slot = if planner.placement.is_updated(pod) { &mut new } else { &mut old };
        if slot.replace(pod).is_some() {
            return None;
        }
    }

    Some((new, old))
}

impl Planner<'_> {
    /// Plans the next step of a rolling update.
    pub fn rolling_update(
        &self,
        set: &DaemonSet,
        nodes: &[Arc<Node>],
        pods: &ByNode,
    ) -> PlannedPodChanges {
        let mut pods = pods.clone();
        let wanted = nodes
            .iter()
            .filter(|node| self.placement.node_eligibility(node) == NodeEligibility::Run);
        let wanted: HashSet<&str> = wanted.map(|node| node.name()).collect();

        for name in &wanted {
            pods.entry((*name).to_owned()).or_default();
        }

        let count = i32::try_from(wanted.len()).unwrap_or(i32::MAX);
        match max_surge_and_unavailable(set, count) {
            // If `maxSurge` and `maxUnavailable` are both 0, allow one unavailable pod so the update can
            // progress.
            (0, 0) => self.plan_update_without_surge(&pods, 1),
            (0, unavailable) => self.plan_update_without_surge(&pods, unavailable),
            (surge, _) => self.plan_update_with_surge(&pods, &wanted, surge),
        }
    }

    /// Updates without surge: deletes old pods, and the next reconcile creates the new ones.
    fn plan_update_without_surge(&self, pods: &ByNode, limit: usize) -> PlannedPodChanges {
        let mut steps = PlannedPodChanges::default();
        let mut unavailable = 0;
        let mut candidates = Vec::new();

        for node_pods in pods.values() {
            match new_and_old(self, node_pods) {
                Some((Some(new), None)) if self.is_available(new) => {}
                Some((None, Some(old))) if self.is_available(old) => candidates.push(old.clone()),
                Some((None, Some(old))) => {
                    steps.delete.push(old.clone());
                    unavailable += 1;
                }
                // The node counts as unavailable: it has no pod, both an old and a new pod, too many
                // pods, or a new pod that is not available yet.
                _ => unavailable += 1,
            }
        }

        steps.delete.extend(candidates.into_iter().take(limit.saturating_sub(unavailable)));
        steps
    }

    /// Updates with surge: creates the new pod first and deletes the old one when the new one is
    /// available.
    fn plan_update_with_surge(
        &self,
        pods: &ByNode,
        wanted: &HashSet<&str>,
        limit: usize,
    ) -> PlannedPodChanges {
        let mut steps = PlannedPodChanges::default();
        let mut surging = 0;
        let mut available = 0;
        let mut candidates = Vec::new();
        let mut misscheduled = Vec::new();

        for (node, node_pods) in pods {
            let Some((new, old)) = new_and_old(self, node_pods) else {
                surging += 1;
                continue;
            };

            let serving = old.or(new).is_some_and(|pod| self.is_available(pod));
            available += usize::from(serving);

            let is_eligible = wanted.contains(node.as_str());
            match (new, old) {
                (_, None) => {}
                (Some(new), Some(old)) if self.is_available(new) => steps.delete.push(old.clone()),
                (Some(_), Some(_)) => surging += 1,
                (None, Some(old)) => match (serving, is_eligible) {
                    (false, false) => steps.delete.push(old.clone()),
                    (false, true) => steps.create.push(node.clone()),
                    (true, false) => misscheduled.push(old.clone()),
                    (true, true) => candidates.push(node.clone()),
                },
            }
        }

        let surplus = available.saturating_sub(wanted.len());
        steps.delete.extend(misscheduled.into_iter().take(surplus));
        steps.create.extend(candidates.into_iter().take(limit.saturating_sub(surging)));
        steps
    }
}
