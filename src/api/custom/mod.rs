//! Custom resources: the kinds that CustomResourceDefinitions (CRDs, or "definitions") add to the
//! registry.
//!
//! Each request compares the registry with the CRDs in this master's applied state, so a kind is served
//! as soon as its `Established` condition is visible. A schema is decoded from the stored CRD only when
//! an object needs it.

pub(crate) mod ca_bundle;
mod columns;
pub(crate) mod conversion;
mod decode;
pub(crate) mod definition;
pub(crate) mod openapi;
pub(super) mod refresh;
mod stack;
mod version;
mod webhook;
mod writes;

use std::sync::Arc;

pub(crate) use definition::{Definition, Definitions, GROUP, RESOURCE, definition_key_range};
pub(crate) use version::Version;

use super::kind::Kind;
use super::registry::Registry;
use super::state::Api;
use crate::object::Gvr;

/// Whether `kind` is CustomResourceDefinition itself.
pub(crate) fn is_definition(kind: &Kind) -> bool {
    kind.resource == RESOURCE && kind.gvk.group == GROUP
}

/// Updates the registry from the CRDs in this master's local copy of the store.
pub(crate) fn refresh_registry(api: &Api) -> Arc<Registry> {
    refresh::refresh_registry(&api.registry, &api.data, &api.virtuals)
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
        if !gvr.group.contains('.')
            || refresh::is_virtual_resource(&api.virtuals, &gvr.group, &gvr.resource)
        {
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
