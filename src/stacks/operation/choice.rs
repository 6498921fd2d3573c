//! Chooses the services that an operation applies to, as Docker Compose does.

use std::collections::{BTreeMap, BTreeSet};

use crate::compose::names::label_value;
use crate::compose::project::model::Dependency;
use crate::compose::record::{Record, ServiceRecord};
use crate::model::stack::kind::{ServiceProgress, StackStatus};
use crate::model::stack::operation::{Action, Operation};
use crate::model::stack::pods::has_condition;
use crate::object::{Value, meta};
use crate::stacks::error::{Error, Result};
use crate::stacks::live::Live;
use crate::stacks::objects::{DEPENDS_ON, annotation, kind, service_label};

pub(super) const STARTED: &str = "service_started";

/// The dependencies of a service, by their labels.
pub(super) type Dependencies = BTreeMap<String, Dependency>;

/// The services of a stack, by their labels. One that has left the file has a workload, but no record.
pub(super) struct Services<'a> {
    pub record: &'a Record,
    pub live: &'a Live,
    pub workloads: BTreeMap<&'a str, &'a Value>,
    pub recorded: BTreeMap<String, &'a ServiceRecord>,
}

impl<'a> Services<'a> {
    pub(super) fn new(record: &'a Record, live: &'a Live) -> Self {
        let present = live.workloads().filter(|workload| !meta::is_deleting(workload));
        let recorded = record.services.iter().map(|(name, service)| (label_value(name), service));
        Self {
            record,
            live,
            workloads: present.map(|workload| (service_label(workload), workload)).collect(),
            recorded: recorded.collect(),
        }
    }

    pub(super) fn dependencies(&self, label: &str) -> Dependencies {
        if let Some(service) = self.recorded.get(label) {
            let all = service.depends_on.iter();
            return all.map(|(name, dependency)| (label_value(name), dependency.clone())).collect();
        }

        let noted =
            self.workloads.get(label).map_or("", |workload| annotation(workload, DEPENDS_ON));
        let plain = Dependency { condition: STARTED.to_owned(), ..Dependency::default() };
        noted.split_terminator(',').map(|other| (other.to_owned(), plain.clone())).collect()
    }

    /// Returns the services that an operation on `label` extends to.
    fn followers(&self, label: &str, action: Action) -> Vec<String> {
        match action {
            Action::Stop => Vec::new(),
            Action::Start => self.dependencies(label).into_keys().collect(),
            Action::Restart => {
                let follows = |other: &&str| {
                    self.dependencies(other).get(label).is_some_and(|edge| edge.restart)
                };
                self.workloads.keys().copied().filter(follows).map(str::to_owned).collect()
            }
        }
    }

    fn check_name(&self, name: &str, operation: &Operation, status: &StackStatus) -> Result<()> {
        let label = label_value(name);
        let is_recorded = self.recorded.contains_key(&label);
        if self.workloads.contains_key(label.as_str()) || (is_recorded && operation.only_deps) {
            return Ok(());
        }

        // As in Compose, a service of the file that has no container is stopped already.
        if !is_recorded && !status.known_services.contains(&label) {
            let all = Vec::from_iter(self.workloads.keys().copied()).join(", ");
            return Err(Error::Refused(format!("the stack has no service {name:?}; it has {all}")));
        }
        match operation.action {
            Action::Start => Err(Error::Refused(format!("{name} is not deployed; deploy it"))),
            Action::Stop | Action::Restart => Ok(()),
        }
    }
}

/// Returns the initial progress of each service that an operation applies to.
pub(super) fn choose(
    operation: &Operation,
    services: &Services<'_>,
    status: &StackStatus,
) -> Result<BTreeMap<String, ServiceProgress>> {
    operation.services.iter().try_for_each(|name| services.check_name(name, operation, status))?;
    let named = BTreeSet::from_iter(operation.services.iter().map(|name| label_value(name)));

    let mut chosen = named.clone();
    if named.is_empty() {
        chosen.extend(services.workloads.keys().map(|&label| label.to_owned()));
    } else if !operation.no_deps {
        let mut pending = Vec::from_iter(named.iter().cloned());
        while let Some(label) = pending.pop() {
            let followers = services.followers(&label, operation.action).into_iter();
            pending.extend(followers.filter(|other| chosen.insert(other.clone())));
        }
    }

    let mut all = BTreeMap::new();
    for label in chosen {
        let is_named = named.contains(&label);
        let Some(workload) = services.workloads.get(label.as_str()) else { continue };
        if is_named && operation.only_deps {
            continue;
        }

        // Like a deployment, a start runs no finished task again by itself. It may be a migration.
        let is_job = kind(workload) == "Job";
        let has_finished = services.live.has_finished(workload);
        let is_awaited =
            services.recorded.get(&label).is_some_and(|own| own.workload.runs_to_completion);
        let may_be_server =
            !is_awaited && status.tasks.get(&label).is_some_and(|task| task.was_long);

        let runs_again = match has_finished {
            true => is_named || may_be_server,
            false => has_condition(workload, "Failed"),
        };
        let mut progress = ServiceProgress::default();
        if runs_again && operation.action != Action::Stop {
            progress.runs_again = true;
            progress.replaces.extend(is_job.then(|| meta::uid(workload).to_owned()));
        }
        all.insert(label, progress);
    }
    Ok(all)
}
