//! What the migration check says about the objects of another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use parking_lot::Mutex;
use serde::Serialize;

use crate::object::{Value, meta};
use crate::reconcile::reflector::Sink;
use crate::reconcile::{Informer, Object};

/// In ascending order of severity. An object has the most severe verdict of its findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Verdict {
    Works,
    NotNeeded,
    NotChecked,
    NeedsStep,
    CannotMove,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Finding {
    pub verdict: Verdict,
    pub reason: String,
    /// The report groups findings by this text.
    pub next_step: String,
}

impl Verdict {
    pub(crate) fn because(
        self,
        reason: impl Into<String>,
        next_step: impl Into<String>,
    ) -> Finding {
        Finding { verdict: self, reason: reason.into(), next_step: next_step.into() }
    }
}

/// The finding of an object that cannot be decoded. The decoder's error could quote a secret.
pub(crate) fn unreadable() -> Finding {
    let step = "Correct the values of the wrong type, and check again.";
    Verdict::NeedsStep.because("it cannot be decoded, so not all rules were applied", step)
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct ObjectId {
    pub group: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl ObjectId {
    pub(crate) fn new(group: &str, kind: &str, namespace: &str, name: &str) -> Self {
        Self {
            group: group.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn of(object: &Value) -> Self {
        let version = meta::text(object, &["apiVersion"]);
        let group = version.split_once('/').map_or("", |(group, _)| group);
        Self::new(group, meta::text(object, &["kind"]), meta::namespace(object), meta::name(object))
    }

    pub(crate) fn of_typed<T: Object>(object: &T) -> Self {
        Self::new(T::GROUP, T::KIND, object.namespace(), object.name())
    }

    pub(crate) fn group_kind(&self) -> (&str, &str) {
        (&self.group, &self.kind)
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => write!(out, "{} {}", self.kind, self.name),
            namespace => write!(out, "{} {namespace}/{}", self.kind, self.name),
        }
    }
}

/// A set of objects that refer to each other.
#[derive(Default)]
pub(crate) struct Inventory {
    objects: BTreeMap<ObjectId, Value>,
    /// Those that a component has asked for, and could not decode.
    unreadable: Mutex<BTreeSet<ObjectId>>,
}

impl Inventory {
    pub(crate) fn insert(&mut self, id: ObjectId, object: Value) {
        self.objects.insert(id, object);
    }

    pub(crate) fn get(&self, id: &ObjectId) -> Option<&Value> {
        self.objects.get(id)
    }

    pub(crate) fn find(
        &self,
        group: &str,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Option<&Value> {
        self.get(&ObjectId::new(group, kind, namespace, name))
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = &ObjectId> {
        self.objects.keys()
    }

    /// Returns the objects of a kind in the form in which components read them.
    pub(crate) fn cache<T: Object>(&self) -> Informer<T> {
        let cache = Informer::<T>::detached();
        self.fill(&cache, T::GROUP, T::KIND);

        let ids = self.of_kind(T::GROUP, T::KIND).map(|(id, _)| id);
        let dropped = ids.filter(|id| cache.get(&id.namespace, &id.name).is_none());
        self.unreadable.lock().extend(dropped.cloned());
        cache
    }

    pub(crate) fn was_unreadable(&self, id: &ObjectId) -> bool {
        self.unreadable.lock().contains(id)
    }

    pub(crate) fn fill(&self, cache: &dyn Sink, group: &str, kind: &str) {
        for (_, object) in self.of_kind(group, kind) {
            cache.upsert(object.to_string().into());
        }
    }

    pub(crate) fn of_kind<'a>(
        &'a self,
        group: &'a str,
        kind: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectId, &'a Value)> {
        let from_first = self.objects.range(ObjectId::new(group, kind, "", "")..);
        from_first.take_while(move |(id, _)| id.group_kind() == (group, kind))
    }
}

/// The findings of a component, by object.
#[derive(Default)]
pub(crate) struct Findings(BTreeMap<ObjectId, Vec<Finding>>);

impl Findings {
    pub(crate) fn add(&mut self, id: &ObjectId, findings: impl IntoIterator<Item = Finding>) {
        self.0.entry(id.clone()).or_default().extend(findings);
    }

    pub(crate) fn has_any(&self, id: &ObjectId) -> bool {
        self.0.get(id).is_some_and(|findings| !findings.is_empty())
    }

    pub(crate) fn take(&mut self, id: &ObjectId) -> Vec<Finding> {
        self.0.remove(id).unwrap_or_default()
    }
}
