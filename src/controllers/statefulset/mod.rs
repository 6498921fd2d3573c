//! StatefulSets: pods with names, volumes and an order of their own.
//!
//! Why a plan apart: what may happen next is a function of the set, its two revisions, its pods and
//! the time (`plan.rs`); who a pod is stands in `identity.rs`, whose its claims are in `claims.rs`;
//! this file gathers and writes.

mod claims;
mod identity;
mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

use super::common::controller_ref::{claim, selector_of};
use super::common::failure_backoff::{self, FailureBackoff};
use super::common::{pods, revisions};
use crate::object::Status;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, EventType, Object, ObjectKey};
use crate::stdx::clock::SharedClock;
use identity::ordinal;
use plan::{Stateful, Step};

/// The label with the hash of a StatefulSet's revision.
const REVISION_HASH: &str = "controller.kubernetes.io/hash";

/// The controller.
pub struct StatefulSets {
    sets: Informer<StatefulSet>,
    revisions: Informer<ControllerRevision>,
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
    backoff: FailureBackoff,
    clock: SharedClock,
}

/// The revision that pods come from, the one they go to, and all there are.
struct History {
    current: Arc<ControllerRevision>,
    update: Arc<ControllerRevision>,
    all: Vec<Arc<ControllerRevision>>,
}

/// What is told of a step on a pod.
fn tell(pass: &Pass, set: &StatefulSet, verb: &str, what: &str, result: &Result<()>) {
    match result {
        Ok(()) => {
            let end = if what.starts_with("Claim") { "success" } else { "successful" };
            let message = format!("{verb} {what} in StatefulSet {} {end}", set.name());
            pass.event(set, EventType::Normal, &format!("Successful{verb}"), message);
        }
        Err(status) => {
            let name = set.name();
            let message = format!("{verb} {what} in StatefulSet {name} failed error: {status}");
            pass.event(set, EventType::Warning, &format!("Failed{verb}"), message);
        }
    }
}

impl StatefulSets {
    /// Over shared informers.
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self {
            sets: informers.of(),
            revisions: informers.of(),
            pods: informers.of(),
            claims: informers.of(),
            backoff: FailureBackoff::new(clock.clone()),
            clock,
        }
    }

    async fn history(
        &self,
        pass: &Pass,
        set: &StatefulSet,
        spec: &StatefulSetSpec,
    ) -> Result<History> {
        let candidates = self.revisions.list(set.namespace());
        let selector = selector_of(&spec.selector);
        let mut all = claim(pass, set, &selector, candidates, None).await?;
        all.sort_by_key(|revision| revision.revision);
        let data = revisions::data(&spec.template);
        let next = revisions::newest(&all) + 1;
        let equal = all.iter().rposition(|revision| revisions::holds(revision, &data));
        let update = match equal {
            Some(at) => {
                if at + 1 < all.len() {
                    revisions::renumber(pass, &all[at], next).await?;
                }
                all[at].clone()
            }
            None => self.remember(pass, set, spec, next).await?,
        };
        let named = set.status.as_ref().and_then(|status| status.current_revision.as_deref());
        let current = all.iter().find(|revision| Some(revision.name()) == named);
        Ok(History { current: current.unwrap_or(&update).clone(), update, all })
    }

    async fn remember(
        &self,
        pass: &Pass,
        set: &StatefulSet,
        spec: &StatefulSetSpec,
        number: i64,
    ) -> Result<Arc<ControllerRevision>> {
        let collisions = set.status.as_ref().and_then(|status| status.collision_count);
        let revision = revisions::make(set, &spec.template, number, collisions, REVISION_HASH);
        if let Some(stored) = revisions::store(pass, &revision).await? {
            return Ok(stored);
        }
        let mut changed = set.clone();
        let status = changed.status.get_or_insert_default();
        status.collision_count = Some(collisions.unwrap_or(0) + 1);
        pass.apply(Change::update_status(&changed)).await?;
        Err(Status::already_exists(&ControllerRevision::gvr(), revision.name()))
    }

    /// Makes the claims that a pod lacks.
    async fn make_claims(&self, pass: &Pass, set: &StatefulSet, pod: &Pod) -> Result<()> {
        let number = ordinal(set, pod).unwrap_or(0);
        for (_, claim) in identity::claims(set, number) {
            match self.claims.at(&claim.key()) {
                Some(present) if present.is_deleting() => {
                    let text = format!("pvc {} is being deleted", claim.name());
                    return Err(Status::failure(500, "", text));
                }
                Some(_) => {}
                None => {
                    let made = pass.apply(Change::create(&claim)).await.map(drop);
                    if made.as_ref().is_err_and(Status::is_already_exists) {
                        continue;
                    }
                    let what = format!("Claim {} Pod {}", claim.name(), pod.name());
                    tell(pass, set, "Create", &what, &made);
                    made?;
                }
            }
        }
        Ok(())
    }

    /// The claims of a pod that there are.
    fn claims_of(&self, set: &StatefulSet, pod: &Pod) -> Vec<Arc<PersistentVolumeClaim>> {
        let number = ordinal(set, pod).unwrap_or(0);
        let all = identity::claims(set, number);
        all.iter().filter_map(|(_, claim)| self.claims.at(&claim.key())).collect()
    }

    async fn own_claims(&self, pass: &Pass, set: &StatefulSet, pod: &Pod) -> Result<()> {
        for claim in self.claims_of(set, pod) {
            if claims::is_foreign(&claim, set, pod) {
                let text = format!(
                    "PersistentVolumeClaim {} has a conflicting OwnerReference that acts as a \
                     manging controller, the retention policy is ignored for this claim",
                    claim.name()
                );
                pass.event(set, EventType::Warning, "ConflictingController", text);
            }
            if let Some(owners) = claims::owners(&claim, set, pod) {
                let mut changed = (*claim).clone();
                changed.metadata.owner_references = (!owners.is_empty()).then_some(owners);
                pass.apply(Change::update(&changed)).await?;
            }
        }
        Ok(())
    }

    async fn amend(&self, pass: &Pass, set: &StatefulSet, pod: &Pod) -> Result<()> {
        self.make_claims(pass, set, pod).await?;
        self.own_claims(pass, set, pod).await?;
        let (number, mut changed) = (ordinal(set, pod).unwrap_or(0), pod.clone());
        if !identity::is_identified(set, number, pod) {
            identity::identify(set, number, &mut changed);
            pass.apply(Change::update(&changed)).await?;
        }
        Ok(())
    }

    async fn take(&self, pass: &Pass, set: &StatefulSet, step: Step) -> Result<()> {
        match step {
            Step::Create(pod) => {
                let made = match self.make_claims(pass, set, &pod).await {
                    Ok(()) => pass.apply(Change::create(&*pod)).await.map(drop),
                    Err(status) => Err(status),
                };
                // A pod of this name that nobody owns, or one that is not seen yet.
                if !made.as_ref().is_err_and(Status::is_already_exists) {
                    tell(pass, set, "Create", &format!("Pod {}", pod.name()), &made);
                }
                made.or_else(|status| match pods::namespace_is_ending(&status) {
                    true => Ok(()),
                    false => Err(status),
                })
            }
            Step::Delete(pod) => {
                let gone = pass.apply(Change::delete(&*pod)).await.map(drop);
                tell(pass, set, "Delete", &format!("Pod {}", pod.name()), &gone);
                gone
            }
            Step::Claims(pod) => {
                self.make_claims(pass, set, &pod).await?;
                self.own_claims(pass, set, &pod).await
            }
            Step::Amend(pod) => {
                let done = self.amend(pass, set, &pod).await;
                tell(pass, set, "Update", &format!("Pod {}", pod.name()), &done);
                done
            }
        }
    }

    /// The StatefulSets that a pod concerns: its owner, or for an orphan all that match.
    fn concerned(sets: &Informer<StatefulSet>, pod: &Pod) -> Vec<ObjectKey> {
        match pod.controller() {
            Some(owner) if owner.kind == "StatefulSet" => {
                vec![ObjectKey::new(pod.namespace(), owner.name.as_str())]
            }
            Some(_) => Vec::new(),
            None => {
                let mut matching = sets.list(pod.namespace());
                matching.retain(|set| {
                    let selector = set.spec.as_ref().map(|spec| selector_of(&spec.selector));
                    selector.is_some_and(|it| it.matches_labels(pod.metadata.labels.as_ref()))
                });
                matching.iter().map(|set| set.key()).collect()
            }
        }
    }
}

#[async_trait]
impl Controller for StatefulSets {
    fn name(&self) -> &'static str {
        "statefulset"
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![
            Arc::new(self.sets.clone()),
            Arc::new(self.revisions.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.claims.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.sets.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let failures = self.backoff.watch(&self.pods, "StatefulSet", failure_backoff::failure);
        let own = queue.clone();
        let sets = self.sets.subscribe(move |notice| {
            own.add(notice.newest().map(|set| set.key()).unwrap_or_default());
        });
        let (all, of_pods) = (self.sets.clone(), queue.clone());
        let pods = self.pods.subscribe(move |notice| {
            let concerned = notice.both().flat_map(|pod| Self::concerned(&all, pod));
            concerned.for_each(|key| of_pods.add(key));
        });
        // A pod may wait for the claims of an earlier one to go.
        let (all, queue) = (self.sets.clone(), queue.clone());
        let claims = self.claims.subscribe(move |notice| {
            if let (Some(gone), None) = (notice.old, notice.new) {
                all.list(gone.namespace()).iter().for_each(|set| queue.add(set.key()));
            }
        });
        vec![failures, sets, pods, claims]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(set) = self.sets.at(key) else { return Ok(Action::Await) };
        let Some(spec) = &set.spec else { return Ok(Action::Await) };
        let mut candidates = self.pods.list(&key.namespace);
        candidates.retain(|pod| ordinal(&set, pod).is_some());
        let own = claim(pass, &*set, &selector_of(&spec.selector), candidates, None).await?;
        let history = self.history(pass, &set, spec).await?;
        let owned = |pod: &Pod| {
            let claims = self.claims_of(&set, pod);
            claims.iter().all(|claim| claims::owners(claim, &set, pod).is_none())
        };
        let stale = |pod: &Pod| {
            let claims = self.claims_of(&set, pod);
            claims.iter().any(|claim| claims::is_stale(claim, pod))
        };
        let now = self.clock.now();
        let (steps, status) = {
            let stateful = Stateful {
                set: &set,
                current: &history.current,
                update: &history.update,
                owned: &owned,
                stale: &stale,
                now,
            };
            (stateful.plan(&own), stateful.status(&own))
        };
        let mut done = Ok(());
        let delay = self.backoff.wait(pass, &*set);
        for step in steps.into_iter().filter(|step| delay.is_none() || !step.replaces()) {
            done = self.take(pass, &set, step).await;
            if done.is_err() {
                break;
            }
        }
        if set.status.as_ref() != Some(&status) {
            let changed = StatefulSet { status: Some(status), ..(*set).clone() };
            match pass.apply(Change::update_status(&changed)).await {
                Err(status) if status.is_not_found() => return Ok(Action::Await),
                other => other?,
            };
        }
        done?;
        let live = [history.current.name(), history.update.name()];
        let mut old = history.all;
        old.retain(|it| {
            !live.contains(&it.name())
                && !own.iter().any(|pod| pod.label(revisions::HASH) == Some(it.name()))
        });
        let limit = spec.revision_history_limit.unwrap_or(10);
        revisions::truncate(pass, &old, limit, |_| false).await?;
        let seconds = spec.min_ready_seconds.unwrap_or(0);
        let waits = own.iter().filter_map(|pod| pods::until_available(pod, seconds, now));
        let next = waits.filter(|wait| !wait.is_zero()).chain(delay).min();
        Ok(next.map_or(Action::Await, Action::After))
    }
}
