//! Merges the IPv4 set elements of all Services and computes diffs.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::{ElementKey, Elements, Value, widen_elements};
use crate::net::nft::Transaction;
use crate::net::proxy::layout::EndpointSelectionChain;
use crate::net::proxy::merged;
use crate::reconcile::ObjectKey;

/// The desired contents of the nftables sets.
#[derive(Debug, Default)]
pub struct Table {
    pub(super) merged: merged::Table,
    /// A copy of the values, because [`Table::get`] returns a reference.
    values: Elements,
}

/// The old and new value of each changed element.
pub type Delta = BTreeMap<ElementKey, (Option<Value>, Option<Value>)>;

impl Table {
    /// Replaces the elements of one Service and records the changes in `delta`.
    pub fn set(&mut self, service: ObjectKey, wanted: Elements, delta: &mut Delta) {
        let mut changes = merged::Delta::new();
        self.merged.set(service, widen_elements(&wanted), &mut changes);

        for (element, (before, after)) in narrow_delta(changes) {
            match &after {
                Some(value) => self.values.insert(element.clone(), value.clone()),
                None => self.values.remove(&element),
            };

            let first = delta.remove(&element).map_or(before, |(first, _)| first);
            if first != after {
                delta.insert(element, (first, after));
            }
        }
    }

    /// Returns the changes that turn the set elements read from nftables into the desired ones.
    pub fn difference(&self, kernel: &Elements) -> Delta {
        narrow_delta(self.merged.difference(&widen_elements(kernel)))
    }

    /// Returns the desired value of an element.
    pub fn get(&self, element: &ElementKey) -> Option<&Value> {
        self.values.get(element)
    }

    /// Returns the endpoint selection chains that are in use.
    pub fn picks(&self) -> BTreeSet<EndpointSelectionChain> {
        self.merged.picks()
    }
}

/// Adds a diff of set elements to an nftables transaction: it deletes removed and changed elements, then
/// adds the new values.
pub fn write(transaction: &mut Transaction, delta: &Delta) {
    merged::write(transaction, &widen_delta(delta));
}

pub(super) fn widen_delta(delta: &Delta) -> merged::Delta {
    let widen = |value: &Option<Value>| value.as_ref().map(Value::widen);
    delta.iter().map(|(key, (old, new))| (key.clone(), (widen(old), widen(new)))).collect()
}

fn narrow_delta(delta: merged::Delta) -> Delta {
    let narrow = Value::narrow;
    delta.into_iter().map(|(key, (old, new))| (key, (old.map(narrow), new.map(narrow)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::proxy::layout::Set;

    #[test]
    fn values_and_deltas_follow_the_merged_table() {
        let element = (Set::Endpoints, vec![1]);
        let value = Value::Endpoint("10.42.0.2:80".parse().unwrap());
        let mut table = Table::default();
        let mut delta = Delta::new();

        table.set(ObjectKey::default(), [(element.clone(), value.clone())].into(), &mut delta);
        assert_eq!(table.get(&element), Some(&value));
        assert_eq!(delta, table.difference(&Elements::new()));

        table.set(ObjectKey::default(), Elements::new(), &mut delta);
        assert_eq!(table.get(&element), None);
        assert!(delta.is_empty());
    }
}
