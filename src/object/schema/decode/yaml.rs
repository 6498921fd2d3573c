//! The only module that parses YAML.
//!
//! It uses a custom visitor because `serde_yaml::Value` does not preserve duplicate keys, and because
//! alias expansion must be bounded (CVE-2019-11253).

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::HashSet;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::scan::{self, Node};
use super::{yaml_guard, yaml11};
use crate::stdx::encoding::text::{InvalidText, decode, syntax_hint};
use crate::stdx::limits::{BODY_DEPTH_MAX, REQUEST_BODY_BYTES_MAX, YAML_ALIAS_NODES_MAX};

/// A YAML document's scalars may total this many bytes after alias expansion, or twice the input size if
/// that is more. The factor of two allows for escape sequences that grow when decoded.
const TEXT_BYTES_MIN: usize = 2 * REQUEST_BODY_BYTES_MAX;

/// Maximum number of tokens in a YAML request body. The parser buffers about 100 bytes for each.
const BODY_TOKENS_MAX: usize = 500_000;

/// The reason that a YAML text was refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Encoding(#[from] InvalidText),
    #[error(transparent)]
    Limit(#[from] yaml_guard::LimitExceeded),
    #[error(transparent)]
    Parse(#[from] serde_yaml::Error),
    /// An error in a file, which a person has written.
    #[error("{error}{hint}")]
    ParseFile { error: serde_yaml::Error, hint: &'static str },
    #[error(transparent)]
    Tag(#[from] yaml11::UnknownTag),
    #[error("it has more than {0} YAML tokens; split it")]
    TooManyTokens(usize),
    #[error("the file must have one YAML document")]
    SeveralDocuments,
}

/// Parses the first document of a YAML stream.
pub(super) fn parse(text: &[u8]) -> Result<Node<'_>, Error> {
    // Try JSON first: clients send apply patches as JSON, which is far cheaper to parse.
    if let Ok(mut node) = scan::parse_json(text) {
        resolve_as_yaml(&mut node);
        return Ok(node);
    }

    let decoded = decode(text)?;
    let text = decoded.as_bytes();
    yaml_guard::check_depth_and_token_limits(text, BODY_TOKENS_MAX)?;

    let text = &*yaml_guard::rename_duplicate_anchors(text);
    match serde_yaml::Deserializer::from_slice(text).next() {
        Some(document) => {
            let budget = ExpansionLimits::for_input(text);
            parse_document(
                document,
                &ExpansionLimits { nodes: budget.nodes.min(BODY_TOKENS_MAX), ..budget },
            )
        }
        None => Ok(Node::Null),
    }
}

/// Converts parsed JSON scalars to the form that the YAML parser would produce.
fn resolve_as_yaml(node: &mut Node<'_>) {
    match node {
        Node::String(text) => *node = Node::Plain(std::mem::take(text)),
        Node::Number(text) if text.contains(['.', 'e', 'E']) => {
            if let Ok(number) = text.parse::<f64>() {
                *text = number.to_string().into();
            }
        }
        Node::Array(items) => items.iter_mut().for_each(resolve_as_yaml),
        Node::Object(fields) => fields.iter_mut().for_each(|(_, value)| resolve_as_yaml(value)),
        _ => {}
    }
}

/// Parses every document of a YAML stream.
pub(super) fn parse_all(text: &[u8]) -> Result<Vec<Node<'static>>, Error> {
    let decoded = decode(text)?;
    let text = decoded.as_bytes();
    yaml_guard::check_depth_and_token_limits(text, usize::MAX)?;

    let text = &*yaml_guard::rename_duplicate_anchors(text);
    let budget = ExpansionLimits::for_input(text);
    serde_yaml::Deserializer::from_slice(text)
        .map(|document| parse_document(document, &budget).map_err(|error| add_hint(error, text)))
        .collect()
}

/// Parses every document of a stream as kubectl does. All documents together have the limits of one request
/// body.
pub(super) fn parse_as_kubectl(text: &str) -> Result<Vec<Node<'_>>, Error> {
    let text = text.trim_start_matches('\u{feff}').as_bytes();
    if let Ok(node) = scan::parse_json(text) {
        return Ok(vec![node]);
    }

    yaml_guard::check_depth_and_token_limits(text, BODY_TOKENS_MAX)?;
    let text = yaml11::to_yaml12(text)?;
    let text = &*yaml_guard::rename_duplicate_anchors(&text);

    let limits = ExpansionLimits::for_input(text);
    let budget = &ExpansionLimits { nodes: limits.nodes.min(BODY_TOKENS_MAX), ..limits };
    let usage = ExpandedSize { nodes: Cell::new(0), bytes: Cell::new(0), budget };
    let seed = NodeDeserializeSeed { usage: &usage, depth: 0 };

    serde_yaml::Deserializer::from_slice(text)
        .map(|document| seed.deserialize(document).map_err(|error| add_hint(error.into(), text)))
        .collect()
}

fn add_hint(error: Error, text: &[u8]) -> Error {
    let Error::Parse(error) = error else { return error };
    let hint =
        syntax_hint(&String::from_utf8_lossy(text), error.location().map(|place| place.line()));
    Error::ParseFile { error, hint }
}

/// Parses a stream that has at most one document that is not empty. That may have `tokens_max` tokens, and
/// as many nodes after alias expansion.
pub(super) fn parse_single(text: &[u8], tokens_max: usize) -> Result<Node<'static>, Error> {
    let decoded = decode(text)?;
    let text = decoded.as_bytes();
    if yaml_guard::check_depth_and_token_limits(text, tokens_max).is_err() {
        yaml_guard::check_depth_and_token_limits(text, usize::MAX)?;
        return Err(Error::TooManyTokens(tokens_max));
    }

    let text = &*yaml_guard::rename_duplicate_anchors(text);
    let budget = ExpansionLimits { nodes: tokens_max, ..ExpansionLimits::for_input(text) };
    let mut single = Node::Null;
    for document in serde_yaml::Deserializer::from_slice(text) {
        match parse_document(document, &budget).map_err(|error| add_hint(error, text))? {
            Node::Null => {}
            node if single == Node::Null => single = node,
            _ => return Err(Error::SeveralDocuments),
        }
    }

    Ok(single)
}

/// Limits on the size of a document after alias expansion.
struct ExpansionLimits {
    /// The maximum number of YAML nodes. It exceeds the input's length in bytes, so input without aliases
    /// always fits.
    nodes: usize,
    bytes: usize,
    /// The bytes that each number counts towards the alias expansion limit. Each alias reparses the
    /// number and its length is unknown, so the input's longest run of digits is assumed. Zero if the
    /// input has no aliases.
    digits: usize,
}

impl ExpansionLimits {
    fn for_input(text: &[u8]) -> Self {
        let runs = text.split(|byte| !byte.is_ascii_digit()).map(<[u8]>::len);
        let digits = if text.contains(&b'*') { runs.max().unwrap_or(0) } else { 0 };
        let nodes = YAML_ALIAS_NODES_MAX.max(text.len() + 1);
        Self { nodes, bytes: TEXT_BYTES_MIN.max(2 * text.len()), digits }
    }
}

fn parse_document(
    document: serde_yaml::Deserializer<'_>,
    budget: &ExpansionLimits,
) -> Result<Node<'static>, Error> {
    let usage = ExpandedSize { nodes: Cell::new(0), bytes: Cell::new(0), budget };
    Ok(NodeDeserializeSeed { usage: &usage, depth: 0 }.deserialize(document)?)
}

/// The size of one document so far, with aliases expanded.
struct ExpandedSize<'b> {
    nodes: Cell<usize>,
    bytes: Cell<usize>,
    budget: &'b ExpansionLimits,
}

#[derive(Clone, Copy)]
struct NodeDeserializeSeed<'c> {
    usage: &'c ExpandedSize<'c>,
    /// The number of enclosing lists and maps.
    depth: usize,
}

impl NodeDeserializeSeed<'_> {
    fn add_size_within_limits<E: de::Error>(self, nodes: usize, bytes: usize) -> Result<(), E> {
        let nodes = self.usage.nodes.get() + nodes;
        let bytes = self.usage.bytes.get() + bytes;
        self.usage.nodes.set(nodes);
        self.usage.bytes.set(bytes);

        if nodes > self.usage.budget.nodes || bytes > self.usage.budget.bytes {
            return Err(E::custom("document contains excessive aliasing"));
        }
        Ok(())
    }

    /// Returns the serde `DeserializeSeed` for the items of a list or map, enforcing the depth limit.
    fn child_seed<E: de::Error>(self) -> Result<Self, E> {
        if self.depth >= BODY_DEPTH_MAX {
            return Err(E::custom("exceeded max depth"));
        }
        Ok(Self { depth: self.depth + 1, ..self })
    }
}

impl<'de> DeserializeSeed<'de> for NodeDeserializeSeed<'_> {
    type Value = Node<'static>;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Self::Value, D::Error> {
        self.add_size_within_limits::<D::Error>(1, 0)?;
        source.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for NodeDeserializeSeed<'_> {
    type Value = Node<'static>;

    fn expecting(&self, out: &mut fmt::Formatter) -> fmt::Result {
        out.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Node::Null)
    }

    fn visit_none<E>(self) -> Result<Self::Value, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Node::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        self.add_size_within_limits::<E>(0, self.usage.budget.digits)?;
        Ok(Node::Number(Cow::Owned(value.to_string())))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        self.add_size_within_limits::<E>(0, self.usage.budget.digits)?;
        Ok(Node::Number(Cow::Owned(value.to_string())))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Self::Value, E> {
        self.add_size_within_limits::<E>(0, self.usage.budget.digits)?;
        match serde_json::Number::from_f64(value) {
            Some(_) => Ok(Node::Number(Cow::Owned(value.to_string()))),
            None => Err(E::custom(format!("json: unsupported value: {value}"))),
        }
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        self.add_size_within_limits::<E>(0, text.len())?;
        Ok(Node::Plain(Cow::Owned(text.to_owned())))
    }

    fn visit_enum<A: de::EnumAccess<'de>>(self, data: A) -> Result<Self::Value, A::Error> {
        // Ignore the tag in `!!str 5` or `!custom {}` and use the value.
        let (_, content) = data.variant_seed(self)?;
        Ok(match de::VariantAccess::newtype_variant_seed(content, self)? {
            Node::Plain(text) => Node::String(text),
            other => other,
        })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let nested = self.child_seed::<A::Error>()?;
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(nested)? {
            list.push(item);
        }
        Ok(Node::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let nested = self.child_seed::<A::Error>()?;
        let mut fields: Vec<(Cow<'static, str>, Node<'static>)> = Vec::new();
        let mut merged = Vec::new();

        while let Some(key) = entries.next_key_seed(nested)? {
            let value = entries.next_value_seed(nested)?;
            let is_merge_key = matches!(&key, Node::Plain(text) if text == "<<");
            let name = match key {
                Node::Plain(text) | Node::String(text) | Node::Number(text) => text,
                Node::Bool(value) => Cow::Owned(value.to_string()),
                _ => return Err(de::Error::custom("unsupported map key")),
            };
            match value {
                Node::Object(from) if is_merge_key => merged.extend(from),
                Node::Array(maps) if is_merge_key => {
                    for map in maps {
                        let Node::Object(from) = map else {
                            return Err(de::Error::custom("map merge requires map values"));
                        };
                        merged.extend(from);
                    }
                }
                value => fields.push((name, value)),
            }
        }

        // Merge keys only add missing fields: explicit keys win, then the earliest merged map.
        if !merged.is_empty() {
            let mut known: HashSet<_> = fields.iter().map(|(name, _)| name.clone()).collect();
            for (name, value) in merged {
                if known.insert(name.clone()) {
                    fields.push((name, value));
                }
            }
        }
        Ok(Node::Object(fields))
    }
}
