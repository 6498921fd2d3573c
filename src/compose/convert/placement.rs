//! Converts a service's platform and `deploy.placement` to node affinity and topology spread.

use serde_json::json;

use super::{Converter, push};
use crate::object::Value;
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

/// Converts a constraint such as `node.labels.disk == ssd`.
fn requirement(constraint: &str) -> Option<Value> {
    let is_equal = !constraint.contains("!=");
    let (attribute, value) = constraint.split_once(if is_equal { "==" } else { "!=" })?;
    let attribute = attribute.trim();
    let value = value.trim();

    if attribute == "node.role" && matches!(value, "manager" | "worker") {
        let operator = if is_equal == (value == "manager") { "Exists" } else { "DoesNotExist" };
        return Some(json!({"key": CONTROL_PLANE, "operator": operator}));
    }

    let key = node_label(attribute)?;
    let value = if key == ARCH { architecture(value) } else { value };
    Some(json!({"key": key, "operator": if is_equal { "In" } else { "NotIn" }, "values": [value]}))
}

impl Converter<'_> {
    pub(super) fn convert_placement(&mut self) {
        let service = self.service;
        let mut term = Value::Null;
        for (index, constraint) in service.deploy.placement.constraints.iter().enumerate() {
            match requirement(constraint) {
                Some(requirement) => push(&mut term["matchExpressions"], requirement),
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
                let values = [architecture(name)];
                let requirement = json!({"key": ARCH, "operator": "In", "values": values});
                push(&mut term["matchExpressions"], requirement);
            }
        }

        let is_local = self.needs_local_image || self.needs_local_files;
        if let Some(node) = self.inputs.local_node.as_ref().filter(|_| is_local) {
            term["matchFields"] =
                json!([{"key": "metadata.name", "operator": "In", "values": [node]}]);
        }

        if !term.is_null() {
            self.template["spec"]["affinity"]["nodeAffinity"] = json!({
                "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]},
            });
        }
        self.convert_spread();
    }

    fn convert_spread(&mut self) {
        let placement = &self.service.deploy.placement;
        let selector = json!({"matchLabels": self.selector()});
        let mut spread = Value::Null;
        for preference in placement.preferences.iter().filter_map(|entry| entry.get("spread")) {
            let Some(key) = node_label(preference) else {
                self.refuse("deploy.placement.preferences", "spread over node.labels.NAME");
                continue;
            };
            let constraint = json!({"topologyKey": key, "maxSkew": 1, "labelSelector": selector,
                "whenUnsatisfiable": "ScheduleAnyway"});
            push(&mut spread, constraint);
        }

        if let Some(limit) = placement.max_replicas_per_node.filter(|limit| *limit > 0) {
            // With fewer nodes than minDomains, the skew is measured from zero, and so is a limit.
            let constraint = json!({"topologyKey": HOSTNAME, "maxSkew": limit,
                "minDomains": 1_000_000, "labelSelector": selector,
                "whenUnsatisfiable": "DoNotSchedule"});
            push(&mut spread, constraint);
            self.is_exclusive = true;
        }

        if !spread.is_null() {
            self.template["spec"]["topologySpreadConstraints"] = spread;
        }
    }
}
