//! Deletes the pods of a ResourceClaim that does not tolerate a `NoExecute` taint of one of its devices.
//! The taint comes from the device's ResourceSlice or from a DeviceTaintRule.
//!
//! `tolerationSeconds` counts from the taint's `timeAdded`, so a new leader keeps the same deadline.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{
    Device, DeviceRequestAllocationResult, DeviceTaint, DeviceToleration, ResourceClaim,
    ResourceSlice,
};
use parking_lot::Mutex;

use super::{allocation, claim_keys, consumers};
use crate::controllers::common::handlers::enqueue_self;
use crate::controllers::common::{duration, pods};
use crate::model::device_claims::{DeviceTaintRule, tolerates};
use crate::object::status::Result;
use crate::object::well_known::NO_EXECUTE;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, IndexBy, Subscription};
use crate::reconcile::{
    Action, CachedPod, Change, Controller, EventType, Informer, Informers, Object, ObjectKey, Queue,
};
use crate::stdx::clock::SharedClock;

static SLICES_BY_POOL: IndexBy<ResourceSlice> =
    IndexBy(|slice| vec![pool_key(&slice.spec.driver, &slice.spec.pool.name)]);
static CLAIMS_BY_POOL: IndexBy<ResourceClaim> = IndexBy(|claim| {
    allocated_devices(claim).iter().map(|it| pool_key(&it.driver, &it.pool)).collect()
});

#[derive(Clone)]
pub(super) struct DeviceTaintEviction {
    pub pods: Informer<CachedPod>,
    pub claims: Informer<ResourceClaim>,
    pub slices: Informer<ResourceSlice>,
    pub rules: Informer<DeviceTaintRule>,
    pub clock: SharedClock,
    /// By the uid of a rule: how many pods this leader has evicted for it.
    pub evicted: Arc<Mutex<HashMap<String, usize>>>,
}

fn pool_key(driver: &str, pool: &str) -> String {
    format!("{driver}/{pool}")
}

fn allocated_devices(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    allocation(claim).and_then(|it| it.devices.as_ref()?.results.as_deref()).unwrap_or_default()
}

fn evicting_taints(device: &Device) -> impl Iterator<Item = &DeviceTaint> {
    device.taints.iter().flatten().filter(|taint| taint.effect == NO_EXECUTE)
}

/// Returns until when a taint is tolerated; `None` means forever.
fn tolerated_until(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<Timestamp> {
    let matching = tolerations.iter().filter(|toleration| tolerates(toleration, taint));
    let limits: Option<Vec<i64>> =
        matching.map(|toleration| toleration.toleration_seconds).collect();
    let seconds = limits?.into_iter().min().unwrap_or(0).max(0);

    let added = taint.time_added.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    added.checked_add(SignedDuration::from_secs(seconds)).ok()
}

pub(super) fn selected_devices<'a>(
    rule: &'a DeviceTaintRule,
    claim: &'a ResourceClaim,
) -> impl Iterator<Item = &'a DeviceRequestAllocationResult> {
    allocated_devices(claim).iter().filter(|it| rule.selects(&it.driver, &it.pool, &it.device))
}

/// Returns when a rule evicts a claim's pods, if ever. It needs no ResourceSlice, so a rule also works
/// when the driver is gone.
pub(super) fn rule_deadline(rule: &DeviceTaintRule, claim: &ResourceClaim) -> Option<Timestamp> {
    let taint = Some(&rule.spec.taint).filter(|taint| taint.effect == NO_EXECUTE)?;
    selected_devices(rule, claim)
        .filter_map(|it| tolerated_until(taint, it.tolerations.as_deref().unwrap_or_default()))
        .min()
}

impl DeviceTaintEviction {
    pub(super) fn new(informers: &Informers, clock: SharedClock) -> Self {
        let eviction = Self {
            pods: informers.of(),
            claims: informers.of(),
            slices: informers.of(),
            rules: informers.of(),
            clock,
            evicted: Arc::default(),
        };
        eviction.slices.add_index(&SLICES_BY_POOL);
        eviction.claims.add_index(&CLAIMS_BY_POOL);
        eviction
    }

    /// Returns when pods must leave a device because of its ResourceSlice, if ever.
    fn deadline(&self, allocated: &DeviceRequestAllocationResult) -> Option<Timestamp> {
        let pool =
            self.slices.by_index(&SLICES_BY_POOL, &pool_key(&allocated.driver, &allocated.pool));
        let generation = pool.iter().map(|slice| slice.spec.pool.generation).max()?;
        let device = pool
            .iter()
            .filter(|slice| slice.spec.pool.generation == generation)
            .flat_map(|slice| slice.spec.devices.iter().flatten())
            .find(|device| device.name == allocated.device)?;

        let tolerations = allocated.tolerations.as_deref().unwrap_or_default();
        evicting_taints(device).filter_map(|taint| tolerated_until(taint, tolerations)).min()
    }

    /// The pods that run with a claim's devices and are not being deleted.
    pub(super) fn users(&self, claim: &ResourceClaim) -> Vec<Arc<CachedPod>> {
        let users = consumers(claim).iter().filter_map(|consumer| {
            self.pods.get(claim.namespace(), &consumer.name).filter(|pod| pod.uid() == consumer.uid)
        });
        users.filter(|pod| pods::is_active(pod) && !pod.node_name.is_empty()).collect()
    }

    fn count_eviction(&self, claim: &ResourceClaim, rules: &[Arc<DeviceTaintRule>]) {
        for rule in rules {
            if rule_deadline(rule, claim).is_some_and(|deadline| deadline <= self.clock.now()) {
                *self.evicted.lock().entry(rule.uid().to_owned()).or_default() += 1;
            }
        }
    }

    async fn evict(&self, pass: &Pass, pod: &CachedPod) -> Result<()> {
        let condition = pods::disruption_target_condition(
            pod,
            "DeletionByDeviceTaintManager",
            "Device Taint manager: deleting due to NoExecute taint",
            self.clock.now(),
        );

        let changes = vec![
            pods::set_conditions_patch(pod, &[condition]),
            Change::event(
                pod,
                EventType::Normal,
                "DeviceTaintManagerEviction",
                "Marking for deletion",
            ),
            Change::delete(pod),
        ];
        pass.apply_all(changes).await
    }
}

#[async_trait]
impl Controller for DeviceTaintEviction {
    fn name(&self) -> &'static str {
        "device-taint-eviction"
    }

    /// With more, a pod that has several tainted claims would be evicted, and counted, for each.
    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.pods.clone()),
            Arc::new(self.claims.clone()),
            Arc::new(self.slices.clone()),
            Arc::new(self.rules.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.claims.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let claims = self.claims.clone();
        let slice_queue = queue.clone();
        let on_slice = self.slices.subscribe_to_changes(move |event| {
            let Some(spec) = event.new.map(|slice| &slice.spec) else { return };
            if spec.devices.iter().flatten().flat_map(evicting_taints).next().is_some() {
                for claim in
                    claims.by_index(&CLAIMS_BY_POOL, &pool_key(&spec.driver, &spec.pool.name))
                {
                    slice_queue.add(claim.key());
                }
            }
        });

        let claims = self.claims.clone();
        let rule_queue = queue.clone();
        let on_rule = self.rules.subscribe_to_changes(move |event| {
            let changed = event.new.filter(|new| event.old.is_none_or(|old| old.spec != new.spec));
            let Some(rule) = changed else { return };
            for claim in claims.list("").iter().filter(|it| rule_deadline(rule, it).is_some()) {
                rule_queue.add(claim.key());
            }
        });

        // A pod is bound after its claims are reserved, and a taint can come in between. Other changes
        // include our own condition, which must not cut the backoff of a refused deletion short.
        let pod_queue = queue.clone();
        let on_pod = self.pods.subscribe_to_changes(move |event| {
            if let Some(pod) = event.new
                && event.old.is_none_or(|old| old.uid() != pod.uid() || old.node_name.is_empty())
            {
                claim_keys(pod).for_each(|key| pod_queue.add(key));
            }
        });

        vec![on_slice, on_rule, on_pod, enqueue_self(&self.claims, queue)]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(claim) = self.claims.get_by_key(key) else { return Ok(Action::Await) };
        let rules = self.rules.list("");
        let deadline =
            (allocated_devices(&claim).iter().filter_map(|device| self.deadline(device)))
                .chain(rules.iter().filter_map(|rule| rule_deadline(rule, &claim)))
                .min();
        let Some(deadline) = deadline else { return Ok(Action::Await) };

        let left = deadline.duration_since(self.clock.now());
        if left.is_positive() {
            return Ok(Action::After(duration::from_seconds(left.as_secs() + 1)));
        }

        // A pod whose deletion is refused must not keep the others on the device.
        let mut result = Ok(());
        for pod in self.users(&claim) {
            let evicted = self.evict(pass, &pod).await;
            result = result.and(evicted.map(|()| self.count_eviction(&claim, &rules)));
        }
        result.map(|()| Action::Await)
    }
}
