//! The objects of one informer and their indexes. The type of the objects is erased, so that this code is
//! compiled once for all kinds.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::object::selector::{Operator, Requirement, Selector};
use crate::reconcile::counters::{Counter, count};
use crate::reconcile::{Object, ObjectKey};

pub(super) trait AnyObject: Any + Send + Sync {
    fn object_meta(&self) -> &ObjectMeta;
}

impl<T: Object> AnyObject for T {
    fn object_meta(&self) -> &ObjectMeta {
        self.metadata()
    }
}

pub(super) type Erased = Arc<dyn AnyObject>;
/// Returns the values under which an object is indexed.
pub(super) type IndexFunction = Box<dyn Fn(&dyn AnyObject) -> Vec<String> + Send + Sync>;
type Members = BTreeMap<Arc<ObjectKey>, Erased>;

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
    fn update(&mut self, key: &Arc<ObjectKey>, old: Option<&Erased>, new: Option<&Erased>) {
        let values = |object: Option<&Erased>| object.map(|it| (self.values_of)(&**it));
        let (before, after) = (values(old).unwrap_or_default(), values(new).unwrap_or_default());
        if before != after {
            for value in before {
                if let Some(members) = self.members.get_mut(&value) {
                    members.remove(key);
                    if members.is_empty() {
                        self.members.remove(&value);
                    }
                }
            }
        }
        let Some(new) = new else { return };
        for value in after {
            self.members.entry(value).or_default().insert(key.clone(), new.clone());
        }
    }
}

fn owner_uids(object: &dyn AnyObject) -> Vec<String> {
    let owners = object.object_meta().owner_references.iter().flatten();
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
    let metadata = object.object_meta();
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

pub(super) struct Cache {
    /// Each object, with the revision at which it was current.
    pub(super) objects: BTreeMap<Arc<ObjectKey>, (Erased, u64)>,
    indexes: Vec<Index>,
}

impl Cache {
    pub(super) fn new() -> Self {
        let mut cache = Self { objects: BTreeMap::new(), indexes: Vec::new() };
        cache.add_index(IndexId::Owners, Box::new(owner_uids));
        cache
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
        for (key, (object, _)) in &self.objects {
            index.update(key, None, Some(object));
        }
        self.indexes.push(index);
    }

    /// Sets or removes an object. Returns the previous one.
    pub(super) fn set(&mut self, key: ObjectKey, entry: Option<(Erased, u64)>) -> Option<Erased> {
        let known = self.objects.get_key_value(&key).map(|(key, _)| key.clone());
        let key = known.unwrap_or_else(|| Arc::new(key));
        let new = entry.as_ref().map(|(object, _)| object.clone());
        let old = match entry {
            Some(entry) => self.objects.insert(key.clone(), entry),
            None => self.objects.remove(&key),
        };
        let old = old.map(|(object, _)| object);
        for index in &mut self.indexes {
            index.update(&key, old.as_ref(), new.as_ref());
        }
        old
    }

    pub(super) fn keys(&self) -> Vec<ObjectKey> {
        self.objects.keys().map(|key| ObjectKey::clone(key)).collect()
    }

    /// Lists the objects of a namespace, or of all for "".
    pub(super) fn list(&self, namespace: &str) -> Vec<Erased> {
        let rest = self.objects.range::<ObjectKey, _>(ObjectKey::new(namespace, "")..);
        let listed = rest.take_while(|(key, _)| namespace.is_empty() || key.namespace == namespace);
        visit(listed.map(|(_, (object, _))| object))
    }

    pub(super) fn lookup(&self, id: IndexId, value: &str) -> Vec<Erased> {
        visit(self.members(id, value).into_iter().flat_map(Members::values))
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
            Some(sets) => visit(sets.iter().flat_map(|set| set.values())),
            None => self.list(namespace),
        };
        objects.retain(|object| selector.matches_labels(object.object_meta().labels.as_ref()));
        if rarest.is_some_and(|sets| sets.len() > 1) {
            sort_by_name(&mut objects);
        }
        objects
    }

    /// Returns the objects that `uid` controls and the orphans that match its selector, sorted by name.
    pub(super) fn claimable(&self, namespace: &str, uid: &str, selector: &Selector) -> Vec<Erased> {
        let mut objects = self.lookup(IndexId::Owners, uid);
        objects.retain(|object| {
            let metadata = object.object_meta();
            controller_uid(metadata) == Some(uid)
                && metadata.namespace.as_deref().unwrap_or("") == namespace
        });
        let mut orphans = self.select(namespace, selector);
        orphans.retain(|object| controller_uid(object.object_meta()).is_none());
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
        let (mut objects, mut from) = (Vec::new(), prefix.clone());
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
    objects.sort_by(|a, b| a.object_meta().name.cmp(&b.object_meta().name));
}
