//! Shortcuts for the most frequent writes, which decode only the fields that they can change.
//!
//! A shortcut makes one attempt, and only commits an ordinary successful change. Otherwise it returns
//! `None` without having written, and the general path runs. So that path alone produces rejections, no-ops
//! and retries. It stores the same bytes.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;

use super::excerpt::{Excerpt, ManagedFields};
use super::{Written, gate};
use crate::api::admission::Operation;
use crate::api::body::to_bytes;
use crate::api::handlers::admit::Admission;
use crate::api::handlers::{fields, patch, prepare};
use crate::api::object_store::{self, Change, Outcome};
use crate::api::resources::address_warnings;
use crate::api::state::Call;
use crate::api::storage;
use crate::client::{PatchKind, WriteOptions};
use crate::object::patch::apply;
use crate::object::status::Result;
use crate::object::{Map, Value, meta, schema};
use crate::store::{Entry, KeyRange};

/// An object's JSON and the offset of its empty `resourceVersion`.
type Encoded = (Bytes, Option<u32>);

/// The metadata that a patch needs for its preconditions and to recognize a finished deletion.
const PATCH_METADATA: [&str; 5] =
    ["uid", "resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds", "finalizers"];

/// The body of an update.
#[derive(Clone, Copy)]
pub(in crate::api::handlers) enum Body<'a> {
    Patch(PatchKind, &'a Value),
    Object(&'a Value),
}

impl Body<'_> {
    /// Returns the only top-level field that the write changes, if [`write_section`] supports it. For these
    /// kinds, its defaults, validation and built-in admission read no other field but [`spec_for_status`].
    fn section(self, call: &Call) -> Option<&'static str> {
        let kind = &call.kind;
        let subresource = call.attributes.subresource.as_str();
        let section = match (kind.gvk.group.as_str(), kind.resource.as_str(), subresource) {
            ("", "pods", "status") | ("apps", "replicasets" | "deployments", "status") => "status",
            ("coordination.k8s.io", "leases", "") => "spec",
            _ => return None,
        };

        let is_precondition = |key: &String| key == "uid" || key == "resourceVersion";
        let is_plain = |(key, value): (&String, &Value)| match (key.as_str(), value) {
            ("metadata", Value::Object(metadata)) => metadata.keys().all(is_precondition),
            (key, _) => key == section,
        };
        let is_supported = match self {
            Self::Patch(PatchKind::Merge | PatchKind::Strategic, Value::Object(patch)) => {
                patch.iter().all(is_plain)
            }
            Self::Patch(..) => false,
            // Outside a subresource, the object's `managedFields` would take effect.
            Self::Object(_) => section == "status",
        };
        is_supported.then_some(section)
    }
}

/// Writes a status or a Lease's spec, and returns the stored object.
pub(in crate::api::handlers) async fn write_section(
    call: &Call,
    body: Body<'_>,
    options: &WriteOptions,
) -> Result<Option<Bytes>> {
    let Some(section) = body.section(call).filter(|_| !options.dry_run) else { return Ok(None) };

    let entry = {
        let view = call.api.data.cached();
        let quotas = || storage::namespace_prefix("resourcequotas", "", &call.attributes.namespace);
        // A pod's usage depends on its status.
        let may_be_charged = call.kind.resource == "pods"
            && view.range(&KeyRange::prefix(quotas()), None).next().is_some();
        view.get(&call.key(&call.attributes.name)).filter(|_| !may_be_charged)
    };
    let Some(entry) = entry else { return Ok(None) };

    match plan_section(call, &entry, section, body, options).await {
        Some(encoded) => commit(call, &entry, encoded).await,
        None => Ok(None),
    }
}

/// Decodes the result of a shortcut, for callers that need more than its bytes.
pub(in crate::api::handlers) fn written(bytes: Bytes) -> Result<Written> {
    Ok(Written { value: object_store::decode(&bytes)?, bytes, created: false })
}

/// Follows the steps of [`super::plan_update`] for the top-level field `section` alone.
async fn plan_section(
    call: &Call,
    entry: &Entry,
    section: &'static str,
    body: Body<'_>,
    options: &WriteOptions,
) -> Option<Encoded> {
    let kind = &call.kind;
    let root = schema::builtin().root(&kind.gvk)?;
    let mut stored = Excerpt::of(&entry.value)?;
    let is_status = section == "status";

    let mut old = stored.top.decode(&|key| key == section)?;
    let mut new = match body {
        Body::Patch(patch_kind, patch) => {
            old["metadata"] = stored.metadata.decode(&|key| PATCH_METADATA.contains(&key))?;
            patch::changed(call, &kind.gvk, patch_kind, &old, patch, options).ok()?
        }
        Body::Object(object) => {
            old["metadata"] = stored.metadata.decode(&|key| key != "managedFields")?;
            let sent = object.get("metadata")?.as_object()?.iter();
            let sent = sent.filter(|(key, _)| *key != "managedFields");
            let metadata: Map = sent.map(|(key, value)| (key.clone(), value.clone())).collect();
            let status = object.get("status")?.clone();
            Value::from_iter([("metadata", Value::Object(metadata)), ("status", status)])
        }
    };

    match is_status {
        true => root.default(&mut new),
        false => prepare::defaults_of_changed(call, &mut new, &old, &mut None),
    }
    if new["metadata"] != old["metadata"] || prepare::completes_deletion(call, &new, &old) {
        return None;
    }

    let managed = ManagedFields::of(stored.metadata.stored("managedFields"))?;
    let writer = fields::request_field_manager(call, options);
    let entries = apply::track_detached(root, &old, &mut new, managed.decode(is_status)?, &writer);

    if is_status {
        old["spec"] = spec_for_status(call, &stored, &new["status"])?;
    }
    let old = Arc::new(old);
    let name = call.attributes.name.as_str();
    let mut admission = Admission::new(call, Operation::Update, name, Some(old.clone()), false);
    if !admission.skip_extensions() {
        return None;
    }
    let mut new = admission.mutate(new).await.ok()?;
    gate::check_fields(call, &mut new, Some(&old)).ok()?;

    match is_status {
        true => kind.strategy.prepare_status(&call.write(), &mut new, &old),
        false => kind.strategy.prepare_update(&call.write(), &mut new, &old),
    }
    if new[section] == old[section]
        || !kind.strategy.validate_update(&call.write(), &new, &old).is_empty()
        || !address_warnings::of_object(&kind.gvk, &call.attributes.subresource, &new).is_empty()
    {
        return None;
    }
    let new = admission.validate(new).await.ok()?;

    let entries = entries.as_ref().and_then(Value::as_array);
    stored.metadata.set("managedFields", entries.map(|entries| managed.encode(entries)));
    stored.top.set(section, Some(to_bytes(new.get(section)?)));
    Some(stored.encode())
}

/// Returns the part of the spec that decides whether a status is allowed.
fn spec_for_status(call: &Call, stored: &Excerpt<'_>, status: &Value) -> Option<Value> {
    if call.kind.resource != "pods" {
        return Some(Value::Object(Map::new()));
    }
    let spec = stored.spec()?;
    let always_restarts = spec.stored("restartPolicy").is_some_and(|text| text == b"\"Always\"");

    let lists = ["containerStatuses", "initContainerStatuses"];
    let mut containers = lists.into_iter().filter_map(|list| status[list].as_array()).flatten();
    let has_devices = containers.any(|one| one.get("allocatedResourcesStatus").is_some());

    spec.decode(&|key| match key {
        "nodeName" | "os" | "restartPolicy" => true,
        "containers" => has_devices || !always_restarts,
        "initContainers" => has_devices,
        _ => false,
    })
}

/// The members of a built-in object that [`rewrite_fields`] reads and writes, beside its status.
pub(crate) struct Selection {
    pub(crate) metadata: &'static [&'static str],
    pub(crate) spec: &'static [&'static str],
}

/// Like [`super::rewrite`], for a `change` that needs only the selected fields and returns whether it
/// succeeded. Returns whether the object was written.
pub(crate) async fn rewrite_fields(
    call: &Call,
    selection: &Selection,
    change: &(dyn Fn(&mut Value) -> bool + Send + Sync),
) -> Result<bool> {
    let entry = call.api.data.cached().get(&call.key(&call.attributes.name));
    let Some(entry) = entry else { return Ok(false) };
    let Some(encoded) = plan_rewrite(&entry.value, selection, change) else { return Ok(false) };
    Ok(commit(call, &entry, encoded).await?.is_some())
}

fn plan_rewrite(
    stored: &[u8],
    selection: &Selection,
    change: &dyn Fn(&mut Value) -> bool,
) -> Option<Encoded> {
    let mut stored = Excerpt::of(stored)?;
    let mut spec = stored.spec()?;

    let mut object = stored.top.decode(&|key| key == "status")?;
    object["metadata"] = stored.metadata.decode(&|key| selection.metadata.contains(&key))?;
    object["spec"] = spec.decode(&|key| selection.spec.contains(&key))?;
    if !change(&mut object) {
        return None;
    }

    let text = |path: &[&str]| meta::at(&object, path).map(to_bytes);
    for &key in selection.metadata {
        stored.metadata.set(key, text(&["metadata", key]));
    }
    for &key in selection.spec {
        spec.set(key, text(&["spec", key]));
    }
    stored.set_spec(&spec);
    stored.top.set("status", text(&["status"]));
    Some(stored.encode())
}

/// Replaces `entry` unless it has changed meanwhile, and returns the stored object.
async fn commit(call: &Call, entry: &Entry, encoded: Encoded) -> Result<Option<Bytes>> {
    let change = Change {
        key: &entry.key,
        expected: entry.mod_revision,
        value: None,
        expires_at_ms: entry.expires_at_ms,
        term: call.request.term,
        patient: call.kind.strategy.has_patient_updates(),
        companions: Vec::new(),
    };
    match call.api.data.commit_encoded(change, Some(encoded)).await {
        Ok(Outcome::Stored(entry)) => Ok(Some(entry.value.clone())),
        Ok(Outcome::Conflict(_) | Outcome::Taken | Outcome::Removed(_)) => Ok(None),
        // The general path may make the object fit.
        Err(status) if status.is_too_large() => Ok(None),
        Err(status) => Err(status),
    }
}
