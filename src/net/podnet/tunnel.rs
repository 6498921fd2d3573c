//! The tunnel links to other nodes, and the neighbour and forwarding database (FDB) entries of VXLAN.
//!
//! Learning and flooding are off. Each node's tunnel MAC is derived from its IP, so all entries can be
//! programmed from the Node objects.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{LinkUnspec, LinkVxlan, LinkWireguard};

use crate::net::netlink::Result;
use crate::stdx::limits::TUNNEL_PORT;

use super::links::{Link, Links, encode_pod_link_settings, ignore_errno};

/// The name of the VXLAN link.
pub const TUNNEL_LINK: &str = "clusterd-vxlan";
/// The name of the WireGuard link.
pub(crate) const WIREGUARD_LINK: &str = "clusterd-wg";
/// The VXLAN network identifier (VNI).
const VXLAN_VNI: u32 = 201;
/// The bytes that VXLAN adds to a packet: the outer IP, UDP, VXLAN and Ethernet headers.
pub const VXLAN_OVERHEAD_BYTES: u32 = 50;

/// An Ethernet MAC address.
pub type Mac = [u8; 6];

/// Returns the locally administered MAC of a node's VXLAN link, derived from the node IP.
pub fn tunnel_mac(node: Ipv4Addr) -> Mac {
    let [a, b, c, d] = node.octets();
    [0x06, 0x58, a, b, c, d]
}

impl Links {
    /// Creates or updates the VXLAN link. Returns its index.
    pub fn ensure_tunnel(&mut self, mac: Mac, mtu: u32, address: Ipv4Addr) -> Result<u32> {
        let link = match self.link(TUNNEL_LINK)? {
            Some(link) => link,
            None => {
                let vxlan = LinkVxlan::new(TUNNEL_LINK, VXLAN_VNI).port(TUNNEL_PORT);
                let vxlan = vxlan.learning(false).mtu(mtu).address(mac.to_vec()).build();
                self.add_link(TUNNEL_LINK, vxlan)?;
                self.link(TUNNEL_LINK)?.unwrap_or_default()
            }
        };

        if link.mac != mac || link.mtu != mtu || !link.up {
            let change = LinkUnspec::new_with_index(link.index).mtu(mtu).address(mac.to_vec());
            let change = change.append_extra_attribute(encode_pod_link_settings()).up().build();
            let request = self.kernel.handle().link().change(change).execute();
            self.kernel.run(&format!("configure {TUNNEL_LINK}"), request)?;
        }

        self.set_addresses(link.index, &[address])?;
        Ok(link.index)
    }

    /// Returns the WireGuard link, after creating it if it does not exist.
    pub(crate) fn ensure_wireguard_link(&mut self) -> Result<Link> {
        if self.link(WIREGUARD_LINK)?.is_none() {
            self.add_link(WIREGUARD_LINK, LinkWireguard::new(WIREGUARD_LINK).build())?;
        }
        Ok(self.link(WIREGUARD_LINK)?.unwrap_or_default())
    }

    /// Sets the MTU and the address of the WireGuard link and brings it up, which binds its port.
    pub(crate) fn start_wireguard_link(
        &mut self,
        link: &Link,
        mtu: u32,
        address: Ipv4Addr,
    ) -> Result<()> {
        if link.mtu != mtu || !link.up {
            let change = LinkUnspec::new_with_index(link.index).mtu(mtu);
            let change = change.append_extra_attribute(encode_pod_link_settings()).up().build();
            let request = self.kernel.handle().link().change(change).execute();
            self.kernel.run(&format!("bring up {WIREGUARD_LINK} on {TUNNEL_PORT}/udp"), request)?;
        }
        self.set_addresses(link.index, &[address])
    }

    /// Lists the permanent neighbour entries of a link.
    pub fn neighbours(&mut self, link: &Link) -> Result<BTreeMap<Ipv4Addr, Mac>> {
        Ok(self.neighbour_entries(link, AddressFamily::Inet)?.into_iter().collect())
    }

    /// Lists the permanent FDB entries of a link, as a map from MAC to remote node IP.
    pub fn fdb_entries(&mut self, link: &Link) -> Result<BTreeMap<Mac, Ipv4Addr>> {
        let found = self.neighbour_entries(link, AddressFamily::Bridge)?;
        Ok(found.into_iter().map(|(address, mac)| (mac, address)).collect())
    }

    fn neighbour_entries(
        &mut self,
        link: &Link,
        family: AddressFamily,
    ) -> Result<Vec<(Ipv4Addr, Mac)>> {
        let mut request = NeighbourMessage::default();
        request.header.family = family;
        let request = RouteNetlinkMessage::GetNeighbour(request);
        let found = self.kernel.dump("list neighbours", &request)?;
        Ok(found.iter().filter_map(|entry| parse_permanent_entry(entry, link.index)).collect())
    }

    /// Deletes a neighbour entry. Succeeds if it does not exist.
    pub fn remove_neighbour(&mut self, link: u32, address: Ipv4Addr) -> Result<()> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Inet;
        message.header.ifindex = link;
        let address = NeighbourAddress::Inet(address);
        message.attributes.push(NeighbourAttribute::Destination(address));
        self.remove_neighbour_entry(message)
    }

    /// Adds or replaces the FDB entry that sends frames for `mac` to the node `to`.
    pub fn add_fdb_entry(&mut self, link: u32, mac: Mac, to: Ipv4Addr) -> Result<()> {
        let add = self.kernel.handle().neighbours().add_bridge(link, &mac);
        let add = add.flags(NeighbourFlags::Own).destination(IpAddr::V4(to)).replace();
        self.kernel.run(&format!("add FDB entry for {to}"), add.execute())
    }

    /// Deletes the FDB entry for `mac`. Succeeds if it does not exist.
    pub fn remove_fdb_entry(&mut self, link: u32, mac: Mac) -> Result<()> {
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

fn parse_permanent_entry(entry: &RouteNetlinkMessage, link: u32) -> Option<(Ipv4Addr, Mac)> {
    let RouteNetlinkMessage::NewNeighbour(entry) = entry else { return None };
    let header = &entry.header;
    if header.ifindex != link || header.state != NeighbourState::Permanent {
        return None;
    }

    let mut address = None;
    let mut mac = None;
    for attribute in &entry.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => address = Some(*ip),
            // The netlink crate leaves the IP address of an FDB (AF_BRIDGE) entry as raw bytes.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                address = <[u8; 4]>::try_from(bytes.as_slice()).ok().map(Ipv4Addr::from);
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok(),
            _ => {}
        }
    }

    Some((address?, mac?))
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::VXLAN_OVERHEAD_BYTES as TUNNEL_BYTES;
