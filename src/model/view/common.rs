//! The parts that the views of several kinds share.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};

use crate::object::{Value, time};

/// Labels, annotations, or any other map of strings.
pub(crate) type Strings = BTreeMap<String, String>;
/// Amounts by resource name.
pub(crate) type Quantities = BTreeMap<String, Scalar>;

/// An object with a spec and a status. Diagnosis already has each object's name and labels, and so passes
/// [`Present`] as `Meta`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct View<Spec, Status, Meta = Metadata> {
    pub metadata: Meta,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub generation: i64,
    #[serde(deserialize_with = "timestamp")]
    pub creation_timestamp: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    pub deletion_timestamp: Option<Timestamp>,
    pub deletion_grace_period_seconds: i64,
    pub labels: Strings,
    pub annotations: Strings,
    pub owner_references: Vec<OwnerReference>,
}

impl Metadata {
    /// Returns an annotation, or "".
    pub(crate) fn annotation(&self, key: &str) -> &str {
        self.annotations.get(key).map_or("", String::as_str)
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    pub(crate) fn controller(&self) -> Option<&OwnerReference> {
        self.owner_references.iter().find(|owner| owner.controller)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct OwnerReference {
    pub kind: String,
    pub name: String,
    pub uid: String,
    pub controller: bool,
}

/// A condition of any kind of object. Each kind has only some of the times.
#[derive(Debug, Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    #[serde(deserialize_with = "timestamp")]
    pub last_heartbeat_time: Option<Timestamp>,
    #[serde(deserialize_with = "timestamp")]
    pub last_transition_time: Option<Timestamp>,
    /// Tells two reports of the same failure apart when conditions are compared.
    #[serde(deserialize_with = "timestamp")]
    pub last_update_time: Option<Timestamp>,
}

/// Finds a condition by its type.
pub(crate) fn condition<'a>(conditions: &'a [Condition], kind: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.kind == kind)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LabelSelector {
    pub match_labels: Strings,
    pub match_expressions: Vec<Requirement>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Requirement {
    pub key: String,
    pub operator: String,
    pub values: Vec<String>,
}

/// An object of which nothing is kept. `Option<Present>` tells whether it is set.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Present {}

/// A reference to another object, or anything else of which only the name is read.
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

/// A number or a string, such as a quantity. It is shown without quotes, and as "" if unset.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(transparent)]
pub(crate) struct Scalar(pub Value);

impl Scalar {
    pub(crate) fn is_unset(&self) -> bool {
        self.0.is_null()
    }
}

impl fmt::Display for Scalar {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Value::Null => Ok(()),
            Value::String(text) => formatter.write_str(text),
            other => write!(formatter, "{other}"),
        }
    }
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
    Ok(Option::<String>::deserialize(field)?.as_deref().and_then(time::parse))
}
