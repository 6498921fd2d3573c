//! Starts the node of this machine: its network first, then the pods.
//!
//! Why one function for both roles: the node beside a master and the one of an agent are the same
//! thing; they differ only in the way to the API, which is a client here.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Taint;

use super::settings::Cluster;
use crate::client::SharedClient;
use crate::client::node::SharedNodeStreams;
use crate::reconcile::Informers;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::{net, runtime};

/// What one node is made from.
pub struct Plan {
    /// The Node object's name.
    pub name: String,
    /// Its address.
    pub ip: IpAddr,
    /// `DATA`; the node keeps its files in folders below it.
    pub data_dir: PathBuf,
    /// The container engine.
    pub docker_host: String,
    /// The port that the Node object names; 0 where nothing listens.
    pub kubelet_port: u16,
    /// Labels to register with, beyond the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Annotations to register with.
    pub annotations: BTreeMap<String, String>,
    /// Taints to register with.
    pub taints: Vec<Taint>,
    /// What serves the kubelet's port, if anything.
    pub kubelet: Option<runtime::listener::Listener>,
    /// The cluster.
    pub cluster: Cluster,
    /// The API, as this node.
    pub client: SharedClient,
    /// The copies that its network reads.
    pub informers: Informers,
    /// Time.
    pub clock: SharedClock,
}

/// A node that runs.
pub struct Started {
    /// The way to its logs, exec and the like.
    pub streams: SharedNodeStreams,
    network: net::Network,
}

impl Started {
    /// Waits until Services answer on this node.
    pub async fn ready(&self) {
        self.network.ready().await;
    }
}

/// Starts the node: its network first, so that nothing of a pod ever leaves the host unguarded.
pub async fn start(plan: Plan, tasks: &Tasks) -> anyhow::Result<Started> {
    let cluster = plan.cluster;
    let config = net::Config {
        node_name: plan.name.clone(),
        cluster_cidr: cluster.cluster_cidr,
        service_cidr: cluster.service_cidr,
        cluster_dns: cluster.cluster_dns,
        cluster_domain: cluster.cluster_domain.clone(),
        directory: plan.data_dir.join("network"),
        resolv_conf: net::RESOLV_CONF.into(),
        pod_network: cluster.pod_network,
    };
    let network = net::Network::build(config, &plan.informers, tasks, plan.clock.clone()).await?;
    let config = runtime::NodeConfig {
        name: plan.name,
        ip: plan.ip,
        data_dir: plan.data_dir.join("node"),
        cluster_dns: Some(cluster.cluster_dns.into()),
        cluster_domain: cluster.cluster_domain,
        labels: plan.labels,
        annotations: plan.annotations,
        taints: plan.taints,
        port: plan.kubelet_port,
        version: crate::object::version::git_version(),
    };
    let engine = Arc::new(runtime::docker::DockerEngine::new(&plan.docker_host)?);
    let pods = network.pods();
    let (client, reads, clock) = (plan.client, &plan.informers, plan.clock);
    let node = runtime::Node::build(config, client, reads, engine, pods, clock, tasks)?;
    let streams = node.streams();
    if let Some(listener) = plan.kubelet {
        node.listen(listener);
    }
    node.set_storage_dir(plan.data_dir.join(runtime::volumes::STORAGE));
    node.with_log_links(runtime::log_links::LogLinks::of(&plan.data_dir)).start();
    Ok(Started { streams, network })
}
