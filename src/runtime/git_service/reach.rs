//! Decides at which address a confined namespace may reach its Git server.
//!
//! Git runs in the host's network, where the rules for the namespace's pods do not apply. So the node
//! resolves the name itself, and git connects only to the addresses that it has checked.

use std::net::{IpAddr, UdpSocket};

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{passing, refused};
use crate::model::confinement::{Destination, allowed_destinations};
use crate::model::ownership::holders::addresses_of;
use crate::model::stack::git_address::Address;
use crate::model::stack::git_calls::Reply;
use crate::reconcile::informer::CacheSync;
use crate::runtime::Kubelet;
use crate::stdx::net::ip::{IpCidr, is_public, join_host_port};

/// Returns those addresses of the server that the namespace may connect to. There is at least one.
pub(super) async fn open_addresses(
    kubelet: &Kubelet,
    namespace: &ObjectMeta,
    server: &Address,
) -> Reply<Vec<IpAddr>> {
    let Address { host, port, .. } = server;
    let found = tokio::net::lookup_host(format!("{host}:{port}")).await;
    let found = found.map_err(|error| passing(format!("cannot resolve {host}: {error}")))?;
    let found = Vec::from_iter(found.map(|address| address.ip().to_canonical()));
    let first = found.first().ok_or_else(|| passing(format!("{host} has no address")))?;

    kubelet.cluster_nodes.synced().await;
    let nodes = kubelet.cluster_nodes.list("");
    let is_outside = |address: IpAddr| {
        // Only an address of this host can be bound.
        is_public(address)
            && UdpSocket::bind((address, 0)).is_err()
            && !nodes.iter().any(|node| belongs_to(node, address))
    };

    let mut open = found.clone();
    open.retain(|address| is_allowed(namespace, *address, *port) || is_outside(*address));
    if !open.is_empty() {
        return Ok(open);
    }

    let name = namespace.name.as_deref().unwrap_or_default();
    Err(refused(format!(
        "the namespace {name} is confined, and {host} is in the cluster or in a private network; \
         an administrator can allow it with `clusterd ctl access confine {name} --allow {}`",
        join_host_port(&first.to_string(), port)
    )))
}

fn is_allowed(namespace: &ObjectMeta, address: IpAddr, port: u16) -> bool {
    let destinations = allowed_destinations(namespace).unwrap_or_default();
    destinations.iter().any(|destination| match destination {
        Destination::Addresses { range, port: only } => {
            range.contains(address) && only.is_none_or(|only| only == port)
        }
        Destination::Namespace(_) => false,
    })
}

/// Whether the address is that of a node or of one of its pods.
fn belongs_to(node: &Node, address: IpAddr) -> bool {
    let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let mut ranges = ranges.filter_map(|range| range.parse::<IpCidr>().ok());
    addresses_of(node).contains(&address) || ranges.any(|range| range.contains(address))
}
