//! Lets the services of different stacks reach each other if they share a network.
//!
//! A service's policy names its networks, and admits only its own stack. This controller adds the policy
//! `SERVICE.shared` for the other members. It belongs to the service's policy, and is deleted with it.
//!
//! Two services share a network if at least one of their files names it. So two stacks of one name, in
//! different namespaces, do not share their default networks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement, ObjectMeta,
};

use crate::compose::isolation::BRIDGE_NETWORK;
use crate::model::confinement::{is_confined, reachable_namespaces};
use crate::object::annotations::{NAMED_NETWORKS, OWN_NETWORKS, SERVICE_LABEL, STACK_LABEL};
use crate::object::status::Result;
use crate::object::well_known::label::NAMESPACE_NAME;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Change, Controller, Informer, Informers, Object, ObjectKey, Queue};

const SUFFIX: &str = ".shared";
/// The most stacks that one service is connected to. More would exceed its namespace's budget for policies.
const PEERS_MAX: usize = 200;

/// The services of one stack that are in a network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    namespace: &'a str,
    stack: &'a str,
    /// Whether the stack's file names the network.
    is_named: bool,
}

/// The members of all networks.
struct Networks<'a> {
    /// The labels of the services, by network and group.
    members: HashMap<&'a str, BTreeMap<Group<'a>, BTreeSet<&'a str>>>,
    /// The namespaces that each confined namespace may connect to.
    allowed: HashMap<&'a str, BTreeSet<String>>,
}

/// Returns the networks that a service's policy lists, each with the service's group in it.
fn networks_of(policy: &NetworkPolicy) -> Vec<(&str, Group<'_>)> {
    let Some(stack) = policy.label(STACK_LABEL) else { return Vec::new() };

    let mut networks = Vec::new();
    for (key, is_named) in [(OWN_NETWORKS, false), (NAMED_NETWORKS, true)] {
        let group = Group { namespace: policy.namespace(), stack, is_named };
        let names = policy.annotation(key).unwrap_or("").split_terminator(',');
        networks.extend(names.map(|name| (name, group)));
    }
    networks
}

fn is_derived(policy: &NetworkPolicy) -> bool {
    policy.controller().is_some_and(|owner| owner.kind == NetworkPolicy::KIND)
}

fn peer(group: Group<'_>, services: &BTreeSet<&str>) -> NetworkPolicyPeer {
    let labels =
        |key: &str, value: &str| Some(BTreeMap::from([(key.to_owned(), value.to_owned())]));
    let services = LabelSelectorRequirement {
        key: SERVICE_LABEL.to_owned(),
        operator: "In".to_owned(),
        values: Some(services.iter().map(|&service| service.to_owned()).collect()),
    };

    NetworkPolicyPeer {
        namespace_selector: Some(LabelSelector {
            match_labels: labels(NAMESPACE_NAME, group.namespace),
            match_expressions: None,
        }),
        pod_selector: Some(LabelSelector {
            match_labels: labels(STACK_LABEL, group.stack),
            match_expressions: Some(vec![services]),
        }),
        ip_block: None,
    }
}

impl<'a> Networks<'a> {
    fn new(policies: &'a [Arc<NetworkPolicy>], namespaces: &'a [Arc<Namespace>]) -> Self {
        let mut networks = Self { members: HashMap::new(), allowed: HashMap::new() };
        for policy in policies {
            let Some(service) = policy.label(SERVICE_LABEL) else { continue };
            for (name, group) in networks_of(policy) {
                networks.members.entry(name).or_default().entry(group).or_default().insert(service);
            }
        }

        for namespace in namespaces.iter().filter(|namespace| is_confined(&namespace.metadata)) {
            networks.allowed.insert(namespace.name(), reachable_namespaces(&namespace.metadata));
        }
        networks
    }

    /// Whether a namespace may share a network with another. A confined one must be allowed to.
    fn may_join(&self, namespace: &str, other: &str) -> bool {
        self.allowed.get(namespace).is_none_or(|allowed| allowed.contains(other))
    }

    /// Returns the members of a service's networks that its own policy does not admit.
    fn peers_of(&self, policy: &'a NetworkPolicy) -> Vec<NetworkPolicyPeer> {
        let mut peers = Vec::new();
        for (name, own) in networks_of(policy) {
            for (other, services) in self.members.get(name).into_iter().flatten() {
                let is_shared = (own.is_named || other.is_named)
                    && (*other != own || name == BRIDGE_NETWORK)
                    && self.may_join(own.namespace, other.namespace)
                    && self.may_join(other.namespace, own.namespace);
                if is_shared && peers.len() < PEERS_MAX {
                    peers.push(peer(*other, services));
                }
            }
        }
        peers
    }

    /// Returns the policy that adds the other stacks to a service's policy, if there are any.
    fn addition_to(&self, policy: &'a NetworkPolicy) -> Option<NetworkPolicy> {
        let own = policy.spec.as_ref()?;
        let peers = self.peers_of(policy);
        if peers.is_empty() {
            return None;
        }

        let limits_egress = own.policy_types.iter().flatten().any(|name| name == "Egress");
        let egress = NetworkPolicyEgressRule { to: Some(peers.clone()), ports: None };
        let spec = NetworkPolicySpec {
            pod_selector: own.pod_selector.clone(),
            policy_types: own.policy_types.clone(),
            ingress: Some(vec![NetworkPolicyIngressRule { from: Some(peers), ports: None }]),
            egress: limits_egress.then(|| vec![egress]),
        };
        let metadata = ObjectMeta {
            name: Some(format!("{}{SUFFIX}", policy.name())),
            namespace: Some(policy.namespace().to_owned()),
            owner_references: Some(vec![policy.owner_reference()]),
            ..ObjectMeta::default()
        };
        Some(NetworkPolicy { metadata, spec: Some(spec) })
    }
}

/// Has a single key, because a network's members can be in any namespace.
pub(super) struct SharedNetworks {
    policies: Informer<NetworkPolicy>,
    namespaces: Informer<Namespace>,
}

fn only_key() -> ObjectKey {
    ObjectKey::new("", "networks")
}

impl SharedNetworks {
    pub(super) fn new(informers: &Informers) -> Self {
        Self { policies: informers.of(), namespaces: informers.of() }
    }

    fn change(&self, policy: &NetworkPolicy, wanted: Option<NetworkPolicy>) -> Option<Change> {
        let name = format!("{}{SUFFIX}", policy.name());
        let Some(current) = self.policies.get(policy.namespace(), &name) else {
            return wanted.map(|wanted| Change::create(&wanted));
        };
        if !is_derived(&current) {
            return None;
        }
        let Some(wanted) = wanted else { return Some(Change::delete(&*current)) };

        let mut updated = NetworkPolicy::clone(&current);
        updated.metadata.owner_references = wanted.metadata.owner_references;
        updated.spec = wanted.spec;
        (updated != *current).then(|| Change::update(&updated))
    }
}

#[async_trait]
impl Controller for SharedNetworks {
    fn name(&self) -> &'static str {
        "stack-networks"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.policies.clone()), Arc::new(self.namespaces.clone())]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let on_policy = queue.clone();
        let on_namespace = queue.clone();
        vec![
            self.policies.subscribe_to_changes(move |event| {
                if event
                    .old_and_new()
                    .any(|policy| policy.label(STACK_LABEL).is_some() || is_derived(policy))
                {
                    on_policy.add_batched(only_key());
                }
            }),
            self.namespaces.subscribe_to_changes(move |event| {
                if event.old_and_new().any(|namespace| is_confined(&namespace.metadata)) {
                    on_namespace.add_batched(only_key());
                }
            }),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![only_key()]
    }

    async fn reconcile(&self, _: &ObjectKey, pass: &Pass) -> Result<Action> {
        let mut policies = self.policies.list("");
        policies.retain(|policy| {
            let namespace = self.namespaces.get("", policy.namespace());
            policy.label(STACK_LABEL).is_some()
                && !policy.is_deleting()
                && !namespace.is_some_and(|namespace| namespace.is_deleting())
        });
        let namespaces = self.namespaces.list("");
        let networks = Networks::new(&policies, &namespaces);

        // A namespace that refuses a write must not hold up the others.
        let mut result = Ok(Action::Await);
        for policy in &policies {
            let change = self.change(policy, networks.addition_to(policy));
            if let Some(change) = change
                && let Err(status) = pass.apply(change).await
            {
                result = Err(status);
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::confinement::{ALLOW_ANNOTATION, LABEL};

    fn policy(namespace: &str, stack: &str, own: &str, named: &str) -> Arc<NetworkPolicy> {
        let metadata = json!({"namespace": namespace, "name": "web",
            "labels": {STACK_LABEL: stack, SERVICE_LABEL: "web"},
            "annotations": {OWN_NETWORKS: own, NAMED_NETWORKS: named}});
        let policy = json!({"metadata": metadata, "spec": {"policyTypes": ["Ingress"]}});
        Arc::new(NetworkPolicy::from_value(policy).unwrap())
    }

    /// Returns for each policy the namespaces that it gets as peers, separated by spaces.
    fn peers(policies: &[Arc<NetworkPolicy>], namespaces: &[Arc<Namespace>]) -> Vec<String> {
        let networks = Networks::new(policies, namespaces);
        let mut all = Vec::new();
        for policy in policies {
            let peers = networks.peers_of(policy).into_iter();
            let labels = peers.filter_map(|peer| peer.namespace_selector?.match_labels);
            all.push(Vec::from_iter(labels.flat_map(BTreeMap::into_values)).join(" "));
        }
        all
    }

    #[test]
    fn stacks_share_only_a_network_that_one_of_them_names() {
        let policies = [
            policy("blog", "blog", "blog_default", "proxy"),
            policy("edge", "edge", "", "blog_default,mail"),
            policy("mail", "mail", "", "mail"),
            policy("staging", "shop", "shop_default", ""),
            policy("production", "shop", "shop_default", ""),
        ];
        assert_eq!(peers(&policies, &[]), ["edge", "blog mail", "edge", "", ""]);
    }

    #[test]
    fn a_confined_namespace_shares_a_network_only_with_the_allowed_namespaces() {
        let policies = ["a", "b", "tenant"].map(|name| policy(name, name, "", "proxy"));
        let tenant = json!({"metadata": {"name": "tenant", "labels": {LABEL: "true"},
            "annotations": {ALLOW_ANNOTATION: "namespace/b"}}});
        let namespaces = [Arc::new(Namespace::from_value(tenant).unwrap())];
        assert_eq!(peers(&policies, &namespaces), ["b", "a tenant", "b"]);
    }
}
