//! Lists and deletes IPv4 conntrack entries over netlink. All functions block.

use std::net::{Ipv4Addr, SocketAddrV4};

use super::netlink::{Attr, Message, Result, Socket, attrs};
use super::nft::FAMILY_IP;

/// The conntrack mark bit set on connections to a Service.
pub const SERVICE_MARK: u32 = 1 << 21;

const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
const HEADER: [u8; 4] = [FAMILY_IP, 0, 0, 0];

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
const SOURCE_ADDRESS: [u16; 2] = [1, 1];
const DESTINATION_ADDRESS: [u16; 2] = [1, 2];
const PROTOCOL: [u16; 2] = [2, 1];
const SOURCE_PORT: [u16; 2] = [2, 2];
const DESTINATION_PORT: [u16; 2] = [2, 3];

/// The protocol, addresses and ports of one direction of a connection.
pub(super) struct Tuple<'a>(Attr<'a>);

impl Tuple<'_> {
    pub(super) fn protocol(&self) -> Option<u8> {
        self.field(PROTOCOL).map(u8::from_be_bytes)
    }

    pub(super) fn source_address(&self) -> Option<Ipv4Addr> {
        self.field::<4>(SOURCE_ADDRESS).map(Ipv4Addr::from)
    }

    /// Returns `None` for a protocol without ports.
    pub(super) fn source(&self) -> Option<SocketAddrV4> {
        self.socket_address(SOURCE_ADDRESS, SOURCE_PORT)
    }

    /// Returns `None` for a protocol without ports.
    pub(super) fn destination(&self) -> Option<SocketAddrV4> {
        self.socket_address(DESTINATION_ADDRESS, DESTINATION_PORT)
    }

    fn socket_address(&self, address: [u16; 2], port: [u16; 2]) -> Option<SocketAddrV4> {
        let address = Ipv4Addr::from(self.field::<4>(address)?);
        Some(SocketAddrV4::new(address, u16::from_be_bytes(self.field(port)?)))
    }

    fn field<const N: usize>(&self, [outer, nested]: [u16; 2]) -> Option<[u8; N]> {
        let outer = self.0.attrs().find(|attr| attr.kind == outer)?;
        let nested = outer.attrs().find(|attr| attr.kind == nested)?;
        nested.value.first_chunk().copied()
    }
}

/// Deletes the entries whose original and reply tuples `matches` accepts. Returns their number.
pub(super) fn delete_matching(matches: impl Fn(&Tuple<'_>, &Tuple<'_>) -> bool) -> Result<usize> {
    delete_without_status(0, &matches)
}

/// Like [`delete_matching`], for the entries that have never seen a reply.
pub(super) fn delete_unanswered(matches: impl Fn(&Tuple<'_>, &Tuple<'_>) -> bool) -> Result<usize> {
    delete_without_status(SEEN_REPLY, &matches)
}

fn delete_without_status(
    bits: u32,
    matches: &dyn Fn(&Tuple<'_>, &Tuple<'_>) -> bool,
) -> Result<usize> {
    let mut request = Message::new(GET, 0, &HEADER);
    if bits != 0 {
        // This keeps the dump small. Older kernels ignore it, so each entry is checked again.
        request.be32(STATUS, 0).be32(STATUS_MASK, bits);
    }

    let mut socket = Socket::open()?;
    let originals = socket.dump("list conntrack entries", &request, |found, received| {
        let entry = received.payload.get(HEADER.len()..).unwrap_or(&[]);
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
        let mut message = Message::new(DELETE, 0, &HEADER);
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
pub(super) fn delete_marked(bits: u32) -> Result<()> {
    let mut message = Message::new(DELETE, 0, &HEADER);
    message.be32(MARK, bits).be32(MARK_MASK, bits);
    Socket::open()?.request("delete conntrack entries", message)
}
