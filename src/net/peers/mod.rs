//! Routing to pods on other nodes. Watches Node objects and maintains routes, and either VXLAN neighbour
//! and FDB entries or WireGuard peers.
//!
//! `plan` computes the desired state and [`kernel`] applies the difference. Syncs are rare (node and link
//! changes), so each one reads the current state from the kernel. The same code therefore handles
//! startup, a flapping link and an external `ip route flush`.

pub mod kernel;
pub mod plan;
mod wireguard;

pub use super::compat::{PodNetworkMode, Settings, start};

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use netlink_packet_core::NetlinkPayload;
use rtnetlink::MulticastGroup;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::cidr::Cidr;
use super::config::NetworkConfig;
use super::options::PodNetworkBackend;
use super::podnet::PodSubnet;
use super::podnet::connection::{NotificationStream, listen};
use super::podnet::links::concerns_peers;
use crate::client::{PatchKind, SharedClient, WriteOptions};
use crate::reconcile::Object as _;
use crate::reconcile::informer::{CacheSync as _, Informer, Informers, Subscription};
use crate::stdx::backoff::Backoff;
use crate::stdx::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

use kernel::LocalAddresses;
use plan::Peer;
use wireguard::{KEY_ANNOTATION, PublicKey};

/// Backoff between retries after the kernel rejects a change.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// How long publishing the WireGuard key may delay the next sync.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// Static configuration of inter-node routing.
#[derive(Clone, Debug)]
pub(super) struct RouteSettings {
    pub(super) node_name: String,
    /// The CIDR that contains the pod CIDRs of all nodes.
    pub(super) cluster: Cidr,
    /// The CIDR of Service cluster IPs.
    pub(super) service: Cidr,
    /// The address of the cluster DNS server.
    pub(super) dns: Ipv4Addr,
    pub(super) backend: PodNetworkBackend,
}

impl RouteSettings {
    pub(super) fn of(config: &NetworkConfig) -> Self {
        Self {
            node_name: config.node_name.clone(),
            cluster: config.cluster_cidr,
            service: config.service_cidr,
            dns: config.cluster_dns,
            backend: config.pod_network,
        }
    }
}

/// The state of the route sync loop. It survives a restart of the loop's task.
struct RouteSync {
    settings: RouteSettings,
    client: SharedClient,
    nodes: Informer<Node>,
    wake: Arc<Notify>,
    subnet: watch::Sender<Option<PodSubnet>>,
    _subscription: Subscription,
}

/// Starts the route sync loop. This node's pod CIDR and MTU are published to `subnet`.
///
/// `client` publishes the node's WireGuard key.
pub(super) fn start_route_sync(
    settings: RouteSettings,
    client: SharedClient,
    informers: &Informers,
    subnet: watch::Sender<Option<PodSubnet>>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let nodes = informers.of::<Node>();
    let wake = Arc::new(Notify::new());

    let trigger = wake.clone();
    let cluster = settings.cluster;
    let subscription = nodes.subscribe(move |event| {
        // Ignore updates that change no address and no key, such as heartbeats.
        let peer = |node: Option<&Arc<Node>>| {
            node.map(|node| (Peer::of(node, cluster), PublicKey::of(node)))
        };
        if peer(event.old) != peer(event.new) {
            trigger.notify_one();
        }
    });

    let notifications = listen(&[MulticastGroup::Link, MulticastGroup::Ipv4Route], tasks)?;
    let trigger = wake.clone();
    tasks.spawn_once("link monitor", watch_links(notifications, trigger));

    let peers =
        Arc::new(RouteSync { settings, client, nodes, wake, subnet, _subscription: subscription });
    tasks.spawn("node routes", RESTART, move |stop| peers.clone().run(stop));
    Ok(())
}

/// Triggers a sync when a netlink notification may affect the routes to other nodes.
async fn watch_links(mut notifications: NotificationStream, wake: Arc<Notify>) {
    while let Some((message, _)) = notifications.next().await {
        let relevant = match &message.payload {
            NetlinkPayload::InnerMessage(message) => concerns_peers(message),
            // Notifications were lost, so anything may have changed.
            NetlinkPayload::Overrun(_) => true,
            _ => false,
        };

        if relevant {
            wake.notify_one();
        }
    }
}

impl RouteSync {
    /// Runs the route sync loop until it is cancelled. The first sync waits for the Node informer cache,
    /// so that it does not delete valid routes left by the previous process.
    async fn run(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        tokio::select! {
            () = self.nodes.synced() => {}
            () = stop.cancelled() => return Ok(()),
        }

        let mut retry = Retry::new(RETRY);
        let mut last_problem = String::new();
        loop {
            let problem = match self.sync_once().await? {
                Ok(()) => String::new(),
                Err(error) => format!("{error:#}"),
            };
            if !problem.is_empty() && problem != last_problem {
                tracing::warn!("{problem}");
            }

            let retry_delay = retry.delay_if(!problem.is_empty());
            last_problem = problem;
            tokio::select! {
                () = self.wait_for_change(retry_delay) => {}

                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    /// Waits for a Node or link change or, after a failed route sync, for the retry backoff.
    async fn wait_for_change(&self, retry_delay: Option<Duration>) {
        let Some(delay) = retry_delay else { return self.wake.notified().await };

        // A failed sync may have applied some changes, whose netlink notifications would trigger the
        // next sync at once. Sleep to avoid a busy loop.
        tokio::time::sleep(RETRY.base).await;

        tokio::select! {
            () = self.wake.notified() => {}
            () = tokio::time::sleep(delay) => {}
        }
    }

    /// Syncs the host's routes once. The inner result is an error if some nodes are unreachable.
    async fn sync_once(&self) -> anyhow::Result<anyhow::Result<()>> {
        let cluster = self.settings.cluster;
        let Some(node) = self.nodes.get("", &self.settings.node_name) else { return Ok(Ok(())) };
        let local = Peer::of(&node, cluster);
        // Without a pod CIDR, the node has no pods and no source address for routes to other pods.
        let Some(range) = local.range else { return Ok(Ok(())) };

        let others =
            self.nodes.list("").into_iter().filter(|node| {
                node.metadata.name.as_deref() != Some(self.settings.node_name.as_str())
            });
        let others: Vec<_> =
            others.map(|node| (Peer::of(&node, cluster), PublicKey::of(&node))).collect();

        let known = self.subnet.borrow().map(|subnet| subnet.range);
        let own =
            LocalAddresses { range, address: local.address, cidr_changed: known != Some(range) };
        let settings = self.settings.clone();
        let synced =
            tokio::task::spawn_blocking(move || kernel::sync_peers(&settings, own, others))
                .await??;

        let subnet = synced.subnet;
        let before = self.subnet.send_replace(Some(subnet));
        if before != Some(subnet) {
            tracing::info!(pods = %subnet.range, mtu = subnet.mtu, "pod CIDR configured");
        }

        let published = self.publish_key(&node, synced.key).await;
        Ok(synced.routes.and(published.context("failed to publish the node's WireGuard key")))
    }

    /// Sets or removes the public key in this node's Node object, unless it is already correct.
    async fn publish_key(&self, node: &Node, key: Option<PublicKey>) -> anyhow::Result<()> {
        if PublicKey::of(node) == key {
            return Ok(());
        }

        let annotations = json!({KEY_ANNOTATION: key.map(PublicKey::to_base64)});
        let body = json!({"metadata": {"annotations": annotations}});

        let target = node.target();
        let options = WriteOptions::default();
        let patch = self.client.patch(&target, PatchKind::Merge, body, &options);
        tokio::time::timeout(PUBLISH_TIMEOUT, patch).await??;
        Ok(())
    }
}
