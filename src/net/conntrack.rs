//! Lists and deletes conntrack entries over netlink. All functions block.

use std::net::{IpAddr, SocketAddr};

use super::netlink::{Attr, Message, Result, Socket, attrs};
use super::nft::family_number;
use crate::stdx::net::ip::{Family, from_octets};

/// The conntrack mark bit set on connections to a Service.
pub const SERVICE_MARK: u32 = 1 << 21;
/// The conntrack mark bit set on connections from outside the cluster to a pod's address or a cluster IP.
pub(super) const UNPUBLISHED_MARK: u32 = 1 << 23;

const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
const HEADER_BYTES: usize = 4;

// The attributes of an entry.
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const STATUS: u16 = 3;
const MARK: u16 = 8;
const MARK_MASK: u16 = 21;
const STATUS_MASK: u16 = 26;

/// The status bit of an entry that has seen a packet in the reply direction.
const SEEN_REPLY: u32 = 1 << 1;

// The attributes of a tuple, as the types of the outer and the nested attribute.
const PROTOCOL: [u16; 2] = [2, 1];
const SOURCE_PORT: [u16; 2] = [2, 2];
const DESTINATION_PORT: [u16; 2] = [2, 3];

/// The attributes for an IPv4 and for an IPv6 address. A tuple has one of them.
type AddressAttributes = [[u16; 2]; 2];
const SOURCE_ADDRESS: AddressAttributes = [[1, 1], [1, 3]];
const DESTINATION_ADDRESS: AddressAttributes = [[1, 2], [1, 4]];

/// The protocol, addresses and ports of one direction of a connection.
pub(super) struct Tuple<'a>(Attr<'a>);

impl Tuple<'_> {
    pub(super) fn protocol(&self) -> Option<u8> {
        self.field(PROTOCOL)?.first().copied()
    }

    pub(super) fn source_address(&self) -> Option<IpAddr> {
        self.address(SOURCE_ADDRESS)
    }

    /// Returns `None` for a protocol without ports.
    pub(super) fn source(&self) -> Option<SocketAddr> {
        self.socket_address(SOURCE_ADDRESS, SOURCE_PORT)
    }

    /// Returns `None` for a protocol without ports.
    pub(super) fn destination(&self) -> Option<SocketAddr> {
        self.socket_address(DESTINATION_ADDRESS, DESTINATION_PORT)
    }

    fn socket_address(&self, address: AddressAttributes, port: [u16; 2]) -> Option<SocketAddr> {
        let port = u16::from_be_bytes(*self.field(port)?.first_chunk()?);
        Some(SocketAddr::new(self.address(address)?, port))
    }

    fn address(&self, [ipv4, ipv6]: AddressAttributes) -> Option<IpAddr> {
        from_octets(self.field(ipv4).or_else(|| self.field(ipv6))?)
    }

    fn field(&self, [outer, nested]: [u16; 2]) -> Option<&[u8]> {
        let outer = self.0.attrs().find(|attr| attr.kind == outer)?;
        let nested = outer.attrs().find(|attr| attr.kind == nested)?;
        Some(nested.value)
    }
}

/// With the version 0, the kernel would ignore the family when it deletes entries by their mark.
fn header(family: Family) -> [u8; HEADER_BYTES] {
    const VERSION: u8 = 1;
    [family_number(family), VERSION, 0, 0]
}

/// Deletes the entries whose original and reply tuples `matches` accepts. Returns their number.
pub(super) fn delete_matching(
    family: Family,
    matches: impl Fn(&Tuple<'_>, &Tuple<'_>) -> bool,
) -> Result<usize> {
    delete_without_status(family, 0, &matches)
}

/// Like [`delete_matching`], for the entries that have never seen a reply.
pub(super) fn delete_unanswered(
    family: Family,
    matches: impl Fn(&Tuple<'_>, &Tuple<'_>) -> bool,
) -> Result<usize> {
    delete_without_status(family, SEEN_REPLY, &matches)
}

fn delete_without_status(
    family: Family,
    bits: u32,
    matches: &dyn Fn(&Tuple<'_>, &Tuple<'_>) -> bool,
) -> Result<usize> {
    let mut request = Message::new(GET, 0, &header(family));
    if bits != 0 {
        // This keeps the dump small. Older kernels ignore it, so each entry is checked again.
        request.be32(STATUS, 0).be32(STATUS_MASK, bits);
    }

    let mut socket = Socket::open()?;
    let originals = socket.dump("list conntrack entries", &request, |found, received| {
        let entry = received.payload.get(HEADER_BYTES..).unwrap_or(&[]);
        if attrs(entry).any(|attr| attr.kind == STATUS && attr.be32() & bits != 0) {
            return;
        }

        let tuple = |kind| attrs(entry).find(|attr| attr.kind == kind).map(Tuple);
        if let (Some(original), Some(reply)) = (tuple(TUPLE_ORIGINAL), tuple(TUPLE_REPLY))
            && matches(&original, &reply)
        {
            found.push(original.0.value.to_vec());
        }
    })?;

    for original in &originals {
        let mut message = Message::new(DELETE, 0, &header(family));
        message.nest(TUPLE_ORIGINAL, |attributes| {
            attributes.raw(original);
        });
        match socket.request("delete conntrack entry", message) {
            // ENOENT means that the entry has gone since the dump.
            Err(error) if error.errno() != Some(libc::ENOENT) => return Err(error),
            _ => {}
        }
    }

    Ok(originals.len())
}

/// Deletes the entries whose mark has all of these bits.
pub(super) fn delete_marked(family: Family, bits: u32) -> Result<()> {
    let mut message = Message::new(DELETE, 0, &header(family));
    message.be32(MARK, bits).be32(MARK_MASK, bits);
    Socket::open()?.request("delete conntrack entries", message)
}
