//! ICMP echo requests. A host's kernel answers them, whatever its processes do.

use std::collections::HashSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;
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
    pub(super) answered: HashSet<Ipv4Addr>,
    pub(super) missed: HashSet<Ipv4Addr>,
}

/// Sends one request to each address, and waits until all have answered or `patience` is over.
pub(super) async fn ping(addresses: HashSet<Ipv4Addr>, patience: Duration) -> io::Result<Replies> {
    let mut replies = Replies::default();
    if addresses.is_empty() {
        return Ok(replies);
    }

    let socket = open_socket()?;
    let token: Token = rand::random();
    let request = request(token);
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
/// allow. Both kinds have the calls of a UDP socket.
fn open_socket() -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM.nonblocking(), Some(Protocol::ICMPV4))
        .or_else(|_| Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::ICMPV4)))?;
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
        if let SocketAddr::V4(from) = from
            && is_reply(packet, token)
            && self.missed.remove(from.ip())
        {
            self.answered.insert(*from.ip());
        }
    }
}

fn request(token: Token) -> Vec<u8> {
    // The type, the code, the checksum, the identifier and the sequence number.
    let header = [ECHO_REQUEST, 0, 0, 0, token[0], token[1], 0, 1];
    let mut packet = [header, token].concat();

    let checksum = checksum(&packet);
    packet[2..4].copy_from_slice(&checksum.to_be_bytes());
    packet
}

/// The Internet checksum of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let mut sum = 0_u16;
    for pair in bytes.chunks(2) {
        let (low, carry) = sum.overflowing_add(u16::from_be_bytes([pair[0], pair[1]]));
        sum = low + u16::from(carry);
    }
    !sum
}

fn is_reply(packet: &[u8], token: Token) -> bool {
    // Only a raw socket includes the IP header, which starts with its version and its length in words.
    let start = match packet.first() {
        Some(first) if first >> 4 == 4 => usize::from(first & 0x0f) * 4,
        _ => 0,
    };

    packet.get(start) == Some(&ECHO_REPLY) && packet.get(start + HEADER_BYTES..) == Some(&token[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: Token = [0xff, 0xfe, 0xfd, 0xfc, 4, 3, 2, 1];

    #[test]
    fn a_request_has_a_valid_checksum() {
        assert_eq!(checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), !0xddf2);
        assert_eq!(checksum(&request(TOKEN)), 0);
    }

    #[test]
    fn only_a_reply_with_the_token_counts() {
        let mut reply = request(TOKEN);
        assert!(!is_reply(&reply, TOKEN), "a raw socket also sees requests");

        reply[0] = ECHO_REPLY;
        let with_ip_header = [&[0x45; 20][..], &reply].concat();
        for packet in [reply, with_ip_header] {
            assert!(is_reply(&packet, TOKEN));
            assert!(!is_reply(&packet, [0; 8]));
            assert!((0..packet.len()).all(|length| !is_reply(&packet[..length], TOKEN)));
        }
    }
}
