//! The leader's record of unreachable hosts: the Nodes' condition, with an event for each change.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio::time::timeout;

use super::detector::MISSES_MAX;
use crate::client::{PatchKind, SharedClient, WriteOptions};
use crate::model::host_reachability::{HOST_UNREACHABLE, is_unreachable};
use crate::object::time;
use crate::object::well_known::NODE_LEASE_NAMESPACE;
use crate::reconcile::change::reference_to;
use crate::reconcile::informer::{CacheSync, IndexBy};
use crate::reconcile::{EventType, Informer, Informers, Object, Recorder};
use crate::stdx::clock::SharedClock;

/// A write that fails or takes longer is repeated in a later round, if it is still called for.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The index whose values are the names of the unreachable nodes.
static UNREACHABLE: IndexBy<Node> =
    IndexBy(|node| is_unreachable(node).then(|| node.name().to_owned()).into_iter().collect());

/// The state of one term of leadership.
pub(super) struct Verdicts {
    nodes: Informer<Node>,
    leases: Informer<Lease>,
    /// Its writes fail once the term has ended.
    client: SharedClient,
    recorder: Recorder,
    clock: SharedClock,
    /// The version that each unreachable node's Lease had when this leader first saw the node so.
    lease_versions: HashMap<String, Option<String>>,
}

impl Verdicts {
    pub(super) async fn load(
        informers: &Informers,
        client: SharedClient,
        recorder: Recorder,
        clock: SharedClock,
    ) -> Self {
        let nodes: Informer<Node> = informers.of();
        let leases: Informer<Lease> = informers.of();
        nodes.add_index(&UNREACHABLE);
        nodes.synced().await;
        leases.synced().await;

        Self { nodes, leases, client, recorder, clock, lease_versions: HashMap::new() }
    }

    pub(super) fn unreachable_nodes(&self) -> Vec<String> {
        self.nodes.index_values(&UNREACHABLE)
    }

    pub(super) fn counts_as_reachable(&self, node: &str) -> bool {
        self.nodes.get("", node).is_some_and(|node| !is_unreachable(&node))
    }

    /// Returns the unreachable nodes that have renewed their Lease since they became so.
    pub(super) fn nodes_with_new_lease(&mut self) -> Vec<String> {
        let mut earlier = std::mem::take(&mut self.lease_versions);
        let mut renewed = Vec::new();

        for node in self.unreachable_nodes() {
            let lease = self.leases.get(NODE_LEASE_NAMESPACE, &node);
            let current = lease.and_then(|lease| lease.metadata.resource_version.clone());
            let first = earlier.remove(&node).unwrap_or_else(|| current.clone());
            if current.is_some() && current != first {
                renewed.push(node.clone());
            }
            self.lease_versions.insert(node, first);
        }
        renewed
    }

    /// Sets a node's condition, unless it already has that value.
    pub(super) async fn record(&self, name: &str, unreachable: bool) {
        let Some(node) = self.nodes.get("", name) else { return };
        if is_unreachable(&node) == unreachable {
            return;
        }

        let (status, reason, message) = if unreachable {
            let text = format!("The host missed {MISSES_MAX} probes, and no master reaches it.");
            ("True", HOST_UNREACHABLE, text)
        } else {
            ("False", "HostReachable", "clusterd on the host answers again.".to_owned())
        };
        let condition = json!({"type": HOST_UNREACHABLE, "status": status, "reason": reason,
            "message": message, "lastTransitionTime": time::seconds(self.clock.now())});
        let body = json!({"metadata": {"resourceVersion": node.metadata.resource_version},
            "status": {"conditions": [condition]}});

        let target = node.target().sub("status");
        let options = WriteOptions::default();
        let write = self.client.patch(&target, PatchKind::Strategic, body, &options);
        match timeout(WRITE_TIMEOUT, write).await {
            Ok(Ok(_)) if unreachable => {
                tracing::warn!(node = name, "host is unreachable; its pods leave their Services");
                self.recorder.event(&reference_to(&*node), EventType::Warning, reason, message);
            }
            Ok(Ok(_)) => {
                tracing::info!(node = name, "host is reachable again");
                self.recorder.event(&reference_to(&*node), EventType::Normal, reason, message);
            }
            // A conflict, or the end of the term.
            Ok(Err(error)) if matches!(error.code, 404 | 409 | 503 | 504) => {
                tracing::debug!(node = name, %error, "failed to record a host's reachability");
            }
            Ok(Err(error)) => {
                tracing::warn!(node = name, %error, "failed to record a host's reachability");
            }
            Err(_) => tracing::debug!(node = name, "recording a host's reachability timed out"),
        }
    }
}
