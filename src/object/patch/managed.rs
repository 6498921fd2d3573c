//! Reads and writes `metadata.managedFields`.
//!
//! An object has one entry per field manager and operation. Clients may reset the entries, and the number
//! of update entries is capped.

use super::fields::Set;
use crate::object::{Map, Value, meta};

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

    #[doc(hidden)]
    pub fn shown(&self) -> String {
        self.display_name()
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

/// Parses an object's managed fields. Returns `None` if any entry is malformed.
pub fn read(object: &Value) -> Option<Vec<Entry>> {
    let entries = meta::at(object, &["metadata", "managedFields"]);
    entries.and_then(Value::as_array).into_iter().flatten().map(Entry::from_json).collect()
}

/// Returns whether the client asked to reset managed fields, with `[]` or `[{}]`.
pub fn is_reset(object: &Value) -> bool {
    match meta::at(object, &["metadata", "managedFields"]).and_then(Value::as_array) {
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
    meta::remove(object, &["metadata", "managedFields"]);
    entries.retain(|entry| !entry.set.is_empty());
    if entries.is_empty() {
        return;
    }
    entries.sort_by(|a, b| {
        let order = |entry: &Entry| {
            (
                entry.operation,
                entry.time.clone().unwrap_or_default(),
                entry.manager.clone(),
                entry.api_version.clone(),
                entry.subresource.clone(),
            )
        };
        order(a).cmp(&order(b))
    });
    let values: Vec<Value> = entries.iter().map(Entry::to_json).collect();
    meta::set(object, &["metadata", "managedFields"], values);
}

/// Merges the oldest `Update` entries of each API version to reduce their number to
/// [`UPDATE_MANAGERS_MAX`].
pub fn cap(entries: &mut Vec<Entry>) {
    let mut updates: Vec<Entry> = Vec::new();
    let mut rest: Vec<Entry> = Vec::new();
    for entry in entries.drain(..) {
        if entry.operation == Operation::Update { &mut updates } else { &mut rest }.push(entry);
    }
    updates.sort_by(|a, b| (&a.time, &a.manager).cmp(&(&b.time, &b.manager)));
    let mut index = 0;
    while updates.len() > UPDATE_MANAGERS_MAX && index < updates.len() {
        let version = updates[index].api_version.clone();
        match updates[..index].iter().position(|older| older.api_version == version) {
            None => index += 1,
            Some(bucket) => {
                let newer = updates.remove(index);
                let bucket = &mut updates[bucket];
                bucket.manager = OLD_UPDATES_MANAGER.to_owned();
                bucket.subresource = String::new();
                bucket.set = bucket.set.union(&newer.set);
                bucket.time = newer.time;
            }
        }
    }
    entries.extend(rest);
    entries.extend(updates);
}
