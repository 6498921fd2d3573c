//! Converts objects between the storage version and the requested version.
//!
//! In the common case, the storage version is requested and the bytes are passed through. Custom
//! resources may need a conversion webhook, whose failure fails the request.

use bytes::Bytes;

use crate::api::object_store;
use crate::api::state::Call;
use crate::api::storage::Companion;
use crate::api::versions::{built_in_bytes, built_in_value};
use crate::object::status::Result;
use crate::object::{Value, meta, numbers};
use crate::store::Entry;

/// Returns a stored object's JSON in the requested API version.
pub(super) async fn entry_to_json_bytes(call: &Call, entry: &Entry) -> Result<Bytes> {
    let Some(version) = call.kind.crd_version() else {
        return built_in_bytes(&call.kind, &entry.value);
    };
    let stored = vec![(entry.value.clone(), entry.mod_revision)];
    Ok(version.convert_stored_objects(&call.api.backends, stored).await?.pop().unwrap_or_default())
}

/// Returns a stored object, decoded, in the requested API version.
pub(super) async fn entry_to_object(call: &Call, entry: &Entry) -> Result<Value> {
    match call.kind.crd_version() {
        Some(_) => {
            // An earlier release stored `2.0` in fields without a schema. The next write must not take
            // its `2` for a change.
            let mut object = object_store::decode(&entry_to_json_bytes(call, entry).await?)?;
            numbers::canonicalize(&mut object);
            Ok(object)
        }
        None => built_in_value(&call.kind, &entry.value),
    }
}

/// Converts an object to the storage version. For a custom resource, adds a transaction precondition that
/// its CRD is unchanged.
pub(super) async fn to_storage_version(
    call: &Call,
    mut value: Value,
    companions: &mut Vec<Companion>,
) -> Result<Value> {
    let kind = &call.kind;
    if let Some(version) = kind.crd_version() {
        let creates = call.attributes.verb == "create";
        companions.push(version.prepare_storage(call, &mut value, creates).await?);
        return Ok(value);
    }
    if kind.is_stored() { Ok(value) } else { kind.strategy.convert(value, &kind.storage_version) }
}

/// Builds the response to a committed write, with the object in the requested API version.
pub(super) async fn to_write_response(
    call: &Call,
    mut stored: Value,
    entry: &Entry,
) -> Result<(Value, Bytes)> {
    let bytes = entry_to_json_bytes(call, entry).await?;
    if bytes != entry.value {
        return Ok((object_store::decode(&bytes)?, bytes));
    }
    meta::set(&mut stored, &["metadata", "resourceVersion"], entry.mod_revision.to_string());
    Ok((stored, bytes))
}

/// Returns the object for a dry-run response, as a real write would return it.
pub(super) async fn dry_run_result(call: &Call, value: Value) -> Result<Value> {
    let Some(version) = call.kind.crd_version() else { return Ok(value) };
    let stored = to_storage_version(call, value, &mut Vec::new()).await?;
    version.convert_from(&call.api.backends, stored).await
}
