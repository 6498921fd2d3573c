//! Starts the node of this machine: its network first, then the pods.
//!
//! Why one function for both roles: the node beside a master and the one of an agent are the same
//! thing; they differ only in the way to the API, which is a client here.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Taint;
use serde_json::json;

use crate::client::SharedClient;
use crate::client::node::SharedNodeStreams;
use crate::config::Server;
use crate::object::{Value, meta};
use crate::reconcile::Informers;
use crate::stdx::cidr::Cidr;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::{net, runtime};

/// The ConfigMap in kube-system from which agents learn what is the same on all nodes.
pub const CONFIG_MAP: &str = "clusterd-node-config";

/// The names in that ConfigMap and the flags that they stand for.
pub const SETTINGS: [(&str, &str); 5] = [
    ("clusterCIDR", "cluster-cidr"),
    ("serviceCIDR", "service-cidr"),
    ("clusterDNS", "cluster-dns"),
    ("clusterDomain", "cluster-domain"),
    ("podNetwork", "pod-network"),
];

/// What is the same on all nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Pods of the whole cluster.
    pub cluster_cidr: Cidr,
    /// Services.
    pub service_cidr: Cidr,
    /// Where DNS answers.
    pub cluster_dns: Ipv4Addr,
    /// As in "cluster.local".
    pub cluster_domain: String,
    /// How pods of different nodes reach each other.
    pub pod_network: net::PodNetworkMode,
}

impl Cluster {
    /// As the master's flags say.
    pub fn of(options: &Server) -> Self {
        Self {
            cluster_cidr: options.cluster_cidr,
            service_cidr: options.service_cidr,
            cluster_dns: options.cluster_dns,
            cluster_domain: options.cluster_domain.clone(),
            pod_network: options.pod_network,
        }
    }

    /// As the data of the ConfigMap [`CONFIG_MAP`].
    pub fn to_data(&self) -> Value {
        json!({
            "clusterCIDR": self.cluster_cidr.to_string(),
            "serviceCIDR": self.service_cidr.to_string(),
            "clusterDNS": self.cluster_dns.to_string(),
            "clusterDomain": self.cluster_domain,
            "podNetwork": self.pod_network,
        })
    }

    /// Reads that data.
    pub fn read(data: &Value) -> anyhow::Result<Self> {
        let text = |name: &str| {
            let text = meta::text(data, &[name]);
            anyhow::ensure!(!text.is_empty(), "{name} is missing");
            Ok(text.to_owned())
        };
        Ok(Self {
            cluster_cidr: text("clusterCIDR")?.parse()?,
            service_cidr: text("serviceCIDR")?.parse()?,
            cluster_dns: text("clusterDNS")?.parse()?,
            cluster_domain: text("clusterDomain")?,
            pod_network: serde_json::from_value(text("podNetwork")?.into())?,
        })
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_read_what_the_master_wrote() {
        let cluster = Cluster {
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            cluster_dns: "10.43.0.10".parse().unwrap(),
            cluster_domain: "cluster.local".to_owned(),
            pod_network: net::PodNetworkMode::HostGw,
        };
        let mut data = cluster.to_data();
        assert_eq!(Cluster::read(&data).unwrap(), cluster);
        data["clusterDNS"] = json!("nowhere");
        assert!(Cluster::read(&data).is_err());
    }
}
