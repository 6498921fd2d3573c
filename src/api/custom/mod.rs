//! Custom resources: the kinds that CustomResourceDefinitions (CRDs, or "definitions") add to the
//! registry.
//!
//! Each request compares the registry with the CRDs in this master's applied state, so a kind is served
//! as soon as its `Established` condition is visible. A schema is decoded from the stored CRD only when
//! an object needs it.

mod columns;
pub(crate) mod conversion;
mod decode;
pub(crate) mod definition;
pub(crate) mod openapi;
mod version;
mod webhook;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use definition::Definition;
pub(crate) use version::Version;

use super::kind::Kind;
use super::registry::Registry;
use super::state::Api;
use super::storage;
use crate::object::Gvr;
use crate::store::KeyRange;

pub(crate) const GROUP: &str = "apiextensions.k8s.io";
pub(crate) const RESOURCE: &str = "customresourcedefinitions";

/// The stored CRDs by store key.
pub(crate) type Definitions = BTreeMap<Bytes, Arc<Definition>>;

pub(crate) fn definition_key_range() -> KeyRange {
    KeyRange::prefix(storage::prefix(RESOURCE, GROUP))
}

/// Whether `kind` is CustomResourceDefinition itself.
pub(crate) fn is_definition(kind: &Kind) -> bool {
    kind.resource == RESOURCE && kind.gvk.group == GROUP
}

/// Updates the registry from the CRDs in this master's local copy of the store.
pub(crate) fn refresh_registry(api: &Api) -> Arc<Registry> {
    let lock = api.registry.load().swap_lock.clone();
    let _swapping = lock.lock();
    let (old, view, keys) = (api.registry.load_full(), api.data.cached(), definition_key_range());
    let stored = view.range(&keys, None).map(|entry| entry.mod_revision);
    if stored.eq(old.definitions.values().map(|known| known.revision)) {
        return old;
    }
    let mut definitions = Definitions::new();
    for entry in view.range(&keys, None) {
        let definition = match old.definitions.get(&entry.key) {
            Some(known) if known.revision == entry.mod_revision => known.clone(),
            known => Arc::new(Definition::from_entry(api, &entry, known.map(Arc::as_ref))),
        };
        // Copy the key, so that it does not keep alive a buffer that it may share with the CRD's JSON.
        definitions.insert(Bytes::copy_from_slice(&entry.key), definition);
    }
    let new = Arc::new(old.with_crds(definitions));
    api.registry.store(new.clone());
    for (key, before) in &old.definitions {
        let Some(spec) = &before.spec else { continue };
        let after = new.definitions.get(key).and_then(|after| after.spec.as_ref());
        if !after.is_some_and(|after| Arc::ptr_eq(after, spec)) {
            spec.replaced.cancel();
        }
    }
    new
}

/// Like [`refresh_registry`], but first catches up with the leader, to include CRDs just written through
/// another master.
pub(crate) async fn sync_registry_with_leader(api: &Api) -> Arc<Registry> {
    api.data.catch_up_past(0).await;
    refresh_registry(api)
}

/// Returns the CRD at `key` in this master's applied state.
pub(crate) fn applied_definition(api: &Api, key: &[u8]) -> Option<Arc<Definition>> {
    let revision = api.data.cached().get(key)?.mod_revision;
    let known = api.registry.load().definitions.get(key).cloned();
    known
        .filter(|known| known.revision == revision)
        .or_else(|| refresh_registry(api).definitions.get(key).cloned())
}

/// Looks up the kind of a built-in or custom resource whose objects are persisted.
pub(crate) async fn find_stored_kind(api: &Api, gvr: &Gvr) -> Option<Arc<Kind>> {
    let known = api.registry.load().resource(gvr).cloned();
    let Some(known) = known else {
        if !gvr.group.contains('.') || is_virtual_resource(api, &gvr.group, &gvr.resource) {
            return None;
        }
        let applied = refresh_registry(api).resource(gvr).cloned();
        return match applied {
            Some(kind) => Some(kind),
            None => sync_registry_with_leader(api).await.resource(gvr).cloned(),
        };
    };
    let Some(version) = known.crd_version() else { return Some(known) };
    let definition = applied_definition(api, &version.spec.key)?;
    definition.served_kinds().find(|kind| kind.gvk.version == gvr.version).cloned()
}

fn is_virtual_resource(api: &Api, group: &str, resource: &str) -> bool {
    group == super::built_in::METRICS_GROUP
        || api.virtuals.iter().any(|one| one.gvk.0 == group && one.resource == resource)
}

/// Returns all persisted kinds, for controllers. A custom resource appears once, in its storage version
/// if that is served, because reading that version needs no conversion webhook.
pub(crate) fn kinds_for_controllers(api: &Api) -> Vec<Arc<Kind>> {
    let registry = refresh_registry(api);
    let custom = registry.definitions.values().filter_map(|definition| {
        definition
            .served_kinds()
            .find(|kind| kind.is_stored())
            .or_else(|| definition.served_kinds().next())
    });
    registry.built_in_kinds().chain(custom).cloned().collect()
}
