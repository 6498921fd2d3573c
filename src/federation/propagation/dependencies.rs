//! Finds the ConfigMaps, Secrets and service accounts that follow an object.

use super::key::{Id, Key, Resource, group_kind};
use crate::object::federation::{self, workload};
use crate::object::well_known::secret_type;
use crate::object::{GroupKind, Value, meta};

const CONFIG_MAP: &str = "ConfigMap";
const SECRET: &str = "Secret";
const SERVICE_ACCOUNT: &str = "ServiceAccount";

/// Where a pod's spec names other objects. `*` stands for each item of a list.
const IN_POD: [(&str, &[&str]); 7] = [
    (SERVICE_ACCOUNT, &["serviceAccountName"]),
    (SECRET, &["imagePullSecrets", "*", "name"]),
    (SECRET, &["volumes", "*", "secret", "secretName"]),
    (SECRET, &["volumes", "*", "csi", "nodePublishSecretRef", "name"]),
    (SECRET, &["volumes", "*", "projected", "sources", "*", "secret", "name"]),
    (CONFIG_MAP, &["volumes", "*", "configMap", "name"]),
    (CONFIG_MAP, &["volumes", "*", "projected", "sources", "*", "configMap", "name"]),
];

const IN_CONTAINER: [(&str, &[&str]); 4] = [
    (SECRET, &["*", "envFrom", "*", "secretRef", "name"]),
    (SECRET, &["*", "env", "*", "valueFrom", "secretKeyRef", "name"]),
    (CONFIG_MAP, &["*", "envFrom", "*", "configMapRef", "name"]),
    (CONFIG_MAP, &["*", "env", "*", "valueFrom", "configMapKeyRef", "name"]),
];

pub(super) fn is_dependency(kind: &GroupKind) -> bool {
    kind.group.is_empty() && [CONFIG_MAP, SECRET, SERVICE_ACCOUNT].contains(&kind.kind.as_str())
}

/// Whether objects of this kind can have dependencies.
pub(super) fn can_refer(kind: &GroupKind) -> bool {
    matches!(kind.group.as_str(), "" | "apps" | "batch")
        && (kind.kind == SERVICE_ACCOUNT || workload::template_path(&kind.kind).is_some())
}

/// Returns the objects that `object` names, sorted.
pub(super) fn references(resource: &Resource, object: &Value) -> Vec<Key> {
    let mut found = Vec::new();
    let mut collect = |kind: &str, from: &Value, path: &[&str]| {
        visit(from, path, &mut |name| {
            found.push(Id::key(&group_kind("", kind), meta::namespace(object), name));
        });
    };

    let template = workload::template_path(resource.built_in());
    if let Some(template) = template.and_then(|path| meta::at(object, path)) {
        let spec = &template["spec"];
        for (kind, path) in IN_POD {
            collect(kind, spec, path);
        }
        for (kind, path) in IN_CONTAINER {
            collect(kind, &spec["initContainers"], path);
            collect(kind, &spec["containers"], path);
        }
    } else if resource.built_in() == SERVICE_ACCOUNT {
        collect(SECRET, object, &["imagePullSecrets", "*", "name"]);
    }

    found.retain(|key| !exists_in_every_cluster(key));
    found.sort();
    found.dedup();
    found
}

fn visit(value: &Value, path: &[&str], found: &mut dyn FnMut(&str)) {
    match path.split_first() {
        Some((&"*", rest)) => {
            value.as_array().into_iter().flatten().for_each(|item| visit(item, rest, found));
        }
        Some((step, rest)) => visit(&value[*step], rest, found),
        None => value.as_str().into_iter().filter(|name| !name.is_empty()).for_each(found),
    }
}

fn exists_in_every_cluster(key: &Id) -> bool {
    key.kind.group.is_empty()
        && matches!(
            (key.kind.kind.as_str(), key.namespace.as_str(), key.name.as_str()),
            (SERVICE_ACCOUNT, _, "default")
                | (CONFIG_MAP, _, "kube-root-ca.crt")
                | ("Service", "default", "kubernetes")
        )
}

/// Whether an object never leaves the hub: each cluster has its own, or it is a credential for a cluster.
pub(super) fn is_local(key: &Id, object: &Value) -> bool {
    let is_credential = matches!(
        meta::text(object, &["type"]),
        federation::SECRET_TYPE | secret_type::SERVICE_ACCOUNT_TOKEN | secret_type::BOOTSTRAP_TOKEN
    );
    exists_in_every_cluster(key)
        || key.kind.group == federation::GROUP
        || (key.kind.group.is_empty() && key.kind.kind == SECRET && is_credential)
}
