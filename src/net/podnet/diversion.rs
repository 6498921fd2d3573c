//! Finds a routing rule that takes the pods' traffic away from the main table, as a VPN's exit node does.
//!
//! The kernel is asked where it would send a packet, so a VPN that leaves our routes alone is not blamed.

use std::net::IpAddr;

use futures::TryStreamExt as _;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};

use super::links::{Links, ROUTE_PROTOCOL};
use super::routes::{IpRoute, address_family};
use crate::net::netlink::Result;
use crate::stdx::net::ip::{DualStack, Family, HasFamily as _, IpCidr};

/// Returns what takes the pods' traffic and how to stop that, or `None` if nothing does. Blocks.
pub(crate) fn describe(
    clusters: DualStack<IpCidr>,
    services: DualStack<IpCidr>,
) -> Result<Option<String>> {
    let mut links = Links::open()?;

    for (cluster, service) in clusters.iter().zip(services.iter()) {
        let leads_to_pods = |route: &&IpRoute| {
            route.protocol == ROUTE_PROTOCOL
                && route.kind == RouteType::Unicast
                && cluster.covers(route.to)
        };
        let routes = links.ip_routes(cluster.family())?;
        let Some(route) = routes.iter().find(leads_to_pods) else { continue };

        let chosen = links.chosen_link(route.to.base())?;
        if chosen != Some(route.link)
            && let Some(link) = links.links()?.iter().find(|link| Some(link.index) == chosen)
        {
            let ip = if cluster.family() == Family::V4 { "ip" } else { "ip -6" };
            return Ok(Some(format!(
                "a routing rule, such as that of a VPN, sends the pods' packets to the interface \
                 {}: stop using the VPN as this host's default route, or run `{ip} rule add to \
                 {cluster} lookup main` and `{ip} rule add to {service} lookup main` whenever the \
                 VPN has started",
                link.name
            )));
        }
    }
    Ok(None)
}

impl Links {
    /// Returns the index of the link by which the kernel would send to an address, as `ip route get` does.
    fn chosen_link(&self, to: IpAddr) -> Result<Option<u32>> {
        let mut request = RouteMessage::default();
        request.header.address_family = address_family(to.family());
        request.header.destination_prefix_length = IpCidr::host(to).length();
        request.attributes.push(RouteAttribute::Destination(to.into()));

        let mut answers = Box::pin(self.kernel.handle().route().get(request).execute());
        let mut route = None;
        self.kernel.run(&format!("look up the route to {to}"), async {
            route = answers.try_next().await?;
            Ok(())
        })?;

        let mut attributes = route.into_iter().flat_map(|route| route.attributes);
        Ok(attributes.find_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => Some(index),
            _ => None,
        }))
    }
}
