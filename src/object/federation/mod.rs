//! The kinds of `federation.clusterd.io`, and the labels and Secrets that go with them.

mod definitions;
pub(crate) mod workload;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) use self::definitions::{definitions, roles};
use super::selector::Selector;
use super::{Gvr, Map, Value};
use crate::object::well_known::SYSTEM_NAMESPACE;

pub(crate) const GROUP: &str = "federation.clusterd.io";
pub(crate) const VERSION: &str = "v1alpha1";
pub(crate) const API_VERSION: &str = "federation.clusterd.io/v1alpha1";
pub(crate) const CLUSTERS: &str = "clusters";
pub(crate) const PROPAGATION_POLICIES: &str = "propagationpolicies";
pub(crate) const OVERRIDE_POLICIES: &str = "overridepolicies";

/// The label on each copy in a member. Its value is the UID of the hub's `kube-system` namespace. An
/// object without it is not ours, and is never written.
pub(crate) const HUB_LABEL: &str = "federation.clusterd.io/hub";
/// Selectors see this label on every Cluster, with the Cluster's name as its value.
pub(crate) const NAME_LABEL: &str = "federation.clusterd.io/name";
/// Keeps a hub object or a Cluster until its copies are dealt with.
pub(crate) const FINALIZER: &str = "federation.clusterd.io/copies";
/// The field manager of all writes to members.
pub(crate) const FIELD_MANAGER: &str = "clusterd-federation";

/// The namespace of the credential Secrets on the hub, and of the service account in a member.
pub(crate) const SECRET_NAMESPACE: &str = SYSTEM_NAMESPACE;
/// The type of a credential Secret. The Secret holds the address too, so that somebody who may only edit a
/// Cluster cannot have its token sent elsewhere.
pub(crate) const SECRET_TYPE: &str = "federation.clusterd.io/member";
/// The key of the member's URL in a credential Secret.
pub(crate) const SECRET_SERVER: &str = "server";
/// The optional key of the URLs of the member's other masters, one per line.
pub(crate) const SECRET_OTHER_SERVERS: &str = "other-servers";
/// The key of the member's CA certificates.
pub(crate) const SECRET_AUTHORITY: &str = "ca.crt";
/// The key of the service account's token.
pub(crate) const SECRET_TOKEN: &str = "token";
/// The optional key of the name to verify in the member's certificate.
pub(crate) const SECRET_TLS_SERVER_NAME: &str = "tls-server-name";

/// Returns one of the three resources, such as [`CLUSTERS`].
pub(crate) fn resource(plural: &str) -> Gvr {
    Gvr::new(GROUP, VERSION, plural)
}

/// Returns the path on the hub below which a member's API is served.
pub(crate) fn proxy_path(cluster: &str) -> String {
    let cluster = crate::stdx::encoding::percent::encode_segment(cluster);
    format!("/apis/{API_VERSION}/{CLUSTERS}/{cluster}/proxy")
}

/// Returns a Cluster's Ready condition, or null.
pub(crate) fn ready_condition(cluster: &Value) -> &Value {
    let mut conditions = cluster["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|it| it["type"] == "Ready").unwrap_or(&Value::Null)
}

/// Returns the name of a Cluster's credential Secret.
pub(crate) fn secret_name(cluster: &str) -> String {
    format!("federation-member-{cluster}")
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClusterSpec {
    /// Whether this Cluster is the hub itself, which has no credential. Immutable.
    pub hub: bool,
    /// Whether deleting the Cluster deletes the copies in it.
    pub delete_workloads: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PropagationSpec {
    /// Objects of the policy's namespace that match any entry are propagated.
    pub resources: Vec<ResourceSelector>,
    /// A label selector of Clusters. Null selects all of them, the hub included.
    pub cluster_selector: Value,
    pub replicas: ReplicaMode,
    /// For [`ReplicaMode::Weighted`]. The first match counts, and a cluster without one has weight 1.
    pub weights: Vec<Weight>,
    pub rollout: RolloutMode,
    /// How long a member may be lost before its replicas move. The schema's default is 300.
    pub failover_seconds: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ResourceSelector {
    pub api_version: String,
    pub kind: String,
    /// "" matches any name.
    pub name: String,
    /// Null matches any labels.
    pub label_selector: Value,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum ReplicaMode {
    /// Each cluster runs all replicas.
    #[default]
    Duplicated,
    /// Divided by `weights`.
    Weighted,
    /// Divided by the clusters' free capacity.
    FreeCapacity,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Weight {
    pub cluster_selector: Value,
    pub weight: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum RolloutMode {
    #[default]
    AllAtOnce,
    /// In the order of the clusters' names. Stops at the first cluster in which the rollout fails.
    ClusterByCluster,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct OverrideSpec {
    pub resources: Vec<ResourceSelector>,
    /// Applied in order. Policies are applied in the order of their names.
    pub overrides: Vec<Override>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Override {
    /// Null selects all clusters.
    pub cluster_selector: Value,
    /// A JSON patch with the operations add, replace and remove.
    pub patch: Patch,
}

/// The operations of a JSON patch. They are cached as text, which is 25 times smaller than their maps.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(from = "Vec<Value>", into = "Vec<Value>")]
pub(crate) struct Patch(Box<str>);

impl Patch {
    /// Returns the length of its JSON.
    pub(crate) fn size(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn operations(&self) -> Vec<Value> {
        // Only the text of the default is no list.
        serde_json::from_str(&self.0).unwrap_or_default()
    }
}

impl From<Vec<Value>> for Patch {
    fn from(operations: Vec<Value>) -> Self {
        Self(Value::Array(operations).to_string().into())
    }
}

impl From<Patch> for Vec<Value> {
    fn from(patch: Patch) -> Self {
        patch.operations()
    }
}

impl ResourceSelector {
    /// Whether an object of this group and kind matches. The version only says how the object is read.
    pub(crate) fn matches(
        &self,
        group: &str,
        kind: &str,
        name: &str,
        labels: Option<&Map>,
    ) -> bool {
        self.kind == kind
            && self.group() == group
            && (self.name.is_empty() || self.name == name)
            && selector(&self.label_selector).matches(labels)
    }

    pub(crate) fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }
}

/// Parses a label selector of a policy. Null matches everything, and an invalid one nothing.
pub(crate) fn selector(value: &Value) -> Selector {
    if value.is_null() {
        return Selector::everything();
    }
    Selector::from_label_selector(value).unwrap_or_else(|_| Selector::nothing())
}

/// Whether a `clusterSelector` matches the Cluster with this name and these labels.
pub(crate) fn selects_cluster(
    cluster_selector: &Value,
    name: &str,
    labels: Option<&BTreeMap<String, String>>,
) -> bool {
    selector(cluster_selector).matches_by(|key| match key {
        NAME_LABEL => Some(name),
        _ => labels?.get(key).map(String::as_str),
    })
}
