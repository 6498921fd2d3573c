//! The reclaim policy `Recycle`: a pod empties a released volume, which then becomes available again.
//!
//! The volume keeps its phase while that pod exists. Otherwise a pod that starts late, as on a node that
//! was offline, could erase the data of the next PVC.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::{Value, json};

use super::{IrreversibleStep, ReconcilePlan, VolumeControllerState, annotate, warning_event};
use crate::client::Target;
use crate::model::storage::{PvcOrVolume, claim_key, claim_uid};
use crate::object::volume_usage::{DATA_NODE, HAS_HELD_DATA, Usage};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::{CachedPod, Change, Object, ObjectKey};

pub(super) const FAILURE_REASON: &str = "VolumeFailedRecycle";
/// Upstream uses `default`, where a tenant could create a pod that succeeds without erasing anything.
const NAMESPACE: &str = SYSTEM_NAMESPACE;
const NAME_PREFIX: &str = "recycler-for-";
/// The pod's annotation with the uid of the PVC whose data it erases.
const CLAIM_UID: &str = "volume.clusterd.io/recycled-claim";
/// The volume's annotation that replaces [`DEFAULT_IMAGE`].
const IMAGE: &str = "volume.clusterd.io/recycler-image";
const DEFAULT_IMAGE: &str = "busybox:1.37";
const SCRIPT: &str = r#"rm -rf /volume/* /volume/.[!.]* /volume/..?* && left=$(ls -A /volume) \
    && [ -z "$left" ]"#;

/// What a released volume needs next.
pub(super) enum Step {
    Wait,
    Start(Box<ReconcilePlan>),
    Unbind,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RecycleError {
    #[error("only nfs and hostPath volumes can be recycled")]
    OtherType,
    #[error("the data of this hostPath volume is not known to be on exactly one node")]
    UnknownNode,
    #[error("the recycler pod could not empty the volume")]
    PodFailed,
    #[error("the volume is not recycled, because this cluster never bound it to its PVC")]
    NeverBound,
}

fn pod_name(volume: &PersistentVolume) -> String {
    format!("{NAME_PREFIX}{}", volume.uid())
}

fn recycler(state: &VolumeControllerState, volume: &PersistentVolume) -> Option<Arc<CachedPod>> {
    state.pods.get(NAMESPACE, &pod_name(volume))
}

pub(super) fn volume_of_recycler(pod: &CachedPod) -> Option<ObjectKey> {
    if pod.namespace() != NAMESPACE || !pod.name().starts_with(NAME_PREFIX) {
        return None;
    }

    Some(ObjectKey::new("", &pod.controller()?.name))
}

/// Deletes a recycler that has ended or is no longer wanted. Returns a plan until the pod is gone.
pub(super) fn remove_stale_recycler(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
    policy: &str,
) -> Option<ReconcilePlan> {
    let pod = recycler(state, volume)?;
    if pod.is_deleting() {
        return Some(ReconcilePlan::default());
    }

    let is_wanted = policy == "Recycle"
        && volume.phase() == "Released"
        && pod.annotation(CLAIM_UID) == Some(claim_uid(volume));
    (!is_wanted).then(|| ReconcilePlan::from_changes([Change::delete(&*pod)]))
}

pub(super) fn next_step(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
) -> Result<Step, RecycleError> {
    if let Some(pod) = recycler(state, volume) {
        return match pod.status.phase.as_str() {
            "Succeeded" => Ok(Step::Unbind),
            "Failed" => Err(RecycleError::PodFailed),
            _ => Ok(Step::Wait),
        };
    }
    if volume.is_deleting() || is_still_used(state, volume) {
        return Ok(Step::Wait);
    }

    let spec = volume.spec.as_ref().ok_or(RecycleError::OtherType)?;
    let mut pod = recycler_pod(volume);
    if let Some(export) = &spec.nfs {
        pod["spec"]["volumes"][0]["nfs"] = json!(export);
        if let Some(nodes) = spec.node_affinity.as_ref().and_then(|it| it.required.as_ref()) {
            pod["spec"]["affinity"] =
                json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": nodes}});
        }
    } else {
        let path = &spec.host_path.as_ref().ok_or(RecycleError::OtherType)?.path;
        if volume.annotation(HAS_HELD_DATA).map(Usage::parse) == Some(Usage::Unused) {
            return Ok(Step::Unbind);
        }

        // On another node, the same path may hold something else.
        let is_on_one_node = !volume.is_multi_node()
            || spec.node_affinity.is_some()
            || state.nodes.keys().len() == 1;
        let node = volume.annotation(DATA_NODE).filter(|_| is_on_one_node);
        pod["spec"]["nodeName"] = node.ok_or(RecycleError::UnknownNode)?.into();
        pod["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
        pod["spec"]["volumes"][0]["hostPath"] = json!({"path": path, "type": "Directory"});
    }

    // The pod erases all files. The PVC is gone and its pods have ended, and the volume stays `Released`.
    let create = Change::Create { target: Target::all(&Pod::gvr(), NAMESPACE), object: pod };
    let mut plan = ReconcilePlan::from_changes([create]);
    plan.on_failure = Some(warning_event(volume, FAILURE_REASON, "cannot create the recycler pod"));
    plan.irreversible.push(IrreversibleStep {
        volume: volume.name().to_owned(),
        action: "started a pod that erases a released volume",
        reason: "its reclaim policy is Recycle".to_owned(),
    });
    Ok(Step::Start(Box::new(plan)))
}

/// A pod outlives its PVC if someone removes the PVC's finalizer.
fn is_still_used(state: &VolumeControllerState, volume: &PersistentVolume) -> bool {
    let Some(claim) = claim_key(volume) else { return false };
    let status = volume.status.as_ref();
    let released = status.and_then(|it| it.last_phase_transition_time.as_ref()).map(|it| it.0);

    // A pod that has started since then belongs to a new PVC of the same name.
    state.pods_referencing_claim(&claim).iter().any(|pod| {
        !pod.is_terminal() && pod.status.start_time.is_some_and(|start| Some(start) < released)
    })
}

/// Returns the pod, without its volume's source.
fn recycler_pod(volume: &PersistentVolume) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": pod_name(volume),
            "namespace": NAMESPACE,
            "annotations": {CLAIM_UID: claim_uid(volume)},
            "ownerReferences": [{"apiVersion": "v1", "kind": "PersistentVolume",
                "name": volume.name(), "uid": volume.uid(), "controller": true}],
        },
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "recycler",
                "image": volume.annotation(IMAGE).unwrap_or(DEFAULT_IMAGE),
                "command": ["sh", "-c", SCRIPT],
                "volumeMounts": [{"name": "volume", "mountPath": "/volume"}],
            }],
            "volumes": [{"name": "volume"}],
        },
    })
}

/// Returns the volume without its record of use, so that nodes do not miss the erased data.
pub(super) fn as_unused(volume: &PersistentVolume) -> PersistentVolume {
    let mut unused = volume.clone();
    if volume.annotation(HAS_HELD_DATA).is_some() {
        annotate(&mut unused.metadata, HAS_HELD_DATA, Usage::Unused.as_str());
        unused.metadata.annotations.get_or_insert_default().remove(DATA_NODE);
    }
    unused
}
