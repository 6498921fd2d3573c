//! Reads and writes the two records of what was applied: the managed fields of server-side apply, and
//! kubectl's annotation.
//!
//! A field manager that the user names never removes what another one applied.

use serde_json::json;

use crate::cli::ctl::names::{CLIENT_SIDE_MANAGER, LAST_APPLIED};
use crate::object::patch::fields::{Set, field};
use crate::object::patch::managed::{self, Entry, Operation};
use crate::object::well_known::annotation;
use crate::object::{Map, Value, meta};
use crate::stdx::limits::ANNOTATIONS_BYTES_MAX;

/// The default field manager. `ctl` uses kubectl's managers, so that both tools can be used on the same
/// objects.
pub(in crate::cli::ctl) const DEFAULT_MANAGER: &str = "kubectl";

pub(super) fn client_side_manager(manager: &str) -> &str {
    if manager == DEFAULT_MANAGER { CLIENT_SIDE_MANAGER } else { manager }
}

/// Removes what ties a saved manifest to the object that it was read from.
pub(super) fn without_identity(mut manifest: Value) -> Value {
    meta::remove(&mut manifest, &["metadata", "resourceVersion"]);
    meta::remove(&mut manifest, &["metadata", "uid"]);
    manifest
}

/// Copies a manifest into its own annotation.
pub(super) fn annotate(manifest: &mut Value) {
    let text = annotation_text(manifest);
    meta::set(manifest, &LAST_APPLIED, text);
}

fn annotation_text(manifest: &Value) -> String {
    let mut copy = without_identity(manifest.clone());

    // kubectl writes an empty map too, and reports any other text as a change.
    let mut annotations = meta::annotations(manifest).cloned().unwrap_or_default();
    annotations.remove(annotation::LAST_APPLIED);
    meta::set(&mut copy, &["metadata", "annotations"], annotations);

    // Annotations are shown where data is not. Only the keys are needed, and the mask is no valid value.
    if is_secret(manifest) {
        meta::remove(&mut copy, &["stringData"]);
        if let Some(Value::Object(data)) = copy.get_mut("data") {
            data.values_mut().for_each(|value| *value = json!("***"));
        }
    }

    format!("{copy}\n")
}

fn is_secret(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Secret"
}

/// Returns whether the object has room for the annotation.
pub(super) fn fits(live: &Value, manifest: &Value) -> bool {
    let mut all = meta::annotations(live).cloned().unwrap_or_default();
    all.extend(meta::annotations(manifest).cloned().unwrap_or_default());
    all.insert(annotation::LAST_APPLIED.to_owned(), annotation_text(manifest).into());

    let sizes = all.iter().map(|(name, value)| name.len() + value.as_str().map_or(0, str::len));
    sizes.sum::<usize>() <= ANNOTATIONS_BYTES_MAX
}

/// Returns whether some applied fields also belong to client-side apply, or to a command such as `create` or
/// `edit`. Server-side apply would never remove such fields.
pub(super) fn is_shared_with_kubectl(live: &Value, manager: &str) -> bool {
    let entries = managed::read(live).unwrap_or_default();
    if annotated_manifest(live, &entries, manager).is_some() {
        return true;
    }

    let applied = applied_fields(&entries, manager);
    let mut commands = entries.iter().filter(|entry| is_command(entry));
    manager == DEFAULT_MANAGER && commands.any(|entry| !entry.set.intersection(&applied).is_empty())
}

/// Returns what was applied before, as one manifest for each record. Only the names of fields and the keys of
/// list items in these manifests have a meaning.
pub(super) fn applied_before(live: &Value, manager: &str) -> Vec<Value> {
    let entries = managed::read(live).unwrap_or_default();

    let mut applied = applied_fields(&entries, manager);
    for other in entries.iter().filter(|entry| entry.manager != manager && !is_command(entry)) {
        applied = applied.difference(&other.set);
    }

    let mut records = vec![outline(&applied.without(&LAST_APPLIED).to_value())];
    records.extend(annotated_manifest(live, &entries, manager));
    records
}

/// Returns new `managedFields` in which the fields of client-side apply belong to server-side apply. Returns
/// `None` if there are no such fields.
pub(super) fn handed_over(live: &Value, manager: &str) -> Option<Value> {
    let mut entries = managed::read(live)?;
    annotated_manifest(live, &entries, manager)?;
    let applied = applied_fields(&entries, manager);

    // The annotation keeps its owner, or the next apply would remove it. A Secret's has to go, because the
    // server would copy the values into it.
    let client_side = entries.iter_mut().find(|entry| is_client_side(entry, manager))?;
    let all = client_side.set.clone();
    let moved = if is_secret(live) { all } else { all.without(&LAST_APPLIED) };
    if moved.is_empty() {
        return None;
    }
    client_side.set = client_side.set.difference(&moved);

    let server_side = Entry {
        manager: manager.to_owned(),
        operation: Operation::Apply,
        set: applied.union(&moved),
        ..client_side.clone()
    };
    entries.retain(|entry| !entry.same_manager(&server_side));
    entries.push(server_side);

    let mut holder = json!({});
    managed::write(&mut holder, entries);
    meta::remove(&mut holder, &["metadata", "managedFields"])
}

fn annotated_manifest(live: &Value, entries: &[Entry], manager: &str) -> Option<Value> {
    let path = LAST_APPLIED.map(field);
    let is_own = manager == DEFAULT_MANAGER
        || entries.iter().any(|entry| is_client_side(entry, manager) && entry.set.has(&path));

    let manifest = serde_json::from_str(meta::text(live, &LAST_APPLIED)).ok()?;
    is_own.then(|| without_identity(manifest))
}

fn applied_fields(entries: &[Entry], manager: &str) -> Set {
    let mut own = entries.iter().filter(|it| it.manager == manager && it.subresource.is_empty());
    let applied = own.find(|entry| entry.operation == Operation::Apply);
    applied.map(|entry| entry.set.clone()).unwrap_or_default()
}

fn is_client_side(entry: &Entry, manager: &str) -> bool {
    entry.operation == Operation::Update
        && entry.manager == client_side_manager(manager)
        && entry.subresource.is_empty()
}

fn is_command(entry: &Entry) -> bool {
    entry.operation == Operation::Update && entry.manager.starts_with("kubectl")
}

/// Converts a `FieldsV1` set to a manifest with null for each value.
fn outline(set: &Value) -> Value {
    let mut fields = Map::new();
    let mut items = Vec::new();

    for (step, below) in set.as_object().into_iter().flatten() {
        match step.split_once(':') {
            Some(("f", name)) => {
                fields.insert(name.to_owned(), outline(below));
            }
            Some(("v", value)) => items.extend(serde_json::from_str::<Value>(value)),
            Some(("k", keys)) => {
                let mut item = outline(below).as_object().cloned().unwrap_or_default();
                item.extend(serde_json::from_str::<Map>(keys).unwrap_or_default());
                items.push(Value::Object(item));
            }
            _ => {}
        }
    }

    if !items.is_empty() {
        return Value::Array(items);
    }
    if fields.is_empty() { Value::Null } else { Value::Object(fields) }
}
