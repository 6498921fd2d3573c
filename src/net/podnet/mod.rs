//! The pod network: sets up each pod's interface, address and routes, like a CNI plugin.
//!
//! Every step is idempotent. The kubelet calls `attach` again after a restart, and an interrupted attach
//! is repaired by repeating it. All state is in the kernel and in the IPAM lease files.

pub(super) mod attached;
pub(crate) mod changes;
pub(crate) mod connection;
pub(crate) mod diversion;
pub mod docker_user;
pub(super) mod forwarding;
pub(super) mod hairpin;
pub(super) mod hooks;
pub mod host;
pub(crate) mod ipam;
pub(super) mod ipv6;
pub mod links;
pub(super) mod observed;
pub(super) mod repairs;
pub(super) mod routes;
pub mod tunnel;
mod veth;

pub(super) use ipv6::disable_ipv6;
pub(super) use veth::in_namespace;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::interfaces::node::{PodRef, PortMapping, SandboxNetwork};
use crate::object::annotations::STACK_LABEL;
use crate::reconcile::Object;
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};
use crate::stdx::tasks::blocking::spawn_blocking;

use attached::{AttachedPod, AttachedPods};
use hooks::{PolicyHooks, ResolverHooks};
use ipam::{Allocator, PodLease, SharedLeases, recorded_addresses};
use links::{Links, is_pod_link_name, naming_address, pod_link_name};
use veth::VethPair;

/// How long pod network setup waits for the node's pod CIDR before it fails and is retried.
const POD_CIDR_TIMEOUT: Duration = Duration::from_secs(30);

/// The network parameters of this node's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodSubnets {
    /// The node's pod CIDRs, in the order of the cluster's families. The second can be added later.
    pub ranges: DualStack<IpCidr>,
    /// The MTU of pod interfaces.
    pub mtu: u32,
}

impl PodSubnets {
    pub(crate) fn gateway(self, family: Family) -> Option<IpAddr> {
        gateway_of(self.ranges.get(family)?)
    }
}

/// Returns the pod gateway address, which is the first host address of the pod CIDR.
pub(crate) fn gateway_of(range: IpCidr) -> Option<IpAddr> {
    range.nth(1)
}

/// The pod network of this node.
#[derive(Clone)]
pub struct Network {
    /// Locked during writes to the disk, so only on blocking threads.
    ipam: Arc<Mutex<Allocator>>,
    leases: SharedLeases,
    subnet: watch::Receiver<Option<PodSubnets>>,
    /// Notified when the host port mappings change.
    ports_changed: Arc<Notify>,
    /// The UIDs of the node's pods that belong to stacks.
    stack_pods: Arc<Mutex<BTreeSet<String>>>,
    pub(super) attached: Arc<AttachedPods>,
    pub(super) policies: Option<Arc<dyn PolicyHooks>>,
    pub(super) resolvers: Option<Arc<dyn ResolverHooks>>,
    pub(super) is_confined: bool,
}

impl Network {
    /// Restores state from the lease files in `directory` and from the existing links.
    pub fn restore(
        directory: &Path,
        links: &mut Links,
        subnet: watch::Receiver<Option<PodSubnets>>,
    ) -> anyhow::Result<Self> {
        let mut live = Vec::new();
        for link in links.links()? {
            if !is_pod_link_name(&link.name) {
                continue;
            }

            if PodLease::from_label(&link.alias).is_some() {
                let addresses = recorded_addresses(&link).into_iter();
                live.extend(addresses.map(|address| (address, link.alias.clone())));
            } else {
                // This veth is left over from a pod network setup that was interrupted before it set the
                // interface alias.
                links.remove_link(&link.name)?;
            }
        }

        let ipam = Allocator::open(directory, &live)?;
        tracing::info!(addresses = ipam.leases().len(), "pod network initialized");

        Ok(Self {
            leases: ipam.shared.clone(),
            ipam: Arc::new(Mutex::new(ipam)),
            subnet,
            ports_changed: Arc::default(),
            stack_pods: Arc::default(),
            attached: Arc::default(),
            policies: None,
            resolvers: None,
            is_confined: false,
        })
    }

    /// Returns a pod network that only passes on the addresses of pods that CNI plug-ins have attached.
    pub(super) fn external() -> Self {
        Self {
            ipam: Arc::default(),
            leases: Arc::default(),
            subnet: watch::channel(None).1,
            ports_changed: Arc::default(),
            stack_pods: Arc::default(),
            attached: Arc::default(),
            policies: None,
            resolvers: None,
            is_confined: false,
        }
    }

    /// Replaces the addresses of a network from [`Self::external`].
    pub(super) fn set_external_leases(&self, leases: BTreeMap<IpAddr, PodLease>) {
        let old_ports = Family::ALL.map(|family| self.host_ports_in(family));
        *self.leases.lock() = leases;

        if let Some(policies) = &self.policies {
            policies.addresses_changed();
        }
        if Family::ALL.map(|family| self.host_ports_in(family)) != old_ports {
            self.ports_changed.notify_one();
        }
    }

    /// Returns a pod network that applies a pod's policies before it creates the pod's link.
    pub(super) fn with_policies(self, policies: Arc<dyn PolicyHooks>) -> Self {
        Self { policies: Some(policies), ..self }
    }

    /// Returns a pod network that gives the pods of stacks Docker's resolver.
    pub(super) fn with_resolvers(self, resolvers: Arc<dyn ResolverHooks>) -> Self {
        Self { resolvers: Some(resolvers), ..self }
    }

    pub(super) fn leases(&self) -> SharedLeases {
        self.leases.clone()
    }

    /// Returns the host port mappings of the pods that have an address of `family`, each with that address.
    pub(crate) fn host_ports_in(&self, family: Family) -> Vec<(IpAddr, PortMapping)> {
        let all = self.leases.lock();
        let leases = all.iter().filter(|(address, _)| address.family() == family);
        leases
            .flat_map(|(address, lease)| lease.ports.iter().map(|port| (*address, port.clone())))
            .collect()
    }

    /// Whether the pod with this address belongs to a stack.
    pub(super) fn is_of_stack(&self, address: IpAddr) -> bool {
        let leases = self.leases.lock();
        leases.get(&address).is_some_and(|lease| self.stack_pods.lock().contains(&lease.uid))
    }

    fn set_stack_pods(&self, pods: &[Arc<Pod>]) {
        let of_stacks = pods.iter().filter(|pod| pod.label(STACK_LABEL).is_some());
        let uids = BTreeSet::from_iter(of_stacks.map(|pod| pod.uid().to_owned()));

        let before = std::mem::replace(&mut *self.stack_pods.lock(), uids.clone());
        if before != uids {
            self.ports_changed.notify_one();
        }
    }

    /// Waits until the host ports may have changed.
    pub(crate) async fn host_ports_changed(&self) {
        self.ports_changed.notified().await;
    }

    async fn wait_for_subnets(&self) -> anyhow::Result<PodSubnets> {
        let mut subnets = self.subnet.clone();
        let known = tokio::time::timeout(POD_CIDR_TIMEOUT, subnets.wait_for(Option::is_some));
        let known = known.await.context("the node has no pod CIDR yet (spec.podCIDR)")?;
        known.ok().and_then(|subnets| *subnets).context("the pod network is shutting down")
    }

    fn attach_blocking(
        &self,
        pod: &PodRef,
        path: &Path,
        ports: &[PortMapping],
        subnets: PodSubnets,
    ) -> anyhow::Result<DualStack<IpAddr>> {
        let netns = File::open(path).with_context(|| format!("open {}", path.display()))?;
        let inode = netns.metadata()?.ino();

        let mut links = Links::open()?;
        for family in subnets.ranges.families().iter() {
            if let Err(error) = docker_user::ForwardRules::of(family).ensure_before_pod() {
                tracing::warn!(
                    "failed to add iptables rules; pod traffic may be dropped: {error:#}"
                );
            }
        }

        self.attached.forget(&pod.uid);
        let lease = PodLease::new(pod, inode, ports);
        let addresses = self.reuse_or_allocate_addresses(&mut links, subnets.ranges, &lease)?;
        let pair = VethPair { addresses, subnets, netns: &netns };
        let result = self
            .ensure_pod_veth_pair(&mut links, pod, &pair)
            .and_then(|()| pair.configure(&mut links, &lease));
        let link = match result {
            Ok(link) => link,
            Err(error) => {
                // Remove the partly configured link, but keep the addresses for the pod's next attempt.
                links.remove_link(&pair.name())?;
                return Err(error.context(format!("connect pod {}/{}", pod.namespace, pod.name)));
            }
        };

        self.attached.insert(AttachedPod {
            link,
            lease,
            netns: path.to_owned(),
            addresses,
            subnets,
        });
        self.attach_resolver(pod, addresses, netns);
        if !ports.is_empty() {
            self.ports_changed.notify_one();
        }

        tracing::debug!(pod = %pod.name, namespace = %pod.namespace, %addresses, "set up pod network");
        Ok(addresses)
    }

    /// Gives the pod of a stack Docker's resolver. Blocks.
    pub(super) fn attach_resolver(&self, pod: &PodRef, addresses: DualStack<IpAddr>, netns: File) {
        if let Some(resolvers) = &self.resolvers
            && let Err(error) = resolvers.attach(&pod.uid, addresses, netns)
        {
            // Most pods of a stack never use the address.
            tracing::warn!(pod = %pod.name, namespace = %pod.namespace, "127.0.0.11 will not answer: {error:#}");
        }
    }

    /// Applies the pod's policies and creates its veth pair, unless that exists.
    fn ensure_pod_veth_pair(
        &self,
        links: &mut Links,
        pod: &PodRef,
        pair: &VethPair<'_>,
    ) -> anyhow::Result<()> {
        if links.link(&pair.name())?.is_some() {
            return Ok(());
        }

        if let Some(policies) = &self.policies {
            policies.apply_to_new_pod(&pod.namespace)?;
        }
        pair.create(links)
    }

    /// Returns the pod's existing addresses if its network namespace is unchanged, even if the node has
    /// gained a family since. Otherwise allocates new ones. They are in the order of `ranges`.
    fn reuse_or_allocate_addresses(
        &self,
        links: &mut Links,
        ranges: DualStack<IpCidr>,
        lease: &PodLease,
    ) -> anyhow::Result<DualStack<IpAddr>> {
        let existing = {
            let ipam = self.ipam.lock();
            ipam.of(&lease.uid).map(|(addresses, existing)| (addresses, existing.netns))
        };

        match existing {
            Some((addresses, netns)) if netns == lease.netns => {
                for address in addresses.iter() {
                    self.ipam.lock().renew(address, lease.clone())?;
                }

                let primary = addresses.get(ranges.primary().family());
                let ordered = DualStack::first_of_each(primary.into_iter().chain(addresses.iter()));
                return Ok(ordered.unwrap_or(addresses));
            }
            // The pod has a new sandbox.
            Some((addresses, _)) => self.release(links, addresses)?,
            None => {}
        }

        Ok(self.ipam.lock().allocate(ranges, lease)?)
    }

    /// Removes a pod's link and frees its addresses.
    fn release(&self, links: &mut Links, addresses: DualStack<IpAddr>) -> anyhow::Result<()> {
        links.remove_link(&pod_link_name(naming_address(addresses)))?;

        for address in addresses.iter() {
            // First, because the next pod may get the address at once.
            if let Some(resolvers) = &self.resolvers {
                resolvers.detach(address);
            }
            self.ipam.lock().release(address)?;
        }
        Ok(())
    }

    fn detach_blocking(&self, uid: &str) -> anyhow::Result<()> {
        let existing =
            self.ipam.lock().of(uid).map(|(addresses, lease)| (addresses, lease.ports.len()));
        let Some((addresses, ports)) = existing else { return Ok(()) };

        self.attached.forget(uid);
        self.release(&mut Links::open()?, addresses)?;

        if let Some(policies) = &self.policies {
            policies.addresses_changed();
        }
        if ports > 0 {
            self.ports_changed.notify_one();
        }

        tracing::debug!(uid, %addresses, "removed pod veth and released pod IP");
        Ok(())
    }
}

#[async_trait]
impl SandboxNetwork for Network {
    fn is_confined(&self) -> bool {
        self.is_confined
    }

    async fn attach(
        &self,
        pod: &PodRef,
        netns: &Path,
        ports: &[PortMapping],
    ) -> anyhow::Result<Vec<IpAddr>> {
        let subnets = self.wait_for_subnets().await?;

        let this = self.clone();
        let pod = pod.clone();
        let netns = netns.to_owned();
        let ports = ports.to_vec();
        let addresses =
            spawn_blocking(move || this.attach_blocking(&pod, &netns, &ports, subnets)).await??;

        Ok(addresses.iter().collect())
    }

    async fn detach(&self, uid: &str) -> anyhow::Result<()> {
        let this = self.clone();
        let uid = uid.to_owned();
        spawn_blocking(move || this.detach_blocking(&uid)).await?
    }

    async fn list(&self) -> Vec<String> {
        let leases = self.leases.lock();
        let mut seen = BTreeSet::new();
        let uids = leases.values().map(|lease| &lease.uid);
        uids.filter(|uid| seen.insert(*uid)).cloned().collect()
    }

    fn set_pods(&self, pods: Vec<Arc<Pod>>, is_complete: bool) {
        self.set_stack_pods(&pods);
        if let Some(resolvers) = &self.resolvers {
            resolvers.set_pods(&pods);
        }
        if let Some(policies) = &self.policies {
            policies.set_pods(pods, is_complete);
        }
    }

    async fn prepare(&self, pod: &PodRef) -> anyhow::Result<()> {
        match &self.policies {
            Some(policies) => policies.wait_for_policies(&pod.namespace).await,
            None => Ok(()),
        }
    }
}
