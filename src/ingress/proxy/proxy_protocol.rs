//! The PROXY protocol, versions 1 and 2, by which a load balancer passes on a connection's addresses.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// The length of `PROXY UNKNOWN\r\n`, the shortest header of either version.
const HEADER_BYTES_MIN: usize = 15;
const V1_BYTES_MAX: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;
const V2_TCP_IPV4: u8 = 0x11;
const V2_TCP_IPV6: u8 = 0x21;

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

    let parsed = if header.starts_with(V2_SIGNATURE) {
        let length = u16::from_be_bytes([header[14], socket.read_u8().await?]);
        let mut payload = vec![0; usize::from(length)];
        socket.read_exact(&mut payload).await?;
        parse_v2(header[12], header[13], &payload)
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
    let fields = str::from_utf8(line).ok()?.strip_prefix("PROXY ")?.strip_suffix("\r\n")?;
    match fields.split(' ').collect::<Vec<_>>()[..] {
        ["UNKNOWN", ..] => Some(ProxyHeader::Local),
        ["TCP4" | "TCP6", source, destination, source_port, destination_port] => {
            let source = SocketAddr::new(source.parse().ok()?, source_port.parse().ok()?);
            let destination =
                SocketAddr::new(destination.parse().ok()?, destination_port.parse().ok()?);
            Some(ProxyHeader::Forwarded {
                source: source.ip(),
                destination_port: destination.port(),
            })
        }
        _ => None,
    }
}

/// The payload has both addresses, both ports, and then extensions, which are ignored.
fn parse_v2(command: u8, family: u8, payload: &[u8]) -> Option<ProxyHeader> {
    let (source, ports) = match (command, family) {
        (V2_PROXY, V2_TCP_IPV4) => {
            (IpAddr::from(*payload.first_chunk::<4>()?), payload.get(8..12)?)
        }
        (V2_PROXY, V2_TCP_IPV6) => {
            (IpAddr::from(*payload.first_chunk::<16>()?), payload.get(32..36)?)
        }
        (V2_PROXY | V2_LOCAL, _) => return Some(ProxyHeader::Local),
        _ => return None,
    };
    Some(ProxyHeader::Forwarded {
        source,
        destination_port: u16::from_be_bytes([ports[2], ports[3]]),
    })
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
