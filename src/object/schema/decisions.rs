//! Which kinds and fields of the schema table may be stored, as `embedded/schema-decisions.txt` says.
//!
//! A decision about a field holds wherever its type is nested. Only the parts of an object that can
//! contain such a field are visited.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::{Field, Type, builtin};
use crate::object::{Gvk, Value};

const TEXT: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/embedded/schema-decisions.txt"));

static INDEX: LazyLock<Index> = LazyLock::new(Index::new);

/// What a write does with a kind or a field. The number is a cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Stored,
    Dropped,
    RefusedBefore(u32),
}

impl Decision {
    fn parse(word: &str) -> Option<Self> {
        match word.split_once("-before-").unwrap_or((word, "")) {
            ("stored", "") => Some(Self::Stored),
            ("dropped", "") => Some(Self::Dropped),
            ("refused", version) => version.parse().ok().map(Self::RefusedBefore),
            _ => None,
        }
    }

    fn allows(self, cluster_version: u32) -> bool {
        match self {
            Self::Stored => true,
            Self::Dropped => false,
            Self::RefusedBefore(needed) => needed <= cluster_version,
        }
    }
}

/// One line of the file.
#[derive(Debug, PartialEq)]
pub(crate) struct Rule {
    /// The id of the struct.
    owner: u32,
    /// The field's name, or "" if the rule is about a kind.
    field: &'static str,
    pub(crate) decision: Decision,
}

impl Rule {
    fn parse(line: &'static str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let subject = words.next()?;
        let decision = Decision::parse(words.next()?)?;

        if let Some(kind) = builtin().root_by_name(subject) {
            let rule = Self { owner: kind.id, field: "", decision };
            return matches!(decision, Decision::Stored | Decision::RefusedBefore(_))
                .then_some(rule);
        }

        let (owner, field) = subject.rsplit_once('.')?;
        let owner = builtin().root_by_name(owner)?;
        owner.get().field(field)?;
        Some(Self { owner: owner.id, field, decision })
    }
}

fn lines() -> impl Iterator<Item = &'static str> {
    TEXT.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// The rules by struct id.
struct Index(HashMap<u32, Rules>);

#[derive(Default)]
struct Rules {
    own: Vec<Rule>,
    /// The fields that lead to more rules.
    nested: Vec<&'static Field>,
}

impl Index {
    /// Builds the index from the file. It skips malformed lines, and a test checks that there are none.
    fn new() -> Self {
        let mut index: HashMap<u32, Rules> = HashMap::new();
        for rule in lines().filter_map(Rule::parse) {
            index.entry(rule.owner).or_default().own.push(rule);
        }

        let mut pending: Vec<u32> = index.keys().copied().collect();
        while let Some(inner) = pending.pop() {
            for (outer, definition) in (0u32..).zip(&builtin().structs) {
                for field in definition.fields.iter().filter(|it| holds(&it.ty, inner)) {
                    if !index.contains_key(&outer) {
                        pending.push(outer);
                    }
                    index.entry(outer).or_default().nested.push(field);
                }
            }
        }

        // The order of the results must not depend on that of the map.
        for rules in index.values_mut() {
            rules.nested.sort_by_key(|field| field.numbers);
        }
        Self(index)
    }
}

/// Whether a type is the struct `id`, or a list or a map of it.
fn holds(ty: &Type, id: u32) -> bool {
    match ty {
        Type::Struct(own) => *own == id,
        Type::List(list) => holds(&list.item, id),
        Type::Map(map) => holds(&map.item, id),
        _ => false,
    }
}

/// Returns the cluster version that a kind needs, if that is above `cluster_version`.
pub(crate) fn awaited_version(kind: &Gvk, cluster_version: u32) -> Option<u32> {
    let rules = INDEX.0.get(&builtin().root(kind)?.id)?;
    match rules.own.iter().find(|rule| rule.field.is_empty())?.decision {
        Decision::RefusedBefore(needed) if needed > cluster_version => Some(needed),
        _ => None,
    }
}

/// A field of an object that may not be stored.
pub(crate) struct HeldBack {
    /// The path of the field's first occurrence. Only one is reported for each rule, so that the result is
    /// small for any object.
    pub(crate) path: String,
    pub(crate) rule: &'static Rule,
}

/// Removes the dropped fields. Returns them, and those that are refused at this cluster version.
pub(crate) fn hold_back(kind: &Gvk, object: &mut Value, cluster_version: u32) -> Vec<HeldBack> {
    let mut walk = Walk { cluster_version, found: Vec::new() };
    if let Some(root) = builtin().root(kind) {
        walk.visit_struct(root.id, object, &String::new);
    }
    walk.found
}

struct Walk {
    cluster_version: u32,
    found: Vec<HeldBack>,
}

impl Walk {
    fn visit(&mut self, ty: &Type, value: &mut Value, path: &dyn Fn() -> String) {
        match (ty, value) {
            (Type::Struct(id), value) => self.visit_struct(*id, value, &|| path() + "."),
            (Type::List(list), Value::Array(items)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.visit(&list.item, item, &|| format!("{}[{index}]", path()));
                }
            }
            (Type::Map(map), Value::Object(items)) => {
                // The keys are not validated yet, and may have any length.
                for (key, item) in items.iter_mut() {
                    self.visit(&map.item, item, &|| format!("{}[{key:.100}]", path()));
                }
            }
            _ => {}
        }
    }

    fn visit_struct(&mut self, id: u32, value: &mut Value, prefix: &dyn Fn() -> String) {
        let Some(rules) = INDEX.0.get(&id) else { return };
        let Value::Object(fields) = value else { return };

        for rule in &rules.own {
            if rule.decision.allows(self.cluster_version) || !fields.contains_key(rule.field) {
                continue;
            }

            if rule.decision == Decision::Dropped {
                fields.remove(rule.field);
            }
            if self.found.iter().all(|earlier| earlier.rule != rule) {
                self.found.push(HeldBack { path: prefix() + rule.field, rule });
            }
        }

        for field in &rules.nested {
            let name: &str = &field.name;
            if let Some(inner) = fields.get_mut(name) {
                self.visit(&field.ty, inner, &|| prefix() + name);
            }
        }
    }
}

/// Whether the file has a line about a field, or about a kind if `field` is empty.
#[cfg(test)]
pub(crate) fn is_decided(owner: u32, field: &str) -> bool {
    INDEX.0.get(&owner).is_some_and(|rules| rules.own.iter().any(|rule| rule.field == field))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::stdx::encoding::format::SUPPORTED;

    #[test]
    fn every_line_has_a_decision_that_this_release_can_reach() {
        for line in lines() {
            let decision = Rule::parse(line).expect(line).decision;
            assert!(decision == Decision::Dropped || decision.allows(SUPPORTED), "{line}");
        }
    }

    #[test]
    fn a_refusal_ends_at_its_cluster_version() {
        let decision = Rule::parse("core.v1.PodSpec.hostname refused-before-4").unwrap().decision;
        assert!(!decision.allows(3));
        assert!(decision.allows(4));
    }

    #[test]
    fn nested_fields_are_dropped_everywhere_and_reported_once() {
        let slice = |attribute: Value| {
            let device = json!({"attributes": {"a": attribute}});
            json!({"spec": {"devices": [{}, device, device]}})
        };
        let mut object = slice(json!({"int": 1, "ints": [1]}));

        let kind = Gvk::new("resource.k8s.io", "v1", "ResourceSlice");
        let found = hold_back(&kind, &mut object, SUPPORTED);

        let paths: Vec<&str> = found.iter().map(|one| one.path.as_str()).collect();
        assert_eq!(paths, ["spec.devices[1].attributes[a].ints"]);
        assert_eq!(object, slice(json!({"int": 1})));
    }
}
