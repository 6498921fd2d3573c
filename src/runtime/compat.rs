//! Adapters that keep the released API working.
//!
//! Several released functions take a [`Host`], which has neither flags nor managers. They run with a
//! kubelet that has the default flags.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use http::{Request, Response};
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::engine::{self, Container, ContainerSpec, SharedEngine};
use super::kubelet::{Dependencies, Settings};
use super::node::cached::cached_node;
use super::options::KubeletOptions;
use super::pod::admission::check_fit;
use super::pod::config_cache::{ConfigCache, SourceKind};
use super::pod::container_spec::{ContainerInputs, build_container};
use super::pod::env::DownwardNodeInfo;
use super::pod::model::{PodContainer, PodModel};
use super::server::{self, LocalNode};
use super::stats::sample::{SampleWithCpuRates, Sampler};
use super::volumes::state::Manager;
use super::worker::probes::ThresholdTracker;
use super::worker::registry::PodRegistry;
use super::worker::start_limiter::StartPermit;
use super::worker::{Mailbox, Worker};
use super::{Host, Kubelet, Node, NodeConfig, SharedHost, SharedKubelet, node, stats, volumes};
use crate::client::SharedClient;
use crate::client::node::{NodeBody, SharedPodNetwork};
use crate::object::Status;
use crate::reconcile::{CacheEntry, EventType, Informer, Informers, Object};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// The kubelets of the hosts that callers have built themselves. The workers of one host must share their
/// managers, and [`Host`] cannot get a field for them.
static KUBELETS: Mutex<Vec<Weak<Kubelet>>> = Mutex::new(Vec::new());

fn find_kubelet(kubelets: &[Weak<Kubelet>], host: &Host) -> Option<SharedKubelet> {
    kubelets.iter().filter_map(Weak::upgrade).find(|kubelet| std::ptr::eq(&*kubelet.host, host))
}

/// Returns the host's kubelet, which lives for as long as a worker or another task uses it.
fn kubelet_of(host: &SharedHost) -> SharedKubelet {
    let mut kubelets = KUBELETS.lock();
    if let Some(kubelet) = find_kubelet(&kubelets, host) {
        return kubelet;
    }

    let storage_dir = host.config.data_dir.join(volumes::STORAGE);
    let options = KubeletOptions::default();
    let kubelet = Arc::new(Kubelet::new(host.clone(), options, storage_dir, Informer::detached()));

    kubelets.retain(|known| known.strong_count() > 0);
    kubelets.push(Arc::downgrade(&kubelet));
    kubelet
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
) -> Result<Response<NodeBody>, Status> {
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
    let kubelet = find_kubelet(&KUBELETS.lock(), host);
    let mut others = match kubelet {
        Some(kubelet) => kubelet.workers.active_pods(),
        None => PodRegistry::new(host.pods.clone(), host.clock.clone()).active_pods(),
    };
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
    let kubelet = find_kubelet(&KUBELETS.lock(), host);
    match kubelet {
        Some(kubelet) => build_container(host, &kubelet.volumes, model, unit, inputs),
        None => build_container(host, &Manager::default(), model, unit, inputs),
    }
}

impl Host {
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
    pub async fn started(&self, pod: &core::Pod, name: &str) -> engine::Result<Vec<Container>> {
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
