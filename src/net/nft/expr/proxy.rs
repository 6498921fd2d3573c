//! The rule expressions for marks and for passing packets to IPVS.

use super::Expr;
use crate::stdx::net::ip::Family;

const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;

impl Expr<'_> {
    /// Loads a property of the connection into register 1. `key` is an `NFT_CT_` value.
    fn load_connection_property(&mut self, key: u32) -> &mut Self {
        self.push_expression("ct", |data| {
            data.be32(2, key).be32(1, 1);
        })
    }

    /// Matches if the conntrack mark has this bit, or lacks it if `set` is false.
    pub(crate) fn connection_mark_bit(&mut self, bit: u32, set: bool) -> &mut Self {
        const MARK: u32 = 3;
        self.load_connection_property(MARK).mask(1, &bit.to_ne_bytes());
        self.compare(1, if set { NOT_EQUAL } else { EQUAL }, &[0; 4])
    }

    /// Matches packets of a connection that has not seen a reply yet.
    pub(crate) fn is_new_connection(&mut self) -> &mut Self {
        const NEW: u32 = 1 << 3;
        self.has_connection_state(NEW)
    }

    /// Matches packets that conntrack assigns to no connection, and that therefore bypass NAT.
    pub(crate) fn is_invalid(&mut self) -> &mut Self {
        const INVALID: u32 = 1;
        self.has_connection_state(INVALID)
    }

    /// Matches if the packet's conntrack state is one of these bits.
    pub(super) fn has_connection_state(&mut self, states: u32) -> &mut Self {
        const STATE: u32 = 0;
        self.load_connection_property(STATE).mask(1, &states.to_ne_bytes());
        self.compare(1, NOT_EQUAL, &[0; 4])
    }

    /// Matches packets from the side that opened the connection.
    pub(crate) fn is_original_direction(&mut self) -> &mut Self {
        const DIRECTION: u32 = 1;
        self.load_connection_property(DIRECTION).compare(1, EQUAL, &[0])
    }

    /// Overwrites the destination address with a register and updates the checksums, without NAT.
    pub(crate) fn overwrite_destination_address(&mut self, from: u32) -> &mut Self {
        const INTERNET_CHECKSUM: u32 = 1;
        const UPDATE_PSEUDO_HEADER: u32 = 1;

        let family = self.family;
        self.push_expression("payload", |data| {
            data.be32(5, from).be32(2, 1);
            match family {
                Family::V4 => data.be32(3, 16).be32(4, 4).be32(6, INTERNET_CHECKSUM).be32(7, 10),
                // The IPv6 header has no checksum of its own.
                Family::V6 => data.be32(3, 24).be32(4, 16),
            };
            data.be32(8, UPDATE_PSEUDO_HEADER);
        })
    }

    /// Matches if the packet mark has this bit, or lacks it if `set` is false.
    pub(crate) fn packet_mark_bit(&mut self, bit: u32, set: bool) -> &mut Self {
        const MARK: u32 = 3;
        self.load_meta(MARK, 1).mask(1, &bit.to_ne_bytes());
        self.compare(1, if set { NOT_EQUAL } else { EQUAL }, &[0; 4])
    }

    /// Matches if the whole packet mark is `value`.
    pub(crate) fn has_packet_mark(&mut self, value: u32) -> &mut Self {
        const MARK: u32 = 3;
        self.load_meta(MARK, 1).compare(1, EQUAL, &value.to_ne_bytes())
    }

    /// Replaces the packet mark.
    pub(crate) fn set_packet_mark(&mut self, value: u32) -> &mut Self {
        const MARK: u32 = 3;
        self.constant(&value.to_ne_bytes(), 1).push_expression("meta", |data| {
            data.be32(2, MARK).be32(3, 1);
        })
    }

    /// Inverts a bit of the packet mark.
    pub(crate) fn toggle_packet_mark(&mut self, bit: u32) -> &mut Self {
        const MARK: u32 = 3;
        self.load_meta(MARK, 1).mask_and_xor(1, &[0xff; 4], &bit.to_ne_bytes());
        self.push_expression("meta", |data| {
            data.be32(2, MARK).be32(3, 1);
        })
    }

    /// Matches TCP packets and rejects them with a reset.
    pub(crate) fn reject_with_tcp_reset(&mut self) -> &mut Self {
        const TCP_RESET: u32 = 1;
        self.has_protocol(libc::IPPROTO_TCP as u8).push_expression("reject", |data| {
            data.be32(1, TCP_RESET);
        })
    }
}
