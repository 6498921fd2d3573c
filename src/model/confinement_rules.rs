//! What the objects of a [confined](super::confinement) namespace must not have.
//!
//! Admission refuses new objects by these rules. The diagnosis uses the same rules to find the objects that
//! were there before the namespace was confined.

use serde::{Deserialize, Serialize};

use super::confinement::LABEL;
use crate::object::{Value, meta};

/// The name of a confined namespace's ResourceQuota and of its LimitRange.
pub(crate) const LIMITS_NAME: &str = "clusterd-confinement";

/// The resources that the ResourceQuota of a confined namespace limits at least.
pub(crate) const LIMITED_RESOURCES: [&str; 4] =
    ["requests.cpu", "requests.memory", "requests.storage", "pods"];

/// The label that pins the rules of Pod Security to a release of Kubernetes. Earlier rules let a probe name a
/// `host`, to which the node then connects, so a confined namespace must not be pinned.
pub(crate) const LEVEL_VERSION_LABEL: &str = "pod-security.kubernetes.io/enforce-version";

/// The types of volume for which a pod names a server or a device itself, without a PersistentVolume.
const HOST_MOUNTED_VOLUMES: [&str; 3] = ["nfs", "iscsi", "fc"];

/// The path at which a master returns the [`HostSupport`].
pub(crate) const SUPPORT_PATH: &str = "/clusterd/v1/confinement";

/// What would keep the hosts from enforcing a confinement.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HostSupport {
    /// Whether the masters run with `--disable network-policy`.
    pub(crate) ignores_policies: bool,
}

/// Returns whether a Namespace has the label that confines it.
pub(crate) fn has_label(namespace: &Value) -> bool {
    meta::text(namespace, &["metadata", "labels", LABEL]) == "true"
}

/// Returns whether a value of the Pod Security label forbids privileged pods.
pub(crate) fn forbids_privileged_pods(level: &str) -> bool {
    matches!(level, "baseline" | "restricted")
}

/// Names what a pod has that Pod Security's baseline level allows and a confinement does not.
pub(crate) fn forbidden_in(pod: &Value) -> Option<String> {
    // Such a pod preempts those of other namespaces.
    let class = meta::text(pod, &["spec", "priorityClassName"]);
    if class.starts_with("system-") {
        return Some(format!("the PriorityClass {class}"));
    }

    // The host itself would connect to a server that the pod names.
    let volumes = pod["spec"]["volumes"].as_array()?;
    let has_type = |name: &&str| volumes.iter().any(|volume| !volume[*name].is_null());
    HOST_MOUNTED_VOLUMES
        .into_iter()
        .find(has_type)
        .map(|name| format!("a volume of the type {name}"))
}

pub(crate) fn has_external_ips(service: &Value) -> bool {
    service["spec"]["externalIPs"].as_array().is_some_and(|addresses| !addresses.is_empty())
}

/// Whether a binding's subject gives a role to the ServiceAccounts of all namespaces. Every cluster does so
/// with Kubernetes' roles for discovery.
pub(crate) fn binds_all_accounts(kind: &str, name: &str, role: &str) -> bool {
    let is_for_discovery = role.starts_with("system:") && role.ends_with("-discovery");
    kind == "Group" && name == "system:serviceaccounts" && !is_for_discovery
}

/// Returns the namespace whose ServiceAccounts a binding's subject stands for, if it is a single one.
pub(crate) fn namespace_of_accounts<'a>(
    kind: &str,
    name: &'a str,
    namespace: &'a str,
) -> Option<&'a str> {
    match kind {
        "ServiceAccount" => Some(namespace).filter(|namespace| !namespace.is_empty()),
        "User" => Some(name.strip_prefix("system:serviceaccount:")?.split_once(':')?.0),
        "Group" => name.strip_prefix("system:serviceaccounts:"),
        _ => None,
    }
}
