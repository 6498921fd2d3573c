//! Evaluates the x_tables matches and targets that iptables-nft embeds in nftables rules.
//!
//! A match's parameters are a C structure from the kernel's `xt_*.h` headers, in host byte order.

use super::bounds::{Bounds, Field};
use super::packet::{Packet, SOURCE_PORT, Verdict};
use crate::net::conntrack::SERVICE_MARK;

/// The conntrack state bit of a new connection.
pub(super) const STATE_NEW: u16 = 1 << 3;
/// The state bit that the `conntrack` match sets for DNAT.
const STATE_DNAT: u16 = 1 << 7;

pub(super) fn connection_mark(packet: &Packet) -> u32 {
    u32::from(packet.translated || packet.is_marked) * SERVICE_MARK
}

/// Returns the route type of the packet's destination.
pub(super) fn destination_type(packet: &Packet) -> u8 {
    if packet.output.is_some() { libc::RTN_UNICAST } else { libc::RTN_LOCAL }
}

/// Returns the verdict of a target, or `None` if the packet continues to the next rule.
pub(super) fn target_verdict(name: &str) -> Option<Verdict> {
    match name {
        "DROP" | "REJECT" => Some(Verdict::Drop),
        "ACCEPT" | "NFQUEUE" | "SYNPROXY" => Some(Verdict::Accept),
        "RETURN" => Some(Verdict::Return),
        _ => None,
    }
}

fn read_u16(info: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?))
}

fn read_u32(info: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?))
}

/// Returns whether a match applies to the packet, or `None` if it is not simulated.
pub(super) fn matches(packet: &Packet, name: &str, revision: u32, info: &[u8]) -> Option<bool> {
    match (name, revision) {
        // A rate limit is assumed not to be exceeded.
        ("comment" | "limit", _) => Some(true),
        ("udp", 0) => matches_ports(packet, info, *info.get(8)?),
        ("tcp", 0) => {
            const SYN: u8 = 2;
            const INVERT_FLAGS: u8 = 4;
            let [0, mask, expected, inverted] = *info.get(8..)?.first_chunk::<4>()? else {
                return None;
            };
            let flags_match = (SYN & mask == expected) == (inverted & INVERT_FLAGS == 0);
            Some(flags_match && matches_ports(packet, info, inverted)?)
        }
        ("multiport", 1) => matches_port_list(packet, info),
        ("state", 0) => Some(read_u32(info, 0)? & u32::from(STATE_NEW) != 0),
        ("conntrack", 2 | 3) => {
            const BY_STATE: u16 = 1;
            const STATE_ALIAS: u16 = 1 << 13;
            let state = STATE_NEW | (u16::from(packet.translated) * STATE_DNAT);
            let matches = (read_u16(info, 150)? & state != 0) == (read_u16(info, 148)? == 0);
            (read_u16(info, 146)? & !STATE_ALIAS == BY_STATE).then_some(matches)
        }
        ("connmark", 1) => {
            let equal = connection_mark(packet) & read_u32(info, 4)? == read_u32(info, 0)?;
            Some(equal == (*info.get(8)? == 0))
        }
        ("addrtype", 1) => {
            let flags = read_u32(info, 4)?;
            let test = |types: u16, found: u8, invert_flag: u32| {
                types == 0 || (types & (1 << found) != 0) == (flags & invert_flag == 0)
            };
            let source = test(read_u16(info, 0)?, libc::RTN_UNICAST, 1);
            Some(source && test(read_u16(info, 2)?, destination_type(packet), 2))
        }
        _ => None,
    }
}

/// Adds the destination ports that a match names.
pub(super) fn add_bounds(bounds: &mut Bounds, name: &str, info: &[u8]) {
    let offsets = match name {
        "tcp" | "udp" => 4..8,
        "multiport" => 2..32,
        _ => return,
    };

    for port in offsets.step_by(2).filter_map(|offset| read_u16(info, offset)) {
        bounds.add(Field::Port, port.into(), port.into());
    }
}

/// Evaluates the source and destination port ranges that start `xt_tcp` and `xt_udp`.
fn matches_ports(packet: &Packet, info: &[u8], inverted: u8) -> Option<bool> {
    let test = |offset: usize, port: u16, invert_flag: u8| {
        let inside = (read_u16(info, offset)?..=read_u16(info, offset + 2)?).contains(&port);
        Some(inside == (inverted & invert_flag == 0))
    };
    Some(test(0, SOURCE_PORT, 1)? && test(4, packet.port, 2)?)
}

/// Evaluates `xt_multiport_v1`: direction, count, 15 ports, 15 "starts a range" flags, and inversion.
fn matches_port_list(packet: &Packet, info: &[u8]) -> Option<bool> {
    let candidates = match *info.first()? {
        0 => [SOURCE_PORT; 2],
        1 => [packet.port; 2],
        _ => [SOURCE_PORT, packet.port],
    };

    let mut found = false;
    for index in 0..usize::from(*info.get(1)?) {
        let last = index + usize::from(*info.get(32 + index)? != 0);
        let range = read_u16(info, 2 + index * 2)?..=read_u16(info, 2 + last * 2)?;
        found |= candidates.iter().any(|port| range.contains(port));
    }

    Some(found == (*info.get(47)? == 0))
}
