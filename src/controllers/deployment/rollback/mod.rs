//! Automatic rollback: restores the template of the last completed revision after a rollout has exceeded
//! its progress deadline.
//!
//! Completion is recorded on the ReplicaSet. The last completed ReplicaSet is never rolled back itself,
//! so a rollback that fails too stays failed.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, ReplicaSet};
use serde_json::{Value, json};

use super::progress;
use super::sets::{self, available, size};
use crate::client::PatchKind;
use crate::controllers::common::{duration, revisions};
use crate::object::lifecycle::STOPPED;
use crate::object::rollout::{AUTO_ROLLBACK, COMPLETED_REVISION, ROLLED_BACK};
use crate::object::well_known::annotation::{CHANGE_CAUSE, DESIRED_REPLICAS, REVISION};
use crate::reconcile::{Change, EventType, Object};

/// How long the status shows a failure before the rollback, so that clients that poll see it too.
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(3);
/// The longest time for which a new leader postpones rollbacks. The deadline may have passed only because no
/// master was running, and nodes need time to report their pods.
const STARTUP_GRACE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Rollback {
    /// A write that replaces this reconcile's plan. Its informer event triggers the next reconcile.
    pub(super) write: Option<Change>,
    /// The event to record, after the write if there is one.
    pub(super) event: Option<Change>,
    /// The time until a rollback is due.
    pub(super) due_in: Option<Duration>,
}

impl Rollback {
    fn only(write: Change) -> Self {
        Self { write: Some(write), ..Self::default() }
    }
}

pub(super) fn is_enabled(deployment: &Deployment) -> bool {
    deployment.annotation(AUTO_ROLLBACK) == Some("true")
}

/// Whether the Deployment's status combines those of its copies in several clusters.
pub(super) fn is_propagated(deployment: &Deployment) -> bool {
    deployment.status.as_ref().is_some_and(|status| progress::find(status, "Propagated").is_some())
}

/// Plans the next write of a rollback. `started` is when the controller started.
pub(super) fn plan(
    deployment: &Deployment,
    owned: &[Arc<ReplicaSet>],
    started: Timestamp,
    now: Timestamp,
) -> Rollback {
    let is_marked = deployment.annotation(ROLLED_BACK).is_some();
    if deployment.is_deleting() || !(is_enabled(deployment) || is_marked) {
        return Rollback::default();
    }

    let all = || owned.iter().map(|set| &**set);
    let completed = all().filter(|set| completed_revision(set) > 0 && !set.is_deleting());
    let target = completed.max_by_key(|set| completed_revision(set));
    let is_at_target = target.is_some_and(|set| sets::has_template(set, deployment));

    // The template has changed since the rollback, so the mark no longer describes it.
    if is_marked && !is_at_target {
        let patch = json!({"metadata": {"annotations": {ROLLED_BACK: null}}});
        return Rollback::only(Change::merge_exact(deployment, patch));
    }

    if !is_enabled(deployment) {
        return Rollback::default();
    }

    let is_unrecorded = |set: &&ReplicaSet| completed_revision(set) < sets::revision(set);
    if let Some(set) = all().filter(is_unrecorded).find(|set| has_completed(deployment, set, owned))
    {
        let mut changed = set.clone();
        let annotations = changed.metadata.annotations.get_or_insert_default();
        annotations.insert(COMPLETED_REVISION.to_owned(), sets::revision(set).to_string());
        return Rollback::only(Change::update(&changed));
    }

    let newest = sets::newest(deployment, owned);
    let Some(failed_at) = failure_time(deployment, newest) else { return Rollback::default() };
    let shown_until = failed_at + FAILURE_SHOWN_FOR;
    let warning = |reason: &str, message: &str| {
        Some(Change::event(deployment, EventType::Warning, reason, message))
    };

    let Some(target) = target.filter(|_| !is_at_target) else {
        let message = match is_at_target {
            true => "The rollout failed, and its revision is the last one that completed.",
            false => "The rollout failed, and no earlier revision is known to have completed.",
        };
        // Only a recent failure is reported, so that resyncs write nothing.
        let event = warning("RollbackImpossible", message).filter(|_| now < shown_until);
        return Rollback { event, ..Rollback::default() };
    };

    let deadline = duration::from_seconds(progress::deadline(deployment).unwrap_or(0));
    let due = shown_until.max(started + deadline.min(STARTUP_GRACE_MAX));
    if now < due {
        let due_in = Some(due.duration_since(now).unsigned_abs());
        return Rollback { due_in, ..Rollback::default() };
    }

    let message = format!(
        "{} made no progress for {}s and was rolled back to revision {}.",
        newest.map_or("The rollout".to_owned(), |set| format!("Revision {}", sets::revision(set))),
        deadline.as_secs(),
        completed_revision(target),
    );
    let write = restore(deployment, target, &message);
    Rollback { write: Some(write), event: warning("RolledBack", &message), due_in: None }
}

/// Marks the old ReplicaSets that should have pods and have no ready one. Unlike the rest of this module, it
/// applies to every Deployment.
pub(super) fn mark_failures(
    deployment: &Deployment,
    owned: &[Arc<ReplicaSet>],
    now: Timestamp,
) -> Vec<Change> {
    let failed = owned.iter().map(|set| &**set).filter(|set| {
        let ready = set.status.as_ref().and_then(|status| status.ready_replicas).unwrap_or(0);
        size(set) > 0
            && ready == 0
            && set.annotation(STOPPED).is_none()
            && !sets::has_template(set, deployment)
    });
    failed.filter_map(|set| revisions::mark_as_failed(set, sets::revision(set), now)).collect()
}

fn completed_revision(set: &ReplicaSet) -> i64 {
    set.annotation(COMPLETED_REVISION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The Progressing condition, if it has this reason and is about this subject. After a change of the
/// template it can still be about the previous ReplicaSet.
fn progressing<'a>(
    deployment: &'a Deployment,
    reason: &str,
    set: Option<&ReplicaSet>,
) -> Option<&'a DeploymentCondition> {
    let condition = progress::find(deployment.status.as_ref()?, "Progressing")?;
    let subject = progress::subject(deployment, set);
    let is_about = is_propagated(deployment) || condition.message.as_ref()?.starts_with(&subject);
    (is_about && condition.reason.as_deref() == Some(reason)).then_some(condition)
}

/// Whether the rollout of `set` has completed. It need not have the Deployment's template, because one
/// update may both enable rollback and change the template. A revision without pods has proved nothing.
fn has_completed(deployment: &Deployment, set: &ReplicaSet, owned: &[Arc<ReplicaSet>]) -> bool {
    if is_propagated(deployment) {
        return has_completed_everywhere(deployment, set, owned);
    }

    let has_all_replicas = sets::parse_integer_annotation(set, DESIRED_REPLICAS) == Some(size(set))
        && available(set) >= size(set)
        && owned.iter().all(|other| other.uid() == set.uid() || size(other) == 0);
    let is_reported = || progressing(deployment, "NewReplicaSetAvailable", Some(set)).is_some();
    size(set) > 0 && available(set) > 0 && (has_all_replicas || is_reported())
}

/// Like [`has_completed`], for a propagated Deployment, whose ReplicaSets may have no pods in this cluster.
fn has_completed_everywhere(
    deployment: &Deployment,
    set: &ReplicaSet,
    owned: &[Arc<ReplicaSet>],
) -> bool {
    let Some(status) = &deployment.status else { return false };
    let is_described = if sets::has_template(set, deployment) {
        status.observed_generation >= deployment.metadata.generation
    } else {
        // The update that enabled rollback has also changed the template.
        set.annotation(REVISION) == deployment.annotation(REVISION)
            && owned.iter().all(|set| completed_revision(set) == 0)
    };

    is_described
        && status.replicas > Some(0)
        && [status.updated_replicas, status.available_replicas] == [status.replicas; 2]
        && progressing(deployment, "NewReplicaSetAvailable", Some(set)).is_some()
}

/// When the rollout of the current template exceeded its deadline, unless it is paused.
fn failure_time(deployment: &Deployment, newest: Option<&ReplicaSet>) -> Option<Timestamp> {
    let is_observed =
        deployment.status.as_ref()?.observed_generation >= deployment.metadata.generation;
    if !is_observed || deployment.spec.as_ref()?.paused == Some(true) {
        return None;
    }
    Some(progressing(deployment, "ProgressDeadlineExceeded", newest)?.last_update_time.as_ref()?.0)
}

/// Restores the template and the change cause of `target`. It is a patch, because an update of a propagated
/// Deployment stores only its status and annotations.
fn restore(deployment: &Deployment, target: &ReplicaSet, message: &str) -> Change {
    let template = target.spec.as_ref().and_then(|spec| spec.template.as_ref());
    let add = |path: &str, value: Value| json!({"op": "add", "path": path, "value": value});
    let annotation = |key: &str| format!("/metadata/annotations/{}", key.replace('/', "~1"));

    let mut operations = vec![
        add("/metadata/resourceVersion", json!(deployment.metadata.resource_version)),
        add("/spec/template", json!(template.map(sets::template_without_hash_label))),
        add(&annotation(ROLLED_BACK), message.into()),
    ];

    if let Some(cause) = target.annotation(CHANGE_CAUSE) {
        operations.push(add(&annotation(CHANGE_CAUSE), cause.into()));
    } else if deployment.annotation(CHANGE_CAUSE).is_some() {
        operations.push(json!({"op": "remove", "path": annotation(CHANGE_CAUSE)}));
    }

    Change::Patch { target: deployment.target(), kind: PatchKind::Json, body: operations.into() }
}

#[cfg(test)]
mod tests;
