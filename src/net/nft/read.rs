//! Lists nftables tables, chains, rules and set elements.
//!
//! Rules survive a process restart, so the proxy's first transaction is a diff against the existing
//! ruleset. The FORWARD chain is also listed before it is modified.

use super::ruleset::TableId;
use super::{Data, SUBSYSTEM, kind};
use crate::net::netlink::{Attr, Message, Result, Socket, attrs};

/// Encodes a rule comment as user data, as nft does: type 0, length, NUL-terminated text.
pub(super) fn encode_comment(comment: &str) -> Vec<u8> {
    let mut bytes = vec![0, comment.len() as u8 + 1];
    bytes.extend_from_slice(comment.as_bytes());
    bytes.push(0);
    bytes
}

pub(super) fn payload_attributes(payload: &[u8]) -> impl Iterator<Item = Attr<'_>> {
    attrs(payload.get(4..).unwrap_or(&[]))
}

/// Returns the name of the table that a notification refers to.
pub(crate) fn table_name(payload: &[u8]) -> Option<&str> {
    Some(payload_attributes(payload).find(|attr| attr.kind == 1)?.text())
}

/// Lists the names of the tables whose family has this `NFPROTO_` number.
pub(super) fn table_names(socket: &mut Socket, family: u8) -> Result<Vec<String>> {
    let request = Message::new(SUBSYSTEM | kind::GET_TABLE, 0, &[family, 0, 0, 0]);
    socket.dump("list tables", &request, |entries, received| {
        if received.payload.first() == Some(&family) {
            entries.extend(table_name(received.payload).map(str::to_owned));
        }
    })
}

impl TableId {
    /// Whether the table exists. This also works on a kernel that lacks the family.
    pub(crate) fn exists(&self, socket: &mut Socket) -> Result<bool> {
        Ok(table_names(socket, self.family)?.contains(&self.name))
    }

    /// Lists the names of the chains.
    pub(crate) fn chain_names(&self, socket: &mut Socket) -> Result<Vec<String>> {
        socket.dump("list chains", &self.request(kind::GET_CHAIN), |entries, received| {
            let mut owner = "";
            let mut name = "";
            for attr in payload_attributes(received.payload) {
                match attr.kind {
                    1 => owner = attr.text(),
                    3 => name = attr.text(),
                    _ => {}
                }
            }

            if owner == self.name && received.payload.first() == Some(&self.family) {
                entries.push(name.to_owned());
            }
        })
    }

    /// Lists the handle and comment of each rule in a chain, in order.
    pub(crate) fn rule_comments(
        &self,
        socket: &mut Socket,
        chain: &str,
    ) -> Result<Vec<(u64, String)>> {
        let mut message = self.request(kind::GET_RULE);
        message.text(2, chain);

        socket.dump(&format!("list rules of {chain}"), &message, |entries, received| {
            let mut owner = "";
            let mut rule_chain = "";
            let mut handle = 0;
            let mut comment = String::new();
            for attr in payload_attributes(received.payload) {
                match attr.kind {
                    1 => owner = attr.text(),
                    2 => rule_chain = attr.text(),
                    3 => handle = attr.value.first_chunk().map_or(0, |b| u64::from_be_bytes(*b)),
                    4 if comment.is_empty() => {
                        comment = comment_of_match(&attr).unwrap_or_default()
                    }
                    7 if comment.is_empty() => comment = decode_comment(attr.value),
                    _ => {}
                }
            }

            if owner == self.name && rule_chain == chain {
                entries.push((handle, comment));
            }
        })
    }

    /// Lists the keys and values of a set.
    pub(crate) fn entries(&self, socket: &mut Socket, set: &str) -> Result<Vec<(Vec<u8>, Data)>> {
        let mut message = self.request(kind::GET_ELEMENT);
        message.text(2, set);
        socket.dump(&format!("list elements of {set}"), &message, |entries, received| {
            for list in payload_attributes(received.payload).filter(|attr| attr.kind == 3) {
                entries.extend(list.attrs().filter_map(|element| parse_element(&element)));
            }
        })
    }
}

/// Returns the text of `-m comment` among a rule's expressions. `iptables-restore` turns comments into that.
fn comment_of_match(expressions: &Attr<'_>) -> Option<String> {
    const NAME: u16 = 1;
    const EXPRESSION_DATA: u16 = 2;
    const MATCH_INFO: u16 = 3;
    let is_named = |parent: &Attr<'_>, name: &str| {
        parent.attrs().any(|attr| attr.kind == NAME && attr.text() == name)
    };

    expressions.attrs().filter(|expression| is_named(expression, "match")).find_map(|expression| {
        let data = expression
            .attrs()
            .find(|attr| attr.kind == EXPRESSION_DATA && is_named(attr, "comment"))?;
        let info = data.attrs().find(|attr| attr.kind == MATCH_INFO)?;
        Some(std::ffi::CStr::from_bytes_until_nul(info.value).ok()?.to_string_lossy().into_owned())
    })
}

fn parse_element(element: &Attr<'_>) -> Option<(Vec<u8>, Data)> {
    let mut key = None;
    let mut data = Data::None;
    for attr in element.attrs() {
        match attr.kind {
            1 => key = attr.attrs().find(|inner| inner.kind == 1).map(|a| a.value.to_vec()),
            2 => data = parse_data(&attr),
            _ => {}
        }
    }

    Some((key?, data))
}

fn parse_data(attr: &Attr<'_>) -> Data {
    let Some(inner) = attr.attrs().next() else { return Data::None };
    match inner.kind {
        1 => Data::Bytes(inner.value.to_vec()),
        _ => {
            let chain = inner.attrs().find(|part| part.kind == 2);
            chain.map_or(Data::None, |chain| Data::Goto(chain.text().to_owned()))
        }
    }
}

fn decode_comment(mut data: &[u8]) -> String {
    while let [kind, length, rest @ ..] = data {
        let Some((value, after)) = rest.split_at_checked(usize::from(*length)) else { break };
        if *kind == 0 {
            let text = value.strip_suffix(&[0]).unwrap_or(value);
            return String::from_utf8_lossy(text).into_owned();
        }
        data = after;
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_round_trips() {
        let mut bytes = vec![9, 1, 7];
        bytes.extend(encode_comment("clusterd"));
        assert_eq!(decode_comment(&bytes), "clusterd");
        assert_eq!(decode_comment(&[0, 200, 1]), "");
    }
}
