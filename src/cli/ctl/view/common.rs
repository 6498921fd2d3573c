//! The parts that the views of several kinds share.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use crate::object::Value;

/// Labels, annotations and the like.
pub(crate) type Strings = BTreeMap<String, String>;
/// Amounts by resource name.
pub(crate) type Quantities = BTreeMap<String, Scalar>;

/// A number or a string, such as a port or a quantity. It is shown without quotes, and as "" if unset.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub(crate) struct Scalar(pub Value);

impl fmt::Display for Scalar {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Value::Null => Ok(()),
            Value::String(text) => out.write_str(text),
            other => write!(out, "{other}"),
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub generation: i64,
    pub creation_timestamp: String,
    pub deletion_timestamp: Option<String>,
    pub deletion_grace_period_seconds: i64,
    pub labels: Strings,
    pub annotations: Option<Strings>,
    pub owner_references: Vec<OwnerReference>,
}

impl Metadata {
    /// Returns an annotation, or "".
    pub(crate) fn annotation(&self, key: &str) -> &str {
        self.annotations.as_ref().and_then(|all| all.get(key)).map_or("", String::as_str)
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

#[derive(Debug, Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub last_heartbeat_time: String,
    pub last_transition_time: String,
    /// Tells two reports of the same failure apart when conditions are compared.
    pub last_update_time: String,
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
