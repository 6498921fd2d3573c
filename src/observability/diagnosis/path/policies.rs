//! Finds the NetworkPolicies that certainly block the ingress, all clients, or DNS.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;

use super::facts::{Facts, POLICY};
use super::sockets::{ports_to_check, target_number};
use super::trace::{Trace, list};
use crate::model::finding::{Finding, Subject};
use crate::model::network_policy::{
    Direction, INGRESS_COMPONENT, PodPeer, Port, Protocol, ROUTES_COMPONENT, Rule,
};
use crate::model::policy_components::Components;
use crate::model::view::network::ServicePort;
use crate::object::annotations::STACK_LABEL;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::observability::diagnosis::{pods, workloads};
use crate::reconcile::Object;
use crate::stdx::net::ip::IpCidr;

const STEP: &str = "Network policy";
const DNS_STEP: &str = "DNS";
const AFFECTED_MAX: usize = 50;

impl Components for Facts {
    fn dns_address(&self) -> IpAddr {
        self.network.dns_address
    }

    fn cluster_cidr(&self) -> IpCidr {
        self.network.cluster_cidr
    }

    /// Whether a policy's peer selects `kube-system`. If the caller cannot read that namespace's labels, the
    /// answer is yes.
    fn selects_system_labels(&self, peer: &PodPeer) -> bool {
        let system = self.inventory.get(Kind::NAMESPACE, "", SYSTEM_NAMESPACE).found();
        system.is_none_or(|it| peer.selects_namespace(SYSTEM_NAMESPACE, Some(&it.metadata.labels)))
    }
}

/// The policies that isolate a pod in one direction. There is at least one.
struct Isolation<'a> {
    policies: Vec<Subject>,
    rules: Vec<&'a Rule>,
}

impl<'a> Isolation<'a> {
    fn of(facts: &'a Facts, pod: &Item, direction: Direction) -> Option<Self> {
        let namespace = &pod.metadata.namespace;
        let mut isolation = Self { policies: Vec::new(), rules: Vec::new() };
        for budgeted in facts.policies(namespace) {
            if let Some(rules) = budgeted.policy.rules.get(&direction)
                && budgeted.policy.pods.matches_labels(Some(&pod.metadata.labels))
            {
                isolation.policies.push(POLICY.subject(namespace, budgeted.object.name()));
                isolation.rules.extend(rules);
            }
        }

        let is_isolated = !isolation.policies.is_empty() && !pod.spec.host_network;
        is_isolated.then_some(isolation)
    }

    fn finding(&self, reason: &str, blocked: &str, pod: &Item) -> Finding {
        let names = list(self.policies.iter().map(|policy| &policy.name));
        Finding::degraded(reason, format!("The {} blocks {blocked}.", self.policies[0]))
            .evidence(format!(
                "No rule allows that for the {}. Its policies: {names}.",
                pod.subject()
            ))
            .command(self.policies[0].command("edit"))
    }
}

/// Returns the isolation of a pod, or adds the step for one that has none.
fn incoming<'a>(facts: &'a Facts, pod: &Item, trace: &mut Trace) -> Option<Isolation<'a>> {
    if facts.inventory.list(POLICY, &pod.metadata.namespace).is_none() {
        trace.skip(STEP, "You may not list NetworkPolicies.");
        return None;
    }

    let isolation = Isolation::of(facts, pod, Direction::Ingress);
    match &isolation {
        Some(isolation) => trace.related.extend(isolation.policies.iter().cloned()),
        None => trace.pass(STEP, pod, "No policy limits who may connect."),
    }
    isolation
}

/// Checks that the policies admit the ingress to a Service's pods. `port` is an entry of the Service's
/// `spec.ports`.
pub(super) fn check_ingress(
    facts: &Facts,
    route: &Item,
    port: &ServicePort,
    pods: &[&Item],
    trace: &mut Trace,
) {
    let remote = pods.iter().find(|pod| facts.traffic.keys().any(|it| *it != pod.spec.node_name));
    let Some(pod) = remote else {
        return trace.pass(STEP, route, "The ingress always reaches the pods of its own node.");
    };
    let Some(mut isolation) = incoming(facts, pod, trace) else { return };

    isolation.rules.retain(|rule| allows_port(rule, port, pod));
    if isolation.rules.iter().any(|rule| admits_ingress(facts, rule)) {
        return trace.pass(STEP, pod, "A policy admits the ingress.");
    }
    // The addresses from which nodes connect depend on the pod network.
    if isolation.rules.iter().flat_map(|rule| &rule.peers).any(|it| !it.blocks.is_empty()) {
        return trace.skip(STEP, "Only an ipBlock can admit the ingress of other nodes.");
    }

    let finding = isolation
        .finding("PolicyBlocksIngress", "the ingress", pod)
        .evidence(format!("Only the requests that arrive at {} reach it.", pod.spec.node_name))
        .advice(format!(
            "Allow port {} from the pods with k8s-app={ROUTES_COMPONENT} in {SYSTEM_NAMESPACE}.",
            port.target_port.quoted()
        ));
    trace.fail(STEP, finding.about(route.subject()));
}

fn admits_ingress(facts: &Facts, rule: &Rule) -> bool {
    let Some(peers) = &rule.peers else { return true };
    peers.pods.iter().any(|peer| {
        facts.names_component(peer, ROUTES_COMPONENT)
            || facts.names_component(peer, INGRESS_COMPONENT)
    })
}

/// Checks that the policies admit clients to a Service's pod. The client is not known, so the check fails
/// only if the port is closed to all clients.
pub(super) fn check_clients(
    facts: &Facts,
    service: &Item,
    port: Option<&ServicePort>,
    pod: &Item,
    trace: &mut Trace,
) {
    let Some(mut isolation) = incoming(facts, pod, trace) else { return };
    let ports = ports_to_check(service, port);

    isolation
        .rules
        .retain(|rule| ports.is_empty() || ports.iter().any(|it| allows_port(rule, it, pod)));
    if isolation.rules.iter().any(|rule| rule.peers.is_none()) {
        trace.pass(STEP, pod, "A policy admits all clients.");
    } else if isolation.rules.is_empty() {
        let finding = isolation
            .finding("PolicyBlocksPort", "all pods' connections to the Service", pod)
            .advice("Allow its clients. A policy names the targetPort, not the Service's port.");
        trace.fail(STEP, finding.about(service.subject()));
    } else {
        let is_exposed =
            ["NodePort", "LoadBalancer"].contains(&service.service().spec.kind.as_str());
        let mut peers = isolation.rules.iter().flat_map(|rule| &rule.peers);
        if is_exposed && peers.all(|it| it.blocks.is_empty()) {
            let summary = "It is exposed outside the cluster, but its policies admit only pods.";
            let finding = Finding::risk("PolicyAdmitsOnlyPods", summary)
                .advice("If outside clients fail, add an ipBlock, or a rule without from.")
                .command(isolation.policies[0].command("edit"));
            trace.hints.push(finding.about(service.subject()));
        }

        trace.skip(
            STEP,
            format!("Only some clients may connect: see {}.", list(&isolation.policies)),
        );
    }
}

fn allows_port(rule: &Rule, port: &ServicePort, pod: &Item) -> bool {
    // A target port that does not exist is a fault of its own.
    let Some((allowed, number)) = rule.ports.as_ref().zip(target_number(port, pod)) else {
        return true;
    };
    let wanted = Protocol::parse(Some(&port.protocol));
    let decoded = LazyCell::new(|| pod.decode::<Pod>().unwrap_or_default());

    allowed.iter().any(|allowed| match allowed {
        Port::Range { protocol, first, last } => {
            Some(*protocol) == wanted && (*first..=*last).contains(&number)
        }
        Port::Named(name) => {
            Some(name.protocol) == wanted && name.numbers_in(&decoded).contains(&number)
        }
    })
}

/// Adds what `status` says about a policy.
pub(super) fn follow(facts: &Facts, policy: &Item, trace: &mut Trace) {
    let Some(pods) = facts.inventory.list(Kind::POD, &policy.metadata.namespace) else {
        return trace.skip(STEP, "You may not list its pods.");
    };
    let pods: Vec<&Item> = pods.iter().collect();
    let mut all = Trace::default();
    check_dns(facts, &pods, &mut all);

    let subject = Some(policy.subject());
    match all.findings.into_iter().find(|it| it.subject == subject) {
        Some(finding) => trace.fail(DNS_STEP, finding),
        None => trace.skip(STEP, "To see whom it admits, ask about a Service or a URL."),
    }
}

/// Adds one finding for each policy that keeps some of the pods from the cluster's DNS.
///
/// The finding names a workload that fails, if there is one, because the others may need no DNS.
pub(super) fn check_dns(facts: &Facts, pods: &[&Item], trace: &mut Trace) {
    if !facts.network.has_dns {
        return;
    }

    let mut pods = pods.to_vec();
    pods.retain(|pod| {
        pod.status.phase != "Succeeded" && !facts.policies(&pod.metadata.namespace).is_empty()
    });
    pods.sort_by_cached_key(|pod| !pods::is_suspect(&facts.inventory, pod));

    let mut seen = BTreeSet::new();
    let mut findings: BTreeMap<Subject, Finding> = BTreeMap::new();
    for pod in
        pods.into_iter().filter(|pod| seen.insert((&pod.metadata.namespace, &pod.metadata.labels)))
    {
        let Some(isolation) = Isolation::of(facts, pod, Direction::Egress) else { continue };
        // A stack's service without a network of its own is cut off by design.
        let has_no_network =
            isolation.rules.is_empty() && pod.metadata.labels.contains_key(STACK_LABEL);
        if has_no_network
            || ["None", "Default"].contains(&pod.spec.dns_policy.as_str())
            || isolation.rules.iter().any(|rule| facts.dns_protocols(rule).contains(&Protocol::Udp))
        {
            continue;
        }

        let owner = workloads::owner_of(&facts.inventory, pod);
        let finding = findings.entry(isolation.policies[0].clone()).or_insert_with(|| {
            let finding = isolation
                .finding("PolicyBlocksDns", &format!("DNS for the {owner}"), pod)
                .evidence("A pod that is meant to have no DNS can say so with dnsPolicy: Default.")
                .advice("Allow egress to k8s-app=kube-dns in kube-system on port 53, UDP and TCP.")
                .about(isolation.policies[0].clone());
            Finding { pods: vec![pod.metadata.name.clone()], ..finding }
        });
        if finding.affects.len() < AFFECTED_MAX && !finding.affects.contains(&owner) {
            finding.affects.push(owner);
        }
    }

    for finding in findings.into_values() {
        trace.fail(DNS_STEP, finding);
    }
}
