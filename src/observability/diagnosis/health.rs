//! The one definition of an application's health.
//!
//! An application is healthy only if no finding concerns it, all that it publishes has a ready pod, and
//! everything that could show a failure has been checked.

use std::collections::{BTreeSet, HashMap};

use super::application::Members;
use super::inventory::{Inventory, Item, Kind};
use super::path::facts::INGRESS;
use super::workloads::{Replicas, is_off, should_run};
use super::{causes, path, sites, workloads};
use crate::model::finding::{Finding, Health, Severity, Subject};
use crate::stdx::sort::StableSort;

/// Whoever may not list one of these kinds cannot know that an application works.
const NEEDED_KINDS: [Kind; 5] =
    [Kind::POD, Kind::DEPLOYMENT, Kind::REPLICA_SET, Kind::SERVICE, INGRESS];

/// The parts of a report that are missing, and in which a failure could hide.
#[derive(Clone, Debug, Default)]
pub(super) struct Gaps {
    /// Whether a missing part bears on every application.
    pub is_general: bool,
    /// Whether some routes could not be followed.
    pub has_unchecked_routes: bool,
    /// The namespaces of which some alerts are missing.
    pub namespaces: BTreeSet<String>,
}

/// Judges applications by the findings of one report.
pub(super) struct Judge<'a> {
    inventory: &'a Inventory,
    findings: &'a [Finding],
    gaps: &'a Gaps,
    /// The positions in `findings` of the failures that concern each object.
    failures: HashMap<&'a Subject, Vec<usize>>,
}

impl<'a> Judge<'a> {
    pub(super) fn new(inventory: &'a Inventory, findings: &'a [Finding], gaps: &'a Gaps) -> Self {
        let mut failures: HashMap<&Subject, Vec<usize>> = HashMap::new();
        for (position, finding) in findings.iter().enumerate() {
            if finding.is_failure() {
                for subject in finding.subject.iter().chain(&finding.affects) {
                    failures.entry(subject).or_default().push(position);
                }
            }
        }
        Self { inventory, findings, gaps, failures }
    }

    pub(super) fn is_failing(&self, subject: &Subject) -> bool {
        self.failures.contains_key(subject)
    }

    /// Returns the positions of an application's failures. Among equally severe ones, a cause comes before
    /// its consequences, and a failure on the way of the application's visitors before any other.
    pub(super) fn problems(&self, members: &Members<'_>) -> Vec<usize> {
        let of_members = members.all().filter_map(|item| self.failures.get(&item.subject()));
        let distinct: BTreeSet<usize> = of_members.flatten().copied().collect();
        let mut problems = Vec::from_iter(distinct);
        problems.retain(|position| !is_of_neighbour(&self.findings[*position], members));

        let services = members.entrances.iter().map(|entrance| entrance.service);
        let servers = members.entrances.iter().flat_map(|entrance| &entrance.workloads).copied();
        let on_the_way: BTreeSet<Subject> = members
            .routes
            .iter()
            .copied()
            .chain(services)
            .chain(servers)
            .map(Item::subject)
            .collect();

        problems.sort_stable_by_key(|position| {
            let finding = &self.findings[*position];
            let is_echo = [path::BACKEND_UNAVAILABLE, "AlertFiring"].contains(&&*finding.reason);
            let is_aside = finding.subject.as_ref().is_none_or(|own| !on_the_way.contains(own));
            (finding.severity, is_echo || causes::is_consequence(finding), is_aside)
        });
        problems
    }

    /// Returns the health of an application, given the result of [`Self::problems`].
    pub(super) fn health(
        &self,
        namespace: &str,
        members: &Members<'_>,
        problems: &[usize],
    ) -> Health {
        match problems.first().map(|position| self.findings[*position].severity) {
            Some(Severity::Broken) => Health::Broken,
            Some(_) => Health::Degraded,
            None if is_stopped(members) => Health::Stopped,
            None if self.is_starting(members) => Health::Starting,
            None if !self.is_checked(namespace, members) => Health::Unknown,
            None => Health::Healthy,
        }
    }

    /// Whether something is not ready, although it is too early for a finding.
    fn is_starting(&self, members: &Members<'_>) -> bool {
        let lacks_pods = |workload: &Item| match Replicas::of(workload) {
            Some(replicas) => replicas.ready < replicas.desired,
            None => !workload.is_ready(),
        };
        if members.workloads.iter().any(|workload| should_run(workload) && lacks_pods(workload)) {
            return true;
        }

        // The rules leave a new route or Service alone, because the rest of its manifest may still come.
        let is_new = |item: &Item| path::is_new(self.inventory, item);
        let leads_nowhere = |route: &Item| {
            let find = |name| self.inventory.get(Kind::SERVICE, &route.metadata.namespace, name);
            sites::backends(route, None).into_iter().any(|name| find(name).is_absent())
        };
        let mut empty = members.entrances.iter().filter(|entrance| entrance.workloads.is_empty());
        empty.any(|entrance| is_new(entrance.service))
            || members.routes.iter().any(|route| is_new(route) && leads_nowhere(route))
    }

    fn is_checked(&self, namespace: &str, members: &Members<'_>) -> bool {
        let Gaps { is_general, has_unchecked_routes, namespaces } = self.gaps;
        let has_gap = *is_general
            || (*has_unchecked_routes && !members.routes.is_empty())
            || namespaces.contains(namespace)
            || self.inventory.has_gap(namespace);
        !has_gap && NEEDED_KINDS.iter().all(|kind| self.inventory.list(*kind, namespace).is_some())
    }
}

/// Whether a finding is about a route that several applications share, and bears only on the others.
fn is_of_neighbour(finding: &Finding, members: &Members<'_>) -> bool {
    let Some(subject) = &finding.subject else { return false };
    let Some(route) = members.routes.iter().find(|route| is_named(route, subject)) else {
        return false;
    };

    let is_foreign = |affected: &Subject| {
        let is_backend =
            affected.kind == Kind::SERVICE.name || workloads::kind_of(affected).is_some();
        is_backend && !members.all().any(|item| is_named(item, affected))
    };
    let backends = sites::backends(route, None);
    !finding.affects.is_empty()
        && finding.affects.iter().all(is_foreign)
        && backends.into_iter().any(|name| !members.has_service(&subject.namespace, name))
}

fn is_named(item: &Item, subject: &Subject) -> bool {
    item.metadata.name == subject.name && item.subject() == *subject
}

/// Whether the whole application is off, or all workloads behind one of its entrances.
fn is_stopped(members: &Members<'_>) -> bool {
    let are_off = |workloads: &[&Item]| {
        workloads.iter().copied().any(is_off) && !workloads.iter().copied().any(should_run)
    };
    are_off(&members.workloads)
        || members.entrances.iter().any(|entrance| are_off(&entrance.workloads))
}
