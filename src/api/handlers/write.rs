//! The one write path: default, mutate, prepare, allocate, validate, one transaction on the
//! expected revision, the applied bytes back.
//!
//! Why one: create, PUT, the four patches, apply and every subresource that writes an object end
//! here, so a rule holds for all of them or for none (upstream's `registry.Store` with
//! `rest.BeforeCreate` and `BeforeUpdate`).

use std::sync::Arc;

use bytes::Bytes;

use super::admit::Admission;
use super::{convert, prepare, warn_inert};
use crate::api::admission::Operation;
use crate::api::metadata;
use crate::api::object_store::{self, Change, Moment, Outcome};
use crate::api::quota;
use crate::api::state::Call;
use crate::api::storage::{self, Companion, CompanionChange, Lookup};
use crate::client::WriteOptions;
use crate::object::status::{FieldError, Result, Status};
use crate::object::{Value, meta};
use crate::stdx::ids;
use crate::stdx::limits::PATCH_ATTEMPTS_MAX;
use crate::store::Entry;

/// Names that are tried for one `generateName` (upstream's `maxNameGenerationCreateAttempts`).
const GENERATED_NAMES_MAX: usize = 8;
/// Longest generated name (upstream's `maxNameLength`); the given start is cut for it.
const GENERATED_NAME_BYTES_MAX: usize = 63;
/// Attempts to take addresses, ports or quota that others take at the same moment; then it is a 409.
/// Each means that another write got through, so a hundred writers at once all do.
const ALLOCATIONS_MAX: usize = 100;

/// What a write left behind.
pub struct Written {
    /// The object, its `resourceVersion` included.
    pub value: Value,
    /// The very bytes that are stored.
    pub bytes: Bytes,
    /// It is new.
    pub created: bool,
}

impl Written {
    fn unstored(value: Value, created: bool) -> Self {
        let bytes = crate::api::body::to_bytes(&value).into();
        Self { value, bytes, created }
    }
}

/// Who writes, for managedFields.
pub type Track<'a> = &'a (dyn Fn(Option<&Value>, Value) -> Result<Value> + Send + Sync);

/// Stores a new object. `track` enters the writer into managedFields.
pub async fn create(
    call: &Call,
    body: &Value,
    options: &WriteOptions,
    track: Track<'_>,
) -> Result<Written> {
    warn_inert(call, &call.kind);
    if let Some(version) = call.kind.custom() {
        version.check_writable(call, true)?;
    }
    let start = meta::text(body, &["metadata", "generateName"]);
    let generated = meta::name(body).is_empty() && !start.is_empty();
    let mut attempts = if generated { GENERATED_NAMES_MAX } else { 1 };
    let mut seen = Some(call.api.data.cached().revision());
    loop {
        let mut object = body.clone();
        if generated {
            let room = GENERATED_NAME_BYTES_MAX - ids::SUFFIX_LENGTH;
            let cut = start.char_indices().map(|(at, _)| at).find(|at| *at > room);
            let name = format!(
                "{}{}",
                &start[..cut.unwrap_or(start.len()).min(room)],
                ids::suffix(ids::SUFFIX_LENGTH)
            );
            meta::set(&mut object, &["metadata", "name"], name);
        }
        attempts -= 1;
        match create_once(call, object, options, track).await {
            Err(status) if status.is_already_exists() && attempts > 0 => {}
            // The namespace may have been made a moment ago, through another master.
            Err(status) if matches!(status.code, 403 | 404) => match seen.take() {
                Some(revision) if call.api.data.has_moved_on(revision).await => attempts += 1,
                _ => return Err(status),
            },
            other => return other,
        }
    }
}

async fn create_once(
    call: &Call,
    mut object: Value,
    options: &WriteOptions,
    track: Track<'_>,
) -> Result<Written> {
    let kind = &call.kind;
    if !matches!(meta::resource_version(&object), "" | "0") {
        let text = "resourceVersion should not be set on objects to be created";
        return Err(Status::failure(500, "", text));
    }
    prepare::defaults(call, &mut object);
    let object = track(None, object)?;
    let name = meta::name(&object).to_owned();
    let mut admission =
        Admission::new(call, Operation::Create, &name, None, options.dry_run).with_options(options);
    let mut object = admission.mutate(object).await?;
    let name = meta::name(&object).to_owned();
    dedup_owners(call, &mut object, "after mutating admission");
    prepare::defaults(call, &mut object);
    prepare::system_fields(call, &mut object);
    kind.strategy.prepare_create(&call.write(), &mut object);
    if kind.strategy.counts_generation() {
        meta::set(&mut object, &["metadata", "generation"], 1);
    }
    for text in kind.strategy.warnings(&object, None) {
        call.warn(text);
    }
    let key = call.key(&name);
    for _ in 0..ALLOCATIONS_MAX {
        let mut attempt = object.clone();
        let view = call.api.data.cached();
        let write = call.write();
        let moment = Moment(view.clone());
        let mut companions = kind.strategy.companions(&write, Some(&mut attempt), None, &moment)?;
        companions.extend(same_namespace(call, &moment));
        let mut errors = metadata::validate_create(kind, &attempt);
        errors.extend(kind.strategy.validate_create(&write, &attempt));
        refuse(call, &name, &errors)?;
        let attempt = admission.validate(attempt).await?;
        companions.extend(quotas(call, &key, Some(&attempt), None).companions(&moment)?);
        if options.dry_run {
            return match view.get(&key) {
                Some(entry) => Err(exists(call, &name, &entry)),
                None => Ok(Written::unstored(convert::dry_run(call, attempt).await?, true)),
            };
        }
        let stored = convert::stored(call, attempt, &mut companions).await?;
        let expires_at_ms = expiry(call, &stored);
        let change = Change {
            key: &key,
            expected: 0,
            value: Some(&stored),
            expires_at_ms,
            term: call.request.term,
            patient: false,
            companions,
        };
        match quotas(call, &key, Some(&stored), None).commit(&call.api.data, change).await? {
            Outcome::Stored(entry) => {
                let (value, bytes) = convert::written(call, stored, &entry).await?;
                return Ok(Written { value, bytes, created: true });
            }
            Outcome::Conflict(Some(entry)) => return Err(exists(call, &name, &entry)),
            Outcome::Conflict(None) | Outcome::Taken | Outcome::Removed(_) => {}
        }
    }
    let why = "what it needs was taken by other requests meanwhile; please try again";
    Err(Status::conflict(&kind.gvr(), &name, why))
}

/// The Namespace of a new object, which must stay as it is until the object is stored. Plug-ins
/// judge it after `moment`, and it may have ended since, or where this member does not see it yet.
fn same_namespace(call: &Call, moment: &Moment) -> Option<Companion> {
    call.kind.namespaced.then(|| {
        let key = storage::key("namespaces", "", "", &call.attributes.namespace);
        let expected = moment.get(&key).map_or(0, |(_, revision)| revision);
        Companion { key, expected, change: CompanionChange::Keep }
    })
}

/// The write as the namespace's quotas see it.
fn quotas<'a>(
    call: &'a Call,
    key: &'a Bytes,
    new: Option<&'a Value>,
    old: Option<&'a Value>,
) -> quota::Write<'a> {
    let attributes = &call.attributes;
    let (namespace, subresource) = (&attributes.namespace, &attributes.subresource);
    let (group, resource) = (&call.kind.gvk.group, &call.kind.resource);
    quota::Write { group, resource, namespace, key, subresource, new, old }
}

fn exists(call: &Call, name: &str, entry: &Entry) -> Status {
    let mut status = Status::already_exists(&call.kind.gvr(), name);
    if object_store::decode(&entry.value).is_ok_and(|old| meta::is_deleting(&old)) {
        status.message = format!("object is being deleted: {}", status.message);
    }
    status
}

fn dedup_owners(call: &Call, object: &mut Value, when: &str) {
    let repeated = metadata::dedup_owners(object);
    if !repeated.is_empty() {
        call.warn(repeated_owners(&repeated, when));
    }
}

/// The warning about owners that were named twice.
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

/// 422, if there is anything to say.
pub fn refuse(call: &Call, name: &str, errors: &[FieldError]) -> Result<()> {
    let gvk = &call.kind.gvk;
    match errors {
        [] => Ok(()),
        errors => Err(Status::invalid(&gvk.group, &gvk.kind, name, errors)),
    }
}

fn expiry(call: &Call, object: &Value) -> Option<u64> {
    let life = call.kind.strategy.time_to_live(object)?;
    let now = call.api.clock.now().as_millisecond();
    Some(u64::try_from(now).unwrap_or(0) + life.as_millis() as u64)
}

/// How an update goes about.
pub struct Rules<'a> {
    /// A missing object is created from what `next` makes of nothing.
    pub create: bool,
    /// Who writes, for managedFields.
    pub track: Track<'a>,
    /// Written as it is, whatever `metadata.resourceVersion` says (internal steps).
    pub options: &'a WriteOptions,
}

/// Makes the new object from the present one (`None`: there is none).
pub type Next<'a> = &'a (dyn Fn(Option<&Value>) -> Result<Value> + Send + Sync);

/// Changes the object that `call` names, again and again until no other write comes between.
pub async fn update(call: &Call, rules: &Rules<'_>, next: Next<'_>) -> Result<Written> {
    let name = call.attributes.name.as_str();
    let key = call.key(name);
    if call.attributes.subresource.is_empty() {
        warn_inert(call, &call.kind);
    }
    let mut entry = call.api.data.cached().get(&key);
    if entry.is_none() {
        entry = call.api.data.fresh().await?.get(&key);
    }
    for _ in 0..PATCH_ATTEMPTS_MAX {
        let Some(present) = entry else {
            if !rules.create {
                return Err(Status::not_found(&call.kind.gvr(), name));
            }
            match create_absent(call, rules, next).await {
                Err(status) if status.is_already_exists() => {
                    entry = call.api.data.fresh().await?.get(&key);
                    continue;
                }
                other => return other,
            }
        };
        let step = match judge(call, rules, next, &key, &present).await {
            Ok(Verdict::Store(new, old, companions)) => {
                store(call, &key, &present, new, &old, companions).await?
            }
            Ok(Verdict::Vanish(new, old)) => vanish(call, &key, &present, new, &old).await?,
            Ok(Verdict::Nothing(written)) => Step::Unwritten(Ok(written)),
            Err(status) => Step::Unwritten(Err(status)),
        };
        match step {
            Step::Done(written) => return Ok(written),
            Step::Again(now) => entry = now,
            Step::Unwritten(answer) => {
                // What is applied here may be behind what another master has acknowledged: only a
                // fresh state may say that there is nothing to write, or why it may not be.
                let fresh = call.api.data.fresh().await?.get(&key);
                if fresh.as_ref().is_some_and(|it| it.mod_revision == present.mod_revision) {
                    return answer;
                }
                entry = fresh;
            }
        }
    }
    Err(Status::stale(&call.kind.gvr(), name))
}

async fn create_absent(call: &Call, rules: &Rules<'_>, next: Next<'_>) -> Result<Written> {
    let mut create = call.again(&call.attributes.name);
    "create".clone_into(&mut create.attributes.verb);
    crate::api::authorize::authorize(&call.api, &create.attributes).await?;
    let mut body = next(None)?;
    if !meta::uid(&body).is_empty() {
        let why = format!(
            "Precondition failed: UID in precondition: {}, UID in object meta: ",
            meta::uid(&body)
        );
        return Err(Status::conflict(&call.kind.gvr(), &call.attributes.name, &why));
    }
    prepare::wipe_system_fields(&mut body);
    prepare::place(call, &mut body)?;
    let written = Box::pin(self::create(&create, &body, rules.options, rules.track)).await;
    for text in create.warnings.into_inner() {
        call.warn(text);
    }
    written
}

/// What an update comes to.
enum Verdict {
    /// The new object, the old one, and other keys that change with it.
    Store(Value, Arc<Value>, Vec<Companion>),
    /// It goes: as it would be now, and as it was.
    Vanish(Value, Arc<Value>),
    /// Nothing changes, or it was only asked whether it may.
    Nothing(Written),
}

/// How an attempt ended.
enum Step {
    Done(Written),
    /// Another write came first; what is there now.
    Again(Option<Arc<Entry>>),
    /// The store was not asked for anything.
    Unwritten(Result<Written>),
}

/// Makes the new object of the present one and asks everybody who has a say. Writes nothing.
async fn judge(
    call: &Call,
    rules: &Rules<'_>,
    next: Next<'_>,
    key: &Bytes,
    entry: &Entry,
) -> Result<Verdict> {
    let (kind, name) = (&call.kind, call.attributes.name.as_str());
    let dry_run = rules.options.dry_run;
    let old = Arc::new(convert::value(call, entry).await?);
    let mut new = next(Some(&old))?;
    prepare::place(call, &mut new)?;
    check_preconditions(call, &mut new, &old)?;
    let is_node_status = kind.gvk.group.is_empty()
        && kind.resource == "nodes"
        && call.attributes.subresource == "status";
    let sent_spec = new.get("spec").filter(|_| is_node_status).cloned();
    prepare::carry_over(call, &mut new, &old);
    prepare::defaults_of_changed(call, &mut new, &old);
    dedup_owners(call, &mut new, "");
    let mut new = (rules.track)(Some(&old), new)?;
    if let Some(spec) = sent_spec {
        // NodeRestriction refuses taints sent here. `prepare::update` restores the stored spec.
        new["spec"] = spec;
    }
    let mut admission = Admission::new(call, Operation::Update, name, Some(old.clone()), dry_run)
        .with_options(rules.options);
    let mut new = admission.mutate(new).await?;
    dedup_owners(call, &mut new, "after mutating admission");
    prepare::defaults_of_changed(call, &mut new, &old);
    prepare::update(call, &mut new, &old);
    let write = call.write();
    let view = Moment(call.api.data.cached());
    let mut companions = kind.strategy.companions(&write, Some(&mut new), Some(&old), &view)?;
    refuse(call, name, &prepare::validate_update(call, &new, &old))?;
    for text in kind.strategy.warnings(&new, Some(&old)) {
        call.warn(text);
    }
    prepare::keep_times_of_unchanged(&mut new, &old);
    let new = admission.validate(new).await?;
    if prepare::vanishes(call, &new, &old) {
        return Ok(match dry_run {
            true => Verdict::Nothing(Written::unstored(new, false)),
            false => Verdict::Vanish(new, old),
        });
    }
    companions.extend(quotas(call, key, Some(&new), Some(&old)).companions(&view)?);
    let migrates = || kind.custom().map_or(Ok(false), |version| version.needs_migration(entry));
    if new == *old && companions.is_empty() && !migrates()? {
        let bytes = convert::bytes(call, entry).await?;
        return Ok(Verdict::Nothing(Written { value: new, bytes, created: false }));
    }
    Ok(match dry_run {
        true => Verdict::Nothing(Written::unstored(convert::dry_run(call, new).await?, false)),
        false => Verdict::Store(new, old, companions),
    })
}

async fn store(
    call: &Call,
    key: &Bytes,
    entry: &Arc<Entry>,
    new: Value,
    old: &Value,
    mut companions: Vec<Companion>,
) -> Result<Step> {
    let stored = convert::stored(call, new, &mut companions).await?;
    let change = Change {
        key,
        expected: entry.mod_revision,
        value: Some(&stored),
        expires_at_ms: expiry(call, &stored),
        term: call.request.term,
        patient: call.kind.strategy.has_patient_updates(),
        companions,
    };
    Ok(match quotas(call, key, Some(&stored), Some(old)).commit(&call.api.data, change).await? {
        Outcome::Stored(entry) => {
            let (value, bytes) = convert::written(call, stored, &entry).await?;
            Step::Done(Written { value, bytes, created: false })
        }
        Outcome::Conflict(now) => Step::Again(now),
        Outcome::Taken | Outcome::Removed(_) => Step::Again(Some(entry.clone())),
    })
}

fn check_preconditions(call: &Call, new: &mut Value, old: &Value) -> Result<()> {
    let (kind, name) = (&call.kind, call.attributes.name.as_str());
    let (want, have) = (meta::uid(new), meta::uid(old));
    if !want.is_empty() && want != have {
        let why =
            format!("Precondition failed: UID in precondition: {want}, UID in object meta: {have}");
        return Err(Status::conflict(&kind.gvr(), name, &why));
    }
    let version = meta::resource_version(new).to_owned();
    let present = meta::resource_version(old);
    if matches!(version.as_str(), "" | "0") {
        if !kind.strategy.allows_unconditional_update() {
            let why = "must be specified for an update";
            let error = FieldError::invalid("metadata.resourceVersion", 0, why);
            return Err(Status::invalid(&kind.gvk.group, &kind.resource, name, &[error]));
        }
        meta::set(new, &["metadata", "resourceVersion"], present);
    } else if version.parse::<u64>().is_err() {
        let why = format!("strconv.ParseUint: parsing {version:?}: invalid syntax");
        let error = FieldError::invalid("metadata.resourceVersion", version, why);
        return Err(Status::invalid(&kind.gvk.group, &kind.gvk.kind, name, &[error]));
    } else if version != present {
        return Err(Status::stale(&kind.gvr(), name));
    }
    Ok(())
}

/// The last finalizer of an object that is being deleted is gone: so is the object.
async fn vanish(
    call: &Call,
    key: &Bytes,
    entry: &Arc<Entry>,
    mut new: Value,
    old: &Value,
) -> Result<Step> {
    Ok(match remove(call, key, entry.mod_revision, old).await? {
        Outcome::Removed(revision) => {
            meta::set(&mut new, &["metadata", "resourceVersion"], revision.to_string());
            Step::Done(Written::unstored(new, false))
        }
        Outcome::Conflict(now) => Step::Again(now),
        Outcome::Taken | Outcome::Stored(_) => Step::Again(Some(entry.clone())),
    })
}

/// Removes an object and what only it needed.
pub async fn remove(call: &Call, key: &Bytes, expected: u64, old: &Value) -> Result<Outcome> {
    let view = Moment(call.api.data.cached());
    let mut companions = call.kind.strategy.companions(&call.write(), None, Some(old), &view)?;
    companions.extend(quotas(call, key, None, Some(old)).companions(&view)?);
    let term = call.request.term;
    let (value, expires_at_ms, patient) = (None, None, false);
    let change = Change { key, expected, value, expires_at_ms, term, patient, companions };
    quotas(call, key, None, Some(old)).commit(&call.api.data, change).await
}

/// Changes a stored object directly: for steps of the server itself (a binding, an eviction's
/// condition), whose own rules stand in `change` and that no strategy or plug-in judges.
pub async fn rewrite(
    call: &Call,
    name: &str,
    dry_run: bool,
    change: &(dyn Fn(&mut Value) -> Result<()> + Send + Sync),
) -> Result<Value> {
    let kind = &call.kind;
    let key = call.key(name);
    let mut entry = call.api.data.fresh().await?.get(&key);
    for _ in 0..PATCH_ATTEMPTS_MAX {
        let present = entry.ok_or_else(|| Status::not_found(&kind.gvr(), name))?;
        let old = convert::value(call, &present).await?;
        let mut new = old.clone();
        change(&mut new)?;
        if dry_run || new == old {
            return Ok(new);
        }
        let mut companions = Vec::new();
        let stored = convert::stored(call, new, &mut companions).await?;
        let change = Change {
            key: &key,
            expected: present.mod_revision,
            value: Some(&stored),
            expires_at_ms: present.expires_at_ms,
            term: call.request.term,
            patient: false,
            companions,
        };
        match call.api.data.commit(change).await? {
            Outcome::Stored(entry) => return Ok(convert::written(call, stored, &entry).await?.0),
            Outcome::Conflict(now) => entry = now,
            Outcome::Taken | Outcome::Removed(_) => entry = Some(present),
        }
    }
    Err(Status::stale(&kind.gvr(), name))
}
