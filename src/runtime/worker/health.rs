//! Reports a container's health as Docker does, and keeps a container from being ready for what Kubernetes'
//! probes do not know: the check of its image, and Compose's `post_start` hooks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use tokio::sync::{Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::image_check::{self, ImageCheck, Role, Verdict};
use super::probe_types::ProbeTarget;
use super::status::{TrueCondition, remove_condition};
use super::{Worker, plan, trial};
use crate::model::stack::pods;
use crate::object::annotations::STACK_LABEL;
use crate::object::lifecycle::{
    HEALTHY_CONDITION, Health, POST_START_FAILED_CONDITION, START_PERIOD_ASSUMED,
};
use crate::reconcile::Object;
use crate::runtime::engine::{Container, State};
use crate::runtime::pod::model::{ContainerKind, PodContainer};

/// What the worker knows about its containers' health, besides the results of their probes.
#[derive(Default)]
pub(super) struct Checks {
    /// By container id.
    of_images: BTreeMap<String, RunningCheck>,
    /// Wakes the worker when a verdict has changed.
    pub changed: Arc<Notify>,
    pub post_start: Option<PostStart>,
}

struct RunningCheck {
    verdict: watch::Receiver<Verdict>,
    _ends_task: DropGuard,
}

/// The state of Compose's `post_start` hooks, until they have succeeded.
pub(super) enum PostStart {
    Running,
    Failed { container_id: String, message: String },
}

/// A regular container that runs.
#[derive(Clone, Copy)]
struct Running<'a> {
    unit: &'a PodContainer,
    container: &'a Container,
    started_at: Timestamp,
}

impl Worker {
    fn running_containers(&self) -> impl Iterator<Item = Running<'_>> {
        self.model.of(ContainerKind::Regular).filter_map(|unit| {
            let container = plan::newest(&self.attempts, unit.name())?;
            let State::Running { started_at, .. } = container.state else { return None };
            Some(Running { unit, container, started_at })
        })
    }

    /// Starts and ends the checks of images. A container whose check is required has started once it passes.
    pub(super) fn sync_image_checks(&mut self) {
        let mut earlier = std::mem::take(&mut self.checks.of_images);
        let mut checks = BTreeMap::new();
        for running in self.running_containers() {
            let id = &running.container.id;
            let check = earlier.remove(id).or_else(|| self.start_image_check(running));
            checks.extend(check.map(|check| (id.clone(), check)));
        }

        for (id, check) in &checks {
            if let Some(probed) = self.health.get_mut(id) {
                probed.started |= check.verdict.borrow().is_good();
            }
        }
        self.checks.of_images = checks;
    }

    fn start_image_check(&self, running: Running<'_>) -> Option<RunningCheck> {
        let Running { unit, container, started_at } = running;
        let role = Role::of(&self.model, unit)?;
        if self.is_stopping() || self.sandbox_id.is_none() || self.busy.contains(unit.name()) {
            return None;
        }

        let age = self.kubelet.clock.now().duration_since(started_at);
        let check = ImageCheck {
            kubelet: self.kubelet.clone(),
            subject: ProbeTarget {
                model: self.model.clone(),
                unit: unit.clone(),
                id: container.id.clone(),
                address: self.probe_pod_ip(),
                age: age.try_into().unwrap_or(Duration::ZERO),
                crashed_for: None,
            },
            role,
            reported: self.reported_health(running),
        };

        let (sender, verdict) = watch::channel(Verdict::Pending);
        let changed = self.checks.changed.clone();
        let publish = move |verdict| {
            if sender.send_replace(verdict) != verdict {
                changed.notify_one();
            }
        };

        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        self.spawn_detached(async move {
            stop.run_until_cancelled(check.run(publish)).await;
        });
        Some(RunningCheck { verdict, _ends_task: guard })
    }

    /// Whether the pod's status describes this run of the container. If so, its conditions still hold after a
    /// restart of clusterd.
    fn is_in_status(&self, running: Running<'_>) -> bool {
        let status = self.model.old_status(running.unit.name());
        let id = status.and_then(|status| status.container_id.as_deref());
        id.is_some_and(|id| id.ends_with(&running.container.id))
    }

    fn reported_health(&self, running: Running<'_>) -> Option<Health> {
        self.is_in_status(running).then(|| pods::health(&self.model.pod))?
    }

    fn verdict(&self, running: Running<'_>) -> Verdict {
        let check = self.checks.of_images.get(&running.container.id);
        match check.map(|check| *check.verdict.borrow()) {
            None | Some(Verdict::Pending) => {
                self.reported_health(running).map_or(Verdict::Pending, Verdict::Known)
            }
            Some(verdict) => verdict,
        }
    }

    fn health_of(&self, running: Running<'_>) -> Option<Health> {
        if Role::of(&self.model, running.unit).is_some() {
            let Verdict::Known(health) = self.verdict(running) else { return None };
            return Some(health);
        }

        let deadline = self.start_deadline(running)?;
        let probed = self.health.get(&running.container.id)?;
        Some(match probed.failed {
            None if probed.started => Health::Healthy,
            None if self.kubelet.clock.now() < deadline => Health::Starting,
            _ => Health::Unhealthy,
        })
    }

    /// Returns when a stack's container is unhealthy if it has not passed the Compose file's check by then.
    fn start_deadline(&self, running: Running<'_>) -> Option<Timestamp> {
        self.model.pod.label(STACK_LABEL)?;
        let probe = running.unit.spec.liveness_probe.as_ref()?;
        let period = u64::from(probe.period_seconds?.unsigned_abs());
        let checks =
            Duration::from_secs(period * u64::from(probe.failure_threshold?.unsigned_abs()));

        let given = image_check::given_times(&self.model).start_period;
        let start_period = given.map_or(START_PERIOD_ASSUMED, image_check::bounded_time);
        Some(running.started_at.checked_add(checks + start_period).unwrap_or(Timestamp::MAX))
    }

    /// Returns when the health of a container changes without an event.
    pub(super) fn time_of_health_change(&self) -> Option<Timestamp> {
        self.running_containers().filter_map(|running| self.start_deadline(running)).min()
    }

    fn post_start_failure(&self, running: Running<'_>) -> Option<&str> {
        match &self.checks.post_start {
            Some(PostStart::Failed { container_id, message }) => {
                (*container_id == running.container.id).then_some(message.as_str())
            }
            Some(PostStart::Running) => None,
            None => self.is_in_status(running).then(|| pods::failed_post_start(&self.model.pod))?,
        }
    }

    /// Returns the results of the probes, in which the containers that must not serve are not ready.
    pub(super) fn readiness(&self) -> BTreeMap<String, plan::Health> {
        let mut all = self.health.clone();
        for running in self.running_containers().filter(|running| self.must_not_serve(*running)) {
            if let Some(probed) = all.get_mut(&running.container.id) {
                probed.ready = false;
            }
        }
        all
    }

    fn must_not_serve(&self, running: Running<'_>) -> bool {
        let pod = &self.model.pod;
        let lacks_health = match Role::of(&self.model, running.unit) {
            Some(Role::Required) => self.verdict(running) == Verdict::Known(Health::Unhealthy),
            Some(Role::Shown) => {
                trial::is_pending(pod)
                    && pods::trial_needs_health(pod)
                    && !self.verdict(running).is_good()
            }
            None => false,
        };

        // Hooks decide only about a new pod. One that fails when it is repeated, as `mkdir` does, must not
        // keep a service down after a reboot.
        let is_new = plan::attempt_of(running.container) == 0 || trial::is_pending(pod);
        let runs_hooks = matches!(self.checks.post_start, Some(PostStart::Running))
            && self.busy.contains(running.unit.name());
        lacks_health || (is_new && (runs_hooks || self.post_start_failure(running).is_some()))
    }

    /// Sets the conditions about the health of the containers and about their `post_start` hooks.
    pub(super) fn record_health(&self, status: &mut core::PodStatus) {
        let now = self.kubelet.clock.now();
        match self.running_containers().filter_map(|running| self.health_of(running)).max() {
            Some(health) => {
                let reason = health.reason();
                TrueCondition { kind: HEALTHY_CONDITION, reason, message: "", generation: None }
                    .set_as(health == Health::Healthy, status, now);
            }
            None => remove_condition(status, HEALTHY_CONDITION),
        }

        let kind = POST_START_FAILED_CONDITION;
        match self.running_containers().find_map(|running| self.post_start_failure(running)) {
            Some(message) => {
                TrueCondition { kind, reason: "", message, generation: None }.set_in(status, now);
            }
            None => remove_condition(status, kind),
        }
    }
}
