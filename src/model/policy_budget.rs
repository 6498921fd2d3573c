//! Bounds what the NetworkPolicies of one namespace cost outside it.
//!
//! Each distinct peer selector becomes EndpointSlices in `kube-system`, which every node holds, and each rule
//! and port becomes a kernel rule. The leader and the nodes apply this same pure rule, oldest policy first.
//! A policy that does not fit still isolates its pods, but allows nothing.

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::model::network_policy::{PeerGroup, Policy, Rule};
use crate::reconcile::Object;
use crate::stdx::budget::{Charge, Exceeded, Pool, Resource, Tenant};
use crate::stdx::sort::StableSort;

const SELECTORS_MAX: usize = 1024;
/// A group that reaches beyond the policy's namespace can list every pod of the cluster.
const FOREIGN_SELECTOR_WEIGHT: usize = 4;
const ENTRIES_MAX: usize = 20_000;

/// A policy as it is enforced.
pub(crate) struct Budgeted {
    pub object: Arc<NetworkPolicy>,
    /// Without rules if the policy was refused.
    pub policy: Policy,
    pub refusal: Option<Exceeded>,
}

/// Parses all policies of one namespace, and returns them oldest first.
pub(crate) fn parse_namespace(mut objects: Vec<Arc<NetworkPolicy>>) -> Vec<Budgeted> {
    objects.sort_stable_by(|one, other| age_order(one).cmp(&age_order(other)));

    let mut budget = Budget::new();
    let mut all = Vec::with_capacity(objects.len());
    for object in objects {
        let mut policy = Policy::parse(&object);
        let refusal = budget.admit(object.namespace(), &policy).err();
        if refusal.is_some() {
            policy.rules.values_mut().for_each(|rules| *rules = Vec::new());
        }
        all.push(Budgeted { object, policy, refusal });
    }

    all
}

fn age_order(policy: &NetworkPolicy) -> (Option<jiff::Timestamp>, &str) {
    (policy.metadata.creation_timestamp.as_ref().map(|time| time.0), policy.name())
}

struct Budget {
    selectors: Pool,
    entries: Pool,
    /// The IDs of the groups that are paid for.
    groups: HashSet<String>,
    admitted: Vec<Charge>,
}

impl Budget {
    fn new() -> Self {
        let selectors =
            Resource::Count("distinct peer selectors (one for other namespaces counts as 4)");

        // A node knows only the namespaces of its own pods, so there can be no limit for all together.
        Self {
            selectors: Pool::new(selectors, usize::MAX, SELECTORS_MAX),
            entries: Pool::new(Resource::Count("rules, peers and ports"), usize::MAX, ENTRIES_MAX),
            groups: HashSet::new(),
            admitted: Vec::new(),
        }
    }

    fn admit(&mut self, namespace: &str, policy: &Policy) -> Result<(), Exceeded> {
        let tenant = Tenant::namespace(namespace);
        let entries = policy.rules.values().flatten().map(count_entries).sum();
        let entries = self.entries.charge(&tenant, entries)?;

        let mut selectors = self.selectors.open(&tenant);
        let mut added = HashSet::new();
        for group in policy.peer_groups() {
            let id = group.id();
            if !self.groups.contains(&id) && added.insert(id) {
                selectors.add(weight(&group, namespace))?;
            }
        }

        self.groups.extend(added);
        self.admitted.extend([entries, selectors]);
        Ok(())
    }
}

/// The address blocks of a rule share one set, so they are not counted.
fn count_entries(rule: &Rule) -> usize {
    let peers = rule.peers.as_ref().map_or(0, |peers| peers.pods.len());
    1 + peers + rule.ports.as_ref().map_or(0, Vec::len)
}

fn weight(group: &PeerGroup, namespace: &str) -> usize {
    match group {
        PeerGroup::Pods(peer) if peer.is_confined_to(namespace) => 1,
        _ => FOREIGN_SELECTOR_WEIGHT,
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use serde_json::{Value, json};

    use super::*;

    fn policy(name: &str, rule: Value) -> Arc<NetworkPolicy> {
        let policy = json!({"metadata": {"namespace": "a", "name": name},
            "spec": {"policyTypes": ["Ingress"], "ingress": [rule]}});
        Arc::new(serde_json::from_value(policy).unwrap())
    }

    fn from_apps(numbers: Range<usize>) -> Value {
        let peers =
            numbers.map(|n| json!({"podSelector": {"matchLabels": {"app": n.to_string()}}}));
        json!({"from": Vec::from_iter(peers)})
    }

    #[test]
    fn a_policy_that_does_not_fit_isolates_and_takes_nothing_from_later_ones() {
        let all = parse_namespace(vec![
            policy("a-large", from_apps(0..1000)),
            policy("b-excess", from_apps(1000..1100)),
            policy("c-same-peers", from_apps(0..1000)),
            policy("d-ports", json!({"ports": vec![json!({"port": 80}); ENTRIES_MAX]})),
            policy("e-small", from_apps(2000..2024)),
        ]);

        let refused = all.iter().filter(|it| it.refusal.is_some());
        assert_eq!(Vec::from_iter(refused.map(|it| it.object.name())), ["b-excess", "d-ports"]);
        assert_eq!(Vec::from_iter(all[1].policy.rules.values().map(Vec::len)), [0]);
    }
}
