//! Strategic merge patch: a merge patch that merges lists by key.
//!
//! Each field's `patchMergeKey` and `patchStrategy` come from the schema table. All directives that
//! `kubectl apply` and `kubectl edit` send are supported: `$patch` (replace, delete), `$retainKeys`,
//! `$setElementOrder/<list>` and `$deleteFromPrimitiveList/<list>`.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::{go_print, unprocessable_patch_status};
use crate::object::schema::{Root, Schemas, Strategy, Type};
use crate::object::{Map, Status, Value};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const ORDER: &str = "$setElementOrder/";
const DELETE: &str = "$deleteFromPrimitiveList/";

const BAD_DELETE: &str = "invalid patch format of primitive list";
const BAD_RETAIN: &str = "invalid patch format of retainKeys";
const BAD_ORDER: &str = "invalid patch format of setElementOrder list";

/// Applies a strategic merge patch to an object whose schema is `root`.
pub fn apply(root: Root, current: &Value, patch: &Value) -> Result<Value, Status> {
    let Value::Object(patch) = patch else {
        return Err(Status::bad_request("invalid JSON document"));
    };
    let current = current.as_object().cloned().unwrap_or_default();
    let merge = StrategicMerger { schemas: root.schemas };
    merge
        .merge_map(current, patch.clone(), OptionalSchemaType::Typed(&Type::Struct(root.id)))
        .map(Value::Object)
}

/// The schema type of the value being merged, if known.
#[derive(Clone, Copy)]
enum OptionalSchemaType<'s> {
    Typed(&'s Type),
    Unknown,
}

struct StrategicMerger<'s> {
    schemas: &'s Schemas,
}

static NO_STRATEGY: Strategy = Strategy {
    merge: false,
    retain_keys: false,
    replace: false,
    key: std::borrow::Cow::Borrowed(""),
};

impl<'s> StrategicMerger<'s> {
    /// Returns the type and patch strategy of the field `name`.
    fn field_type_and_strategy(
        &self,
        shape: OptionalSchemaType<'s>,
        name: &str,
    ) -> (OptionalSchemaType<'s>, &'s Strategy) {
        match shape {
            OptionalSchemaType::Typed(Type::Struct(id) | Type::SchemaOr(_, id)) => {
                match self.schemas.get(*id).field(name) {
                    Some(field) => {
                        let strategy = field.strategy.as_deref().unwrap_or(&NO_STRATEGY);
                        (OptionalSchemaType::Typed(&field.ty), strategy)
                    }
                    None => (OptionalSchemaType::Unknown, &NO_STRATEGY),
                }
            }
            OptionalSchemaType::Typed(Type::Map(map)) => {
                (OptionalSchemaType::Typed(&map.item), &NO_STRATEGY)
            }
            _ => (OptionalSchemaType::Unknown, &NO_STRATEGY),
        }
    }

    fn merge_map(
        &self,
        mut original: Map,
        mut patch: Map,
        shape: OptionalSchemaType<'s>,
    ) -> Result<Map, Status> {
        if let Some(directive) = patch.remove(DIRECTIVE) {
            return match directive.as_str() {
                Some("replace") => Ok(patch),
                Some("delete") => Ok(Map::new()),
                _ => Err(Status::bad_request(format!(
                    "unknown patch type: {} in map: {}",
                    go_print(&directive),
                    go_print(&Value::Object(patch))
                ))),
            };
        }

        retain_keys(&mut original, &mut patch)?;
        self.merge_ordered_lists(&mut original, &mut patch, shape)?;

        for (key, change) in patch {
            let (name, deletes) = match key.strip_prefix(DELETE) {
                Some(name) => (name, true),
                None if key.starts_with(DELETE.trim_end_matches('/')) => {
                    return Err(Status::bad_request(BAD_DELETE));
                }
                None => (key.as_str(), false),
            };

            if change.is_null() {
                original.remove(name);
                continue;
            }
            let Some(before) = original.remove(name) else {
                insert_unmerged(&mut original, name, change, deletes);
                continue;
            };

            let (inner, strategy) = self.field_type_and_strategy(shape, name);
            let after = match (before, change) {
                (Value::Object(before), Value::Object(change)) => {
                    let opaque = matches!(
                        inner,
                        OptionalSchemaType::Unknown | OptionalSchemaType::Typed(Type::Any)
                    );
                    if strategy.replace || opaque {
                        insert_unmerged(&mut original, name, Value::Object(change), false);
                        continue;
                    }
                    Value::Object(self.merge_map(before, change, inner)?)
                }
                (Value::Array(before), Value::Array(change)) if strategy.merge || deletes => {
                    Value::Array(self.merge_list(before, change, inner, strategy, deletes)?)
                }
                // `$deleteFromPrimitiveList` has no effect on a value that is not a list.
                (before, _) if deletes => before,
                (_, change @ Value::Array(_)) => change,
                (_, change) => {
                    insert_unmerged(&mut original, name, change, false);
                    continue;
                }
            };
            original.insert(name.to_owned(), after);
        }
        Ok(original)
    }

    /// Handles `$setElementOrder`: merges each named list, then sorts it in the given order.
    fn merge_ordered_lists(
        &self,
        original: &mut Map,
        patch: &mut Map,
        shape: OptionalSchemaType<'s>,
    ) -> Result<(), Status> {
        let prefix = ORDER.trim_end_matches('/');
        let keys: Vec<String> =
            patch.keys().filter(|key| key.starts_with(prefix)).cloned().collect();
        for key in keys {
            let Some(name) = key.strip_prefix(ORDER) else {
                return Err(Status::bad_request(BAD_ORDER));
            };
            let Some(Value::Array(order)) = patch.remove(&key) else {
                return Err(Status::bad_request(BAD_ORDER));
            };

            let (inner, strategy) = self.field_type_and_strategy(shape, name);
            let before = as_optional_list(original.get(name))?;
            let change = as_optional_list(patch.get(name))?;
            check_order(change.unwrap_or_default(), &order, &strategy.key)?;

            let merged = match (before, change) {
                (None, None) => continue,
                (Some(before), None) => before.to_vec(),
                (None, Some(change)) => {
                    let mut change = Value::Array(change.to_vec());
                    discard_nulls(&mut change);
                    match without_directives(change) {
                        Some(Value::Array(items)) => items,
                        _ => continue,
                    }
                }
                (Some(before), Some(change)) if strategy.merge => {
                    self.merge_list(before.to_vec(), change.to_vec(), inner, strategy, false)?
                }
                (Some(_), Some(change)) => change.to_vec(),
            };

            let before = before.unwrap_or_default().to_vec();
            let merged = sort_merged(merged, &order, &before, &strategy.key)?;
            original.insert(name.to_owned(), Value::Array(merged));
            patch.remove(name);
        }
        Ok(())
    }

    fn merge_list(
        &self,
        before: Vec<Value>,
        change: Vec<Value>,
        shape: OptionalSchemaType<'s>,
        strategy: &Strategy,
        deletes: bool,
    ) -> Result<Vec<Value>, Status> {
        if !items_are_maps(&before, &change)? {
            if deletes {
                let deleted = MergeKeyIndex::new(&change, "");
                return Ok(before
                    .into_iter()
                    .filter(|item| deleted.position(item).is_none())
                    .collect());
            }
            let mut seen = HashSet::new();
            let both = before.iter().chain(&change);
            let merged = both.filter(|item| seen.insert(item.to_string())).cloned().collect();
            return sort_merged(merged, &change, &before, "");
        }

        let key = strategy.key.as_ref();
        if key.is_empty() {
            return Err(Status::bad_request("cannot merge lists without merge key"));
        }
        let item = match shape {
            OptionalSchemaType::Typed(Type::List(list)) => OptionalSchemaType::Typed(&list.item),
            _ => OptionalSchemaType::Unknown,
        };

        let (mut merged, change) = apply_item_directives(before, change, key)?;
        // Only the keys are copied, so that the items can move.
        let keys_of = |list: &[Value]| list.iter().map(|item| item.get(key).cloned()).collect();
        let live: Vec<_> = keys_of(&merged);
        let order: Vec<_> = keys_of(&change);

        let mut positions = MergeKeyIndex::of_keys(&live, key);
        for (patch_item, value) in change.into_iter().zip(&order) {
            let Some(value) = value else { return Err(missing_key_error(&patch_item, key)) };
            match (positions.position(&patch_item), patch_item) {
                (Some(at), Value::Object(patch_item)) => {
                    let existing = merged[at].as_object_mut().map(std::mem::take);
                    let existing = existing.unwrap_or_default();
                    merged[at] = Value::Object(self.merge_map(existing, patch_item, item)?);
                }
                (_, patch_item) => {
                    positions.positions.insert(value, merged.len());
                    merged.push(patch_item);
                }
            }
        }

        for item in &merged {
            merge_key_value(item, key)?;
        }
        let order = MergeKeyIndex::of_keys(&order, key);
        let live = MergeKeyIndex::of_keys(&live, key);
        Ok(interleave(merged, &order, &live))
    }
}

/// Inserts a patch value without merging, after dropping its directives and nulls.
fn insert_unmerged(original: &mut Map, name: &str, mut change: Value, deletes: bool) {
    if deletes {
        return;
    }
    discard_nulls(&mut change);
    if let Some(value) = without_directives(change) {
        original.insert(name.to_owned(), value);
    }
}

/// Handles `$retainKeys`: removes every field that it does not list.
fn retain_keys(original: &mut Map, patch: &mut Map) -> Result<(), Status> {
    let keys: BTreeSet<String> = match patch.remove(RETAIN_KEYS) {
        None => return Ok(()),
        Some(Value::Array(keys)) => {
            keys.iter().filter_map(Value::as_str).map(str::to_owned).collect()
        }
        Some(_) => return Err(Status::bad_request(BAD_RETAIN)),
    };

    for (name, value) in patch.iter() {
        let directive = name.starts_with(DELETE) || name.starts_with(ORDER);
        if !value.is_null() && !directive && !keys.contains(name) {
            return Err(Status::bad_request(BAD_RETAIN));
        }
    }

    original.retain(|name, _| keys.contains(name));
    Ok(())
}

fn as_optional_list(value: Option<&Value>) -> Result<Option<&[Value]>, Status> {
    match value {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Array(items)) => Ok(Some(items)),
        Some(_) => Err(Status::bad_request("expected a list, but received another type")),
    }
}

/// Returns whether the items are maps. Rejects mixed lists and lists of lists.
fn items_are_maps(before: &[Value], change: &[Value]) -> Result<bool, Status> {
    let mut items = before.iter().chain(change);
    let Some(first) = items.next() else { return Ok(false) };
    if first.is_array() {
        return Err(unprocessable_patch_status("lists of lists are not supported".to_owned()));
    }
    if items.any(|item| std::mem::discriminant(item) != std::mem::discriminant(first)) {
        return Err(Status::bad_request("list element types are not identical"));
    }
    Ok(first.is_object())
}

fn merge_key_value<'v>(item: &'v Value, key: &str) -> Result<&'v Value, Status> {
    item.get(key).ok_or_else(|| missing_key_error(item, key))
}

fn missing_key_error(item: &Value, key: &str) -> Status {
    let item = go_print(item);
    Status::bad_request(format!("map: {item} does not contain declared merge key: {key}"))
}

/// Handles `$patch` in list items: `delete` removes the item with that merge key, and `replace` replaces
/// the whole list.
fn apply_item_directives(
    mut before: Vec<Value>,
    change: Vec<Value>,
    key: &str,
) -> Result<(Vec<Value>, Vec<Value>), Status> {
    let mut ordinary = Vec::with_capacity(change.len());
    let mut replace = false;
    let mut deleted = HashSet::new();
    for item in change {
        match item.get(DIRECTIVE).map(|directive| directive.as_str().unwrap_or("")) {
            None => ordinary.push(item),
            Some("delete") => {
                deleted.insert(merge_key_value(&item, key)?.to_string());
            }
            Some("replace") => replace = true,
            Some("merge") => {
                return Err(Status::bad_request(
                    "merging lists cannot yet be specified in the patch",
                ));
            }
            Some(other) => {
                let map = go_print(&item);
                return Err(Status::bad_request(format!(
                    "unknown patch type: {other} in map: {map}"
                )));
            }
        }
    }

    if !deleted.is_empty() {
        let is_deleted =
            |existing: &Value| existing.get(key).is_some_and(|k| deleted.contains(&k.to_string()));
        before.retain(|existing| !is_deleted(existing));
    }
    Ok(if replace { (ordinary, Vec::new()) } else { (before, ordinary) })
}

/// Checks that the patch's list items follow its own `$setElementOrder`.
fn check_order(change: &[Value], order: &[Value], key: &str) -> Result<(), Status> {
    if order.is_empty() || change.is_empty() {
        return Ok(());
    }

    let mut rest = order.iter();
    for item in change.iter().filter(|item| item.get(DIRECTIVE).is_none()) {
        let mut found = false;
        for entry in rest.by_ref() {
            let same = match key {
                "" => item == entry,
                key => merge_key_value(item, key)? == merge_key_value(entry, key)?,
            };
            if same {
                found = true;
                break;
            }
        }

        if !found {
            return Err(Status::bad_request(format!(
                "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
                go_print(&Value::Array(change.to_vec())),
                go_print(&Value::Array(order.to_vec()))
            )));
        }
    }
    Ok(())
}

/// Maps merge keys to list indices, so that very long lists do not take quadratic time.
struct MergeKeyIndex<'k> {
    key: &'k str,
    positions: HashMap<&'k Value, usize>,
}

impl<'k> MergeKeyIndex<'k> {
    fn new(list: &'k [Value], key: &'k str) -> Self {
        let mut all = Self { key, positions: HashMap::with_capacity(list.len()) };
        for (index, item) in list.iter().enumerate() {
            if let Some(key) = all.key_of(item) {
                all.positions.entry(key).or_insert(index);
            }
        }
        all
    }

    /// Indexes a list by the merge keys of its items.
    fn of_keys(keys: &'k [Option<Value>], key: &'k str) -> Self {
        // Of equal keys, the first is inserted last and stays.
        let numbered = keys.iter().enumerate().rev();
        let positions = numbered.filter_map(|(index, value)| Some((value.as_ref()?, index)));
        Self { key, positions: positions.collect() }
    }

    fn key_of<'v>(&self, item: &'v Value) -> Option<&'v Value> {
        if self.key.is_empty() { Some(item) } else { item.get(self.key) }
    }

    fn position(&self, item: &Value) -> Option<usize> {
        self.positions.get(self.key_of(item)?).copied()
    }
}

/// Sorts a merged list. Items in `order` follow that order, the others follow `live`, and the two groups
/// are interleaved as in the live list.
fn sort_merged(
    merged: Vec<Value>,
    order: &[Value],
    live: &[Value],
    key: &str,
) -> Result<Vec<Value>, Status> {
    if !key.is_empty() {
        for item in merged.iter().chain(order) {
            merge_key_value(item, key)?;
        }
    }
    Ok(interleave(merged, &MergeKeyIndex::new(order, key), &MergeKeyIndex::new(live, key)))
}

fn interleave(merged: Vec<Value>, order: &MergeKeyIndex, live: &MergeKeyIndex) -> Vec<Value> {
    let (mut named, mut rest): (Vec<Value>, Vec<Value>) =
        merged.into_iter().partition(|item| order.position(item).is_some());
    named.sort_by_cached_key(|item| order.position(item));
    rest.sort_by_cached_key(|item| live.position(item));

    let mut out = Vec::with_capacity(named.len() + rest.len());
    let mut named = named.into_iter().peekable();
    let mut rest = rest.into_iter().peekable();
    loop {
        let rest_first = match (rest.peek(), named.peek()) {
            (None, None) => return out,
            (Some(_), None) => true,
            (None, Some(_)) => false,
            (Some(left), Some(right)) => {
                matches!((live.position(left), live.position(right)), (Some(l), Some(r)) if l < r)
            }
        };
        out.extend(if rest_first { rest.next() } else { named.next() });
    }
}

/// Removes nested maps that contain a `$patch` directive. Returns `None` if `value` is such a map.
fn without_directives(value: Value) -> Option<Value> {
    Some(match value {
        Value::Object(map) if map.contains_key(DIRECTIVE) => return None,
        Value::Object(map) => Value::Object(
            map.into_iter()
                .filter_map(|(name, value)| Some((name, without_directives(value)?)))
                .collect(),
        ),
        Value::Array(items) => {
            Value::Array(items.into_iter().filter_map(without_directives).collect())
        }
        other => other,
    })
}

fn discard_nulls(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|_, value| !value.is_null());
            map.values_mut().for_each(discard_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(discard_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
