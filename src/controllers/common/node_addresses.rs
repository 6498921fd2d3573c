//! The IP addresses in a Node's status, in canonical form.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;

pub fn internal(node: &Node) -> impl Iterator<Item = IpAddr> {
    of_type(node, "InternalIP")
}

pub fn external(node: &Node) -> impl Iterator<Item = IpAddr> {
    of_type(node, "ExternalIP")
}

fn of_type(node: &Node, address_type: &'static str) -> impl Iterator<Item = IpAddr> {
    let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    entries
        .filter(move |entry| entry.type_ == address_type)
        .filter_map(|entry| Some(entry.address.parse::<IpAddr>().ok()?.to_canonical()))
}
