//! Removes Secret data and tokens from audit events. Upstream logs them if the policy asks for bodies.

use crate::api::router::{Route, percent_decode};
use crate::object::{Status, Value, meta};

/// The replacement of a secret value. It is valid base64, so that a redacted Secret can be decoded.
pub(super) const REDACTED: &str = "REDACTED";

fn is_for_secrets(route: &Route) -> bool {
    route.gvr.as_ref().is_some_and(|gvr| gvr.group.is_empty() && gvr.resource == "secrets")
}

fn is_for_tokens(route: &Route) -> bool {
    route.gvr.as_ref().is_some_and(|gvr| {
        gvr.resource == "tokenreviews"
            || (gvr.resource == "serviceaccounts" && route.subresource == "token")
    })
}

/// Returns whether the request or its response holds Secret data or a token.
pub(super) fn handles_secrets(route: &Route) -> bool {
    is_for_secrets(route) || is_for_tokens(route)
}

/// Redacts a request or response body.
pub(super) fn redact_body(route: &Route, body: &mut Value) {
    if is_for_secrets(route) {
        return redact_secret(body);
    }
    if is_for_tokens(route) {
        for pointer in ["/spec/token", "/status/token", "/metadata/annotations"] {
            body.pointer_mut(pointer).into_iter().for_each(redact_scalars);
        }
    }
    redact_embedded_secrets(body);
}

/// Redacts a Secret, a patch of one, or a list or Table of them. Only fields that are known to be safe
/// keep their values, because a patch can hold data under any name.
fn redact_secret(value: &mut Value) {
    let fields = match value {
        Value::Array(items) => return items.iter_mut().for_each(redact_secret),
        Value::Object(fields) => fields,
        scalar => return redact_scalars(scalar),
    };

    for (name, field) in fields {
        match name.as_str() {
            "apiVersion" | "kind" | "type" | "immutable" => {}
            "op" | "path" | "from" | "columnDefinitions" | "cells" => {}
            "items" | "rows" | "object" => redact_secret(field),
            // kubectl and other tools keep a copy of the object in an annotation.
            "metadata" => field.get_mut("annotations").into_iter().for_each(redact_scalars),
            _ => redact_scalars(field),
        }
    }
}

/// Redacts the Secrets inside another object, such as a custom resource that holds manifests.
fn redact_embedded_secrets(value: &mut Value) {
    let has_data = value.get("data").or_else(|| value.get("stringData")).is_some();
    if has_data && meta::text(value, &["kind"]) == "Secret" {
        return redact_secret(value);
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact_embedded_secrets),
        Value::Object(fields) => fields.values_mut().for_each(redact_embedded_secrets),
        _ => {}
    }
}

fn redact_scalars(value: &mut Value) {
    match value {
        Value::Null => {}
        Value::Array(items) => items.iter_mut().for_each(redact_scalars),
        Value::Object(fields) => fields.values_mut().for_each(redact_scalars),
        scalar => *scalar = REDACTED.into(),
    }
}

/// Redacts the messages of an error, and keeps its reason and the names of the invalid fields.
pub(super) fn redact_status(status: &mut Status) {
    REDACTED.clone_into(&mut status.message);
    for cause in status.details.iter_mut().flat_map(|details| &mut details.causes) {
        REDACTED.clone_into(&mut cause.message);
    }
}

/// Redacts query parameters such as `access_token`, which clients pass through the proxy subresources.
pub(super) fn redact_uri(uri: &str) -> String {
    let Some((path, query)) = uri.split_once('?') else { return uri.to_owned() };
    let redact = |parameter: &str| match parameter.split_once('=') {
        Some((name, _)) if percent_decode(name, true).to_lowercase().ends_with("token") => {
            format!("{name}={REDACTED}")
        }
        _ => parameter.to_owned(),
    };
    format!("{path}?{}", query.split('&').map(redact).collect::<Vec<_>>().join("&"))
}
