//! The entries of the change history, as masters store and serve them.
//!
//! Differences may hold credentials. So these types have no `Debug`, and cannot reach a log by accident.

pub(crate) mod compare;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Value;
use super::well_known::label::POD_TEMPLATE_HASH;

pub(crate) const PATH: &str = "/clusterd/v1/changes";
/// The most changes in one response.
pub(crate) const LIMIT_MAX: usize = 1000;

/// The fields of a `spec` whose former values everybody may see who may read the object.
const HARMLESS_FIELDS: [&str; 10] = [
    "image",
    "replicas",
    "cpu",
    "memory",
    "storage",
    "port",
    "targetPort",
    "schedule",
    "suspend",
    "paused",
];

/// The response to a query, newest first.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ChangeList {
    pub items: Vec<Change>,
    /// Whether older changes match too.
    pub truncated: bool,
    /// Which masters did not answer, and where changes were dropped.
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    #[default]
    Create,
    Update,
    Delete,
}

/// One write of one object.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Change {
    pub time: Timestamp,
    pub user: String,
    /// The user who impersonated `user`, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impersonator: Option<String>,
    pub action: Action,
    pub group: String,
    pub resource: String,
    pub kind: String,
    pub namespace: String,
    /// The namespace's UID, which distinguishes it from a later namespace of the same name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace_uid: Option<String>,
    pub name: String,
    pub uid: String,
    /// The [`template_checksum`] of a workload, if this write set its pod template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template_checksum: Option<u32>,
    pub differences: Vec<Difference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DifferenceType {
    Added,
    Changed,
    Removed,
}

/// One field that differs. For a Secret, it has neither values nor lines.
#[derive(Serialize, Deserialize)]
pub(crate) struct Difference {
    pub path: String,
    pub r#type: DifferenceType,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub old: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new: Option<String>,
    /// For values with several lines, the lines that differ, each after `-` or `+`. They replace the values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<String>,
}

impl Difference {
    /// Removes the values, unless the field is known to hold no credential.
    ///
    /// A password can be in a variable, an argument, an annotation or any field of a custom resource. So this
    /// lists the harmless fields, not the others.
    pub(crate) fn hide_private_values(&mut self) {
        let field = self.path.rsplit('.').next().unwrap_or_default();
        if !(self.path.starts_with("spec.") && HARMLESS_FIELDS.contains(&field)) {
            self.old = None;
            self.new = None;
            self.lines.clear();
        }
    }
}

/// Returns a number that is the same for a workload's pod template and for the copy in its revision.
pub(crate) fn template_checksum(template: &Value) -> u32 {
    sum_of_fields(0, template)
}

/// Adds up a checksum of each field's path and value. Null and empty maps and lists add nothing, because a
/// controller's copy of the template may add or omit them.
fn sum_of_fields(path: u32, value: &Value) -> u32 {
    match value {
        Value::Null => 0,
        Value::Object(fields) => fields
            .iter()
            .filter(|(key, _)| *key != POD_TEMPLATE_HASH)
            .map(|(key, field)| sum_of_fields(extend_checksum(path, key.as_bytes()), field))
            .fold(0, u32::wrapping_add),
        Value::Array(items) => (0_u32..)
            .zip(items)
            .map(|(index, item)| sum_of_fields(extend_checksum(path, &index.to_le_bytes()), item))
            .fold(0, u32::wrapping_add),
        Value::String(text) => extend_checksum(path, text.as_bytes()),
        other => extend_checksum(path, other.to_string().as_bytes()),
    }
}

fn extend_checksum(start: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(start);
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::compare::Comparison;
    use super::*;

    #[test]
    fn only_harmless_fields_keep_their_values() {
        let old = json!({"data": {"port": "walnut", "file": "walnut\n"}, "spec": {"containers": [
            {"image": "web:1", "args": ["walnut"], "env": [{"name": "image", "value": "walnut"}]}]}});
        let mut differences = Comparison::of(&old, &json!({}), false).differences;
        differences.iter_mut().for_each(Difference::hide_private_values);

        let shown = json!(differences).to_string();
        assert!(shown.contains("web:1") && !shown.contains("walnut"), "{shown}");
    }
}
