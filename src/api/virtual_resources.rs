//! Resources that are not stored: TokenReviews, access reviews, the legacy `bindings` collection and
//! ComponentStatuses.
//!
//! They have no store key, conversion or write path. A request is decoded and passed to the resource's
//! handler, whose result is the response.

use std::sync::Arc;

use http::StatusCode;
use serde_json::json;

use super::admission::chain::admit_unstored;
use super::body::{self, Reply};
use super::context::Incoming;
use super::context::{Attributes, RequestContext};
use super::handlers::{self, encode};
use super::hooks::HookRequest;
use super::metrics;
use super::negotiate::{self, OBJECT_FORMATS, Shape};
use super::resources::Virtual;
use super::state::Api;
use super::subresources::binding;
use crate::object::status::{Result, Status};
use crate::object::{Gvk, Value, meta};
use crate::stdx::limits::REQUEST_BODY_BYTES_MAX;

/// Serves an authorized request to a virtual (never stored) resource, such as TokenReview.
pub async fn handle(api: &Arc<Api>, incoming: Incoming) -> Result<Reply> {
    if incoming.attributes.gvr.as_ref().is_some_and(|gvr| gvr.group == metrics::GROUP) {
        return metrics::handle(api, incoming).await;
    }

    let Incoming { parts, body, query, attributes, context, .. } = incoming;
    let one = find_virtual_resource(api, &attributes).ok_or_else(Status::no_such_path)?;
    let gvk = Gvk::new(one.gvk.0, one.gvk.1, one.gvk.2);

    // A create-only resource has no Table columns.
    let has_rows = one.verbs.contains(&"list");
    let has_shape = |shape: &Shape| has_rows || !matches!(shape, Shape::Table(_));
    let pretty = query.flag("pretty");
    let negotiated = negotiate::accepted_in(&parts.headers, pretty, OBJECT_FORMATS, has_shape)?;

    match attributes.verb.as_str() {
        verb if !one.verbs.contains(&verb) => {
            let gvr = attributes.gvr.clone().ok_or_else(Status::no_such_path)?;
            Err(Status::method_not_supported(&gvr, verb))
        }
        // The result of a create has no metadata, so it cannot be returned as a Table or
        // PartialObjectMetadata.
        "create" if negotiated.shape != Shape::Whole => {
            Err(negotiate::not_acceptable(OBJECT_FORMATS))
        }
        "create" => {
            let options = query.write("CreateOptions")?;
            let bytes = body::read(body, REQUEST_BODY_BYTES_MAX).await?;
            let format = negotiate::content(&parts.headers)?;
            let validation = options.field_validation.as_str();
            let (object, mut warnings) = handlers::decode_body(&bytes, format, &gvk, validation)?;
            super::audit::record_request_object(&object);

            let dry_run = options.dry_run;
            let object = admit_unstored(
                &api.admission_context(),
                &attributes,
                gvk,
                object,
                dry_run,
                &mut warnings,
            )
            .await?;

            let (gvk, it) = create(api, &attributes, &context, object, dry_run).await?;
            let mut reply = encode::value(&query, &negotiated, StatusCode::CREATED, &gvk, it)?;
            handlers::add_warnings(&mut reply, &warnings);
            Ok(reply)
        }
        "list" => {
            let items = component_statuses(api).await;
            if let Shape::Table(version) = &negotiated.shape {
                return Ok(component_status_table(items, version));
            }
            let items: Vec<Value> =
                items.into_iter().map(handlers::list_item::without_type).collect();
            let list = json!({"kind": format!("{}List", gvk.kind), "metadata": {},
                "apiVersion": gvk.api_version(), "items": items});
            let list_gvk = Gvk { kind: format!("{}List", gvk.kind), ..gvk };
            encode::value(&query, &negotiated, StatusCode::OK, &list_gvk, list)
        }
        _ => {
            let name = attributes.name.as_str();
            let found = component_statuses(api).await.into_iter().find(|it| meta::name(it) == name);
            let gvr = attributes.gvr.clone().ok_or_else(Status::no_such_path)?;
            let it = found.ok_or_else(|| Status::not_found(&gvr, name))?;
            if let Shape::Table(version) = &negotiated.shape {
                return Ok(component_status_table(vec![it], version));
            }
            encode::value(&query, &negotiated, StatusCode::OK, &gvk, it)
        }
    }
}

fn find_virtual_resource<'a>(api: &'a Api, attributes: &Attributes) -> Option<&'a Virtual> {
    let gvr = attributes.gvr.as_ref()?;
    api.virtuals.iter().find(|one| {
        (one.gvk.0, one.gvk.1, one.resource) == (&gvr.group, &gvr.version, &gvr.resource)
            && attributes.subresource.is_empty()
            && one.namespaced != attributes.namespace.is_empty()
    })
}

/// Handles a create of a virtual resource, and returns the response object and its kind.
pub async fn create(
    api: &Arc<Api>,
    attributes: &Attributes,
    request: &RequestContext,
    mut object: Value,
    dry_run: bool,
) -> Result<(Gvk, Value)> {
    let gvr = attributes.gvr.as_ref().ok_or_else(Status::no_such_path)?;
    if gvr.group.is_empty() && gvr.resource == "bindings" {
        let status = binding::bind_by_name(api, attributes, request, object, dry_run).await?;
        return Ok((Gvk::new("", "v1", "Status"), status.to_value()));
    }

    let one = find_virtual_resource(api, attributes).ok_or_else(Status::no_such_path)?;
    let at = (gvr.group.clone(), gvr.resource.clone());
    let hook = api.create_only.get(&at).ok_or_else(|| {
        Status::failure(
            501,
            "NotImplemented",
            format!("no handler is registered for {}", gvr.group_resource()),
        )
    })?;

    if one.namespaced {
        let wanted = attributes.namespace.as_str();
        let given = meta::namespace(&object);
        if !given.is_empty() && given != wanted {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the \
                 request",
            ));
        }
        meta::set(&mut object, &["metadata", "namespace"], wanted);
    }

    // The hook reads local state, which must include every write that has been acknowledged.
    api.data.fresh().await?;
    let now = api.clock.now();
    let hook_request = HookRequest { attributes, now, dry_run };
    let response = hook.create(&hook_request, object).await?;
    Ok((Gvk::new(one.gvk.0, one.gvk.1, one.gvk.2), response))
}

/// Responds with the columns of `kubectl get componentstatuses`.
fn component_status_table(items: Vec<Value>, version: &str) -> Reply {
    let column = |name: &str| {
        let format = if name == "Name" { "name" } else { "" };
        json!({"name": name, "type": "string", "format": format, "description": "", "priority": 0})
    };
    let row = |item: Value| {
        let condition = &item["conditions"][0];
        let status = if condition["status"] == "True" { "Healthy" } else { "Unhealthy" };
        let cells = json!([meta::name(&item), status, condition["message"]]);
        json!({"cells": cells, "object": super::table::metadata(item, version)})
    };
    let columns = ["Name", "Status", "Message"].map(column);
    let rows: Vec<Value> = items.into_iter().map(row).collect();
    let table = json!({"kind": "Table", "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": {}, "columnDefinitions": columns, "rows": rows});
    body::json(StatusCode::OK, &table)
}

/// Reports each health check of this process as a ComponentStatus.
async fn component_statuses(api: &Api) -> Vec<Value> {
    let mut all = Vec::new();
    for check in &api.checks {
        let (status, message) = match check.check().await {
            Ok(()) => ("True", "ok".to_owned()),
            Err(reason) => ("False", reason),
        };
        all.push(json!({"apiVersion": "v1", "kind": "ComponentStatus",
            "metadata": {"name": check.name()},
            "conditions": [{"type": "Healthy", "status": status, "message": message}]}));
    }
    all
}
