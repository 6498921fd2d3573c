//! Reads and writes `metadata.managedFields`.
//!
//! An object has one entry per field manager and operation. Clients may reset the entries, and the number
//! of update entries is capped.

use std::collections::{HashMap, HashSet};

use super::fields::{self, Set};
use crate::object::well_known::MANAGED_FIELDS;
use crate::object::{Map, Status, Value, meta};

/// Maximum number of `Update` entries (upstream's limit). Beyond it, the oldest are merged.
pub const UPDATE_MANAGERS_MAX: usize = 10;

/// The field manager name of the entry into which the oldest `Update` entries are merged.
const OLD_UPDATES_MANAGER: &str = "ancient-changes";

/// The type of write that produced an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// A server-side apply.
    Apply,
    /// A create, an update or any other patch type.
    Update,
}

/// A `ManagedFieldsEntry`.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    /// The name of the field manager.
    pub manager: String,
    /// Whether the fields were applied or updated.
    pub operation: Operation,
    /// The API version that the field paths refer to.
    pub api_version: String,
    /// The subresource, or "".
    pub subresource: String,
    /// The time of the last change, in RFC 3339.
    pub time: Option<String>,
    /// The fields that the manager owns.
    pub set: Set,
}

impl Entry {
    /// Returns whether both entries belong to the same field manager. `Update` entries must also have the
    /// same API version; `Apply` entries need not.
    pub fn same_manager(&self, other: &Entry) -> bool {
        self.manager == other.manager
            && self.operation == other.operation
            && self.subresource == other.subresource
            && (self.operation == Operation::Apply || self.api_version == other.api_version)
    }

    /// Describes the manager for conflict messages.
    pub fn display_name(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {:?}", self.subresource));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }

    /// Merges a newer entry into this one, in a time that depends only on the newer one's size.
    fn absorb(&mut self, newer: Entry) {
        self.manager = OLD_UPDATES_MANAGER.to_owned();
        self.subresource = String::new();
        self.set.add_all(&newer.set);
        self.time = newer.time;
    }

    /// Returns the key of upstream's sort order.
    fn order(&self) -> impl Ord {
        let time = self.time.as_deref().unwrap_or_default();
        (self.operation, time, &self.manager, &self.api_version, &self.subresource)
    }

    fn from_json(value: &Value) -> Option<Entry> {
        let text = |name| meta::text(value, &[name]).to_owned();
        let operation = match text("operation").as_str() {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return None,
        };

        if text("apiVersion").is_empty() || text("fieldsType") != "FieldsV1" {
            return None;
        }
        Some(Entry {
            manager: text("manager"),
            operation,
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: value.get("time").and_then(Value::as_str).map(str::to_owned),
            set: value.get("fieldsV1").map(Set::from_value).unwrap_or_default(),
        })
    }

    fn to_json(&self) -> Value {
        let mut map = Map::new();
        let mut put = |name: &str, text: &str| {
            if !text.is_empty() {
                map.insert(name.to_owned(), text.into());
            }
        };

        put("manager", &self.manager);
        put("operation", if self.operation == Operation::Apply { "Apply" } else { "Update" });
        put("apiVersion", &self.api_version);
        put("time", self.time.as_deref().unwrap_or(""));
        put("fieldsType", "FieldsV1");
        put("subresource", &self.subresource);
        map.insert("fieldsV1".to_owned(), self.set.to_value());
        Value::Object(map)
    }
}

/// Parses an object's managed fields. Returns `None` if any entry is malformed. Of several entries of one
/// field manager, which an earlier release could store, only the last counts.
pub fn read(object: &Value) -> Option<Vec<Entry>> {
    let encoded = meta::at(object, &MANAGED_FIELDS).and_then(Value::as_array);
    let encoded = encoded.map(Vec::as_slice).unwrap_or_default();

    let mut entries: Vec<Entry> = encoded.iter().map(Entry::from_json).collect::<Option<_>>()?;
    let mut superseded = find_superseded(encoded).into_iter();
    entries.retain(|_| superseded.next() == Some(false));
    Some(entries)
}

/// Returns for each entry whether a later one has the same manager, in the sense of
/// [`Entry::same_manager`].
fn find_superseded(entries: &[Value]) -> Vec<bool> {
    let mut later = HashSet::new();
    let mut superseded = vec![false; entries.len()];
    for (index, entry) in entries.iter().enumerate().rev() {
        let [operation, _, manager, version, subresource] = encoded_order(entry);
        let version = if operation == "Apply" { "" } else { version };
        superseded[index] = !later.insert([operation, manager, version, subresource]);
    }
    superseded
}

/// Like [`read`], with the response to an apply on an object that has a malformed entry.
pub(super) fn read_valid(object: &Value) -> Result<Vec<Entry>, Status> {
    read(object).ok_or_else(|| {
        Status::failure(500, "", "failed to decode managed fields: an entry is malformed")
    })
}

/// Returns whether the client asked to reset managed fields, with `[]` or `[{}]`.
pub fn is_reset(object: &Value) -> bool {
    match meta::at(object, &MANAGED_FIELDS).and_then(Value::as_array) {
        Some(entries) => match entries.as_slice() {
            [] => true,
            [one] => one.as_object().is_some_and(Map::is_empty),
            _ => false,
        },
        None => false,
    }
}

/// Writes the non-empty entries to the object's `managedFields`, in upstream's sort order.
pub fn write(object: &mut Value, mut entries: Vec<Entry>) {
    meta::remove(object, &MANAGED_FIELDS);
    entries.retain(|entry| !entry.set.is_empty());
    if entries.is_empty() {
        return;
    }

    entries.sort_by(|a, b| a.order().cmp(&b.order()));
    let values: Vec<Value> = entries.iter().map(Entry::to_json).collect();
    meta::set(object, &MANAGED_FIELDS, values);
}

/// Merges the oldest `Update` entries of each API version to reduce their number to
/// [`UPDATE_MANAGERS_MAX`].
pub fn cap(entries: &mut Vec<Entry>) {
    let is_update = |entry: &mut Entry| entry.operation == Operation::Update;
    let mut updates: Vec<Entry> = entries.extract_if(.., is_update).collect();
    updates.sort_by(|a, b| (&a.time, &a.manager).cmp(&(&b.time, &b.manager)));

    let mut excess = updates.len().saturating_sub(UPDATE_MANAGERS_MAX);
    let mut oldest_by_version: HashMap<String, usize> = HashMap::new();
    for update in updates {
        match oldest_by_version.get(&update.api_version) {
            Some(&index) if excess > 0 => {
                entries[index].absorb(update);
                excess -= 1;
            }
            _ => {
                oldest_by_version.entry(update.api_version.clone()).or_insert(entries.len());
                entries.push(update);
            }
        }
    }
}

/// An object's entries as canonical JSON. An ordinary write changes few fields, so it edits them in this
/// form instead of parsing and serializing every [`Entry`].
#[derive(Default)]
pub(super) struct EncodedEntries(Vec<Value>);

impl EncodedEntries {
    /// Takes the value of `managedFields`. Returns `None` if it has no entries or a malformed one.
    pub(super) fn new(value: Value) -> Option<Self> {
        let Value::Array(mut entries) = value else { return None };
        for entry in entries.iter_mut().filter(|entry| !is_canonical_entry(entry)) {
            *entry = Entry::from_json(entry)?.to_json();
        }
        (!entries.is_empty()).then_some(Self(entries))
    }

    /// Keeps only the last entry of each field manager, as upstream. A client makes a second one when it
    /// renames a manager to a name that is in use.
    pub(super) fn with_one_for_each_manager(mut self) -> Self {
        let mut superseded = find_superseded(&self.0).into_iter();
        self.0.retain(|_| superseded.next() == Some(false));
        self
    }

    /// Removes fields from all entries, and drops the entries that become empty.
    pub(super) fn remove_fields(&mut self, removed: &Set) {
        self.0.retain_mut(|entry| {
            let Some(Value::Object(owned)) = entry.get_mut("fieldsV1") else { return false };
            removed.remove_from(owned);
            !owned.is_empty()
        });
    }

    /// Adds an `Update` entry, merged with the earlier entry of the same manager.
    pub(super) fn add_update(&mut self, mut update: Entry) {
        let identity = [
            ("manager", update.manager.as_str()),
            ("operation", "Update"),
            ("subresource", update.subresource.as_str()),
            ("apiVersion", update.api_version.as_str()),
        ];
        let earlier = self.0.iter().position(|entry| {
            identity.iter().all(|(name, text)| meta::text(entry, &[name]) == *text)
        });

        let mut owned = match earlier.map(|at| self.0.remove(at)["fieldsV1"].take()) {
            Some(Value::Object(owned)) => owned,
            _ => Map::new(),
        };
        std::mem::take(&mut update.set).add_to(&mut owned);

        let mut entry = update.to_json();
        entry["fieldsV1"] = Value::Object(owned);
        self.0.push(entry);
    }

    /// Caps the entries like [`cap`], and stores them in `object` like [`write`].
    pub(super) fn write(mut self, object: &mut Value) {
        let updates = self.0.iter().filter(|entry| entry["operation"] == "Update");
        if updates.count() > UPDATE_MANAGERS_MAX {
            let mut entries = self.0.iter().filter_map(Entry::from_json).collect();
            cap(&mut entries);
            return write(object, entries);
        }

        self.0.sort_by(|a, b| encoded_order(a).cmp(&encoded_order(b)));
        if !self.0.is_empty() {
            meta::set(object, &MANAGED_FIELDS, Value::Array(self.0));
        }
    }
}

/// Like [`Entry::order`], for an entry in JSON.
fn encoded_order(entry: &Value) -> [&str; 5] {
    ["operation", "time", "manager", "apiVersion", "subresource"]
        .map(|name| meta::text(entry, &[name]))
}

/// Returns whether an entry is valid and exactly as [`Entry::to_json`] writes it.
fn is_canonical_entry(entry: &Value) -> bool {
    let Value::Object(entry) = entry else { return false };
    let required = ["apiVersion", "fieldsType", "fieldsV1", "operation"];
    required.iter().all(|name| entry.contains_key(*name))
        && entry.iter().all(|(name, value)| match (name.as_str(), value) {
            ("fieldsV1", Value::Object(owned)) => fields::is_canonical(owned),
            ("fieldsType", Value::String(text)) => text == "FieldsV1",
            ("operation", Value::String(text)) => text == "Apply" || text == "Update",
            ("apiVersion" | "manager" | "subresource" | "time", Value::String(text)) => {
                !text.is_empty()
            }
            _ => false,
        })
}
