//! Chooses the addresses of a Service's port from its EndpointSlices.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::ingress::addresses::is_node_local;
use crate::stdx::net::ip::{DualStack, Family, HasFamily as _};

/// An endpoint of one port.
pub(super) struct PortEndpoint<'a> {
    pub address: SocketAddr,
    is_ready: bool,
    /// Whether it is ready, or is terminating and still serves.
    pub is_serving: bool,
    /// The name of the pod.
    target: Option<&'a str>,
}

impl<'a> PortEndpoint<'a> {
    fn new(endpoint: &'a Endpoint, port: u16) -> Option<Self> {
        let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        let is_ready = conditions.ready != Some(false);
        let is_draining = conditions.terminating == Some(true) && conditions.serving != Some(false);

        Some(Self {
            address: SocketAddr::new(ip.to_canonical(), port),
            is_ready,
            is_serving: is_ready || is_draining,
            target: endpoint.target_ref.as_ref().and_then(|target| target.name.as_deref()),
        })
    }
}

fn serving_endpoints<'a>(
    slices: &'a [Arc<EndpointSlice>],
    port_name: &str,
    family: Family,
) -> Vec<PortEndpoint<'a>> {
    let mut endpoints = port_endpoints(slices, port_name, family);
    endpoints.retain(|endpoint| endpoint.is_serving);
    endpoints
}

/// Lists the endpoints of a port in one family.
pub(super) fn port_endpoints<'a>(
    slices: &'a [Arc<EndpointSlice>],
    port_name: &str,
    family: Family,
) -> Vec<PortEndpoint<'a>> {
    let mut found = Vec::new();
    for slice in slices.iter().filter(|slice| slice.address_type == family.name()) {
        let mut ports = slice.ports.iter().flatten();
        let port = ports.find(|port| port.name.as_deref().unwrap_or_default() == port_name);
        let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { continue };

        let endpoints = slice.endpoints.iter().flatten();
        found.extend(endpoints.filter_map(|endpoint| PortEndpoint::new(endpoint, port)));
    }

    found.retain(|endpoint| endpoint.address.family() == family);
    found
}

/// Returns the ready endpoints of a port or, if there are none, the terminating ones that still serve.
///
/// A pod that is listed in both families counts once, with its address in the cluster's primary family.
pub(super) fn usable_addresses(
    slices: &[Arc<EndpointSlice>],
    port_name: &str,
    families: DualStack<Family>,
) -> Vec<SocketAddr> {
    let mut endpoints = serving_endpoints(slices, port_name, families.primary());
    if let Some(secondary) = families.secondary() {
        let listed: HashSet<&str> = endpoints.iter().filter_map(|it| it.target).collect();
        let others = serving_endpoints(slices, port_name, secondary).into_iter();
        endpoints.extend(others.filter(|it| it.target.is_none_or(|pod| !listed.contains(pod))));
    }

    endpoints.retain(|endpoint| !is_node_local(endpoint.address.ip()));
    if endpoints.iter().any(|endpoint| endpoint.is_ready) {
        endpoints.retain(|endpoint| endpoint.is_ready);
    }

    let mut addresses: Vec<SocketAddr> = endpoints.iter().map(|it| it.address).collect();
    addresses.sort();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(family: Family, pod: &str, address: &str) -> Arc<EndpointSlice> {
        let slice = json!({"addressType": family.name(), "ports": [{"port": 80}],
            "endpoints": [{"addresses": [address], "targetRef": {"name": pod}}]});
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    #[test]
    fn each_pod_counts_once_in_the_families_of_the_cluster() {
        use Family::{V4, V6};

        let slices = [
            slice(V4, "both", "10.42.0.1"),
            slice(V6, "both", "fd00::1"),
            slice(V4, "four", "10.42.0.4"),
            slice(V6, "six", "fd00::6"),
            slice(V6, "mapped", "::ffff:10.42.0.9"),
            slice(V6, "loopback", "::1"),
        ];

        for (families, expected) in [
            (vec![V4], "[10.42.0.1:80, 10.42.0.4:80]"),
            (vec![V6], "[[fd00::1]:80, [fd00::6]:80]"),
            (vec![V4, V6], "[10.42.0.1:80, 10.42.0.4:80, [fd00::6]:80]"),
            (vec![V6, V4], "[10.42.0.4:80, [fd00::1]:80, [fd00::6]:80]"),
        ] {
            let families = DualStack::first_of_each(families).unwrap();
            assert_eq!(format!("{:?}", usable_addresses(&slices, "", families)), expected);
        }
    }
}
