//! In-place resize: allocates a pod's new requests and limits, applies them, and reports the progress.
//!
//! A resize is pending until the node has room for it, and then in progress until every container has the
//! new values. It is accepted only while no other operation of the pod runs, so a container that starts
//! always gets the allocated resources.

mod operation;
pub(super) mod order;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use self::operation::{
    AcceptedResize, Checkpoint, InPlaceResize, OutdatedContainer, ResizeOperation, ResizeOutcome,
};
use super::plan::POD_KEY;
use super::status::{TrueCondition, Waiting};
use super::{RETRY, Worker, plan};
use crate::model::predicates::pod_quantities;
use crate::object::pod_resources::ResourceField;
use crate::reconcile::EventType;
use crate::runtime::cgroups::CgroupLimits;
use crate::runtime::engine::Container;
use crate::runtime::node::cached::cached_node;
use crate::runtime::pod::admission::Shortage;
use crate::runtime::pod::allocation::Allocation;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};
use crate::runtime::pod::placement::Placement;
use crate::runtime::pod::resources::ContainerResources;

/// How often a deferred resize is checked, besides whenever another pod releases resources.
const DEFERRED_RETRY: Duration = Duration::from_secs(60);
const PENDING: &str = "PodResizePending";
const IN_PROGRESS: &str = "PodResizeInProgress";

/// The reason for which the node has not accepted a resize.
struct Refusal {
    /// The reason in the PodResizePending condition: "Deferred" or "Infeasible".
    reason: &'static str,
    message: String,
    generation: Option<i64>,
}

/// The state of a pod's resize.
#[derive(Default)]
pub(super) struct ResizeState {
    /// The pod from the API server, kept while its desired resources differ from the allocated ones.
    requested: Option<Arc<core::Pod>>,
    refusal: Option<Refusal>,
    accepted: Option<AcceptedResize>,
    /// The containers that the allocated resources have not been applied to yet, by name.
    outdated: BTreeMap<String, OutdatedContainer>,
    /// Whether the pod cgroup's limits have been raised for the containers that the resize restarts.
    is_pod_prepared: bool,
    /// The first error since the resize was accepted. Retries would repeat it with only the numbers
    /// changed.
    error: Option<String>,
    retry_at: Option<Timestamp>,
    operation: Option<oneshot::Receiver<ResizeOutcome>>,
}

impl ResizeState {
    /// Returns the initial resize state, and the pod with the allocated resources from its status.
    pub(super) fn from_status(pod: Arc<core::Pod>) -> (Self, Arc<core::Pod>) {
        let mut state = Self::default();
        let allocated = state.keep_allocation(&Allocation::from_status(&pod), pod);
        (state, allocated)
    }

    /// Returns the updated pod with its allocated resources. If its spec asks for others, records a
    /// resize request.
    pub(super) fn separate_request(
        &mut self,
        allocated: &core::Pod,
        updated: Arc<core::Pod>,
    ) -> Arc<core::Pod> {
        self.keep_allocation(&Allocation::from_spec(allocated), updated)
    }

    fn keep_allocation(&mut self, allocation: &Allocation, pod: Arc<core::Pod>) -> Arc<core::Pod> {
        let allocated = allocation.apply_to(&pod);
        self.requested = (!Arc::ptr_eq(&allocated, &pod)).then_some(pod);
        if self.requested.is_none() {
            self.refusal = None;
        }
        allocated
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.accepted.is_some()
    }

    /// Waits for the running resize operation; never returns if there is none.
    pub(super) async fn wait_for_operation(&mut self) -> ResizeOutcome {
        let Some(operation) = &mut self.operation else { return std::future::pending().await };
        let outcome = operation.await;
        self.operation = None;

        let error = Some("the resize was interrupted".to_owned());
        outcome.unwrap_or(ResizeOutcome { error, ..ResizeOutcome::default() })
    }
}

fn needs_restart(unit: &PodContainer, old: ContainerResources, new: ContainerResources) -> bool {
    let cpu = |one: ContainerResources| (one.cpu_request, one.cpu_limit);
    let memory = |one: ContainerResources| (one.memory_request, one.memory_limit);
    unit.spec.resize_policy.iter().flatten().any(|policy| {
        let changed = match policy.resource_name.as_str() {
            "cpu" => cpu(old) != cpu(new),
            _ => memory(old) != memory(new),
        };
        changed && policy.restart_policy == "RestartContainer"
    })
}

fn running_instance<'a>(
    attempts: &'a BTreeMap<String, Vec<Container>>,
    name: &str,
) -> Option<&'a Container> {
    plan::newest(attempts, name).filter(|container| plan::is_running(Some(container)))
}

fn summarize_resources(containers: &[core::Container]) -> Vec<Value> {
    containers.iter().map(|one| json!({"name": one.name, "resources": one.resources})).collect()
}

impl Worker {
    /// Replaces the worker's copy of the pod.
    pub(super) fn set_allocated_pod(&mut self, pod: Arc<core::Pod>) {
        let mut model = PodModel::new(pod);
        for unit in &mut model.units {
            // A container that stops for a resize starts again, whatever its exit code.
            if self.resize.outdated.get(unit.name()).is_some_and(|one| one.needs_restart) {
                unit.spec.restart_policy = Some("Always".to_owned());
            }
        }
        self.model = Arc::new(model);
    }

    /// Returns the limits that the pod's cgroup must have now.
    pub(super) fn pod_cgroup_limits(&self) -> CgroupLimits {
        let interim = self.resize.accepted.as_ref().map(|accepted| accepted.interim_limits);
        interim.unwrap_or_else(|| self.allocated_limits(&self.model))
    }

    fn allocated_limits(&self, model: &PodModel) -> CgroupLimits {
        CgroupLimits::for_pod(model, self.kubelet.options.cgroups.pod_max_pids)
    }

    pub(super) async fn restore_resize_checkpoint(&mut self) {
        if self.attempts.is_empty() {
            return;
        }
        let Some(checkpoint) = Checkpoint::read(&self.kubelet, &self.model).await else { return };

        let pod = self.resize.requested.take().unwrap_or_else(|| self.model.pod.clone());
        self.resize.accepted = checkpoint.accepted;
        self.resize.outdated = checkpoint.outdated;
        let allocated = self.resize.keep_allocation(&checkpoint.allocation, pod);
        self.set_allocated_pod(allocated);
    }

    /// Takes the next step of a resize, if there is one. Returns when to try again.
    pub(super) fn sync_resize(&mut self, now: Timestamp) -> Option<Timestamp> {
        self.update_outdated_containers();

        let is_wanted = self.resize.requested.is_some() || self.resize.is_in_progress();
        self.registration.set_pending_resize(self.resize.requested.as_ref());
        // After a kubelet restart, pod setup must restore the pod's cgroup before a resize continues.
        let is_adopting = self.sandbox_state() == plan::Sandbox::Found;
        if !is_wanted || !self.busy.is_empty() || is_adopting {
            return None;
        }
        if self.is_suspended || self.has_ended_for_good() {
            return None;
        }

        if let Some(requested) = self.resize.requested.clone() {
            self.try_accept_resize(requested);
        }

        self.resize.retry_at.take_if(|until| *until <= now);
        if self.resize.retry_at.is_none() {
            self.continue_resize();
        }
        self.resize.retry_at.or(self.resize.refusal.as_ref().map(|_| now + DEFERRED_RETRY))
    }

    /// Stops tracking containers that were replaced since the resize, and marks those still awaiting a
    /// restart.
    fn update_outdated_containers(&mut self) {
        let count = self.resize.outdated.len();
        self.resize.outdated.retain(|name, outdated| {
            let newest =
                plan::newest(&self.attempts, name).filter(|newest| newest.id == outdated.id);
            let is_restarting = newest.is_some() && outdated.needs_restart;
            if is_restarting && !plan::is_running(newest) {
                // Report the container as waiting: the API server rejects a change from succeeded back to
                // running.
                let reason = "ContainerCreating".to_owned();
                self.waiting
                    .entry(name.clone())
                    .or_insert(Waiting { reason, message: String::new() });
            }
            is_restarting || plan::is_running(newest)
        });

        if self.resize.outdated.len() != count {
            self.set_allocated_pod(self.model.pod.clone());
        }
    }

    fn try_accept_resize(&mut self, requested: Arc<core::Pod>) {
        let node = cached_node(&self.kubelet, &self.kubelet.options);
        let pending = self.registration.pending_resizes();
        let allocated = self.registration.try_allocate(&requested, |others| {
            let shortage =
                order::find_shortage(&self.model.pod, &requested, others, pending, &node);
            shortage.map_or(Ok(()), Err)
        });

        match allocated {
            Ok(()) => self.accept_resize(requested),
            Err(shortage) => self.refuse_resize(&requested, &shortage),
        }
    }

    fn refuse_resize(&mut self, requested: &core::Pod, shortage: &Shortage) {
        let Shortage { resource, requested: amount, capacity, .. } = shortage;
        let (reason, message) = match amount > capacity {
            true => (
                "Infeasible",
                format!(
                    "Node didn't have enough capacity: {resource}, requested: {amount}, capacity: \
                     {capacity}"
                ),
            ),
            false => ("Deferred", shortage.message()),
        };

        let generation = requested.metadata.generation;
        let known = self.resize.refusal.as_ref();
        if known.is_none_or(|known| (known.reason, known.generation) != (reason, generation)) {
            self.record_resize_event(requested, &format!("Resize{reason}"), reason, Some(&message));
            self.resize.refusal = Some(Refusal { reason, message, generation });
        }
    }

    fn accept_resize(&mut self, requested: Arc<core::Pod>) {
        let old = self.model.clone();
        let new = PodModel::new(requested.clone());
        for unit in &new.units {
            let Some(container) = running_instance(&self.attempts, unit.name()) else { continue };
            let Some(before) = old.unit(unit.name()) else { continue };
            let actual = ContainerResources::new(&old, before);
            let wanted = ContainerResources::new(&new, unit);
            if actual == wanted && !self.resize.outdated.contains_key(unit.name()) {
                continue;
            }

            let reported = before.spec.resources.clone().unwrap_or_default();
            let id = container.id.clone();
            let fresh = OutdatedContainer { id, reported, actual, needs_restart: false };
            let outdated = self.resize.outdated.entry(unit.name().to_owned()).or_insert(fresh);
            outdated.needs_restart =
                unit.kind != ContainerKind::Init && needs_restart(unit, outdated.actual, wanted);
        }

        let interim_limits = self.pod_cgroup_limits().max(self.allocated_limits(&new));
        let earlier = self.resize.accepted.take().map(|accepted| accepted.reported);
        let reported = earlier.or_else(|| old.spec().resources.clone()).unwrap_or_default();
        let generation = requested.metadata.generation;
        self.resize = ResizeState {
            accepted: Some(AcceptedResize { generation, reported, interim_limits }),
            outdated: std::mem::take(&mut self.resize.outdated),
            ..ResizeState::default()
        };

        self.record_resize_event(&requested, "ResizeStarted", "started", None);
        self.set_allocated_pod(requested);
        // Refresh downward API volumes with the new resources, which may also fix a failed container
        // start.
        self.stale_volumes = true;
        self.retry_at.clear();
        self.registration.set_pending_resize(None);
    }

    /// Updates the containers that need no restart, then stops the others, then completes the resize.
    fn continue_resize(&mut self) {
        let Some(accepted) = self.resize.accepted.clone() else { return };

        let mut in_place = Vec::new();
        let mut to_stop = Vec::new();
        for (name, outdated) in &self.resize.outdated {
            let Some(unit) = self.model.unit(name) else { continue };
            let Some(container) = running_instance(&self.attempts, name) else { continue };
            match outdated.needs_restart {
                true => to_stop.push((name.clone(), container.id.clone())),
                false => in_place.push(InPlaceResize {
                    unit: unit.clone(),
                    container: container.clone(),
                    actual: outdated.actual,
                }),
            }
        }

        if self.resize.is_pod_prepared && !to_stop.is_empty() {
            for (name, id) in to_stop {
                if let Some(until) = self.retry_at.get(&name) {
                    self.resize.retry_at = Some(*until);
                    continue;
                }
                self.restarts.remove(&name);
                let message = format!("Container {name} resize requires restart");
                self.kill_container(&name, &id, message, None);
            }
            return;
        }

        let operation = ResizeOperation {
            kubelet: self.kubelet.clone(),
            model: self.model.clone(),
            placement: self.sandbox.as_ref().map(Placement::from_sandbox).unwrap_or_default(),
            in_place,
            interim_limits: accepted.interim_limits,
            final_limits: to_stop.is_empty().then(|| self.allocated_limits(&self.model)),
            checkpoint: Checkpoint {
                allocation: Allocation::from_spec(&self.model.pod),
                accepted: Some(accepted),
                outdated: self.resize.outdated.clone(),
            },
        };

        let (sender, receiver) = oneshot::channel();
        self.busy.insert(POD_KEY.to_owned());
        self.resize.operation = Some(receiver);
        self.spawn_detached(async move {
            sender.send(operation.run().await).ok();
        });
    }

    pub(super) fn handle_resize_outcome(&mut self, outcome: ResizeOutcome) {
        self.busy.remove(POD_KEY);
        self.resize.outdated.retain(|name, _| !outcome.updated.contains(name));

        let pod = self.model.pod.clone();
        if let Some(error) = outcome.error {
            self.resize.retry_at = Some(self.kubelet.clock.now() + RETRY);
            if self.resize.error.is_none() {
                self.record_resize_event(&pod, "ResizeError", "error", Some(&error));
                self.resize.error = Some(error);
            }
            return;
        }

        self.resize.is_pod_prepared = true;
        self.resize.error = None;
        if outcome.is_complete {
            self.resize.accepted = None;
            self.record_resize_event(&pod, "ResizeCompleted", "completed", None);
        }
    }

    /// Records an event with upstream's summary of the pod's resources. One with an error is a warning.
    fn record_resize_event(&self, pod: &core::Pod, reason: &str, step: &str, error: Option<&str>) {
        let Some(spec) = &pod.spec else { return };

        let generation = pod.metadata.generation;
        let mut summary =
            json!({"containers": summarize_resources(&spec.containers), "generation": generation});
        if let Some(containers) = &spec.init_containers {
            summary["initContainers"] = summarize_resources(containers).into();
        }
        if let Some(error) = error {
            summary["error"] = error.into();
        }

        let kind = if error.is_some() { EventType::Warning } else { EventType::Normal };
        self.kubelet.pod_event(&self.model, kind, reason, format!("Pod resize {step}: {summary}"));
    }

    /// Adds to a pod's status the resize conditions, pod-level resources and resources of containers not
    /// yet resized.
    pub(super) fn add_resize_status(&self, status: &mut core::PodStatus) {
        let resize = &self.resize;
        let statuses =
            status.container_statuses.iter_mut().chain(&mut status.init_container_statuses);
        for container in statuses.flatten() {
            if let Some(outdated) = resize.outdated.get(&container.name) {
                container.resources = Some(outdated.reported.clone());
            }
        }

        if let Some(own) =
            self.model.spec().resources.as_ref().filter(|own| **own != Default::default())
        {
            let reported = resize.accepted.as_ref().map_or(own, |accepted| &accepted.reported);
            status.resources = Some(reported.clone());
        }

        let requests = pod_quantities(&self.model.pod, ResourceField::Requests).into_iter();
        let requests = requests.map(|(name, amount)| (name, Quantity(amount.to_string())));
        status.allocated_resources =
            Some(requests.collect()).filter(|all: &BTreeMap<_, _>| !all.is_empty());

        let pending = resize.refusal.as_ref().map(|refusal| {
            let Refusal { reason, message, generation } = refusal;
            TrueCondition { kind: PENDING, reason, message, generation: *generation }
        });
        // A resize that waits for another operation of the pod also counts as in progress.
        let waiting = resize.requested.as_ref().filter(|_| pending.is_none());
        let generation = resize.accepted.as_ref().map(|accepted| accepted.generation);
        let in_progress =
            generation.or(waiting.map(|pod| pod.metadata.generation)).map(|generation| {
                let (reason, message) =
                    resize.error.as_deref().map_or(("", ""), |error| ("Error", error));
                TrueCondition { kind: IN_PROGRESS, reason, message, generation }
            });

        for (kind, condition) in [(PENDING, pending), (IN_PROGRESS, in_progress)] {
            match condition.filter(|_| !self.has_ended_for_good()) {
                Some(condition) => condition.set_in(status, self.kubelet.clock.now()),
                None => {
                    status.conditions.iter_mut().for_each(|all| all.retain(|one| one.type_ != kind))
                }
            }
        }
    }
}
