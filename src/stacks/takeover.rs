//! Takes over the stacks that release 0.4.0 has deployed, from their objects and their history.
//!
//! It changes nothing that 0.4.0 reads, so the cluster can still go back to that release. If 0.4.0 deploys
//! the stack again then, the next upgrade takes over its history again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;
use serde_json::json;

use super::error::{Error, Result};
use super::live::Live;
use super::objects::{
    DATA, NETWORK, PVC, ROUTES, WORKLOADS, image, is_among, items, kind, service_label,
    set_annotation, template_mut,
};
use super::scope::{Context, Scope};
use super::watches::{Workloads, find_stack};
use super::{history, tasks};
use crate::client::{Target, WriteOptions};
use crate::compose::convert::{External, Workload};
use crate::compose::names::short_hash;
use crate::compose::record::{Record, ServiceRecord};
use crate::model::stack::kind::{Outcome, Revision, Stack, StackStatus, object_names};
use crate::object::annotations::{ENDED, STACK_LABEL, TRIAL};
use crate::object::rollout::ROLLED_BACK;
use crate::object::stack::FIELD_MANAGER;
use crate::object::well_known::annotation::{RESTART_TIME, REVISION};
use crate::object::{Status, Value, meta, status};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, Informer, Informers, Object, ObjectKey, Queue};

/// The type of the Secret in which 0.4.0 keeps a stack's history.
pub(super) const HISTORY_TYPE: &str = "stack.clusterd.io/history";
const HISTORY_KEY: &str = "history.v1.json";
/// The value of `status.importedHistory` for a stack that had no history.
const NO_HISTORY: &str = "none";

/// A deleted definition is back after this time.
const ORPHAN_DELAY: Duration = Duration::from_secs(15);

/// The history of 0.4.0. Of Secrets, ConfigMaps and PVCs, it has only the names.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct History {
    latest: Option<Release>,
    has_succeeded: bool,
    /// The last release before `latest` that succeeded.
    previous: Option<Release>,
}

#[derive(Deserialize)]
struct Release {
    objects: Vec<Value>,
    workloads: Vec<Workload>,
}

/// Adds the revisions that `status` lacks.
pub(super) async fn import(scope: &Scope, status: &mut StackStatus) -> Result<()> {
    let name = format!("stack-history.{}", scope.name.replace('_', "-"));
    let secret = scope.get::<Secret>(&scope.namespace, &name).await?;
    let secret = secret.filter(|secret| secret.label(STACK_LABEL) == Some(&scope.name));
    let json = secret.and_then(|secret| secret.data?.remove(HISTORY_KEY));

    let digest = json.as_ref().map_or(NO_HISTORY.to_owned(), |json| short_hash(&json.0));
    if digest == status.imported_history || (json.is_none() && !status.imported_history.is_empty())
    {
        return Ok(());
    }

    let live = Live::read(scope, &[&NETWORK, &ROUTES, &DATA]).await?;
    let stored: History =
        json.and_then(|json| serde_json::from_slice(&json.0).ok()).unwrap_or_default();
    let outcome = if stored.has_succeeded || stored.latest.is_none() {
        Outcome::Succeeded
    } else {
        Outcome::Failed
    };
    let latest =
        stored.latest.or_else(|| release_of(&live).filter(|_release| status.history.is_empty()));

    let mut base = Revision { changes: vec!["taken over".to_owned()], ..Revision::default() };
    for workload in live.workloads().filter(|workload| live.has_finished(workload)) {
        tasks::add_finished(&mut base, &live, workload);
    }

    let finished = &base.tasks | &base.long_tasks;
    for (release, outcome) in [(stored.previous, Outcome::Succeeded), (latest, outcome)] {
        let Some(release) = release else { continue };
        let running = release.workloads.iter().map(|workload| service_label(&workload.object));
        status.expected_services = &BTreeSet::from_iter(running.map(str::to_owned)) - &finished;
        let record = Some(scope.write_record(record_of(release, &live)).await?);

        status.deployment = None;
        let number = history::next_number(status);
        status.history.push(Revision { number, outcome, record, ..base.clone() });
    }
    status.imported_history = digest;
    Ok(())
}

/// Whoever can edit Secrets may have written the release, so it keeps only the kinds that 0.4.0 restored.
fn record_of(release: Release, live: &Live) -> Record {
    let mut record = Record::default();
    for object in release.objects {
        if is_among(&object, &NETWORK) || is_among(&object, &ROUTES) {
            record.objects.push(object);
        } else if let Some(data) = live.get(&object).filter(|data| is_among(data, &DATA)) {
            record.objects.push(manifest_of(data));
        } else if is_among(&object, &DATA) || PVC.matches(&object) {
            let location = "the restored revision".to_owned();
            let name = meta::name(&object).to_owned();
            record.external.push(External {
                kind: kind(&object).to_owned(),
                name,
                key: None,
                location,
            });
        }
    }

    for mut workload in
        release.workloads.into_iter().filter(|workload| is_among(&workload.object, &WORKLOADS))
    {
        let manifest = workload.object.clone();
        set_annotation(template_mut(&mut workload.object), TRIAL, None);

        let service = ServiceRecord {
            image: image(&manifest).to_owned(),
            manifest,
            workload,
            ..ServiceRecord::default()
        };
        record.services.insert(service.workload.service.clone(), service);
    }
    record
}

/// Describes a stack that has no history by its objects.
fn release_of(live: &Live) -> Option<Release> {
    let workloads = live.workloads().map(|workload| Workload {
        service: service_label(workload).to_owned(),
        object: manifest_of(workload),
        has_restart_policy: true,
        ..Workload::default()
    });
    let workloads = Vec::from_iter(workloads);

    let others = live.of_kinds(&NETWORK).chain(live.of_kinds(&ROUTES)).chain(live.of_kinds(&DATA));
    let objects = others.filter(|object| object["type"] != HISTORY_TYPE).map(manifest_of).collect();
    (!workloads.is_empty()).then_some(Release { objects, workloads })
}

/// Returns a live object without what the cluster has added to it.
fn manifest_of(live: &Value) -> Value {
    let mut object = live.clone();
    object["metadata"] = json!({});
    for field in ["name", "namespace", "labels", "annotations"] {
        if let Some(value) = meta::at(live, &["metadata", field]) {
            object["metadata"][field] = value.clone();
        }
    }
    meta::remove(&mut object, &["status"]);

    if is_among(live, &WORKLOADS) {
        [REVISION, ROLLED_BACK, ENDED]
            .into_iter()
            .for_each(|key| set_annotation(&mut object, key, None));
        set_annotation(template_mut(&mut object), RESTART_TIME, None);
        meta::remove(&mut object, &["spec", "replicas"]);
    } else if live["spec"]["clusterIP"] != "None" {
        meta::remove(&mut object, &["spec", "clusterIP"]);
        meta::remove(&mut object, &["spec", "clusterIPs"]);
    }
    object
}

/// Creates an empty Stack for each stack that has none. Its keys have the name in the stack's labels.
pub(super) struct TakeoverController {
    context: Arc<Context>,
    stacks: Informer<Stack>,
    workloads: Workloads,
}

impl TakeoverController {
    pub(super) fn new(
        context: Arc<Context>,
        stacks: Informer<Stack>,
        informers: &Informers,
    ) -> Self {
        Self { context, stacks, workloads: Workloads::new(informers) }
    }

    async fn take_over(&self, key: &ObjectKey) -> Result<()> {
        for name in object_names(&key.name) {
            let stack = Stack::new(&key.namespace, &name, &key.name);
            let scope = Scope::new(self.context.clone(), &stack);

            // A workload that somebody has applied from `stack config` is theirs to manage.
            let was_deployed = |workload: &Value| {
                let mut managers = items(&workload["metadata"]["managedFields"]).iter();
                managers.any(|entry| entry["manager"] == FIELD_MANAGER)
                    && !meta::is_deleting(workload)
            };
            if !scope.list(&WORKLOADS).await?.iter().any(was_deployed) {
                return Ok(());
            }

            match scope.get::<Stack>(&key.namespace, &name).await? {
                Some(other) if other.stack_name() != key.name => continue,
                Some(_) => return Ok(()),
                None => {
                    let target = Target::all(&Stack::gvr(), &key.namespace);
                    scope
                        .client()
                        .create(&target, stack.to_manifest(), &WriteOptions::default())
                        .await?;
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Controller for TakeoverController {
    fn name(&self) -> &'static str {
        "stack-takeover"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        [self.workloads.caches(), vec![Arc::new(self.stacks.clone())]].concat()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let own_queue = queue.clone();
        let mut subscriptions = self.workloads.subscribe(move |stack| own_queue.add(stack));

        // A Stack can be deleted without its objects, for example together with its definition.
        let queue = queue.clone();
        subscriptions.push(self.stacks.subscribe_to_changes(move |event| {
            if let Some(gone) = event.newest().filter(|_stack| event.new.is_none()) {
                queue.add_after(ObjectKey::new(gone.namespace(), gone.stack_name()), ORPHAN_DELAY);
            }
        }));
        subscriptions
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.workloads.stacks()
    }

    async fn reconcile(&self, key: &ObjectKey, _: &Pass) -> status::Result<Action> {
        if find_stack(&self.stacks, key).is_some() {
            return Ok(Action::Await);
        }
        match self.take_over(key).await {
            Ok(()) => Ok(Action::Await),
            Err(Error::Passing(status)) => Err(status),
            Err(refusal) => Err(Status::internal(refusal)),
        }
    }
}
