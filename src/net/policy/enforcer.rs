//! Keeps the policy table in line with the policies and pods, and holds new pods back until it is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::dependencies::Dependencies;
use super::plan::{self, Inputs, LocalPod, Ruleset};
use super::table::{PolicyTables, Rulesets};
use super::{Settings, TABLE, confinement, conntrack};
use crate::client::{ListOptions, SharedClient, Target};
use crate::model::confinement::{LABEL, is_confined};
use crate::model::network_policy::{
    BY_GROUP, DISABLED_SLICE, HOSTS_GROUP, Protocol, RECOGNIZE_PODS_SLICE,
};
use crate::net::IpStack;
use crate::net::netlink::Notifications;
use crate::net::nft::{self, NFTABLES_GROUP};
use crate::net::own_addresses::OwnAddresses;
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
    /// Only the confined namespaces, so that it is empty in most clusters.
    confined: Informer<Namespace>,
    own_addresses: watch::Receiver<OwnAddresses>,
    dependencies: Arc<Mutex<Dependencies>>,
    kubelet_pods: watch::Sender<KubeletPods>,
    leases: SharedLeases,
    /// Locked during a sync, so only on blocking threads.
    applied: Mutex<AppliedState>,
    has_table: AtomicBool,
    /// The netlink port ID of our own transactions.
    own_port: AtomicU32,
    startup_deadline: Instant,
    wake: Arc<Notify>,
    _subscriptions: [Subscription; 4],
}

impl Enforcer {
    pub(super) fn new(
        settings: Settings,
        informers: &Informers,
        leases: SharedLeases,
        own_addresses: watch::Receiver<OwnAddresses>,
        has_table: bool,
    ) -> Self {
        let policies: Informer<NetworkPolicy> =
            if settings.disabled { Informer::detached() } else { informers.of() };
        let confined: Informer<Namespace> = match settings.disabled {
            true => Informer::detached(),
            false => informers.selected(&format!("{LABEL}=true"), ""),
        };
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
        let on_namespace = wake.clone();
        let on_slice = wake.clone();
        let on_node = wake.clone();
        let subscriptions = [
            policies.subscribe(move |_| on_policy.notify_one()),
            confined.subscribe(move |_| on_namespace.notify_one()),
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
            confined,
            own_addresses,
            dependencies,
            kubelet_pods: watch::Sender::default(),
            leases,
            applied: Mutex::default(),
            has_table: AtomicBool::new(has_table),
            own_port: AtomicU32::new(0),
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
        if !self.is_enforcing() {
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
        if self.is_enforcing() {
            self.wake.notify_one();
        }
    }

    async fn wait_for_policies(&self, namespace: &str) -> anyhow::Result<()> {
        if self.is_disabled() {
            return Ok(());
        }

        let waits = tokio::join!(
            self.wait_for_listed_policies(namespace),
            self.wait_for_confinement(namespace)
        );
        waits.0.and(waits.1)
    }

    fn apply_to_new_pod(&self, namespace: &str) -> anyhow::Result<()> {
        let has_policies =
            !self.policies.list(namespace).is_empty() || self.may_be_confined(namespace);
        if !self.are_caches_synced() {
            // The table shows that the cluster had policies when the previous process ended.
            let may_have_policies = has_policies || self.has_table();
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

    fn may_be_confined(&self, namespace: &str) -> bool {
        let is_confined = match self.confined.progress().synced {
            true => self.confined.get("", namespace).is_some(),
            // The leader publishes the hosts whenever a namespace is confined.
            false => {
                !self.slices.progress().synced
                    || self.slices.count_by_index(&BY_GROUP, HOSTS_GROUP) > 0
            }
        };
        is_confined && !self.is_disabled()
    }

    fn confinement_allows(
        &self,
        namespace: &str,
        target: SocketAddr,
        protocol: Protocol,
        is_routed_here: bool,
    ) -> bool {
        let Some(namespace) = self.confined.get("", namespace) else { return false };
        // No pod can connect in a family that the cluster lacks.
        let Some(stack) = self.settings.stacks.get(target.family()) else { return false };

        let pods = self.local_pods(&BTreeMap::new());
        let own_addresses = self.own_addresses.borrow().clone();
        let dependencies = Mutex::default();
        let inputs = self.inputs(stack, &pods, &own_addresses, &dependencies);
        confinement::allows(&inputs, &namespace, target, protocol, is_routed_here)
    }
}

impl Enforcer {
    /// Waits until the cache has the policies that a master lists for a namespace.
    async fn wait_for_listed_policies(&self, namespace: &str) -> anyhow::Result<()> {
        let target = Target::all(&NetworkPolicy::gvr(), namespace);
        let options = ListOptions::default();
        let Ok(Ok(list)) = timeout(LIST_TIMEOUT, self.client.list(&target, &options)).await else {
            timeout_at(self.startup_deadline, self.caches_synced()).await.ok();
            return Ok(());
        };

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

    /// Waits until the cache knows that a namespace is confined, if a master says so.
    async fn wait_for_confinement(&self, name: &str) -> anyhow::Result<()> {
        let target = Target::object(&Namespace::gvr(), "", name);
        let Ok(Ok(object)) = timeout(LIST_TIMEOUT, self.client.get(&target)).await else {
            // If the cache has not synced by then, `apply_to_new_pod` refuses the pod.
            timeout_at(self.startup_deadline, self.confined.synced()).await.ok();
            return Ok(());
        };

        let namespace = Namespace::from_value(object)?;
        let caught_up = async {
            self.confined.synced().await;
            if is_confined(&namespace.metadata) {
                self.caches_synced().await;
                self.confined.reached(namespace.revision()).await;
            }
        };
        timeout(WATCH_TIMEOUT, caught_up)
            .await
            .context("timed out waiting for the list of confined namespaces")
    }

    /// Syncs the table whenever its inputs change, or another program changes it.
    pub(super) async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        if !self.settings.disabled {
            tokio::join!(self.policies.synced(), self.confined.synced(), self.slices.synced());
        }

        let mut own_addresses = self.own_addresses.clone();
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
                Ok(()) = own_addresses.changed() => ExternalChange::None,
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
        let has_rules = !self.policies.is_empty()
            || !self.confined.is_empty()
            || self.slices.get(SYSTEM_NAMESPACE, RECOGNIZE_PODS_SLICE).is_some();
        has_rules && !self.is_disabled()
    }

    fn are_caches_synced(&self) -> bool {
        let caches = [
            self.policies.progress(),
            self.confined.progress(),
            self.slices.progress(),
            self.nodes.progress(),
        ];
        caches.iter().all(|cache| cache.synced) && self.kubelet_pods.borrow().is_complete
    }

    async fn caches_synced(&self) {
        tokio::join!(
            self.policies.synced(),
            self.confined.synced(),
            self.slices.synced(),
            self.nodes.synced()
        );
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self.kubelet_pods.subscribe().wait_for(|pods| pods.is_complete).await;
    }

    /// Makes the table match the caches. The caches that [`Self::is_enforcing`] reads must have synced.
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
        let own_addresses = self.own_addresses.borrow().clone();

        // A link cannot turn IPv4 off as it can IPv6, so an IPv6 cluster needs an IPv4 table too.
        let mut rulesets = Rulesets::from([(Family::V4, Ruleset::default())]);
        for stack in self.settings.stacks.iter() {
            let inputs = self.inputs(stack, pods, &own_addresses, &self.dependencies);
            rulesets.insert(stack.family(), plan::plan(&inputs));
        }

        rulesets
    }

    fn inputs<'a>(
        &'a self,
        stack: IpStack,
        pods: &'a BTreeMap<IpAddr, LocalPod>,
        own_addresses: &'a OwnAddresses,
        dependencies: &'a Mutex<Dependencies>,
    ) -> Inputs<'a> {
        let node = self.nodes.get("", &self.settings.node_name);
        let pods = pods.iter().filter(|(address, _)| address.family() == stack.family());

        Inputs {
            stack,
            cluster_dns: self.settings.cluster_dns.get(stack.family()).unwrap_or(stack.dns),
            has_cni: self.settings.has_cni,
            policies: &self.policies,
            slices: &self.slices,
            confined: &self.confined,
            own_addresses,
            pods: pods.map(|(address, pod)| (*address, pod)).collect(),
            pod_cidr: node.and_then(|node| IpPeer::of(&node, stack.cluster).range),
            nodes: &self.nodes,
            dependencies,
        }
    }
}
