//! ResourceClaims, and the devices that their stored and assumed allocations use.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
};
use tokio::sync::{Mutex, watch};

use super::capacity::quantity;
use super::pools::PoolId;
use crate::object::quantity::Quantity;
use crate::reconcile::{Object, ObjectKey};

pub(crate) fn allocation_of(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

pub(crate) fn consumers_of(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

pub(super) fn devices_of(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

/// A claim of a pod that has been given a node.
#[derive(Clone)]
pub(crate) struct ClaimChoice {
    pub(crate) claim: Arc<ResourceClaim>,
    /// The allocation to write; `None` if the claim has one.
    pub(crate) allocation: Option<Arc<AllocationResult>>,
    /// Set if the claim is for extended resources, and has yet to be created.
    pub(crate) mappings: Option<Vec<ContainerExtendedResourceRequest>>,
}

/// The allocations of one device.
#[derive(Default)]
pub(super) struct DeviceUse {
    pub(super) owners: i64,
    shares: i64,
    pub(super) consumed: BTreeMap<String, Quantity>,
}

/// The devices of a pool that are in use, by name.
pub(super) type PoolUse = HashMap<String, DeviceUse>;

#[derive(Default)]
struct Usage(HashMap<PoolId, PoolUse>);

impl Usage {
    /// Adds (`sign` 1) or removes (-1) an allocation. Admin access takes nothing from others.
    fn count(&mut self, allocation: &AllocationResult, sign: i64) {
        for result in devices_of(allocation).iter().filter(|it| it.admin_access != Some(true)) {
            let id = PoolId { driver: result.driver.clone(), name: result.pool.clone() };
            let pool = self.0.entry(id.clone()).or_default();
            let device = pool.entry(result.device.clone()).or_default();

            match result.share_id {
                Some(_) => device.shares += sign,
                None => device.owners += sign,
            }
            for (name, amount) in result.consumed_capacity.iter().flatten() {
                let amount = quantity(amount);
                let sum = device.consumed.entry(name.clone()).or_insert(Quantity::ZERO);
                *sum = if sign > 0 { sum.plus(&amount) } else { sum.minus(&amount) };
            }

            if device.owners == 0 && device.shares == 0 {
                pool.remove(&result.device);
            }
            if pool.is_empty() {
                self.0.remove(&id);
            }
        }
    }
}

struct StoredClaim {
    versions: watch::Sender<Arc<ResourceClaim>>,
    writer: Arc<Mutex<()>>,
}

/// Follows one claim while the scheduler writes to it.
pub(crate) struct ClaimHandle {
    /// Has a version once its devices are counted. Closes when the claim is deleted.
    pub(crate) versions: watch::Receiver<Arc<ResourceClaim>>,
    /// Lets the pods of a shared claim write in turn, instead of conflicting.
    pub(crate) writer: Arc<Mutex<()>>,
}

/// An allocation that has been chosen, but not yet seen in its claim.
struct Assumed {
    allocation: Arc<AllocationResult>,
    pods: usize,
}

#[derive(Default)]
pub(crate) struct Claims {
    stored: BTreeMap<ObjectKey, StoredClaim>,
    assumed: BTreeMap<ObjectKey, Assumed>,
    usage: Usage,
}

impl Claims {
    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Arc<ResourceClaim>> {
        self.stored.get(key).map(|stored| stored.versions.borrow().clone())
    }

    pub(crate) fn follow(&self, key: &ObjectKey, uid: &str) -> Option<ClaimHandle> {
        let stored = self.stored.get(key).filter(|stored| stored.versions.borrow().uid() == uid)?;
        Some(ClaimHandle { versions: stored.versions.subscribe(), writer: stored.writer.clone() })
    }

    pub(super) fn usage(&self, pool: &PoolId) -> Option<&PoolUse> {
        self.usage.0.get(pool)
    }

    /// Adds or updates a claim. Returns whether that frees devices.
    pub(crate) fn set(&mut self, claim: &Arc<ResourceClaim>) -> bool {
        let key = claim.key();
        let is_recreated = self.get(&key).is_some_and(|old| old.uid() != claim.uid());
        let mut frees_devices = is_recreated && self.remove(&key);

        let new = allocation_of(claim);
        if let Some(old) = self.get(&key).as_deref().and_then(allocation_of) {
            self.usage.count(old, -1);
            frees_devices |= new != Some(old);
        }
        if let Some(new) = new {
            self.usage.count(new, 1);
            self.remove_assumed(&key);
        }

        let stored = self.stored.entry(key).or_insert_with(|| StoredClaim {
            versions: watch::Sender::new(claim.clone()),
            writer: Arc::default(),
        });
        stored.versions.send_replace(claim.clone());
        frees_devices
    }

    /// Returns whether the claim had devices.
    pub(crate) fn remove(&mut self, key: &ObjectKey) -> bool {
        let claim = self.get(key);
        self.stored.remove(key);

        let Some(allocation) = claim.as_deref().and_then(allocation_of) else {
            return self.remove_assumed(key);
        };
        self.usage.count(allocation, -1);
        true
    }

    pub(super) fn assumed(&self, key: &ObjectKey) -> Option<&Arc<AllocationResult>> {
        self.assumed.get(key).map(|assumed| &assumed.allocation)
    }

    /// Whether the chosen devices are still kept for the claim, so that they may be written.
    pub(crate) fn is_assumed(&self, choice: &ClaimChoice) -> bool {
        let both = self.assumed(&choice.claim.key()).zip(choice.allocation.as_ref());
        both.is_some_and(|(assumed, chosen)| Arc::ptr_eq(assumed, chosen))
    }

    /// Keeps the devices chosen for one pod from other claims. Each call needs one of [`Self::forget`].
    pub(crate) fn assume(&mut self, choices: &[ClaimChoice]) {
        for choice in choices {
            let Some(allocation) = &choice.allocation else { continue };
            let assumed = self.assumed.entry(choice.claim.key()).or_insert_with(|| {
                self.usage.count(allocation, 1);
                Assumed { allocation: allocation.clone(), pods: 0 }
            });
            assumed.pods += 1;
        }
    }

    /// Frees the devices that were not written, unless another pod waits for them. Returns whether it did.
    pub(crate) fn forget(&mut self, choices: &[ClaimChoice]) -> bool {
        let mut frees_devices = false;
        for choice in choices {
            let key = choice.claim.key();
            if self.is_assumed(choice)
                && let Some(assumed) = self.assumed.get_mut(&key)
            {
                assumed.pods -= 1;
                frees_devices |= assumed.pods == 0 && self.remove_assumed(&key);
            }
        }
        frees_devices
    }

    fn remove_assumed(&mut self, key: &ObjectKey) -> bool {
        let Some(assumed) = self.assumed.remove(key) else { return false };
        self.usage.count(&assumed.allocation, -1);
        true
    }
}
