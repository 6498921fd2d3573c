//! Builds the AdmissionRequest for webhooks and policies, and converts objects to and from the version
//! that a rule matched.

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::json;

use super::chain::{AdmissionContext, RequestOptions};
use super::matching::MatchedResource;
use super::{Operation, Request};
use crate::api::kind::Kind;
use crate::api::versions;
use crate::client::User;
use crate::client::http::delete_body;
use crate::object::schema::{self, decode};
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Gvr, Value, meta};
use crate::stdx::limits::BODY_DEPTH_MAX;

/// The new and the old object in the API version that the admission rule matched; null if absent.
pub(crate) struct VersionedObjects<'a> {
    pub(crate) object: Cow<'a, Value>,
    pub(crate) old: Cow<'a, Value>,
}

/// Why the result of a mutation cannot replace the request's object.
#[derive(Debug, thiserror::Error)]
enum InvalidPatchedObject {
    #[error("the patched object is not a {} of {}", .0.kind, .0.api_version())]
    OtherKind(Gvk),
    #[error("the patched object is nested deeper than {BODY_DEPTH_MAX} levels")]
    TooDeep,
    #[error(transparent)]
    Undecodable(Box<dyn std::error::Error + Send + Sync>),
}

pub(super) fn operation_name(operation: Operation) -> &'static str {
    match operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    }
}

/// Converts the request's objects to the API version that the admission rule matched.
pub(crate) async fn convert_request_objects<'a>(
    cx: &AdmissionContext<'_>,
    request: &'a Request,
    to: &MatchedResource,
) -> Result<VersionedObjects<'a>> {
    let object = object_in_version(cx, request.object.as_ref(), &request.gvk, &to.gvk).await?;
    let old = object_in_version(cx, request.old.as_deref(), &request.gvk, &to.gvk).await?;
    Ok(VersionedObjects { object, old })
}

async fn object_in_version<'a>(
    cx: &AdmissionContext<'_>,
    object: Option<&'a Value>,
    from: &Gvk,
    to: &Gvk,
) -> Result<Cow<'a, Value>> {
    match object {
        None => Ok(Cow::Owned(Value::Null)),
        Some(object) if from == to && object.get("kind").is_some() => Ok(Cow::Borrowed(object)),
        Some(object) => convert_object_version(cx, object.clone(), from, to).await.map(Cow::Owned),
    }
}

fn served_kind(cx: &AdmissionContext<'_>, gvk: &Gvk) -> Option<Arc<Kind>> {
    cx.registry.load().kind(gvk).cloned()
}

async fn convert_object_version(
    cx: &AdmissionContext<'_>,
    mut object: Value,
    from: &Gvk,
    to: &Gvk,
) -> Result<Value> {
    if from != to {
        let (from, to) =
            served_kind(cx, from).zip(served_kind(cx, to)).ok_or_else(Status::no_such_path)?;
        object = Box::pin(versions::to_version(cx.backends, object, &from, &to)).await?;
    }
    meta::set(&mut object, &["apiVersion"], to.api_version());
    meta::set(&mut object, &["kind"], to.kind.as_str());
    Ok(object)
}

/// Replaces the request's object by the result of a mutation, given in the API version that the rule
/// matched, after pruning and defaulting it. Returns whether the object changed.
pub(crate) async fn replace_object(
    cx: &AdmissionContext<'_>,
    request: &mut Request,
    matched: &MatchedResource,
    patched: Value,
) -> Result<bool> {
    let patched = check_patched_object(cx, &matched.gvk, patched).map_err(Status::internal)?;
    let object = Some(convert_object_version(cx, patched, &matched.gvk, &request.gvk).await?);
    let changed = object != request.object;
    request.object = object;
    Ok(changed)
}

fn check_patched_object(
    cx: &AdmissionContext<'_>,
    gvk: &Gvk,
    mut object: Value,
) -> std::result::Result<Value, InvalidPatchedObject> {
    if !object.is_object() || meta::gvk(&object).is_some_and(|patched| patched != *gvk) {
        return Err(InvalidPatchedObject::OtherKind(gvk.clone()));
    }

    let managed_fields = meta::remove(&mut object, &["metadata", "managedFields"]);
    let managed_depth = managed_fields.as_ref().map_or(0, decode::depth);
    // A managedFields entry nests three levels deeper than the field that it describes.
    if decode::depth(&object).max(managed_depth.saturating_sub(3)) > BODY_DEPTH_MAX {
        return Err(InvalidPatchedObject::TooDeep);
    }
    if let Some(managed_fields) = managed_fields {
        meta::set(&mut object, &["metadata", "managedFields"], managed_fields);
    }

    if let Some(kind) = served_kind(cx, gvk) {
        return versions::prune_and_default(&kind, object)
            .map_err(|error| InvalidPatchedObject::Undecodable(error.into()));
    }
    if let Some(root) = schema::builtin().root(gvk) {
        let decoded = decode::value(object, root, decode::Validation::Ignore);
        object = decoded.map_err(|error| InvalidPatchedObject::Undecodable(error.into()))?.value;
        root.default(&mut object);
    }
    Ok(object)
}

/// Builds the AdmissionRequest without `uid`, `object` and `oldObject`.
pub(crate) fn admission_request(
    cx: &AdmissionContext<'_>,
    request: &Request,
    matched: &MatchedResource,
) -> Value {
    let kind = |it: &Gvk| json!({"group": it.group, "version": it.version, "kind": it.kind});
    let resource =
        |it: &Gvr| json!({"group": it.group, "version": it.version, "resource": it.resource});

    let attributes = &request.attributes;
    let mut value = json!({
        "kind": kind(&matched.gvk),
        "resource": resource(&matched.gvr),
        "requestKind": kind(&request.gvk),
        "requestResource": attributes.gvr.as_ref().map(resource),
        "operation": operation_name(request.operation),
        "userInfo": user_info(&attributes.user),
        "dryRun": request.dry_run,
        "options": admission_request_options(cx.options, request),
    });

    set_unless_empty(&mut value, "subResource", &attributes.subresource);
    set_unless_empty(&mut value, "requestSubResource", &attributes.subresource);
    // As upstream, the delete of a collection has no name. Each object's name is in `oldObject`.
    if attributes.verb != "deletecollection" {
        set_unless_empty(&mut value, "name", &request.name);
    }
    set_unless_empty(&mut value, "namespace", &attributes.namespace);
    value
}

fn set_unless_empty(object: &mut Value, field: &str, text: &str) {
    if !text.is_empty() {
        object[field] = text.into();
    }
}

fn user_info(user: &User) -> Value {
    let mut info = json!({"username": user.name, "groups": user.groups});
    set_unless_empty(&mut info, "uid", &user.uid);
    if !user.extra.is_empty() {
        info["extra"] = json!(user.extra);
    }
    info
}

fn admission_request_options(options: RequestOptions<'_>, request: &Request) -> Value {
    let kind = match request.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return Value::Null,
    };

    let mut value = json!({});
    match options {
        RequestOptions::Default => {}
        RequestOptions::Delete(options) => value = delete_body(options),
        RequestOptions::Write(options) => {
            set_unless_empty(&mut value, "fieldManager", &options.field_manager);
            set_unless_empty(&mut value, "fieldValidation", &options.field_validation);
        }
    }

    value["apiVersion"] = "meta.k8s.io/v1".into();
    value["kind"] = kind.into();
    if request.dry_run {
        value["dryRun"] = json!(["All"]);
    }
    value
}
