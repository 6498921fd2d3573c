//! Which objects of a collection a list, watch or deletecollection means.
//!
//! Why labels are read without the rest: a list by label looks at every object of its range, and
//! most of an object's bytes need not become values for that.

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

/// Entries that are converted and matched together.
const BATCH_OBJECTS: usize = 512;

/// The range of keys to look at, and what must hold of an object.
#[derive(Clone)]
pub struct Filter {
    /// The keys.
    pub range: KeyRange,
    kind: Arc<Kind>,
    labels: Selector,
    fields: Vec<FieldRequirement>,
}

#[derive(Deserialize)]
struct Labelled<'a> {
    #[serde(borrow)]
    metadata: Labels<'a>,
}

#[derive(Deserialize)]
struct Labels<'a> {
    #[serde(borrow, default)]
    labels: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
}

impl Filter {
    /// What `call` and its options mean.
    pub fn new(call: &Call, options: &ListOptions) -> Result<Self> {
        let kind = call.kind.clone();
        let labels = Selector::parse(&options.label_selector).map_err(Status::bad_request)?;
        let mut fields = parse_fields(&options.field_selector).map_err(Status::bad_request)?;
        check_fields(&kind, &fields)?;
        select_name(&mut fields, &call.attributes.name)?;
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

    /// Whether every object of the range is meant.
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_empty()
    }

    /// How many entries to give to [`Filter::pick`] at once, if `wanted` more objects are needed.
    pub fn batch(&self, wanted: usize) -> usize {
        // Each batch of custom objects may cost a call of a webhook.
        let is_sparse = self.kind.custom().is_some() && !self.is_everything();
        if is_sparse { BATCH_OBJECTS } else { wanted.min(BATCH_OBJECTS) }
    }

    /// For each entry its bytes in the version asked for, if it is meant.
    pub async fn pick(&self, api: &Api, entries: &[Arc<Entry>]) -> Result<Vec<Option<Bytes>>> {
        if let Some(version) = self.kind.custom() {
            let stored = entries.iter().map(|it| (it.value.clone(), it.mod_revision)).collect();
            return self.pick_custom(api, version, stored).await;
        }
        let mut picked = Vec::with_capacity(entries.len());
        for entry in entries {
            let bytes = || convert::built_in_bytes(&self.kind, &entry.value);
            picked.push(self.matches(entry).then(bytes).transpose()?);
            if !self.is_everything() {
                // A selector may have to read each of very many objects: others get their turn.
                tokio::task::coop::consume_budget().await;
            }
        }
        Ok(picked)
    }

    /// The same for custom objects, which selectors see converted.
    pub(super) async fn pick_custom(
        &self,
        api: &Api,
        version: &custom::Version,
        stored: Vec<Stored>,
    ) -> Result<Vec<Option<Bytes>>> {
        let mut picked = Vec::with_capacity(stored.len());
        for bytes in version.read(api, stored).await? {
            let matches = match self.matches_undecoded(&bytes) {
                Some(matches) => matches,
                None => self.matches_value(&object_store::decode(&bytes)?),
            };
            picked.push(matches.then_some(bytes));
            tokio::task::coop::consume_budget().await;
        }
        Ok(picked)
    }

    /// `None` if the whole object must be decoded to tell.
    fn matches_undecoded(&self, bytes: &[u8]) -> Option<bool> {
        if self.is_everything() {
            return Some(true);
        }
        if !self.fields.is_empty() {
            return None;
        }
        let labels = serde_json::from_slice::<Labelled<'_>>(bytes).ok()?.metadata.labels;
        Some(self.labels.matches_by(|key| labels.get(key).map(Cow::as_ref)))
    }

    /// Whether an entry of a built-in kind is meant. One that cannot be read is not: it would end
    /// everybody's lists and watches.
    pub fn matches(&self, entry: &Entry) -> bool {
        if let Some(matches) = self.matches_undecoded(&entry.value) {
            return matches;
        }
        match convert::built_in_value(&self.kind, &entry.value) {
            Ok(object) if !self.matches_value(&object) => false,
            Ok(object) if object_store::is_unreadable(&object) => {
                left_out(entry, "it nests too deep for clients");
                false
            }
            Ok(_) => true,
            Err(status) => {
                left_out(entry, &status.message);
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
        self.fields.iter().all(|need| {
            let value = match need.field.as_str() {
                "metadata.name" => meta::name(object),
                "metadata.namespace" => meta::namespace(object),
                field if self.kind.custom().is_some() => {
                    return (custom::Version::select(object, field) == need.value) != need.negated;
                }
                field => special.iter().find(|(name, _)| *name == field).map_or("", |(_, v)| v),
            };
            (value == need.value) != need.negated
        })
    }
}

/// Tells of an entry that clients do not get to see.
fn left_out(entry: &Entry, why: &str) {
    tracing::error!(key = ?entry.key, "left out of a list or watch: {why}; delete the object");
}

/// A request that names an object in its path means that one alone, and was authorized for it.
fn select_name(fields: &mut Vec<FieldRequirement>, name: &str) -> Result<()> {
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

fn check_fields(kind: &Kind, fields: &[FieldRequirement]) -> Result<()> {
    let special = kind.strategy.selectable_names();
    for one in fields {
        let field = one.field.as_str();
        if matches!(field, "metadata.name" | "metadata.namespace") || special.contains(&field) {
            continue;
        }
        if kind.custom().is_some_and(|version| version.selectable.contains(&one.field)) {
            continue;
        }
        return Err(Status::bad_request(if special.is_empty() && kind.custom().is_none() {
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
