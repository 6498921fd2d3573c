//! Decides whether a pod's containers have completed, or must all restart (`RestartAllContainers`).
//!
//! Each such restart begins a new round, and every container has its round as a label. The containers
//! therefore hold the whole progress of a restart, and a new kubelet process continues it.

use std::collections::BTreeMap;

use jiff::Timestamp;

use crate::runtime::engine::{Container, State};
use crate::runtime::labels;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};

/// The waiting reason of a container that was stopped for a restart of all containers.
pub(in crate::runtime::worker) const RESTARTING_ALL: &str = "RestartingAllContainers";

type Attempts = BTreeMap<String, Vec<Container>>;

/// The exit of a container.
#[derive(Clone, Copy)]
pub(super) struct Exit<'a> {
    pub unit: &'a PodContainer,
    pub code: i32,
    pub finished_at: Timestamp,
}

impl<'a> Exit<'a> {
    fn of(unit: &'a PodContainer, container: &Container) -> Option<Self> {
        match container.state {
            State::Exited { code, finished_at, .. } => Some(Self { unit, code, finished_at }),
            _ => None,
        }
    }

    pub(super) fn restarts_all(&self) -> bool {
        self.unit.restarts_all(self.code)
    }
}

/// The round in which a pod's containers should run.
#[derive(Clone, Copy, Default)]
pub(in crate::runtime::worker) struct Round<'a> {
    pub number: u32,
    /// Whether the previous round has ended, and this one has no container yet.
    pub is_pending: bool,
    /// The exit that has ended the previous round, while this one is pending.
    pub(super) cause: Option<Exit<'a>>,
}

impl<'a> Round<'a> {
    pub(in crate::runtime::worker) fn current(model: &'a PodModel, attempts: &Attempts) -> Self {
        if !model.may_restart_all() {
            return Self::default();
        }

        let units = model.units.iter().filter(|unit| unit.kind != ContainerKind::Ephemeral);
        let mut newest: Vec<_> =
            units.filter_map(|unit| Some((unit, attempts.get(unit.name())?.last()?))).collect();
        let number = newest.iter().map(|(_, container)| round_of(container)).max().unwrap_or(0);
        newest.retain(|(_, container)| round_of(container) == number);
        let latest = Self { number, ..Self::default() };

        // Sidecars are stopped once the pod has completed, and their exits must not bring it back.
        let cause = newest
            .iter()
            .filter_map(|&(unit, container)| Exit::of(unit, container))
            .filter(Exit::restarts_all)
            .min_by_key(|exit| exit.finished_at)
            .filter(|exit| !latest.has_completed_before(model, attempts, exit.finished_at));

        // `docker container prune` may have removed the cause.
        let is_reported =
            newest.iter().any(|(unit, container)| is_reported_restarting(model, unit, container));

        match cause.is_some() || is_reported {
            true => Self { number: number.saturating_add(1), is_pending: true, cause },
            false => latest,
        }
    }

    /// Whether a container is from an earlier round, and must run again whatever its restart policy is.
    pub(in crate::runtime::worker) fn replaces(
        &self,
        unit: &PodContainer,
        container: &Container,
    ) -> bool {
        unit.kind != ContainerKind::Ephemeral && round_of(container) < self.number
    }

    /// Whether all regular containers had exited, or an init container had failed, for good.
    pub(super) fn has_completed_before(
        &self,
        model: &PodModel,
        attempts: &Attempts,
        time: Timestamp,
    ) -> bool {
        let exit_code = |unit: &PodContainer| {
            let Some(container) = attempts.get(unit.name()).and_then(|list| list.last()) else {
                return reported_exit_code(model, unit);
            };
            let exit = Exit::of(unit, container)?;
            (exit.finished_at < time && !self.replaces(unit, container)).then_some(exit.code)
        };

        let has_failed_init = model.of(ContainerKind::Init).any(|unit| {
            exit_code(unit).is_some_and(|code| code != 0 && !model.restarts(unit, code))
        });
        has_failed_init
            || model
                .of(ContainerKind::Regular)
                .all(|unit| exit_code(unit).is_some_and(|code| !model.restarts(unit, code)))
    }
}

pub(in crate::runtime::worker) fn round_of(container: &Container) -> u32 {
    container.labels.get(labels::ROUND).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns the exit code in the API, for a container that was removed from the engine.
fn reported_exit_code(model: &PodModel, unit: &PodContainer) -> Option<i32> {
    Some(model.old_status(unit.name())?.state.as_ref()?.terminated.as_ref()?.exit_code)
}

fn is_reported_restarting(model: &PodModel, unit: &PodContainer, container: &Container) -> bool {
    let Some(status) = model.old_status(unit.name()) else { return false };
    let id = status.container_id.as_deref().and_then(|id| id.strip_prefix("docker://"));
    let reason = status.state.as_ref().and_then(|state| state.waiting.as_ref()?.reason.as_deref());

    id == Some(container.id.as_str()) && reason == Some(RESTARTING_ALL)
}
