//! Helpers for defaulting unset fields, and for reading selectable fields by dotted path.
//!
//! Zero values that Go treats as unset have already been dropped (`object::schema::zeros`). A remaining
//! empty string was set explicitly and is left for validation.

use crate::object::{Map, Value, meta};

/// Sets the field `name` if it is missing or null.
pub(super) fn set_default(map: &mut Map, name: &str, value: impl Into<Value>) {
    if map.get(name).is_none_or(Value::is_null) {
        map.insert(name.to_owned(), value.into());
    }
}

/// Sets a field's default if it is missing, null, `""` or 0. Used for fields whose Go type lacks
/// `omitempty`.
pub(super) fn set_default_if_zero(map: &mut Map, name: &str, value: impl Into<Value>) {
    if map.get(name).is_none_or(|old| old.is_null() || old == "" || old == 0) {
        map.insert(name.to_owned(), value.into());
    }
}

/// Iterates mutably over the list field `name`, if it exists.
pub(super) fn list_items_mut<'a>(
    map: &'a mut Map,
    name: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    map.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Returns the map field `name`, creating it if it is missing.
pub(super) fn get_or_create_map<'a>(map: &'a mut Map, name: &str) -> Option<&'a mut Map> {
    let value = map.entry(name).or_insert(Value::Null);
    if value.is_null() {
        *value = Value::Object(Map::new());
    }
    value.as_object_mut()
}

/// Returns the map at `path`, without creating it.
pub(super) fn existing_map_mut<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Map> {
    path.iter().try_fold(value, |value, step| value.get_mut(step))?.as_object_mut()
}

/// Returns an object's values for the given field selector paths, such as `spec.nodeName`.
pub(super) fn selectable_field_values(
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
