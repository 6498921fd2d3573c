//! Computes the nftables set elements of one Service in one IP family. A pure function of the Service, its
//! EndpointSlices and this node's identity.
//!
//! Each Service is planned independently. Elements that several Services share, such as hairpin entries,
//! are merged by [`super::merged::Table`].

mod backends;
mod keys;

pub(crate) use backends::serving_endpoints;
pub(crate) use keys::{
    dispatch_key, endpoint_bytes, frontend_key, frontend_key_bytes, frontend_of,
};

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::layout::{EndpointSelectionChain, LOCAL_SLOTS, Set};
use crate::interfaces::node::PortMapping;
use crate::model::floating::RESERVED_ANNOTATION;
use crate::model::ownership::{Record, services};
use crate::net::DNS_PORT;
use crate::net::nft::Data;
use crate::object::annotations::{ALL_PORTS, LOCALHOST, STACK_LABEL};
use crate::object::well_known::label::HEADLESS_SERVICE;
use crate::reconcile::Object;
use crate::stdx::limits::RESERVED_PORTS;
use crate::stdx::net::ip::{Family, HasFamily, IpCidr, to_octets};
use backends::{Backends, Readiness, endpoint_readiness};

/// The default ClientIP affinity timeout, as upstream.
const AFFINITY_SECONDS_DEFAULT: i32 = 10_800;
/// Services with this label are handled by another proxy.
const OTHER_PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";

/// The properties of this node that affect a Service's nftables elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeInfo {
    /// The node name, as in `endpoints[].nodeName`.
    pub(crate) name: String,
    /// The cluster DNS address. The built-in DNS server handles it even if a Service has this cluster IP.
    pub(crate) dns: IpAddr,
}

impl HasFamily for NodeInfo {
    fn family(&self) -> Family {
        self.dns.family()
    }
}

/// Addresses and ports of nodes and API servers that Services may not claim. Otherwise a Service with an
/// external IP could intercept SSH, API or tunnel traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedPorts {
    addresses: BTreeSet<IpAddr>,
    ports: BTreeSet<(Protocol, u16)>,
}

/// One entry of [`ReservedPorts`]. Ports sort before addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reservation {
    Port(Protocol, u16),
    Address(IpAddr),
}

impl Reservation {
    pub(crate) fn port(self) -> Option<u16> {
        match self {
            Self::Port(_, port) => Some(port),
            Self::Address(_) => None,
        }
    }
}

impl ReservedPorts {
    /// Collects the reserved addresses and ports from the Nodes and from the EndpointSlices of the
    /// `kubernetes` Service.
    pub fn of(nodes: &[Arc<Node>], servers: &[Arc<EndpointSlice>]) -> Self {
        let mut addresses = Vec::<&str>::new();
        let mut ports = Vec::<i32>::new();

        for status in nodes.iter().filter_map(|node| node.status.as_ref()) {
            addresses.extend(status.addresses.iter().flatten().map(|entry| &*entry.address));
            let kubelet = status.daemon_endpoints.as_ref();
            let kubelet = kubelet.and_then(|all| all.kubelet_endpoint.as_ref());
            ports.extend(kubelet.map(|endpoint| endpoint.port));
        }
        for slice in servers {
            let masters = slice.endpoints.iter().flatten().flat_map(|entry| &entry.addresses);
            addresses.extend(masters.map(String::as_str));
            addresses.extend(slice.annotation(RESERVED_ANNOTATION).unwrap_or_default().split(','));
            ports.extend(slice.ports.iter().flatten().filter_map(|port| port.port));
        }

        let tcp = ports.into_iter().filter_map(|port| u16::try_from(port).ok());
        let fixed = RESERVED_PORTS.into_iter();
        let fixed = fixed.filter_map(|(name, port)| Some((Protocol::parse(Some(name))?, port)));

        Self {
            addresses: addresses.into_iter().filter_map(|text| text.parse().ok()).collect(),
            ports: tcp.map(|port| (Protocol::Tcp, port)).chain(fixed).collect(),
        }
    }

    pub(crate) fn reservations(&self) -> Vec<Reservation> {
        let ports = self.ports.iter().map(|&(protocol, port)| Reservation::Port(protocol, port));
        ports.chain(self.addresses.iter().copied().map(Reservation::Address)).collect()
    }

    pub(super) fn set(&mut self, reservation: Reservation, is_reserved: bool) {
        match reservation {
            Reservation::Port(protocol, port) if is_reserved => self.ports.insert((protocol, port)),
            Reservation::Port(protocol, port) => self.ports.remove(&(protocol, port)),
            Reservation::Address(address) if is_reserved => self.addresses.insert(address),
            Reservation::Address(address) => self.addresses.remove(&address),
        };
    }

    fn contains(&self, frontend: &Frontend) -> bool {
        // A node port has the unspecified address.
        let address = frontend.address;
        (address.is_unspecified() || address.is_loopback() || self.addresses.contains(&address))
            && self.ports.contains(&(frontend.protocol, frontend.port))
    }
}

/// A Service with its EndpointSlices.
#[derive(Clone, Debug)]
pub struct ServiceState {
    /// The Service object from the informer cache.
    pub service: Arc<Service>,
    /// The slices whose `kubernetes.io/service-name` label names the Service.
    pub slices: Vec<Arc<EndpointSlice>>,
}

impl ServiceState {
    /// Whether the Service leads to pods that are not ready, while it has no ready one. That holds for the
    /// Services of stacks, because Docker connects to a container whatever its health.
    pub(crate) fn takes_unhealthy_endpoints(&self) -> bool {
        self.service.label(STACK_LABEL).is_some()
    }

    /// Returns the slices whose endpoints get traffic.
    fn proxied_slices(&self, family: Family) -> impl Iterator<Item = &Arc<EndpointSlice>> {
        let slices = self.slices.iter().filter(move |slice| slice.address_type == family.name());
        // The slices of a headless Service are only for DNS.
        slices.filter(|slice| slice.label(HEADLESS_SERVICE).is_none())
    }
}

/// A transport protocol. The discriminant is its IP protocol number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
    /// SCTP.
    Sctp = 132,
}

impl Protocol {
    pub(super) fn from_number(number: u16) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| *protocol as u16 == number)
    }

    /// Parses a protocol name from the API. Defaults to TCP.
    pub fn parse(name: Option<&str>) -> Option<Self> {
        match name {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }
}

/// An address, protocol and port that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Frontend {
    /// The destination address, which is unspecified for a node port.
    pub(crate) address: IpAddr,
    /// The transport protocol.
    pub(crate) protocol: Protocol,
    /// The destination port.
    pub(crate) port: u16,
}

/// The value of a set element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value {
    /// No value: the element is in a plain set.
    Member,
    /// A `goto` to an endpoint selection chain.
    Pick(EndpointSelectionChain),
    /// The address and port of an endpoint.
    Endpoint(SocketAddr),
    /// An unrecognized value read from the kernel.
    Foreign,
}

impl Value {
    /// Encodes the value for nftables.
    pub(crate) fn data(&self) -> Data {
        match self {
            Self::Member | Self::Foreign => Data::None,
            Self::Pick(pick) => Data::Goto(pick.to_string()),
            Self::Endpoint(endpoint) => Data::Bytes(endpoint_bytes(endpoint)),
        }
    }

    /// Decodes a value read from nftables.
    pub(crate) fn from_data(data: &Data) -> Self {
        match data {
            Data::None => Self::Member,
            Data::Goto(chain) => chain.parse().map_or(Self::Foreign, Self::Pick),
            Data::Bytes(bytes) => keys::parse_endpoint(bytes).map_or(Self::Foreign, Self::Endpoint),
        }
    }
}

/// Identifies an nftables element by its set and its encoded key.
pub type ElementKey = (Set, Vec<u8>);
/// Set elements with their values.
pub(crate) type Elements = BTreeMap<ElementKey, Value>;

/// Returns the nftables set elements of one Service. It skips reserved node addresses and ports, and the
/// frontends in `in_use`, which programs of the host have.
pub(crate) fn plan(
    state: &ServiceState,
    node: &NodeInfo,
    zone: Option<&str>,
    reserved: &ReservedPorts,
    in_use: &BTreeSet<Frontend>,
) -> Elements {
    let mut elements = Elements::new();
    let Some(spec) = &state.service.spec else { return elements };

    if !is_proxied(&state.service, spec, node) {
        return elements;
    }

    let family = node.family();
    let addresses = parse_addresses(cluster_ip_texts(spec), family);
    let external = parse_addresses(spec.external_ips.iter().flatten(), family);
    let load_balancer = load_balancer_ips(&state.service, family);
    let ranges = source_ranges(spec, family);
    let record = Record::of(&state.service.metadata);
    let has_all_ports = state.service.annotation(ALL_PORTS) == Some("true")
        && session_affinity_seconds(spec).is_none();

    for port in spec.ports.iter().flatten() {
        let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
        let all = Backends::for_service_port(state, port, protocol, node, zone);
        let internal_targets = all.internal_targets(spec);
        let external_targets = all.external_targets(spec);
        let sticky = session_affinity_seconds(spec);

        let mut add = |address, port: i32, targets: &FrontendEndpoints<'_>, clients: &[IpCidr]| {
            let Ok(port @ 1..) = u16::try_from(port) else { return };
            let frontend = Frontend { address, protocol, port };
            if reserved.contains(&frontend) {
                tracing::warn!(service = %state.service.key(), %address, port,
                    "ignoring Service port reserved on this node address; use another port");
                return;
            }
            if !in_use.contains(&frontend) {
                add_frontend(&mut elements, frontend, targets, sticky, clients);
            }
        };

        if !has_all_ports {
            addresses.iter().for_each(|address| add(*address, port.port, &internal_targets, &[]));
        }

        let claimed = services::port(port.protocol.as_deref(), port.port);
        for address in external.iter().filter(|it| !record.withholds_at(**it, Some(&claimed))) {
            add(*address, port.port, &external_targets, &[]);
        }
        // A node adds addresses of its own to those of a load balancer, so they stand and fall together.
        if !load_balancer.iter().any(|address| record.withholds_at(*address, Some(&claimed))) {
            let local = localhost(&state.service, protocol, &load_balancer);
            for address in load_balancer.iter().copied().chain(local) {
                add(address, port.port, &external_targets, &ranges);
            }
        }
        if matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer")) {
            add(family.unspecified(), port.node_port.unwrap_or(0), &external_targets, &[]);
        }

        if !addresses.is_empty() {
            add_endpoint_elements(&mut elements, &all, protocol);
        }
        if has_all_ports && spec.ports.iter().flatten().next() == Some(port) {
            add_all_ports(&mut elements, &addresses, &internal_targets);
        }
    }

    elements
}

/// Returns whether the Service gets rules in the family of `node`.
fn is_proxied(service: &Service, spec: &ServiceSpec, node: &NodeInfo) -> bool {
    if service.label(OTHER_PROXY_LABEL).is_some() || spec.type_.as_deref() == Some("ExternalName") {
        return false;
    }

    // A single-stack Service has no node ports or external addresses in the other family.
    let addresses = cluster_ips(spec);
    let has_family = addresses.iter().any(|address| address.family() == node.family());
    (has_family || addresses.is_empty()) && !addresses.contains(&node.dns)
}

/// Returns 127.0.0.1 if a Service's port is also served there, as Docker's published ports are.
fn localhost(
    service: &Service,
    protocol: Protocol,
    load_balancer: &BTreeSet<IpAddr>,
) -> Option<IpAddr> {
    // The load balancer gives a Service its addresses only if it can have all its ports.
    let is_served = service.annotation(LOCALHOST) == Some("true")
        && protocol != Protocol::Sctp
        && load_balancer.iter().any(IpAddr::is_ipv4);
    is_served.then(|| Family::V4.loopback())
}

/// Adds the frontends with the port 0, which forward every port of the cluster IPs to the `targets`.
fn add_all_ports(
    elements: &mut Elements,
    addresses: &BTreeSet<IpAddr>,
    targets: &FrontendEndpoints<'_>,
) {
    let all: Vec<_> = targets.all.iter().map(|one| SocketAddr::new(one.ip(), 0)).collect();
    let targets = FrontendEndpoints { all: &all, ..*targets };
    for &address in addresses {
        for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
            add_frontend(elements, Frontend { address, protocol, port: 0 }, &targets, None, &[]);
        }
    }
}

/// Returns the Service's cluster IPs of both families. Empty for a headless Service.
pub(crate) fn cluster_ips(spec: &ServiceSpec) -> BTreeSet<IpAddr> {
    cluster_ip_texts(spec).filter_map(|text| text.parse().ok()).collect()
}

fn cluster_ip_texts(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip)
}

/// Parses an address of `family`. An IPv4-mapped address belongs to neither, because no packet has one.
fn parse_address(text: &str, family: Family) -> Option<IpAddr> {
    let address: IpAddr = text.parse().ok()?;
    (address.family() == family && address == address.to_canonical()).then_some(address)
}

fn parse_addresses<'a>(
    texts: impl Iterator<Item = &'a String>,
    family: Family,
) -> BTreeSet<IpAddr> {
    texts.filter_map(|text| parse_address(text, family)).collect()
}

/// Returns the load balancer ingress IPs, except those with `ipMode: Proxy`.
fn load_balancer_ips(service: &Service, family: Family) -> BTreeSet<IpAddr> {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = status.and_then(|status| status.ingress.as_ref()).into_iter().flatten();
    let vips = ingress.filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
    parse_addresses(vips.filter_map(|ingress| ingress.ip.as_ref()), family)
}

/// Returns the `loadBalancerSourceRanges` of one family. If there are none, all its clients are allowed,
/// even if the other family has ranges. kube-proxy does the same.
fn source_ranges(spec: &ServiceSpec, family: Family) -> Vec<IpCidr> {
    let texts = spec.load_balancer_source_ranges.iter().flatten();
    let ranges = texts.filter_map(|text| text.trim().parse::<IpCidr>().ok());
    ranges.filter(|range| range.family() == family).collect()
}

/// Returns the nftables set elements for host ports, each like a Service port with one endpoint.
pub(crate) fn host_ports(ports: &[(IpAddr, PortMapping)], family: Family) -> Elements {
    let mut elements = Elements::new();
    for (pod, port) in ports.iter().filter(|(pod, _)| pod.family() == family) {
        let Some(protocol) = Protocol::parse(Some(&port.protocol)) else { continue };
        let Some(address) = port.host_ip_in(family) else { continue };
        let endpoint = [SocketAddr::new(*pod, port.pod_port)];
        let targets =
            FrontendEndpoints { has_endpoints: true, all: &endpoint, local: None, spare: false };

        add_frontend(
            &mut elements,
            Frontend { address, protocol, port: port.host_port },
            &targets,
            None,
            &[],
        );
        elements.insert((Set::Hairpin, to_octets(*pod).repeat(2)), Value::Member);
    }
    elements
}

/// Returns the elements for DNS failover. While the local DNS server is down, queries go to the pod
/// gateway addresses of other nodes. Queries to this node's gateway go to the local server.
/// Port 53 of the server's address is translated to its own port.
pub(super) fn dns_elements(
    server: SocketAddr,
    local_gateway: Option<IpAddr>,
    others: &[IpAddr],
) -> Elements {
    let mut elements = Elements::new();
    let others: Vec<_> = others.iter().map(|address| SocketAddr::new(*address, DNS_PORT)).collect();
    let here = [server];
    let translated = (server.port() != DNS_PORT).then_some(&here[..]);

    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let mut add = |address, all, spare: bool| {
            let local = translated.filter(|_| spare);
            let targets = FrontendEndpoints { has_endpoints: true, all, local, spare };
            let frontend = Frontend { address, protocol, port: DNS_PORT };
            add_frontend(&mut elements, frontend, &targets, None, &[]);
        };

        if !others.is_empty() {
            add(server.ip(), &others[..], true);
        } else if translated.is_some() {
            add(server.ip(), &here[..], false);
        }
        if let Some(local_gateway) = local_gateway {
            add(local_gateway, &here[..], false);
        }
    }
    elements
}

/// Returns the health check node port and the number of ready local endpoints, for a LoadBalancer Service
/// with `externalTrafficPolicy: Local`.
pub(super) fn health_check(
    state: &ServiceState,
    node_name: &str,
    family: Family,
) -> Option<(u16, usize)> {
    let spec = state.service.spec.as_ref()?;
    let applies = spec.type_.as_deref() == Some("LoadBalancer")
        && is_external_traffic_local(spec)
        && state.service.label(OTHER_PROXY_LABEL).is_none();
    let port = spec.health_check_node_port.filter(|_| applies)?;

    let endpoints = state.proxied_slices(family).flat_map(|slice| slice.endpoints.iter().flatten());
    let ready = endpoints.filter(|endpoint| {
        endpoint.node_name.as_deref() == Some(node_name)
            && endpoint_readiness(endpoint) == Some(Readiness::Ready)
    });
    let addresses: BTreeSet<&String> = ready.filter_map(|ready| ready.addresses.first()).collect();

    Some((u16::try_from(port).ok().filter(|port| *port > 0)?, addresses.len()))
}

fn is_external_traffic_local(spec: &ServiceSpec) -> bool {
    spec.external_traffic_policy.as_deref() == Some("Local")
}

fn session_affinity_seconds(spec: &ServiceSpec) -> Option<u32> {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }

    let config = spec.session_affinity_config.as_ref().and_then(|all| all.client_ip.as_ref());
    let seconds = config.and_then(|config| config.timeout_seconds);
    u32::try_from(seconds.unwrap_or(AFFINITY_SECONDS_DEFAULT)).ok().filter(|seconds| *seconds > 0)
}

/// The endpoints behind one Service address and port.
struct FrontendEndpoints<'a> {
    /// Whether the Service has endpoints on any node. If not, connections are rejected. If it has some
    /// but the traffic policy excludes them all, packets are dropped, as upstream.
    has_endpoints: bool,
    /// The default endpoints, for clients not restricted by `externalTrafficPolicy: Local`.
    all: &'a [SocketAddr],
    /// The endpoints for external clients, with `externalTrafficPolicy: Local`.
    local: Option<&'a [SocketAddr]>,
    /// Whether these are DNS failover endpoints, used only while the local DNS server is down.
    spare: bool,
}

fn add_frontend(
    elements: &mut Elements,
    frontend: Frontend,
    targets: &FrontendEndpoints<'_>,
    sticky: Option<u32>,
    clients: &[IpCidr],
) {
    // IPv6 has no `route_localnet`, so a client of ::1 would hang. Once refused, it tries 127.0.0.1.
    if frontend.address == Ipv6Addr::LOCALHOST {
        return;
    }

    let node_port = frontend.address.is_unspecified();
    let key = frontend_key(&frontend);
    let dispatch_key = dispatch_key(&frontend);

    if !targets.has_endpoints {
        let set = if node_port { Set::RefusedNodePorts } else { Set::Refused };
        elements.insert((set, dispatch_key), Value::Member);
        return;
    }

    let pick = EndpointSelectionChain {
        slots: targets.all.len() as u32,
        local: targets.local.map(|local| local.len() as u32),
        node_port,
        sticky,
        ranged: !clients.is_empty(),
        spare: targets.spare,
    };
    let set = if node_port { Set::NodePorts } else { Set::Services };
    elements.insert((set, dispatch_key), Value::Pick(pick));

    let local = targets.local.unwrap_or_default();
    let slots = (0_u32..).zip(targets.all).chain((LOCAL_SLOTS..).zip(local));
    for (slot, endpoint) in slots {
        let slot = [&key[..], &slot.to_ne_bytes()].concat();
        elements.insert((Set::Endpoints, slot), Value::Endpoint(*endpoint));
        if sticky.is_some() {
            let key = [&key[..], &endpoint_bytes(endpoint)].concat();
            elements.insert((Set::Sticky, key), Value::Member);
        }
    }

    for range in clients {
        let length = u32::from(range.length()).to_ne_bytes();
        let key = [&key[..], &to_octets(range.base()), &length].concat();
        elements.insert((Set::Allowed, key), Value::Member);
    }
}

/// Adds the endpoints to the `Hairpin` and `Remote` sets, which decide what traffic is masqueraded.
fn add_endpoint_elements(elements: &mut Elements, backends: &Backends, protocol: Protocol) {
    for endpoint in &backends.local {
        elements.insert((Set::Hairpin, to_octets(endpoint.ip()).repeat(2)), Value::Member);
    }

    for endpoint in backends.all.iter().filter(|entry| backends.local.binary_search(entry).is_err())
    {
        let frontend = Frontend { address: endpoint.ip(), protocol, port: endpoint.port() };
        elements.insert((Set::Remote, frontend_key(&frontend)), Value::Member);
    }
}

#[cfg(test)]
mod tests;
