//! The NodeDrain kind, through which `ctl drain` and the dashboard ask the cluster to empty a node.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::object::drain::PLURAL;
use crate::object::stack::Submission;
use crate::reconcile::{ObjectKey, custom_kind};

/// A request to cordon a node and evict its pods, once. Deleting it cancels the work.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct NodeDrain {
    pub metadata: ObjectMeta,
    pub spec: DrainSpec,
    pub status: DrainStatus,
}

custom_kind!(NodeDrain, "node.clusterd.io", "v1alpha1", PLURAL, ClusterResourceScope);

/// Most fields are the flags of `ctl drain`. Only `suspend` can be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DrainSpec {
    pub node: String,
    pub force: bool,
    pub ignore_daemon_sets: bool,
    pub delete_empty_dir_data: bool,
    /// The uids of the only pods to which `force` and `delete_empty_dir_data` apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub confirmed_pods: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period_seconds: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pod_selector: String,
    pub disable_eviction: bool,
    pub move_volumes: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview: Option<Preview>,
    /// The name of a NodeDrain that must end before this one evicts anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    pub suspend: bool,
}

/// How far a drain goes that changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum Preview {
    /// It ends once the status has the plan.
    Plan,
    /// It sends each eviction and move as a dry run.
    DryRun,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DrainStatus {
    pub phase: DrainPhase,
    /// The current step or the result, for people.
    pub message: String,
    /// Who has created or resumed the drain. The API server records this.
    pub submitted: Submission,
    /// Whether the drain has seen its node cordoned, so that a schedulable node means an uncordon.
    pub cordoned: bool,
    /// Whether `pods` and `volumes` have the plan. It is made once, so a drain never chases a pod that
    /// tolerates the cordon.
    pub planned: bool,
    pub pods: Vec<DrainedPod>,
    pub volumes: Vec<DrainedVolume>,
    pub warnings: Vec<String>,
    pub errors: Vec<String>,
    /// When the drain began or was last resumed. The timeout counts from then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completion_time: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum DrainPhase {
    #[default]
    Pending,
    Running,
    Suspended,
    Succeeded,
    Failed,
    /// The node was uncordoned, or the cluster was restored.
    Cancelled,
}

impl DrainPhase {
    pub(crate) fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }
}

/// What a drain does about one pod, and how far it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DrainedPod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub action: PodAction,
    /// What an eviction destroys. Each loss needs the user's consent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<Loss>,
    /// The PVCs whose data stays on the node, so that the pod's successor stays Pending.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_claims: Vec<String>,
    /// Whether no other node may run the pod's successor, however much room the nodes have.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_other_node: bool,
    pub state: PodState,
    /// Why the eviction was refused or has failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

impl DrainedPod {
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new(&self.namespace, &self.name)
    }

    /// Whether the pod has to leave the node, and is still there.
    pub(crate) fn is_pending(&self) -> bool {
        self.action == PodAction::Evict && !matches!(self.state, PodState::Evicted | PodState::Gone)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum PodAction {
    Evict,
    /// The pod belongs to the node, as those of a DaemonSet do.
    #[default]
    Skip,
    /// The spec does not allow the eviction, so the drain evicts no pod at all.
    Block,
    /// The pod has arrived after the plan was made, and stays.
    Unplanned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum Loss {
    /// Nothing creates the pod again.
    NoController,
    EmptyDir,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum PodState {
    #[default]
    Waiting,
    /// The eviction was refused for now, for example by a disruption budget.
    Refused,
    Terminating,
    Evicted,
    /// The pod has left without an eviction, for example with its volume.
    Gone,
    Failed,
}

/// A local-path volume that a drain moves to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DrainedVolume {
    pub namespace: String,
    pub claim: String,
    /// The name of the PersistentVolume.
    pub volume: String,
    /// A move refuses to stop a pod without a controller, so such a pod is evicted first.
    pub after_eviction: bool,
    pub state: VolumeState,
    /// The name of the VolumeOperation. The next fields repeat its status.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub operation: String,
    pub message: String,
    pub done_bytes: u64,
    pub total_bytes: u64,
}

impl DrainedVolume {
    pub(crate) fn claim_key(&self) -> ObjectKey {
        ObjectKey::new(&self.namespace, &self.claim)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum VolumeState {
    #[default]
    Waiting,
    Moving,
    Moved,
    /// The volume has left without a move of its own, for example with another PVC of its pod.
    Gone,
    Failed,
}
