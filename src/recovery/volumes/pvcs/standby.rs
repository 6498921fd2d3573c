//! Keeps the standbys of a pod's PVCs up to date, and decides when they fail over.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use super::plan::{Health, Plan};
use crate::controllers::common::failover::Failover;
use crate::model::host_reachability::unreachable_condition;
use crate::model::stack::claims::{is_anonymous, is_implied};
use crate::model::storage::is_ephemeral;
use crate::model::volume_operations::{OperationKind, OperationSpec, STANDBY_READY, is_held};
use crate::object::storage_class::DataPolicy;
use crate::reconcile::{Change, Object, ObjectKey};
use crate::recovery::volumes::calls::Work;
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::lanes::{Lane, LaneJob};
use crate::recovery::volumes::placement::Placement;
use crate::recovery::volumes::planner::promote::Refusal;
use crate::recovery::volumes::replicas::Round;
use crate::recovery::volumes::settings::time_between;
use crate::recovery::volumes::state::{State, is_out_of_service};
use crate::recovery::volumes::unit::Unit;
use crate::recovery::volumes::volume::{LocalVolume, STANDBY, Standby};
use crate::recovery::volumes::{generations, replicas, survey};

/// How early an update should be complete, before the standby's data becomes older than its interval.
const MARGIN: Duration = Duration::from_secs(10);
/// The longest delay until a host's loss is recorded, even if the host was the leader.
const DETECTION_TIME: Duration = Duration::from_secs(20);
/// How overdue a standby must be before its node, which is down, is replaced. The wait keeps a reboot from
/// costing a full transfer.
const REPLACE_AFTER: Duration = Duration::from_secs(10 * 60);
/// How often a standby's node is checked against the pods, and replaced if they could not start there.
const REVIEW_INTERVAL: Duration = Duration::from_secs(20);
/// How often all data of a standby is compared with its volume. That copy takes as long as reading the
/// volume.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// Nobody chooses a class for anonymous volumes, so they follow the named volumes of their pods.
fn policy_of(state: &State, volume: &LocalVolume) -> DataPolicy {
    if !is_anonymous(&volume.origin.claim) {
        return state.policy(&volume.origin);
    }

    let members = Unit::of(state, volume).members;
    let named = members.iter().find(|member| !is_implied(&member.origin.claim));
    state.policy(&named.unwrap_or(volume).origin)
}

fn interval_of(state: &State, volume: &LocalVolume) -> Option<Duration> {
    let interval = policy_of(state, volume).standby_interval;
    interval.filter(|_| !is_ephemeral(&volume.claim) && !volume.is_bound_path())
}

pub(super) fn plan(plan: &mut Plan, outages: &Failover) {
    let volume = plan.volume;
    let Some(interval) = interval_of(plan.state, volume) else {
        return plan_without_standby(plan);
    };
    if is_held(&volume.object) || !volume.has_held_data() {
        return;
    }
    if volume.is_unverified() {
        return plan.set_condition(
            STANDBY_READY,
            &Health::Waiting("see the condition DataCurrent"),
            None,
        );
    }
    plan.requeue_within(REVIEW_INTERVAL);

    let copied = volume.standby().and_then(|standby| standby.time);
    let health = if plan.state.is_node_up(volume.node()) {
        plan_copy(plan, interval, copied)
    } else {
        let outlook = match check_pods_can_follow(plan) {
            Ok(()) => plan_failover(plan, outages).to_owned(),
            Err(error) => error.to_string(),
        };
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

/// Fails unless all PVCs of the pods have standbys on a node on which the pods could start now.
fn check_pods_can_follow(plan: &Plan) -> Result<()> {
    let members = &plan.unit.members;
    plan.unit.check_size()?;
    if let Some(plain) = members.iter().find(|member| interval_of(plan.state, member).is_none()) {
        return Err(Error::CompanionWithoutStandby(plain.origin.claim.clone()));
    }

    let Some(standby) = plan.volume.standby() else { return Ok(()) };
    Placement::of(plan.state, members).for_standby().check(&standby.node)
}

fn plan_copy(plan: &mut Plan, interval: Duration, copied: Option<Timestamp>) -> Health {
    let history = plan.state.lanes.history(&plan.volume.claim.key(), Lane::Standby);
    let members = plan.unit.beside(plan.volume).filter(|it| interval_of(plan.state, it).is_some());
    let members: Vec<_> = members.cloned().collect();

    let following = check_pods_can_follow(plan);
    let mut pause = interval.saturating_sub(2 * history.duration + MARGIN).max(interval / 4);
    if following.is_err()
        && let Ok(better) = choose_node(plan.state, &members)
        && plan.volume.standby().is_some_and(|standby| standby.node != better)
    {
        pause = pause.min(REVIEW_INTERVAL);
    }

    // The cache may not show the last copy yet.
    let last = copied.max(history.succeeded_at).filter(|last| *last <= plan.now);
    if last.is_none_or(|last| plan.has_passed(pause, last)) && !plan.awaits_listing() {
        let claims = members.iter().map(|member| member.claim.key()).collect();
        plan.jobs.push(LaneJob { lane: Lane::Standby, claims });
    }

    if let Some(message) = history.error {
        return Health::Bad { reason: "StandbyFailed", message };
    }
    if let Err(error) = following {
        return Health::Bad { reason: "StandbyUnusable", message: error.to_string() };
    }
    let Some(Standby { node, time: Some(copied), .. }) = plan.volume.standby() else {
        return Health::Waiting("the first copy is being made");
    };

    if plan.has_passed(interval, copied) {
        let message = format!("the copy on node {node} is older than the class's standbyInterval");
        return Health::Bad { reason: "StandbyStale", message };
    }

    match plan.planner.standby_set(&survey::facts_of_all(plan.state, &plan.unit.members)) {
        Ok(_) => Health::Good(format!("node {node} has a copy")),
        Err(Refusal::NoStandby(_)) => Health::Waiting("a PVC of the pod has no copy yet"),
        Err(refusal) => Health::Bad { reason: "StandbyUnusable", message: refusal.to_string() },
    }
}

/// Requests a failover if it is allowed. Returns what the PVC's owner can expect or do.
fn plan_failover(plan: &mut Plan, outages: &Failover) -> &'static str {
    const ON_REQUEST: &str = "`clusterd ctl volume failover` goes on with the standby";
    const AUTOMATIC: &str = "the volume fails over to its standby";

    let members = &plan.unit.members;
    let copied = members.iter().map(|member| member.standby()?.time).min().flatten();
    let Some(copied) = copied else { return "there is no complete standby" };

    // Every class must accept the loss.
    let policies = members.iter().map(|member| policy_of(plan.state, member));
    let losses = policies.map(|it| it.standby_interval.filter(|_| it.fails_over_automatically));
    let accepted_loss = losses.min().flatten();

    let Some(node) = plan.state.caches.nodes.get("", plan.volume.node()) else { return ON_REQUEST };
    if is_out_of_service(&node) {
        request_failover(plan);
        return AUTOMATIC;
    }

    // A node that is merely not ready may have lost only clusterd, while its pods go on writing.
    let lost = unreachable_condition(&node).and_then(|it| it.last_transition_time.as_ref());
    let Some((lost, accepted_loss)) = lost.zip(accepted_loss) else { return ON_REQUEST };
    if time_between(copied, lost.0) > accepted_loss + DETECTION_TIME {
        return "the standby lacks more than one interval; `clusterd ctl volume failover` accepts that";
    }

    match outages.time_left(&node, plan.state.clock.monotonic()) {
        Some(left) if !left.is_zero() => plan.requeue_within(left),
        _ => request_failover(plan),
    }
    AUTOMATIC
}

/// Requests a failover if this is the unit's first PVC. That one operation fails over the whole unit.
fn request_failover(plan: &mut Plan) {
    if plan.unit.members.first().is_some_and(|first| first.origin == plan.volume.origin) {
        plan.request(OperationSpec { kind: OperationKind::Failover, ..OperationSpec::default() });
    }
}

/// Copies the volumes' changes to their standby node.
pub(super) async fn update(state: &State, claims: &[ObjectKey]) -> Result<()> {
    let volumes = LocalVolume::fetch_all(&state.client, claims).await?;
    let node = choose_node(state, &volumes)?;
    let origins = generations::begin_copies(state, &volumes, Lane::Standby).await?;

    // A first copy that is interrupted then goes on where it stopped.
    for volume in volumes.iter().filter(|volume| volume.standby().is_none()) {
        record(state, volume, Standby { node: node.clone(), ..Standby::default() }).await?;
    }

    let first = &volumes[0].origin;
    let _turn = state.nodes.turn(&first.node, Work::Standby, &first.namespace).await;
    replicas::protect(state, &volumes, &node).await?;

    let now = state.clock.now();
    let compared =
        volumes.iter().filter_map(|volume| volume.standby()?.compared).min().unwrap_or(now);
    let is_due = now.duration_since(compared).unsigned_abs() >= COMPARISON_INTERVAL;
    let round = if is_due { Round::Thorough } else { Round::Changes };
    let compared = Some(if is_due { now } else { compared });

    for batch in replicas::batches(&origins) {
        let started = state.clock.now();
        replicas::copy(state, batch, &node, round, &|_| ()).await?;
        survey::ask(state, &node, &volumes).await?;

        for volume in &volumes {
            let Some(sent) = batch.iter().find(|sent| sent.handle == volume.origin.handle) else {
                continue;
            };
            let standby = Standby {
                node: node.clone(),
                time: Some(started),
                sequence: sent.sequence(),
                compared,
            };
            record(state, volume, standby).await?;
        }
    }

    Ok(())
}

fn choose_node(state: &State, volumes: &[LocalVolume]) -> Result<String> {
    let first = &volumes[0];
    let mut placement = Placement::of(state, volumes);
    if placement.has_pods() {
        placement = placement.for_standby();
    }

    let standby =
        volumes.iter().filter_map(LocalVolume::standby).find(|it| it.node != first.node());
    let Some(Standby { node, time, .. }) = standby else {
        return placement.choose(first.node(), None);
    };

    if state.is_node_up(&node) {
        // A standby on a node where the pods cannot run is still better than none.
        return match Placement::of(state, volumes).for_standby().check(&node) {
            Ok(()) => Ok(node),
            Err(_) => placement.choose(first.node(), None).or(Ok(node)),
        };
    }

    let patience = interval_of(state, first).unwrap_or_default() + REPLACE_AFTER;
    let is_recent = time.is_some_and(|time| time_between(time, state.clock.now()) < patience);
    match is_recent && !state.is_node_given_up(&node) {
        true => Ok(node),
        false => placement.choose(first.node(), None),
    }
}

async fn record(state: &State, volume: &LocalVolume, standby: Standby) -> Result<()> {
    if volume.standby().is_none_or(|old| old.node != standby.node) && standby.time.is_some() {
        tracing::info!(claim = %volume.claim.key(), node = standby.node, "a volume has a new standby");
    }

    volume.annotate_current(&state.client, json!({STANDBY: serde_json::to_string(&standby)?})).await
}
