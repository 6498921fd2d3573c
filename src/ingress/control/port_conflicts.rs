//! Finds the Services and pods that take a port of the ingress on a node.
//!
//! Their traffic is translated before it reaches a socket, so the node binds the port without an error.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use super::Caches;
use super::nodes::ServingNode;
use crate::model::ownership::naming::Holder;
use crate::model::ownership::services::{self, Frontends};
use crate::model::predicates::{self, HostPort};
use crate::reconcile::informer::IndexBy;
use crate::reconcile::{CachedPod, Object};

pub(super) static SERVICES_BY_EXTERNAL_PORT: IndexBy<Service> =
    IndexBy(|service| external_ports(service).iter().map(i32::to_string).collect());
pub(super) static PODS_BY_HOST_PORT: IndexBy<CachedPod> =
    IndexBy(|pod| host_ports(pod).iter().map(|host| host.port.to_string()).collect());

/// Returns the TCP ports of a Service that has, or may get, an address outside the cluster.
pub(super) fn external_ports(service: &Service) -> BTreeSet<i32> {
    let spec = service.spec.iter().filter(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer")
            || spec.external_ips.as_ref().is_some_and(|all| !all.is_empty())
    });
    let ports = spec.flat_map(|spec| spec.ports.iter().flatten());
    let tcp = ports.filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
    tcp.map(|port| port.port).collect()
}

/// Returns the TCP host ports that are forwarded to a pod. A pod on the host's network binds its ports
/// instead, and the node reports that conflict.
pub(super) fn host_ports(pod: &CachedPod) -> Vec<HostPort> {
    let is_on_host = pod.shared().spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
    let mut ports = predicates::host_ports(pod.shared());
    ports.retain(|port| port.protocol == "TCP" && !is_on_host && !pod.is_terminal());
    ports
}

pub(super) fn node_name(pod: &CachedPod) -> Option<&str> {
    Some(pod.node_name.as_str()).filter(|name| !name.is_empty())
}

/// Returns what receives the traffic for a listener's port on a node, if the ingress does not.
pub(super) fn port_owner(caches: &Caches, node: &ServingNode, listener: u16) -> Option<Holder> {
    let port = node.ports.host_port(listener);
    node.addresses.iter().find_map(|address| owner_at(caches, node, address, port))
}

fn owner_at(caches: &Caches, node: &ServingNode, address: IpAddr, port: u16) -> Option<Holder> {
    let services = caches.services.by_index(&SERVICES_BY_EXTERNAL_PORT, &port.to_string());
    let tcp = services::port(None, port.into());
    if let Some(service) = services.iter().find(|it| Frontends::of(it).has(address, Some(&tcp))) {
        return Some(Holder::new("Service", service.key()));
    }

    let wanted =
        HostPort { ip: address.to_string(), protocol: "TCP".to_owned(), port: port.into() };
    let pods = caches.pods.by_index(&PODS_BY_HOST_PORT, &port.to_string());
    let pod = pods.iter().find(|pod| {
        node_name(pod) == Some(node.name.as_str())
            && host_ports(pod).iter().any(|host| host.conflicts(&wanted))
    })?;
    Some(Holder::new("Pod", pod.key()))
}

/// Whether a Service asks the built-in load balancer for a listener's port on any of `nodes`.
pub(super) fn is_requested_by_load_balancer(
    caches: &Caches,
    nodes: &[ServingNode],
    listener: u16,
) -> bool {
    let ports: BTreeSet<u16> = nodes.iter().map(|node| node.ports.host_port(listener)).collect();
    let services =
        |port: u16| caches.services.by_index(&SERVICES_BY_EXTERNAL_PORT, &port.to_string());
    ports.into_iter().flat_map(services).any(|service| {
        service.spec.as_ref().is_some_and(|spec| {
            spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
        })
    })
}
