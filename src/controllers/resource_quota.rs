//! The ResourceQuota controller: recalculates a namespace's usage when a quota is created or its limits
//! change.
//!
//! Once a resource is in `status.hard`, the API server updates `status.used` in the same transaction as
//! each write (`api::quota`). Usage is recalculated shortly after `status.hard` is set, to catch objects
//! created just before that, and a periodic resync repairs any drift. The resync also frees the quota of
//! pods that are stuck terminating, because no write marks that moment.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use parking_lot::Mutex;

use super::device_claims::quota::ExtendedUsage;
use super::{Kinds, ServedKind};
use crate::client::{ListOptions, Target};
use crate::object::device_quota::is_extended_request;
use crate::object::quantity::Quantity;
use crate::object::quota::{Amounts, consumes_quota_resource, in_scope, is_overdue, usage_at};
use crate::object::status::Result;
use crate::object::{Status, Value};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, Object, ObjectKey};
use crate::stdx::clock::SharedClock;

/// How often quota usage is fully recalculated (upstream's `ResourceQuotaSyncPeriod`).
const PERIOD: Duration = Duration::from_secs(5 * 60);
/// The delay before usage is recalculated a second time, to catch writes made before `status.hard` was
/// updated.
const SECOND_COUNT_DELAY: Duration = Duration::from_secs(1);
/// The delay before usage is recalculated after listing a resource failed.
const LIST_RETRY: Duration = Duration::from_secs(30);

type Hard = BTreeMap<String, ApiQuantity>;

/// A quota's last complete usage calculation.
struct Count {
    uid: String,
    hard: Hard,
    /// A monotonic clock reading.
    at: Duration,
}

/// The ResourceQuota controller.
pub struct ResourceQuotaController {
    quotas: Informer<ResourceQuota>,
    claims: Informer<ResourceClaim>,
    pods: Informer<CachedPod>,
    kinds: Kinds,
    clock: SharedClock,
    /// In memory only, so a restart causes one extra calculation.
    counted: Mutex<HashMap<ObjectKey, Count>>,
    /// The quotas to count again, even if a count is in progress.
    outdated: Arc<Mutex<HashSet<ObjectKey>>>,
}

fn hard_limits(quota: &ResourceQuota) -> Hard {
    quota.spec.as_ref().and_then(|spec| spec.hard.clone()).unwrap_or_default()
}

fn has_current_limits(quota: &ResourceQuota) -> bool {
    let published = quota.status.as_ref().and_then(|status| status.hard.as_ref());
    published.is_some_and(|limits| *limits == hard_limits(quota))
}

impl ResourceQuotaController {
    /// Creates the controller. `kinds` provides API discovery, to find the resources that a quota can
    /// count.
    pub fn new(informers: &Informers, kinds: Kinds, clock: SharedClock) -> Self {
        Self {
            quotas: informers.of(),
            claims: informers.of(),
            pods: informers.of(),
            kinds,
            clock,
            counted: Mutex::default(),
            outdated: Arc::default(),
        }
    }

    /// Returns how long the last count stays valid, or `None` if the quota must be counted now.
    fn time_until_next_count(&self, key: &ObjectKey, quota: &ResourceQuota) -> Option<Duration> {
        let counted = self.counted.lock();
        let Count { uid, hard, at } = counted.get(key)?;
        let left = (*at + PERIOD).saturating_sub(self.clock.monotonic());
        (uid == quota.uid() && *hard == hard_limits(quota) && !left.is_zero()).then_some(left)
    }

    /// Returns the current usage of each limited resource, and whether the count is complete. A resource
    /// that cannot be listed keeps its usage from `before`.
    async fn compute_usage(
        &self,
        pass: &Pass,
        quota: &ResourceQuota,
        before: &Amounts,
    ) -> Result<(Amounts, bool)> {
        let mut complete = true;
        let names = hard_limits(quota);
        let mut used: Amounts = names.keys().map(|name| (name.clone(), Quantity::ZERO)).collect();
        let as_value = quota.to_value();
        let mut extended = ExtendedUsage::default();

        for ServedKind { gvr, namespaced, deletable, .. } in (self.kinds)() {
            let group = gvr.group.as_str();
            let resource = gvr.resource.as_str();
            let named = names.keys().any(|name| consumes_quota_resource(group, resource, name));
            if !(namespaced && deletable && named) {
                continue;
            }

            let target = Target::all(&gvr, quota.namespace());
            let list = match pass.client().list(&target, &ListOptions::default()).await {
                Ok(list) => list,
                Err(status) if group.is_empty() => return Err(status),
                Err(status) => {
                    if !status.is_not_found() {
                        let resource = gvr.group_resource();
                        tracing::warn!(resource, error = %status, "failed to count quota usage");
                    }

                    used.retain(|name, _| !consumes_quota_resource(group, resource, name));
                    let known = before
                        .iter()
                        .filter(|(name, _)| consumes_quota_resource(group, resource, name));
                    used.extend(known.map(|(name, amount)| (name.clone(), *amount)));
                    complete = false;
                    continue;
                }
            };

            for bytes in list.items {
                tokio::task::coop::consume_budget().await;
                let object: Value = serde_json::from_slice(&bytes).map_err(Status::internal)?;
                if !in_scope(&as_value, group, resource, &object) {
                    continue;
                }

                let amounts = usage_at(group, resource, &object, self.clock.now());
                extended.observe(&gvr, &object, &amounts);
                for (name, amount) in amounts {
                    if let Some(sum) = used.get_mut(&name) {
                        *sum = sum.plus(&amount);
                    }
                }
            }
        }

        extended.add_to(&mut used, pass.client()).await?;
        Ok((used, complete))
    }

    /// Counts extended resources again after a ResourceClaim is deleted. What it was charged depended on
    /// its pod and its class, so the API server cannot always tell what to free.
    fn watch_claims(&self, queue: Queue<ObjectKey>) -> Subscription {
        let quotas = self.quotas.clone();
        let outdated = self.outdated.clone();

        self.claims.subscribe_to_changes(move |event| {
            let (Some(claim), None) = (event.old, event.new) else { return };
            for quota in quotas.list(claim.namespace()) {
                if hard_limits(&quota).keys().any(|name| is_extended_request(name)) {
                    outdated.lock().insert(quota.key());
                    queue.add_after(quota.key(), SECOND_COUNT_DELAY);
                }
            }
        })
    }

    /// Counts again after an overdue pod has ended. The API server frees nothing for such a pod, because it
    /// cannot tell whether the last count has already left the pod out.
    fn watch_overdue_pods(&self, queue: Queue<ObjectKey>) -> Subscription {
        let quotas = self.quotas.clone();
        let outdated = self.outdated.clone();
        let clock = self.clock.clone();

        self.pods.subscribe_to_changes(move |event| {
            let Some(pod) = event.old.filter(|pod| pod.is_deleting() && !pod.is_terminal()) else {
                return;
            };

            let deadline = pod.metadata.deletion_timestamp.as_ref().map(|time| time.0);
            let grace = pod.metadata.deletion_grace_period_seconds;
            let has_ended = event.new.is_none_or(|new| new.is_terminal() || new.uid() != pod.uid());
            if has_ended && is_overdue(deadline, grace, clock.now()) {
                for quota in quotas.list(pod.namespace()) {
                    outdated.lock().insert(quota.key());
                    queue.add_after(quota.key(), SECOND_COUNT_DELAY);
                }
            }
        })
    }
}

#[async_trait]
impl Controller for ResourceQuotaController {
    fn name(&self) -> &'static str {
        "resourcequota"
    }

    fn period(&self) -> Duration {
        PERIOD
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.quotas.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.quotas.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let on_claim = self.watch_claims(queue.clone());
        let on_pod = self.watch_overdue_pods(queue.clone());

        let queue = queue.clone();
        let on_quota = self.quotas.subscribe(move |event| {
            if let Some(quota) = event.newest().filter(|quota| {
                event.old.is_none() || event.new.is_none() || !has_current_limits(quota)
            }) {
                queue.add(quota.key());
            }
        });

        vec![on_claim, on_pod, on_quota]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if self.outdated.lock().remove(key) {
            self.counted.lock().remove(key);
        }

        let Some(quota) = self.quotas.get_by_key(key) else {
            self.counted.lock().remove(key);
            return Ok(Action::Await);
        };

        let limits_current = has_current_limits(&quota);
        if limits_current && let Some(left) = self.time_until_next_count(key, &quota) {
            return Ok(Action::After(left));
        }

        let before = quota.status.as_ref().and_then(|status| status.used.as_ref());
        let before: Amounts = before
            .into_iter()
            .flatten()
            .map(|(name, amount)| {
                (name.clone(), Quantity::parse(&amount.0).unwrap_or(Quantity::ZERO))
            })
            .collect();
        let (used, complete) = self.compute_usage(pass, &quota, &before).await?;

        if limits_current && before == used {
            if !complete {
                return Ok(Action::After(LIST_RETRY));
            }
            let count = Count {
                uid: quota.uid().to_owned(),
                hard: hard_limits(&quota),
                at: self.clock.monotonic(),
            };
            self.counted.lock().insert(key.clone(), count);
            return Ok(Action::Await);
        }

        let used = used.into_iter().map(|(name, amount)| (name, ApiQuantity(amount.to_string())));
        let status =
            ResourceQuotaStatus { hard: Some(hard_limits(&quota)), used: Some(used.collect()) };

        // The update carries the cached resourceVersion, so it conflicts if the API server has changed
        // `status.used` since then.
        let changed = ResourceQuota { status: Some(status), ..(*quota).clone() };
        match pass.apply(Change::update_status(&changed)).await {
            Err(status) if status.is_not_found() => Ok(Action::Await),
            other => other.map(|_| Action::After(SECOND_COUNT_DELAY)),
        }
    }
}
