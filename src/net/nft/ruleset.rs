//! Reads tables in full: chains with their hooks and policies, rules with their expressions, and sets.
//!
//! The proxy uses this to verify its own table, and `net::firewall` to evaluate those of other programs.

use std::collections::BTreeMap;
use std::fmt;

use super::read::payload_attributes;
use super::{FAMILY_BRIDGE, FAMILY_IP, FAMILY_IP6, SUBSYSTEM, Transaction, family_number, kind};
use crate::net::netlink::{Attr, HEADER, Message, Result, Socket, attrs};
use crate::stdx::net::ip::Family;

/// `NFPROTO_INET`, the family of tables that filter both IPv4 and IPv6.
pub(crate) const FAMILY_INET: u8 = 1;

/// The family and name of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableId {
    pub(crate) family: u8,
    pub(crate) name: String,
}

/// Names the table as nft does, such as `ip6 clusterd`.
impl fmt::Display for TableId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family {
            FAMILY_INET => "inet",
            FAMILY_IP => "ip",
            FAMILY_IP6 => "ip6",
            FAMILY_BRIDGE => "bridge",
            _ => return out.write_str(&self.name),
        };
        write!(out, "{family} {}", self.name)
    }
}

/// A chain with its rules.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    /// The netfilter hook number, if this is a base chain.
    pub(crate) hook: Option<u32>,
    /// Whether the policy of a base chain is `drop`.
    pub(crate) drops_by_default: bool,
    pub(crate) rules: Vec<Vec<Expression>>,
}

/// The chains of a table, by name.
pub(crate) type Chains = BTreeMap<String, Chain>;

/// One expression of a rule, with its encoded attributes.
#[derive(Debug)]
pub(crate) struct Expression {
    pub(crate) name: String,
    data: Vec<u8>,
}

impl Expression {
    pub(crate) fn attribute(&self, kind: u16) -> Option<Attr<'_>> {
        attrs(&self.data).find(|attr| attr.kind == kind)
    }

    pub(crate) fn number(&self, kind: u16) -> Option<u32> {
        self.attribute(kind).map(|attr| attr.be32())
    }

    /// Returns the bytes of a nested `NFTA_DATA_VALUE`.
    pub(crate) fn value(&self, kind: u16) -> Option<&[u8]> {
        nested_value(&self.attribute(kind)?)
    }
}

/// A set element with all the attributes that we use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Element {
    pub(crate) key: Vec<u8>,
    /// The inclusive end of a concatenated range.
    pub(crate) key_end: Option<Vec<u8>>,
    /// Whether the key is the exclusive end of an interval.
    pub(crate) ends_interval: bool,
    /// The value in a data map.
    pub(crate) value: Vec<u8>,
    /// The value in a verdict map: the verdict's code and chain.
    pub(crate) verdict: Option<(i32, String)>,
    pub(crate) timeout_ms: u64,
    pub(crate) expires_in_ms: u64,
}

fn nested_value<'a>(attr: &Attr<'a>) -> Option<&'a [u8]> {
    attr.attrs().find(|inner| inner.kind == 1).map(|inner| inner.value)
}

/// Returns the code and chain of a nested `NFTA_DATA_VERDICT`.
pub(crate) fn nested_verdict(attr: &Attr<'_>) -> Option<(i32, String)> {
    let verdict = attr.attrs().find(|inner| inner.kind == 2)?;
    let part = |kind| verdict.attrs().find(|part| part.kind == kind);
    Some((part(1)?.be32() as i32, part(2).map_or("", |chain| chain.text()).to_owned()))
}

fn find_attribute(payload: &[u8], kind: u16) -> Option<Attr<'_>> {
    payload_attributes(payload).find(|attr| attr.kind == kind)
}

fn text_attribute(payload: &[u8], kind: u16) -> String {
    find_attribute(payload, kind).map_or("", |attr| attr.text()).to_owned()
}

/// Lists the tables of all families, except dormant ones, which filter nothing.
pub(crate) fn active_tables(socket: &mut Socket) -> Result<Vec<TableId>> {
    const DORMANT: u32 = 1;
    let request = Message::new(SUBSYSTEM | kind::GET_TABLE, 0, &[0; 4]);
    socket.dump("list tables", &request, |tables, received| {
        let flags = find_attribute(received.payload, 2).map_or(0, |attr| attr.be32());
        if let Some(&family) = received.payload.first().filter(|_| flags & DORMANT == 0) {
            tables.push(TableId { family, name: text_attribute(received.payload, 1) });
        }
    })
}

impl TableId {
    pub(crate) fn of(family: Family, name: &str) -> Self {
        Self { family: family_number(family), name: name.to_owned() }
    }

    pub(super) fn request(&self, kind: u16) -> Message {
        let mut request = Message::new(SUBSYSTEM | kind, 0, &[self.family, 0, 0, 0]);
        request.text(1, &self.name);
        request
    }

    /// Dumps objects of one kind. The kernel does not filter every kind by table.
    fn dump<T>(&self, socket: &mut Socket, kind: u16, parse: fn(&[u8]) -> T) -> Result<Vec<T>> {
        let operation = format!("read table {}", self.name);
        socket.dump(&operation, &self.request(kind), |found, received| {
            if text_attribute(received.payload, 1) == self.name {
                found.push(parse(received.payload));
            }
        })
    }

    /// Reads the chains without their rules. A table that does not exist has none.
    pub(crate) fn chain_definitions(&self, socket: &mut Socket) -> Result<Chains> {
        Ok(self.dump(socket, kind::GET_CHAIN, parse_chain)?.into_iter().collect())
    }

    /// Reads the chains and their rules.
    pub(crate) fn chains(&self, socket: &mut Socket) -> Result<Chains> {
        let mut chains = self.chain_definitions(socket)?;
        for (chain, rule) in self.dump(socket, kind::GET_RULE, parse_rule)? {
            chains.entry(chain).or_default().rules.push(rule);
        }
        Ok(chains)
    }

    /// Lists the names of the sets and maps. The table must exist.
    pub(crate) fn set_names(&self, socket: &mut Socket) -> Result<Vec<String>> {
        self.dump(socket, kind::GET_SET, |payload| text_attribute(payload, 2))
    }

    /// Reads the elements of a set or map.
    pub(crate) fn elements(&self, socket: &mut Socket, set: &str) -> Result<Vec<Element>> {
        let mut request = self.request(kind::GET_ELEMENT);
        request.text(2, set);
        socket.dump(&format!("list elements of {set}"), &request, |found, received| {
            let list = find_attribute(received.payload, 3);
            found.extend(list.iter().flat_map(Attr::attrs).map(|element| parse_element(&element)));
        })
    }
}

impl Transaction {
    /// Returns the chains and rules that this transaction creates.
    pub(crate) fn into_chains(self) -> Chains {
        let mut chains = Chains::new();
        for message in self.messages {
            let bytes = message.finish(0);
            let payload = &bytes[HEADER..];
            match u16::from_ne_bytes([bytes[4], bytes[5]]) ^ SUBSYSTEM {
                kind::NEW_CHAIN => chains.extend([parse_chain(payload)]),
                kind::NEW_RULE => {
                    let (chain, rule) = parse_rule(payload);
                    chains.entry(chain).or_default().rules.push(rule);
                }
                _ => {}
            }
        }
        chains
    }
}

/// Compares the chains' names, hooks and policies, and the kinds of expressions in each rule. The kernel
/// normalizes the expressions' parameters, so those cannot be compared.
pub(crate) fn have_same_structure(found: &Chains, expected: &Chains) -> bool {
    let outline = |chain: &Chain| {
        let rules =
            chain.rules.iter().map(|rule| rule.iter().map(|part| part.name.clone()).collect());
        (chain.hook, chain.drops_by_default, rules.collect::<Vec<Vec<String>>>())
    };

    found.keys().eq(expected.keys())
        && found.values().map(outline).eq(expected.values().map(outline))
}

fn parse_chain(payload: &[u8]) -> (String, Chain) {
    const POLICY_DROP: u32 = 0;

    let hook = find_attribute(payload, 4).and_then(|hook| hook.attrs().find(|attr| attr.kind == 1));
    let chain = Chain {
        hook: hook.map(|number| number.be32()),
        drops_by_default: find_attribute(payload, 5).is_some_and(|attr| attr.be32() == POLICY_DROP),
        rules: Vec::new(),
    };
    (text_attribute(payload, 3), chain)
}

fn parse_rule(payload: &[u8]) -> (String, Vec<Expression>) {
    let list = find_attribute(payload, 4);
    let expressions = list.iter().flat_map(Attr::attrs).map(|expression| {
        let part = |kind| expression.attrs().find(|part| part.kind == kind);
        Expression {
            name: part(1).map_or("", |name| name.text()).to_owned(),
            data: part(2).map(|data| data.value.to_vec()).unwrap_or_default(),
        }
    });
    (text_attribute(payload, 2), expressions.collect())
}

fn parse_element(attributes: &Attr<'_>) -> Element {
    const INTERVAL_END: u32 = 1;

    let mut element = Element::default();
    for attr in attributes.attrs() {
        let bytes = || nested_value(&attr).unwrap_or_default().to_vec();
        let milliseconds = || attr.value.first_chunk().map_or(0, |b| u64::from_be_bytes(*b));
        match attr.kind {
            1 => element.key = bytes(),
            2 => {
                element.value = bytes();
                element.verdict = nested_verdict(&attr);
            }
            3 => element.ends_interval = attr.be32() & INTERVAL_END != 0,
            4 => element.timeout_ms = milliseconds(),
            5 => element.expires_in_ms = milliseconds(),
            10 => element.key_end = Some(bytes()),
            _ => {}
        }
    }
    element
}
