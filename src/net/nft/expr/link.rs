//! The rule expressions for interfaces that other programs have named, and for Ethernet frames.

use std::net::Ipv4Addr;

use super::Expr;

const INPUT_NAME: u32 = 6;
const OUTPUT_NAME: u32 = 7;
const LINK_HEADER: u32 = 0;
const NETWORK_HEADER: u32 = 1;

impl Expr<'_> {
    /// Matches if the input interface name does not start with `prefix`.
    pub(crate) fn not_from_link(&mut self, prefix: &str) -> &mut Self {
        self.load_meta(INPUT_NAME, 1).compare(1, 1, prefix.as_bytes())
    }

    /// Applies the verdict that a map has for the name of the input interface.
    pub(crate) fn dispatch_by_input_link(&mut self, map: &str) -> &mut Self {
        self.load_meta(INPUT_NAME, 1).dispatch(map, 1)
    }

    /// Applies the verdict that a map has for the name of the output interface.
    pub(crate) fn dispatch_by_output_link(&mut self, map: &str) -> &mut Self {
        self.load_meta(OUTPUT_NAME, 1).dispatch(map, 1)
    }

    pub(crate) fn has_source_mac(&mut self, mac: &[u8]) -> &mut Self {
        self.load_payload(LINK_HEADER, 6, 6, 1).equals(1, mac)
    }

    /// Matches frames of this type that have no VLAN tag.
    pub(crate) fn has_ether_type(&mut self, number: u16) -> &mut Self {
        self.load_payload(LINK_HEADER, 12, 2, 1).equals(1, &number.to_be_bytes())
    }

    /// Matches the sender's IP address. The rule must match ARP first.
    pub(crate) fn has_arp_sender(&mut self, address: Ipv4Addr) -> &mut Self {
        self.load_payload(NETWORK_HEADER, 14, 4, 1).equals(1, &address.octets())
    }
}
