//! Resolves names for `sample get`.
//!
//! A static program can use glibc's resolver only since glibc 2.34; older ones load it from shared libraries
//! that the sample's image lacks. The packages are built with an older glibc, so they send the query here.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The header of a recursive query with one question (RFC 1035, section 4.1.1).
const QUERY_HEADER: [u8; 12] = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
/// The record type A and the class IN.
const A_RECORD: [u8; 4] = [0, 1, 0, 1];
/// The record type AAAA and the class IN.
const AAAA_RECORD: [u8; 4] = [0, 28, 0, 1];
/// The bytes between a record's name and its data: type, class, time to live and data length.
const RECORD_FIELDS_BYTES: usize = 10;
/// The first byte of a name's part is at least this if the part points to an earlier name.
const POINTER: u8 = 0xc0;

/// Returns the addresses of `HOST:PORT`.
pub fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    match address.to_socket_addrs() {
        Ok(addresses) => Ok(addresses.collect()),
        Err(error) => ask_name_server(address).map(|found| vec![found]).ok_or(error),
    }
}

/// Tries the name in each search domain of the pod, and then by itself.
fn ask_name_server(address: &str) -> Option<SocketAddr> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse().ok()?;
    if host == "localhost" {
        return Some((Ipv4Addr::LOCALHOST, port).into());
    }

    let settings = std::fs::read_to_string("/etc/resolv.conf").ok()?;
    let server: IpAddr = values(&settings, "nameserver").next()?.parse().ok()?;
    // The pod certainly has an address in the family of its name server.
    let kinds = if server.is_ipv4() { [A_RECORD, AAAA_RECORD] } else { [AAAA_RECORD, A_RECORD] };

    let in_domains = values(&settings, "search").map(|domain| format!("{host}.{domain}"));
    let mut names = in_domains.chain([host.to_owned()]);
    let found = names.find_map(|name| kinds.iter().find_map(|&kind| query(server, &name, kind)))?;
    Some((found, port).into())
}

/// Returns the words that follow a keyword in `resolv.conf`.
fn values<'a>(settings: &'a str, keyword: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = settings.lines().filter_map(move |line| line.strip_prefix(keyword));
    lines.flat_map(str::split_whitespace)
}

fn query(server: IpAddr, name: &str, kind: [u8; 4]) -> Option<IpAddr> {
    let mut request = QUERY_HEADER.to_vec();
    for label in name.split('.').filter(|label| !label.is_empty()) {
        request.push(u8::try_from(label.len()).ok()?);
        request.extend(label.as_bytes());
    }
    request.push(0);
    request.extend(kind);

    let any = match server {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((server, 53)).ok()?;
    socket.set_read_timeout(Some(TIMEOUT)).ok()?;
    socket.send(&request).ok()?;

    // The response repeats the question, and the answers follow it.
    let mut response = [0; 512];
    let length = socket.recv(&mut response).ok()?;
    first_address(response.get(request.len()..length)?)
}

/// Returns the first address in a list of records, which may start with aliases.
fn first_address(mut records: &[u8]) -> Option<IpAddr> {
    loop {
        let (fields, rest) = after_name(records)?.split_at_checked(RECORD_FIELDS_BYTES)?;
        let data_bytes = u16::from_be_bytes([fields[8], fields[9]]);
        let (data, rest) = rest.split_at_checked(data_bytes.into())?;

        if fields.starts_with(&A_RECORD) {
            return <[u8; 4]>::try_from(data).ok().map(IpAddr::from);
        }
        if fields.starts_with(&AAAA_RECORD) {
            return <[u8; 16]>::try_from(data).ok().map(IpAddr::from);
        }
        records = rest;
    }
}

fn after_name(mut bytes: &[u8]) -> Option<&[u8]> {
    loop {
        match *bytes.first()? {
            0 => return bytes.get(1..),
            POINTER.. => return bytes.get(2..),
            length => bytes = bytes.get(1 + usize::from(length)..)?,
        }
    }
}
