//! Reads each node's copies into the catalog, and retires the standby copies that no volume needs.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Node;

use super::catalog::NodeCopies;
use super::error::{Error, Result};
use super::lanes::Lane;
use super::state::{State, is_up};
use super::volume::LocalVolume;
use crate::model::volume_copies::{INVENTORY_DIGEST, KeepReason, Request};
use crate::object::{Status, status};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, Object, ObjectKey, Queue};
use crate::volume_data::job::Origin;

/// How often a node's standby copies are compared with the cached volumes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a node has not answered, as while it restarts.
const RECONNECT_DELAY: Duration = Duration::from_secs(3);

pub(super) struct InventoryController {
    pub state: Arc<State>,
}

/// Whether the catalog lags behind a node's copies.
pub(super) fn is_outdated(state: &State, node: &Node) -> bool {
    node.annotation(INVENTORY_DIGEST) != state.catalog.digest_of(node.name()).as_deref()
}

#[async_trait]
impl Controller for InventoryController {
    fn name(&self) -> &'static str {
        "volume-inventory"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.state.caches_to_sync()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.state.caches.nodes.subscribe_to_changes(move |event| {
            let has_copies =
                event.old_and_new().any(|it| it.annotation(INVENTORY_DIGEST).is_some());
            if let Some(node) = event.newest().filter(|_| has_copies || event.new.is_none()) {
                queue.add(node.key());
            }
        })]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let nodes = self.state.caches.nodes.list("");
        let with_copies = nodes.iter().filter(|node| node.annotation(INVENTORY_DIGEST).is_some());
        with_copies.map(|node| node.key()).collect()
    }

    async fn reconcile(&self, key: &ObjectKey, _: &Pass) -> status::Result<Action> {
        let Some(node) = self.state.caches.nodes.get_by_key(key) else {
            self.state.catalog.set_copies(&key.name, None);
            self.state.nodes.forget(&key.name);
            return Ok(Action::Await);
        };
        if !is_up(&node) {
            return Ok(Action::Await);
        }

        match self.sync(&node).await {
            Err(error) if error.is_transient() => Ok(Action::After(RECONNECT_DELAY)),
            result => result.map_err(Status::internal),
        }
    }
}

impl InventoryController {
    async fn sync(&self, node: &Node) -> Result<Action> {
        let state = &self.state;
        let name = node.name();
        let Some(digest) = node.annotation(INVENTORY_DIGEST) else {
            state.catalog.set_copies(name, None);
            return Ok(Action::Await);
        };

        if is_outdated(state, node) {
            let inventory = state.nodes.call(name, &Request::Inventory, &|_| ()).await?;
            state.catalog.set_copies(name, Some(NodeCopies { digest: digest.into(), inventory }));
        }

        let replicas = state.catalog.copies_on(name).map(|copies| copies.inventory.replicas);
        let replicas = replicas.unwrap_or_default();
        for replica in &replicas {
            self.retire_if_unneeded(name, replica).await?;
        }

        Ok(if replicas.is_empty() { Action::Await } else { Action::After(REVIEW_INTERVAL) })
    }

    async fn retire_if_unneeded(&self, node: &str, replica: &Origin) -> Result<()> {
        let state = &self.state;
        let claim = ObjectKey::new(&replica.namespace, &replica.claim);
        if state.cached_volume(&claim).is_some_and(|volume| is_standby(&volume, node, replica)) {
            return Ok(());
        }

        // A move that an earlier leader began has not taken its lanes yet.
        let is_destination = state.operations.list(&claim.namespace).iter().any(|operation| {
            !operation.status.phase.is_finished() && operation.status.node.as_deref() == Some(node)
        });
        if is_destination {
            return Ok(());
        }

        let Some(_lane) = state.lanes.try_enter(&claim, Lane::Standby) else { return Ok(()) };
        match LocalVolume::fetch(&state.client, &claim).await {
            Ok(volume) if is_standby(&volume, node, replica) => return Ok(()),
            Ok(_) | Err(Error::Unbound(_) | Error::NotLocalPath(_)) => {}
            Err(Error::Api(status)) if status.is_not_found() => {}
            Err(error) => return Err(error),
        }

        let request = Request::RetireReplica(state.keep(replica, KeepReason::Standby));
        state.nodes.run(node, &request).await
    }
}

fn is_standby(volume: &LocalVolume, node: &str, replica: &Origin) -> bool {
    volume.origin.handle == replica.handle && volume.standby().is_some_and(|it| it.node == node)
}
