//! Limits the connections of confined namespaces (`model::confinement`): their pods' in the kernel, and the
//! ingress's before it dials.
//!
//! ```text
//! from-pod/ADDRESS     jumps to confined/NAMESPACE before the pod's policies
//! confined/NAMESPACE   returns for the namespace's own pods and for what the administrator allows
//! confined             returns for DNS, the API and the ingress, and drops the rest of the cluster
//! ```
//!
//! These chains never accept a packet, and a policy's chain is reached only after them. So a policy can
//! narrow what they let pass, but cannot widen it. Like policies, they see the endpoint of a Service.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Namespace;

use super::plan::{Inputs, Planner, Rule, SetKind, endpoint_key, pod_chain};
use crate::model::confinement::{self, Destination, allowed_destinations, reachable_namespaces};
use crate::model::network_policy::{
    Direction, HOSTS_GROUP, Member, PodPeer, Protocol, RECOGNIZE_PODS_SLICE,
};
use crate::net::DNS_PORT;
use crate::net::conntrack::SERVICE_MARK;
use crate::net::nft::{Expr, Verdict, register};
use crate::reconcile::Object;
use crate::stdx::net::ip::{HasFamily, IpCidr, to_octets};

/// The chain with the rules that are the same for all confined namespaces.
const SHARED_CHAIN: &str = "confined";
/// The base chain that lets another node's ingress recognize this node's pods.
pub(super) const HOP_LIMIT_CHAIN: &str = "mark-hop-limit";
const HOSTS_SET: &str = "hosts";
/// The set of the addresses and ports of the API and the ingress.
const OPEN_ENDPOINTS_SET: &str = "open-endpoints";
const CONFINED_PODS_SET: &str = "confined-pods";
/// The protocols of an allowed port, and of DNS.
const PORT_PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// The packets that a rule of confinement lets pass or drops, by their destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Match {
    /// The addresses in this set.
    Addresses(String),
    /// The addresses, protocols and ports in this set.
    Endpoints(String),
    Range(IpCidr),
    Port(IpCidr, Protocol, u16),
    /// Queries to this cluster DNS address, to whichever server they were translated.
    Dns(IpAddr, Protocol),
    /// What this host would receive itself: any of its addresses, a broadcast or a multicast.
    ThisHost,
    /// What another program has redirected, as Docker does with its published ports.
    Redirected,
    /// The part of [`Self::Redirected`] that was addressed to this range, and to this port if there is one.
    RedirectedFrom(IpCidr, Option<(Protocol, u16)>),
    Everything,
}

impl Match {
    pub(super) fn write(&self, expr: &mut Expr<'_>, verdict: Verdict<'_>) {
        let address = register(0);
        match self {
            Self::Addresses(set) => _ = expr.destination_address(address).member(set, address),
            Self::Endpoints(set) => _ = expr.destination_in_endpoints(set),
            Self::Range(range) => {
                expr.destination_address(address).in_cidr(address, *range, true);
            }
            Self::Port(range, protocol, port) => {
                expr.destination_address(address).in_cidr(address, *range, true);
                expr.has_protocol(*protocol as u8).has_destination_port(*port, *port);
            }
            Self::Dns(server, protocol) => {
                expr.has_protocol(*protocol as u8);
                expr.had_destination(SocketAddr::new(*server, DNS_PORT));
            }
            Self::ThisHost => _ = expr.destination_is_not_unicast(),
            Self::Redirected => match_redirected(expr),
            Self::RedirectedFrom(range, port) => {
                match_redirected(expr);
                expr.original_address(address).in_cidr(address, *range, true);
                if let Some((protocol, port)) = port {
                    expr.has_protocol(*protocol as u8);
                    expr.original_port(address).equals(address, &port.to_be_bytes());
                }
            }
            Self::Everything => {}
        }

        expr.verdict(verdict);
    }
}

fn match_redirected(expr: &mut Expr<'_>) {
    expr.destination_was_translated().connection_mark_bit(SERVICE_MARK, false);
}

/// The cluster's hosts in one family, as the leader has published them.
struct Hosts {
    /// Empty until the leader has published them.
    addresses: BTreeSet<IpAddr>,
    /// The TCP endpoints of the API and the ingress.
    open: Vec<Member>,
}

impl Hosts {
    fn read(inputs: &Inputs<'_>) -> Self {
        let members = inputs.published_members(HOSTS_GROUP).into_iter();
        let (hosts, open): (Vec<_>, _) = members.partition(|(_, port)| *port == 0);
        Self { addresses: hosts.into_iter().map(|(address, _)| address).collect(), open }
    }
}

/// Returns the ranges that are closed to every confined namespace.
fn closed_ranges(inputs: &Inputs<'_>) -> Vec<IpCidr> {
    let mut ranges = vec![inputs.stack.cluster, inputs.stack.service];
    ranges.extend(confinement::link_local_ranges());
    ranges.extend(&inputs.own_addresses.docker_networks);

    ranges.retain(|range| range.family() == inputs.stack.family());
    ranges
}

/// Returns the ranges and ports that the administrator allows a namespace.
fn allowed_ranges(inputs: &Inputs<'_>, namespace: &Namespace) -> Vec<(IpCidr, Option<u16>)> {
    let destinations = allowed_destinations(&namespace.metadata).unwrap_or_default();
    let ranges = destinations.into_iter().filter_map(|destination| match destination {
        Destination::Addresses { range, port } => Some((range, port)),
        Destination::Namespace(_) => None,
    });
    ranges.filter(|(range, _)| range.family() == inputs.stack.family()).collect()
}

/// Returns the addresses of a namespace's pods on all nodes.
fn pods_of(inputs: &Inputs<'_>, namespace: &str) -> BTreeSet<IpAddr> {
    let remote = inputs.remote_members(&PodPeer::all_in(namespace).group_id());
    let local = inputs.pods.iter().filter(|(_, pod)| pod.namespace == namespace);
    remote.into_iter().map(|(address, _)| address).chain(local.map(|pod| *pod.0)).collect()
}

fn address_keys(addresses: &BTreeSet<IpAddr>) -> BTreeSet<Vec<u8>> {
    addresses.iter().copied().map(to_octets).collect()
}

/// Returns whether the ingress may connect to `target` for a confined namespace. It decides as the chains do
/// for a pod. `is_routed_here` says whether the kernel would deliver the packets to this host.
pub(super) fn allows(
    inputs: &Inputs<'_>,
    namespace: &Namespace,
    target: SocketAddr,
    protocol: Protocol,
    is_routed_here: bool,
) -> bool {
    let address = target.ip();
    let is_listed = |(range, port): (IpCidr, Option<u16>)| {
        range.contains(address) && port.is_none_or(|port| port == target.port())
    };
    let has_pod = |name: &String| pods_of(inputs, name).contains(&address);
    if allowed_ranges(inputs, namespace).into_iter().any(is_listed)
        || reachable_namespaces(&namespace.metadata).iter().any(has_pod)
    {
        return true;
    }

    let hosts = Hosts::read(inputs);
    if protocol == Protocol::Tcp && hosts.open.contains(&(address, target.port())) {
        return true;
    }

    !(hosts.addresses.is_empty()
        || hosts.addresses.contains(&address)
        || is_routed_here
        || inputs.own_addresses.contains(address)
        || closed_ranges(inputs).iter().any(|range| range.contains(address)))
}

impl Planner<'_> {
    /// Adds the rules of the local pods of confined namespaces. The pods' policies must have been added.
    pub(super) fn add_confinement(&mut self) {
        let inputs = self.inputs;
        let mut confined = BTreeSet::new();
        for (address, pod) in &inputs.pods {
            let Some(namespace) = inputs.confined.get("", &pod.namespace) else { continue };
            let jump = Rule::Jump(self.add_namespace_chain(&namespace));

            let chain = self.ruleset.chains.entry(pod_chain(Direction::Egress, *address));
            chain.or_default().insert(0, jump);
            self.ruleset.isolated.insert((Direction::Egress, *address));
            confined.insert(*address);
        }

        if !confined.is_empty() {
            self.add_shared_chain();
        }
        self.add_hop_limit_chain(&confined);
    }

    /// Adds a namespace's chain unless it exists, and returns its name.
    fn add_namespace_chain(&mut self, namespace: &Namespace) -> String {
        let chain = format!("{SHARED_CHAIN}/{}", namespace.name());
        if self.ruleset.chains.contains_key(&chain) {
            return chain;
        }

        let mut passed = Vec::new();
        for name in reachable_namespaces(&namespace.metadata) {
            let keys = |inputs: &Inputs<'_>| address_keys(&pods_of(inputs, &name));
            let set = self.add_set(format!("namespace-{name}"), SetKind::Addresses, keys);
            passed.push(Match::Addresses(set));
        }
        for (range, port) in allowed_ranges(self.inputs, namespace) {
            let Some(port) = port else {
                passed.extend([Match::Range(range), Match::RedirectedFrom(range, None)]);
                continue;
            };
            for protocol in PORT_PROTOCOLS {
                passed.push(Match::Port(range, protocol, port));
                passed.push(Match::RedirectedFrom(range, Some((protocol, port))));
            }
        }

        let rules = passed.into_iter().map(Rule::ReturnIf);
        let rules = rules.chain([Rule::Jump(SHARED_CHAIN.to_owned())]);
        self.ruleset.chains.insert(chain.clone(), rules.collect());
        chain
    }

    fn add_shared_chain(&mut self) {
        let hosts = Hosts::read(self.inputs);
        let open = hosts.open.iter().map(|member| endpoint_key(*member, Protocol::Tcp));
        let open = self.add_set(OPEN_ENDPOINTS_SET.into(), SetKind::Endpoints, |_| open.collect());

        let dns = PORT_PROTOCOLS.map(|protocol| Match::Dns(self.inputs.cluster_dns, protocol));
        let passed = dns.into_iter().chain([Match::Endpoints(open)]);

        let mut dropped = Vec::from_iter(closed_ranges(self.inputs).into_iter().map(Match::Range));
        dropped.extend([Match::ThisHost, Match::Redirected]);
        // Until the leader has published the hosts, any address may be one of them.
        dropped.push(match hosts.addresses.is_empty() {
            true => Match::Everything,
            false => Match::Addresses(self.add_hosts_set()),
        });

        let rules = passed.map(Rule::ReturnIf).chain(dropped.into_iter().map(Rule::DropIf));
        self.ruleset.chains.insert(SHARED_CHAIN.to_owned(), rules.collect());
    }

    fn add_hosts_set(&mut self) -> String {
        let keys = |inputs: &Inputs<'_>| address_keys(&Hosts::read(inputs).addresses);
        self.add_set(HOSTS_SET.to_owned(), SetKind::Addresses, keys)
    }

    /// Adds the chain that marks pods' packets by their hop limit. A pod's connection to another host is
    /// masqueraded, and would pass an allow list that has the node's address. The hop limit tells the ingress
    /// there that the client is a pod.
    fn add_hop_limit_chain(&mut self, confined: &BTreeSet<IpAddr>) {
        let pods = if self.inputs.has_slice(RECOGNIZE_PODS_SLICE) {
            None
        } else if confined.is_empty() {
            return;
        } else {
            let keys = |_: &Inputs<'_>| address_keys(confined);
            Some(self.add_set(CONFINED_PODS_SET.to_owned(), SetKind::Addresses, keys))
        };

        let rule = Rule::MarkHopLimit { pods, hosts: self.add_hosts_set() };
        self.ruleset.chains.insert(HOP_LIMIT_CHAIN.to_owned(), vec![rule]);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use parking_lot::Mutex;
    use serde_json::json;

    use super::*;
    use crate::model::confinement::ALLOW_ANNOTATION;
    use crate::model::network_policy::{BY_GROUP, GROUP_LABEL, MANAGED_BY_LABEL, MANAGER};
    use crate::net::IpStack;
    use crate::net::own_addresses::OwnAddresses;
    use crate::net::policy::plan::{LocalPod, Ruleset, plan};
    use crate::reconcile::Informer;
    use crate::reconcile::reflector::Sink;

    /// A node with the pod 10.42.0.2 of the confined namespace `a`, and the pod 10.42.0.3 of `b`.
    struct Node {
        policies: Informer<NetworkPolicy>,
        slices: Informer<EndpointSlice>,
        confined: Informer<Namespace>,
    }

    impl Node {
        fn new(allowed: &str) -> Self {
            let slices = Informer::<EndpointSlice>::detached();
            slices.add_index(&BY_GROUP);

            let confined = Informer::<Namespace>::detached();
            let metadata = json!({"name": "a", "annotations": {ALLOW_ANNOTATION: allowed}});
            confined.upsert(json!({"metadata": metadata}).to_string().into());
            Self { policies: Informer::detached(), slices, confined }
        }

        fn publish(&self, group: &str, address: &str, port: u16) {
            let slice = json!({"addressType": "IPv4",
                "metadata": {"namespace": "kube-system", "name": format!("{group}-{port}"),
                    "labels": {MANAGED_BY_LABEL: MANAGER, GROUP_LABEL: group}},
                "ports": [{"port": port}], "endpoints": [{"addresses": [address]}]});
            self.slices.upsert(slice.to_string().into());
        }

        fn with_inputs<T>(&self, read: impl FnOnce(&Inputs<'_>) -> T) -> T {
            let pods = ["a", "b"].map(|namespace| LocalPod {
                uid: namespace.into(),
                namespace: namespace.into(),
                object: None,
            });
            let addresses = [[10, 42, 0, 2], [10, 42, 0, 3]].map(IpAddr::from);
            let mut own_addresses = OwnAddresses::default();
            own_addresses.docker_networks.insert("172.17.0.0/16".parse().unwrap());

            let dns = IpAddr::from([10, 43, 0, 10]);
            let cluster = "10.42.0.0/16".parse().unwrap();
            read(&Inputs {
                stack: IpStack { cluster, service: "10.43.0.0/16".parse().unwrap(), dns },
                cluster_dns: dns,
                has_cni: false,
                policies: &self.policies,
                slices: &self.slices,
                confined: &self.confined,
                own_addresses: &own_addresses,
                pods: BTreeMap::from_iter(addresses.into_iter().zip(&pods)),
                pod_cidr: "10.42.0.0/24".parse().ok(),
                nodes: &Informer::detached(),
                dependencies: &Mutex::default(),
            })
        }

        fn plan(&self) -> Ruleset {
            self.with_inputs(plan)
        }

        fn lets_ingress_reach(&self, target: &str) -> bool {
            let namespace = self.confined.get("", "a").unwrap();
            let target = target.parse().unwrap();
            self.with_inputs(|inputs| allows(inputs, &namespace, target, Protocol::Tcp, false))
        }
    }

    #[test]
    fn confinement_comes_before_policies_and_isolates_no_other_pod() {
        let node = Node::new("");
        let jump = Rule::Jump("confined/a".into());
        assert_eq!(node.plan().chains["from-pod/10.42.0.2"], std::slice::from_ref(&jump));
        assert_eq!(node.plan().isolated.len(), 1);

        let spec = json!({"policyTypes": ["Egress"], "egress": [{}]});
        let policy = json!({"metadata": {"namespace": "a", "name": "open"}, "spec": spec});
        node.policies.upsert(policy.to_string().into());
        let rules = &node.plan().chains["from-pod/10.42.0.2"];
        assert_eq!((rules.first(), rules.last()), (Some(&jump), Some(&Rule::Drop)));
    }

    #[test]
    fn the_world_is_closed_until_the_hosts_are_known() {
        let node = Node::new("");
        let drop_all = Rule::DropIf(Match::Everything);
        assert!(node.plan().chains[SHARED_CHAIN].contains(&drop_all));
        assert!(!node.lets_ingress_reach("198.51.100.1:80"));

        node.publish(HOSTS_GROUP, "192.0.2.1", 0);
        assert!(!node.plan().chains[SHARED_CHAIN].contains(&drop_all));
        assert!(node.lets_ingress_reach("198.51.100.1:80"));
    }

    #[test]
    fn the_ingress_reaches_what_a_pod_of_the_namespace_reaches() {
        let node = Node::new("namespace/c, 192.0.2.1:5432");
        node.publish(HOSTS_GROUP, "192.0.2.1", 0);
        node.publish(HOSTS_GROUP, "192.0.2.1", 443);
        for (namespace, address) in [("a", "10.42.1.2"), ("b", "10.42.1.3"), ("c", "10.42.1.4")] {
            node.publish(&PodPeer::all_in(namespace).group_id(), address, 0);
        }

        for target in
            "10.42.0.2:80 10.42.1.2:80 10.42.1.4:80 192.0.2.1:443 192.0.2.1:5432".split(' ')
        {
            assert!(node.lets_ingress_reach(target), "{target}");
        }
        for target in "10.42.0.3:80 10.42.1.3:80 10.43.0.9:80 192.0.2.1:22 172.17.0.2:80".split(' ')
        {
            assert!(!node.lets_ingress_reach(target), "{target}");
        }
    }

    #[test]
    fn an_invalid_list_allows_nothing() {
        let node = Node::new("namespace/b,nonsense");
        node.publish(HOSTS_GROUP, "192.0.2.1", 0);

        assert!(!node.lets_ingress_reach("10.42.0.3:80"));
        assert!(node.lets_ingress_reach("10.42.0.2:80"));
    }
}
