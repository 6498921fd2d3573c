//! Finds who else has the addresses and ports at which a Service asks to be served.
//!
//! The kernel translates a Service's traffic before anything else sees it, so a Service would win every such
//! conflict. So when a Service adds an address or a port that has another owner, the masters mark it as
//! withheld, and nodes do not serve the Service there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::naming::Holder;
use super::services::{Frontends, Port, frontend_key, frontend_name, is_managed, node_ports, port};
use super::{ENTRIES_MAX, Record, ReservationKey};
use crate::model::floating::{API_ELECTION_PORT, NODE_ELECTION_PORT, Settings};
use crate::model::host_addresses::other_addresses;
use crate::model::predicates::{host_ports, is_terminal};
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT, NodePorts, ServingNodes};
use crate::reconcile::Object;
use crate::stdx::limits::RESERVED_PORTS;
use crate::stdx::net::ip::{HasFamily, IpCidr};

/// The namespace and name of the EndpointSlice that lists the masters.
pub(crate) const API_SLICE: (&str, &str) = ("default", "kubernetes");

/// Returns the API's port from the EndpointSlice [`API_SLICE`].
pub(crate) fn api_port_in(slice: &EndpointSlice) -> Option<u16> {
    slice.ports.as_ref()?.first()?.port?.try_into().ok()
}

/// Who has an address or a port.
#[derive(Clone, Debug)]
pub(crate) enum Owner {
    /// A part of the cluster, such as "the pod network".
    Cluster(String),
    /// An object in a namespace.
    Object(Holder),
}

impl Owner {
    pub(crate) fn cluster(part: impl Into<String>) -> Self {
        Self::Cluster(part.into())
    }

    fn object<T: Object>(object: &T) -> Self {
        Self::Object(Holder::new(T::KIND, object.key()))
    }
}

/// What the cluster itself serves on the hosts' addresses.
pub(crate) struct HostServices<'a> {
    pub(crate) nodes: &'a [Arc<Node>],
    pub(crate) floating: &'a Settings,
    /// The ports that the ingress has in use.
    pub(crate) listeners: &'a BTreeSet<u16>,
    pub(crate) api_port: Option<u16>,
}

impl HostServices<'_> {
    /// Returns the ports on which a host serves SSH, the API, the kubelet's API and the pod network.
    fn reserved_ports(&self, node: &Node) -> BTreeSet<Port> {
        let endpoints = node.status.as_ref().and_then(|status| status.daemon_endpoints.as_ref());
        let kubelet = endpoints.and_then(|endpoints| endpoints.kubelet_endpoint.as_ref());

        let mut ports = BTreeSet::from_iter(self.api_port.map(tcp));
        ports.extend(kubelet.map(|endpoint| port(None, endpoint.port)));
        ports.extend(RESERVED_PORTS.map(|(protocol, number)| port(Some(protocol), number.into())));
        if !self.floating.is_empty() {
            let elections = [API_ELECTION_PORT, NODE_ELECTION_PORT];
            ports.extend(elections.map(|number| port(Some("UDP"), number.into())));
        }
        ports
    }
}

/// An address, or one port of it, that the Service asks for and that has another owner.
pub(crate) struct Conflict {
    pub(crate) address: IpAddr,
    pub(crate) port: Option<Port>,
    owner: Owner,
}

impl Conflict {
    /// Whether an external IP of a Service has a port of the hosts or of the ingress. The Service never keeps
    /// such a port, even if it had the address first.
    pub(crate) fn takes_port_of_hosts(&self, service: &Frontends) -> bool {
        self.port.is_some()
            && matches!(self.owner, Owner::Cluster(_))
            && !service.published.contains(&self.address)
    }

    /// Describes the conflict to the users of `namespace`, or to an administrator if there is none.
    pub(crate) fn describe(&self, namespace: Option<&str>) -> String {
        let owner = match (&self.owner, namespace) {
            (Owner::Cluster(part), _) => part.clone(),
            (Owner::Object(holder), Some(namespace)) => holder.as_seen_from(namespace),
            (Owner::Object(holder), None) => holder.to_string(),
        };

        format!("{} belongs to {owner}", frontend_name(self.address, self.port.as_ref()))
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "more than {ENTRIES_MAX} of its addresses and ports belong to others; remove those from \
     spec.externalIPs and spec.ports"
)]
pub(crate) struct TooManyConflicts;

/// Collects the conflicts of one Service. The caller adds the cluster's other Services, pods and ranges.
pub(crate) struct Holders<'a> {
    wanted: &'a Frontends,
    /// The stored version of the Service.
    before: &'a Frontends,
    has_pool: bool,
    /// The addresses in the Nodes' statuses.
    node_addresses: BTreeSet<IpAddr>,
    /// Those addresses, and the Service's external IPs that are floating or are a host's other addresses.
    host_addresses: BTreeSet<IpAddr>,
    /// The addresses of each node at which the Service asks to be served, by the node's name.
    wanted_nodes: BTreeMap<String, BTreeSet<IpAddr>>,
    conflicts: BTreeMap<ReservationKey, Conflict>,
}

impl<'a> Holders<'a> {
    /// Starts with what the hosts, the pool and the ingress have.
    pub(crate) fn new(wanted: &'a Frontends, before: &'a Frontends, hosts: &HostServices) -> Self {
        let settings = hosts.floating;
        let mut this = Self {
            wanted,
            before,
            has_pool: settings.has_pool(),
            wanted_nodes: BTreeMap::new(),
            node_addresses: BTreeSet::new(),
            host_addresses: BTreeSet::new(),
            conflicts: BTreeMap::new(),
        };

        let ingress = Owner::cluster("the built-in ingress");
        let serving = ServingNodes::new(hosts.nodes);
        let mut floating_ports = BTreeSet::from([tcp(HTTP_PORT), tcp(HTTPS_PORT)]);
        for node in hosts.nodes {
            let mut addresses = addresses_of(node);
            this.node_addresses.extend(&addresses);

            // The nodes' proxies keep the reserved ports of the listed and the floating addresses free.
            let mut others = &other_addresses(node) & &wanted.external;
            others.retain(|address| !addresses.contains(address));
            this.add_ports(
                &others,
                &hosts.reserved_ports(node),
                &Owner::cluster("the host itself"),
            );

            // Any host may get a floating address.
            let floating = settings.api.union(&settings.ingress);
            addresses.extend(floating.filter(|address| wanted.external.contains(address)));
            addresses.extend(others);
            if !addresses.is_disjoint(&wanted.external) || !addresses.is_disjoint(&wanted.published)
            {
                this.wanted_nodes.insert(node.name().to_owned(), addresses.clone());
            }

            if let Some(own) = NodePorts::from_node(node).filter(|_| serving.contains(node)) {
                let bound = hosts.listeners.iter().map(|it| tcp(own.host_port(*it))).collect();
                this.add_ports(&addresses, &bound, &ingress);
                floating_ports.extend(bound);
            }
            for range in node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten()) {
                this.add_range(range, &Owner::cluster("the pod network"));
            }
            this.host_addresses.extend(addresses);
        }
        this.add_ports(&settings.ingress, &floating_ports, &ingress);

        // A free address of the pool counts too, or a Service could wait there for the next to get it.
        for address in wanted.addresses() {
            let is_shared = this.node_addresses.contains(&address)
                || settings.ingress.contains(&address)
                || settings.api.contains(&address);
            if address.is_unspecified() || address.is_loopback() {
                this.add(address, None, &Owner::cluster("the nodes"));
            } else if settings.is_in_pool(address) && !is_shared {
                this.add(address, None, &Owner::cluster("--load-balancer-pool"));
            }
        }
        this
    }

    /// Adds a CIDR or a single address, with all its ports.
    pub(crate) fn add_range(&mut self, text: &str, holder: &Owner) {
        let single = text.parse().ok().map(IpCidr::host);
        let Some(range) = single.or_else(|| text.parse().ok()) else { return };

        let wanted = self.wanted;
        for addresses in [&wanted.external, &wanted.published] {
            for address in addresses.range(range.base()..=range.last()) {
                self.add(*address, None, holder);
            }
        }
    }

    pub(crate) fn add_ports(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
        ports: &BTreeSet<Port>,
        holder: &Owner,
    ) {
        self.add_ports_if(addresses, ports, holder, &|_, _| true);
    }

    pub(crate) fn add_service(&mut self, service: &Service) {
        if service.namespace() == self.wanted.service.namespace {
            return;
        }
        let holder = Owner::object(service);
        let other = Frontends::of(service);
        let addresses = other.addresses().filter(|address| other.has(*address, None)).collect();
        self.add_ports_if(&addresses, &other.ports, &holder, &|at, it| other.has(at, Some(it)));

        // A load balancer on the nodes also has the addresses behind NAT, and those of nodes that are down.
        let nodes = std::mem::take(&mut self.host_addresses);
        let on_nodes = &other.published & &self.node_addresses;
        if !on_nodes.is_empty() {
            self.add_ports_if(&nodes, &other.ports, &holder, &|at, it| {
                on_nodes.iter().any(|own| own.family() == at.family() && other.has(*own, Some(it)))
            });
        }

        // A load balancer with one refused port loses its addresses, but keeps its reservations. They count
        // against `externalIPs` here, and against other load balancers by their rank.
        if is_managed(service) && other.published.is_empty() && !self.has_pool {
            let wanted = self.wanted;
            let before = self.before;
            let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_ref());
            self.add_ports_if(&nodes, &other.ports, &holder, &|at, it| {
                families.is_none_or(|all| all.iter().any(|name| *name == at.family().name()))
                    && !wanted.published.contains(&at)
                    && !before.has(at, Some(it))
            });
        }

        self.add_unrecorded(&nodes, &node_ports(service), &holder, other.record.created);
        self.host_addresses = nodes;
    }

    /// Whether a pod's host port could conflict with the Service, so that the caller must add the pods.
    pub(crate) fn needs_pods(&self) -> bool {
        !self.wanted_nodes.is_empty()
    }

    /// Adds the conflicts with a pod's host ports. A pod has those ports from when it gets a node until it
    /// ends.
    pub(crate) fn add_pod(&mut self, pod: &Pod) {
        if is_terminal(pod) || pod.namespace() == self.wanted.service.namespace {
            return;
        }
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let Some(of_node) = node.and_then(|name| self.wanted_nodes.get(name)).cloned() else {
            return;
        };

        let holder = Owner::object(pod);
        let created = Record::of(&pod.metadata).created;
        for held in host_ports(pod) {
            let only = held.ip.parse::<IpAddr>().ok().filter(|it| !it.is_unspecified());
            let mut addresses = of_node.clone();
            addresses.retain(|address| only.is_none_or(|only| only == *address));

            let ports = BTreeSet::from([(held.protocol, held.port)]);
            self.add_unrecorded(&addresses, &ports, &holder, created);
        }
    }

    /// Adds the conflicts with node ports or host ports. Admission never withholds those, so their holder may
    /// have been `created` after the reservation of a load balancer that is now getting its addresses.
    fn add_unrecorded(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
        ports: &BTreeSet<Port>,
        holder: &Owner,
        created: i64,
    ) {
        let wanted = self.wanted;
        let before = self.before;
        self.add_ports_if(addresses, ports, holder, &|at, it| {
            !(wanted.published.contains(&at) && before.has_waited_for(it, created))
        });
    }

    fn add_ports_if(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
        ports: &BTreeSet<Port>,
        holder: &Owner,
        is_held: &dyn Fn(IpAddr, &Port) -> bool,
    ) {
        let wanted = self.wanted;
        let ports: Vec<&Port> = ports.intersection(&wanted.ports).collect();
        if ports.is_empty() {
            return;
        }

        let external = addresses.intersection(&wanted.external);
        for &address in external.chain(addresses.intersection(&wanted.published)) {
            if self.is_full() {
                return;
            }
            for port in ports.iter().filter(|port| is_held(address, port)) {
                self.add(address, Some(port), holder);
            }
        }
    }

    fn add(&mut self, address: IpAddr, port: Option<&Port>, holder: &Owner) {
        if !self.is_full() {
            let conflict = Conflict { address, port: port.cloned(), owner: holder.clone() };
            self.conflicts.entry(frontend_key(address, port)).or_insert(conflict);
        }
    }

    fn is_full(&self) -> bool {
        self.conflicts.len() > ENTRIES_MAX
    }

    pub(crate) fn conflicts(self) -> Result<BTreeMap<ReservationKey, Conflict>, TooManyConflicts> {
        if self.is_full() { Err(TooManyConflicts) } else { Ok(self.conflicts) }
    }
}

pub(crate) fn addresses_of(node: &Node) -> BTreeSet<IpAddr> {
    let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    entries.filter_map(|entry| entry.address.parse().ok()).collect()
}

fn tcp(number: u16) -> Port {
    port(None, number.into())
}
