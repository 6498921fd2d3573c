//! Converts a service's platform and `deploy.placement` to node affinity and topology spread.

use k8s_openapi::api::core::v1::{
    Affinity, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    TopologySpreadConstraint,
};

use super::{Converter, non_empty, selector, unique};
use crate::object::well_known::label::{ARCH, CONTROL_PLANE, HOSTNAME, OS};

fn architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns the node label for one of Swarm's node attributes.
fn node_label(attribute: &str) -> Option<&str> {
    match attribute {
        "node.hostname" => Some(HOSTNAME),
        "node.platform.os" => Some(OS),
        "node.platform.arch" => Some(ARCH),
        other => other.strip_prefix("node.labels."),
    }
}

fn requirement(key: &str, operator: &str, value: Option<&str>) -> NodeSelectorRequirement {
    NodeSelectorRequirement {
        key: key.to_owned(),
        operator: operator.to_owned(),
        values: value.map(|value| vec![value.to_owned()]),
    }
}

/// Returns the `matchFields` that select only this node.
pub(super) fn only_node(name: &str) -> Vec<NodeSelectorRequirement> {
    vec![requirement("metadata.name", "In", Some(name))]
}

/// Returns the affinity that requires a term, unless the term is empty.
pub(super) fn affinity(term: NodeSelectorTerm) -> Option<Affinity> {
    if term == NodeSelectorTerm::default() {
        return None;
    }

    let required = NodeSelector { node_selector_terms: vec![term] };
    let nodes = NodeAffinity {
        required_during_scheduling_ignored_during_execution: Some(required),
        ..NodeAffinity::default()
    };
    Some(Affinity { node_affinity: Some(nodes), ..Affinity::default() })
}

/// Converts a constraint such as `node.labels.disk == ssd`.
fn parse_constraint(constraint: &str) -> Option<NodeSelectorRequirement> {
    let is_equal = !constraint.contains("!=");
    let (attribute, value) = constraint.split_once(if is_equal { "==" } else { "!=" })?;
    let attribute = attribute.trim();
    let value = value.trim();

    if attribute == "node.role" && matches!(value, "manager" | "worker") {
        let operator = if is_equal == (value == "manager") { "Exists" } else { "DoesNotExist" };
        return Some(requirement(CONTROL_PLANE, operator, None));
    }

    let key = node_label(attribute)?;
    let value = if key == ARCH { architecture(value) } else { value };
    Some(requirement(key, if is_equal { "In" } else { "NotIn" }, Some(value)))
}

impl Converter<'_> {
    pub(super) fn convert_placement(&mut self) {
        let service = self.service;
        let mut requirements = Vec::new();
        for (index, constraint) in service.deploy.placement.constraints.iter().enumerate() {
            match parse_constraint(constraint) {
                Some(requirement) => requirements.push(requirement),
                None => self.refuse(
                    &format!("deploy.placement.constraints.{index}"),
                    "compare node.role, node.hostname, node.platform.os, node.platform.arch or \
                     node.labels.NAME, with == or !=",
                ),
            }
        }

        if let Some(platform) = &service.platform {
            let mut parts = platform.split('/');
            if parts.next() != Some("linux") {
                self.refuse("platform", &format!("nodes run Linux containers, not {platform}"));
            } else if let Some(name) = parts.next() {
                requirements.push(requirement(ARCH, "In", Some(architecture(name))));
            }
        }

        self.node_term.match_expressions = non_empty(unique(requirements));
        if self.needs_local_image || self.needs_local_files {
            self.node_term.match_fields = self.inputs.local_node.as_deref().map(only_node);
        }
        self.convert_spread();
    }

    fn convert_spread(&mut self) {
        let placement = &self.service.deploy.placement;
        let mut spread = Vec::new();
        for preference in placement.preferences.iter().filter_map(|entry| entry.get("spread")) {
            match node_label(preference) {
                Some(key) => spread.push(self.spread_over(key, 1, "ScheduleAnyway")),
                None => self.refuse("deploy.placement.preferences", "spread over node.labels.NAME"),
            }
        }

        if let Some(limit) = placement.max_replicas_per_node.filter(|limit| *limit > 0) {
            let limit = self.int32("deploy.placement.max_replicas_per_node", limit.into(), "");
            spread.push(TopologySpreadConstraint {
                // With fewer nodes than minDomains, the skew is measured from zero, and so is a limit.
                min_domains: Some(1_000_000),
                ..self.spread_over(HOSTNAME, limit, "DoNotSchedule")
            });
            self.is_exclusive = true;
        }

        self.pod.topology_spread_constraints = non_empty(unique(spread));
    }

    fn spread_over(&self, key: &str, max_skew: i32, otherwise: &str) -> TopologySpreadConstraint {
        TopologySpreadConstraint {
            topology_key: key.to_owned(),
            max_skew,
            label_selector: Some(selector(self.labels())),
            when_unsatisfiable: otherwise.to_owned(),
            ..TopologySpreadConstraint::default()
        }
    }
}
