//! Recognizes the objects that need not move: k3s's own, and those that a cluster makes again.

use serde::Deserialize;

use super::entry::{DEFINITION, Entry};
use super::rules::is_k3s_volume;
use crate::model::migration::Verdict::NotNeeded;
use crate::model::migration::{Finding, Inventory, ObjectId};
use crate::model::network_policy::INGRESS_COMPONENT;
use crate::model::view::{self, Condition, Metadata, condition};
use crate::object::well_known::{SYSTEM_NAMESPACE, annotation, label, secret_type};
use crate::object::{Value, helm, meta, storage_class};

/// k3s marks what its controllers apply with the kind and the name of the object that it came from.
const OWNER_KIND: &str = "objectset.rio.cattle.io/owner-gvk";
const OWNER_NAME: &str = "objectset.rio.cattle.io/owner-name";
const RELEASE_NAME: &str = "meta.helm.sh/release-name";
const RELEASE_NAMESPACE: &str = "meta.helm.sh/release-namespace";

/// The manifests that k3s ships. Users' own manifests are add-ons too.
const BUNDLED_ADD_ONS: [&str; 13] = [
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "ccm",
    "coredns",
    "local-storage",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
    "rolebindings",
    "runtimes",
    "traefik",
];
const BUNDLED_CHARTS: [&str; 3] = ["gateway-api-crd", "traefik", "traefik-crd"];
const SYSTEM_CONFIG_MAPS: [&str; 4] = [
    "cluster-dns",
    "extension-apiserver-authentication",
    "k3s-etcd-snapshots",
    "kube-apiserver-legacy-service-account-token-tracking",
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Common {
    metadata: Metadata,
    status: Progress,
    /// Of a Secret.
    #[serde(rename = "type")]
    secret_type: String,
    /// Of a ServiceAccount.
    image_pull_secrets: Vec<Value>,
    automount_service_account_token: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Progress {
    phase: String,
    conditions: Vec<Condition>,
}

pub(super) fn why_not_needed(entry: &Entry, all: &Inventory) -> Option<Finding> {
    let id = &entry.id;
    let object: Common = view::read(&entry.object);

    let reason = if is_part_of_k3s(id, &object) {
        "it is part of k3s, and clusterd has its own"
    } else if is_default_object(id, &object, all) {
        "every cluster has its own"
    } else if is_generated(id, &object.metadata, all) {
        "its controller makes it again"
    } else if is_k3s_volume(&entry.object) && object.status.phase == "Bound" {
        "its PVC gets a new volume"
    } else if has_finished(id, &object.status) {
        "it has finished, and would run again"
    } else if object.metadata.is_deleting() && !holds_data(id) {
        "it is being deleted"
    } else {
        return None;
    };
    Some(NotNeeded.because(reason, "Leave these behind."))
}

fn is_part_of_k3s(id: &ObjectId, object: &Common) -> bool {
    let metadata = &object.metadata;
    let name = id.name.as_str();

    // The built-in ingress needs the definitions that came with Traefik.
    if id.group_kind() == DEFINITION {
        return name.ends_with(".k3s.cattle.io") || name.ends_with(".helm.cattle.io");
    }

    let is_bundled = match metadata.annotation(OWNER_KIND) {
        "k3s.cattle.io/v1, Kind=Addon" => {
            BUNDLED_ADD_ONS.contains(&metadata.annotation(OWNER_NAME))
        }
        // What runs helm, and the pods of a LoadBalancer Service.
        "helm.cattle.io/v1, Kind=HelmChart" | "/v1, Kind=Service" => true,
        _ => false,
    };
    let is_of_bundled_chart = metadata.annotation(RELEASE_NAMESPACE) == SYSTEM_NAMESPACE
        && BUNDLED_CHARTS.contains(&metadata.annotation(RELEASE_NAME));
    // Users' routes attach to the Gateway of Traefik's chart.
    if is_bundled || (is_of_bundled_chart && id.kind != "Gateway") {
        return true;
    }

    match id.group_kind() {
        ("k3s.cattle.io", _) => true,
        ("storage.k8s.io", "StorageClass") => name == storage_class::BUILT_IN,
        _ if id.namespace != SYSTEM_NAMESPACE => false,
        (helm::GROUP, "HelmChart") => BUNDLED_CHARTS.contains(&name),
        ("", "ServiceAccount") => name == "svclb",
        ("", "Secret") if object.secret_type == "helm.sh/release.v1" => {
            metadata.labels.get("name").is_some_and(|it| BUNDLED_CHARTS.contains(&it.as_str()))
        }
        ("", "Secret") => name == "k3s-serving" || name.ends_with(".node-password.k3s"),
        _ => false,
    }
}

fn is_default_object(id: &ObjectId, object: &Common, all: &Inventory) -> bool {
    let metadata = &object.metadata;
    if metadata.labels.contains_key(label::AUTOMANAGED)
        || metadata.annotation(annotation::FLOW_CONTROL_AUTO_UPDATE) == "true"
    {
        return true;
    }

    let name = id.name.as_str();
    let namespace = id.namespace.as_str();
    match id.group_kind() {
        // Add-ons copy the label, so the name has to fit too.
        ("rbac.authorization.k8s.io", _) => {
            metadata.labels.contains_key(label::BOOTSTRAPPING)
                && (name.starts_with("system:")
                    || name == "extension-apiserver-authentication-reader"
                    || ["admin", "cluster-admin", "edit", "view"].contains(&name))
        }
        // The new cluster's pods must not trust the old cluster's CA.
        ("certificates.k8s.io", "ClusterTrustBundle") => {
            name.starts_with("kubernetes.io:kube-apiserver-serving:")
        }
        ("scheduling.k8s.io", "PriorityClass") => name.starts_with("system-"),
        ("", "Service" | "Endpoints") | ("discovery.k8s.io", "EndpointSlice") => {
            matches!((namespace, name), ("default", "kubernetes") | (SYSTEM_NAMESPACE, "kube-dns"))
                || (namespace == SYSTEM_NAMESPACE && name.starts_with(INGRESS_COMPONENT))
        }
        ("", "ConfigMap") => {
            name == "kube-root-ca.crt"
                || (namespace == SYSTEM_NAMESPACE && SYSTEM_CONFIG_MAPS.contains(&name))
        }
        // It would let its holder join the new cluster.
        ("", "Secret") => object.secret_type == secret_type::BOOTSTRAP_TOKEN,
        ("", "ServiceAccount") if name == "default" => {
            object.image_pull_secrets.is_empty()
                && object.automount_service_account_token.is_none()
                && metadata.annotations.is_empty()
        }
        ("", "ServiceAccount") if namespace == SYSTEM_NAMESPACE => {
            let role = format!("system:controller:{name}");
            all.find("rbac.authorization.k8s.io", "ClusterRole", "", &role).is_some()
        }
        _ => false,
    }
}

/// An operator would make these again too, but without their data or with another password.
fn holds_data(id: &ObjectId) -> bool {
    matches!(
        id.group_kind(),
        ("", "Namespace" | "PersistentVolume" | "PersistentVolumeClaim" | "Secret")
    )
}

fn is_generated(id: &ObjectId, metadata: &Metadata, all: &Inventory) -> bool {
    if let Some(owner) = metadata.controller() {
        return owner.kind == "Pod" || !(holds_data(id) || id.group_kind() == DEFINITION);
    }

    id.group_kind() == ("", "Endpoints")
        && all
            .find("", "Service", &id.namespace, &id.name)
            .is_some_and(|service| meta::at(service, &["spec", "selector"]).is_some())
}

fn has_finished(id: &ObjectId, status: &Progress) -> bool {
    match id.group_kind() {
        ("", "Pod") => ["Succeeded", "Failed"].contains(&status.phase.as_str()),
        ("batch", "Job") => ["Complete", "Failed"]
            .iter()
            .any(|name| condition(&status.conditions, name).is_some_and(|it| it.status == "True")),
        _ => false,
    }
}
