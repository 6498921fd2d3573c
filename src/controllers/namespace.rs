//! The namespace controller: deletes the content of terminating namespaces, then removes their finalizer.
//!
//! Pods are deleted first, because the Secrets and NetworkPolicies that they use must outlive them.
//! Remaining content is reported in the namespace's conditions (upstream's
//! `namespaced_resources_deleter.go`).

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::common::{duration, pods};
use super::{Kinds, ServedKind};
use crate::client::pages::Pages;
use crate::client::{DeleteOptions, ListOptions, Propagation, Target};
use crate::object::status::Result;
use crate::object::well_known::finalizer;
use crate::object::{Gvr, Status, Value, meta, raw_json};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::errors::{is_transient, transient_conflict};
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use crate::stdx::sort::StableSort;

/// The estimated seconds until objects with finalizers are gone.
const FINALIZERS_SECONDS: i64 = 15;
/// Seconds before a deleted namespace is emptied, as upstream. `kubectl delete -f` deletes the objects in
/// it next, and fails if they are already gone.
const GRACE_SECONDS: i64 = 5;
/// The page size when listing the objects in a terminating namespace.
const PAGE_OBJECTS: u64 = 500;
const METHOD_NOT_ALLOWED: u16 = 405;

/// Each namespace deletion condition type, with the reason and message used when it is False (no
/// problem).
const CONDITIONS: &[(&str, &str, &str)] = &[
    (
        "NamespaceDeletionDiscoveryFailure",
        "ResourcesDiscovered",
        "All resources successfully discovered",
    ),
    (
        "NamespaceDeletionGroupVersionParsingFailure",
        "ParsedGroupVersions",
        "All legacy kube types successfully parsed",
    ),
    (
        "NamespaceDeletionContentFailure",
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ),
    ("NamespaceContentRemaining", "ContentRemoved", "All content successfully removed"),
    (
        "NamespaceFinalizersRemaining",
        "ContentHasNoFinalizers",
        "All content-preserving finalizers finished",
    ),
];

/// The content that remains in a terminating namespace.
#[derive(Debug, Default)]
struct RemainingContent {
    errors: Vec<Status>,
    objects: BTreeMap<Gvr, usize>,
    finalizers: BTreeMap<String, usize>,
    /// The estimated seconds until the remaining content is gone.
    estimate: i64,
    only_pods_tried: bool,
}

impl RemainingContent {
    fn add(&mut self, gvr: &Gvr, objects: &[Value], grace: i64) {
        if objects.is_empty() {
            return;
        }
        self.objects.insert(gvr.clone(), objects.len());

        // A terminating object waits for a finalizer or for its node, which is not an error.
        let finalizing =
            objects.iter().any(|it| meta::is_deleting(it) || !meta::finalizers(it).is_empty());
        for finalizer in objects.iter().flat_map(meta::finalizers) {
            *self.finalizers.entry(finalizer.to_owned()).or_default() += 1;
        }

        let estimate = match (grace, finalizing) {
            (0, true) => FINALIZERS_SECONDS,
            (0, false) => {
                self.errors.push(transient_conflict(format!(
                    "unexpected items still remain in namespace: {} for gvr: {gvr}",
                    meta::namespace(&objects[0])
                )));
                0
            }
            (grace, _) => grace,
        };
        self.estimate = self.estimate.max(estimate);
    }

    /// Combines all content deletion errors into one, which is transient only if each of them is.
    fn combined_error(&self) -> Option<Status> {
        let worst = self.errors.iter().find(|it| !is_transient(it)).or(self.errors.first())?;
        let messages: Vec<&str> = self.errors.iter().map(|it| it.message.as_str()).collect();
        Some(Status { message: messages.join(", "), ..worst.clone() })
    }

    /// The reason and message of each namespace deletion condition that is True, by condition type.
    fn true_conditions(&self) -> BTreeMap<&'static str, (&'static str, String)> {
        let mut by_type = BTreeMap::new();
        if !self.errors.is_empty() {
            let mut errors: Vec<_> = self.errors.iter().map(|it| it.message.clone()).collect();
            errors.sort();
            let message = format!(
                "Failed to delete all resource types, {} remaining: {}",
                errors.len(),
                errors.join(", ")
            );
            by_type.insert("NamespaceDeletionContentFailure", ("ContentDeletionFailed", message));
        }

        // Only pods have been deleted so far, so the remaining content is unknown.
        if self.only_pods_tried {
            return by_type;
        }

        if !self.objects.is_empty() {
            let mut parts: Vec<String> = self
                .objects
                .iter()
                .map(|(gvr, number)| {
                    format!("{}.{} has {number} resource instances", gvr.resource, gvr.group)
                })
                .collect();
            parts.sort();
            let message = format!("Some resources are remaining: {}", parts.join(", "));
            by_type.insert("NamespaceContentRemaining", ("SomeResourcesRemain", message));
        }

        if !self.finalizers.is_empty() {
            let parts: Vec<String> = self
                .finalizers
                .iter()
                .map(|(name, number)| format!("{name} in {number} resource instances"))
                .collect();
            let message = format!(
                "Some content in the namespace has finalizers remaining: {}",
                parts.join(", ")
            );
            by_type.insert("NamespaceFinalizersRemaining", ("SomeFinalizersRemain", message));
        }
        by_type
    }

    fn conditions(&self, old: &[NamespaceCondition], now: Timestamp) -> Vec<NamespaceCondition> {
        let by_type = self.true_conditions();
        let mut conditions = old.to_vec();
        for (kind, ok_reason, text) in CONDITIONS {
            let (status, reason, message) = match by_type.get(kind) {
                Some((reason, message)) => ("True", *reason, message.clone()),
                None => ("False", *ok_reason, (*text).to_owned()),
            };
            let mut new = NamespaceCondition {
                type_: (*kind).to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message),
                last_transition_time: Some(Time(now)),
            };

            match conditions.iter_mut().find(|condition| condition.type_ == *kind) {
                Some(old) => {
                    if old.status == new.status {
                        new.last_transition_time = old.last_transition_time.clone();
                    }
                    *old = new;
                }
                None => conditions.push(new),
            }
        }
        conditions
    }
}

/// The namespace controller.
pub struct NamespaceController {
    namespaces: Informer<Namespace>,
    pods: Informer<CachedPod>,
    kinds: Kinds,
    clock: SharedClock,
}

impl NamespaceController {
    /// Creates the controller. `kinds` provides API discovery, to find the resources to delete from a
    /// namespace.
    pub fn new(informers: &Informers, kinds: Kinds, clock: SharedClock) -> Self {
        Self { namespaces: informers.of(), pods: informers.of(), kinds, clock }
    }

    /// The longest termination grace period of the namespace's non-terminal pods, or 0 if that much time
    /// has passed since the namespace was deleted.
    fn pod_grace_period_seconds(&self, namespace: &Namespace) -> i64 {
        let pods = self.pods.list(namespace.name());
        let live = pods.iter().filter(|pod| !pods::is_terminal(pod));
        let graces =
            live.filter_map(|pod| pod.shared().spec.as_ref()?.termination_grace_period_seconds);
        let grace = graces.max().unwrap_or(0);
        if self.seconds_since_deletion(namespace) >= grace { 0 } else { grace }
    }

    fn seconds_since_deletion(&self, namespace: &Namespace) -> i64 {
        let since = namespace.metadata.deletion_timestamp.as_ref().map(|time| time.0);
        since.map_or(0, |since| self.clock.now().duration_since(since).as_secs().max(0))
    }

    async fn delete_content(&self, pass: &Pass, namespace: &Namespace) -> RemainingContent {
        let mut remaining = RemainingContent::default();

        // Each batch of stopped pods causes a reconcile, which need not list and delete the others again.
        let pods = self.pods.list(namespace.name());
        if !pods.is_empty() && pods.iter().all(|pod| waits_only_for_its_node(pod)) {
            let grace = self.pod_grace_period_seconds(namespace);
            remaining.estimate = if grace == 0 { FINALIZERS_SECONDS } else { grace };
            remaining.objects.insert(Pod::gvr(), pods.len());
            remaining.only_pods_tried = true;
            return remaining;
        }
        drop(pods);

        let served = (self.kinds)();
        let mut kinds: Vec<&ServedKind> =
            served.iter().filter(|kind| kind.namespaced && kind.deletable).collect();
        let is_pods = |kind: &ServedKind| kind.gvr == Pod::gvr();
        kinds.sort_stable_by_key(|kind| !is_pods(kind));

        for kind in kinds {
            let grace = if is_pods(kind) { self.pod_grace_period_seconds(namespace) } else { 0 };
            match delete_all(pass, &kind.gvr, namespace.name()).await {
                Ok(objects) => remaining.add(&kind.gvr, &objects, grace),
                Err(status) => remaining.errors.push(status),
            }
            if is_pods(kind) && !remaining.objects.is_empty() {
                remaining.only_pods_tried = true;
                break;
            }
        }
        remaining
    }
}

fn waits_only_for_its_node(pod: &CachedPod) -> bool {
    pod.metadata.deletion_grace_period_seconds.is_some_and(|seconds| seconds > 0)
        && pod.metadata.finalizers.as_ref().is_none_or(Vec::is_empty)
        && !pod.is_terminal()
}

/// Deletes all objects of a resource in a namespace. Returns those that remain.
async fn delete_all(pass: &Pass, gvr: &Gvr, namespace: &str) -> Result<Vec<Value>> {
    let target = Target::all(gvr, namespace);
    let objects = list(pass, &target).await?;
    if objects.is_empty() {
        return Ok(Vec::new());
    }

    let options =
        DeleteOptions { propagation: Some(Propagation::Background), ..DeleteOptions::default() };
    match pass.client().delete_collection(&target, &options, &ListOptions::default()).await {
        // An aggregated API need not support the deletion of a collection.
        Err(status) if status.is_not_found() || status.code == METHOD_NOT_ALLOWED => {
            for object in &objects {
                let target = Target::object(gvr, namespace, meta::name(object));
                pass.apply(Change::Delete { target, options: options.clone() }).await?;
            }
        }
        Err(status) => return Err(status),
        Ok(_) => {}
    }
    list(pass, &target).await
}

/// Decodes only the metadata that the deletion needs, since a namespace may hold many objects.
fn deletion_metadata(object: &[u8]) -> Result<Value> {
    let metadata = raw_json::member(object, "metadata");
    let mut kept = serde_json::json!({});
    for field in ["name", "namespace", "deletionTimestamp", "finalizers"] {
        if let Some(text) = raw_json::member(metadata.unwrap_or_default(), field) {
            kept["metadata"][field] = serde_json::from_slice(text).map_err(Status::internal)?;
        }
    }
    Ok(kept)
}

async fn list(pass: &Pass, target: &Target) -> Result<Vec<Value>> {
    let mut items = Vec::new();
    let options = ListOptions { limit: PAGE_OBJECTS, ..ListOptions::default() };
    let mut pages = Pages::new(&**pass.client(), target, options);
    loop {
        let page = match pages.next_page().await {
            Ok(Some(page)) => page,
            Ok(None) => return Ok(items),
            // The resource type is no longer served, for example because its CRD was deleted.
            Err(status) if status.is_not_found() => return Ok(items),
            Err(status) => return Err(status),
        };

        for bytes in &page.items {
            items.push(deletion_metadata(bytes)?);
        }
        pass.record_objects(page.items.len());
    }
}

#[async_trait]
impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace"
    }

    fn workers(&self) -> usize {
        10
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.namespaces.clone()), Arc::new(self.pods.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.namespaces.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let own = queue.clone();
        let namespaces = self.namespaces.subscribe(move |event| {
            if let Some(namespace) = event.new.filter(|namespace| namespace.is_deleting()) {
                own.add(namespace.key());
            }
        });

        // A terminating namespace waits for its last pod to be deleted.
        let all = self.namespaces.clone();
        let queue = queue.clone();
        let pods = self.pods.subscribe_to_changes(move |event| {
            if let (None, Some(pod)) = (event.new, event.old)
                && all.get("", pod.namespace()).is_some_and(|namespace| namespace.is_deleting())
            {
                queue.add_batched(ObjectKey::new("", pod.namespace()));
            }
        });

        vec![namespaces, pods]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(namespace) = self.namespaces.get_by_key(key) else { return Ok(Action::Await) };
        let finalizers = namespace.spec.clone().unwrap_or_default().finalizers;
        if !namespace.is_deleting() || finalizers.is_none_or(|list| list.is_empty()) {
            return Ok(Action::Await);
        }

        let grace = GRACE_SECONDS - self.seconds_since_deletion(&namespace);
        if grace > 0 {
            return Ok(Action::After(duration::from_seconds(grace)));
        }

        let remaining = self.delete_content(pass, &namespace).await;
        let mut changed = (*namespace).clone();
        let status = changed.status.get_or_insert_default();
        status.phase = Some("Terminating".to_owned());
        let old = status.conditions.take().unwrap_or_default();
        status.conditions = Some(remaining.conditions(&old, self.clock.now()));
        if changed.status != namespace.status {
            match pass.apply(Change::update_status(&changed)).await {
                Err(status) if status.is_not_found() => return Ok(Action::Await),
                written => {
                    changed = Namespace::from_value(written?).map_err(Status::internal)?;
                }
            }
        }

        if let Some(status) = remaining.combined_error() {
            return Err(status);
        }
        if remaining.estimate > 0 {
            // Poll sooner while the deletion is recent, because most finalizers complete quickly.
            let seconds = remaining.estimate.min(self.seconds_since_deletion(&namespace)) / 2 + 1;
            return Ok(Action::After(duration::from_seconds(seconds)));
        }

        if let Some(finalizers) = changed.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
            finalizers.retain(|name| name != finalizer::NAMESPACE_CONTENT);
        }
        let target = changed.target().sub("finalize");
        let change = Change::Update { target, object: changed.to_value() };
        match pass.apply(change).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(Action::Await),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_that_outlasts_its_grace_period_is_not_an_error() {
        let pod = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let mut remaining = RemainingContent::default();
        remaining.add(&CachedPod::gvr(), &[pod], 0);
        assert_eq!((remaining.errors.len(), remaining.estimate), (0, FINALIZERS_SECONDS));
    }

    #[test]
    fn the_combined_error_is_transient_unless_a_deletion_really_failed() {
        let mut remaining = RemainingContent::default();
        assert_eq!(remaining.combined_error(), None);
        remaining.add(&CachedPod::gvr(), &[json!({"metadata": {"namespace": "ns"}})], 0);
        remaining.errors.push(Status::unavailable("leadership lost"));
        let error = remaining.combined_error().unwrap();
        assert!(is_transient(&error) && !error.message.contains("Internal error"), "{error}");
        remaining.errors.push(Status::forbidden(&CachedPod::gvr(), "p", "denied by a webhook"));
        assert!(!is_transient(&remaining.combined_error().unwrap()));
    }

    #[test]
    fn remaining_content_conditions_match_upstream() {
        let pods = Gvr::new("", "v1", "pods");
        let finalizing = json!({"metadata": {"namespace": "ns", "finalizers": ["a/b"]}});
        let mut remaining = RemainingContent::default();
        remaining.add(&pods, &[finalizing.clone(), finalizing], 0);
        assert_eq!(remaining.estimate, FINALIZERS_SECONDS);
        let now = Timestamp::UNIX_EPOCH;
        let conditions = remaining.conditions(&[], now);
        assert_eq!(conditions.len(), 5);
        let message = |at: usize| conditions[at].message.as_deref().unwrap();
        assert_eq!(message(3), "Some resources are remaining: pods. has 2 resource instances");
        assert_eq!(
            message(4),
            "Some content in the namespace has finalizers remaining: a/b in 2 resource instances"
        );
        let later = now + Duration::from_secs(9);
        let healthy = RemainingContent::default().conditions(&conditions, later);
        assert_eq!(healthy[3].status, "False");
        assert_eq!(healthy[3].last_transition_time, Some(Time(later)));
        assert_eq!(healthy[0].last_transition_time, Some(Time(now)));
        remaining.add(&pods, &[json!({"metadata": {"namespace": "ns"}})], 0);
        assert_eq!(remaining.errors.len(), 1);
    }
}
