//! JSON merge patch (RFC 7386).
//!
//! Lists are replaced and `null` deletes a field. No schema is needed, so this works for every custom
//! resource.

use crate::object::{Map, Value};

/// Returns `current` with the merge patch applied.
pub fn apply(current: &Value, patch: &Value) -> Value {
    match (current, patch) {
        (Value::Object(map), Value::Object(changes)) => {
            let mut map = map.clone();
            merge(&mut map, changes);
            Value::Object(map)
        }
        _ => without_nulls(patch),
    }
}

/// Computes the JSON merge patch from `old` to `new`, or `None` if they are equal.
pub(crate) fn between(old: &Value, new: &Value) -> Option<Value> {
    let Some((before, after)) = old.as_object().zip(new.as_object()) else {
        return (old != new).then(|| new.clone());
    };

    let mut patch = Map::new();
    for (name, value) in after {
        let change = match before.get(name) {
            Some(old_value) => between(old_value, value),
            None => Some(value.clone()),
        };
        patch.extend(change.map(|change| (name.clone(), change)));
    }

    let removed = before.keys().filter(|name| !after.contains_key(*name));
    patch.extend(removed.map(|name| (name.clone(), Value::Null)));
    (!patch.is_empty()).then_some(Value::Object(patch))
}

fn merge(map: &mut Map, changes: &Map) {
    for (name, change) in changes {
        match (map.get_mut(name), change) {
            (_, Value::Null) => {
                map.remove(name);
            }
            (Some(Value::Object(inner)), Value::Object(change)) => merge(inner, change),
            _ => {
                map.insert(name.clone(), without_nulls(change));
            }
        }
    }
}

/// Drops `null` fields from a newly added value. List items that are `null` are kept.
fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(
            map.iter()
                .filter(|(_, value)| !value.is_null())
                .map(|(name, value)| (name.clone(), without_nulls(value)))
                .collect(),
        ),
        Value::Array(items) => Value::Array(items.iter().map(without_nulls).collect()),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn maps_merge_lists_are_replaced_and_null_removes() {
        let current = json!({"a": {"b": 1, "c": [1, 2]}, "d": "x"});
        let patch = json!({"a": {"b": null, "c": [3], "e": {"f": null, "g": 1}}, "d": {"h": 1}});
        assert_eq!(apply(&current, &patch), json!({"a": {"c": [3], "e": {"g": 1}}, "d": {"h": 1}}));
        assert_eq!(apply(&current, &json!({})), current);
    }
}
