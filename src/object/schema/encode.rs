//! Encodes responses as protobuf or YAML.
//!
//! Generated Go clients prefer protobuf. Encoding uses the same field numbers from the schema table as
//! decoding.

use std::collections::BTreeMap;

use base64::Engine;

use super::wire::{MAGIC, put_bytes, put_fixed64, put_length, put_varint_field};
use super::{Field, Or, Root, Schemas, Struct, Type, yaml_out};
use crate::object::{Gvk, Map, Value, time};

pub(crate) use super::openapi_protobuf::encode_openapi_v2;

const META_GROUP: &str = "meta.k8s.io";

/// Encodes an object as protobuf with its envelope. Values that do not match the schema are omitted.
pub fn protobuf(gvk: &Gvk, value: &Value, root: Root) -> Vec<u8> {
    wrap_in_envelope(gvk, &encode_root_message(value, root))
}

/// Like [`protobuf`], for a built-in kind or `PartialObjectMetadata`. Returns `None` for other kinds.
pub(crate) fn encode_builtin_object(gvk: &Gvk, value: &Value) -> Option<Vec<u8>> {
    Some(wrap_in_envelope(gvk, &encode_builtin_message(gvk, value)?))
}

/// The bytes before and after the content of a document.
pub(crate) struct Envelope {
    pub(crate) head: Vec<u8>,
    pub(crate) tail: Vec<u8>,
}

impl Envelope {
    pub(crate) fn wrap(&self, content: &[u8]) -> Vec<u8> {
        [&self.head, content, &self.tail].concat()
    }
}

/// The field numbers of a list.
struct ListFields {
    metadata: u16,
    items: u16,
}

impl ListFields {
    fn of(item: &Gvk) -> Self {
        // The `PartialObjectMetadataList` of v1beta1 numbers its two fields the other way round.
        match item.group == META_GROUP && item.version == "v1beta1" {
            true => Self { metadata: 2, items: 1 },
            false => Self { metadata: 1, items: 2 },
        }
    }
}

/// Appends an object of kind `item` to the items of a protobuf list, unless that kind has no schema.
pub(crate) fn append_list_item(item: &Gvk, value: &Value, out: &mut Vec<u8>) -> Option<()> {
    put_bytes(out, ListFields::of(item).items, &encode_builtin_message(item, value)?);
    Some(())
}

/// Returns what surrounds `items_bytes` of the output of [`append_list_item`].
pub(crate) fn list_envelope(item: &Gvk, metadata: &Value, items_bytes: usize) -> Option<Envelope> {
    // An empty list must also fail if its item kind has no schema.
    encode_builtin_message(item, &Value::Null)?;

    let list_meta = super::builtin().root_by_name("meta.v1.ListMeta")?;
    let mut field = Vec::new();
    put_bytes(&mut field, ListFields::of(item).metadata, &encode_root_message(metadata, list_meta));

    let list = Gvk { kind: format!("{}List", item.kind), ..item.clone() };
    let mut envelope = protobuf_envelope(&list, field.len() + items_bytes);
    envelope.head.extend(field);
    Some(envelope)
}

/// Appends a protobuf watch frame: a length prefix and a `WatchEvent`. `object` includes its envelope.
/// It is copied only once, because this runs for each watcher.
pub(crate) fn append_watch_frame(event_type: &str, object: &[u8], out: &mut Vec<u8>) {
    let mut extension_head = Vec::new();
    put_length(&mut extension_head, 1, object.len());

    let mut head = Vec::new();
    put_bytes(&mut head, 1, event_type.as_bytes());
    put_length(&mut head, 2, extension_head.len() + object.len());
    head.extend(extension_head);

    let length = ((head.len() + object.len()) as u32).to_be_bytes();
    out.reserve(length.len() + head.len() + object.len());
    out.extend_from_slice(&length);
    out.extend_from_slice(&head);
    out.extend_from_slice(object);
}

pub(crate) fn encode_builtin_message(gvk: &Gvk, value: &Value) -> Option<Vec<u8>> {
    let schemas = super::builtin();
    if gvk.group != META_GROUP || gvk.kind != "PartialObjectMetadata" {
        return Some(encode_root_message(value, schemas.root(gvk)?));
    }

    let metadata =
        encode_root_message(&value["metadata"], schemas.root_by_name("meta.v1.ObjectMeta")?);
    let mut raw = Vec::new();
    put_bytes(&mut raw, 1, &metadata);
    Some(raw)
}

fn encode_root_message(value: &Value, root: Root) -> Vec<u8> {
    let mut raw = Vec::new();
    if let Value::Object(map) = value {
        ProtobufWriter { schemas: root.schemas }.write_message(root.get(), map, &mut raw);
    }
    raw
}

fn wrap_in_envelope(gvk: &Gvk, raw: &[u8]) -> Vec<u8> {
    protobuf_envelope(gvk, raw.len()).wrap(raw)
}

fn protobuf_envelope(gvk: &Gvk, message_bytes: usize) -> Envelope {
    let mut kind = Vec::new();
    put_bytes(&mut kind, 1, gvk.api_version().as_bytes());
    put_bytes(&mut kind, 2, gvk.kind.as_bytes());

    let mut head = MAGIC.to_vec();
    put_bytes(&mut head, 1, &kind);
    put_length(&mut head, 2, message_bytes);

    // The envelope's contentEncoding and contentType are always present and empty.
    let mut tail = Vec::new();
    put_bytes(&mut tail, 3, b"");
    put_bytes(&mut tail, 4, b"");
    Envelope { head, tail }
}

/// Encodes a value as YAML, indenting lists as kubectl does.
pub fn yaml(value: &Value) -> String {
    yaml_out::to_yaml_document(value, yaml_out::Blocks::AsKubectl)
}

/// Like [`yaml`], but also writes a text with tabs or trailing spaces line by line, for a person to edit.
pub(crate) fn editable_yaml(value: &Value) -> String {
    yaml_out::to_yaml_document(value, yaml_out::Blocks::WherePossible)
}

struct ProtobufWriter<'s> {
    schemas: &'s Schemas,
}

impl ProtobufWriter<'_> {
    fn write_message(&self, definition: &Struct, map: &Map, out: &mut Vec<u8>) {
        // Collect the fields of inlined Go structs first, then write them as nested messages.
        let mut inlined: BTreeMap<[u16; 2], Vec<u8>> = BTreeMap::new();
        for (name, value) in map {
            let Some(field) = definition.field(name).filter(|field| field.numbers[0] != 0) else {
                continue;
            };
            match field.numbers {
                [number, 0, _] => self.write_field(field, number, value, out),
                [outer, number, 0] => {
                    self.write_field(field, number, value, inlined.entry([outer, 0]).or_default());
                }
                [outer, inner, number] => {
                    self.write_field(
                        field,
                        number,
                        value,
                        inlined.entry([outer, inner]).or_default(),
                    );
                }
            }
        }

        let mut outermost: BTreeMap<u16, Vec<u8>> = BTreeMap::new();
        for ([outer, inner], bytes) in inlined {
            let buffer = outermost.entry(outer).or_default();
            match inner {
                0 => buffer.extend_from_slice(&bytes),
                inner => put_bytes(buffer, inner, &bytes),
            }
        }
        for (number, bytes) in outermost {
            put_bytes(out, number, &bytes);
        }
    }

    fn write_field(&self, field: &Field, number: u16, value: &Value, out: &mut Vec<u8>) {
        match (&field.ty, value) {
            (Type::List(list), Value::Array(items)) => {
                for item in items {
                    self.write_value(&list.item, number, item, out);
                }
            }
            (Type::Map(definition), Value::Object(entries)) => {
                for (key, value) in entries {
                    let mut entry = Vec::new();
                    put_bytes(&mut entry, 1, key.as_bytes());
                    match (&definition.item, value) {
                        (Type::List(list), Value::Array(items)) => {
                            let mut inner = Vec::new();
                            for item in items {
                                self.write_value(&list.item, 1, item, &mut inner);
                            }
                            put_bytes(&mut entry, 2, &inner);
                        }
                        (item, value) => self.write_value(item, 2, value, &mut entry),
                    }
                    put_bytes(out, number, &entry);
                }
            }
            (ty, value) => self.write_value(ty, number, value, out),
        }
    }

    fn write_value(&self, ty: &Type, number: u16, value: &Value, out: &mut Vec<u8>) {
        let engine = base64::engine::general_purpose::STANDARD;
        match (ty, value) {
            (Type::Bool, Value::Bool(value)) => put_varint_field(out, number, u64::from(*value)),
            (Type::Int32 | Type::Int64, Value::Number(value)) => {
                put_varint_field(out, number, value.as_i64().unwrap_or(0) as u64);
            }
            (Type::Double, Value::Number(value)) => {
                put_fixed64(out, number, value.as_f64().unwrap_or(0.0).to_bits());
            }
            (Type::String(_), Value::String(text)) => put_bytes(out, number, text.as_bytes()),
            (Type::Bytes, Value::String(text)) => {
                put_bytes(out, number, &engine.decode(text).unwrap_or_default());
            }
            (Type::Struct(id), Value::Object(map)) => {
                let mut inner = Vec::new();
                self.write_message(self.schemas.get(*id), map, &mut inner);
                put_bytes(out, number, &inner);
            }
            (Type::SchemaOr(or, id), value) => {
                put_bytes(out, number, &self.encode_schema_union(*or, *id, value));
            }
            (_, Value::Null) => {}
            (ty, value) => put_bytes(out, number, &encode_wrapper_message(ty, value)),
        }
    }

    fn encode_schema_union(&self, or: Or, id: u32, value: &Value) -> Vec<u8> {
        let mut out = Vec::new();
        let schema = if or == Or::Bool { 2 } else { 1 };
        if or == Or::Bool {
            // `JSONSchemaPropsOrBool.allows` is also true when a schema is given, as upstream.
            put_varint_field(&mut out, 1, u64::from(*value != Value::Bool(false)));
        }

        match value {
            Value::Object(_) => self.write_value(&Type::Struct(id), schema, value, &mut out),
            Value::Array(items) => {
                let item = if or == Or::Strings { Type::String("") } else { Type::Struct(id) };
                for element in items {
                    self.write_value(&item, 2, element, &mut out);
                }
            }
            _ => {}
        }
        out
    }
}

/// Encodes a type that is a message in protobuf but a single value in JSON, such as `Time`.
fn encode_wrapper_message(ty: &Type, value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    match (ty, value) {
        (Type::Time | Type::MicroTime, Value::String(text)) => {
            if let Some(at) = time::parse(text) {
                put_varint_field(&mut out, 1, at.as_nanosecond().div_euclid(1_000_000_000) as u64);
                put_varint_field(&mut out, 2, at.as_nanosecond().rem_euclid(1_000_000_000) as u64);
            }
        }
        (Type::Quantity, Value::String(text)) => put_bytes(&mut out, 1, text.as_bytes()),
        (Type::IntOrString, Value::String(text)) => {
            put_varint_field(&mut out, 1, 1);
            put_varint_field(&mut out, 2, 0);
            put_bytes(&mut out, 3, text.as_bytes());
        }
        (Type::IntOrString, Value::Number(value)) => {
            put_varint_field(&mut out, 1, 0);
            put_varint_field(&mut out, 2, value.as_i64().unwrap_or(0) as u64);
            put_bytes(&mut out, 3, b"");
        }
        (Type::Any | Type::Fields, value) => {
            put_bytes(&mut out, 1, value.to_string().as_bytes());
        }
        _ => {}
    }
    out
}
