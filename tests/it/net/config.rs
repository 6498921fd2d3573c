//! The configuration of a node's network. The proxy's benchmark uses it too.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use clusterd::client::SharedClient;
use clusterd::net::options::PodNetworkBackend;
use clusterd::net::{IpStack, NetworkConfig};
use clusterd::stdx::net::ip::DualStack;

pub const DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);

pub fn ipv4_stack() -> IpStack {
    IpStack {
        cluster: "10.42.0.0/16".parse().unwrap(),
        service: "10.43.0.0/16".parse().unwrap(),
        dns: DNS.into(),
    }
}

/// Returns the default configuration of the IPv4 node `here`.
pub fn default_config(directory: &Path, client: SharedClient) -> NetworkConfig {
    NetworkConfig {
        node_name: "here".into(),
        node_ips: None,
        stacks: DualStack::single(ipv4_stack()),
        masquerades_ipv6: true,
        cluster_domain: "cluster.local".into(),
        directory: directory.to_owned(),
        resolv_conf: PathBuf::from("/nowhere"),
        pod_network: PodNetworkBackend::Vxlan,
        uses_external_ips: false,
        cni: Default::default(),
        cni_directory: directory.join("cni"),
        conntrack: Default::default(),
        has_proxy: true,
        has_dns: true,
        ipvs: None,
        disable_network_policy: false,
        is_rehearsal: false,
        has_floating_hook: false,
        client,
        proxy_health_port: None,
        proxy_metrics_port: None,
    }
}
