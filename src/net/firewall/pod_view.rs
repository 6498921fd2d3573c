//! Tells the ingress which addresses the host's firewall leaves open to pods.
//!
//! The ingress is part of the node's process. Its packets skip the forward hook, and those for the node's own
//! addresses arrive on the loopback interface, which firewalls trust. So a pod's packet is simulated instead.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;

use super::packet::{Interface, Packet, TCP, UDP};
use super::traffic::{Uplink, needs_scope};
use super::{FilterTable, local_routes, read_filter_tables};
use crate::model::network_policy::{PodView, Protocol};
use crate::net::Network;
use crate::net::cni::CniNetwork;
use crate::net::podnet::connection::on_new_thread;
use crate::net::podnet::hooks::PolicyHooks;
use crate::net::podnet::ipam::SharedLeases;
use crate::net::podnet::links::{Links, pod_link_name};
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};
use crate::stdx::net::sockets;

/// How long the rules are used before they are read again.
const RULES_TTL: Duration = Duration::from_secs(2);

struct FirewallView {
    leases: SharedLeases,
    policies: Option<Arc<dyn PolicyHooks>>,
    cni: Option<CniNetwork>,
    cluster_cidr: DualStack<IpCidr>,
    service_cidr: DualStack<IpCidr>,
    node_ips: DualStack<IpAddr>,
    /// Read for the first question, so that a node whose routes lead only to pods never reads them.
    host: Mutex<BTreeMap<Family, HostRules>>,
}

struct HostRules {
    read_at: Instant,
    tables: Vec<FilterTable>,
    own_addresses: Vec<IpCidr>,
    uplink: Option<Interface>,
}

impl Network {
    pub(crate) fn pod_view(
        &self,
        cluster_cidr: DualStack<IpCidr>,
        service_cidr: DualStack<IpCidr>,
        node_ips: DualStack<IpAddr>,
    ) -> Arc<dyn PodView> {
        let leases = self.pods.leases();
        Arc::new(FirewallView {
            leases,
            policies: self.pods.policies.clone(),
            cni: self.cni.clone(),
            cluster_cidr,
            service_cidr,
            node_ips,
            host: Mutex::default(),
        })
    }
}

impl PodView for FirewallView {
    fn is_pod_of(&self, namespace: &str, address: IpAddr) -> bool {
        self.leases.lock().get(&address).is_some_and(|lease| lease.namespace == namespace)
    }

    fn is_open_to_pods(&self, address: SocketAddr) -> bool {
        self.is_open(address, TCP)
    }

    fn is_udp_open_to_pods(&self, address: SocketAddr) -> bool {
        self.is_open(address, UDP)
    }

    fn is_of_host(&self, address: IpAddr) -> bool {
        is_routed_to_self((address, 0).into())
    }

    fn first_pod_address(&self, other: IpAddr) -> IpAddr {
        self.cluster_cidr.get(other.family()).unwrap_or(self.cluster_cidr.primary()).base()
    }

    fn is_confined(&self, namespace: &str) -> bool {
        self.policies.as_ref().is_some_and(|policies| policies.may_be_confined(namespace))
    }

    fn confinement_allows(
        &self,
        namespace: &str,
        address: SocketAddr,
        behind: &[SocketAddr],
        protocol: Protocol,
    ) -> bool {
        let Some(policies) = &self.policies else { return true };
        let address = sockets::canonical(address);

        // A cluster IP leads only to its endpoints. The DNS address is also one of this host's.
        let is_cluster_ip = self.service_cidr.iter().any(|cidr| cidr.contains(address.ip()))
            && !behind.is_empty()
            && !is_routed_to_self(address);

        behind.iter().copied().chain((!is_cluster_ip).then_some(address)).all(|target| {
            policies.confinement_allows(namespace, target, protocol, is_routed_to_self(target))
        })
    }
}

impl FirewallView {
    fn is_open(&self, address: SocketAddr, protocol: u8) -> bool {
        let destination = address.ip().to_canonical();
        // No router forwards a pod's packet to a link-local address.
        if needs_scope(destination) {
            return false;
        }

        self.simulate(destination, address.port(), protocol).unwrap_or_else(|error| {
            tracing::warn!("cannot inspect the host's firewall for the ingress: {error:#}");
            self.node_ips.iter().all(|own| own != destination)
                && !is_routed_to_self((destination, address.port()).into())
        })
    }

    fn simulate(&self, destination: IpAddr, port: u16, protocol: u8) -> anyhow::Result<bool> {
        // Such an address is translated before any filter sees it. The ingress asks for the endpoints too.
        if self.service_cidr.iter().any(|cidr| cidr.contains(destination)) {
            return Ok(true);
        }

        let family = destination.family();
        let mut cached = self.host.lock();
        let host = match cached.remove(&family).filter(|host| host.read_at.elapsed() < RULES_TTL) {
            Some(host) => host,
            None => on_new_thread(|| HostRules::read(family, self.node_ips.get(family)))?,
        };
        let host = cached.entry(family).or_insert(host);

        let is_own = host.own_addresses.iter().any(|cidr| cidr.contains(destination))
            || is_routed_to_self((destination, port).into());
        let Some(pods) = self.cluster_cidr.get(family) else {
            // Pods lack this family, so none of the node's addresses in it is open to them.
            return Ok(!is_own);
        };
        if !is_own && pods.contains(destination) {
            return Ok(true);
        }

        let source = pods.nth(2).context("the cluster CIDR is too small")?;
        let link = self.cni.as_ref().and_then(CniNetwork::host_interface);
        let packet = Packet {
            input: Interface {
                name: link.unwrap_or_else(|| pod_link_name(source)),
                index: u32::MAX,
            },
            output: (!is_own).then(|| host.uplink.clone().unwrap_or_default()),
            source,
            destination,
            protocol,
            port,
            translated: false,
            is_marked: self.cni.is_some() && !is_own,
        };
        Ok(host.tables.iter().all(|table| table.find_drops(&packet).is_empty()))
    }
}

impl HostRules {
    fn read(family: Family, node_ip: Option<IpAddr>) -> anyhow::Result<Self> {
        let mut links = Links::open()?;
        let own_addresses = match family {
            Family::V4 => {
                links.ip_addresses(family)?.iter().map(|it| IpCidr::host(it.address)).collect()
            }
            Family::V6 => local_routes::read()?,
        };

        Ok(Self {
            read_at: Instant::now(),
            tables: read_filter_tables(family)?,
            own_addresses,
            uplink: Uplink::find(&mut links, family, node_ip)?.map(|uplink| uplink.interface),
        })
    }
}

/// Whether the kernel would use the address as the source of its own packets to it. That also finds the
/// addresses of IPv4 `local` routes. Connecting a UDP socket sends nothing.
fn is_routed_to_self(address: SocketAddr) -> bool {
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let source = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(address)?;
        socket.local_addr()
    });

    source.is_ok_and(|source| source.ip() == address.ip())
}
