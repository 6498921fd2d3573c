//! Walks an object with its schema: types, list uniqueness, embedded resources and ratcheting.

use std::collections::HashMap;

use super::path::Path;
use super::{ListType, Schema, normalize};
use crate::object::numbers::as_integer;
use crate::object::selector::{is_dns_label, is_label_value, is_qualified_name};
use crate::object::status::FieldError;
use crate::object::{Value, meta};

/// Validation stops at this many errors.
pub(super) const ERRORS_MAX: usize = 1000;

pub(super) fn validate_value(
    schema: &Schema,
    new: &Value,
    old: Option<&Value>,
    path: &Path<'_>,
    errors: &mut Vec<FieldError>,
) {
    if errors.len() >= ERRORS_MAX
        || is_unchanged(schema, new, old)
        || (new.is_null() && schema.nullable)
    {
        return;
    }

    check_type(schema.type_name, new, path, errors);
    if let Some(constraints) = &schema.constraints {
        constraints.check(new, path, errors);
    }

    match new {
        Value::Object(map) => {
            for (name, member) in map {
                if let Some(schema) = schema.property_schema(name) {
                    let old = old.and_then(|old| old.get(name));
                    validate_value(schema, member, old, &Path::Field(path, name), errors);
                }
            }
            if schema.is_embedded {
                check_embedded_resource(new, path, errors);
            }
        }
        Value::Array(items) => {
            let Some(item_schema) = schema.item_schema() else { return };
            let old_items = OldItems::new(schema, old);
            for (index, item) in items.iter().enumerate() {
                validate_value(
                    item_schema,
                    item,
                    old_items.find(item),
                    &Path::Index(path, index),
                    errors,
                );
            }

            // Ratcheting: a list that already had duplicates may keep them.
            let found = find_duplicate_items(schema, new);
            if !found.is_empty()
                && old.is_none_or(|old| find_duplicate_items(schema, old).is_empty())
            {
                let error =
                    |(at, key)| FieldError::duplicate(Path::Index(path, at).to_field_path(), key);
                errors.extend(found.into_iter().map(error));
            }
        }
        _ => {}
    }
}

/// Returns whether an update leaves a value as it was, so that ratcheting ignores its errors. The order of a
/// `map` list does not count, because its items are identified by their keys.
pub(super) fn is_unchanged(schema: &Schema, new: &Value, old: Option<&Value>) -> bool {
    match (new, old, &schema.list_type, schema.item_schema()) {
        (Value::Object(members), Some(Value::Object(before)), ..) => {
            members.len() == before.len()
                && members.iter().all(|(name, member)| match schema.property_schema(name) {
                    Some(schema) => is_unchanged(schema, member, before.get(name)),
                    None => before.get(name) == Some(member),
                })
        }
        (Value::Array(items), Some(Value::Array(before)), ListType::Map(_), Some(item_schema))
            if items.len() == before.len() && items != before =>
        {
            let old_items = OldItems::new(schema, old);
            items.iter().all(|item| is_unchanged(item_schema, item, old_items.find(item)))
                && find_duplicate_items(schema, new).is_empty()
        }
        _ => old == Some(new),
    }
}

fn check_type(expected: &str, value: &Value, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    let actual = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) if expected != "number" && as_integer(value).is_some() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    if expected != actual && !expected.is_empty() && !expected.contains(actual) {
        let detail = format!("{path} in body must be of type {expected}: {actual:?}");
        errors.push(FieldError::type_invalid(path.to_field_path(), actual, detail));
    }
}

fn list_map_key<'a>(keys: &[Box<str>], item: &'a Value) -> Vec<&'a Value> {
    keys.iter().map(|key| &item[&**key]).collect()
}

/// Finds duplicates in a list of type `set` or `map`. Returns the index and key of each duplicate's
/// second occurrence.
fn find_duplicate_items(schema: &Schema, list: &Value) -> Vec<(usize, Value)> {
    let keys = match &schema.list_type {
        ListType::Atomic => return Vec::new(),
        ListType::Set => None,
        ListType::Map(keys) => Some(keys),
    };

    let mut counts = HashMap::new();
    let mut found = Vec::new();
    for (index, item) in list.as_array().into_iter().flatten().enumerate() {
        let key = keys.map_or_else(|| vec![item], |keys| list_map_key(keys, item));
        let count: &mut usize = counts.entry(key).or_default();
        *count += 1;
        if *count == 2 && found.len() < ERRORS_MAX {
            let field = |key: &str| Some((key.to_owned(), item.get(key)?.clone()));
            let shown = keys.map(|keys| keys.iter().filter_map(|key| field(key)).collect());
            found.push((index, shown.unwrap_or_else(|| item.clone())));
        }
    }
    found
}

/// The items of a list before an update, by key. Old and new items are correlated only if
/// `x-kubernetes-list-type` is `map`.
#[derive(Default)]
pub(super) struct OldItems<'a> {
    keys: &'a [Box<str>],
    by_key: HashMap<Vec<&'a Value>, &'a Value>,
}

impl<'a> OldItems<'a> {
    pub(super) fn new(schema: &'a Schema, old: Option<&'a Value>) -> Self {
        let ListType::Map(keys) = &schema.list_type else { return Self::default() };
        let Some(Value::Array(items)) = old else { return Self::default() };
        Self {
            keys,
            by_key: items.iter().rev().map(|item| (list_map_key(keys, item), item)).collect(),
        }
    }

    pub(super) fn find(&self, item: &'a Value) -> Option<&'a Value> {
        self.by_key.get(&list_map_key(self.keys, item)).copied()
    }
}

fn check_embedded_resource(object: &Value, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    let field = |name| Path::Field(path, name).to_field_path();
    for name in ["apiVersion", "kind"] {
        let Some(value) = object.get(name) else {
            errors.push(FieldError::required(field(name), ""));
            continue;
        };
        let detail = match value.as_str() {
            None => "must be a string",
            Some("") => "must not be empty",
            Some(kind) if name == "kind" && !is_dns_label(&kind.to_lowercase()) => {
                "may have mixed case, but should otherwise be a DNS label"
            }
            Some(version) if version.matches('/').count() > 1 => "unexpected GroupVersion string",
            Some(_) => continue,
        };
        errors.push(FieldError::invalid(field(name), value.clone(), detail));
    }

    let Some(metadata) = object.get("metadata").filter(|one| !one.is_null()) else { return };
    if let Err(detail) = normalize::decode_metadata(metadata) {
        errors.push(FieldError::invalid(field("metadata"), metadata.clone(), detail));
        return;
    }

    let mut require = |valid: bool, name, text: &str, detail: &str| {
        if !valid && errors.len() < ERRORS_MAX {
            errors.push(FieldError::invalid(field(name), text, detail));
        }
    };

    let name = meta::name(object);
    let namespace = meta::namespace(object);
    let valid = !name.contains(['/', '%']) && name != "." && name != "..";
    require(valid, "metadata.name", name, "may not be '.' or '..', or contain '/' or '%'");
    let valid = namespace.is_empty() || is_dns_label(namespace);
    require(valid, "metadata.namespace", namespace, "must be a lowercase RFC 1123 label");

    for (key, value) in meta::labels(object).into_iter().flatten() {
        let value = value.as_str().unwrap_or("");
        require(is_qualified_name(key), "metadata.labels", key, "must be a qualified name");
        require(is_label_value(value), "metadata.labels", value, "must be a valid label value");
    }
    for (key, _) in meta::annotations(object).into_iter().flatten() {
        let valid = is_qualified_name(&key.to_lowercase());
        require(valid, "metadata.annotations", key, "must be a qualified name");
    }
}
