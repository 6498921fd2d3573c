//! Quotes the settings that tie a pod or a volume to nodes, without judging them.

use serde_json::json;

use super::inventory::{Inventory, Item, Kind};
use crate::model::view::common::Requirement;
use crate::model::view::nodes::NodeSelector;
use crate::model::view::pods::PodSpec;

/// States which nodes a pod's spec asks for, or returns "".
pub(super) fn selection(spec: &PodSpec) -> String {
    let mut facts = Vec::new();
    if !spec.node_selector.is_empty() {
        facts.push(format!("Its nodeSelector is {}.", json!(spec.node_selector)));
    }

    let affinity = spec.affinity.node_affinity.as_ref();
    if let Some(required) = affinity.and_then(|affinity| affinity.required.as_ref()) {
        facts.push(format!("Its node affinity requires {}.", terms(required)));
    }
    facts.join(" ")
}

/// States the node affinity of the PersistentVolume behind one of a pod's PVCs.
pub(super) fn volume(inventory: &Inventory, pod: &Item, claim: &str) -> Option<String> {
    let bound = inventory.get(Kind::CLAIM, &pod.metadata.namespace, claim).found()?;
    let name = &bound.claim().spec.volume_name;

    let volume = inventory.get(Kind::VOLUME, "", name).found()?;
    let required = volume.volume().spec.node_affinity.as_ref()?.required.as_ref()?;
    Some(format!("Volume {name} of PVC {claim} needs a node with {}.", terms(required)))
}

fn terms(selector: &NodeSelector) -> String {
    let alternatives = selector.node_selector_terms.iter().map(|term| {
        let all = term.match_expressions.iter().chain(&term.match_fields);
        Vec::from_iter(all.map(requirement)).join(" and ")
    });
    Vec::from_iter(alternatives).join(", or ")
}

fn requirement(Requirement { key, operator, values }: &Requirement) -> String {
    if values.is_empty() {
        return format!("{key} {operator}");
    }
    format!("{key} {operator} {}", json!(values))
}
