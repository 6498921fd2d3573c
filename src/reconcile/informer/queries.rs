//! The queries of an informer that use indexes.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::cache::{AnyObject, IndexFunction, IndexId, label_values, owner_uids, selector_values};
use super::{IndexBy, Informer, typed_list};
use crate::object::selector::Selector;
use crate::reconcile::Object;
use crate::reconcile::reflector::work_on_objects;

fn erase<T: Object>(
    values_of: impl Fn(&T) -> Vec<String> + Send + Sync + 'static,
) -> IndexFunction {
    Box::new(move |object: &dyn AnyObject| {
        (object as &dyn Any).downcast_ref().map_or_else(Vec::new, &values_of)
    })
}

impl<T: Object> Informer<T> {
    fn ensure_index(&self, id: IndexId, function: &dyn Fn() -> IndexFunction) {
        let contents = &self.inner.contents;
        if !contents.read().has_index(id) {
            work_on_objects(self.len(), &mut || contents.write().add_index(id, function()));
        }
    }

    /// Adds an index, unless it already exists.
    pub(crate) fn add_index(&self, by: &'static IndexBy<T>) {
        self.ensure_index(by.id(), &|| erase(by.0));
    }

    /// Returns the objects indexed under `value`, or nothing if the index was never added.
    pub(crate) fn by_index(&self, index: &'static IndexBy<T>, value: &str) -> Vec<Arc<T>> {
        typed_list(self.inner.contents.read().lookup(index.id(), value))
    }

    /// Returns how many objects are indexed under `value`, without visiting them.
    pub(crate) fn count_by_index(&self, index: &'static IndexBy<T>, value: &str) -> usize {
        self.inner.contents.read().count(index.id(), value)
    }

    /// Returns the values under which an index has objects, in order.
    pub(crate) fn index_values(&self, index: &'static IndexBy<T>) -> Vec<String> {
        self.inner.contents.read().index_values(index.id())
    }

    /// Returns the objects of an index, once for each of their values. Unlike a scan of all objects, this is
    /// free while none uses the indexed feature.
    pub(crate) fn indexed(&self, index: &'static IndexBy<T>) -> Vec<Arc<T>> {
        self.add_index(index);
        self.index_values(index).iter().flat_map(|value| self.by_index(index, value)).collect()
    }

    /// Adds the index of owners, like [`Self::index_labels`].
    pub(crate) fn index_owners(&self) {
        self.ensure_index(IndexId::Owners, &|| Box::new(owner_uids));
    }

    /// Returns the objects with an owner reference to `uid`.
    pub(crate) fn owned_by(&self, uid: &str) -> Vec<Arc<T>> {
        self.index_owners();
        typed_list(self.inner.contents.read().lookup(IndexId::Owners, uid))
    }

    /// The number of objects with an owner reference to `uid`.
    pub(crate) fn count_owned_by(&self, uid: &str) -> usize {
        self.index_owners();
        self.inner.contents.read().count(IndexId::Owners, uid)
    }

    /// Adds the index of labels. Queries add it when they first need it, but must then wait for it.
    pub(crate) fn index_labels(&self) {
        self.ensure_index(IndexId::Labels, &|| Box::new(label_values));
    }

    /// Lists the objects of a namespace, or of all for "", that match a label selector.
    pub(crate) fn select(&self, namespace: &str, selector: &Selector) -> Vec<Arc<T>> {
        self.index_labels();
        typed_list(self.inner.contents.read().select(namespace, selector))
    }

    /// Lists the objects that the owner `uid` controls, and the orphans that match its selector.
    pub(crate) fn claimable(&self, namespace: &str, uid: &str, selector: &Selector) -> Vec<Arc<T>> {
        self.index_labels();
        self.index_owners();
        typed_list(self.inner.contents.read().claimable(namespace, uid, selector))
    }

    /// Lists the objects of a namespace whose selector matches `labels`, such as the Services of a pod.
    /// All callers must give the same `selector_of` for an informer, because it defines an index.
    pub(crate) fn selecting(
        &self,
        selector_of: fn(&T) -> Selector,
        namespace: &str,
        labels: Option<&BTreeMap<String, String>>,
    ) -> Vec<Arc<T>> {
        self.ensure_index(IndexId::Selectors, &|| {
            erase(move |object: &T| selector_values(object.namespace(), &selector_of(object)))
        });

        let candidates = self.inner.contents.read().selector_candidates(namespace, labels);
        let mut objects: Vec<Arc<T>> = typed_list(candidates);
        objects.retain(|object| selector_of(object).matches_labels(labels));
        objects
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::{Value, json};

    use super::*;
    use crate::reconcile::counters::{Counter, take};
    use crate::reconcile::reflector::Sink;

    const SELECTORS: [&str; 8] =
        ["", "a=0", "a=1,b=2", "a=1,b=0", "b in (0,2)", "a!=1", "b,a=0", "a.b/c=1"];

    fn put(maps: &Informer<ConfigMap>, metadata: Value) {
        maps.upsert(json!({"metadata": metadata}).to_string().into());
    }

    fn names(maps: &[Arc<ConfigMap>]) -> Vec<&str> {
        maps.iter().map(|map| map.name()).collect()
    }

    fn labels(number: usize) -> Value {
        match number % 4 {
            3 => json!({"a": (number % 2).to_string()}),
            _ => json!({"a": (number % 2).to_string(), "b": (number % 3).to_string()}),
        }
    }

    #[test]
    fn select_agrees_with_a_scan_after_labels_change() {
        let maps = Informer::<ConfigMap>::detached();
        for shift in 0..2 {
            for number in 0..48 {
                let (namespace, labels) = (["x", "y"][number / 24], labels(number + shift));
                put(
                    &maps,
                    json!({"namespace": namespace, "name": number.to_string(), "labels": labels}),
                );
            }
            for (text, namespace) in SELECTORS.iter().flat_map(|text| [(text, "x"), (text, "")]) {
                let (selector, mut scanned) =
                    (Selector::parse(text).unwrap(), maps.list(namespace));
                scanned.retain(|map| selector.matches_labels(map.metadata.labels.as_ref()));
                assert_eq!(maps.select(namespace, &selector), scanned, "{text}");
            }
        }
        take(Counter::ObjectsVisited);
        assert_eq!(maps.select("x", &Selector::parse("a=1,b=2").unwrap()).len(), 2);
        assert_eq!(take(Counter::ObjectsVisited), 6, "the objects with b=2");
    }

    #[test]
    fn selecting_agrees_with_a_scan() {
        let selector_of = |map: &ConfigMap| Selector::parse(map.annotation("s").unwrap()).unwrap();
        let maps = Informer::<ConfigMap>::detached();
        for namespace in ["x", "x-2", "w"] {
            for (number, text) in SELECTORS.iter().enumerate() {
                let (name, annotations) = (number.to_string(), json!({"s": text}));
                put(
                    &maps,
                    json!({"namespace": namespace, "name": name, "annotations": annotations}),
                );
            }
        }
        for labels in (0..12).map(labels).chain([Value::Null]) {
            let labels: Option<BTreeMap<String, String>> = serde_json::from_value(labels).unwrap();
            let mut scanned = maps.list("x");
            scanned.retain(|map| selector_of(map).matches_labels(labels.as_ref()));
            assert_eq!(maps.selecting(selector_of, "x", labels.as_ref()), scanned, "{labels:?}");
        }
    }

    #[test]
    fn an_owner_can_claim_what_it_controls_and_matching_orphans() {
        let maps = Informer::<ConfigMap>::detached();
        for (namespace, name, label, owner, is_controller) in [
            ("x", "relabelled", "other", "me", true),
            ("x", "owned", "web", "me", true),
            ("x", "orphan", "web", "me", false),
            ("x", "unrelated", "other", "me", false),
            ("x", "taken", "web", "you", true),
            ("y", "elsewhere", "web", "me", true),
        ] {
            let owners = json!([{"uid": owner, "controller": is_controller}]);
            put(
                &maps,
                json!({"namespace": namespace, "name": name, "labels": {"app": label},
                    "ownerReferences": owners}),
            );
        }
        let found = maps.claimable("x", "me", &Selector::parse("app=web").unwrap());
        assert_eq!(names(&found), ["orphan", "owned", "relabelled"]);
    }
}
