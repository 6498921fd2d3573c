//! Finds the addresses at which a grantee's laptop or CI job can reach the API. Nothing here sends a packet
//! to such an address.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use crate::cli::ctl::commands::dashboard::advertised_addresses;
use crate::cli::ctl::session::Session;
use crate::model::view;
use crate::model::view::nodes::{Node, NodeAddress};

/// An address for documentation (RFC 5737), which only the default route leads to.
const BEYOND_DEFAULT_ROUTE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Returns the URLs at which other machines can reach the API.
///
/// If the command runs on another machine, it returns the URLs that work there. On a master it prefers public
/// addresses, because the masters of rented servers often talk to each other in a private network.
pub(super) async fn external_urls(session: &Session) -> Vec<String> {
    let mut servers = session.http.servers().all();
    let is_on_master = servers.iter().any(|server| is_local(&server.host));
    servers.retain(|server| !is_local(&server.host));

    let own: Vec<String> = servers.iter().map(|server| server.url.clone()).collect();
    if !is_on_master || servers.iter().any(|server| !is_private(&server.host)) {
        return own;
    }

    let masters = advertised_addresses(session).await;
    let public = public_urls(session, &masters).await;
    if !public.is_empty() {
        return public;
    }
    if !own.is_empty() {
        return own;
    }
    masters.iter().take(1).map(|address| format!("https://{address}")).collect()
}

/// Returns a URL for each master whose public address is known.
async fn public_urls(session: &Session, masters: &[SocketAddr]) -> Vec<String> {
    // A granter who may not list the Nodes still gets the other addresses.
    let list = session.json("/api/v1/nodes", "application/json").await.unwrap_or_default();
    let nodes: Vec<Node> = list["items"].as_array().into_iter().flatten().map(view::read).collect();

    let url_of = |master: &SocketAddr| {
        let host = declared_host(&nodes, master.ip()).or_else(|| own_public_host(master.ip()))?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        Some(format!("https://{host}:{}", master.port()))
    };
    masters.iter().filter_map(url_of).collect()
}

/// Returns the `--node-external-dns` or `--node-external-ip` of the node that has the address `master`.
fn declared_host(nodes: &[Node], master: IpAddr) -> Option<String> {
    let is_master = |entry: &NodeAddress| entry.address.parse() == Ok(master);
    let node = nodes.iter().find(|node| node.status.addresses.iter().any(is_master))?;

    let of_kind = |kind: &str| node.status.addresses.iter().find(|entry| entry.kind == kind);
    of_kind("ExternalDNS").or_else(|| of_kind("ExternalIP")).map(|entry| entry.address.clone())
}

/// Returns `master` if it is public. Otherwise, if this host is that master, returns the public address of
/// its default route.
fn own_public_host(master: IpAddr) -> Option<String> {
    if !is_private(&master.to_string()) {
        return Some(master.to_string());
    }

    // Only an address of this host can be bound, and connecting a UDP socket sends nothing.
    UdpSocket::bind((master, 0)).ok()?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((BEYOND_DEFAULT_ROUTE, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip().to_string()).filter(|source| !is_private(source))
}

pub(super) fn is_local(host: &str) -> bool {
    host == "localhost"
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
}

/// Whether `host` is an address that the internet does not route to.
pub(super) fn is_private(host: &str) -> bool {
    match host.parse() {
        Ok(IpAddr::V4(ip)) => {
            // Carrier-grade NAT and Tailscale use 100.64.0.0/10 (RFC 6598).
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_private() || ip.is_link_local() || is_shared
        }
        Ok(IpAddr::V6(ip)) => ip.is_unique_local() || ip.is_unicast_link_local(),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_master_behind_nat_is_reached_at_its_own_external_address() {
        let node = |internal: &str, external: &str| -> Node {
            view::read(&json!({"status": {"addresses": [
                {"type": "InternalIP", "address": internal},
                {"type": "ExternalIP", "address": external},
            ]}}))
        };
        let nodes = [node("10.0.0.9", "203.0.113.9"), node("10.0.0.1", "203.0.113.1")];

        assert_eq!(declared_host(&nodes, [10, 0, 0, 1].into()).unwrap(), "203.0.113.1");
        assert_eq!(declared_host(&nodes, [10, 0, 0, 2].into()), None);
    }

    #[test]
    fn names_and_global_addresses_are_not_private() {
        for host in ["10.0.0.1", "172.31.0.1", "100.100.0.1", "fd00::1"] {
            assert!(is_private(host), "{host}");
        }
        for host in ["203.0.113.1", "100.128.0.1", "2001:db8::1", "cluster.example.com"] {
            assert!(!is_private(host), "{host}");
        }
    }
}
