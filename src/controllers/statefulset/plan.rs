//! The next steps of a StatefulSet, in the order that it promises.
//!
//! Why at most one pod a pass, unless it is `Parallel`: each waits for the one before it to be
//! available, up when pods are made, down when they go (upstream's `stateful_set_control.go`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::Pod;

use super::identity::{self, is_identified, is_wanted, ordinal, replicas, start};
use crate::controllers::common::pods::{is_ready, is_terminal, phase, until_available};
use crate::controllers::common::revisions::HASH;
use crate::reconcile::Object;

/// Pods made in one pass; the others of a `Parallel` set wait for the next.
const BURST_PODS: usize = 500;

/// The pods that there are of those that should be, by their numbers: a user may ask for more than
/// there is room to list.
type Wanted<'a> = BTreeMap<i32, &'a Arc<Pod>>;

/// One step.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Makes a pod, its claims first.
    Create(Box<Pod>),
    /// Deletes a pod.
    Delete(Arc<Pod>),
    /// Makes the claims of a pod that waits, and sets their owners.
    Claims(Arc<Pod>),
    /// Gives a pod back what makes it who it is.
    Amend(Arc<Pod>),
}

impl Step {
    /// Whether it is part of replacing a failed pod, which stays visible during a backoff.
    pub fn replaces(&self) -> bool {
        matches!(self, Self::Create(_)) || matches!(self, Self::Delete(pod) if is_terminal(pod))
    }
}

/// A set with all that a plan needs.
pub struct Stateful<'a> {
    /// The set.
    pub set: &'a StatefulSet,
    /// The revision that it comes from.
    pub current: &'a ControllerRevision,
    /// The revision of its present template.
    pub update: &'a ControllerRevision,
    /// Whether the claims of a pod have the owners that they should have.
    pub owned: &'a dyn Fn(&Pod) -> bool,
    /// Whether a pod of this name must wait for claims of an earlier one to go.
    pub stale: &'a dyn Fn(&Pod) -> bool,
    /// Wall time.
    pub now: Timestamp,
}

/// The strategy's partition; `None` for OnDelete.
fn partition(set: &StatefulSet) -> Option<Option<i32>> {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
        return None;
    }
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    Some(rolling.map(|rolling| rolling.partition.unwrap_or(0)))
}

fn min_ready_seconds(set: &StatefulSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0)
}

fn is_running_and_ready(pod: &Pod) -> bool {
    phase(pod) == "Running" && is_ready(pod)
}

impl Stateful<'_> {
    fn is_available(&self, pod: &Pod) -> bool {
        until_available(pod, min_ready_seconds(self.set), self.now) == Some(Duration::ZERO)
    }

    fn is_healthy(&self, pod: &Pod) -> bool {
        self.is_available(pod) && !pod.is_deleting()
    }

    fn is_parallel(&self) -> bool {
        let policy = self.set.spec.as_ref().and_then(|spec| spec.pod_management_policy.as_deref());
        policy == Some("Parallel")
    }

    /// A pod that is missing; behind the partition it is of the new template.
    fn make(&self, ordinal: i32) -> Pod {
        let kept = match partition(self.set) {
            Some(None) => {
                self.set.status.as_ref().and_then(|status| status.current_replicas).unwrap_or(0)
            }
            Some(Some(partition)) => partition,
            None => 0,
        };
        let old = ordinal < start(self.set).saturating_add(kept);
        identity::make(self.set, if old { self.current } else { self.update }, ordinal)
    }

    /// What to do with these pods (in any order), all of the set's.
    pub fn plan(&self, pods: &[Arc<Pod>]) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.set.is_deleting() {
            return steps;
        }
        let number = |pod: &Arc<Pod>| ordinal(self.set, pod);
        let mut wanted = Wanted::new();
        let mut condemned: Vec<&Arc<Pod>> = Vec::new();
        for pod in pods {
            match number(pod) {
                Some(ordinal) if is_wanted(self.set, ordinal) => {
                    wanted.insert(ordinal, pod);
                }
                Some(_) => condemned.push(pod),
                None => {}
            }
        }
        condemned.sort_by_key(|pod| std::cmp::Reverse(number(pod)));
        if self.fill(&wanted, &mut steps) || self.scale_down(&wanted, &condemned, &mut steps) {
            return steps;
        }
        self.roll(&wanted, &mut steps);
        steps
    }

    /// Steps for the pods that should be; whether all else must wait.
    fn fill(&self, wanted: &Wanted<'_>, steps: &mut Vec<Step>) -> bool {
        let (first, mut made) = (start(self.set), 0);
        for ordinal in first..first.saturating_add(replicas(self.set)) {
            let waits = match wanted.get(&ordinal) {
                Some(pod) => self.keep(pod, ordinal, steps),
                None => {
                    let pod = self.make(ordinal);
                    if !(self.stale)(&pod) {
                        steps.push(Step::Create(Box::new(pod)));
                        made += 1;
                    }
                    true
                }
            };
            if made == BURST_PODS || (waits && !self.is_parallel()) {
                return true;
            }
        }
        false
    }

    /// Steps for one pod that is there and should be; whether those behind it must wait.
    fn keep(&self, pod: &Arc<Pod>, ordinal: i32, steps: &mut Vec<Step>) -> bool {
        if is_terminal(pod) {
            if !pod.is_deleting() {
                steps.push(Step::Delete(pod.clone()));
            }
            return true;
        }
        if phase(pod) == "Pending" {
            steps.push(Step::Claims(pod.clone()));
        }
        let settled = !pod.is_deleting() && is_running_and_ready(pod) && self.is_available(pod);
        if !settled && !self.is_parallel() {
            return true;
        }
        if !is_identified(self.set, ordinal, pod) || !(self.owned)(pod) {
            steps.push(Step::Amend(pod.clone()));
        }
        !settled
    }

    /// Lets surplus pods go, the last first; whether the update must wait.
    fn scale_down(
        &self,
        wanted: &Wanted<'_>,
        condemned: &[&Arc<Pod>],
        steps: &mut Vec<Step>,
    ) -> bool {
        for pod in condemned.iter().filter(|pod| !(self.owned)(pod)) {
            steps.push(Step::Claims((*pod).clone()));
        }
        // The one pod that may go although it is broken: none would ever follow.
        let sick = wanted.values().chain(condemned.iter().rev());
        let sick = sick.copied().find(|pod| !self.is_healthy(pod));
        for pod in condemned {
            let is_sick = sick.is_some_and(|sick| sick.uid() == pod.uid());
            if pod.is_deleting() {
                if self.is_parallel() {
                    continue;
                }
                return true;
            }
            let well = is_running_and_ready(pod) && self.is_available(pod);
            if !self.is_parallel() && !well && !is_sick {
                return true;
            }
            steps.push(Step::Delete((*pod).clone()));
            if !self.is_parallel() {
                return true;
            }
        }
        false
    }

    /// Replaces one pod of an old template, from the last down to the partition.
    fn roll(&self, wanted: &Wanted<'_>, steps: &mut Vec<Step>) {
        let Some(partition) = partition(self.set) else { return };
        let (first, least) = (start(self.set), partition.unwrap_or(0).max(0));
        for place in (least..replicas(self.set)).rev() {
            let Some(pod) = wanted.get(&first.saturating_add(place)) else { return };
            let updated = pod.label(HASH) == Some(self.update.name());
            if !updated && !pod.is_deleting() {
                // One that has finished goes already.
                let goes =
                    |step: &Step| matches!(step, Step::Delete(gone) if gone.uid() == pod.uid());
                if !steps.iter().any(goes) {
                    steps.push(Step::Delete((*pod).clone()));
                }
                return;
            }
            if !self.is_healthy(pod) {
                return;
            }
        }
    }

    /// The status that follows from the pods.
    pub fn status(&self, pods: &[Arc<Pod>]) -> StatefulSetStatus {
        let count = |holds: &dyn Fn(&Pod) -> bool| {
            i32::try_from(pods.iter().filter(|pod| holds(pod)).count()).unwrap_or(i32::MAX)
        };
        let of = |revision: &ControllerRevision| {
            count(&|pod| !pod.is_deleting() && pod.label(HASH) == Some(revision.name()))
        };
        let (there, ready) = (count(&|_| true), count(&is_running_and_ready));
        let updated = of(self.update);
        let (mut current, mut revision) = (of(self.current), self.current.name());
        let wanted = replicas(self.set);
        if partition(self.set).is_some() && [updated, ready, there] == [wanted; 3] {
            (current, revision) = (updated, self.update.name());
        }
        let some = |number: i32| (number != 0).then_some(number);
        let present = self.set.status.clone().unwrap_or_default();
        StatefulSetStatus {
            replicas: there,
            ready_replicas: some(ready),
            available_replicas: Some(count(&|pod| {
                is_running_and_ready(pod) && self.is_available(pod)
            })),
            current_replicas: some(current),
            updated_replicas: some(updated),
            current_revision: Some(revision.to_owned()),
            update_revision: Some(self.update.name().to_owned()),
            observed_generation: self.set.metadata.generation,
            collision_count: Some(present.collision_count.unwrap_or(0)),
            conditions: present.conditions,
        }
    }
}
