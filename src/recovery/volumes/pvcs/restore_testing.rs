//! Decides when the backups of a PVC are tested, and reports the result.
//!
//! The PVC's condition is the only record of its tests, so a new leader goes on with the same schedule.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaimCondition;
use serde_json::json;

use super::plan::{Plan, condition_patch};
use crate::client::{PatchKind, WriteOptions};
use crate::model::restore_testing::{ACCEPTED, LAST_RESTORE, RESTORE_TESTED, VERIFY};
use crate::model::volume_operations::{claim_condition, is_held};
use crate::object::time;
use crate::reconcile::{Change, Object, ObjectKey};
use crate::recovery::volumes::error::Result;
use crate::recovery::volumes::lanes::{Lane, LaneJob};
use crate::recovery::volumes::repository::backed_up_with;
use crate::recovery::volumes::restore_test::{CHECK_FAILED, NotPassed, Passed, Test};
use crate::recovery::volumes::settings::time_between;
use crate::recovery::volumes::state::State;
use crate::recovery::volumes::volume::LocalVolume;

/// The age of a volume at its first test, by which its application has set up its files. It is also the first
/// delay after a test that has not passed.
const SHORT_DELAY: Duration = Duration::from_secs(3600);
/// A test that could not run is tried at least this often.
const NOT_RUN_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);
/// For how long a PVC without backups shows the result of a test, so that `ctl volume verify` can read it.
const RESULT_LIFETIME: Duration = Duration::from_secs(60);
/// The least time between two jobs, since the cache may not show the result of the last one yet.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn plan(plan: &mut Plan) {
    let volume = plan.volume;
    let is_due = match volume.claim.annotation(VERIFY) {
        Some(ACCEPTED) => !plan.awaits_listing(),
        Some(_) => {
            let patch = json!({"metadata": {"annotations": {VERIFY: ACCEPTED}}});
            return plan.changes.push(Change::merge_exact(&*volume.claim, patch));
        }
        None if volume.is_opted_out() || plan.state.backups.is_none() => {
            return forget_result(plan);
        }
        None => {
            due_time(plan.state, volume).is_some_and(|due| plan.has_passed(Duration::ZERO, due))
                && can_run(plan)
        }
    };

    let last = plan.state.lanes.history(&volume.claim.key(), Lane::RestoreTest).succeeded_at;
    if is_due && last.is_none_or(|last| last > plan.now || plan.has_passed(REPEAT_INTERVAL, last)) {
        plan.jobs.push(LaneJob {
            lane: Lane::RestoreTest,
            claims: backed_up_with(plan.state, plan.unit, volume),
        });
    }
}

fn forget_result(plan: &mut Plan) {
    let tested = claim_condition(&plan.volume.claim, RESTORE_TESTED)
        .and_then(|last| last.last_probe_time.as_ref());
    if tested.is_some_and(|tested| plan.has_passed(RESULT_LIFETIME, tested.0)) {
        plan.remove_condition(RESTORE_TESTED);
    }
}

/// Whether a scheduled test has a backup and a node. The PVC's other conditions report it if not.
fn can_run(plan: &Plan) -> bool {
    let volume = plan.volume;
    let mut copies = plan.planner.copies.iter();

    copies.any(|copy| copy.is_backup() && copy.origin.handle == volume.origin.handle)
        && plan.state.is_node_up(volume.node())
        && !is_held(&volume.object)
        && !volume.is_unverified()
}

/// Returns the time of the next scheduled test.
fn due_time(state: &State, volume: &LocalVolume) -> Option<Timestamp> {
    let created = volume.object.metadata.creation_timestamp.as_ref()?.0;
    let last = claim_condition(&volume.claim, RESTORE_TESTED);
    next_after(last, created, state.test_settings().interval?, state.clock.now())
}

fn next_after(
    last: Option<&PersistentVolumeClaimCondition>,
    created: Timestamp,
    interval: Duration,
    now: Timestamp,
) -> Option<Timestamp> {
    let tested = last.and_then(|last| last.last_probe_time.as_ref()).map_or(created, |time| time.0);
    let since =
        last.and_then(|last| last.last_transition_time.as_ref()).map_or(tested, |time| time.0);

    // Each attempt may download everything, so the delays double.
    let backoff = time_between(since, tested).max(SHORT_DELAY);
    let delay = match last.map(|last| last.status.as_str()) {
        Some("True") => interval,
        Some("False") => backoff,
        _ => backoff.min(NOT_RUN_DELAY_MAX),
    };

    // A clock that was far ahead must not put off all further tests.
    if time_between(now, tested) > interval {
        Some(now)
    } else {
        tested.checked_add(delay.min(interval)).ok()
    }
}

/// Tests the backups of `claim`, together with those of the other `claims` of its pod.
pub(super) async fn run(state: &State, claim: &ObjectKey, claims: &[ObjectKey]) -> Result<()> {
    let members = LocalVolume::fetch_all(&state.client, claims).await?;
    let Some(volume) = members.iter().find(|member| member.claim.key() == *claim) else {
        return Ok(());
    };

    let is_scheduled = volume.claim.annotation(VERIFY).is_none();
    if is_scheduled && due_time(state, volume).is_none_or(|due| due > state.clock.now()) {
        return Ok(());
    }

    let mut test = Test::new(state, volume, &members, is_scheduled);
    let result = test.run().await;

    for member in &members {
        if test.covers(member) {
            report(state, member, &result).await?;
        }
    }
    if !is_scheduled {
        volume.annotate_claim(&state.client, json!({VERIFY: null})).await?;
    }
    Ok(())
}

async fn report(
    state: &State,
    volume: &LocalVolume,
    result: &std::result::Result<Passed, NotPassed>,
) -> Result<()> {
    let old = claim_condition(&volume.claim, RESTORE_TESTED);
    let has_failed_before = old.is_some_and(|old| old.status == "False");

    let [status, reason, message] = match result {
        Ok(passed) => ["True", "RestoreTestPassed", &passed.message].map(str::to_owned),
        Err(NotPassed::Failed(cause)) => ["False", "RestoreTestFailed", cause].map(str::to_owned),
        Err(NotPassed::CheckFailed(cause)) => ["False", CHECK_FAILED, cause].map(str::to_owned),
        // Only a test that passes may end the alert.
        Err(NotPassed::NotRun(cause)) if has_failed_before => {
            let message =
                format!("the last restore test failed, and the next was not run: {cause}");
            let reason = old.and_then(|old| old.reason.as_deref()).unwrap_or("RestoreTestFailed");
            ["False", reason, &message].map(str::to_owned)
        }
        Err(NotPassed::NotRun(cause)) => {
            ["Unknown", "RestoreTestNotRun", &format!("the restore test was not run: {cause}")]
                .map(str::to_owned)
        }
    };

    let now = state.clock.now();
    let since =
        old.filter(|old| old.status == status).and_then(|old| old.last_transition_time.as_ref());
    let condition = json!({
        "type": RESTORE_TESTED,
        "status": status,
        "reason": reason,
        "message": message,
        "lastProbeTime": time::seconds(now),
        "lastTransitionTime": time::seconds(since.map_or(now, |since| since.0)),
    });

    let target = volume.claim.target().sub("status");
    let patch = condition_patch(&volume.claim, &condition);
    state.client.patch(&target, PatchKind::Strategic, patch, &WriteOptions::default()).await?;
    tracing::info!(claim = %volume.claim.key(), reason, "{message}");

    match result {
        Ok(passed) => {
            volume
                .annotate_claim(
                    &state.client,
                    json!({LAST_RESTORE: json!(passed.restore).to_string()}),
                )
                .await?
        }
        Err(_) => state.warn(volume, &reason, message),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;

    const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

    fn at(hour: i64) -> Timestamp {
        Timestamp::from_second(hour * 3600).unwrap()
    }

    /// Returns the hours of the first tests of a new volume, if they all end with `status`.
    fn hours(status: &str, count: usize) -> Vec<i64> {
        let mut times = vec![next_after(None, at(0), WEEK, at(0)).unwrap()];
        for index in 0..count - 1 {
            let last = PersistentVolumeClaimCondition {
                status: status.to_owned(),
                last_transition_time: Some(Time(times[0])),
                last_probe_time: Some(Time(times[index])),
                ..PersistentVolumeClaimCondition::default()
            };
            times.push(next_after(Some(&last), at(0), WEEK, times[index]).unwrap());
        }
        times.iter().map(|time| time.as_second() / 3600).collect()
    }

    #[test]
    fn a_test_that_has_not_passed_is_repeated_after_growing_pauses() {
        assert_eq!(hours("True", 3), [1, 169, 337]);
        assert_eq!(hours("False", 11), [1, 2, 3, 5, 9, 17, 33, 65, 129, 257, 425]);
        assert_eq!(hours("Unknown", 9), [1, 2, 3, 5, 9, 17, 33, 57, 81]);
    }

    #[test]
    fn a_time_from_a_clock_that_was_ahead_puts_no_test_off() {
        assert_eq!(next_after(None, at(9000), WEEK, at(5)), Some(at(5)));
    }
}
