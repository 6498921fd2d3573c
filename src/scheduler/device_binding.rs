//! Writes a pod's allocations and reservations before it is bound, and releases a claim that is in its way.
//!
//! Each write names the version of the claim that it is based on, and ends when the cache has a later one.
//! So the cache never lacks a device that a finished write has allocated.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use serde_json::{Value, json};

use super::devices::allocation::{NotReady, is_available_on, is_ready};
use super::devices::claims::{ClaimChoice, ClaimHandle, allocation_of, consumers_of};
use super::devices::{NAME, extended};
use super::pod::PodInfo;
use super::queue::POD_BACKOFF;
use super::run::Scheduler;
use crate::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use crate::model::device_claims::{FINALIZER, is_reserved_for};
use crate::object::meta;
use crate::object::status::Status;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{EventType, Object, ObjectKey};
use crate::stdx::tasks::retry::Retry;

/// A claim needs two writes. The rest are for conflicts with drivers and controllers.
const WRITES_PER_CLAIM_MAX: usize = 8;
/// How often a pod that waits for binding conditions checks the timeout, and whether it was deleted.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(super) enum ClaimError {
    #[error("claim {0} got deleted in the meantime")]
    Deleted(ObjectKey),
    #[error("the allocation of claim {0} changed in the meantime")]
    Reallocated(ObjectKey),
    #[error("claim {0} keeps changing")]
    Contended(ObjectKey),
    #[error("the pod no longer waits for this node")]
    NotAssumed,
    #[error(transparent)]
    NotReady(#[from] NotReady),
    #[error("{}", .0.message)]
    Write(#[from] Status),
}

type Result<T> = std::result::Result<T, ClaimError>;

fn current(handle: &ClaimHandle) -> Result<Arc<ResourceClaim>> {
    let claim = handle.versions.borrow().clone();
    match handle.versions.has_changed() {
        Ok(_) => Ok(claim),
        Err(_) => Err(ClaimError::Deleted(claim.key())),
    }
}

fn has_finalizer(claim: &ResourceClaim) -> bool {
    claim.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER)
}

fn finalizer_patch(claim: &ResourceClaim, is_wanted: bool) -> Value {
    let names = claim.metadata.finalizers.iter().flatten().map(String::as_str);
    let names = names.filter(|name| *name != FINALIZER).chain(is_wanted.then_some(FINALIZER));
    json!({"metadata": {"finalizers": names.collect::<Value>()}})
}

fn other_consumers(claim: &ResourceClaim, pod: &PodInfo) -> Vec<ResourceClaimConsumerReference> {
    consumers_of(claim).iter().filter(|consumer| consumer.uid != pod.uid).cloned().collect()
}

fn reservation_patch(claim: &ResourceClaim, pod: &PodInfo) -> Value {
    let mut consumers = other_consumers(claim, pod);
    consumers.push(ResourceClaimConsumerReference {
        api_group: None,
        resource: "pods".to_owned(),
        name: pod.pod.name().to_owned(),
        uid: pod.uid.clone(),
    });
    json!({"status": {"reservedFor": consumers}})
}

impl Scheduler {
    /// Allocates and reserves the claims of an assumed pod, and waits until their devices are ready.
    pub(super) async fn bind_devices(
        &self,
        pod: &PodInfo,
        node: &str,
        choices: &[ClaimChoice],
    ) -> Result<()> {
        let result = self.reserve_claims(pod, node, choices).await;
        let frees_devices = self.state.lock().devices.claims.forget(choices);
        if frees_devices {
            self.requeue_rejected_by(NAME);
        }
        result
    }

    async fn reserve_claims(
        &self,
        pod: &PodInfo,
        node: &str,
        choices: &[ClaimChoice],
    ) -> Result<()> {
        let mut handles = Vec::new();
        for choice in choices {
            let handle = match choice.mappings {
                Some(_) => self.create_claim(&choice.claim).await?,
                None => self.follow_claim(&choice.claim.key(), choice.claim.uid())?,
            };
            self.reserve_claim(pod, node, choice, &handle).await?;
            handles.push(handle);

            if let Some(mappings) = &choice.mappings {
                let name = choice.claim.name();
                let status = json!({"resourceClaimName": name, "requestMappings": mappings});
                self.patch_status(pod, json!({"extendedResourceClaimStatus": status})).await?;
            }
        }

        self.wait_for_binding_conditions(pod, node, &mut handles).await
    }

    fn follow_claim(&self, key: &ObjectKey, uid: &str) -> Result<ClaimHandle> {
        let handle = self.state.lock().devices.claims.follow(key, uid);
        handle.ok_or_else(|| ClaimError::Deleted(key.clone()))
    }

    async fn create_claim(&self, claim: &ResourceClaim) -> Result<ClaimHandle> {
        let _permit = self.volumes.writes.acquire().await;
        let target = Target::all(&ResourceClaim::gvr(), claim.namespace());
        let options = WriteOptions::default();
        let created = self.context.client.create(&target, claim.to_value(), &options).await?;

        let revision = meta::resource_version(&created).parse().unwrap_or(0);
        self.context.informers.of::<ResourceClaim>().reached(revision).await;
        self.follow_claim(&claim.key(), meta::uid(&created))
    }

    async fn reserve_claim(
        &self,
        pod: &PodInfo,
        node: &str,
        choice: &ClaimChoice,
        handle: &ClaimHandle,
    ) -> Result<()> {
        let _turn = handle.writer.lock().await;
        let node = self.context.informers.of::<Node>().get("", node);
        let node = node.filter(|_| self.is_preparing(pod)).ok_or(ClaimError::NotAssumed)?;

        for _ in 0..WRITES_PER_CLAIM_MAX {
            let claim = current(handle)?;
            if claim.is_deleting() {
                return Err(ClaimError::Deleted(claim.key()));
            }

            let is_assumed = self.state.lock().devices.claims.is_assumed(choice);
            match allocation_of(&claim) {
                Some(allocation) if is_available_on(allocation, &node) => {
                    if is_reserved_for(&claim, &pod.uid) {
                        return Ok(());
                    }
                    self.patch_claim(handle, &claim, reservation_patch(&claim, pod)).await?;
                }
                None if is_assumed && has_finalizer(&claim) => {
                    let mut patch = reservation_patch(&claim, pod);
                    patch["status"]["allocation"] = json!(choice.allocation);
                    self.write_allocation(handle, &claim, patch).await?;
                }
                None if is_assumed => {
                    self.patch_claim(handle, &claim, finalizer_patch(&claim, true)).await?;
                }
                _ => return Err(ClaimError::Reallocated(claim.key())),
            }
        }
        Err(ClaimError::Contended(choice.claim.key()))
    }

    async fn write_allocation(
        &self,
        handle: &ClaimHandle,
        claim: &ResourceClaim,
        patch: Value,
    ) -> Result<()> {
        let result = self.patch_claim(handle, claim, patch).await;

        // After a timeout the write may still be applied, so the devices must stay assumed. Any other
        // change to the same version settles it.
        if matches!(&result, Err(ClaimError::Write(status)) if status.code >= 500) {
            let mut retry = Retry::new(POD_BACKOFF);
            while current(handle).is_ok_and(|now| now.revision() == claim.revision()) {
                if self.patch_claim(handle, claim, finalizer_patch(claim, false)).await.is_err() {
                    retry.sleep().await;
                }
            }
        }
        result
    }

    /// Patches the status or the metadata, and waits for the next version. After a conflict that version is
    /// another writer's, so callers look at the claim again.
    async fn patch_claim(
        &self,
        handle: &ClaimHandle,
        claim: &ResourceClaim,
        mut patch: Value,
    ) -> Result<()> {
        let is_status = patch.get("status").is_some();
        let target = if is_status { claim.target().sub("status") } else { claim.target() };
        let version = claim.revision().to_string();
        patch["metadata"]["resourceVersion"] = json!(version);

        let permit = self.volumes.writes.acquire().await;
        let options = WriteOptions::default();
        let mut written =
            self.context.client.patch(&target, PatchKind::Merge, patch, &options).await;
        if written.as_ref().is_err_and(Status::is_conflict) {
            written = self.context.client.get(&claim.target()).await;
        }
        drop(permit);

        // A webhook may have undone the patch, or reported a conflict of its own.
        if meta::resource_version(&written?) == version {
            return Err(ClaimError::Contended(claim.key()));
        }

        // The channel closes if the claim is deleted instead, which `current` reports.
        let mut versions = handle.versions.clone();
        let _ = versions.wait_for(|next| next.revision() != claim.revision()).await;
        Ok(())
    }

    async fn wait_for_binding_conditions(
        &self,
        pod: &PodInfo,
        node: &str,
        handles: &mut [ClaimHandle],
    ) -> Result<()> {
        let timeout = self.profiles.of(pod).config.arguments.device_timeout;
        let mut is_reported = false;

        while self.is_preparing(pod) {
            let mut pending = None;
            for handle in handles.iter_mut() {
                let claim = current(handle)?;
                if !is_reserved_for(&claim, &pod.uid) {
                    return Err(ClaimError::Reallocated(claim.key()));
                }
                if !is_ready(&claim, timeout, self.context.clock.now())? {
                    pending = Some(handle);
                }
            }
            let Some(pending) = pending else { return Ok(()) };

            if !std::mem::replace(&mut is_reported, true) {
                let message = format!("waiting for binding conditions for device on node {node}");
                self.event(pod, EventType::Normal, "BindingConditionsPending", message);
            }
            let _ = tokio::time::timeout(CHECK_PERIOD, pending.versions.changed()).await;
        }
        Err(ClaimError::NotAssumed)
    }

    /// Takes an unschedulable pod off a claim, and frees the devices if no other pod has it.
    pub(super) async fn release_claim(&self, pod: &PodInfo, claim: &ResourceClaim) {
        if let Err(error) = self.try_release_claim(pod, claim).await {
            let message = format!("running PostFilter plugin {NAME:?}: {error}");
            self.event(pod, EventType::Warning, "FailedScheduling", message);
        }

        // A release requeues the pod through the claim's event, but a failure or a conflict does not.
        self.state.lock().queue.retry_after_backoff(&pod.uid, self.context.clock.monotonic());
        self.wake.notify_one();
    }

    async fn try_release_claim(&self, pod: &PodInfo, claim: &ResourceClaim) -> Result<()> {
        let Ok(handle) = self.follow_claim(&claim.key(), claim.uid()) else { return Ok(()) };
        let _turn = handle.writer.lock().await;

        // The pod may be running: the cache can be behind a former leader, or a binding that timed out.
        let stored = self.context.client.get(&pod.pod.target()).await?;
        let has_node = self.state.lock().cluster.table.pod(&pod.uid).is_some();
        if has_node || !meta::text(&stored, &["spec", "nodeName"]).is_empty() {
            return Ok(());
        }

        let others = other_consumers(claim, pod);
        if others.is_empty() && claim.key() == extended::claim_key(pod) {
            return self.delete_extended_claim(pod, &handle, claim).await;
        }

        let status = match others.is_empty() {
            true => json!({"reservedFor": null, "allocation": null, "devices": null}),
            false => json!({"reservedFor": others}),
        };
        self.patch_claim(&handle, claim, json!({"status": status})).await
    }

    /// The requests of this claim depend on the node, so the next attempt creates another.
    async fn delete_extended_claim(
        &self,
        pod: &PodInfo,
        handle: &ClaimHandle,
        claim: &ResourceClaim,
    ) -> Result<()> {
        self.patch_status(pod, json!({"extendedResourceClaimStatus": null})).await?;
        if has_finalizer(claim) {
            self.patch_claim(handle, claim, finalizer_patch(claim, false)).await?;
        }

        let options = DeleteOptions { uid: Some(claim.uid().to_owned()), ..Default::default() };
        match self.context.client.delete(&claim.target(), &options).await {
            Err(status) if !status.is_not_found() => Err(status.into()),
            _ => Ok(()),
        }
    }
}
