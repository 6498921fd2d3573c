//! ResourceSlices, grouped into pools and indexed by node.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{CounterSet, Device, ResourceSlice, ResourceSliceSpec};

use crate::model::predicates::term_matches;
use crate::reconcile::Object;

/// The key in [`Pools::by_node`] of the slices that do not belong to one node.
const ANY_NODE: &str = "";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PoolId {
    pub(super) driver: String,
    pub(super) name: String,
}

impl PoolId {
    fn of(slice: &ResourceSlice) -> Self {
        Self { driver: slice.spec.driver.clone(), name: slice.spec.pool.name.clone() }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum PoolState {
    Usable,
    /// The driver has not published all slices of the newest generation.
    Incomplete,
    /// A name occurs twice, or a device consumes a counter that does not exist.
    Invalid,
}

/// The newest generation of a pool.
pub(super) struct Pool {
    pub(super) id: PoolId,
    pub(super) state: PoolState,
    pub(super) slices: Vec<Arc<ResourceSlice>>,
    has_binding_conditions: bool,
}

impl Pool {
    fn new(id: PoolId, all: &BTreeMap<String, Arc<ResourceSlice>>) -> Self {
        let newest = all.values().map(|slice| slice.spec.pool.generation).max();
        let slices = all.values().filter(|slice| Some(slice.spec.pool.generation) == newest);
        let slices = slices.cloned().collect();
        let pool = Self { id, state: PoolState::Usable, slices, has_binding_conditions: false };

        let expected = pool.slices.first().map(|slice| slice.spec.pool.resource_slice_count);
        let state = if expected != Some(pool.slices.len() as i64) {
            PoolState::Incomplete
        } else if pool.is_consistent() {
            PoolState::Usable
        } else {
            PoolState::Invalid
        };

        let has_binding_conditions = pool.devices().any(|it| it.binding_conditions.is_some());
        Self { state, has_binding_conditions, ..pool }
    }

    pub(super) fn devices(&self) -> impl Iterator<Item = &Device> {
        self.slices.iter().flat_map(|slice| slice.spec.devices.iter().flatten())
    }

    pub(super) fn counter_sets(&self) -> impl Iterator<Item = &CounterSet> {
        self.slices.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten())
    }

    fn is_consistent(&self) -> bool {
        let mut names = HashSet::new();
        let mut sets = HashMap::new();
        let are_names_unique = self.devices().all(|device| names.insert(device.name.as_str()))
            && self.counter_sets().all(|set| sets.insert(&set.name, &set.counters).is_none());

        let mut uses = self.devices().flat_map(|device| device.consumes_counters.iter().flatten());
        are_names_unique
            && uses.all(|used| {
                let set = sets.get(&used.counter_set);
                set.is_some_and(|set| used.counters.keys().all(|name| set.contains_key(name)))
            })
    }
}

#[derive(Default)]
struct PoolSlices {
    by_name: BTreeMap<String, Arc<ResourceSlice>>,
    /// Computed on first use, because a driver updates many slices in a row.
    newest: OnceLock<Pool>,
}

#[derive(Default)]
pub(crate) struct Pools {
    by_id: HashMap<PoolId, PoolSlices>,
    /// By node and slice name: the slice's pool.
    by_node: HashMap<String, BTreeMap<String, PoolId>>,
}

impl Pools {
    pub(crate) fn add(&mut self, slice: &Arc<ResourceSlice>) {
        let pool = self.by_id.entry(PoolId::of(slice)).or_default();
        pool.by_name.insert(slice.name().to_owned(), slice.clone());
        pool.newest.take();

        let node = slice.spec.node_name.as_deref().unwrap_or(ANY_NODE);
        let slices = self.by_node.entry(node.to_owned()).or_default();
        slices.insert(slice.name().to_owned(), PoolId::of(slice));
    }

    pub(crate) fn remove(&mut self, slice: &ResourceSlice) {
        let id = PoolId::of(slice);
        if let Some(pool) = self.by_id.get_mut(&id) {
            pool.by_name.remove(slice.name());
            pool.newest.take();
            if pool.by_name.is_empty() {
                self.by_id.remove(&id);
            }
        }

        let node = slice.spec.node_name.as_deref().unwrap_or(ANY_NODE);
        if let Some(slices) = self.by_node.get_mut(node) {
            slices.remove(slice.name());
            if slices.is_empty() {
                self.by_node.remove(node);
            }
        }
    }

    /// The pools that may have devices for a node, in the order in which they are tried: by name, but those
    /// that can make a pod wait come last.
    pub(super) fn for_node(&self, node: &str) -> Vec<&Pool> {
        let slices = [node, ANY_NODE].into_iter().filter_map(|node| self.by_node.get(node));

        let mut pools = BTreeMap::new();
        for id in slices.flat_map(BTreeMap::values) {
            let Some(slices) = self.by_id.get(id) else { continue };
            let pool = slices.newest.get_or_init(|| Pool::new(id.clone(), &slices.by_name));
            pools.insert((pool.has_binding_conditions, id), pool);
        }
        pools.into_values().collect()
    }
}

/// The nodes that can use a slice or a device. With neither field, all can.
#[derive(Clone, Copy)]
pub(super) struct Reach<'a> {
    pub(super) node_name: Option<&'a str>,
    pub(super) selector: Option<&'a NodeSelector>,
}

impl<'a> Reach<'a> {
    pub(super) fn of_slice(slice: &'a ResourceSliceSpec) -> Self {
        Self { node_name: slice.node_name.as_deref(), selector: slice.node_selector.as_ref() }
    }

    /// Limits the nodes only in a slice with `perDeviceNodeSelection`.
    pub(super) fn of_device(device: &'a Device) -> Self {
        Self { node_name: device.node_name.as_deref(), selector: device.node_selector.as_ref() }
    }

    pub(super) fn includes(self, node: &Node) -> bool {
        self.node_name.is_none_or(|name| name == node.name())
            && self.selector.is_none_or(|selector| {
                selector.node_selector_terms.iter().any(|term| term_matches(term, node))
            })
    }
}
