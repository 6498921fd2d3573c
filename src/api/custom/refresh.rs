//! Brings the registry up to date with the stored CustomResourceDefinitions.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::definition::{DeclaredSpec, Definition, Definitions, definition_key_range};
use crate::api::built_in::{METRICS_GROUP, Virtual};
use crate::api::object_store::ObjectStore;
use crate::api::registry::Registry;

/// Updates `registry` from the CRDs in this master's local copy of the store.
pub(in crate::api) fn refresh_registry(
    registry: &ArcSwap<Registry>,
    data: &ObjectStore,
    virtuals: &[Virtual],
) -> Arc<Registry> {
    let lock = registry.load().swap_lock.clone();
    let _swapping = lock.lock();

    let old = registry.load_full();
    let view = data.cached();
    let keys = definition_key_range();
    let stored = view.range(&keys, None).map(|entry| entry.mod_revision);
    if stored.eq(old.definitions.values().map(|known| known.revision)) {
        return old;
    }

    let mut definitions = Definitions::new();
    for entry in view.range(&keys, None) {
        let definition = match old.definitions.get(&entry.key) {
            Some(known) if known.revision == entry.mod_revision => known.clone(),
            known => Arc::new(Definition::from_entry(&entry, known.map(Arc::as_ref), |spec| {
                conflicts_with_built_in(&old, virtuals, spec)
            })),
        };
        // Copy the key, so that it does not keep alive a buffer that it may share with the CRD's JSON.
        definitions.insert(Bytes::copy_from_slice(&entry.key), definition);
    }

    let new = Arc::new(old.with_crds(definitions));
    registry.store(new.clone());
    cancel_replaced(&old, &new);
    new
}

/// Signals the users of each CRD that has changed or is gone.
fn cancel_replaced(old: &Registry, new: &Registry) {
    for (key, before) in &old.definitions {
        let Some(spec) = &before.spec else { continue };
        let after = new.definitions.get(key).and_then(|after| after.spec.as_ref());
        if !after.is_some_and(|after| Arc::ptr_eq(after, spec)) {
            spec.replaced.cancel();
        }
    }
}

fn conflicts_with_built_in(registry: &Registry, virtuals: &[Virtual], spec: &DeclaredSpec) -> bool {
    let DeclaredSpec { group, names, .. } = spec;
    let mut neighbours = registry.built_in_kinds().filter(|kind| kind.gvk.group == *group);
    neighbours.any(|kind| kind.resource == names.plural || kind.gvk.kind == names.kind)
        || is_virtual_resource(virtuals, group, &names.plural)
}

pub(super) fn is_virtual_resource(virtuals: &[Virtual], group: &str, resource: &str) -> bool {
    group == METRICS_GROUP
        || virtuals.iter().any(|one| one.gvk.0 == group && one.resource == resource)
}
