//! The fields of the Gateway API kinds that clusterd reads.
//!
//! Enumerations are strings, so that a value from a later release is reported instead of failing to decode.
//! Only status is ever written, so a spec is not serialized.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use super::GROUP;
use super::conditions::Condition;
use crate::object::Value;
use crate::reconcile::{ObjectKey, custom_kind};

/// The fields of an object that have no field in its struct.
pub(super) type OtherFields = BTreeMap<String, IgnoredAny>;

/// Decodes a list that is cached. It would otherwise keep room for four items, and most have one.
fn without_spare_room<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let mut list = Vec::deserialize(deserializer)?;
    list.shrink_to_fit();
    Ok(list)
}

/// Defines a struct that an informer can cache.
macro_rules! resource {
    (
        $(#[$doc:meta])* $name:ident, $kind:literal, $plural:literal, $scope:ident,
        $spec:ty, $status:ty
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub(super) struct $name {
            pub(super) metadata: ObjectMeta,
            #[serde(skip_serializing)]
            pub(super) spec: $spec,
            pub(super) status: $status,
        }

        custom_kind!($name as $kind, "gateway.networking.k8s.io", "v1", $plural, $scope);
    };
}

resource! {
    GatewayClass, "GatewayClass", "gatewayclasses",
    ClusterResourceScope, ClassSpec, ClassStatus
}
resource! {
    Gateway, "Gateway", "gateways",
    NamespaceResourceScope, GatewaySpec, GatewayStatus
}
resource! {
    /// A route of any kind. The kinds differ only in which fields they have. Requests for one take their
    /// resource from [`RouteKind`].
    RouteObject, "HTTPRoute", "httproutes",
    NamespaceResourceScope, RouteSpec, RouteStatus
}
resource! {
    ReferenceGrant, "ReferenceGrant", "referencegrants",
    NamespaceResourceScope, GrantSpec, Value
}
resource! {
    BackendTlsPolicy, "BackendTLSPolicy", "backendtlspolicies",
    NamespaceResourceScope, PolicySpec, PolicyStatus
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RouteKind {
    Http,
    Grpc,
    Tls,
    Tcp,
    Udp,
}

impl RouteKind {
    pub(super) const ALL: [Self; 5] = [Self::Http, Self::Grpc, Self::Tls, Self::Tcp, Self::Udp];

    /// Whether its traffic is forwarded without being read as HTTP.
    pub(super) fn is_stream(self) -> bool {
        matches!(self, Self::Tls | Self::Tcp | Self::Udp)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTPRoute",
            Self::Grpc => "GRPCRoute",
            Self::Tls => "TLSRoute",
            Self::Tcp => "TCPRoute",
            Self::Udp => "UDPRoute",
        }
    }

    pub(super) fn plural(self) -> &'static str {
        match self {
            Self::Http => "httproutes",
            Self::Grpc => "grpcroutes",
            Self::Tls => "tlsroutes",
            Self::Tcp => "tcproutes",
            Self::Udp => "udproutes",
        }
    }
}

pub(super) type RouteKey = (RouteKind, ObjectKey);

/// A reference to an object. The defaults of `group` and `kind` depend on the field that holds it.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Reference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) port: Option<u16>,
}

impl Reference {
    /// Whether the reference is to this group and kind, which are also its defaults.
    pub(super) fn is_to(&self, group: &str, kind: &str) -> bool {
        self.group.as_deref().is_none_or(|own| own == group)
            && self.kind.as_deref().is_none_or(|own| own == kind)
    }

    /// The key of the target, for a reference from an object in `namespace`.
    pub(super) fn target_key(&self, namespace: &str) -> ObjectKey {
        ObjectKey::new(self.namespace.as_deref().unwrap_or(namespace), &self.name)
    }

    /// The target's kind as kubectl writes it, such as `Bucket.example.com`.
    pub(super) fn qualified_kind(&self) -> String {
        let kind = self.kind.as_deref().unwrap_or("");
        match self.group.as_deref() {
            None | Some("") => kind.to_owned(),
            Some(group) => format!("{kind}.{group}"),
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClassSpec {
    pub(super) controller_name: String,
    pub(super) parameters_ref: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClassStatus {
    pub(super) conditions: Vec<Condition>,
    pub(super) supported_features: Vec<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct GatewaySpec {
    pub(super) gateway_class_name: String,
    pub(super) listeners: Vec<ListenerSpec>,
    pub(super) addresses: Vec<Address>,
    pub(super) infrastructure: Value,
    pub(super) allowed_listeners: Value,
    pub(super) default_scope: Option<String>,
    pub(super) tls: OtherFields,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Address {
    #[serde(rename = "type")]
    pub(super) type_: Option<String>,
    pub(super) value: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ListenerSpec {
    pub(super) name: String,
    pub(super) hostname: String,
    pub(super) port: u16,
    pub(super) protocol: String,
    pub(super) tls: ListenerTls,
    pub(super) allowed_routes: AllowedRoutes,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ListenerTls {
    pub(super) mode: Option<String>,
    pub(super) certificate_refs: Vec<Reference>,
    pub(super) options: OtherFields,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AllowedRoutes {
    pub(super) kinds: Vec<Reference>,
    pub(super) namespaces: AllowedNamespaces,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AllowedNamespaces {
    pub(super) from: Option<String>,
    pub(super) selector: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct GatewayStatus {
    pub(super) addresses: Vec<Address>,
    pub(super) conditions: Vec<Condition>,
    pub(super) listeners: Vec<ListenerStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ListenerStatus {
    pub(super) name: String,
    pub(super) supported_kinds: Vec<Value>,
    pub(super) attached_routes: usize,
    pub(super) conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RouteSpec {
    pub(super) parent_refs: Vec<Reference>,
    pub(super) hostnames: Vec<String>,
    #[serde(deserialize_with = "without_spare_room")]
    pub(super) rules: Vec<Rule>,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

impl RouteSpec {
    /// The parent references that name a Gateway.
    pub(super) fn gateway_refs(&self) -> impl Iterator<Item = &Reference> {
        self.parent_refs.iter().filter(|parent| parent.is_to(GROUP, "Gateway"))
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Rule {
    pub(super) name: Option<String>,
    #[serde(deserialize_with = "without_spare_room")]
    pub(super) matches: Vec<Match>,
    #[serde(deserialize_with = "without_spare_room")]
    pub(super) filters: Vec<Filter>,
    #[serde(deserialize_with = "without_spare_room")]
    pub(super) backend_refs: Vec<BackendRef>,
    pub(super) timeouts: Timeouts,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Timeouts {
    pub(super) request: Option<String>,
    pub(super) backend_request: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Match {
    pub(super) path: Option<NamedValue>,
    pub(super) method: Option<MethodMatch>,
    pub(super) headers: Vec<NamedValue>,
    pub(super) query_params: Vec<NamedValue>,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum MethodMatch {
    Http(String),
    Grpc {
        #[serde(rename = "type")]
        type_: Option<String>,
        service: Option<String>,
        method: Option<String>,
    },
}

/// A match on a path, header or query parameter, or a header that a filter sets.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct NamedValue {
    #[serde(rename = "type")]
    pub(super) type_: Option<String>,
    pub(super) name: String,
    pub(super) value: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct BackendRef {
    #[serde(flatten)]
    pub(super) target: Reference,
    pub(super) weight: Option<u32>,
    #[serde(deserialize_with = "without_spare_room")]
    pub(super) filters: Vec<Filter>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Filter {
    #[serde(rename = "type")]
    pub(super) type_: String,
    pub(super) request_header_modifier: HeaderFilter,
    pub(super) response_header_modifier: HeaderFilter,
    pub(super) request_redirect: UrlFilter,
    pub(super) url_rewrite: UrlFilter,
    pub(super) cors: CorsFilter,
    pub(super) extension_ref: Reference,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct HeaderFilter {
    pub(super) set: Vec<NamedValue>,
    pub(super) add: Vec<NamedValue>,
    pub(super) remove: Vec<String>,
}

/// The parameters of a redirect or a rewrite.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct UrlFilter {
    pub(super) scheme: Option<String>,
    pub(super) hostname: Option<String>,
    pub(super) port: Option<u16>,
    pub(super) path: Option<PathReplacement>,
    pub(super) status_code: Option<u16>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PathReplacement {
    #[serde(rename = "type")]
    pub(super) type_: String,
    pub(super) replace_full_path: String,
    pub(super) replace_prefix_match: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CorsFilter {
    pub(super) allow_origins: Vec<String>,
    pub(super) allow_methods: Vec<String>,
    pub(super) allow_headers: Vec<String>,
    pub(super) expose_headers: Vec<String>,
    pub(super) allow_credentials: bool,
    pub(super) max_age: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct RouteStatus {
    pub(super) parents: Vec<ParentStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ParentStatus {
    pub(super) parent_ref: Reference,
    pub(super) controller_name: String,
    pub(super) conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct GrantSpec {
    pub(super) from: Vec<Reference>,
    pub(super) to: Vec<Reference>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PolicySpec {
    pub(super) target_refs: Vec<Reference>,
    pub(super) validation: Validation,
    pub(super) options: OtherFields,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Validation {
    pub(super) ca_certificate_refs: Vec<Reference>,
    #[serde(rename = "wellKnownCACertificates")]
    pub(super) well_known_ca_certificates: String,
    pub(super) hostname: String,
    pub(super) subject_alt_names: Vec<SubjectAltName>,
    #[serde(flatten)]
    pub(super) other: OtherFields,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SubjectAltName {
    #[serde(rename = "type")]
    pub(super) type_: String,
    pub(super) hostname: String,
    pub(super) uri: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct PolicyStatus {
    pub(super) ancestors: Vec<AncestorStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AncestorStatus {
    pub(super) ancestor_ref: Reference,
    pub(super) controller_name: String,
    pub(super) conditions: Vec<Condition>,
}
