//! nftables over netlink: builds transactions and lists chains, rules and set elements.
//!
//! Our rules are in our own tables (such as `ip clusterd` and `ip clusterd-policy`), so they can be listed,
//! replaced or removed atomically without touching other programs' rules. The only exception is a few
//! rules in iptables' `filter` table (`podnet::docker_user`).
//!
//! IPv6 has `ip6` tables of the same names. The family of a transaction decides what an address is in its
//! sets and rules, so the same code writes both.

mod expr;
mod read;
pub(crate) mod ruleset;
mod type_of;

use std::collections::BTreeSet;

use crate::net::netlink::{Message, Result, Socket};
use crate::stdx::net::ip::Family;

pub use expr::register;
pub(crate) use expr::{Expr, Verdict};
pub(crate) use read::table_name;

/// The name of clusterd's nftables table.
pub const TABLE: &str = "clusterd";
/// `NFPROTO_IPV4`.
pub(crate) const FAMILY_IP: u8 = 2;
/// `NFPROTO_IPV6`.
pub(crate) const FAMILY_IP6: u8 = 10;
/// `NFPROTO_BRIDGE`.
pub(super) const FAMILY_BRIDGE: u8 = 7;
/// The name of the tables that exist only with `--pod-network cni`.
pub(super) const CNI_TABLE: &str = "clusterd-cni";
/// The netlink multicast group for nftables changes (`NFNLGRP_NFTABLES`).
pub(super) const NFTABLES_GROUP: u32 = 7;

const SUBSYSTEM: u16 = 10 << 8;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
/// The flag of a set that has values.
const MAP: u32 = 8;
/// The value type of a verdict map.
const VERDICTS: u32 = 0xffff_ff00;

/// Maximum size of the set elements in one message. Their enclosing attribute is limited to 64 KiB.
const ELEMENTS_BYTES_MAX: usize = 60_000;

/// `NFT_MSG_` message types.
mod kind {
    pub const NEW_TABLE: u16 = 0;
    pub const GET_TABLE: u16 = 1;
    pub const DEL_TABLE: u16 = 2;
    pub const NEW_CHAIN: u16 = 3;
    pub const GET_CHAIN: u16 = 4;
    pub const DEL_CHAIN: u16 = 5;
    pub const NEW_RULE: u16 = 6;
    pub const GET_RULE: u16 = 7;
    pub const DEL_RULE: u16 = 8;
    pub const NEW_SET: u16 = 9;
    pub const GET_SET: u16 = 10;
    pub const DEL_SET: u16 = 11;
    pub const NEW_ELEMENT: u16 = 12;
    pub const GET_ELEMENT: u16 = 13;
    pub const DEL_ELEMENT: u16 = 14;
}

/// Returns the `NFPROTO_` number of a family.
pub(crate) fn family_number(family: Family) -> u8 {
    match family {
        Family::V4 => FAMILY_IP,
        Family::V6 => FAMILY_IP6,
    }
}

/// Returns nft's name for a family.
pub(crate) fn family_keyword(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

/// Returns the number of 32-bit registers that an address occupies.
pub(crate) fn address_registers(family: Family) -> u32 {
    u32::from(family.bits()) / 32
}

/// The netfilter hook of a base chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hook {
    /// The chain type: "filter" or "nat".
    pub kind: &'static str,
    /// The netfilter hook number: 0 is prerouting, 1 input, 2 forward, 3 output and 4 postrouting.
    pub number: u32,
    /// Chains with a lower priority run first.
    pub priority: i32,
}

/// The definition of a set or map.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SetSpec {
    /// The name of the set in the table.
    pub name: &'static str,
    /// The data types of the concatenated key.
    pub key: &'static [DataType],
    /// The value type, which makes the set a map.
    pub value: SetValue,
    /// The maximum number of elements, if this is a dynamic set that rules update from the packet path.
    /// Its elements then have a timeout.
    pub dynamic: Option<u32>,
}

/// The value type of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetValue {
    /// A plain set without values.
    None,
    /// A verdict map.
    Verdict,
    /// A map whose values are a concatenation of these types.
    Data(&'static [DataType]),
}

/// nft data type IDs. Each component of a key is padded to a 32-bit register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataType {
    /// An address of the table's family (`ipv4_addr` or `ipv6_addr`).
    Address = 7,
    /// An IP protocol number (`inet_proto`).
    Protocol = 12,
    /// A port number (`inet_service`).
    Port = 13,
    /// `mark`: any 32-bit number in host byte order.
    Number = 19,
}

/// The value of a set element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// No value: the element is in a plain set.
    None,
    /// A `goto` verdict to this chain.
    Goto(String),
    /// Raw map data.
    Bytes(Vec<u8>),
}

/// A builder for an atomic batch of changes to one table.
pub(crate) struct Transaction {
    table: String,
    family: u8,
    messages: Vec<Message>,
}

impl Transaction {
    /// Starts a transaction on the IPv4 table with this name.
    pub fn on(table: &str) -> Self {
        Self::of(Family::V4, table)
    }

    /// Starts a transaction on a table of `family`.
    pub(crate) fn of(family: Family, table: &str) -> Self {
        let mut begin = [0_u8; 4];
        begin[2..].copy_from_slice(&(SUBSYSTEM >> 8).to_be_bytes());
        let messages = vec![Message::new(BATCH_BEGIN, 0, &begin)];
        Self { table: table.to_owned(), family: family_number(family), messages }
    }

    /// Directs the following changes to the table of the same name in this family.
    pub(crate) fn in_family(&mut self, family: u8) -> &mut Self {
        self.family = family;
        self
    }

    /// Like [`Self::in_family`], for `ip` or `ip6`.
    pub(crate) fn in_ip_family(&mut self, family: Family) -> &mut Self {
        self.in_family(family_number(family))
    }

    /// Returns the family of the addresses in the following changes. In a bridge table, that is IPv4.
    pub(crate) fn ip_family(&self) -> Family {
        if self.family == FAMILY_IP6 { Family::V6 } else { Family::V4 }
    }

    /// Returns whether the transaction has no changes.
    pub fn is_empty(&self) -> bool {
        self.messages.len() == 1
    }

    /// Returns the number of queued messages.
    pub fn len(&self) -> usize {
        self.messages.len() - 1
    }

    fn push_message(
        &mut self,
        kind: u16,
        flags: u16,
        fill: impl FnOnce(&mut Message),
    ) -> &mut Self {
        let mut message = Message::new(SUBSYSTEM | kind, flags, &[self.family, 0, 0, 0]);
        message.text(1, &self.table);
        fill(&mut message);
        self.messages.push(message);
        self
    }

    /// Creates the table if it does not exist.
    pub(crate) fn add_table(&mut self) -> &mut Self {
        self.push_message(kind::NEW_TABLE, NLM_F_CREATE, |table| {
            table.be32(2, 0);
        })
    }

    /// Deletes the table and its contents.
    pub(crate) fn delete_table(&mut self) -> &mut Self {
        self.push_message(kind::DEL_TABLE, 0, |_| {})
    }

    /// Creates a chain. With a `hook`, it is a base chain.
    pub(crate) fn add_chain(&mut self, name: &str, hook: Option<Hook>) -> &mut Self {
        self.push_message(kind::NEW_CHAIN, NLM_F_CREATE, |chain| {
            chain.text(3, name);
            let Some(hook) = hook else { return };
            chain.nest(4, |hook_attrs| {
                hook_attrs.be32(1, hook.number).be32(2, hook.priority as u32);
            });
            chain.be32(5, 1).text(7, hook.kind);
        })
    }

    /// Deletes a chain and its rules. The chain must be unreferenced.
    pub(crate) fn delete_chain(&mut self, name: &str) -> &mut Self {
        self.flush_chain(name).push_message(kind::DEL_CHAIN, 0, |chain| {
            chain.text(3, name);
        })
    }

    /// Deletes the rules of a chain.
    pub(crate) fn flush_chain(&mut self, name: &str) -> &mut Self {
        self.push_message(kind::DEL_RULE, 0, |rule| {
            rule.text(2, name);
        })
    }

    /// Appends a rule to a chain.
    pub(crate) fn add_rule(&mut self, chain: &str, fill: impl FnOnce(&mut Expr<'_>)) -> &mut Self {
        self.push_rule_message(chain, NLM_F_APPEND, "", fill)
    }

    /// Inserts a rule with a comment at the start of a chain.
    pub(crate) fn insert_rule(
        &mut self,
        chain: &str,
        comment: &str,
        fill: impl FnOnce(&mut Expr<'_>),
    ) -> &mut Self {
        self.push_rule_message(chain, 0, comment, fill)
    }

    /// Appends a rule with a comment to a chain.
    pub(crate) fn append_rule(
        &mut self,
        chain: &str,
        comment: &str,
        fill: impl FnOnce(&mut Expr<'_>),
    ) -> &mut Self {
        self.push_rule_message(chain, NLM_F_APPEND, comment, fill)
    }

    /// Inserts a rule with a comment after the rule that has this handle.
    pub(crate) fn insert_rule_after(
        &mut self,
        chain: &str,
        handle: u64,
        comment: &str,
        fill: impl FnOnce(&mut Expr<'_>),
    ) -> &mut Self {
        const POSITION: u16 = 6;

        self.append_rule(chain, comment, fill);
        if let Some(rule) = self.messages.last_mut() {
            rule.attr(POSITION, &handle.to_be_bytes());
        }
        self
    }

    fn push_rule_message(
        &mut self,
        chain: &str,
        flags: u16,
        comment: &str,
        fill: impl FnOnce(&mut Expr<'_>),
    ) -> &mut Self {
        let family = self.ip_family();
        self.push_message(kind::NEW_RULE, NLM_F_CREATE | flags, |rule| {
            rule.text(2, chain).nest(4, |list| fill(&mut Expr::new(list, family)));
            if !comment.is_empty() {
                rule.attr(7, &read::encode_comment(comment));
            }
        })
    }

    /// Deletes a rule by its handle.
    pub(crate) fn delete_rule(&mut self, chain: &str, handle: u64) -> &mut Self {
        self.push_message(kind::DEL_RULE, 0, |rule| {
            rule.text(2, chain).attr(3, &handle.to_be_bytes());
        })
    }

    /// Creates a set or map.
    pub(crate) fn add_set(&mut self, spec: &SetSpec, id: u32) -> &mut Self {
        self.push_set_message(spec.name, spec, 0, id)
    }

    /// Creates a set or verdict map whose name is not a constant.
    pub(crate) fn add_named_set(
        &mut self,
        name: &str,
        key: &'static [DataType],
        value: SetValue,
    ) -> &mut Self {
        let spec = SetSpec { name: "", key, value, dynamic: None };
        let id = self.len() as u32;
        self.push_set_message(name, &spec, 0, id)
    }

    /// Creates a verdict map whose keys come from [`interface_key`].
    pub(crate) fn add_interface_map(&mut self, name: &str) -> &mut Self {
        const INTERFACE_NAME: u32 = 41;

        let id = self.len() as u32;
        self.push_message(kind::NEW_SET, NLM_F_CREATE, |set| {
            set.text(2, name).be32(3, MAP).be32(4, INTERFACE_NAME).be32(5, libc::IFNAMSIZ as u32);
            set.be32(6, VERDICTS).be32(7, 16).be32(10, id).attr(13, &type_of::encode_text_key());
        })
    }

    /// Creates a set of address ranges. `bounds` are the starts and exclusive ends of the ranges, in turn.
    /// The last range may have no end.
    pub(crate) fn add_address_ranges(
        &mut self,
        name: &str,
        bounds: &BTreeSet<Vec<u8>>,
    ) -> &mut Self {
        const INTERVAL: u32 = 4;
        /// Even, so that a start is in the same message as its end.
        const BOUNDS_PER_MESSAGE: usize = 1000;

        let spec =
            SetSpec { name: "", key: &[DataType::Address], value: SetValue::None, dynamic: None };
        let id = self.len() as u32;
        self.push_set_message(name, &spec, INTERVAL, id);

        let lowest = vec![0; self.ip_family().bytes()];
        let bounds: Vec<&[u8]> = bounds.iter().map(Vec::as_slice).collect();
        for (number, chunk) in bounds.chunks(BOUNDS_PER_MESSAGE).enumerate() {
            self.push_message(kind::NEW_ELEMENT, NLM_F_CREATE, |message| {
                message.text(2, name).nest(3, |list| {
                    // As nft does, mark the addresses before the first range with an end.
                    if number == 0 && chunk[0] != lowest.as_slice() {
                        write_range_bound(list, &lowest, true);
                    }
                    for (index, key) in chunk.iter().enumerate() {
                        write_range_bound(list, key, index % 2 == 1);
                    }
                });
            });
        }

        self
    }

    /// Deletes a set that no rule uses.
    pub(crate) fn delete_set(&mut self, name: &str) -> &mut Self {
        self.push_message(kind::DEL_SET, 0, |set| {
            set.text(2, name);
        })
    }

    fn push_set_message(
        &mut self,
        name: &str,
        spec: &SetSpec,
        mut flags: u32,
        id: u32,
    ) -> &mut Self {
        const TIMEOUT: u32 = 0x10;
        const EVALUATED: u32 = 0x20;

        if spec.value != SetValue::None {
            flags |= MAP;
        }
        if spec.dynamic.is_some() {
            flags |= TIMEOUT | EVALUATED;
        }

        let family = self.ip_family();
        self.push_message(kind::NEW_SET, NLM_F_CREATE, |set| {
            set.text(2, name).be32(3, flags);
            let is_data_map = matches!(spec.value, SetValue::Data(_));
            let key_type = concatenated_type_id(family, spec.key, is_data_map);
            set.be32(4, key_type).be32(5, concatenated_size(family, spec.key));

            match spec.value {
                SetValue::None => {}
                SetValue::Verdict => {
                    set.be32(6, VERDICTS).be32(7, 16);
                }
                SetValue::Data(types) => {
                    set.be32(6, concatenated_type_id(family, types, true));
                    set.be32(7, concatenated_size(family, types));
                    set.attr(13, &type_of::encode_map_types(family, spec.key, types));
                }
            }

            set.be32(10, id);
            if let Some(size) = spec.dynamic {
                set.nest(9, |description| {
                    description.be32(1, size);
                });
            }
        })
    }

    /// Adds elements to a set.
    pub(crate) fn add_elements(&mut self, set: &str, elements: &[(Vec<u8>, Data)]) -> &mut Self {
        self.push_element_messages(kind::NEW_ELEMENT, NLM_F_CREATE, set, elements)
    }

    /// Adds elements to a dynamic map, each with its timeout and remaining time.
    pub(crate) fn add_expiring_elements(&mut self, map: &str, elements: &[ruleset::Element]) {
        const ELEMENTS_PER_MESSAGE: usize = 500;

        for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
            self.push_message(kind::NEW_ELEMENT, NLM_F_CREATE, |message| {
                message.text(2, map).nest(3, |list| {
                    for element in chunk {
                        list.nest(1, |attributes| write_expiring_element(attributes, element));
                    }
                });
            });
        }
    }

    /// Removes elements of a set.
    pub(crate) fn delete_elements(&mut self, set: &str, elements: &[(Vec<u8>, Data)]) -> &mut Self {
        self.push_element_messages(kind::DEL_ELEMENT, 0, set, elements)
    }

    fn push_element_messages(
        &mut self,
        kind: u16,
        flags: u16,
        set: &str,
        elements: &[(Vec<u8>, Data)],
    ) -> &mut Self {
        let mut rest = elements;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = rest.iter().take_while(|element| {
                bytes += encoded_element_size(element);
                bytes <= ELEMENTS_BYTES_MAX
            });
            let (chunk, remaining) = rest.split_at(fits.count().max(1));

            self.push_message(kind, flags, |message| {
                message.text(2, set).nest(3, |list| {
                    chunk.iter().for_each(|element| write_element(list, element));
                });
            });
            rest = remaining;
        }
        self
    }

    /// Applies the transaction atomically.
    pub fn commit(mut self, socket: &mut Socket, operation: &str) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }

        self.messages.push(Message::new(BATCH_END, 0, &[0, 0, 0, 10]));
        socket.batch(operation, self.messages)
    }
}

/// Encodes an interface name as the key of a set.
pub(super) fn interface_key(name: &str) -> Vec<u8> {
    let mut key = name.as_bytes().to_vec();
    key.resize(libc::IFNAMSIZ, 0);
    key
}

/// Returns nft's ID of a concatenated type. With `typeof`, a number has the type of `numgen`.
fn concatenated_type_id(family: Family, types: &[DataType], uses_typeof: bool) -> u32 {
    const INTEGER: u32 = 4;
    const IPV6_ADDRESS: u32 = 8;

    let id = |part: DataType| match part {
        DataType::Number if uses_typeof => INTEGER,
        DataType::Address if family == Family::V6 => IPV6_ADDRESS,
        other => other as u32,
    };
    types.iter().fold(0, |number, part| number << 6 | id(*part))
}

/// Returns the size of a concatenated type in bytes.
fn concatenated_size(family: Family, types: &[DataType]) -> u32 {
    let registers = types.iter().map(|part| match part {
        DataType::Address => address_registers(family),
        _ => 1,
    });
    registers.sum::<u32>() * 4
}

fn encoded_element_size((key, data): &(Vec<u8>, Data)) -> usize {
    let data = match data {
        Data::None => 0,
        Data::Goto(chain) => 28 + chain.len(),
        Data::Bytes(bytes) => 8 + bytes.len(),
    };
    16 + key.len() + data
}

fn write_range_bound(list: &mut Message, key: &[u8], is_end: bool) {
    const INTERVAL_END: u32 = 1;

    list.nest(1, |element| {
        element.nest(1, |inner| {
            inner.attr(1, key);
        });
        if is_end {
            element.be32(3, INTERVAL_END);
        }
    });
}

fn write_expiring_element(attributes: &mut Message, element: &ruleset::Element) {
    for (kind, bytes) in [(1, &element.key), (2, &element.value)] {
        attributes.nest(kind, |inner| {
            inner.attr(1, bytes);
        });
    }

    attributes.attr(4, &element.timeout_ms.to_be_bytes());
    attributes.attr(5, &element.expires_in_ms.min(element.timeout_ms).to_be_bytes());
}

fn write_element(list: &mut Message, (key, data): &(Vec<u8>, Data)) {
    list.nest(1, |element| {
        element.nest(1, |inner| {
            inner.attr(1, key);
        });
        match data {
            Data::None => {}
            Data::Goto(chain) => {
                element.nest(2, |inner| expr::write_verdict(inner, &Verdict::Goto(chain)));
            }
            Data::Bytes(bytes) => {
                element.nest(2, |inner| {
                    inner.attr(1, bytes);
                });
            }
        }
    });
}

/// Returns the names of the IPv4 tables.
pub(crate) fn tables(socket: &mut Socket) -> Result<Vec<String>> {
    read::table_names(socket, FAMILY_IP)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::netlink::attrs;

    #[test]
    fn large_element_lists_are_split_across_messages() {
        let elements: Vec<_> =
            (0..5_000_u32).map(|n| (n.to_be_bytes().to_vec(), Data::Bytes(vec![0; 8]))).collect();
        let mut transaction = Transaction::on(TABLE);
        transaction.add_elements("endpoints", &elements);
        assert!(transaction.len() > 1);
        let mut total = 0;
        for part in transaction.messages.into_iter().skip(1) {
            let bytes = part.finish(0);
            let list = attrs(&bytes[20..]).find(|attr| attr.kind == 3).unwrap();
            assert!(list.value.len() < 65_536);
            total += list.attrs().count();
        }
        assert_eq!(total, elements.len());
    }
}
