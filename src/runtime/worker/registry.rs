//! The node's record of the pods that have a worker: their allocated resources, and requests to stop them.
//!
//! Admission and resizing check and allocate under one lock, so two pods cannot take the same resources.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::resize::order::PendingResize;
use crate::model::predicates::is_terminal;
use crate::reconcile::{Informer, Object};
use crate::stdx::clock::SharedClock;

/// A request to stop a pod and set its phase to Failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Termination {
    /// The pod's `status.reason`, such as "Evicted".
    pub reason: String,
    /// The pod's `status.message`.
    pub message: String,
    /// The reason in the pod's DisruptionTarget condition; `None` adds no such condition.
    pub disruption_reason: Option<String>,
    /// An upper bound for the pod's grace period.
    pub grace_seconds: Option<i64>,
}

/// The kubelet's pending requests to a pod worker to terminate or suspend its pod.
#[derive(Clone, Debug, Default)]
pub(super) struct StopRequest {
    pub termination: Option<Termination>,
    /// An upper bound for the grace period while the pod is suspended; `None` if it is not.
    pub suspension_grace: Option<i64>,
}

/// A pod's progress in stopping: active, suspended or finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    Running,
    /// The pod is suspended, and its containers have stopped.
    Suspended,
    /// The pod is torn down, or its worker has exited.
    Finished,
}

/// The state that a pod worker shares with the rest of the kubelet.
struct SharedPodState {
    /// The pod with its allocated resources; `None` before admission and once they are released.
    allocated: Mutex<Option<Arc<core::Pod>>>,
    /// The pod until its containers have stopped for good. That may be after it has left the API.
    occupant: Mutex<Option<Arc<core::Pod>>>,
    request: Mutex<StopRequest>,
    activity: watch::Sender<Activity>,
    /// The resize that waits for room. Its worker must be woken when another pod releases resources.
    pending_resize: Mutex<Option<PendingResize>>,
    wake: Notify,
}

type PodStates = BTreeMap<String, Arc<SharedPodState>>;

/// The shared state of each pod worker, by pod uid.
pub(in crate::runtime) struct PodRegistry {
    states: Mutex<PodStates>,
    /// The pods bound to this node.
    pods: Informer<core::Pod>,
    clock: SharedClock,
}

fn list_active_pods(registry: &PodRegistry, states: &PodStates) -> Vec<Arc<core::Pod>> {
    let pods = registry.pods.list("").into_iter().filter(|pod| !is_terminal(pod));
    let allocated = |pod: Arc<core::Pod>| match states.get(pod.uid()) {
        Some(state) => state.allocated.lock().clone(),
        // After a restart, the workers of running pods may not exist yet.
        None => was_admitted(&pod).then_some(pod),
    };
    pods.filter_map(allocated).collect()
}

/// Whether the kubelet has reported a pod's status, which it does only after admission.
pub(super) fn was_admitted(pod: &core::Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.start_time.is_some())
}

impl PodRegistry {
    pub(crate) fn new(pods: Informer<core::Pod>, clock: SharedClock) -> Self {
        Self { states: Mutex::default(), pods, clock }
    }

    /// Returns the admitted pods that have not finished, with their allocated resources.
    pub(crate) fn active_pods(&self) -> Vec<Arc<core::Pod>> {
        list_active_pods(self, &self.states.lock())
    }

    /// Returns the pods of a namespace that are being stopped for good, and whose containers may still run.
    pub(super) fn stopping_pods(&self, namespace: &str) -> Vec<Arc<core::Pod>> {
        let listed = self.pods.list(namespace);
        let wanted = listed.iter().filter(|pod| !pod.is_deleting()).map(|pod| pod.uid());
        let wanted = BTreeSet::from_iter(wanted);
        let states = self.states.lock();

        let of_workers = states.iter().filter_map(|(uid, state)| {
            let is_stopping =
                !wanted.contains(uid.as_str()) || state.request.lock().termination.is_some();
            state.occupant.lock().clone().filter(|pod| is_stopping && pod.namespace() == namespace)
        });
        // After a restart, the workers of running pods may not exist yet.
        let others = listed.iter().filter(|pod| {
            pod.is_deleting()
                && was_admitted(pod)
                && !is_terminal(pod)
                && !states.contains_key(pod.uid())
        });
        of_workers.chain(others.cloned()).collect()
    }

    /// Whether a pod that is not being deleted is stopped for good all the same, as by an eviction.
    pub(crate) fn is_stopping(&self, pod: &core::Pod) -> bool {
        let states = self.states.lock();
        is_terminal(pod)
            || states.get(pod.uid()).is_some_and(|state| state.request.lock().termination.is_some())
    }

    /// Whether a pod has a worker, without which it cannot be stopped.
    pub(crate) fn has_worker(&self, pod: &core::Pod) -> bool {
        self.states.lock().contains_key(pod.uid())
    }

    /// Has a pod's worker compute its status again.
    pub(crate) fn wake_pod(&self, uid: &str) {
        if let Some(state) = self.states.lock().get(uid) {
            state.wake.notify_one();
        }
    }

    /// Updates the stop request for a pod's worker. Returns the pod's stop progress, or `None` if it has
    /// no worker.
    fn change_stop_request(
        &self,
        uid: &str,
        change: impl FnOnce(&mut StopRequest),
    ) -> Option<watch::Receiver<Activity>> {
        let state = self.states.lock().get(uid).cloned()?;
        change(&mut state.request.lock());
        state.wake.notify_one();
        Some(state.activity.subscribe())
    }

    /// Fails a pod, and waits until it is torn down. The request stays in force if the future is dropped. A
    /// second call can only shorten the grace period.
    pub(crate) async fn terminate_pod(&self, uid: &str, termination: Termination) {
        let activity = self.change_stop_request(uid, |request| {
            let grace = termination.grace_seconds;
            let first = request.termination.get_or_insert(termination);
            first.grace_seconds = first.grace_seconds.into_iter().chain(grace).min();
        });
        if let Some(mut activity) = activity {
            activity.wait_for(|activity| *activity == Activity::Finished).await.ok();
        }
    }

    /// Stops a pod's containers without failing the pod, and waits for that. None starts again until
    /// [`Self::resume_pod`] or a restart of the kubelet.
    pub(crate) async fn suspend_pod(&self, uid: &str, grace_seconds: i64) {
        let suspend = |request: &mut StopRequest| request.suspension_grace = Some(grace_seconds);
        if let Some(mut activity) = self.change_stop_request(uid, suspend) {
            activity.wait_for(|activity| *activity != Activity::Running).await.ok();
        }
    }

    /// Lets the containers of a suspended pod start again.
    pub(crate) fn resume_pod(&self, uid: &str) {
        self.change_stop_request(uid, |request| request.suspension_grace = None);
    }
}

/// A worker's entry in the [`PodRegistry`]. Dropping it releases the pod's resources.
pub(super) struct Registration {
    registry: Arc<PodRegistry>,
    uid: String,
    state: Arc<SharedPodState>,
}

impl Registration {
    pub(super) fn new(registry: &Arc<PodRegistry>, uid: &str) -> Self {
        let state = Arc::new(SharedPodState {
            allocated: Mutex::default(),
            occupant: Mutex::default(),
            request: Mutex::default(),
            activity: watch::Sender::new(Activity::Running),
            pending_resize: Mutex::default(),
            wake: Notify::new(),
        });
        registry.states.lock().insert(uid.to_owned(), state.clone());
        Self { registry: registry.clone(), uid: uid.to_owned(), state }
    }

    /// Allocates a pod's resources if the admission check passes, given the node's other active pods.
    pub(super) fn try_allocate<E>(
        &self,
        pod: &Arc<core::Pod>,
        check: impl FnOnce(&[Arc<core::Pod>]) -> Result<(), E>,
    ) -> Result<(), E> {
        let states = self.registry.states.lock();
        let mut others = list_active_pods(&self.registry, &states);
        others.retain(|other| other.uid() != self.uid);
        check(&others)?;
        self.allocate(pod);
        Ok(())
    }

    /// Records the allocated resources of an already admitted pod, without an admission check.
    pub(super) fn allocate(&self, pod: &Arc<core::Pod>) {
        *self.state.allocated.lock() = Some(pod.clone());
        *self.state.occupant.lock() = Some(pod.clone());
    }

    /// Records that no container of the pod runs, or will start again.
    pub(super) fn vacate(&self) {
        *self.state.occupant.lock() = None;
    }

    /// Releases the pod's resources to other pods.
    pub(super) fn release(&self) {
        let released = self.state.allocated.lock().take();
        if released.is_some() {
            self.wake_deferred_resizes();
        }
    }

    fn wake_deferred_resizes(&self) {
        let states = self.registry.states.lock();
        let deferred = states.values().filter(|one| one.pending_resize.lock().is_some());
        deferred.for_each(|state| state.wake.notify_one());
    }

    /// Records the pod as its resize wants it, or that no resize is pending.
    pub(super) fn set_pending_resize(&self, requested: Option<&Arc<core::Pod>>) {
        let mut pending = self.state.pending_resize.lock();
        let old = pending.take();
        let since = old.as_ref().map_or_else(|| self.registry.clock.monotonic(), |old| old.since);
        *pending = requested.map(|requested| PendingResize { requested: requested.clone(), since });
        drop(pending);

        // Other resizes may have left room for the old request, or can use what it has freed.
        if old.is_some_and(|old| requested.is_none_or(|new| new.spec != old.requested.spec)) {
            self.wake_deferred_resizes();
        }
    }

    /// Returns the pending resizes of all pods of the node.
    pub(super) fn pending_resizes(&self) -> Vec<PendingResize> {
        let states = self.registry.states.lock();
        states.values().filter_map(|state| state.pending_resize.lock().clone()).collect()
    }

    pub(super) fn stop_request(&self) -> StopRequest {
        self.state.request.lock().clone()
    }

    pub(super) fn set_activity(&self, activity: Activity) {
        self.state
            .activity
            .send_if_modified(|known| std::mem::replace(known, activity) != activity);
    }

    /// Waits for a new stop request, a change of a device's health, or resources for a deferred resize.
    pub(super) async fn woken(&self) {
        self.state.wake.notified().await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.release();
        self.set_activity(Activity::Finished);
        let mut states = self.registry.states.lock();
        // A replacement worker may have registered already.
        if states.get(&self.uid).is_some_and(|state| Arc::ptr_eq(state, &self.state)) {
            states.remove(&self.uid);
        }
    }
}
