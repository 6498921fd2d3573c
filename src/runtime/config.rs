//! The node's identity and the machine's capacity.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use k8s_openapi::api::core::v1 as core;

use crate::stdx::net::ip::DualStack;

/// The kubelet's configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name.
    pub name: String,
    /// The node's internal IPs. They need not cover all of the cluster's families.
    pub ips: DualStack<IpAddr>,
    /// The kubelet's root directory, which holds pod directories and volumes.
    pub data_dir: PathBuf,
    /// The IP of the cluster DNS Service in each of the cluster's families, if there is such a Service.
    pub cluster_dns: Option<DualStack<IpAddr>>,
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
    pub(crate) fn pod_dir(&self, uid: &str) -> PathBuf {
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
