//! What a master tells `ctl restore namespace` about one namespace in a stored snapshot.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::object::Value;

/// The path that answers a GET with a [`SavedNamespace`]. The parameters are `namespace` and, optionally,
/// `snapshot`.
pub(crate) const PATH: &str = "/clusterd/v1/namespace-snapshot";
/// The annotation of a Namespace whose restore is unfinished. It has the choices that a repetition keeps.
pub(crate) const RESTORING: &str = "backup.clusterd.io/restoring";

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SavedNamespace {
    pub snapshot: String,
    /// Where the snapshot is, for people.
    pub location: String,
    pub taken_at: Timestamp,
    pub namespace: Value,
    pub objects: Vec<Value>,
    /// The volumes of the namespace's PVCs.
    pub volumes: Vec<PersistentVolume>,
}
