//! Caches of the hub's objects, as the JSON that the store holds anyway. A kind is cached from its first use.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::key::{Id, Key, Resource, group_kind};
use super::{Control, Propagation, State};
use crate::client::Target;
use crate::object::federation::{self, ResourceSelector};
use crate::object::selector::Selector;
use crate::object::{GroupKind, Gvk, raw_json};
use crate::reconcile::reflector::{self, Scope, Sink};

pub(super) struct Source {
    pub resource: Arc<Resource>,
    pub is_synced: bool,
    pub objects: BTreeMap<Key, SourceObject>,
    revision: u64,
    _stop_on_drop: DropGuard,
}

#[derive(Clone)]
pub(super) struct SourceObject {
    pub bytes: Bytes,
    /// The part of `bytes` that holds the labels.
    labels: Bytes,
}

impl SourceObject {
    fn new(bytes: Bytes) -> Self {
        let labels =
            raw_json::member(&bytes, "metadata").and_then(|it| raw_json::member(it, "labels"));
        Self { labels: labels.map_or_else(Bytes::new, |it| bytes.slice_ref(it)), bytes }
    }

    fn has_labels(&self, selector: &Selector) -> bool {
        // Valid labels have no characters that JSON escapes.
        selector.matches_by(|key| {
            let quoted = std::str::from_utf8(raw_json::member(&self.labels, key)?).ok()?;
            Some(quoted.trim_matches('"'))
        })
    }

    pub(super) fn matches(&self, key: &Id, entry: &ResourceSelector) -> bool {
        (entry.name.is_empty() || entry.name == key.name)
            && entry.kind == key.kind.kind
            && entry.group() == key.kind.group
            && self.has_labels(&federation::selector(&entry.label_selector))
    }

    /// Whether the object may have one of our annotations or our scheduling gate, without decoding it.
    pub(super) fn may_be_marked(&self) -> bool {
        memchr::memmem::find(&self.bytes, b"federation.clusterd.io/").is_some()
    }
}

impl Source {
    /// Returns the objects that a policy in this namespace can select.
    pub(super) fn visible_from<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a Key, &'a SourceObject)> {
        let namespace = if self.resource.is_namespaced { namespace } else { "" };
        let from = self.objects.range(Id::key(&self.resource.kind, namespace, "")..);
        from.take_while(move |(key, _)| key.namespace == namespace)
    }
}

impl State {
    /// Returns the cached objects that match the `resources` of a policy in this namespace.
    pub(super) fn matching(&self, namespace: &str, entries: &[ResourceSelector]) -> Vec<Key> {
        let mut keys = Vec::new();
        for entry in entries {
            let kind = group_kind(entry.group(), &entry.kind);
            let Some(source) = self.sources.get(&kind) else { continue };
            let selector = federation::selector(&entry.label_selector);
            for (key, object) in source.visible_from(namespace) {
                if (entry.name.is_empty() || entry.name == key.name) && object.has_labels(&selector)
                {
                    keys.push(key.clone());
                }
            }
        }
        keys
    }
}

impl Propagation {
    /// Looks up a kind on the hub. The result has another version if this one is not served.
    pub(super) fn resource_of(&self, gvk: &Gvk) -> Option<Resource> {
        let (gvr, is_namespaced) = (self.context.resource_of)(gvk)?;
        Some(Resource { kind: group_kind(&gvk.group, &gvk.kind), gvr, is_namespaced })
    }

    /// Starts caching a kind, unless that is done. Returns `None` if the hub has never served it.
    pub(super) fn watch_kind(self: &Arc<Self>, gvk: &Gvk) -> Option<Arc<Resource>> {
        let kind = group_kind(&gvk.group, &gvk.kind);
        let cached = self.state.lock().sources.get(&kind).map(|it| it.resource.clone());
        let Some(resource) = self.resource_of(gvk).map(Arc::new) else { return cached };
        if let Some(cached) = cached
            && (cached == resource || !self.may_replace(&cached, &resource))
        {
            return Some(cached);
        }

        let mut state = self.state.lock();
        // Another worker may have started the same cache while the lock was released.
        if state.sources.get(&kind).is_some_and(|it| it.resource == resource) {
            return Some(resource);
        }

        let tasks = self.tasks.child();
        let source = Source {
            resource: resource.clone(),
            is_synced: false,
            objects: BTreeMap::new(),
            revision: 0,
            _stop_on_drop: tasks.stop_token().drop_guard(),
        };
        if state.sources.insert(kind.clone(), source).is_some() {
            state.members.keys().for_each(|name| self.control.add(Control::Cluster(name.clone())));
        }

        let sink = SourceSink { propagation: self.clone(), kind, stop: tasks.stop_token() };
        let scope = Scope::all(Target::all(&resource.gvr, ""));
        reflector::start(&tasks, self.context.client.clone(), scope, Arc::new(sink));
        Some(resource)
    }

    /// A kind has one version at a time. It changes when the hub no longer serves the old one, or when
    /// policies name the new one and none the old one.
    fn may_replace(&self, cached: &Resource, wanted: &Resource) -> bool {
        let policies = self.context.policies.list("");
        let is_named = |gvk: Gvk| {
            let api_version = gvk.api_version();
            let mut entries = policies.iter().flat_map(|it| &it.spec.resources);
            entries.any(|it| it.kind == gvk.kind && it.api_version == api_version)
        };

        self.resource_of(&cached.gvk()).as_ref() != Some(cached)
            || (is_named(wanted.gvk()) && !is_named(cached.gvk()))
    }
}

struct SourceSink {
    propagation: Arc<Propagation>,
    kind: GroupKind,
    /// Cancelled when another cache has replaced this one.
    stop: CancellationToken,
}

impl SourceSink {
    fn source<'a>(&self, state: &'a mut State) -> Option<&'a mut Source> {
        state.sources.get_mut(&self.kind).filter(|_| !self.stop.is_cancelled())
    }

    fn change(&self, bytes: Bytes, exists: bool) {
        let key = Id::of(&self.kind, &bytes);
        let revision = revision_of(&bytes);

        let mut state = self.propagation.state.lock();
        let Some(source) = self.source(&mut state) else { return };
        source.revision = source.revision.max(revision);
        if exists {
            source.objects.insert(key.clone(), SourceObject::new(bytes));
        } else {
            source.objects.remove(&key);
        }
        self.propagation.objects.add(key);
    }
}

pub(super) fn revision_of(object: &[u8]) -> u64 {
    let metadata = raw_json::member(object, "metadata").unwrap_or_default();
    let quoted = raw_json::member(metadata, "resourceVersion").unwrap_or_default();
    std::str::from_utf8(quoted).ok().and_then(|it| it.trim_matches('"').parse().ok()).unwrap_or(0)
}

impl Sink for SourceSink {
    fn replace(&self, items: Vec<Bytes>, revision: u64) {
        let entry = |bytes: Bytes| (Id::of(&self.kind, &bytes), SourceObject::new(bytes));
        let objects: BTreeMap<Key, SourceObject> = items.into_iter().map(entry).collect();
        let mut keys: Vec<Key> = objects.keys().cloned().collect();

        let mut state = self.propagation.state.lock();
        let Some(source) = self.source(&mut state) else { return };
        keys.extend(std::mem::replace(&mut source.objects, objects).into_keys());
        source.is_synced = true;
        source.revision = revision;

        // A copy whose object is in neither list has to be deleted.
        for member in state.members.values() {
            keys.extend(member.keys().filter(|key| key.kind == self.kind).cloned());
        }

        drop(state);
        self.propagation.enqueue(keys);
    }

    fn upsert(&self, object: Bytes) {
        self.change(object, true);
    }

    fn remove(&self, object: Bytes) {
        self.change(object, false);
    }

    fn progress(&self, revision: u64) {
        if let Some(source) = self.source(&mut self.propagation.state.lock()) {
            source.revision = source.revision.max(revision);
        }
    }

    fn revision(&self) -> u64 {
        self.source(&mut self.propagation.state.lock()).map_or(0, |source| source.revision)
    }

    fn is_optional(&self) -> bool {
        true
    }
}
