//! Adapters that keep the released API working.
//!
//! Several released functions take a [`Host`], which has neither flags nor managers. They run with a
//! kubelet that has the default flags, and managers that last as long as the host. Others return the text
//! of an error that is typed inside the crate.

pub(super) mod engine;
pub(super) mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Weak};

use http::{Request, Response};
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::engine::fake::FakeNetwork;
use super::engine::{Container, ContainerSpec, EngineInfo, Image, Security, SharedEngine};
use super::kubelet::families::IpFamilies;
use super::kubelet::{Dependencies, Managers, Settings};
use super::node::cached::cached_node;
use super::options::KubeletOptions;
use super::pod::admission::check_fit;
use super::pod::config_cache::{ConfigCache, ConfigMapsAndSecrets, SourceKind};
use super::pod::container_spec::{ContainerInputs, build_container};
use super::pod::env::{self, DownwardNodeInfo, Snapshot};
use super::pod::env_files::EnvFiles;
use super::pod::etc_files::pod_resolver;
use super::pod::model::{PodContainer, PodModel};
use super::pod::security::{self, Identity};
use super::server::streaming::{forward, netns};
use super::server::{self, LocalNode};
use super::stats::sample::{SampleWithCpuRates, Sampler};
use super::worker::probes::{self, ProbeKind, ProbeTarget, ThresholdTracker};
use super::worker::start_limiter::StartPermit;
use super::worker::{Mailbox, Worker};
use super::{Host, Kubelet, Node, NodeConfig, SharedHost, SharedKubelet, node, stats, volumes};
use crate::client::SharedClient;
use crate::interfaces::compat::impl_released_network;
use crate::interfaces::node::{NodeBody, PortMapping, SandboxNetwork, SharedPodNetwork};
use crate::object::status;
use crate::reconcile::{CacheEntry, EventType, Informer, Informers, Object};
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::to_ipv4;
use crate::stdx::tasks::Tasks;

/// The managers of a host that a caller has built. [`Host`] cannot get a field for them.
struct HostManagers {
    /// The [`ConfigCache::identity`] of the host's cache. Unlike a pointer to the host, it survives a move
    /// and leaves `Arc::get_mut` working.
    owner: Weak<()>,
    managers: Managers,
}

/// The entry of a dropped host is removed when another entry is added.
static HOST_MANAGERS: Mutex<Vec<HostManagers>> = Mutex::new(Vec::new());

fn find_managers(known: &[HostManagers], host: &Host) -> Option<Managers> {
    let owner = host.sources.identity();
    known.iter().find(|entry| entry.owner.ptr_eq(&owner)).map(|entry| entry.managers.clone())
}

fn new_managers(host: &Host) -> Managers {
    Managers::new(host, host.config.data_dir.join(volumes::STORAGE))
}

/// Returns the host's managers for reading: empty ones if nothing has used them yet.
fn current_managers(host: &Host) -> Managers {
    let found = find_managers(&HOST_MANAGERS.lock(), host);
    found.unwrap_or_else(|| new_managers(host))
}

/// Returns a kubelet that shares its managers with all others of this host.
fn kubelet_of(host: &SharedHost) -> SharedKubelet {
    let mut known = HOST_MANAGERS.lock();
    let managers = find_managers(&known, host).unwrap_or_else(|| {
        let managers = new_managers(host);
        known.retain(|entry| entry.owner.strong_count() > 0);
        known.push(HostManagers { owner: host.sources.identity(), managers: managers.clone() });
        managers
    });

    let options = KubeletOptions::default();
    let families = IpFamilies::single(&host.config);
    Arc::new(Kubelet::new(host.clone(), options, families, managers, Informer::detached()))
}

impl Node {
    /// Builds a kubelet without starting it. It shares the Service and Node informers in `informers`.
    /// Fails if the machine's capacity cannot be read.
    pub fn build(
        config: NodeConfig,
        client: SharedClient,
        informers: &Informers,
        engine: SharedEngine,
        network: SharedPodNetwork,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        let dependencies = Dependencies { client, informers, engine, network, clock, tasks };
        Self::new(Settings::new(config), dependencies)
    }
}

impl Worker {
    /// Creates a worker for a pod and its existing containers. If `containers` is `None`, the worker
    /// first lists them from the engine.
    pub fn new(
        host: SharedHost,
        pod: CacheEntry<core::Pod>,
        containers: Option<Vec<Container>>,
    ) -> (Mailbox, Self) {
        Self::for_pod(kubelet_of(&host), pod, containers)
    }
}

impl LocalNode {
    /// Creates an in-process handle to this kubelet's API.
    pub fn new(host: SharedHost) -> Self {
        Self::for_kubelet(kubelet_of(&host))
    }
}

/// Routes a kubelet API request to its handler.
pub async fn handle(
    host: &SharedHost,
    request: Request<NodeBody>,
) -> status::Result<Response<NodeBody>> {
    server::route(&kubelet_of(host), request).await
}

/// Builds `/stats/summary`; `brief` is the `only_cpu_and_memory` parameter.
pub async fn summary(host: &SharedHost, brief: bool) -> serde_json::Value {
    stats::build_summary(&kubelet_of(host), brief).await
}

/// Starts the tasks that register the Node, report its status and renew its Lease.
pub fn start_heartbeats(host: &SharedHost, health: watch::Receiver<Result<(), String>>) {
    node::start_heartbeats(&kubelet_of(host), health);
}

/// Returns the reason and message if the node must reject the pod.
pub fn check_pod_admission(host: &Host, pod: &core::Pod) -> Option<(String, String)> {
    let mut others = current_managers(host).workers.active_pods();
    others.retain(|other| other.uid() != pod.uid());

    let rejection =
        check_fit(pod, &others, &cached_node(host, &KubeletOptions::default())).err()?;
    Some((rejection.reason, rejection.message))
}

/// Builds the spec of one container. Errors use upstream's messages.
pub fn container(
    host: &Host,
    model: &PodModel,
    unit: &PodContainer,
    inputs: &ContainerInputs<'_>,
) -> Result<ContainerSpec, String> {
    let files = EnvFiles::read(model, unit, inputs.volumes).map_err(|error| error.to_string())?;
    build_container(host, &current_managers(host).volumes, model, unit, inputs, &files)
        .map_err(|error| error.to_string())
}

/// Returns a container's environment variables, sorted by name. Errors use upstream's messages.
pub fn environment(
    model: &PodModel,
    unit: &PodContainer,
    snapshot: &Snapshot,
) -> Result<BTreeMap<String, String>, String> {
    env::resolve_environment(model, unit, snapshot, &EnvFiles::default())
        .map_err(|error| error.to_string())
}

impl PodModel {
    /// Returns the `hostPort` mappings of all containers except init containers. An IPv6 `hostIP` counts as
    /// all addresses.
    pub fn host_ports(&self) -> Vec<PortMapping> {
        let ports = self.port_mappings().into_iter().map(|port| PortMapping {
            host_ip: port.host_ip.and_then(to_ipv4).filter(|ip| !ip.is_unspecified()),
            protocol: port.protocol,
            host_port: port.host_port,
            pod_port: port.pod_port,
        });
        ports.collect()
    }
}

/// Generates a pod's `/etc/resolv.conf`. `host` is the content of the node's resolv.conf.
pub fn resolv_conf(
    model: &PodModel,
    cluster_dns: Option<IpAddr>,
    cluster_domain: &str,
    host: &str,
) -> String {
    pod_resolver(model, cluster_dns.as_slice(), cluster_domain, host).into_resolv_conf()
}

/// Resolves a downward API `fieldRef`.
pub fn pod_field(model: &PodModel, path: &str, snapshot: &Snapshot) -> Result<String, String> {
    env::resolve_pod_field(model, path, snapshot).map_err(|error| error.to_string())
}

/// Resolves a `resourceFieldRef`. An unset limit defaults to the pod-level limit, or else to the node's
/// allocatable amount.
pub fn resource_field(
    model: &PodModel,
    unit: &PodContainer,
    field: &core::ResourceFieldSelector,
    node: &DownwardNodeInfo,
) -> Result<String, String> {
    env::resolve_resource_field(model, unit, field, node).map_err(|error| error.to_string())
}

/// Returns the container's user and groups. Fails if they violate `runAsNonRoot`.
pub fn identity(model: &PodModel, unit: &PodContainer, image: &Image) -> Result<Identity, String> {
    security::resolve_identity(model, unit, image).map_err(|error| error.to_string())
}

/// Returns the container's capabilities and its seccomp, AppArmor and SELinux settings.
pub fn security_options(
    model: &PodModel,
    unit: &PodContainer,
    engine: &EngineInfo,
    seccomp_dir: &Path,
) -> Result<Security, String> {
    security::resolve_security_options(model, unit, engine, seccomp_dir)
        .map_err(|error| error.to_string())
}

/// Connects to a loopback port in the network namespace of `pid`, trying IPv4 and then IPv6. The error
/// message matches that of upstream's container runtime.
pub async fn connect(pid: i64, port: u16) -> Result<TcpStream, String> {
    netns::connect_loopback(pid, port).await.map_err(|error| error.to_string())
}

/// Parses a port number, with upstream's error messages.
pub fn parse_port(text: &str) -> Result<u16, String> {
    forward::port_number(text).map_err(|error| error.to_string())
}

impl_released_network!(FakeNetwork);

impl Host {
    pub(crate) fn network(&self) -> &dyn SandboxNetwork {
        &self.network
    }

    pub(crate) fn shared_network(&self) -> Arc<dyn SandboxNetwork> {
        Arc::new(self.network.clone())
    }

    /// Returns the node values that the downward API exposes, with the default flags.
    pub fn downward_api_node_info(&self) -> DownwardNodeInfo {
        DownwardNodeInfo {
            name: self.config.name.clone(),
            ip: self.config.ip.to_string(),
            allocatable: node::allocatable(&self.machine),
        }
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `downward_api_node_info`")]
    pub fn facts(&self) -> DownwardNodeInfo {
        self.downward_api_node_info()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `started_containers`")]
    pub async fn started(
        &self,
        pod: &core::Pod,
        name: &str,
    ) -> super::engine::Result<Vec<Container>> {
        self.started_containers(pod, name).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `record_container_event`")]
    pub fn unit_event(
        &self,
        model: &PodModel,
        unit: &PodContainer,
        kind: EventType,
        reason: &str,
        message: String,
    ) {
        self.record_container_event(model, unit, kind, reason, message);
    }
}

impl ConfigCache {
    /// Returns the given ConfigMaps and Secrets from the cache, waiting for their watches to sync. They
    /// must be registered first.
    pub async fn read(
        &self,
        namespace: &str,
        wanted: &BTreeSet<(SourceKind, String)>,
    ) -> Result<ConfigMapsAndSecrets, String> {
        self.read_synced(namespace, wanted).await.map_err(|error| error.to_string())
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `register`")]
    pub fn hold(&self, uid: &str, namespace: &str, wanted: &BTreeSet<(SourceKind, String)>) {
        self.register(uid, namespace, wanted);
    }
}

impl PodModel {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `was_created`")]
    pub fn was_made(&self, name: &str) -> bool {
        self.was_created(name)
    }
}

impl Sampler {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `sample_with_rates`")]
    pub async fn rated(&self, host: &SharedHost) -> Arc<SampleWithCpuRates> {
        self.sample_with_rates(host).await
    }
}

impl Mailbox {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `is_finished`")]
    pub fn has_left(&self) -> bool {
        self.is_finished()
    }
}

/// Probes periodically until cancelled. Each change of the result is passed to `on_change`, which returns
/// whether to continue.
pub async fn run_periodically(
    host: SharedHost,
    kind: ProbeKind,
    subject: ProbeTarget,
    on_change: impl Fn(bool) -> bool + Send + Sync,
) {
    probes::run_prober(host, Arc::default(), kind, subject, on_change).await;
}

impl ThresholdTracker {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `record`")]
    pub fn take(&mut self, good: bool, probe: &core::Probe) -> Option<bool> {
        self.record(good, probe)
    }
}

impl StartPermit<'_> {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `run`")]
    pub async fn spend<T>(self, work: impl Future<Output = T>) -> T {
        self.run(work).await
    }
}

// The first release derived these, before the type got a field with a lock.
impl std::panic::UnwindSafe for super::worker::Mailbox {}
impl std::panic::RefUnwindSafe for super::worker::Mailbox {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::tests::Fixture;

    #[tokio::test]
    async fn the_managers_of_a_host_outlive_each_call_and_do_not_keep_it_alive() {
        let fixture = Fixture::new();
        let tasks = Tasks::new();
        let host = fixture.unstarted_kubelet_host(&tasks).host.clone();
        let other = fixture.unstarted_kubelet_host(&tasks).host.clone();

        let volumes = Arc::downgrade(&kubelet_of(&host).volumes);
        assert!(!volumes.ptr_eq(&Arc::downgrade(&kubelet_of(&other).volumes)));

        let moved = Arc::new(Arc::into_inner(host).unwrap());
        assert!(volumes.ptr_eq(&Arc::downgrade(&kubelet_of(&moved).volumes)));
        tasks.shutdown().await;
    }
}
