//! The scheduling queue: active pods ordered by priority and arrival, pods in backoff, and unschedulable
//! pods.
//!
//! An unschedulable pod is retried after an event that matters to a plugin that rejected it. It may then
//! skip its backoff only if no other pod is active. A pod whose binding failed always waits for its
//! backoff (upstream's scheduling queue, KEP-4247 and KEP-5142).
//!
//! | state | event | next state |
//! |---|---|---|
//! | `Gated` | an update without gates | `Ready` |
//! | `Ready` | it is popped | `InFlight` |
//! | `InFlight` | no node fits | `Unschedulable` |
//! | `InFlight` | its binding fails, or it is postponed | `Backoff` |
//! | `Unschedulable` | a cluster event that may help | `Backoff` |
//! | `Unschedulable` | an update that affects scheduling, or [`UNSCHEDULABLE_MAX`] passes | `Ready` |
//! | `Backoff` | it ends | `Ready` |
//! | `Backoff` | it may be skipped, and no pod is `Ready` | `InFlight` |
//!
//! A pod stays queued until it is bound or deleted. `InFlight` has no timeout: the caller must report
//! the outcome of each pod that it pops.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use foldhash::{HashMap, HashSet};

use super::framework::EventKind;
use super::pod::PodInfo;
use super::sparse::shrink_if_sparse;
use crate::stdx::tasks::backoff::Backoff;

/// The backoff between scheduling attempts of one pod.
pub const POD_BACKOFF: Backoff =
    Backoff { base: Duration::from_secs(1), max: Duration::from_secs(10), jitter: 0.0 };

/// An unschedulable pod is retried after this time even without an event.
pub const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(5 * 60);

/// The sort key of the active queue: descending pod priority, then arrival order.
type Rank = (Reverse<i32>, u64);

#[derive(Debug)]
struct QueuedPod {
    info: Arc<PodInfo>,
    arrival: u64,
    /// The number of the pod's failed attempts of any kind, which determines its backoff.
    failures: u32,
    failed_bindings: u32,
    first_attempt: Option<Duration>,
    state: QueuedPodState,
}

/// The earlier scheduling attempts of a pod.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AttemptHistory {
    pub(super) failures: u32,
    pub(super) first_attempt: Duration,
}

#[derive(Debug, Clone)]
enum QueuedPodState {
    /// In the active queue, with this sort key.
    Ready(Rank),
    /// Returned by `pop` and being scheduled.
    InFlight,
    /// In the backoff queue. If `early` holds a sort key, the pod may be popped before `until` while the
    /// active queue is empty.
    Backoff { until: Duration, early: Option<Rank> },
    /// The pod is unschedulable. It waits for a timeout (`until`), or for a cluster event of a registered
    /// kind (`wakes`) that matters to one of the plugins that rejected it (`by`).
    Unschedulable { by: Vec<&'static str>, wakes: Vec<EventKind>, until: Duration },
    /// Gated by a PreEnqueue plugin.
    Gated,
}

/// The scheduling queue. Times are monotonic clock readings passed in by the caller.
#[derive(Debug, Default)]
pub struct Queue {
    pods: HashMap<String, QueuedPod>,
    active: BTreeMap<Rank, String>,
    early: BTreeMap<Rank, String>,
    timers: BTreeSet<(Duration, String)>,
    /// Unschedulable pods by the event kinds that they wait for.
    by_event_kind: HashMap<EventKind, HashSet<String>>,
    arrivals: u64,
    /// Replaces [`POD_BACKOFF`].
    pub(super) backoff: Option<Backoff>,
}

impl Queue {
    /// Adds or updates an unassigned pod. A `gated` pod is not scheduled until its next update.
    pub fn put(&mut self, info: Arc<PodInfo>, gated: bool) {
        let uid = info.uid.clone();
        if let Some(queued) = self.pods.get_mut(&uid) {
            queued.info = info;
            match (&queued.state, gated) {
                (QueuedPodState::InFlight | QueuedPodState::Backoff { .. }, false) => {}
                (_, true) => self.set_pod_state(&uid, QueuedPodState::Gated),
                // The update may have made the pod schedulable or changed its priority.
                (_, false) => self.make_ready(&uid),
            }
            return;
        }

        self.arrivals += 1;
        let state = QueuedPodState::Gated;
        let queued = QueuedPod {
            info,
            arrival: self.arrivals,
            failures: 0,
            failed_bindings: 0,
            first_attempt: None,
            state,
        };
        self.pods.insert(uid.clone(), queued);
        if !gated {
            self.make_ready(&uid);
        }
    }

    /// Replaces the queued object after an update that does not affect scheduling.
    pub fn update(&mut self, info: Arc<PodInfo>) {
        if let Some(queued) = self.pods.get_mut(&info.uid) {
            queued.info = info;
        }
    }

    /// Returns the latest version of a queued pod.
    pub(super) fn get(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.pods.get(uid).map(|queued| &queued.info)
    }

    /// Removes a pod that was deleted or bound.
    pub fn remove(&mut self, uid: &str) {
        self.set_pod_state(uid, QueuedPodState::Gated);
        if self.pods.remove(uid).is_some() {
            shrink_if_sparse(&mut self.pods);
        }
    }

    /// Returns the next pod to schedule. It is in flight until `mark_unschedulable`,
    /// `mark_binding_failed` or `remove` is called for it.
    pub(super) fn pop(&mut self, now: Duration) -> Option<(Arc<PodInfo>, AttemptHistory)> {
        self.expire_timers(now);
        let next = self.active.first_key_value().or_else(|| self.early.first_key_value());
        let uid = next?.1.clone();
        self.set_pod_state(&uid, QueuedPodState::InFlight);

        let queued = self.pods.get_mut(&uid)?;
        let first_attempt = *queued.first_attempt.get_or_insert(now);
        Some((queued.info.clone(), AttemptHistory { failures: queued.failures, first_attempt }))
    }

    /// Takes a pod out of turn, as if `pop` had returned it.
    pub(super) fn mark_in_flight(&mut self, uid: &str) {
        self.set_pod_state(uid, QueuedPodState::InFlight);
    }

    /// Marks a pod as unschedulable. `by` has the rejecting plugins, and `wakes` the event kinds that
    /// they registered.
    pub fn mark_unschedulable(
        &mut self,
        uid: &str,
        by: Vec<&'static str>,
        wakes: Vec<EventKind>,
        now: Duration,
    ) {
        let Some(queued) = self.pods.get_mut(uid) else { return };
        queued.failures += 1;
        self.set_pod_state(
            uid,
            QueuedPodState::Unschedulable { by, wakes, until: now + UNSCHEDULABLE_MAX },
        );
    }

    /// Requeues a pod with backoff after its binding failed.
    pub fn mark_binding_failed(&mut self, uid: &str, now: Duration) {
        let Some(queued) = self.pods.get_mut(uid) else { return };
        queued.failures += 1;
        queued.failed_bindings += 1;
        let until = now + self.backoff.unwrap_or(POD_BACKOFF).exact(queued.failures);
        self.set_pod_state(uid, QueuedPodState::Backoff { until, early: None });
    }

    /// Keeps a pod in backoff until the given time, whatever happens meanwhile.
    pub(super) fn postpone(&mut self, uid: &str, until: Duration) {
        self.set_pod_state(uid, QueuedPodState::Backoff { until, early: None });
    }

    /// Like [`Self::wake`], but the pod waits for its backoff even if no other is active.
    pub(super) fn retry_after_backoff(&mut self, uid: &str, now: Duration) {
        let Some(queued) = self.pods.get(uid) else { return };
        if let QueuedPodState::Unschedulable { .. } = queued.state {
            let until = now + self.backoff.unwrap_or(POD_BACKOFF).exact(queued.failures);
            self.postpone(uid, until);
        }
    }

    /// The number of times that binding a queued pod has failed.
    pub(super) fn failed_binding_count(&self, uid: &str) -> u32 {
        self.pods.get(uid).map_or(0, |queued| queued.failed_bindings)
    }

    /// Requeues the unschedulable pods that wait for this kind of cluster event, if the QueueingHint of a
    /// plugin that rejected them says that the event may help.
    pub fn on_cluster_event(
        &mut self,
        kinds: &[EventKind],
        now: Duration,
        helps: impl Fn(&PodInfo, &[&'static str]) -> bool,
    ) {
        let by_event_kind = kinds.iter().filter_map(|kind| self.by_event_kind.get(kind)).flatten();
        let may_fit = |uid: &&String| match self.pods.get(*uid) {
            Some(QueuedPod { info, state: QueuedPodState::Unschedulable { by, .. }, .. }) => {
                helps(info, by)
            }
            _ => false,
        };
        let woken: Vec<String> = by_event_kind.filter(may_fit).cloned().collect();
        woken.iter().for_each(|uid| self.wake(uid, now));
    }

    /// Moves an unschedulable pod to backoff.
    pub fn wake(&mut self, uid: &str, now: Duration) {
        let Some(queued) = self.pods.get(uid) else { return };
        if let QueuedPodState::Unschedulable { .. } = queued.state {
            let until = now + self.backoff.unwrap_or(POD_BACKOFF).exact(queued.failures);
            let early = Some(queued.priority_sort_key());
            self.set_pod_state(uid, QueuedPodState::Backoff { until, early });
        }
    }

    /// The next time at which `pop` can return a pod without a new event, if any.
    pub fn next_wake(&self) -> Option<Duration> {
        if !self.active.is_empty() || !self.early.is_empty() {
            return Some(Duration::ZERO);
        }
        self.timers.first().map(|(at, _)| *at)
    }

    /// Whether no pod is queued.
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// Returns the number of pods in each of upstream's queues.
    pub(super) fn count_by_state(&self) -> [(&'static str, usize); 4] {
        let mut counts = [("active", 0), ("backoff", 0), ("unschedulable", 0), ("gated", 0)];
        for queued in self.pods.values() {
            let index = match queued.state {
                QueuedPodState::Ready(_) => 0,
                QueuedPodState::Backoff { .. } => 1,
                QueuedPodState::Unschedulable { .. } => 2,
                QueuedPodState::Gated => 3,
                QueuedPodState::InFlight => continue,
            };
            counts[index].1 += 1;
        }
        counts
    }

    fn expire_timers(&mut self, now: Duration) {
        while let Some((at, uid)) = self.timers.first().cloned() {
            if at > now {
                return;
            }
            self.make_ready(&uid);
        }
    }

    fn make_ready(&mut self, uid: &str) {
        let Some(queued) = self.pods.get(uid) else { return };
        self.set_pod_state(uid, QueuedPodState::Ready(queued.priority_sort_key()));
    }

    /// Moves a pod to another sub-queue or state, and updates the scheduling queue's indexes.
    fn set_pod_state(&mut self, uid: &str, next: QueuedPodState) {
        let Some(queued) = self.pods.get_mut(uid) else { return };
        match std::mem::replace(&mut queued.state, next.clone()) {
            QueuedPodState::Ready(rank) => {
                self.active.remove(&rank);
            }
            QueuedPodState::Backoff { until, early } => {
                self.timers.remove(&(until, uid.to_owned()));
                early.map(|rank| self.early.remove(&rank));
            }
            QueuedPodState::Unschedulable { until, wakes, .. } => {
                self.timers.remove(&(until, uid.to_owned()));
                for kind in wakes {
                    let waiting = self.by_event_kind.entry(kind).or_default();
                    waiting.remove(uid);
                    // Each event iterates over the whole capacity.
                    if waiting.capacity() > 4 * waiting.len().max(16) {
                        waiting.shrink_to(2 * waiting.len());
                    }
                }
            }
            QueuedPodState::InFlight | QueuedPodState::Gated => {}
        }

        match next {
            QueuedPodState::Ready(rank) => {
                self.active.insert(rank, uid.to_owned());
            }
            QueuedPodState::Backoff { until, early } => {
                self.timers.insert((until, uid.to_owned()));
                early.map(|rank| self.early.insert(rank, uid.to_owned()));
            }
            QueuedPodState::Unschedulable { until, wakes, .. } => {
                self.timers.insert((until, uid.to_owned()));
                for kind in wakes {
                    self.by_event_kind.entry(kind).or_default().insert(uid.to_owned());
                }
            }
            QueuedPodState::InFlight | QueuedPodState::Gated => {}
        }
    }
}

impl QueuedPod {
    fn priority_sort_key(&self) -> Rank {
        (Reverse(self.info.priority), self.arrival)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
        let meta = json!({"name": name, "namespace": "default", "uid": name});
        let pod = json!({"metadata": meta, "spec": {"containers": [], "priority": priority}});
        Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
    }

    const T0: Duration = Duration::ZERO;

    fn add_unschedulable(queue: &mut Queue, name: &str, wakes: &[EventKind]) {
        queue.put(pod(name, 0), false);
        assert_eq!(queue.pop(T0).unwrap().0.uid, name);
        queue.mark_unschedulable(name, vec!["Fit"], wakes.to_vec(), T0);
    }

    #[test]
    fn priority_goes_first_then_age() {
        let mut queue = Queue::default();
        for (name, priority) in [("a", 0), ("b", 10), ("c", 0)] {
            queue.put(pod(name, priority), false);
        }
        let order: Vec<_> =
            std::iter::from_fn(|| queue.pop(T0)).map(|(pod, _)| pod.uid.clone()).collect();
        assert_eq!(order, ["b", "a", "c"]);
    }

    #[test]
    fn an_unschedulable_pod_waits_for_a_relevant_event() {
        let mut queue = Queue::default();
        add_unschedulable(&mut queue, "a", &[EventKind::Node]);
        let later = Duration::from_secs(60);
        queue.on_cluster_event(&[EventKind::PodLeft], later, |_, _| true);
        queue.on_cluster_event(&[EventKind::Node], later, |_, by| by == ["Ports"]);
        assert!(queue.pop(later).is_none());
        queue
            .on_cluster_event(&[EventKind::Node], later, |pod, by| pod.uid == "a" && by == ["Fit"]);
        assert!(queue.pop(later).is_some());
    }

    #[test]
    fn active_pods_go_before_pods_in_backoff() {
        let mut queue = Queue::default();
        add_unschedulable(&mut queue, "a", &[EventKind::Node]);
        queue.on_cluster_event(&[EventKind::Node], T0, |_, _| true);
        queue.put(pod("b", 0), false);
        queue.put(pod("c", 0), false);
        assert_eq!(queue.pop(T0).unwrap().0.uid, "b");
        assert_eq!(queue.pop(Duration::from_secs(1)).unwrap().0.uid, "a");
    }

    #[test]
    fn a_woken_pod_skips_its_backoff_while_no_other_is_active() {
        let mut queue = Queue::default();
        add_unschedulable(&mut queue, "a", &[EventKind::Node]);
        queue.on_cluster_event(&[EventKind::Node], T0, |_, _| true);
        assert_eq!(queue.pop(T0).unwrap().0.uid, "a");
    }

    #[test]
    fn a_failed_binding_waits_for_its_backoff() {
        let mut queue = Queue::default();
        queue.put(pod("a", 0), false);
        queue.pop(T0).unwrap();
        queue.mark_binding_failed("a", T0);
        assert!(queue.pop(Duration::from_millis(999)).is_none());
        assert!(queue.pop(Duration::from_secs(1)).is_some());
    }

    #[test]
    fn unschedulable_pods_are_retried_after_a_timeout() {
        let mut queue = Queue::default();
        add_unschedulable(&mut queue, "a", &[]);
        assert_eq!(queue.next_wake(), Some(UNSCHEDULABLE_MAX));
        assert!(queue.pop(UNSCHEDULABLE_MAX).is_some());
    }

    #[test]
    fn a_gated_pod_waits_until_it_is_updated() {
        let mut queue = Queue::default();
        queue.put(pod("a", 0), true);
        assert!(queue.pop(T0).is_none());
        queue.put(pod("a", 0), false);
        assert!(queue.pop(T0).is_some());
        queue.remove("a");
        assert!(queue.is_empty());
    }
}
