//! Converts an OpenAPI v2 document to gnostic's `openapi.v2.Document`, the form that client-go reads.
//!
//! The tables give the field numbers of `OpenAPIv2.proto` for the keys that Kubernetes publishes.

use super::wire::{put_bytes, put_fixed64, put_varint_field};
use crate::object::Value;
use Encoding::{
    AdditionalProperties, Any, Double, Message, Named, Parameter, Plain, Schema, Wrapped,
};

/// Maps the JSON keys of an OpenAPI object to protobuf field numbers and encodings. The key
/// [`EXTENSIONS`] is matched as a prefix.
type Fields = &'static [(&'static str, u16, Encoding)];

const EXTENSIONS: &str = "x-";

/// How a JSON value is encoded in protobuf. An array becomes a repeated field, except with `Any` and
/// `Wrapped`.
enum Encoding {
    /// A string, an integer or a boolean.
    Plain,
    Double,
    /// An arbitrary value, encoded as YAML text in gnostic's `Any` message.
    Any,
    Message(Fields),
    /// A value wrapped in a one-field protobuf message, with that field's number and encoding.
    Wrapped(u16, &'static Encoding),
    /// A JSON map, encoded as a message with one repeated field of name-value pairs. Holds that field's
    /// number and the values' encoding.
    Named(u16, &'static Encoding),
    Schema,
    AdditionalProperties,
    Parameter,
}

const DOCUMENT: Fields = &[
    ("swagger", 1, Plain),
    ("info", 2, Message(&[("title", 1, Plain), ("version", 2, Plain)])),
    ("paths", 8, Named(2, &Message(PATH))),
    ("definitions", 9, Named(1, &Schema)),
    ("security", 12, Named(1, &Wrapped(1, &Plain))),
    ("securityDefinitions", 13, Named(1, &Wrapped(2, &Message(API_KEY)))),
];
const API_KEY: Fields =
    &[("type", 1, Plain), ("name", 2, Plain), ("in", 3, Plain), ("description", 4, Plain)];
const PATH: Fields = &[
    ("get", 2, Message(OPERATION)),
    ("put", 3, Message(OPERATION)),
    ("post", 4, Message(OPERATION)),
    ("delete", 5, Message(OPERATION)),
    ("options", 6, Message(OPERATION)),
    ("head", 7, Message(OPERATION)),
    ("patch", 8, Message(OPERATION)),
    ("parameters", 9, Parameter),
];
const OPERATION: Fields = &[
    ("tags", 1, Plain),
    ("description", 3, Plain),
    ("operationId", 5, Plain),
    ("produces", 6, Plain),
    ("consumes", 7, Plain),
    ("parameters", 8, Parameter),
    ("responses", 9, Named(1, &Wrapped(1, &Message(RESPONSE)))),
    ("schemes", 10, Plain),
    (EXTENSIONS, 13, Any),
];
const RESPONSE: Fields = &[("description", 1, Plain), ("schema", 2, Wrapped(1, &Schema))];
const BODY_PARAMETER: Encoding = Message(&[
    ("description", 1, Plain),
    ("name", 2, Plain),
    ("in", 3, Plain),
    ("required", 4, Plain),
    ("schema", 5, Schema),
]);
const QUERY_PARAMETER: Encoding = Message(&[
    ("required", 1, Plain),
    ("in", 2, Plain),
    ("description", 3, Plain),
    ("name", 4, Plain),
    ("type", 6, Plain),
    ("uniqueItems", 20, Plain),
]);
const PATH_PARAMETER: Encoding = Message(&[
    ("required", 1, Plain),
    ("in", 2, Plain),
    ("description", 3, Plain),
    ("name", 4, Plain),
    ("type", 5, Plain),
    ("uniqueItems", 19, Plain),
]);
const SCHEMA: Fields = &[
    ("$ref", 1, Plain),
    ("format", 2, Plain),
    ("title", 3, Plain),
    ("description", 4, Plain),
    ("default", 5, Any),
    ("multipleOf", 6, Double),
    ("maximum", 7, Double),
    ("exclusiveMaximum", 8, Plain),
    ("minimum", 9, Double),
    ("exclusiveMinimum", 10, Plain),
    ("maxLength", 11, Plain),
    ("minLength", 12, Plain),
    ("pattern", 13, Plain),
    ("maxItems", 14, Plain),
    ("minItems", 15, Plain),
    ("uniqueItems", 16, Plain),
    ("maxProperties", 17, Plain),
    ("minProperties", 18, Plain),
    ("required", 19, Plain),
    ("enum", 20, Any),
    ("additionalProperties", 21, AdditionalProperties),
    ("type", 22, Wrapped(1, &Plain)),
    ("items", 23, Wrapped(1, &Schema)),
    ("allOf", 24, Schema),
    ("properties", 25, Named(1, &Schema)),
    ("externalDocs", 29, Message(&[("description", 1, Plain), ("url", 2, Plain)])),
    ("example", 30, Any),
    (EXTENSIONS, 31, Any),
];

/// Encodes an OpenAPI v2 document as protobuf.
pub(crate) fn encode_openapi_v2(document: &Value) -> Vec<u8> {
    encode_message(DOCUMENT, document)
}

fn encode_message(fields: Fields, object: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (key, value) in object.as_object().into_iter().flatten() {
        let key_in_table = if key.starts_with(EXTENSIONS) { EXTENSIONS } else { key.as_str() };
        match (fields.iter().find(|(name, ..)| *name == key_in_table), value) {
            (Some((EXTENSIONS, number, form)), _) => {
                write_named_entry(&mut out, *number, key, form, value)
            }
            (Some(("enum", number, form)), Value::Array(items)) => {
                items.iter().for_each(|item| write_field(&mut out, *number, form, item));
            }
            (Some((_, number, form)), _) => write_field(&mut out, *number, form, value),
            (None, _) => {}
        }
    }
    out
}

fn write_named_entry(out: &mut Vec<u8>, number: u16, name: &str, form: &Encoding, value: &Value) {
    let mut pair = Vec::new();
    put_bytes(&mut pair, 1, name.as_bytes());
    write_field(&mut pair, 2, form, value);
    put_bytes(out, number, &pair);
}

fn write_field(out: &mut Vec<u8>, number: u16, form: &Encoding, value: &Value) {
    let mut inner = Vec::new();
    match (form, value) {
        (Any, _) => put_bytes(&mut inner, 2, super::encode::yaml(value).as_bytes()),
        (Wrapped(field, form), _) => write_field(&mut inner, *field, form, value),
        (_, Value::Array(items)) => {
            return items.iter().for_each(|item| write_field(out, number, form, item));
        }
        (Plain, Value::String(text)) => return put_bytes(out, number, text.as_bytes()),
        (Plain, Value::Bool(flag)) => return put_varint_field(out, number, u64::from(*flag)),
        (Plain, Value::Number(n)) => {
            return put_varint_field(out, number, n.as_i64().unwrap_or(0) as u64);
        }
        (Double, Value::Number(n)) => {
            return put_fixed64(out, number, n.as_f64().unwrap_or(0.0).to_bits());
        }
        (Message(fields), _) => inner = encode_message(fields, value),
        (Schema, _) => inner = encode_message(SCHEMA, value),
        (Named(field, form), Value::Object(map)) => {
            map.iter()
                .for_each(|(name, value)| write_named_entry(&mut inner, *field, name, form, value));
        }
        (AdditionalProperties, Value::Bool(_)) => write_field(&mut inner, 2, &Plain, value),
        (AdditionalProperties, _) => write_field(&mut inner, 1, &Schema, value),
        (Parameter, _) => {
            let form = match value["in"].as_str() {
                Some("body") => Wrapped(1, &BODY_PARAMETER),
                Some("path") => Wrapped(2, &Wrapped(4, &PATH_PARAMETER)),
                _ => Wrapped(2, &Wrapped(3, &QUERY_PARAMETER)),
            };
            write_field(&mut inner, 1, &form, value);
        }
        (Plain | Double | Named(..), _) => return,
    }

    put_bytes(out, number, &inner);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::schema::wire;

    /// Descends through nested messages by field number, taking the first match at each level.
    fn nested_message_at_path<'a>(message: &'a [u8], path: &[u16]) -> &'a [u8] {
        path.iter().fold(message, |bytes, wanted| {
            let found = wire::FieldReader(bytes).flatten().find(|(number, _)| number == wanted);
            found.unwrap().1.bytes().unwrap()
        })
    }

    #[test]
    fn encoding_uses_gnostic_field_numbers() {
        let bytes = encode_openapi_v2(&json!({
            "paths": {"/a": {"patch": {"parameters": [{"in": "query", "name": "dryRun"}]}}},
            "definitions": {"A": {"x-kinds": [{"kind": "A"}], "properties": {
                "b": {"type": "array", "items": {"enum": ["c", "d"]}}}}}}));
        assert_eq!(nested_message_at_path(&bytes, &[8, 2, 2, 8, 8, 1, 2, 3, 4]), b"dryRun");
        let schema = nested_message_at_path(&bytes, &[9, 1, 2]);
        assert_eq!(nested_message_at_path(schema, &[31, 2, 2]), b"- kind: A\n");
        assert_eq!(nested_message_at_path(schema, &[25, 1, 2, 22, 1]), b"array");
        assert_eq!(nested_message_at_path(schema, &[25, 1, 2, 23, 1, 20, 2]), b"c\n");
    }
}
