//! YAML as a tree that remembers the file and the line of every key.

use crate::object::schema::decode::yaml_guard;
use crate::stdx::encoding::duration;
use crate::stdx::encoding::text::syntax_hint;
use anyhow::{Result, anyhow};
use serde::de::{self, DeserializeSeed, Deserializer, VariantAccess as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The memory that a project may take once aliases, variables, ranges and includes are expanded.
const EXPANDED_BYTES_MAX: usize = 64 << 20;
const NODE_BYTES: usize = 128;

/// The project has spent its [`Budget`].
#[derive(Debug, thiserror::Error)]
#[error(
    "the project expands to more than {} MiB: use fewer aliases, includes or ports",
    EXPANDED_BYTES_MAX >> 20
)]
pub(super) struct TooLarge;

/// What is left of [`EXPANDED_BYTES_MAX`].
pub(super) struct Budget(Cell<usize>);

impl Budget {
    pub(super) fn new() -> Self {
        Self(Cell::new(EXPANDED_BYTES_MAX))
    }

    pub(super) fn spend(&self, bytes: usize) -> Result<(), TooLarge> {
        let left = self.0.get().checked_sub(bytes);
        self.0.set(left.unwrap_or(0));
        left.map(drop).ok_or(TooLarge)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    pub file: Arc<str>,
    pub line: usize,
    /// The names of the variables that have supplied a part of the value, separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<Arc<str>>,
    /// The same for the variables that the value refers to, and that are not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacking: Option<Arc<str>>,
}

impl Position {
    /// `compose.yaml:12: PATH`.
    pub(super) fn describe(&self, path: &str) -> String {
        let separator = if path.is_empty() { "" } else { ": " };
        match self.line {
            0 => format!("{}{separator}{path}", self.file),
            line => format!("{}:{line}{separator}{path}", self.file),
        }
    }
}

/// How a node combines with that of an earlier file.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Tag {
    #[default]
    Merge,
    Override,
    Reset,
}

#[derive(Clone, Debug, Default)]
pub(super) enum Content {
    #[default]
    Null,
    Scalar(Value),
    Millis(u64),
    Bytes(u64),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    pub content: Content,
    pub at: Position,
    pub tag: Tag,
}

/// The path of a key below `parent`.
pub(super) fn join(parent: &str, key: &str) -> String {
    if parent.is_empty() { key.to_owned() } else { format!("{parent}.{key}") }
}

impl Node {
    pub(super) fn new(value: Value, at: &Position) -> Self {
        let content = match value {
            Value::Null => Content::Null,
            Value::Array(items) => {
                Content::List(items.into_iter().map(|item| Self::new(item, at)).collect())
            }
            Value::Object(map) => Content::Map(
                map.into_iter().map(|(key, value)| (key, Self::new(value, at))).collect(),
            ),
            scalar => Content::Scalar(scalar),
        };
        Self { content, at: at.clone(), tag: Tag::Merge }
    }

    pub(super) fn error(&self, path: &str, message: &str) -> anyhow::Error {
        anyhow!("{}: {message}", self.at.describe(path))
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.content, Content::Null)
    }

    /// A scalar of any type as text.
    pub(super) fn text(&self) -> Option<String> {
        match &self.content {
            Content::Scalar(Value::String(text)) => Some(text.clone()),
            Content::Scalar(other) => Some(other.to_string()),
            _ => None,
        }
    }

    /// The value of a key, unless it is null.
    pub(super) fn get(&self, key: &str) -> Option<&Node> {
        let Content::Map(map) = &self.content else { return None };
        map.get(key).filter(|node| !node.is_null())
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        self.map_mut()?.get_mut(key).filter(|node| !node.is_null())
    }

    pub(super) fn text_of(&self, key: &str) -> Option<String> {
        self.get(key)?.text()
    }

    pub(super) fn is(&self, key: &str, value: bool) -> bool {
        self.get(key).is_some_and(|node| matches!(&node.content, Content::Scalar(v) if *v == value))
    }

    pub(super) fn take(&mut self, key: &str) -> Option<Node> {
        self.map_mut()?.remove(key).filter(|node| !node.is_null())
    }

    pub(super) fn map_mut(&mut self) -> Option<&mut BTreeMap<String, Node>> {
        if let Content::Map(map) = &mut self.content { Some(map) } else { None }
    }

    /// The value of a key, which is added as null if absent. Anything but a mapping is replaced.
    pub(super) fn entry(&mut self, key: &str) -> &mut Node {
        if !matches!(self.content, Content::Map(_)) {
            self.content = Content::Map(BTreeMap::new());
        }
        let Content::Map(map) = &mut self.content else { unreachable!("made a mapping above") };
        map.entry(key.to_owned()).or_insert_with(|| Self::new(Value::Null, &self.at))
    }

    pub(super) fn set(&mut self, key: &str, value: Value) {
        let node = self.entry(key);
        node.content = Self::new(value, &node.at).content;
    }

    pub(super) fn set_default(&mut self, key: &str, value: Value) {
        if self.get(key).is_none() {
            self.set(key, value);
        }
    }

    /// The entries of the mapping under `key`.
    pub(super) fn entries(&self, key: &str) -> impl Iterator<Item = (&String, &Node)> + use<'_> {
        let map = match self.get(key).map(|node| &node.content) {
            Some(Content::Map(map)) => Some(map),
            _ => None,
        };
        map.into_iter().flatten()
    }

    pub(super) fn entries_mut(
        &mut self,
        key: &str,
    ) -> impl Iterator<Item = (&String, &mut Node)> + use<'_> {
        self.get_mut(key).and_then(Node::map_mut).into_iter().flatten()
    }

    /// The items of the list under `key`.
    pub(super) fn items(&self, key: &str) -> &[Node] {
        match self.get(key).map(|node| &node.content) {
            Some(Content::List(items)) => items,
            _ => &[],
        }
    }

    /// Roughly the memory that a copy takes.
    pub(super) fn bytes(&self) -> usize {
        let own = match &self.content {
            Content::Scalar(Value::String(text)) => text.len(),
            Content::List(items) => items.iter().map(Node::bytes).sum(),
            Content::Map(map) => map.iter().map(|(key, node)| key.len() + node.bytes()).sum(),
            _ => 0,
        };
        NODE_BYTES + own
    }

    /// Adds the names of the variables that have supplied a part of this value, or of one below it.
    fn collect_variables<'a>(&'a self, names: &mut BTreeSet<&'a str>) {
        names.extend(self.at.variables.iter().flat_map(|list| list.split(',')));
        match &self.content {
            Content::List(items) => items.iter().for_each(|item| item.collect_variables(names)),
            Content::Map(map) => map.values().for_each(|node| node.collect_variables(names)),
            _ => {}
        }
    }

    /// The input of the model.
    pub(super) fn to_json(&self) -> Value {
        self.render(false)
    }

    /// A Compose document that loads to the same tree. It lacks the loader's own `x-` keys.
    pub(super) fn to_document(&self) -> Value {
        self.render(true)
    }

    fn render(&self, document: bool) -> Value {
        match &self.content {
            Content::Null => Value::Null,
            Content::Scalar(Value::String(text)) if document => text.replace('$', "$$").into(),
            Content::Scalar(value) => value.clone(),
            Content::Millis(ms) if document => duration::format(Duration::from_millis(*ms)).into(),
            Content::Bytes(bytes) if document => bytes.to_string().into(),
            Content::Millis(number) | Content::Bytes(number) => (*number).into(),
            Content::List(items) => items.iter().map(|item| item.render(document)).collect(),
            Content::Map(map) => {
                let own = |key: &str| document && matches!(key, "x-relative" | "x-content");
                let shown = map.iter().filter(|(key, node)| !node.is_null() && !own(key));
                shown.map(|(key, node)| (key.clone(), node.render(document))).collect()
            }
        }
    }
}

/// Finds the position of a key of a loaded project.
#[derive(Debug, Default)]
pub(super) struct Locations(pub Node);

impl Locations {
    /// Returns the variables that have supplied a part of the value of a key.
    pub(super) fn variables(&self, keys: &[&str]) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        if let Some(node) = keys.iter().try_fold(&self.0, |node, key| node.get(key)) {
            node.collect_variables(&mut names);
        }
        names
    }

    /// Returns the variables that the value of a key refers to, and that are not set.
    pub(super) fn lacking(&self, keys: &[&str]) -> Vec<&str> {
        let node = keys.iter().try_fold(&self.0, |node, key| match &node.content {
            Content::Map(map) => map.get(*key),
            _ => None,
        });
        let names = node.and_then(|node| node.at.lacking.as_deref());
        names.into_iter().flat_map(|list| list.split(',')).collect()
    }

    pub(super) fn describe(&self, keys: &[&str]) -> String {
        let mut node = Some(&self.0);
        let mut at = &self.0.at;
        let mut path = String::new();
        for key in keys {
            if let Some(Content::List(items)) = node.map(|node| &node.content) {
                path = format!("{path}[{key}]");
                node = key.parse().ok().and_then(|index: usize| items.get(index));
            } else {
                path = join(&path, key);
                node = node.and_then(|node| node.get(key));
            }
            at = node.map_or(at, |node| &node.at);
        }
        at.describe(&path)
    }
}

/// Parses the documents of a file that are not empty, with aliases and `<<` expanded.
pub(super) fn parse(file: &str, text: &str, budget: &Budget) -> Result<Vec<Node>> {
    yaml_guard::check_depth_and_token_limits(text.as_bytes(), usize::MAX)
        .map_err(|error| anyhow!("{file}: {error}"))?;

    let renamed = yaml_guard::rename_duplicate_anchors(text.as_bytes());
    let text = &*String::from_utf8_lossy(&renamed);
    let source = Source {
        file: file.into(),
        text,
        line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect(),
        budget,
    };

    let mut documents = Vec::new();
    for document in serde_yaml::Deserializer::from_str(text) {
        let node = Seed { source: &source, line: 1 }.deserialize(document).map_err(|error| {
            let line = error.location().map_or(1, |location| location.line());
            let hint = syntax_hint(text, error.location().map(|place| place.line()));
            anyhow!("{file}:{line}: {error}{hint}")
        })?;
        if !node.is_null() {
            documents.push(node);
        }
    }
    Ok(documents)
}

struct Source<'a> {
    file: Arc<str>,
    text: &'a str,
    line_ends: Vec<usize>,
    budget: &'a Budget,
}

/// Builds a node. The parser does not report positions, but it lends most strings from the input,
/// so their address gives the line. Other nodes take `line`, that of their parent.
#[derive(Clone, Copy)]
struct Seed<'a> {
    source: &'a Source<'a>,
    line: usize,
}

impl Seed<'_> {
    fn node<E: de::Error>(self, content: Content) -> Result<Node, E> {
        let text = if let Content::Scalar(Value::String(text)) = &content { text.len() } else { 0 };
        self.source.budget.spend(NODE_BYTES + text).map_err(E::custom)?;
        let at =
            Position { file: self.source.file.clone(), line: self.line, ..Position::default() };
        Ok(Node { content, at, tag: Tag::Merge })
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(self)
    }
}

/// Reads a key as it is written, even if it looks like a number.
struct Key<'a>(Seed<'a>);

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_str(self.0)
    }
}

impl<'de> de::Visitor<'de> for Seed<'_> {
    type Value = Node;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("text (put quotes around a value that starts with `{` or `[`)")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Node, E> {
        self.node(Content::Null)
    }

    fn visit_none<E: de::Error>(self) -> Result<Node, E> {
        self.node(Content::Null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Node, E> {
        self.node(Content::Scalar(value.into()))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Node, E> {
        self.node(Content::Scalar(value.into()))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Node, E> {
        self.node(Content::Scalar(value.into()))
    }

    fn visit_i128<E: de::Error>(self, value: i128) -> Result<Node, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_u128<E: de::Error>(self, value: u128) -> Result<Node, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Node, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Node, E> {
        self.node(Content::Scalar(text.into()))
    }

    fn visit_borrowed_str<E: de::Error>(mut self, text: &'de str) -> Result<Node, E> {
        let offset = text.as_ptr().addr().wrapping_sub(self.source.text.as_ptr().addr());
        if offset <= self.source.text.len() {
            self.line = self.source.line_ends.partition_point(|end| *end < offset) + 1;
        }
        self.visit_str(text)
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(mut item) = access.next_element_seed(self)? {
            if let Content::Map(map) = &item.content {
                item.at.line = map.values().map(|node| node.at.line).min().unwrap_or(self.line);
            }
            items.push(item);
        }
        self.node(Content::List(items))
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        let mut map = BTreeMap::new();
        let mut merged = Vec::new();
        while let Some(key) = access.next_key_seed(Key(self))? {
            let line = key.at.line;
            let key = key.text().unwrap_or_default();
            let mut value = access.next_value_seed(Seed { line, ..self })?;
            value.at.line = line;

            if key == "<<" {
                match value.content {
                    Content::List(items) => merged.extend(items),
                    _ => merged.push(value),
                }
            } else if let Some(Node { at, .. }) = map.insert(key.clone(), value) {
                let message = format!("`{key}` is on line {} and again on line {line}", at.line);
                return Err(de::Error::custom(message + ", in the mapping"));
            }
        }

        // The mapping's own keys win over those of `<<`, and an earlier mapping over a later one.
        for other in merged {
            let Content::Map(other) = other.content else {
                return Err(de::Error::custom("`<<` takes a mapping or a list of mappings"));
            };
            for (key, value) in other {
                map.entry(key).or_insert(value);
            }
        }
        self.node(Content::Map(map))
    }

    fn visit_enum<A: de::EnumAccess<'de>>(self, access: A) -> Result<Node, A::Error> {
        let (tag, value): (String, _) = access.variant()?;
        let node = value.newtype_variant_seed(self)?;
        match tag.as_str() {
            "reset" => Ok(Node { content: Content::Null, tag: Tag::Reset, ..node }),
            "override" => Ok(Node { tag: Tag::Override, ..node }),
            _ => Err(de::Error::custom(format!(
                "unknown tag `!{tag}`: put quotes around a value that starts with `!`"
            ))),
        }
    }
}
