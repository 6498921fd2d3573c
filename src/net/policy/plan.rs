//! Computes the chains and sets that enforce the policies for this node's pods, in one family.
//!
//! ```text
//! to-pod/ADDRESS            one jump per policy that selects the pod, then drop
//! ingress/NAMESPACE/NAME    per rule and set of peers: accept, or jump to the rule's ports
//! ingress/NAMESPACE/NAME/N  one rule per port of rule N
//! ```
//!
//! `from-pod/…` and `egress/…` are the same for egress. Only policies that select a local pod get chains.
//! A peer that starts or stops changes set elements, never rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;

use super::confinement::Match;
use super::dependencies::Dependencies;
use crate::model::network_policy::{
    self, BY_GROUP, Direction, INGRESS_COMPONENT, Member, NamedPort, Peers, PodPeer, Policy, Port,
    Protocol, ROUTES_COMPONENT, hash_name, members_of_slice,
};
use crate::model::policy_blocks::AddressRanges;
use crate::model::policy_budget;
use crate::model::policy_components::Components;
use crate::net::IpStack;
use crate::net::own_addresses::OwnAddresses;
use crate::net::peers::plan::IpPeer;
use crate::object::annotations::OWN_NETWORKS;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::{Informer, Object};
use crate::stdx::net::ip::{HasFamily, IpCidr, to_octets};

/// The set of the addresses from which nodes, and so the ingress, connect to pods.
const GATEWAYS_SET: &str = "node-gateways";
/// A longer policy name is replaced by its hash, because a chain name has at most 255 bytes.
const POLICY_NAME_BYTES_MAX: usize = 150;

/// A pod that has an address on this node.
#[derive(Clone, Debug)]
pub(super) struct LocalPod {
    pub(super) uid: String,
    pub(super) namespace: String,
    /// `None` if the pod was deleted before this process saw it.
    pub(super) object: Option<Arc<Pod>>,
}

/// The state that the rules depend on.
pub(super) struct Inputs<'a> {
    pub(super) stack: IpStack,
    /// The address at which pods query DNS, even if another program serves it.
    pub(super) cluster_dns: IpAddr,
    pub(super) has_cni: bool,
    pub(super) policies: &'a Informer<NetworkPolicy>,
    pub(super) slices: &'a Informer<EndpointSlice>,
    /// The confined namespaces.
    pub(super) confined: &'a Informer<Namespace>,
    pub(super) own_addresses: &'a OwnAddresses,
    /// The pods' addresses in the family of `stack`.
    pub(super) pods: BTreeMap<IpAddr, &'a LocalPod>,
    /// This node's pod CIDR.
    pub(super) pod_cidr: Option<IpCidr>,
    pub(super) nodes: &'a Informer<Node>,
    /// Receives what the plan reads of `slices` and `nodes`.
    pub(super) dependencies: &'a Mutex<Dependencies>,
}

/// One nftables rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Accepts a pod's connections to itself through a Service.
    AcceptHairpin(IpAddr),
    /// Matches the peers in `set`, or all. Then jumps to the chain `ports`, or accepts.
    Peers {
        direction: Direction,
        set: Option<String>,
        ports: Option<String>,
    },
    /// Matches the connections of this node's ingress to addresses that tenants have chosen. Then jumps to
    /// the chain `ports`, or accepts.
    LocalIngress {
        ports: Option<String>,
    },
    /// Matches the connections that the ingress of another node in `gateways` opens to the pods which a
    /// route's Service selects. Then jumps to the chain `ports`, or accepts.
    OwnRoutes {
        gateways: String,
        ports: Option<String>,
    },
    /// Matches the connections of these clients through a published port. Then jumps to the chain `ports`,
    /// or accepts.
    Published {
        clients: Clients,
        ports: Option<String>,
    },
    AcceptPorts {
        protocol: Protocol,
        first: u16,
        last: u16,
    },
    /// Accepts the destination addresses, protocols and ports in this set.
    AcceptEndpoints(String),
    /// Accepts queries to the cluster DNS address, to whichever node and port they were translated.
    AcceptDns(Protocol),
    /// Leaves a chain of confinement, and so passes the packet on to the pod's policies.
    ReturnIf(Match),
    DropIf(Match),
    /// Sets the hop limit of TCP connections from the set `pods`, or from all pods, to the set `hosts`.
    MarkHopLimit {
        pods: Option<String>,
        hosts: String,
    },
    Jump(String),
    Drop,
}

/// Where a connection through a published port comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clients {
    Pods,
    /// Addresses outside the cluster CIDR.
    Outside,
}

/// What the keys of a set are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetKind {
    Addresses,
    /// Address, protocol and port.
    Endpoints,
    /// The starts and exclusive ends of address ranges, in turn. The set's name is a hash of them.
    Ranges,
}

/// An nftables set with its encoded keys.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Set {
    pub(super) kind: SetKind,
    pub(super) keys: BTreeSet<Vec<u8>>,
}

/// The contents of the table, apart from its base chains.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Ruleset {
    /// The pods that are isolated, in each direction. Each has the chain [`pod_chain`].
    pub(super) isolated: BTreeSet<(Direction, IpAddr)>,
    pub(super) chains: BTreeMap<String, Vec<Rule>>,
    pub(super) sets: BTreeMap<String, Set>,
}

/// Returns the name of an isolated pod's chain.
pub(super) fn pod_chain(direction: Direction, address: IpAddr) -> String {
    // nft cannot parse a name that contains a colon.
    let address = address.to_string().replace(':', "-");
    match direction {
        Direction::Ingress => format!("to-pod/{address}"),
        Direction::Egress => format!("from-pod/{address}"),
    }
}

fn policy_chain(direction: Direction, policy: &NetworkPolicy) -> String {
    let prefix = if direction == Direction::Ingress { "ingress" } else { "egress" };
    match policy.name() {
        name if name.len() <= POLICY_NAME_BYTES_MAX => {
            format!("{prefix}/{}/{name}", policy.namespace())
        }
        // No object name contains an underscore.
        name => format!("{prefix}/{}/_{}", policy.namespace(), hash_name(name.as_bytes())),
    }
}

pub(super) fn plan(inputs: &Inputs<'_>) -> Ruleset {
    let mut planner = Planner { inputs, ruleset: Ruleset::default() };
    let namespaces: BTreeSet<&str> = inputs.pods.values().map(|pod| &*pod.namespace).collect();
    for namespace in namespaces {
        for budgeted in policy_budget::parse_namespace(inputs.policies.list(namespace)) {
            planner.add_policy(&budgeted.object, &budgeted.policy);
        }
    }

    let Ruleset { isolated, chains, .. } = &mut planner.ruleset;
    for (direction, address) in isolated.iter() {
        let rules = chains.entry(pod_chain(*direction, *address)).or_default();
        rules.extend([Rule::AcceptHairpin(*address), Rule::Drop]);
    }

    planner.add_confinement();
    planner.ruleset
}

/// Collects the chains and sets of one family.
pub(super) struct Planner<'a> {
    pub(super) inputs: &'a Inputs<'a>,
    pub(super) ruleset: Ruleset,
}

impl Planner<'_> {
    fn add_policy(&mut self, object: &NetworkPolicy, policy: &Policy) {
        let pods = &self.inputs.pods;
        for (address, pod) in pods.iter().filter(|(_, pod)| pod.namespace == object.namespace()) {
            let labels = pod.object.as_ref().map(|pod| pod.metadata.labels.as_ref());
            if labels.is_some_and(|labels| !policy.pods.matches_labels(labels)) {
                continue;
            }

            for (direction, rules) in &policy.rules {
                self.ruleset.isolated.insert((*direction, *address));
                // A pod whose labels are unknown is isolated by every policy and allowed by none.
                if labels.is_some() && !rules.is_empty() {
                    let chain = policy_chain(*direction, object);
                    self.add_policy_chain(&chain, object, *direction, rules);
                    let jumps = self.ruleset.chains.entry(pod_chain(*direction, *address));
                    jumps.or_default().push(Rule::Jump(chain));
                }
            }
        }
    }

    fn add_policy_chain(
        &mut self,
        name: &str,
        object: &NetworkPolicy,
        direction: Direction,
        rules: &[network_policy::Rule],
    ) {
        if self.ruleset.chains.contains_key(name) {
            return;
        }

        // In a stack's policy, the rule without peers stands for the published ports. A plug-in publishes
        // ports and forwards packets in ways that the node cannot recognize.
        let is_of_stack = object.annotation(OWN_NETWORKS).is_some();
        let only_published = is_of_stack && direction == Direction::Ingress && !self.inputs.has_cni;

        let mut chain = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            let ports = rule.ports.as_ref().map(|ports| {
                let rules = ports.iter().map(|port| self.port_rule(port)).collect();
                self.ruleset.chains.insert(format!("{name}/{index}"), rules);
                format!("{name}/{index}")
            });

            let sets: Vec<Option<String>> = match &rule.peers {
                Some(peers) => self.add_peer_sets(direction, peers).into_iter().map(Some).collect(),
                None if only_published => {
                    let published = |clients| Rule::Published { clients, ports: ports.clone() };
                    chain.extend([Clients::Outside, Clients::Pods].map(published));
                    // Another node forwards the connections of outside clients from its own address.
                    vec![Some(self.add_gateways_set())]
                }
                None => vec![None],
            };
            chain.extend(sets.into_iter().map(|set| Rule::Peers {
                direction,
                set,
                ports: ports.clone(),
            }));

            let mut pod_peers = rule.peers.iter().flat_map(|peers| &peers.pods);
            if direction == Direction::Ingress
                && pod_peers.clone().any(|peer| self.names_component(peer, ROUTES_COMPONENT))
            {
                let gateways = self.add_gateways_set();
                chain.push(Rule::OwnRoutes { gateways, ports: ports.clone() });
            }

            // The mark identifies the ingress, so unlike with addresses, a broad selector can admit it.
            if direction == Direction::Ingress
                && pod_peers.any(|peer| self.selects_component(peer, INGRESS_COMPONENT))
            {
                chain.push(Rule::LocalIngress { ports });
            }

            if direction == Direction::Egress {
                chain.extend(self.dns_protocols(rule).into_iter().map(Rule::AcceptDns));
            }
        }

        self.ruleset.chains.insert(name.to_owned(), chain);
    }

    fn port_rule(&mut self, port: &Port) -> Rule {
        match port {
            &Port::Range { protocol, first, last } => Rule::AcceptPorts { protocol, first, last },
            Port::Named(port) => {
                let name = format!("port-{}-{}", port.name, port.group_id());
                let keys = |inputs: &Inputs<'_>| named_port_keys(inputs, port);
                Rule::AcceptEndpoints(self.add_set(name, SetKind::Endpoints, keys))
            }
        }
    }

    /// Adds the sets that together hold the peers' addresses, and returns their names.
    fn add_peer_sets(&mut self, direction: Direction, peers: &Peers) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for peer in &peers.pods {
            let name = format!("pods-{}", peer.group_id());
            names.insert(self.add_set(name, SetKind::Addresses, |inputs| pod_keys(inputs, peer)));
            if direction == Direction::Ingress && self.names_component(peer, INGRESS_COMPONENT) {
                names.insert(self.add_gateways_set());
            }
        }

        let keys = AddressRanges::of(self.inputs.stack.family(), &peers.blocks).keys();
        if !keys.is_empty() {
            let content: Vec<u8> = keys.iter().flatten().copied().collect();
            let name = format!("blocks-{}", hash_name(&content));
            names.insert(self.add_set(name, SetKind::Ranges, |_| keys));
        }

        names
    }

    fn add_gateways_set(&mut self) -> String {
        self.add_set(GATEWAYS_SET.to_owned(), SetKind::Addresses, gateway_keys)
    }

    /// Adds a set unless it exists, and returns its name.
    pub(super) fn add_set(
        &mut self,
        name: String,
        kind: SetKind,
        keys: impl FnOnce(&Inputs<'_>) -> BTreeSet<Vec<u8>>,
    ) -> String {
        let inputs = self.inputs;
        self.ruleset.sets.entry(name.clone()).or_insert_with(|| Set { kind, keys: keys(inputs) });
        name
    }
}

impl Components for Planner<'_> {
    fn dns_address(&self) -> IpAddr {
        self.inputs.stack.dns
    }

    fn cluster_cidr(&self) -> IpCidr {
        self.inputs.stack.cluster
    }

    fn selects_system_labels(&self, peer: &PodPeer) -> bool {
        self.inputs.has_slice(&peer.system_namespace_slice())
    }
}

impl Inputs<'_> {
    pub(super) fn has_slice(&self, name: &str) -> bool {
        self.dependencies.lock().slices.insert(name.to_owned());
        self.slices.get(SYSTEM_NAMESPACE, name).is_some()
    }

    pub(super) fn published_members(&self, group_id: &str) -> Vec<Member> {
        self.dependencies.lock().groups.insert(group_id.to_owned());
        let slices = self.slices.by_index(&BY_GROUP, group_id);

        let members = slices.iter().flat_map(|slice| members_of_slice(slice));
        members.filter(|(address, _)| address.family() == self.stack.family()).collect()
    }

    /// Returns the members on other nodes. This node knows its own pods sooner than the leader does, and
    /// also while no master is reachable.
    pub(super) fn remote_members(&self, group_id: &str) -> Vec<Member> {
        let mut members = self.published_members(group_id);
        members.retain(|(address, _)| match self.has_cni {
            true => !self.pods.contains_key(address),
            false => !self.pod_cidr.is_some_and(|cidr| cidr.contains(*address)),
        });
        members
    }

    fn known_pods(&self) -> Vec<(IpAddr, &Pod)> {
        let pods = self.pods.iter();
        pods.filter_map(|(address, pod)| Some((*address, pod.object.as_deref()?))).collect()
    }
}

fn gateway_keys(inputs: &Inputs<'_>) -> BTreeSet<Vec<u8>> {
    inputs.dependencies.lock().has_all_nodes = true;

    let nodes = inputs.nodes.list("");
    let peers = nodes.iter().map(|node| IpPeer::of(node, inputs.stack.cluster));
    if inputs.has_cni {
        // Nodes connect from their own address, or with flannel's VXLAN from the start of their pod CIDR.
        let sources = peers.flat_map(|peer| [peer.address, peer.range.map(IpCidr::base)]);
        return sources.flatten().map(to_octets).collect();
    }

    peers.filter_map(|peer| peer.gateway()).map(to_octets).collect()
}

fn pod_keys(inputs: &Inputs<'_>, peer: &PodPeer) -> BTreeSet<Vec<u8>> {
    let key = |(address, _): &Member| to_octets(*address);
    if peer.needs_namespace_labels() {
        return inputs.published_members(&peer.group_id()).iter().map(key).collect();
    }

    let mut members = inputs.remote_members(&peer.group_id());
    for (address, pod) in inputs.known_pods() {
        if peer.selects_namespace(pod.namespace(), None)
            && peer.pods.matches_labels(pod.metadata.labels.as_ref())
        {
            members.push((address, 0));
        }
    }

    members.iter().map(key).collect()
}

fn named_port_keys(inputs: &Inputs<'_>, port: &NamedPort) -> BTreeSet<Vec<u8>> {
    let mut members = inputs.remote_members(&port.group_id());
    for (address, pod) in inputs.known_pods() {
        members.extend(port.numbers_in(pod).into_iter().map(|number| (address, number)));
    }

    members.into_iter().map(|member| endpoint_key(member, port.protocol)).collect()
}

/// Encodes a key of a set of [`SetKind::Endpoints`].
pub(super) fn endpoint_key((address, port): Member, protocol: Protocol) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    [to_octets(address), vec![protocol as u8, 0, 0, 0, high, low, 0, 0]].concat()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::network_policy::COMPONENT_LABEL;
    use crate::reconcile::reflector::Sink;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 42, 0, 2));

    /// Plans one policy for one local pod in its namespace, whose labels may be unknown.
    fn plan_policy(spec: Value, labels: Option<Value>) -> Ruleset {
        plan_and_record(spec, labels, &Mutex::default())
    }

    fn plan_and_record(
        spec: Value,
        labels: Option<Value>,
        dependencies: &Mutex<Dependencies>,
    ) -> Ruleset {
        let nodes = Informer::<Node>::detached();
        let node = json!({"metadata": {"name": "other"}, "spec": {"podCIDR": "10.42.1.0/24"}});
        nodes.upsert(node.to_string().into());

        let policies = Informer::<NetworkPolicy>::detached();
        let policy = json!({"metadata": {"namespace": "a", "name": "p"}, "spec": spec});
        policies.upsert(policy.to_string().into());
        let pod = labels.map(|labels| json!({"metadata": {"namespace": "a", "labels": labels}}));
        let object = pod.map(|pod| Arc::new(Pod::from_value(pod).unwrap()));
        let pod = LocalPod { uid: "u".into(), namespace: "a".into(), object };
        let stack = IpStack {
            cluster: "10.42.0.0/16".parse().unwrap(),
            service: "10.43.0.0/16".parse().unwrap(),
            dns: "10.43.0.10".parse().unwrap(),
        };
        plan(&Inputs {
            stack,
            cluster_dns: stack.dns,
            has_cni: false,
            confined: &Informer::detached(),
            own_addresses: &OwnAddresses::default(),
            policies: &policies,
            slices: &Informer::detached(),
            pods: BTreeMap::from([(ADDRESS, &pod)]),
            pod_cidr: "10.42.0.0/24".parse().ok(),
            nodes: &nodes,
            dependencies,
        })
    }

    #[test]
    fn dns_is_allowed_by_the_rules_that_would_allow_a_dns_pod() {
        let (udp, both) = (&[Protocol::Udp][..], &[Protocol::Udp, Protocol::Tcp][..]);
        let system = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}});
        let app = |name: &str| json!({"matchLabels": {"k8s-app": name}});
        let port = |port: Value| json!([{"protocol": "UDP", "port": port}]);
        let block =
            |cidr: &str, except: &[&str]| json!([{"ipBlock": {"cidr": cidr, "except": except}}]);
        for (rule, expected) in [
            (json!({"ports": port(json!(53))}), udp),
            (json!({"ports": port(json!("dns"))}), udp),
            (json!({"ports": port(json!(54))}), &[]),
            (json!({"to": [{"namespaceSelector": system, "podSelector": app("kube-dns")}]}), both),
            (json!({"to": [{"namespaceSelector": {}, "podSelector": app("kube-dns")}]}), both),
            (json!({"to": [{"namespaceSelector": system}], "ports": port(json!(53))}), udp),
            (json!({"to": [{"namespaceSelector": system, "podSelector": app("other")}]}), &[]),
            (json!({"to": [{"podSelector": app("kube-dns")}]}), &[]),
            (json!({"to": block("10.43.0.10/32", &[])}), both),
            (json!({"to": block("10.42.0.0/16", &[])}), both),
            (json!({"to": block("::/0", &[])}), &[]),
            (json!({"to": block("0.0.0.0/0", &["10.0.0.0/8"])}), &[]),
        ] {
            let spec = json!({"policyTypes": ["Egress"], "egress": [rule]});
            let mut rules = plan_policy(spec, Some(json!({}))).chains["egress/a/p"].clone();
            rules.retain(|rule| matches!(rule, Rule::AcceptDns(_)));
            let expected: Vec<_> = expected.iter().copied().map(Rule::AcceptDns).collect();
            assert_eq!(rules, expected, "{rule}");
        }
    }

    #[test]
    fn a_policy_over_its_budget_isolates_and_allows_nothing() {
        let ports = vec![json!({"port": 80}); 25_000];
        let spec = json!({"policyTypes": ["Ingress"], "ingress": [{"ports": ports}]});

        let rules = vec![Rule::AcceptHairpin(ADDRESS), Rule::Drop];
        let expected = BTreeMap::from([("to-pod/10.42.0.2".to_owned(), rules)]);
        assert_eq!(plan_policy(spec, Some(json!({}))).chains, expected);
    }

    #[test]
    fn only_its_label_admits_the_ingress() {
        let admits = |pods: Value| {
            let from = json!([{"namespaceSelector": {}, "podSelector": pods}]);
            let spec = json!({"policyTypes": ["Ingress"], "ingress": [{"from": from}]});
            plan_policy(spec, Some(json!({}))).sets.contains_key(GATEWAYS_SET)
        };
        assert!(admits(json!({"matchLabels": {"k8s-app": "clusterd-ingress"}})));
        assert!(!admits(json!({})) && !admits(json!({"matchLabels": {"k8s-app": "kube-dns"}})));
    }

    #[test]
    fn marked_connections_are_admitted_by_the_rules_that_would_admit_an_ingress_pod() {
        let ingress = json!({"matchLabels": {"k8s-app": "clusterd-ingress"}});
        let other = json!({"matchLabels": {"app": "other"}});
        for (peer, expected) in [
            (json!({"namespaceSelector": {}, "podSelector": ingress}), true),
            (json!({"namespaceSelector": {}}), true),
            (json!({"namespaceSelector": {}, "podSelector": other}), false),
            (json!({"podSelector": {}}), false),
        ] {
            let spec = json!({"policyTypes": ["Ingress"], "ingress": [{"from": [peer]}]});
            let rules = &plan_policy(spec, Some(json!({}))).chains["ingress/a/p"];
            assert_eq!(rules.contains(&Rule::LocalIngress { ports: None }), expected, "{peer}");
        }
    }

    #[test]
    fn an_unselected_pod_has_no_rules_and_an_unknown_pod_is_isolated() {
        let spec = json!({"podSelector": {"matchLabels": {"app": "web"}},
            "policyTypes": ["Ingress"], "ingress": [{}]});
        assert_eq!(plan_policy(spec.clone(), Some(json!({"app": "db"}))), Ruleset::default());
        let rules = vec![Rule::AcceptHairpin(ADDRESS), Rule::Drop];
        let expected = BTreeMap::from([("to-pod/10.42.0.2".to_owned(), rules)]);
        assert_eq!(plan_policy(spec, None).chains, expected);
    }

    #[test]
    fn a_plan_depends_only_on_the_peers_of_local_pods() {
        let ingress = json!({"namespaceSelector": {},
            "podSelector": {"matchLabels": {COMPONENT_LABEL: INGRESS_COMPONENT}}});
        let neighbours = json!({"podSelector": {}});

        for (app, peer, groups, has_all_nodes) in
            [("web", &ingress, 1, true), ("web", &neighbours, 1, false), ("db", &ingress, 0, false)]
        {
            let spec = json!({"podSelector": {"matchLabels": {"app": app}},
                "policyTypes": ["Ingress"], "ingress": [{"from": [peer]}]});
            let dependencies = Mutex::default();
            plan_and_record(spec, Some(json!({"app": "web"})), &dependencies);

            assert_eq!(dependencies.lock().groups.len(), groups);
            assert_eq!(dependencies.lock().has_all_nodes, has_all_nodes);
        }
    }
}
