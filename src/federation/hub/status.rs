//! Combines the statuses of a workload's copies, so that `kubectl rollout status` and `kubectl wait` work.

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;

use super::{MemberCopy, job_status};
use crate::federation::view::{Condition, Counter, WorkloadSpec, read, spec_of, status_of};
use crate::object::federation::workload;
use crate::object::{Value, meta, time};

/// The most clusters that the `Propagated` condition names.
const NAMED_CLUSTERS_MAX: usize = 20;
const DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";

/// A workload and its copies, the hub's included.
pub(super) struct Copies<'a> {
    pub object: &'a Value,
    pub copies: &'a [MemberCopy],
    /// Whether these are all the copies that there should be.
    pub is_complete: bool,
    pub now: Timestamp,
}

/// The revisions in the status of a StatefulSet.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Revisions<'a> {
    current_revision: Option<&'a str>,
    update_revision: Option<&'a str>,
}

pub(super) fn number(status: &Value, counter: Counter) -> i64 {
    counter.get(status).unwrap_or(0).max(0)
}

pub(super) fn is_true(status: &Value, kind: &str) -> bool {
    Condition::find(status, kind).status == "True"
}

/// Sets a field, or omits it as the API does with zero values.
pub(super) fn put(status: &mut Value, field: &str, value: impl Into<Value>) {
    let value = value.into();
    if !value.is_null() && value != 0 && value.as_array().is_none_or(|list| !list.is_empty()) {
        status[field] = value;
    }
}

pub(super) fn put_count(status: &mut Value, counter: Counter, count: i64) {
    put(status, counter.field(), count);
}

/// Returns the status with which the hub's controller continues when an object is no longer propagated.
pub(super) fn released(kind: &str, object: &Value) -> Value {
    let all = status_of(object);
    let mut own = workload::hub_status(object);

    match kind {
        // The API lets no counter decrease, and no result be withdrawn.
        "Job" => {
            let mut status = all.clone();
            if !job_status::is_finished(all) {
                for field in ["uncountedTerminatedPods", "completedIndexes", "failedIndexes"] {
                    put(&mut status, field, own[field].clone());
                }
            }
            return status;
        }
        // A run that took place in a member is not repeated.
        "CronJob" => put(&mut own, "lastScheduleTime", all["lastScheduleTime"].clone()),
        _ => drop(meta::remove(&mut own, &["observedGeneration"])),
    }
    own
}

impl MemberCopy {
    /// Returns a counter of the status. No pod of an outdated copy counts as updated.
    fn count(&self, counter: Counter) -> i64 {
        let counts_updated =
            matches!(counter, Counter::UpdatedReplicas | Counter::UpdatedNumberScheduled);
        if counts_updated && !self.is_current {
            return 0;
        }
        number(&self.status, counter)
    }

    /// Returns the message of one of the copy's conditions, with the cluster's name.
    pub(super) fn message(&self, kind: &str) -> String {
        let message = Condition::find(&self.status, kind).message;
        format!("In cluster {}: {message}", self.cluster)
    }
}

impl Copies<'_> {
    /// Returns the object's status. `own` is the status of the hub's copy, even if that runs nothing.
    pub(super) fn status(&self, kind: &str, own: &Value) -> Value {
        let mut status = match kind {
            "Job" => return job_status::of_job(self),
            "CronJob" => return job_status::of_cron_job(self),
            "Deployment" => self.of_deployment(),
            "StatefulSet" => self.of_stateful_set(own),
            "DaemonSet" => self.of_daemon_set(),
            _ => self.of_replica_set(),
        };

        // The counters of these two kinds show by themselves that a copy is outdated.
        let counts_updates = matches!(kind, "Deployment" | "StatefulSet");
        let is_observed = self.is_complete && (counts_updates || self.all(|it| it.is_current));
        let observed = match is_observed || self.timed_out().is_some() {
            true => meta::generation(self.object),
            false => number(self.stored(), Counter::ObservedGeneration),
        };
        put_count(&mut status, Counter::ObservedGeneration, observed);
        if let Some(collisions) = self.stored().get("collisionCount") {
            status["collisionCount"] = collisions.clone();
        }

        let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
        if let Some(copy) = self.copies.iter().find(|it| is_true(&it.status, "ReplicaFailure")) {
            let reason = Condition::find(&copy.status, "ReplicaFailure").reason;
            let message = copy.message("ReplicaFailure");
            conditions.push(self.condition("ReplicaFailure", "True", reason, &message));
        }
        conditions.push(self.propagated(kind));
        status["conditions"] = conditions.into();
        status
    }

    pub(super) fn stored(&self) -> &Value {
        status_of(self.object)
    }

    pub(super) fn all(&self, test: impl Fn(&MemberCopy) -> bool) -> bool {
        self.copies.iter().all(test)
    }

    /// Adds up a counter. A member's numbers are not trusted to fit.
    pub(super) fn sum(&self, counter: Counter) -> i64 {
        let counts = self.copies.iter().map(|copy| copy.count(counter));
        counts.fold(0, i64::saturating_add).min(i32::MAX.into())
    }

    /// Builds a condition. It keeps the stored time while its status stays the same.
    pub(super) fn condition(&self, kind: &str, status: &str, reason: &str, message: &str) -> Value {
        let since = Condition::find(self.stored(), kind).since(status);
        let since = since.map_or_else(|| time::seconds(self.now), str::to_owned);
        json!({"type": kind, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": since})
    }

    fn wanted_replicas(&self) -> i64 {
        number(spec_of(self.object), Counter::Replicas)
    }

    /// Returns a counter of pods, relative to the object's `spec.replicas`. That is the sum if the replicas
    /// are divided. If they are duplicated, it is the count of the cluster that is furthest from done,
    /// because clients wait for the counters to equal `spec.replicas`.
    fn pods(&self, counter: Counter) -> i64 {
        let wanted = self.wanted_replicas();
        let assigned: i64 = self.copies.iter().filter_map(|copy| copy.replicas).sum();
        if assigned == wanted || assigned == 0 || (assigned < wanted && !self.is_complete) {
            return self.sum(counter);
        }

        let shares = self.copies.iter().filter_map(|copy| {
            let share = copy.replicas.filter(|share| *share > 0)?;
            Some((copy.count(counter).min(i32::MAX.into()) * wanted, share))
        });
        let count = match counter {
            Counter::Replicas => shares.map(|(count, share)| (count + share - 1) / share).max(),
            _ => shares.map(|(count, share)| count / share).min(),
        };
        count.unwrap_or(0).min(i32::MAX.into())
    }

    fn pod_counters(&self, more: &[Counter]) -> Value {
        let common = [Counter::Replicas, Counter::ReadyReplicas, Counter::AvailableReplicas];
        let mut status = json!({});
        for &counter in common.iter().chain(more) {
            put_count(&mut status, counter, self.pods(counter));
        }

        // Clients wait for this counter to be zero, so it is shown only if every copy reports it.
        let terminating = Counter::TerminatingReplicas;
        if !self.copies.is_empty() && self.all(|copy| terminating.get(&copy.status).is_some()) {
            status[terminating.field()] = self.sum(terminating).into();
        }
        status
    }

    fn timed_out(&self) -> Option<&MemberCopy> {
        let mut current = self.copies.iter().filter(|copy| copy.is_current);
        current
            .find(|copy| Condition::find(&copy.status, "Progressing").reason == DEADLINE_EXCEEDED)
    }

    fn of_deployment(&self) -> Value {
        let mut status = self.pod_counters(&[Counter::UpdatedReplicas]);
        let wanted = self.wanted_replicas();
        let unavailable = (wanted - number(&status, Counter::AvailableReplicas)).max(0);
        put_count(&mut status, Counter::UnavailableReplicas, unavailable);

        let is_available = (wanted == 0 || unavailable < wanted)
            && self.all(|it| it.replicas == Some(0) || is_true(&it.status, "Available"));
        let available = if is_available {
            ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
        } else {
            let message = "Deployment does not have minimum availability in every cluster.";
            ("False", "MinimumReplicasUnavailable", message)
        };

        let counters = [Counter::Replicas, Counter::UpdatedReplicas, Counter::AvailableReplicas];
        let is_done = self.is_complete && counters.iter().all(|it| number(&status, *it) == wanted);
        let failure = self.timed_out().map(|copy| copy.message("Progressing"));
        let progressing = match &failure {
            Some(message) => ("False", DEADLINE_EXCEEDED, message.as_str()),
            None if WorkloadSpec::of(self.object).paused == Some(true) => {
                ("Unknown", "DeploymentPaused", "Deployment is paused")
            }
            None if is_done => {
                ("True", "NewReplicaSetAvailable", "Every cluster has successfully progressed.")
            }
            None => ("True", "ReplicaSetUpdated", "The clusters are progressing."),
        };

        let conditions = [("Available", available), ("Progressing", progressing)];
        let conditions = conditions.map(|(kind, (state, reason, message))| {
            let stored = Condition::find(self.stored(), kind);
            let mut new = self.condition(kind, state, reason, message);
            new["lastUpdateTime"] = match stored.last_update_time {
                Some(time) if stored.reason == reason => time.into(),
                _ => time::seconds(self.now).into(),
            };
            new
        });
        status["conditions"] = conditions.to_vec().into();
        status
    }

    fn of_stateful_set(&self, own: &Value) -> Value {
        let mut status = self.pod_counters(&[Counter::UpdatedReplicas, Counter::CurrentReplicas]);
        for required in [Counter::Replicas, Counter::AvailableReplicas] {
            status[required.field()] = number(&status, required).into();
        }

        // Revisions have other names in each cluster. Clients only compare the two.
        let is_updated = self.all(|copy| {
            let revisions: Revisions = read(&copy.status);
            copy.is_current && revisions.current_revision == revisions.update_revision
        });
        let update = read::<Revisions>(own).update_revision;
        let previous = read::<Revisions>(self.stored()).current_revision;

        put(&mut status, "updateRevision", update);
        if is_updated {
            put(&mut status, "currentRevision", update);
        } else if previous != update {
            put(&mut status, "currentRevision", previous);
        }
        status
    }

    fn of_daemon_set(&self) -> Value {
        let mut status = json!({});
        for required in [
            Counter::DesiredNumberScheduled,
            Counter::CurrentNumberScheduled,
            Counter::NumberMisscheduled,
            Counter::NumberReady,
        ] {
            status[required.field()] = self.sum(required).into();
        }

        for counter in
            [Counter::UpdatedNumberScheduled, Counter::NumberAvailable, Counter::NumberUnavailable]
        {
            put_count(&mut status, counter, self.sum(counter));
        }
        status
    }

    fn of_replica_set(&self) -> Value {
        let mut status = self.pod_counters(&[Counter::FullyLabeledReplicas]);
        status[Counter::Replicas.field()] = number(&status, Counter::Replicas).into();
        status
    }

    /// Builds the condition that lists the ready pods of each cluster.
    fn propagated(&self, kind: &str) -> Value {
        let describe = |copy: &MemberCopy| {
            let (ready, wanted) = match kind {
                "DaemonSet" => {
                    (copy.count(Counter::NumberReady), copy.count(Counter::DesiredNumberScheduled))
                }
                _ => (copy.count(Counter::ReadyReplicas), copy.replicas.unwrap_or(0)),
            };
            format!("{} {ready}/{wanted}", copy.cluster)
        };

        let mut named: Vec<_> = self.copies.iter().take(NAMED_CLUSTERS_MAX).map(describe).collect();
        if self.copies.len() > named.len() {
            named.push(format!("and {} more clusters", self.copies.len() - named.len()));
        }
        let message = match named.is_empty() {
            true => "No cluster has a copy.".to_owned(),
            false => format!("Ready pods: {}.", named.join(", ")),
        };

        let (status, reason) = match (self.is_complete, self.all(|it| it.is_current)) {
            (false, _) => ("False", "Incomplete"),
            (true, false) => ("False", "Updating"),
            (true, true) => ("True", "CopiesCurrent"),
        };
        self.condition("Propagated", status, reason, &message)
    }
}
