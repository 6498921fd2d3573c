//! Merges a manifest into a live object, and removes what earlier manifests had and this one lacks.
//!
//! The rules are those of kubectl's client-side apply, with two exceptions that lose less. Items that share a
//! merge key, such as port 53 for TCP and for UDP, all stay. Dropping a whole map or list from the manifest
//! leaves the entries that others have added.

use std::collections::BTreeSet;

use crate::object::schema::{Field, Struct, Type, builtin};
use crate::object::{Gvk, Map, Value, meta};

/// What the built-in schema knows about the fields of a JSON object.
#[derive(Clone, Copy)]
enum Schema {
    Struct(&'static Struct),
    CustomResource,
    Unknown,
}

impl Schema {
    fn of_type(ty: &Type) -> Self {
        match ty {
            Type::Struct(id) => Self::Struct(builtin().get(*id)),
            Type::List(list) => Self::of_type(&list.item),
            _ => Self::Unknown,
        }
    }

    fn field(self, name: &str) -> Option<&'static Field> {
        match self {
            Self::Struct(definition) => definition.field(name),
            // All kinds have the same metadata.
            Self::CustomResource if name == "metadata" => {
                builtin().root(&Gvk::new("", "v1", "ConfigMap"))?.get().field(name)
            }
            _ => None,
        }
    }
}

/// One value as the live object, the earlier manifests and the new manifest have it.
struct Versions<'a> {
    /// The value in the live object, or null if the object lacks it.
    live: &'a Value,
    /// The value in each earlier manifest that has it.
    earlier: Vec<&'a Value>,
    wanted: &'a Value,
}

pub(super) fn merge(live: &Value, earlier: &[Value], manifest: &Value) -> Value {
    let root = meta::gvk(manifest).and_then(|gvk| builtin().root(&gvk));
    let schema = root.map_or(Schema::CustomResource, |root| Schema::Struct(root.get()));

    let versions = Versions { live, earlier: earlier.iter().collect(), wanted: manifest };
    Value::Object(merge_fields(&versions, schema))
}

/// Returns whether the manifest has null for a scalar of the object, which server-side apply would keep.
pub(super) fn clears_scalar(live: &Value, manifest: &Value) -> bool {
    match manifest {
        Value::Null => live.is_string() || live.is_number() || live.is_boolean(),
        // Generated manifests have `creationTimestamp: null`.
        Value::Object(fields) => fields
            .iter()
            .any(|(name, value)| name != "creationTimestamp" && clears_scalar(&live[name], value)),
        _ => false,
    }
}

fn merge_fields(versions: &Versions, schema: Schema) -> Map {
    let mut merged = versions.live.as_object().cloned().unwrap_or_default();

    let manifests = versions.earlier.iter().copied().chain([versions.wanted]);
    let names: BTreeSet<&String> =
        manifests.filter_map(Value::as_object).flat_map(Map::keys).collect();

    for name in names {
        let below = Versions {
            live: &versions.live[name],
            earlier: versions.earlier.iter().filter_map(|record| record.get(name)).collect(),
            wanted: &versions.wanted[name],
        };
        let value = match below.wanted {
            Value::Null => schema.field(name).and_then(|field| entries_of_others(&below, field)),
            _ => Some(merge_value(&below, schema.field(name))),
        };

        match value {
            Some(value) => merged.insert(name.clone(), value),
            None => merged.remove(name),
        };
    }
    merged
}

fn merge_value(versions: &Versions, field: Option<&Field>) -> Value {
    let strategy = field.and_then(|field| field.strategy.as_deref());

    match (versions.wanted, field) {
        (_, Some(field)) if is_replaced(versions, field) => versions.wanted.clone(),
        (Value::Array(_), Some(field)) => Value::Array(merge_items(versions, field)),
        (Value::Object(wanted), _) => {
            let schema = field.map_or(Schema::Unknown, |field| Schema::of_type(&field.ty));
            let mut merged = merge_fields(versions, schema);

            // A union, such as a strategy or a volume, loses the members that the manifest lacks.
            if strategy.is_some_and(|strategy| strategy.retain_keys) && !wanted.is_empty() {
                merged.retain(|name, _| wanted.contains_key(name));
            }
            Value::Object(merged)
        }
        (other, _) => other.clone(),
    }
}

fn is_replaced(versions: &Versions, field: &Field) -> bool {
    let strategy = field.strategy.as_deref();
    let is_atomic = match &field.ty {
        Type::List(_) => return !strategy.is_some_and(|strategy| strategy.merge),
        Type::Map(map) => field.atomic.unwrap_or(map.atomic),
        Type::Struct(id) => field.atomic.unwrap_or(builtin().get(*id).atomic),
        _ => true,
    };

    // Managed fields do not list the parts of an atomic value: all of them were applied.
    let was_applied_whole = is_atomic && versions.earlier.contains(&&Value::Null);
    was_applied_whole || strategy.is_some_and(|strategy| strategy.replace)
}

/// Returns what stays of a field that the manifest has dropped, or left empty.
fn entries_of_others(versions: &Versions, field: &Field) -> Option<Value> {
    match &field.ty {
        _ if versions.live.is_null() || is_replaced(versions, field) => None,
        // Part of a selector would select something else.
        Type::Map(map) if field.atomic.unwrap_or(map.atomic) => None,
        Type::Map(_) => Some(Value::Object(merge_fields(versions, Schema::Unknown))),
        Type::List(_) => Some(Value::Array(merge_items(versions, field))),
        _ => None,
    }
}

fn merge_items(versions: &Versions, field: &Field) -> Vec<Value> {
    let key = field.strategy.as_deref().map_or("", |strategy| strategy.key.as_ref());

    let mut merged = Vec::new();
    for wanted in items(versions.wanted) {
        let is_unique = with_key_of(wanted, key, versions.wanted).len() == 1;
        let live = match with_key_of(wanted, key, versions.live).as_slice() {
            [only] if is_unique => *only,
            _ => &Value::Null,
        };

        let earlier = versions.earlier.iter().flat_map(|list| with_key_of(wanted, key, list));
        merged
            .push(merge_value(&Versions { live, earlier: earlier.collect(), wanted }, Some(field)));
    }

    // The items of others stay behind their predecessors, because a variable can refer to those.
    let mut next = 0;
    for live in items(versions.live) {
        // The merge key of a port is only its number.
        let is_unique = with_key_of(live, key, versions.live).len() == 1;
        let is_listed = |list: &Value| {
            let mut candidates = with_key_of(live, key, list).into_iter();
            candidates.any(|item| is_unique || protocol_of(item) == protocol_of(live))
        };

        if is_listed(versions.wanted) {
            let position = merged.iter().position(|item| has_same_key(item, live, key));
            next = next.max(position.map_or(0, |position| position + 1));
        } else if !versions.earlier.iter().copied().any(is_listed) {
            merged.insert(next, live.clone());
            next += 1;
        }
    }
    merged
}

fn protocol_of(item: &Value) -> &str {
    item["protocol"].as_str().unwrap_or("TCP")
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn with_key_of<'a>(item: &Value, key: &str, list: &'a Value) -> Vec<&'a Value> {
    items(list).iter().filter(|other| has_same_key(item, other, key)).collect()
}

/// Returns whether two list items have the same merge key. A scalar, such as a finalizer, is its own key.
fn has_same_key(one: &Value, other: &Value, key: &str) -> bool {
    if key.is_empty() { one == other } else { one[key] == other[key] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn service(spec: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Service", "spec": spec})
    }

    #[test]
    fn items_with_one_key_are_added_and_removed_separately() {
        let one = service(json!({"ports": [{"port": 53}]}));
        let two = service(json!({"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]}));

        assert_eq!(merge(&one, &[], &two), two);
        assert_eq!(merge(&two, std::slice::from_ref(&two), &one), one);
        assert_eq!(merge(&two, std::slice::from_ref(&one), &one), two, "another has added UDP");
    }

    #[test]
    fn an_empty_map_keeps_the_entries_of_others() {
        let map = |data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "data": data});
        let live = map(json!({"own": "1", "other": "2"}));

        let merged = merge(&live, &[map(json!({"own": "1"}))], &map(Value::Null));
        assert_eq!(merged, map(json!({"other": "2"})));
    }

    #[test]
    fn items_of_others_keep_their_place() {
        let ports = |all: &[u16]| {
            service(json!({"ports": all.iter().map(|it| json!({"port": it})).collect::<Value>()}))
        };

        let merged = merge(&ports(&[1, 2, 9, 3]), &[ports(&[1, 2, 3])], &ports(&[2, 3, 4]));
        assert_eq!(merged, ports(&[2, 9, 3, 4]));
    }

    #[test]
    fn a_dropped_selector_goes_as_a_whole() {
        let live = service(json!({"selector": {"a": "1", "b": "2"}}));
        let earlier = service(json!({"selector": {"a": "1"}}));

        assert_eq!(merge(&live, &[earlier], &service(json!({}))), service(json!({})));
    }

    #[test]
    fn a_custom_resource_keeps_the_metadata_of_others() {
        let live = json!({"metadata": {"labels": {"a": "", "b": ""}, "finalizers": ["a", "b"]}});
        let earlier = json!({"metadata": {"labels": {"a": ""}, "finalizers": ["a"]}});

        let merged = merge(&live, &[earlier], &json!({"metadata": {}}));
        assert_eq!(merged, json!({"metadata": {"labels": {"b": ""}, "finalizers": ["b"]}}));
    }
}
