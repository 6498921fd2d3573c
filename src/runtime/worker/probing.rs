//! The probers of a pod: at most one task for each container and kind of probe.
//!
//! The worker holds a guard for each prober, and dropping the guard ends the task. So a prober that
//! the worker has forgotten cannot keep running.

use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::plan::{self, FailedProbe};
use super::probe_types::{ProbeKind, ProbeTarget};
use super::{Event, Worker, image_check, probes, trial};
use crate::runtime::engine::State;
use crate::runtime::pod::container_spec;

impl Worker {
    /// Records a changed probe result. The prober stays registered until its container ends.
    pub(super) fn handle_probe_result(&mut self, id: &str, kind: ProbeKind, good: bool) {
        let Some(health) = self.health.get_mut(id) else { return };
        match (kind, good) {
            (ProbeKind::Startup, true) => health.started = true,
            (ProbeKind::Startup, false) => health.failed = Some(FailedProbe::Startup),
            (ProbeKind::Readiness, good) => health.ready = good,
            (ProbeKind::Liveness, true) => {}
            (ProbeKind::Liveness, false) => health.failed = Some(FailedProbe::Liveness),
        }
    }

    /// Starts the probers that are missing. A terminating pod keeps only its readiness probers.
    pub(super) fn sync_probers(&mut self) {
        if self.is_stopping() {
            self.probers.retain(|(_, kind), _| *kind == ProbeKind::Readiness);
            return;
        }

        for unit in &self.model.units {
            if !container_spec::supports_probes(unit.kind) || self.busy.contains(unit.name()) {
                continue;
            }

            let Some(container) = plan::newest(&self.attempts, unit.name()) else { continue };
            let State::Running { started_at, .. } = container.state else { continue };
            let Some(health) = self.health.get(&container.id) else { continue };
            if health.failed.is_some() || self.sandbox_id.is_none() {
                continue;
            }

            for kind in ProbeKind::ALL {
                let due = (kind == ProbeKind::Startup) != health.started;
                let key = (container.id.clone(), kind);
                let Some(probe) = kind.of(unit) else { continue };
                let has_passed = trial::is_trial(kind, probe) && health.ready;
                let has_own_task = image_check::stands_for(kind, probe);
                if !due || has_passed || has_own_task || self.probers.contains_key(&key) {
                    continue;
                }

                let age = self.kubelet.clock.now().duration_since(started_at);
                let subject = ProbeTarget {
                    model: self.model.clone(),
                    unit: unit.clone(),
                    id: container.id.clone(),
                    address: self.probe_pod_ip(),
                    age: age.try_into().unwrap_or(Duration::ZERO),
                    crashed_for: self.time_of_crashes(unit.name()),
                };
                let guard = self.start_prober(kind, subject);
                self.probers.insert(key, guard);
            }
        }
    }

    fn start_prober(&self, kind: ProbeKind, subject: ProbeTarget) -> DropGuard {
        let events = self.mailbox.sender.clone();
        let id = subject.id.clone();
        let (publish, mut results) = watch::channel(false);
        let prober = probes::run_prober(self.kubelet.clone(), kind, subject, move |good| {
            publish.send_replace(good);
            kind == ProbeKind::Readiness || (kind == ProbeKind::Liveness && good)
        });

        // A probe result change is reported only once, so wait for space in the pod worker's event queue
        // instead of dropping it.
        let deliver = async move {
            while results.changed().await.is_ok() {
                let good = *results.borrow_and_update();
                events.send(Event::Probe { id: id.clone(), kind, good }).await.ok();
            }
        };

        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        self.spawn_detached(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                _ = futures::future::join(prober, deliver) => {}
            }
        });
        guard
    }
}
