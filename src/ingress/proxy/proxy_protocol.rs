//! The PROXY protocol, versions 1 and 2, by which a load balancer passes on a connection's addresses.

use std::io;
use std::net::IpAddr;

use ppp::{v1, v2};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// The length of `PROXY UNKNOWN\r\n`, the shortest header of either version.
const HEADER_BYTES_MIN: usize = 15;
const V1_BYTES_MAX: usize = 107;

#[derive(Debug, PartialEq)]
pub(super) enum ProxyHeader {
    /// The load balancer's own connection, such as a health check, or one of an unknown protocol.
    Local,
    Forwarded {
        source: IpAddr,
        destination_port: u16,
    },
}

/// Reads the header, and no byte after it.
pub(super) async fn read_header(socket: &mut TcpStream) -> io::Result<ProxyHeader> {
    let mut header = vec![0; HEADER_BYTES_MIN];
    socket.read_exact(&mut header).await?;

    let parsed = if header.starts_with(v2::PROTOCOL_PREFIX) {
        // The 15th and 16th bytes have the length of the rest.
        header.push(socket.read_u8().await?);
        header.resize(16 + usize::from(u16::from_be_bytes([header[14], header[15]])), 0);
        socket.read_exact(&mut header[16..]).await?;
        parse_v2(&header)
    } else {
        while header.starts_with(b"PROXY ")
            && !header.ends_with(b"\n")
            && header.len() < V1_BYTES_MAX
        {
            let mut rest = vec![0; V1_BYTES_MAX - header.len()];
            let available = socket.peek(&mut rest).await?.max(1);
            let line_end = rest[..available].iter().position(|byte| *byte == b'\n');
            rest.truncate(line_end.map_or(available, |index| index + 1));
            socket.read_exact(&mut rest).await?;
            header.append(&mut rest);
        }
        parse_v1(&header)
    };

    parsed.ok_or_else(|| io::Error::other("missing or invalid PROXY protocol header"))
}

fn parse_v1(line: &[u8]) -> Option<ProxyHeader> {
    Some(match v1::Header::try_from(line).ok()?.addresses {
        v1::Addresses::Tcp4(tcp) => forwarded(tcp.source_address, tcp.destination_port),
        v1::Addresses::Tcp6(tcp) => forwarded(tcp.source_address, tcp.destination_port),
        v1::Addresses::Unknown => ProxyHeader::Local,
    })
}

fn parse_v2(bytes: &[u8]) -> Option<ProxyHeader> {
    let header = v2::Header::try_from(bytes).ok()?;
    if header.command == v2::Command::Local || header.protocol != v2::Protocol::Stream {
        return Some(ProxyHeader::Local);
    }

    Some(match header.addresses {
        v2::Addresses::IPv4(tcp) => forwarded(tcp.source_address, tcp.destination_port),
        v2::Addresses::IPv6(tcp) => forwarded(tcp.source_address, tcp.destination_port),
        v2::Addresses::Unix(_) | v2::Addresses::Unspecified => ProxyHeader::Local,
    })
}

fn forwarded(source: impl Into<IpAddr>, destination_port: u16) -> ProxyHeader {
    ProxyHeader::Forwarded { source: source.into(), destination_port }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(source: &str, destination_port: u16) -> Option<ProxyHeader> {
        Some(ProxyHeader::Forwarded { source: source.parse().unwrap(), destination_port })
    }

    #[test]
    fn parses_version_1() {
        assert_eq!(
            parse_v1(b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 443\r\n"),
            forwarded("192.0.2.7", 443)
        );
        assert_eq!(
            parse_v1(b"PROXY TCP6 2001:db8::7 ::1 5000 80\r\n"),
            forwarded("2001:db8::7", 80)
        );
        assert_eq!(parse_v1(b"PROXY UNKNOWN\r\n"), Some(ProxyHeader::Local));
        for invalid in [
            "GET / HTTP/1.1\r\n",
            "PROXY TCP4 192.0.2.7 192.0.2.1 5000\r\n",
            "PROXY TCP4 192.0.2.7 192.0.2.1 5000 65536\r\n",
            "PROXY TCP4 192.0.2.7 192.0.2.1 5000 443\n",
        ] {
            assert_eq!(parse_v1(invalid.as_bytes()), None, "{invalid}");
        }
    }

    #[test]
    fn parses_version_2() {
        const V2_LOCAL: u8 = 0x20;
        const V2_PROXY: u8 = 0x21;
        const V2_TCP_IPV4: u8 = 0x11;
        const V2_TCP_IPV6: u8 = 0x21;
        let parse_v2 = |command: u8, family: u8, payload: &[u8]| {
            let fixed = [command, family, 0, payload.len() as u8];
            super::parse_v2(&[v2::PROTOCOL_PREFIX, &fixed, payload].concat())
        };

        let payload = [192, 0, 2, 7, 192, 0, 2, 1, 0x13, 0x88, 1, 0xbb, 4, 0, 0];
        assert_eq!(parse_v2(V2_PROXY, V2_TCP_IPV4, &payload), forwarded("192.0.2.7", 443));
        assert_eq!(
            parse_v2(V2_PROXY, V2_TCP_IPV6, &[1; 36]),
            forwarded(&["101"; 8].join(":"), 257)
        );
        assert_eq!(parse_v2(V2_LOCAL, V2_TCP_IPV4, &payload), Some(ProxyHeader::Local));
        assert_eq!(parse_v2(V2_PROXY, V2_TCP_IPV4, &payload[..11]), None);
        assert_eq!(parse_v2(0x31, V2_TCP_IPV4, &payload), None);
    }
}
