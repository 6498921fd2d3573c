//! What Gateways and routes claim. See [`crate::ingress::claims`].
//!
//! A route has all its matches on all its hosts and parents, so each of the three is stamped by itself.

use serde::Deserialize;

use super::resources::{
    Gateway, ListenerSpec, Match, MethodMatch, NamedValue, Reference, RouteObject,
};
use crate::ingress::claims::{ClaimKey, Claims};
use crate::ingress::table::HostMatch;
use crate::object::Value;

/// The resources whose objects claim hosts.
pub(crate) const CLAIMING_RESOURCES: [&str; 6] =
    ["gateways", "httproutes", "grpcroutes", "tlsroutes", "tcproutes", "udproutes"];

/// Returns the claims of an object of one of the [`CLAIMING_RESOURCES`]. It has none if it is malformed.
pub(crate) fn claims_of(resource: &str, object: &Value) -> Claims {
    let claims = match resource {
        "gateways" => Gateway::deserialize(object).map(|gateway| gateway_claims(&gateway)),
        _ => RouteObject::deserialize(object).map(|route| route_claims(&route)),
    };
    claims.unwrap_or_default()
}

fn gateway_claims(gateway: &Gateway) -> Claims {
    let mut claims = Claims::default();
    for listener in &gateway.spec.listeners {
        claims.add(&HostMatch::gateway(&listener.hostname), listener_key(gateway, listener));
    }

    claims
}

fn route_claims(route: &RouteObject) -> Claims {
    let mut claims = Claims::default();
    for host in route_hosts(route) {
        claims.add(&host, ClaimKey::of_host(&host));
    }
    for parent in route.spec.gateway_refs() {
        claims.add_on_all_hosts(parent_key(parent));
    }
    for rule in &route.spec.rules {
        if rule.matches.is_empty() {
            claims.add_on_all_hosts(match_key(&Match::default()));
        }
        rule.matches.iter().for_each(|spec| claims.add_on_all_hosts(match_key(spec)));
    }

    claims
}

pub(super) fn route_hosts(route: &RouteObject) -> Vec<HostMatch> {
    if route.spec.hostnames.is_empty() {
        return vec![HostMatch::Any];
    }
    route.spec.hostnames.iter().map(|name| HostMatch::gateway(name)).collect()
}

pub(super) fn listener_key(gateway: &Gateway, listener: &ListenerSpec) -> ClaimKey {
    let class = &gateway.spec.gateway_class_name;
    ClaimKey::new(&["listener", class, &listener.hostname, &listener.port.to_string()])
}

pub(super) fn parent_key(parent: &Reference) -> ClaimKey {
    let namespace = parent.namespace.as_deref().unwrap_or_default();
    let section = parent.section_name.as_deref().unwrap_or_default();
    let port = parent.port.unwrap_or(0).to_string();
    ClaimKey::new(&["parent", namespace, &parent.name, section, &port])
}

pub(super) fn match_key(spec: &Match) -> ClaimKey {
    let mut parts = vec!["match"];
    match &spec.method {
        Some(MethodMatch::Http(method)) => parts.push(method),
        Some(MethodMatch::Grpc { type_, service, method }) => {
            parts.extend([type_, service, method].map(|part| part.as_deref().unwrap_or_default()));
        }
        None => {}
    }
    for NamedValue { type_, name, value } in
        spec.path.iter().chain(&spec.headers).chain(&spec.query_params)
    {
        parts.extend([type_.as_deref().unwrap_or_default(), name.as_str(), value.as_str()]);
    }

    ClaimKey::new(&parts)
}
