//! Reads the ipsets that list client addresses, such as the block lists of CrowdSec and fail2ban.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::bounds::{Bounds, Field, Span};
use crate::net::netlink::{Attr, Message, Result, Socket, attrs};
use crate::stdx::net::ip::{HasFamily, IpCidr, from_octets, to_number};

const LIST: u16 = (6 << 8) | 7;
/// The first version of the protocol that reports the index of a set.
const VERSION: u8 = 7;
const HEADER: [u8; 4] = [0; 4];

// The attributes of a message.
const PROTOCOL: u16 = 1;
const NAME: u16 = 2;
const TYPE: u16 = 3;
const SETTINGS: u16 = 7;
const ENTRIES: u16 = 8;
const INDEX: u16 = 11;

// The attributes of a set's settings and of its entries.
const ADDRESS: u16 = 1;
const LENGTH: u16 = 3;
const FLAGS: u16 = 8;
const NETMASK: u16 = 20;

/// The flag of an entry that is an exception to the others.
const NOMATCH: u32 = 1 << 2;
/// The types whose entries are only addresses.
const ADDRESS_TYPES: [&str; 3] = ["hash:ip", "hash:net", "bitmap:ip"];

/// The sets that can be simulated, by their names.
#[derive(Default)]
pub(super) struct Ipsets(BTreeMap<String, Ipset>);

#[derive(Default)]
pub(super) struct Ipset {
    /// The number by which a rule of iptables-nft refers to the set.
    index: Option<u16>,
    /// The prefix length of the entries that have none.
    netmask: Option<u8>,
    has_exceptions: bool,
    /// In the end, they are sorted and do not overlap.
    spans: Vec<Span>,
}

fn find<'a>(parent: &Attr<'a>, kind: u16) -> Option<Attr<'a>> {
    parent.attrs().find(|attr| attr.kind == kind)
}

impl Ipsets {
    /// Lists all sets. Call this only if a rule has one, because it loads the kernel's module. Blocks.
    pub(super) fn read() -> Result<Self> {
        let mut request = Message::new(LIST, 0, &HEADER);
        request.attr(PROTOCOL, &[VERSION]);
        let messages = Socket::open()?.dump("list ipsets", &request, |found, received| {
            found.push(received.payload.get(HEADER.len()..).unwrap_or(&[]).to_vec());
        })?;

        let mut sets = Self::default();
        for message in &messages {
            sets.add_message(message);
        }
        sets.0.retain(|_, set| !set.has_exceptions);
        sets.0.values_mut().for_each(Ipset::merge_spans);
        Ok(sets)
    }

    /// Only the first of a set's messages has its type.
    fn add_message(&mut self, message: &[u8]) -> Option<()> {
        let attribute = |kind| attrs(message).find(|attr| attr.kind == kind);
        let name = attribute(NAME)?.text();

        if attribute(TYPE).is_some_and(|kind| ADDRESS_TYPES.contains(&kind.text())) {
            let index = attribute(INDEX).and_then(|index| index.value.first_chunk().copied());
            let netmask = attribute(SETTINGS).and_then(|settings| find(&settings, NETMASK));
            let set = Ipset {
                index: index.map(u16::from_be_bytes),
                netmask: netmask.and_then(|netmask| netmask.value.first().copied()),
                ..Ipset::default()
            };
            self.0.insert(name.to_owned(), set);
        }

        let set = self.0.get_mut(name)?;
        for entry in attribute(ENTRIES)?.attrs() {
            set.add_entry(&entry);
        }
        Some(())
    }

    pub(super) fn named(&self, name: &str) -> Option<&Ipset> {
        self.0.get(name)
    }

    /// Returns the set of the parameters of a `set` match, and whether the match is inverted. Returns `None`
    /// unless it compares the source address.
    pub(super) fn of_match(&self, info: &[u8]) -> Option<(&Ipset, bool)> {
        const INVERTED: u8 = 1;
        const BY_SOURCE: u8 = 2;

        // This is a `struct xt_set_info`.
        let [first, second, _dimensions, flags] = *info.first_chunk::<4>()?;
        let index = Some(u16::from_ne_bytes([first, second]));
        let set = self.0.values().find(|set| set.index == index)?;
        (flags & BY_SOURCE != 0).then_some((set, flags & INVERTED != 0))
    }
}

impl Ipset {
    fn add_entry(&mut self, entry: &Attr<'_>) -> Option<()> {
        self.has_exceptions |= find(entry, FLAGS).is_some_and(|flags| flags.be32() & NOMATCH != 0);

        let address: IpAddr = from_octets(find(entry, ADDRESS)?.attrs().next()?.value)?;
        let length = find(entry, LENGTH).and_then(|length| length.value.first().copied());
        let range =
            IpCidr::new(address, length.or(self.netmask).unwrap_or(address.family().bits()));
        self.spans.push(Span { first: to_number(range.base()), last: to_number(range.last()) });
        Some(())
    }

    fn merge_spans(&mut self) {
        self.spans.sort_unstable_by_key(|span| span.first);
        self.spans.dedup_by(|next, earlier| {
            let overlaps = next.first <= earlier.last;
            if overlaps {
                earlier.last = earlier.last.max(next.last);
            }
            overlaps
        });
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        let number = to_number(address);
        let end = self.spans.partition_point(|span| span.first <= number);
        self.spans[..end].last().is_some_and(|span| span.contains(number))
    }

    /// Records that a rule compares the source address with this set.
    pub(super) fn add_bounds(&self, bounds: &mut Bounds) {
        for span in &self.spans {
            bounds.add(Field::Source, span.first, span.last);
        }
    }
}
