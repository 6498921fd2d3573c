//! The kinds that rules read.

use crate::interfaces::service::Permission;
use crate::model::finding::Subject;
use crate::object::Gvr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Kind {
    pub api_version: &'static str,
    pub name: &'static str,
    pub resource: &'static str,
    pub is_namespaced: bool,
}

impl Kind {
    pub(crate) const POD: Self = Self::namespaced("v1", "Pod", "pods");
    pub(crate) const NODE: Self = Self::cluster("v1", "Node", "nodes");
    pub(crate) const NAMESPACE: Self = Self::cluster("v1", "Namespace", "namespaces");
    /// Events. An inventory has only the warnings.
    pub(crate) const EVENT: Self = Self::namespaced("v1", "Event", "events");
    pub(crate) const SERVICE: Self = Self::namespaced("v1", "Service", "services");
    pub(crate) const ENDPOINT_SLICE: Self =
        Self::namespaced("discovery.k8s.io/v1", "EndpointSlice", "endpointslices");
    /// Secrets. An inventory lacks Helm's releases, all annotations, and all values other than `tls.crt`.
    pub(crate) const SECRET: Self = Self::namespaced("v1", "Secret", "secrets");
    pub(crate) const CONFIG_MAP: Self = Self::namespaced("v1", "ConfigMap", "configmaps");
    pub(crate) const CLAIM: Self =
        Self::namespaced("v1", "PersistentVolumeClaim", "persistentvolumeclaims");
    pub(crate) const VOLUME: Self = Self::cluster("v1", "PersistentVolume", "persistentvolumes");
    pub(crate) const STORAGE_CLASS: Self =
        Self::cluster("storage.k8s.io/v1", "StorageClass", "storageclasses");
    pub(crate) const DEPLOYMENT: Self = Self::namespaced("apps/v1", "Deployment", "deployments");
    pub(crate) const REPLICA_SET: Self = Self::namespaced("apps/v1", "ReplicaSet", "replicasets");
    pub(crate) const STATEFUL_SET: Self =
        Self::namespaced("apps/v1", "StatefulSet", "statefulsets");
    pub(crate) const DAEMON_SET: Self = Self::namespaced("apps/v1", "DaemonSet", "daemonsets");
    pub(crate) const REVISION: Self =
        Self::namespaced("apps/v1", "ControllerRevision", "controllerrevisions");
    pub(crate) const JOB: Self = Self::namespaced("batch/v1", "Job", "jobs");
    pub(crate) const CRON_JOB: Self = Self::namespaced("batch/v1", "CronJob", "cronjobs");
    pub(crate) const AUTOSCALER: Self =
        Self::namespaced("autoscaling/v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers");
    pub(crate) const DISRUPTION_BUDGET: Self =
        Self::namespaced("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets");

    pub(crate) const fn namespaced(
        api_version: &'static str,
        name: &'static str,
        resource: &'static str,
    ) -> Self {
        Self { api_version, name, resource, is_namespaced: true }
    }

    pub(crate) const fn cluster(
        api_version: &'static str,
        name: &'static str,
        resource: &'static str,
    ) -> Self {
        Self { api_version, name, resource, is_namespaced: false }
    }

    pub(crate) fn gvr(self) -> Gvr {
        let (group, version) = split_api_version(self.api_version);
        Gvr::new(group, version, self.resource)
    }

    pub(crate) fn permission(self, verb: &'static str) -> Permission {
        let (group, _) = split_api_version(self.api_version);
        Permission { verb, group, resource: self.resource, subresource: "" }
    }

    pub(crate) fn subject(self, namespace: &str, name: &str) -> Subject {
        Subject {
            api_version: self.api_version.to_owned(),
            kind: self.name.to_owned(),
            namespace: self.scope(namespace).to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns `namespace`, or "" for a cluster-scoped kind.
    pub(crate) fn scope(self, namespace: &str) -> &str {
        if self.is_namespaced { namespace } else { "" }
    }
}

/// Returns the group and the version.
pub(crate) fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}
