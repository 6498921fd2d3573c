//! The schema table: the fields, list types, merge keys, protobuf numbers and defaults of every type.
//!
//! It drives decoding, pruning, defaulting, patching, protobuf and OpenAPI, so no kind needs generated
//! code. Custom resources use the same code.

pub(crate) mod custom;
pub(crate) mod decisions;
pub mod decode;
mod docs;
pub mod encode;
pub(crate) mod openapi;
mod openapi_operations;
mod openapi_protobuf;
mod shape;
mod table;
mod wire;
mod yaml_out;
pub(crate) mod zeros;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::OnceLock;

use super::{Gvk, Value};

/// A type or field name. Built-in kinds borrow it from the embedded table.
pub(crate) type Name = Cow<'static, str>;

/// The schema type of a value.
#[derive(Debug, Clone, PartialEq)]
pub enum Type {
    /// `true` or `false`.
    Bool,
    /// A 32-bit integer.
    Int32,
    /// A 64-bit integer.
    Int64,
    /// A floating-point number.
    Double,
    /// A string, with the name of its Go type, or "" for a plain `string`.
    String(&'static str),
    /// Bytes, encoded as base64 in JSON.
    Bytes,
    /// An RFC 3339 timestamp with second precision.
    Time,
    /// An RFC 3339 timestamp with microsecond precision.
    MicroTime,
    /// A resource quantity, such as `100m`.
    Quantity,
    /// An integer or a string.
    IntOrString,
    /// Arbitrary JSON.
    Any,
    /// A `FieldsV1` set.
    Fields,
    /// A union type such as `JSONSchemaPropsOrBool`: the alternative type, and the struct id of
    /// `JSONSchemaProps`.
    SchemaOr(Or, u32),
    /// A struct, by its id in [`Schemas`].
    Struct(u32),
    /// A JSON array.
    List(Box<List>),
    /// A map with string keys.
    Map(Box<MapOf>),
}

/// The alternative to `JSONSchemaProps` in a union type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Or {
    /// `JSONSchemaPropsOrBool`.
    Bool,
    /// `JSONSchemaPropsOrArray`.
    Array,
    /// `JSONSchemaPropsOrStringArray`.
    Strings,
}

/// A list type.
#[derive(Debug, Clone, PartialEq)]
pub struct List {
    /// The type of the items.
    pub item: Type,
    /// The `x-kubernetes-list-type`.
    pub kind: ListKind,
}

/// How lists merge in server-side apply.
#[derive(Debug, Clone, PartialEq)]
pub enum ListKind {
    /// The list is replaced as a whole.
    Atomic,
    /// A set of scalars, merged by value.
    Set,
    /// An associative list, whose items are identified by these key fields.
    Map(Vec<Name>),
}

/// A map type.
#[derive(Debug, Clone, PartialEq)]
pub struct MapOf {
    /// The type of the values.
    pub item: Type,
    /// Whether server-side apply replaces the map as a whole.
    pub atomic: bool,
}

/// A field's strategic merge patch strategy. The default replaces lists and merges maps.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Strategy {
    /// Merge lists by `key`, or as sets if the items are scalars.
    pub merge: bool,
    /// The field supports `$retainKeys`.
    pub retain_keys: bool,
    /// Replace a map as a whole.
    pub replace: bool,
    /// The merge key of a list, "" when its items are scalars.
    pub key: Name,
}

/// A field of a struct.
#[derive(Debug, Clone)]
pub struct Field {
    /// The field's name in JSON.
    pub name: Name,
    /// The field's schema type.
    pub ty: Type,
    /// Whether OpenAPI lists the field as required.
    pub required: bool,
    /// Whether the Go field is a pointer, so that zero differs from unset. For non-pointer fields,
    /// protobuf encodes unset as zero.
    pub pointer: bool,
    /// Whether an explicit `null` is preserved (custom resources only).
    pub nullable: bool,
    /// The field's `x-kubernetes-map-type` (atomic or granular), which overrides that of its struct type.
    pub atomic: Option<bool>,
    /// The OpenAPI default value.
    pub default: Option<Box<Value>>,
    /// The strategic merge patch strategy, if it is not the default.
    pub(crate) strategy: Option<Box<Strategy>>,
    /// The field's protobuf number, preceded by those of the enclosing messages that JSON inlines. Unused
    /// entries are 0.
    pub numbers: [u16; 3],
    /// The name of the inlined Go struct that declares the field, or "".
    pub holder: &'static str,
}

impl Field {
    /// Returns whether `value` is equivalent to unset: a zero value of a non-pointer field.
    pub(crate) fn is_unset(&self, value: &Value) -> bool {
        let zero = match (&self.ty, value) {
            (Type::Any | Type::Fields, _) | (Type::IntOrString, Value::String(_)) => false,
            (Type::Quantity, Value::String(text)) => text == "0",
            (_, Value::Bool(value)) => !value,
            (_, Value::Number(number)) => number.as_f64() == Some(0.0),
            (_, Value::String(text)) => text.is_empty(),
            _ => false,
        };
        zero && !self.pointer
    }
}

/// An object type with declared fields.
#[derive(Debug, Clone, Default)]
pub struct Struct {
    /// The full name, such as `io.k8s.api.core.v1.Pod`. Empty for custom resource types.
    pub name: Name,
    /// The kinds that have this struct as their top-level type.
    pub kinds: Vec<Gvk>,
    /// The fields, sorted by name.
    pub fields: Vec<Field>,
    /// Whether server-side apply replaces the struct as a whole.
    pub atomic: bool,
    /// Whether unknown fields are preserved instead of pruned.
    pub preserve: bool,
}

impl Struct {
    /// Looks up a field by its JSON name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        // Most names differ in length, so a scan of a short list compares fewer bytes than a search.
        const SCANNED_MAX: usize = 64;
        if self.fields.len() <= SCANNED_MAX {
            return self.fields.iter().find(|field| field.name == name);
        }
        let index = self.fields.binary_search_by(|field| field.name.as_ref().cmp(name)).ok()?;
        self.fields.get(index)
    }

    /// Returns the Go type name used in error messages, such as `DeploymentSpec`.
    pub(crate) fn go_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or("")
    }
}

/// A set of schema types, such as all built-in API types, that refer to each other by id.
#[derive(Debug, Default)]
pub struct Schemas {
    structs: Vec<Struct>,
    by_name: HashMap<Name, u32>,
    by_kind: HashMap<Gvk, u32>,
}

/// Returns the schemas of the built-in kinds, parsing them on first use.
pub fn builtin() -> &'static Schemas {
    static TABLE: OnceLock<Schemas> = OnceLock::new();
    TABLE.get_or_init(|| Schemas::new(table::parse(table::BUILTIN)))
}

impl Schemas {
    /// Indexes `structs` by name and kind. A struct's id is its position.
    pub fn new(structs: Vec<Struct>) -> Self {
        let mut by_name = HashMap::with_capacity(structs.len());
        let mut by_kind = HashMap::new();
        for (id, definition) in (0u32..).zip(&structs) {
            by_name.insert(definition.name.clone(), id);
            for kind in &definition.kinds {
                by_kind.insert(kind.clone(), id);
            }
        }
        Self { structs, by_name, by_kind }
    }

    /// Looks up the top-level schema type of a kind.
    pub fn root(&self, gvk: &Gvk) -> Option<Root<'_>> {
        let (kind, &id) = self.by_kind.get_key_value(gvk)?;
        Some(Root { schemas: self, id, kind: Some(kind) })
    }

    /// Looks up a type by full name (`io.k8s.api.core.v1.PodSpec`) or short name (`core.v1.PodSpec`).
    pub(crate) fn root_by_name(&self, name: &str) -> Option<Root<'_>> {
        let id = match self.by_name.get(name) {
            Some(id) => *id,
            None => *self.by_name.get(table::full_name(name).as_str())?,
        };
        let kinds = &self.get(id).kinds;
        let kind = if let [only] = kinds.as_slice() { Some(only) } else { None };
        Some(Root { schemas: self, id, kind })
    }

    /// Returns the full names of all types.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.structs.iter().map(|definition| definition.name.as_ref())
    }

    /// Returns all kinds that have a schema, in arbitrary order.
    pub fn kinds(&self) -> impl Iterator<Item = &Gvk> {
        self.by_kind.keys()
    }

    /// Returns the type of a struct's field or of a map's entry. An unknown one can have any value.
    pub(crate) fn type_of_field<'a>(&'a self, ty: &'a Type, name: &str) -> &'a Type {
        match ty {
            Type::Struct(id) => self.get(*id).field(name).map_or(&Type::Any, |field| &field.ty),
            Type::Map(map) => &map.item,
            _ => &Type::Any,
        }
    }

    /// Returns the struct with this id. Panics if there is none.
    pub fn get(&self, id: u32) -> &Struct {
        &self.structs[id as usize]
    }
}

/// The top-level type of an object, with the schemas that it refers to.
#[derive(Clone, Copy, Debug)]
pub struct Root<'a> {
    /// The schemas that resolve struct ids.
    pub schemas: &'a Schemas,
    /// The id of the top-level struct.
    pub id: u32,
    /// The GVK by which this schema type was looked up, or else the type's only GVK.
    pub kind: Option<&'a Gvk>,
}

impl<'a> Root<'a> {
    /// Returns the top-level struct.
    pub fn get(&self) -> &'a Struct {
        self.schemas.get(self.id)
    }

    /// Returns the kind name for error messages.
    pub(crate) fn kind_name(&self) -> &'a str {
        self.kind.map_or_else(|| self.get().go_name(), |kind| kind.kind.as_str())
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests;
