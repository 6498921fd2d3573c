//! What becomes of the custom resources of the add-ons that k3s clusters usually have.

use serde::Deserialize;

use crate::model::migration::Verdict::{CannotMove, NeedsStep};
use crate::model::migration::{Finding, ObjectId};
use crate::model::view;
use crate::object::well_known::{GATEWAY_GROUP, SYSTEM_NAMESPACE};
use crate::object::{Value, helm};

pub(super) const KEEP_NETWORK_PLUG_IN: &str = "Leave it behind and use the built-in network, or try the plug-in with `pod-network: cni` and \
     `disable: network-policy` (docs/reference/cni.md).";

#[derive(Default, Deserialize)]
#[serde(default)]
struct AddressPool {
    spec: AddressPoolSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AddressPoolSpec {
    addresses: Vec<String>,
}

/// Returns the finding of an object that must not be applied as it is.
pub(super) fn replacement(id: &ObjectId, object: &Value) -> Option<Finding> {
    Some(match id.group_kind() {
        ("metallb.io", "IPAddressPool") => {
            let ranges = view::read::<AddressPool>(object).spec.addresses.join(",");
            let step = format!(
                "Add {ranges} to load-balancer-pool on the masters and leave MetalLB behind \
                 (docs/reference/floating-addresses.md), or keep it and set `disable: servicelb`."
            );
            NeedsStep.because("floating addresses are built in", step)
        }
        ("metallb.io", "BGPPeer" | "BGPAdvertisement") => NeedsStep.because(
            "the built-in floating addresses have no BGP",
            "Keep MetalLB, and set `disable: servicelb` on the masters.",
        ),
        ("upgrade.cattle.io", "Plan") => CannotMove.because(
            "it would run k3s's upgrade on the hosts",
            "Use `clusterd upgrade` (docs/reference/upgrades.md).",
        ),
        ("cilium.io" | "crd.projectcalico.org" | "projectcalico.org" | "k8s.cni.cncf.io", _) => {
            NeedsStep.because(
                "it belongs to a network plug-in that has not run with clusterd",
                KEEP_NETWORK_PLUG_IN,
            )
        }
        ("traefik.containo.us", _) => NeedsStep.because(
            "the API group of Traefik 2 is not served",
            "Change its apiVersion to traefik.io/v1alpha1, and check again.",
        ),
        (helm::GROUP, "HelmChartConfig")
            if id.name == "traefik" && id.namespace == SYSTEM_NAMESPACE =>
        {
            NeedsStep.because(
                "it configures k3s's Traefik, which the built-in ingress replaces",
                "Carry over its redirects, middlewares, ports and certificates \
                 (docs/guides/migration.md#traefiks-settings).",
            )
        }
        _ => return None,
    })
}

/// Returns the finding of an object whose kind the new cluster does not know.
pub(in crate::cli::ctl::migration) fn missing_definition(id: &ObjectId) -> Finding {
    let step = match id.group_kind() {
        (group, _) if !group.contains('.') => {
            let step = "Replace it with its successor, such as Pod Security labels for a \
                        PodSecurityPolicy.";
            return CannotMove
                .because("Kubernetes no longer has this kind in this API group", step);
        }
        ("traefik.io", _) => {
            "Install Traefik's definitions, without Traefik (docs/reference/traefik.md)."
        }
        (GATEWAY_GROUP, _) => "Install the definitions of Gateway API (docs/reference/gateway.md).",
        ("monitoring.coreos.com", "ServiceMonitor" | "PodMonitor" | "PrometheusRule") => {
            "Apply docs/monitoring-crds.yaml; the built-in monitoring then reads these."
        }
        ("cert-manager.io", _) => {
            "Install cert-manager first, or use the built-in certificates (docs/reference/acme.md)."
        }
        ("metallb.io", _) => "Install MetalLB first, unless floating addresses replace it.",
        (group, _) => &format!("Install the operator of {group} first."),
    };
    NeedsStep.because("its CustomResourceDefinition is not among the objects", step)
}

/// The scope of the custom resources that built-in components read, for when their definition is missing.
pub(in crate::cli::ctl::migration) fn is_known_as_namespaced(id: &ObjectId) -> Option<bool> {
    ["traefik.io", GATEWAY_GROUP].contains(&id.group.as_str()).then(|| id.kind != "GatewayClass")
}

pub(super) fn installs_objects(id: &ObjectId) -> bool {
    matches!(
        id.group_kind(),
        (helm::GROUP, "HelmChart")
            | ("helm.toolkit.fluxcd.io", "HelmRelease")
            | ("argoproj.io", "Application" | "ApplicationSet")
    )
}
