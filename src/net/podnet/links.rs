//! Manages links through `rtnetlink`, and names those of pods.
//!
//! Pods get single routed addresses instead of a bridge. Traffic between pods on one node then passes the
//! same netfilter hooks as all other traffic, regardless of bridge-nf-call-iptables, and nothing is
//! flooded. Both ends have permanent neighbour entries, with MACs derived from the pod IP, so the first
//! packet needs no ARP or neighbour discovery.

use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use netlink_packet_core::{DefaultNla, Emitable as _, NLA_F_NESTED};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    AfSpecInet, AfSpecUnspec, InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkMessage,
    State,
};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth, MulticastGroup};

use crate::net::host_files::read_or_empty;
use crate::net::netlink::Result;
use crate::stdx::net::ip::{DualStack, Family, to_number};

use super::connection::{Connection, Listener};

pub(crate) use super::routes::{IpAssignment, IpRoute};

/// The name prefix of host-side pod links. It is followed by the pod IP in hexadecimal.
pub(crate) const POD_LINK_PREFIX: &str = "cld";
/// The name of the node link: the host interface that holds the pod gateway and cluster DNS addresses.
/// The Service CIDR is routed to it.
pub(crate) const NODE_LINK: &str = "clusterd0";
/// The unused veth peer of [`NODE_LINK`].
pub(crate) const NODE_LINK_PEER: &str = "clusterd1";
/// The name of the interface inside a pod.
pub(crate) const POD_INTERFACE: &str = "eth0";
/// The `rtm_protocol` that marks our routes (`ip route show proto 201`).
pub(crate) const ROUTE_PROTOCOL: u8 = 201;

/// The attribute that holds a link's IPv4 settings.
const IFLA_INET_CONF: u16 = 1;

/// A sysctl in `net.ipv4.conf.LINK`.
struct Ipv4Setting {
    name: &'static str,
    /// Its `IPV4_DEVCONF_` number.
    index: u16,
    value: u32,
}

/// Settings of a host-side link. Redirects are off so that hairpin traffic
/// through a Service does not trigger them. `route_localnet` makes node ports work on 127.0.0.1; an
/// nftables rule drops packets from pods to loopback addresses.
const POD_LINK_SETTINGS: [Ipv4Setting; 6] = [
    Ipv4Setting { name: "forwarding", index: 1, value: 1 },
    Ipv4Setting { name: "accept_redirects", index: 4, value: 0 },
    Ipv4Setting { name: "send_redirects", index: 6, value: 0 },
    // Only answer ARP for the gateway address.
    Ipv4Setting { name: "proxy_arp", index: 3, value: 0 },
    Ipv4Setting { name: "accept_source_route", index: 9, value: 0 },
    Ipv4Setting { name: "route_localnet", index: 26, value: 1 },
];

/// The IPv4 settings of a link that carries only IPv6, for which no rule filters IPv4. On a link without an
/// address, `rp_filter` drops packets from every source.
const IPV6_ONLY_LINK_SETTINGS: [Ipv4Setting; 4] = [
    Ipv4Setting { name: "forwarding", index: 1, value: 0 },
    Ipv4Setting { name: "accept_redirects", index: 4, value: 0 },
    Ipv4Setting { name: "rp_filter", index: 8, value: 2 },
    Ipv4Setting { name: "route_localnet", index: 26, value: 0 },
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
    /// The index of the bridge of which this link is a port.
    pub bridge: Option<u32>,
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

    /// Returns whether this client has changed anything.
    pub(in crate::net) fn has_written(&self) -> bool {
        self.kernel.changes() > 0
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

    /// Creates a pod's veth pair, with one end in `netns`. `pod` is its [`naming_address`].
    pub(super) fn add_veth_pair(
        &mut self,
        pod: IpAddr,
        mtu: u32,
        netns: BorrowedFd<'_>,
    ) -> Result<()> {
        let name = pod_link_name(pod);
        let peer = LinkUnspec::new_with_name(POD_INTERFACE)
            .mtu(mtu)
            .address(pod_end_mac(pod).to_vec())
            .setns_by_fd(netns.as_raw_fd())
            .build();

        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(&name)
            .mtu(mtu)
            .address(host_end_mac(pod).to_vec())
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
            .build();

        self.add_link(&name, pair)
    }

    pub(super) fn add_link(&mut self, name: &str, link: LinkMessage) -> Result<()> {
        let request = self.kernel.handle().link().add(link).execute();
        self.kernel.run(&format!("create link {name}"), request)
    }

    /// Creates the `clusterd0` interface if it is missing and brings it up. Returns its index.
    pub(crate) fn ensure_node_link(&mut self) -> Result<u32> {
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
    pub(crate) fn up(&mut self, index: u32, name: &str) -> Result<()> {
        let change = LinkUnspec::new_with_index(index).up().build();
        let request = self.kernel.handle().link().change(change).execute();
        self.kernel.run(&format!("bring up {name}"), request)
    }

    /// Applies the IPv4 settings and the alias to a host-side pod link, and brings it up.
    pub(super) fn start_pod_link(
        &mut self,
        link: &Link,
        alias: &str,
        families: DualStack<Family>,
    ) -> Result<()> {
        let change = LinkUnspec::new_with_index(link.index)
            .up()
            .append_extra_attribute(LinkAttribute::IfAlias(alias.to_owned()))
            .append_extra_attribute(encode_ipv4_settings(families))
            .build();
        let request = self.kernel.handle().link().change(change).execute();
        self.kernel.run(&format!("configure {}", link.name), request)
    }

    /// Checks for veth support by creating and deleting the `clusterd0` interface, unless it already
    /// exists.
    pub(crate) fn probe_veth(&mut self) -> Result<()> {
        if self.link(NODE_LINK)?.is_some() {
            return Ok(());
        }
        self.ensure_node_link()?;
        self.remove_link(NODE_LINK)
    }

    /// Deletes a link. Succeeds if it does not exist.
    pub(crate) fn remove_link(&mut self, name: &str) -> Result<()> {
        let link = LinkUnspec::new_with_name(name).build();
        let request = self.kernel.handle().link().del_with_message(link).execute();
        let result = self.kernel.run(&format!("remove link {name}"), request);
        ignore_errno(result, &[libc::ENODEV])
    }

    /// Sets a link's MAC if it differs.
    pub(super) fn set_mac(&mut self, link: &Link, mac: [u8; 6]) -> Result<()> {
        if link.mac == mac {
            return Ok(());
        }

        let change = LinkUnspec::new_with_index(link.index).address(mac.to_vec()).build();
        let request = self.kernel.handle().link().change(change).execute();
        self.kernel.run(&format!("set the MAC of {}", link.name), request)
    }

    /// Sets a link's MTU if it differs.
    pub(crate) fn set_mtu(&mut self, link: &Link, mtu: u32) -> Result<()> {
        if link.mtu == mtu {
            return Ok(());
        }

        let change = LinkUnspec::new_with_index(link.index).mtu(mtu).build();
        let request = self.kernel.handle().link().change(change).execute();
        self.kernel.run(&format!("set the MTU of {}", link.name), request)
    }
}

/// Receives link notifications in the network namespace of the thread that opened it.
pub(crate) struct LinkMonitor {
    kernel: Listener,
}

impl LinkMonitor {
    /// Subscribes to link notifications.
    pub fn open() -> Result<Self> {
        Ok(Self { kernel: Listener::open(MulticastGroup::Link)? })
    }

    /// Waits until a link is operationally up. Returns `false` if no notification arrives within
    /// `timeout`.
    pub(crate) fn wait_running(&mut self, index: u32, timeout: Duration) -> Result<bool> {
        self.kernel.wait(timeout, |message| {
            parse_link(message).is_some_and(|link| link.index == index && link.running)
        })
    }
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
            LinkAttribute::Controller(index) => link.bridge = Some(index),
            LinkAttribute::OperState(state) => link.running = state == State::Up,
            _ => {}
        }
    }
    Some(link)
}

/// Returns the address from which the name and the MACs of a pod's link are derived.
pub(super) fn naming_address(addresses: DualStack<IpAddr>) -> IpAddr {
    addresses.get(Family::V4).unwrap_or(addresses.primary())
}

/// Returns the name of the host-side link of the pod with this [`naming_address`].
///
/// A name has at most 15 bytes, so it holds the last 32 bits of an IPv6 address and a checksum of the rest.
/// The checksum tells pods apart after the node's pod CIDR has changed.
pub(crate) fn pod_link_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{POD_LINK_PREFIX}{:08x}", address.to_bits()),
        IpAddr::V6(address) => {
            let [prefix @ .., high, low] = address.segments();
            let checksum = prefix.into_iter().fold(0, u16::wrapping_add);
            format!("{POD_LINK_PREFIX}{checksum:04x}{high:04x}{low:04x}")
        }
    }
}

pub(crate) fn is_pod_link_name(name: &str) -> bool {
    name.strip_prefix(POD_LINK_PREFIX).is_some_and(|hex| {
        matches!(hex.len(), 8 | 12) && hex.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// Returns the IPv4 address that a pod's link is named after.
pub(super) fn address_in_name(name: &str) -> Option<IpAddr> {
    let hex = name.strip_prefix(POD_LINK_PREFIX).filter(|hex| hex.len() == 8)?;
    Some(u32::from_str_radix(hex, 16).ok()?.to_be_bytes().into())
}

/// Returns the locally administered MAC of a pod's interface.
pub(super) fn pod_end_mac(address: IpAddr) -> [u8; 6] {
    let [.., a, b, c, d] = to_number(address).to_be_bytes();
    [0x0a, 0x58, a, b, c, d]
}

/// Returns the MAC of the host end of a pod's veth pair.
pub(super) fn host_end_mac(address: IpAddr) -> [u8; 6] {
    let [.., a, b, c, d] = to_number(address).to_be_bytes();
    [0x0e, 0x58, a, b, c, d]
}

fn ipv4_settings(families: DualStack<Family>) -> &'static [Ipv4Setting] {
    match families.get(Family::V4) {
        Some(_) => &POD_LINK_SETTINGS,
        None => &IPV6_ONLY_LINK_SETTINGS,
    }
}

/// Returns whether each IPv4 setting of a link that carries `families` is on or off as it should be. Either
/// mode of `rp_filter` will do, because udev gives each new link that of the distribution.
pub(super) fn has_ipv4_settings(link: &str, families: DualStack<Family>) -> bool {
    ipv4_settings(families).iter().all(|setting| {
        let actual = read_or_empty(format!("/proc/sys/net/ipv4/conf/{link}/{}", setting.name));
        (actual.trim() == "0") == (setting.value == 0)
    })
}

/// Encodes the settings of a link that carries `families` as raw netlink attributes, because the netlink
/// crate's typed attribute omits settings that are 0.
pub(super) fn encode_ipv4_settings(families: DualStack<Family>) -> LinkAttribute {
    let settings: Vec<_> = ipv4_settings(families)
        .iter()
        .map(|setting| DefaultNla::new(setting.index, setting.value.to_ne_bytes().to_vec()))
        .collect();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_name_round_trips_the_pod_ip() {
        let address = IpAddr::from([10, 42, 0, 7]);
        let name = pod_link_name(address);
        assert_eq!(name, "cld0a2a0007");
        assert!(name.len() <= 15, "name exceeds IFNAMSIZ");
        assert_eq!(address_in_name(&name), Some(address));
        assert_eq!(address_in_name("clusterd0"), None);
        assert_ne!(pod_end_mac(address), host_end_mac(address));
    }

    #[test]
    fn only_pods_without_ipv4_get_the_longer_name() {
        for (addresses, expected) in [
            ("fd00:42::7,10.42.0.7", "cld0a2a0007"),
            ("fd00:42::7", "cldfd4200000007"),
            ("fd00:42:0:1::7", "cldfd4300000007"),
        ] {
            assert_eq!(pod_link_name(naming_address(addresses.parse().unwrap())), expected);
            assert!(is_pod_link_name(expected));
        }

        assert!(!is_pod_link_name("cld-backup0"));
    }
}
