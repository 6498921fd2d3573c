//! The objects of one informer and their indexes. The type of the objects is erased, so that this code is
//! compiled once for all kinds.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::object::selector::{Operator, Requirement, Selector};
use crate::reconcile::counters::{Counter, count};
use crate::reconcile::{MetadataRef, Object, ObjectKey};
use crate::stdx::sort::StableSort;

pub(super) trait AnyObject: Any + Send + Sync {
    fn object_meta(&self) -> MetadataRef<'_>;
}

impl<T: Object> AnyObject for T {
    fn object_meta(&self) -> MetadataRef<'_> {
        MetadataRef::of(self)
    }
}

pub(super) type Erased = Arc<dyn AnyObject>;
/// Returns the values under which an object is indexed.
pub(super) type IndexFunction = Box<dyn Fn(&dyn AnyObject) -> Vec<String> + Send + Sync>;
/// An object, with the revision at which it was current.
pub(super) type Entry = (Erased, u64);
/// A position in [`Cache::slots`]. An object keeps it through updates, so these rarely change an index.
type Slot = u32;
type Members = BTreeSet<Slot>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IndexId {
    /// By the uids in an object's owner references.
    Owners,
    /// By [`label_values`].
    Labels,
    /// By [`selector_values`].
    Selectors,
    /// By the function with this address.
    Custom(usize),
}

struct Index {
    id: IndexId,
    values_of: IndexFunction,
    members: BTreeMap<String, Members>,
}

impl Index {
    fn update(&mut self, slot: Slot, old: Option<&Erased>, new: Option<&Erased>) {
        // Cached pods share their labels and owners, so the same allocation means the same index values.
        if let (IndexId::Owners | IndexId::Labels, Some(old), Some(new)) = (self.id, old, new)
            && std::ptr::eq(old.object_meta().rest, new.object_meta().rest)
        {
            return;
        }

        let values = |object: Option<&Erased>| object.map(|it| (self.values_of)(&**it));
        let before = values(old).unwrap_or_default();
        let after = values(new).unwrap_or_default();
        if before == after {
            return;
        }

        for value in before {
            if let Some(members) = self.members.get_mut(&value) {
                members.remove(&slot);
                if members.is_empty() {
                    self.members.remove(&value);
                }
            }
        }
        for value in after {
            self.members.entry(value).or_default().insert(slot);
        }
    }
}

pub(super) fn owner_uids(object: &dyn AnyObject) -> Vec<String> {
    let owners = object.object_meta().rest.owner_references.iter().flatten();
    owners.map(|owner| owner.uid.clone()).collect()
}

fn controller_uid(metadata: &ObjectMeta) -> Option<&str> {
    let mut owners = metadata.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str())
}

fn index_value(namespace: &str, keys: &str, values: &str) -> String {
    [namespace, "/", keys, "=", values].concat()
}

/// Returns "NAMESPACE/KEY=VALUE" for each of an object's labels.
pub(super) fn label_values(object: &dyn AnyObject) -> Vec<String> {
    let metadata = object.object_meta().rest;
    let namespace = metadata.namespace.as_deref().unwrap_or("");
    metadata
        .labels
        .iter()
        .flatten()
        .map(|(key, value)| index_value(namespace, key, value))
        .collect()
}

/// Returns "NAMESPACE/KEY,KEY=VALUE,VALUE" for the labels that a selector requires to have one value.
pub(super) fn selector_values(namespace: &str, selector: &Selector) -> Vec<String> {
    if selector.nothing {
        return Vec::new();
    }

    let is_equality = |it: &&Requirement| it.operator == Operator::In && it.values.len() == 1;
    let equalities = selector.requirements.iter().filter(is_equality);
    let (keys, values): (Vec<&str>, Vec<&str>) =
        equalities.filter_map(|it| Some((it.key.as_str(), it.values.first()?.as_str()))).unzip();
    vec![index_value(namespace, &keys.join(","), &values.join(","))]
}

/// Collects the result of a query.
fn visit<'a>(objects: impl Iterator<Item = &'a Erased>) -> Vec<Erased> {
    let objects: Vec<Erased> = objects.cloned().collect();
    count(Counter::ObjectsVisited, objects.len());
    objects
}

#[derive(Default)]
pub(super) struct Cache {
    /// The slots by namespace and name.
    names: BTreeMap<Box<str>, BTreeMap<Box<str>, Slot>>,
    slots: Vec<Option<Entry>>,
    /// The empty slots. The lowest is used first, so that `slots` can shrink.
    free: BTreeSet<Slot>,
    indexes: Vec<Index>,
}

impl Cache {
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    fn entry_at(&self, slot: &Slot) -> Option<&Entry> {
        self.slots[*slot as usize].as_ref()
    }

    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<&Entry> {
        self.entry_at(self.names.get(namespace)?.get(name)?)
    }

    /// Iterates over all entries, sorted by key.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.names.values().flat_map(BTreeMap::values).filter_map(|slot| self.entry_at(slot))
    }

    /// Collects the objects in these sets, sorted by key.
    fn visit_members(&self, sets: &[&Members]) -> Vec<Erased> {
        let entries = sets.iter().flat_map(|set| set.iter()).filter_map(|slot| self.entry_at(slot));
        let mut objects: Vec<_> = entries.map(|(it, _)| (it.object_meta().key(), it)).collect();
        objects.sort_unstable_by_key(|(key, _)| *key);
        visit(objects.into_iter().map(|(_, object)| object))
    }

    fn index(&self, id: IndexId) -> Option<&BTreeMap<String, Members>> {
        self.indexes.iter().find(|index| index.id == id).map(|index| &index.members)
    }

    fn members(&self, id: IndexId, value: &str) -> Option<&Members> {
        self.index(id)?.get(value)
    }

    pub(super) fn has_index(&self, id: IndexId) -> bool {
        self.index(id).is_some()
    }

    pub(super) fn add_index(&mut self, id: IndexId, values_of: IndexFunction) {
        if self.has_index(id) {
            return;
        }

        let mut index = Index { id, values_of, members: BTreeMap::new() };
        for (slot, entry) in (0..).zip(&self.slots) {
            index.update(slot, None, entry.as_ref().map(|(object, _)| object));
        }
        self.indexes.push(index);
    }

    /// Adds or replaces an object. Returns the previous one.
    pub(super) fn insert(&mut self, object: Erased, at: u64) -> Option<Erased> {
        let (namespace, name) = object.object_meta().key();
        let known = self.names.get(namespace).and_then(|names| names.get(name)).copied();

        let slot = known.unwrap_or_else(|| {
            let slot = self.free.pop_first().unwrap_or_else(|| {
                self.slots.push(None);
                (self.slots.len() - 1) as Slot
            });
            self.names.entry(namespace.into()).or_default().insert(name.into(), slot);
            slot
        });

        self.replace(slot, Some((object, at)))
    }

    pub(super) fn remove(&mut self, namespace: &str, name: &str) -> Option<Erased> {
        let names = self.names.get_mut(namespace)?;
        let slot = names.remove(name)?;
        if names.is_empty() {
            self.names.remove(namespace);
        }

        let old = self.replace(slot, None);
        self.free.insert(slot);

        while self.slots.pop_if(|entry| entry.is_none()).is_some() {
            self.free.pop_last();
        }
        if self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(self.slots.len() * 2);
        }
        old
    }

    fn replace(&mut self, slot: Slot, new: Option<Entry>) -> Option<Erased> {
        let entry = &mut self.slots[slot as usize];
        let old = std::mem::replace(entry, new).map(|(object, _)| object);
        for index in &mut self.indexes {
            index.update(slot, old.as_ref(), entry.as_ref().map(|(object, _)| object));
        }
        old
    }

    pub(super) fn keys(&self) -> Vec<ObjectKey> {
        let mut keys = Vec::with_capacity(self.len());
        for (namespace, names) in &self.names {
            keys.extend(names.keys().map(|name| ObjectKey::new(&**namespace, &**name)));
        }
        keys
    }

    /// Lists the objects of a namespace, or of all for "".
    pub(super) fn list(&self, namespace: &str) -> Vec<Erased> {
        if namespace.is_empty() {
            return visit(self.entries().map(|(object, _)| object));
        }
        let slots = self.names.get(namespace).into_iter().flat_map(BTreeMap::values);
        visit(slots.filter_map(|slot| self.entry_at(slot)).map(|(object, _)| object))
    }

    pub(super) fn lookup(&self, id: IndexId, value: &str) -> Vec<Erased> {
        self.visit_members(self.members(id, value).as_slice())
    }

    pub(super) fn count(&self, id: IndexId, value: &str) -> usize {
        self.members(id, value).map_or(0, Members::len)
    }

    pub(super) fn index_values(&self, id: IndexId) -> Vec<String> {
        self.index(id).into_iter().flat_map(|index| index.keys().cloned()).collect()
    }

    /// Returns the objects that match a selector, sorted by key. It visits only the objects that satisfy
    /// the selector's rarest `In` requirement, if it has one and `namespace` is not "".
    pub(super) fn select(&self, namespace: &str, selector: &Selector) -> Vec<Erased> {
        if selector.nothing {
            return Vec::new();
        }

        let satisfying = |requirement: &Requirement| -> Vec<&Members> {
            let values = requirement.values.iter();
            let values = values.map(|value| index_value(namespace, &requirement.key, value));
            values.filter_map(|value| self.members(IndexId::Labels, &value)).collect()
        };
        let is_indexed = |it: &&Requirement| it.operator == Operator::In && !namespace.is_empty();
        let choices = selector.requirements.iter().filter(is_indexed).map(satisfying);
        let rarest = choices.min_by_key(|sets| sets.iter().map(|set| set.len()).sum::<usize>());

        let mut objects = match &rarest {
            Some(sets) => self.visit_members(sets),
            None => self.list(namespace),
        };
        objects.retain(|object| selector.matches_labels(object.object_meta().rest.labels.as_ref()));
        objects
    }

    /// Returns the objects that `uid` controls and the orphans that match its selector, sorted by name.
    pub(super) fn claimable(&self, namespace: &str, uid: &str, selector: &Selector) -> Vec<Erased> {
        let mut objects = self.lookup(IndexId::Owners, uid);
        objects.retain(|object| {
            let metadata = object.object_meta().rest;
            controller_uid(metadata) == Some(uid)
                && metadata.namespace.as_deref().unwrap_or("") == namespace
        });

        let mut orphans = self.select(namespace, selector);
        orphans.retain(|object| controller_uid(object.object_meta().rest).is_none());
        if !orphans.is_empty() {
            objects.append(&mut orphans);
            sort_by_name(&mut objects);
        }
        objects
    }

    /// Returns the objects whose selector has only equalities that `labels` satisfy. It takes one lookup
    /// for each different set of keys among the namespace's selectors.
    pub(super) fn selector_candidates(
        &self,
        namespace: &str,
        labels: Option<&BTreeMap<String, String>>,
    ) -> Vec<Erased> {
        let Some(index) = self.index(IndexId::Selectors) else { return Vec::new() };
        let prefix = [namespace, "/"].concat();
        let mut objects = Vec::new();
        let mut from = prefix.clone();

        while let Some((next, _)) =
            index.range::<str, _>((Included(from.as_str()), Unbounded)).next()
            && let Some((keys, _)) = next.strip_prefix(&prefix).and_then(|it| it.split_once('='))
        {
            let value_of = |key: &str| labels?.get(key).map(String::as_str);
            let values: Option<Vec<&str>> = keys.split_terminator(',').map(value_of).collect();
            if let Some(values) = values {
                let value = index_value(namespace, keys, &values.join(","));
                objects.append(&mut self.lookup(IndexId::Selectors, &value));
            }

            // '>' follows '=', so this skips the other selectors with the same keys.
            from = [&prefix, keys, ">"].concat();
        }

        sort_by_name(&mut objects);
        objects
    }
}

fn sort_by_name(objects: &mut [Erased]) {
    objects.sort_stable_by(|a, b| a.object_meta().name.cmp(b.object_meta().name));
}
