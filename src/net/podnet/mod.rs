//! The pod network: sets up each pod's interface, address and routes, like a CNI plugin.
//!
//! Every step is idempotent. The kubelet calls `attach` again after a restart, and an interrupted attach
//! is repaired by repeating it. All state is in the kernel and in the IPAM lease files.

pub mod connection;
pub mod docker_user;
pub(super) mod hooks;
pub mod host;
pub mod ipam;
pub mod links;
pub mod tunnel;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::sync::{Notify, watch};

use crate::client::node::{PodAddresses, PodNetwork, PodRef, PortMapping};
use crate::stdx::cidr::Cidr;

use hooks::{PolicyHooks, ResolverHooks};
use ipam::{Ipam, Lease};
use links::{LinkMonitor, Links, POD_INTERFACE, address_of_link, host_mac, pod_link, pod_mac};

/// How long pod network setup waits for the node's pod CIDR before it fails and is retried.
const POD_CIDR_TIMEOUT: Duration = Duration::from_secs(30);
/// How long pod network setup waits for the next netlink notification while the pod's veth is not yet up.
const LINK_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The network parameters of this node's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodSubnet {
    /// The node's pod CIDR.
    pub range: Cidr,
    /// The MTU of pod interfaces.
    pub mtu: u32,
}

/// Returns the pod gateway address, which is the first host address of the pod CIDR.
pub fn gateway(range: Cidr) -> Option<Ipv4Addr> {
    range.nth(1)
}

/// The pod network of this node.
#[derive(Clone)]
pub struct Network {
    ipam: Arc<Mutex<Ipam>>,
    subnet: watch::Receiver<Option<PodSubnet>>,
    /// Notified when the host port mappings change.
    ports_changed: Arc<Notify>,
    pub(super) policies: Option<Arc<dyn PolicyHooks>>,
    pub(super) resolvers: Option<Arc<dyn ResolverHooks>>,
}

impl Network {
    /// Restores state from the lease files in `directory` and from the existing links. `subnet` is set
    /// once the node has a pod CIDR.
    pub fn open(
        directory: &Path,
        links: &mut Links,
        subnet: watch::Receiver<Option<PodSubnet>>,
    ) -> anyhow::Result<Self> {
        let mut live = Vec::new();
        for link in links.links()? {
            let Some(address) = address_of_link(&link.name) else { continue };
            if Lease::from_label(&link.alias).is_some() {
                live.push((address, link.alias));
            } else {
                // This veth is left over from a pod network setup that was interrupted before it set the
                // interface alias.
                links.remove_link(&link.name)?;
            }
        }

        let ipam = Ipam::open(directory, &live)?;
        tracing::info!(pods = ipam.leases().len(), "pod network initialized");

        let ipam = Arc::new(Mutex::new(ipam));
        Ok(Self { ipam, subnet, ports_changed: Arc::default(), policies: None, resolvers: None })
    }

    /// Returns a pod network that only passes on the addresses of pods that CNI plug-ins have attached.
    pub(super) fn external() -> Self {
        Self {
            ipam: Arc::new(Mutex::new(Ipam::external(BTreeMap::new()))),
            subnet: watch::channel(None).1,
            ports_changed: Arc::default(),
            policies: None,
            resolvers: None,
        }
    }

    /// Replaces the addresses of a network from [`Self::external`].
    pub(super) fn set_external_leases(&self, leases: BTreeMap<Ipv4Addr, Lease>) {
        let old_ports = self.host_ports();
        *self.ipam.lock() = Ipam::external(leases);

        if let Some(policies) = &self.policies {
            policies.addresses_changed();
        }
        if self.host_ports() != old_ports {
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

    pub(super) fn ipam(&self) -> Arc<Mutex<Ipam>> {
        self.ipam.clone()
    }

    /// Returns all host port mappings, each with its pod's IP.
    pub fn host_ports(&self) -> Vec<(Ipv4Addr, PortMapping)> {
        let ipam = self.ipam.lock();
        let leases = ipam.leases().iter();
        leases
            .flat_map(|(address, lease)| lease.ports.iter().map(|port| (*address, port.clone())))
            .collect()
    }

    /// Waits until the result of [`Network::host_ports`] may have changed.
    pub async fn host_ports_changed(&self) {
        self.ports_changed.notified().await;
    }

    async fn wait_for_subnet(&self) -> anyhow::Result<PodSubnet> {
        let mut subnet = self.subnet.clone();
        let known = tokio::time::timeout(POD_CIDR_TIMEOUT, subnet.wait_for(Option::is_some));
        let known = known.await.context("the node has no pod CIDR yet (spec.podCIDR)")?;
        known.ok().and_then(|subnet| *subnet).context("the pod network is shutting down")
    }

    fn attach_blocking(
        &self,
        pod: &PodRef,
        path: &Path,
        ports: &[PortMapping],
        subnet: PodSubnet,
    ) -> anyhow::Result<Ipv4Addr> {
        let PodSubnet { range, mtu } = subnet;
        let netns = File::open(path).with_context(|| format!("open {}", path.display()))?;
        let inode = netns.metadata()?.ino();
        let gateway = self::gateway(range).context("the node's pod CIDR is too small")?;

        let mut links = Links::open()?;
        if let Err(error) = docker_user::ensure_before_pod() {
            tracing::warn!("failed to add iptables rules; pod traffic may be dropped: {error:#}");
        }

        let lease = Lease::new(pod, inode, ports);
        let address = self.reuse_or_allocate_address(&mut links, range, &lease)?;
        let result =
            self.ensure_pod_veth_pair(&mut links, pod, address, mtu, &netns).and_then(|()| {
                configure_pod_veth_pair(&mut links, &lease, address, gateway, mtu, &netns)
            });
        if let Err(error) = result {
            // Remove the partly configured link, but keep the address for the pod's next attempt.
            links.remove_link(&pod_link(address))?;
            return Err(error.context(format!("connect pod {}/{}", pod.namespace, pod.name)));
        }

        self.attach_resolver(pod, address, netns);
        if !ports.is_empty() {
            self.ports_changed.notify_one();
        }

        tracing::debug!(pod = %pod.name, namespace = %pod.namespace, %address, "set up pod network");
        Ok(address)
    }

    /// Gives the pod of a stack Docker's resolver. Blocks.
    pub(super) fn attach_resolver(&self, pod: &PodRef, address: Ipv4Addr, netns: File) {
        if let Some(resolvers) = &self.resolvers
            && let Err(error) = resolvers.attach(&pod.uid, address, netns)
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
        address: Ipv4Addr,
        mtu: u32,
        netns: &File,
    ) -> anyhow::Result<()> {
        if links.link(&pod_link(address))?.is_some() {
            return Ok(());
        }

        if let Some(policies) = &self.policies {
            policies.apply_to_new_pod(&pod.namespace)?;
        }
        Ok(links.add_pod_pair(address, mtu, netns.as_fd())?)
    }

    /// Returns the pod's existing IP if its network namespace is unchanged, and otherwise allocates a new
    /// IP.
    fn reuse_or_allocate_address(
        &self,
        links: &mut Links,
        range: Cidr,
        lease: &Lease,
    ) -> anyhow::Result<Ipv4Addr> {
        let existing = {
            let ipam = self.ipam.lock();
            ipam.of(&lease.uid).map(|(address, existing)| (address, existing.netns))
        };

        match existing {
            Some((address, netns)) if netns == lease.netns => {
                self.ipam.lock().renew(address, lease.clone())?;
                return Ok(address);
            }
            Some((address, _)) => {
                // The pod has a new sandbox. Release the old sandbox's link and address.
                links.remove_link(&pod_link(address))?;
                self.release(address)?;
            }
            None => {}
        }

        Ok(self.ipam.lock().allocate(range, lease.clone())?)
    }

    fn release(&self, address: Ipv4Addr) -> anyhow::Result<()> {
        // First, because the next pod may get the address at once.
        if let Some(resolvers) = &self.resolvers {
            resolvers.detach(address);
        }
        self.ipam.lock().release(address)?;
        Ok(())
    }

    fn detach_blocking(&self, uid: &str) -> anyhow::Result<()> {
        let existing =
            self.ipam.lock().of(uid).map(|(address, lease)| (address, lease.ports.len()));
        let Some((address, ports)) = existing else { return Ok(()) };

        Links::open()?.remove_link(&pod_link(address))?;
        self.release(address)?;

        if let Some(policies) = &self.policies {
            policies.addresses_changed();
        }
        if ports > 0 {
            self.ports_changed.notify_one();
        }

        tracing::debug!(uid, %address, "removed pod veth and released pod IP");
        Ok(())
    }
}

#[async_trait]
impl PodNetwork for Network {
    async fn attach(
        &self,
        pod: &PodRef,
        netns: &Path,
        ports: &[PortMapping],
    ) -> anyhow::Result<PodAddresses> {
        let subnet = self.wait_for_subnet().await?;

        let this = self.clone();
        let pod = pod.clone();
        let netns = netns.to_owned();
        let ports = ports.to_vec();
        let address =
            tokio::task::spawn_blocking(move || this.attach_blocking(&pod, &netns, &ports, subnet))
                .await??;

        Ok(PodAddresses { ips: vec![IpAddr::V4(address)] })
    }

    async fn detach(&self, uid: &str) -> anyhow::Result<()> {
        let this = self.clone();
        let uid = uid.to_owned();
        tokio::task::spawn_blocking(move || this.detach_blocking(&uid)).await?
    }

    async fn list(&self) -> Vec<String> {
        self.ipam.lock().leases().values().map(|lease| lease.uid.clone()).collect()
    }

    fn set_pods(&self, pods: Vec<Arc<Pod>>, is_complete: bool) {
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

/// Turns IPv6 off on the host's end of a pod's link. Otherwise the pod could reach the host at its
/// link-local address, which no policy filters.
pub(super) fn disable_ipv6(link: &str) {
    // The file does not exist if the kernel has no IPv6.
    if let Err(error) = std::fs::write(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"), "1")
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(link, %error, "failed to disable IPv6 on a pod's link");
    }
}

/// Configures both ends of the pod's veth pair.
fn configure_pod_veth_pair(
    links: &mut Links,
    lease: &Lease,
    address: Ipv4Addr,
    gateway: Ipv4Addr,
    mtu: u32,
    netns: &File,
) -> anyhow::Result<()> {
    let name = pod_link(address);
    disable_ipv6(&name);

    let link = links.link(&name)?.with_context(|| format!("link {name} disappeared"))?;
    links.set_mtu(&link, mtu)?;
    links.configure_pod_link(&link, &lease.label())?;

    links.add_address(link.index, gateway)?;
    links.add_neighbour(link.index, address, pod_mac(address))?;
    links.add_route(Cidr::new(address, 32), link.index, None, Some(gateway))?;

    let mut monitor = LinkMonitor::open()?;
    in_namespace(netns, || configure_pod_netns(address, gateway, mtu))??;

    // The veth end that came up first drops packets until the kernel sees a carrier from the other end.
    let running = links.link(&name)?.is_some_and(|link| link.running);
    if !running && !monitor.wait_running(link.index, LINK_UP_TIMEOUT)? {
        tracing::warn!(link = %name, "timed out waiting for pod link to come up");
    }
    Ok(())
}

/// Blocks while `work` runs on a new thread, so that no pooled thread is left in the namespace.
pub(super) fn in_namespace<T: Send>(
    netns: &File,
    work: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("netns".to_owned());
        let thread = builder.spawn_scoped(scope, || -> io::Result<T> {
            move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(work())
        })?;
        thread.join().map_err(|_| io::Error::other("the thread in a pod's namespace panicked"))?
    })
}

/// Configures the pod's namespace: loopback, address, gateway neighbour and default route.
fn configure_pod_netns(address: Ipv4Addr, gateway: Ipv4Addr, mtu: u32) -> anyhow::Result<()> {
    let mut links = Links::open()?;
    let all = links.links()?;
    for link in &all {
        if link.name == "lo" || link.name == POD_INTERFACE {
            links.up(link.index, &link.name)?;
        }
    }

    let link = all.iter().find(|link| link.name == POD_INTERFACE);
    let link = link.with_context(|| format!("the pod has no {POD_INTERFACE}"))?;
    links.set_mtu(link, mtu)?;

    links.add_address(link.index, address)?;
    links.add_neighbour(link.index, gateway, host_mac(address))?;
    links.add_route(Cidr::new(gateway, 32), link.index, None, None)?;
    links.add_route(Cidr::new(Ipv4Addr::UNSPECIFIED, 0), link.index, Some(gateway), None)?;
    Ok(())
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::PodSubnet as Place;
