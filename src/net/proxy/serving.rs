//! Remembers the endpoints that may keep their UDP flows, although they may get no new ones.
//!
//! As in kube-proxy, a flow stays with its endpoint for as long as that endpoint is serving. For example, a
//! game server that is terminating can finish its match, as it could over TCP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::flows::{Flow, frontend_of};
use super::planner::{self, Elements, Frontend, Protocol, ServiceState};
use crate::reconcile::ObjectKey;
use crate::stdx::net::ip::{Family, HasFamily};

/// One UDP port of a Service.
#[derive(PartialEq)]
struct ServingPort {
    frontends: Vec<Frontend>,
    endpoints: BTreeSet<SocketAddr>,
}

/// The UDP ports of all Services in one IP family.
#[derive(Default)]
pub(super) struct ServingEndpoints(BTreeMap<ObjectKey, Vec<ServingPort>>);

impl ServingEndpoints {
    /// Records a Service with its planned `elements`. Returns the frontends whose flows may have become
    /// stale. The end of a terminating endpoint changes no element, so nothing else would notice it.
    pub(super) fn set(
        &mut self,
        key: &ObjectKey,
        state: Option<&ServiceState>,
        elements: &Elements,
        family: Family,
    ) -> Vec<Frontend> {
        let new = state.map(|state| udp_ports(state, elements, family)).unwrap_or_default();
        let old = self.0.remove(key).unwrap_or_default();

        let changed = old.into_iter().filter(|port| !new.contains(port));
        let frontends = changed.flat_map(|port| port.frontends).collect();

        if !new.is_empty() {
            self.0.insert(key.clone(), new);
        }
        frontends
    }

    /// Returns a test of whether a flow leads to a serving endpoint of the frontend that it was sent to.
    pub(super) fn matcher(&self) -> impl Fn(&Flow) -> bool {
        let mut by_frontend = BTreeMap::<Frontend, &BTreeSet<SocketAddr>>::new();
        for port in self.0.values().flatten() {
            by_frontend.extend(port.frontends.iter().map(|frontend| (*frontend, &port.endpoints)));
        }

        move |flow: &Flow| {
            let exact =
                Frontend { address: flow.to.ip(), protocol: Protocol::Udp, port: flow.to.port() };
            let node_port = Frontend { address: flow.to.family().unspecified(), ..exact };

            let endpoints = by_frontend.get(&exact).or_else(|| by_frontend.get(&node_port));
            endpoints.is_some_and(|endpoints| endpoints.contains(&flow.from))
        }
    }
}

fn udp_ports(state: &ServiceState, elements: &Elements, family: Family) -> Vec<ServingPort> {
    let mut by_number = BTreeMap::<i32, BTreeSet<Frontend>>::new();
    for frontend in elements.keys().filter_map(|key| frontend_of(key, family, Protocol::Udp)) {
        by_number.entry(frontend.port.into()).or_default().insert(frontend);
    }

    let mut found = Vec::new();
    for port in state.service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
        if Protocol::parse(port.protocol.as_deref()) != Some(Protocol::Udp) {
            continue;
        }

        // A node port has the unspecified address.
        let addresses = by_number.get(&port.port).into_iter().flatten();
        let addresses = addresses.filter(|frontend| !frontend.address.is_unspecified());
        let node_port = port.node_port.and_then(|number| by_number.get(&number));
        let node_port = node_port.into_iter().flatten();
        let node_port = node_port.filter(|frontend| frontend.address.is_unspecified());

        found.push(ServingPort {
            frontends: addresses.chain(node_port).copied().collect(),
            endpoints: planner::serving_endpoints(state, port, Protocol::Udp, family),
        });
    }
    found
}
