//! Groups the objects of a namespace into applications, for `why` and for the dashboard.
//!
//! Every topmost workload is in exactly one application: its stack, its Helm release, or the one that its
//! labels name. A Service belongs to the applications whose pods it selects, and a route to those of its
//! Services.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::inventory::{Inventory, Item, Kind};
use super::path::facts::{GATEWAY, ROUTE_KINDS};
use super::workloads::pod_spec;
use super::{sites, workloads};
use crate::model::finding::ApplicationKind;
use crate::model::request_path::Table;
use crate::model::view::Strings;
use crate::model::volume_operations::COPY_OF;
use crate::object::annotations::STACK_LABEL;
use crate::object::well_known::label::{APP_INSTANCE, APP_NAME};

const HELM_RELEASE: &str = "meta.helm.sh/release-name";
/// The labels that name an application. The first that a workload has decides.
const NAME_LABELS: [&str; 4] = ["app.kubernetes.io/part-of", APP_INSTANCE, APP_NAME, "app"];
/// A Service that selects more workloads belongs only to the applications of the first ones.
const SELECTED_WORKLOADS_MAX: usize = 8;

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
    pub entrances: Vec<Entrance<'a>>,
}

/// A Service with a selector, through which visitors reach an application.
#[derive(Clone)]
pub(super) struct Entrance<'a> {
    pub service: &'a Item,
    /// Whether a route leads to the Service. If none does, the Service is published on a port.
    pub has_route: bool,
    /// The workloads that it selects, which may be of several applications.
    pub workloads: Vec<&'a Item>,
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

    /// Whether a route's backend is one of its Services, or has the name of one of its workloads. The
    /// second case covers a Service that is missing.
    pub(super) fn is_backend(&self, namespace: &str, name: &str) -> bool {
        let mut items = self.services.iter().chain(&self.workloads);
        items.any(|item| item.metadata.namespace == namespace && item.metadata.name == name)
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

    let routes = ROUTE_KINDS.iter().copied().filter(|kind| *kind != GATEWAY).flat_map(list);
    let routes = Vec::from_iter(routes.map(|route| (route, sites::backends(route, table))));
    let routed: HashSet<&str> = routes.iter().flat_map(|(_, names)| names).copied().collect();

    let mut of_services: HashMap<&str, BTreeSet<Identity>> = HashMap::new();
    for service in list(Kind::SERVICE) {
        let selected = Vec::from_iter(selected_workloads(service, &by_label));
        let owners = or_own(selected.iter().copied().map(Identity::of).collect(), service);
        add_to(&mut applications, &owners, |members| members.services.push(service));

        let spec = &service.service().spec;
        let has_route = routed.contains(service.metadata.name.as_str());
        if !spec.selector.is_empty() && (has_route || spec.is_published()) {
            let entrance = Entrance { service, has_route, workloads: selected };
            add_to(&mut applications, &owners, |members| members.entrances.push(entrance.clone()));
        }
        of_services.insert(&service.metadata.name, owners);
    }

    for (route, backends) in routes {
        let mut served = BTreeSet::new();
        for name in backends {
            match of_services.get(name) {
                Some(owners) => served.extend(owners.iter().cloned()),
                // A Service that was never created is likely meant for the workload of its name.
                None => {
                    served.extend(workloads::named(inventory, namespace, name).map(Identity::of))
                }
            }
        }
        add_to(&mut applications, &or_own(served, route), |members| members.routes.push(route));
    }

    for autoscaler in list(Kind::AUTOSCALER) {
        let target = &autoscaler.autoscaler().spec.scale_target_ref;
        let kind = workloads::KINDS.iter().find(|kind| kind.name == target.kind);
        let workload = kind.and_then(|kind| inventory.get(*kind, namespace, &target.name).found());
        let owners = workload.map(Identity::of).into_iter().collect();
        add_to(&mut applications, &owners, |members| members.others.push(autoscaler));
    }

    add_restored_claims(&mut applications, list(Kind::CLAIM));
    applications
}

/// Adds each PVC that was restored under a new name to the application of its original, until a workload
/// mounts it.
fn add_restored_claims<'a>(applications: &mut Applications<'a>, claims: &'a [Item]) {
    let mut users: HashMap<&str, BTreeSet<Identity>> = HashMap::new();
    for (identity, members) in applications.iter() {
        for claim in members.others.iter().copied().filter(|item| item.kind == Kind::CLAIM) {
            users.entry(&claim.metadata.name).or_default().insert(identity.clone());
        }
    }

    for claim in claims.iter().filter(|claim| claim.mentions(COPY_OF)) {
        if !users.contains_key(claim.metadata.name.as_str())
            && let Some(owners) = claim.annotation(COPY_OF).and_then(|name| users.get(name))
        {
            add_to(applications, owners, |members| members.others.push(claim));
        }
    }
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

/// Returns the PVCs of a workload. Those of a StatefulSet's templates count while it has no pods, too.
fn claims_of<'a>(inventory: &'a Inventory, workload: &'a Item) -> Vec<&'a Item> {
    let namespace = &workload.metadata.namespace;
    let names = pod_spec(workload).volumes.iter().filter_map(|volume| volume.claim_name());
    let mut claims: Vec<&Item> =
        names.filter_map(|name| inventory.get(Kind::CLAIM, namespace, name).found()).collect();
    if workload.kind != Kind::STATEFUL_SET {
        return claims;
    }

    // The list is sorted by name, and the PVCs of a template are named TEMPLATE-SET-ORDINAL.
    let all = inventory.list(Kind::CLAIM, namespace).unwrap_or_default();
    for template in &workload.workload().spec.volume_claim_templates {
        let prefix = format!("{}-{}-", template.metadata.name, workload.metadata.name);
        let start = all.partition_point(|claim| claim.metadata.name < prefix);
        for claim in &all[start..] {
            let Some(ordinal) = claim.metadata.name.strip_prefix(&prefix) else { break };
            if ordinal.parse::<u32>().is_ok() {
                claims.push(claim);
            }
        }
    }
    claims
}
