//! The host's links, addresses, local routes and neighbours, read once for a check of all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::route::RouteType;

use super::links::{IpRoute, Link, Links, ROUTE_PROTOCOL};
use super::tunnel::{Mac, Neighbour};
use crate::net::netlink::Result;
use crate::stdx::net::ip::{DualStack, Family, IpCidr};

#[derive(Default)]
pub(in crate::net) struct Observed {
    links: BTreeMap<String, Link>,
    /// The indexes of the links that have each address.
    addresses: BTreeMap<IpAddr, BTreeSet<u32>>,
    /// Our routes, without those to other nodes.
    routes: BTreeMap<IpCidr, IpRoute>,
    neighbours: BTreeSet<Neighbour>,
}

impl Observed {
    pub(in crate::net) fn read(links: &mut Links, families: DualStack<Family>) -> Result<Self> {
        let mut observed = Self::default();
        observed.links.extend(links.links()?.into_iter().map(|link| (link.name.clone(), link)));

        for family in families.iter() {
            for assigned in links.ip_addresses(family)? {
                observed.addresses.entry(assigned.address).or_default().insert(assigned.link);
            }

            let mut routes = links.ip_routes(family)?;
            routes.retain(|route| route.protocol == ROUTE_PROTOCOL && route.gateway.is_none());
            observed.routes.extend(routes.into_iter().map(|route| (route.to, route)));

            observed.neighbours.extend(links.all_ip_neighbours(family)?);
        }
        Ok(observed)
    }

    pub(in crate::net) fn link(&self, name: &str) -> Option<&Link> {
        self.links.get(name)
    }

    pub(in crate::net) fn is_local(&self, address: IpAddr) -> bool {
        self.addresses.contains_key(&address)
    }

    pub(in crate::net) fn has_address(&self, link: u32, address: IpAddr) -> bool {
        self.addresses.get(&address).is_some_and(|links| links.contains(&link))
    }

    /// Whether the host has a route to `to` on `link`. If `source` is `None`, any source address is accepted.
    pub(in crate::net) fn has_route(&self, to: IpCidr, link: u32, source: Option<IpAddr>) -> bool {
        let route = self.routes.get(&to).filter(|route| route.link == link);
        route.is_some_and(|route| source.is_none() || route.source == source)
    }

    pub(in crate::net) fn is_unreachable(&self, range: IpCidr) -> bool {
        self.routes.get(&range).is_some_and(|route| route.kind == RouteType::Unreachable)
    }

    pub(super) fn has_neighbour(&self, link: u32, address: IpAddr, mac: Mac) -> bool {
        self.neighbours.contains(&Neighbour { link, address, mac })
    }
}
