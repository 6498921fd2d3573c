//! Runs StorageVersionMigrations: sends an empty patch to every object of a resource, which makes the API
//! server store it in the current storage version.
//!
//! A version leaves a CRD's `status.storedVersions` only if one attempt has patched all objects while the
//! CRD's spec stayed the same. Objects that others write meanwhile need no patch, because each write is
//! conditional on the CRD's revision. No position is saved: after an error or a change of leader, the next
//! attempt starts again, and patching a migrated object writes nothing.
//!
//! The queue's keys are resources, so the migrations of one resource run in turn, oldest first.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::common::conditions::{self, Condition, status_patch};
use super::context::ManagerContext;
use super::discovery::Kinds;
use crate::client::{ListOptions, PatchKind, Target, WriteOptions};
use crate::object::raw_json::member;
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::errors::transient_conflict;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, Controller, EventType, Informer, Object, ObjectKey, Queue, custom_kind,
};
use crate::stdx::clock::SharedClock;
use crate::stdx::encoding::excerpt::first_bytes;

/// How long a migration waits for its resource, whose CRD may be applied together with it.
const DISCOVERY_GRACE: SignedDuration = SignedDuration::from_mins(1);
const DISCOVERY_PERIOD: Duration = Duration::from_secs(2);
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);
const PAGE_OBJECTS: u64 = 100;
/// How many objects are patched at once: enough to share disk syncs, without crowding out other writers or a
/// webhook.
const CONCURRENT_PATCHES_MAX: usize = 8;
const MESSAGE_BYTES_MAX: usize = 1024;
/// The condition that a CRD has while its objects are migrated.
const MIGRATING: &str = "StorageMigrating";

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct StorageVersionMigration {
    metadata: ObjectMeta,
    spec: Value,
    status: Value,
}

custom_kind!(
    StorageVersionMigration,
    "storagemigration.k8s.io",
    "v1",
    "storageversionmigrations",
    ClusterResourceScope
);

impl StorageVersionMigration {
    /// A name such as `deployments.apps`, which is also that of the resource's CRD.
    fn resource(&self) -> String {
        let group = meta::text(&self.spec, &["resource", "group"]);
        // Both groups of Events serve the same stored objects.
        let group = if group == "events.k8s.io" { "" } else { group };
        Gvr::new(group, "", meta::text(&self.spec, &["resource", "resource"])).group_resource()
    }

    fn created(&self) -> Timestamp {
        self.metadata.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0)
    }

    fn has_ended(&self) -> bool {
        ["Succeeded", "Failed"].iter().any(|kind| conditions::is_true(&self.status, kind))
    }
}

pub(super) struct StorageMigrator {
    migrations: Informer<StorageVersionMigration>,
    kinds: Kinds,
    clock: SharedClock,
}

impl StorageMigrator {
    pub(super) fn new(context: &ManagerContext) -> Self {
        Self {
            migrations: context.informers.optional(),
            kinds: context.kinds.clone(),
            clock: context.clock.clone(),
        }
    }

    fn unfinished(&self) -> impl Iterator<Item = Arc<StorageVersionMigration>> {
        self.migrations.list("").into_iter().filter(|it| !it.has_ended() && !it.is_deleting())
    }

    fn find_served(&self, resource: &str) -> Option<Gvr> {
        (self.kinds)().into_iter().map(|kind| kind.gvr).find(|gvr| gvr.group_resource() == resource)
    }

    /// Ends a CRD's condition after a migration has failed or was deleted.
    async fn release_definition(&self, pass: &Pass, resource: &str) -> Result<()> {
        let Some(mut definition) = read_definition(pass, resource).await? else { return Ok(()) };
        if conditions::is_true(&definition["status"], MIGRATING) {
            condition(MIGRATING, false, "MigrationFailed", "The migration did not finish")
                .set_on(&mut definition, self.clock.now());
            pass.apply(status_patch(definition_target(resource), &definition)).await?;
        }
        Ok(())
    }
}

fn condition(kind: &'static str, is_true: bool, reason: &'static str, message: &str) -> Condition {
    Condition { kind, is_true, reason, message: first_bytes(message, MESSAGE_BYTES_MAX).to_owned() }
}

fn running(message: &str) -> Condition {
    condition("Running", true, "StorageVersionMigrationInProgress", message)
}

fn definition_target(name: &str) -> Target {
    Target::object(&Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions"), "", name)
}

async fn read_definition(pass: &Pass, name: &str) -> Result<Option<Value>> {
    match pass.client().get(&definition_target(name)).await {
        Err(status) if status.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// One run through all objects.
struct Attempt<'a> {
    migrator: &'a StorageMigrator,
    migration: &'a StorageVersionMigration,
    resource: &'a str,
    pass: &'a Pass,
}

impl Attempt<'_> {
    /// Patches every object of the resource, and returns the number of objects.
    async fn run(&self) -> Result<usize> {
        // The CRD is read first, so that any later change of the version in use is noticed.
        let definition = read_definition(self.pass, self.resource).await?;
        let Some(gvr) = self.migrator.find_served(self.resource) else {
            let message =
                format!("{} is not served: use a name from `kubectl api-resources`", self.resource);
            return Err(Status::bad_request(message));
        };
        let Some(mut definition) = definition else { return self.rewrite_all(&gvr).await };

        let migrating = condition(MIGRATING, true, "MigrationRunning", "A migration is running");
        if migrating.set_on(&mut definition, self.migrator.clock.now()) {
            self.pass.apply(status_patch(definition_target(self.resource), &definition)).await?;
        }

        let count = self.rewrite_all(&gvr).await?;
        self.retire_versions(&definition).await?;
        Ok(count)
    }

    async fn rewrite_all(&self, gvr: &Gvr) -> Result<usize> {
        let clock = &self.migrator.clock;
        let mut options = ListOptions { limit: PAGE_OBJECTS, ..ListOptions::default() };
        let mut reported_at = clock.monotonic();
        let mut count = 0;

        loop {
            let page = match self.pass.client().list(&Target::all(gvr, ""), &options).await {
                // The migration's own writes can outlast the list's revision. A newer one serves as well.
                Err(Status { continue_token: Some(token), .. }) => {
                    options.continue_token = token;
                    continue;
                }
                page => page?,
            };

            let is_start = count == 0 && self.migration.status["resourceVersion"].is_null();
            if is_start || clock.monotonic() >= reported_at + PROGRESS_PERIOD {
                let progress = running(&format!("Objects processed so far: {count}"));
                self.report(&[progress], Some(page.resource_version)).await?;
                reported_at = clock.monotonic();
            }

            let mut patches = Vec::new();
            for object in &page.items {
                patches.push(self.rewrite(gvr, object));
            }
            let mut patches =
                futures::stream::iter(patches).buffered(CONCURRENT_PATCHES_MAX).boxed();
            while let Some(result) = patches.next().await {
                result?;
            }

            count += page.items.len();
            if page.continue_token.is_empty() {
                return Ok(count);
            }
            options.continue_token.clone_from(&page.continue_token);
        }
    }

    async fn rewrite(&self, gvr: &Gvr, object: &[u8]) -> Result<()> {
        let metadata = member(object, "metadata").unwrap_or_default();
        let metadata: Value = serde_json::from_slice(metadata).map_err(Status::internal)?;
        let namespace = meta::text(&metadata, &["namespace"]);
        let name = meta::text(&metadata, &["name"]);

        // The pass would remember every write, and no cache needs to see these.
        let target = Target::object(gvr, namespace, name);
        let options = WriteOptions::default();
        match self.pass.client().patch(&target, PatchKind::Merge, json!({}), &options).await {
            // A webhook's refusal may have the code 404 too, and must not pass for a deletion.
            Err(mut status) if status.message != Status::not_found(gvr, name).message => {
                let key = ObjectKey::new(namespace, name);
                status.message = format!("cannot rewrite {key}: {}", status.message);
                Err(status)
            }
            _ => Ok(()),
        }
    }

    /// Leaves only the storage version in `status.storedVersions`, if the spec is still that of `before`.
    async fn retire_versions(&self, before: &Value) -> Result<()> {
        let target = definition_target(self.resource);
        let mut definition = self.pass.client().get(&target).await?;
        if meta::uid(&definition) != meta::uid(before)
            || meta::generation(&definition) != meta::generation(before)
        {
            return Err(transient_conflict("the CustomResourceDefinition has changed"));
        }

        let versions = before["spec"]["versions"].as_array().into_iter().flatten();
        definition["status"]["storedVersions"] =
            versions.filter(|it| it["storage"] == true).map(|it| it["name"].clone()).collect();
        condition(MIGRATING, false, "MigrationSucceeded", "All objects are in the storage version")
            .set_on(&mut definition, self.migrator.clock.now());
        self.pass.apply(status_patch(target, &definition)).await.map(drop)
    }

    /// Updates the migration's status. It fails, and so stops the attempt, if the migration was deleted.
    async fn report(&self, conditions: &[Condition], listed_at: Option<u64>) -> Result<()> {
        let target = self.migration.target();
        let old = self.pass.client().get(&target).await?;
        if meta::uid(&old) != self.migration.uid() || meta::is_deleting(&old) {
            return Err(transient_conflict("the migration was deleted"));
        }

        let mut new = old.clone();
        for condition in conditions {
            condition.set_on(&mut new, self.migrator.clock.now());
        }
        if let Some(revision @ 1..) = listed_at
            && old["status"]["resourceVersion"].is_null()
        {
            new["status"]["resourceVersion"] = revision.to_string().into();
        }

        if new != old {
            self.pass.apply(status_patch(target, &new)).await?;
        }
        Ok(())
    }

    /// Reports how the attempt ended. An error asks for another attempt.
    async fn conclude(&self, result: Result<usize>) -> Result<()> {
        let end = match result {
            Ok(count) => {
                let message = format!("Objects processed: {count}");
                condition("Succeeded", true, "StorageVersionMigrationSucceeded", &message)
            }
            Err(status) if matches!(status.code, 409 | 410 | 429 | 500..) => {
                self.report(&[running(&format!("Retrying: {}", status.message))], None).await?;
                return Err(status);
            }
            Err(status) => {
                self.migrator.release_definition(self.pass, self.resource).await?;
                let message =
                    format!("{}. Correct this and create a new migration", status.message);
                let end = condition("Failed", true, "StorageVersionMigrationFailed", &message);
                self.pass.event(
                    self.migration,
                    EventType::Warning,
                    end.reason,
                    end.message.clone(),
                );
                end
            }
        };

        tracing::info!(outcome = end.kind, "storage version migration ended");
        let stopped = condition("Running", false, "MigrationCompleted", "The migration has ended");
        self.report(&[stopped, end], None).await
    }
}

#[async_trait]
impl Controller for StorageMigrator {
    fn name(&self) -> &'static str {
        "storage-version-migrator"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.migrations.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.unfinished().map(|migration| ObjectKey::new("", migration.resource())).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        // The spec is immutable, and the report of an error must not cut its backoff short.
        vec![self.migrations.subscribe_to_changes(move |event| {
            if event.old.map(|old| old.uid()) != event.new.map(|new| new.uid()) {
                event.old_and_new().for_each(|it| queue.add(ObjectKey::new("", it.resource())));
            }
        })]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let resource = key.name.as_str();
        let oldest =
            self.unfinished().filter(|it| it.resource() == resource).min_by_key(|it| it.created());
        let Some(migration) = oldest else {
            self.release_definition(pass, resource).await?;
            return Ok(Action::Await);
        };

        let age = self.clock.now().duration_since(migration.created());
        if age < DISCOVERY_GRACE && self.find_served(resource).is_none() {
            return Ok(Action::After(DISCOVERY_PERIOD));
        }

        let attempt = Attempt { migrator: self, migration: &migration, resource, pass };
        attempt.conclude(attempt.run().await).await?;
        // Another migration of the resource may be waiting.
        Ok(Action::After(Duration::ZERO))
    }
}
