//! Host setup before the first pod: IP forwarding, the `clusterd0` interface (the node link) and
//! catch-all routes for the cluster and Service CIDRs.
//!
//! This runs first, so that packets for unknown pods or Services never leave through the default route,
//! even if nothing else has started.

use std::net::IpAddr;

use crate::net::config::IpStack;
use crate::stdx::net::ip::{Family, HasFamily, IpCidr};

use super::links::{
    IpAssignment, IpRoute, Link, Links, NODE_LINK, NODE_LINK_PEER, POD_LINK_PREFIX, ROUTE_PROTOCOL,
    is_pod_link_name,
};
use super::tunnel::{TUNNEL_LINK, WIREGUARD_LINK};
use super::{forwarding, ipv6};

/// The MTU used when the host has no uplink.
pub(crate) const MTU_DEFAULT: u32 = 1500;

/// Enables IP forwarding, creates the `clusterd0` interface with the cluster DNS address, and adds
/// catch-all routes for the cluster and Service CIDRs. Idempotent.
pub fn prepare_stack(links: &mut Links, stack: IpStack) -> anyhow::Result<()> {
    let IpStack { cluster, service, dns } = stack;
    check_pod_route_overlap(links, cluster)?;
    check_service_route_overlap(links, service)?;

    let index = prepare_node_link(links, stack.family())?;
    links.make_unreachable(cluster)?;
    links.add_ip_address(index, dns)?;

    let routed = links.ip_routes(stack.family())?.iter().any(|route| {
        route.protocol == ROUTE_PROTOCOL && route.to == service && route.link == index
    });
    if !routed {
        links.add_ip_route(service, index, None, None)?;
    }

    tracing::info!(link = NODE_LINK, pods = %cluster, services = %service, %dns,
        "host network configured");
    Ok(())
}

/// Enables forwarding, and makes `clusterd0` ready for addresses of `family`. Returns its index.
pub(in crate::net) fn prepare_node_link(links: &mut Links, family: Family) -> anyhow::Result<u32> {
    if forwarding::enable(links, family)? {
        tracing::info!("enabled {family} forwarding");
    }
    start_node_link(links, family)
}

/// Like [`prepare_node_link`], but leaves forwarding alone.
pub(in crate::net) fn start_node_link(links: &mut Links, family: Family) -> anyhow::Result<u32> {
    let index = links.ensure_node_link()?;

    if family == Family::V6 {
        // Packets from the host to its own addresses pass the loopback interface.
        ipv6::enable("lo")?;
        ipv6::enable_without_autoconfiguration(NODE_LINK)?;
        ipv6::disable_ipv6(NODE_LINK_PEER);
    }
    Ok(index)
}

/// Assigns the pod gateway address to the `clusterd0` interface, replacing any previous one, and makes it
/// the source address of the host's connections to Services.
pub fn assign_gateway(
    links: &mut Links,
    service: IpCidr,
    dns: IpAddr,
    gateway: IpAddr,
) -> anyhow::Result<()> {
    let index = links.ensure_node_link()?;

    // Update the route before removing the old address: the kernel deletes routes that lose their source.
    links.add_ip_address(index, gateway)?;
    links.add_ip_route(service, index, None, Some(gateway))?;
    links.set_ip_addresses(index, gateway.family(), &[dns, gateway])?;
    Ok(())
}

/// The network interface that leads to other nodes.
pub(crate) struct Uplink {
    pub(crate) link: Link,
    /// The subnet of the node IP, if the interface has that address.
    pub(crate) network: Option<IpCidr>,
}

/// Returns the interface that has `address`, or else that of the family's default route.
pub(crate) fn find_uplink(
    links: &mut Links,
    family: Family,
    address: Option<IpAddr>,
) -> anyhow::Result<Option<Uplink>> {
    let all = links.links()?;
    let assigned = links
        .ip_addresses(family)?
        .into_iter()
        .find(|assigned| Some(assigned.address) == address && !assigned.address.is_loopback());

    if let Some(assigned) = assigned
        && let Some(link) = all.into_iter().find(|link| link.index == assigned.link)
    {
        return Ok(Some(Uplink { link, network: subnet_of(links, assigned)? }));
    }

    Ok(links.default_route_link(family)?.map(|link| Uplink { link, network: None }))
}

fn subnet_of(links: &mut Links, assigned: IpAssignment) -> anyhow::Result<Option<IpCidr>> {
    if assigned.length < Family::V6.bits() {
        return Ok(Some(IpCidr::new(assigned.address, assigned.length)));
    }

    // DHCPv6 assigns single addresses. The subnet is a route from a router advertisement.
    let routes = links.ip_routes(Family::V6)?.into_iter();
    let direct = routes.filter(|route| route.link == assigned.link && route.gateway.is_none());
    let subnets = direct.map(|route| route.to).filter(|to| to.size() > 1);
    Ok(subnets.filter(|to| to.contains(assigned.address)).max_by_key(|to| to.length()))
}

/// Returns whether an existing route would divert traffic for the cluster or Service CIDR `range`. A
/// wider route, as VPNs often add, does not, because the kernel prefers clusterd's more specific routes.
fn route_shadows_range(route: IpCidr, range: IpCidr) -> bool {
    range.covers(route)
}

/// Fails if a route that clusterd did not create lies within the cluster CIDR.
pub(in crate::net) fn check_pod_route_overlap(
    links: &mut Links,
    cluster: IpCidr,
) -> anyhow::Result<()> {
    check_range_is_free(links, cluster, "pod", "--cluster-cidr")
}

/// Fails if a route that clusterd did not create lies within the Service CIDR.
pub(in crate::net) fn check_service_route_overlap(
    links: &mut Links,
    service: IpCidr,
) -> anyhow::Result<()> {
    check_range_is_free(links, service, "Service", "--service-cidr")
}

fn check_range_is_free(
    links: &mut Links,
    range: IpCidr,
    what: &str,
    flag: &str,
) -> anyhow::Result<()> {
    let names = links.links()?;

    for route in links.ip_routes(range.family())? {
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

    for route in own_routes(links)? {
        found.push(format!("route {}", route.to));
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

    for route in own_routes(links)? {
        links.remove_ip_route(&route)?;
    }
    Ok(())
}

fn own_routes(links: &mut Links) -> anyhow::Result<Vec<IpRoute>> {
    let mut routes = links.ip_routes(Family::V4)?;
    if ipv6::is_supported() {
        routes.extend(links.ip_routes(Family::V6)?);
    }

    routes.retain(|route| route.protocol == ROUTE_PROTOCOL);
    Ok(routes)
}

fn is_clusterd_link(name: &str) -> bool {
    let own = [NODE_LINK, NODE_LINK_PEER, TUNNEL_LINK, WIREGUARD_LINK];
    is_pod_link_name(name) || own.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routes_inside_a_cidr_shadow_it() {
        let range: IpCidr = "10.42.0.0/16".parse().unwrap();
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
