//! Computes the chains and sets that enforce the policies for this node's pods.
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
use std::net::Ipv4Addr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;

use super::Settings;
use super::dependencies::Dependencies;
use crate::model::network_policy::{
    self, AddressBlock, BY_GROUP, Direction, Member, NamedPort, Peers, PodPeer, Policy, Port,
    Protocol, SYSTEM_NAMESPACE, hash_name, members_of_slice,
};
use crate::model::policy_budget;
use crate::net::DNS_PORT;
use crate::net::peers::plan::Peer;
use crate::object::selector::Operator;
use crate::reconcile::{Informer, Object};
use crate::stdx::cidr::Cidr;

/// The label by which policies select the built-in components, as if they were pods in kube-system.
const COMPONENT_LABEL: &str = "k8s-app";
const DNS_COMPONENT: &str = "kube-dns";
const INGRESS_COMPONENT: &str = "clusterd-ingress";
/// The protocols of the DNS server, with the names of CoreDNS's ports.
const DNS_PORTS: [(Protocol, &str); 2] = [(Protocol::Udp, "dns"), (Protocol::Tcp, "dns-tcp")];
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
    pub(super) settings: &'a Settings,
    pub(super) policies: &'a Informer<NetworkPolicy>,
    pub(super) slices: &'a Informer<EndpointSlice>,
    pub(super) pods: &'a BTreeMap<Ipv4Addr, LocalPod>,
    /// This node's pod CIDR.
    pub(super) pod_cidr: Option<Cidr>,
    pub(super) nodes: &'a Informer<Node>,
    /// Receives what the plan reads of `slices` and `nodes`.
    pub(super) dependencies: &'a Mutex<Dependencies>,
}

/// One nftables rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Accepts a pod's connections to itself through a Service.
    AcceptHairpin(Ipv4Addr),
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
    AcceptPorts {
        protocol: Protocol,
        first: u16,
        last: u16,
    },
    /// Accepts the destination addresses, protocols and ports in this set.
    AcceptEndpoints(String),
    /// Accepts queries to the cluster DNS address, to whichever node and port they were translated.
    AcceptDns(Protocol),
    Jump(String),
    Drop,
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
    pub(super) isolated: BTreeSet<(Direction, Ipv4Addr)>,
    pub(super) chains: BTreeMap<String, Vec<Rule>>,
    pub(super) sets: BTreeMap<String, Set>,
}

/// Returns the name of an isolated pod's chain.
pub(super) fn pod_chain(direction: Direction, address: Ipv4Addr) -> String {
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
    *inputs.dependencies.lock() = Dependencies::default();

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

    planner.ruleset
}

struct Planner<'a> {
    inputs: &'a Inputs<'a>,
    ruleset: Ruleset,
}

impl Planner<'_> {
    fn add_policy(&mut self, object: &NetworkPolicy, policy: &Policy) {
        let pods = self.inputs.pods;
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
                    self.add_policy_chain(&chain, *direction, rules);
                    let jumps = self.ruleset.chains.entry(pod_chain(*direction, *address));
                    jumps.or_default().push(Rule::Jump(chain));
                }
            }
        }
    }

    fn add_policy_chain(
        &mut self,
        name: &str,
        direction: Direction,
        rules: &[network_policy::Rule],
    ) {
        if self.ruleset.chains.contains_key(name) {
            return;
        }

        let mut chain = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            let ports = rule.ports.as_ref().map(|ports| {
                let rules = ports.iter().map(|port| self.port_rule(port)).collect();
                self.ruleset.chains.insert(format!("{name}/{index}"), rules);
                format!("{name}/{index}")
            });

            let sets: Vec<Option<String>> = match &rule.peers {
                Some(peers) => self.add_peer_sets(direction, peers).into_iter().map(Some).collect(),
                None => vec![None],
            };
            chain.extend(sets.into_iter().map(|set| Rule::Peers {
                direction,
                set,
                ports: ports.clone(),
            }));

            // The mark identifies the ingress, so unlike with addresses, a broad selector can admit it.
            let mut pod_peers = rule.peers.iter().flat_map(|peers| &peers.pods);
            if direction == Direction::Ingress
                && pod_peers.any(|peer| self.selects_component(peer, INGRESS_COMPONENT))
            {
                chain.push(Rule::LocalIngress { ports });
            }

            if direction == Direction::Egress
                && rule.peers.as_ref().is_none_or(|it| self.includes_dns(it))
            {
                chain.extend(dns_protocols(rule.ports.as_deref()).into_iter().map(Rule::AcceptDns));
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
            if direction == Direction::Ingress && self.names_ingress(peer) {
                names.insert(self.add_set(
                    GATEWAYS_SET.to_owned(),
                    SetKind::Addresses,
                    gateway_keys,
                ));
            }
        }

        let keys = range_keys(&merged_ranges(&peers.blocks));
        if !keys.is_empty() {
            let content: Vec<u8> = keys.iter().flatten().copied().collect();
            let name = format!("blocks-{}", hash_name(&content));
            names.insert(self.add_set(name, SetKind::Ranges, |_| keys));
        }

        names
    }

    /// Adds a set unless it exists, and returns its name.
    fn add_set(
        &mut self,
        name: String,
        kind: SetKind,
        keys: impl FnOnce(&Inputs<'_>) -> BTreeSet<Vec<u8>>,
    ) -> String {
        let inputs = self.inputs;
        self.ruleset.sets.entry(name.clone()).or_insert_with(|| Set { kind, keys: keys(inputs) });
        name
    }

    /// Returns whether the peers would include the DNS server if it were a pod, or contain its address.
    fn includes_dns(&self, peers: &Peers) -> bool {
        let ranges = merged_ranges(&peers.blocks);
        let covers = |cidr: Cidr| {
            let (start, end) = address_range(cidr);
            ranges.iter().any(|range| range.0 <= start && end <= range.1)
        };

        covers(Cidr::new(self.inputs.settings.dns, 32))
            || covers(self.inputs.settings.cluster)
            || peers.pods.iter().any(|peer| self.selects_component(peer, DNS_COMPONENT))
    }

    /// Returns whether a peer selects the ingress by its label. A broader selector does not admit it,
    /// because masqueraded traffic from outside the cluster has the same source addresses.
    fn names_ingress(&self, peer: &PodPeer) -> bool {
        let mut terms = peer.pods.requirements.iter();
        terms.any(|term| term.operator == Operator::In)
            && self.selects_component(peer, INGRESS_COMPONENT)
    }

    fn selects_component(&self, peer: &PodPeer, component: &str) -> bool {
        let selects_namespace = match peer.needs_namespace_labels() {
            true => self.inputs.has_slice(&peer.system_namespace_slice()),
            false => peer.selects_namespace(SYSTEM_NAMESPACE, None),
        };

        selects_namespace
            && peer.pods.matches_by(|key| (key == COMPONENT_LABEL).then_some(component))
    }
}

/// Returns the protocols over which a rule's ports include the DNS server's.
fn dns_protocols(ports: Option<&[Port]>) -> Vec<Protocol> {
    let is_allowed = |(wanted, name): &(Protocol, &str)| {
        let matches = |port: &Port| match port {
            Port::Range { protocol, first, last } => {
                protocol == wanted && (*first..=*last).contains(&DNS_PORT)
            }
            Port::Named(port) => port.protocol == *wanted && port.name == *name,
        };
        ports.is_none_or(|ports| ports.iter().any(matches))
    };
    DNS_PORTS.into_iter().filter(is_allowed).map(|(protocol, _)| protocol).collect()
}

fn address_key(address: &Ipv4Addr) -> Vec<u8> {
    address.octets().to_vec()
}

impl Inputs<'_> {
    fn has_slice(&self, name: &str) -> bool {
        self.dependencies.lock().slices.insert(name.to_owned());
        self.slices.get(SYSTEM_NAMESPACE, name).is_some()
    }

    fn published_members(&self, group_id: &str) -> Vec<Member> {
        self.dependencies.lock().groups.insert(group_id.to_owned());
        let slices = self.slices.by_index(&BY_GROUP, group_id);
        slices.iter().flat_map(|slice| members_of_slice(slice)).collect()
    }

    /// Returns the members on other nodes. This node knows its own pods sooner than the leader does, and
    /// also while no master is reachable.
    fn remote_members(&self, group_id: &str) -> Vec<Member> {
        let mut members = self.published_members(group_id);
        members.retain(|(address, _)| match self.settings.has_cni {
            true => !self.pods.contains_key(address),
            false => !self.pod_cidr.is_some_and(|cidr| cidr.contains(*address)),
        });
        members
    }

    fn known_pods(&self) -> Vec<(Ipv4Addr, &Pod)> {
        let pods = self.pods.iter();
        pods.filter_map(|(address, pod)| Some((*address, pod.object.as_deref()?))).collect()
    }
}

fn gateway_keys(inputs: &Inputs<'_>) -> BTreeSet<Vec<u8>> {
    inputs.dependencies.lock().has_all_nodes = true;

    let nodes = inputs.nodes.list("");
    let peers = nodes.iter().map(|node| Peer::of(node, inputs.settings.cluster));
    if inputs.settings.has_cni {
        // Nodes connect from their own address, or with flannel's VXLAN from the start of their pod CIDR.
        let sources = peers.flat_map(|peer| [peer.address, peer.range.map(Cidr::base)]);
        return sources.flatten().map(|address| address_key(&address)).collect();
    }

    peers.filter_map(|peer| Some(address_key(&peer.gateway()?))).collect()
}

fn pod_keys(inputs: &Inputs<'_>, peer: &PodPeer) -> BTreeSet<Vec<u8>> {
    let key = |(address, _): &Member| address_key(address);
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

    let key = |(address, number): Member| {
        let [a, b, c, d] = address.octets();
        let [high, low] = number.to_be_bytes();
        vec![a, b, c, d, port.protocol as u8, 0, 0, 0, high, low, 0, 0]
    };
    members.into_iter().map(key).collect()
}

/// Returns the first address of a CIDR and the one after its last.
fn address_range(cidr: Cidr) -> (u64, u64) {
    let start = u64::from(u32::from(cidr.base()));
    (start, start + cidr.size())
}

/// Returns the addresses of the blocks as sorted ranges that neither overlap nor touch. An exception
/// applies only to its own block.
fn merged_ranges(blocks: &[AddressBlock]) -> Vec<(u64, u64)> {
    let mut ranges = BTreeSet::new();
    for block in blocks {
        let (mut start, end) = address_range(block.cidr);
        let exceptions: BTreeSet<_> = block.except.iter().copied().map(address_range).collect();
        for (except_start, except_end) in exceptions {
            ranges.insert((start, except_start.min(end)));
            start = start.max(except_end);
        }
        ranges.insert((start, end));
    }

    let mut merged: Vec<(u64, u64)> = Vec::new();
    for (start, end) in ranges.into_iter().filter(|(start, end)| start < end) {
        match merged.last_mut() {
            Some(last) if start <= last.1 => last.1 = last.1.max(end),
            _ => merged.push((start, end)),
        }
    }
    merged
}

/// Encodes the bounds of ranges. A range that reaches the highest address has no end.
fn range_keys(ranges: &[(u64, u64)]) -> BTreeSet<Vec<u8>> {
    let bounds = ranges.iter().flat_map(|(start, end)| [*start, *end]);
    bounds.filter_map(|bound| Some(u32::try_from(bound).ok()?.to_be_bytes().to_vec())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::reconcile::reflector::Sink;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 2);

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
        let settings = Settings {
            node_name: "n".into(),
            has_cni: false,
            cluster: "10.42.0.0/16".parse().unwrap(),
            dns: Ipv4Addr::new(10, 43, 0, 10),
            disabled: false,
        };
        plan(&Inputs {
            settings: &settings,
            policies: &policies,
            slices: &Informer::detached(),
            pods: &BTreeMap::from([(ADDRESS, pod)]),
            pod_cidr: "10.42.0.0/24".parse().ok(),
            nodes: &nodes,
            dependencies,
        })
    }

    #[test]
    fn an_exception_applies_only_to_its_own_block() {
        let block = |cidr: &str, except: &[&str]| AddressBlock {
            cidr: cidr.parse().unwrap(),
            except: except.iter().map(|cidr| cidr.parse().unwrap()).collect(),
        };
        let first = || block("0.0.0.0/24", &["0.0.0.64/26", "0.0.0.80/28", "0.0.0.0/28"]);
        assert_eq!(merged_ranges(&[first()]), [(16, 64), (128, 256)]);
        let blocks = [first(), block("0.0.0.64/27", &[]), block("0.0.0.192/26", &[])];
        assert_eq!(merged_ranges(&blocks), [(16, 96), (128, 256)]);
        let everything = range_keys(&merged_ranges(&[block("0.0.0.0/0", &[])]));
        assert_eq!(everything, BTreeSet::from([vec![0; 4]]));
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
        let dependencies = Mutex::default();
        let ingress = json!({"namespaceSelector": {},
            "podSelector": {"matchLabels": {COMPONENT_LABEL: INGRESS_COMPONENT}}});
        let neighbours = json!({"podSelector": {}});

        for (app, peer, groups, has_all_nodes) in
            [("web", &ingress, 1, true), ("web", &neighbours, 1, false), ("db", &ingress, 0, false)]
        {
            let spec = json!({"podSelector": {"matchLabels": {"app": app}},
                "policyTypes": ["Ingress"], "ingress": [{"from": [peer]}]});
            plan_and_record(spec, Some(json!({"app": "web"})), &dependencies);

            assert_eq!(dependencies.lock().groups.len(), groups);
            assert_eq!(dependencies.lock().has_all_nodes, has_all_nodes);
        }
    }
}
