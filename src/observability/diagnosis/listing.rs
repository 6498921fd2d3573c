//! Lists the applications of a report, each with its health, its sites and its objects.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::application::{Members, of_namespace};
use super::health::Judge;
use super::inventory::{Inventory, Item, Kind};
use super::{explain, main_workload, sites, workloads};
use crate::model::finding::{Application, Subject};
use crate::model::request_path::Table;
use crate::model::stack::default_namespace;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};

const APPLICATIONS_MAX: usize = 500;
/// Beyond this number, an application lists only the objects that have a finding.
const OBJECTS_MAX: usize = 100;

/// Names the stacks that have stopped services, as in `shop` or `blog (worker)`.
pub(super) fn stopped_stacks(inventory: &Inventory) -> Vec<String> {
    #[derive(Default)]
    struct Services<'a> {
        stopped: Vec<&'a str>,
        has_running: bool,
    }

    let mut stacks = BTreeMap::<_, Services<'_>>::new();
    let kinds = [Kind::DEPLOYMENT, Kind::DAEMON_SET, Kind::JOB];
    for workload in kinds.into_iter().flat_map(|kind| inventory.all(kind)) {
        let labels = &workload.metadata.labels;
        let Some((stack, service)) = labels.get(STACK_LABEL).zip(labels.get(SERVICE_LABEL)) else {
            continue;
        };

        let services = stacks.entry((stack, &workload.metadata.namespace)).or_default();
        if workloads::is_off(workload) {
            services.stopped.push(service);
        } else {
            services.has_running |= workloads::should_run(workload);
        }
    }

    stacks.retain(|_, services| !services.stopped.is_empty());
    let names = stacks.into_iter().take(APPLICATIONS_MAX).map(|((stack, namespace), services)| {
        let is_at_home = default_namespace(stack) == *namespace;
        let name = if is_at_home { stack.clone() } else { format!("{namespace}/{stack}") };
        match services.has_running {
            true => format!("{name} ({})", super::path::list(services.stopped)),
            false => name,
        }
    });
    names.collect()
}

/// The applications that a report lists.
pub(super) struct Listing {
    pub applications: Vec<Application>,
    pub omitted: usize,
}

/// Lists the applications of all visible namespaces. Each namespace gets a fair share of the limited list.
pub(super) fn list(inventory: &Inventory, table: Option<&Table>, judge: &Judge<'_>) -> Listing {
    // The first workload of a namespace stands for the namespace, within its share of the time.
    let mut firsts = BTreeMap::new();
    for item in inventory.everything().filter(|item| workloads::is_workload(item.kind)) {
        firsts.entry(item.metadata.namespace.as_str()).or_insert(item);
    }
    let of_namespaces = inventory.examine_each(firsts.into_values(), |first| {
        let namespace = &first.metadata.namespace;
        let all = of_namespace(inventory, table, namespace);
        let omitted = all.len().saturating_sub(APPLICATIONS_MAX);

        let listed = all.into_iter().take(APPLICATIONS_MAX).map(|(identity, members)| {
            let problems = judge.problems(&members);
            Application {
                kind: identity.kind,
                namespace: namespace.clone(),
                health: judge.health(namespace, &members, &problems),
                problems,
                main_workload: main_workload::of(&identity.name, &members).map(Item::subject),
                name: identity.name,
                objects: objects_of(&members, judge),
                configuration: configuration_of(&members),
                sites: sites::of(&members, table),
                ports: sites::ports(&members),
            }
        });
        Listing { applications: listed.collect(), omitted }
    });

    let total: usize = of_namespaces.iter().map(|own| own.applications.len() + own.omitted).sum();
    let mut by_turn: Vec<(usize, Application)> = of_namespaces
        .into_iter()
        .flat_map(|own| own.applications.into_iter().enumerate())
        .collect();
    by_turn.sort_by_key(|(turn, _)| *turn);

    let kept = by_turn.into_iter().take(APPLICATIONS_MAX).map(|(_, application)| application);
    let mut applications: Vec<Application> = kept.collect();
    applications.sort_by(|a, b| a.namespace.cmp(&b.namespace).then_with(|| a.name.cmp(&b.name)));
    Listing { omitted: total - applications.len(), applications }
}

fn configuration_of(members: &Members<'_>) -> Vec<Subject> {
    let workloads = members.workloads.iter().copied().take(OBJECTS_MAX);
    let all: BTreeSet<Subject> = workloads.flat_map(explain::references).collect();
    all.into_iter().filter(|subject| subject.kind != Kind::CLAIM.name).take(OBJECTS_MAX).collect()
}

fn objects_of(members: &Members<'_>, judge: &Judge<'_>) -> Vec<Subject> {
    let mut seen = HashSet::new();
    let distinct = members.all().map(Item::subject).filter(|subject| seen.insert(subject.clone()));

    let listed = distinct
        .enumerate()
        .filter(|(position, subject)| *position < OBJECTS_MAX || judge.is_failing(subject));
    listed.map(|(_, subject)| subject).collect()
}
