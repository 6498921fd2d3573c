//! Requests that nodes delete the data of released local-path volumes, then deletes the volumes.
//!
//! The work queue key is the node name. Each deletion request is an annotation on the Node, and the
//! annotations are kept in sync with the volumes to delete. A request that the node has not seen yet is
//! therefore withdrawn when the reclaim policy changes to `Retain`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::{Map, Value, json};

use super::local_provision::{ACCOUNT, volume_node_name};
use super::phases::reclaim_policy;
use super::{
    ControllerDefinition, ReconcilePlan, VolumeControllerState, set_finalizer, warning_event,
};
use crate::model::local_path::{
    DELETE_DONE, DELETE_FAILED, DELETE_PREFIX, DELETE_REQUESTED, is_valid_volume_handle,
};
use crate::model::new_volume::{EPHEMERAL, FINALIZER};
use crate::model::storage::{PvcOrVolume, claim_key, claim_uid, csi_source, volume_name};
use crate::model::volume_copies::EXPECTED_BACKUPS;
use crate::model::volume_copies::{KEEP_PREFIX, Keep, KeepReason, origin_of};
use crate::model::volume_operations::IMPORTING;
use crate::reconcile::informer::IndexBy;
use crate::reconcile::{Change, InformerEvent, Object, ObjectKey};

/// Maximum number of deletion requests in one Node's annotations.
const REQUESTS_MAX: usize = 32;
/// How long a released volume waits for a deleted Node to register again.
const NODE_WAIT: Duration = Duration::from_secs(5 * 60);

pub(super) const LOOP: ControllerDefinition = ControllerDefinition {
    name: "local-path-deleter",
    account: ACCOUNT,
    keys: |state| {
        state.volumes.list("").iter().flat_map(|volume| node_key(state, volume)).collect()
    },
    watch: |on| {
        on.state.volumes.add_index(&BY_NODE);
        on.enqueue_on_object_change(|state| &state.volumes, node_key);
        on.enqueue_on_event(|state| &state.nodes, keys_for_node_event);
    },
    plan,
};

static BY_NODE: IndexBy<PersistentVolume> =
    IndexBy(|volume| Vec::from_iter(volume_node_name(volume).map(str::to_owned)));

fn node_key(_: &VolumeControllerState, volume: &PersistentVolume) -> Vec<ObjectKey> {
    Vec::from_iter(volume_node_name(volume).map(|node| ObjectKey::new("", node)))
}

fn keys_for_node_event(
    _: &VolumeControllerState,
    event: InformerEvent<'_, Node>,
) -> Vec<ObjectKey> {
    let changed = event.old.map(|node| deletion_request_states(node))
        != event.new.map(|node| deletion_request_states(node));
    Vec::from_iter(event.newest().filter(|_| changed).map(|node| node.key()))
}

/// The state of each data deletion request in the Node's annotations, by volume handle.
fn deletion_request_states(node: &Node) -> BTreeMap<&str, &str> {
    let all = node.metadata.annotations.iter().flatten();
    all.filter_map(|(key, value)| Some((key.strip_prefix(DELETE_PREFIX)?, value.as_str())))
        .collect()
}

fn csi_volume_handle(volume: &PersistentVolume) -> &str {
    csi_source(volume).map_or("", |source| &source.volume_handle)
}

/// Whether the PV's data on the node is deleted when the PV is released.
fn deletes_data(volume: &PersistentVolume) -> bool {
    reclaim_policy(volume) == "Delete" && !claim_uid(volume).is_empty()
}

/// Whether the volume is Released and not reassigned to an existing PVC. The phase alone is not enough,
/// because it lags when an administrator changes `claimRef`.
fn is_released(state: &VolumeControllerState, volume: &PersistentVolume) -> bool {
    let claim = claim_key(volume).and_then(|key| state.claims.get_by_key(&key));
    let wanted = claim.is_some_and(|claim| {
        claim.uid() == claim_uid(volume) && ["", volume.name()].contains(&volume_name(&claim))
    });
    volume.phase() == "Released" && !wanted
}

/// Returns the next step in removing the PersistentVolume: deleting it, then removing its finalizer.
fn remove(volume: &PersistentVolume) -> Option<Change> {
    if volume.is_deleting() {
        set_finalizer(volume, FINALIZER, false)
    } else {
        Some(Change::delete(volume))
    }
}

fn plan(state: &VolumeControllerState, key: &ObjectKey) -> Option<ReconcilePlan> {
    let volumes = state.volumes.by_index(&BY_NODE, &key.name);
    let (released, remaining): (Vec<&PersistentVolume>, Vec<_>) =
        volumes.iter().map(|it| &**it).partition(|it| deletes_data(it) && is_released(state, it));
    let retained = remaining.iter().filter(|it| it.is_deleting() && !deletes_data(it));
    let mut plan = ReconcilePlan::from_changes(retained.filter_map(|volume| remove(volume)));

    let Some(node) = state.nodes.get_by_key(key) else {
        for volume in released {
            delete_volume_of_missing_node(state, volume, &key.name, &mut plan);
        }
        return Some(plan);
    };

    let remaining: BTreeSet<&str> =
        remaining.iter().map(|volume| csi_volume_handle(volume)).collect();
    let requests = deletion_request_states(&node);
    let mut room = REQUESTS_MAX.saturating_sub(requests.len());
    let mut open = BTreeSet::new();
    let mut patch = Map::new();
    for volume in released {
        let handle = csi_volume_handle(volume);
        // No data needs deleting if another PV has the same volume handle, or the handle is invalid.
        if remaining.contains(handle) || !is_valid_volume_handle(handle) {
            plan.changes.extend(remove(volume));
            continue;
        }

        open.insert(handle);
        match requests.get(handle).copied() {
            Some(DELETE_DONE) => plan.changes.extend(remove(volume)),
            Some(response) => {
                let error = response.strip_prefix(DELETE_FAILED);
                plan.changes
                    .extend(error.map(|error| warning_event(volume, "VolumeFailedDelete", error)));
            }
            None if room > 0 => {
                // No PVC and no other PersistentVolume has this data. One write carries both annotations, so
                // the node never sees the request without the order to retain the data.
                room -= 1;
                patch.insert(format!("{KEEP_PREFIX}{handle}"), keep_request(state, volume).into());
                patch.insert(format!("{DELETE_PREFIX}{handle}"), DELETE_REQUESTED.into());
            }
            None => {}
        }
    }

    for handle in requests.keys().filter(|handle| !open.contains(*handle)) {
        patch.insert(format!("{DELETE_PREFIX}{handle}"), Value::Null);
        patch.insert(format!("{KEEP_PREFIX}{handle}"), Value::Null);
    }
    if !patch.is_empty() {
        plan.changes.insert(0, Change::merge(&*node, json!({"metadata": {"annotations": patch}})));
    }
    Some(plan)
}

/// Returns what the node needs to keep the data for an undelete, unless it is to be erased at once.
fn keep_request(state: &VolumeControllerState, volume: &PersistentVolume) -> Option<String> {
    let is_only_copy = volume.annotation(EXPECTED_BACKUPS).is_none();
    let policy = state.data_policy(volume.class());
    let duration = if is_only_copy { policy.keep_only_copy } else { policy.keep_deleted };
    let is_scratch = volume.annotation(EPHEMERAL).or(volume.annotation(IMPORTING)).is_some();
    if duration.is_zero() || is_scratch {
        return None;
    }

    let origin = origin_of(volume)?;
    let seconds = Some(duration.as_secs());
    let keep = Keep { origin, reason: KeepReason::Deleted, seconds, is_only_copy };
    Some(json!(keep).to_string())
}

/// Deletes a volume whose Node no longer exists, after [`NODE_WAIT`].
fn delete_volume_of_missing_node(
    state: &VolumeControllerState,
    volume: &PersistentVolume,
    node: &str,
    plan: &mut ReconcilePlan,
) {
    let since =
        volume.status.as_ref().and_then(|status| status.last_phase_transition_time.as_ref());
    let waited =
        since.map_or(NODE_WAIT, |since| state.clock.now().duration_since(since.0).unsigned_abs());
    if waited < NODE_WAIT {
        return plan.requeue_within(NODE_WAIT - waited);
    }

    plan.changes.extend(remove(volume));
    if !volume.is_deleting() {
        let message = format!("node {node} no longer exists: the data stays on its disk");
        plan.changes.push(warning_event(volume, "VolumeAbandoned", &message));
    }
}
