//! ICMP and ICMPv6 echo requests. A host's kernel answers them, whatever its processes do.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use crate::stdx::net::checksum::internet_checksum;
use crate::stdx::net::ip::{Family, HasFamily};

const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
const HEADER_BYTES: usize = 8;
/// Room for a reply after the longest IP header.
const PACKET_BYTES_MAX: usize = 128;
/// The most packets that are read at once, because a raw socket also receives unrelated ones.
const READS_MAX: usize = 1024;

/// The payload that tells the replies to one call of [`ping`] from all others.
type Token = [u8; 8];

/// An address to which no request could be sent is in neither set.
#[derive(Debug, Default)]
pub(super) struct Replies {
    pub(super) answered: HashSet<IpAddr>,
    pub(super) missed: HashSet<IpAddr>,
}

/// Sends one request to each address, and waits until all have answered or `patience` is over.
pub(super) async fn ping(addresses: HashSet<IpAddr>, patience: Duration) -> io::Result<Replies> {
    let (mut replies, ipv6) = tokio::try_join!(
        ping_family(Family::V4, &addresses, patience),
        ping_family(Family::V6, &addresses, patience),
    )?;

    replies.answered.extend(ipv6.answered);
    replies.missed.extend(ipv6.missed);
    Ok(replies)
}

async fn ping_family(
    family: Family,
    all: &HashSet<IpAddr>,
    patience: Duration,
) -> io::Result<Replies> {
    let addresses: Vec<IpAddr> = all.iter().copied().filter(|ip| ip.family() == family).collect();
    let mut replies = Replies::default();
    if addresses.is_empty() {
        return Ok(replies);
    }

    let socket = open_socket(family)?;
    let token: Token = rand::random();
    let request = request(family, token);
    for address in addresses {
        match socket.send_to(&request, (address, 0)) {
            Ok(_) => drop(replies.missed.insert(address)),
            Err(error) => tracing::debug!(%address, %error, "failed to send an echo request"),
        }
        // Otherwise many replies could overflow the receive buffer.
        replies.read_pending(&socket, token)?;
    }
    if replies.missed.is_empty() {
        return Ok(replies);
    }

    let deadline = Instant::now() + patience;
    let socket = UdpSocket::from_std(socket)?;
    let mut packet = [0; PACKET_BYTES_MAX];
    while !replies.missed.is_empty() && Instant::now() < deadline {
        let Ok(received) = timeout_at(deadline, socket.recv_from(&mut packet)).await else { break };
        let (length, from) = received?;
        replies.record(&packet[..length], from, token);
    }

    // If this process was paused or starved, its timer may have fired with replies still unread.
    replies.read_pending(&socket.into_std()?, token)?;
    Ok(replies)
}

/// Prefers a ping socket, which receives only its own replies, but which `net.ipv4.ping_group_range` has to
/// allow, also for IPv6. Both kinds have the calls of a UDP socket.
fn open_socket(family: Family) -> io::Result<std::net::UdpSocket> {
    let (domain, protocol) = match family {
        Family::V4 => (Domain::IPV4, Protocol::ICMPV4),
        Family::V6 => (Domain::IPV6, Protocol::ICMPV6),
    };

    let socket = Socket::new(domain, Type::DGRAM.nonblocking(), Some(protocol))
        .or_else(|_| Socket::new(domain, Type::RAW.nonblocking(), Some(protocol)))?;
    Ok(socket.into())
}

impl Replies {
    fn read_pending(&mut self, socket: &std::net::UdpSocket, token: Token) -> io::Result<()> {
        let mut packet = [0; PACKET_BYTES_MAX];
        for _ in 0..READS_MAX {
            match socket.recv_from(&mut packet) {
                Ok((length, from)) => self.record(&packet[..length], from, token),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn record(&mut self, packet: &[u8], from: SocketAddr, token: Token) {
        if is_reply(from.family(), packet, token) && self.missed.remove(&from.ip()) {
            self.answered.insert(from.ip());
        }
    }
}

fn request(family: Family, token: Token) -> Vec<u8> {
    let kind = match family {
        Family::V4 => ECHO_REQUEST,
        Family::V6 => ECHO_REQUEST_V6,
    };

    // The type, the code, the checksum, the identifier and the sequence number.
    let header = [kind, 0, 0, 0, token[0], token[1], 0, 1];
    let mut packet = [header, token].concat();

    // The checksum of ICMPv6 covers the source address, so the kernel computes it.
    if family == Family::V4 {
        let checksum = internet_checksum(&packet);
        packet[2..4].copy_from_slice(&checksum.to_be_bytes());
    }
    packet
}

fn is_reply(family: Family, packet: &[u8], token: Token) -> bool {
    let kind = match family {
        Family::V4 => ECHO_REPLY,
        Family::V6 => ECHO_REPLY_V6,
    };

    // Only a raw IPv4 socket includes the IP header, which starts with its version and its length in words.
    let start = match packet.first() {
        Some(first) if first >> 4 == 4 => usize::from(first & 0x0f) * 4,
        _ => 0,
    };

    packet.get(start) == Some(&kind) && packet.get(start + HEADER_BYTES..) == Some(&token[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: Token = [0xff, 0xfe, 0xfd, 0xfc, 4, 3, 2, 1];

    #[test]
    fn a_request_has_a_valid_checksum() {
        assert_eq!(internet_checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), !0xddf2);
        assert_eq!(internet_checksum(&request(Family::V4, TOKEN)), 0);
    }

    #[test]
    fn only_a_reply_with_the_token_counts() {
        let mut reply = request(Family::V4, TOKEN);
        assert!(!is_reply(Family::V4, &reply, TOKEN), "a raw socket also sees requests");

        reply[0] = ECHO_REPLY;
        let with_ip_header = [&[0x45; 20][..], &reply].concat();
        for packet in [reply, with_ip_header] {
            assert!(is_reply(Family::V4, &packet, TOKEN));
            assert!(!is_reply(Family::V4, &packet, [0; 8]));
            assert!((0..packet.len()).all(|length| !is_reply(
                Family::V4,
                &packet[..length],
                TOKEN
            )));
        }
    }

    #[test]
    fn icmpv6_has_its_own_types() {
        let mut reply = request(Family::V6, TOKEN);
        assert!(!is_reply(Family::V6, &reply, TOKEN));

        reply[0] = ECHO_REPLY_V6;
        assert!(is_reply(Family::V6, &reply, TOKEN));
        assert!(!is_reply(Family::V4, &reply, TOKEN));
    }
}
