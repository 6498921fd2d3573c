//! Checks of addresses, ports, names and paths that the flag parser cannot make.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use super::{Error, ServerOptions};
use crate::ingress::options::IngressOptions;
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};
use crate::stdx::cidr::Cidr;

type Check = Result<(), Error>;

/// Refuses a setting. `reason` names flags as `--name`, so that their origins can be added to it.
pub(super) fn refuse(reason: impl Into<String>) -> Check {
    Err(Error::Value(reason.into()))
}

/// Checks that `address` can be the address of one machine.
pub(super) fn unicast_address(flag: &str, address: Option<IpAddr>) -> Check {
    match address {
        Some(IpAddr::V6(ip)) => {
            refuse(format!("{flag} {ip}: IPv6 addresses are not supported yet"))
        }
        Some(IpAddr::V4(ip)) if ip.is_unspecified() || ip.is_multicast() || ip.is_broadcast() => {
            refuse(format!("{flag} {ip} is not the address of a single machine"))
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
        false if url.contains(',') => refuse(format!("--join {url:?}: a server takes one URL")),
        false => refuse(format!("--join {url:?}: must look like https://HOST:6443")),
    }
}

/// Checks a node's name, which is the host name unless `is_explicit`.
pub(super) fn node_name(name: &str, is_explicit: bool) -> Check {
    match crate::api::kind::dns_subdomain_error(name) {
        Some(problem) if is_explicit => refuse(format!("--node-name {name:?}: {problem}")),
        Some(problem) => refuse(format!(
            "the host name {name:?} cannot name a node, so set --node-name: {problem}"
        )),
        None => Ok(()),
    }
}

pub(super) fn docker_host(host: &str) -> Check {
    match host.strip_prefix("unix://") {
        Some(path) if path.starts_with('/') || Path::new(path).exists() => Ok(()),
        _ => refuse(format!(
            "--docker-host {host:?}: pods need the Docker daemon of this machine, at a socket such \
             as unix:///var/run/docker.sock"
        )),
    }
}

pub(super) fn data_dir(dir: &Path) -> Check {
    let k3s_files = ["server/tls/server-ca.crt", "agent/client-k3s-controller.crt"];

    let reason = if dir.exists() && !dir.is_dir() {
        "is not a directory"
    } else if dir.parent().is_none() {
        "must be a directory that only clusterd uses"
    } else if k3s_files.iter().any(|file| dir.join(file).exists()) {
        "holds the data of k3s, which clusterd cannot read: use another directory"
    } else {
        return Ok(());
    };
    refuse(format!("--data-dir {}: {reason}", dir.display()))
}

/// Checks the pod and Service ranges, and the cluster's DNS settings.
pub(super) fn cluster_network(server: &ServerOptions) -> Check {
    let pods = server.cluster_cidr;
    let services = server.service_cidr;
    let dns = server.cluster_dns;

    if pods.overlaps(services) {
        return refuse(format!("--cluster-cidr {pods} and --service-cidr {services} overlap"));
    }
    if !(8..=24).contains(&pods.length()) {
        return refuse(format!(
            "--cluster-cidr {pods}: must be between /8 and /24, and is divided among the nodes"
        ));
    }
    if !(8..=28).contains(&services.length()) {
        return refuse(format!("--service-cidr {services} must be between /8 and /28"));
    }

    for (flag, range) in [("--cluster-cidr", pods), ("--service-cidr", services)] {
        for (first, length, purpose) in
            [(0, 8, "reserved"), (127, 8, "loopback"), (224, 4, "multicast")]
        {
            if range.overlaps(Cidr::new(Ipv4Addr::new(first, 0, 0, 0), length)) {
                return refuse(format!(
                    "{flag} {range} has {purpose} addresses: use a private range"
                ));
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
        return refuse(format!(
            "--cluster-dns {dns} is {misuse} --service-cidr {services}: use another, such as {usual}"
        ));
    }

    if !is_host_name(&server.cluster_domain) {
        let domain = &server.cluster_domain;
        return refuse(format!(
            "--cluster-domain {domain:?}: must be a DNS name like cluster.local"
        ));
    }
    Ok(())
}

/// Checks the addresses and ports that a server listens on and advertises.
pub(super) fn server_endpoints(server: &ServerOptions) -> Check {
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
        let ip = etcd.address.ip();
        let bind = server.bind_address;
        if ip == bind || ip.is_unspecified() || bind.is_unspecified() || etcd.address.port() == 0 {
            ports.push(("--etcd-listen", etcd.address.port()));
        }
    }

    for (index, (flag, port)) in ports.iter().enumerate() {
        if *port == 0 {
            return refuse(format!("{flag}: port 0 is not a port that clients can connect to"));
        }
        if let Some((other, _)) = ports[..index].iter().find(|(_, other)| other == port) {
            return refuse(format!("{other} and {flag} both use port {port}"));
        }
    }

    let is_valid = |name: &&String| {
        name.parse::<IpAddr>().is_ok() || is_host_name(name.strip_prefix("*.").unwrap_or(name))
    };
    match server.tls_san.iter().find(|name| !is_valid(name)) {
        Some(name) => refuse(format!("--tls-san {name:?}: must be a host name or an IP address")),
        None => Ok(()),
    }
}

/// The API's port is not checked: a server may have it on 443, and then reports the conflict as an event.
pub(super) fn ingress_ports(ingress: &IngressOptions, kubelet_port: u16) -> Check {
    let http = ingress.ingress_http_port;
    let https = ingress.ingress_https_port;
    let is_moved_to_kubelet = [(http, HTTP_PORT), (https, HTTPS_PORT)]
        .iter()
        .any(|(port, default)| *port == kubelet_port && port != default);

    if http == https || is_moved_to_kubelet {
        return refuse(format!(
            "--ingress-http-port {http}, --ingress-https-port {https} and --kubelet-port \
             {kubelet_port} must differ"
        ));
    }
    Ok(())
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
