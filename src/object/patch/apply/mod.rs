//! Server-side apply and field ownership tracking.
//!
//! Field ownership decides whether a change conflicts and whether a field that is no longer applied is
//! pruned. Objects are merged according to the schema's list types; everything else is set operations on
//! managed fields.

use std::ops::ControlFlow;

use super::fields::{Set, field, show};
use super::managed::{self, EncodedEntries, Entry, Operation};
use super::typed::{Changes, SchemaWalker};
use crate::object::schema::{Root, decode};
use crate::object::status::{Cause, Details};
use crate::object::well_known::{MANAGED_FIELDS, annotation};
use crate::object::{Gvk, Map, Status, Value, meta, numbers, time};
use crate::stdx::limits::ANNOTATIONS_BYTES_MAX;

/// The annotation in which client-side apply stores the last applied configuration.
pub(crate) const LAST_APPLIED: &str = annotation::LAST_APPLIED;

/// The limit of the fields and managers that a 409 lists.
const CONFLICT_BYTES_MAX: usize = 1024 * 1024;

/// The field manager that is assigned fields which existed before the first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Metadata fields that are never tracked in managed fields.
const UNOWNED: [&str; 9] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "clusterName",
    "generation",
    "managedFields",
    "resourceVersion",
];

/// The field manager of a write, with the request details recorded in `managedFields`.
#[derive(Debug, Clone)]
pub struct Manager {
    /// The field manager: `?fieldManager=`, or the user agent up to the first `/`.
    pub name: String,
    /// The API version of the request, such as `apps/v1`.
    pub api_version: String,
    /// The subresource, or "".
    pub subresource: String,
    /// The timestamp to record in the `managedFields` entry.
    pub time: jiff::Timestamp,
    /// Field paths that writes to this endpoint cannot change, and so cannot own (upstream's reset
    /// fields): `[["status"]]` for most kinds, and at least `[["spec"]]` for the status subresource.
    pub reset: Vec<Vec<&'static str>>,
}

impl Manager {
    fn managed_fields_entry(&self, operation: Operation, set: Set) -> Entry {
        let name = if self.name.is_empty() { "unknown" } else { &self.name };
        Entry {
            manager: name.to_owned(),
            operation,
            api_version: self.api_version.clone(),
            subresource: self.subresource.clone(),
            time: Some(time::seconds(self.time)),
            set,
        }
    }

    fn without_reset_fields(&self, set: Set) -> Set {
        self.reset.iter().fold(set, |set, path| set.without(path))
    }

    fn changed_fields(&self, walker: SchemaWalker, old: &Value, new: &Value) -> Changes {
        let changes = walker.compare(old, new);
        Changes {
            set: self.without_reset_fields(changes.set),
            removed: self.without_reset_fields(changes.removed),
        }
    }
}

/// The changed fields that another manager owns.
struct Conflict {
    manager: String,
    fields: Set,
}

/// One field of a [`Conflict`], as a response names it.
struct ListedConflict<'a> {
    manager: &'a str,
    field: String,
}

/// Performs a server-side apply and returns the merged object with updated `managedFields`, or a
/// conflict. `live` is `None` if the object does not exist. The caller must apply defaults afterwards.
pub fn apply(
    root: Root,
    live: Option<&Value>,
    config: &Value,
    writer: &Manager,
    force: bool,
) -> Result<Value, Status> {
    let sent = config;
    let config = validate_config(root, numbers::canonical(config), writer)?;
    let walker = SchemaWalker::new(root);

    let empty = Value::Object(Map::new());
    let mut before = live.map_or_else(|| empty.clone(), numbers::canonical);
    let mut entries = managed::read_valid(&before)?;
    meta::remove(&mut before, &["metadata", "managedFields"]);

    if entries.is_empty() && live.is_some() {
        let first = Manager { name: BEFORE_FIRST_APPLY.to_owned(), ..writer.clone() };
        entries = record_update(walker, &empty, &before, Vec::new(), &first);
        managed::cap(&mut entries);
    }

    let attempt = |force| merge_and_prune(walker, &before, &config, entries.clone(), writer, force);
    let result = match attempt(force) {
        // kubectl may take over the fields that its client-side apply has set.
        Err(conflicts) if writer.name == "kubectl" => {
            let allowed = allowed_by_last_applied(root, walker, &before, writer);
            let mut rest = conflicts;
            rest.iter_mut().for_each(|item| item.fields = item.fields.difference(&allowed));
            rest.retain(|item| !item.fields.is_empty());
            if rest.is_empty() { attempt(true) } else { Err(rest) }
        }
        other => other,
    };
    let (mut object, entries) = result.map_err(field_conflict_status)?;

    if writer.name == "kubectl" && !last_applied_annotation(&object).is_empty() {
        sync_last_applied(&mut object, sent);
    }
    managed::write(&mut object, entries);
    Ok(object)
}

/// Records the fields changed by a create, update or patch in the `managedFields` of `new`. `live` is
/// `None` for a create. A no-op leaves all entries untouched.
pub(crate) fn track(root: Root, live: Option<&Value>, new: &mut Value, writer: &Manager) {
    let may_set = writer.subresource.is_empty();
    let is_reset = may_set && managed::is_reset(new);
    let stored = live.and_then(|live| meta::at(live, &MANAGED_FIELDS));
    // Through a subresource, the sent entries only save cloning the stored ones.
    let sent = meta::remove(new, &MANAGED_FIELDS).filter(|sent| may_set || Some(sent) == stored);

    let entries = match is_reset {
        true => None,
        false => {
            sent.and_then(EncodedEntries::new).or_else(|| EncodedEntries::new(stored?.clone()))
        }
    };

    // After its managed fields were reset, an object is not tracked until the next apply.
    if entries.is_none() && live.is_some() {
        return;
    }
    let empty = Value::Object(Map::new());
    let entries = entries.unwrap_or_default().with_one_for_each_manager();
    record_changes(root, live.unwrap_or(&empty), new, entries, writer);
}

/// Like [`track`] for a subresource, with `managedFields` kept outside both objects. Returns its new value.
pub(crate) fn track_detached(
    root: Root,
    live: &Value,
    new: &mut Value,
    entries: Value,
    writer: &Manager,
) -> Option<Value> {
    record_changes(root, live, new, EncodedEntries::new(entries)?, writer);
    meta::remove(new, &MANAGED_FIELDS)
}

fn record_changes(
    root: Root,
    live: &Value,
    new: &mut Value,
    mut entries: EncodedEntries,
    writer: &Manager,
) {
    let mut changes = writer.changed_fields(SchemaWalker::new(root), live, new);
    changes.removed.remove_member(&MANAGED_FIELDS);
    entries.remove_fields(&changes.set);
    entries.remove_fields(&changes.removed);

    let set = strip_unownable_fields(changes.set);
    if !set.is_empty() {
        entries.add_update(writer.managed_fields_entry(Operation::Update, set));
    }
    entries.write(new);
}

/// Validates the apply configuration and returns it in canonical form.
fn validate_config(root: Root, config: Value, writer: &Manager) -> Result<Value, Status> {
    let actual = meta::gvk(&config).unwrap_or_else(|| Gvk::new("", "", ""));
    if root.kind.is_some_and(|kind| *kind != actual) || actual.api_version() != writer.api_version {
        return Err(Status::bad_request(format!("invalid object type: {actual}")));
    }

    let managed_fields = meta::at(&config, &["metadata", "managedFields"]);
    if managed_fields.is_some_and(|value| !value.is_null()) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }

    let errors = SchemaWalker::new(root).validate(&config);
    if !errors.is_empty() {
        let text = match errors.as_slice() {
            [item] => item.clone(),
            many => format!("errors:\n  {}", many.join("\n  ")),
        };
        return Err(Status::failure(
            500,
            "",
            format!(
                "failed to create typed patch object ({}/{}; {actual}): {text}",
                meta::namespace(&config),
                meta::name(&config)
            ),
        ));
    }

    if root.is_custom() {
        return Ok(config);
    }
    let decoded = decode::value(config, root, decode::Validation::Ignore);
    decoded.map(|decoded| decoded.value).map_err(Status::bad_request)
}

/// Merges the configuration, prunes fields that the manager no longer applies, and updates ownership.
fn merge_and_prune(
    walker: SchemaWalker,
    live: &Value,
    config: &Value,
    mut entries: Vec<Entry>,
    writer: &Manager,
    force: bool,
) -> Result<(Value, Vec<Entry>), Vec<Conflict>> {
    let mut own_entry = writer
        .managed_fields_entry(Operation::Apply, writer.without_reset_fields(walker.fields(config)));
    let position = entries.iter().position(|entry| entry.same_manager(&own_entry));
    let last = position.map(|at| entries.remove(at));

    let merged = walker.merge(live, config);
    let last_set = last.as_ref().map(|entry| entry.set.clone()).unwrap_or_default();
    let mut owned = own_entry.set.clone();
    entries.iter().for_each(|entry| owned.add_all(&entry.set));
    let object = prune_unapplied(walker, merged, &last_set, &owned);

    let changes = writer.changed_fields(walker, live, &object);
    transfer_ownership(&mut entries, &changes, force)?;
    own_entry.set = strip_unownable_fields(own_entry.set);
    if object == *live {
        // The object's content is unchanged, so keep the timestamp of the previous `managedFields` entry.
        own_entry.time = last.and_then(|entry| entry.time);
    }

    entries.push(own_entry);
    Ok((object, entries))
}

/// Transfers the fields that an update changed to its manager.
fn record_update(
    walker: SchemaWalker,
    live: &Value,
    new: &Value,
    mut entries: Vec<Entry>,
    writer: &Manager,
) -> Vec<Entry> {
    let changes = writer.changed_fields(walker, live, new);
    // Upstream first treats the update as coming from a separate field manager. So the changed fields are
    // removed from this manager's existing entry too, and added back below.
    let _ = transfer_ownership(&mut entries, &changes, true);

    let set = strip_unownable_fields(changes.set);
    if set.is_empty() {
        return entries;
    }
    let mut own_entry = writer.managed_fields_entry(Operation::Update, set);
    if let Some(at) = entries.iter().position(|entry| entry.same_manager(&own_entry)) {
        own_entry.set = own_entry.set.union(&entries.remove(at).set);
    }
    entries.push(own_entry);
    entries
}

/// Removes changed and deleted fields from the other managers' entries. Without `force`, changing a field
/// that one of them owns is a conflict.
fn transfer_ownership(
    entries: &mut Vec<Entry>,
    changes: &Changes,
    force: bool,
) -> Result<(), Vec<Conflict>> {
    if !force {
        let conflicts: Vec<Conflict> = entries
            .iter()
            .filter_map(|entry| {
                let fields = entry.set.intersection(&changes.set);
                (!fields.is_empty()).then(|| Conflict { manager: entry.display_name(), fields })
            })
            .collect();
        if !conflicts.is_empty() {
            return Err(conflicts);
        }
    }

    for entry in entries.iter_mut() {
        entry.set = entry.set.difference(&changes.set).difference(&changes.removed);
    }
    entries.retain(|entry| !entry.set.is_empty());
    Ok(())
}

/// Removes fields that the manager applied last time but not now, unless another manager owns them.
fn prune_unapplied(walker: SchemaWalker, merged: Value, last: &Set, owned: &Set) -> Value {
    let Value::Object(merged) = merged else { return merged };

    // Pruning walks and copies its input several times, so it gets only the top-level fields that it can
    // change. A controller that applies one annotation then does not pay for a large spec.
    let (applied, mut others): (Map, Map) = merged.into_iter().partition(|(name, _)| {
        let step = field(name);
        last.has_step(&step) || last.below(&step).is_some()
    });

    if !applied.is_empty()
        && let Value::Object(pruned) = prune_whole(walker, &Value::Object(applied), last, owned)
    {
        others.extend(pruned);
    }
    Value::Object(others)
}

/// Like [`prune_unapplied`], but visits every field of `merged`.
fn prune_whole(walker: SchemaWalker, merged: &Value, last: &Set, owned: &Set) -> Value {
    let last = walker.with_named(last);
    let all = walker.with_named(&walker.fields(merged));
    let pruned = walker.remove(merged, &last);

    // Add back fields that are still owned, and their parents.
    let retained = walker.with_named(&walker.fields(&pruned)).union(&walker.with_named(owned));
    let restored = walker.remove(merged, &all.difference(&retained));

    // Prune only fields that this manager applied last time. This keeps fields that it never owned, such
    // as a container's defaulted fields.
    let retained = walker.with_named(&walker.fields(&restored));
    walker.remove(merged, &all.difference(&retained).intersection(&last))
}

/// Removes the fields that no manager may own, such as `apiVersion`, `kind` and `metadata.name`.
fn strip_unownable_fields(mut set: Set) -> Set {
    for name in ["apiVersion", "kind", "metadata"] {
        set.remove_member(&[name]);
    }
    for name in UNOWNED {
        set.remove_member(&["metadata", name]);
    }
    set
}

fn last_applied_annotation(object: &Value) -> &str {
    meta::text(object, &["metadata", "annotations", LAST_APPLIED])
}

/// Returns the fields that client-side apply set and that are unchanged since. kubectl's server-side
/// apply may take them over without a conflict.
fn allowed_by_last_applied(
    root: Root,
    walker: SchemaWalker,
    live: &Value,
    writer: &Manager,
) -> Set {
    let Ok(last) = serde_json::from_str::<Value>(last_applied_annotation(live)) else {
        return Set::default();
    };
    if meta::text(&last, &["apiVersion"]) != writer.api_version
        || !walker.validate(&last).is_empty()
    {
        return Set::default();
    }

    let Ok(last) = decode::value(last, root, decode::Validation::Ignore) else {
        return Set::default();
    };
    let changes = walker.compare(&last.value, live);
    walker.fields(&last.value).difference(&changes.set).difference(&changes.removed)
}

/// Updates the last-applied annotation, so that users can switch back to client-side apply.
fn sync_last_applied(object: &mut Value, config: &Value) {
    let mut record = config.clone();
    meta::remove(&mut record, &["metadata", "annotations", LAST_APPLIED]);

    let Some(Value::Object(annotations)) = meta::at_mut(object, &["metadata", "annotations"])
    else {
        return;
    };
    annotations.insert(LAST_APPLIED.to_owned(), format!("{record}\n").into());

    let size: usize = annotations
        .iter()
        .map(|(name, value)| name.len() + value.as_str().map_or(0, str::len))
        .sum();
    if size > ANNOTATIONS_BYTES_MAX {
        annotations.remove(LAST_APPLIED);
    }
}

/// Lists the conflicting fields, or the first of very many. Each repeats its path and its manager.
fn list_conflicts(conflicts: &[Conflict]) -> Vec<ListedConflict<'_>> {
    let mut listed = Vec::new();
    let mut bytes = 0;
    for Conflict { manager, fields } in conflicts {
        let flow = fields.visit_paths(&mut Vec::new(), &mut |path| {
            let field = show(path);
            bytes += manager.len() + field.len();
            listed.push(ListedConflict { manager, field });
            if bytes > CONFLICT_BYTES_MAX {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        if flow.is_break() {
            break;
        }
    }

    listed
}

/// Builds the 409 response, with one cause per conflicting field.
fn field_conflict_status(mut conflicts: Vec<Conflict>) -> Status {
    conflicts.sort_by(|a, b| a.manager.cmp(&b.manager));
    let conflicts = list_conflicts(&conflicts);

    let message = match conflicts.as_slice() {
        [item] => {
            format!("Apply failed with 1 conflict: conflict with {}: {}", item.manager, item.field)
        }
        many => {
            let mut lines = Vec::new();
            for (at, item) in many.iter().enumerate() {
                if at == 0 || many[at - 1].manager != item.manager {
                    lines.push(format!("conflicts with {}:", item.manager));
                }
                lines.push(format!("- {}", item.field));
            }
            format!("Apply failed with {} conflicts: {}", many.len(), lines.join("\n"))
        }
    };

    let mut status = Status::failure(409, "Conflict", message);
    let causes = conflicts.iter().map(|item| Cause {
        reason: "FieldManagerConflict".to_owned(),
        message: format!("conflict with {}", item.manager),
        field: item.field.clone(),
    });
    status.details = Some(Box::new(Details { causes: causes.collect(), ..Details::default() }));
    status
}

#[cfg(test)]
mod tests;
