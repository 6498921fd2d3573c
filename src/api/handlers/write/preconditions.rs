//! Checks the `uid` and `resourceVersion` that an update names.
//!
//! A write that names a UID never changes another object of the same name. Upstream ignores the UID in a
//! patch of a custom resource's status, but controllers rely on it there too.

use super::{Form, reject_invalid};
use crate::api::state::Call;
use crate::object::status::{FieldError, Result, Status};
use crate::object::{Value, meta};

/// Checks `new` against the stored object, and fills in its `resourceVersion` if it needs none.
pub(super) fn check(call: &Call, form: Form, new: &mut Value, old: &Value) -> Result<()> {
    let wanted = meta::uid(new).to_owned();
    let is_other_object = !wanted.is_empty() && wanted != meta::uid(old);

    // For upstream, the UID of a whole object or of a Scale is a precondition. In a patch, it is an attempt
    // to change an immutable field.
    if is_other_object && (form == Form::Object || call.attributes.subresource == "scale") {
        return Err(failed_uid_precondition(call, &wanted, meta::uid(old)));
    }
    check_version(call, new, old)?;

    if is_other_object {
        let error = FieldError::invalid("metadata.uid", wanted, "field is immutable");
        return reject_invalid(call, &call.attributes.name, &[error]);
    }
    Ok(())
}

/// Checks an update that would create its object.
pub(super) fn check_missing(call: &Call, form: Form, new: &Value) -> Result<()> {
    match meta::uid(new) {
        "" => Ok(()),
        wanted if form == Form::Object => Err(failed_uid_precondition(call, wanted, "")),
        wanted => {
            let reason = format!(
                "uid mismatch: the provided object specified uid {wanted}, and no existing object was found"
            );
            Err(Status::conflict(&call.kind.gvr(), &call.attributes.name, &reason))
        }
    }
}

fn failed_uid_precondition(call: &Call, wanted: &str, stored: &str) -> Status {
    let reason =
        format!("Precondition failed: UID in precondition: {wanted}, UID in object meta: {stored}");
    Status::conflict(&call.kind.gvr(), &call.attributes.name, &reason)
}

fn check_version(call: &Call, new: &mut Value, old: &Value) -> Result<()> {
    let kind = &call.kind;
    let name = call.attributes.name.as_str();

    let version = meta::resource_version(new).to_owned();
    let current = meta::resource_version(old);
    if matches!(version.as_str(), "" | "0") {
        if !kind.strategy.allows_unconditional_update() {
            let reason = "must be specified for an update";
            let error = FieldError::invalid("metadata.resourceVersion", 0, reason);
            return Err(Status::invalid(&kind.gvk.group, &kind.resource, name, &[error]));
        }
        meta::set(new, &["metadata", "resourceVersion"], current);
    } else if version.parse::<u64>().is_err() {
        let reason = format!("strconv.ParseUint: parsing {version:?}: invalid syntax");
        let error = FieldError::invalid("metadata.resourceVersion", version, reason);
        return reject_invalid(call, name, &[error]);
    } else if version != current {
        return Err(Status::stale(&kind.gvr(), name));
    }

    Ok(())
}
