//! Encodes nftables rule expressions as netlink attributes.
//!
//! They are written by hand because we need only about fifteen, each with a few fields. Expressions run
//! in order: load registers, compare, look up, act. The first one that does not match ends the rule.
//!
//! The kernel accepts more than nft can print and parse again. A rule must have a form that nft itself
//! would generate, or a saved `nft list ruleset` does not load.

mod link;
mod proxy;

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::{address_registers, family_number};
use crate::net::icmpv6::{ADVERTISEMENT, SOLICITATION};
use crate::net::netlink::Message;
use crate::stdx::net::ip::{Family, IpCidr, to_octets};

/// Returns the ID of a 32-bit register. A concatenated key occupies consecutive registers.
pub const fn register(number: u32) -> u32 {
    8 + number
}

/// The route type of a local address.
const RTN_LOCAL: u32 = 2;
/// The route type of another host's address.
const RTN_UNICAST: u32 = 1;

/// An nftables verdict.
#[derive(Clone, Copy, Debug)]
pub enum Verdict<'a> {
    /// Accept the packet in this base chain.
    Accept,
    /// Drop the packet silently.
    Drop,
    /// Continue in another chain without returning.
    Goto(&'a str),
    /// Continue in another chain, then return.
    Jump(&'a str),
    /// Return to the calling chain.
    Return,
}

/// A builder for the expressions of one rule.
pub struct Expr<'a> {
    list: &'a mut Message,
    family: Family,
}

impl<'a> Expr<'a> {
    pub(super) fn new(list: &'a mut Message, family: Family) -> Self {
        Self { list, family }
    }

    /// Sets the family for a rule in a bridge table. The rule must also match the frame's type.
    pub(crate) fn for_family(&mut self, family: Family) -> &mut Self {
        self.family = family;
        self
    }

    /// Returns the register that follows an address in `register`.
    pub(crate) fn after_address(&self, register: u32) -> u32 {
        register + address_registers(self.family)
    }

    fn push_expression(&mut self, name: &str, fill: impl FnOnce(&mut Message)) -> &mut Self {
        self.list.nest(1, |element| {
            element.text(1, name).nest(2, fill);
        });
        self
    }

    /// Loads packet metadata into a register. `key` is an `NFT_META_` value: 6 is `iifname`, 7 `oifname`,
    /// 16 `l4proto`.
    fn load_meta(&mut self, key: u32, to: u32) -> &mut Self {
        self.push_expression("meta", |data| {
            data.be32(2, key).be32(1, to);
        })
    }

    /// Loads packet bytes; base 1 is the network header, 2 the transport header.
    fn load_payload(&mut self, base: u32, offset: u32, length: u32, to: u32) -> &mut Self {
        self.push_expression("payload", |data| {
            data.be32(1, to).be32(2, base).be32(3, offset).be32(4, length);
        })
    }

    fn compare(&mut self, from: u32, operator: u32, with: &[u8]) -> &mut Self {
        self.push_expression("cmp", |data| {
            data.be32(1, from).be32(2, operator).nest(3, |value| {
                value.attr(1, with);
            });
        })
    }

    /// Computes `(register & mask) ^ xor` in place.
    fn mask_and_xor(&mut self, register: u32, mask: &[u8], xor: &[u8]) -> &mut Self {
        self.push_expression("bitwise", |data| {
            data.be32(1, register).be32(2, register).be32(3, mask.len() as u32);
            data.nest(4, |value| {
                value.attr(1, mask);
            });
            data.nest(5, |value| {
                value.attr(1, xor);
            });
        })
    }

    /// ANDs a register with `mask`.
    pub fn mask(&mut self, register: u32, mask: &[u8; 4]) -> &mut Self {
        self.mask_and_xor(register, mask, &[0; 4])
    }

    /// ANDs the address in a register with `mask`.
    pub(crate) fn mask_address(&mut self, register: u32, mask: IpAddr) -> &mut Self {
        let mask = to_octets(mask);
        self.mask_and_xor(register, &mask, &vec![0; mask.len()])
    }

    /// Loads the source address.
    pub(crate) fn source_address(&mut self, to: u32) -> &mut Self {
        match self.family {
            Family::V4 => self.load_payload(1, 12, 4, to),
            Family::V6 => self.load_payload(1, 8, 16, to),
        }
    }

    /// Loads the destination address.
    pub(crate) fn destination_address(&mut self, to: u32) -> &mut Self {
        match self.family {
            Family::V4 => self.load_payload(1, 16, 4, to),
            Family::V6 => self.load_payload(1, 24, 16, to),
        }
    }

    /// Loads the transport protocol number.
    pub fn protocol(&mut self, to: u32) -> &mut Self {
        self.load_meta(16, to)
    }

    /// Loads the destination port.
    pub(crate) fn destination_port(&mut self, to: u32) -> &mut Self {
        self.load_payload(2, 2, 2, to)
    }

    /// Loads the port 0, as `th dport & 0`. nft cannot parse a constant in a key.
    pub(crate) fn port_zero(&mut self, to: u32) -> &mut Self {
        self.destination_port(to).mask_and_xor(to, &[0; 2], &[0; 2])
    }

    /// Loads a constant into a register.
    pub(crate) fn constant(&mut self, bytes: &[u8], to: u32) -> &mut Self {
        self.push_expression("immediate", |data| {
            data.be32(1, to).nest(2, |value| {
                value.attr(1, bytes);
            });
        })
    }

    /// Loads a constant number as `meta mark & 0 ^ value`. nft cannot parse a constant in a key.
    pub(crate) fn number(&mut self, value: u32, to: u32) -> &mut Self {
        const MARK: u32 = 3;
        self.load_meta(MARK, to).mask_and_xor(to, &[0; 4], &value.to_ne_bytes())
    }

    /// Matches packets of this transport protocol.
    pub(crate) fn has_protocol(&mut self, protocol: u8) -> &mut Self {
        self.protocol(1).compare(1, 0, &[protocol])
    }

    /// Matches if a register holds `value`.
    pub(crate) fn equals(&mut self, register: u32, value: &[u8]) -> &mut Self {
        self.compare(register, 0, value)
    }

    /// Matches if a register holds `address`.
    pub(crate) fn equals_address(&mut self, register: u32, address: IpAddr) -> &mut Self {
        self.equals(register, &to_octets(address))
    }

    /// Matches if a register holds a big-endian number in `low..=high`.
    pub(crate) fn is_between(&mut self, register: u32, low: &[u8], high: &[u8]) -> &mut Self {
        const LESS_OR_EQUAL: u32 = 3;
        const GREATER_OR_EQUAL: u32 = 5;

        if low == high {
            return self.equals(register, low);
        }
        self.compare(register, GREATER_OR_EQUAL, low).compare(register, LESS_OR_EQUAL, high)
    }

    /// Matches the destination ports `first..=last`. The rule must match a protocol first.
    pub(crate) fn has_destination_port(&mut self, first: u16, last: u16) -> &mut Self {
        match (first, last) {
            (0, u16::MAX) => self,
            _ => self.destination_port(1).is_between(1, &first.to_be_bytes(), &last.to_be_bytes()),
        }
    }

    /// Matches packets of a connection that has seen a reply, and ICMP errors about a connection.
    pub(crate) fn is_established_or_related(&mut self) -> &mut Self {
        const ESTABLISHED_OR_RELATED: u32 = 0b110;
        self.has_connection_state(ESTABLISHED_OR_RELATED)
    }

    /// Matches if the route to the source does not use the input interface (`fib saddr . iif oif missing`).
    pub(crate) fn fails_reverse_path_check(&mut self) -> &mut Self {
        const OUTPUT_INTERFACE: u32 = 1;
        const SOURCE: u32 = 1;
        const INPUT_INTERFACE: u32 = 1 << 3;
        self.push_expression("fib", |data| {
            data.be32(1, 1).be32(2, OUTPUT_INTERFACE).be32(3, SOURCE | INPUT_INTERFACE);
        })
        .equals(1, &[0; 4])
    }

    /// Loads a field of the connection's original or reply tuple. `key` is an `NFT_CT_` value.
    fn load_tuple_field(&mut self, key: u32, reply: bool, to: u32) -> &mut Self {
        self.push_expression("ct", |data| {
            data.be32(2, key).be32(1, to).attr(3, &[u8::from(reply)]);
        })
    }

    /// Loads the connection's destination address before DNAT.
    pub(crate) fn original_address(&mut self, to: u32) -> &mut Self {
        let destination_key = match self.family {
            Family::V4 => 20,
            Family::V6 => 22,
        };
        self.load_tuple_field(destination_key, false, to)
    }

    /// Loads the connection's destination port before DNAT.
    pub(crate) fn original_port(&mut self, to: u32) -> &mut Self {
        self.load_tuple_field(12, false, to)
    }

    /// Matches if the connection had this destination before DNAT. The rule must match a protocol first.
    pub(crate) fn had_destination(&mut self, original: SocketAddr) -> &mut Self {
        self.original_address(register(0)).equals_address(register(0), original.ip());
        self.original_port(register(0)).equals(register(0), &original.port().to_be_bytes())
    }

    /// Matches if the destination address, the protocol and the destination port are in the named set.
    pub(crate) fn destination_in_endpoints(&mut self, set: &str) -> &mut Self {
        let protocol = self.after_address(register(0));
        self.destination_address(register(0)).protocol(protocol);
        self.destination_port(protocol + 1).member(set, register(0))
    }

    /// Loads the connection's destination address and port after DNAT into consecutive registers.
    pub(crate) fn translated_destination(&mut self, to: u32) -> &mut Self {
        let source_key = match self.family {
            Family::V4 => 19,
            Family::V6 => 21,
        };
        let port = self.after_address(to);

        self.load_tuple_field(source_key, true, to).load_tuple_field(11, true, port)
    }

    /// Overwrites the destination port, but not the checksum. The caller must restore the port.
    pub(crate) fn overwrite_destination_port(&mut self, port: u16) -> &mut Self {
        self.constant(&port.to_be_bytes(), 1).push_expression("payload", |data| {
            data.be32(5, 1).be32(2, 2).be32(3, 2).be32(4, 2);
        })
    }

    /// Loads a random number in `first..first + count` into a register (`numgen random`).
    pub fn random(&mut self, first: u32, count: u32, to: u32) -> &mut Self {
        self.push_expression("numgen", |data| {
            data.be32(1, to).be32(2, count).be32(3, 1).be32(4, first);
        })
    }

    /// Matches if the input interface name starts with `prefix`.
    pub(crate) fn comes_from_link(&mut self, prefix: &str) -> &mut Self {
        self.load_meta(6, 1).compare(1, 0, prefix.as_bytes())
    }

    /// Matches if the output interface name starts with `prefix`.
    pub(crate) fn goes_to_link(&mut self, prefix: &str) -> &mut Self {
        self.load_meta(7, 1).compare(1, 0, prefix.as_bytes())
    }

    /// Matches if the output interface name does not start with `prefix`.
    pub(crate) fn not_to_link(&mut self, prefix: &str) -> &mut Self {
        self.load_meta(7, 1).compare(1, 1, prefix.as_bytes())
    }

    /// Matches if the address in a register is in `range`, or outside it if `inside` is false.
    pub(crate) fn in_cidr(&mut self, register: u32, range: IpCidr, inside: bool) -> &mut Self {
        self.mask_address(register, range.mask());
        self.compare(register, u32::from(!inside), &to_octets(range.base()))
    }

    /// Matches if the destination is a local address, or is not if `local` is false.
    pub(crate) fn destination_is_local(&mut self, local: bool) -> &mut Self {
        self.push_expression("fib", |data| {
            data.be32(1, 1).be32(2, 3).be32(3, 2);
        })
        .compare(1, u32::from(!local), &RTN_LOCAL.to_ne_bytes())
    }

    /// Matches if the destination is anything but the address of one other host.
    pub(crate) fn destination_is_not_unicast(&mut self) -> &mut Self {
        self.push_expression("fib", |data| {
            data.be32(1, 1).be32(2, 3).be32(3, 2);
        })
        .compare(1, 1, &RTN_UNICAST.to_ne_bytes())
    }

    /// Matches if the source is not a local address.
    pub(crate) fn source_is_not_local(&mut self) -> &mut Self {
        self.push_expression("fib", |data| {
            data.be32(1, 1).be32(2, 3).be32(3, 1);
        })
        .compare(1, 1, &RTN_LOCAL.to_ne_bytes())
    }

    /// Matches if the source is a local address.
    pub(crate) fn source_is_local(&mut self) -> &mut Self {
        self.push_expression("fib", |data| {
            data.be32(1, 1).be32(2, 3).be32(3, 1);
        })
        .compare(1, 0, &RTN_LOCAL.to_ne_bytes())
    }

    /// Matches if the packet belongs to a local socket, as its sender or its receiver.
    pub(crate) fn has_local_socket(&mut self) -> &mut Self {
        const TRANSPARENT: u32 = 0;
        const LESS_OR_EQUAL: u32 = 3;
        // The expression ends the rule if there is no socket. nft needs a comparison, which always holds.
        self.push_expression("socket", |data| {
            data.be32(1, TRANSPARENT).be32(2, 1);
        })
        .compare(1, LESS_OR_EQUAL, &[1])
    }

    /// Sets a bit in the conntrack mark. Overwrites the register `scratch`.
    pub(crate) fn mark_connection(&mut self, bit: u32, scratch: u32) -> &mut Self {
        const MARK: u32 = 3;
        self.push_expression("ct", |data| {
            data.be32(2, MARK).be32(1, scratch);
        });
        self.mask_and_xor(scratch, &(!bit).to_ne_bytes(), &bit.to_ne_bytes());
        self.push_expression("ct", |data| {
            data.be32(2, MARK).be32(4, scratch);
        })
    }

    /// Matches if the bits of the conntrack mark in `mask` are `value`. Uses the xt `connmark` match, so that
    /// iptables can still list the rule.
    pub(crate) fn has_connection_mark(&mut self, value: u32, mask: u32) -> &mut Self {
        // The xt `connmark` match takes a `struct xt_connmark_mtinfo1`, with the fields mark, mask and
        // invert.
        let match_info = [&value.to_ne_bytes()[..], &mask.to_ne_bytes(), &[0; 8]].concat();
        self.push_expression("match", |data| {
            data.text(1, "connmark").be32(2, 1).attr(3, &match_info);
        })
    }

    /// Matches the packets that conntrack ignores. Uses the xt `conntrack` match, which iptables can list.
    pub(crate) fn is_untracked(&mut self) -> &mut Self {
        const BY_STATE: u16 = 1;
        const UNTRACKED: u16 = 1 << 8;

        // The fields `match_flags` and `state_mask` of a `struct xt_conntrack_mtinfo3`.
        let mut match_info = [0_u8; 168];
        match_info[146..148].copy_from_slice(&BY_STATE.to_ne_bytes());
        match_info[150..152].copy_from_slice(&UNTRACKED.to_ne_bytes());

        self.push_expression("match", |data| {
            data.text(1, "conntrack").be32(2, 3).attr(3, &match_info);
        })
    }

    /// Matches if the connection was DNATed.
    pub(crate) fn destination_was_translated(&mut self) -> &mut Self {
        const STATUS: u32 = 2;
        const IPS_DST_NAT: u32 = 1 << 5;
        self.push_expression("ct", |data| {
            data.be32(2, STATUS).be32(1, 1);
        })
        .mask(1, &IPS_DST_NAT.to_ne_bytes())
        .compare(1, 1, &[0; 4])
    }

    /// Matches ICMP messages of this type.
    pub(crate) fn icmp_type(&mut self, number: u8) -> &mut Self {
        self.icmp_types(number, number)
    }

    /// Matches ICMP messages of the types `first..=last`. ICMPv6 has its own numbers.
    pub(crate) fn icmp_types(&mut self, first: u8, last: u8) -> &mut Self {
        let protocol = match self.family {
            Family::V4 => libc::IPPROTO_ICMP,
            Family::V6 => libc::IPPROTO_ICMPV6,
        };
        self.has_protocol(protocol as u8).load_payload(2, 0, 1, 1).is_between(1, &[first], &[last])
    }

    /// Matches the hop limit, which IPv4 calls the time to live.
    pub(crate) fn has_hop_limit(&mut self, limit: u8) -> &mut Self {
        self.has_hop_limit_in(limit..=limit)
    }

    pub(crate) fn has_hop_limit_in(&mut self, limits: RangeInclusive<u8>) -> &mut Self {
        let offset = match self.family {
            Family::V4 => 8,
            Family::V6 => 7,
        };
        self.load_payload(1, offset, 1, 1).is_between(1, &[*limits.start()], &[*limits.end()])
    }

    /// Overwrites the hop limit, and updates the checksum of an IPv4 header.
    pub(crate) fn set_hop_limit(&mut self, limit: u8) -> &mut Self {
        const INTERNET_CHECKSUM: u32 = 1;

        if self.family == Family::V6 {
            return self.constant(&[limit], 1).push_expression("payload", |data| {
                data.be32(5, 1).be32(2, 1).be32(3, 7).be32(4, 1);
            });
        }

        // The checksum is made of 16-bit words, so the protocol's byte is written too.
        self.load_payload(1, 8, 2, 1).mask_and_xor(1, &[0, 0xff], &[limit, 0]);
        self.push_expression("payload", |data| {
            data.be32(5, 1).be32(2, 1).be32(3, 8).be32(4, 2).be32(6, INTERNET_CHECKSUM).be32(7, 10);
        })
    }

    /// Matches neighbour solicitations and advertisements that have passed no router. Only for IPv6.
    pub(crate) fn is_neighbour_discovery(&mut self) -> &mut Self {
        self.icmp_types(SOLICITATION, ADVERTISEMENT).has_hop_limit(u8::MAX)
    }

    /// Matches the target of a neighbour solicitation or advertisement. The rule must match the type first.
    pub(crate) fn has_neighbour_target(&mut self, address: IpAddr) -> &mut Self {
        self.load_payload(2, 8, 16, 1).equals_address(1, address)
    }

    /// Matches if the value in register `key` is in the named nftables set.
    pub fn member(&mut self, set: &str, key: u32) -> &mut Self {
        self.push_expression("lookup", |data| {
            data.text(1, set).be32(2, key);
        })
    }

    /// Looks up register `key` in the named map and loads the result into register `to`. Ends the rule if
    /// there is no entry.
    pub fn find(&mut self, map: &str, key: u32, to: u32) -> &mut Self {
        self.push_expression("lookup", |data| {
            data.text(1, map).be32(2, key).be32(3, to);
        })
    }

    /// Looks up register `key` in the named verdict map and applies the verdict.
    pub(crate) fn dispatch(&mut self, map: &str, key: u32) -> &mut Self {
        self.find(map, key, 0)
    }

    /// Inserts an entry into a dynamic map or refreshes its timeout. Ends the rule if the map is full.
    pub(crate) fn update_map(
        &mut self,
        map: &str,
        key: u32,
        value: u32,
        milliseconds: u64,
    ) -> &mut Self {
        self.push_expression("dynset", |data| {
            data.text(1, map).be32(3, 1).be32(4, key).be32(5, value);
            data.attr(6, &milliseconds.to_be_bytes());
        })
    }

    /// DNATs to the address and port held in two registers.
    pub(crate) fn translate_destination(&mut self, address: u32, port: u32) -> &mut Self {
        let family = family_number(self.family);
        self.push_expression("nat", |data| {
            data.be32(1, 1).be32(2, u32::from(family));
            data.be32(3, address).be32(5, port);
        })
    }

    /// DNATs to the address in a register, and keeps the port.
    pub(crate) fn translate_destination_address(&mut self, address: u32) -> &mut Self {
        let family = family_number(self.family);
        self.push_expression("nat", |data| {
            data.be32(1, 1).be32(2, u32::from(family)).be32(3, address);
        })
    }

    /// SNATs to the address in a register.
    pub(crate) fn translate_source_address(&mut self, address: u32) -> &mut Self {
        let family = family_number(self.family);
        self.push_expression("nat", |data| {
            data.be32(1, 0).be32(2, u32::from(family)).be32(3, address);
        })
    }

    /// Masquerades the source address, with fully randomized source ports.
    pub(crate) fn masquerade(&mut self) -> &mut Self {
        const RANDOM_FULLY: u32 = 1 << 4;
        self.push_expression("masq", |data| {
            data.be32(1, RANDOM_FULLY);
        })
    }

    /// Rejects with ICMP port unreachable, which clients report as "connection refused".
    pub(crate) fn reject(&mut self) -> &mut Self {
        let port_unreachable = match self.family {
            Family::V4 => 3,
            Family::V6 => 4,
        };
        self.push_expression("reject", |data| {
            data.be32(1, 0).attr(2, &[port_unreachable]);
        })
    }

    /// Adds a packet and byte counter, which iptables expects in every rule.
    pub fn count(&mut self) -> &mut Self {
        self.push_expression("counter", |data| {
            data.attr(1, &[0; 8]).attr(2, &[0; 8]);
        })
    }

    /// Ends the rule with a verdict.
    pub fn verdict(&mut self, verdict: Verdict<'_>) -> &mut Self {
        self.push_expression("immediate", |data| {
            data.be32(1, 0).nest(2, |value| write_verdict(value, &verdict));
        })
    }
}

pub(super) fn write_verdict(data: &mut Message, verdict: &Verdict<'_>) {
    const DROP: i32 = 0;
    const ACCEPT: i32 = 1;
    const JUMP: i32 = -3;
    const GOTO: i32 = -4;
    const RETURN: i32 = -5;

    let (code, chain) = match verdict {
        Verdict::Drop => (DROP, None),
        Verdict::Accept => (ACCEPT, None),
        Verdict::Jump(chain) => (JUMP, Some(*chain)),
        Verdict::Goto(chain) => (GOTO, Some(*chain)),
        Verdict::Return => (RETURN, None),
    };

    data.nest(2, |inner| {
        inner.be32(1, code as u32);
        if let Some(chain) = chain {
            inner.text(2, chain);
        }
    });
}
