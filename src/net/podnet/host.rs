//! Host setup before the first pod: IP forwarding, the `clusterd0` interface (the node link) and
//! catch-all routes for the cluster and Service CIDRs.
//!
//! This runs first, so that packets for unknown pods or Services never leave through the default route,
//! even if nothing else has started.

use std::fs;
use std::net::Ipv4Addr;

use crate::net::config::ClusterCidrs;
use crate::stdx::cidr::Cidr;

use super::links::{Link, Links, NODE_LINK, NODE_LINK_PEER, POD_LINK_PREFIX, ROUTE_PROTOCOL};
use super::tunnel::{TUNNEL_LINK, WIREGUARD_LINK};

const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";
/// The MTU used when the host has no uplink.
pub const MTU_DEFAULT: u32 = 1500;

/// Enables IP forwarding, creates the `clusterd0` interface with the cluster DNS address, and adds
/// catch-all routes for the cluster and Service CIDRs. Idempotent.
pub fn prepare(links: &mut Links, ranges: &ClusterCidrs, dns: Ipv4Addr) -> anyhow::Result<()> {
    check_route_overlap(links, ranges)?;
    links.add_unreachable_route(ranges.cluster)?;
    enable_forwarding()?;

    let index = links.ensure_node_link()?;
    links.add_address(index, dns)?;

    let routed = links.routes()?.iter().any(|route| {
        route.protocol == ROUTE_PROTOCOL && route.to == ranges.service && route.link == index
    });
    if !routed {
        links.add_route(ranges.service, index, None, None)?;
    }

    tracing::info!(link = NODE_LINK, pods = %ranges.cluster, services = %ranges.service, %dns,
        "host network configured");
    Ok(())
}

pub(in crate::net) fn enable_forwarding() -> std::io::Result<()> {
    if fs::read_to_string(IP_FORWARD)?.trim() != "1" {
        fs::write(IP_FORWARD, "1")?;
        tracing::info!("enabled IPv4 forwarding ({IP_FORWARD})");
    }
    Ok(())
}

/// Assigns the pod gateway address to the `clusterd0` interface, replacing any previous one, and makes it
/// the source address of the host's connections to Services.
pub fn set_gateway(
    links: &mut Links,
    service: Cidr,
    dns: Ipv4Addr,
    gateway: Ipv4Addr,
) -> anyhow::Result<()> {
    let index = links.ensure_node_link()?;

    // Update the route before removing the old address: the kernel deletes routes that lose their source.
    links.add_address(index, gateway)?;
    links.add_route(service, index, None, Some(gateway))?;
    links.set_addresses(index, &[dns, gateway])?;
    Ok(())
}

/// Returns the network interface that leads to other nodes, and its subnet. This is the interface that
/// has `address`, or else that of the default route.
pub fn uplink(
    links: &mut Links,
    address: Option<Ipv4Addr>,
) -> anyhow::Result<Option<(Link, Option<Cidr>)>> {
    let all = links.links()?;
    let assigned = links
        .addresses()?
        .into_iter()
        .find(|assigned| Some(assigned.address) == address && !assigned.address.is_loopback());

    if let Some(assigned) = assigned
        && let Some(link) = all.into_iter().find(|link| link.index == assigned.link)
    {
        return Ok(Some((link, Some(Cidr::new(assigned.address, assigned.length)))));
    }

    Ok(links.uplink()?.map(|link| (link, None)))
}

/// Returns whether an existing route would divert traffic for the cluster or Service CIDR `range`. A
/// wider route, as VPNs often add, does not, because the kernel prefers clusterd's more specific routes.
fn route_shadows_range(route: Cidr, range: Cidr) -> bool {
    route.length() >= range.length() && range.contains(route.base())
}

/// Fails if a route that clusterd did not create lies within the cluster CIDR or the Service CIDR.
pub fn check_route_overlap(links: &mut Links, ranges: &ClusterCidrs) -> anyhow::Result<()> {
    check_range_is_free(links, ranges.cluster, "pod", "--cluster-cidr")?;
    check_service_route_overlap(links, ranges.service)
}

/// Like [`check_route_overlap`], for a host on which CNI plug-ins route the cluster CIDR.
pub(in crate::net) fn check_service_route_overlap(
    links: &mut Links,
    service: Cidr,
) -> anyhow::Result<()> {
    check_range_is_free(links, service, "Service", "--service-cidr")
}

fn check_range_is_free(
    links: &mut Links,
    range: Cidr,
    what: &str,
    flag: &str,
) -> anyhow::Result<()> {
    let names = links.links()?;

    for route in links.routes()? {
        if route.protocol == ROUTE_PROTOCOL || route.to.length() == 0 {
            continue;
        }

        let name = names.iter().find(|link| link.index == route.link);
        let name = name.map_or("no link", |link| link.name.as_str());
        let ours = name.starts_with(POD_LINK_PREFIX) || name.starts_with(NODE_LINK);
        anyhow::ensure!(
            ours || !route_shadows_range(route.to, range),
            "the host's route to {} via {name} overlaps the {what} CIDR {range}: \
             choose another range with {flag}",
            route.to
        );
    }
    Ok(())
}

/// Describes the network interfaces and routes that clusterd created, one per line.
pub fn inventory(links: &mut Links) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for link in links.links()? {
        if is_clusterd_link(&link.name) {
            found.push(format!("link {} {}", link.name, link.alias).trim_end().to_owned());
        }
    }

    for route in links.routes()? {
        if route.protocol == ROUTE_PROTOCOL {
            found.push(format!("route {}", route.to));
        }
    }
    Ok(found)
}

/// Removes all network interfaces and routes that clusterd created.
pub fn remove(links: &mut Links) -> anyhow::Result<()> {
    for link in links.links()? {
        if is_clusterd_link(&link.name) && link.name != NODE_LINK_PEER {
            links.remove_link(&link.name)?;
        }
    }

    for route in links.routes()? {
        if route.protocol == ROUTE_PROTOCOL {
            links.remove_route(&route)?;
        }
    }
    Ok(())
}

fn is_clusterd_link(name: &str) -> bool {
    let own = [NODE_LINK, NODE_LINK_PEER, TUNNEL_LINK, WIREGUARD_LINK];
    super::links::address_of_link(name).is_some() || own.contains(&name)
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::check_route_overlap as refuse_overlap;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routes_inside_a_cidr_shadow_it() {
        let range: Cidr = "10.42.0.0/16".parse().unwrap();
        for (route, expected) in [
            ("10.42.0.0/16", true),
            ("10.42.3.0/24", true),
            ("10.0.0.0/8", false),
            ("10.42.0.0/15", false),
            ("10.43.0.0/16", false),
        ] {
            assert_eq!(route_shadows_range(route.parse().unwrap(), range), expected, "{route}");
        }
    }
}
