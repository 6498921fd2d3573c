//! Starts the local node: first the network, then the ingress and the kubelet.
//!
//! Servers and agents share this code. They differ only in the API client that they pass in.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Taint};

use super::traffic::{Traffic, TrafficOptions};
use crate::api::kind::Write;
use crate::client::User;
use crate::interfaces::fan_out::{NodeService, NodeServices, StreamingNodeService};
use crate::interfaces::node::SharedNodeStreams;
use crate::model::request_path::{ROUTE_SERVICE, SOCKET_SERVICE};
use crate::model::stack::{git_calls, node_calls};
use crate::model::volume_copies;
use crate::net::options::PodNetworkBackend;
use crate::object::Value;
use crate::object::ingress::{
    ADDRESS_FOR_PODS_ANNOTATION, NODE_PORTS_ANNOTATION, NodePorts, POD_GATEWAY,
};
use crate::observability::logging::NodeLogs;
use crate::reconcile::Informer;
use crate::runtime::images::shared::ImageSharing;
use crate::runtime::kubelet::{Dependencies, Settings};
use crate::runtime::static_pods::{self, ManifestSource};
use crate::stdx::net::ip::HasFamily;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job;
use crate::{api, runtime};

/// The configuration and dependencies of a node.
pub struct Options {
    /// What the kubelet shares with the network and the ingress.
    pub(super) base: TrafficOptions,
    pub docker_host: String,
    /// Labels to register in addition to the well-known ones.
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    /// The listener of the kubelet port, if it is enabled.
    pub kubelet: Option<runtime::server::listener::Listener>,
    pub kubelet_options: runtime::options::KubeletOptions,
    /// Gets the output of the containers while it is started.
    pub logs: NodeLogs,
    /// The cluster's CA certificate.
    pub ca_pem: String,
    /// The network and the ingress, if they run already.
    pub traffic: Option<Arc<Traffic>>,
}

/// A running node.
pub struct Started {
    /// Serves logs, exec, port-forward and metrics.
    pub streams: SharedNodeStreams,
    /// The pods of this node, including static ones.
    pub pods: Informer<Pod>,
    pub(super) images: ImageSharing,
    volumes: Arc<dyn StreamingNodeService>,
    sockets: Arc<dyn NodeService>,
    stacks: Arc<dyn NodeService>,
    git: Arc<dyn NodeService>,
    traffic: Arc<Traffic>,
}

impl Started {
    /// Lets the leader back up, restore and move this node's volumes.
    pub(super) fn serve_volumes(&self, services: &NodeServices) {
        services.insert_streaming(volume_copies::NODE_SERVICE, self.volumes.clone());
    }

    /// Lets the masters read this node's routes and its pods' sockets, and prepare the deployment of stacks.
    pub(super) fn serve_questions(&self, services: &NodeServices) {
        services.insert(ROUTE_SERVICE, Arc::new(self.traffic.ingress.clone()));
        services.insert(SOCKET_SERVICE, self.sockets.clone());
        services.insert(node_calls::NODE_SERVICE, self.stacks.clone());
        services.insert(git_calls::NODE_SERVICE, self.git.clone());
    }

    /// Waits until the Service proxy has programmed its rules.
    pub async fn ready(&self) {
        self.traffic.network.ready().await;
    }
}

/// Tells the leader where this node's ingress listens.
fn ingress_annotations(base: &TrafficOptions) -> [(String, String); 2] {
    let ingress = &base.ingress;
    let ports = NodePorts { http: ingress.ingress_http_port, https: ingress.ingress_https_port };

    let family = base.cluster.stacks.primary().family();
    let address = match ingress.ingress_bind_address.filter(|it| !it.is_unspecified()) {
        Some(address) => address.to_string(),
        None if base.cluster.pod_network != PodNetworkBackend::Cni => POD_GATEWAY.to_owned(),
        None => base.ips.get(family).unwrap_or(base.ips.primary()).to_string(),
    };

    [
        (NODE_PORTS_ANNOTATION.to_owned(), ports.to_annotation()),
        (ADDRESS_FOR_PODS_ANNOTATION.to_owned(), address),
    ]
}

/// Starts the node: networking first, so that no pod runs before the packet filtering rules exist, then
/// the kubelet.
pub async fn start(mut options: Options, tasks: &Tasks) -> anyhow::Result<Started> {
    let base = options.base;
    let traffic = match options.traffic.take() {
        Some(traffic) => traffic,
        None => Arc::new(Traffic::start(&base, tasks).await?),
    };

    runtime::volumes::pool::start(&base.data_dir).await?;
    options.annotations.extend(ingress_annotations(&base));

    let cluster = base.cluster;
    let flags = options.kubelet_options;
    let config = runtime::NodeConfig {
        name: base.name,
        ips: base.ips,
        data_dir: base.data_dir.join("node"),
        cluster_dns: Some(cluster.stacks.map(|stack| stack.dns)),
        cluster_domain: cluster.cluster_domain,
        labels: options.labels,
        annotations: options.annotations,
        taints: options.taints,
        port: base.kubelet_port,
        version: crate::object::version::git_version(),
    };

    let engine = Arc::new(runtime::engine::docker::DockerEngine::new(&options.docker_host)?);
    let path = flags.pod_manifest_path.clone();
    let settings = Settings {
        config,
        options: flags,
        storage_dir: base.data_dir.join(runtime::volumes::STORAGE),
        cluster_ca: Some(options.ca_pem),
    };
    let dependencies = Dependencies {
        client: base.client,
        informers: &base.informers,
        engine,
        network: traffic.network.pods(),
        clock: base.clock,
        tasks,
    };
    let node = runtime::Node::new(settings, dependencies)?;

    if let Some(path) = path.as_ref().filter(|path| !path.exists()) {
        tracing::warn!(path = %path.display(), "--pod-manifest-path does not exist yet");
    }
    let path = path.unwrap_or_else(|| base.data_dir.join(static_pods::DIRECTORY));
    let node = node.with_static_pods(ManifestSource { path, prepare: prepare_static_pod });

    node.enable_graceful_shutdown();
    node.manage_kernel_settings();
    node.show_host_health();
    let logs = options.logs;
    logs.collect_container_logs(node.container_logs());
    node.add_metrics(move |out| logs.write_metrics(out));
    // A master has these series on its API port.
    if base.api_port.is_none() {
        add_process_metrics(&node);
    }

    let streams = node.streams();
    let pods = node.pods();
    let volumes = node.volume_service();
    let sockets = node.socket_service();
    let stacks = node.stack_service();
    let git = node.git_service(&options.docker_host);
    let images = node.share_images();
    super::scrape_targets::add_network_metrics(&node, traffic.ingress.clone());
    if let Some(listener) = options.kubelet {
        node.listen(listener);
    }

    node.with_log_links(runtime::node::log_links::LogLinks::for_data_dir(&base.data_dir)).start();
    Ok(Started { streams, pods, images, volumes, sockets, stacks, git, traffic })
}

fn add_process_metrics(node: &runtime::Node) {
    node.add_metrics(background_job::write_metrics);
    node.add_metrics(crate::cli::process::log_output::write_metrics);
    node.add_metrics(crate::model::health_checks::write_metrics);
    node.add_metrics(crate::net::floating::metrics::write);
}

/// Defaults and validates a static pod by the API server's rules, without a master.
fn prepare_static_pod(mut pod: Value) -> Result<Value, String> {
    let kinds = api::resources::all();
    let kind = kinds.iter().find(|kind| kind.gvk.kind == "Pod").ok_or("no Pod kind")?;
    let user = &User::default();
    let write = Write { user, now: jiff::Timestamp::now(), subresource: "" };

    kind.strategy.default(&mut pod);
    kind.strategy.prepare_create(&write, &mut pod);

    let mut errors = api::metadata::validate_create(kind, &pod);
    errors.extend(kind.strategy.validate_create(&write, &pod));
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    if errors.is_empty() { Ok(pod) } else { Err(errors.join("; ")) }
}
