//! Finds the ports in the node port range that Services use as a `port` at a node's address.
//!
//! Such a port has no allocation, but its Service gets the traffic, so no other namespace may be given the
//! number. The Services themselves are read, because no key records what an earlier release has written.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bytes::Bytes;
use memchr::memmem::Finder;

use crate::api::storage::{self, Lookup};
use crate::object::Value;
use crate::object::node_ports::PortRange;
use crate::stdx::tasks::blocking::run_in_place;

const PORT_FIELD: &str = "\"port\":";

/// Returns the ports of `range` that the Services outside `namespace` have, or wait for.
pub(super) fn of_others(view: &dyn Lookup, namespace: &str, range: PortRange) -> BTreeSet<i64> {
    let candidates = mentioning_range(view, namespace, range);
    if candidates.is_empty() {
        return BTreeSet::new();
    }

    run_in_place(|| {
        let nodes = node_addresses(view);

        let mut ports = BTreeSet::new();
        for service in candidates.iter().map(decode).filter(|it| is_on_nodes(it, &nodes)) {
            let numbers = items(&service["spec"]["ports"]).filter_map(|it| it["port"].as_i64());
            ports.extend(numbers.filter(|number| range.contains(*number)));
        }
        ports
    })
}

/// Returns the JSON of the Services outside `namespace` that have a port in `range`. It searches their text
/// without decoding them, because most clusters have no such Service.
fn mentioning_range(view: &dyn Lookup, namespace: &str, range: PortRange) -> Vec<Bytes> {
    let own = storage::namespace_prefix("services", "", namespace);
    let finder = Finder::new(PORT_FIELD);

    let mut found = Vec::new();
    view.scan(storage::prefix("services", "").as_bytes(), &mut |key, json| {
        let fields = finder.find_iter(json);
        let mut numbers = fields.filter_map(|at| leading_number(&json[at + PORT_FIELD.len()..]));
        if !key.starts_with(own.as_bytes()) && numbers.any(|number| range.contains(number)) {
            found.push(json.clone());
        }
        true
    });
    found
}

fn leading_number(json: &[u8]) -> Option<i64> {
    let digits = json.split(|byte| !byte.is_ascii_digit()).next()?;
    str::from_utf8(digits).ok()?.parse().ok()
}

fn is_on_nodes(service: &Value, nodes: &BTreeSet<IpAddr>) -> bool {
    let spec = &service["spec"];
    let published = items(&service["status"]["loadBalancer"]["ingress"]);

    // The built-in load balancer may yet give it the nodes' addresses.
    let is_pending = spec["type"] == "LoadBalancer"
        && spec["loadBalancerClass"].is_null()
        && published.as_slice().is_empty();

    let addresses = items(&spec["externalIPs"]).chain(published.map(|entry| &entry["ip"]));
    is_pending || addresses.filter_map(parse_address).any(|address| nodes.contains(&address))
}

fn node_addresses(view: &dyn Lookup) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    view.scan(storage::prefix("nodes", "").as_bytes(), &mut |_, json| {
        let node = decode(json);
        let entries = items(&node["status"]["addresses"]);
        addresses.extend(entries.filter_map(|entry| parse_address(&entry["address"])));
        true
    });
    addresses
}

fn decode(json: &Bytes) -> Value {
    serde_json::from_slice(json).unwrap_or_default()
}

fn items(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().map(|list| list.iter()).unwrap_or_default()
}

fn parse_address(text: &Value) -> Option<IpAddr> {
    text.as_str()?.parse().ok()
}
