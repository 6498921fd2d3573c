//! Maps each node to its domain for each topology key, as small integers.
//!
//! Topology spread and pod affinity compare the domains of thousands of nodes for each pod, so label
//! strings are interned when a node changes.

use std::collections::HashMap;

/// Maximum number of cached topology keys. Users choose the keys, so at the limit all are dropped between
/// two cycles and rebuilt on demand.
pub const TOPOLOGY_KEYS_MAX: usize = 64;

/// The domain id of a node that lacks the topology label.
const NO_DOMAIN: u32 = u32::MAX;

#[derive(Debug, Default)]
struct TopologyKeyDomains {
    /// Per node index: the id of the node's topology domain, that is, of its value for the topology
    /// label.
    domains: Vec<u32>,
    ids: HashMap<String, u32>,
    /// The number of nodes in each domain.
    nodes: Vec<u32>,
    free: Vec<u32>,
}

impl TopologyKeyDomains {
    fn set_node_domain(&mut self, row: usize, value: Option<&str>) {
        if self.domains.len() <= row {
            self.domains.resize(row + 1, NO_DOMAIN);
        }

        let before = self.domains[row];
        let now = value.map_or(NO_DOMAIN, |value| self.intern_domain(value));
        if now != NO_DOMAIN {
            self.nodes[now as usize] += 1;
        }
        self.domains[row] = now;

        if before != NO_DOMAIN {
            self.nodes[before as usize] -= 1;
            if self.nodes[before as usize] == 0 {
                self.ids.retain(|_, id| *id != before);
                self.free.push(before);
            }
        }
    }

    fn intern_domain(&mut self, value: &str) -> u32 {
        if let Some(id) = self.ids.get(value) {
            return *id;
        }

        let id = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(0);
            self.nodes.len() as u32 - 1
        });
        self.ids.insert(value.to_owned(), id);
        id
    }
}

/// The domains of all nodes for the topology keys that pods use.
#[derive(Debug, Default)]
pub struct Topology {
    keys: HashMap<String, usize>,
    columns: Vec<TopologyKeyDomains>,
    version: u64,
}

impl Topology {
    /// Returns the index of a topology key, if it is cached.
    pub fn find(&self, key: &str) -> Option<usize> {
        self.keys.get(key).copied()
    }

    /// Adds a topology key and returns its index. `values` yields each node's index and its value for
    /// that label.
    pub fn insert<'a>(
        &mut self,
        key: &str,
        values: impl Iterator<Item = (usize, Option<&'a str>)>,
    ) -> usize {
        let mut column = TopologyKeyDomains::default();
        values.for_each(|(row, value)| column.set_node_domain(row, value));
        self.columns.push(column);
        self.keys.insert(key.to_owned(), self.columns.len() - 1);
        self.columns.len() - 1
    }

    /// Updates the domains of a node that was added, changed or removed.
    pub fn set<'a>(&mut self, row: usize, label: impl Fn(&str) -> Option<&'a str>) {
        for (key, column) in &self.keys {
            let column = &mut self.columns[*column];
            let before = column.domains.get(row).copied();
            column.set_node_domain(row, label(key));
            self.version += u64::from(before != Some(column.domains[row]));
        }
    }

    /// A number that increases whenever a node's domain or the index of a key changes.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the id of the topology domain of the node at `row` for topology key `key`, or `None` if
    /// the node lacks the label.
    pub fn domain(&self, key: usize, row: usize) -> Option<usize> {
        #[cfg(test)]
        crate::scheduler::testing::count_visit();
        let domain = self.columns[key].domains.get(row).copied()?;
        (domain != NO_DOMAIN).then_some(domain as usize)
    }

    /// The exclusive upper bound of the topology domain ids for a topology key.
    pub(crate) fn domains(&self, key: usize) -> usize {
        self.columns[key].nodes.len()
    }

    /// The number of nodes in each domain of a topology key.
    pub(crate) fn nodes_by_domain(&self, key: usize) -> &[u32] {
        &self.columns[key].nodes
    }

    /// Drops all cached topology keys if [`TOPOLOGY_KEYS_MAX`] is reached, which invalidates their
    /// indexes.
    pub fn trim(&mut self) {
        if self.columns.len() >= TOPOLOGY_KEYS_MAX {
            *self = Self { version: self.version + 1, ..Self::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_empty_domains_are_reused() {
        let mut topology = Topology::default();
        let zone = topology.insert("zone", [(0, Some("a")), (1, Some("b")), (2, None)].into_iter());
        assert_ne!(topology.domain(zone, 0), topology.domain(zone, 1));
        assert_eq!(topology.domain(zone, 2), None);
        topology.set(1, |_| Some("a"));
        assert_eq!(topology.domain(zone, 0), topology.domain(zone, 1));
        topology.set(2, |_| Some("c"));
        assert_eq!(topology.domains(zone), 2);
    }
}
