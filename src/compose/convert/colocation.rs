//! Keeps services on the node that has their data. In Docker Compose, one machine has all of it.
//!
//! Services form a group if they are connected by shared volumes or host paths. A group with a host path or
//! a local image is bound to one node. In any other, each pod lists all of the group's PVCs: the first pod
//! to be scheduled then places them on one node, and the others follow.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSpec, PodSpec};
use serde::Deserialize;
use serde_json::json;

use super::{Inputs, Output, Workload, items, kind, push, push_new, short_hash};
use crate::compose::project::model::Project;
use crate::model::storage::SELECTED_NODE;
use crate::object::annotations::SERVICE_LABEL;
use crate::object::well_known::REQUIRED_AFFINITY;
use crate::object::well_known::label::HOSTNAME;
use crate::object::{Value, meta, storage_class};

/// Paths that every node has, and that hold no data of an application.
const SYSTEM_PATHS: [&str; 9] = [
    "/dev",
    "/proc",
    "/sys",
    "/etc/localtime",
    "/etc/timezone",
    "/run/dbus",
    "/var/run/dbus",
    "/run/docker.sock",
    "/var/run/docker.sock",
];
/// The same, if they are only read.
const READ_ONLY_SYSTEM_PATHS: [&str; 9] = [
    "/etc/group",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/ssl/certs",
    "/lib/modules",
    "/usr/share/ca-certificates",
    "/usr/share/zoneinfo",
    "/var/lib/docker",
];
/// The same, but the directories below them may be an application's.
const READ_ONLY_SYSTEM_DIRECTORIES: [&str; 4] = ["/", "/etc/ssl", "/var/log", "/var/run"];

/// The fields of a PVC that this module reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PvcView {
    spec: PvcSpecView,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PvcSpecView {
    storage_class_name: Option<String>,
    access_modes: Vec<String>,
}

/// What is known of the cluster. A list is empty if the user may not read it, or no cluster is contacted.
#[derive(Default)]
pub(crate) struct Cluster {
    pub nodes: Vec<Value>,
    /// All PVCs of the namespace.
    pub claims: Vec<Value>,
    /// The stack's workloads and pods.
    pub deployed: Vec<Value>,
    /// The node that gets new absolute bind mounts, if it can.
    pub preferred_node: Option<String>,
}

impl Cluster {
    fn claim(&self, name: &str) -> Option<&Value> {
        self.claims.iter().find(|claim| meta::name(claim) == name)
    }

    /// Returns the node to which a deployed workload is bound, or else the nodes of its pods.
    fn nodes_of(&self, workload: &Value) -> BTreeSet<String> {
        let live = self
            .deployed
            .iter()
            .find(|live| kind(live) == kind(workload) && meta::name(live) == meta::name(workload));
        let bound = live.and_then(|live| node_term(live)["matchFields"][0]["values"][0].as_str());
        if let Some(node) = bound {
            return [node.to_owned()].into();
        }

        let service = |object: &Value| object["metadata"]["labels"][SERVICE_LABEL].clone();
        let own = self.deployed.iter().filter(|object| service(object) == service(workload));
        // An evicted pod has a reason.
        let present = own.filter(|pod| {
            !meta::is_deleting(pod) && meta::text(pod, &["status", "reason"]).is_empty()
        });
        present.filter_map(|pod| pod["spec"]["nodeName"].as_str()).map(str::to_owned).collect()
    }

    /// Whether a node meets all constraints. Of an unknown node, only the name can be checked.
    fn allows(&self, name: &str, constraints: &[Value]) -> bool {
        if let Some(node) = self.nodes.iter().find(|node| meta::name(node) == name) {
            return constraints.iter().all(|constraint| meets(node, constraint));
        }

        let node = json!({"metadata": {"labels": {HOSTNAME: name}}});
        let mut on_name = constraints.iter().filter(|constraint| constraint["key"] == HOSTNAME);
        on_name.all(|constraint| meets(&node, constraint))
    }

    /// Returns the node for new data.
    fn choose_node(&self, constraints: &[Value]) -> Option<String> {
        if self.nodes.is_empty() {
            return self.preferred_node.clone().filter(|_| constraints.is_empty());
        }

        let usable = self.nodes.iter().filter(|node| takes_pods(node)).map(meta::name);
        let allowed = usable.filter(|name| self.allows(name, constraints));
        let best =
            allowed.min_by_key(|name| (self.preferred_node.as_deref() != Some(*name), *name));
        best.map(str::to_owned)
    }
}

fn read<T: Default + serde::de::DeserializeOwned>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}

fn meets(node: &Value, constraint: &Value) -> bool {
    let NodeSelectorRequirement { key, operator, values } = read(constraint);
    let labels: std::collections::BTreeMap<String, String> = read(&node["metadata"]["labels"]);
    let is_listed =
        labels.get(&key).is_some_and(|value| values.unwrap_or_default().contains(value));

    match operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => labels.contains_key(&key),
        _ => !labels.contains_key(&key),
    }
}

fn takes_pods(node: &Value) -> bool {
    // A node that is not ready has a taint too.
    let spec: NodeSpec = read(&node["spec"]);
    spec.unschedulable != Some(true)
        && spec.taints.iter().flatten().all(|taint| taint.effect == "PreferNoSchedule")
}

fn node_term(workload: &Value) -> &Value {
    let affinity = &workload["spec"]["template"]["spec"]["affinity"];
    &affinity["nodeAffinity"][REQUIRED_AFFINITY]["nodeSelectorTerms"][0]
}

fn set_node_term(workload: &mut Value, field: &str, requirements: Value) {
    let mut term = node_term(workload).clone();
    term[field] = requirements;

    let affinity = &mut workload["spec"]["template"]["spec"]["affinity"];
    affinity["nodeAffinity"][REQUIRED_AFFINITY]["nodeSelectorTerms"] = json!([term]);
}

fn is_system_path(path: &Path, is_read_only: bool) -> bool {
    let is_read = READ_ONLY_SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
        || READ_ONLY_SYSTEM_DIRECTORIES.iter().any(|system| path == Path::new(system));
    SYSTEM_PATHS.iter().any(|system| path.starts_with(system)) || (is_read_only && is_read)
}

/// A service, and the data that it has on a node.
struct Member<'a> {
    workload: &'a mut Workload,
    location: String,
    claims: BTreeSet<String>,
    paths: Vec<PathBuf>,
}

impl<'a> Member<'a> {
    fn new(workload: &'a mut Workload, project: &Project) -> Self {
        let spec: PodSpec = read(&workload.object["spec"]["template"]["spec"]);
        let mounts = spec.containers.first().and_then(|container| container.volume_mounts.clone());

        let mut claims = BTreeSet::new();
        let mut paths = Vec::new();
        for volume in spec.volumes.into_iter().flatten() {
            claims.extend(volume.persistent_volume_claim.map(|claim| claim.claim_name));

            let mut own = mounts.iter().flatten().filter(|mount| mount.name == volume.name);
            let is_read_only = own.all(|mount| mount.read_only == Some(true));
            let path = volume.host_path.map(|host_path| PathBuf::from(host_path.path));
            paths.extend(path.filter(|path| !is_system_path(path, is_read_only)));
        }

        let location = project.locate(&["services", &workload.service, "volumes"]);
        Self { workload, location, claims, paths }
    }

    fn is_local(&self) -> bool {
        self.workload.needs_local_files || self.workload.needs_local_image
    }

    fn is_spread(&self) -> bool {
        self.workload.object["spec"]["template"]["spec"]["topologySpreadConstraints"].is_array()
    }

    /// Whether it uses files or devices of whichever node it runs on.
    fn uses_host(&self) -> bool {
        !self.paths.is_empty() || (self.workload.needs_hardware && !self.is_spread())
    }

    fn shares_data_with(&self, other: &Self) -> bool {
        let overlaps = self.paths.iter().any(|own| {
            other.paths.iter().any(|path| path.starts_with(own) || own.starts_with(path))
        });
        overlaps || !self.claims.is_disjoint(&other.claims)
    }

    fn bind_to(&mut self, node: &str) {
        let requirement = json!({"key": "metadata.name", "operator": "In", "values": [node]});
        set_node_term(&mut self.workload.object, "matchFields", json!([requirement]));
        self.workload.data_node = Some(node.to_owned());
    }

    /// Lists PVCs in the pod that its container does not mount.
    fn list_claims(&mut self, claims: &BTreeSet<String>) {
        for claim in claims.difference(&self.claims) {
            let name = format!("beside-{}", short_hash(claim.as_bytes()));
            let volume = json!({"name": name, "persistentVolumeClaim": {"claimName": claim}});
            push(&mut self.workload.object["spec"]["template"]["spec"]["volumes"], volume);
        }
    }
}

/// Changes the workloads so that each runs where its data is, or warns.
pub(super) fn keep_with_data(
    project: &Project,
    inputs: &Inputs,
    workloads: &mut [Workload],
    output: &mut Output,
) {
    let mut placer = Placer { inputs, output };

    let movable = workloads.iter_mut().filter(|workload| kind(&workload.object) != "DaemonSet");
    let mut members: Vec<Member> = movable.map(|workload| Member::new(workload, project)).collect();
    placer.leave_out_unbound_data(&mut members);

    for mut group in groups(members) {
        placer.place(&mut group);
    }
}

fn groups(members: Vec<Member<'_>>) -> Vec<Vec<Member<'_>>> {
    let mut groups: Vec<Vec<Member>> = Vec::new();
    for member in members {
        let connected = groups
            .extract_if(.., |group| group.iter().any(|other| other.shares_data_with(&member)));
        let mut group: Vec<Member> = connected.flatten().collect();
        group.push(member);
        groups.push(group);
    }
    groups
}

struct Placer<'a> {
    inputs: &'a Inputs,
    output: &'a mut Output,
}

impl Placer<'_> {
    fn warn(&mut self, member: &Member<'_>, text: &str) {
        push_new(&mut self.output.warnings, format!("{}: {text}", member.location));
    }

    /// Returns a PVC as it is in the cluster, or as it will be created.
    fn claim(&self, name: &str) -> Option<&Value> {
        let key = ("PersistentVolumeClaim".to_owned(), name.to_owned());
        self.inputs.cluster.claim(name).or_else(|| self.output.objects.get(&key))
    }

    /// Leaves only the PVCs that are on a node, and the paths of services that are not meant to spread.
    fn leave_out_unbound_data(&mut self, members: &mut [Member<'_>]) {
        let all: Vec<String> = members.iter().flat_map(|member| member.claims.clone()).collect();
        for member in members {
            for name in std::mem::take(&mut member.claims) {
                let Some(claim) = self.claim(&name) else { continue };
                let PvcView { spec } = read(claim);
                let class = spec.storage_class_name;
                let is_for_one_node = spec.access_modes == ["ReadWriteOnce"];

                if is_for_one_node && class.is_none_or(|class| class == storage_class::BUILT_IN) {
                    member.claims.insert(name);
                } else if is_for_one_node && all.iter().filter(|other| **other == name).count() > 1
                {
                    let text = format!(
                        "one node at a time can use {name}; give the services that share it the same \
                         node.hostname constraint"
                    );
                    self.warn(member, &text);
                }
            }

            if member.is_spread() && !member.is_local() && !member.paths.is_empty() {
                self.warn(
                    member,
                    "the service is spread, and each node has its own files at a bind mount",
                );
                member.paths.clear();
            }
        }
    }

    /// Returns the nodes that a member cannot leave: those of its volumes, local files and local image.
    fn fixed_nodes(&self, member: &Member<'_>) -> BTreeSet<String> {
        let claims = member.claims.iter().filter_map(|name| self.inputs.cluster.claim(name));
        let selected =
            claims.map(|claim| meta::text(claim, &["metadata", "annotations", SELECTED_NODE]));
        let local = self.inputs.local_node.as_deref().filter(|_| member.is_local());
        selected.chain(local).filter(|node| !node.is_empty()).map(str::to_owned).collect()
    }

    /// Returns the nodes on which a member has used its host paths, unless its constraints now exclude them.
    fn used_nodes(&mut self, member: &Member<'_>) -> BTreeSet<String> {
        if !member.uses_host() {
            return BTreeSet::new();
        }

        let cluster = &self.inputs.cluster;
        let constraints = items(&node_term(&member.workload.object)["matchExpressions"]);
        let mut nodes = BTreeSet::new();
        for node in cluster.nodes_of(&member.workload.object) {
            if cluster.allows(&node, constraints) {
                nodes.insert(node);
            } else if !member.paths.is_empty() {
                let text =
                    format!("the service leaves {node}, where the files of its bind mounts stay");
                self.warn(member, &text);
            }
        }
        nodes
    }

    fn place(&mut self, group: &mut [Member<'_>]) {
        let cluster = &self.inputs.cluster;
        let mut constraints = Value::Null;
        let mut nodes = BTreeSet::new();
        for member in group.iter() {
            for constraint in items(&node_term(&member.workload.object)["matchExpressions"]) {
                push(&mut constraints, constraint.clone());
            }
            nodes.extend(self.fixed_nodes(member));
            nodes.extend(self.used_nodes(member));
        }

        let is_allowed = nodes.iter().all(|node| cluster.allows(node, items(&constraints)));
        if nodes.len() > 1 || !is_allowed {
            return self.place_apart(group, &nodes);
        }

        let uses_host = group.iter().any(Member::uses_host);
        let has_local_member = group.iter().any(Member::is_local);
        if uses_host || has_local_member {
            if let Some(node) =
                nodes.pop_first().or_else(|| cluster.choose_node(items(&constraints)))
            {
                let others = group.iter_mut().filter(|member| !member.is_local());
                return others.for_each(|member| member.bind_to(&node));
            }

            let names_node = items(&constraints)
                .iter()
                .map(read::<NodeSelectorRequirement>)
                .any(|one| one.key == HOSTNAME && one.operator == "In");
            for member in group.iter().filter(|member| !member.paths.is_empty() && !names_node) {
                let text = "the service may move to a node that lacks the files of its bind mounts; \
                            pass --local-node, or add a node.hostname constraint";
                self.warn(member, text);
            }
        }

        // The first pod selects the node for all, so it must meet the constraints of all.
        let claims = group.iter().flat_map(|member| member.claims.clone()).collect();
        for member in group {
            member.list_claims(&claims);
            if !constraints.is_null() {
                set_node_term(&mut member.workload.object, "matchExpressions", constraints.clone());
            }
        }
    }

    /// Keeps each member of a group that no node suits where it is, so that those that run go on running.
    fn place_apart(&mut self, group: &mut [Member<'_>], nodes: &BTreeSet<String>) {
        let services: Vec<&str> = group.iter().map(|member| &*member.workload.service).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let text = format!(
            "no single node suits {}: the data is on {}. A service that needs data of two nodes, or \
             whose constraints exclude its data's node, cannot start or sees other files",
            services.join(", "),
            nodes.join(" and "),
        );
        if let Some(last) = group.last() {
            self.warn(last, &text);
        }

        for member in group.iter_mut().filter(|member| !member.is_local()) {
            let used = self.used_nodes(member);
            if let Some(node) = used.first().filter(|_| used.len() == 1) {
                member.bind_to(node);
            }
        }
    }
}
