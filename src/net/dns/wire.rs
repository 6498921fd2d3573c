//! The DNS wire format: names, the question section and resource records.
//!
//! There is no message type. A response is the request's question followed by pre-encoded records, so
//! nothing has to be decoded into objects or compressed per query.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Size of the DNS header in bytes.
pub const HEADER: usize = 12;
/// Maximum length of an encoded name.
const NAME_BYTES_MAX: usize = 255;
/// Size of an EDNS OPT record without options.
pub(crate) const OPT_BYTES: usize = 11;
/// The encoded parent of all reverse names of IPv6 addresses.
pub(super) const IP6_ARPA: &[u8] = b"\x03ip6\x04arpa\0";

/// DNS record type codes.
pub(crate) mod kind {
    #![allow(missing_docs)] // Standard mnemonics.
    pub const A: u16 = 1;
    pub const NS: u16 = 2;
    pub const CNAME: u16 = 5;
    pub const SOA: u16 = 6;
    pub const PTR: u16 = 12;
    pub const TXT: u16 = 16;
    pub(crate) const AAAA: u16 = 28;
    pub const SRV: u16 = 33;
    pub const OPT: u16 = 41;
    pub const ANY: u16 = 255;
}

pub(super) const CLASS_IN: u16 = 1;

/// Response codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// Success, possibly with no records.
    NoError = 0,
    /// The request is malformed.
    FormErr = 1,
    /// The server failed, for example because no upstream server responded.
    ServFail = 2,
    /// The name does not exist.
    NxDomain = 3,
    /// The opcode is not supported.
    NotImp = 4,
    /// The server refuses the query.
    Refused = 5,
}

/// A lower-case domain name in wire format.
pub(crate) type Name = Box<[u8]>;

/// Encodes a dotted name. Returns `None` if it is invalid.
pub fn name(text: &str) -> Option<Name> {
    let mut bytes = Vec::with_capacity(text.len() + 2);
    for label in text.trim_end_matches('.').split('.').filter(|_| !text.is_empty()) {
        if label.is_empty() || label.len() > 63 {
            return None;
        }
        bytes.push(label.len() as u8);
        bytes.extend(label.bytes().map(|byte| byte.to_ascii_lowercase()));
    }

    bytes.push(0);
    (bytes.len() <= NAME_BYTES_MAX).then(|| bytes.into())
}

/// Returns the `in-addr.arpa` name of an address.
pub(crate) fn reverse(address: Ipv4Addr) -> Name {
    let [a, b, c, d] = address.octets();
    name(&format!("{d}.{c}.{b}.{a}.in-addr.arpa")).unwrap_or_default()
}

/// Iterates over the labels of an encoded name.
pub fn labels(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = name;
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first()?;
        let (label, after) = after.split_at_checked(usize::from(*length))?;
        rest = after;
        (!label.is_empty()).then_some(label)
    })
}

/// Returns the name without its first label, or `None` for the root.
pub fn parent(name: &[u8]) -> Option<&[u8]> {
    let length = usize::from(*name.first()?);
    if length == 0 { None } else { name.get(1 + length..) }
}

/// Parses an `in-addr.arpa` name into its address.
pub(crate) fn address_of_reverse(name: &[u8]) -> Option<Ipv4Addr> {
    let mut all = labels(name);
    let mut octet = || std::str::from_utf8(all.next()?).ok()?.parse::<u8>().ok();
    let d = octet()?;
    let c = octet()?;
    let b = octet()?;
    let a = octet()?;

    let rest = (all.next(), all.next(), all.next());
    (rest == (Some(b"in-addr"), Some(b"arpa"), None)).then(|| Ipv4Addr::new(a, b, c, d))
}

/// Returns the type of the record that holds an address.
pub(super) fn address_kind(address: IpAddr) -> u16 {
    if address.is_ipv4() { kind::A } else { kind::AAAA }
}

/// Returns the `in-addr.arpa` or `ip6.arpa` name of an address.
pub(super) fn reverse_name(address: IpAddr) -> Name {
    match address {
        IpAddr::V4(address) => reverse(address),
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            let labels = digits.bytes().rev().flat_map(|digit| [1, digit]);
            labels.chain(IP6_ARPA.iter().copied()).collect()
        }
    }
}

/// The inverse of [`reverse_name`].
pub(super) fn parse_reverse_name(name: &[u8]) -> Option<IpAddr> {
    // Each of the 32 digits is a label of two bytes.
    let Some(digits) = name.strip_suffix(IP6_ARPA).filter(|digits| digits.len() == 64) else {
        return address_of_reverse(name).map(IpAddr::V4);
    };

    let mut bits = 0_u128;
    for label in digits.rchunks(2) {
        let [1, digit] = *label else { return None };
        bits = (bits << 4) | u128::from(char::from(digit).to_digit(16)?);
    }
    Some(Ipv6Addr::from_bits(bits).into())
}

/// The parsed question of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// The queried name (QNAME) in lower case.
    pub name: Name,
    /// The record type (QTYPE).
    pub kind: u16,
    /// The record class (QCLASS).
    pub class: u16,
    /// The offset of the end of the question section.
    pub end: usize,
    /// The client's EDNS record, if it sent one.
    pub edns: Option<Edns>,
}

/// The client's EDNS parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Edns {
    /// The client's UDP buffer size in bytes.
    pub size: u16,
    /// The EDNS version. Only 0 is defined.
    pub version: u8,
    /// The DNSSEC OK (DO) flag.
    pub dnssec: bool,
}

/// How to handle a request that is not a valid query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidQuery {
    /// Drop the message: it is shorter than a DNS header, or is a response.
    Silently,
    /// Respond with this error code.
    With(Code),
}

/// Parses the question and the EDNS record of a request.
pub fn question(request: &[u8]) -> Result<Question, InvalidQuery> {
    let header = request.first_chunk::<HEADER>().ok_or(InvalidQuery::Silently)?;
    // The QR bit marks a response.
    if header[2] & 0x80 != 0 {
        return Err(InvalidQuery::Silently);
    }
    // Only the opcode 0, a standard query, is supported.
    if header[2] & 0x78 != 0 {
        return Err(InvalidQuery::With(Code::NotImp));
    }

    let format_error = InvalidQuery::With(Code::FormErr);
    let count = |offset: usize| u16::from_be_bytes([header[offset], header[offset + 1]]);
    if count(4) != 1 || count(6) != 0 {
        return Err(format_error);
    }

    let length = uncompressed_name_len(&request[HEADER..]).ok_or(format_error)?;
    let end = HEADER + length + 4;
    let fixed = request.get(HEADER + length..end).ok_or(format_error)?;
    let name = request[HEADER..HEADER + length].to_ascii_lowercase();

    let records = count(8).checked_add(count(10)).ok_or(format_error)?;
    let edns = parse_edns(request, end, records).ok_or(format_error)?;

    Ok(Question {
        name: name.into(),
        kind: u16::from_be_bytes([fixed[0], fixed[1]]),
        class: u16::from_be_bytes([fixed[2], fixed[3]]),
        end,
        edns,
    })
}

/// Returns the length of an uncompressed name, or `None` if it is compressed or invalid.
fn uncompressed_name_len(bytes: &[u8]) -> Option<usize> {
    let mut offset = 0;
    loop {
        let length = usize::from(*bytes.get(offset)?);
        offset += 1 + length;
        match length {
            0 => return (offset <= NAME_BYTES_MAX).then_some(offset),
            1..=63 => {}
            _ => return None,
        }
    }
}

fn parse_edns(request: &[u8], mut offset: usize, records: u16) -> Option<Option<Edns>> {
    for _ in 0..records {
        let record = record(request, offset)?;
        offset = record.end;
        if record.kind == kind::OPT {
            let [_, version, flags, _] = record.ttl.to_be_bytes();
            return Some(Some(Edns { size: record.class, version, dnssec: flags & 0x80 != 0 }));
        }
    }
    Some(None)
}

/// The fixed fields and the position of a resource record in a message.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// The record type.
    pub kind: u16,
    /// The record class, or the UDP buffer size in an OPT record.
    pub class: u16,
    /// The TTL in seconds.
    pub ttl: u32,
    /// The offset of the TTL field.
    pub ttl_at: usize,
    /// The offset of the end of the record.
    pub end: usize,
}

/// Parses the resource record at `offset`.
pub fn record(message: &[u8], offset: usize) -> Option<Record> {
    let offset = skip_name(message, offset)?;
    let fixed: &[u8; 10] = message.get(offset..)?.first_chunk()?;
    let end = offset + 10 + usize::from(u16::from_be_bytes([fixed[8], fixed[9]]));
    (end <= message.len()).then(|| Record {
        kind: u16::from_be_bytes([fixed[0], fixed[1]]),
        class: u16::from_be_bytes([fixed[2], fixed[3]]),
        ttl: u32::from_be_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]),
        ttl_at: offset + 4,
        end,
    })
}

fn skip_name(message: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        let length = usize::from(*message.get(offset)?);
        match length {
            0 => return Some(offset + 1),
            1..=63 => offset += 1 + length,
            192.. => return Some(offset + 2),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_lower_case_and_bounded() {
        assert_eq!(&*name("Web.Default").unwrap(), b"\x03web\x07default\0");
        assert_eq!(&*name("").unwrap(), b"\0");
        assert_eq!(name("a..b"), None);
        assert_eq!(name(&"a.".repeat(200)), None);
        assert_eq!(name(&"a".repeat(64)), None);
        assert_eq!(parent(b"\x01a\x01b\0"), Some(&b"\x01b\0"[..]));
        let address = Ipv4Addr::new(10, 43, 0, 1);
        assert_eq!(address_of_reverse(&reverse(address)), Some(address));
        assert_eq!(address_of_reverse(&name("0.10.in-addr.arpa").unwrap()), None);
    }

    #[test]
    fn malformed_requests_are_rejected() {
        let valid =
            [&[1, 2, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x03Web\0", &[0, 1, 0, 1]].concat();
        assert_eq!(&*question(&valid).unwrap().name, b"\x03web\0");
        for end in 0..valid.len() {
            assert!(question(&valid[..end]).is_err());
        }
        let mut response = valid.clone();
        response[2] |= 0x80;
        assert_eq!(question(&response), Err(InvalidQuery::Silently));
        let mut pointer = valid;
        pointer[12] = 0xc0;
        assert_eq!(question(&pointer), Err(InvalidQuery::With(Code::FormErr)));
    }
}
