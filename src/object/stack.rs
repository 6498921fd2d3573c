//! What the API server knows of Stacks: their names, and who has submitted one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Gvr;

pub(crate) const GROUP: &str = "stack.clusterd.io";
pub(crate) const PLURAL: &str = "stacks";
/// The user as which the controller reads objects, and writes its own records.
pub(crate) const CONTROLLER: &str = "system:clusterd:stacks";
/// The user agent of the requests that the controller makes as the author of a revision.
pub(crate) const AUTHOR_AGENT: &str = "stack-author";

/// How the names of the PVCs begin that a node creates for a stack's pods; see `model::stack::claims`.
pub(crate) const ANONYMOUS_PREFIX: &str = "anonymous.";
pub(crate) const HOST_PATH_PREFIX: &str = "host-path.";

pub(crate) fn is_implied_claim(name: &str) -> bool {
    name.starts_with(ANONYMOUS_PREFIX) || name.starts_with(HOST_PATH_PREFIX)
}
/// The field manager of a stack's objects.
pub(crate) const FIELD_MANAGER: &str = "clusterd-stack";
/// Keeps a deleted Stack until its services have stopped. The API server adds it only at the deletion, so
/// that a release without the controller can still delete the Stack and its namespace.
pub(crate) const FINALIZER: &str = "stack.clusterd.io/removal";
/// The state of a deleted Stack whose services are being stopped.
pub(crate) const REMOVING: &str = "Removing";
/// The state of a deleted Stack whose objects its deleter may not remove.
pub(crate) const REMOVAL_FAILED: &str = "RemovalFailed";
/// Where a Stack has its [`Submission`].
pub(crate) const SUBMITTED: [&str; 2] = ["status", "submitted"];

/// The flags of a spec that are meant for one request. The API server removes them from the next spec if that
/// has the same private data, as it does after a patch.
pub(crate) const SINGLE_USE_FLAGS: [&str; 5] =
    ["variablesOnly", "newVolumes", "renewAnonymousVolumes", "forceRecreate", "noStart"];

pub(crate) fn is_stack(gvr: &Gvr) -> bool {
    gvr.group == GROUP && gvr.resource == PLURAL
}

/// The request that last changed a Stack's spec, or deleted the Stack. The controller acts as its user.
///
/// The API server records it in the status, which a namespace's users cannot write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Submission {
    /// The generation that the request has produced.
    pub generation: i64,
    pub time: String,
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    pub groups: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

/// The parameter of a pod's log with which it begins with the container's runs before its last restart.
pub(crate) const ALL_RUNS: &str = "allRuns";
/// With [`ALL_RUNS`], the ID of a run. The log begins with the next one.
pub(crate) const AFTER_RUN: &str = "afterRun";
/// The ID of the run with which a pod's log ends, even if the container has been restarted since.
pub(crate) const LAST_RUN: &str = "lastRun";

/// On a pod: a JSON list of [`VolumesFrom`]. If two services have a volume at one path, the first wins.
pub(crate) const VOLUMES_FROM: &str = "stack.clusterd.io/volumes-from";
/// The most entries of [`VOLUMES_FROM`].
pub(crate) const LENDERS_MAX: usize = 64;

/// A service of a pod's own stack, whose anonymous volumes the pod mounts at the same paths.
#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumesFrom {
    /// The value of the service's label.
    pub service: String,
    pub read_only: bool,
    /// Whether the pod waits for the volumes even if the service has neither a pod nor a PVC.
    pub required: bool,
}
