//! Applies the services of a deployment in the order of `depends_on`.
//!
//! As in Compose, dependencies order a deployment. They do not hold back a pod that restarts later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Facts, Planner, Step, stopping};
use crate::compose::project::model::Dependency;
use crate::compose::record::ServiceRecord;
use crate::model::stack::kind::{Phase, ServiceProgress};
use crate::model::stack::operation::stop_mark;
use crate::model::stack::pods;
use crate::object::annotations::TRIAL;
use crate::object::lifecycle::{STOPPED, stopped_value};
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::stacks::nodes;
use crate::stacks::objects::{
    display_name, recreates, set_annotation, template_hash, template_mut,
};

/// How long an update waits for a node that has stopped taking pods since the preparation.
const NODE_PATIENCE: Duration = Duration::from_secs(120);

/// Why a service is not applied now.
enum Hold {
    ForNow(String),
    ForGood(String),
}

/// Returns whether a dependency is met, or `None` while that is not decided yet.
fn is_met(dependency: &Dependency, phase: Phase) -> Option<bool> {
    match (phase, dependency.condition.as_str()) {
        (Phase::Failed | Phase::Skipped, _) => Some(!dependency.required),
        (Phase::Completed | Phase::Stopped, _)
        | (Phase::Ready, "service_healthy" | "service_started")
        | (Phase::Started, "service_started") => Some(true),
        _ => None,
    }
}

impl<'f> Planner<'f> {
    pub(super) fn start_services(&mut self) {
        let Facts { record, live, .. } = self.facts;
        let by_uid =
            BTreeMap::from_iter(live.workloads().map(|workload| (meta::uid(workload), workload)));

        for (name, service) in &record.services {
            let waiting =
                self.rollout.services.get(name).filter(|progress| progress.phase == Phase::Waiting);
            let Some(mut progress) = waiting.cloned() else { continue };

            let hold = self
                .unmet_dependency(service, &progress)
                .or_else(|| self.lack_of_node(service, &progress))
                .or_else(|| self.make_way(service, &progress, &by_uid));
            match hold {
                Some(Hold::ForNow(message)) => progress.message = message,
                Some(Hold::ForGood(message)) => {
                    progress.phase = Phase::Skipped;
                    progress.message = message;
                    self.clocks.wake_within(Duration::ZERO);
                }
                None => {
                    let replaced = live.pods_of(&service.manifest).into_iter();
                    let replaced = replaced.filter(|pod| progress.replaces.contains(pod.uid()));
                    self.steps.extend(replaced.map(|pod| Step::Delete(pod.to_value())));
                    let manifest = self.manifest(service, &progress);
                    match self.workload_to_keep(&manifest, &progress) {
                        Some(workload) => {
                            progress.template = template_hash(workload);
                            self.clocks.wake_within(Duration::ZERO);
                        }
                        None => self.deploy(name, manifest, &progress),
                    }

                    if progress.restarts {
                        let running = live.running_pods(&service.manifest).into_iter();
                        self.steps.extend(running.map(|pod| Step::Restart(Box::new(pod.clone()))));
                    }

                    progress.phase = Phase::Starting;
                    let text =
                        if progress.restarts { "restarted with its dependency" } else { "applied" };
                    text.clone_into(&mut progress.message);
                }
            }
            self.rollout.services.insert(name.clone(), progress);
        }
    }

    fn deploy(&mut self, name: &str, manifest: Value, progress: &ServiceProgress) {
        let live = self.facts.live;
        if let Some(workload) = live.get(&manifest)
            && progress.is_changed
            && recreates(&manifest)
        {
            self.skip_drain(workload);
        }
        self.steps.push(Step::Deploy { service: name.to_owned(), manifest });
    }

    /// Returns a service's live workload, if deploying the service would change nothing.
    fn workload_to_keep(&self, manifest: &Value, progress: &ServiceProgress) -> Option<&'f Value> {
        let live = self.facts.live;
        let workload = live.get(manifest)?;

        // Applying the workload also proves the author's right to replace or restart its pods.
        let affects_pods = progress.is_changed
            || progress.runs_again
            || progress.restarts
            || !progress.replaces.is_empty()
            || stop_mark(workload).is_some();
        (!affects_pods && live.has_applied(manifest)).then_some(workload)
    }

    /// Returns the workload to apply. The version that serves may be another one than at the preparation, for
    /// example if the trial of an overtaken deployment has passed meanwhile, or is about to.
    fn manifest(&self, service: &ServiceRecord, progress: &ServiceProgress) -> Value {
        let mut manifest = service.manifest.clone();
        if progress.stays_stopped {
            set_annotation(&mut manifest, STOPPED, Some(&stopped_value(None)));
            return manifest;
        }

        let mut serving = self.facts.live.running_pods(&manifest);
        serving.retain(|pod| pods::is_ready(pod) || pods::is_on_trial(pod));

        let keeps_none = serving.iter().all(|pod| !progress.keeps.contains(pod.uid()));
        if let Some(ports) =
            progress.late_trial.as_ref().filter(|_ports| keeps_none && !serving.is_empty())
        {
            set_annotation(template_mut(&mut manifest), TRIAL, Some(ports));
        }
        manifest
    }

    /// After a restore, a task that does not run again stands for its own dependencies. For example, a site
    /// that names only its migration must still wait for the database.
    fn dependencies<'a>(&'a self, service: &'a ServiceRecord) -> Vec<(&'a String, &'a Dependency)> {
        let mut all = Vec::new();
        let mut seen = BTreeSet::new();
        let mut pending = Vec::from_iter(service.depends_on.iter().rev());
        while let Some((name, dependency)) = pending.pop() {
            all.push((name, dependency));

            let progress = self.rollout.services.get(name);
            let is_done = progress.is_some_and(|progress| progress.phase == Phase::Completed);
            if self.facts.is_restore && is_done && seen.insert(name) {
                let task = self.facts.record.services.get(name);
                pending.extend(task.into_iter().flat_map(|task| &task.depends_on));
            }
        }
        all
    }

    /// A rollback updates all services at the same time, and a service that stays stopped needs no other.
    fn unmet_dependency(
        &self,
        service: &ServiceRecord,
        progress: &ServiceProgress,
    ) -> Option<Hold> {
        if (self.facts.is_rollback && !progress.restarts) || progress.stays_stopped {
            return None;
        }

        let verdicts = self.dependencies(service).into_iter().filter_map(|(other, dependency)| {
            let phase = self.rollout.services.get(other)?.phase;
            // While the dependency's new version is on trial, a restart would find the old one again.
            let is_early = progress.restarts && dependency.restart && phase == Phase::Started;
            Some((other, is_met(dependency, phase).filter(|_verdict| !is_early)))
        });
        let unmet = verdicts.filter(|(_, verdict)| *verdict != Some(true));
        // A failed dependency comes first.
        Some(match unmet.max_by_key(|(_, verdict)| *verdict)? {
            (other, None) => Hold::ForNow(format!("waiting for {other}")),
            (other, Some(_)) => Hold::ForGood(format!("not deployed, as {other} failed")),
        })
    }

    /// A service that stops first keeps its old pod unless a node that was prepared still takes pods.
    fn lack_of_node(
        &mut self,
        service: &ServiceRecord,
        progress: &ServiceProgress,
    ) -> Option<Hold> {
        let live = self.facts.live;
        let old_pod = *live.running_pods(&service.manifest).first()?;

        let mut reason = None;
        for name in &progress.nodes {
            reason = Some(match live.nodes.get(name) {
                Some(node) => nodes::refusal(node, old_pod)?,
                None => format!("the node {name} is gone"),
            });
        }

        let reason = reason?;
        Some(
            match self
                .clocks
                .has_lasted(format!("node {}", service.workload.service), NODE_PATIENCE)
            {
                true => Hold::ForGood(format!("not deployed, as {reason}")),
                false => Hold::ForNow(format!("waiting, as {reason}")),
            },
        )
    }

    /// Stops the workloads that have the service's name, volume or port.
    fn make_way(
        &mut self,
        service: &ServiceRecord,
        progress: &ServiceProgress,
        by_uid: &BTreeMap<&str, &Value>,
    ) -> Option<Hold> {
        let Facts { live, now, .. } = self.facts;
        let replaced = Vec::from_iter(
            progress.replaces.iter().filter_map(|uid| by_uid.get(uid.as_str()).copied()),
        );

        // Unlike a pruned workload, these must be gone even if their node does not answer, or two programs
        // could write to the same files.
        for workload in stopping::next(&replaced, live, now).due {
            match display_name(workload) == display_name(&service.manifest) {
                true => self.steps.push(Step::Delete(workload.clone())),
                false => self.delete(workload),
            }
        }

        let own = live.get(&service.manifest).filter(|workload| meta::is_deleting(workload));
        let awaited = replaced.first().copied().or(own)?;
        Some(Hold::ForNow(format!("waiting until {} is deleted", display_name(awaited))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_condition_waits_for_its_phase() {
        let phases = [Phase::Starting, Phase::Started, Phase::Ready, Phase::Completed];
        for (condition, open) in
            [("service_started", 1), ("service_healthy", 2), ("service_completed_successfully", 3)]
        {
            let mut dependency =
                Dependency { condition: condition.to_owned(), required: true, restart: false };
            for (index, phase) in phases.into_iter().enumerate() {
                assert_eq!(is_met(&dependency, phase), (index >= open).then_some(true));
            }
            assert_eq!(is_met(&dependency, Phase::Failed), Some(false));
            dependency.required = false;
            assert_eq!(is_met(&dependency, Phase::Skipped), Some(true));
        }
    }
}
