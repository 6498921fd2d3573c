//! The pod fields that are valid, but that nodes do not implement.
//!
//! The API warns about them in pods and templates, and nodes reject pods, from this one list.

use std::net::Ipv6Addr;

use super::{Value, meta};

/// The members of a volume that nodes implement.
const VOLUME_MEMBERS: [&str; 12] = [
    "name",
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "nfs",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

/// What happens to a pod that has an unsupported field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The node fails the pod at admission.
    Rejected,
    /// The pod runs as if the field were not set.
    Ignored,
    /// No node offers the resource.
    Unschedulable,
    /// The field works only on hosts with this software.
    Needs(&'static str),
}

/// An unsupported field of a pod spec.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnsupportedField {
    /// The path below the pod spec. Containers and volumes are identified by name.
    pub path: String,
    /// The value, if the field's other values are supported.
    pub value: Option<String>,
    pub effect: Effect,
}

impl UnsupportedField {
    fn new(path: impl Into<String>, effect: Effect) -> Self {
        Self { path: path.into(), value: None, effect }
    }

    fn with_value(self, value: &str) -> Self {
        Self { value: Some(value.to_owned()), ..self }
    }

    /// Names the field, and its value if that matters, for a pod spec at `spec_path`.
    pub(crate) fn describe(&self, spec_path: &str) -> String {
        match &self.value {
            Some(value) => format!("{spec_path}.{}: {value}", self.path),
            None => format!("{spec_path}.{}", self.path),
        }
    }

    /// Returns the API's warning for a pod spec at `spec_path`.
    pub(crate) fn warning(&self, spec_path: &str) -> String {
        let field = self.describe(spec_path);
        match self.effect {
            Effect::Rejected => {
                format!("{field} is not supported: the pod will fail with UnsupportedField")
            }
            Effect::Ignored => format!("{field} has no effect yet"),
            Effect::Unschedulable => {
                format!("{field} is not supported: no node offers it, so the pod will not run")
            }
            Effect::Needs(software) => {
                format!("{field} needs {software}: on other nodes the container will not start")
            }
        }
    }

    /// Like [`Self::warning`], for a container that is added to a pod that a node has already admitted.
    pub(crate) fn container_warning(&self, spec_path: &str) -> String {
        match self.effect {
            Effect::Rejected => {
                let field = self.describe(spec_path);
                format!("{field} is not supported: the container will not start")
            }
            _ => self.warning(spec_path),
        }
    }
}

/// Returns the unsupported fields of a pod spec.
pub(crate) fn unsupported_fields(spec: &Value) -> Vec<UnsupportedField> {
    let mut found = Vec::new();
    check_pod(spec, &mut found);

    for volume in items(&spec["volumes"]) {
        let start = found.len();
        check_volume(volume, &mut found);
        prefix_paths(&mut found[start..], "volumes", volume);
    }

    let host_network = spec["hostNetwork"] == true;
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in items(&spec[list]) {
            let start = found.len();
            check_container(container, host_network, &mut found);
            prefix_paths(&mut found[start..], list, container);
        }
    }
    found
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn prefix_paths(fields: &mut [UnsupportedField], list: &str, item: &Value) {
    // Warnings come before validation, so a name may exceed the 63 characters of a valid one.
    let name = meta::text(item, &["name"]);
    for field in fields {
        field.path = format!("{list}[{name:.63}].{}", field.path);
    }
}

fn check_pod(spec: &Value, found: &mut Vec<UnsupportedField>) {
    if spec["hostUsers"] == false {
        found.push(UnsupportedField::new("hostUsers", Effect::Rejected).with_value("false"));
    }
    if !items(&spec["resourceClaims"]).is_empty() {
        found.push(UnsupportedField::new("resourceClaims", Effect::Rejected));
    }
    if !spec["schedulingGroup"].is_null() {
        found.push(UnsupportedField::new("schedulingGroup", Effect::Ignored));
    }
    if !spec["securityContext"]["seLinuxChangePolicy"].is_null() {
        found.push(UnsupportedField::new("securityContext.seLinuxChangePolicy", Effect::Ignored));
    }
    check_resources(&spec["resources"], found);
}

fn check_volume(volume: &Value, found: &mut Vec<UnsupportedField>) {
    for (member, source) in volume.as_object().into_iter().flatten() {
        if !source.is_null() && !VOLUME_MEMBERS.contains(&member.as_str()) {
            found.push(UnsupportedField::new(member, Effect::Rejected));
        }
    }

    for kind in ["clusterTrustBundle", "podCertificate"] {
        if items(&volume["projected"]["sources"]).iter().any(|source| !source[kind].is_null()) {
            found
                .push(UnsupportedField::new(format!("projected.sources.{kind}"), Effect::Rejected));
        }
    }

    let medium = meta::text(volume, &["emptyDir", "medium"]);
    if medium.starts_with("HugePages") {
        found.push(UnsupportedField::new("emptyDir.medium", Effect::Rejected).with_value(medium));
    }
}

fn check_container(container: &Value, host_network: bool, found: &mut Vec<UnsupportedField>) {
    check_resources(&container["resources"], found);

    if items(&container["env"]).iter().any(|one| !one["valueFrom"]["fileKeyRef"].is_null()) {
        found.push(UnsupportedField::new("env.valueFrom.fileKeyRef", Effect::Rejected));
    }

    // A hostNetwork pod binds its ports itself, so the node maps none.
    let mut addresses = items(&container["ports"]).iter().map(|port| meta::text(port, &["hostIP"]));
    if !host_network && let Some(address) = addresses.find(|ip| ip.parse::<Ipv6Addr>().is_ok()) {
        found.push(UnsupportedField::new("ports.hostIP", Effect::Rejected).with_value(address));
    }

    let action = "RestartAllContainers";
    if items(&container["restartPolicyRules"]).iter().any(|rule| rule["action"] == action) {
        let field = UnsupportedField::new("restartPolicyRules.action", Effect::Ignored);
        found.push(field.with_value(action));
    }

    if items(&container["volumeMounts"]).iter().any(|one| one["recursiveReadOnly"] == "Enabled") {
        let effect = Effect::Needs("Docker 25 and Linux 5.12 or later");
        let field = UnsupportedField::new("volumeMounts.recursiveReadOnly", effect);
        found.push(field.with_value("Enabled"));
    }
}

fn check_resources(resources: &Value, found: &mut Vec<UnsupportedField>) {
    if !items(&resources["claims"]).is_empty() {
        found.push(UnsupportedField::new("resources.claims", Effect::Rejected));
    }

    // Validation requires a limit for huge pages, so the requests need no check.
    for (name, amount) in resources["limits"].as_object().into_iter().flatten() {
        if name.starts_with("hugepages-") && *amount != "0" {
            let path = format!("resources.limits[{name}]");
            found.push(UnsupportedField::new(path, Effect::Unschedulable));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_unsupported_field_is_found() {
        let spec = json!({
            "hostUsers": false,
            "resourceClaims": [{"name": "gpu"}],
            "securityContext": {"seLinuxChangePolicy": "Recursive"},
            "volumes": [
                {"name": "a", "iscsi": {}},
                {"name": "b", "projected": {"sources": [{"secret": {}}, {"podCertificate": {}}]}},
                {"name": "c", "emptyDir": {"medium": "HugePages-2Mi"}}],
            "initContainers": [{"name": "i", "env": [{"valueFrom": {"fileKeyRef": {}}}]}],
            "containers": [{"name": "m",
                "resources": {"claims": [{"name": "gpu"}], "limits": {"hugepages-2Mi": "4Mi"}},
                "ports": [{"hostIP": "::1"}],
                "restartPolicyRules": [{"action": "RestartAllContainers"}]}],
        });

        let fields = unsupported_fields(&spec);
        let found: Vec<String> = fields.iter().map(|field| field.describe("spec")).collect();
        assert_eq!(
            found,
            [
                "spec.hostUsers: false",
                "spec.resourceClaims",
                "spec.securityContext.seLinuxChangePolicy",
                "spec.volumes[a].iscsi",
                "spec.volumes[b].projected.sources.podCertificate",
                "spec.volumes[c].emptyDir.medium: HugePages-2Mi",
                "spec.initContainers[i].env.valueFrom.fileKeyRef",
                "spec.containers[m].resources.claims",
                "spec.containers[m].resources.limits[hugepages-2Mi]",
                "spec.containers[m].ports.hostIP: ::1",
                "spec.containers[m].restartPolicyRules.action: RestartAllContainers",
            ]
        );
    }

    #[test]
    fn supported_values_of_the_same_fields_are_not_reported() {
        let spec = json!({
            "hostUsers": true,
            "hostNetwork": true,
            "resourceClaims": [],
            "securityContext": {"supplementalGroupsPolicy": "Strict"},
            "volumes": [{"name": "a", "emptyDir": {"medium": "Memory"}}, {"name": "b", "nfs": {}}],
            "containers": [{"name": "m", "ports": [{"hostIP": "::1"}],
                "volumeMounts": [{"recursiveReadOnly": "IfPossible"}]}],
        });
        assert_eq!(unsupported_fields(&spec), []);
    }

    #[test]
    fn an_invalid_name_is_not_multiplied() {
        let spec = json!({"volumes": [{"name": "x".repeat(1 << 20), "iscsi": {}}]});
        assert_eq!(unsupported_fields(&spec)[0].path, format!("volumes[{}].iscsi", "x".repeat(63)));
    }
}
