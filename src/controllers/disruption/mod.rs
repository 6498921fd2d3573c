//! The disruption controller: computes the status of PodDisruptionBudgets.
//!
//! The Eviction API also writes the status: it decrements `disruptionsAllowed` and adds the pod to
//! `disruptedPods` before deleting it. Such a pod counts as unhealthy until it is deleted or the deletion
//! times out (upstream's `disruption.go`).

mod scale;
mod stale;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::policy::v1::{
    PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::Kinds;
use super::common::controller_ref::selector_of;
use super::common::handlers;
use super::common::int_or_percent::resolve_against_total;
use super::common::pods;
use crate::object::selector::Selector;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use scale::ScaleFinder;
pub(crate) use stale::StaleDisruptionController;

/// How long a pod in `disruptedPods` may take to get its deletion timestamp before the eviction is
/// assumed to have failed.
const DELETION_TIMEOUT: Duration = Duration::from_secs(2 * 60);
const ALLOWED: &str = "DisruptionAllowed";

/// The disruption controller.
pub struct DisruptionController {
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<CachedPod>,
    scales: ScaleFinder,
    clock: SharedClock,
}

fn selector(budget: &PodDisruptionBudget) -> Selector {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.map_or_else(Selector::nothing, selector_of)
}

/// Returns the PodDisruptionBudgets whose selector matches a pod.
fn budgets_selecting_pod(
    budgets: &Informer<PodDisruptionBudget>,
    pod: &CachedPod,
) -> Vec<Arc<PodDisruptionBudget>> {
    budgets.selecting(selector, pod.namespace(), pod.metadata.labels.as_ref())
}

/// Formats a label selector as Go does, so that the event message matches upstream's.
fn format_selector(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };
    let labels = selector.match_labels.iter().flatten();
    let labels: String = labels.map(|(key, value)| format!("{key}: {value},")).collect();
    let expressions = selector.match_expressions.iter().flatten().map(|it| {
        let values = it.values.as_deref().unwrap_or_default().join(" ");
        format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            it.key, it.operator
        )
    });
    let expressions: String = expressions.collect();

    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},\
         MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}

/// The number of pods that a PodDisruptionBudget requires to be healthy, out of `expected` pods.
fn desired_healthy_count(spec: &PodDisruptionBudgetSpec, expected: i32) -> i32 {
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(max_unavailable), _) => {
            (expected - resolve_against_total(Some(max_unavailable), expected, true)).max(0)
        }
        (None, min_available) => resolve_against_total(min_available.as_ref(), expected, true),
    }
}

/// Returns `expectedPods` and `desiredHealthy` of a PodDisruptionBudget, or `None` if they depend on the
/// replica counts of the pods' controllers.
fn counts_without_scale(spec: &PodDisruptionBudgetSpec, pods: usize) -> Option<(i32, i32)> {
    match (&spec.max_unavailable, &spec.min_available) {
        // Without `minAvailable` or `maxUnavailable`, zero pods are expected, so no disruption is
        // allowed.
        (None, None) => Some((0, 0)),
        (None, Some(IntOrString::Int(min_available))) => {
            Some((i32::try_from(pods).unwrap_or(i32::MAX), *min_available))
        }
        _ => None,
    }
}

/// Splits `status.disruptedPods` into evicted pods that still await deletion and those whose deletion
/// timed out.
fn partition_disrupted_pods(
    budget: &PodDisruptionBudget,
    pods: &[Arc<CachedPod>],
    now: Timestamp,
) -> (BTreeMap<String, Time>, Vec<Arc<CachedPod>>) {
    let recorded = budget.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
    let mut waiting = BTreeMap::new();
    let mut timed_out = Vec::new();
    for pod in pods.iter().filter(|pod| !pod.is_deleting()) {
        let Some(since) = recorded.and_then(|recorded| recorded.get(pod.name())) else { continue };
        if since.0 + DELETION_TIMEOUT < now {
            timed_out.push(pod.clone());
        } else {
            waiting.insert(pod.name().to_owned(), since.clone());
        }
    }
    (waiting, timed_out)
}

/// Sets a PodDisruptionBudget condition. `lastTransitionTime` changes only if the condition's status
/// does.
fn set_condition(status: &mut PodDisruptionBudgetStatus, mut condition: Condition) {
    let conditions = status.conditions.get_or_insert_default();
    match conditions.iter_mut().find(|it| it.type_ == condition.type_) {
        Some(present) => {
            if present.status == condition.status {
                condition.last_transition_time = present.last_transition_time.clone();
            }
            *present = condition;
        }
        None => conditions.push(condition),
    }
}

fn new_condition(
    status: &str,
    reason: &str,
    message: &str,
    generation: i64,
    now: Timestamp,
) -> Condition {
    Condition {
        type_: ALLOWED.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: Some(generation),
        last_transition_time: Time(now),
    }
}

/// Computes a PodDisruptionBudget's status, given its `expectedPods` and `desiredHealthy` counts.
fn compute_budget_status(
    budget: &PodDisruptionBudget,
    pods: &[Arc<CachedPod>],
    (expected, desired): (i32, i32),
    waiting: BTreeMap<String, Time>,
    now: Timestamp,
) -> PodDisruptionBudgetStatus {
    let healthy = pods.iter().filter(|pod| {
        !pod.is_deleting() && !waiting.contains_key(pod.name()) && pods::is_ready(pod)
    });
    let healthy = i32::try_from(healthy.count()).unwrap_or(i32::MAX);
    let allowed = if expected > 0 { (healthy - desired).max(0) } else { 0 };

    let generation = budget.metadata.generation.unwrap_or(0);
    let mut status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(desired),
        expected_pods: Some(expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: (!waiting.is_empty()).then_some(waiting),
        observed_generation: Some(generation),
        conditions: budget.status.as_ref().and_then(|status| status.conditions.clone()),
    };

    let (condition_status, reason) =
        if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    set_condition(&mut status, new_condition(condition_status, reason, "", generation, now));
    status
}

impl DisruptionController {
    /// Creates the controller. `kinds` provides API discovery, to find the scale subresource of a pod's
    /// controller.
    pub fn new(informers: &Informers, kinds: Kinds, clock: SharedClock) -> Self {
        let budgets = informers.of();
        let pods = informers.of();
        Self { budgets, pods, scales: ScaleFinder::new(informers, kinds), clock }
    }

    /// Records a warning event for pods that several PodDisruptionBudgets select, because the Eviction
    /// API refuses to evict such pods.
    fn warn_of_multiple_budgets(
        &self,
        pass: &Pass,
        budget: &PodDisruptionBudget,
        pods: &[Arc<CachedPod>],
    ) {
        if self.budgets.len() < 2 {
            return;
        }

        for pod in pods {
            let budgets = budgets_selecting_pod(&self.budgets, pod);
            if budgets.len() > 1 && budgets[0].name() == budget.name() {
                let text = format!(
                    "Pod {:?}/{:?} matches multiple PodDisruptionBudgets.  Chose {:?} arbitrarily.",
                    pod.namespace(),
                    pod.name(),
                    budget.name()
                );
                pass.event(&**pod, EventType::Warning, "MultiplePodDisruptionBudgets", text);
            }
        }
    }

    /// Returns `expectedPods` and `desiredHealthy` for a PodDisruptionBudget's status.
    async fn expected_counts(
        &self,
        pass: &Pass,
        budget: &PodDisruptionBudget,
        pods: &[Arc<CachedPod>],
    ) -> Result<(i32, i32)> {
        let spec = budget.spec.clone().unwrap_or_default();
        if let Some(expected_counts) = counts_without_scale(&spec, pods.len()) {
            return Ok(expected_counts);
        }

        let (expected, unmanaged) = match self.scales.expected(pass.client(), pods).await {
            Ok(found) => found,
            Err(status) => {
                let text = format!("Failed to calculate the number of expected pods: {status}");
                let reason = "CalculateExpectedPodCountFailed";
                pass.event(budget, EventType::Warning, reason, text);
                return Err(status);
            }
        };

        if !unmanaged.is_empty() {
            let text = format!(
                "Pods selected by this PodDisruptionBudget (selector: {}) were found to be \
                 unmanaged. As a result, the status of the PDB cannot be calculated correctly, \
                 which may result in undefined behavior. To account for these pods please set \
                 \".spec.minAvailable\" field of the PDB to an integer value.",
                format_selector(spec.selector.as_ref())
            );
            pass.event(budget, EventType::Warning, "UnmanagedPods", text);
        }

        Ok((expected, desired_healthy_count(&spec, expected)))
    }

    async fn write_budget_status(
        &self,
        pass: &Pass,
        budget: &PodDisruptionBudget,
        status: PodDisruptionBudgetStatus,
    ) -> Result<()> {
        if budget.status.as_ref() == Some(&status) {
            return Ok(());
        }

        let changed = PodDisruptionBudget { status: Some(status), ..budget.clone() };
        match pass.apply(Change::update_status(&changed)).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(()),
        }
    }
}

#[async_trait]
impl Controller for DisruptionController {
    fn name(&self) -> &'static str {
        "disruption"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut all = self.scales.reads();
        all.push(Arc::new(self.budgets.clone()));
        all.push(Arc::new(self.pods.clone()));
        all
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.budgets.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let budgets = handlers::enqueue_workload(&self.budgets, queue);
        let all = self.budgets.clone();
        let queue = queue.clone();
        let pods = self.pods.subscribe_to_changes(move |event| {
            let budgets = event.old_and_new().flat_map(|pod| budgets_selecting_pod(&all, pod));
            let mut keys: Vec<ObjectKey> = budgets.map(|budget| budget.key()).collect();
            keys.dedup();

            // A stale budget would allow the eviction of a pod that has just become necessary.
            let is_healthy = |pod: &Arc<CachedPod>| pods::is_ready(pod) && !pod.is_deleting();
            let is_urgent =
                event.new.is_none_or(|new| event.old.is_some_and(is_healthy) && !is_healthy(new));
            for key in keys {
                if is_urgent { queue.add(key) } else { queue.add_batched(key) }
            }
        });
        vec![budgets, pods]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(budget) = self.budgets.get_by_key(key) else { return Ok(Action::Await) };

        let selector = selector(&budget);
        let pods = self.pods.select(&key.namespace, &selector);
        pass.record_objects(pods.len());
        if pods.is_empty() {
            let text = "No matching pods found".to_owned();
            pass.event(&*budget, EventType::Normal, "NoPods", text);
        }
        self.warn_of_multiple_budgets(pass, &budget, &pods);

        let now = self.clock.now();
        let expected_counts = match self.expected_counts(pass, &budget, &pods).await {
            Ok(expected_counts) => expected_counts,
            Err(failure) => {
                // Fail safe: allow no disruptions if the pods cannot be counted.
                let mut safe = budget.status.clone().unwrap_or_default();
                let generation = safe.observed_generation.unwrap_or(0);
                safe.disruptions_allowed = Some(0);
                let text = failure.to_string();
                set_condition(
                    &mut safe,
                    new_condition("False", "SyncFailed", &text, generation, now),
                );
                self.write_budget_status(pass, &budget, safe).await?;
                return Ok(Action::Await);
            }
        };

        let (waiting, timed_out) = partition_disrupted_pods(&budget, &pods, now);
        for pod in timed_out {
            let text = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
            pass.event(&*pod, EventType::Warning, "NotDeleted", text);
        }

        let next = waiting.values().map(|since| since.0 + DELETION_TIMEOUT).min();
        let status = compute_budget_status(&budget, &pods, expected_counts, waiting, now);
        self.write_budget_status(pass, &budget, status).await?;

        let wait = next.map(|at| Duration::try_from(at.duration_since(now)).unwrap_or_default());
        // Requeue a second late, so that the evicted pod's deletion timeout has certainly expired.
        Ok(wait.map_or(Action::Await, |wait| Action::After(wait + Duration::from_secs(1))))
    }
}
