//! The views of routes, Gateways and ingress classes.

use serde::Deserialize;

use super::network::LoadBalancer;

/// An Ingress, IngressRoute, HTTPRoute, GRPCRoute or Gateway. The fields of the other kinds are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteView {
    pub metadata: RouteMetadata,
    pub spec: RouteSpec,
    pub status: RouteStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteMetadata {
    pub generation: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteSpec {
    pub rules: Vec<RouteRule>,
    pub ingress_class_name: String,
    pub default_backend: Option<IngressBackend>,
    /// The entries of an Ingress. It is empty for the other kinds, which have an object here.
    pub tls: Vec<IngressTls>,
    pub hostnames: Vec<String>,
    pub parent_refs: Vec<ParentReference>,
    pub gateway_class_name: String,
    pub routes: Vec<TraefikRule>,
}

/// A rule of an Ingress, which has `host` and `http`, or of Gateway API, which has `backendRefs`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteRule {
    pub host: String,
    pub http: IngressPaths,
    pub backend_refs: Vec<BackendReference>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressPaths {
    pub paths: Vec<IngressPath>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressPath {
    pub path: String,
    pub path_type: String,
    pub backend: IngressBackend,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressBackend {
    pub service: ServiceBackend,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceBackend {
    pub name: String,
    pub port: Option<BackendPort>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BackendPort {
    pub number: Option<u16>,
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressTls {
    pub hosts: Vec<String>,
    pub secret_name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BackendReference {
    pub namespace: Option<String>,
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ParentReference {
    pub group: String,
    pub kind: String,
    pub namespace: Option<String>,
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TraefikRule {
    #[serde(rename = "match")]
    pub expression: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteStatus {
    pub load_balancer: LoadBalancer,
    pub addresses: Vec<GatewayAddress>,
    pub conditions: Vec<RouteCondition>,
    pub listeners: Vec<PartStatus>,
    pub parents: Vec<PartStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayAddress {
    pub value: String,
}

/// The status of one listener of a Gateway, or of a route at one of its parents.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PartStatus {
    pub conditions: Vec<RouteCondition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteCondition {
    #[serde(rename = "type")]
    pub name: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub observed_generation: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressClassView {
    pub spec: IngressClassSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressClassSpec {
    pub controller: String,
}
