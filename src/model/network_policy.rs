//! The parsed form of a NetworkPolicy, and the EndpointSlices in which the leader publishes its peers.
//!
//! Nodes do not watch other nodes' pods. The leader resolves each distinct selector of all policies to a
//! [`PeerGroup`] and writes the members to EndpointSlices, which every node watches already. Both sides
//! derive a group's ID from the policy, so the slices need not refer to policies.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{
    IPBlock, Ingress, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use sha2::{Digest, Sha256};

use crate::object::selector::{Operator, Selector};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::{ENDPOINT_SLICE_MANAGED_BY, NAMESPACE_NAME};
use crate::reconcile::Object;
use crate::reconcile::informer::IndexBy;
use crate::stdx::net::ip::{HasFamily, IpCidr};

pub(crate) const MANAGED_BY_LABEL: &str = ENDPOINT_SLICE_MANAGED_BY;
pub(crate) const MANAGER: &str = "network-policy.clusterd.io";
/// The label that holds the ID of a slice's group.
pub(crate) const GROUP_LABEL: &str = "clusterd.io/peer-group";
/// The empty slice whose existence tells nodes that the masters run with `--disable network-policy`.
pub(crate) const DISABLED_SLICE: &str = "network-policy-disabled";
/// The ID of the group of the cluster's hosts. A member with the port 0 is an address of a host, and one with
/// another port is a TCP endpoint of the API or the ingress.
pub(crate) const HOSTS_GROUP: &str = "hosts";
/// The empty slice whose existence tells nodes to let other nodes' ingress recognize all of their pods.
pub(crate) const RECOGNIZE_PODS_SLICE: &str = "network-policy-recognize-pods";

/// The label by which policies select the built-in components, as if they were pods in kube-system.
pub(crate) const COMPONENT_LABEL: &str = "k8s-app";
pub(crate) const DNS_COMPONENT: &str = "kube-dns";
/// Also the name of the ingress's Service.
pub(crate) const INGRESS_COMPONENT: &str = "clusterd-ingress";
/// The ingress, but only on behalf of a route whose Service selects the pod.
pub(crate) const ROUTES_COMPONENT: &str = "clusterd-routes";

/// Indexes EndpointSlices by the ID of their group.
pub(crate) static BY_GROUP: IndexBy<EndpointSlice> =
    IndexBy(|slice| group_of_slice(slice).map(str::to_owned).into_iter().collect());

/// The bit of the packet mark with which the ingress connects to an address that a tenant has chosen. The
/// node's other connections pass the policies of its own pods, and these do not.
pub(crate) const TENANT_MARK: u32 = 1 << 23;

/// The hop limit that a node gives to a pod's connection through a published port.
pub(crate) const PUBLISHED_HOP_LIMIT: u8 = 208;
/// The client's node and the server's node each forward such a connection.
pub(crate) const PUBLISHED_HOPS_MAX: u8 = 2;

/// The node's network as its pods see it. The ingress needs it to reach no more than a pod could.
pub(crate) trait PodView: Send + Sync {
    /// Whether a pod of this namespace has the address on this node.
    fn is_pod_of(&self, namespace: &str, address: IpAddr) -> bool;

    /// Whether the host's firewall lets a pod open a TCP connection to the address. Blocks.
    fn is_open_to_pods(&self, address: SocketAddr) -> bool;

    /// Like [`Self::is_open_to_pods`], for a UDP datagram.
    fn is_udp_open_to_pods(&self, address: SocketAddr) -> bool;

    /// Whether this host sends packets from the address.
    fn is_of_host(&self, address: IpAddr) -> bool;

    /// Returns the first address of the pods' range, if possible in the family of `other`.
    fn first_pod_address(&self, other: IpAddr) -> IpAddr;

    /// Whether the namespace is confined, so that its pods cannot connect to those of other namespaces. It
    /// is also true while the node has not loaded the namespaces yet.
    fn is_confined(&self, namespace: &str) -> bool;

    /// Whether a confined namespace may connect to an address. `behind` are the endpoints to which the
    /// Service proxy may translate the address. Blocks.
    fn confinement_allows(
        &self,
        namespace: &str,
        address: SocketAddr,
        behind: &[SocketAddr],
        protocol: Protocol,
    ) -> bool;
}

/// Returns whether an Ingress has an annotation that admits or refuses clients by their address.
pub(crate) fn may_filter_clients(ingress: &Ingress) -> bool {
    ingress.metadata.annotations.iter().flatten().any(|(key, value)| {
        key.ends_with("source-range") || (key.ends_with("-snippet") && value.contains("deny"))
    })
}

/// The direction of a connection, as seen from the pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

/// A transport protocol, with its IP protocol number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tcp = 6,
    Udp = 17,
    Sctp = 132,
}

impl Protocol {
    pub(crate) fn parse(name: Option<&str>) -> Option<Self> {
        match name.unwrap_or("TCP") {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }
}

/// A NetworkPolicy. Entries that cannot be parsed allow nothing.
#[derive(Debug)]
pub(crate) struct Policy {
    /// Selects pods in the policy's namespace.
    pub(crate) pods: Selector,
    /// The rules of each direction in which the policy isolates its pods.
    pub(crate) rules: BTreeMap<Direction, Vec<Rule>>,
}

/// Allows connections that match one of the peers and one of the ports. `None` matches all.
#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) peers: Option<Peers>,
    pub(crate) ports: Option<Vec<Port>>,
}

/// The sources or destinations of a rule.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    pub(crate) pods: Vec<PodPeer>,
    pub(crate) blocks: Vec<AddressBlock>,
}

/// An `ipBlock`. All of its CIDRs have the same family.
#[derive(Debug)]
pub(crate) struct AddressBlock {
    pub(crate) cidr: IpCidr,
    pub(crate) except: Vec<IpCidr>,
}

/// The pods that match one selector, in the namespaces that match another.
#[derive(Clone, Debug)]
pub(crate) struct PodPeer {
    namespaces: Selector,
    pub(crate) pods: Selector,
}

/// A destination port of a rule.
#[derive(Debug)]
pub(crate) enum Port {
    Range { protocol: Protocol, first: u16, last: u16 },
    Named(NamedPort),
}

/// The name of a container port. Its number depends on the destination pod.
#[derive(Clone, Debug)]
pub(crate) struct NamedPort {
    pub(crate) name: String,
    pub(crate) protocol: Protocol,
}

/// A set of pods whose addresses the leader publishes.
#[derive(Clone, Debug)]
pub(crate) enum PeerGroup {
    Pods(PodPeer),
    /// All pods that have this port.
    Port(NamedPort),
}

/// A pod's address in a group, with the number of the named port or 0.
pub(crate) type Member = (IpAddr, u16);

impl Policy {
    pub(crate) fn parse(policy: &NetworkPolicy) -> Self {
        let spec = policy.spec.clone().unwrap_or_default();
        let isolates = |name: &str| spec.policy_types.iter().flatten().any(|kind| kind == name);
        let parse_rule = |peers: &Option<Vec<NetworkPolicyPeer>>, ports: &Option<Vec<_>>| Rule {
            peers: non_empty(peers).map(|peers| parse_peers(peers, policy.namespace())),
            ports: non_empty(ports).map(|ports| ports.iter().filter_map(parse_port).collect()),
        };

        let mut rules = BTreeMap::new();
        if isolates("Ingress") {
            let all = spec.ingress.iter().flatten().map(|rule| parse_rule(&rule.from, &rule.ports));
            rules.insert(Direction::Ingress, all.collect());
        }
        if isolates("Egress") {
            let all = spec.egress.iter().flatten().map(|rule| parse_rule(&rule.to, &rule.ports));
            rules.insert(Direction::Egress, all.collect());
        }

        Self { pods: parse_selector(spec.pod_selector.as_ref()).unwrap_or_default(), rules }
    }

    /// Returns the groups that nodes need for this policy. A named ingress port needs none, because it
    /// refers to the node's own pods.
    pub(crate) fn peer_groups(&self) -> Vec<PeerGroup> {
        let all_rules = self.rules.values().flatten();
        let peers = all_rules.flat_map(|rule| &rule.peers).flat_map(|peers| &peers.pods);
        let mut groups: Vec<_> = peers.cloned().map(PeerGroup::Pods).collect();

        for rule in self.rules.get(&Direction::Egress).into_iter().flatten() {
            for port in rule.ports.iter().flatten() {
                if let Port::Named(port) = port {
                    groups.push(PeerGroup::Port(port.clone()));
                }
            }
        }

        groups
    }
}

fn non_empty<T>(list: &Option<Vec<T>>) -> Option<&[T]> {
    list.as_deref().filter(|list| !list.is_empty())
}

/// Parses a selector. A missing one selects everything.
fn parse_selector(selector: Option<&LabelSelector>) -> Option<Selector> {
    let Some(selector) = selector else { return Some(Selector::everything()) };
    Selector::from_label_selector(&serde_json::to_value(selector).ok()?).ok()
}

fn parse_peers(peers: &[NetworkPolicyPeer], namespace: &str) -> Peers {
    let mut parsed = Peers::default();
    for peer in peers {
        match &peer.ip_block {
            Some(block) => parsed.blocks.extend(parse_block(block)),
            None => parsed.pods.extend(parse_pod_peer(peer, namespace)),
        }
    }
    parsed
}

fn parse_block(block: &IPBlock) -> Option<AddressBlock> {
    let cidr: IpCidr = block.cidr.parse().ok()?;
    let except = block.except.iter().flatten().map(|text| text.parse().ok());
    let except: Vec<IpCidr> = except.collect::<Option<_>>()?;

    let has_one_family = except.iter().all(|inner| inner.family() == cidr.family());
    has_one_family.then_some(AddressBlock { cidr, except })
}

fn parse_pod_peer(peer: &NetworkPolicyPeer, namespace: &str) -> Option<PodPeer> {
    let namespaces = match (&peer.namespace_selector, &peer.pod_selector) {
        (Some(selector), _) => parse_selector(Some(selector))?,
        (None, Some(_)) => Selector::from_pairs([(NAMESPACE_NAME, namespace)]),
        (None, None) => return None,
    };
    Some(PodPeer { namespaces, pods: parse_selector(peer.pod_selector.as_ref())? })
}

fn parse_port(port: &NetworkPolicyPort) -> Option<Port> {
    let protocol = Protocol::parse(port.protocol.as_deref())?;
    Some(match &port.port {
        None => Port::Range { protocol, first: 0, last: u16::MAX },
        Some(IntOrString::String(name)) => Port::Named(NamedPort { name: name.clone(), protocol }),
        Some(IntOrString::Int(first)) => Port::Range {
            protocol,
            first: u16::try_from(*first).ok()?,
            last: u16::try_from(port.end_port.unwrap_or(*first)).ok()?,
        },
    })
}

impl PodPeer {
    /// Returns the peer that selects all pods of a namespace.
    pub(crate) fn all_in(namespace: &str) -> Self {
        let namespaces = Selector::from_pairs([(NAMESPACE_NAME, namespace)]);
        Self { namespaces, pods: Selector::everything() }
    }

    /// Returns the ID of the peer's group. It must be the same in all releases.
    pub(crate) fn group_id(&self) -> String {
        hash_name(format!("pods;{};{}", self.namespaces, self.pods).as_bytes())
    }

    pub(crate) fn selects_namespace(
        &self,
        name: &str,
        labels: Option<&BTreeMap<String, String>>,
    ) -> bool {
        self.namespaces.matches_by(|key| match key {
            NAMESPACE_NAME => Some(name),
            _ => labels?.get(key).map(String::as_str),
        })
    }

    /// Returns whether the pod selector asks for the label of a component, and is not merely broad.
    pub(crate) fn names(&self, component: &str) -> bool {
        self.pods.requirements.iter().any(|term| term.operator == Operator::In)
            && self.pods.matches_by(|key| (key == COMPONENT_LABEL).then_some(component))
    }

    /// Returns whether the peer selects pods of this namespace only.
    pub(super) fn is_confined_to(&self, namespace: &str) -> bool {
        self.namespaces == Selector::from_pairs([(NAMESPACE_NAME, namespace)])
    }

    /// Returns whether the namespace selector uses labels other than the name, which nodes do not know.
    pub(crate) fn needs_namespace_labels(&self) -> bool {
        self.namespaces.requirements.iter().any(|term| term.key != NAMESPACE_NAME)
    }

    /// Returns the name of the empty slice that exists while the peer needs namespace labels and selects
    /// [`SYSTEM_NAMESPACE`].
    pub(crate) fn system_namespace_slice(&self) -> String {
        format!("network-policy-{}-{SYSTEM_NAMESPACE}", self.group_id())
    }
}

impl NamedPort {
    /// Returns the ID of the port's group. It must be the same in all releases.
    pub(crate) fn group_id(&self) -> String {
        hash_name(format!("port;{};{}", self.name, self.protocol as u8).as_bytes())
    }

    /// Returns the numbers of this port in a pod's containers and sidecars.
    pub(crate) fn numbers_in(&self, pod: &Pod) -> Vec<u16> {
        let Some(spec) = &pod.spec else { return Vec::new() };
        let init = spec.init_containers.iter().flatten();
        let sidecars = init.filter(|init| init.restart_policy.as_deref() == Some("Always"));
        let containers = spec.containers.iter().chain(sidecars);

        containers
            .flat_map(|container| container.ports.iter().flatten())
            .filter(|port| port.name.as_ref() == Some(&self.name))
            .filter(|port| Protocol::parse(port.protocol.as_deref()) == Some(self.protocol))
            .filter_map(|port| u16::try_from(port.container_port).ok())
            .collect()
    }
}

impl PeerGroup {
    pub(crate) fn id(&self) -> String {
        match self {
            Self::Pods(peer) => peer.group_id(),
            Self::Port(port) => port.group_id(),
        }
    }
}

/// Returns a name for `content` that is long enough that no tenant can make it collide with another's.
pub(crate) fn hash_name(content: &[u8]) -> String {
    Sha256::digest(content)[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the ID of the group that a slice belongs to. Slices in other namespaces are not trusted.
pub(crate) fn group_of_slice<T: Object>(slice: &T) -> Option<&str> {
    let is_ours =
        slice.namespace() == SYSTEM_NAMESPACE && slice.label(MANAGED_BY_LABEL) == Some(MANAGER);
    slice.label(GROUP_LABEL).filter(|_| is_ours)
}

/// Returns the members that a group's slice lists.
pub(crate) fn members_of_slice(slice: &EndpointSlice) -> Vec<Member> {
    let port = slice.ports.iter().flatten().find_map(|port| u16::try_from(port.port?).ok());
    let addresses = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    addresses.filter_map(|text| Some((text.parse().ok()?, port.unwrap_or(0)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn parse(namespace: &str, spec: Value) -> Policy {
        let policy = json!({"metadata": {"namespace": namespace}, "spec": spec});
        Policy::parse(&serde_json::from_value(policy).unwrap())
    }

    #[test]
    fn equal_peers_share_a_group_with_a_stable_id() {
        let id = |namespace: &str, peer: Value| {
            let spec = json!({"policyTypes": ["Ingress"], "ingress": [{"from": [peer]}]});
            parse(namespace, spec).peer_groups()[0].id()
        };
        let web = json!({"matchLabels": {"app": "web"}});
        let in_a = json!({"matchLabels": {NAMESPACE_NAME: "a"}});
        let own = id("a", json!({"podSelector": web}));
        assert_eq!(own, "5eb6f7e96f6619caaaeb5c513ff2c4ce");
        assert_eq!(own, id("b", json!({"podSelector": web, "namespaceSelector": in_a})));
        assert_ne!(own, id("b", json!({"podSelector": web})));
        assert_ne!(own, id("a", json!({"podSelector": web, "namespaceSelector": {}})));
    }

    #[test]
    fn empty_lists_allow_all_and_malformed_blocks_allow_nothing() {
        let mixed = json!({"cidr": "::/0", "except": ["10.0.0.0/8"]});
        let ingress = json!([{"from": [], "ports": []}, {"from": [{"ipBlock": mixed}]}]);
        let policy =
            parse("a", json!({"policyTypes": ["Ingress"], "ingress": ingress, "egress": [{}]}));
        assert_eq!(policy.rules.len(), 1, "egress rules need the policy type");
        let rules = &policy.rules[&Direction::Ingress];
        assert!(rules[0].peers.is_none() && rules[0].ports.is_none());
        assert!(rules[1].peers.as_ref().is_some_and(|peers| peers.blocks.is_empty()));
    }
}
