//! Reads each node's copies into the catalog, and turns standbys that no volume needs into retained data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Node;

use super::erasure::DataOnNode;
use super::error::Result;
use super::lanes::Lane;
use super::state::{BY_NODE, State, is_up};
use super::volume::nodes_of;
use super::{records, survey};
use crate::model::storage::claim_key;
use crate::model::volume_copies::{INVENTORY_DIGEST, Inventory, origin_of};
use crate::model::volume_names::NodeName;
use crate::object::{Status, status};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, Object, ObjectKey, Queue};
use crate::volume_worker::job::Origin;

/// How often a node's copies are compared with the cached volumes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a node has not answered, as while it restarts.
const RECONNECT_DELAY: Duration = Duration::from_secs(3);

pub(super) struct InventoryController {
    pub state: Arc<State>,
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
        let for_volumes = queue.clone();
        let volumes = self.state.caches.volumes.subscribe_to_changes(move |event| {
            let [old, new] =
                [event.old, event.new].map(|it| it.map(|it| (origin_of(it), nodes_of(it))));
            if old != new {
                let nodes = event.old_and_new().flat_map(|volume| nodes_of(volume));
                nodes.for_each(|node| for_volumes.add(ObjectKey::new("", node)));
            }
        });

        let queue = queue.clone();
        let nodes = self.state.caches.nodes.subscribe_to_changes(move |event| {
            let has_copies =
                event.old_and_new().any(|it| it.annotation(INVENTORY_DIGEST).is_some());
            if let Some(node) = event.newest().filter(|_| has_copies || event.new.is_none()) {
                queue.add(node.key());
            }
        });

        vec![volumes, nodes]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let nodes = self.state.caches.nodes.list("");
        let with_copies = nodes.iter().filter(|node| node.annotation(INVENTORY_DIGEST).is_some());
        let with_volumes = self.state.caches.volumes.index_values(&BY_NODE).into_iter();

        with_copies
            .map(|it| it.key())
            .chain(with_volumes.map(|it| ObjectKey::new("", it)))
            .collect()
    }

    async fn reconcile(&self, key: &ObjectKey, _: &Pass) -> status::Result<Action> {
        let Some(node) = self.state.caches.nodes.get_by_key(key) else {
            self.state.catalog.forget_node(&key.name);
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

        let digest = node.annotation(INVENTORY_DIGEST).map(str::to_owned);
        let has_changed = state.catalog.lags_behind(node);
        if has_changed && let Err(error) = survey::read_inventory(state, name).await {
            // One node must not hold up the restores of all others.
            let is_failing = !error.is_transient() || state.started.elapsed() > REVIEW_INTERVAL;
            survey::update(state, name, &|known| known.is_failing = is_failing);
            return Err(error);
        }

        let inventory = state.catalog.inventory_of(name);
        let volumes = state.caches.volumes.by_index(&BY_NODE, name);
        let claims: Vec<_> = volumes.iter().filter_map(|volume| claim_key(volume)).collect();
        let current = claims.iter().map(|claim| claim.namespace.clone()).collect();

        let namespaces =
            records::namespaces_on(state, name, current, stated_namespaces(&inventory)).await?;
        survey::update(state, name, &|known| {
            known.digest.clone_from(&digest);
            known.is_failing = false;
            known.namespaces.clone_from(&namespaces);
        });

        if has_changed {
            let found = inventory
                .directories
                .iter()
                .filter_map(|it| state.volume_with_handle(&it.origin.handle));
            let affected = found.filter_map(|volume| claim_key(&volume)).chain(claims);
            affected.for_each(|claim| state.lanes.wake(&claim, Duration::ZERO));
        }

        for replica in &inventory.replicas {
            self.retire_if_unneeded(name, replica).await?;
        }
        Ok(if digest.is_some() { Action::After(REVIEW_INTERVAL) } else { Action::Await })
    }

    async fn retire_if_unneeded(&self, node: &str, replica: &Origin) -> Result<()> {
        let state = &self.state;
        let claim = ObjectKey::new(&replica.namespace, &replica.claim);
        let data = DataOnNode::new(replica, NodeName(node))?;
        if state.cached_volume(&claim).is_some_and(|volume| data.is_standby_of(&volume)) {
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
        data.retire_unneeded_standby(state).await
    }
}

fn stated_namespaces(inventory: &Inventory) -> BTreeSet<String> {
    let kept = inventory.kept.iter().map(|copy| &copy.origin);
    let directories = inventory.directories.iter().map(|directory| &directory.origin);

    kept.chain(directories).chain(&inventory.replicas).map(|it| it.namespace.clone()).collect()
}
