//! Selects the objects of a list, watch or deletecollection.
//!
//! A label selector must examine every object in the key range, so only the labels are decoded.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;

use super::convert;
use crate::api::custom::{self, conversion::Stored};
use crate::api::kind::Kind;
use crate::api::object_store;
use crate::api::state::{Api, Call};
use crate::api::storage;
use crate::client::ListOptions;
use crate::object::selector::{FieldRequirement, Selector, parse_fields};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::store::{Entry, KeyRange};

/// The number of objects that are converted and filtered in one batch.
const BATCH_OBJECTS: usize = 512;

/// A key range with label and field selectors.
#[derive(Clone)]
pub struct Filter {
    /// The range of store keys to scan.
    pub range: KeyRange,
    kind: Arc<Kind>,
    labels: Selector,
    fields: Vec<FieldRequirement>,
}

#[derive(Deserialize)]
struct LabelsOnlyObject<'a> {
    #[serde(borrow)]
    metadata: LabelsOnlyMetadata<'a>,
}

#[derive(Deserialize)]
struct LabelsOnlyMetadata<'a> {
    #[serde(borrow, default)]
    labels: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
}

impl Filter {
    /// Builds the filter from the request's path and selectors.
    pub fn new(call: &Call, options: &ListOptions) -> Result<Self> {
        let kind = call.kind.clone();
        let labels = Selector::parse(&options.label_selector).map_err(Status::bad_request)?;
        let mut fields = parse_fields(&options.field_selector).map_err(Status::bad_request)?;
        check_selectable_fields(&kind, &fields)?;
        restrict_to_name(&mut fields, &call.attributes.name)?;
        let (resource, group) = &kind.storage;
        let namespace = if kind.namespaced { call.attributes.namespace.as_str() } else { "" };
        let wanted = |field: &str| {
            fields.iter().find(|one| one.field == field && !one.negated).map(|one| &one.value)
        };
        let selected =
            wanted("metadata.namespace").filter(|_| kind.namespaced && namespace.is_empty());
        let namespace = selected.map_or(namespace, String::as_str).to_owned();
        let range = if kind.namespaced && namespace.is_empty() {
            KeyRange::prefix(storage::prefix(resource, group))
        } else if let Some(name) = wanted("metadata.name").filter(|name| !name.is_empty()) {
            KeyRange::key(storage::key(resource, group, &namespace, name))
        } else {
            KeyRange::prefix(storage::namespace_prefix(resource, group, &namespace))
        };
        Ok(Self { range, kind, labels, fields })
    }

    /// Returns whether every object in the range matches.
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_empty()
    }

    /// Returns the batch size for [`Filter::filter_entries`] when `wanted` more objects are needed.
    pub fn batch(&self, wanted: usize) -> usize {
        // Each batch of custom objects may need a conversion webhook call.
        let is_sparse = self.kind.crd_version().is_some() && !self.is_everything();
        if is_sparse { BATCH_OBJECTS } else { wanted.min(BATCH_OBJECTS) }
    }

    /// Returns each entry's bytes in the requested version, or `None` if it does not match.
    pub async fn filter_entries(
        &self,
        api: &Api,
        entries: &[Arc<Entry>],
    ) -> Result<Vec<Option<Bytes>>> {
        if let Some(version) = self.kind.crd_version() {
            let stored = entries.iter().map(|it| (it.value.clone(), it.mod_revision)).collect();
            return self.filter_custom_objects(api, version, stored).await;
        }
        let mut matching = Vec::with_capacity(entries.len());
        for entry in entries {
            let bytes = || convert::built_in_bytes(&self.kind, &entry.value);
            matching.push(self.matches(entry).then(bytes).transpose()?);
            if !self.is_everything() {
                // A selector may have to decode very many objects, so yield to other tasks.
                tokio::task::coop::consume_budget().await;
            }
        }
        Ok(matching)
    }

    /// Like [`Filter::filter_entries`] for custom objects, which are converted before they are matched.
    pub(super) async fn filter_custom_objects(
        &self,
        api: &Api,
        version: &custom::Version,
        stored: Vec<Stored>,
    ) -> Result<Vec<Option<Bytes>>> {
        let mut matching = Vec::with_capacity(stored.len());
        for bytes in version.convert_stored_objects(api, stored).await? {
            let matches = match self.matches_undecoded(&bytes) {
                Some(matches) => matches,
                None => self.matches_value(&object_store::decode(&bytes)?),
            };
            matching.push(matches.then_some(bytes));
            tokio::task::coop::consume_budget().await;
        }
        Ok(matching)
    }

    /// Evaluates the selectors without fully decoding the object. Returns `None` if that is not possible.
    fn matches_undecoded(&self, bytes: &[u8]) -> Option<bool> {
        if self.is_everything() {
            return Some(true);
        }
        if !self.fields.is_empty() {
            return None;
        }
        let labels = serde_json::from_slice::<LabelsOnlyObject<'_>>(bytes).ok()?.metadata.labels;
        Some(self.labels.matches_by(|key| labels.get(key).map(Cow::as_ref)))
    }

    /// Returns whether a stored built-in object matches the selectors. An object that clients cannot
    /// decode never matches, because it would break all their lists and watches.
    pub fn matches(&self, entry: &Entry) -> bool {
        if let Some(matches) = self.matches_undecoded(&entry.value) {
            return matches;
        }
        match convert::built_in_value(&self.kind, &entry.value) {
            Ok(object) if !self.matches_value(&object) => false,
            Ok(object) if object_store::is_unreadable(&object) => {
                log_unreadable(entry, "it is nested too deeply for clients");
                false
            }
            Ok(_) => true,
            Err(status) => {
                log_unreadable(entry, &status.message);
                false
            }
        }
    }

    fn matches_value(&self, object: &Value) -> bool {
        if !self.labels.matches(meta::labels(object)) {
            return false;
        }
        if self.fields.is_empty() {
            return true;
        }
        let special = self.kind.strategy.selectable_fields(object);
        self.fields.iter().all(|requirement| {
            let value = match requirement.field.as_str() {
                "metadata.name" => meta::name(object),
                "metadata.namespace" => meta::namespace(object),
                field if self.kind.crd_version().is_some() => {
                    return (custom::Version::selectable_field_value(object, field)
                        == requirement.value)
                        != requirement.negated;
                }
                field => special.iter().find(|(name, _)| *name == field).map_or("", |(_, v)| v),
            };
            (value == requirement.value) != requirement.negated
        })
    }
}

fn log_unreadable(entry: &Entry, reason: &str) {
    tracing::error!(key = ?entry.key, reason, "omitted an unreadable object from a list or watch; delete it");
}

/// Restricts the field selector to the object name in the URL, which is the only name that was
/// authorized.
fn restrict_to_name(fields: &mut Vec<FieldRequirement>, name: &str) -> Result<()> {
    const FIELD: &str = "metadata.name";
    let selects = |one: &FieldRequirement| one.field == FIELD && one.value == name && !one.negated;
    if name.is_empty() || fields.iter().any(selects) {
        return Ok(());
    }
    if !fields.is_empty() {
        let text = "fieldSelector metadata.name doesn't match requested name";
        return Err(Status::bad_request(text));
    }
    let (field, value) = (FIELD.to_owned(), name.to_owned());
    fields.push(FieldRequirement { field, value, negated: false });
    Ok(())
}

fn check_selectable_fields(kind: &Kind, fields: &[FieldRequirement]) -> Result<()> {
    let special = kind.strategy.selectable_names();
    for one in fields {
        let field = one.field.as_str();
        if matches!(field, "metadata.name" | "metadata.namespace") || special.contains(&field) {
            continue;
        }
        if kind.crd_version().is_some_and(|version| version.selectable.contains(&one.field)) {
            continue;
        }
        return Err(Status::bad_request(if special.is_empty() && kind.crd_version().is_none() {
            format!(
                "{field:?} is not a known field selector: only \"metadata.name\", \
                 \"metadata.namespace\""
            )
        } else {
            format!("field label not supported: {field}")
        }));
    }
    Ok(())
}
