//! Builds the NetworkPolicy that isolates a service as Docker's networks do.
//!
//! A policy admits the pods of its own stack. Its annotations name the service's networks, and from those the
//! stack controller admits the services of other stacks. Sharing a network thus changes no pod template.
//!
//! Releases up to 0.4.0 gave most services no policy. [`missing_policies`] derives those from the workloads.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use k8s_openapi::Resource;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::json;

use super::project::model::Pairs;
use super::record::Record;
use crate::model::network_policy::{
    COMPONENT_LABEL, DNS_COMPONENT, Direction, Policy, ROUTES_COMPONENT,
};
use crate::object::annotations::{NAMED_NETWORKS, OWN_NETWORKS, SERVICE_LABEL, STACK_LABEL};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::NAMESPACE_NAME;
use crate::object::{Value, meta};

/// Followed by a network's key in the file, the label of the pods in it.
pub(super) const NETWORK_PREFIX: &str = "network.stack.clusterd.io/";
/// Docker's network for the services with `network_mode: bridge`. Their pods have no label for it.
pub(crate) const BRIDGE_NETWORK: &str = "bridge";

/// Where a service may connect to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Anywhere,
    /// All its networks are `internal`.
    OwnNetworks,
    /// It has `network_mode: none`, and accepts no connection either.
    Nowhere,
}

/// What decides the policy of one service.
pub(super) struct Isolation<'a> {
    pub stack: &'a str,
    /// The values of [`NETWORK_PREFIX`]'s labels, without the prefix.
    pub keys: BTreeSet<String>,
    pub own_networks: BTreeSet<String>,
    pub named_networks: BTreeSet<String>,
    /// Whether the service has no network of its file, and so is in [`BRIDGE_NETWORK`] if it is in any.
    pub lacks_networks: bool,
    pub reach: Reach,
    /// The container ports that every client may reach, with their protocols in upper case.
    pub published: BTreeSet<(u16, String)>,
}

fn selector(labels: &[(&str, &str)]) -> Option<LabelSelector> {
    let labels = labels.iter().map(|&(key, value)| (key.to_owned(), value.to_owned()));
    Some(LabelSelector { match_labels: Some(labels.collect()), match_expressions: None })
}

fn component_peer(component: &str) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: selector(&[(NAMESPACE_NAME, SYSTEM_NAMESPACE)]),
        pod_selector: selector(&[(COMPONENT_LABEL, component)]),
        ip_block: None,
    }
}

/// Returns the policy under which the pods of a stack connect only to each other and to DNS.
pub(crate) fn closing_policy(stack: &str) -> NetworkPolicy {
    let pod_selector = selector(&[(STACK_LABEL, stack)]);
    let own = NetworkPolicyPeer { pod_selector: pod_selector.clone(), ..Default::default() };
    let to = Some(vec![own, component_peer(DNS_COMPONENT)]);

    let spec = NetworkPolicySpec {
        pod_selector,
        policy_types: Some(vec!["Egress".to_owned()]),
        ingress: None,
        egress: Some(vec![NetworkPolicyEgressRule { to, ports: None }]),
    };
    NetworkPolicy { metadata: ObjectMeta::default(), spec: Some(spec) }
}

/// Whether only the host itself can connect to a port that is published on this address.
pub(super) fn is_loopback(address: &str) -> bool {
    address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

impl Isolation<'_> {
    /// Returns the policy for the pods that have the labels of `metadata`.
    pub(super) fn policy(&self, mut metadata: ObjectMeta) -> NetworkPolicy {
        let mut named = self.named_networks.clone();
        if self.lacks_networks && self.reach == Reach::Anywhere {
            named.insert(BRIDGE_NETWORK.to_owned());
        }
        let joined =
            |names: &BTreeSet<String>| Vec::from_iter(names.iter().map(String::as_str)).join(",");
        metadata.annotations = Some(Pairs::from([
            (OWN_NETWORKS.to_owned(), joined(&self.own_networks)),
            (NAMED_NETWORKS.to_owned(), joined(&named)),
        ]));

        let mut types = vec!["Ingress".to_owned()];
        if self.reach != Reach::Anywhere {
            types.push("Egress".to_owned());
        }

        let pods = LabelSelector { match_labels: metadata.labels.clone(), match_expressions: None };
        let mut spec = NetworkPolicySpec {
            pod_selector: Some(pods),
            policy_types: Some(types),
            ingress: (self.reach != Reach::Nowhere).then(|| self.ingress_rules()),
            egress: None,
        };
        if self.reach == Reach::OwnNetworks {
            let mut peers = self.peers();
            peers.push(component_peer(DNS_COMPONENT));
            spec.egress = Some(vec![NetworkPolicyEgressRule { to: Some(peers), ports: None }]);
        }
        NetworkPolicy { metadata, spec: Some(spec) }
    }

    fn peers(&self) -> Vec<NetworkPolicyPeer> {
        let peers = self.keys.iter().map(|key| {
            let label = format!("{NETWORK_PREFIX}{key}");
            let pod_selector = selector(&[(STACK_LABEL, self.stack), (label.as_str(), "true")]);
            NetworkPolicyPeer { pod_selector, ..NetworkPolicyPeer::default() }
        });
        peers.collect()
    }

    /// Admits the service's networks and its namespace's routes to all ports, and everybody to the published
    /// ports. Nodes apply that rule only to connections that have come through such a port.
    fn ingress_rules(&self) -> Vec<NetworkPolicyIngressRule> {
        // A rule with an empty list of peers or ports would match all.
        let mut rules = Vec::new();
        if !self.keys.is_empty() {
            rules.push(NetworkPolicyIngressRule { from: Some(self.peers()), ports: None });
        }

        if !self.published.is_empty() && self.reach == Reach::Anywhere {
            let ports = self.published.iter().map(|(number, protocol)| NetworkPolicyPort {
                port: Some(IntOrString::Int(i32::from(*number))),
                protocol: Some(protocol.clone()),
                end_port: None,
            });
            rules.push(NetworkPolicyIngressRule { from: None, ports: Some(ports.collect()) });
        }

        let routes = vec![component_peer(ROUTES_COMPONENT)];
        rules.push(NetworkPolicyIngressRule { from: Some(routes), ports: None });
        rules
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn label<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "labels", key])
}

fn is_policy(object: &Value) -> bool {
    object["kind"] == NetworkPolicy::KIND
}

/// Returns the policies among `objects` that the user has written, and that limit incoming connections.
fn policies_of_user(objects: &[Value]) -> Vec<Policy> {
    let written = objects.iter().filter(|object| {
        let is_derived = meta::owners(object).iter().any(is_policy);
        is_policy(object) && label(object, STACK_LABEL).is_empty() && !is_derived
    });
    let parsed = written.filter_map(|object| NetworkPolicy::deserialize(object).ok());
    let parsed = parsed.map(|object| Policy::parse(&object));
    parsed.filter(|policy| policy.rules.contains_key(&Direction::Ingress)).collect()
}

fn selects(policy: &Policy, workload: &Value) -> bool {
    policy.pods.matches(meta::labels(&workload["spec"]["template"]))
}

/// Whether a stack's policy names its service's networks, which those of release 0.4.0 do not.
pub(crate) fn has_networks(policy: &Value) -> bool {
    !policy["metadata"]["annotations"][OWN_NETWORKS].is_null()
}

/// Returns the policies that the workloads of an earlier release lack, or have in a form that admits more.
/// `objects` has the Services and NetworkPolicies of the workloads' namespace, each with its `kind`.
///
/// Policies add up. So a workload that only the user's own policy isolates gets none, which would open it.
pub(crate) fn missing_policies<'a>(
    workloads: impl IntoIterator<Item = &'a Value>,
    objects: &[Value],
) -> Vec<Value> {
    let policies = objects.iter().filter(|object| is_policy(object));
    let policies: HashMap<&str, &Value> =
        policies.map(|policy| (meta::name(policy), policy)).collect();
    let of_user = policies_of_user(objects);

    let mut missing = Vec::new();
    for workload in workloads {
        let earlier = policies.get(meta::name(workload)).copied();
        let needs_policy = match earlier {
            Some(policy) => {
                label(policy, STACK_LABEL) == label(workload, STACK_LABEL) && !has_networks(policy)
            }
            None => !of_user.iter().any(|policy| selects(policy, workload)),
        };

        if needs_policy && workload["spec"]["template"]["spec"]["hostNetwork"] != true {
            missing.push(json!(derive_policy(workload, earlier, objects)));
        }
    }
    missing
}

/// No earlier release has recorded the names of networks, so each counts as the stack's own.
fn derive_policy(workload: &Value, earlier: Option<&Value>, objects: &[Value]) -> NetworkPolicy {
    let stack = label(workload, STACK_LABEL);
    let labels = meta::labels(&workload["spec"]["template"]).into_iter().flatten();
    let keys = labels.filter_map(|(key, _)| key.strip_prefix(NETWORK_PREFIX));
    let keys = BTreeSet::from_iter(keys.map(str::to_owned));

    // Every release has written the policy of a service whose outgoing connections are limited.
    let limits_egress = earlier.is_some_and(|policy| {
        items(&policy["spec"]["policyTypes"]).iter().any(|name| *name == "Egress")
    });
    let reach = match limits_egress {
        false => Reach::Anywhere,
        true if keys.is_empty() => Reach::Nowhere,
        true => Reach::OwnNetworks,
    };

    let isolation = Isolation {
        stack,
        own_networks: keys.iter().map(|key| format!("{stack}_{key}")).collect(),
        named_networks: BTreeSet::new(),
        lacks_networks: keys.is_empty(),
        keys,
        reach,
        published: published_ports(workload, objects),
    };
    let labels =
        [STACK_LABEL, SERVICE_LABEL].map(|key| (key.to_owned(), label(workload, key).to_owned()));
    isolation.policy(ObjectMeta {
        name: Some(meta::name(workload).to_owned()),
        namespace: Some(meta::namespace(workload).to_owned()),
        labels: Some(labels.into()),
        ..ObjectMeta::default()
    })
}

/// Returns the container ports behind a workload's host ports, and behind the stack's Services for it.
fn published_ports(workload: &Value, objects: &[Value]) -> BTreeSet<(u16, String)> {
    let services = objects.iter().filter(|object| {
        matches!(object["spec"]["type"].as_str(), Some("LoadBalancer" | "NodePort"))
            && [STACK_LABEL, SERVICE_LABEL]
                .iter()
                .all(|key| label(object, key) == label(workload, key))
    });
    let of_services = services.flat_map(|service| items(&service["spec"]["ports"]));

    let container = &workload["spec"]["template"]["spec"]["containers"][0];
    let of_host = items(&container["ports"])
        .iter()
        .filter(|port| port["hostPort"].is_number() && !is_loopback(meta::text(port, &["hostIP"])));

    let ports = of_services.chain(of_host).filter_map(|port| {
        let number = port["targetPort"].as_u64().or(port["containerPort"].as_u64())?;
        Some((u16::try_from(number).ok()?, port["protocol"].as_str().unwrap_or("TCP").to_owned()))
    });
    ports.collect()
}

impl Record {
    /// Adds the policies that a revision of an earlier release lacks, so that a rollback opens nothing.
    pub(crate) fn add_missing_policies(&mut self) {
        let workloads = self.services.values().map(|service| &service.workload.object);
        let missing = missing_policies(workloads, &self.objects);

        let names = BTreeSet::from_iter(missing.iter().map(meta::name));
        self.objects.retain(|object| !(is_policy(object) && names.contains(meta::name(object))));
        self.objects.extend(missing);
    }

    /// Leaves the published ports of a service to the user's own policy, if that admits clients by their
    /// address or admits none. `policies` are those of the namespace.
    pub(crate) fn keep_filters_of_user(&mut self, policies: &[Value]) {
        let mut filters = policies_of_user(policies);
        filters.retain(|policy| {
            let rules = &policy.rules[&Direction::Ingress];
            let mut peers = rules.iter().filter_map(|rule| rule.peers.as_ref());
            rules.is_empty() || peers.any(|peers| !peers.blocks.is_empty())
        });

        let workloads = self.services.values().map(|service| &service.workload.object);
        let filtered =
            workloads.filter(|workload| filters.iter().any(|policy| selects(policy, workload)));
        let filtered = BTreeSet::from_iter(filtered.map(meta::name));

        for object in &mut self.objects {
            if is_policy(object)
                && filtered.contains(meta::name(object))
                && let Some(Value::Array(rules)) = object.pointer_mut("/spec/ingress")
            {
                rules.retain(|rule| rule["from"].is_array());
            }
        }
    }
}
