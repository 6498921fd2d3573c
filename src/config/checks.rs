//! Checks of addresses, ports, names and paths that the flag parser cannot make.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use super::Server;
use crate::stdx::cidr::Cidr;

/// The reason why a setting is refused. It names flags as `--name`.
type Check = Result<(), String>;

/// Checks that `address` can be the address of one machine.
pub(super) fn unicast_address(flag: &str, address: Option<IpAddr>) -> Check {
    match address {
        Some(IpAddr::V6(ip)) => Err(format!("{flag} {ip}: IPv6 addresses are not supported yet")),
        Some(IpAddr::V4(ip)) if ip.is_unspecified() || ip.is_multicast() || ip.is_broadcast() => {
            Err(format!("{flag} {ip} is not the address of a single machine"))
        }
        _ => Ok(()),
    }
}

/// Checks the URL of a master.
pub(super) fn master_url(url: &str) -> Check {
    let uri = url.parse::<http::Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
    let authority = uri.as_ref().and_then(http::Uri::authority);
    let has_valid_port = authority.is_some_and(|authority| match authority.port_u16() {
        Some(port) => port != 0,
        None => authority.as_str() == authority.host(),
    });
    match has_valid_port && crate::client::servers::Server::parse(url, None).is_ok() {
        true => Ok(()),
        false if url.contains(',') => Err(format!("--join {url:?}: a server takes one URL")),
        false => Err(format!("--join {url:?}: must look like https://HOST:6443")),
    }
}

/// Checks a node's name, which is the host name unless `is_explicit`.
pub(super) fn node_name(name: &str, is_explicit: bool) -> Check {
    match crate::api::kind::dns_subdomain_error(name) {
        Some(problem) if is_explicit => Err(format!("--node-name {name:?}: {problem}")),
        Some(problem) => {
            Err(format!("the host name {name:?} cannot name a node, so set --node-name: {problem}"))
        }
        None => Ok(()),
    }
}

pub(super) fn docker_host(host: &str) -> Check {
    match host.strip_prefix("unix://") {
        Some(path) if path.starts_with('/') || Path::new(path).exists() => Ok(()),
        _ => Err(format!(
            "--docker-host {host:?}: pods need the Docker daemon of this machine, at a socket such \
             as unix:///var/run/docker.sock"
        )),
    }
}

pub(super) fn data_dir(dir: &Path) -> Check {
    let refuse = |reason: &str| Err(format!("--data-dir {}: {reason}", dir.display()));
    if dir.exists() && !dir.is_dir() {
        return refuse("is not a directory");
    }
    if dir.parent().is_none() {
        return refuse("must be a directory that only clusterd uses");
    }
    if ["server/tls/server-ca.crt", "agent/client-k3s-controller.crt"]
        .iter()
        .any(|file| dir.join(file).exists())
    {
        return refuse("holds the data of k3s, which clusterd cannot read: use another directory");
    }
    Ok(())
}

/// Checks the pod and Service ranges, and the cluster's DNS settings.
pub(super) fn cluster_network(server: &Server) -> Check {
    let (pods, services, dns) = (server.cluster_cidr, server.service_cidr, server.cluster_dns);
    if pods.overlaps(services) {
        return Err(format!("--cluster-cidr {pods} and --service-cidr {services} overlap"));
    }
    if !(8..=24).contains(&pods.length()) {
        return Err(format!(
            "--cluster-cidr {pods}: must be between /8 and /24, and is divided among the nodes"
        ));
    }
    if !(8..=28).contains(&services.length()) {
        return Err(format!("--service-cidr {services} must be between /8 and /28"));
    }
    for (flag, range) in [("--cluster-cidr", pods), ("--service-cidr", services)] {
        for (first, length, purpose) in
            [(0, 8, "reserved"), (127, 8, "loopback"), (224, 4, "multicast")]
        {
            if range.overlaps(Cidr::new(Ipv4Addr::new(first, 0, 0, 0), length)) {
                return Err(format!("{flag} {range} has {purpose} addresses: use a private range"));
            }
        }
    }
    let misuse = match services.index(dns) {
        None => Some("outside"),
        Some(0) => Some("the network address of"),
        Some(1) => Some("the API's address in"),
        Some(index) if index + 1 == services.size() => Some("the broadcast address of"),
        Some(_) => None,
    };
    if let Some(misuse) = misuse {
        let usual = services.nth(10).unwrap_or(dns);
        return Err(format!(
            "--cluster-dns {dns} is {misuse} --service-cidr {services}: use another, such as {usual}"
        ));
    }
    if !is_host_name(&server.cluster_domain) {
        let domain = &server.cluster_domain;
        return Err(format!("--cluster-domain {domain:?}: must be a DNS name like cluster.local"));
    }
    Ok(())
}

/// Checks the addresses and ports that a server listens on and advertises.
pub(super) fn server_endpoints(server: &Server) -> Check {
    unicast_address("--node-ip", server.node_ip)?;
    unicast_address("--advertise-address", server.advertise_address)?;
    if server.bind_address != IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        unicast_address("--bind-address", Some(server.bind_address))?;
    }
    let mut ports = vec![("--https-port", server.https_port)];
    if !server.disable_agent && server.kubelet_port != 0 {
        ports.push(("--kubelet-port", server.kubelet_port));
    }
    if let Some(etcd) = server.etcd_listen {
        let (ip, bind) = (etcd.address.ip(), server.bind_address);
        if ip == bind || ip.is_unspecified() || bind.is_unspecified() || etcd.address.port() == 0 {
            ports.push(("--etcd-listen", etcd.address.port()));
        }
    }
    for (index, (flag, port)) in ports.iter().enumerate() {
        if *port == 0 {
            return Err(format!("{flag}: port 0 is not a port that clients can connect to"));
        }
        if let Some((other, _)) = ports[..index].iter().find(|(_, other)| other == port) {
            return Err(format!("{other} and {flag} both use port {port}"));
        }
    }
    let is_valid = |name: &&String| {
        name.parse::<IpAddr>().is_ok() || is_host_name(name.strip_prefix("*.").unwrap_or(name))
    };
    match server.tls_san.iter().find(|name| !is_valid(name)) {
        Some(name) => Err(format!("--tls-san {name:?}: must be a host name or an IP address")),
        None => Ok(()),
    }
}

/// Returns whether `name` is a DNS name. A name that ends in a number is a mistyped IP address.
fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
        (1..=63).contains(&label.len()) && label.chars().all(is_allowed)
    };
    let is_numeric = name.chars().all(|letter| letter.is_ascii_digit() || letter == '.');
    name.len() <= 253 && name.split('.').all(is_label) && !is_numeric
}
