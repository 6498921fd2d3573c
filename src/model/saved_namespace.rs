//! What a master tells `ctl restore namespace` about one namespace in a stored snapshot.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use super::stack::kind::Stack;
use crate::object::Value;
use crate::reconcile::Object;

/// The path that answers a GET with a [`SavedNamespace`]. The parameters are `namespace` and, optionally,
/// `snapshot`. With `stack` and a time `at`, the snapshot is one in which that Stack has a revision of then.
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

impl SavedNamespace {
    /// Returns the Stack of a stack, if its history reaches back to a time.
    pub(crate) fn stack(&self, name: &str, at: Timestamp) -> Option<Stack> {
        let stacks = self.objects.iter().filter(|object| object["kind"] == "Stack");
        let mut stacks = stacks.filter_map(|object| Stack::from_value(object.clone()).ok());
        stacks.find(|stack| {
            stack.stack_name() == name
                && !stack.is_deleting()
                && stack.status.success_at(at).is_some()
        })
    }
}
