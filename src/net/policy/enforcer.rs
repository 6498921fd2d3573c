//! Keeps the policy table in line with the policies and pods, and holds new pods back until it is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::dependencies::Dependencies;
use super::plan::{self, Inputs, LocalPod, Ruleset};
use super::table::{PolicyTables, Rulesets};
use super::{Settings, TABLE, conntrack};
use crate::client::{ListOptions, SharedClient, Target};
use crate::model::network_policy::{BY_GROUP, DISABLED_SLICE};
use crate::net::netlink::Notifications;
use crate::net::nft::{self, NFTABLES_GROUP};
use crate::net::peers::plan::IpPeer;
use crate::net::podnet::hooks::PolicyHooks;
use crate::net::podnet::ipam::SharedLeases;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Informers, Object};
use crate::stdx::net::ip::{Family, HasFamily};
use crate::stdx::tasks::blocking::spawn_blocking;

/// How long a new pod waits for a master to list its policies, before the cached ones are used.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a new pod waits for the watch to deliver the listed policies, before its setup is retried.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long after startup pods wait for the caches if no master is reachable. An agent loads them
/// from its disk within this time.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The pods that the kubelet knows.
#[derive(Default)]
struct KubeletPods {
    pods: Vec<Arc<Pod>>,
    is_complete: bool,
}

/// What the last sync left.
#[derive(Default)]
struct AppliedState {
    /// Opened when it is first needed.
    table: Option<PolicyTables>,
    pods: BTreeMap<IpAddr, LocalPod>,
}

/// What is known about changes to the table by other programs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExternalChange {
    None,
    Possible,
    Certain,
}

/// Enforces the policies on this node.
pub(super) struct Enforcer {
    settings: Settings,
    client: SharedClient,
    policies: Informer<NetworkPolicy>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    dependencies: Arc<Mutex<Dependencies>>,
    kubelet_pods: watch::Sender<KubeletPods>,
    leases: SharedLeases,
    /// Locked during a sync, so only on blocking threads.
    applied: Mutex<AppliedState>,
    has_table: AtomicBool,
    /// The netlink port ID of our own transactions.
    own_port: AtomicU32,
    /// Whether the master refused the last list of policies, as one of an older release does.
    is_forbidden: AtomicBool,
    startup_deadline: Instant,
    wake: Arc<Notify>,
    _subscriptions: [Subscription; 3],
}

impl Enforcer {
    pub(super) fn new(
        settings: Settings,
        informers: &Informers,
        leases: SharedLeases,
        has_table: bool,
    ) -> Self {
        let policies: Informer<NetworkPolicy> =
            if settings.disabled { Informer::detached() } else { informers.of() };
        let slices = informers.of::<EndpointSlice>();
        let nodes = informers.of::<Node>();
        slices.add_index(&BY_GROUP);

        let dependencies = Arc::new(Mutex::new(Dependencies::default()));
        let of_slices = dependencies.clone();
        let of_nodes = dependencies.clone();

        let own_name = settings.node_name.clone();
        let stacks = settings.stacks;
        let wake = Arc::new(Notify::new());
        let on_policy = wake.clone();
        let on_slice = wake.clone();
        let on_node = wake.clone();
        let subscriptions = [
            policies.subscribe(move |_| on_policy.notify_one()),
            slices.subscribe(move |event| {
                if event.old_and_new().any(|slice| of_slices.lock().includes(slice)) {
                    on_slice.notify_one();
                }
            }),
            nodes.subscribe(move |event| {
                let addresses =
                    |node: &Arc<Node>| stacks.map(|stack| IpPeer::of(node, stack.cluster));
                let is_used = of_nodes.lock().has_all_nodes
                    || event.newest().is_some_and(|node| node.name() == own_name);
                if is_used && event.old.map(addresses) != event.new.map(addresses) {
                    on_node.notify_one();
                }
            }),
        ];

        Self {
            settings,
            client: informers.client(),
            policies,
            slices,
            nodes,
            dependencies,
            kubelet_pods: watch::Sender::default(),
            leases,
            applied: Mutex::default(),
            has_table: AtomicBool::new(has_table),
            own_port: AtomicU32::new(0),
            is_forbidden: AtomicBool::new(false),
            startup_deadline: Instant::now() + STARTUP_TIMEOUT,
            wake,
            _subscriptions: subscriptions,
        }
    }
}

#[async_trait]
impl PolicyHooks for Enforcer {
    fn is_enabled(&self) -> Option<bool> {
        (self.settings.disabled || self.slices.progress().synced).then(|| !self.is_disabled())
    }

    fn set_pods(&self, pods: Vec<Arc<Pod>>, is_complete: bool) {
        let old = self.kubelet_pods.send_replace(KubeletPods { pods, is_complete });
        if self.policies.is_empty() {
            return;
        }

        let has_same_labels = |(old, new): (&Arc<Pod>, &Arc<Pod>)| {
            old.uid() == new.uid() && old.metadata.labels == new.metadata.labels
        };
        let new = self.kubelet_pods.borrow();
        if old.pods.len() != new.pods.len() || !old.pods.iter().zip(&new.pods).all(has_same_labels)
        {
            self.wake.notify_one();
        }
    }

    fn addresses_changed(&self) {
        if !self.policies.is_empty() {
            self.wake.notify_one();
        }
    }

    async fn wait_for_policies(&self, namespace: &str) -> anyhow::Result<()> {
        if self.is_disabled() {
            return Ok(());
        }

        let target = Target::all(&NetworkPolicy::gvr(), namespace);
        let options = ListOptions::default();
        let list = match timeout(LIST_TIMEOUT, self.client.list(&target, &options)).await {
            Ok(Ok(list)) => list,
            Ok(Err(status)) if status.code == 403 => {
                self.is_forbidden.store(true, Ordering::Relaxed);
                return Ok(());
            }
            Ok(Err(_)) | Err(_) => {
                timeout_at(self.startup_deadline, self.caches_synced()).await.ok();
                return Ok(());
            }
        };
        self.is_forbidden.store(false, Ordering::Relaxed);

        let policies = list.items.iter().filter_map(|item| NetworkPolicy::from_json(item).ok());
        let newest = policies.map(|policy| policy.revision()).max();
        if newest.is_none() && !self.has_table() {
            return Ok(());
        }

        let caught_up = async {
            self.caches_synced().await;
            self.policies.reached(newest.unwrap_or(0)).await;
        };
        timeout(WATCH_TIMEOUT, caught_up)
            .await
            .context("timed out waiting for the network policies")
    }

    fn apply_to_new_pod(&self, namespace: &str) -> anyhow::Result<()> {
        let has_policies = !self.policies.list(namespace).is_empty();
        if !self.are_caches_synced() {
            // The table shows that the cluster had policies when the previous process ended.
            let may_have_policies =
                has_policies || (self.has_table() && !self.is_forbidden.load(Ordering::Relaxed));
            anyhow::ensure!(
                !may_have_policies || self.is_disabled(),
                "the network policies have not been loaded from a master yet"
            );
        } else if has_policies {
            return self.sync(ExternalChange::None);
        }

        self.addresses_changed();
        Ok(())
    }
}

impl Enforcer {
    /// Syncs the table whenever its inputs change, or another program changes it.
    pub(super) async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        if !self.settings.disabled {
            self.policies.synced().await;
        }

        let mut notifications = None;
        let mut change = ExternalChange::None;
        loop {
            let is_enforcing = self.is_enforcing();
            if !is_enforcing {
                notifications = None;
            } else if notifications.is_none() {
                self.caches_synced().await;
                notifications = Some(Notifications::listen(NFTABLES_GROUP)?);
                change = ExternalChange::Possible;
            }

            if is_enforcing || self.has_table() {
                let this = self.clone();
                spawn_blocking(move || this.sync(change)).await??;
            }

            change = tokio::select! {
                () = self.wake.notified() => ExternalChange::None,
                change = self.next_external_change(notifications.as_mut()) => change?,
            };
            if change == ExternalChange::Certain
                && let Some(notifications) = &mut notifications
            {
                notifications.discard_queued();
            }
        }
    }

    async fn next_external_change(
        &self,
        notifications: Option<&mut Notifications>,
    ) -> anyhow::Result<ExternalChange> {
        let Some(notifications) = notifications else { return std::future::pending().await };
        loop {
            let Some(mut batch) = notifications.next().await? else {
                return Ok(ExternalChange::Possible);
            };
            let own_port = self.own_port.load(Ordering::Relaxed);
            if batch.any(|it| it.port != own_port && nft::table_name(it.payload) == Some(TABLE)) {
                return Ok(ExternalChange::Certain);
            }
        }
    }

    fn has_table(&self) -> bool {
        self.has_table.load(Ordering::Relaxed)
    }

    fn is_disabled(&self) -> bool {
        self.settings.disabled || self.slices.get(SYSTEM_NAMESPACE, DISABLED_SLICE).is_some()
    }

    fn is_enforcing(&self) -> bool {
        !self.policies.is_empty() && !self.is_disabled()
    }

    fn are_caches_synced(&self) -> bool {
        let caches = [self.policies.progress(), self.slices.progress(), self.nodes.progress()];
        caches.iter().all(|cache| cache.synced) && self.kubelet_pods.borrow().is_complete
    }

    async fn caches_synced(&self) {
        tokio::join!(self.policies.synced(), self.slices.synced(), self.nodes.synced());
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self.kubelet_pods.subscribe().wait_for(|pods| pods.is_complete).await;
    }

    /// Makes the table match the caches. The cache of policies must have synced.
    fn sync(&self, change: ExternalChange) -> anyhow::Result<()> {
        let mut applied = self.applied.lock();
        let AppliedState { table, pods } = &mut *applied;
        let table = match table {
            Some(table) => table,
            None => table.insert(PolicyTables::open()?),
        };
        self.own_port.store(table.port()?, Ordering::Relaxed);

        if !self.is_enforcing() {
            if self.has_table() {
                table.remove().context("failed to remove network policy rules")?;
                self.has_table.store(false, Ordering::Relaxed);
            }
            pods.clear();
            return Ok(());
        }

        if !self.are_caches_synced() {
            return Ok(());
        }

        match change {
            ExternalChange::None => {}
            ExternalChange::Possible => table.verify(&self.settings),
            ExternalChange::Certain => table.request_replacement(),
        }

        let current = self.local_pods(pods);
        let rulesets = self.plan(&current);
        table.apply(&self.settings, rulesets).context("failed to apply network policies")?;
        if !self.has_table.swap(true, Ordering::Relaxed) {
            // The last policy may have been deleted while the loop saw no table to remove.
            self.wake.notify_one();
        }

        let released: BTreeSet<IpAddr> = pods
            .iter()
            .filter(|(address, old)| current.get(*address).is_none_or(|new| new.uid != old.uid))
            .map(|(address, _)| *address)
            .collect();
        *pods = current;
        if !released.is_empty()
            && let Err(error) = conntrack::delete_connections(&released)
        {
            tracing::warn!(%error, "failed to delete the conntrack entries of deleted pods");
        }
        Ok(())
    }

    /// Returns the pods that have an address. One that was deleted but still runs keeps the labels that
    /// it had in `previous`.
    fn local_pods(&self, previous: &BTreeMap<IpAddr, LocalPod>) -> BTreeMap<IpAddr, LocalPod> {
        let leases = self.leases.lock().clone();
        let kubelet_pods = self.kubelet_pods.borrow().pods.clone();

        let all = previous.values().flat_map(|pod| &pod.object).chain(&kubelet_pods);
        let by_uid: BTreeMap<&str, &Arc<Pod>> = all.map(|pod| (pod.uid(), pod)).collect();

        let pods = leases.into_iter().map(|(address, lease)| {
            let object = by_uid.get(lease.uid.as_str()).map(|pod| Arc::clone(pod));
            (address, LocalPod { uid: lease.uid, namespace: lease.namespace, object })
        });
        pods.collect()
    }

    fn plan(&self, pods: &BTreeMap<IpAddr, LocalPod>) -> Rulesets {
        *self.dependencies.lock() = Dependencies::default();
        let node = self.nodes.get("", &self.settings.node_name);

        // A link cannot turn IPv4 off as it can IPv6, so an IPv6 cluster needs an IPv4 table too.
        let mut rulesets = Rulesets::from([(Family::V4, Ruleset::default())]);
        for stack in self.settings.stacks.iter() {
            let pods = pods.iter().filter(|(address, _)| address.family() == stack.family());
            let inputs = Inputs {
                stack,
                has_cni: self.settings.has_cni,
                policies: &self.policies,
                slices: &self.slices,
                pods: pods.map(|(address, pod)| (*address, pod)).collect(),
                pod_cidr: node.as_ref().and_then(|node| IpPeer::of(node, stack.cluster).range),
                nodes: &self.nodes,
                dependencies: &self.dependencies,
            };
            rulesets.insert(stack.family(), plan::plan(&inputs));
        }

        rulesets
    }
}
