//! The content of an audit event, and its serialization as an `audit.k8s.io/v1` Event.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;

use super::policy::{Level, Stage};
use super::redact;
use crate::api::context::user_info;
use crate::api::negotiate::Format;
use crate::api::router::Route;
use crate::client::User;
use crate::object::schema::{self, decode};
use crate::object::{Map, Status, Value, meta, time};

/// Upstream's annotation of an event whose bodies were left out because of their size.
const TRUNCATED: &str = "audit.k8s.io/truncated";
/// The annotation with the authorizer's decision: "allow" or "forbid".
const DECISION: &str = "authorization.k8s.io/decision";

/// The audit event fields that are known before the request is authenticated.
#[derive(Debug, Default)]
pub(crate) struct AuditedRequest {
    pub(crate) audit_id: String,
    /// The path and query.
    pub(crate) uri: String,
    pub(crate) route: Route,
    /// The client IPs from the `X-Forwarded-For` and `X-Real-Ip` headers, then the connection's peer IP.
    pub(crate) source_ips: Vec<IpAddr>,
    pub(crate) user_agent: String,
    pub(crate) long_running: bool,
}

impl AuditedRequest {
    pub(super) fn path(&self) -> &str {
        self.uri.split_once('?').map_or(self.uri.as_str(), |(path, _)| path)
    }
}

/// A request body as JSON, before redaction.
#[derive(Clone)]
pub(super) enum RequestBody {
    /// An object or a patch.
    Object(Vec<u8>),
    /// DeleteOptions, which hold no secrets.
    Options(Vec<u8>),
}

/// The audit event fields that are collected while the request is served.
#[derive(Clone, Default)]
pub(super) struct Details {
    pub(super) user: Option<User>,
    pub(super) impersonated_user: Option<User>,
    pub(super) impersonation_constraint: Option<String>,
    /// The fields of `objectRef` that come from the request body.
    pub(super) object_ref: Map,
    pub(super) status: Option<Status>,
    pub(super) request_body: Option<RequestBody>,
    /// The response as it was sent, before redaction.
    pub(super) response_body: Option<(Format, Vec<u8>)>,
    pub(super) annotations: BTreeMap<String, String>,
    /// Whether error messages and admission annotations could quote a Secret or a token.
    pub(super) handles_secrets: bool,
}

impl Details {
    pub(super) fn body_bytes(&self) -> usize {
        let request = self.request_body.as_ref().map_or(0, |body| match body {
            RequestBody::Object(bytes) | RequestBody::Options(bytes) => bytes.len(),
        });
        request
            + self.response_body.as_ref().map_or(0, |(_, bytes)| bytes.len())
            + self.annotations.values().map(String::len).sum::<usize>()
    }

    pub(super) fn discard_bodies(&mut self) {
        if self.request_body.take().is_some() {
            self.mark_as_truncated();
        }
        self.discard_response_body();
    }

    pub(super) fn discard_response_body(&mut self) {
        if self.response_body.take().is_some() {
            self.mark_as_truncated();
        }
    }

    pub(super) fn mark_as_truncated(&mut self) {
        self.annotations.insert(TRUNCATED.to_owned(), "true".to_owned());
    }

    pub(super) fn record_authorization(&mut self, allowed: bool, reason: &str) {
        let decision = if allowed { "allow" } else { "forbid" };
        self.annotations.insert(DECISION.to_owned(), decision.to_owned());
        self.annotations.insert("authorization.k8s.io/reason".to_owned(), reason.to_owned());
    }

    /// Removes the parts of an error that could quote a Secret or a token.
    fn redact_status(&mut self) {
        let is_unauthorized = self.annotations.get(DECISION).is_none_or(|it| it == "forbid");
        if let Some(status) = &mut self.status
            && self.handles_secrets
            && !is_unauthorized
            && status.code >= 400
            && !matches!(status.reason.as_str(), "NotFound" | "AlreadyExists")
        {
            redact::redact_status(status);
        }
    }
}

/// An audit event: one request at one audit stage, such as `ResponseComplete`.
#[derive(Clone)]
pub(super) struct Event {
    pub(super) request: Arc<AuditedRequest>,
    pub(super) level: Level,
    pub(super) stage: Stage,
    pub(super) omit_managed_fields: bool,
    pub(super) received_at: Timestamp,
    pub(super) stage_at: Timestamp,
    pub(super) details: Details,
}

/// An event with upstream's field names and order.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SerializedEvent<'a> {
    kind: &'static str,
    api_version: &'static str,
    level: Level,
    #[serde(rename = "auditID")]
    audit_id: &'a str,
    stage: Stage,
    #[serde(rename = "requestURI")]
    request_uri: String,
    verb: &'a str,
    user: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonated_user: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authentication_metadata: Option<Value>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    source_ips: Vec<IpAddr>,
    #[serde(skip_serializing_if = "str::is_empty")]
    user_agent: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    object_ref: Option<Map>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_object: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_object: Option<Value>,
    request_received_timestamp: String,
    stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: &'a BTreeMap<String, String>,
}

impl Event {
    /// Serializes the event, without Secret data and tokens.
    pub(super) fn redacted_json(&mut self) -> Vec<u8> {
        self.details.redact_status();

        let request = &*self.request;
        let details = &self.details;
        let constraint = details.impersonation_constraint.as_ref();
        let serialized = SerializedEvent {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: self.level,
            audit_id: &request.audit_id,
            stage: self.stage,
            request_uri: redact::redact_uri(&request.uri),
            verb: &request.route.verb,
            user: details.user.as_ref().map_or_else(|| json!({}), user_info),
            impersonated_user: details.impersonated_user.as_ref().map(user_info),
            authentication_metadata: constraint
                .map(|verb| json!({"impersonationConstraint": verb})),
            source_ips: request.source_ips.clone(),
            user_agent: &request.user_agent,
            object_ref: self.object_ref(),
            response_status: details.status.as_ref().map(response_status),
            request_object: self.request_object(),
            response_object: self.response_object(),
            request_received_timestamp: time::micros(self.received_at),
            stage_timestamp: time::micros(self.stage_at),
            annotations: &details.annotations,
        };

        // This cannot fail: all map keys are strings.
        serde_json::to_vec(&serialized).unwrap_or_default()
    }

    fn object_ref(&self) -> Option<Map> {
        let route = &self.request.route;
        let gvr = route.gvr.as_ref()?;

        let mut reference = self.details.object_ref.clone();
        for (field, value) in [
            ("resource", &gvr.resource),
            ("namespace", &route.namespace),
            ("name", &route.name),
            ("apiGroup", &gvr.group),
            ("apiVersion", &gvr.version),
            ("subresource", &route.subresource),
        ] {
            if !value.is_empty() {
                reference.insert(field.to_owned(), value.as_str().into());
            }
        }
        Some(reference)
    }

    fn request_object(&self) -> Option<Value> {
        match self.details.request_body.as_ref()? {
            RequestBody::Object(bytes) => Some(self.sanitize(serde_json::from_slice(bytes).ok()?)),
            RequestBody::Options(bytes) => serde_json::from_slice(bytes).ok(),
        }
    }

    fn response_object(&self) -> Option<Value> {
        let failure = self.details.status.as_ref().filter(|status| status.status == "Failure");
        if let Some(status) = failure {
            return (self.level == Level::RequestResponse).then(|| status.to_value());
        }

        let (format, bytes) = self.details.response_body.as_ref()?;
        let object = match format {
            Format::Json => serde_json::from_slice(bytes).ok()?,
            Format::Yaml => decode::yaml(bytes, None, decode::Validation::Ignore).ok()?.value,
            Format::Protobuf => {
                let (gvk, mut object) =
                    decode::protobuf(bytes, &|gvk| schema::builtin().root(gvk)).ok()?;
                meta::set(&mut object, &["apiVersion"], gvk.api_version());
                meta::set(&mut object, &["kind"], gvk.kind);
                object
            }
        };

        let is_status = object["kind"] == "Status" && object["apiVersion"] == "v1";
        Some(if is_status { object } else { self.sanitize(object) })
    }

    fn sanitize(&self, mut object: Value) -> Value {
        if self.omit_managed_fields {
            let items = object.get_mut("items").and_then(Value::as_array_mut);
            for item in items.into_iter().flatten() {
                meta::remove(item, &["metadata", "managedFields"]);
            }
            let rows = object.get_mut("rows").and_then(Value::as_array_mut);
            for row in rows.into_iter().flatten() {
                meta::remove(row, &["object", "metadata", "managedFields"]);
            }
            meta::remove(&mut object, &["metadata", "managedFields"]);
        }

        redact::redact_body(&self.request.route, &mut object);
        object
    }
}

fn response_status(status: &Status) -> Value {
    let mut value = status.to_value();
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, field| !matches!(name.as_str(), "apiVersion" | "kind") && field != "");
    }
    value
}
