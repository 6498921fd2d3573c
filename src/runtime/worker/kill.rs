//! Stops containers. The preStop hook, a sidecar's wait for its turn and the exit share one grace period.
//! Only the hooks of a Compose service have a time of their own.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::compose_hooks::{ComposeHooks, Moment};
use super::ops::try_inspect;
use super::plan::{FailedProbe, Round};
use super::probe_types::ProbeKind;
use super::{OperationResult, Worker, hooks};
use crate::model::stack::pods::is_ready;
use crate::object::annotations::STACK_LABEL;
use crate::object::lifecycle::{FAILED_PRE_STOP, HOOK_TIME_MAX, NO_DRAIN};
use crate::reconcile::{EventType, Object};
use crate::runtime::SharedHost;
use crate::runtime::engine::{Container, EngineError};
use crate::runtime::pod::joined;
use crate::runtime::pod::model::{PodContainer, PodModel};

/// The time to exit for a container whose grace period was used up before it got the stop signal.
const GRACE_MIN: Duration = Duration::from_secs(2);

/// The time in which all nodes stop sending requests to a pod that is being deleted.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// Publishes the names of the sidecars that must keep running until other containers have exited.
pub(super) type WaitingSidecars = watch::Sender<BTreeSet<String>>;

impl Worker {
    pub(super) fn kill_container(
        &mut self,
        name: &str,
        id: &str,
        message: String,
        because: Option<FailedProbe>,
    ) {
        let Some(unit) = self.model.unit(name) else { return };
        self.busy.insert(name.to_owned());
        self.kubelet.record_container_event(
            &self.model,
            unit,
            EventType::Normal,
            "Killing",
            message,
        );

        // A restart of all containers has no grace period, and so no preStop hooks.
        let round = Round::current(&self.model, &self.attempts);
        let grace = match round.is_pending && !self.is_stopping() {
            true => 0,
            false => probe_grace_seconds(&self.model, unit, because)
                .or_else(|| self.requested_grace(name))
                .unwrap_or(self.grace),
        };

        let kill = self.kill_operation(unit, id, grace);
        let kill =
            KillContainerOperation { hook_time: self.hook_time(kill.grace, because), ..kill };
        let name = name.to_owned();
        self.spawn_operation(&name.clone(), async move {
            let container = kill.run().await;
            OperationResult::Kill { name, container }
        });
    }

    /// Stops a container with the current grace period, while an earlier stop is still in progress.
    pub(super) fn stop_with_shorter_grace(&self, name: &str, id: &str) {
        let Some(unit) = self.model.unit(name) else { return };
        let mut kill = self.kill_operation(unit, id, self.grace);

        self.spawn_detached(async move {
            if let Err(error) = kill.stop_in_turn(Instant::now()).await {
                tracing::debug!(container = %kill.id, %error, "failed to stop container");
            }
        });
    }

    /// Returns how long Compose's stop hooks may take before a grace period begins.
    fn hook_time(&self, grace: Duration, because: Option<FailedProbe>) -> Duration {
        // A host that shuts down has a limited time, of which the container's exit needs its share.
        let request = self.registration.stop_request();
        let of_termination = request.termination.and_then(|termination| termination.grace_seconds);
        if let Some(seconds) = request.suspension_grace.or(of_termination) {
            let available = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
            return available.saturating_sub(grace).min(HOOK_TIME_MAX);
        }

        // The hook of an unhealthy container may hang like its check, and a forced deletion is urgent.
        let is_forced = Some(self.grace) < self.model.spec().termination_grace_period_seconds;
        if because.is_some() || is_forced { grace } else { HOOK_TIME_MAX }
    }

    fn kill_operation(&self, unit: &PodContainer, id: &str, grace: i64) -> KillContainerOperation {
        KillContainerOperation {
            host: self.kubelet.host.clone(),
            model: self.model.clone(),
            unit: unit.clone(),
            id: id.to_owned(),
            grace: Duration::from_secs(u64::try_from(grace).unwrap_or(0)),
            address: self.probe_pod_ip(),
            waiting_sidecars: Some(self.waiting_sidecars.subscribe()),
            hook_time: HOOK_TIME_MAX,
        }
    }
}

/// Returns the grace period of the probe that caused a kill, if it has its own.
fn probe_grace_seconds(
    model: &PodModel,
    unit: &PodContainer,
    because: Option<FailedProbe>,
) -> Option<i64> {
    let kind = match because? {
        FailedProbe::Liveness => ProbeKind::Liveness,
        FailedProbe::Startup => ProbeKind::Startup,
    };

    kind.of(unit)?.termination_grace_period_seconds.filter(|_| !model.pod.is_deleting())
}

/// The operation that runs a container's preStop hook and stops it.
pub(super) struct KillContainerOperation {
    pub host: SharedHost,
    pub model: Arc<PodModel>,
    pub unit: PodContainer,
    pub id: String,
    pub grace: Duration,
    /// The time for Compose's stop hooks, which is no part of the grace period.
    pub hook_time: Duration,
    pub address: Option<IpAddr>,
    /// `None` stops the container regardless of the pod's other containers.
    pub waiting_sidecars: Option<watch::Receiver<BTreeSet<String>>>,
}

impl KillContainerOperation {
    pub(super) async fn run(mut self) -> Option<Container> {
        // In Kubernetes, a preStop hook that sleeps does this. A Compose file has no reason to have one.
        let pod = &self.model.pod;
        let served_stack = pod.is_deleting() && pod.label(STACK_LABEL).is_some() && is_ready(pod);
        if served_stack && !self.grace.is_zero() && pod.annotation(NO_DRAIN).is_none() {
            tokio::time::sleep(DRAIN_TIME).await;
        }

        Box::pin(joined::dismiss_joiners(&self.host, &self.model.pod, &self.id)).await;

        let mut started = Instant::now();
        match ComposeHooks::of(&self.model, &self.unit, Moment::PreStop) {
            Some(hooks) => {
                Box::pin(hooks.run_within(self.hook_time, &self.host, &self.id)).await;
                started = Instant::now();
            }
            None => self.run_pre_stop_hook().await,
        }

        match self.stop_in_turn(started).await {
            Ok(()) | Err(EngineError::NotFound(_)) => {}
            Err(error) => {
                let message = format!("error killing pod: {error}");
                self.host.pod_event(&self.model, EventType::Warning, "FailedKillPod", message);
            }
        }

        try_inspect(&self.host, &self.id).await
    }

    async fn run_pre_stop_hook(&self) {
        let lifecycle = self.unit.spec.lifecycle.as_ref();
        let hook = lifecycle.and_then(|lifecycle| lifecycle.pre_stop.as_ref());
        let Some(hook) = hook.filter(|_| !self.grace.is_zero()) else { return };

        let run = hooks::run_handler(&self.host, &self.unit, &self.id, self.address, hook);
        if let Ok(Err(error)) = timeout(self.grace, run).await {
            let name = format!("preStop hook of {}", self.unit.name());
            let error = hooks::record_failure(&self.host, &self.model.pod, &name, error);
            tracing::debug!(container = %self.id, %error, "a container's preStop hook has failed");

            self.host.record_container_event(
                &self.model,
                &self.unit,
                EventType::Warning,
                FAILED_PRE_STOP,
                "PreStopHook failed".to_owned(),
            );
        }
    }

    /// Stops the container once it is its turn, or once the grace period that began at `started` is over.
    async fn stop_in_turn(&mut self, started: Instant) -> Result<(), EngineError> {
        if let Some(waiting) = &mut self.waiting_sidecars {
            let name = self.unit.name();
            let turn = async { waiting.wait_for(|names| !names.contains(name)).await.is_ok() };
            timeout(self.grace.saturating_sub(started.elapsed()), turn).await.ok();
        }

        // The engine counts whole seconds, so the time used is rounded down.
        let remaining = match started.elapsed().as_secs() {
            0 => self.grace,
            used => self.grace.saturating_sub(Duration::from_secs(used)).max(GRACE_MIN),
        };
        self.host.engine.stop(&self.id, remaining).await
    }
}
