//! Writing defaults into an object: a value goes in only where there is none. And reading fields by
//! dotted paths.
//!
//! Zero values that Go cannot tell from unset ones are dropped before (`object::schema::zeros`). An
//! empty string that is still there was set explicitly, and validation must see it.

use crate::object::{Map, Value, meta};

/// Sets a member that is missing or null.
pub(super) fn fill(map: &mut Map, name: &str, value: impl Into<Value>) {
    if map.get(name).is_none_or(Value::is_null) {
        map.insert(name.to_owned(), value.into());
    }
}

/// As [`fill`], for a field without `omitempty`, which is `""` or 0 when it is not set.
pub(super) fn fill_zero(map: &mut Map, name: &str, value: impl Into<Value>) {
    if map.get(name).is_none_or(|old| old.is_null() || old == "" || old == 0) {
        map.insert(name.to_owned(), value.into());
    }
}

/// The items of a member that is a list.
pub(super) fn list_mut<'a>(
    map: &'a mut Map,
    name: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    map.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten()
}

/// A member that is a map, made where it is missing.
pub(super) fn map_mut<'a>(map: &'a mut Map, name: &str) -> Option<&'a mut Map> {
    let value = map.entry(name).or_insert(Value::Null);
    if value.is_null() {
        *value = Value::Object(Map::new());
    }
    value.as_object_mut()
}

/// A member that is a map, where it is there.
pub(super) fn child_mut<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Map> {
    path.iter().try_fold(value, |value, step| value.get_mut(step))?.as_object_mut()
}

/// The values of fields that a selector may name, by their dotted paths.
pub(super) fn selectable(
    object: &Value,
    names: &'static [&'static str],
) -> Vec<(&'static str, String)> {
    let text = |path: &str| {
        let steps: Vec<&str> = path.split('.').collect();
        match meta::at(object, &steps) {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
        }
    };
    names.iter().map(|name| (*name, text(name))).collect()
}
