//! Deletes the conntrack entries of released pod addresses.
//!
//! Established connections bypass the policies. A UDP client that keeps sending keeps its entry, and would
//! otherwise reach the next pod with the same address.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use crate::net::netlink::{Attr, Message, Result, Socket, attrs};
use crate::net::nft::FAMILY_IP;

const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_ADDRESSES: u16 = 1;
const SOURCE_ADDRESS: u16 = 1;

/// Deletes the entries whose client or endpoint has one of `addresses`. Blocks.
pub(super) fn delete_connections(addresses: &BTreeSet<Ipv4Addr>) -> Result<()> {
    let mut socket = Socket::open()?;
    let request = Message::new(GET, 0, &[FAMILY_IP, 0, 0, 0]);
    let tuples = socket.dump("list conntrack entries", &request, |found, received| {
        let entry = received.payload.get(4..).unwrap_or(&[]);
        let tuple = |kind| attrs(entry).find(|attr| attr.kind == kind);
        let sources = [TUPLE_ORIGINAL, TUPLE_REPLY].map(|kind| source_address(&tuple(kind)?));
        if sources.iter().flatten().any(|source| addresses.contains(source)) {
            found.extend(tuple(TUPLE_ORIGINAL).map(|tuple| tuple.value.to_vec()));
        }
    })?;
    for tuple in tuples {
        let mut message = Message::new(DELETE, 0, &[FAMILY_IP, 0, 0, 0]);
        message.nest(TUPLE_ORIGINAL, |attributes| {
            attributes.raw(&tuple);
        });
        match socket.request("delete conntrack entry", message) {
            Err(error) if error.errno() != Some(libc::ENOENT) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn source_address(tuple: &Attr<'_>) -> Option<Ipv4Addr> {
    let addresses = tuple.attrs().find(|attr| attr.kind == TUPLE_ADDRESSES)?;
    Some(addresses.attrs().find(|attr| attr.kind == SOURCE_ADDRESS)?.be32().into())
}
