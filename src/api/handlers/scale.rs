//! The `scale` subresource, which exposes an object's replicas as an `autoscaling/v1` Scale.
//!
//! A write to it is an update of the parent object, with the same validation, admission and conflict
//! handling.

use http::StatusCode;
use serde_json::json;

use super::representation::table_gvk;
use super::write::{self, Form, Rules, Written};
use super::{Request, encode, fields, get, patch, patch_kind, prepare};
use crate::api::body::Reply;
use crate::api::kind::{Subresource, age};
use crate::api::negotiate::{OBJECT_FORMATS, Shape};
use crate::api::state::Call;
use crate::api::table::{self, Include};
use crate::client::{PatchKind, WriteOptions};
use crate::object::patch::apply::{self, Manager};
use crate::object::patch::scale::ReplicasOwnership;
use crate::object::selector::Selector;
use crate::object::status::{FieldError, Result, Status};
use crate::object::{Gvk, Value, meta, schema};

/// Returns the group, version and kind of Scale.
pub fn gvk() -> Gvk {
    Gvk::new("autoscaling", "v1", "Scale")
}

/// Returns the paths of the desired replicas, the observed replicas and the selector.
fn scale_field_paths(call: &Call) -> Result<[Vec<&str>; 3]> {
    match (call.kind.subresource("scale"), call.kind.crd_version()) {
        (Some(_), Some(version)) => Ok(version.scale_paths()),
        (Some(Subresource::Scale { spec, status, selector }), None) => {
            Ok([spec.to_vec(), status.to_vec(), selector.to_vec()])
        }
        _ => Err(Status::no_such_path()),
    }
}

/// Builds the Scale of an object.
pub fn of(call: &Call, object: &Value) -> Result<Value> {
    let [spec, status, selector] = &scale_field_paths(call)?;
    let number = |path: &[&str]| meta::at(object, path).and_then(Value::as_i64).unwrap_or(0);

    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = meta::at(object, &["metadata", field]) {
            metadata[field] = value.clone();
        }
    }

    let mut scale = json!({
        "apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata,
        "spec": {}, "status": {"replicas": number(status)},
    });
    if number(spec) != 0 {
        scale["spec"]["replicas"] = number(spec).into();
    }

    let text = meta::at(object, selector).map(selector_text).unwrap_or_default();
    if !text.is_empty() {
        scale["status"]["selector"] = text.into();
    }
    Ok(scale)
}

/// Formats a LabelSelector or a label map as a selector string.
fn selector_text(selector: &Value) -> String {
    let Some(map) = selector.as_object() else {
        return selector.as_str().unwrap_or("").to_owned();
    };
    let is_selector = map.contains_key("matchLabels") || map.contains_key("matchExpressions");
    let parsed = if is_selector {
        Selector::from_label_selector(selector).unwrap_or_else(|_| Selector::nothing())
    } else {
        Selector::from_pairs(map.iter().filter_map(|(key, value)| Some((key, value.as_str()?))))
    };
    parsed.to_string()
}

/// Computes a new Scale from the current one, and writes its replicas to the parent object.
pub async fn write(
    call: &Call,
    options: &WriteOptions,
    next: &(dyn Fn(&Value) -> Result<Value> + Send + Sync),
) -> Result<Value> {
    let track = fields::update(call, options);
    let rules = Rules { create: false, track: &track, options };

    let scaled = |old: Option<&Value>| {
        let old = old.ok_or_else(|| Status::not_found(&call.kind.gvr(), &call.attributes.name))?;
        scaled_object(call, old, &next(&of(call, old)?)?)
    };

    let written: Written = write::update(call, Form::Object, &rules, &scaled).await?;
    of(call, &written.value)
}

/// Returns the object with the replicas and the preconditions of a Scale.
fn scaled_object(call: &Call, old: &Value, scale: &Value) -> Result<Value> {
    let mut new = old.clone();
    set_replicas(call, &mut new, scale)?;

    for field in ["resourceVersion", "uid"] {
        let given = meta::text(scale, &["metadata", field]);
        if !given.is_empty() {
            meta::set(&mut new, &["metadata", field], given);
        }
    }
    Ok(new)
}

/// Performs a server-side apply on the Scale, and records who owns the replicas in the parent object.
async fn apply_scale(call: &Call, config: &Value, options: &WriteOptions) -> Result<Value> {
    let root = schema::builtin().root(&gvk()).ok_or_else(Status::no_such_path)?;
    let [replicas_path, _, _] = scale_field_paths(call)?;
    let ownership = ReplicasOwnership::new(call.kind.gvk.api_version(), &replicas_path);
    let manager = Manager {
        api_version: gvk().api_version(),
        ..fields::request_field_manager(call, options)
    };

    let applied = |old: Option<&Value>| {
        let old = old.ok_or_else(|| Status::not_found(&call.kind.gvr(), &call.attributes.name))?;
        let mut scale = of(call, old)?;
        ownership.copy_to_scale(old, &mut scale)?;
        let scale = apply::apply(root, Some(&scale), config, &manager, options.force)?;

        // A custom resource may have no replicas, which need not mean 0 to its controller.
        if meta::at(old, &replicas_path).is_none() && scale["spec"]["replicas"].is_null() {
            return Err(Status::bad_request(format!(
                "the spec replicas field \".{}\" cannot be empty",
                replicas_path.join(".")
            )));
        }

        let mut new = scaled_object(call, old, &scale)?;
        ownership.copy_to_parent(&scale, &mut new)?;
        Ok(new)
    };

    let track = |_: Option<&Value>, new: Value| Ok(new);
    let rules = Rules { create: false, track: &track, options };
    let written = write::update(call, Form::Apply, &rules, &applied).await?;
    of(call, &written.value)
}

/// Validates a Scale and writes its replicas into the object.
pub(super) fn set_replicas(call: &Call, object: &mut Value, scale: &Value) -> Result<()> {
    validate_scale(call, scale)?;
    let [spec, _, _] = &scale_field_paths(call)?;
    let replicas = meta::at(scale, &["spec", "replicas"]).and_then(Value::as_i64);
    meta::set(object, spec, replicas.unwrap_or(0));
    Ok(())
}

fn validate_scale(call: &Call, scale: &Value) -> Result<()> {
    let name = meta::name(scale);
    let wanted = call.attributes.name.as_str();
    if !name.is_empty() && name != wanted {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({wanted})"
        )));
    }
    let replicas = meta::at(scale, &["spec", "replicas"]).and_then(Value::as_i64).unwrap_or(0);
    if replicas < 0 {
        let reason = "must be greater than or equal to 0";
        let error = FieldError::invalid("spec.replicas", replicas, reason);
        return Err(Status::invalid("autoscaling", "Scale", wanted, &[error]));
    }
    Ok(())
}

/// Serves GET, PUT and PATCH of the subresource.
pub async fn http(call: &Call, request: &mut Request) -> Result<Reply> {
    let negotiated = request.negotiate(OBJECT_FORMATS)?;
    let scale = match call.attributes.verb.as_str() {
        "get" => {
            let bytes = get::get(call, request.query.get("resourceVersion")).await?;
            of(call, &crate::api::object_store::decode(&bytes)?)?
        }
        "update" => {
            let options = request.query.write("UpdateOptions")?;
            let mut body = request.object_of(call, &gvk(), &options.field_validation).await?;
            prepare::check_name_and_namespace(call, &mut body)?;
            write(call, &options, &|_| Ok(body.clone())).await?
        }
        _ => {
            let options = request.query.write("PatchOptions")?;
            let kind = patch_kind(request)?;
            let body = patch::read(call, kind, &request.bytes().await?, &options)?;
            patch_scale(call, kind, &body, &options).await?
        }
    };

    if let Shape::Table(version) = &negotiated.shape {
        let include = Include::parse(request.query.get("includeObject"))?;
        let table = to_table(call, scale, include, version);
        return encode::encode_response(&negotiated, StatusCode::OK, &table_gvk(version), table);
    }
    encode::value(&request.query, &negotiated, StatusCode::OK, &gvk(), scale)
}

/// Builds the Table that `kubectl get --subresource=scale` prints.
fn to_table(call: &Call, scale: Value, include: Include, version: &str) -> Value {
    let columns =
        [("Name", "string"), ("Desired", "integer"), ("Available", "integer"), ("Age", "string")];
    let columns = columns.map(|(name, kind)| {
        json!({"name": name, "type": kind, "format": "", "description": "", "priority": 0})
    });

    let desired = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    let age = age(&scale, call.api.clock.now());
    let mut table = json!({
        "kind": "Table",
        "apiVersion": table_gvk(version).api_version(),
        "metadata": {"resourceVersion": meta::resource_version(&scale)},
        "columnDefinitions": columns,
        "rows": [{"cells": [meta::name(&scale), desired, scale["status"]["replicas"], age]}],
    });

    match include {
        Include::Nothing => {}
        Include::Metadata => table["rows"][0]["object"] = table::metadata(scale, version),
        Include::Object => table["rows"][0]["object"] = scale,
    }
    table
}

/// Applies a patch to the Scale.
pub async fn patch_scale(
    call: &Call,
    kind: PatchKind,
    body: &Value,
    options: &WriteOptions,
) -> Result<Value> {
    if kind == PatchKind::Apply {
        return Box::pin(apply_scale(call, body, options)).await;
    }
    write(call, options, &|scale| patch::changed(call, &gvk(), kind, scale, body, options)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_a_selector_become_text() {
        let labels = json!({"matchLabels": {"a": "b"}});
        assert_eq!(selector_text(&labels), "a=b");
        assert_eq!(selector_text(&json!({"c": "d"})), "c=d");
    }
}
