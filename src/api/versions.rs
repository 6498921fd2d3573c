//! Converts, prunes and defaults an object of any kind, whether it is built in or custom.

use bytes::Bytes;

use super::backend::Backends;
use super::body::to_bytes;
use super::kind::Kind;
use super::object_store;
use crate::object::Value;
use crate::object::schema;
use crate::object::schema::decode::{self, Validation};
use crate::object::status::Result;

/// Converts the stored JSON of a built-in object to the requested API version.
pub(super) fn built_in_bytes(kind: &Kind, stored: &Bytes) -> Result<Bytes> {
    if kind.is_stored() {
        return Ok(stored.clone());
    }
    Ok(to_bytes(&built_in_value(kind, stored)?).into())
}

/// Like [`built_in_bytes`], but returns the decoded object.
pub(super) fn built_in_value(kind: &Kind, stored: &[u8]) -> Result<Value> {
    let value = object_store::decode(stored)?;
    if kind.is_stored() { Ok(value) } else { kind.strategy.convert(value, &kind.gvk) }
}

/// Converts an object between two served versions of a resource.
pub(super) async fn to_version(
    backends: &Backends,
    object: Value,
    from: &Kind,
    to: &Kind,
) -> Result<Value> {
    if from.gvk == to.gvk {
        return Ok(object);
    }
    if let Some(version) = to.crd_version() {
        return version.convert_from(backends, object).await;
    }
    let stored = match from.is_stored() {
        true => object,
        false => from.strategy.convert(object, &from.storage_version)?,
    };
    if to.is_stored() { Ok(stored) } else { to.strategy.convert(stored, &to.gvk) }
}

/// Checks an object built in this process against its schema and prunes unknown fields. Errors are plain
/// strings.
pub(super) fn check_and_prune(
    kind: &Kind,
    value: Value,
    how: Validation,
) -> std::result::Result<decode::Decoded, String> {
    match (kind.crd_version(), schema::builtin().root(&kind.gvk)) {
        (Some(version), _) => version.check_metadata_and_prune(value, how),
        (None, Some(root)) => decode::value(value, root, how),
        (None, None) => Ok(decode::Decoded { value, warnings: Vec::new() }),
    }
}

/// Runs [`check_and_prune`] without warnings and applies defaults, for objects that admission has mutated.
pub(super) fn prune_and_default(kind: &Kind, object: Value) -> std::result::Result<Value, String> {
    let mut object = check_and_prune(kind, object, Validation::Ignore)?.value;
    if let Some(root) = schema::builtin().root(&kind.gvk) {
        root.default(&mut object);
    }
    kind.strategy.default(&mut object);
    Ok(object)
}
