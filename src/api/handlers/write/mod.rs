//! The write path: default, mutate, prepare, allocate, validate, then commit one transaction on the
//! expected revision and return the stored bytes.
//!
//! Create, update, all patch types and every subresource that writes an object use it, so the same rules
//! apply to all of them (upstream's `registry.Store` with `rest.BeforeCreate` and `BeforeUpdate`).

mod excerpt;
mod gate;
pub(crate) mod partial;
mod preconditions;

use std::sync::Arc;

use bytes::Bytes;

use super::admit::Admission;
use super::{convert, prepare};
use crate::api::admission::Operation;
use crate::api::metadata;
use crate::api::object_store::{self, Change, Outcome};
use crate::api::quota;
use crate::api::state::Call;
use crate::api::storage::{self, Companion, CompanionChange};
use crate::client::WriteOptions;
use crate::object::status::{FieldError, Result, Status};
use crate::object::well_known::MANAGED_FIELDS;
use crate::object::{Value, meta};
use crate::stdx::ids;
use crate::stdx::limits::PATCH_ATTEMPTS_MAX;
use crate::store::{Entry, View};

/// The maximum number of names to try for one `generateName` (upstream's
/// `maxNameGenerationCreateAttempts`).
const GENERATED_NAMES_MAX: usize = 8;
/// The maximum length of a generated name (upstream's `maxNameLength`). The prefix is cut to fit.
const GENERATED_NAME_BYTES_MAX: usize = 63;
/// How often a create retries after losing a race for an IP, port or quota, before it returns 409. Each
/// lost race means that another write succeeded, so 100 concurrent writers all succeed.
const ALLOCATIONS_MAX: usize = 100;

/// The result of a write.
pub struct Written {
    /// The object, its `resourceVersion` included.
    pub value: Value,
    /// The object as JSON, in the requested version.
    pub bytes: Bytes,
    /// Whether the write created the object.
    pub created: bool,
}

impl Written {
    fn without_storing(value: Value, created: bool) -> Self {
        let bytes = crate::api::body::to_bytes(&value).into();
        Self { value, bytes, created }
    }
}

/// Records the writer in managedFields, given the old and the new object.
pub type Track<'a> = &'a (dyn Fn(Option<&Value>, Value) -> Result<Value> + Send + Sync);

/// How a request describes the object that it writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The whole object, as in a POST or PUT.
    Object,
    /// A JSON patch, a merge patch or a strategic merge patch.
    Patch,
    /// The configuration of a server-side apply.
    Apply,
}

/// Stores a new object. `track` records the writer in managedFields.
pub(super) async fn create(
    call: &Call,
    mut object: Value,
    form: Form,
    options: &WriteOptions,
    track: Track<'_>,
) -> Result<Written> {
    gate::check_kind(call, &object)?;
    if let Some(version) = call.kind.crd_version() {
        version.check_writable(call, true)?;
    }

    // A retry is rare, and text is much cheaper to make and free than a copy.
    let original = crate::api::body::to_bytes(&object);
    let generated = name_prefix(&object).is_some();
    let mut attempts = if generated { GENERATED_NAMES_MAX } else { 1 };
    let mut checked_revision = Some(call.api.data.cached().revision());

    loop {
        attempts -= 1;
        match try_create_once(call, object, form, options, track).await {
            Err(status) if status.is_already_exists() && attempts > 0 => {}
            // The namespace may have just been created through another master.
            Err(status) if matches!(status.code, 403 | 404) => match checked_revision.take() {
                Some(revision) if call.api.data.catch_up_past(revision).await => attempts += 1,
                _ => return Err(status),
            },
            other => return other,
        }

        object = object_store::decode(&original)?;
    }
}

/// Returns the `generateName` of an object that has no name yet.
fn name_prefix(object: &Value) -> Option<&str> {
    let prefix = meta::text(object, &["metadata", "generateName"]);
    (meta::name(object).is_empty() && !prefix.is_empty()).then_some(prefix)
}

fn generate_name(prefix: &str) -> String {
    let prefix_max = GENERATED_NAME_BYTES_MAX - ids::SUFFIX_LENGTH;
    let cut = prefix.char_indices().map(|(at, _)| at).find(|at| *at > prefix_max);
    let prefix = &prefix[..cut.unwrap_or(prefix.len()).min(prefix_max)];

    format!("{prefix}{}", ids::suffix(ids::SUFFIX_LENGTH))
}

async fn try_create_once(
    call: &Call,
    mut object: Value,
    form: Form,
    options: &WriteOptions,
    track: Track<'_>,
) -> Result<Written> {
    let kind = &call.kind;
    prepare::apply_defaults(call, &mut object);
    let object = track(None, object)?;

    let name = meta::name(&object).to_owned();
    let mut admission =
        Admission::new(call, Operation::Create, &name, None, options.dry_run).with_options(options);
    let mut object = admission.mutate(object).await?;

    // As upstream, mutating admission does not see a generated name, so its refusals of a controller's
    // repeated attempts have the same text.
    if let Some(name) = name_prefix(&object).map(generate_name) {
        admission.set_name(&name);
        meta::set(&mut object, &["metadata", "name"], name);
    }

    // Upstream's storage makes this check, so its result is used only after admission, and a dry
    // run never reaches it.
    let version_check = if options.dry_run { Ok(()) } else { take_version(&mut object) };
    dedup_owner_references(call, &mut object, "after mutating admission");
    prepare_new_object(call, &mut object)?;

    let name = meta::name(&object).to_owned();
    let key = call.key(&name);
    for _ in 0..ALLOCATIONS_MAX {
        // A retry needs the object as it was before allocation and conversion.
        let original = (kind.strategy.may_allocate() || !kind.is_stored()).then(|| object.clone());
        let mut attempt = object;

        let view = call.api.data.cached();
        let write = call.write();
        let mut companions = kind.strategy.companions(&write, Some(&mut attempt), None, &view)?;
        companions.extend(namespace_precondition(call, &view));

        let mut errors = metadata::validate_create(kind, &attempt);
        errors.extend(kind.strategy.validate_create(&write, &attempt));
        reject_invalid(call, &name, &errors)?;
        let attempt = admission.validate(attempt).await?;
        version_check.clone()?;
        companions.extend(quota_write_for(call, &key, Some(&attempt), None).companions(&view)?);

        if options.dry_run {
            if let Some(entry) = view.get(&key) {
                return Err(already_exists_error(call, &name, &entry));
            }
            let result = convert::dry_run_result(call, attempt).await?;
            return Ok(Written::without_storing(result, true));
        }

        let mut stored = convert::to_storage_version(call, attempt, &mut companions).await?;
        match commit_object(call, &key, None, &mut stored, form, companions).await? {
            Outcome::Stored(entry) => {
                let (value, bytes) = convert::to_write_response(call, stored, &entry).await?;
                call.record_change(&entry, None, Some(&value));
                return Ok(Written { value, bytes, created: true });
            }
            Outcome::Conflict(Some(entry)) => {
                return Err(already_exists_error(call, &name, &entry));
            }
            Outcome::Conflict(None) | Outcome::Taken | Outcome::Removed(_) => {}
        }

        object = original.unwrap_or(stored);
    }

    let reason = "concurrent requests took the IPs, ports or quota it needs; please try again";
    Err(Status::conflict(&kind.gvr(), &name, reason))
}

/// The stored object that an update replaces.
#[derive(Clone, Copy)]
struct Replaced<'a> {
    revision: u64,
    object: &'a Value,
}

/// Commits a created or updated object, and charges it to the namespace's quotas.
///
/// `managedFields` repeat every key of the object. If it is too large for the store with them, they are
/// removed, as upstream does. An apply fails instead, because it would lose track of the fields that it
/// has to prune later.
async fn commit_object(
    call: &Call,
    key: &Bytes,
    replaced: Option<Replaced<'_>>,
    stored: &mut Value,
    form: Form,
    companions: Vec<Companion>,
) -> Result<Outcome> {
    loop {
        let change = Change {
            key,
            expected: replaced.map_or(0, |replaced| replaced.revision),
            value: Some(&*stored),
            expires_at_ms: expiry_time_millis(call, stored),
            term: call.request.term,
            patient: replaced.is_some() && call.kind.strategy.has_patient_updates(),
            companions: companions.clone(),
        };
        let old = replaced.map(|replaced| replaced.object);
        let quota = quota_write_for(call, key, Some(&*stored), old);
        let outcome = quota.commit(&call.api.data, change).await;

        let may_shrink = form != Form::Apply && outcome.as_ref().is_err_and(Status::is_too_large);
        if !may_shrink || meta::remove(stored, &MANAGED_FIELDS).is_none() {
            return outcome;
        }
    }
}

/// Removes the `resourceVersion` of a new object, and fails if it named a revision.
fn take_version(object: &mut Value) -> Result<()> {
    let version = meta::remove(object, &["metadata", "resourceVersion"]);
    match version.as_ref().and_then(Value::as_str) {
        None | Some("" | "0") => Ok(()),
        _ => Err(Status::failure(
            500,
            "",
            "resourceVersion should not be set on objects to be created",
        )),
    }
}

/// Sets the defaults and system fields of a new object, and reports its warnings.
fn prepare_new_object(call: &Call, object: &mut Value) -> Result<()> {
    let kind = &call.kind;
    prepare::apply_defaults(call, object);
    gate::check_fields(call, object, None)?;
    prepare::set_system_fields(call, object);
    kind.strategy.prepare_create(&call.write(), object);

    if kind.strategy.counts_generation() {
        meta::set(object, &["metadata", "generation"], 1);
    }

    prepare::report_warnings(call, object, None);
    Ok(())
}

/// Returns a transaction precondition that the new object's Namespace is unchanged since `snapshot`. The
/// NamespaceLifecycle check alone is not enough: the Namespace may be deleted after it, or by a write
/// that this master has not applied yet.
fn namespace_precondition(call: &Call, snapshot: &View) -> Option<Companion> {
    call.kind.namespaced.then(|| {
        let key = storage::key("namespaces", "", "", &call.attributes.namespace);
        let expected = snapshot.get(&key).map_or(0, |entry| entry.mod_revision);
        Companion { key, expected, change: CompanionChange::Keep }
    })
}

/// Describes the write for quota accounting.
fn quota_write_for<'a>(
    call: &'a Call,
    key: &'a Bytes,
    new: Option<&'a Value>,
    old: Option<&'a Value>,
) -> quota::Write<'a> {
    quota::Write {
        group: &call.kind.gvk.group,
        resource: &call.kind.resource,
        namespace: &call.attributes.namespace,
        key,
        subresource: &call.attributes.subresource,
        new,
        old,
    }
}

fn already_exists_error(call: &Call, name: &str, entry: &Entry) -> Status {
    let mut status = Status::already_exists(&call.kind.gvr(), name);
    if object_store::decode(&entry.value).is_ok_and(|old| meta::is_deleting(&old)) {
        status.message = format!("object is being deleted: {}", status.message);
    }
    status
}

fn dedup_owner_references(call: &Call, object: &mut Value, when: &str) {
    let repeated = metadata::dedup_owners(object);
    if !repeated.is_empty() {
        call.warn(repeated_owners(&repeated, when));
    }
}

/// Returns upstream's warning about duplicate owner references.
pub fn repeated_owners(uids: &[String], when: &str) -> String {
    let uids = uids.join(", ");
    match when {
        "" => format!(
            ".metadata.ownerReferences contains duplicate entries; API server dedups owner \
             references in 1.20+, and may reject such requests as early as 1.24; please fix your \
             requests; duplicate UID(s) observed: {uids}"
        ),
        when => format!(
            ".metadata.ownerReferences contains duplicate entries {when} happens; API server \
             dedups owner references in 1.20+, and may reject such requests as early as 1.24; \
             please fix your requests; duplicate UID(s) observed: {uids}"
        ),
    }
}

/// Returns a 422 unless `errors` is empty.
pub fn reject_invalid(call: &Call, name: &str, errors: &[FieldError]) -> Result<()> {
    let gvk = &call.kind.gvk;
    match errors {
        [] => Ok(()),
        errors => Err(Status::invalid(&gvk.group, &gvk.kind, name, errors)),
    }
}

fn expiry_time_millis(call: &Call, object: &Value) -> Option<u64> {
    let ttl = call.kind.strategy.time_to_live(object)?;
    let now = call.api.clock.now().as_millisecond();
    Some(u64::try_from(now).unwrap_or(0) + ttl.as_millis() as u64)
}

/// The parameters of an update.
pub struct Rules<'a> {
    /// Whether the update creates the object if it does not exist.
    pub create: bool,
    /// Records the writer in managedFields.
    pub track: Track<'a>,
    /// The request's options, such as dry run and the field manager.
    pub options: &'a WriteOptions,
}

/// Computes the new object from the current one, which is `None` if it does not exist.
pub type Next<'a> = &'a (dyn Fn(Option<&Value>) -> Result<Value> + Send + Sync);

/// Updates the object named in the request, and retries after a conflicting write.
pub(super) async fn update(
    call: &Call,
    form: Form,
    rules: &Rules<'_>,
    next: Next<'_>,
) -> Result<Written> {
    let name = call.attributes.name.as_str();
    let key = call.key(name);

    let mut entry = call.api.data.cached().get(&key);
    if entry.is_none() {
        entry = call.api.data.fresh().await?.get(&key);
    }

    for _ in 0..PATCH_ATTEMPTS_MAX {
        let Some(current) = entry else {
            if !rules.create {
                return Err(Status::not_found(&call.kind.gvr(), name));
            }
            match create_on_update(call, form, rules, next).await {
                Err(status) if status.is_already_exists() => {
                    entry = call.api.data.fresh().await?.get(&key);
                    continue;
                }
                other => return other,
            }
        };

        let step = match plan_update(call, form, rules, next, &key, &current).await {
            Ok(UpdatePlan::Store { new, old, companions }) => {
                commit_update(call, form, &key, &current, new, &old, companions).await?
            }
            Ok(UpdatePlan::Remove { new, old }) => {
                remove_finalized(call, &key, &current, new, &old).await?
            }
            Ok(UpdatePlan::NoWrite(written)) => UpdateAttemptResult::NotCommitted(Ok(written)),
            Err(status) => UpdateAttemptResult::NotCommitted(Err(status)),
        };

        match step {
            UpdateAttemptResult::Done(written) => return Ok(written),
            UpdateAttemptResult::Conflict(now) => entry = now,
            UpdateAttemptResult::NotCommitted(result) => {
                // The local state may lag behind writes that another master has acknowledged. A no-op or
                // a rejection is only valid if a linearizable read confirms the revision.
                let fresh = call.api.data.fresh().await?.get(&key);
                if fresh.as_ref().is_some_and(|it| it.mod_revision == current.mod_revision) {
                    return result;
                }
                entry = fresh;
            }
        }
    }

    Err(Status::stale(&call.kind.gvr(), name))
}

async fn create_on_update(
    call: &Call,
    form: Form,
    rules: &Rules<'_>,
    next: Next<'_>,
) -> Result<Written> {
    let mut create = call.for_name(&call.attributes.name);
    "create".clone_into(&mut create.attributes.verb);
    crate::api::authorize::authorize(&call.api, &create.attributes).await?;

    let mut body = next(None)?;
    preconditions::check_missing(call, form, &body)?;

    prepare::wipe_system_fields(&mut body);
    // As upstream, `resourceVersion` is a precondition only if the object exists.
    meta::remove(&mut body, &["metadata", "resourceVersion"]);
    prepare::check_name_and_namespace(call, &mut body)?;

    let written = Box::pin(self::create(&create, body, form, rules.options, rules.track)).await;
    for text in create.warnings.into_inner() {
        call.warn(text);
    }
    written
}

/// The action that an update requires.
enum UpdatePlan {
    /// Store the new object, and write the other keys in the same transaction.
    Store { new: Value, old: Arc<Value>, companions: Vec<Companion> },
    /// Remove the object, whose last finalizer is gone.
    Remove { new: Value, old: Arc<Value> },
    /// Write nothing: the update is a no-op or a dry run.
    NoWrite(Written),
}

/// The result of one update attempt.
enum UpdateAttemptResult {
    Done(Written),
    /// A concurrent write changed the object first. Holds its current store entry.
    Conflict(Option<Arc<Entry>>),
    /// The update attempt ended without committing a store transaction.
    NotCommitted(Result<Written>),
}

/// Computes, admits and validates the new object, without writing anything.
async fn plan_update(
    call: &Call,
    form: Form,
    rules: &Rules<'_>,
    next: Next<'_>,
    key: &Bytes,
    entry: &Entry,
) -> Result<UpdatePlan> {
    let kind = &call.kind;
    let name = call.attributes.name.as_str();
    let dry_run = rules.options.dry_run;

    let old = Arc::new(convert::entry_to_object(call, entry).await?);
    let mut new = next(Some(&old))?;
    prepare::check_name_and_namespace(call, &mut new)?;
    preconditions::check(call, form, &mut new, &old)?;

    let is_node_status = kind.gvk.group.is_empty()
        && kind.resource == "nodes"
        && call.attributes.subresource == "status";
    let sent_spec = new.get("spec").filter(|_| is_node_status).cloned();
    prepare::restore_protected_fields(call, &mut new, &old);
    prepare::keep_reset_of_managers(&mut new);
    let mut normalized = None;
    prepare::defaults_of_changed(call, &mut new, &old, &mut normalized);
    dedup_owner_references(call, &mut new, "");
    let mut new = (rules.track)(Some(&old), new)?;
    if let Some(spec) = sent_spec {
        // Show the submitted spec to admission, so that NodeRestriction rejects taints sent to
        // `nodes/status`. `prepare::update` restores the stored spec.
        new["spec"] = spec;
    }

    let mut admission = Admission::new(call, Operation::Update, name, Some(old.clone()), dry_run)
        .with_options(rules.options);
    let mut new = admission.mutate(new).await?;
    dedup_owner_references(call, &mut new, "after mutating admission");
    prepare::defaults_of_changed(call, &mut new, &old, &mut normalized);
    gate::check_fields(call, &mut new, Some(&old))?;
    prepare::update(call, &mut new, &old);

    let write = call.write();
    let view = call.api.data.cached();
    let mut companions = kind.strategy.companions(&write, Some(&mut new), Some(&old), &view)?;

    reject_invalid(call, name, &prepare::validate_update(call, &new, &old))?;
    prepare::report_warnings(call, &new, Some(&old));
    prepare::keep_times_of_unchanged(&mut new, &old);

    let new = admission.validate(new).await?;
    if prepare::completes_deletion(call, &new, &old) {
        return Ok(match dry_run {
            true => UpdatePlan::NoWrite(Written::without_storing(new, false)),
            false => UpdatePlan::Remove { new, old },
        });
    }

    companions.extend(quota_write_for(call, key, Some(&new), Some(&old)).companions(&view)?);
    let migrates =
        || kind.crd_version().map_or(Ok(false), |version| version.needs_migration(entry));
    if new == *old && companions.is_empty() && !migrates()? {
        let bytes = convert::entry_to_json_bytes(call, entry).await?;
        return Ok(UpdatePlan::NoWrite(Written { value: new, bytes, created: false }));
    }

    Ok(match dry_run {
        true => UpdatePlan::NoWrite(Written::without_storing(
            convert::dry_run_result(call, new).await?,
            false,
        )),
        false => UpdatePlan::Store { new, old, companions },
    })
}

async fn commit_update(
    call: &Call,
    form: Form,
    key: &Bytes,
    entry: &Arc<Entry>,
    new: Value,
    old: &Value,
    mut companions: Vec<Companion>,
) -> Result<UpdateAttemptResult> {
    let mut stored = convert::to_storage_version(call, new, &mut companions).await?;
    let replaced = Replaced { revision: entry.mod_revision, object: old };

    Ok(match commit_object(call, key, Some(replaced), &mut stored, form, companions).await? {
        // A lost race for another key is retried with the same entry.
        Outcome::Stored(entry) => {
            let (value, bytes) = convert::to_write_response(call, stored, &entry).await?;
            call.record_change(&entry, Some(old), Some(&value));
            UpdateAttemptResult::Done(Written { value, bytes, created: false })
        }
        Outcome::Conflict(now) => UpdateAttemptResult::Conflict(now),
        Outcome::Taken | Outcome::Removed(_) => UpdateAttemptResult::Conflict(Some(entry.clone())),
    })
}

/// Removes a terminating object whose last finalizer was removed.
async fn remove_finalized(
    call: &Call,
    key: &Bytes,
    entry: &Arc<Entry>,
    mut new: Value,
    old: &Value,
) -> Result<UpdateAttemptResult> {
    Ok(match remove(call, key, entry.mod_revision, old).await? {
        Outcome::Removed(revision) => {
            meta::set(&mut new, &["metadata", "resourceVersion"], revision.to_string());
            call.record_change(entry, Some(old), Some(&new));
            UpdateAttemptResult::Done(Written::without_storing(new, false))
        }
        Outcome::Conflict(now) => UpdateAttemptResult::Conflict(now),
        Outcome::Taken | Outcome::Stored(_) => UpdateAttemptResult::Conflict(Some(entry.clone())),
    })
}

/// Removes an object and releases its allocations and quota.
pub async fn remove(call: &Call, key: &Bytes, expected: u64, old: &Value) -> Result<Outcome> {
    let view = call.api.data.cached();
    let mut companions = call.kind.strategy.companions(&call.write(), None, Some(old), &view)?;
    companions.extend(quota_write_for(call, key, None, Some(old)).companions(&view)?);

    let change = Change {
        key,
        expected,
        value: None,
        expires_at_ms: None,
        term: call.request.term,
        patient: false,
        companions,
    };
    quota_write_for(call, key, None, Some(old)).commit(&call.api.data, change).await
}

/// Modifies a stored object without strategy, validation or admission. This is for the server's own
/// changes, such as a binding or an eviction's condition, where `change` enforces the rules.
pub async fn rewrite(
    call: &Call,
    name: &str,
    dry_run: bool,
    change: &(dyn Fn(&mut Value) -> Result<()> + Send + Sync),
) -> Result<Value> {
    let compared = |object: &mut Value| {
        let old = object.clone();
        change(object).map(|()| *object != old)
    };
    rewrite_if_changed(call, name, dry_run, &compared).await
}

/// Like [`rewrite`], with a `change` that returns whether it modified the object.
pub(crate) async fn rewrite_if_changed(
    call: &Call,
    name: &str,
    dry_run: bool,
    change: &(dyn Fn(&mut Value) -> Result<bool> + Send + Sync),
) -> Result<Value> {
    let kind = &call.kind;
    let key = call.key(name);
    let mut entry = call.api.data.fresh().await?.get(&key);

    for _ in 0..PATCH_ATTEMPTS_MAX {
        let current = entry.ok_or_else(|| Status::not_found(&kind.gvr(), name))?;
        let mut new = convert::entry_to_object(call, &current).await?;
        if !change(&mut new)? || dry_run {
            return Ok(new);
        }

        let mut companions = Vec::new();
        let stored = convert::to_storage_version(call, new, &mut companions).await?;
        let change = Change {
            key: &key,
            expected: current.mod_revision,
            value: Some(&stored),
            expires_at_ms: current.expires_at_ms,
            term: call.request.term,
            patient: false,
            companions,
        };

        match call.api.data.commit(change).await? {
            Outcome::Stored(entry) => {
                return Ok(convert::to_write_response(call, stored, &entry).await?.0);
            }
            Outcome::Conflict(now) => entry = now,
            Outcome::Taken | Outcome::Removed(_) => entry = Some(current),
        }
    }

    Err(Status::stale(&kind.gvr(), name))
}
