//! The names, labels and taints that the new nodes need.

use k8s_openapi::api::core::v1::Node;

use crate::model::migration::Finding;
use crate::model::migration::Verdict::{CannotMove, NeedsStep};
use crate::object::well_known::label;
use crate::reconcile::Object;

/// The labels that clusterd gives its nodes.
pub(super) const OWN_LABELS: [&str; 6] = [
    label::ARCH,
    label::BETA_ARCH,
    label::BETA_OS,
    label::CONTROL_PLANE,
    label::HOSTNAME,
    label::OS,
];

pub(super) fn check(node: &Node) -> Finding {
    if let Some(other) = node.label(label::ARCH).filter(|it| !["amd64", "arm64"].contains(it)) {
        let reason = format!("clusterd has no package for {other}");
        return CannotMove.because(reason, "Use a host with 64-bit Linux.");
    }

    let role = if node.label(label::CONTROL_PLANE).is_some() { "a server" } else { "an agent" };
    let mut parts = vec![format!("it is {role}")];

    for (key, value) in node.metadata.labels.iter().flatten() {
        let is_automatic = OWN_LABELS.contains(&key.as_str())
            || value == "k3s"
            || key.starts_with("feature.node.kubernetes.io/");
        if !is_automatic {
            parts.push(format!("label {key}={value}"));
        }
    }

    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    for taint in taints.filter(|taint| !taint.key.starts_with("node.kubernetes.io/")) {
        let value = taint.value.as_deref().unwrap_or_default();
        parts.push(format!("taint {}={value}:{}", taint.key, taint.effect));
    }

    for entry in node.status.iter().flat_map(|status| status.addresses.iter().flatten()) {
        match entry.type_.as_str() {
            "ExternalIP" => parts.push(format!("it needs node-external-ip: {}", entry.address)),
            "ExternalDNS" => parts.push(format!("it needs node-external-dns: {}", entry.address)),
            _ => {}
        }
    }

    let step = "Install clusterd with the same node-name, and repeat the labels and taints with \
                `clusterd ctl label` and `taint`.";
    NeedsStep.because(parts.join("; "), step)
}
