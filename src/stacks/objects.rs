//! The kinds that a stack can have, and the fields of their objects that several modules use.

use std::borrow::Cow;
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use serde::Deserialize;

use crate::compose::names::short_hash;
use crate::object::annotations::SERVICE_LABEL;
use crate::object::well_known::annotation::RESTART_TIME;
use crate::object::{Gvr, Value, meta};

/// On a workload: the labels of the services that it depends on, separated by commas.
pub(super) const DEPENDS_ON: &str = "stack.clusterd.io/depends-on";

#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub name: &'static str,
    pub api_version: &'static str,
    resource: &'static str,
}

const fn named(api_version: &'static str, name: &'static str, resource: &'static str) -> Kind {
    Kind { name, api_version, resource }
}

const TRAEFIK: &str = crate::compose::routes::proxy::API_VERSION;

pub(super) const DEPLOYMENT: Kind = named("apps/v1", "Deployment", "deployments");
pub(super) const WORKLOADS: [Kind; 3] =
    [DEPLOYMENT, named("apps/v1", "DaemonSet", "daemonsets"), named("batch/v1", "Job", "jobs")];
pub(super) const SERVICE: Kind = named("v1", "Service", "services");
pub(super) const POLICY: Kind = named("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies");
pub(super) const NETWORK: [Kind; 2] = [SERVICE, POLICY];
pub(super) const ROUTES: [Kind; 3] = [
    named("networking.k8s.io/v1", "Ingress", "ingresses"),
    named(TRAEFIK, "IngressRoute", "ingressroutes"),
    named(TRAEFIK, "Middleware", "middlewares"),
];
pub(super) const SECRET: Kind = named("v1", "Secret", "secrets");
pub(super) const DATA: [Kind; 2] = [SECRET, named("v1", "ConfigMap", "configmaps")];
pub(super) const PVC: Kind = named("v1", "PersistentVolumeClaim", "persistentvolumeclaims");

pub(super) const POD: Kind = named("v1", "Pod", "pods");
pub(super) const REPLICA_SET: Kind = named("apps/v1", "ReplicaSet", "replicasets");
pub(super) const REVISIONS: [Kind; 2] =
    [REPLICA_SET, named("apps/v1", "ControllerRevision", "controllerrevisions")];
/// The workloads that a stack does not have, but that may use its builds.
pub(super) const OTHER_WORKLOADS: [Kind; 2] =
    [named("apps/v1", "StatefulSet", "statefulsets"), named("batch/v1", "CronJob", "cronjobs")];

impl Kind {
    /// Returns the kind of an object, if the controller may write such objects. The list is closed, so that
    /// whoever can edit an old history cannot have an administrator apply other kinds.
    pub(super) fn of(object: &Value) -> Option<Self> {
        let all = [&WORKLOADS[..], &NETWORK, &ROUTES, &DATA, &[PVC, POD, REPLICA_SET]];
        all.into_iter().flatten().copied().find(|known| known.matches(object))
    }

    pub(super) fn matches(&self, object: &Value) -> bool {
        object["kind"] == self.name && object["apiVersion"] == self.api_version
    }

    pub(super) fn gvr(&self) -> Gvr {
        let (group, version) = self.api_version.split_once('/').unwrap_or(("", self.api_version));
        Gvr::new(group, version, self.resource)
    }
}

pub(super) fn is_among(object: &Value, kinds: &[Kind]) -> bool {
    kinds.iter().any(|kind| kind.matches(object))
}

pub(super) fn kind(object: &Value) -> &str {
    meta::text(object, &["kind"])
}

/// Returns a name such as `deployment/web`, which identifies an object within a stack.
pub(super) fn display_name(object: &Value) -> String {
    format!("{}/{}", kind(object).to_lowercase(), meta::name(object))
}

pub(super) fn label<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "labels", key])
}

pub(super) fn service_label(object: &Value) -> &str {
    label(object, SERVICE_LABEL)
}

pub(super) fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    meta::text(object, &["metadata", "annotations", key])
}

/// Sets an annotation, or removes it without leaving an empty map.
pub(super) fn set_annotation(object: &mut Value, key: &str, value: Option<&str>) {
    let path = ["metadata", "annotations", key];
    if let Some(value) = value {
        return meta::set(object, &path, value);
    }

    meta::remove(object, &path);
    if meta::annotations(object).is_some_and(|annotations| annotations.is_empty()) {
        meta::remove(object, &path[..2]);
    }
}

/// Returns the items of a list, or none if the value is something else.
pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn template(workload: &Value) -> &Value {
    &workload["spec"]["template"]
}

pub(super) fn template_mut(workload: &mut Value) -> &mut Value {
    &mut workload["spec"]["template"]
}

pub(super) fn image(workload: &Value) -> &str {
    template(workload)["spec"]["containers"][0]["image"].as_str().unwrap_or("")
}

/// Returns the mark of `rollout restart`, if the workload has one.
pub(super) fn restart_mark(workload: &Value) -> Option<&str> {
    template(workload)["metadata"]["annotations"][RESTART_TIME].as_str()
}

/// Returns a hash of a workload's pod template that `rollout restart` does not change.
pub(super) fn template_hash(workload: &Value) -> String {
    let mut template = Cow::Borrowed(template(workload));
    let has_mark = meta::annotations(&template)
        .is_some_and(|all| all.is_empty() || all.contains_key(RESTART_TIME));
    if has_mark {
        set_annotation(template.to_mut(), RESTART_TIME, None);
    }
    short_hash(&serde_json::to_vec(&template).unwrap_or_default())
}

/// Returns a pod as a workload would ask for it.
pub(super) fn pod_of(workload: &Value) -> Pod {
    let PodTemplateSpec { metadata, spec } =
        PodTemplateSpec::deserialize(template(workload)).unwrap_or_default();
    Pod { metadata: metadata.unwrap_or_default(), spec, status: None }
}

/// Whether an update stops the only pod before it starts the new one.
pub(super) fn recreates(workload: &Value) -> bool {
    workload["spec"]["strategy"]["type"] == "Recreate"
}

/// Whether an update stops any pod before its successor runs.
pub(super) fn stops_first(workload: &Value) -> bool {
    let has_no_surge = |field: &str| workload["spec"][field]["rollingUpdate"]["maxSurge"] == 0;
    recreates(workload) || has_no_surge("strategy") || has_no_surge("updateStrategy")
}

/// Returns every string in the specs of some objects, among them the names of all that they use.
pub(super) fn texts_in<'a>(objects: impl IntoIterator<Item = &'a Value>) -> BTreeSet<&'a str> {
    let mut pending = Vec::new();
    for object in objects {
        pending.extend([&object["spec"], &object["data"]]);
        // Only an annotation names the Secret with the password of a site.
        if object["kind"] == "Ingress" {
            pending.push(&object["metadata"]["annotations"]);
        }
    }

    let mut texts = BTreeSet::new();
    while let Some(value) = pending.pop() {
        match value {
            Value::String(text) => drop(texts.insert(text.as_str())),
            Value::Array(items) => pending.extend(items),
            Value::Object(fields) => pending.extend(fields.values()),
            _ => {}
        }
    }
    texts
}
