//! The one module that reads YAML.
//!
//! Why its own visitor: serde_yaml's values forget duplicates, and aliases must not multiply
//! without a bound (CVE-2019-11253).

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::HashSet;
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::scan::{self, Node};
use super::yaml_guard;
use crate::stdx::limits::{BODY_DEPTH_MAX, REQUEST_BODY_BYTES_MAX, YAML_ALIAS_NODES_MAX};
use crate::stdx::text::to_utf8;

/// Bytes of text that one document may always expand to. A longer one, which is a file and no body, may
/// expand to twice its length, because some escapes are shorter than what they stand for.
const TEXT_BYTES_MIN: usize = 2 * REQUEST_BODY_BYTES_MAX;

/// Tokens of a request body that is not JSON. The parser buffers about 100 bytes for each.
const BODY_TOKENS_MAX: usize = 500_000;

/// The first document.
pub(super) fn parse(text: &[u8]) -> Result<Node<'_>, String> {
    // Clients send server-side apply as JSON, which needs a fraction of the time and memory.
    if let Ok(mut node) = scan::json(text) {
        resolve_as_yaml(&mut node);
        return Ok(node);
    }
    let text = &*to_utf8(text);
    yaml_guard::check(text, BODY_TOKENS_MAX)?;
    let text = &*yaml_guard::unique_anchors(text);
    match serde_yaml::Deserializer::from_slice(text).next() {
        Some(document) => {
            let budget = Budget::of(text);
            read(document, &Budget { nodes: budget.nodes.min(BODY_TOKENS_MAX), ..budget })
        }
        None => Ok(Node::Null),
    }
}

/// Gives the scalars of a JSON text the form that the YAML parser gives them.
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

/// Every document.
pub(super) fn parse_all(text: &[u8]) -> Result<Vec<Node<'static>>, String> {
    let text = &*to_utf8(text);
    yaml_guard::check(text, usize::MAX)?;
    let text = &*yaml_guard::unique_anchors(text);
    let budget = Budget::of(text);
    serde_yaml::Deserializer::from_slice(text).map(|document| read(document, &budget)).collect()
}

/// What a document may come to.
struct Budget {
    /// Never less than a text without aliases comes to: a node for each byte, and the document.
    nodes: usize,
    bytes: usize,
    /// What a number counts for, the most digits in a row: its text is read again for each alias, and
    /// nobody says how long it was. None where nothing can be an alias.
    digits: usize,
}

impl Budget {
    fn of(text: &[u8]) -> Self {
        let runs = text.split(|byte| !byte.is_ascii_digit()).map(<[u8]>::len);
        let digits = if text.contains(&b'*') { runs.max().unwrap_or(0) } else { 0 };
        let nodes = YAML_ALIAS_NODES_MAX.max(text.len() + 1);
        Self { nodes, bytes: TEXT_BYTES_MIN.max(2 * text.len()), digits }
    }
}

fn read(document: serde_yaml::Deserializer<'_>, budget: &Budget) -> Result<Node<'static>, String> {
    let spent = Spent { nodes: Cell::new(0), bytes: Cell::new(0), budget };
    Seed { spent: &spent, depth: 0 }.deserialize(document).map_err(|error| error.to_string())
}

/// What one document came to so far, aliases expanded.
struct Spent<'b> {
    nodes: Cell<usize>,
    bytes: Cell<usize>,
    budget: &'b Budget,
}

#[derive(Clone, Copy)]
struct Seed<'c> {
    spent: &'c Spent<'c>,
    /// How many lists and maps are around it.
    depth: usize,
}

impl Seed<'_> {
    fn spend<E: de::Error>(self, nodes: usize, bytes: usize) -> Result<(), E> {
        let (nodes, bytes) = (self.spent.nodes.get() + nodes, self.spent.bytes.get() + bytes);
        self.spent.nodes.set(nodes);
        self.spent.bytes.set(bytes);
        if nodes > self.spent.budget.nodes || bytes > self.spent.budget.bytes {
            return Err(E::custom("document contains excessive aliasing"));
        }
        Ok(())
    }

    /// For what is in this list or map.
    fn inside<E: de::Error>(self) -> Result<Self, E> {
        if self.depth >= BODY_DEPTH_MAX {
            return Err(E::custom("exceeded max depth"));
        }
        Ok(Self { depth: self.depth + 1, ..self })
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Node<'static>;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Self::Value, D::Error> {
        self.spend::<D::Error>(1, 0)?;
        source.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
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
        self.spend::<E>(0, self.spent.budget.digits)?;
        Ok(Node::Number(Cow::Owned(value.to_string())))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        self.spend::<E>(0, self.spent.budget.digits)?;
        Ok(Node::Number(Cow::Owned(value.to_string())))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Self::Value, E> {
        self.spend::<E>(0, self.spent.budget.digits)?;
        match serde_json::Number::from_f64(value) {
            Some(_) => Ok(Node::Number(Cow::Owned(value.to_string()))),
            None => Err(E::custom(format!("json: unsupported value: {value}"))),
        }
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        self.spend::<E>(0, text.len())?;
        Ok(Node::Plain(Cow::Owned(text.to_owned())))
    }

    fn visit_enum<A: de::EnumAccess<'de>>(self, data: A) -> Result<Self::Value, A::Error> {
        // A tag, as in `!!str 5` or `!custom {}`: the value counts, the tag does not.
        let (_, content) = data.variant_seed(self)?;
        de::VariantAccess::newtype_variant_seed(content, self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let inside = self.inside::<A::Error>()?;
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(inside)? {
            list.push(item);
        }
        Ok(Node::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let inside = self.inside::<A::Error>()?;
        let mut fields: Vec<(Cow<'static, str>, Node<'static>)> = Vec::new();
        let mut merged = Vec::new();
        while let Some(key) = entries.next_key_seed(inside)? {
            let value = entries.next_value_seed(inside)?;
            let name = match key {
                Node::Plain(text) | Node::String(text) | Node::Number(text) => text,
                Node::Bool(value) => Cow::Owned(value.to_string()),
                _ => return Err(de::Error::custom("unsupported map key")),
            };
            match (name.as_ref(), value) {
                ("<<", Node::Object(from)) => merged.extend(from),
                ("<<", Node::Array(maps)) => {
                    for map in maps {
                        let Node::Object(from) = map else {
                            return Err(de::Error::custom("map merge requires map values"));
                        };
                        merged.extend(from);
                    }
                }
                (_, value) => fields.push((name, value)),
            }
        }
        // A merge key only fills in; what stands in the map itself wins, and the first map.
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
