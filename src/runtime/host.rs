//! The kubelet's connections to the API, the container engine and the pod network, and their caches.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use parking_lot::RwLock;

use super::config::{Machine, NodeConfig};
use super::engine::{self, Container, EngineInfo, SharedEngine, State};
use super::pod::config_cache;
use super::pod::model::{PodContainer, PodModel};
use super::worker::attempt::attempt_of;
use super::worker::start_limiter;
use super::{images, labels, stats};
use crate::client::SharedClient;
use crate::interfaces::node::SharedPodNetwork;
use crate::reconcile::{EventType, Informer, Object, Recorder};
use crate::stdx::clock::SharedClock;
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::Tasks;

/// The clients, caches and configuration shared by all parts of the kubelet.
pub struct Host {
    /// The kubelet's configuration.
    pub config: NodeConfig,
    /// An API client with this node's identity.
    pub client: SharedClient,
    /// The container engine.
    pub engine: SharedEngine,
    /// Attaches sandboxes to the pod network.
    pub network: SharedPodNetwork,
    /// The source of wall-clock and monotonic time.
    pub clock: SharedClock,
    /// The supervisor of the kubelet's tasks.
    pub tasks: Tasks,
    /// Records events about pods and the node.
    pub recorder: Recorder,
    /// The cache of ConfigMaps and Secrets that pods refer to.
    pub sources: config_cache::ConfigCache,
    /// The informer for all Services.
    pub services: Informer<core::Service>,
    /// The pods bound to this node, with static pods in place of their mirror pods.
    pub pods: Informer<core::Pod>,
    /// An informer that has this node's Node. Other Nodes in it are ignored.
    pub nodes: Informer<core::Node>,
    /// Image pull locks and backoff.
    pub images: images::Images,
    /// Limits concurrent sandbox and container starts.
    pub turns: start_limiter::StartLimiter,
    /// The machine's capacity.
    pub machine: Machine,
    /// The container engine's version and capabilities, read when the kubelet last connected to it.
    pub engine_info: RwLock<EngineInfo>,
    /// Samples the resource usage of the node and its pods.
    pub stats: stats::sample::Sampler,
}

/// A reference-counted [`Host`].
pub type SharedHost = Arc<Host>;

impl Host {
    /// Returns the instances of a pod's container (one per restart) that were started, oldest first. It
    /// queries the engine, because a client may have seen a pod status that this node's informer has not
    /// received yet.
    pub(crate) async fn started_containers(
        &self,
        pod: &core::Pod,
        name: &str,
    ) -> engine::Result<Vec<Container>> {
        let mut found = self.engine.list(labels::POD_UID, pod.uid()).await?;
        found.retain(|container| {
            container.labels.get(labels::CONTAINER).is_some_and(|label| label == name)
                && has_started(container)
        });

        found.sort_stable_by_key(attempt_of);
        Ok(found)
    }

    /// Records an event about the node.
    pub(crate) fn record_node_event(&self, kind: EventType, reason: &str, message: &str) {
        let name = &self.config.name;
        // As upstream, the name stands in for the UID until the node is registered.
        let uid = self.nodes.get("", name).and_then(|node| node.metadata.uid.clone());
        let regarding = core::ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(name.clone()),
            uid: uid.or_else(|| Some(name.clone())),
            ..Default::default()
        };

        self.recorder.event(&regarding, kind, reason, message);
    }

    /// Records an event about a pod.
    pub(crate) fn pod_event(
        &self,
        model: &PodModel,
        kind: EventType,
        reason: &str,
        message: String,
    ) {
        self.recorder.event(&pod_object_reference(model, None), kind, reason, message);
    }

    /// Records an event about a container of a pod.
    pub(crate) fn record_container_event(
        &self,
        model: &PodModel,
        unit: &PodContainer,
        kind: EventType,
        reason: &str,
        message: String,
    ) {
        self.recorder.event(&pod_object_reference(model, Some(unit)), kind, reason, message);
    }
}

fn has_started(container: &Container) -> bool {
    match &container.state {
        State::Created => false,
        State::Running { .. } => true,
        State::Exited { started_at, .. } => started_at.is_some(),
    }
}

fn pod_object_reference(model: &PodModel, unit: Option<&PodContainer>) -> core::ObjectReference {
    let metadata = &model.pod.metadata;
    core::ObjectReference {
        api_version: Some("v1".to_owned()),
        field_path: unit.map(PodContainer::field_path),
        kind: Some("Pod".to_owned()),
        name: Some(model.pod.name().to_owned()),
        namespace: Some(model.pod.namespace().to_owned()),
        resource_version: metadata.resource_version.clone(),
        uid: Some(model.pod.uid().to_owned()),
    }
}
