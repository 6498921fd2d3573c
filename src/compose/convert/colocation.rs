//! Keeps services on the node that has their data. In Docker Compose, one machine has all of it.
//!
//! Services form a group if they are connected by shared volumes or host paths. A group with a host path or
//! a local image is bound to one node. In any other, each pod lists all of the group's PVCs: the first pod
//! to be scheduled then places them on one node, and the others follow.
//!
//! `volumes_from` and shared namespaces also connect services, and bind them to one node, because they need
//! not have a PVC. A port on an address of one host draws its service's group to that host.

use std::collections::{BTreeSet, HashMap, HashSet, LinkedList};
use std::net::IpAddr;
use std::path::PathBuf;

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{
    NodeSelectorRequirement, PersistentVolumeClaim, PersistentVolumeClaimSpec, Volume,
};

use super::cluster::ClusterState;
use super::output::{Key, Manifest, Output};
use super::paths::Paths;
use super::placement::only_node;
use super::storage::claim_volume;
use super::workload::{Draft, Spec};
use super::{Inputs, label_value, namespaces, non_empty, short_hash, unique};
use crate::compose::project::model::{Project, Service};
use crate::model::stack::claims::{anonymous_name, host_path_name};
use crate::model::stack::system_paths::is_system_path;
use crate::model::storage::SELECTED_NODE;
use crate::object::storage_class;
use crate::object::well_known::label::HOSTNAME;
use crate::reconcile::Object;

/// The most PVCs and constraints that all pods together may take over from the other services of their
/// groups. That number grows with the square of a group's size.
const SHARED_ENTRIES_MAX: usize = 100_000;

/// A service, and the data that it has on a node.
struct Member<'a> {
    draft: &'a mut Draft,
    location: String,
    claims: BTreeSet<String>,
    paths: Vec<PathBuf>,
    /// The services whose volumes or namespaces it uses, and its own if another service uses those. Each has
    /// the name of its first PVC for anonymous volumes, whether or not that exists.
    partners: Vec<String>,
    /// The address of one host on which it publishes a port, unless its replicas need several hosts.
    address: Option<IpAddr>,
    ports_location: String,
}

impl<'a> Member<'a> {
    /// `lenders` are the services whose volumes or namespaces any service uses.
    fn new(draft: &'a mut Draft, project: &Project, lenders: &HashSet<&str>) -> Self {
        let containers = draft.pod.containers.iter();
        let mounts = containers.flat_map(|container| &container.volume_mounts).flatten();
        let writable = mounts.filter(|mount| mount.read_only != Some(true));
        let written: HashSet<&String> = writable.map(|mount| &mount.name).collect();

        let mut claims = BTreeSet::new();
        let mut paths = Vec::new();
        for volume in draft.pod.volumes.iter().flatten() {
            if let Some(claim) = &volume.persistent_volume_claim {
                claims.insert(claim.claim_name.clone());
            }

            let path = volume.host_path.as_ref().map(|source| PathBuf::from(&source.path));
            let is_read_only = !written.contains(&volume.name);
            paths.extend(path.filter(|path| !is_system_path(path, is_read_only)));
        }

        let name = &draft.workload.service;
        let service = &project.services[name];
        let partners = lenders_of(project, service).chain(lenders.get(name.as_str()).copied());
        let partners = partners.map(|name| anonymous_name(&label_value(name))).collect();

        let ports = draft.pod.containers.iter().flat_map(|container| &container.ports).flatten();
        let mut addresses = ports.filter_map(|port| port.host_ip.as_ref()?.parse().ok());
        let address = if service.deploy.replicas > Some(1) { None } else { addresses.next() };

        let location = project.locate(&["services", name, "volumes"]);
        let ports_location = project.locate(&["services", name, "ports"]);
        Self { draft, location, claims, paths, partners, address, ports_location }
    }

    fn is_local(&self) -> bool {
        self.draft.workload.needs_local_files || self.draft.workload.needs_local_image
    }

    fn is_spread(&self) -> bool {
        self.draft.pod.topology_spread_constraints.is_some()
    }

    /// Whether it uses files or devices of whichever node it runs on.
    fn uses_host(&self) -> bool {
        !self.paths.is_empty()
            || !self.partners.is_empty()
            || (self.draft.workload.needs_hardware && !self.is_spread())
    }

    fn constraints(&self) -> &[NodeSelectorRequirement] {
        self.draft.node_term.match_expressions.as_deref().unwrap_or_default()
    }

    fn bind_to(&mut self, node: &str) {
        self.draft.node_term.match_fields = Some(only_node(node));
        self.draft.workload.data_node = Some(node.to_owned());
    }

    /// Lists PVCs in the pod that its container does not mount.
    fn list_claims(&mut self, claims: &BTreeSet<String>) {
        for claim in claims.difference(&self.claims) {
            let name = format!("beside-{}", short_hash(claim.as_bytes()));
            let volume = Volume { name, ..claim_volume(claim.clone()) };
            self.draft.pod.volumes.get_or_insert_default().push(volume);
        }
    }
}

/// Returns the services whose anonymous volumes or namespaces a service uses.
fn lenders_of<'a>(project: &'a Project, service: &'a Service) -> impl Iterator<Item = &'a str> {
    let of_volumes = service.lenders.iter().map(|lender| lender.service.as_str());
    of_volumes.chain(namespaces::joined(project, service).map(|(_, name)| name))
}

/// Changes the workloads so that each runs where its data is, or warns.
pub(super) fn keep_with_data(
    project: &Project,
    inputs: &Inputs,
    cluster: &ClusterState,
    drafts: &mut [Draft],
    output: &mut Output,
) {
    let mut placer = Placer { inputs, cluster, output, shared_entries: 0 };

    let movable = drafts.iter_mut().filter(|draft| !matches!(draft.spec, Spec::DaemonSet(_)));
    let lenders = project.services.values().flat_map(|service| lenders_of(project, service));
    let lenders = HashSet::from_iter(lenders);
    let mut members = Vec::from_iter(movable.map(|draft| Member::new(draft, project, &lenders)));
    placer.leave_out_unbound_data(&mut members);

    for mut group in groups(members) {
        placer.place(&mut group);
    }
}

/// Returns the groups of members that share data.
///
/// Each member starts a group, which takes over the earlier groups that share data with the member. The
/// resulting order is also that of the constraints in the pod templates, so it must not change.
fn groups(members: Vec<Member<'_>>) -> impl Iterator<Item = Vec<Member<'_>>> {
    // A group has the position of the member that started it.
    let mut groups: Vec<LinkedList<Member>> = Vec::new();
    let mut successors = Vec::from_iter(0..members.len());
    let mut claim_users = HashMap::new();
    let mut path_users = Paths::default();

    for (position, member) in members.into_iter().enumerate() {
        let claims = member.claims.iter().chain(&member.partners);
        let by_claim = claims.filter_map(|name| claim_users.insert(name.clone(), position));
        let by_path = member.paths.iter().flat_map(|path| path_users.insert(path, position));
        let others = by_claim.chain(by_path).filter(|other| *other != position);
        let connected = BTreeSet::from_iter(others.map(|other| group_of(other, &mut successors)));

        let mut group = LinkedList::new();
        for earlier in connected {
            group.append(&mut groups[earlier]);
            successors[earlier] = position;
        }
        group.push_back(member);
        groups.push(group);
    }

    groups.into_iter().filter(|group| !group.is_empty()).map(Vec::from_iter)
}

/// Returns the group that has a member now. A group's successor is one that has taken it over, or else the
/// group itself. The search shortens the chain for the next search.
fn group_of(member: usize, successors: &mut [usize]) -> usize {
    let mut group = member;
    while successors[group] != group {
        successors[group] = successors[successors[group]];
        group = successors[group];
    }
    group
}

struct Placer<'a> {
    inputs: &'a Inputs,
    cluster: &'a ClusterState,
    output: &'a mut Output,
    shared_entries: usize,
}

impl Placer<'_> {
    fn warn(&mut self, member: &Member<'_>, text: &str) {
        self.output.warn(&member.location, text);
    }

    /// Returns the spec of a PVC as it is in the cluster, or as it will be created.
    fn claim_spec(&self, name: &str) -> Option<&PersistentVolumeClaimSpec> {
        let key = Key { kind: PersistentVolumeClaim::KIND, name: name.to_owned() };
        match (self.cluster.claims.get(name), self.output.objects.get(&key)) {
            (Some(claim), _) | (None, Some(Manifest::Pvc(claim))) => claim.spec.as_ref(),
            _ => None,
        }
    }

    /// Leaves only the PVCs that are on a node, and the paths of services that are not meant to spread.
    fn leave_out_unbound_data(&mut self, members: &mut [Member<'_>]) {
        let mut user_counts: HashMap<String, usize> = HashMap::new();
        for name in members.iter().flat_map(|member| &member.claims) {
            *user_counts.entry(name.clone()).or_default() += 1;
        }

        for member in members {
            for name in std::mem::take(&mut member.claims) {
                let Some(spec) = self.claim_spec(&name) else { continue };
                if spec.access_modes.as_deref().unwrap_or_default() != ["ReadWriteOnce"] {
                    continue;
                }

                let class = spec.storage_class_name.as_deref();
                if class.is_none_or(|class| class == storage_class::BUILT_IN) {
                    member.claims.insert(name);
                } else if user_counts[&name] > 1 {
                    let text = format!(
                        "one node at a time can use {name}; give the services that share it the \
                         same node.hostname constraint"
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
        let names = member.claims.iter().chain(&member.partners);
        let claims = names.filter_map(|name| self.cluster.claims.get(name));
        let mut nodes = Vec::from_iter(claims.filter_map(|claim| claim.annotation(SELECTED_NODE)));
        if member.is_local() {
            nodes.extend(self.inputs.local_node.as_deref());
        }
        nodes.into_iter().filter(|node| !node.is_empty()).map(str::to_owned).collect()
    }

    /// Returns the nodes on which a member has used its host paths, unless its constraints now exclude them.
    fn used_nodes(&mut self, member: &Member<'_>) -> BTreeSet<String> {
        if !member.uses_host() {
            return BTreeSet::new();
        }

        let label = label_value(&member.draft.workload.service);
        let mut used = self.cluster.nodes_of(&member.draft.key(), &label);
        if used.is_empty() {
            // After `stack rm`, only the PVCs that stand for its paths tell.
            let names = member.paths.iter().map(|path| host_path_name(&self.inputs.stack, path));
            let claims = names.filter_map(|name| self.cluster.claims.get(&name));
            used.extend(
                claims.filter_map(|claim| claim.annotation(SELECTED_NODE)).map(str::to_owned),
            );
        }

        let mut nodes = BTreeSet::new();
        for node in used {
            if self.cluster.allows(&node, member.constraints()) {
                nodes.insert(node);
            } else if !member.paths.is_empty() {
                let text =
                    format!("the service leaves {node}, where the files of its bind mounts stay");
                self.warn(member, &text);
            }
        }
        nodes
    }

    /// Returns the node that has the address of a member's port. Nodes do not report all their addresses,
    /// so an unknown one is taken for that of the deploying machine, like 127.0.0.1.
    fn node_of_address(&self, member: &Member<'_>, address: IpAddr) -> Option<String> {
        let known = self.cluster.node_with(address).or(self.inputs.local_node.as_deref());
        known.map(str::to_owned).or_else(|| {
            let label = label_value(&member.draft.workload.service);
            self.cluster.nodes_of(&member.draft.key(), &label).pop_first()
        })
    }

    /// Returns the node on which a group must run for its ports to open on the right host. Warns about each
    /// port that opens elsewhere, because the group's data is on `data_node` or its constraints say so.
    fn node_for_ports(
        &mut self,
        group: &[Member<'_>],
        data_node: Option<&String>,
        constraints: &[NodeSelectorRequirement],
    ) -> Option<String> {
        let cluster = self.cluster;
        let anonymous = group.iter().find_map(|member| {
            let name = anonymous_name(&label_value(&member.draft.workload.service));
            cluster.claims.get(&name)?.annotation(SELECTED_NODE).map(str::to_owned)
        });
        let settled = data_node.cloned().or(anonymous);

        let mut chosen = None;
        for member in group {
            let Some(address) = member.address else { continue };
            let wanted = self.node_of_address(member, address);
            let node = chosen.clone().or(settled.clone());
            let node = node.or(wanted.clone().filter(|node| cluster.allows(node, constraints)));

            if node.is_some() && node == wanted {
                chosen = node;
            } else {
                let place = node.as_deref().unwrap_or("the node that gets the service");
                let text = format!("the port on {address} opens only on {place}");
                self.output.warn(&member.ports_location, &text);
            }
        }
        chosen
    }

    fn place(&mut self, group: &mut [Member<'_>]) {
        let cluster = self.cluster;
        let constraints = unique(group.iter().flat_map(Member::constraints).cloned());
        let mut nodes = BTreeSet::new();
        for member in group.iter() {
            nodes.extend(self.fixed_nodes(member));
            nodes.extend(self.used_nodes(member));
        }

        let is_allowed = nodes.iter().all(|node| cluster.allows(node, &constraints));
        if nodes.len() > 1 || !is_allowed {
            return self.place_apart(group, &nodes);
        }

        let uses_host = group.iter().any(Member::uses_host);
        let has_local_member = group.iter().any(Member::is_local);
        // With one node, a binding would only restart the services.
        let for_ports = match self.inputs.cluster.nodes.len() {
            0 | 1 => None,
            _ => self.node_for_ports(group, nodes.first(), &constraints),
        };
        if uses_host || has_local_member || for_ports.is_some() {
            let node = nodes.pop_first().or(for_ports);
            if let Some(node) = node.or_else(|| cluster.choose_node(&constraints)) {
                let others = group.iter_mut().filter(|member| !member.is_local());
                return others.for_each(|member| member.bind_to(&node));
            }

            let names_node =
                constraints.iter().any(|one| one.key == HOSTNAME && one.operator == "In");
            for member in group.iter().filter(|member| !member.paths.is_empty() && !names_node) {
                let text = "the service may move to a node that lacks the files of its bind \
                            mounts; pass --local-node, or add a node.hostname constraint";
                self.warn(member, text);
            }
        }

        // The first pod selects the node for all, so it must meet the constraints of all.
        let claims: BTreeSet<_> = group.iter().flat_map(|member| member.claims.clone()).collect();
        self.shared_entries += (group.len() - 1) * (claims.len() + constraints.len());
        if self.shared_entries > SHARED_ENTRIES_MAX {
            let text =
                "too many services and volumes are connected by shared volumes; split the stack";
            return self.output.refuse(&group[0].location, text);
        }

        for member in group {
            member.list_claims(&claims);
            member.draft.node_term.match_expressions = non_empty(constraints.clone());
        }
    }

    /// Keeps each member of a group that no node suits where it is, so that those that run go on running.
    fn place_apart(&mut self, group: &mut [Member<'_>], nodes: &BTreeSet<String>) {
        let services: Vec<&str> =
            group.iter().map(|member| &*member.draft.workload.service).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let text = format!(
            "no single node suits {}: the data is on {}. A service that needs data of two nodes, \
             or whose constraints exclude its data's node, cannot start or sees other files",
            services.join(", "),
            nodes.join(" and "),
        );
        if let Some(last) = group.last() {
            self.warn(last, &text);
        }

        for member in group.iter_mut().filter(|member| !member.is_local()) {
            let used = self.used_nodes(member);
            if used.len() == 1
                && let Some(node) = used.first()
            {
                member.bind_to(node);
            }
        }
    }
}
