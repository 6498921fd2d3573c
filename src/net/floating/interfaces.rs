//! Finds the interface for a floating address, and adds the address to it.
//!
//! The address is a /32, so the kernel adds no route for it and goes on choosing the host's own address as
//! the source of connections. Its label marks it as ours, and its lifetime removes it if we do not.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use netlink_packet_route::address::{AddressAttribute, AddressMessage, CacheInfo};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::AddressMessageBuilder;

use super::election::Mac;
use crate::model::floating::Problem;
use crate::net::netlink::Result;
use crate::net::podnet::connection::Connection;
use crate::net::podnet::links::{Link, Links};
use crate::stdx::cidr::Cidr;

/// Ends the label of a floating address, as in `eth0:cld`.
const LABEL_SUFFIX: &str = ":cld";
const LABEL_BYTES_MAX: usize = 15;

/// An IPv4 address of this host.
#[derive(Clone, Debug)]
pub(super) struct HostAddress {
    pub(super) address: Ipv4Addr,
    length: u8,
    link: u32,
    /// The name of the interface, unless the address has a label of its own.
    pub(super) label: String,
}

impl HostAddress {
    pub(super) fn is_floating(&self) -> bool {
        self.length == 32 && self.label.ends_with(LABEL_SUFFIX)
    }

    pub(super) fn network(&self) -> Cidr {
        Cidr::new(self.address, self.length)
    }
}

/// The interface on which an address floats.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Mac,
}

impl Interface {
    fn of(link: &Link) -> Option<Self> {
        let mac = Mac::try_from(&link.mac[..]).ok().filter(|mac| *mac != Mac::default())?;
        link.up.then(|| Self { index: link.index, name: link.name.clone(), mac })
    }

    /// Returns the address as it is, or would be, on this interface.
    pub(super) fn floating(&self, address: Ipv4Addr) -> HostAddress {
        let mut label = self.name.clone();
        while label.len() + LABEL_SUFFIX.len() > LABEL_BYTES_MAX {
            label.pop();
        }
        HostAddress { address, length: 32, link: self.index, label: label + LABEL_SUFFIX }
    }
}

/// The host's links and addresses at one moment.
#[derive(Default)]
pub(super) struct HostNetworks {
    links: Vec<Link>,
    addresses: Vec<HostAddress>,
}

impl HostNetworks {
    pub(super) fn read(kernel: &Kernel) -> Result<Self> {
        Ok(Self { links: Links::open()?.links()?, addresses: kernel.addresses()? })
    }

    /// A host with two interfaces on one network answers its own probes.
    pub(super) fn has_mac(&self, mac: Mac) -> bool {
        self.links.iter().any(|link| link.mac == mac)
    }

    pub(super) fn has_floating(&self, interface: &Interface, address: Ipv4Addr) -> bool {
        let mut floating = self.addresses.iter().filter(|own| own.is_floating());
        floating.any(|own| own.address == address && own.link == interface.index)
    }

    /// Returns the interface with the narrowest network that contains `address`.
    pub(super) fn interface_for(
        &self,
        address: Ipv4Addr,
    ) -> std::result::Result<Interface, Problem> {
        let fixed = || self.addresses.iter().filter(|own| !own.is_floating());
        if let Some(own) = fixed().find(|own| own.address == address) {
            return Err(Problem::Configured { link: own.label.clone() });
        }

        let attached = fixed().filter(|own| own.network().contains(address)).filter_map(|own| {
            let link = self.links.iter().find(|link| link.index == own.link)?;
            Some((own.network(), Interface::of(link)?))
        });
        let narrowest = attached.min_by_key(|(network, _)| network.size());
        let (network, interface) = narrowest.ok_or(Problem::NoNetwork)?;

        if address == network.base() || address == network.base() | !network.mask() {
            return Err(Problem::NotUnicast { network: network.to_string() });
        }
        Ok(interface)
    }
}

/// Reads and changes the host's addresses. Its methods block.
pub(super) struct Kernel(Connection);

impl Kernel {
    pub(super) fn open() -> Result<Self> {
        Connection::open().map(Self)
    }

    pub(super) fn addresses(&self) -> Result<Vec<HostAddress>> {
        let mut request = AddressMessage::default();
        request.header.family = AddressFamily::Inet;
        let found = self.0.dump("list addresses", &RouteNetlinkMessage::GetAddress(request))?;
        Ok(found.into_iter().filter_map(parse_address).collect())
    }

    /// Fails if the address exists, so that one which the user has just added never gets a lifetime.
    pub(super) fn add(&self, address: &HostAddress, lifetime: Duration) -> Result<()> {
        self.0.run("add the address", self.request(address, lifetime).execute())
    }

    /// Restarts the lifetime. It also restores an address that another program has removed.
    pub(super) fn renew(&self, address: &HostAddress, lifetime: Duration) -> Result<()> {
        self.0.run("renew the address", self.request(address, lifetime).replace().execute())
    }

    fn request(&self, address: &HostAddress, lifetime: Duration) -> rtnetlink::AddressAddRequest {
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = lifetime.as_secs() as u32;
        lifetimes.ifa_preferred = lifetimes.ifa_valid;

        let mut request = self.0.handle().address().add(address.link, address.address.into(), 32);
        let label = AddressAttribute::Label(address.label.clone());
        request.message_mut().attributes.extend([label, AddressAttribute::CacheInfo(lifetimes)]);
        request
    }

    /// Removes the address only if it has this label. Succeeds if it is already gone.
    pub(super) fn remove(&self, address: &HostAddress) -> Result<()> {
        let builder = AddressMessageBuilder::<Ipv4Addr>::new().index(address.link);
        let mut message = builder.address(address.address, 32).build();
        message.attributes.push(AddressAttribute::Label(address.label.clone()));

        match self.0.run("remove the address", self.0.handle().address().del(message).execute()) {
            Err(error) if matches!(error.errno(), Some(libc::EADDRNOTAVAIL | libc::ENODEV)) => {
                Ok(())
            }
            result => result,
        }
    }
}

fn parse_address(entry: RouteNetlinkMessage) -> Option<HostAddress> {
    let RouteNetlinkMessage::NewAddress(entry) = entry else { return None };

    let mut address = None;
    let mut label = String::new();
    for attribute in entry.attributes {
        match attribute {
            AddressAttribute::Local(IpAddr::V4(local)) => address = Some(local),
            AddressAttribute::Label(text) => label = text,
            _ => {}
        }
    }

    let header = entry.header;
    Some(HostAddress { address: address?, length: header.prefix_len, link: header.index, label })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> HostNetworks {
        let link = |index, name: &str, mac: &[u8]| Link {
            index,
            name: name.to_owned(),
            mac: mac.to_vec(),
            up: true,
            ..Link::default()
        };
        let address = |link, label: &str, address: [u8; 4], length| HostAddress {
            address: address.into(),
            length,
            link,
            label: label.to_owned(),
        };

        HostNetworks {
            links: vec![
                link(1, "eth0", &[2; 6]),
                link(2, "enx001122334455", &[4; 6]),
                link(3, "wg0", &[]),
            ],
            addresses: vec![
                address(1, "eth0", [10, 0, 0, 1], 16),
                address(1, "eth0:cld", [10, 0, 0, 9], 32),
                address(2, "enx001122334455", [10, 0, 7, 1], 25),
                address(3, "wg0", [10, 9, 0, 1], 24),
            ],
        }
    }

    fn label_for(address: [u8; 4]) -> std::result::Result<String, Problem> {
        Ok(host().interface_for(address.into())?.floating(address.into()).label)
    }

    #[test]
    fn an_address_floats_on_the_narrowest_ethernet_network() {
        assert_eq!(label_for([10, 0, 0, 9]).unwrap(), "eth0:cld");
        assert_eq!(label_for([10, 0, 7, 9]).unwrap(), "enx00112233:cld");

        assert_eq!(label_for([10, 9, 0, 9]), Err(Problem::NoNetwork));
        assert_eq!(label_for([192, 0, 2, 9]), Err(Problem::NoNetwork));
        assert_eq!(label_for([10, 0, 0, 1]), Err(Problem::Configured { link: "eth0".to_owned() }));
        assert!(matches!(label_for([10, 0, 7, 127]), Err(Problem::NotUnicast { .. })));
    }
}
