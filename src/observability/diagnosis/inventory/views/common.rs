//! The parts that the views of several kinds share.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer};

use crate::object::{Value, time};

/// Labels, annotations, or any other map of strings.
pub(crate) type Strings = BTreeMap<String, String>;

/// An object of which rules ask only whether it is set, as in `Option<Present>`.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Present {}

/// A reference to another object, or anything else of which rules read only the name.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Named {
    pub name: String,
}

/// The annotations of an object of any kind.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AnnotatedView {
    pub metadata: AnnotatedMetadata,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AnnotatedMetadata {
    pub annotations: Strings,
}

/// A port that is given by its number, or by the name of a container's port.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub(crate) enum NumberOrName {
    Number(u16),
    Name(String),
}

impl NumberOrName {
    /// Writes the port as JSON does, with a name in quotes.
    pub(crate) fn quoted(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Name(name) => Value::from(name.as_str()).to_string(),
        }
    }
}

impl Default for NumberOrName {
    fn default() -> Self {
        Self::Number(0)
    }
}

impl From<Value> for NumberOrName {
    fn from(value: Value) -> Self {
        match value {
            Value::String(name) => Self::Name(name),
            number => Self::Number(u16::deserialize(number).unwrap_or(0)),
        }
    }
}

impl fmt::Display for NumberOrName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(formatter),
            Self::Name(name) => name.fmt(formatter),
        }
    }
}

/// Reads a time. An invalid one counts as absent, so that it does not hide the other fields.
pub(super) fn timestamp<'de, D: Deserializer<'de>>(
    field: D,
) -> Result<Option<Timestamp>, D::Error> {
    Ok(time::parse(&String::deserialize(field)?))
}
