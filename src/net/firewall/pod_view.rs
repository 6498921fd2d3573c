//! Tells the ingress which addresses the host's firewall leaves open to pods.
//!
//! The ingress is part of the node's process. Its packets skip the forward hook, and those for the node's own
//! addresses arrive on the loopback interface, which firewalls trust. So a pod's packet is simulated instead.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;

use super::packet::{Interface, Packet, TCP, UDP};
use super::{FilterTable, find_uplink, read_filter_tables};
use crate::model::network_policy::PodView;
use crate::net::cni::CniNetwork;
use crate::net::podnet::ipam::Ipam;
use crate::net::podnet::links::{Links, pod_link};
use crate::net::{Network, on_new_thread};
use crate::stdx::cidr::Cidr;

/// How long the rules are used before they are read again.
const RULES_TTL: Duration = Duration::from_secs(2);

struct FirewallView {
    ipam: Arc<Mutex<Ipam>>,
    cni: Option<CniNetwork>,
    cluster_cidr: Cidr,
    service_cidr: Cidr,
    node_ip: IpAddr,
    /// Read for the first question, so that a node whose routes lead only to pods never reads them.
    host: Mutex<Option<HostRules>>,
}

struct HostRules {
    read_at: Instant,
    tables: Vec<FilterTable>,
    addresses: BTreeSet<Ipv4Addr>,
    uplink: Option<Interface>,
}

impl Network {
    pub(crate) fn pod_view(
        &self,
        cluster_cidr: Cidr,
        service_cidr: Cidr,
        node_ip: IpAddr,
    ) -> Arc<dyn PodView> {
        let ipam = self.pods.ipam();
        Arc::new(FirewallView {
            ipam,
            cni: self.cni.clone(),
            cluster_cidr,
            service_cidr,
            node_ip,
            host: Mutex::default(),
        })
    }
}

impl PodView for FirewallView {
    fn is_pod_of(&self, namespace: &str, address: Ipv4Addr) -> bool {
        self.ipam.lock().leases().get(&address).is_some_and(|lease| lease.namespace == namespace)
    }

    fn is_open_to_pods(&self, address: SocketAddr) -> bool {
        self.is_open(address, TCP)
    }

    fn is_udp_open_to_pods(&self, address: SocketAddr) -> bool {
        self.is_open(address, UDP)
    }
}

impl FirewallView {
    fn is_open(&self, address: SocketAddr, protocol: u8) -> bool {
        let IpAddr::V4(destination) = address.ip().to_canonical() else {
            // Pods have no IPv6, so none of the node's IPv6 addresses is open to them.
            return !is_routed_to_self(address);
        };

        self.simulate(destination, address.port(), protocol).unwrap_or_else(|error| {
            tracing::warn!("cannot inspect the host's firewall for the ingress: {error:#}");
            destination != self.node_ip && !is_routed_to_self(address)
        })
    }

    fn simulate(&self, destination: Ipv4Addr, port: u16, protocol: u8) -> anyhow::Result<bool> {
        // Such an address is translated before any filter sees it. The ingress asks for the endpoints too.
        if self.service_cidr.contains(destination) {
            return Ok(true);
        }

        let mut cached = self.host.lock();
        let host = match cached.take().filter(|host| host.read_at.elapsed() < RULES_TTL) {
            Some(host) => cached.insert(host),
            None => cached.insert(on_new_thread(|| HostRules::read(self.node_ip))?),
        };

        let is_own =
            host.addresses.contains(&destination) || is_routed_to_self((destination, port).into());
        if !is_own && self.cluster_cidr.contains(destination) {
            return Ok(true);
        }

        let source = self.cluster_cidr.nth(2).context("the cluster CIDR is too small")?;
        let link = self.cni.as_ref().and_then(CniNetwork::host_interface);
        let packet = Packet {
            input: Interface { name: link.unwrap_or_else(|| pod_link(source)), index: u32::MAX },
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
    fn read(node_ip: IpAddr) -> anyhow::Result<Self> {
        let assigned = Links::open()?.addresses()?;
        Ok(Self {
            read_at: Instant::now(),
            tables: read_filter_tables()?,
            addresses: assigned.iter().map(|assigned| assigned.address).collect(),
            uplink: find_uplink(Some(node_ip))?.map(|(link, _)| link),
        })
    }
}

/// Whether the kernel would use the address as the source of its own packets to it. That also finds the
/// addresses of `local` routes. Connecting a UDP socket sends nothing.
fn is_routed_to_self(address: SocketAddr) -> bool {
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let source = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(address)?;
        socket.local_addr()
    });

    source.is_ok_and(|source| source.ip() == address.ip())
}
