//! The addresses of a Gateway: those of the nodes, fixed ones, or one from its class's pool.
//!
//! An address from a pool is recorded only in the Gateway's status. The assignment is deterministic, so
//! nodes compute the same one as the leader. A floating address is allocated by `controllers::floating`,
//! which records it in an annotation.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::conditions::Problem;
use super::resources::{Gateway, GatewayClass};
use crate::model::floating::{CLASS_POOL_ANNOTATION as POOL_ANNOTATION, GatewayGrant};
use crate::reconcile::Object;
use crate::stdx::cidr::Cidr;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Addresses {
    /// The nodes' addresses, shared with Ingresses and other Gateways.
    Nodes,
    /// Addresses at which only this Gateway is served, and others that name the same ones.
    Dedicated(Vec<Ipv4Addr>),
    /// The Gateway has no address and is not served.
    Unassigned(Problem),
}

/// An item of a class's address pool that cannot be assigned to Gateways.
#[derive(Debug, thiserror::Error)]
#[error(
    "annotation {POOL_ANNOTATION}: {0:?} is not a unicast IPv4 address or range, such as \
     192.168.1.240/29"
)]
pub(super) struct InvalidRange(String);

/// Parses the address pool of a class. It is empty without the annotation.
pub(super) fn parse_pool(class: &GatewayClass) -> Result<Vec<Cidr>, InvalidRange> {
    let Some(text) = class.annotation(POOL_ANNOTATION) else { return Ok(Vec::new()) };
    text.split(',').map(|item| parse_range(item.trim())).collect()
}

fn parse_range(item: &str) -> Result<Cidr, InvalidRange> {
    let single = item.parse().map(|address| Cidr::new(address, 32));
    let range = single.ok().or_else(|| item.parse::<Cidr>().ok());

    range
        .filter(|range| range.length() >= 8 && is_unicast(range.base()))
        .ok_or_else(|| InvalidRange(item.to_owned()))
}

fn is_unicast(address: Ipv4Addr) -> bool {
    !(address.is_unspecified() || address.is_multicast() || address.is_broadcast())
}

/// Assigns addresses to Gateways, which come oldest first, each with the pool of its class.
pub(super) fn assign_addresses(gateways: &[(Arc<Gateway>, Vec<Cidr>)]) -> Vec<Addresses> {
    let mut assigned: Vec<_> =
        gateways.iter().map(|(gateway, pool)| requested_addresses(gateway, pool)).collect();

    let mut used = BTreeSet::new();
    for addresses in &assigned {
        if let Some(Addresses::Dedicated(addresses)) = addresses {
            used.extend(addresses.iter().copied());
        }
    }

    // A Gateway keeps the address in its status, before any new one is allocated.
    for ((gateway, pool), slot) in gateways.iter().zip(&mut assigned) {
        if slot.is_none() {
            let current = gateway.status.addresses.iter().filter_map(|own| own.value.parse().ok());
            let mut current = current.filter(|ip| pool.iter().any(|range| range.contains(*ip)));
            *slot = current.find(|ip| used.insert(*ip)).map(|ip| Addresses::Dedicated(vec![ip]));
        }
    }

    let pools = gateways.iter().map(|(_, pool)| pool);
    let finish = |(slot, pool): (Option<Addresses>, &Vec<Cidr>)| {
        slot.unwrap_or_else(|| allocate_address(pool, &mut used))
    };
    assigned.into_iter().zip(pools).map(finish).collect()
}

/// Returns the addresses that follow from the spec, or `None` if the Gateway needs one from the pool.
fn requested_addresses(gateway: &Gateway, pool: &[Cidr]) -> Option<Addresses> {
    let mut addresses = Vec::new();
    for address in gateway.spec.addresses.iter().filter(|address| !address.value.is_empty()) {
        let Some(ip) = address.value.parse().ok().filter(|ip| is_unicast(*ip)) else {
            let message = format!("{:?} is not a unicast IPv4 address", address.value);
            return Some(Addresses::Unassigned(Problem::new("AddressNotUsable", message)));
        };
        addresses.push(ip);
    }

    match GatewayGrant::of(gateway) {
        Some(GatewayGrant::Shared) => return Some(Addresses::Nodes),
        Some(GatewayGrant::Refused(message)) => {
            let reason =
                if addresses.is_empty() { "AddressNotAssigned" } else { "AddressNotUsable" };
            return Some(Addresses::Unassigned(Problem::new(reason, message)));
        }
        Some(GatewayGrant::Address(address)) if addresses.is_empty() => {
            return Some(Addresses::Dedicated(vec![address]));
        }
        _ => {}
    }

    if addresses.is_empty() {
        return pool.is_empty().then_some(Addresses::Nodes);
    }
    if addresses.len() < gateway.spec.addresses.len() {
        let message = "either all or none of spec.addresses must have a value";
        return Some(Addresses::Unassigned(Problem::new("AddressNotAssigned", message)));
    }
    Some(Addresses::Dedicated(addresses))
}

fn allocate_address(pool: &[Cidr], used: &mut BTreeSet<Ipv4Addr>) -> Addresses {
    for range in pool {
        for address in (0..range.size()).filter_map(|index| range.nth(index)) {
            // These are usually the network and broadcast addresses of the surrounding subnet.
            let is_reserved = range.size() > 1 && matches!(address.octets()[3], 0 | 255);
            if !is_reserved && used.insert(address) {
                return Addresses::Dedicated(vec![address]);
            }
        }
    }

    let message = format!("all addresses in the class's annotation {POOL_ANNOTATION} are in use");
    Addresses::Unassigned(Problem::new("AddressNotAssigned", message))
}
