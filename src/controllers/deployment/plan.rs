//! Plans the next step of a Deployment: the ReplicaSets to create, scale or delete, and the new status.
//!
//! Later rules read the sizes that earlier ones have set, so the planner modifies copies of the
//! ReplicaSets and emits the differences at the end. The rules and their order are upstream's (`sync.go`,
//! `rolling.go`, `recreate.go`).

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};

use super::progress::{self, find, new_condition, set_condition};
use super::scale::{self, replicas};
use super::sets::{self, available, size};
use crate::object::well_known::annotation::{DESIRED_REPLICAS, REVISION};
use crate::reconcile::{Change, Object};
use crate::stdx::sort::StableSort;

/// A write to a ReplicaSet, and the event to record if it succeeds.
#[derive(Debug, PartialEq)]
pub struct Step {
    pub change: Change,
    /// The message of the ScalingReplicaSet event to record, if any.
    pub event: Option<String>,
}

/// The ReplicaSet writes and Deployment updates planned by one reconcile.
#[derive(Debug, Default)]
pub struct Plan {
    /// The ReplicaSet writes, applied in order until one fails.
    pub steps: Vec<Step>,
    /// The Deployment's new revision annotation.
    pub revision: Option<String>,
    /// The Deployment's new status.
    pub status: Option<DeploymentStatus>,
    /// The delay after which to requeue the Deployment to check its progress deadline.
    pub requeue_after: Option<Duration>,
}

pub(super) fn is_recreate(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate")
}

/// Plans the next step of a Deployment from the ReplicaSets that it owns. `old_pods_run` tells whether
/// old ReplicaSets still have running pods; only the Recreate strategy uses it.
pub fn plan(
    deployment: &Deployment,
    owned: &[Arc<ReplicaSet>],
    old_pods_run: bool,
    now: Timestamp,
) -> Plan {
    let mut planner = Planner::new(deployment, owned, now);
    let paused = deployment.spec.as_ref().and_then(|spec| spec.paused).unwrap_or(false);

    let is_rolling_out = if deployment.is_deleting() {
        planner.sync_new_replica_set();
        false
    } else {
        progress::sync_paused_condition(deployment, &mut planner.status, now);
        planner.sync_new_replica_set();
        if paused || planner.is_scaling_event() {
            tracing::debug!(paused, "only scaling: the Deployment is paused or was resized");
            planner.scale_proportionally();
            if paused {
                planner.prune_old_replica_sets();
            }
            false
        } else {
            if is_recreate(deployment) {
                planner.recreate(old_pods_run);
            } else {
                planner.rolling_update();
            }
            true
        }
    };

    planner.into_plan(is_rolling_out)
}

struct PlannedReplicaSet {
    /// The ReplicaSet as it is stored; `None` if it is to be created.
    before: Option<Arc<ReplicaSet>>,
    set: ReplicaSet,
    event: Option<String>,
    delete: bool,
}

struct Planner<'a> {
    deployment: &'a Deployment,
    now: Timestamp,
    /// The Deployment's ReplicaSets, oldest first.
    sets: Vec<PlannedReplicaSet>,
    newest: Option<usize>,
    /// The Deployment's current status, with the conditions that this reconcile has set.
    status: DeploymentStatus,
    revision: Option<String>,
}

impl<'a> Planner<'a> {
    fn new(deployment: &'a Deployment, owned: &[Arc<ReplicaSet>], now: Timestamp) -> Self {
        let mut sets: Vec<PlannedReplicaSet> = owned
            .iter()
            .map(|set| PlannedReplicaSet {
                before: Some(set.clone()),
                set: sets::stopped_like(deployment, set),
                event: None,
                delete: false,
            })
            .collect();
        sets.sort_stable_by(|a, b| sets::compare_by_creation_time(&a.set, &b.set));

        let newest = sets.iter().position(|planned| sets::has_template(&planned.set, deployment));
        let status = deployment.status.clone().unwrap_or_default();
        Self { deployment, now, sets, newest, status, revision: None }
    }

    fn old_replica_set_indexes(&self) -> Vec<usize> {
        (0..self.sets.len()).filter(|index| Some(*index) != self.newest).collect()
    }

    fn active_old_set_indexes(&self) -> Vec<usize> {
        self.old_replica_set_indexes().into_iter().filter(|index| self.size(*index) > 0).collect()
    }

    fn size(&self, index: usize) -> i32 {
        size(&self.sets[index].set)
    }

    fn total_replicas(&self) -> i32 {
        self.sets.iter().map(|planned| size(&planned.set)).fold(0, i32::saturating_add)
    }

    fn next_revision(&self) -> i64 {
        let old = self
            .old_replica_set_indexes()
            .into_iter()
            .map(|index| sets::revision(&self.sets[index].set));
        old.max().unwrap_or(0) + 1
    }

    /// Syncs the annotations of the new ReplicaSet and the revision of the Deployment.
    fn sync_new_replica_set(&mut self) {
        let Some(index) = self.newest else { return };
        let revision = self.next_revision();
        let set = &mut self.sets[index].set;

        // Upstream keeps the previous rollout's condition when an old ReplicaSet is used again. Automatic
        // rollback needs the deadline to restart.
        let restarts =
            super::rollback::is_enabled(self.deployment) && sets::revision(set) < revision;

        sets::annotate_new_replica_set(self.deployment, set, revision, false);
        if let (Some(set), Some(spec)) = (&mut set.spec, &self.deployment.spec) {
            set.min_ready_seconds = spec.min_ready_seconds;
        }

        let name = set.name().to_owned();
        let revision = set.annotation(REVISION).map(str::to_owned);
        self.set_revision(revision);

        let unknown = find(&self.status, "Progressing").is_none();
        if progress::deadline(self.deployment).is_some() && (unknown || restarts) {
            self.set_progressing("FoundNewReplicaSet", &format!("Found new replica set {name:?}"));
        }
    }

    fn set_revision(&mut self, revision: Option<String>) {
        let present = self.deployment.annotation(REVISION);
        self.revision = revision.filter(|revision| Some(revision.as_str()) != present);
    }

    fn set_progressing(&mut self, reason: &str, message: &str) {
        let new = new_condition("Progressing", "True", reason, message, self.now);
        set_condition(&mut self.status.conditions, new);
    }

    fn create_new_replica_set(&mut self) {
        let Some(spec) = &self.deployment.spec else { return };
        if self.newest.is_some() {
            return;
        }

        let revision = self.next_revision();
        let mut set = sets::new_replica_set(self.deployment, spec);
        let number = scale::new_replica_set_size(self.deployment, self.total_replicas(), 0);
        if let Some(spec) = &mut set.spec {
            spec.replicas = Some(number);
        }
        sets::annotate_new_replica_set(self.deployment, &mut set, revision, true);

        let name = set.name().to_owned();
        let event =
            (number > 0).then(|| format!("Scaled up replica set {name} from 0 to {number}"));
        self.sets.push(PlannedReplicaSet { before: None, set, event, delete: false });
        self.newest = Some(self.sets.len() - 1);
        self.set_revision(Some(revision.to_string()));

        if progress::deadline(self.deployment).is_some() {
            let message = format!("Created new replica set {name:?}");
            self.set_progressing("NewReplicaSetCreated", &message);
        }
    }

    /// Sets the replicas of a ReplicaSet. Returns whether they changed.
    fn scale(&mut self, index: usize, number: i32) -> bool {
        let old = self.size(index);
        if old == number {
            return false;
        }

        let planned = &mut self.sets[index];
        if let Some(spec) = &mut planned.set.spec {
            spec.replicas = Some(number);
        }
        sets::set_replicas_annotations(self.deployment, &mut planned.set);

        // A ReplicaSet that is scaled twice is written once, so the event reports the total change.
        let from = planned.before.as_ref().map_or(0, |before| size(before));
        let direction = if from < number { "up" } else { "down" };
        let name = planned.set.name();
        planned.event =
            Some(format!("Scaled {direction} replica set {name} from {from} to {number}"));
        true
    }

    /// Whether `spec.replicas` has changed since the ReplicaSets were last scaled.
    fn is_scaling_event(&self) -> bool {
        let active = self.sets.iter().filter(|planned| size(&planned.set) > 0);
        let desired =
            active.filter_map(|it| sets::parse_integer_annotation(&it.set, DESIRED_REPLICAS));
        desired.into_iter().any(|desired| desired != replicas(self.deployment))
    }

    /// Applies a change of `spec.replicas` to the ReplicaSets proportionally.
    fn scale_proportionally(&mut self) {
        let wanted = replicas(self.deployment);
        if let Some(index) = self.only_active_or_latest() {
            self.scale(index, wanted);
            return;
        }

        if self.is_new_set_fully_available() {
            for index in self.active_old_set_indexes() {
                self.scale(index, 0);
            }
            return;
        }

        if !scale::is_rolling(self.deployment) {
            return;
        }

        let allowed = if wanted > 0 { wanted + scale::max_surge(self.deployment) } else { 0 };
        let to_add = allowed - self.total_replicas();
        let mut active: Vec<usize> =
            (0..self.sets.len()).filter(|index| self.size(*index) > 0).collect();
        // Largest ReplicaSet first; on a tie, the newer when scaling up and the older when scaling down.
        let age = |index: &usize| if to_add > 0 { usize::MAX - *index } else { *index };
        active.sort_stable_by_key(|index| (-self.size(*index), age(index)));

        let mut added = 0;
        let mut sizes = Vec::with_capacity(active.len());
        for index in &active {
            let share = scale::proportional_replica_delta(
                self.deployment,
                &self.sets[*index].set,
                to_add,
                added,
            );
            added += share;
            sizes.push(self.size(*index) + share);
        }

        // What rounding has left over goes to the largest ReplicaSet.
        if let Some(first) = sizes.first_mut() {
            *first = (*first + to_add - added).max(0);
        }

        for (index, number) in active.into_iter().zip(sizes) {
            self.scale(index, number);
            sets::set_replicas_annotations(self.deployment, &mut self.sets[index].set);
        }
    }

    /// The index of the only ReplicaSet with replicas, or of the latest if none has any. `None` if
    /// several have replicas.
    fn only_active_or_latest(&self) -> Option<usize> {
        let active: Vec<usize> =
            (0..self.sets.len()).filter(|index| self.size(*index) > 0).collect();
        match active.as_slice() {
            [] => self.newest.or_else(|| self.sets.len().checked_sub(1)),
            [one] => Some(*one),
            _ => None,
        }
    }

    fn is_new_set_fully_available(&self) -> bool {
        let wanted = replicas(self.deployment);
        self.newest.is_some_and(|index| {
            let set = &self.sets[index].set;
            size(set) == wanted
                && sets::parse_integer_annotation(set, DESIRED_REPLICAS) == Some(wanted)
                && available(set) == wanted
        })
    }

    fn rolling_update(&mut self) {
        self.create_new_replica_set();
        let Some(newest) = self.newest else { return };
        if !self.scale_up_newest(newest) && !self.scale_down_old(newest) {
            self.clean_up_if_complete();
        }
    }

    fn scale_up_newest(&mut self, newest: usize) -> bool {
        let present = self.size(newest);
        let wanted = replicas(self.deployment);
        if present >= wanted {
            return self.scale(newest, wanted);
        }

        let number = scale::new_replica_set_size(self.deployment, self.total_replicas(), present);
        self.scale(newest, number)
    }

    /// Scales down old ReplicaSets: unavailable replicas first, then as many as `maxUnavailable` allows.
    fn scale_down_old(&mut self, newest: usize) -> bool {
        let old = self.active_old_set_indexes();

        // A ReplicaSet that was just scaled down still counts terminating pods as available, so wait for
        // its status to catch up.
        let status_is_current =
            |index: &usize| available(&self.sets[*index].set) <= self.size(*index);
        if old.is_empty() || !old.iter().chain([&newest]).all(status_is_current) {
            return false;
        }

        let min_available = replicas(self.deployment) - scale::max_unavailable(self.deployment);
        let unavailable_new = self.size(newest) - available(&self.sets[newest].set);
        let allowance = self.total_replicas() - min_available - unavailable_new;
        if allowance <= 0 {
            tracing::debug!(min_available, unavailable_new, "the rollout waits for available pods");
            return false;
        }

        // Replicas that are unavailable anyway cost no availability.
        let mut unhealthy = allowance;
        let mut scaled = false;
        for index in &old {
            let unavailable = self.size(*index) - available(&self.sets[*index].set);
            let number = unavailable.min(unhealthy);
            unhealthy -= number;
            scaled |= self.scale(*index, self.size(*index) - number);
        }

        let counted = old.iter().chain([&newest]);
        let total_available: i32 = counted.map(|index| available(&self.sets[*index].set)).sum();
        let mut surplus = (total_available - min_available).max(0);
        for index in old {
            let number = self.size(index).min(surplus);
            surplus -= number;
            scaled |= self.scale(index, self.size(index) - number);
        }

        scaled
    }

    fn recreate(&mut self, old_pods_run: bool) {
        let active = self.active_old_set_indexes();
        if !active.is_empty() {
            for index in active {
                self.scale(index, 0);
            }
            return;
        }

        let counted = self.old_replica_set_indexes().into_iter().any(|index| {
            self.sets[index].set.status.as_ref().is_some_and(|status| status.replicas > 0)
        });
        if counted || old_pods_run {
            tracing::debug!("the Recreate rollout waits for the old pods to end");
            return;
        }

        self.create_new_replica_set();
        if let Some(newest) = self.newest {
            self.scale(newest, replicas(self.deployment));
        }

        self.clean_up_if_complete();
    }

    fn clean_up_if_complete(&mut self) {
        let status = self.deployment.status.clone().unwrap_or_default();
        if progress::is_complete(self.deployment, &status) {
            self.prune_old_replica_sets();
        }
    }

    /// Deletes the oldest empty ReplicaSets beyond `revisionHistoryLimit`.
    fn prune_old_replica_sets(&mut self) {
        let limit = self.deployment.spec.as_ref().and_then(|it| it.revision_history_limit);
        let Some(limit) = limit.filter(|limit| *limit != i32::MAX) else { return };

        let mut old = self.old_replica_set_indexes();
        old.retain(|index| !self.sets[*index].set.is_deleting());
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        old.sort_stable_by_key(|index| sets::revision(&self.sets[*index].set));

        for index in old.into_iter().take(surplus) {
            let set = &self.sets[index].set;
            let status = set.status.clone().unwrap_or_default();
            let behind = set.metadata.generation > status.observed_generation;
            if status.replicas == 0 && size(set) == 0 && !behind {
                self.sets[index].delete = true;
            }
        }
    }

    fn into_plan(self, is_rolling_out: bool) -> Plan {
        let all: Vec<&ReplicaSet> = self.sets.iter().map(|planned| &planned.set).collect();
        let newest = self.newest.map(|index| all[index]);
        let status = match is_rolling_out {
            true => progress::rollout_status(self.deployment, &self.status, &all, newest, self.now),
            false => {
                progress::compute_status(self.deployment, &self.status, &all, newest, self.now)
            }
        };

        let requeue_after = progress::deadline_check_delay(self.deployment, &status, self.now);
        let changed = self.deployment.status.as_ref() != Some(&status);

        let mut steps: Vec<Step> =
            self.sets.into_iter().filter_map(PlannedReplicaSet::into_step).collect();
        // Create the new ReplicaSet first: if that fails, for example on quota, the old pods stay.
        steps.sort_stable_by_key(|step| !matches!(step.change, Change::Create { .. }));

        Plan { steps, revision: self.revision, status: changed.then_some(status), requeue_after }
    }
}

impl PlannedReplicaSet {
    fn into_step(self) -> Option<Step> {
        let change = match &self.before {
            None => Change::create(&self.set),
            Some(_) if self.delete => Change::delete(&self.set),
            Some(before) if **before != self.set => Change::update(&self.set),
            Some(_) => return None,
        };
        Some(Step { change, event: self.event })
    }
}
