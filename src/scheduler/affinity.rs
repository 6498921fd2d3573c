//! Pod selectors and pod affinity terms, parsed.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::object::selector::{Operator, Requirement, Selector};

/// Selects pods by namespace and labels.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PodSet {
    /// The names of the selected namespaces.
    pub namespaces: BTreeSet<String>,
    /// Selects additional namespaces by their labels.
    pub namespace_selector: Selector,
    /// The selector for the pod's labels.
    pub labels: Selector,
}

/// Converts a `LabelSelector`. `None` matches nothing; an empty selector matches everything.
pub fn selector_of(selector: Option<&LabelSelector>) -> Selector {
    let Some(selector) = selector else { return Selector::nothing() };
    let mut result = Selector::from_pairs(selector.match_labels.iter().flatten());
    for requirement in selector.match_expressions.iter().flatten() {
        let operator = match requirement.operator.as_str() {
            "In" => Operator::In,
            "NotIn" => Operator::NotIn,
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            // API validation rejects any other label selector operator.
            _ => return Selector::nothing(),
        };
        let values = requirement.values.iter().flatten().cloned().collect();
        result.requirements.push(Requirement { key: requirement.key.clone(), operator, values });
    }
    result
}

/// A parsed `PodAffinityTerm`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Term {
    /// The pods that the term selects.
    pub pods: PodSet,
    /// The `topologyKey`: the node label whose values define the topology domains.
    pub topology_key: String,
}

/// `spec.affinity.podAffinity` and `podAntiAffinity`, parsed.
#[derive(Clone, Debug, Default)]
pub struct Affinity {
    /// Required affinity: each term needs a matching pod in the node's domain.
    pub required: Vec<Term>,
    /// Required anti-affinity: no term may have a matching pod in the node's domain.
    pub forbidden: Vec<Term>,
    /// Preferred terms with their weights, which are negative for anti-affinity.
    pub preferred: Vec<(i64, Term)>,
}

impl Affinity {
    /// Parses a pod's terms. Returns `None` if it has none.
    pub fn of(pod: &Pod) -> Option<Self> {
        Self::in_namespace(pod, pod.metadata.namespace.as_deref().unwrap_or(""))
    }

    /// Like [`Self::of`], for a pod without metadata.
    pub(super) fn in_namespace(pod: &Pod, namespace: &str) -> Option<Self> {
        let affinity = pod.spec.as_ref()?.affinity.as_ref()?;

        let mut parsed = Self::default();
        if let Some(attract) = &affinity.pod_affinity {
            let required =
                attract.required_during_scheduling_ignored_during_execution.iter().flatten();
            parsed.required = required.map(|term| parse_affinity_term(namespace, term)).collect();

            let preferred =
                attract.preferred_during_scheduling_ignored_during_execution.iter().flatten();
            parsed.preferred.extend(preferred.map(|term| parse_weighted_term(namespace, term, 1)));
        }
        if let Some(repel) = &affinity.pod_anti_affinity {
            let required =
                repel.required_during_scheduling_ignored_during_execution.iter().flatten();
            parsed.forbidden = required.map(|term| parse_affinity_term(namespace, term)).collect();

            let preferred =
                repel.preferred_during_scheduling_ignored_during_execution.iter().flatten();
            parsed.preferred.extend(preferred.map(|term| parse_weighted_term(namespace, term, -1)));
        }

        let is_empty = parsed.required.is_empty()
            && parsed.forbidden.is_empty()
            && parsed.preferred.is_empty();
        (!is_empty).then_some(parsed)
    }
}

fn parse_weighted_term(namespace: &str, term: &WeightedPodAffinityTerm, sign: i64) -> (i64, Term) {
    (sign * i64::from(term.weight), parse_affinity_term(namespace, &term.pod_affinity_term))
}

fn parse_affinity_term(namespace: &str, term: &PodAffinityTerm) -> Term {
    let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
    if namespaces.is_empty() && term.namespace_selector.is_none() {
        namespaces.insert(namespace.to_owned());
    }

    let pods = PodSet {
        namespaces,
        namespace_selector: selector_of(term.namespace_selector.as_ref()),
        labels: selector_of(term.label_selector.as_ref()),
    };
    Term { pods, topology_key: term.topology_key.clone() }
}
