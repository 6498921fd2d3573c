//! The fields of Traefik's IngressRoute and Middleware that a stack sets.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

use crate::compose::routes::proxy::API_VERSION;
use crate::object::Value;

pub(super) type IngressRoute = Custom<IngressRouteSpec>;
/// The spec has one entry, with the middleware's type and its settings.
pub(super) type Middleware = Custom<BTreeMap<String, Value>>;

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Custom<Spec> {
    api_version: &'static str,
    pub kind: &'static str,
    pub metadata: ObjectMeta,
    spec: Spec,
}

impl IngressRoute {
    pub(super) fn new(metadata: ObjectMeta, has_tls: bool, route: Route) -> Self {
        let spec = IngressRouteSpec {
            entry_points: [if has_tls { "websecure" } else { "web" }],
            tls: has_tls.then_some(Tls {}),
            routes: [route],
        };
        Self { api_version: API_VERSION, kind: "IngressRoute", metadata, spec }
    }
}

impl Middleware {
    /// `kind` is the middleware's type, such as `basicAuth`.
    pub(super) fn new(metadata: ObjectMeta, kind: String, settings: Value) -> Self {
        let spec = [(kind, settings)].into();
        Self { api_version: API_VERSION, kind: "Middleware", metadata, spec }
    }
}

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct IngressRouteSpec {
    entry_points: [&'static str; 1],
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<Tls>,
    routes: [Route; 1],
}

/// Turns on TLS. It names no certificate, because the stack's Ingress does.
#[derive(PartialEq, Serialize)]
struct Tls {}

#[derive(Clone, PartialEq, Serialize)]
pub(super) struct Route {
    pub kind: &'static str,
    #[serde(rename = "match")]
    pub rule: String,
    pub services: [RouteService; 1],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub middlewares: Vec<MiddlewareReference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub syntax: Option<&'static str>,
}

#[derive(Clone, PartialEq, Serialize)]
pub(super) struct RouteService {
    /// The other fields, such as `scheme`.
    #[serde(flatten)]
    pub settings: Value,
    pub name: String,
    pub port: Option<u16>,
}

#[derive(Clone, PartialEq, Serialize)]
pub(super) struct MiddlewareReference {
    pub name: String,
}
