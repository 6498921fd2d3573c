//! Chooses the node's IP address once at startup, and checks that configured addresses are this machine's.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use super::{AgentOptions, Error, ServerOptions};
use crate::client::servers;
use crate::net;

/// How long a service waits for an address, because DHCP may finish after the service has started.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Prefixes of links that do not lead to other machines: those of container runtimes, of hypervisors and
/// of clusterd, and the placeholders of the kernel's tunnel drivers.
const LOCAL_LINK_PREFIXES: [&str; 14] = [
    "cld", "clusterd", "docker", "veth", "virbr", "cni", "flannel", "tunl0", "sit0", "ip6", "gre0",
    "gretap0", "erspan0", "ip_vti0",
];

/// Returns the source address of the route to `to`. Connecting a UDP socket sends no packets.
///
/// The source of the route to a floating address is that address while this host has it.
fn route_source_address(to: impl std::net::ToSocketAddrs) -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(to).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(ip) if !ip.is_unspecified() => net::own_address_for(ip).map(IpAddr::V4),
        _ => None,
    }
}

/// Returns the source address of the route to the first master that has one.
pub(super) fn toward_masters(urls: &[String]) -> Option<IpAddr> {
    let mut masters = urls.iter().filter_map(|url| servers::Server::parse(url, None).ok());
    masters.find_map(|master| route_source_address((master.host.as_str(), master.port)))
}

fn on_default_route() -> Option<IpAddr> {
    route_source_address((Ipv4Addr::new(192, 0, 2, 1), 9))
}

/// Returns the source address of the route to a master, else that of the default route, else loopback.
pub(super) fn default_server_address(masters: &[String]) -> IpAddr {
    toward_masters(masters).or_else(on_default_route).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

fn is_external_link(name: &str) -> bool {
    // Docker names the bridges of its networks `br-` and 12 hexadecimal digits.
    let is_docker_bridge = name.starts_with("br-") && name.len() == 15;
    let has_local_prefix = LOCAL_LINK_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    name != "lo" && !is_docker_bridge && !has_local_prefix
}

/// Returns an address in each network of /proc/net/route that is on an external link, by link name.
fn attached_networks(table: &str) -> Vec<(&str, Ipv4Addr)> {
    let mut networks = Vec::new();
    for line in table.lines().skip(1) {
        let mut fields = line.split_whitespace();
        if let (Some(link), Some(network)) = (fields.next(), fields.next())
            && let Ok(network) = u32::from_str_radix(network, 16)
            && is_external_link(link)
        {
            let network = Ipv4Addr::from(u32::from_be(network) | 1);
            networks.extend((!network.is_link_local()).then_some((link, network)));
        }
    }

    networks.sort();
    networks
}

/// Reads a table of /proc/net. If that fails, the machine is taken to have no such entries.
fn read_network_table(name: &str) -> String {
    let path = format!("/proc/thread-self/net/{name}");
    std::fs::read_to_string(&path).unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read {path}");
        String::new()
    })
}

/// Returns the address of the first external link that has one.
fn on_external_link() -> Option<IpAddr> {
    let table = read_network_table("route");
    let networks = attached_networks(&table);

    let mut sources = networks.iter().filter_map(|(_, ip)| route_source_address((*ip, 9)));
    sources.find(|ip| !ip.is_loopback())
}

fn has_external_link() -> bool {
    read_network_table("dev")
        .lines()
        .filter_map(|line| line.split_once(':'))
        .any(|(name, _)| is_external_link(name.trim()))
}

/// Retries `find` until it succeeds or times out. Retries only when clusterd runs as a service; an
/// interactive run tries once.
async fn wait_for<T: Send + 'static>(
    what: &str,
    find: impl Fn() -> Option<T> + Clone + Send + 'static,
) -> Option<T> {
    let attempt = || async { tokio::task::spawn_blocking(find.clone()).await.ok().flatten() };
    let mut found = attempt().await;
    if found.is_some() || std::env::var_os("NOTIFY_SOCKET").is_none() || !has_external_link() {
        return found;
    }

    tracing::info!("waiting up to {ADDRESS_TIMEOUT:?} for {what}");
    let deadline = Instant::now() + ADDRESS_TIMEOUT;
    while found.is_none() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        found = attempt().await;
    }
    found
}

/// Fails unless a network interface of this machine has the address.
async fn require_local(flag: &str, ip: IpAddr) -> Result<(), Error> {
    let is_local = move || match UdpSocket::bind((ip, 0)) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => None,
        _ => Some(()),
    };
    wait_for(&format!("the address {ip}"), is_local).await.ok_or_else(|| {
        Error::Value(format!(
            "{flag} {ip}: no network interface of this machine has this address (see `ip address`); \
             behind NAT, give a server's public address as --advertise-address and --tls-san"
        ))
    })
}

/// Chooses the node IP: from `preferred`, else the default route, else an external network interface.
async fn choose(preferred: impl Fn() -> Option<IpAddr> + Clone + Send + 'static) -> IpAddr {
    let find = move || match preferred().or_else(on_default_route) {
        Some(ip) => Some((ip, true)),
        None => on_external_link().map(|ip| (ip, false)),
    };

    match wait_for("a network address", find).await {
        Some((ip, true)) if !ip.is_loopback() => ip,
        Some((ip, false)) => {
            tracing::warn!(%ip, "there is no default route, so the node uses the first interface's address; set --node-ip to choose");
            ip
        }
        _ => {
            tracing::warn!(
                "found no network address, so the node uses 127.0.0.1 and other machines cannot reach \
                 it; restart it when the network is up, or set --node-ip"
            );
            Ipv4Addr::LOCALHOST.into()
        }
    }
}

/// Sets the server's node address, and its advertised address if it listens only on another one.
pub(crate) async fn resolve_server_addresses(server: &mut ServerOptions) -> Result<(), Error> {
    let bound = Some(server.bind_address).filter(|ip| !ip.is_unspecified());
    if let Some(ip) = bound {
        require_local("--bind-address", ip).await?;
    }

    let node_ip = match server.node_ip {
        // With `--disable-agent` the IP is only advertised, so it may be a NAT gateway's.
        Some(ip) if server.disable_agent => ip,
        Some(ip) => {
            warn_unless_local(ip).await;
            ip
        }
        None => {
            let urls: Vec<String> = server.join.iter().cloned().collect();
            choose(move || toward_masters(&urls).or_else(on_default_route).or(bound)).await
        }
    };

    if server.node_ip.is_none() && server.advertise_address.is_none() {
        server.advertise_address = bound.filter(|ip| !ip.is_loopback());
    }
    server.node_ip = Some(node_ip);
    Ok(())
}

/// Warns if the agent's `--node-ip` is not an address of this machine.
pub(crate) async fn check_agent_address(agent: &AgentOptions) {
    if let Some(ip) = agent.node_ip {
        warn_unless_local(ip).await;
    }
}

/// Warns about a node IP that no interface has. It is accepted, because 1:1 NAT can forward it.
async fn warn_unless_local(ip: IpAddr) {
    if let Err(error) = require_local("--node-ip", ip).await {
        tracing::warn!("{error}");
    }
}

/// Returns the agent's node address.
pub(crate) async fn agent_address(agent: &AgentOptions) -> IpAddr {
    if let Some(ip) = agent.node_ip {
        return ip;
    }

    // A master on loopback is a local load balancer, which says nothing about this machine's address.
    let urls = agent.join.clone();
    choose(move || toward_masters(&urls).filter(|ip| !ip.is_loopback())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_external_links_are_candidates() {
        let row = |link: &str, network: [u8; 4]| {
            format!("{link}\t{:08X}\t00000000\t0001\n", u32::from_ne_bytes(network))
        };
        let table = [
            "Iface\tDestination\tGateway\tFlags\n".to_owned(),
            row("docker0", [172, 17, 0, 0]),
            row("br-0123456789ab", [172, 18, 0, 0]),
            row("clusterd-vxlan", [10, 42, 1, 0]),
            row("eth1", [10, 9, 0, 0]),
            row("eth0", [169, 254, 0, 0]),
            row("br-lan", [192, 168, 7, 0]),
        ];
        assert_eq!(
            attached_networks(&table.concat()),
            [("br-lan", [192, 168, 7, 1].into()), ("eth1", [10, 9, 0, 1].into())]
        );
    }
}
