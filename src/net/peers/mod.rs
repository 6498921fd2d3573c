//! Routing to pods on other nodes. Watches Node objects and maintains routes, and either VXLAN neighbour
//! and FDB entries or WireGuard peers.
//!
//! `plan` computes the desired state and [`kernel`] applies the difference. A full sync reads the current
//! state from the kernel, so the same code handles startup, a flapping link and an external
//! `ip route flush`. When another node joins or leaves, only its own entries are written (`remote_nodes`).
//!
//! One tunnel carries both families of a dual-stack cluster. Direct routes need a node IP in each.

pub(crate) mod kernel;
mod local_host;
pub(crate) mod plan;
mod remote_nodes;
mod wireguard;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::config::{IpStack, NetworkConfig};
use super::options::PodNetworkBackend;
use super::podnet::PodSubnets;
use super::podnet::changes::{self, HostChange};
use super::podnet::links::{NODE_LINK, is_pod_link_name};
use super::podnet::repairs::{REPAIR_PAUSE, Repairs, Restored};
use crate::client::{PatchKind, SharedClient, WriteOptions};
use crate::reconcile::Object as _;
use crate::reconcile::informer::{
    CacheSync as _, Informer, InformerEvent, Informers, Subscription,
};
use crate::stdx::net::ip::{DualStack, HasFamily, IpCidr};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::retry::Retry;
use crate::stdx::tasks::{RESTART, Tasks};

use kernel::Programmed;
use local_host::LocalAddresses;
use plan::{internal_ips, pod_cidrs};
use remote_nodes::{RemoteNode, RemoteNodes};
use wireguard::{KEY_ANNOTATION, PublicKey};

/// Backoff between retries after the kernel rejects a change.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// How long publishing the WireGuard key may delay the next sync.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// Static configuration of inter-node routing.
#[derive(Clone, Debug)]
pub(super) struct RouteSettings {
    pub(super) node_name: String,
    pub(super) stacks: DualStack<IpStack>,
    pub(super) backend: PodNetworkBackend,
    pub(super) uses_external_ips: bool,
}

impl RouteSettings {
    pub(super) fn of(config: &NetworkConfig) -> Self {
        Self {
            node_name: config.node_name.clone(),
            stacks: config.node_link_stacks(),
            backend: config.pod_network,
            uses_external_ips: config.uses_external_ips,
        }
    }

    fn clusters(&self) -> DualStack<IpCidr> {
        self.stacks.map(|stack| stack.cluster)
    }
}

/// The work that waits for the route sync loop.
#[derive(Default)]
struct Pending {
    others: Mutex<RemoteNodes>,
    /// Whether a Node has changed since the last sync began.
    has_node_changes: AtomicBool,
    wake: Notify,
}

impl Pending {
    fn request_full_sync(&self) {
        self.others.lock().request_full_sync();
        self.wake.notify_one();
    }

    /// Ignores updates that change no address and no key, such as heartbeats.
    fn record(&self, event: InformerEvent<'_, Node>, settings: &RouteSettings) {
        let Some(name) = event.newest().map(|node| node.name()) else { return };

        if name == settings.node_name {
            let inputs = |node: &Arc<Node>| {
                (internal_ips(node), pod_cidrs(node, settings.clusters()), PublicKey::of(node))
            };
            if event.old.map(inputs) != event.new.map(inputs) {
                self.has_node_changes.store(true, Ordering::Relaxed);
                self.request_full_sync();
            }
            return;
        }

        let remote = event.new.and_then(|node| RemoteNode::of(node, settings));
        if self.others.lock().set(name, remote) {
            self.has_node_changes.store(true, Ordering::Relaxed);
            self.wake.notify_one();
        }
    }
}

/// The state of the route sync loop. It survives a restart of the loop's task.
struct RouteSync {
    settings: RouteSettings,
    client: SharedClient,
    nodes: Informer<Node>,
    pending: Arc<Pending>,
    /// `None` unless the last sync succeeded.
    programmed: Mutex<Option<Programmed>>,
    subnet: watch::Sender<Option<PodSubnets>>,
    /// The index of the tunnel after the last successful full sync, or 0.
    tunnel: AtomicU32,
    /// The node IPs that notifications have shown on the host.
    present_ips: Mutex<BTreeSet<IpAddr>>,
    repairs: Option<Repairs>,
    _subscription: Subscription,
}

/// Starts the route sync loop. This node's pod CIDR and MTU are published to `subnet`.
///
/// `client` publishes the node's WireGuard key.
pub(super) fn start_route_sync(
    settings: RouteSettings,
    client: SharedClient,
    informers: &Informers,
    subnet: watch::Sender<Option<PodSubnets>>,
    repairs: Option<Repairs>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let nodes = informers.of::<Node>();
    let pending = Arc::new(Pending::default());

    let on_node = pending.clone();
    let own_settings = settings.clone();
    let subscription = nodes.subscribe(move |event| on_node.record(event, &own_settings));

    let peers = Arc::new(RouteSync {
        settings,
        client,
        nodes,
        pending,
        programmed: Mutex::default(),
        subnet,
        tunnel: AtomicU32::new(0),
        present_ips: Mutex::default(),
        repairs,
        _subscription: subscription,
    });

    let watcher = peers.clone();
    let on_change = move |change: HostChange<'_>| {
        if watcher.is_affected_by(change) {
            watcher.pending.request_full_sync();
        }
    };
    changes::watch("link monitor", peers.nodes.clone(), tasks, Arc::new(on_change))?;

    tasks.spawn("node routes", RESTART, move |stop| peers.clone().run(stop));
    Ok(())
}

impl RouteSync {
    /// Our own removal of a former node's entries does not count, nor does anything about pods.
    fn is_affected_by(&self, change: HostChange<'_>) -> bool {
        let tunnel = self.tunnel.load(Ordering::Relaxed);
        let others = &self.pending.others;

        match change {
            HostChange::Link { name, .. } => !is_pod_link_name(name),
            HostChange::Address { link, label, address, is_present } => {
                // IPv4 routes go without a notification when their source or their subnet does.
                link == tunnel || label == NODE_LINK || self.changes_node_ip(address, is_present)
            }
            HostChange::RouteRemoved { to, .. } | HostChange::RouteReplaced { to } => {
                others.lock().has_range(to)
            }
            HostChange::NeighbourRemoved { link, address } => {
                link == tunnel && others.lock().has_hop(address)
            }
            HostChange::Settings { link } => link == tunnel,
            HostChange::Unknown => true,
        }
    }

    /// Returns whether a node IP has come or gone. Routers may renew one every few seconds.
    fn changes_node_ip(&self, address: IpAddr, is_present: bool) -> bool {
        let node = self.nodes.get("", &self.settings.node_name);
        let node_ip = node.and_then(|node| internal_ips(&node)?.get(address.family()));

        let mut present = self.present_ips.lock();
        if !is_present {
            present.remove(&address);
        }
        node_ip == Some(address) && (!is_present || present.insert(address))
    }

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
        let Some(delay) = retry_delay else { return self.pending.wake.notified().await };

        // A failed sync may have applied some changes, whose netlink notifications would trigger the
        // next sync at once. Sleep to avoid a busy loop.
        tokio::time::sleep(RETRY.base).await;

        tokio::select! {
            () = self.pending.wake.notified() => {}
            () = tokio::time::sleep(delay) => {}
        }
    }

    /// Syncs the host's routes once. The inner result is an error if some nodes are unreachable.
    async fn sync_once(&self) -> anyhow::Result<anyhow::Result<()>> {
        let programmed = self.programmed.lock().take();
        let has_node_changes = self.pending.has_node_changes.swap(false, Ordering::Relaxed);
        let was_in_sync = programmed.is_some() && !has_node_changes;

        let changes = self.pending.others.lock().take_changes();
        let Some((programmed, changes)) = programmed.zip(changes) else {
            return self.sync_all(was_in_sync).await;
        };

        let backend = self.settings.backend;
        match spawn_blocking(move || programmed.update(backend, &changes)).await? {
            Ok(Some(updated)) => {
                *self.programmed.lock() = Some(updated);
                Ok(Ok(()))
            }
            // The full sync reports the error if it persists.
            Ok(None) | Err(_) => self.sync_all(false).await,
        }
    }

    /// Compares the kernel's entries with those of all nodes, and repairs them. If the host `was_in_sync`,
    /// a difference is the work of another program.
    async fn sync_all(&self, was_in_sync: bool) -> anyhow::Result<anyhow::Result<()>> {
        // First, so that a later change of this node's own addresses requests another full sync.
        let others = self.pending.others.lock().start_full_sync();

        let Some(node) = self.nodes.get("", &self.settings.node_name) else { return Ok(Ok(())) };

        // Without a pod CIDR of the primary family, the node has no pods and needs no routes to others.
        let clusters = self.settings.clusters();
        let ranges = pod_cidrs(&node, clusters)
            .filter(|ranges| ranges.primary().family() == clusters.primary().family());
        let Some(ranges) = ranges else { return Ok(Ok(())) };

        let known = self.subnet.borrow().map(|subnet| subnet.ranges);
        let own = LocalAddresses {
            ranges,
            addresses: internal_ips(&node),
            cidr_changed: known != Some(ranges),
        };
        let settings = self.settings.clone();
        let synced = spawn_blocking(move || kernel::sync_peers(&settings, own, &others)).await??;

        let subnet = synced.subnets;
        let is_new = self.subnet.send_if_modified(|known| known.replace(subnet) != Some(subnet));
        if is_new {
            tracing::info!(pods = %subnet.ranges, mtu = subnet.mtu, "pod CIDR configured");
        }

        if let Some(programmed) = &synced.programmed {
            self.tunnel.store(programmed.tunnel(), Ordering::Relaxed);
        }
        if was_in_sync && synced.has_written && !is_new {
            self.report_repair().await;
        }

        let published = self.publish_key(&node, synced.key).await;
        *self.programmed.lock() = synced.programmed.filter(|_| published.is_ok());
        Ok(synced.routes.and(published.context("failed to publish the node's WireGuard key")))
    }

    async fn report_repair(&self) {
        // The sync may already have included a Node's change.
        if let Some(repairs) = &self.repairs
            && !self.pending.has_node_changes.load(Ordering::Relaxed)
        {
            repairs.report(&Restored::from(["the routes to other nodes"]));
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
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
