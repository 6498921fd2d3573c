//! Field sets in the `FieldsV1` format of `managedFields`.
//!
//! Nodes are keyed by the serialized path element (`f:spec`, `k:{"name":"a"}`, `v:"x"`). A set therefore
//! has the same shape as its JSON, and converting between them needs no parsing.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use crate::object::{Map, Value};

/// The `FieldsV1` key that marks a node with children as a member itself.
const SELF: &str = ".";

/// A set of field paths, stored as a tree. A path can be in the set independently of the paths below it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Set(BTreeMap<String, FieldSetNode>);

#[derive(Debug, Clone, Default, PartialEq)]
struct FieldSetNode {
    member: bool,
    children: Set,
}

/// Returns the path element for a struct field or map key.
pub fn field(name: &str) -> String {
    ["f:", name].concat()
}

/// Returns the path element for an item of a `set` list.
pub fn item(value: &Value) -> String {
    format!("v:{value}")
}

/// Returns the path element for an item of a `map` list with these key fields.
pub fn key(fields: Map) -> String {
    format!("k:{}", Value::Object(fields))
}

/// Like [`key`] for one key field.
pub(super) fn single_key(name: &str, value: &Value) -> String {
    let mut text = Vec::with_capacity(64);
    text.extend_from_slice(b"k:{");
    // Writing to memory cannot fail, and JSON is UTF-8.
    let _ = serde_json::to_writer(&mut text, name);
    text.push(b':');
    let _ = serde_json::to_writer(&mut text, value);
    text.push(b'}');
    String::from_utf8(text).unwrap_or_default()
}

/// Formats a path for messages: `.spec.ports[port=80,protocol="TCP"].name`.
pub fn show(path: &[String]) -> String {
    path.iter().map(|step| show_step(step)).collect()
}

/// Formats one path element for messages.
pub fn show_step(step: &str) -> String {
    let (kind, rest) = step.split_once(':').unwrap_or(("", step));
    match kind {
        "f" => format!(".{rest}"),
        "v" => format!("[={rest}]"),
        "k" => {
            let map: Map = serde_json::from_str(rest).unwrap_or_default();
            let parts: Vec<_> = map.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{}]", parts.join(","))
        }
        _ => format!("[{rest}]"),
    }
}

impl Set {
    /// Adds a field path to the set. The empty path (the whole object) is ignored.
    pub fn insert(&mut self, path: &[String]) {
        let Some((last, parents)) = path.split_last() else { return };
        let mut set = self;
        for step in parents {
            set = &mut set.0.entry(step.clone()).or_default().children;
        }
        set.0.entry(last.clone()).or_default().member = true;
    }

    /// Sets the subtree under one path element; `member` is whether that element itself is in the set.
    /// Does nothing if the subtree would be empty.
    pub fn put(&mut self, step: impl FnOnce() -> String, member: bool, children: Set) {
        if member || !children.0.is_empty() {
            self.0.insert(step(), FieldSetNode { member, children });
        }
    }

    /// Returns whether a field path is in the set.
    pub fn has(&self, path: &[String]) -> bool {
        let Some((last, parents)) = path.split_last() else { return false };
        let mut set = self;
        for step in parents {
            match set.0.get(step) {
                Some(node) => set = &node.children,
                None => return false,
            }
        }
        set.has_step(last)
    }

    /// Returns whether the set contains the path that consists of the single element `step`.
    pub fn has_step(&self, step: &str) -> bool {
        self.0.get(step).is_some_and(|node| node.member)
    }

    /// Returns the subset of fields nested under the path element `step`, or `None` if there are none.
    pub fn below(&self, step: &str) -> Option<&Set> {
        self.0.get(step).map(|node| &node.children).filter(|set| !set.is_empty())
    }

    /// Returns whether the set has no members at any depth.
    pub fn is_empty(&self) -> bool {
        self.0.values().all(|node| !node.member && node.children.is_empty())
    }

    /// Returns the paths that are in either set.
    pub fn union(&self, other: &Set) -> Set {
        let mut out = self.clone();
        out.add_all(other);
        out
    }

    /// Adds the paths of `other`.
    pub(super) fn add_all(&mut self, other: &Set) {
        for (step, node) in &other.0 {
            let merged = self.0.entry(step.clone()).or_default();
            merged.member |= node.member;
            merged.children.add_all(&node.children);
        }
    }

    /// Returns the paths that are in both sets.
    pub fn intersection(&self, other: &Set) -> Set {
        self.combine_sets(other, |ours, theirs| ours && theirs, |_| Set::default())
    }

    /// Returns the field paths that are not in `other`. Subtracting a path does not subtract the paths
    /// below it.
    pub fn difference(&self, other: &Set) -> Set {
        self.combine_sets(other, |ours, theirs| ours && !theirs, Set::clone)
    }

    fn combine_sets(
        &self,
        other: &Set,
        member: fn(bool, bool) -> bool,
        unmatched: fn(&Set) -> Set,
    ) -> Set {
        let mut out = BTreeMap::new();
        for (step, node) in &self.0 {
            let theirs = other.0.get(step);
            let node = FieldSetNode {
                member: member(node.member, theirs.is_some_and(|node| node.member)),
                children: match theirs {
                    Some(theirs) => node.children.combine_sets(&theirs.children, member, unmatched),
                    None => unmatched(&node.children),
                },
            };
            if node.member || !node.children.is_empty() {
                out.insert(step.clone(), node);
            }
        }
        Set(out)
    }

    /// Removes the field at `path` from the set, but keeps its children.
    pub fn remove_member(&mut self, path: &[&str]) {
        let Some((first, rest)) = path.split_first() else { return };
        let step = field(first);
        let Some(node) = self.0.get_mut(&step) else { return };

        match rest {
            [] => node.member = false,
            rest => node.children.remove_member(rest),
        }

        if !node.member && node.children.0.is_empty() {
            self.0.remove(&step);
        }
    }

    /// Returns the set without `path` and its descendants.
    pub fn without(mut self, path: &[&str]) -> Set {
        fn remove_subtree(set: &mut Set, path: &[&str]) {
            let Some((first, rest)) = path.split_first() else { return };
            match (set.0.get_mut(&field(first)), rest.is_empty()) {
                (Some(node), false) => remove_subtree(&mut node.children, rest),
                _ => {
                    set.0.remove(&field(first));
                }
            }
        }
        remove_subtree(&mut self, path);
        self
    }

    /// Adds to the set every struct field that has a descendant in the set (upstream's
    /// `EnsureNamedFieldsAreMembers`). The `named` callback returns whether a path element is a struct
    /// field, and the context for its children.
    pub fn with_named<C: Copy>(&self, at: C, named: &dyn Fn(C, &str) -> (bool, C)) -> Set {
        let nodes = self.0.iter().map(|(step, node)| {
            let (is_named, below) = named(at, step);
            let children = node.children.with_named(below, named);
            let member = node.member || (is_named && !children.is_empty());
            (step.clone(), FieldSetNode { member, children })
        });
        Set(nodes.collect())
    }

    /// Returns the path of every member, parents before their children.
    #[cfg(test)]
    pub fn paths(&self) -> Vec<Vec<String>> {
        let mut out = Vec::new();
        let _ = self.visit_paths(&mut Vec::new(), &mut |path| {
            out.push(path.to_vec());
            ControlFlow::Continue(())
        });
        out
    }

    /// Visits the path of every member, parents before their children. Each path starts with `prefix`.
    pub(super) fn visit_paths(
        &self,
        prefix: &mut Vec<String>,
        visit: &mut dyn FnMut(&[String]) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for (step, _) in self.0.iter().filter(|(_, node)| node.member) {
            prefix.push(step.clone());
            visit(prefix)?;
            prefix.pop();
        }

        for (step, node) in &self.0 {
            prefix.push(step.clone());
            node.children.visit_paths(prefix, visit)?;
            prefix.pop();
        }

        ControlFlow::Continue(())
    }

    /// Serializes the set as `FieldsV1`.
    pub fn to_value(&self) -> Value {
        let mut encoded = Map::new();
        self.clone().add_to(&mut encoded);
        Value::Object(encoded)
    }

    /// Parses a `FieldsV1` value.
    pub fn from_value(value: &Value) -> Set {
        let mut out = BTreeMap::new();
        for (step, below) in value.as_object().into_iter().flatten() {
            if step == SELF {
                continue;
            }
            let children = Set::from_value(below);
            let member = children.0.is_empty() || below.get(SELF).is_some();
            out.insert(step.clone(), FieldSetNode { member, children });
        }
        Set(out)
    }

    /// Subtracts this set from a canonical `FieldsV1` value, like [`Self::difference`].
    pub(super) fn remove_from(&self, encoded: &mut Map) {
        for (step, node) in &self.0 {
            let Some(Value::Object(below)) = encoded.get_mut(step) else { continue };
            let member = is_member(below) && !node.member;
            node.children.remove_from(below);
            if member || has_children(below) {
                set_member(below, member);
            } else {
                encoded.remove(step);
            }
        }
    }

    /// Adds this set to a canonical `FieldsV1` value, like [`Self::union`].
    pub(super) fn add_to(self, encoded: &mut Map) {
        for (step, node) in self.0 {
            let mut member = node.member;
            let below = encoded.entry(step).or_insert(Value::Null);
            match below {
                Value::Object(below) => member |= is_member(below),
                _ => *below = Value::Object(Map::new()),
            }
            if let Value::Object(below) = below {
                node.children.add_to(below);
                set_member(below, member);
            }
        }
    }
}

/// Returns whether a `FieldsV1` value is exactly as [`Set::to_value`] writes it.
pub(super) fn is_canonical(encoded: &Map) -> bool {
    fn is_canonical_node(node: &Map) -> bool {
        node.iter().all(|(step, below)| match below {
            Value::Object(below) if step == SELF => below.is_empty() && node.len() > 1,
            Value::Object(below) => is_canonical_node(below),
            _ => false,
        })
    }
    !encoded.contains_key(SELF) && is_canonical_node(encoded)
}

fn is_member(node: &Map) -> bool {
    node.is_empty() || node.contains_key(SELF)
}

fn has_children(node: &Map) -> bool {
    node.len() > usize::from(node.contains_key(SELF))
}

fn set_member(node: &mut Map, member: bool) {
    if member && has_children(node) {
        node.insert(SELF.to_owned(), Value::Object(Map::new()));
    } else {
        node.remove(SELF);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse_field_set(value: Value) -> Set {
        Set::from_value(&value)
    }

    #[test]
    fn fields_v1_round_trips() {
        let value = json!({"f:spec": {"f:containers": {"k:{\"name\":\"a\"}": {
            ".": {}, "f:image": {}, "f:name": {}}}}, "f:finalizers": {".": {}, "v:\"x\"": {}}});
        assert_eq!(parse_field_set(value.clone()).to_value(), value);
        let paths = parse_field_set(value).paths();
        assert_eq!(show(&paths[0]), ".finalizers");
        assert_eq!(show(&paths[1]), ".finalizers[=\"x\"]");
        assert_eq!(show(&paths[2]), ".spec.containers[name=\"a\"]");
    }

    #[test]
    fn a_single_key_is_written_like_several() {
        for value in [json!("a\"é"), json!(80), json!(null)] {
            assert_eq!(single_key("n\"", &value), key(Map::from_iter([("n\"".into(), value)])));
        }
    }

    #[test]
    fn set_operations_compare_members() {
        let a = parse_field_set(json!({"f:a": {".": {}, "f:b": {}}, "f:c": {}}));
        let b = parse_field_set(json!({"f:a": {"f:b": {}}}));
        assert_eq!(a.difference(&b).to_value(), json!({"f:a": {}, "f:c": {}}));
        assert_eq!(a.intersection(&b).to_value(), json!({"f:a": {"f:b": {}}}));
        assert_eq!(b.union(&a), a);
        assert_eq!(a.clone().without(&["a"]).to_value(), json!({"f:c": {}}));
        assert!(b.difference(&a).is_empty());
    }
}
