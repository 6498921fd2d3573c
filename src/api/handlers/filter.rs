//! Selects the objects of a list, watch or deletecollection.
//!
//! Pods are found by node through an index. Other selectors examine every object in the key range, but decode
//! only those that contain the wanted text, and of those only the selectable fields where possible.

use std::sync::Arc;

use bytes::Bytes;
use memchr::memmem::Finder;

use crate::api::custom::{self, conversion::Stored};
use crate::api::kind::Kind;
use crate::api::objects::index::{Extract, Index};
use crate::api::objects::partial;
use crate::api::state::{Api, Call};
use crate::api::watches::selectable::{Fields, LABELS, NAME, NAMESPACE, Selectable, is_pod};
use crate::api::{object_store, storage, versions};
use crate::client::ListOptions;
use crate::object::selector::{FieldRequirement, Operator, Selector, is_label_value, parse_fields};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::store::{Entry, KeyRange, StoredEntry, View};

/// The number of objects that are converted and filtered in one batch.
pub(super) const BATCH_OBJECTS: usize = 512;
/// The number of objects that a scan decodes before other tasks get a turn.
const DECODES_PER_TURN: usize = 32;

const NODE_NAME: &str = "spec.nodeName";

/// A key range with label and field selectors.
#[derive(Clone)]
pub struct Filter {
    /// The range of store keys to scan.
    pub range: KeyRange,
    kind: Arc<Kind>,
    labels: Selector,
    fields: Vec<FieldRequirement>,
    is_single_key: bool,
}

/// The entries that a list must examine, in key order.
pub(super) struct Candidates<'a> {
    pub(super) entries: Box<dyn Iterator<Item = StoredEntry> + Send + 'a>,
    /// Whether all of them are known to match.
    pub(super) all_match: bool,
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

        let mut is_single_key = false;
        let range = if kind.namespaced && namespace.is_empty() {
            KeyRange::prefix(storage::prefix(resource, group))
        } else if let Some(name) = wanted("metadata.name").filter(|name| !name.is_empty()) {
            is_single_key = true;
            KeyRange::key(storage::key(resource, group, &namespace, name))
        } else {
            KeyRange::prefix(storage::namespace_prefix(resource, group, &namespace))
        };

        // A watch keeps its filter.
        fields.shrink_to_fit();
        Ok(Self { range, kind, labels, fields, is_single_key })
    }

    /// Returns whether every object in the range matches.
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_empty()
    }

    /// Returns the batch size for [`Filter::filter_entries`] when `wanted` more objects are needed.
    pub fn batch(&self, wanted: usize) -> usize {
        // Each batch of custom objects may need a conversion webhook call.
        if self.kind.crd_version().is_some() { BATCH_OBJECTS } else { wanted.min(BATCH_OBJECTS) }
    }

    /// Returns whether the indexed value alone decides if an object in the range matches.
    pub(super) fn has_one_requirement(&self) -> bool {
        self.labels.requirements.len() + self.fields.len() == 1
    }

    /// Iterates over the labels that must have one particular value, as (key, value).
    fn required_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.labels.requirements.iter();
        let exact = all.filter(|one| one.operator == Operator::In && one.values.len() == 1);
        exact.filter_map(|one| Some((one.key.as_str(), one.values.first()?.as_str())))
    }

    /// Iterates over the fields that must have one particular value, as (field, value).
    fn required_fields(&self) -> impl Iterator<Item = (&str, &str)> {
        let exact = self.fields.iter().filter(|one| !one.negated);
        exact.map(|one| (one.field.as_str(), one.value.as_str()))
    }

    /// If the filter selects the pods of one node, returns their index and the node's name.
    pub(super) async fn pod_index(&self, api: &Api) -> Option<(Arc<Index>, &str)> {
        let (_, node) = self.required_fields().find(|(field, _)| *field == NODE_NAME)?;
        if self.is_single_key || !is_pod(&self.kind) {
            return None;
        }
        let index = api.indexes.pods_by_node(api.data.store(), &api.tasks).built().await?;
        Some((index, node))
    }

    /// Returns a label or field by which a watch can be indexed: a name that identifies it, the function that
    /// extracts it, and the value that matching objects have.
    pub(super) fn indexable_value(&self) -> Option<(String, Extract, &str)> {
        let version = self.kind.crd_version();
        if self.is_single_key || version.is_some_and(custom::Version::has_conversion_webhook) {
            return None;
        }

        let fields = self.required_fields().filter(|(field, _)| *field != NAMESPACE);
        // The node's name is the most selective field.
        let field = fields.min_by_key(|(field, _)| *field != NODE_NAME);
        if let Some((field, value)) = field.filter(|_| version.is_none()) {
            let kind = self.kind.clone();
            let name = field.to_owned();
            let extract: Extract = Box::new(move |entry: &Entry| {
                let object = Selectable::extract(&kind, entry, Fields::needed_for(&name))?;
                Some(object.field(&name).to_owned())
            });
            return Some((format!("field {field} of {}", self.kind.gvk), extract, value));
        }

        let (key, value) = self.required_labels().next()?;
        let label = key.to_owned();
        let extract: Extract = Box::new(move |entry: &Entry| partial::label(&entry.value, &label));
        Some((format!("label {key}"), extract, value))
    }

    /// Returns the entries of `view` after the key `after` that may match.
    pub(super) async fn candidates<'a>(
        &'a self,
        api: &Api,
        view: &'a View,
        after: Option<&'a [u8]>,
    ) -> Candidates<'a> {
        let index = self.pod_index(api).await;
        match index.and_then(|(index, node)| index.keys(view, &self.range, node)) {
            Some(keys) => {
                let keys =
                    keys.into_iter().filter(move |key| after.is_none_or(|after| &key[..] > after));
                let entries = Box::new(keys.filter_map(|key| view.get_stored(&key)));
                Candidates { entries, all_match: self.has_one_requirement() }
            }
            None => {
                let entries = Box::new(view.entries(&self.range, after).cloned());
                Candidates { entries, all_match: self.is_everything() }
            }
        }
    }

    /// Returns a text that the JSON of each matching built-in object contains.
    fn required_text(&self) -> Option<&str> {
        let values = self.required_labels().chain(self.required_fields()).map(|(_, value)| value);
        // Other characters may be escaped, and the two values stand for absent fields.
        let literal = values.filter(|it| is_label_value(it) && !matches!(*it, "false" | "0"));
        literal.max_by_key(|value| value.len())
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

        let text = self.required_text().map(|it| Box::new(Finder::new(it)));
        let mut matching = Vec::with_capacity(entries.len());
        let mut examined = 0_usize;
        for entry in entries {
            if text.as_ref().is_some_and(|text| text.find(&entry.value).is_none()) {
                matching.push(None);
                continue;
            }

            let matches = Selectable::extract(&self.kind, entry, self.needed_fields())
                .is_some_and(|object| self.matches(&object));
            let bytes = || versions::built_in_bytes(&self.kind, &entry.value);
            matching.push(matches.then(bytes).transpose()?);

            examined += 1;
            if examined.is_multiple_of(DECODES_PER_TURN) {
                tokio::task::yield_now().await;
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
        for bytes in version.convert_stored_objects(&api.backends, stored).await? {
            let matches = self.is_everything() || self.matches_custom_object(&bytes)?;
            matching.push(matches.then_some(bytes));
            tokio::task::coop::consume_budget().await;
        }
        Ok(matching)
    }

    fn matches_custom_object(&self, bytes: &[u8]) -> Result<bool> {
        let object: Value = match self.needed_fields() {
            Fields::All => object_store::decode(bytes)?,
            _ => partial::decode_paths(bytes, &[NAME, NAMESPACE, LABELS]).0,
        };
        let holds = |one: &FieldRequirement| {
            (custom::Version::selectable_field_value(&object, &one.field) == one.value)
                != one.negated
        };
        Ok(self.labels.matches(meta::labels(&object)) && self.fields.iter().all(holds))
    }

    pub(super) fn needed_fields(&self) -> Fields {
        match self.fields.iter().any(|one| Fields::needed_for(&one.field) == Fields::All) {
            true => Fields::All,
            false if self.fields.is_empty() => Fields::None,
            false => Fields::Metadata,
        }
    }

    /// Returns whether a built-in object matches the selectors.
    pub(super) fn matches(&self, object: &Selectable) -> bool {
        let holds = |one: &FieldRequirement| (object.field(&one.field) == one.value) != one.negated;
        self.labels.matches(object.labels.as_ref()) && self.fields.iter().all(holds)
    }
}

/// Restricts the field selector to the object name in the URL, which is the only name that was
/// authorized.
fn restrict_to_name(fields: &mut Vec<FieldRequirement>, name: &str) -> Result<()> {
    let selects = |one: &FieldRequirement| one.field == NAME && one.value == name && !one.negated;
    if name.is_empty() || fields.iter().any(selects) {
        return Ok(());
    }
    if !fields.is_empty() {
        let text = "fieldSelector metadata.name doesn't match requested name";
        return Err(Status::bad_request(text));
    }
    fields.push(FieldRequirement {
        field: NAME.to_owned(),
        value: name.to_owned(),
        negated: false,
    });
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
