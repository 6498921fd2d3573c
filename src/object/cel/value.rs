//! CEL runtime values. The input JSON is borrowed, and converted one scalar at a time as it is read.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};

use super::check::{VARIABLES, is_apply_type};
use super::library::{self, time};
use super::meter::CostMeter;
use super::tree::RegexLiteral;
use super::types::{DEVICE_DOMAINS, DYN};
use super::{
    AuthorizationAttributes, AuthorizationDecision, Result, Type, evaluation_error,
    no_such_overload_error,
};
use crate::object::quantity::Quantity;
use crate::object::{Map, Value};

/// The deepest nesting of computed lists, maps and optionals.
const NESTING_MAX: u8 = 100;

/// A CEL value; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Str(StringValue<'a>),
    Bytes(Rc<[u8]>),
    /// A duration in nanoseconds.
    Duration(i64),
    Timestamp(time::Timestamp),
    /// A list borrowed from the input JSON, with its CEL type.
    JsonList(&'a [Value], &'a Type),
    /// A map or object borrowed from the input JSON, with its CEL type.
    JsonMap(&'a Map, &'a Type),
    List(Rc<ComputedCollection<'a, Vec<Val<'a>>>>),
    Map(Rc<ComputedCollection<'a, BTreeMap<MapKey<'a>, Val<'a>>>>),
    Optional(Option<Rc<Val<'a>>>),
    Type(&'a str),
    Pattern(&'a RegexLiteral),
    Variables,
    Quantity(Rc<Quantity>),
    Semver(Rc<semver::Version>),
    Ip(IpAddr),
    Cidr(ipnet::IpNet),
    Url(Rc<library::url::Url>),
    Format(&'static str),
    /// The CEL `authorizer` variable, or a partly built authorization check such as
    /// `authorizer.group('')`.
    Access(Rc<AuthorizationAttributes>),
    Verdict(Rc<AuthorizationDecision>),
}

/// A list or map created during evaluation rather than borrowed from the input.
#[derive(Debug)]
pub(crate) struct ComputedCollection<'a, T> {
    pub content: T,
    /// The collection's CEL type, which distinguishes a set from a list, and an object from a map.
    pub ty: &'a Type,
    depth: u8,
}

#[derive(Clone, Debug)]
pub(crate) enum StringValue<'a> {
    Borrowed(&'a str),
    Shared(Rc<str>),
}

impl std::ops::Deref for StringValue<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

/// A map key, with the ordering defined in the `compare` module.
#[derive(Clone, Debug)]
pub(crate) struct MapKey<'a>(pub Val<'a>);

impl From<bool> for Val<'_> {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

fn checked_nesting_depth(deepest: Option<u8>) -> Result<u8> {
    match deepest.unwrap_or(0) {
        NESTING_MAX.. => {
            Err(evaluation_error(format!("value is nested more than {NESTING_MAX} levels deep")))
        }
        depth => Ok(depth + 1),
    }
}

impl<'a> Val<'a> {
    /// Converts a JSON value that has no schema to a CEL value.
    pub(crate) fn from_untyped_json(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::Number(number) => match number.as_i64() {
                Some(whole) => Self::Int(whole),
                None => Self::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::String(text) => Self::Str(StringValue::Borrowed(text)),
            Value::Array(items) => Self::JsonList(items, &DYN),
            Value::Object(map) => Self::JsonMap(map, &DYN),
        }
    }

    /// Converts a JSON value to a CEL value of type `ty`. For example, a `date-time` string becomes a
    /// timestamp.
    pub(super) fn from_typed_json(value: &'a Value, ty: &'a Type) -> Result<Self> {
        let invalid =
            |what: &str, text: &str| evaluation_error(format!("Invalid {what} {text:.100}"));
        Ok(match (Self::from_untyped_json(value), ty) {
            (Self::JsonList(items, _), _) => Self::JsonList(items, ty),
            (Self::JsonMap(map, _), _) => Self::JsonMap(map, ty),
            (Self::Int(whole), Type::Double) => Self::Double(whole as f64),
            (Self::Double(number), Type::Int) if number.fract() == 0.0 => Self::Int(number as i64),
            (Self::Str(text), Type::Duration) => Self::Duration(
                time::parse_openapi_duration(&text).ok_or_else(|| invalid("duration", &text))?,
            ),
            (Self::Str(text), Type::Timestamp { .. }) => {
                let time = time::parse_rfc3339_timestamp(&text)
                    .or_else(|| text.parse().ok().map(time::Timestamp::in_utc));
                Self::Timestamp(time.ok_or_else(|| invalid("date-time formatted string", &text))?)
            }
            (Self::Str(text), Type::Bytes(_)) => {
                let bytes = STANDARD.decode(&*text).or_else(|_| URL_SAFE.decode(&*text));
                Self::Bytes(bytes.map_err(|_| invalid("byte formatted string", &text))?.into())
            }
            (value, _) => value,
        })
    }

    pub(super) fn string(text: impl Into<Rc<str>>) -> Self {
        Self::Str(StringValue::Shared(text.into()))
    }

    pub(super) fn list(items: Vec<Self>) -> Result<Self> {
        Self::list_with_type(items, &DYN)
    }

    pub(super) fn list_with_type(content: Vec<Self>, ty: &'a Type) -> Result<Self> {
        let depth = checked_nesting_depth(content.iter().map(Self::depth).max())?;
        Ok(Self::List(Rc::new(ComputedCollection { content, ty, depth })))
    }

    pub(super) fn map(content: BTreeMap<MapKey<'a>, Self>, ty: &'a Type) -> Result<Self> {
        let depth = checked_nesting_depth(content.values().map(Self::depth).max())?;
        Ok(Self::Map(Rc::new(ComputedCollection { content, ty, depth })))
    }

    pub(super) fn optional(value: Option<Self>) -> Result<Self> {
        checked_nesting_depth(value.as_ref().map(Self::depth))?;
        Ok(Self::Optional(value.map(Rc::new)))
    }

    fn depth(&self) -> u8 {
        match self {
            Self::List(list) => list.depth,
            Self::Map(map) => map.depth,
            Self::Optional(Some(inner)) => inner.depth() + 1,
            _ => 0,
        }
    }

    pub(crate) fn try_as_str(&self) -> Result<&str> {
        let Self::Str(text) = self else { return Err(no_such_overload_error()) };
        Ok(text)
    }

    pub(super) fn try_as_int(&self) -> Result<i64> {
        let Self::Int(number) = self else { return Err(no_such_overload_error()) };
        Ok(*number)
    }

    pub(super) fn try_as_bool(&self) -> Result<bool> {
        let Self::Bool(value) = self else { return Err(no_such_overload_error()) };
        Ok(*value)
    }

    /// Returns the value inside a CEL optional, or `None` if it is empty.
    pub(super) fn try_as_optional(&self) -> Result<Option<Self>> {
        let Self::Optional(inner) = self else { return Err(no_such_overload_error()) };
        Ok(inner.as_deref().cloned())
    }

    pub(super) fn is_list(&self) -> bool {
        matches!(self, Self::List(_) | Self::JsonList(..))
    }

    pub(super) fn is_map(&self) -> bool {
        matches!(self, Self::Map(_) | Self::JsonMap(..))
    }

    /// The number of items, entries or bytes; 1 for a scalar.
    pub(super) fn length_or_one(&self) -> usize {
        match self {
            Self::Str(text) => text.len(),
            Self::Pattern(pattern) => pattern.source.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::JsonList(items, _) => items.len(),
            Self::JsonMap(map, _) => map.len(),
            Self::List(list) => list.content.len(),
            Self::Map(map) => map.content.len(),
            _ => 1,
        }
    }

    /// Returns the list item at index `at`. Panics if the index is out of bounds.
    pub(super) fn item(&self, at: usize) -> Result<Self> {
        match self {
            Self::JsonList(items, ty) => Self::from_typed_json(&items[at], ty.child_type("")),
            Self::List(list) => Ok(list.content[at].clone()),
            _ => Err(no_such_overload_error()),
        }
    }

    pub(crate) fn items(
        &self,
    ) -> Result<impl DoubleEndedIterator<Item = Result<Self>> + ExactSizeIterator> {
        if !self.is_list() {
            return Err(no_such_overload_error());
        }
        Ok((0..self.length_or_one()).map(|at| self.item(at)))
    }

    /// The keys and values of a map, or the positions and items of a list.
    pub(super) fn entries(&self) -> Result<Box<dyn Iterator<Item = Result<(Self, Self)>> + '_>> {
        Ok(match self {
            &Self::JsonMap(map, ty) => Box::new(map.iter().map(move |(key, value)| {
                Ok((
                    Self::Str(StringValue::Borrowed(key)),
                    Self::from_typed_json(value, ty.child_type(key))?,
                ))
            })),
            Self::Map(map) => {
                Box::new(map.content.iter().map(|(key, value)| Ok((key.0.clone(), value.clone()))))
            }
            _ => Box::new(self.items()?.zip(0..).map(|(item, at)| Ok((Self::Int(at), item?)))),
        })
    }

    /// Looks up a map entry or an object field. An object field that is null counts as absent.
    pub(super) fn get(&self, key: &Self) -> Result<Option<Self>> {
        let found = match (self, key) {
            (Self::Map(map), _) => return Ok(map.content.get(&MapKey(key.clone())).cloned()),
            (&Self::JsonMap(map, Type::Object(object)), Self::Str(name)) => (object
                .field_by_identifier(name))
            .and_then(|(name, ty)| Some((map.get(name).filter(|it| !it.is_null())?, ty))),
            (&Self::JsonMap(map, ty), Self::Str(name)) => {
                map.get(&**name).zip(Some(ty.child_type("")))
            }
            _ => None,
        };
        found.map(|(value, ty)| Self::from_typed_json(value, ty)).transpose()
    }

    /// Like [`Self::get`], but a device has an empty map for each domain that it does not mention.
    pub(super) fn get_or_default(&self, key: &Self) -> Result<Option<Self>> {
        match (self.get(key)?, self) {
            (None, Self::Map(map)) if std::ptr::eq(map.ty, &DEVICE_DOMAINS) => {
                Self::map(BTreeMap::new(), &DYN).map(Some)
            }
            (found, _) => Ok(found),
        }
    }

    /// Returns the name of the value's type, as CEL's `type()` reports it.
    pub(crate) fn type_name(&self) -> &'a str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Str(_) | Self::Pattern(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::JsonList(..) | Self::List(_) => "list",
            Self::JsonMap(..) => "map",
            Self::Map(map) => match map.ty {
                Type::Object(object) => &object.name,
                _ => "map",
            },
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Variables => VARIABLES,
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Access(_) => super::AUTHORIZER,
            Self::Verdict(_) => "kubernetes.authorization.Decision",
        }
    }

    /// Converts the result of a mutation expression to JSON. The type name of each nested object must
    /// match its field path, as in `Object.spec`.
    pub(crate) fn to_json(&self) -> Result<Value> {
        self.to_json_metered(None, &mut CostMeter::default())
    }

    fn to_json_metered(&self, path: Option<&str>, meter: &mut CostMeter) -> Result<Value> {
        // A JSON value takes several times the memory of a CEL value.
        meter.charge_bytes(256 + 8 * self.length_or_one() + path.map_or(0, str::len))?;
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(value) => (*value).into(),
            Self::Int(number) => (*number).into(),
            Self::Uint(number) => (*number).into(),
            Self::Double(number) if *number == (*number as i64) as f64 => (*number as i64).into(),
            Self::Double(number) if number.is_finite() => (*number).into(),
            Self::Bytes(bytes) => STANDARD.encode(bytes).into(),
            Self::Quantity(quantity) => quantity.to_string().into(),
            Self::Optional(Some(inner)) => inner.to_json_metered(path, meter)?,
            _ if self.is_list() => self
                .items()?
                .map(|item| item?.to_json_metered(path, meter))
                .collect::<Result<_>>()?,
            _ if self.is_map() => Value::Object(self.map_to_json_metered(path, meter)?),
            _ => library::convert::convert_to_string(self)
                .map_err(|_| {
                    evaluation_error(format!(
                        "a value of type {} has no JSON form",
                        self.type_name()
                    ))
                })?
                .into(),
        })
    }

    fn map_to_json_metered(&self, path: Option<&str>, meter: &mut CostMeter) -> Result<Map> {
        let object = Some(self.type_name()).filter(|name| is_apply_type(name));
        if let Some((name, path)) = object.zip(path).filter(|(name, path)| name != path) {
            return Err(evaluation_error(format!(
                "type mismatch: unexpected type name {name:?}, expected {path:?}, which matches field name path from root Object type"
            )));
        }

        let mut map = Map::new();
        for entry in self.entries()? {
            let (key, value) = entry?;
            let key = key
                .try_as_str()
                .map_err(|_| evaluation_error("map keys in a patch must be strings"))?;
            meter.charge_bytes(8 * key.len())?;
            let inner = object.map(|name| format!("{name}.{key}"));
            map.insert(key.to_owned(), value.to_json_metered(inner.as_deref().or(path), meter)?);
        }
        Ok(map)
    }
}
