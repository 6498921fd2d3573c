//! Applies engine events and operation results to the pod worker's state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::compose_hooks::FAILED_POST_START;
use super::health::PostStart;
use super::plan::{self, Health, POD_KEY};
use super::{
    OperationResult, RETRY, ReadySandbox, StartError, Worker, removed, saved_exits,
    termination_message,
};
use crate::reconcile::{EventType, Object};
use crate::runtime::engine::{Container, EngineError, EngineEvent, EventKind, State};
use crate::runtime::pod::container_spec;
use crate::runtime::pod::model::{PodContainer, PodModel};
use crate::runtime::pod::resources::ContainerResources;
use crate::runtime::{cgroups, labels};
use crate::stdx::sort::StableSort;

impl Worker {
    /// Replaces the known containers with a full list from the engine.
    pub(super) fn replace_known_containers(&mut self, containers: Vec<Container>) {
        self.observed = true;

        let mut sandboxes = Vec::new();
        let mut attempts = BTreeMap::<String, Vec<Container>>::new();
        for container in containers {
            let Some(name) = container.labels.get(labels::CONTAINER).cloned() else { continue };
            let container = self.without_early_verdict(&name, container);
            match name.as_str() {
                labels::SANDBOX_NAME => sandboxes.push(container),
                _ => attempts.entry(name).or_default().push(container),
            }
        }

        for list in attempts.values_mut() {
            list.sort_stable_by_key(|container| {
                (plan::attempt_of(container), container.created_at)
            });
        }
        for (name, mut known) in std::mem::replace(&mut self.attempts, attempts) {
            if let Some(last) = known.pop() {
                removed::keep_last_exit(&mut self.attempts, &name, last);
            }
        }

        sandboxes.sort_stable_by_key(plan::attempt_of);
        self.next_sandbox_attempt = sandboxes.last().map_or(self.next_sandbox_attempt, |last| {
            self.next_sandbox_attempt.max(plan::attempt_of(last) + 1)
        });
        self.sandbox = sandboxes.pop();
        removed::add_reported_exits(&mut self.attempts, &self.model, self.sandbox.as_ref());

        self.sync_derived_state();
    }

    /// Lists the pod's containers again, unless the relist agrees with the worker. A relist that differs may
    /// be stale, so it is never applied.
    pub(super) fn handle_relist(&self) {
        let listed = self.mailbox.relisted.lock().take();
        let known = self.attempts.values().flatten().chain(&self.sandbox);
        let known: Vec<&Container> =
            known.filter(|container| !removed::is_removed(container)).collect();
        let agrees = listed.is_some_and(|listed| {
            listed.len() == known.len() && listed.iter().all(|one| known.contains(&one))
        });

        match agrees {
            true => self.refresh_memory_options(),
            false => self.mailbox.overflow.store(true, Ordering::SeqCst),
        }
    }

    /// Reapplies the memory cgroup settings of running containers, because a systemd reload resets them.
    pub(super) fn refresh_memory_options(&self) {
        for unit in self.model.units.iter().filter(|_| !self.resize.is_in_progress()) {
            let limit = ContainerResources::new(&self.model, unit).memory_limit;
            let newest = plan::newest(&self.attempts, unit.name());
            if let Some(container) = newest.filter(|_| plan::is_running(newest))
                && cgroups::needs_memory_options(&self.kubelet, limit)
            {
                let container = container.clone();
                self.spawn_detached(async move {
                    cgroups::set_container_memory_options(&container, limit).await;
                });
            }
        }
    }

    /// Updates the sandbox state, probe results and termination messages to match the containers.
    pub(super) fn sync_derived_state(&mut self) {
        if !plan::is_running(self.sandbox.as_ref()) {
            self.sandbox_id = None;
        }

        let mut live = BTreeSet::new();
        let mut exited = Vec::new();
        for unit in &self.model.units {
            let Some(container) = plan::newest(&self.attempts, unit.name()) else { continue };
            if plan::is_running(Some(container)) {
                // Clear a running container's waiting reason, unless an operation on the container is
                // still in progress.
                if !self.busy.contains(unit.name()) {
                    self.waiting.remove(unit.name());
                }
                live.insert(container.id.clone());
                let health = initial_health(&self.model, unit, container);
                self.health.entry(container.id.clone()).or_insert(health);
            } else if plan::exit_code(Some(container)).is_some() {
                exited.push((unit.clone(), container.clone()));
            }
        }

        // A failed probe is kept until the restart, because it tells why the container exited.
        self.health.retain(|id, health| {
            live.contains(id)
                || (health.failed.is_some() && exited.iter().any(|(_, last)| last.id == *id))
        });
        self.probers.retain(|(id, _), _| live.contains(id));

        for (unit, container) in exited {
            if !self.termination_messages.contains_key(&container.id) {
                // Insert an empty placeholder, so that the termination message is read only once.
                self.termination_messages.insert(container.id.clone(), String::new());
                self.pending_messages.insert(container.id.clone());

                let host = self.kubelet.host.clone();
                let model = self.model.clone();
                let file = saved_exits::file_of(&host.config.pod_dir(model.pod.uid()), unit.name());
                self.spawn_operation(POD_KEY, async move {
                    saved_exits::save(file, container.clone()).await;
                    termination_message::read(host, model, unit, container).await
                });
            }
        }
    }

    pub(super) async fn handle_engine_event(&mut self, event: EngineEvent) {
        let Some(name) = event.labels.get(labels::CONTAINER).cloned() else { return };
        if event.kind == EventKind::Removed {
            self.forget_container(&name, &event.id);
            return;
        }
        if event.kind == EventKind::Signalled {
            self.signalled.insert(name, event.id);
            return;
        }

        match self.kubelet.engine.inspect(&event.id).await {
            Ok(container) => self.update_container(&name, container),
            Err(EngineError::NotFound(_)) => {
                self.forget_container(&name, &event.id);
            }
            Err(error) => {
                tracing::debug!(container = %event.id, %error, "failed to inspect container");
                self.mailbox.overflow.store(true, Ordering::SeqCst);
            }
        }
    }

    fn forget_container(&mut self, name: &str, id: &str) {
        if name == labels::SANDBOX_NAME {
            if self.sandbox.as_ref().is_some_and(|sandbox| sandbox.id == id) {
                self.sandbox = None;
            }
        } else if let Some(list) = self.attempts.get_mut(name) {
            let last = list.pop_if(|container| container.id == id);
            list.retain(|container| container.id != id);
            if list.is_empty() {
                self.attempts.remove(name);
            }
            if let Some(last) = last {
                removed::keep_last_exit(&mut self.attempts, name, last);
                removed::add_reported_exits(&mut self.attempts, &self.model, self.sandbox.as_ref());
            }
        }

        if plan::newest(&self.attempts, name).is_none_or(|kept| kept.id != id) {
            self.termination_messages.remove(id);
        }
        self.sync_derived_state();
    }

    /// Records a container's state. An Exited state is never overwritten by a stale one.
    fn update_container(&mut self, name: &str, container: Container) {
        if name == labels::SANDBOX_NAME {
            self.next_sandbox_attempt =
                self.next_sandbox_attempt.max(plan::attempt_of(&container) + 1);
            let newer = self
                .sandbox
                .as_ref()
                .is_none_or(|known| plan::attempt_of(&container) >= plan::attempt_of(known));
            if newer {
                self.sandbox = Some(container);
            }
            self.sync_derived_state();
            return;
        }

        let container = self.without_early_verdict(name, container);
        let list = self.attempts.entry(name.to_owned()).or_default();
        match list.iter_mut().find(|known| known.id == container.id) {
            Some(known) if matches!(known.state, State::Exited { .. }) => {}
            Some(known) => *known = container,
            None => {
                // The engine reports no second removal, so only the previous exit may stay.
                let previous = plan::attempt_of(&container).saturating_sub(1);
                list.retain(|old| !removed::is_removed(old) || plan::attempt_of(old) >= previous);
                list.push(container);
                list.sort_stable_by_key(plan::attempt_of);
            }
        }
        self.sync_derived_state();
    }

    /// Shows a container whose start has failed as only created, until the operation on it has ended.
    ///
    /// That operation may have ended the start itself, to repeat it in another shim. The exit would count as
    /// a run, and fail a pod that never restarts.
    fn without_early_verdict(&self, name: &str, mut container: Container) -> Container {
        let mut known = self.attempts.get(name).into_iter().flatten();
        if self.busy.contains(name)
            && matches!(container.state, State::Exited { started_at: None, .. })
            && !known.any(|own| own.id == container.id && plan::exit_code(Some(own)).is_some())
        {
            container.state = State::Created;
        }
        container
    }

    pub(super) fn handle_operation_result(&mut self, done: OperationResult) {
        match done {
            OperationResult::Setup(result) => {
                self.busy.remove(POD_KEY);
                self.handle_setup_result(result);
            }
            OperationResult::Start { name, result } => {
                self.busy.remove(&name);
                self.handle_start_result(&name, result);
            }
            OperationResult::Kill { name, container } => {
                self.busy.remove(&name);
                if let Some(container) = container {
                    self.update_container(&name, container);
                }

                // If the container is still running, delay the next kill attempt, which would otherwise
                // fail again immediately.
                if plan::is_running(plan::newest(&self.attempts, &name)) {
                    self.retry_after(&name, RETRY);
                }
            }
            OperationResult::TearDown(result) => {
                self.busy.remove(POD_KEY);
                match result {
                    Ok(()) => {
                        tracing::debug!("pod has finished");
                        self.torn_down = true;
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to tear down pod");
                        // The retry must know the sandbox again, if it still exists.
                        self.mailbox.overflow.store(true, Ordering::SeqCst);
                        self.retry_after(POD_KEY, RETRY);
                    }
                }
            }
            OperationResult::Refresh(result) => {
                self.refreshing = false;
                match result {
                    Ok(renew) => self.renew_at = renew,
                    Err(error) => {
                        let model = &self.model;
                        self.kubelet.pod_event(model, EventType::Warning, "FailedMount", error);
                        self.renew_at = Some(self.kubelet.clock.now() + RETRY);
                    }
                }
            }
            OperationResult::Words { id, text } => {
                self.pending_messages.remove(&id);
                self.termination_messages.insert(id, text);
            }
            OperationResult::Written(result) => self.handle_status_result(result),
            OperationResult::Deleted(result) => self.handle_delete_result(result),
            OperationResult::Lost(key) => {
                self.busy.remove(&key);
                self.retry_after(&key, RETRY);

                // These share one key, so it is unknown which of them was lost.
                self.pending_messages.clear();
                self.refreshing = false;
                self.writing = false;
                self.deleting = false;
            }
        }
    }

    fn retry_after(&mut self, name: &str, delay: Duration) {
        self.retry_at.insert(name.to_owned(), self.kubelet.clock.now() + delay);
    }

    fn handle_setup_result(&mut self, result: Result<ReadySandbox, String>) {
        match result {
            Ok(ready) => {
                tracing::debug!(addresses = ?ready.addresses, "pod is set up");
                self.sandbox_id = Some(ready.sandbox.id.clone());
                self.update_container(labels::SANDBOX_NAME, ready.sandbox);
                self.addresses = ready.addresses;
                self.volumes = ready.volumes;
                self.renew_at = ready.renew;
                self.torn_down = false;

                self.refresh_memory_options();
            }
            Err(error) => {
                tracing::debug!(%error, "failed to set up pod");
                // Do not delay the teardown of a terminating pod; its setup is not retried.
                if self.termination_reason().is_none() {
                    self.retry_after(POD_KEY, RETRY);
                }
            }
        }
    }

    fn handle_start_result(&mut self, name: &str, result: Result<Container, StartError>) {
        if self.model.spec().containers.first().is_some_and(|first| first.name == name) {
            self.checks.post_start = None;
        }
        let result = match result {
            Err(StartError { waiting, container: Some(container), .. })
                if waiting.reason == FAILED_POST_START =>
            {
                let container_id = container.id.clone();
                let failure = PostStart::Failed { container_id, message: waiting.message };
                self.checks.post_start = Some(failure);
                Ok(*container)
            }
            other => other,
        };

        match result {
            Ok(container) => {
                self.waiting.remove(name);
                self.retry_at.remove(name);
                self.update_container(name, container);
            }
            Err(failed) => {
                self.waiting.insert(name.to_owned(), failed.waiting);
                if let Some(container) = failed.container {
                    self.update_container(name, *container);
                }

                let retry = failed.retry.unwrap_or_else(|| self.kubelet.clock.now() + RETRY * 30);
                self.retry_at.insert(name.to_owned(), retry);
            }
        }
    }
}

/// Returns a container's probe results before its first probe runs. A container adopted after a kubelet
/// restart keeps those in the pod's status.
fn initial_health(model: &PodModel, unit: &PodContainer, container: &Container) -> Health {
    let probed = container_spec::supports_probes(unit.kind);
    let old = model.old_status(unit.name()).filter(|old| {
        let id = old.container_id.as_deref().and_then(|id| id.strip_prefix("docker://"));
        id == Some(&container.id)
    });

    let known = |then: Option<bool>, probe: bool| !probe || !probed || then == Some(true);
    Health {
        started: known(old.and_then(|old| old.started), unit.spec.startup_probe.is_some()),
        ready: known(old.map(|old| old.ready), unit.spec.readiness_probe.is_some()),
        failed: None,
    }
}
