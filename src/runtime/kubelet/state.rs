//! The state that all tasks of one kubelet share.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::confinement;
use crate::model::container_logs::ContainerLogs;
use crate::model::health_checks::HostHealth;
use crate::object::quantity::Quantity;
use crate::reconcile::{EventType, Informer, Informers};
use crate::runtime::cgroups::CgroupManager;
use crate::runtime::credentials::NodeCredentials;
use crate::runtime::devices::DeviceManager;
use crate::runtime::engine::{EngineFeatures, Limitation};
use crate::runtime::eviction::EvictionManager;
use crate::runtime::node::cri_logs::CriLogs;
use crate::runtime::node::resources::allocatable;
use crate::runtime::options::KubeletOptions;
use crate::runtime::pod::env::DownwardNodeInfo;
use crate::runtime::pod::shims::{ShimGrouping, Shims};
use crate::runtime::server::streaming::first_attach::FirstAttaches;
use crate::runtime::shutdown::ShutdownState;
use crate::runtime::static_pods::StaticPods;
use crate::runtime::stats::ephemeral_cache::EphemeralUsageCache;
use crate::runtime::volumes::state::Manager as VolumeManager;
use crate::runtime::worker::registry::PodRegistry;
use crate::runtime::{Host, SharedHost};

/// A Prometheus job, and the function that appends its metrics.
pub(in crate::runtime) struct JobMetrics {
    pub job: &'static str,
    pub write: Box<dyn Fn(&mut String) + Send + Sync>,
}

/// A kubelet's host, flags and node-wide managers.
///
/// It dereferences to its [`Host`]. A function that needs no flag and no manager takes only that. The
/// managers' types name no `Kubelet`: the code that combines several of them is in free functions.
pub(in crate::runtime) struct Kubelet {
    pub host: SharedHost,
    pub options: KubeletOptions,

    pub cgroups: Arc<CgroupManager>,
    pub devices: Arc<DeviceManager>,
    pub eviction: Arc<EvictionManager>,
    pub shutdown: Arc<ShutdownState>,
    pub static_pods: Arc<StaticPods>,
    pub volumes: Arc<VolumeManager>,
    /// The pods that have a worker.
    pub workers: Arc<PodRegistry>,

    /// All Nodes. On an agent they have only the fields of `client::node_feed::projection`.
    pub cluster_nodes: Informer<core::Node>,
    /// The engine's configuration, read when the kubelet last connected to it.
    pub engine_features: Mutex<EngineFeatures>,
    /// Notified on any sign that the engine may be stopping.
    pub engine_in_doubt: Notify,
    /// The ids of the containers that have ended while the engine did not answer.
    pub ended_containers: Mutex<BTreeSet<String>>,
    pub shims: Shims,
    pub first_attaches: FirstAttaches,
    pub credentials: NodeCredentials,
    pub ephemeral_usage: Arc<EphemeralUsageCache>,
    /// Each appends the metrics of another component of the node to `/metrics`.
    pub other_metrics: Mutex<Vec<JobMetrics>>,
    cri_logs: OnceLock<CriLogs>,
    pub(super) host_health: OnceLock<HostHealth>,
    node_status_changed: Arc<Notify>,
}

pub(in crate::runtime) type SharedKubelet = Arc<Kubelet>;

impl Deref for Kubelet {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}

impl Kubelet {
    /// Creates the managers and starts no task. `storage_dir` holds the `local-path` volumes.
    pub fn new(
        host: SharedHost,
        options: KubeletOptions,
        storage_dir: PathBuf,
        informers: &Informers,
    ) -> Self {
        let confined = informers.selected(&format!("{}=true", confinement::LABEL), "");
        let shims = Shims::new(options.shim_grouping, confined);
        let node_status_changed = Arc::new(Notify::new());
        let workers = Arc::new(PodRegistry::new(host.pods.clone(), host.clock.clone()));

        Self {
            host,
            options,
            cgroups: Arc::default(),
            devices: Arc::new(DeviceManager::new(node_status_changed.clone())),
            eviction: Arc::default(),
            shutdown: Arc::default(),
            static_pods: Arc::default(),
            volumes: Arc::new(VolumeManager::new(storage_dir)),
            workers,
            cluster_nodes: informers.of(),
            engine_features: Mutex::default(),
            engine_in_doubt: Notify::new(),
            ended_containers: Mutex::default(),
            shims,
            first_attaches: FirstAttaches::default(),
            credentials: NodeCredentials::default(),
            ephemeral_usage: Arc::default(),
            other_metrics: Mutex::default(),
            cri_logs: OnceLock::new(),
            host_health: OnceLock::new(),
            node_status_changed,
        }
    }

    /// Returns the CPU, memory, ephemeral storage and number of pods that pods may request in total.
    pub fn allocatable(&self) -> BTreeMap<String, Quantity> {
        allocatable(&self.machine, &self.options)
    }

    /// Returns the node values that the downward API exposes.
    pub fn downward_api_node_info(&self) -> DownwardNodeInfo {
        DownwardNodeInfo {
            name: self.config.name.clone(),
            ip: self.config.ips.to_string(),
            allocatable: self.allocatable(),
        }
    }

    /// Records the engine's configuration, and warns once about each setting that breaks pods.
    pub fn set_engine_features(&self, features: EngineFeatures) {
        if self.options.shim_grouping == ShimGrouping::Node && !features.has_shim_groups {
            let message = "--shim-grouping node has no effect: it needs Docker 24 or later";
            tracing::warn!("{message}");
            self.record_node_event(EventType::Warning, "ShimGroupingIgnored", message);
        }

        let found = features.limitations.clone();
        let known = std::mem::replace(&mut *self.engine_features.lock(), features).limitations;

        for limitation in found.into_iter().filter(|limitation| !known.contains(limitation)) {
            // Few containers are affected by the others, so they get the event instead.
            if matches!(limitation, Limitation::Snap | Limitation::RemappedUsers) {
                tracing::warn!("{limitation}");
                let message = limitation.to_string();
                self.record_node_event(EventType::Warning, "UnsupportedDocker", &message);
            }
        }
    }

    /// Returns the directory of images and writable layers; empty until the engine has been reached.
    pub fn image_directory(&self) -> PathBuf {
        let own = self.engine_features.lock().image_directory.clone();
        own.unwrap_or_else(|| self.engine_info.read().root.clone().into())
    }

    /// Offers the containers' logs to collectors in the CRI format.
    pub fn start_cri_logs(&self, logs: ContainerLogs) {
        let directory = self.config.data_dir.join("cri-logs");
        self.cri_logs
            .get_or_init(|| CriLogs::start(directory, logs, self.clock.clone(), &self.tasks));
    }

    /// Returns `None` if the node does not publish its containers' logs.
    pub fn cri_logs(&self) -> Option<&CriLogs> {
        self.cri_logs.get()
    }

    /// Returns the results of the checks that the Node shows.
    pub fn host_health(&self) -> &HostHealth {
        self.host_health.get_or_init(HostHealth::default)
    }

    /// Triggers a node status update without waiting for the next heartbeat.
    pub fn request_node_status_update(&self) {
        self.node_status_changed.notify_one();
    }

    pub async fn node_status_update_requested(&self) {
        self.node_status_changed.notified().await;
    }
}
