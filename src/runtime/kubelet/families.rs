//! What follows for a pod from the IP families of the node and the cluster.

use std::net::{IpAddr, Ipv4Addr};

use crate::interfaces::node::PortMapping;
use crate::runtime::NodeConfig;
use crate::stdx::net::ip::{DualStack, Family, HasFamily};

impl NodeConfig {
    fn cluster_families(&self) -> DualStack<Family> {
        self.cluster_dns.unwrap_or(self.ips).families()
    }

    /// Selects `status.podIPs`. A CNI plug-in may assign any number of addresses in any order, but the API
    /// takes one of each family.
    pub(in crate::runtime) fn pod_ips(&self, assigned: &[IpAddr]) -> Vec<IpAddr> {
        let primary = self.cluster_families().primary();
        let first = assigned.iter().find(|address| address.family() == primary);
        let second = assigned.iter().find(|address| address.family() != primary);

        first.into_iter().chain(second).copied().collect()
    }

    /// Returns the addresses of the cluster DNS that a pod can reach, or else the primary one. A pod that is
    /// older than the cluster's second family has no address in it.
    pub(in crate::runtime) fn name_servers(&self, pod_ips: &[IpAddr]) -> Vec<IpAddr> {
        let Some(servers) = self.cluster_dns else { return Vec::new() };

        let reachable: Vec<_> = pod_ips.iter().filter_map(|ip| servers.get(ip.family())).collect();
        if reachable.is_empty() { vec![servers.primary()] } else { reachable }
    }

    /// In an IPv4 cluster, replaces `0.0.0.0` by `None`. It means the same there, and is the form in which
    /// earlier releases read and write the network's records.
    pub(in crate::runtime) fn normalize_host_ports(
        &self,
        mut ports: Vec<PortMapping>,
    ) -> Vec<PortMapping> {
        if self.cluster_families().get(Family::V6).is_none() {
            for port in &mut ports {
                port.host_ip = port.host_ip.filter(|ip| *ip != Ipv4Addr::UNSPECIFIED);
            }
        }
        ports
    }
}

/// Returns a warning if no connection to a host port can reach a pod with these addresses.
pub(in crate::runtime) fn host_port_warning(
    port: &PortMapping,
    pod_ips: &[IpAddr],
) -> Option<String> {
    let host_ip = port.host_ip?;
    let family = host_ip.family();

    let reason = if host_ip == Family::V6.loopback() {
        "Linux does not route from the IPv6 loopback address".to_owned()
    } else if pod_ips.iter().all(|ip| ip.family() != family) {
        format!("the pod has no {family} address")
    } else {
        return None;
    };
    Some(format!("Host port {} on {host_ip} is not forwarded: {reason}", port.host_port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::tests::node_config;

    fn cluster(dns: &str) -> NodeConfig {
        NodeConfig { cluster_dns: dns.parse().ok(), ..node_config("/".into()) }
    }

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|word| word.parse().unwrap()).collect()
    }

    fn port(host_ip: &str) -> PortMapping {
        let host_ip = host_ip.parse().ok();
        PortMapping { host_ip, protocol: "TCP".into(), host_port: 80, pod_port: 8080 }
    }

    #[test]
    fn pod_ips_are_one_of_each_family_in_the_order_of_the_cluster() {
        let assigned = ips("10.42.0.2 10.42.0.3 fd00:42::2 fd00:42::3");
        let ipv6_first = cluster("fd00:43::a,10.43.0.10");

        assert_eq!(ipv6_first.pod_ips(&assigned), ips("fd00:42::2 10.42.0.2"));
        assert_eq!(ipv6_first.pod_ips(&assigned[..2]), ips("10.42.0.2"));
        assert_eq!(cluster("").pod_ips(&assigned), ips("10.42.0.2 fd00:42::2"));
    }

    #[test]
    fn a_pod_gets_the_name_servers_of_its_families() {
        let dual = cluster("10.43.0.10,fd00:43::a");

        assert_eq!(dual.name_servers(&ips("10.42.0.2 fd00:42::2")), ips("10.43.0.10 fd00:43::a"));
        assert_eq!(dual.name_servers(&ips("fd00:42::2")), ips("fd00:43::a"));
        assert_eq!(dual.name_servers(&[]), ips("10.43.0.10"));
    }

    #[test]
    fn a_port_on_all_ipv4_addresses_stays_closed_on_ipv6() {
        let ports = vec![port("0.0.0.0"), port("::")];

        assert_eq!(cluster("10.43.0.10,fd00:43::a").normalize_host_ports(ports.clone()), ports);
        assert_eq!(ports[0].host_ip_in(Family::V6), None);
        assert_eq!(ports[1].host_ip_in(Family::V4), None);
        assert_eq!(cluster("10.43.0.10").normalize_host_ports(ports), [port(""), port("::")]);
    }

    #[test]
    fn host_ports_that_cannot_work_get_a_warning() {
        let pod = ips("fd00:42::2");

        assert_eq!(host_port_warning(&port(""), &pod), None);
        assert_eq!(host_port_warning(&port("2001:db8::1"), &pod), None);
        assert!(host_port_warning(&port("::1"), &pod).unwrap().contains("loopback"));
        assert!(host_port_warning(&port("0.0.0.0"), &pod).unwrap().ends_with("no IPv4 address"));
    }
}
