//! Keeps a claim's standby copy up to date, and decides when the volume fails over to it.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use super::plan::{Health, Plan};
use crate::controllers::common::failover::Failover;
use crate::controllers::volume_data::calls::{CopyEnd, Work};
use crate::controllers::volume_data::error::{Error, Result};
use crate::controllers::volume_data::lanes::Lane;
use crate::controllers::volume_data::placement::Placement;
use crate::controllers::volume_data::settings::time_between;
use crate::controllers::volume_data::state::{State, is_out_of_service};
use crate::controllers::volume_data::volume::{LocalVolume, STANDBY, Standby};
use crate::model::host_reachability::unreachable_condition;
use crate::model::storage::is_ephemeral;
use crate::model::volume_copies::{Request, Slot};
use crate::model::volume_operations::{OperationKind, OperationSpec, STANDBY_READY, is_held};
use crate::reconcile::{Change, Object, ObjectKey};

/// A copy should be complete this long before the previous one is an interval old.
const MARGIN: Duration = Duration::from_secs(10);
/// A host's loss is recorded this much later at most, even if the host was the leader.
const DETECTION_TIME: Duration = Duration::from_secs(20);
/// A standby's node that is down is replaced once its copy is this much overdue, so a reboot costs no full
/// copy.
const REPLACE_AFTER: Duration = Duration::from_secs(10 * 60);

pub(super) fn plan(plan: &mut Plan, outages: &Failover) {
    let volume = plan.volume;
    let policy = plan.state.policy(&volume.origin);
    let Some(interval) = policy.standby_interval.filter(|_| !is_ephemeral(&volume.claim)) else {
        return plan_without_standby(plan);
    };
    if is_held(&volume.object) || !volume.has_held_data() {
        return;
    }

    let copied = volume.standby().and_then(|standby| standby.time);
    let health = if plan.state.is_node_up(volume.node()) {
        plan_copy(plan, interval, copied)
    } else {
        let accepted_loss = policy.fails_over_automatically.then_some(interval);
        let outlook = plan_failover(plan, outages, accepted_loss, copied);
        let message = format!("the volume's node {} is down: {outlook}", volume.node());
        Health::Bad { reason: "VolumeNodeDown", message }
    };
    plan.set_condition(STANDBY_READY, &health, copied);
}

fn plan_without_standby(plan: &mut Plan) {
    let volume = plan.volume;
    let copied = volume.standby().and_then(|standby| standby.time);

    // A class is changed by deleting it and creating it again, which must not cost the copy.
    let class = &volume.origin.storage_class;
    if copied.is_some() && plan.state.caches.classes.get("", class).is_none() {
        let message = format!("the copy is not updated, because StorageClass {class:?} is gone");
        let health = Health::Bad { reason: "StandbyFailed", message };
        return plan.set_condition(STANDBY_READY, &health, copied);
    }

    plan.remove_condition(STANDBY_READY);
    if volume.standby().is_some() && plan.state.is_node_up(volume.node()) {
        let patch = json!({"metadata": {"annotations": {STANDBY: null}}});
        plan.changes.push(Change::merge_exact(&*volume.object, patch));
    }
}

fn plan_copy(plan: &mut Plan, interval: Duration, copied: Option<Timestamp>) -> Health {
    let history = plan.state.lanes.history(&plan.volume.claim.key(), Lane::Standby);

    // The cache may not show the last copy yet.
    let last = copied.max(history.succeeded_at).filter(|last| *last <= plan.now);
    let pause = interval.saturating_sub(2 * history.duration + MARGIN).max(interval / 4);
    if last.is_none_or(|last| plan.has_passed(pause, last)) {
        plan.jobs.push(Lane::Standby);
    }

    if let Some(message) = history.error {
        return Health::Bad { reason: "StandbyFailed", message };
    }
    let Some(Standby { node, time: Some(copied) }) = plan.volume.standby() else {
        return Health::Waiting("the first copy is being made");
    };

    if plan.has_passed(interval, copied) {
        let message = format!("the copy on node {node} is older than the class's standbyInterval");
        return Health::Bad { reason: "StandbyStale", message };
    }
    Health::Good(format!("node {node} has a copy"))
}

/// Requests a failover if it is allowed. Returns what the claim's owner can expect or do.
fn plan_failover(
    plan: &mut Plan,
    outages: &Failover,
    accepted_loss: Option<Duration>,
    copied: Option<Timestamp>,
) -> &'static str {
    const ON_REQUEST: &str = "`clusterd ctl volume failover` goes on with the standby copy";
    const AUTOMATIC: &str = "the volume fails over to its standby copy";

    let failover = OperationSpec { kind: OperationKind::Failover, ..OperationSpec::default() };
    let Some(copied) = copied else { return "there is no complete standby copy" };
    let Some(node) = plan.state.caches.nodes.get("", plan.volume.node()) else { return ON_REQUEST };
    if is_out_of_service(&node) {
        plan.request(failover);
        return AUTOMATIC;
    }

    // A node that is merely not ready may have lost only clusterd, while its pods go on writing.
    let lost = unreachable_condition(&node).and_then(|it| it.last_transition_time.as_ref());
    let Some((lost, accepted_loss)) = lost.zip(accepted_loss) else { return ON_REQUEST };
    if time_between(copied, lost.0) > accepted_loss + DETECTION_TIME {
        return "the standby copy lacks more than one interval; `clusterd ctl volume failover` accepts that";
    }

    match outages.time_left(&node, plan.state.clock.monotonic()) {
        Some(left) if !left.is_zero() => plan.requeue_within(left),
        _ => plan.request(failover),
    }
    AUTOMATIC
}

/// Copies the volume's changes to its standby node.
pub(super) async fn update(state: &State, claim: &ObjectKey) -> Result<()> {
    let volume = LocalVolume::fetch(&state.client, claim).await?;
    if is_held(&volume.object) {
        return Err(Error::Held(claim.name.clone()));
    }

    let node = choose_node(state, &volume)?;
    if volume.standby().is_none() {
        // A first copy that is interrupted then goes on where it stopped.
        record(state, &volume, Standby { node: node.clone(), time: None }).await?;
    }

    let _turn = state.nodes.turn(volume.node(), Work::Standby, &claim.namespace).await;
    let started = state.clock.now();
    let send = Request::Send { volume: volume.origin.clone(), is_final: false };
    let receive = Request::Receive { volume: volume.origin.clone(), slot: Slot::Replica };

    let from = CopyEnd { node: volume.node(), request: send };
    let to = CopyEnd { node: &node, request: receive };
    state.nodes.copy(from, to, &|_| ()).await?;

    record(state, &volume, Standby { node, time: Some(started) }).await
}

fn choose_node(state: &State, volume: &LocalVolume) -> Result<String> {
    if let Some(standby) = volume.standby().filter(|standby| standby.node != volume.node()) {
        let patience = state.policy(&volume.origin).standby_interval.unwrap_or_default();
        let age = standby.time.map_or(Duration::MAX, |it| time_between(it, state.clock.now()));
        let may_return = age < patience + REPLACE_AFTER && !state.is_node_given_up(&standby.node);
        if may_return || state.is_node_up(&standby.node) {
            return Ok(standby.node);
        }
    }

    let claim = volume.claim.key();
    let companions = state.companions(&claim);
    let mut standbys = companions.iter().filter_map(LocalVolume::standby).map(|it| it.node);
    let preferred = standbys.find(|node| state.is_node_up(node));

    let placement = Placement::new(state, &claim, &volume.origin.storage_class);
    placement.choose(volume.node(), preferred.as_deref())
}

async fn record(state: &State, volume: &LocalVolume, standby: Standby) -> Result<()> {
    let current = volume.refresh(&state.client).await?;
    current.annotate(&state.client, json!({STANDBY: serde_json::to_string(&standby)?})).await
}
