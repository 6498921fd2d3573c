//! The kubelet: runs the pods bound to this node on a container engine and reports their status.
//!
//! | module | purpose |
//! |---|---|
//! | [`kubelet`] | the sync loop: dispatches pod updates and engine events to workers |
//! | [`worker`] | one worker per pod: plans and runs operations, probes and hooks; reports status |
//! | [`pod`] | pod admission, and the translation of a pod spec into container specs |
//! | [`engine`] | the container engine trait, with Docker and fake implementations |
//! | [`images`] | image pulls and the embedded images |
//! | [`volumes`], `csi` | the volume manager and CSI drivers |
//! | `cgroups`, `eviction` | the pod cgroup hierarchy; eviction under resource pressure |
//! | `static_pods`, `devices` | pods from manifest files; device plugins |
//! | `shutdown` | graceful node shutdown |
//! | [`node`] | the Node object and its Lease, log files for collectors, host cleanup |
//! | [`server`] | the kubelet API: logs, exec, attach, port-forward |
//! | [`stats`] | resource usage and metrics |
//!
//! No essential state lives only in memory. Container [`labels`] record the pod and attempt, so a
//! restarted process adopts running containers.

pub(crate) mod cgroups;
pub(crate) mod csi;
pub(crate) mod devices;
pub mod engine;
pub(crate) mod eviction;
pub mod images;
pub mod kubelet;
mod managers;
pub mod node;
pub(crate) mod options;
pub mod pod;
pub mod server;
pub(crate) mod shutdown;
pub(crate) mod static_pods;
pub mod stats;
pub mod volumes;
pub mod worker;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use parking_lot::RwLock;

use crate::client::SharedClient;
use crate::client::node::SharedPodNetwork;
use crate::reconcile::{EventType, Informer, Object, Recorder};
use crate::stdx::clock::SharedClock;
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::Tasks;
use engine::{Container, EngineInfo, SharedEngine, State};
use pod::config_cache;
use pod::model::{PodContainer, PodModel};
use worker::start_limiter;

pub use kubelet::Node;

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::{
    engine::{docker, fake},
    images::embedded as carried,
    node::cleanup as leftovers,
    pod::{
        admission, config_cache as sources, container_spec as assemble, env, etc_files as files,
        model as pods, resources, security,
    },
    server::{listener, logs, streaming},
    worker::{hooks, http_get as httpget, plan, probes, start_limiter as turns, status},
};

/// The Docker labels that the kubelet sets on containers.
pub mod labels {
    /// The name of the node that created the container. Only containers with this label are managed.
    pub const NODE: &str = "io.clusterd.node";
    /// The pod's uid.
    pub const POD_UID: &str = "io.kubernetes.pod.uid";
    /// The pod's name.
    pub const POD_NAME: &str = "io.kubernetes.pod.name";
    /// The pod's namespace.
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    /// The container's name; [`SANDBOX_NAME`] for a sandbox.
    pub const CONTAINER: &str = "io.kubernetes.container.name";
    /// The container name of a sandbox, as in upstream's dockershim.
    pub const SANDBOX_NAME: &str = "POD";
    /// The id of the container's sandbox, as in upstream's dockershim.
    pub const SANDBOX_ID: &str = "io.kubernetes.sandbox.id";
    /// The restart count of the container or sandbox.
    pub const ATTEMPT: &str = "io.clusterd.attempt";
    /// A hash of the container's spec, used to detect changes.
    pub const HASH: &str = "io.clusterd.hash";
    /// The `imageID` to report in the container's status.
    pub const IMAGE: &str = "io.clusterd.image";
    /// The termination grace period in seconds, used if the pod object no longer exists.
    pub const GRACE: &str = "io.clusterd.grace-seconds";
    /// Present if the mounts that ask for it are recursively read-only.
    pub(crate) const RECURSIVE_READ_ONLY: &str = "io.clusterd.recursive-read-only";
}

/// The kubelet's configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name.
    pub name: String,
    /// The node's internal IP.
    pub ip: IpAddr,
    /// The kubelet's root directory, which holds pod directories and volumes.
    pub data_dir: PathBuf,
    /// The IP of the cluster DNS Service, if any.
    pub cluster_dns: Option<IpAddr>,
    /// The cluster's DNS domain, such as "cluster.local".
    pub cluster_domain: String,
    /// Node labels in addition to the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Annotations of the node.
    pub annotations: BTreeMap<String, String>,
    /// Taints the node registers with.
    pub taints: Vec<core::Taint>,
    /// The kubelet port reported in the Node's status.
    pub port: u16,
    /// `status.nodeInfo.kubeletVersion`, such as "v1.36.2+clusterd.0.2.0.1a2b3c4".
    pub version: String,
}

impl NodeConfig {
    /// Returns the directory of the pod with this uid.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.data_dir.join("pods").join(uid)
    }
}

/// The machine's capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The number of logical CPUs.
    pub cpus: i64,
    /// Bytes of memory.
    pub memory: i64,
    /// The size in bytes of the filesystem that holds the data directory.
    pub disk: i64,
    /// The lowest `oom_score_adj` that this process is allowed to set.
    pub oom_floor: i64,
}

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
    /// Returns the node values that the downward API exposes.
    pub fn downward_api_node_info(&self) -> pod::env::DownwardNodeInfo {
        pod::env::DownwardNodeInfo {
            name: self.config.name.clone(),
            ip: self.config.ip.to_string(),
            allocatable: self.allocatable(),
        }
    }

    /// Returns the instances of a pod's container (one per restart) that were started, oldest first. It
    /// queries the engine, because a client may have seen a pod status that this node's informer has not
    /// received yet.
    pub async fn started_containers(
        &self,
        pod: &core::Pod,
        name: &str,
    ) -> engine::Result<Vec<Container>> {
        let mut found = self.engine.list(labels::POD_UID, pod.uid()).await?;
        found.retain(|one| {
            let is_named = one.labels.get(labels::CONTAINER).is_some_and(|label| label == name);
            is_named
                && match &one.state {
                    State::Created => false,
                    State::Running { .. } => true,
                    State::Exited { started_at, .. } => started_at.is_some(),
                }
        });
        found.sort_stable_by_key(worker::plan::attempt_of);
        Ok(found)
    }

    /// Records an event about the node.
    pub(crate) fn record_node_event(&self, kind: EventType, reason: &str, message: &str) {
        let name = &self.config.name;
        let regarding = core::ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: Some(name.clone()),
            uid: Some(name.clone()),
            ..Default::default()
        };
        self.recorder.event(&regarding, kind, reason, message);
    }

    /// Records an event about a pod.
    pub fn pod_event(&self, model: &PodModel, kind: EventType, reason: &str, message: String) {
        self.recorder.event(&pod_object_reference(model, None), kind, reason, message);
    }

    /// Records an event about a container of a pod.
    pub fn record_container_event(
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

/// Returns the tracing span that adds a pod's "namespace/name" to every log line inside it.
///
/// The span's field is called `key` because the JSON log format uses `name` for the span's own name.
fn pod_span(namespace: &str, name: &str) -> tracing::Span {
    tracing::info_span!(parent: None, "pod", key = %format_args!("{namespace}/{name}"))
}

/// Like [`pod_span`], for a deleted pod of which only the uid is known.
fn orphan_span(uid: &str) -> tracing::Span {
    tracing::info_span!(parent: None, "pod", %uid)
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

// Former names, kept for compatibility.
impl Host {
    #[doc(hidden)]
    pub fn facts(&self) -> pod::env::DownwardNodeInfo {
        self.downward_api_node_info()
    }

    #[doc(hidden)]
    pub async fn started(&self, pod: &core::Pod, name: &str) -> engine::Result<Vec<Container>> {
        self.started_containers(pod, name).await
    }

    #[doc(hidden)]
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
