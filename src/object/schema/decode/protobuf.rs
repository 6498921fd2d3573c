//! Decodes protobuf bodies using the field numbers in the schema table.
//!
//! Zero values are dropped. Go encodes every non-pointer field in protobuf but omits zeros in JSON, and
//! both encodings must produce the same object.

use std::cell::RefCell;

use base64::Engine;

use super::weight::{TooHeavy, Weight};
use super::{scalars, scan};
use crate::object::schema::wire::{self, FieldPayload, FieldReader, MAGIC};
use crate::object::schema::{Field, MapOf, Or, Root, Schemas, Struct, Type};
use crate::object::{GroupVersion, Gvk, Map, Status, Value, time};
use crate::stdx::limits::BODY_DEPTH_MAX;

/// The earliest time that RFC 3339 can express.
const YEAR_ZERO_SECONDS: i64 = -62_167_219_200;

/// The reason that a protobuf body cannot be decoded.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    MissingPrefix,
    #[error("unexpected GroupVersion string: {0}")]
    GroupVersion(String),
    #[error("exceeded max depth")]
    TooDeep,
    #[error("json: unsupported value: NaN or infinite")]
    NotFinite,
    #[error("proto: a list inside a list")]
    NestedList,
    #[error("a time is outside of the years 0 to 9999")]
    TimeOutOfRange,
    #[error(transparent)]
    Time(#[from] jiff::Error),
    #[error(transparent)]
    Wire(#[from] wire::Error),
    #[error(transparent)]
    Scalar(#[from] scalars::Error),
    /// The JSON in a `RawExtension` or `FieldsV1` is malformed.
    #[error(transparent)]
    Json(#[from] scan::Error),
    #[error(transparent)]
    TooHeavy(#[from] TooHeavy),
}

/// Decodes a protobuf object and its envelope. `root_of` looks up the schema for the envelope's GVK,
/// whose parts are empty if the envelope omits them.
pub fn protobuf<'r>(
    body: &[u8],
    root_of: &dyn Fn(&Gvk) -> Option<Root<'r>>,
) -> Result<(Gvk, Value), Status> {
    let (declared, raw) =
        parse_unknown_envelope(body).map_err(|error| Status::bad_request(error.to_string()))?;
    let Some(root) = root_of(&declared) else {
        return Err(Status::bad_request(format!(
            "no kind {:?} is registered for version {:?} in scheme \
             \"pkg/api/legacyscheme/scheme.go:30\"",
            declared.kind,
            declared.api_version()
        )));
    };
    let gvk = match root.kind {
        Some(kind) if declared.kind.is_empty() => kind.clone(),
        _ => declared,
    };

    let mut map = Map::new();
    let reader = ProtobufDecoder { schemas: root.schemas, weight: Weight::new(true).into() };
    reader.decode_message(root.get(), 0, &[], raw, &mut map).map_err(|error| {
        Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: {error}",
            gvk.kind,
            gvk.version,
            root.kind_name()
        ))
    })?;

    map.insert("apiVersion".to_owned(), gvk.api_version().into());
    map.insert("kind".to_owned(), gvk.kind.clone().into());
    Ok((gvk, Value::Object(map)))
}

/// Parses the `runtime.Unknown` envelope into the GVK and the raw object.
fn parse_unknown_envelope(body: &[u8]) -> Result<(Gvk, &[u8]), Error> {
    let body = body.strip_prefix(MAGIC).ok_or(Error::MissingPrefix)?;

    let mut api_version = String::new();
    let mut kind = String::new();
    let mut raw = &[][..];
    for field in FieldReader(body) {
        match field? {
            (1, payload) => {
                for field in FieldReader(payload.bytes()?) {
                    match field? {
                        (1, payload) => api_version = payload.text()?,
                        (2, payload) => kind = payload.text()?,
                        _ => {}
                    }
                }
            }
            (2, payload) => raw = payload.bytes()?,
            _ => {}
        }
    }

    let version = match GroupVersion::parse(&api_version) {
        Some(version) => version,
        None if api_version.is_empty() => GroupVersion::new("", ""),
        None => return Err(Error::GroupVersion(api_version)),
    };
    Ok((Gvk::new(version.group, version.version, kind), raw))
}

struct ProtobufDecoder<'s> {
    schemas: &'s Schemas,
    weight: RefCell<Weight>,
}

impl ProtobufDecoder<'_> {
    /// Decodes a protobuf message into a JSON object. `prefix` holds the field numbers of the enclosing
    /// messages that JSON inlines.
    fn decode_message(
        &self,
        definition: &Struct,
        depth: usize,
        prefix: &[u16],
        bytes: &[u8],
        map: &mut Map,
    ) -> Result<(), Error> {
        if depth > BODY_DEPTH_MAX {
            return Err(Error::TooDeep);
        }

        let level = prefix.len();
        for item in FieldReader(bytes) {
            let (number, payload) = item?;
            let known = definition.fields.iter().find(|field| {
                field.numbers.get(level) == Some(&number) && field.numbers.starts_with(prefix)
            });
            let Some(field) = known else { continue };

            if field.numbers.get(level + 1).is_some_and(|inner| *inner != 0) {
                let mut inner = prefix.to_vec();
                inner.push(number);
                self.decode_message(definition, depth + 1, &inner, payload.bytes()?, map)?;
            } else {
                self.decode_field(field, depth, payload, map)?;
            }
        }
        Ok(())
    }

    fn decode_field(
        &self,
        field: &Field,
        depth: usize,
        payload: FieldPayload,
        map: &mut Map,
    ) -> Result<(), Error> {
        let name = field.name.as_ref();
        match &field.ty {
            Type::List(list) => {
                let packed = matches!(list.item, Type::Bool | Type::Int32 | Type::Int64);

                // In protobuf, a list without items is the same as no list.
                if packed && matches!(payload, FieldPayload::Bytes([])) {
                    return Ok(());
                }

                let slot = map.entry(name).or_insert_with(|| Value::Array(Vec::new()));
                let Value::Array(items) = slot else { return Ok(()) };

                match payload {
                    FieldPayload::Bytes(bytes) if packed => {
                        let mut rest = FieldReader(bytes);
                        while !rest.0.is_empty() {
                            self.weight.borrow_mut().add_item()?;
                            let number = FieldPayload::Varint(rest.read_varint()?);
                            items.push(self.decode_value(&list.item, depth, number)?);
                        }
                    }
                    payload => {
                        self.weight.borrow_mut().add_item()?;
                        if matches!(list.item, Type::Struct(_)) {
                            self.weight.borrow_mut().add_map()?;
                        }
                        items.push(self.decode_value(&list.item, depth, payload)?);
                    }
                }
            }
            Type::Map(definition) => {
                let slot = map.entry(name).or_insert_with(|| Value::Object(Map::new()));
                let Value::Object(entries) = slot else { return Ok(()) };

                self.weight.borrow_mut().add_entry(entries.len())?;
                let (key, value) = self.decode_map_entry(definition, depth, payload.bytes()?)?;
                entries.insert(key, value);
            }
            ty => {
                let value = self.decode_value(ty, depth, payload)?;
                let keep = field.required || !field.is_unset(&value);
                if keep && !value.is_null() {
                    map.insert(name.to_owned(), value);
                }
            }
        }
        Ok(())
    }

    fn decode_map_entry(
        &self,
        definition: &MapOf,
        depth: usize,
        bytes: &[u8],
    ) -> Result<(String, Value), Error> {
        let mut key = String::new();
        let mut value = None;
        for field in FieldReader(bytes) {
            match field? {
                (1, payload) => key = payload.text()?,
                // A list-valued map entry is wrapped in a message with a repeated `items` field.
                (2, payload) => match &definition.item {
                    Type::List(list) => {
                        let mut items = Vec::new();
                        for item in FieldReader(payload.bytes()?) {
                            self.weight.borrow_mut().add_item()?;
                            items.push(self.decode_value(&list.item, depth + 1, item?.1)?);
                        }
                        value = Some(Value::Array(items));
                    }
                    item => value = Some(self.decode_value(item, depth + 1, payload)?),
                },
                _ => {}
            }
        }

        let value = match value {
            Some(value) => value,
            None => match &definition.item {
                Type::List(_) => Value::Array(Vec::new()),
                Type::String(_) => Value::from(""),
                item => {
                    self.decode_value(item, depth + 1, FieldPayload::Bytes(&[])).unwrap_or_default()
                }
            },
        };
        Ok((key, value))
    }

    fn decode_value(&self, ty: &Type, depth: usize, payload: FieldPayload) -> Result<Value, Error> {
        // Go also encodes the fields that are unset, and those are dropped again.
        if !matches!(payload, FieldPayload::Bytes([]) | FieldPayload::Varint(0)) {
            self.weight.borrow_mut().add_scalar()?;
        }

        Ok(match ty {
            Type::Bool => Value::Bool(payload.varint()? != 0),
            Type::Int32 => Value::from(payload.varint()? as i32),
            Type::Int64 => Value::from(payload.varint()? as i64),
            Type::Double => scalars::parse_finite_float(&payload.double()?.to_string())
                .ok_or(Error::NotFinite)?,
            Type::String(_) => Value::String(payload.text()?),
            Type::Bytes => {
                let engine = base64::engine::general_purpose::STANDARD;
                Value::String(engine.encode(payload.bytes()?))
            }
            Type::Time | Type::MicroTime => decode_timestamp(ty, payload.bytes()?)?,
            Type::Quantity => {
                let text = first_field_string(payload.bytes()?)?;
                let text = if text.is_empty() { "0" } else { text.as_str() };
                Value::String(scalars::canonical_quantity(text)?)
            }
            Type::IntOrString => int_or_string(payload.bytes()?)?,
            Type::Any | Type::Fields => match first_field_bytes(payload.bytes()?)? {
                [] => Value::Null,
                raw => {
                    let node = scan::parse_json(raw)?;
                    self.weight.borrow_mut().add_tree(&node)?;
                    super::conform::decode_without_schema(node, &mut |_, _| {})?
                }
            },
            Type::Struct(id) => self.decode_struct(*id, depth, payload.bytes()?)?,
            Type::SchemaOr(or, id) => {
                self.decode_schema_union(*or, *id, depth, payload.bytes()?)?
            }
            Type::List(_) | Type::Map(_) => return Err(Error::NestedList),
        })
    }

    fn decode_struct(&self, id: u32, depth: usize, bytes: &[u8]) -> Result<Value, Error> {
        let mut map = Map::new();
        self.decode_message(self.schemas.get(id), depth + 1, &[], bytes, &mut map)?;
        Ok(Value::Object(map))
    }

    fn decode_schema_union(
        &self,
        or: Or,
        id: u32,
        depth: usize,
        bytes: &[u8],
    ) -> Result<Value, Error> {
        let mut allows = false;
        let mut schema = None;
        let mut items = Vec::new();
        for field in FieldReader(bytes) {
            match (or, field?) {
                (Or::Bool, (1, payload)) => allows = payload.varint()? != 0,
                (Or::Bool, (2, payload)) | (Or::Array | Or::Strings, (1, payload)) => {
                    schema = Some(self.decode_struct(id, depth + 1, payload.bytes()?)?);
                }
                (Or::Array, (2, payload)) => {
                    items.push(self.decode_struct(id, depth + 1, payload.bytes()?)?);
                }
                (Or::Strings, (2, payload)) => items.push(Value::String(payload.text()?)),
                _ => {}
            }
        }

        Ok(match (or, schema) {
            (_, Some(schema)) if items.is_empty() => schema,
            (Or::Bool, _) => Value::Bool(allows),
            _ => Value::Array(items),
        })
    }
}

/// Returns the payload of a protobuf message's field number 1, or an empty slice if it is absent.
fn first_field_bytes(bytes: &[u8]) -> Result<&[u8], wire::Error> {
    for field in FieldReader(bytes) {
        if let (1, payload) = field? {
            return payload.bytes();
        }
    }
    Ok(&[])
}

fn first_field_string(bytes: &[u8]) -> Result<String, Error> {
    Ok(String::from_utf8_lossy(first_field_bytes(bytes)?).into_owned())
}

fn decode_timestamp(ty: &Type, bytes: &[u8]) -> Result<Value, Error> {
    let mut seconds = 0i64;
    let mut nanos = 0i32;
    for field in FieldReader(bytes) {
        match field? {
            (1, payload) => seconds = payload.varint()? as i64,
            (2, payload) => nanos = payload.varint()? as i32,
            _ => {}
        }
    }

    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    if seconds < YEAR_ZERO_SECONDS || nanos < 0 {
        return Err(Error::TimeOutOfRange);
    }

    let at = jiff::Timestamp::new(seconds, nanos)?;
    Ok(Value::String(if *ty == Type::MicroTime { time::micros(at) } else { time::seconds(at) }))
}

fn int_or_string(bytes: &[u8]) -> Result<Value, Error> {
    let mut is_text = false;
    let mut number = 0;
    let mut text = String::new();
    for field in FieldReader(bytes) {
        match field? {
            (1, payload) => is_text = payload.varint()? == 1,
            (2, payload) => number = payload.varint()? as i32,
            (3, payload) => text = payload.text()?,
            _ => {}
        }
    }
    Ok(if is_text { Value::String(text) } else { Value::from(number) })
}
