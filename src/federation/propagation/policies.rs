//! Follows the PropagationPolicies: caches their kinds, has their objects planned, and writes their status.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use super::key::{Key, group_kind};
use super::plan::Problem;
use super::record::{self, Kinds};
use super::{Control, DISCOVERY_RETRY, Propagation, Requeue};
use crate::client::{PatchKind, WriteOptions};
use crate::federation::kinds::PropagationPolicy;
use crate::federation::view::Condition;
use crate::object::status::Result;
use crate::object::{Value, time};
use crate::reconcile::errors::transient_conflict;
use crate::reconcile::{Object, ObjectKey};

/// The changes of a policy's objects within this time cause one write of its status.
pub(super) const STATUS_BATCH: Duration = Duration::from_millis(500);
/// The most problems that a status lists.
const PROBLEMS_MAX: usize = 20;
/// After this many retries (about 5 s), a kind whose list has not arrived is reported.
const LIST_RETRIES: u32 = 10;

/// The result of planning one selected object.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Outcome {
    pub is_pending: bool,
    pub problems: Vec<Problem>,
}

/// What makes the objects of a policy need a new plan when it changes.
#[derive(PartialEq)]
struct Stamp {
    uid: String,
    generation: Option<i64>,
    is_deleting: bool,
    synced_kinds: usize,
}

#[derive(Default)]
pub(super) struct Reports {
    /// Counts the changes of policies. A plan has seen those up to the count at its start.
    pub epoch: u64,
    outcomes: HashMap<ObjectKey, BTreeMap<Key, Outcome>>,
    policy_of: HashMap<Key, ObjectKey>,
    /// The state of each policy when it was last enqueued.
    enqueued: HashMap<ObjectKey, Stamp>,
    /// The objects of a changed policy that have not been planned since the epoch of the change.
    unplanned: HashMap<ObjectKey, (u64, HashSet<Key>)>,
}

impl Reports {
    pub(super) fn selected_by(&self, is_wanted: &dyn Fn(&ObjectKey) -> bool) -> Vec<Key> {
        let mut keys = Vec::new();
        for (_, objects) in self.outcomes.iter().filter(|(policy, _)| is_wanted(policy)) {
            keys.extend(objects.keys().cloned());
        }
        for (_, (_, objects)) in self.unplanned.iter().filter(|(policy, _)| is_wanted(policy)) {
            keys.extend(objects.iter().cloned());
        }
        keys
    }

    /// Whether all objects of a policy have been planned since it last changed.
    pub(super) fn is_settled(&self, policy: &ObjectKey) -> bool {
        self.enqueued.contains_key(policy) && !self.unplanned.contains_key(policy)
    }

    fn take(&mut self, key: &Key) -> Option<(ObjectKey, Outcome)> {
        let policy = self.policy_of.remove(key)?;
        let objects = self.outcomes.get_mut(&policy)?;
        let outcome = objects.remove(key)?;
        if objects.is_empty() {
            self.outcomes.remove(&policy);
        }
        Some((policy, outcome))
    }
}

impl Propagation {
    /// Records which policy places an object, and how that went. Returns the problems that are new.
    pub(super) fn report(
        &self,
        key: &Key,
        new: Option<(ObjectKey, Outcome)>,
        epoch: u64,
    ) -> Vec<Problem> {
        let refresh = |policy: &ObjectKey| {
            self.control.add_after(Control::Policy(policy.clone()), STATUS_BATCH)
        };

        let reports = &mut self.state.lock().reports;
        reports.unplanned.retain(|policy, (since, keys)| {
            if *since <= epoch && keys.remove(key) && keys.is_empty() {
                refresh(policy);
            }
            !keys.is_empty()
        });

        let old = reports.take(key);
        if old != new {
            old.iter().chain(&new).for_each(|(policy, _)| refresh(policy));
        }

        let Some((policy, outcome)) = new else { return Vec::new() };
        let is_new = |it: &&Problem| old.as_ref().is_none_or(|old| !old.1.problems.contains(it));
        let news = outcome.problems.iter().filter(is_new).cloned().collect();
        reports.policy_of.insert(key.clone(), policy.clone());
        reports.outcomes.entry(policy).or_default().insert(key.clone(), outcome);
        news
    }

    pub(super) async fn sync_policy(self: &Arc<Self>, key: ObjectKey) -> Result<Requeue> {
        let client = &self.context.client;
        let Some(policy) = self.context.policies.get_by_key(&key) else {
            let mut state = self.state.lock();
            self.enqueue(state.reports.selected_by(&|it| *it == key));
            state.reports.enqueued.remove(&key);
            state.reports.unplanned.remove(&key);
            return Ok(None);
        };

        let entries = policy.spec.resources.iter();
        let named: Kinds =
            entries.filter_map(|it| record::kind(&it.api_version, &it.kind)).collect();
        let all: Kinds = record::read(&policy.metadata).union(&named).cloned().collect();
        let kept = if policy.is_deleting() { Kinds::new() } else { named };
        if !policy.is_deleting() && !record::is_written(&policy.metadata, &all) {
            record::write(client, &policy.target(), &all).await?;
        }

        let retries = self.control.failures(&Control::Policy(key.clone()));
        let mut unusable = Vec::new();
        let mut synced = 0;
        let mut is_listing = false;
        for gvk in &all {
            let cached = self.watch_kind(gvk);
            let is_synced =
                cached.as_ref().is_some_and(|it| self.state.lock().sources[&it.kind].is_synced);
            synced += usize::from(is_synced);
            is_listing |= cached.is_some() && !is_synced && retries < LIST_RETRIES;
            if !is_synced || self.resource_of(gvk).is_none_or(|it| it.gvk() != *gvk) {
                unusable.push(gvk);
            }
        }

        let is_planned = self.enqueue_objects(&policy, &all, &kept, synced);
        if is_listing {
            return Err(transient_conflict("the hub's objects are not listed yet"));
        }

        unusable.retain(|gvk| kept.contains(gvk));
        if is_planned {
            if all != kept {
                // This also lets a deleted policy go, now that its workloads are the hub's again.
                record::write(client, &policy.target(), &kept).await?;
            }

            let unusable = unusable.iter().map(|it| format!("{} in {}", it.kind, it.api_version()));
            let unusable: Vec<_> = unusable.collect();
            let now = self.context.clock.now();
            let status =
                status(&policy, self.state.lock().reports.outcomes.get(&key), &unusable, now);
            if !policy.is_deleting() && status != policy.status {
                let mut patch = json!({"status": status, "metadata": {"uid": policy.uid()}});
                // An absent list becomes a null, which removes the stored one.
                patch["status"]["problems"] = status["problems"].clone();
                let target = policy.target().sub("status");
                client.patch(&target, PatchKind::Merge, patch, &WriteOptions::default()).await?;
            }
        }
        Ok((!unusable.is_empty()).then_some(DISCOVERY_RETRY))
    }

    /// Enqueues what a policy selects or has selected, once for each change. Returns whether all of that has
    /// been planned.
    fn enqueue_objects(
        &self,
        policy: &PropagationPolicy,
        all: &Kinds,
        kept: &Kinds,
        synced: usize,
    ) -> bool {
        let key = policy.key();
        let stamp = Stamp {
            uid: policy.uid().to_owned(),
            generation: policy.metadata.generation,
            is_deleting: policy.is_deleting(),
            synced_kinds: synced,
        };

        let mut state = self.state.lock();
        if state.reports.enqueued.get(&key) != Some(&stamp) {
            let mut keys = state.matching(policy.namespace(), &policy.spec.resources);
            keys.extend(state.reports.selected_by(&|it| *it == key));
            for dropped in all.difference(kept) {
                let source = state.sources.get(&group_kind(&dropped.group, &dropped.kind));
                let objects = source.into_iter().flat_map(|it| it.visible_from(policy.namespace()));
                keys.extend(objects.filter(|it| it.1.may_be_marked()).map(|it| it.0.clone()));
            }

            let reports = &mut state.reports;
            reports.epoch += 1;
            reports.enqueued.insert(key.clone(), stamp);
            if !keys.is_empty() {
                reports
                    .unplanned
                    .insert(key.clone(), (reports.epoch, keys.iter().cloned().collect()));
            }
            self.enqueue(keys);
        }
        state.reports.is_settled(&key)
    }
}

/// Returns a policy's status. `unusable` are its kinds that the hub cannot list.
fn status(
    policy: &PropagationPolicy,
    outcomes: Option<&BTreeMap<Key, Outcome>>,
    unusable: &[String],
    now: Timestamp,
) -> Value {
    let outcomes = || outcomes.into_iter().flatten();
    let problems = || outcomes().flat_map(|(key, it)| it.problems.iter().map(move |it| (key, it)));

    let (reason, message) = if !unusable.is_empty() {
        ("UnknownKind", format!("the hub does not serve {}", unusable.join(", ")))
    } else if let Some((key, problem)) = problems().next() {
        let more = match problems().count() {
            1 => String::new(),
            count => format!(" (and {} more)", count - 1),
        };
        (problem.reason, format!("{key}: {problem}{more}"))
    } else if outcomes().any(|(_, it)| it.is_pending) {
        ("Progressing", "some copies are not delivered yet".to_owned())
    } else {
        ("Propagated", "each selected cluster has its copies".to_owned())
    };

    let value = if reason == "Propagated" { "True" } else { "False" };
    let since = Condition::all(&policy.status).next().and_then(|old| old.since(value));
    let mut status = json!({
        "observedGeneration": policy.metadata.generation.unwrap_or(0),
        "selected": outcomes().count(),
        "conditions": [{
            "type": "Ready",
            "status": value,
            "reason": reason,
            "message": message,
            "lastTransitionTime": since.map_or_else(|| time::seconds(now), str::to_owned),
        }],
    });

    let listed = problems().take(PROBLEMS_MAX).map(|(key, it)| {
        json!({"object": key.to_string(), "cluster": it.cluster, "reason": it.reason, "message": it.message})
    });
    let listed: Vec<Value> = listed.collect();
    if !listed.is_empty() {
        status["problems"] = listed.into();
    }
    status
}
