//! The schema-aware primitives of structured merge diff: extract a field set, compare, merge, and remove
//! fields.
//!
//! `apply` computes field ownership from their results.

mod validate;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::LazyLock;

use super::fields::{Set, field, item, key, show_step, single_key};
use crate::object::schema::zeros::serialized_zero_value;
use crate::object::schema::{Field, List, ListKind, Root, Schemas, Struct, Type};
use crate::object::{Map, Value};

/// The reason that an item of an associative list has no path element.
#[derive(Debug, thiserror::Error)]
enum ItemError {
    #[error("associative list without keys has an element that's a map type")]
    MapInSet,
    #[error("not supported: associative list with lists as elements")]
    ListInSet,
    #[error("associative list without keys has an element that's an explicit null")]
    NullInSet,
    #[error("associative list with keys may not have a null element")]
    NullWithKeys,
    #[error("associative list with keys may not have non-map elements")]
    NotAMap,
    /// Holds the quoted names of the key fields.
    #[error(
        "associative list with keys has an element that omits all key fields [{}] (and doesn't \
         have default values for any key fields)",
        .0.join(" ")
    )]
    NoKeyFields(Vec<String>),
}

/// The merge semantics of a value.
#[derive(Debug, Clone, Copy)]
pub enum Kind<'s> {
    /// A scalar or atomic value, replaced as a whole.
    Leaf,
    /// A struct, merged field by field.
    Struct(&'s Struct),
    /// A map, merged key by key.
    Map(&'s Type),
    /// A `set` or `map` list, merged item by item.
    List(&'s List),
    /// A custom resource field without a schema. Maps merge by key; anything else is atomic.
    Deduced,
}

impl Kind<'_> {
    /// Determines the merge semantics of a schemaless field from its actual values.
    fn resolve(self, values: &[Option<&Value>]) -> Self {
        static ANY: Type = Type::Any;
        match self {
            Self::Deduced if values.iter().flatten().all(|it| it.is_object()) => Self::Map(&ANY),
            Self::Deduced => Self::Leaf,
            kind => kind,
        }
    }
}

/// Traverses values according to the schema of one root type.
#[derive(Debug, Clone, Copy)]
pub struct SchemaWalker<'s> {
    schemas: &'s Schemas,
    root: Kind<'s>,
    /// The merge semantics of values without a schema.
    untyped: Kind<'s>,
}

/// The result of comparing two values.
#[derive(Debug, Default)]
pub struct Changes {
    /// Fields that were added or modified.
    pub set: Set,
    /// Fields that were removed.
    pub removed: Set,
}

/// The diff at one field.
#[derive(Default)]
struct NodeChanges {
    set: Subtree,
    removed: Subtree,
}

/// The part of a field set at and below one field.
#[derive(Default)]
struct Subtree {
    /// Whether the field itself is in the set.
    is_member: bool,
    children: Set,
}

impl NodeChanges {
    fn add_child_changes(&mut self, step: impl Fn() -> String, below: NodeChanges) {
        self.set.children.put(&step, below.set.is_member, below.set.children);
        self.removed.children.put(&step, below.removed.is_member, below.removed.children);
    }
}

impl<'s> SchemaWalker<'s> {
    pub fn new(root: Root<'s>) -> Self {
        let untyped = if root.is_custom() { Kind::Deduced } else { Kind::Leaf };
        Self { schemas: root.schemas, root: Kind::Struct(root.get()), untyped }
    }

    fn merge_kind_of_type(&self, ty: &'s Type, atomic: Option<bool>) -> Kind<'s> {
        match ty {
            Type::Struct(id) => {
                let definition = self.schemas.get(*id);
                if atomic.unwrap_or(definition.atomic) {
                    Kind::Leaf
                } else {
                    Kind::Struct(definition)
                }
            }
            Type::Map(map) if !atomic.unwrap_or(map.atomic) => Kind::Map(&map.item),
            Type::List(list) if list.kind != ListKind::Atomic => Kind::List(list),
            Type::Any => self.untyped,
            _ => Kind::Leaf,
        }
    }

    fn merge_kind_of_field(&self, field: &'s Field) -> Kind<'s> {
        self.merge_kind_of_type(&field.ty, field.atomic)
    }

    /// Returns the merge semantics of the child `name`, and whether it is a declared struct field.
    fn merge_kind_of_child(&self, kind: Kind<'s>, name: &str) -> (Kind<'s>, bool) {
        match kind {
            Kind::Struct(definition) => match definition.field(name) {
                Some(field) => (self.merge_kind_of_field(field), true),
                None => (self.untyped, false),
            },
            Kind::Map(item) => (self.merge_kind_of_type(item, None), false),
            _ => (Kind::Leaf, false),
        }
    }

    /// Returns the `FieldsV1` path element that identifies a list item. Missing key fields use their
    /// defaults.
    fn list_item_path_element(&self, list: &List, value: &Value) -> Result<String, ItemError> {
        let ListKind::Map(keys) = &list.kind else {
            return match value {
                Value::Object(_) => Err(ItemError::MapInSet),
                Value::Array(_) => Err(ItemError::ListInSet),
                Value::Null => Err(ItemError::NullInSet),
                scalar => Ok(item(scalar)),
            };
        };

        let Value::Object(map) = value else {
            return Err(if value.is_null() { ItemError::NullWithKeys } else { ItemError::NotAMap });
        };

        // The common case of one key field needs no map.
        if let [name] = keys.as_slice()
            && let Some(value) = map.get(name.as_ref())
        {
            return Ok(single_key(name, value));
        }

        let mut fields = Map::new();
        for name in keys {
            let default = || match &list.item {
                Type::Struct(id) => self.schemas.get(*id).field(name)?.default.as_deref().cloned(),
                _ => None,
            };
            if let Some(value) = map.get(name.as_ref()).cloned().or_else(default) {
                fields.insert(name.clone().into_owned(), value);
            }
        }

        if fields.is_empty() {
            let names = keys.iter().map(|name| format!("{name:?}")).collect();
            return Err(ItemError::NoKeyFields(names));
        }
        Ok(key(fields))
    }

    /// Returns the list's items with their path elements, skipping items that have no valid one.
    fn items_with_path_elements<'v>(
        &self,
        list: &List,
        value: Option<&'v Value>,
    ) -> Vec<(String, &'v Value)> {
        let items = value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        items
            .iter()
            .filter_map(|item| Some((self.list_item_path_element(list, item).ok()?, item)))
            .collect()
    }

    /// Groups a list's items by `FieldsV1` path element, so that items with duplicate keys share a group.
    fn group_by_step<'v>(
        &self,
        list: &List,
        value: Option<&'v Value>,
    ) -> BTreeMap<String, Vec<&'v Value>> {
        let mut all: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
        for (step, item) in self.items_with_path_elements(list, value) {
            all.entry(step).or_default().push(item);
        }
        all
    }

    /// Returns the set of fields present in `value`.
    pub fn fields(&self, value: &Value) -> Set {
        self.collect_field_set(value, self.root).1
    }

    /// Returns whether `value` is a leaf, and the set of its child fields.
    fn collect_field_set(&self, value: &Value, kind: Kind<'s>) -> (bool, Set) {
        let kind = kind.resolve(&[Some(value)]);
        let mut set = Set::default();

        match (kind, value) {
            (Kind::Leaf, _) => return (true, set),
            (Kind::Struct(_) | Kind::Map(_), Value::Object(map)) => {
                for (name, value) in map {
                    let (child_kind, declared) = self.merge_kind_of_child(kind, name);
                    let (member, fields) = self.collect_field_set(value, child_kind);
                    let empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
                    set.put(|| field(name), member || empty || !declared, fields);
                }
            }
            (Kind::List(list), Value::Array(_)) => {
                let child_kind = self.merge_kind_of_type(&list.item, None);
                for (step, items) in self.group_by_step(list, Some(value)) {
                    let fields = match items.as_slice() {
                        [only] => self.collect_field_set(only, child_kind).1,
                        _ => Set::default(),
                    };
                    set.put(|| step, true, fields);
                }
            }
            _ => {}
        }
        (false, set)
    }

    /// Returns the fields that differ between `old` and `new`.
    pub fn compare(&self, old: &Value, new: &Value) -> Changes {
        let delta = self.diff(Some(old), Some(new), self.root);
        Changes { set: delta.set.children, removed: delta.removed.children }
    }

    fn diff(&self, old: Option<&Value>, new: Option<&Value>, kind: Kind<'s>) -> NodeChanges {
        let mut out = NodeChanges::default();
        if old.is_some() && old == new {
            return out;
        }

        let kind = kind.resolve(&[old, new]);
        if matches!(kind, Kind::Leaf) || (is_empty_value(old) && is_empty_value(new)) {
            let side = if new.is_none() { &mut out.removed } else { &mut out.set };
            side.is_member = true;
            return out;
        }

        match kind {
            Kind::List(list) => self.diff_items(old, new, list, &mut out),
            kind => {
                let empty = Map::new();
                let both = old.is_some() && new.is_some();
                let old = old.and_then(Value::as_object).unwrap_or(&empty);
                let new = new.and_then(Value::as_object).unwrap_or(&empty);
                let added_keys = new.keys().filter(|name| !old.contains_key(*name));
                for name in old.keys().chain(added_keys) {
                    let (child_kind, _) = self.merge_kind_of_child(kind, name);
                    let absent = || if both { implicit_go_zero_value(kind, name) } else { None };
                    let old = old.get(name).or_else(absent);
                    let new = new.get(name).or_else(absent);
                    out.add_child_changes(|| field(name), self.diff(old, new, child_kind));
                }
            }
        }

        match (old, new) {
            (None, _) => out.set.is_member = true,
            (_, None) => out.removed.is_member = true,
            _ => {}
        }
        out
    }

    fn diff_items(
        &self,
        old: Option<&Value>,
        new: Option<&Value>,
        list: &'s List,
        out: &mut NodeChanges,
    ) {
        let old = self.group_by_step(list, old);
        let mut new = self.group_by_step(list, new);
        let child_kind = self.merge_kind_of_type(&list.item, None);

        let pairs: Vec<_> = old
            .into_iter()
            .map(|(step, before)| {
                let after = new.remove(&step).unwrap_or_default();
                (step, before, after)
            })
            .collect();
        let added = new.into_iter().map(|(step, after)| (step, Vec::new(), after));

        for (step, before, after) in pairs.into_iter().chain(added) {
            let delta = match (before.as_slice(), after.as_slice()) {
                ([] | [_], [] | [_]) => {
                    self.diff(before.first().copied(), after.first().copied(), child_kind)
                }
                // Items with duplicate keys are compared as one atomic value.
                ([_, _, ..], [_, _, ..]) => {
                    let set = Subtree { is_member: before != after, children: Set::default() };
                    NodeChanges { set, ..NodeChanges::default() }
                }
                ([_, _, ..], after) => {
                    let mut delta = match after {
                        [only] => self.diff(None, Some(only), child_kind),
                        _ => NodeChanges::default(),
                    };
                    delta.removed.is_member = true;
                    delta
                }
                (before, _) => {
                    let mut delta = match before {
                        [only] => self.diff(Some(only), None, child_kind),
                        _ => NodeChanges::default(),
                    };
                    delta.set.is_member = true;
                    delta
                }
            };
            out.add_child_changes(|| step.clone(), delta);
        }
    }

    /// Merges `config` into `live`.
    pub fn merge(&self, live: &Value, config: &Value) -> Value {
        self.merge_values(Some(live), Some(config), self.root).unwrap_or_default()
    }

    fn merge_values(
        &self,
        live: Option<&Value>,
        config: Option<&Value>,
        kind: Kind<'s>,
    ) -> Option<Value> {
        let kind = kind.resolve(&[live, config]);
        if matches!(kind, Kind::Leaf) || (is_empty_value(live) && is_empty_value(config)) {
            return config.or(live).cloned();
        }
        if let Kind::List(list) = kind {
            let items = self.merge_items(live, config, list);
            return (!items.is_empty()).then_some(Value::Array(items));
        }

        let mut out = Map::new();
        let empty = Map::new();
        let live = live.and_then(Value::as_object).unwrap_or(&empty);
        let config = config.and_then(Value::as_object).unwrap_or(&empty);
        for name in live.keys().chain(config.keys().filter(|name| !live.contains_key(*name))) {
            let (child_kind, _) = self.merge_kind_of_child(kind, name);
            if let Some(value) = self.merge_values(live.get(name), config.get(name), child_kind) {
                out.insert(name.clone(), value);
            }
        }
        (!out.is_empty()).then_some(Value::Object(out))
    }

    /// Merges list items. Items in `config` follow its order; items only in `live` keep their relative
    /// position.
    fn merge_items(
        &self,
        live: Option<&Value>,
        config: Option<&Value>,
        list: &'s List,
    ) -> Vec<Value> {
        let live = self.items_with_path_elements(list, live);
        let config = self.items_with_path_elements(list, config);
        let child_kind = self.merge_kind_of_type(&list.item, None);

        let mut live_by_step: HashMap<&str, Vec<&Value>> = HashMap::new();
        for (step, value) in &live {
            live_by_step.entry(step).or_default().push(value);
        }
        let config_steps: HashSet<&str> = config.iter().map(|(step, _)| step.as_str()).collect();
        let merge = |step: &str, value: &Value| {
            let before = match live_by_step.get(step).map(Vec::as_slice) {
                Some([only]) => Some(*only),
                _ => None,
            };
            self.merge_values(before, Some(value), child_kind)
        };

        let shared: Vec<&str> = config
            .iter()
            .map(|(step, _)| step.as_str())
            .filter(|step| live_by_step.contains_key(step))
            .collect();

        let mut out = Vec::new();
        let mut merged = HashSet::<&str>::new();
        let mut live_index = 0;
        let mut config_index = 0;
        let mut shared_index = 0;
        while live_index < live.len() || config_index < config.len() {
            if let Some((step, _)) = live.get(live_index)
                && let Some((expected, value)) = config.get(config_index)
            {
                if step == expected {
                    out.extend(merge(expected, value));
                    merged.insert(expected);
                    live_index += 1;
                    config_index += 1;
                    shared_index += 1;
                    continue;
                }

                // A shared item that is out of order is merged when `config` reaches it.
                let next = shared.get(shared_index);
                if config_steps.contains(step.as_str()) && next.is_some_and(|next| next != step) {
                    live_index += 1;
                    continue;
                }
            }

            if let Some((step, value)) = live.get(live_index) {
                if !config_steps.contains(step.as_str()) {
                    out.extend(self.merge_values(Some(value), None, child_kind));
                    live_index += 1;
                    continue;
                }
                if merged.contains(step.as_str()) {
                    live_index += 1;
                }
            }

            if let Some((step, value)) = config.get(config_index) {
                out.extend(merge(step, value));
                merged.insert(step);
                config_index += 1;
                if shared.get(shared_index) == Some(&step.as_str()) {
                    shared_index += 1;
                }
            }
        }
        out
    }

    /// Returns `value` without the fields in `removed`. Maps and lists that become empty are kept.
    pub fn remove(&self, value: &Value, removed: &Set) -> Value {
        self.remove_fields(value, removed, self.root)
    }

    fn remove_fields(&self, value: &Value, removed: &Set, kind: Kind<'s>) -> Value {
        let kind = kind.resolve(&[Some(value)]);
        match (kind, value) {
            (Kind::Struct(_) | Kind::Map(_), Value::Object(map)) => {
                let mut out = Map::new();
                for (name, value) in map {
                    let step = field(name);
                    if removed.has_step(&step) {
                        continue;
                    }
                    let (child_kind, _) = self.merge_kind_of_child(kind, name);
                    let value = match removed.below(&step) {
                        Some(removed) => self.remove_fields(value, removed, child_kind),
                        None => value.clone(),
                    };
                    out.insert(name.clone(), value);
                }
                Value::Object(out)
            }
            (Kind::List(list), Value::Array(items)) => {
                let child_kind = self.merge_kind_of_type(&list.item, None);
                let retained = items.iter().filter_map(|value| {
                    let Ok(step) = self.list_item_path_element(list, value) else {
                        return Some(value.clone());
                    };
                    if removed.has_step(&step) {
                        return None;
                    }
                    Some(match removed.below(&step) {
                        Some(removed) => self.remove_fields(value, removed, child_kind),
                        None => value.clone(),
                    })
                });
                Value::Array(retained.collect())
            }
            (_, other) => other.clone(),
        }
    }

    /// Returns the field set plus every schema-declared struct field that has a descendant in the set.
    pub fn with_named(&self, set: &Set) -> Set {
        set.with_named(self.root, &|kind: Kind<'s>, step: &str| match (
            step.strip_prefix("f:"),
            kind,
        ) {
            (Some(name), kind) => {
                let (child_kind, declared) = self.merge_kind_of_child(kind, name);
                (declared, child_kind)
            }
            (None, Kind::List(list)) => (false, self.merge_kind_of_type(&list.item, None)),
            (None, _) => (false, Kind::Leaf),
        })
    }
}

/// Returns what Go serializes for an unset field of an existing struct. Non-pointer structs are empty
/// rather than absent, so the first manager to set a field in one does not own the struct itself.
fn implicit_go_zero_value<'s>(kind: Kind<'s>, name: &str) -> Option<&'s Value> {
    static EMPTY: LazyLock<Value> = LazyLock::new(|| Value::Object(Map::new()));
    static NULL: Value = Value::Null;
    let Kind::Struct(definition) = kind else { return None };
    let field = definition.field(name)?;
    match &field.ty {
        // `validationActions` is excluded because Go marks it `omitempty` although it is required.
        Type::List(_) if field.required && field.name != "validationActions" => Some(&NULL),
        Type::Struct(_) if field.default.as_deref() == Some(&EMPTY) => Some(&EMPTY),
        // Custom resource types have no name and no Go struct.
        _ if definition.name.is_empty() => None,
        _ => serialized_zero_value(definition.go_name(), field),
    }
}

/// Returns whether a value is absent, `null` or empty. The diff treats two such values as scalars instead
/// of descending into them.
fn is_empty_value(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::Object(map)) => map.is_empty(),
        Some(Value::Array(items)) => items.is_empty(),
        Some(_) => false,
    }
}
