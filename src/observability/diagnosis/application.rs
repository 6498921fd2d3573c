//! Groups the objects of a namespace into applications, for `why` and for the dashboard.
//!
//! Every topmost workload is in exactly one application: its stack, its Helm release, or the one that its
//! labels name. A Service belongs to the applications whose pods it selects, and a route to those of its
//! Services.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::inventory::views::common::Strings;
use super::inventory::{Inventory, Item, Kind};
use super::path::facts::{GATEWAY, ROUTE_KINDS};
use super::{sites, workloads};
use crate::model::finding::{Application, ApplicationKind, Finding, Subject};
use crate::model::request_path::Table;
use crate::model::stack::default_namespace;
use crate::model::stack::schedule::SCHEDULE;
use crate::object::annotations::{SERVICE_LABEL, STACK_LABEL};
use crate::object::well_known::label::{APP_INSTANCE, APP_NAME};

const HELM_RELEASE: &str = "meta.helm.sh/release-name";
/// The labels that name an application. The first that a workload has decides.
const NAME_LABELS: [&str; 4] = ["app.kubernetes.io/part-of", APP_INSTANCE, APP_NAME, "app"];
/// A Service that selects more workloads belongs only to the applications of the first ones.
const SELECTED_WORKLOADS_MAX: usize = 8;
const APPLICATIONS_MAX: usize = 500;
/// Beyond this number, an application lists only the objects that have a finding.
const OBJECTS_MAX: usize = 100;

/// What tells an application from the others in its namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Identity {
    pub kind: ApplicationKind,
    pub name: String,
}

impl Identity {
    /// Returns the application that an object names. An object that names none stands for itself.
    pub(super) fn of(item: &Item) -> Self {
        if let Some(stack) = item.metadata.labels.get(STACK_LABEL) {
            return Self { kind: ApplicationKind::Stack, name: stack.clone() };
        }
        if item.mentions(HELM_RELEASE)
            && let Some(release) = item.annotation(HELM_RELEASE)
        {
            return Self { kind: ApplicationKind::Helm, name: release.to_owned() };
        }

        let name_in =
            |labels: &Strings| NAME_LABELS.iter().find_map(|key| labels.get(*key).cloned());
        let name = name_in(&item.metadata.labels).or_else(|| name_in(pod_labels(item)));
        let name =
            name.filter(|name| !name.is_empty()).unwrap_or_else(|| item.metadata.name.clone());
        Self { kind: ApplicationKind::Labels, name }
    }
}

/// The objects of one application.
#[derive(Default)]
pub(super) struct Members<'a> {
    pub workloads: Vec<&'a Item>,
    pub services: Vec<&'a Item>,
    pub routes: Vec<&'a Item>,
    /// The PVCs and autoscalers of the workloads.
    pub others: Vec<&'a Item>,
}

impl<'a> Members<'a> {
    pub(super) fn all(&self) -> impl Iterator<Item = &'a Item> {
        [&self.workloads, &self.services, &self.routes, &self.others].into_iter().flatten().copied()
    }

    pub(super) fn has_service(&self, namespace: &str, name: &str) -> bool {
        self.services
            .iter()
            .any(|service| service.metadata.namespace == namespace && service.metadata.name == name)
    }
}

pub(super) type Applications<'a> = BTreeMap<Identity, Members<'a>>;

/// Returns the labels of a workload's pods, or the object's own labels for any other kind.
fn pod_labels(item: &Item) -> &Strings {
    match workloads::child_kind(item.kind) {
        Some(_) => &item.workload().spec.pod_template().metadata.labels,
        None => &item.metadata.labels,
    }
}

/// Returns the applications of one namespace. `table` has the backends of every kind of route.
pub(super) fn of_namespace<'a>(
    inventory: &'a Inventory,
    table: Option<&Table>,
    namespace: &str,
) -> Applications<'a> {
    let list = |kind: Kind| inventory.list(kind, namespace).unwrap_or_default();
    let kinds = workloads::KINDS.iter().copied().filter(|kind| workloads::is_workload(*kind));
    let topmost = kinds.flat_map(list).filter(|item| workloads::parent(inventory, item).is_none());

    let mut applications = Applications::new();
    let mut by_label: HashMap<Label<'_>, Vec<&Item>> = HashMap::new();
    for workload in topmost {
        let members = applications.entry(Identity::of(workload)).or_default();
        members.workloads.push(workload);
        members.others.extend(claims_of(inventory, workload));

        for label in labels_of(pod_labels(workload)) {
            by_label.entry(label).or_default().push(workload);
        }
    }

    let mut of_services: HashMap<&str, BTreeSet<Identity>> = HashMap::new();
    for service in list(Kind::SERVICE) {
        let selected = selected_workloads(service, &by_label).map(Identity::of).collect();
        let owners = or_own(selected, service);
        add_to(&mut applications, &owners, |members| members.services.push(service));
        of_services.insert(&service.metadata.name, owners);
    }

    for route in ROUTE_KINDS.iter().copied().filter(|kind| *kind != GATEWAY).flat_map(list) {
        let backends = sites::backends(route, table);
        let served = backends.iter().filter_map(|name| of_services.get(name)).flatten().cloned();
        add_to(&mut applications, &or_own(served.collect(), route), |members| {
            members.routes.push(route)
        });
    }

    for autoscaler in list(Kind::AUTOSCALER) {
        let target = &autoscaler.autoscaler().spec.scale_target_ref;
        let kind = workloads::KINDS.iter().find(|kind| kind.name == target.kind);
        let workload = kind.and_then(|kind| inventory.get(*kind, namespace, &target.name).found());
        let owners = workload.map(Identity::of).into_iter().collect();
        add_to(&mut applications, &owners, |members| members.others.push(autoscaler));
    }
    applications
}

#[derive(PartialEq, Eq, Hash)]
struct Label<'a> {
    key: &'a str,
    value: &'a str,
}

fn labels_of(labels: &Strings) -> impl Iterator<Item = Label<'_>> {
    labels.iter().map(|(key, value)| Label { key, value })
}

fn selected_workloads<'a>(
    service: &'a Item,
    by_label: &HashMap<Label<'a>, Vec<&'a Item>>,
) -> impl Iterator<Item = &'a Item> {
    let selector = &service.service().spec.selector;
    let candidates =
        labels_of(selector).map(|label| by_label.get(&label).map_or(&[][..], Vec::as_slice));
    let rarest = candidates.min_by_key(|workloads| workloads.len()).unwrap_or_default();

    let is_selected = move |workload: &&Item| {
        selector.iter().all(|(key, value)| pod_labels(workload).get(key) == Some(value))
    };
    rarest.iter().copied().filter(is_selected).take(SELECTED_WORKLOADS_MAX)
}

/// Returns `owners`, or if there are none, the application that the object itself names. So a Service with a
/// mistyped selector, or a route with a mistyped backend, still belongs to an application.
fn or_own(owners: BTreeSet<Identity>, item: &Item) -> BTreeSet<Identity> {
    if owners.is_empty() { [Identity::of(item)].into() } else { owners }
}

fn add_to<'a>(
    applications: &mut Applications<'a>,
    owners: &BTreeSet<Identity>,
    add: impl Fn(&mut Members<'a>),
) {
    for owner in owners {
        if let Some(members) = applications.get_mut(owner) {
            add(members);
        }
    }
}

/// Returns the PVCs that a workload's pods mount. Only the pods of a StatefulSet know theirs.
fn claims_of<'a>(inventory: &'a Inventory, workload: &'a Item) -> Vec<&'a Item> {
    let specs = match workload.kind {
        Kind::POD | Kind::STATEFUL_SET => {
            let pods = workloads::pods_of(inventory, workload).into_iter();
            let with_claims = pods.filter(|pod| pod.mentions("persistentVolumeClaim"));
            with_claims.map(|pod| &pod.pod().spec).collect()
        }
        _ => vec![&workload.workload().spec.pod_template().spec],
    };

    let names =
        specs.into_iter().flat_map(|spec| &spec.volumes).filter_map(|volume| volume.claim_name());
    let namespace = &workload.metadata.namespace;
    names.filter_map(|name| inventory.get(Kind::CLAIM, namespace, name).found()).collect()
}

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
        let is_scaled_down = workload.mentions(r#""replicas":0"#)
            && workload.workload().spec.replicas == Some(0)
            && workload.annotation(SCHEDULE).is_none();
        if workload.is_stopped() || is_scaled_down {
            services.stopped.push(service);
        } else {
            services.has_running |= workload.kind != Kind::JOB && !workload.has_done_its_work();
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
pub(super) fn list(inventory: &Inventory, table: Option<&Table>, findings: &[Finding]) -> Listing {
    let failing: HashSet<&Subject> = findings
        .iter()
        .flat_map(|finding| finding.subject.iter().chain(&finding.affects))
        .collect();

    // The first workload of a namespace stands for the namespace, within its share of the time.
    let mut firsts = BTreeMap::new();
    for item in inventory.everything().filter(|item| workloads::is_workload(item.kind)) {
        firsts.entry(item.metadata.namespace.as_str()).or_insert(item);
    }
    let of_namespaces = inventory.examine_each(firsts.into_values(), |first| {
        let namespace = &first.metadata.namespace;
        let all = of_namespace(inventory, table, namespace);
        let omitted = all.len().saturating_sub(APPLICATIONS_MAX);

        let listed =
            all.into_iter().take(APPLICATIONS_MAX).map(|(identity, members)| Application {
                kind: identity.kind,
                namespace: namespace.clone(),
                name: identity.name,
                objects: objects_of(&members, &failing),
                sites: sites::of(&members, table),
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

fn objects_of(members: &Members<'_>, failing: &HashSet<&Subject>) -> Vec<Subject> {
    let mut seen = HashSet::new();
    let distinct = members.all().map(Item::subject).filter(|subject| seen.insert(subject.clone()));

    let listed = distinct
        .enumerate()
        .filter(|(position, subject)| *position < OBJECTS_MAX || failing.contains(subject));
    listed.map(|(_, subject)| subject).collect()
}
