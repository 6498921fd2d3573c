//! Keeps the history's entries about saved data true, and starts the rollbacks that a file asks for.
//!
//! Each entry belongs to the revision that has left the data, and so a later attempt never replaces the
//! entry from before an earlier one. The copies are made in [`super::prepare`].

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::data;
use super::error::{Error, Result};
use super::history::add_line;
use super::live::Live;
use super::objects::annotation;
use super::scope::Scope;
use crate::client::ListOptions;
use crate::model::stack::claims::{self, HOST_PATH, is_host_path};
use crate::model::stack::kind::{Outcome, Rollback, Rollout, Stack, StackSpec, StackStatus};
use crate::model::stack::undo::SavedData;
use crate::model::volume_operations::{Phase, VolumeBackup};
use crate::object::{Value, meta};
use crate::reconcile::Object;

/// On a VolumeOperation of a restore: the number of the revision whose data it replaces.
pub(super) const REPLACES_DATA_OF: &str = "stack.clusterd.io/replaces-data-of";
/// A new copy has a VolumeBackup within this time.
const LISTING_DELAY: SignedDuration = SignedDuration::from_secs(120);
/// When to look again for a copy that is not listed yet.
const LISTING_RETRY: Duration = Duration::from_secs(2);
/// When to look again whether the copies still exist. They are not watched, as that would cost memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Brings the entries up to date, and returns when to do so again.
pub(super) async fn reconcile(
    scope: &Scope,
    stack: &Stack,
    live: &Live,
    status: &mut StackStatus,
) -> Result<Option<Duration>> {
    let latest = status.latest_accepted().map_or(0, |latest| latest.number);
    let mut later = status.history.iter().filter(|revision| revision.number > latest);
    if stack.spec.restores_data() || later.any(|revision| revision.restores_data) {
        note_replaced_data(scope, live, status).await?;
    }
    if status.is_deploying() || status.history.iter().all(|revision| revision.data.is_none()) {
        return Ok(None);
    }

    // The outcome of a deployment is stored even if this fails.
    let listed = scope.list_of::<VolumeBackup>(&scope.namespace, &ListOptions::default()).await;
    let listed = listed.inspect_err(|error| tracing::warn!(%error, "cannot list a stack's copies"));
    let Ok(listed) = listed else { return Ok(Some(CHECK_INTERVAL)) };

    let now = scope.context.clock.now();
    let all = status.history.iter_mut().filter_map(|revision| revision.data.as_mut());
    Ok(all.filter_map(|saved| check(saved, &listed, now)).min())
}

/// Compares an entry with the copies that exist, and returns when to do so again. The result only informs
/// users and refuses requests. An entry is never removed here, because a node that is down may return.
fn check(saved: &mut SavedData, listed: &[VolumeBackup], now: Timestamp) -> Option<Duration> {
    let copies = listed.iter().map(|copy| &copy.spec);
    let own = copies.filter(|copy| saved.backups.get(&copy.claim) == Some(&copy.id));
    let own = Vec::from_iter(own);

    if own.len() >= saved.backups.len() {
        saved.is_gone = false;
        saved.time = own.iter().map(|copy| copy.time).min().unwrap_or(saved.time);
        saved.expires = own.iter().filter_map(|copy| copy.expires).min();
        saved.bytes = own.iter().map(|copy| copy.bytes).sum();
        return Some(CHECK_INTERVAL);
    }
    if saved.expires.is_none() && now.duration_since(saved.time).abs() < LISTING_DELAY {
        return Some(LISTING_RETRY);
    }

    saved.is_gone = true;
    saved.expires.is_some_and(|expires| now < expires).then_some(CHECK_INTERVAL)
}

/// Records what restores have replaced. This is done from their operations and not at their acceptance,
/// because a restore that is overtaken or fails may have replaced data too.
async fn note_replaced_data(scope: &Scope, live: &Live, status: &mut StackStatus) -> Result<()> {
    let mut operations = data::operations(scope).await?;
    operations.retain(|operation| operation.status.phase == Phase::Succeeded);
    operations.sort_unstable_by_key(Object::revision);

    let mut accepted = status.history.iter_mut().rev().filter(|own| own.record.is_some());
    let latest = accepted.next();
    let is_restore = latest.as_ref().is_some_and(|latest| latest.restores_data);
    for revision in latest.into_iter().chain(accepted.next().filter(|_before| is_restore)) {
        let number = revision.number.to_string();
        let own = operations.iter().filter(|own| own.annotation(REPLACES_DATA_OF) == Some(&number));

        for result in own.map(|operation| &operation.status) {
            for (claim, id) in &result.replaced {
                let saved = revision.data.get_or_insert_with(|| SavedData {
                    time: result.completion_time.unwrap_or_default(),
                    task_runs: task_runs(live),
                    ..SavedData::default()
                });

                // A second attempt replaces only what the first one has restored.
                if !saved.backups.contains_key(claim) {
                    let object = live.claims.iter().find(|object| meta::name(object) == claim);
                    saved.contents.push(object.map_or_else(|| format!("volume {claim}"), describe));
                    saved.backups.insert(claim.clone(), id.clone());
                }
            }
        }
    }
    Ok(())
}

/// Says what a PVC holds, in the words of the Compose file.
fn describe(claim: &Value) -> String {
    let name = meta::name(claim);
    let path = is_host_path(name).then(|| std::path::Path::new(annotation(claim, HOST_PATH)));
    claims::describe_parts(name, path)
}

/// Returns the UIDs that stand for the runs of all tasks that have finished.
pub(super) fn task_runs(live: &Live) -> BTreeSet<String> {
    let finished = live.workloads().filter(|workload| live.has_finished(workload));
    let with_pods = finished.flat_map(|task| {
        live.new_pods(task).into_iter().map(|pod| pod.uid()).chain([meta::uid(task)])
    });
    with_pods.map(str::to_owned).collect()
}

/// Whether a finished task has done its work before some data was saved.
pub(super) fn has_work_of(saved: &SavedData, live: &Live, task: &Value) -> bool {
    let mut uids = live.new_pods(task).into_iter().map(|pod| pod.uid()).chain([meta::uid(task)]);
    uids.all(|uid| saved.task_runs.contains(uid))
}

/// Submits a rollback with data as the author of a failed update, if the file asks for that. Returns whether
/// it has, in which case the Stack has changed. `status` must still be the stored one.
pub(super) async fn roll_back_if_asked(
    scope: &Scope,
    stack: &Stack,
    status: &mut StackStatus,
) -> Result<bool> {
    let has_ended = |own: &&mut Rollout| own.outcome != Outcome::Deploying;
    let Some(rollout) = status.deployment.as_mut().filter(has_ended) else { return Ok(false) };

    // Only the first look at a failure decides. A failed deployment is still followed, and a service that
    // fails days later must not set the data back.
    if !rollout.is_undoing_itself() || rollout.generation != stack.generation() {
        rollout.undone_by.clear();
        return Ok(false);
    }

    let spec = StackSpec {
        request: format!("undo-{}", rollout.revision),
        rollback: Some(Rollback { with_data: true, ..Rollback::default() }),
        ..StackSpec::default()
    };
    let submit = async {
        // The version makes this a conflict if anybody has made another request meanwhile.
        let version = stack.metadata.resource_version.as_ref();
        let patch = json!([
            {"op": "replace", "path": "/metadata/resourceVersion", "value": version},
            {"op": "add", "path": "/spec", "value": spec},
        ]);
        scope.author(&rollout.author).await?.patch_stack(stack, patch).await
    };

    match submit.await {
        Err(Error::Refused(reason)) => {
            add_line(&mut rollout.warnings, &format!("the data is not rolled back: {reason}"));
            rollout.undone_by.clear();
            Ok(false)
        }
        submitted => submitted.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_data_is_gone_once_any_part_is_missing() {
        let copy = |claim: &str| {
            let mut copy = VolumeBackup::default();
            copy.spec.claim = claim.to_owned();
            copy.spec.id = format!("id-{claim}");
            copy.spec.expires = Some(Timestamp::MAX);
            copy
        };
        let backups = ["db", "files"].map(|claim| (claim.to_owned(), format!("id-{claim}")));
        let mut saved = SavedData { backups: backups.into(), ..SavedData::default() };
        let now = saved.time;

        assert_eq!(check(&mut saved, &[], now), Some(LISTING_RETRY));
        assert!(!saved.is_gone, "a new copy is not listed at once");
        check(&mut saved, &[copy("db"), copy("files")], now);
        assert_eq!((saved.is_gone, saved.expires), (false, Some(Timestamp::MAX)));
        check(&mut saved, &[copy("db"), copy("other")], now);
        assert!(saved.is_gone);
    }
}
