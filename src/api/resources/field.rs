//! A cursor into an object that tracks its field path, for validation.
//!
//! Validation visits every field of every write, but only errors need the path. Path elements therefore
//! form a linked list on the stack and are formatted on demand.

use std::fmt::Write as _;

use crate::object::Value;
use crate::object::status::FieldError;

/// The validation errors collected so far.
pub(super) type Errors = Vec<FieldError>;

static NULL: Value = Value::Null;

#[derive(Clone, Copy)]
enum PathElement<'p> {
    Name(&'p str),
    Index(usize),
    Key(&'p str),
}

/// A value together with its field path.
#[derive(Clone, Copy)]
pub(super) struct Field<'p, 'v> {
    parent: Option<&'p Field<'p, 'v>>,
    step: PathElement<'p>,
    value: &'v Value,
}

impl<'p, 'v> Field<'p, 'v> {
    /// Returns a cursor at the root of an object, with an empty field path.
    pub(super) fn root(value: &'v Value) -> Self {
        Self { parent: None, step: PathElement::Name(""), value }
    }

    /// Returns the child field `name`. Its value is null if it is missing.
    pub(super) fn get<'q>(&'q self, name: &'q str) -> Field<'q, 'v> {
        let value = self.value.get(name).unwrap_or(&NULL);
        Field { parent: Some(self), step: PathElement::Name(name), value }
    }

    /// Returns a child with an explicit path element and value, for errors whose upstream path differs
    /// from the real one.
    pub(super) fn named_child<'q>(&'q self, name: &'q str, value: &'v Value) -> Field<'q, 'v> {
        Field { parent: Some(self), step: PathElement::Name(name), value }
    }

    /// Returns the map entry `key`, whose path element is `[key]`.
    pub(super) fn map_entry<'q>(&'q self, key: &'q str) -> Field<'q, 'v> {
        let value = self.value.get(key).unwrap_or(&NULL);
        Field { parent: Some(self), step: PathElement::Key(key), value }
    }

    /// Returns a list item by index. Its value is null if it is out of range.
    pub(super) fn list_item(&self, at: usize) -> Field<'_, 'v> {
        let value = self.value.get(at).unwrap_or(&NULL);
        Field { parent: Some(self), step: PathElement::Index(at), value }
    }

    /// Iterates over the items of a list.
    pub(super) fn items(&self) -> impl Iterator<Item = Field<'_, 'v>> {
        let list = self.value.as_array().map(Vec::as_slice).unwrap_or_default();
        list.iter().enumerate().map(|(at, value)| Field {
            parent: Some(self),
            step: PathElement::Index(at),
            value,
        })
    }

    /// Iterates over the entries of a map.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&'v str, Field<'_, 'v>)> {
        self.value.as_object().into_iter().flatten().map(|(key, value)| {
            (
                key.as_str(),
                Field { parent: Some(self), step: PathElement::Key(key.as_str()), value },
            )
        })
    }

    pub(super) fn value(&self) -> &'v Value {
        self.value
    }

    /// Returns whether the field is present and not null.
    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns whether the field is missing, or an empty string, list or map.
    pub(super) fn is_empty(&self) -> bool {
        match self.value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(list) => list.is_empty(),
            Value::Object(map) => map.is_empty(),
            Value::Bool(_) | Value::Number(_) => false,
        }
    }

    /// Returns the string value, or "" if it is not a string.
    pub(super) fn str_or_empty(&self) -> &'v str {
        self.value.as_str().unwrap_or("")
    }

    /// Returns the field's value if it is an integer.
    pub(super) fn as_integer(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// Returns whether the value is `true`.
    pub(super) fn is_true(&self) -> bool {
        self.value == &Value::Bool(true)
    }

    /// Returns the length of a list or map, or 0 for other values.
    pub(super) fn len(&self) -> usize {
        match self.value {
            Value::Array(list) => list.len(),
            Value::Object(map) => map.len(),
            _ => 0,
        }
    }

    /// Formats the field path, such as `spec.ports[0].name`.
    pub(super) fn path(&self) -> String {
        let mut text = self.parent.map(Field::path).unwrap_or_default();
        match self.step {
            PathElement::Name("") => {}
            PathElement::Name(name) => {
                if !text.is_empty() {
                    text.push('.');
                }
                text.push_str(name);
            }
            PathElement::Index(at) => {
                let _ = write!(text, "[{at}]");
            }
            PathElement::Key(key) => {
                let _ = write!(text, "[{key}]");
            }
        }
        text
    }

    /// Builds a "Required value" error for this field.
    pub(super) fn required(&self, detail: &str) -> FieldError {
        FieldError::required(self.path(), detail)
    }

    /// Builds an "Invalid value" error that includes this field's value.
    pub(super) fn invalid(&self, detail: impl Into<String>) -> FieldError {
        FieldError::invalid(self.path(), self.value.clone(), detail)
    }

    /// Builds an "Invalid value" error that reports `bad_value` instead of this field's value.
    pub(super) fn invalid_with_value(
        &self,
        bad_value: impl Into<Value>,
        detail: impl Into<String>,
    ) -> FieldError {
        FieldError::invalid(self.path(), bad_value, detail)
    }

    /// Builds an "Invalid value" error without a value (upstream's `OmitValueType`).
    pub(super) fn invalid_omitting_value(&self, detail: impl Into<String>) -> FieldError {
        FieldError::invalid_omitting_value(self.path(), detail)
    }

    /// Builds a "Duplicate value" error for this field.
    pub(super) fn duplicate(&self) -> FieldError {
        FieldError::duplicate(self.path(), self.value.clone())
    }

    /// Builds an "Unsupported value" error that lists the `allowed` values.
    pub(super) fn not_supported(&self, allowed: &[&str]) -> FieldError {
        FieldError::not_supported(self.path(), self.value.clone(), allowed)
    }

    /// Builds a "Forbidden" error for this field.
    pub(super) fn forbidden(&self, detail: impl Into<String>) -> FieldError {
        FieldError::forbidden(self.path(), detail)
    }

    /// Builds a "Too long" error with a limit of `max` bytes.
    pub(super) fn too_long(&self, max: usize) -> FieldError {
        FieldError::too_long(self.path(), max)
    }

    /// Builds a "Too many" error with a limit of `max` items.
    pub(super) fn too_many(&self, max: usize) -> FieldError {
        FieldError::too_many(self.path(), self.len(), max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn field_paths_match_upstream_format() {
        let object = json!({"spec": {"list": [{"map": {"a/b": 1}}]}});
        let root = Field::root(&object);
        let (spec, list) = (root.get("spec"), root.get("spec"));
        let list = list.get("list");
        let item = list.items().next().unwrap();
        let map = item.get("map");
        let (key, field) = map.entries().next().unwrap();
        assert_eq!((key, field.as_integer()), ("a/b", Some(1)));
        assert_eq!(field.path(), "spec.list[0].map[a/b]");
        assert!(!spec.get("missing").is_set());
    }
}
