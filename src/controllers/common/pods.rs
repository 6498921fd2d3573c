//! Pod helpers: readiness and availability, deletion order, and creation and deletion with upstream's
//! events (upstream's `controller_utils.go`).

use std::cmp::{Ordering, Reverse};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::duration;
use super::pod_budget::PodBudget;
use crate::client::PatchKind;
use crate::object::lifecycle::STOPPED;
use crate::object::status::Result;
use crate::object::well_known::annotation::POD_DELETION_COST;
use crate::object::{Status, Value, meta, time};
use crate::reconcile::change::{CONCURRENT_WRITES_MAX, Pass};
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{IndexBy, Informer};
use crate::reconcile::{CachedPod, Change, EventType, Object};
use crate::stdx::budget::MIB;
use crate::stdx::encoding::json_size::JsonSize;
use crate::stdx::sort::StableSort;

/// Maximum length of an object name. The API server truncates `generateName` further, to 58.
const NAME_BYTES_MAX: usize = 253;
/// The limit of the pods that are created at once, by [`JsonSize::memory_to_write`].
const BATCH_BYTES_MAX: usize = 8 * MIB;

/// Returns the pod's `status.phase`, or "" if it is unset.
pub fn phase(pod: &CachedPod) -> &str {
    &pod.status.phase
}

/// Returns the pod's `spec.nodeName`, or "" if it is unscheduled.
pub fn node_name(pod: &CachedPod) -> &str {
    &pod.node_name
}

/// The index of pods by `spec.nodeName`.
static BY_NODE: IndexBy<CachedPod> = IndexBy(|pod| {
    let node = node_name(pod);
    if node.is_empty() { Vec::new() } else { vec![node.to_owned()] }
});

/// Adds the `spec.nodeName` index, which [`on_node`] needs, to a pod informer.
pub fn index_by_node(pods: &Informer<CachedPod>) {
    pods.add_index(&BY_NODE);
}

/// The pods of a node, in all namespaces.
pub fn on_node(pods: &Informer<CachedPod>, node: &str) -> Vec<Arc<CachedPod>> {
    pods.by_index(&BY_NODE, node)
}

/// The names of the nodes that have pods, in order.
pub fn nodes_with_pods(pods: &Informer<CachedPod>) -> Vec<String> {
    pods.index_values(&BY_NODE)
}

/// Builds a strategic merge patch that sets these pod conditions and keeps the others.
pub fn set_conditions_patch(pod: &CachedPod, conditions: &[Value]) -> Change {
    let body = json!({"metadata": {"uid": pod.uid()}, "status": {"conditions": conditions}});
    Change::Patch { target: pod.target().sub("status"), kind: PatchKind::Strategic, body }
}

/// Builds a DisruptionTarget condition.
pub fn disruption_target_condition(
    pod: &CachedPod,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Value {
    json!({"type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
        "lastTransitionTime": time::seconds(now), "observedGeneration": pod.metadata.generation})
}

/// Whether the pod is Succeeded or Failed.
pub fn is_terminal(pod: &CachedPod) -> bool {
    pod.is_terminal()
}

/// Whether the pod is neither terminal nor terminating.
pub fn is_active(pod: &CachedPod) -> bool {
    !is_terminal(pod) && !pod.is_deleting()
}

/// When the pod became ready; `None` if it is not ready.
pub fn ready_since(pod: &CachedPod) -> Option<Timestamp> {
    let ready = pod.status.ready.as_ref().filter(|ready| ready.status == "True")?;
    Some(ready.since.unwrap_or(Timestamp::UNIX_EPOCH))
}

pub fn is_ready(pod: &CachedPod) -> bool {
    ready_since(pod).is_some()
}

/// Returns the time until the pod has been ready for `minReadySeconds`: zero if it is already available,
/// `None` if it is not ready.
pub fn time_until_available(
    pod: &CachedPod,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Option<Duration> {
    let since = ready_since(pod)?;
    if min_ready_seconds <= 0 {
        // Without `minReadySeconds`, a ready pod is available even if its node's clock is ahead of the
        // local one.
        return Some(Duration::ZERO);
    }

    let at = since + duration::from_seconds(min_ready_seconds);
    Some(Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO))
}

fn deletion_cost(pod: &CachedPod) -> i32 {
    pod.annotation(POD_DELETION_COST).and_then(|cost| cost.parse().ok()).unwrap_or(0)
}

/// Returns the base-2 logarithm of the time since `since`, so that pods of similar age rank equally for
/// scale-down and are deleted in random order.
fn log2_age(since: Option<Timestamp>, now: Timestamp) -> i64 {
    let Some(since) = since else { return -1 };
    let age = now.duration_since(since).as_nanos();
    if age <= 0 { -1 } else { i64::from(127 - age.leading_zeros()) }
}

fn phase_order(pod: &CachedPod) -> u8 {
    match phase(pod) {
        "Pending" => 0,
        "Unknown" => 1,
        "Running" => 2,
        _ => 3,
    }
}

fn created_at(pod: &CachedPod) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|time| time.0)
}

/// Sorts pods in scale-down order (upstream's `ActivePodsWithRanks`). `related`, the pods of all
/// ReplicaSets with the same owner, is used to prefer pods on nodes with more replicas.
pub fn rank_for_deletion(pods: &mut [Arc<CachedPod>], related: &[Arc<CachedPod>], now: Timestamp) {
    let mut on_node: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|pod| is_active(pod)) {
        *on_node.entry(node_name(pod)).or_default() += 1;
    }

    pods.sort_stable_by(|a, b| {
        let ready = (is_ready(a), is_ready(b));
        let colocated = |pod: &CachedPod| on_node.get(node_name(pod)).copied().unwrap_or(0);

        (!node_name(a).is_empty())
            .cmp(&!node_name(b).is_empty())
            .then_with(|| phase_order(a).cmp(&phase_order(b)))
            .then_with(|| ready.0.cmp(&ready.1))
            .then_with(|| deletion_cost(a).cmp(&deletion_cost(b)))
            .then_with(|| Reverse(colocated(a)).cmp(&Reverse(colocated(b))))
            .then_with(|| match ready {
                (true, true) => log2_age(ready_since(a), now).cmp(&log2_age(ready_since(b), now)),
                _ => Ordering::Equal,
            })
            .then_with(|| b.status.highest_restarts.cmp(&a.status.highest_restarts))
            .then_with(|| log2_age(created_at(a), now).cmp(&log2_age(created_at(b), now)))
            .then_with(|| a.uid().cmp(b.uid()))
    });
}

/// Builds a pod from a template, with a ControllerRef to `owner`. The pod of a stopped owner is stopped too.
pub fn from_template<C: Object>(template: &PodTemplateSpec, owner: &C) -> Pod {
    let mut given = template.metadata.clone().unwrap_or_default();
    if let Some(value) = owner.annotation(STOPPED) {
        given.annotations.get_or_insert_default().insert(STOPPED.to_owned(), value.to_owned());
    }
    let prefix: String = format!("{}-", owner.name()).chars().take(NAME_BYTES_MAX - 5).collect();

    Pod {
        metadata: ObjectMeta {
            generate_name: Some(prefix),
            namespace: owner.metadata().namespace.clone(),
            labels: given.labels,
            annotations: given.annotations,
            finalizers: given.finalizers,
            owner_references: Some(vec![owner.owner_reference()]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// Creates pods in batches of 1, 2, 4, … within the namespace's budget, and records events. It stops after
/// a batch with a failure (upstream's `slowStartBatch`). Returns the results of the attempted creations.
pub async fn create<C: Object>(
    pass: &Pass,
    cache: &Informer<CachedPod>,
    owner: &C,
    pods: Vec<Pod>,
) -> Vec<Result<()>> {
    let Some(first) = pods.first() else { return Vec::new() };
    let mut budget = PodBudget::of(cache, owner);
    let mut pod_size = JsonSize::of(first);
    let mut batch = 1;

    let mut results: Vec<Result<()>> = Vec::with_capacity(pods.len());
    while results.len() < pods.len() && results.iter().all(Result::is_ok) {
        let mut changes = Vec::new();
        let mut refusal = None;
        for pod in pods[results.len()..].iter().take(batch) {
            refusal = budget.add_pod(pod, pod_size).err();
            if refusal.is_some() {
                break;
            }
            changes.push(Change::create(pod));
        }

        let responses = pass.apply_each(changes).await;
        if let [Ok(created)] = &responses[..]
            && pods.len() > 1
        {
            // Admission can add much to a pod, such as all pull secrets of its service account.
            pod_size = JsonSize::of(created);
        }

        for response in responses.into_iter().chain(refusal.map(Err)) {
            record_creation(pass, owner, &response);
            results.push(response.map(drop));
        }
        batch = (batch * 2)
            .min(BATCH_BYTES_MAX / pod_size.memory_to_write())
            .clamp(1, CONCURRENT_WRITES_MAX);
    }

    results
}

fn record_creation<C: Object>(pass: &Pass, owner: &C, response: &Result<Value>) {
    match response {
        Ok(pod) => {
            let message = format!("Created pod: {}", meta::name(pod));
            pass.event(owner, EventType::Normal, "SuccessfulCreate", message);
        }
        Err(status) if is_namespace_terminating(status) => {}
        Err(status) => {
            let message = format!("Error creating: {status}");
            pass.event(owner, EventType::Warning, "FailedCreate", message);
        }
    }
}

/// Deletes pods concurrently and records events. Returns the first error.
pub async fn delete<C: Object>(pass: &Pass, owner: &C, pods: &[Arc<CachedPod>]) -> Result<()> {
    let results = pass.apply_each(pods.iter().map(|pod| Change::delete(&**pod)).collect()).await;

    let mut failure = Ok(());
    for (pod, result) in pods.iter().zip(results) {
        match result {
            Ok(Value::Null) => {}
            Ok(_) => {
                let message = format!("Deleted pod: {}", pod.name());
                pass.event(owner, EventType::Normal, "SuccessfulDelete", message);
            }
            Err(status) => {
                let message = format!("Error deleting: {status}");
                pass.event(owner, EventType::Warning, "FailedDelete", message);
                let wrapped =
                    Status { message: format!("unable to delete pods: {status}"), ..status };
                failure = failure.and(Err(wrapped));
            }
        }
    }

    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(uid: &str, node: &str, status: Value, cost: Option<&str>) -> Arc<CachedPod> {
        let annotations = cost.map(|cost| json!({POD_DELETION_COST: cost}));
        let pod = json!({"metadata": {"name": uid, "uid": uid, "annotations": annotations,
            "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"containers": [], "nodeName": node}, "status": status});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn pods_are_ranked_for_deletion_like_upstream() {
        let ready = |since: &str| {
            json!({"phase": "Running", "conditions": [
                {"type": "Ready", "status": "True", "lastTransitionTime": since}]})
        };
        let old = ready("2026-01-01T00:00:00Z");
        let mut pods = vec![
            pod("old-ready", "n1", old.clone(), None),
            pod("precious", "n1", old.clone(), Some("10")),
            pod("young-ready", "n1", ready("2026-01-01T11:59:00Z"), None),
            pod("crowded", "n2", old.clone(), None),
            pod("not-ready", "n1", json!({"phase": "Running"}), None),
            pod("pending", "n1", json!({"phase": "Pending"}), None),
            pod("unassigned", "", json!({"phase": "Pending"}), None),
            pod("cheap", "n1", old.clone(), Some("-5")),
        ];
        let mut related = pods.clone();
        related.extend((0..9).map(|_| pod("other", "n2", old.clone(), None)));
        let now = "2026-01-01T12:00:00Z".parse().unwrap();
        rank_for_deletion(&mut pods, &related, now);
        let order: Vec<&str> = pods.iter().map(|pod| pod.name()).collect();
        let expected = [
            "unassigned",
            "pending",
            "not-ready",
            "cheap",
            "crowded",
            "young-ready",
            "old-ready",
            "precious",
        ];
        assert_eq!(order, expected);
    }

    #[test]
    fn availability_waits_for_min_ready_seconds() {
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True",
            "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
        let pod = pod("p", "n", status, None);
        let now = "2026-01-01T00:00:04Z".parse().unwrap();
        assert_eq!(time_until_available(&pod, 10, now), Some(Duration::from_secs(6)));
        assert_eq!(time_until_available(&pod, 4, now), Some(Duration::ZERO));
        assert_eq!(time_until_available(&self::pod("new", "", json!({}), None), 0, now), None);
        let early = "2025-12-31T23:00:00Z".parse().unwrap();
        assert_eq!(
            time_until_available(&pod, 0, early),
            Some(Duration::ZERO),
            "a node's clock is ahead"
        );
    }
}
