//! Selects the endpoints of a Service port by readiness, topology hints and traffic policy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use super::{
    FrontendEndpoints, NodeInfo, Protocol, ServiceState, is_external_traffic_local, parse_address,
};
use crate::net::proxy::topology::{Hints, Preference};
use crate::stdx::net::ip::{Family, HasFamily};

/// The endpoints of one Service port, sorted.
#[derive(Debug, Default)]
pub(super) struct Backends {
    /// The endpoints on any node, limited by the topology hints.
    pub(super) all: Vec<SocketAddr>,
    pub(super) local: Vec<SocketAddr>,
}

/// The readiness of an endpoint. Terminating endpoints that are still serving receive traffic only if no
/// endpoint is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readiness {
    /// Not ready. Only the Services of stacks use such an endpoint, and only if they have no better one.
    Unhealthy,
    /// Terminating but still serving.
    ServingTerminating,
    Ready,
}

pub(super) fn endpoint_readiness(endpoint: &Endpoint) -> Option<Readiness> {
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    let terminating = conditions.terminating.unwrap_or(false);
    match conditions.ready.unwrap_or(true) {
        true => Some(Readiness::Ready),
        false if terminating && conditions.serving.unwrap_or(true) => {
            Some(Readiness::ServingTerminating)
        }
        false if terminating => None,
        false => Some(Readiness::Unhealthy),
    }
}

/// An endpoint that could get traffic. Of two entries for one address, the greater one applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    readiness: Readiness,
    is_local: bool,
    hints: Hints,
}

type Candidates = BTreeMap<SocketAddr, Candidate>;

fn find_candidates(
    state: &ServiceState,
    port: &ServicePort,
    protocol: Protocol,
    node: &NodeInfo,
    zone: Option<&str>,
) -> Candidates {
    let mut found = Candidates::new();
    let takes_unhealthy = state.takes_unhealthy_endpoints();

    for slice in state.proxied_slices(node.family()) {
        let Some(number) = target_port(slice, port, protocol) else { continue };

        for endpoint in slice.endpoints.iter().flatten() {
            let Some(readiness) = endpoint_readiness(endpoint) else { continue };
            if readiness == Readiness::Unhealthy && !takes_unhealthy {
                continue;
            }

            let Some(text) = endpoint.addresses.first() else { continue };
            let Some(address) = parse_address(text, node.family()) else { continue };
            let candidate = Candidate {
                readiness,
                is_local: endpoint.node_name.as_deref() == Some(&*node.name),
                hints: Hints::of(endpoint, &node.name, zone),
            };

            // An endpoint may appear in two EndpointSlices while it moves from one to the other.
            let entry = found.entry(SocketAddr::new(address, number));
            entry.and_modify(|old| *old = candidate.max(*old)).or_insert(candidate);
        }
    }

    // A version on trial gets no traffic while a healthy one serves, on whichever node.
    if found.values().any(|candidate| candidate.readiness > Readiness::Unhealthy) {
        found.retain(|_, candidate| candidate.readiness > Readiness::Unhealthy);
    }
    found
}

/// Returns the endpoints of a Service port that could get traffic, wherever they are.
pub(crate) fn serving_endpoints(
    state: &ServiceState,
    port: &ServicePort,
    protocol: Protocol,
    family: Family,
) -> BTreeSet<SocketAddr> {
    let any_node = NodeInfo { name: String::new(), dns: family.unspecified() };
    find_candidates(state, port, protocol, &any_node, None).into_keys().collect()
}

/// Returns the port on which a slice's endpoints serve a Service port.
fn target_port(slice: &EndpointSlice, port: &ServicePort, protocol: Protocol) -> Option<u16> {
    let name = port.name.as_deref().unwrap_or("");
    let found = slice.ports.iter().flatten().find(|other| {
        other.name.as_deref().unwrap_or("") == name
            && Protocol::parse(other.protocol.as_deref()) == Some(protocol)
    })?;

    u16::try_from(found.port?).ok()
}

/// Returns the eligible endpoints that have the best readiness among them.
fn most_ready(found: &Candidates, is_eligible: impl Fn(&Candidate) -> bool) -> Vec<SocketAddr> {
    let eligible = found.iter().filter(|(_, candidate)| is_eligible(candidate));
    let best = eligible.clone().map(|(_, candidate)| candidate.readiness).max();

    eligible
        .filter(|(_, candidate)| Some(candidate.readiness) == best)
        .map(|(address, _)| *address)
        .collect()
}

impl Backends {
    pub(super) fn for_service_port(
        state: &ServiceState,
        port: &ServicePort,
        protocol: Protocol,
        node: &NodeInfo,
        zone: Option<&str>,
    ) -> Self {
        let found = find_candidates(state, port, protocol, node, zone);
        let ready = found.values().filter(|candidate| candidate.readiness == Readiness::Ready);
        let preference = Preference::of(ready.map(|candidate| candidate.hints));

        Self {
            all: most_ready(&found, |candidate| preference.admits(candidate.hints)),
            local: most_ready(&found, |candidate| candidate.is_local),
        }
    }

    /// Returns the endpoints for traffic to the cluster IP.
    pub(super) fn internal_targets(&self, spec: &ServiceSpec) -> FrontendEndpoints<'_> {
        let local = spec.internal_traffic_policy.as_deref() == Some("Local");
        let all = if local { &self.local } else { &self.all };
        FrontendEndpoints { has_endpoints: !self.all.is_empty(), all, local: None, spare: false }
    }

    /// Returns the endpoints for traffic to node ports, external IPs and load balancer IPs.
    pub(super) fn external_targets(&self, spec: &ServiceSpec) -> FrontendEndpoints<'_> {
        let local = is_external_traffic_local(spec).then_some(&*self.local);
        FrontendEndpoints {
            has_endpoints: !self.all.is_empty(),
            all: &self.all,
            local,
            spare: false,
        }
    }
}
