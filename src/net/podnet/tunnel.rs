//! The tunnel links to other nodes, and the neighbour and forwarding database (FDB) entries of VXLAN.
//!
//! Learning and flooding are off. Each node's tunnel MAC is derived from its IP, so all entries can be
//! programmed from the Node objects.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{LinkUnspec, LinkVxlan, LinkWireguard};
use sha2::{Digest as _, Sha256};

use crate::net::netlink::Result;
use crate::stdx::limits::TUNNEL_PORT;
use crate::stdx::net::ip::{DualStack, Family, HasFamily, from_octets};

use super::ipv6;
use super::links::{Link, Links, encode_ipv4_settings, has_ipv4_settings, ignore_errno};
use super::routes::address_family;

/// The name of the VXLAN link.
pub(crate) const TUNNEL_LINK: &str = "clusterd-vxlan";
/// The name of the WireGuard link.
pub(crate) const WIREGUARD_LINK: &str = "clusterd-wg";
/// The VXLAN network identifier (VNI).
const VXLAN_VNI: u32 = 201;
/// The bytes that VXLAN adds to a packet: the outer IPv4, UDP, VXLAN and Ethernet headers.
pub(crate) const VXLAN_OVERHEAD_BYTES: u32 = 50;

/// An Ethernet MAC address.
pub(crate) type Mac = [u8; 6];

/// A permanent neighbour or FDB entry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Neighbour {
    pub(super) link: u32,
    pub(super) address: IpAddr,
    pub(super) mac: Mac,
}

/// Returns the locally administered MAC of a node's VXLAN link, derived from the node IP. Its first byte
/// tells the family.
pub(in crate::net) fn vxlan_mac(node: IpAddr) -> Mac {
    match node {
        IpAddr::V4(node) => {
            let [a, b, c, d] = node.octets();
            [0x06, 0x58, a, b, c, d]
        }
        // Hosts may differ in any part of their addresses.
        IpAddr::V6(node) => {
            let [a, b, c, d, e, ..]: [u8; 32] = Sha256::digest(node.octets()).into();
            [0x02, a, b, c, d, e]
        }
    }
}

impl Links {
    /// Creates or updates the VXLAN link, which sends packets of the family `underlay`. Returns its index.
    pub(in crate::net) fn ensure_vxlan_link(
        &mut self,
        underlay: Family,
        mac: Mac,
        mtu: u32,
        addresses: DualStack<IpAddr>,
    ) -> Result<u32> {
        let link = match self.link(TUNNEL_LINK)? {
            Some(link) => link,
            None => {
                let mut vxlan = LinkVxlan::new(TUNNEL_LINK, VXLAN_VNI).port(TUNNEL_PORT);
                if underlay == Family::V6 {
                    vxlan = vxlan.local6(Ipv6Addr::UNSPECIFIED);
                }

                let vxlan = vxlan.learning(false).mtu(mtu).address(mac.to_vec()).build();
                self.add_link(TUNNEL_LINK, vxlan)?;
                self.link(TUNNEL_LINK)?.unwrap_or_default()
            }
        };

        self.set_mac(&link, mac)?;
        self.start_tunnel(&link, mtu, addresses)?;
        Ok(link.index)
    }

    /// Returns the WireGuard link, after creating it if it does not exist.
    pub(crate) fn ensure_wireguard_link(&mut self) -> Result<Link> {
        if self.link(WIREGUARD_LINK)?.is_none() {
            self.add_link(WIREGUARD_LINK, LinkWireguard::new(WIREGUARD_LINK).build())?;
        }
        Ok(self.link(WIREGUARD_LINK)?.unwrap_or_default())
    }

    /// Sets the MTU and the addresses of a tunnel and brings it up, which binds its port.
    pub(in crate::net) fn start_tunnel(
        &mut self,
        link: &Link,
        mtu: u32,
        addresses: DualStack<IpAddr>,
    ) -> Result<()> {
        // First, because a link with a small MTU has no IPv6 settings.
        self.set_mtu(link, mtu)?;
        if addresses.get(Family::V6).is_some() {
            ipv6::enable_without_autoconfiguration(&link.name)?;
        }

        // A needless change would be notified, and so cause the next sync.
        if !link.up || !has_ipv4_settings(&link.name, addresses.families()) {
            let settings = encode_ipv4_settings(addresses.families());
            let change = LinkUnspec::new_with_index(link.index).append_extra_attribute(settings);
            let request = self.kernel.handle().link().change(change.up().build()).execute();
            self.kernel.run(&format!("bring up {} on {TUNNEL_PORT}/udp", link.name), request)?;
        }

        for address in addresses.iter() {
            self.set_ip_addresses(link.index, address.family(), &[address])?;
        }
        Ok(())
    }

    /// Lists the permanent neighbour entries of a link.
    pub(in crate::net) fn ip_neighbours(
        &mut self,
        link: u32,
        family: Family,
    ) -> Result<Vec<(IpAddr, Mac)>> {
        let found = self.all_ip_neighbours(family)?.into_iter().filter(|entry| entry.link == link);
        Ok(found.map(|entry| (entry.address, entry.mac)).collect())
    }

    /// Lists the permanent neighbour entries of all links.
    pub(super) fn all_ip_neighbours(&mut self, family: Family) -> Result<Vec<Neighbour>> {
        self.neighbour_entries(address_family(family))
    }

    /// Adds or replaces a permanent neighbour entry.
    pub(in crate::net) fn add_ip_neighbour(
        &mut self,
        link: u32,
        address: IpAddr,
        mac: Mac,
    ) -> Result<()> {
        let add = self.kernel.handle().neighbours().add(link, address);
        let request = add.link_layer_address(&mac).replace().execute();
        self.kernel.run(&format!("add neighbour {address}"), request)
    }

    /// Lists the permanent FDB entries of a link, as a map from MAC to remote node IP.
    pub(in crate::net) fn vxlan_remotes(&mut self, link: u32) -> Result<BTreeMap<Mac, IpAddr>> {
        let all = self.neighbour_entries(AddressFamily::Bridge)?;
        let found = all.into_iter().filter(|entry| entry.link == link);
        Ok(found.map(|entry| (entry.mac, entry.address)).collect())
    }

    fn neighbour_entries(&mut self, family: AddressFamily) -> Result<Vec<Neighbour>> {
        let mut request = NeighbourMessage::default();
        request.header.family = family;
        let request = RouteNetlinkMessage::GetNeighbour(request);
        let found = self.kernel.dump("list neighbours", &request)?;
        Ok(found.iter().filter_map(parse_permanent_entry).collect())
    }

    /// Deletes a neighbour entry. Succeeds if it does not exist.
    pub(in crate::net) fn remove_ip_neighbour(&mut self, link: u32, address: IpAddr) -> Result<()> {
        let mut message = NeighbourMessage::default();
        message.header.family = address_family(address.family());
        message.header.ifindex = link;
        message.attributes.push(NeighbourAttribute::Destination(address.into()));
        self.remove_neighbour_entry(message)
    }

    /// Adds or replaces the FDB entry that sends frames for `mac` to the node `to`.
    pub(in crate::net) fn add_vxlan_remote(
        &mut self,
        link: u32,
        mac: Mac,
        to: IpAddr,
    ) -> Result<()> {
        let add = self.kernel.handle().neighbours().add_bridge(link, &mac);
        let add = add.flags(NeighbourFlags::Own).destination(to).replace();
        self.kernel.run(&format!("add FDB entry for {to}"), add.execute())
    }

    /// Deletes the FDB entry for `mac`. Succeeds if it does not exist.
    pub(crate) fn remove_fdb_entry(&mut self, link: u32, mac: Mac) -> Result<()> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.header.ifindex = link;
        message.header.flags = NeighbourFlags::Own;
        message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
        self.remove_neighbour_entry(message)
    }

    fn remove_neighbour_entry(&mut self, entry: NeighbourMessage) -> Result<()> {
        let request = self.kernel.handle().neighbours().del(entry).execute();
        ignore_errno(self.kernel.run("remove a neighbour", request), &[libc::ENOENT])
    }
}

fn parse_permanent_entry(entry: &RouteNetlinkMessage) -> Option<Neighbour> {
    let RouteNetlinkMessage::NewNeighbour(entry) = entry else { return None };
    let header = &entry.header;
    if header.state != NeighbourState::Permanent {
        return None;
    }

    let mut address = None;
    let mut mac = None;
    for attribute in &entry.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => {
                address = Some(IpAddr::V4(*ip));
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => {
                address = Some(IpAddr::V6(*ip));
            }
            // The netlink crate leaves the IP address of an FDB (AF_BRIDGE) entry as raw bytes.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                address = from_octets(bytes);
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok(),
            _ => {}
        }
    }

    Some(Neighbour { link: header.ifindex, address: address?, mac: mac? })
}
