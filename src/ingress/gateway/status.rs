//! Computes the status of GatewayClasses, Gateways and routes.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use super::addresses::Addresses;
use super::attachment::Attachment;
use super::certificates::Validity;
use super::conditions::{Condition, Problem, merge_conditions};
use super::gateways::{ResolvedGateway, ResolvedListener, resolve_class};
use super::resources::{
    Address, ClassStatus, Gateway, GatewayClass, GatewayStatus, ListenerStatus, ParentStatus,
    RouteObject, RouteStatus,
};
use super::rules::TranslatedRules;
use super::{CONTROLLER_NAME, GROUP};
use crate::ingress::table::ServicePort;
use crate::reconcile::{Informer, ObjectKey};

/// The API's limit on `status.addresses`.
const ADDRESSES_MAX: usize = 16;

/// The conformance features that clusterd implements, in ascending order as the API requires.
const SUPPORTED_FEATURES: [&str; 38] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendRequestRedirect",
    "HTTPRouteBackendTimeout",
    "HTTPRouteBackendURLRewrite",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

/// Returns the new status of one of our classes, or `None` if it is current.
pub(super) fn class_status(
    class: &GatewayClass,
    has_features: bool,
    now: &str,
) -> Option<ClassStatus> {
    let problem = resolve_class(class).err();
    let accepted = Condition::true_unless("Accepted", problem.as_ref(), "The class is accepted");
    let old = &class.status;
    let generation = class.metadata.generation;
    let features: &[&str] = if has_features { &SUPPORTED_FEATURES } else { &[] };
    let status = ClassStatus {
        conditions: merge_conditions(&old.conditions, vec![accepted], generation, now),
        supported_features: features.iter().map(|name| json!({"name": name})).collect(),
    };

    (*old != status).then_some(status)
}

/// What a Gateway's status depends on besides Gateway API objects.
pub(super) struct GatewayInputs<'a> {
    /// The addresses of the serving nodes.
    pub(super) node_addresses: &'a [String],
    pub(super) certificate_validity: &'a dyn Fn(&ObjectKey) -> Option<Validity>,
    /// The number of routes that are attached to the listener with this name.
    pub(super) attached_routes: &'a dyn Fn(&str) -> usize,
    pub(super) now: &'a str,
}

/// Returns `None` while a Secret has not been read yet.
pub(super) fn gateway_status(
    object: &Gateway,
    gateway: &ResolvedGateway,
    inputs: &GatewayInputs<'_>,
) -> Option<GatewayStatus> {
    let merge = |old: &[Condition], new| merge_conditions(old, new, gateway.generation, inputs.now);
    let unserved = match (&gateway.rejection, &gateway.addresses) {
        (Some(problem), _) => Some(Problem::new("Invalid", problem.message.clone())),
        (None, Addresses::Unassigned(problem)) => Some(problem.clone()),
        (None, _) if inputs.node_addresses.is_empty() => {
            Some(Problem::new("NoResources", "no node is available to serve the Gateway"))
        }
        (None, _) => None,
    };

    let mut listeners = Vec::new();
    let mut has_valid_listener = false;
    for listener in &gateway.listeners {
        let ListenerProblems { unresolved, invalid } = check_certificates(listener, inputs)?;
        has_valid_listener |= invalid.is_none();

        let pending = unserved.as_ref().map(|problem| {
            let reason = if gateway.rejection.is_some() { "Invalid" } else { "Pending" };
            Problem::new(reason, problem.message.clone())
        });
        let conditions = listener_conditions(listener, unresolved, invalid.or(pending));

        let old = object.status.listeners.iter().find(|old| old.name == listener.name);
        let kinds = listener.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind.name()}));
        listeners.push(ListenerStatus {
            name: listener.name.clone(),
            supported_kinds: kinds.collect(),
            attached_routes: (inputs.attached_routes)(&listener.name),
            conditions: merge(old.map_or(&[], |old| &old.conditions), conditions),
        });
    }

    let problem = unserved.or_else(|| {
        (!has_valid_listener).then(|| Problem::new("Invalid", "no listener can be served"))
    });
    let message = match gateway.addresses {
        Addresses::Nodes => "Served at the nodes' addresses, with Ingresses and other Gateways",
        _ => "Served at its own addresses, on the nodes to which the network delivers them",
    };

    let programmed = Condition::true_unless("Programmed", problem.as_ref(), message);
    let conditions = merge(&object.status.conditions, vec![gateway_accepted(gateway), programmed]);
    let addresses = status_addresses(gateway, inputs.node_addresses);
    Some(GatewayStatus { addresses, conditions, listeners })
}

/// A Gateway's own addresses are listed even while it is not served, so that it keeps them.
fn status_addresses(gateway: &ResolvedGateway, nodes: &[String]) -> Vec<Address> {
    let values: Vec<String> = match &gateway.addresses {
        Addresses::Dedicated(addresses) => addresses.iter().map(ToString::to_string).collect(),
        Addresses::Nodes if gateway.rejection.is_none() => {
            nodes.iter().take(ADDRESSES_MAX).cloned().collect()
        }
        Addresses::Nodes | Addresses::Unassigned(_) => Vec::new(),
    };

    values.into_iter().map(typed_address).collect()
}

fn typed_address(value: String) -> Address {
    let type_ = if value.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" };
    Address { type_: Some(type_.to_owned()), value }
}

struct ListenerProblems {
    /// The first reference that cannot be resolved.
    unresolved: Option<Problem>,
    /// Why the listener cannot be served.
    invalid: Option<Problem>,
}

/// Returns `None` while a Secret has not been read yet.
fn check_certificates(
    listener: &ResolvedListener,
    inputs: &GatewayInputs<'_>,
) -> Option<ListenerProblems> {
    let mut unresolved = listener.unresolved.clone();
    let mut lacks_certificate = listener.terminates_tls();
    for secret in &listener.certificates {
        match (inputs.certificate_validity)(secret)? {
            Ok(()) => lacks_certificate = false,
            Err(error) => {
                let message = format!("Secret {secret}: {error}");
                unresolved.get_or_insert(Problem::new("InvalidCertificateRef", message));
            }
        }
    }

    let invalid = match &listener.rejection {
        Some(problem) => Some(problem.message.as_str()),
        None => lacks_certificate.then_some("the listener has no usable certificate"),
    };
    let invalid = invalid.map(|message| Problem::new("Invalid", message));
    Some(ListenerProblems { unresolved, invalid })
}

fn listener_conditions(
    listener: &ResolvedListener,
    unresolved: Option<Problem>,
    not_programmed: Option<Problem>,
) -> Vec<Condition> {
    let rejection = listener.rejection.as_ref();
    let conflicts = ["HostnameConflict", "ProtocolConflict"];
    let conflicted = match rejection.filter(|problem| conflicts.contains(&problem.reason)) {
        Some(problem) => Condition::new("Conflicted", true, problem.reason, &problem.message),
        None => Condition::new("Conflicted", false, "NoConflicts", "The listener has no conflicts"),
    };
    vec![
        Condition::true_unless("Accepted", rejection, "The listener is accepted"),
        Condition::true_unless("Programmed", not_programmed.as_ref(), "The listener is served"),
        Condition::true_unless("ResolvedRefs", unresolved.as_ref(), "All references are resolved"),
        conflicted,
    ]
}

fn gateway_accepted(gateway: &ResolvedGateway) -> Condition {
    let describe = |listener: &ResolvedListener| {
        Some(format!("listener {}: {}", listener.name, listener.rejection.as_ref()?.message))
    };
    let rejected: Vec<_> = gateway.listeners.iter().filter_map(describe).collect();

    if gateway.rejection.is_some() || rejected.is_empty() {
        let problem = gateway.rejection.as_ref();
        return Condition::true_unless("Accepted", problem, "The Gateway is accepted");
    }
    let has_accepted_listener = rejected.len() < gateway.listeners.len();
    Condition::new("Accepted", has_accepted_listener, "ListenersNotValid", &rejected.join("; "))
}

/// Returns why a route is not accepted by any parent: it is too large, or all of its rules are invalid.
pub(super) fn route_rejection(route: &RouteObject, rules: &TranslatedRules) -> Option<Problem> {
    if let Some(exceeded) = &rules.exceeded {
        return Some(Problem::new("LimitExceeded", format!("the route is not served: {exceeded}")));
    }

    let invalid = &rules.invalid_rules;
    let is_invalid = !invalid.is_empty() && invalid.len() == route.spec.rules.len();
    is_invalid.then(|| Problem::new("UnsupportedValue", invalid.join("; ")))
}

/// Returns a route's status with one entry per attachment. Other controllers' entries keep their place.
pub(super) fn route_status(
    route: &RouteObject,
    attachments: &[Attachment<'_>],
    rules: &TranslatedRules,
    services: &Informer<Service>,
    now: &str,
) -> RouteStatus {
    let rejection = route_rejection(route, rules);
    let unresolved = rules.unresolved.clone().or_else(|| {
        rules.services.iter().find_map(|(key, port)| check_service(services, key, port).err())
    });

    let mut parents = route.status.parents.clone();
    parents.retain(|old| {
        old.controller_name != CONTROLLER_NAME
            || attachments.iter().any(|attachment| *attachment.parent == old.parent_ref)
    });

    for attachment in attachments {
        let rejection = attachment.listeners.as_ref().err().or(rejection.as_ref());
        let mut conditions = vec![
            Condition::true_unless("Accepted", rejection, "The route is accepted"),
            Condition::true_unless(
                "ResolvedRefs",
                unresolved.as_ref(),
                "All references are resolved",
            ),
        ];
        if rejection.is_none() && !rules.invalid_rules.is_empty() {
            let message = format!("Dropped Rule {}", rules.invalid_rules.join("; "));
            conditions.push(Condition::new("PartiallyInvalid", true, "UnsupportedValue", &message));
        }

        let position = parents.iter().position(|old| {
            old.controller_name == CONTROLLER_NAME && old.parent_ref == *attachment.parent
        });
        let position = position.unwrap_or_else(|| {
            parents.push(ParentStatus {
                parent_ref: attachment.parent.clone(),
                controller_name: CONTROLLER_NAME.to_owned(),
                conditions: Vec::new(),
            });
            parents.len() - 1
        });

        let old = &mut parents[position].conditions;
        *old = merge_conditions(old, conditions, route.metadata.generation, now);
    }
    RouteStatus { parents }
}

fn check_service(
    services: &Informer<Service>,
    key: &ObjectKey,
    port: &ServicePort,
) -> Result<(), Problem> {
    let Some(service) = services.get_by_key(key) else {
        return Err(Problem::new("BackendNotFound", format!("Service {key} does not exist")));
    };

    let is_external = service.spec.iter().any(|spec| spec.type_.as_deref() == Some("ExternalName"));
    let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let protocol = port.protocol();
    let has_port = ports.any(|own| {
        matches!(port, ServicePort::Number(it) | ServicePort::Udp(it) if own.port == i32::from(*it))
            && own.protocol.as_deref().unwrap_or("TCP") == protocol
    });
    if has_port || is_external {
        return Ok(());
    }
    Err(Problem::new("BackendNotFound", format!("Service {key} has no {protocol} port {port}")))
}
