//! The kubelet's node-wide managers and flags.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cgroups::CgroupManager;
use super::devices::{self, DeviceManager};
use super::engine::{EngineFeatures, Limitation};
use super::eviction::EvictionManager;
use super::node::cri_logs::CriLogs;
use super::options::KubeletOptions;
use super::shutdown::ShutdownState;
use super::static_pods::StaticPods;
use super::{Host, Node};
use crate::model::container_logs::ContainerLogs;
use crate::reconcile::{EventType, Informer};

/// The kubelet's node-wide managers, kept out of the public [`Host`] struct.
#[derive(Default)]
pub(crate) struct Managers {
    options: OnceLock<KubeletOptions>,
    cgroups: CgroupManager,
    devices: DeviceManager,
    eviction: EvictionManager,
    shutdown: ShutdownState,
    static_pods: StaticPods,
    engine_features: Mutex<EngineFeatures>,
    cri_logs: OnceLock<CriLogs>,
    node_status_changed: Notify,
    cluster_nodes: OnceLock<Informer<core::Node>>,
}

impl Host {
    pub(crate) fn options(&self) -> &KubeletOptions {
        self.sources.managers.options.get_or_init(KubeletOptions::default)
    }

    pub(crate) fn cgroups(&self) -> &CgroupManager {
        &self.sources.managers.cgroups
    }

    pub(crate) fn devices(&self) -> &DeviceManager {
        &self.sources.managers.devices
    }

    pub(crate) fn eviction(&self) -> &EvictionManager {
        &self.sources.managers.eviction
    }

    pub(crate) fn shutdown(&self) -> &ShutdownState {
        &self.sources.managers.shutdown
    }

    pub(crate) fn static_pods(&self) -> &StaticPods {
        &self.sources.managers.static_pods
    }

    /// The engine's configuration, read when the kubelet last connected to it.
    pub(super) fn engine_features(&self) -> &Mutex<EngineFeatures> {
        &self.sources.managers.engine_features
    }

    /// Records the engine's configuration, and warns once about each setting that breaks pods.
    pub(super) fn set_engine_features(&self, features: EngineFeatures) {
        let found = features.limitations.clone();
        let known = std::mem::replace(&mut *self.engine_features().lock(), features).limitations;

        for limitation in found.into_iter().filter(|limitation| !known.contains(limitation)) {
            // Few containers are affected by this one, so they get the event instead.
            if limitation != Limitation::IgnoresFileCapabilities {
                tracing::warn!("{limitation}");
                let message = limitation.to_string();
                self.record_node_event(EventType::Warning, "UnsupportedDocker", &message);
            }
        }
    }

    /// Returns the directory of images and writable layers; empty until the engine has been reached.
    pub(crate) fn image_directory(&self) -> PathBuf {
        let own = self.engine_features().lock().image_directory.clone();
        own.unwrap_or_else(|| self.engine_info.read().root.clone().into())
    }

    /// Offers the containers' logs to collectors in the CRI format.
    pub(super) fn start_cri_logs(&self, logs: ContainerLogs) {
        let directory = self.config.data_dir.join("cri-logs");
        let cri_logs = &self.sources.managers.cri_logs;
        cri_logs.get_or_init(|| CriLogs::start(directory, logs, self.clock.clone(), &self.tasks));
    }

    /// Returns `None` if the node does not publish its containers' logs.
    pub(super) fn cri_logs(&self) -> Option<&CriLogs> {
        self.sources.managers.cri_logs.get()
    }

    pub(super) fn set_cluster_nodes(&self, nodes: Informer<core::Node>) {
        self.sources.managers.cluster_nodes.get_or_init(|| nodes);
    }

    /// Returns all Nodes. On an agent they have only the fields of `client::node_feed::projection`.
    pub(super) fn cluster_nodes(&self) -> Vec<Arc<core::Node>> {
        self.sources.managers.cluster_nodes.get().map(|nodes| nodes.list("")).unwrap_or_default()
    }

    /// Triggers a node status update without waiting for the next heartbeat.
    pub(crate) fn request_node_status_update(&self) {
        self.sources.managers.node_status_changed.notify_one();
    }

    pub(super) async fn node_status_update_requested(&self) {
        self.sources.managers.node_status_changed.notified().await;
    }

    /// Returns the reason and message if a shutdown, resource pressure or a lack of devices forbids a new
    /// pod.
    pub(crate) fn check_node_admission(&self, pod: &core::Pod) -> Option<(String, String)> {
        let rejection = self.shutdown().check_admission();
        let rejection = rejection.or_else(|| self.eviction().check_admission(pod));
        rejection.or_else(|| devices::check_admission(self, pod))
    }
}

impl Node {
    /// Sets the kubelet's flags. Call it before [`Node::start`].
    pub(crate) fn set_options(&self, options: KubeletOptions) {
        self.host.sources.managers.options.get_or_init(|| options);
    }
}
