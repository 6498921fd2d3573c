//! What the controllers of volume data share.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use tokio::sync::RwLock;

use super::calls::Nodes;
use super::catalog::Catalog;
use super::lanes::Lanes;
use super::settings::BackupSettings;
use super::volume::LocalVolume;
use crate::client::SharedClient;
use crate::model::host_reachability::is_unreachable;
use crate::model::storage::StorageInformers;
use crate::model::volume_copies::{Keep, KeepReason};
use crate::model::volume_operations::VolumeOperation;
use crate::object::storage_class::{DataPolicy, KEEP_DEFAULT};
use crate::object::well_known::taint;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{CachedPod, Informer, Object, ObjectKey, Recorder};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::volume_data::job::Origin;

pub(super) struct State {
    pub client: SharedClient,
    pub caches: StorageInformers,
    pub operations: Informer<VolumeOperation>,
    pub clock: SharedClock,
    pub recorder: Recorder,
    pub tasks: Tasks,
    pub nodes: Nodes,
    pub catalog: Catalog,
    pub lanes: Arc<Lanes>,
    pub backups: Option<BackupSettings>,
    /// Backups and restores share the repository. Removing backups needs it alone.
    pub repository_use: RwLock<()>,
}

impl State {
    pub fn caches_to_sync(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut all = self.caches.caches_to_sync();
        all.push(Arc::new(self.operations.clone()));
        all
    }

    pub fn cached_volume(&self, claim: &ObjectKey) -> Option<LocalVolume> {
        let claim = self.caches.claims.get_by_key(claim)?;
        let object = self.caches.bound_volume(&claim)?;
        LocalVolume::new(claim, object).ok()
    }

    /// Returns the pods that use a claim or wait for it.
    pub fn pods_of(&self, claim: &ObjectKey) -> Vec<Arc<CachedPod>> {
        let mut pods = self.caches.pods_referencing_claim(claim);
        pods.retain(|pod| !pod.is_terminal());
        pods
    }

    /// Returns the local-path volumes of a claim's pods, which must be on one node.
    pub fn companions(&self, claim: &ObjectKey) -> Vec<LocalVolume> {
        let pods = self.pods_of(claim);
        let claims = pods.iter().flat_map(|pod| pod.claim_keys());
        claims.filter_map(|claim| self.cached_volume(&claim)).collect()
    }

    pub fn policy(&self, volume: &Origin) -> DataPolicy {
        self.caches.data_policy(&volume.storage_class)
    }

    /// Decides for how long data that is no longer in use stays on its node.
    pub fn keep(&self, volume: &Origin, reason: KeepReason) -> Keep {
        let keep_deleted = self.policy(volume).keep_deleted;
        let duration = match reason {
            KeepReason::SetAside => None,
            // A restore asks no question, so it can always be undone.
            KeepReason::Replaced => Some(keep_deleted.max(KEEP_DEFAULT)),
            KeepReason::Deleted | KeepReason::Moved | KeepReason::Standby => Some(keep_deleted),
        };

        Keep { origin: volume.clone(), reason, seconds: duration.map(|it| it.as_secs()) }
    }

    pub fn is_operation_active(&self, namespace: &str, uid: &str) -> bool {
        self.operations.list(namespace).iter().any(|operation| is_active(operation, uid))
    }

    pub fn is_node_up(&self, name: &str) -> bool {
        self.caches.nodes.get("", name).is_some_and(|node| is_up(&node))
    }

    /// Whether an administrator has declared that the node will not come back.
    pub fn is_node_given_up(&self, name: &str) -> bool {
        self.caches.nodes.get("", name).is_none_or(|node| is_out_of_service(&node))
    }
}

/// Whether an operation has this uid, and is neither finished nor cancelled.
pub(super) fn is_active(operation: &VolumeOperation, uid: &str) -> bool {
    operation.uid() == uid && !operation.status.phase.is_finished() && !operation.is_deleting()
}

pub(super) fn is_up(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.type_ == "Ready" && it.status == "True") && !is_unreachable(node)
}

/// As in Kubernetes, the taint counts only on a node that is down.
pub(super) fn is_out_of_service(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|it| it.key == taint::OUT_OF_SERVICE) && !is_up(node)
}
