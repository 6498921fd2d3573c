//! Checks a parsed tree against a schema type and converts it to a canonical value.
//!
//! JSON, YAML and patched objects all pass through here, so they are treated identically. Rules and
//! messages follow Kubernetes' Go decoder: field names are case-sensitive, `null` means absent, the first
//! type error is reported, and strict decoding errors are collected.

use std::borrow::Cow;

use base64::Engine;

use super::scan::Node;
use super::{scalars, to_node};
use crate::object::schema::{Field, Or, Schemas, Struct, Type};
use crate::object::{Map, Value};

/// Maximum number of strict decoding errors to collect (upstream's limit).
const STRICT_ERRORS_MAX: usize = 100;

/// The reason that a value does not have its schema type. The texts are those of Go's decoder.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Scalar(#[from] scalars::Error),
    #[error("json: cannot unmarshal {found} into Go value of type {expected}")]
    ValueType { found: String, expected: String },
    #[error("json: cannot unmarshal {found} into Go struct field {field} of type {expected}")]
    FieldType { found: String, field: String, expected: String },
    #[error("boolean or JSON schema expected")]
    NeitherBoolNorSchema,
}

/// The errors collected while decoding.
#[derive(Default)]
pub(super) struct DecodeErrors {
    /// The first type mismatch between a value and its schema.
    pub error: Option<Error>,
    /// The strict decoding errors: unknown and duplicate fields.
    pub strict: Vec<String>,
}

/// The decoding state for one body.
pub(super) struct TypedDecoder<'s> {
    pub schemas: &'s Schemas,
    /// Whether unknown and duplicate fields are collected.
    pub strict: bool,
    pub errors: DecodeErrors,
}

/// The current field path, as a linked list on the call stack.
#[derive(Clone, Copy)]
pub(super) struct FieldPath<'p> {
    parent: Option<&'p FieldPath<'p>>,
    step: FieldPathStep<'p>,
}

#[derive(Clone, Copy)]
enum FieldPathStep<'p> {
    Field(&'p Struct, &'p Field),
    Key(&'p str),
    Index(usize),
}

impl FieldPath<'_> {
    /// Formats the path for strict decoding errors: `spec.containers[0].env`.
    fn write_path(&self, out: &mut String) {
        if let Some(parent) = self.parent {
            parent.write_path(out);
        }
        match self.step {
            FieldPathStep::Index(index) => out.push_str(&format!("[{index}]")),
            FieldPathStep::Key(name) => append_field_name(out, name),
            FieldPathStep::Field(_, field) => append_field_name(out, &field.name),
        }
    }

    /// Formats the path of the field `name` below `at`.
    pub(super) fn of_child(at: Option<&FieldPath>, name: &str) -> String {
        let mut path = String::new();
        if let Some(at) = at {
            at.write_path(&mut path);
        }
        append_field_name(&mut path, name);
        path
    }

    /// Formats the path for Go type errors: field and embedded struct names, without indices or keys.
    fn write_go_path(&self, out: &mut String) {
        if let Some(parent) = self.parent {
            parent.write_go_path(out);
        }
        if let FieldPathStep::Field(_, field) = self.step {
            if !field.holder.is_empty() {
                append_field_name(out, field.holder);
            }
            append_field_name(out, &field.name);
        }
    }

    fn enclosing_struct(&self) -> Option<&Struct> {
        match self.step {
            FieldPathStep::Field(definition, _) => Some(definition),
            _ => self.parent?.enclosing_struct(),
        }
    }
}

fn append_field_name(out: &mut String, name: &str) {
    if !out.is_empty() {
        out.push('.');
    }
    out.push_str(name);
}

impl<'s> TypedDecoder<'s> {
    pub(super) fn new(schemas: &'s Schemas, strict: bool) -> Self {
        Self { schemas, strict, errors: DecodeErrors::default() }
    }

    fn record_error(&mut self, error: impl Into<Error>) -> Option<Value> {
        self.errors.error.get_or_insert_with(|| error.into());
        None
    }

    fn record_type_mismatch(
        &mut self,
        what: &str,
        ty: &Type,
        at: Option<&FieldPath>,
    ) -> Option<Value> {
        if self.errors.error.is_some() {
            return None;
        }

        let found = what.to_owned();
        let expected = go_type_name(self.schemas, ty);
        let Some((path, definition)) = at.and_then(|path| Some((path, path.enclosing_struct()?)))
        else {
            return self.record_error(Error::ValueType { found, expected });
        };

        let mut go_path = String::new();
        path.write_go_path(&mut go_path);
        let field = format!("{}.{go_path}", definition.go_name());
        self.record_error(Error::FieldType { found, field, expected })
    }

    fn record_strict_error(&mut self, what: &str, name: &str, at: Option<&FieldPath>) {
        if !self.strict || self.errors.strict.len() >= STRICT_ERRORS_MAX {
            return;
        }

        let text = format!("{what} field {:?}", FieldPath::of_child(at, name));
        if !self.errors.strict.contains(&text) {
            self.errors.strict.push(text);
        }
    }

    /// Converts a parsed JSON or YAML node to the schema type `ty`. Returns `None` for `null` and on
    /// error.
    pub(super) fn decode_value(
        &mut self,
        node: Node,
        ty: &Type,
        at: Option<&FieldPath>,
    ) -> Option<Value> {
        let node = match node {
            Node::Null => return None,
            Node::Plain(text) => scalars::coerce_yaml11_scalar(text, ty),
            other => other,
        };

        match (ty, node) {
            (Type::Bool, Node::Bool(value)) => Some(Value::Bool(value)),
            (Type::String(_), Node::String(text)) => Some(Value::String(text.into_owned())),
            (Type::Int32 | Type::Int64, Node::Number(text)) => {
                match scalars::parse_integer(&text, *ty == Type::Int32) {
                    Some(number) => Some(number.into()),
                    None => self.record_type_mismatch(&format!("number {text}"), ty, at),
                }
            }
            (Type::Double, Node::Number(text)) => match scalars::parse_finite_float(&text) {
                Some(number) => Some(number),
                None => self.record_type_mismatch(&format!("number {text}"), ty, at),
            },
            (Type::Struct(id), Node::Object(fields)) => {
                Some(self.decode_struct(fields, self.schemas.get(*id), at))
            }
            (Type::Map(map), Node::Object(entries)) => {
                Some(self.decode_map(entries, &map.item, at))
            }
            (Type::List(list), Node::Array(items)) => {
                let items = items.into_iter().enumerate().map(|(index, node)| {
                    let path = FieldPath { parent: at, step: FieldPathStep::Index(index) };
                    self.decode_value(node, &list.item, Some(&path))
                        .unwrap_or_else(|| go_zero_value(&list.item))
                });
                Some(Value::Array(items.collect()))
            }
            (Type::Any | Type::Fields, node) => match decode_without_schema(node, &mut |_, _| {}) {
                Ok(value) => Some(value),
                Err(error) => self.record_error(error),
            },
            (Type::SchemaOr(or, id), node) => self.decode_schema_union(*or, *id, node),
            (ty, node) => self.decode_formatted_scalar(node, ty, at),
        }
    }

    /// Like [`Self::decode_value`] for a value in memory, whose maps and strings are kept instead of
    /// rebuilt. Returns false for `null` and on error.
    pub(super) fn conform(&mut self, value: &mut Value, ty: &Type, at: Option<&FieldPath>) -> bool {
        if is_canonical_leaf(value, ty) {
            return true;
        }

        match (ty, value) {
            (Type::Struct(id), Value::Object(map)) => {
                self.conform_struct(map, self.schemas.get(*id), at);
            }
            (Type::Map(map), Value::Object(entries)) => {
                for (name, value) in entries {
                    let path = FieldPath { parent: at, step: FieldPathStep::Key(name) };
                    if !self.conform(value, &map.item, Some(&path)) {
                        *value = go_zero_value(&map.item);
                    }
                }
            }
            (Type::List(list), Value::Array(items)) => {
                for (index, value) in items.iter_mut().enumerate() {
                    let path = FieldPath { parent: at, step: FieldPathStep::Index(index) };
                    if !self.conform(value, &list.item, Some(&path)) {
                        *value = go_zero_value(&list.item);
                    }
                }
            }
            (_, value) => match self.decode_value(to_node(value.take()), ty, at) {
                Some(decoded) => *value = decoded,
                None => return false,
            },
        }
        true
    }

    fn conform_struct(&mut self, map: &mut Map, definition: &Struct, at: Option<&FieldPath>) {
        map.retain(|name, value| match definition.field(name) {
            Some(field) => {
                let path = FieldPath { parent: at, step: FieldPathStep::Field(definition, field) };
                self.conform(value, &field.ty, Some(&path)) || field.nullable
            }
            None if definition.preserve => {
                self.conform(value, &Type::Any, None);
                true
            }
            None => {
                self.record_strict_error("unknown", name, at);
                false
            }
        });
    }

    /// Decodes bytes, timestamps, quantities and int-or-string values. Anything else is a type mismatch.
    fn decode_formatted_scalar(
        &mut self,
        node: Node,
        ty: &Type,
        at: Option<&FieldPath>,
    ) -> Option<Value> {
        match (ty, node) {
            (Type::Bytes, Node::String(text)) => match normalize_base64(&text) {
                Ok(text) => Some(Value::String(text)),
                Err(error) => self.record_error(error),
            },
            (Type::Time | Type::MicroTime, Node::String(text)) => {
                match scalars::canonical_timestamp(&text, ty) {
                    Ok(text) => Some(Value::String(text)),
                    Err(error) => self.record_error(error),
                }
            }
            (Type::Quantity, Node::String(text) | Node::Number(text)) => {
                match scalars::canonical_quantity(&text) {
                    Ok(text) => Some(Value::String(text)),
                    Err(error) => self.record_error(error),
                }
            }
            (Type::Quantity, _) => self.record_error(scalars::Error::Quantity),
            (Type::IntOrString, Node::String(text)) => Some(Value::String(text.into_owned())),
            (Type::IntOrString, Node::Number(text)) => match scalars::parse_integer(&text, true) {
                Some(number) => Some(number.into()),
                None => self.record_type_mismatch(&format!("number {text}"), &Type::Int32, None),
            },
            // These types have their own `UnmarshalJSON` in Go, so their errors carry no field path.
            (Type::IntOrString, node) => {
                self.record_type_mismatch(type_name(&node), &Type::Int32, None)
            }
            (Type::Time | Type::MicroTime, node) => {
                self.record_type_mismatch(type_name(&node), &Type::String(""), None)
            }
            (ty, node) => self.record_type_mismatch(type_name(&node), ty, at),
        }
    }

    fn decode_struct(
        &mut self,
        fields: Vec<(Cow<str>, Node)>,
        definition: &Struct,
        at: Option<&FieldPath>,
    ) -> Value {
        let mut map = Map::new();
        // A null field is left out of the map, but a second occurrence is still a duplicate.
        let mut nulls: Vec<&str> = Vec::new();

        for (name, node) in fields {
            let Some(field) = definition.field(&name) else {
                if definition.preserve {
                    let value = decode_without_schema(node, &mut |_, _| {}).unwrap_or_default();
                    map.insert(name.into_owned(), value);
                } else {
                    self.record_strict_error("unknown", &name, at);
                }
                continue;
            };

            if map.contains_key(name.as_ref()) || nulls.contains(&field.name.as_ref()) {
                self.record_strict_error("duplicate", &name, at);
            }

            let path = FieldPath { parent: at, step: FieldPathStep::Field(definition, field) };
            match self.decode_value(node, &field.ty, Some(&path)) {
                Some(value) => {
                    map.insert(name.into_owned(), value);
                }
                None if field.nullable => {
                    map.insert(name.into_owned(), Value::Null);
                }
                None if nulls.contains(&field.name.as_ref()) => {}
                None => nulls.push(&field.name),
            }
        }
        Value::Object(map)
    }

    fn decode_map(
        &mut self,
        entries: Vec<(Cow<str>, Node)>,
        item: &Type,
        at: Option<&FieldPath>,
    ) -> Value {
        let mut map = Map::new();
        for (name, node) in entries {
            if map.contains_key(name.as_ref()) {
                self.record_strict_error("duplicate", &name, at);
            }

            let path = FieldPath { parent: at, step: FieldPathStep::Key(&name) };
            let value =
                self.decode_value(node, item, Some(&path)).unwrap_or_else(|| go_zero_value(item));
            map.insert(name.into_owned(), value);
        }
        Value::Object(map)
    }

    fn decode_schema_union(&mut self, or: Or, id: u32, node: Node) -> Option<Value> {
        // Upstream decodes `JSONSchemaPropsOr*` unions non-strictly and without a field path.
        let strict = std::mem::replace(&mut self.strict, false);
        let item = match or {
            Or::Strings => Type::String(""),
            _ => Type::Struct(id),
        };

        let value = match node {
            Node::Object(_) => self.decode_value(node, &Type::Struct(id), None),
            Node::Bool(value) if or == Or::Bool => Some(Value::Bool(value)),
            Node::Array(items) if or != Or::Bool => {
                let items = items.into_iter().map(|node| {
                    self.decode_value(node, &item, None).unwrap_or_else(|| go_zero_value(&item))
                });
                Some(Value::Array(items.collect()))
            }
            _ if or == Or::Bool => self.record_error(Error::NeitherBoolNorSchema),
            node => self.record_type_mismatch(type_name(&node), &Type::Struct(id), None),
        };

        self.strict = strict;
        value
    }
}

/// Returns whether `ty` has no fields or items to check, and decoding would not change `value`.
fn is_canonical_leaf(value: &Value, ty: &Type) -> bool {
    match (ty, value) {
        (Type::Bool, Value::Bool(_)) | (Type::String(_), Value::String(_)) => true,
        (Type::Int64, Value::Number(number)) => number.is_i64(),
        (Type::Int32, Value::Number(number)) => {
            number.as_i64().is_some_and(|number| i32::try_from(number).is_ok())
        }
        (Type::Any | Type::Fields, value) => !value.is_null() && !has_huge_integer(value),
        _ => false,
    }
}

/// Returns whether `value` contains an integer that Go can only hold as a float.
fn has_huge_integer(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.is_u64() && !number.is_i64(),
        Value::Array(items) => items.iter().any(has_huge_integer),
        Value::Object(map) => map.values().any(has_huge_integer),
        _ => false,
    }
}

/// Returns Go's name for a JSON type, as used in unmarshal errors.
pub(super) fn type_name(node: &Node) -> &'static str {
    match node {
        Node::Null => "null",
        Node::Bool(_) => "bool",
        Node::Number(_) => "number",
        Node::String(_) | Node::Plain(_) => "string",
        Node::Array(_) => "array",
        Node::Object(_) => "object",
    }
}

/// Returns the zero value that replaces `null` in a list or map.
fn go_zero_value(ty: &Type) -> Value {
    match ty {
        Type::Bool => Value::Bool(false),
        Type::Int32 | Type::Int64 | Type::IntOrString => Value::from(0),
        Type::Double => Value::from(0.0),
        Type::String(_) | Type::Bytes => Value::from(""),
        Type::Quantity => Value::from("0"),
        Type::Struct(_) | Type::SchemaOr(..) => Value::Object(Map::new()),
        _ => Value::Null,
    }
}

/// Converts a parsed node to a JSON value without a schema, preserving integers. Reports each duplicate
/// key and its parent path to the `duplicate` callback.
pub(super) fn decode_without_schema(
    node: Node,
    duplicate: &mut dyn FnMut(Option<&FieldPath>, &str),
) -> Result<Value, scalars::Error> {
    convert_untyped_node(node, None, duplicate)
}

fn convert_untyped_node(
    node: Node,
    at: Option<&FieldPath>,
    duplicate: &mut dyn FnMut(Option<&FieldPath>, &str),
) -> Result<Value, scalars::Error> {
    Ok(match node {
        Node::Null => Value::Null,
        Node::Bool(value) => Value::Bool(value),
        Node::String(text) | Node::Plain(text) => Value::String(text.into_owned()),
        Node::Number(text) => scalars::parse_untyped_number(&text)?,
        Node::Array(items) => {
            let mut list = Vec::with_capacity(items.len());
            for (index, item) in items.into_iter().enumerate() {
                let path = FieldPath { parent: at, step: FieldPathStep::Index(index) };
                list.push(convert_untyped_node(item, Some(&path), duplicate)?);
            }
            Value::Array(list)
        }
        Node::Object(fields) => {
            let mut map = Map::new();
            for (name, item) in fields {
                if map.contains_key(name.as_ref()) {
                    duplicate(at, &name);
                }
                let path = FieldPath { parent: at, step: FieldPathStep::Key(&name) };
                let value = convert_untyped_node(item, Some(&path), duplicate)?;
                map.insert(name.into_owned(), value);
            }
            Value::Object(map)
        }
    })
}

fn normalize_base64(text: &str) -> Result<String, scalars::Error> {
    let engine = base64::engine::general_purpose::STANDARD;
    let clean: Cow<str> = match text.contains(['\r', '\n']) {
        true => text.replace(['\r', '\n'], "").into(),
        false => text.into(),
    };

    match engine.decode(clean.as_ref()) {
        Ok(_) => Ok(clean.into_owned()),
        Err(error) => {
            let offset = match error {
                base64::DecodeError::InvalidByte(at, _)
                | base64::DecodeError::InvalidLastSymbol(at, _) => at,
                _ => clean.len(),
            };
            Err(scalars::Error::Base64 { offset })
        }
    }
}

/// Returns the Go name of a type, for error messages.
fn go_type_name(schemas: &Schemas, ty: &Type) -> String {
    let type_name = match ty {
        Type::Bool => "bool",
        Type::Int32 => "int32",
        Type::Int64 => "int64",
        Type::Double => "float64",
        Type::String("") => "string",
        Type::String(name) => name,
        Type::Bytes => "[]uint8",
        Type::Time => "v1.Time",
        Type::MicroTime => "v1.MicroTime",
        Type::Quantity => "resource.Quantity",
        Type::IntOrString => "intstr.IntOrString",
        Type::Any => "runtime.RawExtension",
        Type::Fields => "v1.FieldsV1",
        Type::SchemaOr(_, id) | Type::Struct(id) => {
            let name = &schemas.get(*id).name;
            let start = name.rmatch_indices('.').nth(1).map_or(0, |(at, _)| at + 1);
            return name[start..].to_owned();
        }
        Type::List(list) => return format!("[]{}", go_type_name(schemas, &list.item)),
        Type::Map(map) if map.item == Type::Quantity => "v1.ResourceList",
        Type::Map(map) => return format!("map[string]{}", go_type_name(schemas, &map.item)),
    };
    type_name.to_owned()
}
