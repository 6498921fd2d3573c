//! What a workload's pods need of their node.

use std::path::Path;

use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume};
use serde_json::json;

use super::add_ons::KEEP_NETWORK_PLUG_IN;
use super::decode::decode;
use super::nodes::OWN_LABELS;
use super::storage::{COPY_HOST_FILES, NFS_CLIENT};
use crate::model::migration::Finding;
use crate::model::migration::Verdict::{CannotMove, NeedsStep};
use crate::object::pod_security::SAFE_SYSCTLS;
use crate::object::pod_support::{Effect, unsupported_fields};
use crate::object::well_known::label;
use crate::object::{Value, meta};

const CNI_PATHS: [&str; 2] = ["/etc/cni", "/opt/cni"];
/// The files of k3s and of its container runtime.
const ABSENT_PATHS: [&str; 6] = [
    "/etc/rancher",
    "/run/containerd",
    "/run/k3s",
    "/var/lib/rancher/k3s",
    "/var/run/containerd",
    "/var/run/k3s",
];
/// What every host has by itself.
const SYSTEM_PATHS: [&str; 11] = [
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/proc",
    "/run",
    "/sys",
    "/usr",
    "/var/lib/kubelet",
    "/var/log",
    "/var/run",
];

pub(super) fn check(workload: &Value, template_path: &[&str]) -> Vec<Finding> {
    let path = [template_path, &["spec"]].concat();
    let Some(spec) = meta::at(workload, &path) else { return Vec::new() };

    let mut findings = Vec::new();
    for field in unsupported_fields(spec) {
        if field.effect == Effect::Rejected {
            let step = "Remove the field, if the pod can do without it \
                        (docs/reference/compatibility.md#not-implemented).";
            findings.push(CannotMove.because(field.warning(&path.join(".")), step));
        }
    }

    match decode::<Pod>(&json!({"metadata": {}, "spec": spec})) {
        Ok(pod) => {
            let spec = pod.spec.unwrap_or_default();
            findings.extend(spec.volumes.iter().flatten().filter_map(check_volume));
            findings.extend(check_placement(&spec));
            findings.extend(check_runtime(&spec));
        }
        Err(finding) => findings.push(finding),
    }
    findings
}

fn check_volume(volume: &Volume) -> Option<Finding> {
    if volume.nfs.is_some() {
        return Some(NeedsStep.because("it mounts an NFS export", NFS_CLIENT));
    }

    let path = Path::new(&volume.host_path.as_ref()?.path);
    let reason = format!("it mounts {} of the host", path.display());
    if CNI_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
        return Some(NeedsStep.because(reason, KEEP_NETWORK_PLUG_IN));
    }
    if ABSENT_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
        let step = "Pods run on Docker, without k3s's files. Remove the mount, or leave \
                    the workload behind.";
        return Some(CannotMove.because(reason, step));
    }

    let is_system = path == Path::new("/") || SYSTEM_PATHS.iter().any(|it| path.starts_with(it));
    (!is_system).then(|| NeedsStep.because(reason, COPY_HOST_FILES))
}

fn check_placement(spec: &PodSpec) -> Vec<Finding> {
    let mut required: Vec<(&str, String)> = Vec::new();
    required.extend(spec.node_name.clone().map(|name| (label::HOSTNAME, name)));
    required
        .extend(spec.node_selector.iter().flatten().map(|(key, value)| (&key[..], value.clone())));

    let affinity = spec.affinity.iter().filter_map(|affinity| affinity.node_affinity.as_ref());
    let selectors =
        affinity.filter_map(|it| it.required_during_scheduling_ignored_during_execution.as_ref());
    let terms = selectors.flat_map(|selector| &selector.node_selector_terms);
    for expression in terms.flat_map(|term| term.match_expressions.iter().flatten()) {
        if ["In", "Exists"].contains(&expression.operator.as_str()) {
            let values = expression.values.as_deref().unwrap_or_default();
            required.push((&expression.key, values.join(" or ")));
        }
    }

    required.iter().filter_map(|(key, value)| check_label(key, value)).collect()
}

fn check_label(key: &str, value: &str) -> Option<Finding> {
    if key == label::HOSTNAME {
        let step = "Give the new node the same node-name, or change the name here.";
        return Some(NeedsStep.because(format!("it runs only on the node {value}"), step));
    }

    let reason = format!("it needs a node with the label {key}={value}");
    if key == label::CONTROL_PLANE && value == "true" {
        let step = "Masters have this label with an empty value. Change that with \
                    `clusterd ctl label node --overwrite`.";
        return Some(NeedsStep.because(reason, step));
    }

    let step = "Label the nodes with `clusterd ctl label node`, unless an add-on does.";
    (!OWN_LABELS.contains(&key)).then(|| NeedsStep.because(reason, step))
}

fn check_runtime(spec: &PodSpec) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(class) = spec.runtime_class_name.as_ref().filter(|name| !name.is_empty()) {
        let step = "Add the runtime to Docker's daemon.json (docs/reference/pods.md#runtimeclass).";
        findings.push(NeedsStep.because(format!("it has the RuntimeClass {class}"), step));
    }

    if spec.resource_claims.iter().flatten().next().is_some() {
        let step = "Install the devices' driver, and check that it can work on Docker (docs/reference/devices.md#dynamic-resource-allocation).";
        findings.push(NeedsStep.because("it has resource claims", step));
    }

    let sysctls = spec.security_context.iter().flat_map(|it| it.sysctls.iter().flatten());
    for sysctl in sysctls.filter(|it| !SAFE_SYSCTLS.contains(&it.name.as_str())) {
        let step = "List the sysctl in allowed-unsafe-sysctls on the nodes.";
        findings.push(NeedsStep.because(format!("it sets {}", sysctl.name), step));
    }

    for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
        let limits = container.resources.iter().flat_map(|it| it.limits.iter().flatten());
        for (name, _) in limits {
            let step = if name.contains('/') {
                "Install the device's driver and its device plugin (docs/reference/devices.md)."
            } else if name.starts_with("hugepages-") {
                "Reserve huge pages on the nodes (docs/reference/pods.md#huge-pages)."
            } else {
                continue;
            };
            findings.push(NeedsStep.because(format!("it needs {name}"), step));
        }

        if container.image_pull_policy.as_deref() == Some("Never") {
            let image = container.image.as_deref().unwrap_or_default();
            let step = "Docker does not have containerd's images. Load the image into Docker, \
                        and run `clusterd ctl image push` (docs/reference/images.md).";
            findings.push(NeedsStep.because(format!("it never pulls {image}"), step));
        }
    }
    findings
}
