//! Starts the local node: first the network, then the ingress and the kubelet.
//!
//! Servers and agents share this code. They differ only in the API client that they pass in.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Taint};

use super::settings::ClusterSettings;
use super::traffic::{Traffic, TrafficOptions};
use crate::api::context::RequestContext;
use crate::api::kind::Write;
use crate::client::node::SharedNodeStreams;
use crate::client::{SharedClient, User};
use crate::ingress::options::IngressOptions;
use crate::logging::NodeLogs;
use crate::net::options::IpvsScheduler;
use crate::object::Value;
use crate::object::ingress::{NODE_PORTS_ANNOTATION, NodePorts};
use crate::reconcile::{Informer, Informers};
use crate::runtime::kubelet::{Dependencies, Settings};
use crate::runtime::static_pods::{self, ManifestSource};
use crate::stdx::background_job;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::{api, runtime};

/// The configuration and dependencies of a node.
pub struct Options {
    pub name: String,
    pub ip: IpAddr,
    /// The node stores its files in subdirectories of this directory.
    pub data_dir: PathBuf,
    pub docker_host: String,
    /// The port published in the Node object; 0 if the kubelet does not listen.
    pub kubelet_port: u16,
    /// The port of the API server in this process, if any.
    pub api_port: Option<u16>,
    /// Labels to register in addition to the well-known ones.
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    /// The listener of the kubelet port, if it is enabled.
    pub kubelet: Option<runtime::server::listener::Listener>,
    pub kubelet_options: runtime::options::KubeletOptions,
    /// The scheduler, if the Service proxy uses IPVS.
    pub ipvs: Option<IpvsScheduler>,
    /// Whether `--disable network-policy` is set, which only servers know.
    pub disable_network_policy: bool,
    pub ingress: IngressOptions,
    /// Gets the output of the containers while it is started.
    pub logs: NodeLogs,
    pub cluster: ClusterSettings,
    /// The cluster's CA certificate.
    pub ca_pem: String,
    /// A client with the node's identity.
    pub client: SharedClient,
    pub informers: Informers,
    pub clock: SharedClock,
    /// The network and the ingress, if they run already.
    pub traffic: Option<Arc<Traffic>>,
}

impl Options {
    fn for_traffic(&self) -> TrafficOptions {
        TrafficOptions {
            name: self.name.clone(),
            ip: self.ip,
            data_dir: self.data_dir.clone(),
            kubelet_port: self.kubelet_port,
            api_port: self.api_port,
            resolv_conf: self.kubelet_options.resolv_conf.clone(),
            ipvs: self.ipvs,
            disable_network_policy: self.disable_network_policy,
            ingress: self.ingress.clone(),
            cluster: self.cluster.clone(),
            client: self.client.clone(),
            informers: self.informers.clone(),
            clock: self.clock.clone(),
        }
    }
}

/// A running node.
pub struct Started {
    /// Serves logs, exec, port-forward and metrics.
    pub streams: SharedNodeStreams,
    /// The pods of this node, including static ones.
    pub pods: Informer<Pod>,
    traffic: Arc<Traffic>,
}

impl Started {
    /// Waits until the Service proxy has programmed its rules.
    pub async fn ready(&self) {
        self.traffic.network.ready().await;
    }
}

/// Starts the node: networking first, so that no pod runs before the packet filtering rules exist, then
/// the kubelet.
pub async fn start(mut options: Options, tasks: &Tasks) -> anyhow::Result<Started> {
    let traffic = match options.traffic.take() {
        Some(traffic) => traffic,
        None => Arc::new(Traffic::start(&options.for_traffic(), tasks).await?),
    };

    let http = options.ingress.ingress_http_port;
    let https = options.ingress.ingress_https_port;
    let ports = NodePorts { http, https }.to_annotation();
    options.annotations.insert(NODE_PORTS_ANNOTATION.to_owned(), ports);

    let cluster = options.cluster;
    let flags = options.kubelet_options;
    let config = runtime::NodeConfig {
        name: options.name,
        ip: options.ip,
        data_dir: options.data_dir.join("node"),
        cluster_dns: Some(cluster.cluster_dns.into()),
        cluster_domain: cluster.cluster_domain,
        labels: options.labels,
        annotations: options.annotations,
        taints: options.taints,
        port: options.kubelet_port,
        version: crate::object::version::git_version(),
    };

    let engine = Arc::new(runtime::engine::docker::DockerEngine::new(&options.docker_host)?);
    let path = flags.pod_manifest_path.clone();
    let settings = Settings {
        config,
        options: flags,
        storage_dir: options.data_dir.join(runtime::volumes::STORAGE),
        cluster_ca: Some(options.ca_pem),
    };
    let dependencies = Dependencies {
        client: options.client,
        informers: &options.informers,
        engine,
        network: traffic.network.pods(),
        clock: options.clock,
        tasks,
    };
    let node = runtime::Node::new(settings, dependencies)?;

    if let Some(path) = path.as_ref().filter(|path| !path.exists()) {
        tracing::warn!(path = %path.display(), "--pod-manifest-path does not exist yet");
    }
    let path = path.unwrap_or_else(|| options.data_dir.join(static_pods::DIRECTORY));
    let node = node.with_static_pods(ManifestSource { path, prepare: prepare_static_pod });

    node.enable_graceful_shutdown();
    let logs = options.logs;
    logs.collect_container_logs(node.container_logs());
    node.add_metrics(move |out| logs.write_metrics(out));
    // A master has these series on its API port.
    if options.api_port.is_none() {
        node.add_metrics(background_job::write_metrics);
        node.add_metrics(crate::net::floating::metrics::write);
    }

    let streams = node.streams();
    let pods = node.pods();
    super::scrape_targets::add_network_metrics(&node, traffic.ingress.clone());
    if let Some(listener) = options.kubelet {
        node.listen(listener);
    }

    node.with_log_links(runtime::node::log_links::LogLinks::for_data_dir(&options.data_dir))
        .start();
    Ok(Started { streams, pods, traffic })
}

/// Defaults and validates a static pod by the API server's rules, without a master.
fn prepare_static_pod(mut pod: Value) -> Result<Value, String> {
    let kinds = api::resources::all();
    let kind = kinds.iter().find(|kind| kind.gvk.kind == "Pod").ok_or("no Pod kind")?;
    let request = &RequestContext::default();
    let user = &User::default();
    let write = Write { kind, request, user, now: jiff::Timestamp::now(), subresource: "" };

    kind.strategy.default(&mut pod);
    kind.strategy.prepare_create(&write, &mut pod);

    let mut errors = api::metadata::validate_create(kind, &pod);
    errors.extend(kind.strategy.validate_create(&write, &pod));
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    if errors.is_empty() { Ok(pod) } else { Err(errors.join("; ")) }
}
