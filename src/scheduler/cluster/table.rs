//! The node table: allocatable and requested resources of each node, including assumed pods.
//!
//! Each node is one *row*, and the scheduler refers to a node by its row index. Resources are stored in
//! columns so that fit checks scan arrays of numbers; labels, taints and ports are read only when a
//! plugin needs them. Each row has a generation, which tells whether cached plugin results for the node
//! are still valid.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerImage, Node};

use super::assigned::{AssignedPod, ByUid, Templates};
use super::pod_index::PodIndex;
use super::podset::{NamespaceLabels, PodSet};
use super::topology::Topology;
use crate::model::predicates::{self, Amounts, HostPort};
use crate::model::storage::attachable_volume_count;
use crate::scheduler::pod::PodInfo;
use crate::scheduler::sparse::shrink_if_sparse;

/// The resources whose per-node amounts are stored in arrays, for fast fit checks.
const COLUMNS: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// The per-node data that is not stored in the node table's resource arrays.
#[derive(Debug, Default)]
struct NodeDetails {
    node: Option<Arc<Node>>,
    name: String,
    /// Extended resources and huge pages: allocatable and requested.
    scalars: Amounts,
    scalars_used: Amounts,
    ports: Vec<HostPort>,
    /// The number of the pods' volumes that use a PersistentVolumeClaim.
    claims: i64,
    pods: Vec<AssignedPod>,
}

/// The index of a pod's node, and its index among the pods of that node.
#[derive(Clone, Copy, Debug)]
struct Position {
    row: u32,
    slot: u32,
}

/// A container image that is present on at least one node.
#[derive(Debug, Default)]
pub struct Image {
    /// The image size in bytes.
    pub size: i64,
    /// The indexes of the nodes that have the image.
    pub rows: HashSet<usize>,
}

/// The table of nodes. A node keeps its row index for its lifetime.
#[derive(Debug, Default)]
pub struct NodeTable {
    names: HashMap<String, usize>,
    free_rows: Vec<usize>,
    details: Vec<NodeDetails>,
    /// Per node index: whether the Node object exists. A deleted node keeps its index while it still has
    /// pods.
    present: Vec<bool>,
    present_count: usize,
    allocatable: [Vec<i64>; 3],
    requested: [Vec<i64>; 3],
    non_zero_requested: [Vec<i64>; 2],
    pods_max: Vec<i64>,
    pods: Vec<i64>,
    /// Per node index: the table's generation counter when the node or its pods last changed.
    generations: Vec<u64>,
    generation: u64,
    positions: foldhash::HashMap<ByUid, Position>,
    pub(super) templates: Templates,
    pod_index: PodIndex,
    images: HashMap<String, Image>,
    topology: Topology,
    /// The extended resources that DeviceClasses provide.
    device_resources: HashSet<String>,
}

fn node_images(node: Option<&Node>) -> Option<&Vec<ContainerImage>> {
    node?.status.as_ref()?.images.as_ref()
}

/// A view of one node in the table.
#[derive(Clone, Copy)]
pub struct NodeRow<'a> {
    table: &'a NodeTable,
    /// The node's index in the table.
    pub index: usize,
}

impl<'a> NodeRow<'a> {
    /// The node's name.
    pub fn name(&self) -> &'a str {
        &self.table.details[self.index].name
    }

    /// The Node object, or `None` if it was deleted or has not been seen yet.
    pub fn node(&self) -> Option<&'a Arc<Node>> {
        self.table.details[self.index].node.as_ref()
    }

    /// The node's allocatable amount of a resource.
    pub fn allocatable(&self, resource: &str) -> i64 {
        match COLUMNS.iter().position(|name| *name == resource) {
            Some(column) => self.table.allocatable[column][self.index],
            None => self.table.details[self.index].scalars.get(resource).copied().unwrap_or(0),
        }
    }

    /// Whether a resource is allocated from ResourceSlices on this node, instead of being counted.
    pub(crate) fn leaves_to_devices(&self, resource: &str) -> bool {
        self.table.is_device_resource(resource) && self.allocatable(resource) == 0
    }

    /// The sum of the requests of the node's pods for a resource.
    pub fn requested(&self, resource: &str) -> i64 {
        match COLUMNS.iter().position(|name| *name == resource) {
            Some(column) => self.table.requested[column][self.index],
            None => self.table.details[self.index].scalars_used.get(resource).copied().unwrap_or(0),
        }
    }

    /// The requested CPU (millicores) and memory (bytes) for scoring, with defaults for missing requests.
    pub(crate) fn non_zero_requested(&self) -> (i64, i64) {
        (self.table.non_zero_requested[0][self.index], self.table.non_zero_requested[1][self.index])
    }

    /// The allocatable number of pods.
    pub(crate) fn pods_max(&self) -> i64 {
        self.table.pods_max[self.index]
    }

    /// The number of bound and assumed pods.
    pub(crate) fn pod_count(&self) -> i64 {
        self.table.pods[self.index]
    }

    /// The bound and assumed pods.
    pub fn pods(self) -> impl Iterator<Item = &'a Arc<PodInfo>> {
        self.assigned_pods().map(|pod| &pod.info)
    }

    /// Like [`Self::pods`], with what tells replicas apart.
    pub(crate) fn assigned_pods(self) -> impl Iterator<Item = &'a AssignedPod> {
        self.table.details[self.index].pods.iter()
    }

    /// The number of the pods' volumes that are claims or cloud disks. A shared one counts each time.
    pub(crate) fn claim_count(&self) -> usize {
        usize::try_from(self.table.details[self.index].claims).unwrap_or(0)
    }

    /// The host ports in use.
    pub fn host_ports(&self) -> impl Iterator<Item = &'a HostPort> {
        self.table.details[self.index].ports.iter()
    }

    /// A number that increases whenever the node or its pods change; never 0.
    pub fn generation(&self) -> u64 {
        self.table.generations[self.index]
    }
}

impl NodeTable {
    /// The number of nodes.
    pub fn len(&self) -> usize {
        self.present_count
    }

    /// Whether the cluster has no nodes.
    pub fn is_empty(&self) -> bool {
        self.present_count == 0
    }

    /// Whether a node exists at this index.
    pub(crate) fn is_present(&self, row: usize) -> bool {
        self.present[row]
    }

    /// The exclusive upper bound of node indexes.
    pub(crate) fn rows_end(&self) -> usize {
        self.details.len()
    }

    /// Iterates over the indexes of all existing nodes.
    pub fn rows(&self) -> impl Iterator<Item = usize> {
        self.present.iter().enumerate().filter_map(|(row, present)| present.then_some(row))
    }

    /// Returns a view of the node at `index`.
    pub fn row(&self, index: usize) -> NodeRow<'_> {
        #[cfg(test)]
        crate::scheduler::testing::count_visit();
        NodeRow { table: self, index }
    }

    /// Returns the index of the node with this name, if it exists.
    pub fn find(&self, name: &str) -> Option<usize> {
        self.names.get(name).copied().filter(|row| self.present[*row])
    }

    fn node_row_index(&mut self, name: &str) -> usize {
        if let Some(row) = self.names.get(name) {
            return *row;
        }

        let row = self.free_rows.pop().unwrap_or_else(|| {
            let numbers = self.allocatable.iter_mut().chain(&mut self.requested);
            let numbers = numbers.chain(&mut self.non_zero_requested);
            numbers.chain([&mut self.pods_max, &mut self.pods]).for_each(|column| column.push(0));
            self.generations.push(0);
            self.present.push(false);
            self.details.push(NodeDetails::default());
            self.details.len() - 1
        });

        self.details[row].name = name.to_owned();
        self.names.insert(name.to_owned(), row);
        row
    }

    fn bump_generation(&mut self, row: usize) {
        self.generation += 1;
        self.generations[row] = self.generation;
    }

    pub(crate) fn is_device_resource(&self, resource: &str) -> bool {
        self.device_resources.contains(resource)
    }

    pub(crate) fn set_device_resources(&mut self, resources: HashSet<String>) {
        self.device_resources = resources;
        (0..self.rows_end()).for_each(|row| self.bump_generation(row));
    }

    /// Adds or updates a node.
    pub fn set_node(&mut self, node: Arc<Node>) {
        let name = node.metadata.name.clone().unwrap_or_default();
        let row = self.node_row_index(&name);

        let status = node.status.as_ref();
        let mut allocatable = predicates::amounts(status.and_then(|all| all.allocatable.as_ref()));
        for (column, resource) in COLUMNS.iter().enumerate() {
            self.allocatable[column][row] = allocatable.remove(*resource).unwrap_or(0);
        }
        self.pods_max[row] = allocatable.remove("pods").unwrap_or(0);

        self.present_count += usize::from(!self.present[row]);
        self.present[row] = true;
        let before = self.details[row].node.replace(node.clone());
        self.set_images(row, before.as_deref(), Some(&node));
        self.details[row].scalars = allocatable;

        let labels = node.metadata.labels.as_ref();
        self.topology.set(row, |key| labels?.get(key).map(String::as_str));
        self.bump_generation(row);
    }

    /// Removes a node. Its pods stay in the table until they are deleted.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some(row) = self.names.get(name).copied() else { return };
        let before = self.details[row].node.take();
        self.set_images(row, before.as_deref(), None);

        self.present_count -= usize::from(self.present[row]);
        self.present[row] = false;
        self.topology.set(row, |_| None);
        self.bump_generation(row);
        self.release_if_empty(row);
    }

    fn set_images(&mut self, row: usize, old: Option<&Node>, new: Option<&Node>) {
        let old = node_images(old);
        let new = node_images(new);
        if old == new {
            return;
        }

        for name in old.into_iter().flatten().flat_map(|image| image.names.iter().flatten()) {
            if let Some(image) = self.images.get_mut(name) {
                image.rows.remove(&row);
                if image.rows.is_empty() {
                    self.images.remove(name);
                }
            }
        }

        for image in new.into_iter().flatten() {
            for name in image.names.iter().flatten() {
                let known = self.images.entry(name.clone()).or_default();
                known.size = image.size_bytes.unwrap_or(0);
                known.rows.insert(row);
            }
        }
    }

    fn release_if_empty(&mut self, row: usize) {
        let details = &self.details[row];
        if details.node.is_none() && details.pods.is_empty() {
            self.names.remove(&details.name);
            self.details[row] = NodeDetails::default();
            self.free_rows.push(row);
        }
    }

    /// Adds a bound or assumed pod that is not in the node table yet. Returns the index of its node.
    pub(super) fn insert_pod(&mut self, pod: AssignedPod, node: &str) -> usize {
        let row = self.node_row_index(node);
        self.adjust_requested(row, &pod.info, 1);
        self.pod_index.add(row, &pod.info);

        let pods = &mut self.details[row].pods;
        let position = Position { row: row as u32, slot: pods.len() as u32 };
        self.positions.insert(ByUid(pod.clone()), position);
        pods.push(pod);
        self.bump_generation(row);
        row
    }

    /// Removes a pod. Returns the index of its node and the cached pod.
    pub fn remove_pod(&mut self, uid: &str) -> Option<(usize, Arc<PodInfo>)> {
        let Position { row, slot } = self.positions.remove(uid)?;
        shrink_if_sparse(&mut self.positions);

        let row = row as usize;
        let pods = &mut self.details[row].pods;
        let pod = pods.swap_remove(slot as usize);
        // The node's last pod has taken the place of the removed one.
        if let Some(moved) = pods.get(slot as usize)
            && let Some(position) = self.positions.get_mut(moved.uid())
        {
            position.slot = slot;
        }
        if pods.capacity() > 4 * pods.len().max(1) {
            pods.shrink_to(2 * pods.len());
        }

        self.templates.release(&pod);
        let info = pod.info;
        self.adjust_requested(row, &info, -1);
        self.pod_index.remove(row, &info);
        self.bump_generation(row);
        self.release_if_empty(row);
        Some((row, info))
    }

    /// Replaces a cached pod with a version that has the same requests, labels, priority and deletion
    /// state.
    pub(super) fn replace_pod(&mut self, pod: AssignedPod) {
        // The key is replaced too, or it would keep the old version allocated.
        let Some(position) = self.positions.remove(pod.uid()) else { return };
        self.positions.insert(ByUid(pod.clone()), position);
        let row = position.row as usize;
        let known = &mut self.details[row].pods[position.slot as usize];
        if !Arc::ptr_eq(&known.info, &pod.info) {
            self.pod_index.add(row, &pod.info);
            self.pod_index.remove(row, &known.info);
        }
        self.templates.release(&std::mem::replace(known, pod));
    }

    /// The name of the node that a pod is bound to or assumed on.
    pub fn node_of(&self, uid: &str) -> Option<&str> {
        self.positions.get(uid).map(|position| self.details[position.row as usize].name.as_str())
    }

    /// Looks up a bound or assumed pod by uid.
    pub fn pod(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.assigned_pod(uid).map(|pod| &pod.info)
    }

    /// Whether a pod is assumed on a node, and its binding has not been observed yet.
    pub(crate) fn is_assumed(&self, uid: &str) -> bool {
        self.assigned_pod(uid).is_some_and(AssignedPod::is_assumed)
    }

    pub(crate) fn assigned_pod(&self, uid: &str) -> Option<&AssignedPod> {
        self.positions.get_key_value(uid).map(|(ByUid(pod), _)| pod)
    }

    /// All bound and assumed pods, each with the index of its node.
    pub fn pods(&self) -> impl Iterator<Item = (usize, &PodInfo)> {
        let rows = self.details.iter().enumerate();
        rows.flat_map(|(row, details)| details.pods.iter().map(move |pod| (row, &*pod.info)))
    }

    /// Like [`Self::pods`], for the pods that match all of `sets`.
    pub(super) fn pods_matching(
        &self,
        sets: &[PodSet],
        namespaces: &NamespaceLabels,
    ) -> Vec<(usize, &PodInfo)> {
        self.pod_index.matching(sets, namespaces)
    }

    /// Whether any bound or assumed pod has a lower priority than this.
    pub(crate) fn has_pods_below(&self, priority: i32) -> bool {
        self.pod_index.lowest_priority().is_some_and(|lowest| lowest < priority)
    }

    /// Adds (`sign` 1) or subtracts (-1) a pod's requests, claims and host ports on a node, without changing
    /// its generation. Called directly only for dry runs that are reverted at once.
    pub(crate) fn adjust_requested(&mut self, row: usize, info: &PodInfo, sign: i64) {
        for (resource, amount) in &info.requests {
            match COLUMNS.iter().position(|name| name == resource) {
                Some(column) => self.requested[column][row] += sign * amount,
                None => {
                    let used = &mut self.details[row].scalars_used;
                    *used.entry(resource.clone()).or_insert(0) += sign * amount;
                }
            }
        }
        self.non_zero_requested[0][row] += sign * info.weighed.0;
        self.non_zero_requested[1][row] += sign * info.weighed.1;
        self.pods[row] += sign;

        self.details[row].claims += sign * attachable_volume_count(&info.pod) as i64;

        let ports = &mut self.details[row].ports;
        for port in &info.host_ports {
            if sign > 0 {
                ports.push(port.clone());
            } else if let Some(index) = ports.iter().position(|used| used == port) {
                ports.swap_remove(index);
            }
        }
    }

    /// Looks up an image by name.
    pub fn image(&self, name: &str) -> Option<&Image> {
        self.images.get(name)
    }

    /// Returns the index of a topology key, valid for the current scheduling cycle.
    pub(crate) fn topology_key(&mut self, key: &str) -> usize {
        if let Some(found) = self.topology.find(key) {
            return found;
        }

        let labels: Vec<Option<String>> = self
            .details
            .iter()
            .map(|details| details.node.as_ref()?.metadata.labels.as_ref()?.get(key).cloned())
            .collect();
        let values = labels.iter().enumerate().map(|(row, label)| (row, label.as_deref()));
        self.topology.insert(key, values)
    }

    /// The topology domains of all nodes.
    pub(crate) fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Starts a scheduling cycle, which may invalidate topology key indexes.
    pub(crate) fn begin_decision(&mut self) {
        self.topology.trim();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::scheduler::testing::pod;

    #[test]
    fn pods_are_found_until_removed_and_their_memory_is_returned() {
        let mut table = NodeTable::default();
        let spec = json!({"volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "a"}},
            {"name": "b", "ephemeral": {}}, {"name": "c", "emptyDir": {}}]});
        let replica = |at: usize| pod(&at.to_string(), "1", spec.clone());
        for at in 0..500 {
            table.insert_pod(AssignedPod::new(replica(at)), "a");
        }
        let old = Arc::downgrade(table.pod("499").unwrap());
        table.replace_pod(AssignedPod::new(replica(499)));
        assert!(old.upgrade().is_none());
        for uid in (0..499).map(|at| (at * 7 % 499).to_string()) {
            assert_eq!(table.node_of(&uid), Some("a"));
            assert_eq!(table.remove_pod(&uid).unwrap().1.uid, uid);
            assert!(table.pod(&uid).is_none());
        }
        assert!(table.pods().map(|(_, pod)| pod.uid.as_str()).eq(["499"]));
        assert_eq!(table.row(0).claim_count(), 2);
        assert!(table.positions.capacity() <= 64 && table.details[0].pods.capacity() <= 4);
    }
}
