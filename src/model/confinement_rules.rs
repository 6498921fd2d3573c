//! What the objects of a [confined](super::confinement) namespace must not have.
//!
//! Admission refuses new objects by these rules. The diagnosis uses the same rules to find the objects that
//! were there before the namespace was confined.

use serde::{Deserialize, Serialize};

use super::confinement::LABEL;
use crate::object::{Value, meta};

/// The name of a confined namespace's ResourceQuota and of its LimitRange.
pub(crate) const LIMITS_NAME: &str = "clusterd-confinement";

/// The path at which a master returns the [`HostSupport`].
pub(crate) const SUPPORT_PATH: &str = "/clusterd/v1/confinement";

/// What would keep the hosts from enforcing a confinement.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HostSupport {
    /// The hosts whose release does not know confinement.
    pub(crate) outdated: Vec<String>,
    /// The hosts that did not say which release they run.
    pub(crate) unreachable: Vec<String>,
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

/// Returns a pod's PriorityClass if it is one of the system's. Such a pod preempts those of other namespaces.
pub(crate) fn system_priority_class(pod: &Value) -> Option<&str> {
    let name = meta::text(pod, &["spec", "priorityClassName"]);
    name.starts_with("system-").then_some(name)
}

pub(crate) fn has_external_ips(service: &Value) -> bool {
    service["spec"]["externalIPs"].as_array().is_some_and(|addresses| !addresses.is_empty())
}
