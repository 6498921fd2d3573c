//! PATCH: JSON patch, merge patch, strategic merge patch and server-side apply.
//!
//! A patch is passed to the write path as a function of the current object, so that it can be reapplied
//! after a conflict.

use bytes::Bytes;

use super::write::partial::{self, Body};
use super::write::{self, Form, Rules, Written};
use super::{apply_body, fields, validation_of};
use crate::api::audit;
use crate::api::state::Call;
use crate::api::versions::check_and_prune;
use crate::client::{PatchKind, WriteOptions};
use crate::object::schema::decode::{self, Decoded, Validation};
use crate::object::schema::{self, Root};
use crate::object::status::{FieldError, Result, Status};
use crate::object::{Gvk, Map, Value, patch};

/// The maximum number of unknown and duplicate fields reported for one JSON patch.
const FINDINGS_MAX: usize = 100;

/// Decodes the request body of a PATCH.
pub fn read(call: &Call, kind: PatchKind, bytes: &[u8], options: &WriteOptions) -> Result<Value> {
    decode::check_patch_weight(bytes, call.kind.crd_version().is_none())?;
    decode_patch(call, kind, bytes, options).inspect(audit::record_request_object)
}

fn decode_patch(
    call: &Call,
    kind: PatchKind,
    bytes: &[u8],
    options: &WriteOptions,
) -> Result<Value> {
    if kind == PatchKind::Apply {
        if options.field_manager.is_empty() {
            let reason = "is required for apply patch";
            let error = FieldError::required("fieldManager", reason);
            return Err(Status::invalid("meta.k8s.io", "PatchOptions", "", &[error]));
        }
        return apply_body::decode_apply_configuration(
            call,
            bytes,
            validation_of(&options.field_validation),
        );
    }

    if options.force {
        let error = FieldError::forbidden("force", "may not be specified for non-apply patch");
        return Err(Status::invalid("meta.k8s.io", "PatchOptions", "", &[error]));
    }

    let Decoded { value, warnings } = match kind {
        PatchKind::Json => decode_json_patch(bytes)?,
        _ => decode::json(bytes, None, Validation::Warn)?,
    };

    match validation_of(&options.field_validation) {
        Validation::Strict if !warnings.is_empty() => {
            let reason = format!("strict decoding error: {}", warnings.join(", "));
            return Err(invalid_patch_status(&value, reason));
        }
        Validation::Warn => warnings.into_iter().for_each(|text| call.warn(text)),
        Validation::Strict | Validation::Ignore => {}
    }
    Ok(value)
}

/// Decodes a JSON patch, with a warning for each duplicate key and each unknown field of an operation.
fn decode_json_patch(bytes: &[u8]) -> Result<Decoded> {
    let value: Value = serde_json::from_slice(bytes)
        .map_err(|error| Status::bad_request(format!("error decoding patch: {error}")))?;
    let duplicates = decode::json(bytes, None, Validation::Warn).map(|decoded| decoded.warnings);

    let operations = value.as_array().into_iter().flatten().enumerate();
    let unknown = operations.flat_map(|(index, operation)| {
        let names = operation.as_object().into_iter().flat_map(Map::keys);
        names
            .filter(|name| !["op", "path", "from", "value"].contains(&name.as_str()))
            .map(move |name| format!("unknown field {:?}", format!("[{index}].{name}")))
    });

    let findings = duplicates.unwrap_or_default().into_iter().chain(unknown).take(FINDINGS_MAX);
    let warnings = findings.map(|text| format!("json patch {text}")).collect();
    Ok(Decoded { value, warnings })
}

fn invalid_patch_status(body: &Value, reason: String) -> Status {
    Status::invalid("", "", "", &[FieldError::invalid("patch", patch::go_print(body), reason)])
}

/// Patches the object named in the request.
pub async fn patch(
    call: &Call,
    kind: PatchKind,
    body: &Value,
    options: &WriteOptions,
) -> Result<Written> {
    match partial::write_section(call, Body::Patch(kind, body), options).await? {
        Some(bytes) => partial::written(bytes),
        None => patch_whole(call, kind, body, options).await,
    }
}

/// Like [`patch`], but returns only the object's JSON and whether it was created.
pub(super) async fn patch_to_json(
    call: &Call,
    kind: PatchKind,
    body: &Value,
    options: &WriteOptions,
) -> Result<(Bytes, bool)> {
    match partial::write_section(call, Body::Patch(kind, body), options).await? {
        Some(bytes) => Ok((bytes, false)),
        None => patch_whole(call, kind, body, options).await.map(|it| (it.bytes, it.created)),
    }
}

/// Patches the decoded object, without trying a shortcut.
pub(super) async fn patch_whole(
    call: &Call,
    kind: PatchKind,
    body: &Value,
    options: &WriteOptions,
) -> Result<Written> {
    if kind == PatchKind::Apply {
        return fields::apply(call, body, options).await;
    }

    let track = fields::update(call, options);
    let rules = Rules { create: false, track: &track, options };
    let next = |old: Option<&Value>| match old {
        Some(old) => changed(call, &call.kind.gvk, kind, old, body, options),
        None => Err(Status::not_found(&call.kind.gvr(), &call.attributes.name)),
    };
    write::update(call, Form::Patch, &rules, &next).await
}

/// Returns `old` with the patch applied, checked against its schema.
pub fn changed(
    call: &Call,
    gvk: &Gvk,
    kind: PatchKind,
    old: &Value,
    body: &Value,
    options: &WriteOptions,
) -> Result<Value> {
    let root = schema::builtin().root(gvk);
    let new = match (kind, root) {
        (PatchKind::Json, _) => patch::json::apply(old, body)?,
        (PatchKind::Strategic, Some(root)) => patch::strategic::apply(root, old, body)?,
        (PatchKind::Strategic, None) => {
            return Err(crate::api::negotiate::unsupported(&[
                PatchKind::Json.content_type(),
                PatchKind::Merge.content_type(),
                PatchKind::Apply.content_type(),
            ]));
        }
        _ => patch::merge::apply(old, body),
    };

    check_patched(call, root, new, body, options)
}

fn check_patched(
    call: &Call,
    root: Option<Root<'_>>,
    new: Value,
    body: &Value,
    options: &WriteOptions,
) -> Result<Value> {
    let how = validation_of(&options.field_validation);
    let decoded = match root {
        Some(root) => decode::value(new, root, how),
        None => check_and_prune(&call.kind, new, how),
    };

    let decoded = decoded.map_err(|reason| invalid_patch_status(body, reason))?;

    decoded.warnings.into_iter().for_each(|text| call.warn(text));
    Ok(decoded.value)
}
