//! Merges the nftables set elements of all Services and computes diffs.
//!
//! Each element records the Services that want it (its owners), because several Services may share an
//! element (a common endpoint) or conflict over one (the same external IP). The owner with the lowest
//! namespace/name key takes precedence. When that Service is removed, the next owner's value applies
//! without a full resync.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, LazyLock};

use super::all_ports;
use super::layout::{EndpointSelectionChain, Set};
use super::planner::{ElementKey, Elements, Value};
use crate::net::nft::{Data, Transaction};
use crate::reconcile::ObjectKey;
use crate::stdx::net::ip::Family;

/// The desired contents of the nftables sets.
#[derive(Debug, Default)]
pub(crate) struct Table {
    /// The elements that each Service wants.
    by_service: HashMap<Arc<ObjectKey>, Box<[ElementKey]>>,
    /// The value that applies to each element.
    elements: BTreeMap<ElementKey, ServiceValue>,
    /// The values of the other owners. They are apart, because most elements have only one.
    overruled: BTreeMap<(ElementKey, Arc<ObjectKey>), Value>,
    /// Reference counts of the endpoint selection chains.
    picks: BTreeMap<EndpointSelectionChain, usize>,
}

/// The value that one Service wants for an element.
#[derive(Debug)]
struct ServiceValue {
    owner: Arc<ObjectKey>,
    value: Value,
}

/// The value that applied to an element, and the one that applies now.
struct Change {
    before: Option<Value>,
    after: Option<Value>,
}

/// The owner that sorts before all others.
static NO_SERVICE: LazyLock<Arc<ObjectKey>> = LazyLock::new(Arc::default);

/// The old and new value of each changed element.
pub(crate) type Delta = BTreeMap<ElementKey, (Option<Value>, Option<Value>)>;

impl Table {
    /// Replaces the elements of one Service and records the changes in `delta`.
    pub(crate) fn set(&mut self, service: ObjectKey, wanted: Elements, delta: &mut Delta) {
        let known = self.by_service.remove_entry(&service);
        let (service, old) = known.unwrap_or_else(|| (Arc::new(service), Box::default()));

        for element in old.iter().filter(|element| !wanted.contains_key(element)) {
            self.update_element_owner(element, &service, None, delta);
        }
        for (element, value) in &wanted {
            self.update_element_owner(element, &service, Some(value.clone()), delta);
        }

        if !wanted.is_empty() {
            self.by_service.insert(service, wanted.into_keys().collect());
        }
    }

    /// Sets or removes one element, in a table whose elements are not grouped by Service.
    pub(crate) fn set_element(
        &mut self,
        element: &ElementKey,
        value: Option<Value>,
        delta: &mut Delta,
    ) {
        self.update_element_owner(element, &NO_SERVICE, value, delta);
    }

    fn update_element_owner(
        &mut self,
        element: &ElementKey,
        service: &Arc<ObjectKey>,
        value: Option<Value>,
        delta: &mut Delta,
    ) {
        let change = match value {
            Some(value) => self.add_value(element, ServiceValue { owner: service.clone(), value }),
            None => self.release(element, service),
        };
        let Some(Change { before, after }) = change else { return };
        if before == after {
            return;
        }

        if let Some(Value::Pick(pick)) = after {
            *self.picks.entry(pick).or_default() += 1;
        }
        if let Some(Value::Pick(pick)) = before
            && let Some(count) = self.picks.get_mut(&pick)
        {
            *count -= 1;
            if *count == 0 {
                self.picks.remove(&pick);
            }
        }

        let entry = delta.entry(element.clone()).or_insert((before, None));
        entry.1 = after;
        if entry.0 == entry.1 {
            delta.remove(element);
        }
    }

    /// Adds or replaces the value that a Service wants. Returns `None` if another owner takes precedence.
    fn add_value(&mut self, element: &ElementKey, wanted: ServiceValue) -> Option<Change> {
        let after = Some(wanted.value.clone());
        let first = match self.elements.entry(element.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(wanted);
                return Some(Change { before: None, after });
            }
        };

        if wanted.owner > first.owner {
            self.overruled.insert((element.clone(), wanted.owner), wanted.value);
            return None;
        }

        let former = std::mem::replace(first, wanted);
        if former.owner != first.owner {
            self.overruled.insert((element.clone(), former.owner), former.value.clone());
        }
        Some(Change { before: Some(former.value), after })
    }

    /// Removes the value that a Service wants. Returns `None` unless it was the one that applied.
    fn release(&mut self, element: &ElementKey, service: &Arc<ObjectKey>) -> Option<Change> {
        if self.elements.get(element)?.owner != *service {
            self.overruled.remove(&(element.clone(), service.clone()));
            return None;
        }

        let next = self.take_next_value(element);
        let after = next.as_ref().map(|wanted| wanted.value.clone());
        let former = match next {
            Some(next) => self.elements.insert(element.clone(), next),
            None => self.elements.remove(element),
        };
        Some(Change { before: former.map(|wanted| wanted.value), after })
    }

    fn take_next_value(&mut self, element: &ElementKey) -> Option<ServiceValue> {
        let (key, _) = self.overruled.range((element.clone(), NO_SERVICE.clone())..).next()?;
        let key = (key.0 == *element).then(|| key.clone())?;

        let ((_, owner), value) = self.overruled.remove_entry(&key)?;
        Some(ServiceValue { owner, value })
    }

    /// Returns the changes that turn the set elements read from nftables into the desired ones.
    pub(crate) fn difference(&self, kernel: &Elements) -> Delta {
        let wrong = self.elements.iter().filter_map(|(element, ServiceValue { value, .. })| {
            let found = kernel.get(element);
            (found != Some(value)).then(|| (element.clone(), (found.cloned(), Some(value.clone()))))
        });
        let unwanted = kernel
            .iter()
            .filter(|(element, _)| !self.elements.contains_key(element))
            .map(|(element, value)| (element.clone(), (Some(value.clone()), None)));

        wrong.chain(unwanted).collect()
    }

    /// Returns the desired value of an element.
    pub(crate) fn get(&self, element: &ElementKey) -> Option<&Value> {
        self.elements.get(element).map(|wanted| &wanted.value)
    }

    /// Returns the owner whose value of an element applies.
    pub(crate) fn owner(&self, element: &ElementKey) -> Option<&ObjectKey> {
        self.elements.get(element).map(|wanted| &*wanted.owner)
    }

    /// Iterates over the elements of a set whose keys start with `prefix`.
    pub(crate) fn with_prefix<'a>(
        &'a self,
        set: Set,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a ElementKey, &'a Value)> {
        let from_prefix = self.elements.range((set, prefix.to_vec())..);
        from_prefix
            .take_while(move |((other, key), _)| *other == set && key.starts_with(prefix))
            .map(|(element, wanted)| (element, &wanted.value))
    }

    pub(super) fn element_count(&self) -> usize {
        self.elements.len()
    }

    /// Returns the endpoint selection chains that are in use.
    pub(crate) fn picks(&self) -> BTreeSet<EndpointSelectionChain> {
        self.picks.keys().copied().collect()
    }
}

/// Adds a diff of set elements to an nftables transaction: it deletes removed and changed elements, then
/// adds the new values.
pub(crate) fn write(transaction: &mut Transaction, delta: &Delta) {
    for set in Set::ALL {
        let changes =
            || delta.range((set, Vec::new())..).take_while(move |((other, _), _)| *other == set);

        let removed = changes()
            .filter(|(_, (before, _))| before.is_some())
            .map(|(element, _)| (element, Data::None));
        let [removed, removed_all_ports] = split_by_map(removed, transaction.ip_family());
        transaction.delete_elements(set.name(), &removed);
        transaction.delete_elements(all_ports::MAP.name, &removed_all_ports);

        let new =
            changes().filter_map(|(element, (_, after))| Some((element, after.as_ref()?.data())));
        let [new, new_all_ports] = split_by_map(new, transaction.ip_family());
        transaction.add_elements(set.name(), &new);
        transaction.add_elements(all_ports::MAP.name, &new_all_ports);
    }
}

/// Returns the elements of their own set, and those that the kernel has in [`all_ports::MAP`].
fn split_by_map<'a>(
    elements: impl Iterator<Item = (&'a ElementKey, Data)>,
    family: Family,
) -> [Vec<(Vec<u8>, Data)>; 2] {
    let mut own = Vec::new();
    let mut moved = Vec::new();

    for (element, data) in elements {
        match all_ports::encode(element, &data, family) {
            Some(encoded) => moved.push(encoded),
            None => own.push((element.1.clone(), data)),
        }
    }
    [own, moved]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_service_key(name: &str) -> ObjectKey {
        ObjectKey::new("default", name)
    }

    fn single_element(byte: u8, value: Value) -> Elements {
        Elements::from([((Set::Refused, vec![byte]), value)])
    }

    fn endpoint_selection_value(slots: u32) -> Value {
        Value::Pick(EndpointSelectionChain { slots, ..EndpointSelectionChain::default() })
    }

    #[test]
    fn shared_element_stays_until_all_owners_are_removed() {
        let mut table = Table::default();
        let mut delta = Delta::new();
        table.set(test_service_key("a"), single_element(1, Value::Member), &mut delta);
        table.set(test_service_key("b"), single_element(1, Value::Member), &mut delta);
        assert_eq!(delta.len(), 1);
        let mut delta = Delta::new();
        table.set(test_service_key("a"), Elements::new(), &mut delta);
        assert!(delta.is_empty());
        table.set(test_service_key("b"), Elements::new(), &mut delta);
        assert_eq!(delta[&(Set::Refused, vec![1])], (Some(Value::Member), None));
    }

    #[test]
    fn next_owner_applies_when_the_first_is_removed() {
        let (mut table, mut delta) = (Table::default(), Delta::new());
        table.set(
            test_service_key("b"),
            single_element(1, endpoint_selection_value(2)),
            &mut delta,
        );
        table.set(
            test_service_key("a"),
            single_element(1, endpoint_selection_value(1)),
            &mut delta,
        );
        assert_eq!(table.get(&(Set::Refused, vec![1])), Some(&endpoint_selection_value(1)));
        let mut delta = Delta::new();
        table.set(test_service_key("a"), Elements::new(), &mut delta);
        assert_eq!(
            delta[&(Set::Refused, vec![1])],
            (Some(endpoint_selection_value(1)), Some(endpoint_selection_value(2)))
        );
        assert_eq!(table.picks().len(), 1);
        table.set(test_service_key("b"), Elements::new(), &mut delta);
        assert!(table.picks().is_empty() && delta[&(Set::Refused, vec![1])].1.is_none());
    }

    #[test]
    fn reverted_change_leaves_an_empty_delta() {
        let (mut table, mut delta) = (Table::default(), Delta::new());
        table.set(
            test_service_key("a"),
            single_element(1, endpoint_selection_value(1)),
            &mut delta,
        );
        let mut delta = Delta::new();
        table.set(
            test_service_key("a"),
            single_element(1, endpoint_selection_value(2)),
            &mut delta,
        );
        table.set(
            test_service_key("a"),
            single_element(1, endpoint_selection_value(1)),
            &mut delta,
        );
        assert!(delta.is_empty());
        let kernel = single_element(2, Value::Member);
        assert_eq!(table.difference(&kernel).len(), 2);
    }

    #[test]
    fn the_first_owner_applies_after_any_sequence_of_changes() {
        use rand::prelude::*;

        let mut random = StdRng::seed_from_u64(1);
        let mut table = Table::default();
        let mut services = BTreeMap::<ObjectKey, Elements>::new();
        let mut kernel = Elements::new();

        for _ in 0..1000 {
            let service = test_service_key(&random.random_range(0..5_u8).to_string());
            let mut wanted = Elements::new();
            for _ in 0..random.random_range(0..4_u8) {
                let value = endpoint_selection_value(random.random_range(0..3));
                wanted.extend(single_element(random.random_range(0..4), value));
            }

            let mut delta = Delta::new();
            table.set(service.clone(), wanted.clone(), &mut delta);
            assert_eq!(delta, table.difference(&kernel));

            services.insert(service, wanted);
            kernel.clear();
            kernel.extend(services.values().rev().flat_map(Clone::clone));
            assert_eq!(table.difference(&kernel), Delta::new());

            let claims: usize = services.values().map(Elements::len).sum();
            assert_eq!(table.elements.len() + table.overruled.len(), claims);
        }
    }
}
