//! Manages links, addresses, routes and neighbours through `rtnetlink`.
//!
//! Pods get routed /32 addresses instead of a bridge. Traffic between pods on one node then passes the
//! same netfilter hooks as all other traffic, regardless of bridge-nf-call-iptables, and nothing is
//! flooded. Both ends have permanent neighbour entries, with MACs derived from the pod IP, so the first
//! packet needs no ARP.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use netlink_packet_core::{DefaultNla, Emitable as _, NLA_F_NESTED};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    AfSpecInet, AfSpecUnspec, InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkMessage,
    State,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{
    AddressMessageBuilder, LinkMessageBuilder, LinkUnspec, LinkVeth, MulticastGroup,
    RouteMessageBuilder,
};

use crate::net::netlink::Result;
use crate::stdx::cidr::Cidr;

use super::connection::{Connection, Listener};

/// The name prefix of host-side pod links. It is followed by the pod IP in hexadecimal.
pub const POD_LINK_PREFIX: &str = "cld";
/// The name of the node link: the host interface that holds the pod gateway and cluster DNS addresses.
/// The Service CIDR is routed to it.
pub const NODE_LINK: &str = "clusterd0";
/// The unused veth peer of [`NODE_LINK`].
pub const NODE_LINK_PEER: &str = "clusterd1";
/// The name of the interface inside a pod.
pub const POD_INTERFACE: &str = "eth0";
/// The `rtm_protocol` that marks our routes (`ip route show proto 201`).
pub const ROUTE_PROTOCOL: u8 = 201;
/// The metric of the `unreachable` routes, high enough that any other route is preferred.
const UNREACHABLE_METRIC: u32 = 0xff00_0000;

/// The attribute that holds a link's IPv4 settings.
const IFLA_INET_CONF: u16 = 1;

/// Settings of a host-side link, by `IPV4_DEVCONF_` index. Redirects are off so that hairpin traffic
/// through a Service does not trigger them. `route_localnet` makes node ports work on 127.0.0.1; an
/// nftables rule drops packets from pods to loopback addresses.
const POD_LINK_SETTINGS: [(u16, u32); 6] = [
    (1, 1),  // forwarding
    (4, 0),  // accept_redirects
    (6, 0),  // send_redirects
    (3, 0),  // proxy_arp: only answer ARP for the gateway address
    (9, 0),  // accept_source_route
    (26, 1), // route_localnet
];

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The interface index.
    pub index: u32,
    /// The interface name.
    pub name: String,
    /// The interface alias, which identifies the pod on pod links.
    pub alias: String,
    /// The MAC address.
    pub mac: Vec<u8>,
    /// The MTU in bytes.
    pub mtu: u32,
    /// Whether the link is administratively up.
    pub up: bool,
    /// Whether the link is operationally up.
    pub running: bool,
}

/// An IPv4 address assigned to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterfaceAddress {
    /// The local address.
    pub address: Ipv4Addr,
    /// The prefix length.
    pub length: u8,
    /// The interface index.
    pub link: u32,
}

/// An IPv4 route in the main table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The destination CIDR.
    pub to: Cidr,
    /// The index of the output interface, or 0.
    pub link: u32,
    /// The `rtm_protocol`, which identifies the route's creator.
    pub protocol: u8,
    /// The metric. Lower values are preferred.
    pub metric: u32,
    /// The next hop.
    pub gateway: Option<Ipv4Addr>,
    /// The preferred source address.
    pub source: Option<Ipv4Addr>,
    /// The route type, such as unicast or unreachable.
    pub kind: RouteType,
}

impl Route {
    /// Returns a route for use in a delete request. It matches clusterd's route to the CIDR `to` on any
    /// interface.
    pub fn to(to: Cidr) -> Self {
        Self {
            to,
            link: 0,
            protocol: ROUTE_PROTOCOL,
            metric: 0,
            gateway: None,
            source: None,
            kind: RouteType::Unicast,
        }
    }
}

/// A netlink client for the network namespace of the thread that opened it. Its methods block and must
/// not be called from an async task.
pub struct Links {
    pub(super) kernel: Connection,
}

impl Links {
    /// Opens a socket in this thread's network namespace.
    pub fn open() -> Result<Self> {
        Ok(Self { kernel: Connection::open()? })
    }

    /// Lists all links.
    pub fn links(&mut self) -> Result<Vec<Link>> {
        let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
        let found = self.kernel.dump("list links", &request)?;
        Ok(found.into_iter().filter_map(parse_link).collect())
    }

    /// Returns the link with this name, if it exists.
    pub fn link(&mut self, name: &str) -> Result<Option<Link>> {
        Ok(self.links()?.into_iter().find(|link| link.name == name))
    }

    /// Lists all IPv4 addresses.
    pub fn addresses(&mut self) -> Result<Vec<InterfaceAddress>> {
        let mut request = AddressMessage::default();
        request.header.family = AddressFamily::Inet;
        let request = RouteNetlinkMessage::GetAddress(request);
        let found = self.kernel.dump("list addresses", &request)?;
        Ok(found.into_iter().filter_map(parse_address).collect())
    }

    /// Lists the IPv4 routes of the main table.
    pub fn routes(&mut self) -> Result<Vec<Route>> {
        let mut request = RouteMessage::default();
        request.header.address_family = AddressFamily::Inet;
        let request = RouteNetlinkMessage::GetRoute(request);
        let found = self.kernel.dump("list routes", &request)?;
        Ok(found.into_iter().filter_map(parse_route).collect())
    }

    /// Creates a pod's veth pair, with one end in `netns`.
    pub fn add_pod_pair(&mut self, pod: Ipv4Addr, mtu: u32, netns: BorrowedFd<'_>) -> Result<()> {
        let name = pod_link(pod);
        let peer = LinkUnspec::new_with_name(POD_INTERFACE)
            .mtu(mtu)
            .address(pod_mac(pod).to_vec())
            .setns_by_fd(netns.as_raw_fd())
            .build();

        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(&name)
            .mtu(mtu)
            .address(host_mac(pod).to_vec())
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
            .build();

        self.add_link(&name, pair)
    }

    pub(super) fn add_link(&mut self, name: &str, link: LinkMessage) -> Result<()> {
        let request = self.kernel.handle().link().add(link).execute();
        self.kernel.run(&format!("create link {name}"), request)
    }

    /// Creates the `clusterd0` interface if it is missing and brings it up. Returns its index.
    pub fn ensure_node_link(&mut self) -> Result<u32> {
        if self.link(NODE_LINK)?.is_none() {
            self.add_link(NODE_LINK, LinkVeth::new(NODE_LINK, NODE_LINK_PEER).build())?;
        }

        let mut index = 0;
        for link in self.links()? {
            if link.name == NODE_LINK || link.name == NODE_LINK_PEER {
                self.up(link.index, &link.name)?;
            }
            if link.name == NODE_LINK {
                index = link.index;
            }
        }
        Ok(index)
    }

    /// Brings a link up.
    pub fn up(&mut self, index: u32, name: &str) -> Result<()> {
        let change = LinkUnspec::new_with_index(index).up().build();
        let request = self.kernel.handle().link().change(change).execute();
        self.kernel.run(&format!("bring up {name}"), request)
    }

    /// Applies the IPv4 settings and the alias to a host-side pod link, and brings it up.
    pub fn configure_pod_link(&mut self, link: &Link, alias: &str) -> Result<()> {
        let change = LinkUnspec::new_with_index(link.index)
            .up()
            .append_extra_attribute(LinkAttribute::IfAlias(alias.to_owned()))
            .append_extra_attribute(encode_pod_link_settings())
            .build();
        let request = self.kernel.handle().link().change(change).execute();
        self.kernel.run(&format!("configure {}", link.name), request)
    }

    /// Checks for veth support by creating and deleting the `clusterd0` interface, unless it already
    /// exists.
    pub fn probe_veth(&mut self) -> Result<()> {
        if self.link(NODE_LINK)?.is_some() {
            return Ok(());
        }
        self.ensure_node_link()?;
        self.remove_link(NODE_LINK)
    }

    /// Deletes a link. Succeeds if it does not exist.
    pub fn remove_link(&mut self, name: &str) -> Result<()> {
        let link = LinkUnspec::new_with_name(name).build();
        let request = self.kernel.handle().link().del_with_message(link).execute();
        let result = self.kernel.run(&format!("remove link {name}"), request);
        ignore_errno(result, &[libc::ENODEV])
    }

    /// Adds a /32 address to a link.
    pub fn add_address(&mut self, link: u32, address: Ipv4Addr) -> Result<()> {
        let add = self.kernel.handle().address().add(link, IpAddr::V4(address), 32);
        self.kernel.run(&format!("add address {address}"), add.replace().execute())
    }

    /// Makes `wanted` the only IPv4 addresses of a link. Missing ones are added as /32.
    pub fn set_addresses(&mut self, link: u32, wanted: &[Ipv4Addr]) -> Result<()> {
        let assigned: Vec<InterfaceAddress> =
            self.addresses()?.into_iter().filter(|entry| entry.link == link).collect();

        for address in
            wanted.iter().filter(|want| assigned.iter().all(|entry| entry.address != **want))
        {
            self.add_address(link, *address)?;
        }

        for old in assigned.iter().filter(|entry| !wanted.contains(&entry.address)) {
            self.remove_address(link, old.address)?;
        }
        Ok(())
    }

    fn remove_address(&mut self, link: u32, address: Ipv4Addr) -> Result<()> {
        let message = AddressMessageBuilder::<Ipv4Addr>::new().index(link).address(address, 32);
        let request = self.kernel.handle().address().del(message.build()).execute();
        let result = self.kernel.run(&format!("remove address {address}"), request);
        ignore_errno(result, &[libc::EADDRNOTAVAIL])
    }

    /// Sets a link's MTU if it differs.
    pub fn set_mtu(&mut self, link: &Link, mtu: u32) -> Result<()> {
        if link.mtu == mtu {
            return Ok(());
        }

        let change = LinkUnspec::new_with_index(link.index).mtu(mtu).build();
        let request = self.kernel.handle().link().change(change).execute();
        self.kernel.run(&format!("set the MTU of {}", link.name), request)
    }

    /// Adds or replaces a permanent neighbour entry.
    pub fn add_neighbour(&mut self, link: u32, address: Ipv4Addr, mac: [u8; 6]) -> Result<()> {
        let add = self.kernel.handle().neighbours().add(link, IpAddr::V4(address));
        let request = add.link_layer_address(&mac).replace().execute();
        self.kernel.run(&format!("add neighbour {address}"), request)
    }

    /// Adds or replaces a route to `to` on a link, optionally via `gateway`. `source` is the preferred
    /// source address.
    pub fn add_route(
        &mut self,
        to: Cidr,
        link: u32,
        gateway: Option<Ipv4Addr>,
        source: Option<Ipv4Addr>,
    ) -> Result<()> {
        let mut route = clusterd_route_builder(to).output_interface(link);
        route = match gateway {
            Some(gateway) => route.gateway(gateway).onlink(),
            None => route.scope(RouteScope::Link),
        };
        if let Some(source) = source {
            route = route.pref_source(source);
        }

        let request = self.kernel.handle().route().add(route.build()).replace().execute();
        self.kernel.run(&format!("add route to {to}"), request)
    }

    /// Adds a low-priority `unreachable` route for `range`.
    pub fn add_unreachable_route(&mut self, range: Cidr) -> Result<()> {
        let route = clusterd_route_builder(range)
            .kind(RouteType::Unreachable)
            .priority(UNREACHABLE_METRIC)
            .build();
        let request = self.kernel.handle().route().add(route).replace().execute();
        self.kernel.run(&format!("make {range} unreachable"), request)
    }

    /// Removes one of our routes.
    pub fn remove_route(&mut self, route: &Route) -> Result<()> {
        let mut message = clusterd_route_builder(route.to)
            .scope(RouteScope::NoWhere)
            .kind(route.kind)
            .priority(route.metric);
        if route.link != 0 {
            message = message.output_interface(route.link);
        }

        let request = self.kernel.handle().route().del(message.build()).execute();
        let result = self.kernel.run(&format!("remove route to {}", route.to), request);
        ignore_errno(result, &[libc::ESRCH])
    }

    /// Returns the link of the default route.
    pub fn uplink(&mut self) -> Result<Option<Link>> {
        let routes = self.routes()?;
        let best = routes
            .iter()
            .filter(|route| {
                route.to.length() == 0 && route.kind == RouteType::Unicast && route.link != 0
            })
            .min_by_key(|route| route.metric);
        let Some(best) = best else { return Ok(None) };

        Ok(self.links()?.into_iter().find(|link| link.index == best.link))
    }
}

/// Receives link notifications in the network namespace of the thread that opened it.
pub struct LinkMonitor {
    kernel: Listener,
}

impl LinkMonitor {
    /// Subscribes to link notifications.
    pub fn open() -> Result<Self> {
        Ok(Self { kernel: Listener::open(MulticastGroup::Link)? })
    }

    /// Waits until a link is operationally up. Returns `false` if no notification arrives within
    /// `timeout`.
    pub fn wait_running(&mut self, index: u32, timeout: Duration) -> Result<bool> {
        self.kernel.wait(timeout, |message| {
            parse_link(message).is_some_and(|link| link.index == index && link.running)
        })
    }
}

/// Returns whether a notification may affect the routes to other nodes: a change to a non-pod link, or
/// the deletion of one of our gateway routes.
pub fn concerns_peers(message: &RouteNetlinkMessage) -> bool {
    match message {
        RouteNetlinkMessage::NewLink(entry) | RouteNetlinkMessage::DelLink(entry) => {
            !is_pod_link(entry)
        }
        RouteNetlinkMessage::DelRoute(entry) => {
            u8::from(entry.header.protocol) == ROUTE_PROTOCOL
                && entry.attributes.iter().any(|attr| matches!(attr, RouteAttribute::Gateway(_)))
        }
        _ => false,
    }
}

/// Returns the destination of the route whose deletion a notification reports.
pub(crate) fn deleted_route(message: &RouteNetlinkMessage) -> Option<Cidr> {
    let RouteNetlinkMessage::DelRoute(entry) = message else { return None };

    entry.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(address)) => {
            Some(Cidr::new(*address, entry.header.destination_prefix_length))
        }
        _ => None,
    })
}

fn is_pod_link(entry: &LinkMessage) -> bool {
    let name = entry.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    });
    name.and_then(address_of_link).is_some()
}

fn parse_link(entry: RouteNetlinkMessage) -> Option<Link> {
    let RouteNetlinkMessage::NewLink(entry) = entry else { return None };

    let up = entry.header.flags.contains(LinkFlags::Up);
    let mut link = Link { index: entry.header.index, up, ..Link::default() };

    for attribute in entry.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::IfAlias(alias) => link.alias = alias,
            LinkAttribute::Address(mac) => link.mac = mac,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::OperState(state) => link.running = state == State::Up,
            _ => {}
        }
    }
    Some(link)
}

fn parse_address(entry: RouteNetlinkMessage) -> Option<InterfaceAddress> {
    let RouteNetlinkMessage::NewAddress(entry) = entry else { return None };

    let mut local = None;
    let mut peer_address = None;
    for attribute in &entry.attributes {
        match attribute {
            AddressAttribute::Local(IpAddr::V4(address)) => local = Some(*address),
            AddressAttribute::Address(IpAddr::V4(address)) => peer_address = Some(*address),
            _ => {}
        }
    }

    Some(InterfaceAddress {
        address: local.or(peer_address)?,
        length: entry.header.prefix_len,
        link: entry.header.index,
    })
}

fn parse_route(entry: RouteNetlinkMessage) -> Option<Route> {
    let RouteNetlinkMessage::NewRoute(entry) = entry else { return None };
    let header = &entry.header;
    if header.table != RouteHeader::RT_TABLE_MAIN {
        return None;
    }

    let mut to = Ipv4Addr::UNSPECIFIED;
    let mut link = 0;
    let mut metric = 0;
    let mut gateway = None;
    let mut source = None;
    for attribute in &entry.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => to = *address,
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => gateway = Some(*address),
            RouteAttribute::PrefSource(RouteAddress::Inet(address)) => source = Some(*address),
            RouteAttribute::Oif(index) => link = *index,
            RouteAttribute::Priority(priority) => metric = *priority,
            _ => {}
        }
    }

    let to = Cidr::new(to, header.destination_prefix_length);
    Some(Route {
        to,
        link,
        protocol: header.protocol.into(),
        metric,
        gateway,
        source,
        kind: header.kind,
    })
}

/// Returns the name of the host-side link of the pod at `address`.
pub fn pod_link(address: Ipv4Addr) -> String {
    format!("{POD_LINK_PREFIX}{:08x}", u32::from(address))
}

/// Parses the pod IP from the name of a host-side link.
pub fn address_of_link(name: &str) -> Option<Ipv4Addr> {
    let hex = name.strip_prefix(POD_LINK_PREFIX).filter(|hex| hex.len() == 8)?;
    u32::from_str_radix(hex, 16).ok().map(Ipv4Addr::from)
}

/// Returns the locally administered MAC of a pod's interface, derived from the pod IP.
pub fn pod_mac(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x0a, 0x58, a, b, c, d]
}

/// Returns the MAC of the host end of a pod's veth pair.
pub fn host_mac(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x0e, 0x58, a, b, c, d]
}

fn clusterd_route_builder(to: Cidr) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(to.base(), to.length())
        .protocol(RouteProtocol::from(ROUTE_PROTOCOL))
}

/// Encodes [`POD_LINK_SETTINGS`] as raw netlink attributes, because the netlink crate's typed attribute
/// omits settings that are 0.
pub(super) fn encode_pod_link_settings() -> LinkAttribute {
    let settings = POD_LINK_SETTINGS
        .map(|(setting, value)| DefaultNla::new(setting, value.to_ne_bytes().to_vec()));
    let mut bytes = vec![0; settings.as_slice().buffer_len()];
    settings.as_slice().emit(&mut bytes);

    let inet = AfSpecInet::Other(DefaultNla::new(IFLA_INET_CONF | NLA_F_NESTED, bytes));
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![inet])])
}

/// Treats the given errno values as success, for idempotent operations.
pub(super) fn ignore_errno(result: Result<()>, errors: &[i32]) -> Result<()> {
    match result {
        Err(error) if error.errno().is_some_and(|number| errors.contains(&number)) => Ok(()),
        other => other,
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::InterfaceAddress as Held;
#[doc(hidden)]
pub use self::LinkMonitor as Notices;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_name_round_trips_the_pod_ip() {
        let address = Ipv4Addr::new(10, 42, 0, 7);
        let name = pod_link(address);
        assert_eq!(name, "cld0a2a0007");
        assert!(name.len() <= 15, "name exceeds IFNAMSIZ");
        assert_eq!(address_of_link(&name), Some(address));
        assert_eq!(address_of_link("clusterd0"), None);
        assert_ne!(pod_mac(address), host_mac(address));
    }
}
