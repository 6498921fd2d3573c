//! Selects the endpoints of a Service port by readiness, topology hints and traffic policy.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::Endpoint;

use super::{FrontendEndpoints, NodeInfo, Protocol, ServiceState, is_external_traffic_local};
use crate::net::proxy::topology::{Hints, Preference};

/// The endpoints of one Service port.
#[derive(Debug, Default)]
pub(super) struct Backends {
    /// The endpoints on any node, limited by the topology hints.
    pub(super) all: Vec<SocketAddrV4>,
    pub(super) local: Vec<SocketAddrV4>,
}

/// The readiness of an endpoint. Terminating endpoints that are still serving receive traffic only if no
/// endpoint is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readiness {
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
        false => None,
    }
}

impl Backends {
    pub(super) fn for_service_port(
        state: &ServiceState,
        port: &ServicePort,
        protocol: Protocol,
        node: &NodeInfo,
        zone: Option<&str>,
    ) -> Self {
        let mut found = BTreeMap::new();
        for slice in state.proxied_slices() {
            let named = slice.ports.iter().flatten().find(|candidate| {
                let name = candidate.name.as_deref().unwrap_or("");
                name == port.name.as_deref().unwrap_or("")
                    && Protocol::parse(candidate.protocol.as_deref()) == Some(protocol)
            });
            let number = named.and_then(|found| found.port).and_then(|n| u16::try_from(n).ok());
            let Some(number) = number else { continue };
            for endpoint in slice.endpoints.iter().flatten() {
                let local = endpoint.node_name.as_deref() == Some(&*node.name);
                let address = endpoint.addresses.first().and_then(|text| text.parse().ok());
                if let (Some(level), Some(address)) = (endpoint_readiness(endpoint), address) {
                    // An endpoint may appear in two EndpointSlices while it moves from one to the other.
                    let entry = found.entry(SocketAddrV4::new(address, number));
                    let current = (level, local, Hints::of(endpoint, &node.name, zone));
                    entry.and_modify(|old| *old = current.max(*old)).or_insert(current);
                }
            }
        }
        let ready = found.values().filter(|(level, ..)| *level == Readiness::Ready);
        let preference = Preference::of(ready.map(|(.., hints)| *hints));
        let best = |local_only: bool| {
            let selected = |local, hints| if local_only { local } else { preference.admits(hints) };
            let candidates =
                || found.iter().filter(|(_, (_, local, hints))| selected(*local, *hints));
            let best = candidates().map(|(_, (level, ..))| *level).max();
            candidates()
                .filter(|(_, (level, ..))| Some(*level) == best)
                .map(|(address, _)| *address)
                .collect()
        };
        Self { all: best(false), local: best(true) }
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
