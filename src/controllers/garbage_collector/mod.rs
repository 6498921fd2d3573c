//! The garbage collector: deletes objects whose owners are all gone, and completes foreground and orphan
//! deletions.
//!
//! The graph is built from watches and may be stale. So before each decision the object and its owners
//! are read from the API, and each write has the uid and resourceVersion that were read as preconditions
//! (upstream's `garbagecollector.go`).

mod graph;
mod monitors;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use super::{Kinds, ServedKind};
use crate::client::{DeleteOptions, PatchKind, Propagation, SharedClient, Target};
use crate::object::status::Result;
use crate::object::well_known::finalizer::{FOREGROUND, ORPHAN};
use crate::object::{GroupVersion, Gvr, Status, Value, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, ObjectKey};
use crate::stdx::tasks::Tasks;
use graph::{Graph, Identity, Node, Uid};
use monitors::{Monitors, gvr_without_version, is_custom_or_aggregated};

/// How often discovery is resynced (upstream's value).
const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// The queue key that triggers a discovery resync.
const KINDS_KEY: &str = "kinds";
/// Number of concurrent workers (upstream's `--concurrent-gc-syncs`).
const WORKERS: usize = 20;
/// The timeout for reading an object of a custom or aggregated resource.
const EXTENSION_READ_MAX: Duration = Duration::from_secs(5);
/// How many recently deleted owner uids are remembered, at minimum, before older ones are evicted.
const DELETED_OWNERS: usize = 4096;

/// A cache of the uids of custom and aggregated API owners whose deletion was observed. The API server
/// cannot confirm such a deletion once the CRD or APIService is gone too.
#[derive(Default)]
struct DeletedOwners {
    recent: HashSet<Uid>,
    older: HashSet<Uid>,
}

impl DeletedOwners {
    fn insert(&mut self, uid: &str) {
        if self.recent.len() >= DELETED_OWNERS {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(uid.into());
    }

    fn contains(&self, uid: &str) -> bool {
        self.recent.contains(uid) || self.older.contains(uid)
    }
}

#[derive(Default)]
struct SharedCollectorState {
    graph: Mutex<Graph>,
    deleted: Mutex<DeletedOwners>,
    /// The controller's work queue; `None` while the controller is not running.
    queue: Mutex<Option<Queue<ObjectKey>>>,
}

impl SharedCollectorState {
    fn enqueue_monitor_resync(&self) {
        if let Some(queue) = &*self.queue.lock() {
            queue.add(ObjectKey::new(KINDS_KEY, KINDS_KEY));
        }
    }

    fn enqueue(&self, uids: Vec<Uid>) {
        if let Some(queue) = &*self.queue.lock() {
            for uid in uids {
                queue.add(ObjectKey::new("", &*uid));
            }
        }
    }
}

/// The kinds that the API server serves, keyed by group and resource (see [`gvr_without_version`]).
type Served = HashMap<Gvr, ServedKind>;

/// The error for an owner whose kind is not served or whose API does not respond. It does not mean that
/// the owner was deleted.
fn no_match_error(text: String) -> Status {
    Status::failure(503, "NoMatch", text)
}

/// The garbage collector controller.
pub struct GarbageCollector {
    shared: Arc<SharedCollectorState>,
    kinds: Kinds,
    /// The last API discovery result, cached because every owner reference is resolved against it.
    served: ArcSwap<Served>,
    monitors: Mutex<Monitors>,
    /// When a read of each resource last timed out, so that an unresponsive aggregated API or webhook
    /// cannot tie up all workers.
    unresponsive: Mutex<HashMap<Gvr, Instant>>,
}

/// An object's owner uids, classified as in upstream's `classifyReferences`.
#[derive(Debug, Default)]
struct ClassifiedOwners {
    /// Owners that exist and are not in foreground deletion.
    solid: Vec<String>,
    /// Owners that do not exist.
    dangling: Vec<String>,
    /// Owners in foreground deletion, which wait for their dependents.
    waiting: Vec<String>,
}

impl GarbageCollector {
    /// Creates the garbage collector and starts a watch for each resource in `kinds`. The watches use
    /// `client` and run in `tasks`.
    pub fn new(client: SharedClient, kinds: Kinds, tasks: &Tasks) -> Self {
        let shared = Arc::new(SharedCollectorState::default());
        let monitors = Mutex::new(Monitors::new(shared.clone(), client, tasks.child()));
        let served = ArcSwap::default();
        let unresponsive = Mutex::default();
        let collector = Self { shared, kinds, served, monitors, unresponsive };
        collector.resync_monitors();
        collector
    }

    /// Starts and stops the per-resource watches to match API discovery. Returns the delay until the next
    /// resync.
    fn resync_monitors(&self) -> Duration {
        let mut monitors = self.monitors.lock();
        let kinds = (self.kinds)();
        let served = kinds.iter().map(|kind| (gvr_without_version(&kind.gvr), kind.clone()));
        self.served.store(Arc::new(served.collect()));
        if monitors.sync(kinds.iter()) { monitors::DRAIN_PERIOD } else { DISCOVERY_PERIOD }
    }

    /// Reads an object. A 404 means that the object is gone, never that its resource is not served.
    async fn get(&self, pass: &Pass, target: &Target) -> Result<Value> {
        let gvr = &target.gvr;
        let is_built_in = self
            .served
            .load()
            .get(&gvr_without_version(gvr))
            .is_some_and(|kind| !is_custom_or_aggregated(kind));
        if is_built_in {
            return pass.client().get(target).await;
        }

        self.unresponsive.lock().retain(|_, since| since.elapsed() < DISCOVERY_PERIOD);
        if self.unresponsive.lock().contains_key(gvr) {
            return Err(no_match_error(format!("{gvr} does not respond")));
        }

        let has_no_name = |it: &Status| it.details.as_ref().is_none_or(|it| it.name.is_empty());
        match tokio::time::timeout(EXTENSION_READ_MAX, pass.client().get(target)).await {
            Ok(Err(status)) if status.is_not_found() && has_no_name(&status) => {
                Err(no_match_error(format!("{gvr} is not served")))
            }
            Ok(read) => read,
            Err(_) => {
                self.unresponsive.lock().insert(gvr.clone(), Instant::now());
                Err(Status::timeout(format!("{gvr} does not respond")))
            }
        }
    }

    /// Resolves an owner reference to an API target. Returns `None` for a namespaced owner of a
    /// cluster-scoped object, which is invalid.
    fn resolve_owner_reference(
        &self,
        api_version: &str,
        kind: &str,
        name: &str,
        namespace: &str,
    ) -> Result<Option<Target>> {
        let group = GroupVersion::parse(api_version).unwrap_or_else(|| GroupVersion::new("", ""));
        let matches = |it: &ServedKind| it.gvr.group == group.group && it.kind == kind;
        let known = self.served.load().values().find(|it| matches(it)).cloned();
        let served = known.or_else(|| (self.kinds)().into_iter().find(matches));
        let Some(served) = served else {
            let text = format!("no matches for kind {kind:?} in version {api_version:?}");
            return Err(no_match_error(text));
        };

        Ok(match (served.namespaced, namespace) {
            (true, "") => None,
            (true, _) => Some(Target::object(&served.gvr, namespace, name)),
            (false, _) => Some(Target::object(&served.gvr, "", name)),
        })
    }

    fn api_target_of_node(&self, node: &Node) -> Result<Option<Target>> {
        match &node.identity {
            Identity::Observed { gvr, namespace, name } => match self.served.load().get(&**gvr) {
                Some(kind) => Ok(Some(Target::object(&kind.gvr, namespace, name))),
                None => Err(no_match_error(format!("{} is not served", gvr.group_resource()))),
            },
            Identity::Virtual { api_version, kind, name, namespace } => {
                self.resolve_owner_reference(api_version, kind, name, namespace)
            }
        }
    }

    async fn classify_owners(&self, pass: &Pass, object: &Value) -> Result<ClassifiedOwners> {
        let mut owners = ClassifiedOwners::default();
        for reference in meta::owners(object) {
            let text = |field: &str| meta::text(reference, &[field]);
            let uid = text("uid").to_owned();
            let namespace = meta::namespace(object);
            let is_deleted = self.shared.deleted.lock().contains(&uid);

            let target = match self.resolve_owner_reference(
                text("apiVersion"),
                text("kind"),
                text("name"),
                namespace,
            ) {
                Ok(Some(_)) | Err(_) if is_deleted => {
                    owners.dangling.push(uid);
                    continue;
                }
                target => target?,
            };
            let Some(target) = target else {
                // An invalid reference must not cause the dependent to be deleted.
                owners.solid.push(uid);
                continue;
            };

            match self.get(pass, &target).await {
                Err(status) if status.is_not_found() => owners.dangling.push(uid),
                Err(status) => return Err(status),
                Ok(owner) if meta::uid(&owner) != uid => owners.dangling.push(uid),
                Ok(owner)
                    if meta::is_deleting(&owner)
                        && meta::finalizers(&owner).contains(&FOREGROUND) =>
                {
                    owners.waiting.push(uid);
                }
                Ok(_) => owners.solid.push(uid),
            }
        }
        Ok(owners)
    }

    /// Returns a warning for each owner that is in another namespace than the object. Such an owner counts
    /// as missing, and nothing else would tell why the object is deleted at once.
    fn invalid_namespace_events(&self, object: &Value) -> Vec<Change> {
        let namespace = meta::namespace(object);
        let graph = self.shared.graph.lock();

        let mut events = Vec::new();
        for reference in meta::owners(object) {
            let [api_version, kind, name, uid] =
                ["apiVersion", "kind", "name", "uid"].map(|field| meta::text(reference, &[field]));
            let Some(Identity::Observed { namespace: actual, .. }) =
                graph.get(uid).map(|owner| owner.identity)
            else {
                continue;
            };

            if !actual.is_empty() && *actual != *namespace {
                events.push(Change::Event {
                    regarding: reference_to_value(object),
                    kind: EventType::Warning,
                    reason: "OwnerRefInvalidNamespace".to_owned(),
                    message: format!(
                        "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, \
                         uid: {uid}] does not exist in namespace {namespace:?}"
                    ),
                });
            }
        }
        events
    }

    /// Removes a graph node whose object does not exist.
    fn remove_node(&self, uid: &str) -> Result<()> {
        let uids = self.shared.graph.lock().remove(uid);
        self.shared.enqueue(uids);
        Ok(())
    }

    async fn delete_if_garbage(&self, pass: &Pass, uid: &str) -> Result<()> {
        let Some(node) = self.shared.graph.lock().get(uid) else { return Ok(()) };
        if node.orphans {
            return self.orphan_dependents(pass, uid, &node).await;
        }
        if node.deleting && !node.foreground {
            return Ok(());
        }

        let Some(target) = self.api_target_of_node(&node)? else { return Ok(()) };
        let object = match self.get(pass, &target).await {
            Ok(object) if meta::uid(&object) == uid => object,
            Ok(_) => return self.remove_node(uid),
            Err(status) if status.is_not_found() => return self.remove_node(uid),
            Err(status) => return Err(status),
        };
        if matches!(node.identity, Identity::Virtual { .. }) {
            // The owner exists, so a watch event will replace its virtual node in the dependency graph.
            return Ok(());
        }

        if node.foreground {
            return self.finish_foreground_deletion(pass, uid, &target, &object).await;
        }
        if meta::owners(&object).is_empty() {
            return Ok(());
        }

        pass.apply_all(self.invalid_namespace_events(&object)).await?;
        let owners = self.classify_owners(pass, &object).await?;
        if !owners.solid.is_empty() {
            let removed: Vec<String> = owners.dangling.into_iter().chain(owners.waiting).collect();
            return remove_owner_references(pass, &target, &object, &removed).await;
        }

        tracing::debug!(
            missing_owners = ?owners.dangling,
            deleting_owners = ?owners.waiting,
            "collecting an object whose owners are all gone or being deleted"
        );

        let dependents = self.shared.graph.lock().dependents(uid);
        let waits = !owners.waiting.is_empty() && !dependents.is_empty();
        if waits && dependents.iter().any(|(_, dependent)| dependent.foreground) {
            // Break a possible cycle of foreground deletions, which would deadlock.
            unblock_owner_references(pass, &target, &object).await?;
            let object = self.get(pass, &target).await?;
            return delete(pass, &target, &object, Propagation::Foreground).await;
        }

        let finalizers = meta::finalizers(&object);
        let propagation = if waits || finalizers.contains(&FOREGROUND) {
            Propagation::Foreground
        } else if finalizers.contains(&ORPHAN) {
            Propagation::Orphan
        } else {
            Propagation::Background
        };
        delete(pass, &target, &object, propagation).await
    }

    async fn finish_foreground_deletion(
        &self,
        pass: &Pass,
        uid: &str,
        target: &Target,
        object: &Value,
    ) -> Result<()> {
        let blocking = self.shared.graph.lock().blocking_dependents(uid);
        if blocking.is_empty() {
            return remove_finalizer(pass, target, object, FOREGROUND).await;
        }
        tracing::debug!(dependents = blocking.len(), "a foreground deletion waits for dependents");
        let waiting = blocking.into_iter().filter(|(_, dependent)| !dependent.foreground);
        self.shared.enqueue(waiting.map(|(uid, _)| uid).collect());
        Ok(())
    }

    /// Removes the owner reference from all dependents, then the orphan finalizer from the owner.
    async fn orphan_dependents(&self, pass: &Pass, uid: &str, node: &Node) -> Result<()> {
        let dependents = self.shared.graph.lock().dependents(uid);
        for (dependent_uid, dependent) in dependents {
            let Some(target) = self.api_target_of_node(&dependent)? else { continue };
            let object = match self.get(pass, &target).await {
                Err(status) if status.is_not_found() => continue,
                other => other?,
            };
            if meta::uid(&object) == &*dependent_uid {
                remove_owner_references(pass, &target, &object, &[uid.to_owned()]).await?;
            }
        }

        let Some(target) = self.api_target_of_node(node)? else { return Ok(()) };
        match self.get(pass, &target).await {
            Ok(object) if meta::uid(&object) == uid => {
                remove_finalizer(pass, &target, &object, ORPHAN).await
            }
            Ok(_) => Ok(()),
            Err(status) if status.is_not_found() => Ok(()),
            Err(status) => Err(status),
        }
    }
}

fn reference_to_value(object: &Value) -> ObjectReference {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    ObjectReference {
        api_version: text(meta::text(object, &["apiVersion"])),
        kind: text(meta::text(object, &["kind"])),
        namespace: text(meta::namespace(object)),
        name: text(meta::name(object)),
        uid: text(meta::uid(object)),
        ..ObjectReference::default()
    }
}

/// Patches metadata, with the uid and resourceVersion of `object` as preconditions.
async fn patch_metadata(
    pass: &Pass,
    target: &Target,
    object: &Value,
    metadata: Value,
) -> Result<()> {
    let mut body = json!({ "metadata": metadata });
    meta::set(&mut body, &["metadata", "uid"], meta::uid(object));
    meta::set(&mut body, &["metadata", "resourceVersion"], meta::resource_version(object));
    let change = Change::Patch { target: target.clone(), kind: PatchKind::Merge, body };
    match pass.apply(change).await {
        Err(status) if !status.is_not_found() => Err(status),
        _ => Ok(()),
    }
}

async fn remove_finalizer(
    pass: &Pass,
    target: &Target,
    object: &Value,
    finalizer: &str,
) -> Result<()> {
    let mut finalizers = meta::finalizers(object);
    if !finalizers.contains(&finalizer) {
        return Ok(());
    }
    finalizers.retain(|name| *name != finalizer);
    patch_metadata(pass, target, object, json!({ "finalizers": finalizers })).await
}

async fn remove_owner_references(
    pass: &Pass,
    target: &Target,
    object: &Value,
    removed: &[String],
) -> Result<()> {
    let is_removed = |owner: &Value| removed.iter().any(|uid| meta::text(owner, &["uid"]) == uid);
    let owners = meta::owners(object);
    if !owners.iter().any(is_removed) {
        return Ok(());
    }

    let remaining: Vec<&Value> = owners.iter().filter(|owner| !is_removed(owner)).collect();
    let remaining = if remaining.is_empty() { Value::Null } else { json!(remaining) };
    patch_metadata(pass, target, object, json!({ "ownerReferences": remaining })).await
}

async fn unblock_owner_references(pass: &Pass, target: &Target, object: &Value) -> Result<()> {
    let mut owners = meta::owners(object).to_vec();
    for owner in &mut owners {
        owner["blockOwnerDeletion"] = json!(false);
    }
    patch_metadata(pass, target, object, json!({ "ownerReferences": owners })).await
}

async fn delete(
    pass: &Pass,
    target: &Target,
    object: &Value,
    propagation: Propagation,
) -> Result<()> {
    let options = DeleteOptions {
        propagation: Some(propagation),
        uid: Some(meta::uid(object).to_owned()),
        resource_version: Some(meta::resource_version(object).to_owned()),
        ..DeleteOptions::default()
    };
    pass.apply(Change::Delete { target: target.clone(), options }).await.map(|_| ())
}

#[async_trait]
impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        "garbage-collector"
    }

    fn workers(&self) -> usize {
        WORKERS
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.monitors.lock().cache_sync_handles()
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::new(KINDS_KEY, KINDS_KEY)]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        *self.shared.queue.lock() = Some(queue.clone());
        // Enqueue the objects that the resource watches reported before the work queue existed.
        let uids = self.shared.graph.lock().uids_to_enqueue_at_start();
        self.shared.enqueue(uids);
        Vec::new()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if key.namespace == KINDS_KEY {
            return Ok(Action::After(self.resync_monitors()));
        }

        match self.delete_if_garbage(pass, &key.name).await {
            // The owner's kind is not served, at least for now, so retry after the next discovery.
            Err(status) if status.reason == "NoMatch" => {
                tracing::debug!(uid = %key.name, error = %status, "failed to look up owner");
                Ok(Action::After(DISCOVERY_PERIOD))
            }
            other => other.map(|()| Action::Await),
        }
    }
}
