//! Takes pods that have ended out of a ResourceClaim's `reservedFor`. After the last one, it frees the
//! devices and removes the finalizer, and deletes a claim that was generated for the pod.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use serde_json::json;

use super::{claim_keys, consumers, has_ended, read_uncached, status_patch};
use crate::client::{PatchKind, Target};
use crate::controllers::common::handlers::enqueue_self;
use crate::model::device_claims::FINALIZER;
use crate::object::meta;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, CachedPod, Change, Controller, Informer, Informers, Object, ObjectKey, Queue,
};

pub(super) struct ClaimRelease {
    pods: Informer<CachedPod>,
    claims: Informer<ResourceClaim>,
}

impl ClaimRelease {
    pub(super) fn new(informers: &Informers) -> Self {
        Self { pods: informers.of(), claims: informers.of() }
    }

    /// Whether a consumer may still use the devices. Those of other kinds have their own controllers.
    async fn is_live(
        &self,
        pass: &Pass,
        namespace: &str,
        consumer: &ResourceClaimConsumerReference,
    ) -> Result<bool> {
        let is_pod =
            consumer.resource == "pods" && consumer.api_group.as_deref().is_none_or(str::is_empty);
        if !is_pod {
            return Ok(true);
        }

        let cached = self.pods.get(namespace, &consumer.name);
        if let Some(pod) = cached.filter(|pod| pod.uid() == consumer.uid) {
            return Ok(!has_ended(&pod));
        }

        let target = Target::object(&CachedPod::gvr(), namespace, &consumer.name);
        let pod = read_uncached(pass, &target).await?;
        Ok(pod.is_some_and(|pod| meta::uid(&pod) == consumer.uid))
    }

    /// Whether the claim's pod has ended but still exists. The garbage collector acts once it is gone.
    fn has_ended_owner(&self, claim: &ResourceClaim) -> bool {
        let Some(owner) = claim.controller() else { return false };
        let pod = self.pods.get(claim.namespace(), &owner.name);
        pod.is_some_and(|pod| pod.uid() == owner.uid && has_ended(&pod))
    }
}

/// Frees a claim's devices, and then removes its finalizer. If the process ends in between, the finalizer
/// is removed when the claim is deleted.
async fn deallocate(pass: &Pass, claim: &ResourceClaim) -> Result<()> {
    let status = json!({"reservedFor": null, "allocation": null, "devices": null});
    let freed = pass.apply(status_patch(claim, &status)).await?;

    let mut finalizers = meta::finalizers(&freed);
    finalizers.retain(|finalizer| *finalizer != FINALIZER);

    // The version keeps the finalizer if the scheduler has allocated the claim again.
    let version = meta::resource_version(&freed);
    let body = json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}});
    pass.apply(Change::Patch { target: claim.target(), kind: PatchKind::Merge, body }).await?;
    Ok(())
}

#[async_trait]
impl Controller for ClaimRelease {
    fn name(&self) -> &'static str {
        "resourceclaim-release"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.pods.clone()), Arc::new(self.claims.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.claims.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let pod_queue = queue.clone();
        let on_pod = self.pods.subscribe_to_changes(move |event| {
            for pod in event.old_and_new() {
                if event.new.is_none_or(|new| has_ended(new) || new.uid() != pod.uid()) {
                    claim_keys(pod).for_each(|key| pod_queue.add(key));
                }
            }
        });

        vec![on_pod, enqueue_self(&self.claims, queue)]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(claim) = self.claims.get_by_key(key) else { return Ok(Action::Await) };

        let mut live = Vec::new();
        for consumer in consumers(&claim) {
            if self.is_live(pass, claim.namespace(), consumer).await? {
                live.push(consumer.clone());
            }
        }
        let has_lost_consumer = live.len() < consumers(&claim).len();

        // Without the finalizer, someone other than the scheduler has made the allocation. With only the
        // finalizer, the scheduler is about to make it.
        let is_protected = claim.metadata.finalizers.iter().flatten().any(|it| it == FINALIZER);
        if live.is_empty() && is_protected && (has_lost_consumer || claim.is_deleting()) {
            deallocate(pass, &claim).await?;
        } else if has_lost_consumer {
            pass.apply(status_patch(&claim, &json!({"reservedFor": live}))).await?;
        }

        if live.is_empty() && !claim.is_deleting() && self.has_ended_owner(&claim) {
            pass.apply(Change::delete(&*claim)).await?;
        }
        Ok(Action::Await)
    }
}
