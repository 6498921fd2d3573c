//! Applies one manifest, for both `apply` and `diff`.
//!
//! What kubectl's client-side apply accepts is accepted, and a field is removed once the manifest drops it,
//! whichever of the two tools applied it. The content of an object changes in one write.
//!
//! Server-side apply comes first: it needs no copy of the manifest in an annotation, and knows the lists of
//! custom resources. `three_way` takes over where the server refuses the manifest or would leave fields
//! behind. `record` tells what was applied before.

mod record;
mod three_way;

use clap::Args;
use serde_json::json;

use crate::cli::ctl::migration::History;
use crate::cli::ctl::names::{LAST_APPLIED, RESOURCE_VERSION};
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::{self, ObjectInfo, pending_crds};
use crate::cli::ctl::session::Session;
use crate::client::{Client, PatchKind, Target, WriteOptions};
use crate::object::patch::merge;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

pub(super) use record::DEFAULT_MANAGER;

/// How often to start again because the object changed after it was read.
const RETRIES_MAX: usize = 10;

/// The flags that `apply` and `diff` share.
#[derive(Args, Clone, Debug)]
pub(super) struct ApplyFlags {
    #[command(flatten)]
    files: Files,
    /// Use only the manifests that match this label selector
    #[arg(long, short = 'l', value_name = "LABELS", default_value = "", hide_default_value = true)]
    selector: String,
    /// Fail if another field manager, such as `set` or `scale`, has changed a field of the manifest
    #[arg(long)]
    server_side: bool,
    /// With --server-side, take ownership of fields that conflict with other field managers
    #[arg(long)]
    force_conflicts: bool,
}

impl ApplyFlags {
    pub(super) async fn manifests<'s>(
        &self,
        session: &'s Session,
    ) -> anyhow::Result<Vec<ObjectInfo<'s>>> {
        self.files.require()?;

        let found = resource::matching_manifests(session, &self.files, &self.selector).await?;
        anyhow::ensure!(!found.is_empty(), "no manifest matches the selector {}", self.selector);
        Ok(found)
    }

    /// Returns the object as the server has stored it, or would store it.
    pub(super) async fn apply(
        &self,
        session: &Session,
        info: &ObjectInfo<'_>,
        options: &WriteOptions,
    ) -> Result<Value> {
        if info.name.is_empty() {
            let text = "metadata.name is required; use `ctl create` for objects with generateName";
            return Err(Status::bad_request(text));
        }

        let mut manifest = info.object.clone();
        let history = History::take(&mut manifest)?;
        // Manifests saved with `get -o yaml` may contain managedFields, which apply rejects.
        meta::remove(&mut manifest, &["metadata", "managedFields"]);

        pending_crds::wait_until_served(session, info.kind).await;
        let target = session.target(info.kind, &info.namespace, &info.name);
        let request = Request { client: &session.http, target: &target, flags: self, options };
        let applied = request.send(&manifest).await?;

        match history {
            Some(history) if !options.dry_run => history.restore(&session.http, &target).await,
            _ => Ok(applied),
        }
    }
}

/// Returns whether server-side apply has refused a field that the kind's schema lacks.
///
/// Only the text tells: upstream answers with a plain 500, without a reason or causes.
fn has_unknown_field(refusal: &Status) -> bool {
    refusal.message.contains("field not declared in schema")
}

/// Returns whether server-side apply could not read the manifest or the live object with the kind's schema,
/// for example because a list repeats a key. Only the text tells, as for [`has_unknown_field`].
fn violates_apply_schema(refusal: &Status) -> bool {
    refusal.message.contains("failed to create typed")
}

/// Returns whether other field managers own fields of a server-side apply.
pub(super) fn is_field_conflict(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == "FieldManagerConflict")
}

struct Request<'a> {
    client: &'a dyn Client,
    target: &'a Target,
    flags: &'a ApplyFlags,
    options: &'a WriteOptions,
}

impl Request<'_> {
    async fn send(&self, manifest: &Value) -> Result<Value> {
        // A resource version in the manifest is the user's own precondition.
        let retries = if meta::resource_version(manifest).is_empty() { RETRIES_MAX } else { 0 };

        for _ in 0..retries {
            match self.attempt(manifest.clone()).await {
                Err(status) if status.code == 409 && !is_field_conflict(&status) => {}
                result => return result,
            }
        }
        self.attempt(manifest.clone()).await
    }

    async fn attempt(&self, manifest: Value) -> Result<Value> {
        let live = match self.client.get(self.target).await {
            Ok(live) => Some(live),
            Err(status) if status.is_not_found() => None,
            // Server-side apply needs no permission to read.
            Err(status) if status.code == 403 => return self.on_server(&manifest).await,
            Err(status) => return Err(status),
        };

        match live {
            Some(live) if self.flags.server_side => self.take_over(&live, manifest).await,
            None if self.flags.server_side => self.on_server(&manifest).await,
            Some(live) => self.update(&live, manifest).await,
            None => self.create(record::without_identity(manifest)).await,
        }
    }

    async fn create(&self, mut manifest: Value) -> Result<Value> {
        match self.on_server(&manifest).await {
            Err(status) if self.client_may_succeed(&status) => {}
            result => return result,
        }

        record::annotate(&mut manifest);
        let collection = Target { name: String::new(), ..self.target.clone() };
        self.client.create(&collection, manifest, &self.client_side_options()).await
    }

    async fn update(&self, live: &Value, manifest: Value) -> Result<Value> {
        let leaves_fields = record::is_shared_with_kubectl(live, &self.options.field_manager)
            || three_way::clears_scalar(live, &manifest);

        if !leaves_fields || !record::fits(live, &manifest) {
            match self.on_server(&manifest).await {
                Err(status) if self.client_may_succeed(&status) => {}
                result => return result,
            }
        }
        self.on_client(live, manifest).await
    }

    /// Applies on the server, which first has to learn what client-side apply has set.
    async fn take_over(&self, live: &Value, mut manifest: Value) -> Result<Value> {
        let Some(entries) = record::handed_over(live, &self.options.field_manager) else {
            return self.on_server(&manifest).await;
        };

        // A refused manifest must not change the managers.
        let trial = WriteOptions { dry_run: true, ..self.options.clone() };
        let tried = Request { options: &trial, ..*self }.on_server(&manifest).await;
        if let Err(status) = tried
            && !self.conflicts_only_with_itself(&status)
        {
            return Err(status);
        }

        if self.options.dry_run {
            return self.on_client(live, manifest).await;
        }

        let version = meta::resource_version(live);
        let patch = json!({"metadata": {"managedFields": entries, "resourceVersion": version}});
        let patched = self.client.patch(self.target, PatchKind::Merge, patch, self.options).await?;

        meta::set(&mut manifest, &RESOURCE_VERSION, meta::resource_version(&patched));
        self.on_server(&manifest).await
    }

    async fn on_server(&self, manifest: &Value) -> Result<Value> {
        // Plain `kubectl apply` overwrites what others have changed.
        let force = self.flags.force_conflicts || !self.flags.server_side;
        let options = WriteOptions { force, ..self.options.clone() };
        self.client.patch(self.target, PatchKind::Apply, manifest.clone(), &options).await
    }

    async fn on_client(&self, live: &Value, mut manifest: Value) -> Result<Value> {
        // A new annotation alone raises a Deployment's generation, which `diff` would report.
        if self.options.dry_run {
            meta::remove(&mut manifest, &LAST_APPLIED);
        } else {
            record::annotate(&mut manifest);
        }

        let earlier = record::applied_before(live, &self.options.field_manager);
        let merged = three_way::merge(live, &earlier, &manifest);

        // The patch replaces whole lists, so it holds only for the version that was read.
        let mut patch = merge::between(live, &merged).unwrap_or_else(|| json!({}));
        if meta::resource_version(&patch).is_empty() {
            meta::set(&mut patch, &RESOURCE_VERSION, meta::resource_version(live));
        }
        self.client.patch(self.target, PatchKind::Merge, patch, &self.client_side_options()).await
    }

    fn client_side_options(&self) -> WriteOptions {
        let manager = record::client_side_manager(&self.options.field_manager);
        WriteOptions { field_manager: manager.to_owned(), ..self.options.clone() }
    }

    /// Returns whether all conflicts are with this command's own client-side field manager. A conflict's
    /// cause names the manager only in its message.
    fn conflicts_only_with_itself(&self, status: &Status) -> bool {
        let own = format!("{:?}", record::client_side_manager(&self.options.field_manager));
        let mut causes = status.details.iter().flat_map(|details| &details.causes);
        is_field_conflict(status) && causes.all(|cause| cause.message.contains(&own))
    }

    /// Returns whether a refusal may be due to server-side apply, which allows no repeated list key or
    /// unknown field, and keeps defaults that contradict the manifest.
    fn client_may_succeed(&self, refusal: &Status) -> bool {
        if has_unknown_field(refusal) {
            return self.options.field_validation != "Strict";
        }
        matches!(refusal.code, 400 | 415 | 422) || violates_apply_schema(refusal)
    }
}
