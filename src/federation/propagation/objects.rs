//! Plans one object, writes the hub's part of the plan, and leaves the members their orders.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::json;
use tokio::time::Instant;

use super::clusters::is_abandoned;
use super::copies::{Effects, LIST_PATIENCE};
use super::divide::Free;
use super::key::{Id, Key, Resource};
use super::plan::{self, CLUSTER_LOST, Plan, Problem, Site, Snapshot, Step};
use super::policies::Outcome;
use super::sources::SourceObject;
use super::{Propagation, Requeue, dependencies};
use crate::client::{ListOptions, PatchKind, Target, WriteOptions};
use crate::federation::hub;
use crate::federation::kinds::{OverridePolicy, PropagationPolicy};
use crate::federation::members::{Capacity, Health, Member};
use crate::federation::view::Condition;
use crate::object::federation::{Override, workload};
use crate::object::status::Result;
use crate::object::{Gvk, Map, Value, meta, time};
use crate::reconcile::errors::{is_transient, transient_conflict};
use crate::reconcile::{EventType, Object};
use crate::stdx::sort::StableSort;

/// How long the workloads of a deleted policy stay as they are. `kubectl delete -f` deletes them a moment
/// after the policy, and the hub must not start them in between.
const RELEASE_DELAY: Duration = Duration::from_secs(3);

/// Returns the policy that places an object. One that names it goes first, and then the first by name.
fn best_policy(
    mut policies: Vec<Arc<PropagationPolicy>>,
    key: &Id,
    source: &SourceObject,
) -> Option<Arc<PropagationPolicy>> {
    policies.retain(|it| {
        !it.is_deleting() && it.spec.resources.iter().any(|it| source.matches(key, it))
    });
    policies.into_iter().min_by_key(|policy| {
        let mut entries = policy.spec.resources.iter();
        (!entries.any(|it| !it.name.is_empty() && source.matches(key, it)), policy.key())
    })
}

impl Propagation {
    pub(super) async fn sync_object(self: &Arc<Self>, key: Key) -> Result<Requeue> {
        let started = Instant::now();
        let (resource, source, epoch, is_needed) = {
            let state = self.state.lock();
            // Its list enqueues the object again.
            let Some(cache) = state.sources.get(&key.kind).filter(|it| it.is_synced) else {
                return Ok(None);
            };
            let is_needed = dependencies::is_dependency(&key.kind)
                && state
                    .members
                    .values()
                    .map(|it| it.view(&key))
                    .any(|it| it.is_needed || it.is_used);
            (
                cache.resource.clone(),
                cache.objects.get(&key).cloned(),
                state.reports.epoch,
                is_needed,
            )
        };

        let policies = self.context.policies.list(&key.namespace);
        let policy = source.as_ref().and_then(|source| best_policy(policies, &key, source));
        let source = source.filter(|it| policy.is_some() || is_needed || it.may_be_marked());
        let object = source.as_ref().and_then(|it| resource.decode(&it.bytes));
        let object =
            object.filter(|it| !meta::is_deleting(it) && !dependencies::is_local(&key, it));
        let Some((source, object)) = source.zip(object) else {
            self.withdraw(&key, epoch, started);
            return Ok(None);
        };

        // Its controller's copies create their own.
        let policy = policy.filter(|_| meta::controller_of(&object).is_none());
        if policy.is_none() && !is_needed {
            if workload::is_claimed(&object)
                && let Some(delay) = self.release_delay(&key, &source)
            {
                return Ok(Some(delay));
            }
            self.release(&key, &resource, &source, object).await?;
            self.withdraw(&key, epoch, started);
            return Ok(None);
        }

        let members = self.context.members.changes();
        let result = self.place(&key, &resource, &source, object, policy, epoch).await;
        // A change of the clusters enqueues only the objects that were already known to be selected.
        if members.has_changed().unwrap_or(false) {
            self.objects.add(key);
        }
        result
    }

    /// Orders the deletion of all copies.
    fn withdraw(&self, key: &Key, epoch: u64, started: Instant) {
        let mut state = self.state.lock();
        for (name, member) in &mut state.members {
            let mut effects = Effects::default();
            member.follow(key, &Step::Remove, started, &mut effects);
            self.follow_up(name, effects);
        }
        drop(state);
        self.report_dependency(key, Vec::new());
        self.report(key, None, epoch);
    }

    /// Returns what is left of the [`RELEASE_DELAY`].
    fn release_delay(&self, key: &Id, source: &SourceObject) -> Option<Duration> {
        let policies = self.context.policies.list(&key.namespace);
        let now = self.context.clock.now();

        let left = |policy: &Arc<PropagationPolicy>| {
            let age =
                now.duration_since(policy.metadata.deletion_timestamp.as_ref()?.0).unsigned_abs();
            let selects = policy.spec.resources.iter().any(|it| source.matches(key, it));
            (selects && age < RELEASE_DELAY).then(|| RELEASE_DELAY - age)
        };
        policies.iter().filter_map(left).max()
    }

    /// Makes an object that no policy selects an ordinary one of the hub again.
    async fn release(
        &self,
        key: &Id,
        resource: &Resource,
        source: &SourceObject,
        object: Value,
    ) -> Result<()> {
        let client = &self.context.client;
        if workload::is_claimed(&object) && meta::controller_of(&object).is_none() {
            // Admission may have claimed it for a policy that the cache does not have yet.
            let target = Target::all(&PropagationPolicy::gvr(), &key.namespace);
            let list = client.list(&target, &ListOptions::default()).await?;
            let policies = list.items.iter().filter_map(|it| PropagationPolicy::from_json(it).ok());
            if best_policy(policies.map(Arc::new).collect(), key, source).is_some() {
                return Err(transient_conflict("the object's policy is not in the cache yet"));
            }
        }

        let object = self.store_placement(key, resource, &object, None).await?.unwrap_or(object);
        if !workload::is_claimed(&object) {
            return Ok(());
        }
        hub::sync(client, &resource.gvr, &object, None, self.context.clock.now()).await
    }

    async fn place(
        self: &Arc<Self>,
        key: &Key,
        resource: &Resource,
        source: &SourceObject,
        object: Value,
        policy: Option<Arc<PropagationPolicy>>,
        epoch: u64,
    ) -> Result<Requeue> {
        let started = Instant::now();
        let members = self.members_in_turn();
        let sites = self.sites(key, &members);

        let namespace = policy.as_ref().map_or(key.namespace.as_str(), |it| it.namespace());
        let mut override_policies = self.context.overrides.list(namespace);
        override_policies.sort_stable_by(|a, b| a.name().cmp(b.name()));
        let overrides = overrides_of(&override_policies, key, source);
        let namespace_labels = self.namespace_labels(key, resource)?;
        let snapshot = Snapshot {
            resource,
            object: &object,
            policy: policy.as_ref().map(|it| &it.spec),
            overrides: &overrides,
            namespace_labels: namespace_labels.as_ref(),
            sites: &sites,
        };

        let mut plan = plan::plan(&snapshot);
        let patched =
            self.store_placement(key, resource, &object, plan.placement.as_deref()).await?;
        let patience = self.give_orders(key, &sites, &mut plan, started);

        let Some(policy) = &policy else {
            plan.problems.extend(sites.iter().filter_map(|site| site.view.problem.clone()));
            self.report_dependency(key, plan.problems);
            self.report(key, None, epoch);
            return Ok(None);
        };
        self.report_dependency(key, Vec::new());

        if let Some(patience) = patience {
            // A new leader leaves the policy's status alone until it knows better.
            if self.state.lock().reports.is_settled(&policy.key()) {
                let outcome = Outcome { is_pending: true, problems: plan.problems };
                self.record_events(&object, self.report(key, Some((policy.key(), outcome)), epoch));
            }
            return Ok(Some(plan.recheck.map_or(patience, |it| it.min(patience))));
        }

        let mut result = Ok(());
        if workload::is_workload(&resource.gvr) {
            let placed = plan.placed(&snapshot);
            let now = self.context.clock.now();
            let object = patched.as_ref().unwrap_or(&object);
            result =
                hub::sync(&self.context.client, &resource.gvr, object, Some(&placed), now).await;
        }
        if let Some(error) = result.as_ref().err().filter(|it| !is_transient(it)) {
            let cluster = sites.iter().find(|it| it.is_hub).map_or("", |it| it.name).to_owned();
            plan.problems.push(Problem {
                cluster,
                reason: "WriteFailed",
                message: error.message.clone(),
            });
        }

        let outcome = Outcome { is_pending: plan.is_pending, problems: plan.problems };
        let news = self.report(key, Some((policy.key(), outcome)), epoch);
        self.record_events(&object, news);

        if let Some(recheck) = plan.recheck {
            // A failure to write the status must not postpone a failover.
            self.objects.add_after(key.clone(), recheck);
        }
        result.map(|()| None)
    }

    fn members_in_turn(&self) -> Vec<Arc<Member>> {
        let mut members = self.context.members.list();
        members.retain(|member| !is_abandoned(member));
        // The hub's ReplicaSets are the history of a rollout, so it has the first turn.
        members.sort_stable_by_key(|member| !member.is_hub());
        members
    }

    fn sites<'a>(&self, key: &Id, members: &'a [Arc<Member>]) -> Vec<Site<'a>> {
        let now = self.context.clock.now();
        let state = self.state.lock();

        let site = |member: &'a Arc<Member>| {
            let lost_since = match member.health {
                Health::Ready => None,
                Health::Lost { since } => Some(since),
                Health::Unknown => lost_since_in_status(&member.cluster.status),
            };

            let Capacity { cpu_millis, memory_bytes, pods } = member.free;
            let free = Free { cpu_millis, memory_bytes, pods };
            Site {
                name: member.name(),
                labels: member.cluster.metadata.labels.as_ref(),
                is_hub: member.is_hub(),
                is_leaving: member.cluster.is_deleting(),
                lost_for: lost_since
                    .map(|it| Duration::try_from(now.duration_since(it)).unwrap_or_default()),
                free: (member.health == Health::Ready).then_some(free),
                view: state.members.get(member.name()).map(|it| it.view(key)).unwrap_or_default(),
            }
        };
        members.iter().map(site).collect()
    }

    fn namespace_labels(&self, key: &Id, resource: &Resource) -> Result<Option<Map>> {
        if !workload::is_workload(&resource.gvr) {
            return Ok(None);
        }

        let namespace = self.namespaces.get("", &key.namespace);
        let namespace =
            namespace.ok_or_else(|| transient_conflict("the namespace is not in the cache yet"))?;
        let labels = namespace.metadata.labels.iter().flatten();
        Ok(Some(labels.map(|(key, value)| (key.clone(), value.as_str().into())).collect()))
    }

    /// Returns the patched object, if the annotation had to change.
    async fn store_placement(
        &self,
        key: &Id,
        resource: &Resource,
        object: &Value,
        placement: Option<&str>,
    ) -> Result<Option<Value>> {
        let stored = meta::at(object, &["metadata", "annotations", workload::PLACEMENT]);
        if stored.and_then(Value::as_str) == placement {
            return Ok(None);
        }

        // A write through `/status` leaves the generation of a Deployment alone.
        let subresource = if workload::is_workload(&resource.gvr) { "status" } else { "" };
        let patch = json!({"metadata": {
            "resourceVersion": meta::resource_version(object),
            "annotations": {workload::PLACEMENT: placement},
        }});
        let target = resource.target(key).sub(subresource);
        let options = WriteOptions::default();
        self.context.client.patch(&target, PatchKind::Merge, patch, &options).await.map(Some)
    }

    /// Hands the members their steps, and adds to the plan's problems those of the dependencies. Returns how
    /// much longer it is worth waiting for a member's first list.
    fn give_orders(
        self: &Arc<Self>,
        key: &Key,
        sites: &[Site],
        plan: &mut Plan,
        started: Instant,
    ) -> Option<Duration> {
        let mut patience = None;
        let mut kinds = Vec::new();
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let mut follow_ups = Vec::new();

        for (site, step) in sites.iter().zip(&plan.steps).filter(|(site, _)| !site.is_hub) {
            if *step != Step::Remove && !state.members.contains_key(site.name) {
                state.members.insert(site.name.to_owned(), Default::default());
            }
            let Some(member) = state.members.get_mut(site.name) else { continue };

            let mut effects = Effects::default();
            member.follow(key, step, started, &mut effects);
            follow_ups.push((site.name, effects));

            let (Step::Run(manifest, _) | Step::Wait(manifest, _)) = step else { continue };
            let cluster = || site.name.to_owned();
            match member.unlisted_for(&key.kind, started).filter(|_| site.lost_for.is_none()) {
                Some(time) if time < LIST_PATIENCE => {
                    patience = patience.max(Some(LIST_PATIENCE - time))
                }
                Some(_) => {
                    let message = "the hub cannot list this kind in the cluster".to_owned();
                    plan.problems.push(Problem {
                        cluster: cluster(),
                        reason: "NotListed",
                        message,
                    });
                }
                None => {}
            }

            for dependency in &manifest.references {
                if !state.sources.contains_key(&dependency.kind) {
                    kinds.push(Gvk::new("", "v1", &dependency.kind.kind));
                }
                let problems = state.dependency_problems.get(dependency).into_iter().flatten();
                for problem in problems.filter(|it| it.cluster == site.name) {
                    let message = format!("{dependency}: {}", problem.message);
                    plan.problems.push(Problem {
                        cluster: cluster(),
                        reason: problem.reason,
                        message,
                    });
                }
            }
        }

        // `watch_kind` takes the lock itself.
        drop(guard);
        for kind in kinds {
            self.watch_kind(&kind);
        }
        follow_ups.into_iter().for_each(|(name, effects)| self.follow_up(name, effects));
        patience
    }

    fn report_dependency(&self, key: &Key, problems: Vec<Problem>) {
        let mut state = self.state.lock();
        if state.dependency_problems.get(key).map_or(problems.is_empty(), |old| *old == problems) {
            return;
        }

        if problems.is_empty() {
            state.dependency_problems.remove(key);
        } else {
            state.dependency_problems.insert(key.clone(), problems);
        }
        state.members.values().for_each(|member| self.enqueue(member.dependents(key)));
    }

    fn record_events(&self, object: &Value, problems: Vec<Problem>) {
        // The Cluster's status says that once for all its objects.
        for problem in problems.into_iter().filter(|it| it.reason != CLUSTER_LOST) {
            let text = |path: &[&str]| {
                Some(meta::text(object, path).to_owned()).filter(|it| !it.is_empty())
            };
            let regarding = ObjectReference {
                api_version: text(&["apiVersion"]),
                kind: text(&["kind"]),
                name: text(&["metadata", "name"]),
                namespace: text(&["metadata", "namespace"]),
                uid: text(&["metadata", "uid"]),
                ..ObjectReference::default()
            };

            self.context.recorder.event(
                &regarding,
                EventType::Warning,
                problem.reason,
                problem.to_string(),
            );
        }
    }
}

fn overrides_of<'a>(
    policies: &'a [Arc<OverridePolicy>],
    key: &Id,
    source: &SourceObject,
) -> Vec<(&'a str, &'a Override)> {
    let mut overrides = Vec::new();
    for policy in policies {
        if policy.spec.resources.iter().any(|it| source.matches(key, it)) {
            overrides.extend(policy.spec.overrides.iter().map(|it| (policy.name(), it)));
        }
    }
    overrides
}

/// Returns what the former leader knew, so that replicas do not move back until the member is probed.
fn lost_since_in_status(status: &Value) -> Option<jiff::Timestamp> {
    let ready = Condition::all(status).find(|it| it.kind == "Ready" && it.status != "True")?;
    time::parse(ready.last_transition_time?)
}
