//! Rolling updates: old pods make way for new ones, at a bounded pace.
//!
//! Why it takes no part in the first steps of a pass: it counts what is there, so it waits until
//! nothing is missing and nothing is too much (upstream's `rollingUpdate`).

use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod};

use super::placement::Fit;
use super::plan::{ByNode, Daemon, Steps};
use crate::controllers::common::int_or_percent::scaled;
use crate::reconcile::Object;

/// Whether pods are replaced without being deleted by hand.
pub fn is_rolling(set: &DaemonSet) -> bool {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()).unwrap_or("RollingUpdate")
        == "RollingUpdate"
}

/// How many nodes of `wanted` may have a second pod, and how many none.
pub fn bounds(set: &DaemonSet, wanted: i32) -> (usize, usize) {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let Some(rolling) = rolling.filter(|_| is_rolling(set)) else { return (0, 0) };
    let count = |value| usize::try_from(scaled(value, wanted, true)).unwrap_or(0);
    (count(rolling.max_surge.as_ref()), count(rolling.max_unavailable.as_ref()))
}

/// The live pods of a node: of the new template, of an old one; `None` when there are too many.
fn pair<'a>(
    daemon: &Daemon<'_>,
    here: &'a [Arc<Pod>],
) -> Option<(Option<&'a Arc<Pod>>, Option<&'a Arc<Pod>>)> {
    let (mut new, mut old) = (None, None);
    for pod in here.iter().filter(|pod| !pod.is_deleting()) {
        let place = if daemon.place.is_updated(pod) { &mut new } else { &mut old };
        if place.replace(pod).is_some() {
            return None;
        }
    }
    Some((new, old))
}

impl Daemon<'_> {
    /// The next steps of an update.
    pub fn roll(&self, set: &DaemonSet, nodes: &[Arc<Node>], pods: &ByNode) -> Steps {
        let mut pods = pods.clone();
        let wanted = nodes.iter().filter(|node| self.place.fit(node) == Fit::Run);
        let wanted: Vec<&str> = wanted.map(|node| node.name()).collect();
        for name in &wanted {
            pods.entry((*name).to_owned()).or_default();
        }
        let count = i32::try_from(wanted.len()).unwrap_or(i32::MAX);
        match bounds(set, count) {
            // Neither is allowed: nothing could ever move.
            (0, 0) => self.replace(&pods, 1),
            (0, unavailable) => self.replace(&pods, unavailable),
            (surge, _) => self.surge(&pods, &wanted, surge),
        }
    }

    /// The old pod goes first, and the next pass makes the new one.
    fn replace(&self, pods: &ByNode, most: usize) -> Steps {
        let (mut unavailable, mut steps) = (0, Steps::default());
        let mut candidates = Vec::new();
        for here in pods.values() {
            match pair(self, here) {
                Some((Some(new), None)) if self.is_available(new) => {}
                Some((None, Some(old))) if self.is_available(old) => candidates.push(old.clone()),
                Some((None, Some(old))) => {
                    steps.delete.push(old.clone());
                    unavailable += 1;
                }
                // None, both, too many or a new one that is not available yet.
                _ => unavailable += 1,
            }
        }
        steps.delete.extend(candidates.into_iter().take(most.saturating_sub(unavailable)));
        steps
    }

    /// The new pod comes first, and the old one goes when it is available.
    fn surge(&self, pods: &ByNode, wanted: &[&str], most: usize) -> Steps {
        let (mut surging, mut available, mut steps) = (0, 0, Steps::default());
        let (mut candidates, mut misplaced) = (Vec::new(), Vec::new());
        for (node, here) in pods {
            let Some((new, old)) = pair(self, here) else {
                surging += 1;
                continue;
            };
            let serving = old.or(new).is_some_and(|pod| self.is_available(pod));
            available += usize::from(serving);
            let belongs = wanted.contains(&node.as_str());
            match (new, old) {
                (_, None) => {}
                (Some(new), Some(old)) if self.is_available(new) => steps.delete.push(old.clone()),
                (Some(_), Some(_)) => surging += 1,
                (None, Some(old)) => match (serving, belongs) {
                    (false, false) => steps.delete.push(old.clone()),
                    (false, true) => steps.create.push(node.clone()),
                    (true, false) => misplaced.push(old.clone()),
                    (true, true) => candidates.push(node.clone()),
                },
            }
        }
        let surplus = available.saturating_sub(wanted.len());
        steps.delete.extend(misplaced.into_iter().take(surplus));
        steps.create.extend(candidates.into_iter().take(most.saturating_sub(surging)));
        steps
    }
}
