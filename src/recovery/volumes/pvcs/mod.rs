//! Starts the background work of each local-path PVC when it is due, and keeps the PVC's conditions.

mod backups;
mod clean_up;
mod lineage;
mod missing_backups;
mod plan;
mod restore_testing;
mod standby;
mod stranded;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use k8s_openapi::api::core::v1::Node;

use self::plan::{OPERATION_RETRY, Plan};
use super::error::Result;
use super::lanes::{Lane, LaneJob};
use super::settings::time_between;
use super::state::{State, is_up};
use super::unit::Unit;
use super::{repository, survey};
use crate::controllers::common::failover::Failover;
use crate::model::host_reachability;
use crate::model::storage::claim_key;
use crate::model::volume_operations::{CREATED_BY, OperationKind, OperationSpec, RESTORE_FROM};
use crate::object::status;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, InformerEvent, Object, ObjectKey, Queue};
use crate::recovery::volumes::size;

/// For how long a host must be unreachable before its volumes fail over automatically.
const FAILOVER_DELAY: Duration = Duration::from_secs(20);
/// The delay before a pod's other PVCs are reconciled after one has changed, so that the cache can catch up.
const COMPANION_DELAY: Duration = Duration::from_secs(1);

pub(super) struct PvcController {
    state: Arc<State>,
    outages: Failover,
}

impl PvcController {
    pub fn new(state: Arc<State>) -> Self {
        Self { state, outages: Failover::new(Some(FAILOVER_DELAY)) }
    }
}

#[async_trait]
impl Controller for PvcController {
    fn name(&self) -> &'static str {
        "volume-data"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.state.caches_to_sync()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        *self.state.lanes.observer.lock() = Some(queue.clone());
        let caches = &self.state.caches;

        let claims = caches.claims.subscribe_to_changes({
            let queue = queue.clone();
            move |event| event.old_and_new().for_each(|claim| queue.add(claim.key()))
        });
        let volumes = caches.volumes.subscribe_to_changes({
            let queue = queue.clone();
            move |event| {
                event.old_and_new().filter_map(|it| claim_key(it)).for_each(|it| queue.add(it));
            }
        });

        let bound_pods = caches.pods.subscribe_to_changes({
            let queue = queue.clone();
            move |event| {
                if let Some(pod) = stranded::newly_bound(event) {
                    pod.claim_keys().for_each(|claim| queue.add(claim));
                }
            }
        });
        let ended_operations = self.state.operations.subscribe_to_changes({
            let queue = queue.clone();
            let claims = caches.claims.clone();
            move |event| {
                clean_up::left_behind(&claims, event).into_iter().for_each(|it| queue.add(it));
            }
        });

        // Any PVC may use a class, or have its standby on a node.
        let classes = caches.classes.subscribe_to_changes({
            let queue = queue.clone();
            let claims = caches.claims.clone();
            move |_| claims.keys().into_iter().for_each(|claim| queue.add(claim))
        });
        let nodes = caches.nodes.subscribe_to_changes({
            let queue = queue.clone();
            let claims = caches.claims.clone();
            move |event| {
                if changes_health(event) {
                    claims.keys().into_iter().for_each(|claim| queue.add(claim));
                }
            }
        });

        let settings = self.state.namespaces.subscribe_to_changes({
            let queue = queue.clone();
            let claims = caches.claims.clone();
            move |event| {
                if event.new.is_some_and(|namespace| namespace.name() == SYSTEM_NAMESPACE) {
                    claims.keys().into_iter().for_each(|claim| queue.add(claim));
                }
            }
        });

        vec![claims, volumes, bound_pods, ended_operations, classes, nodes, settings]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.outages.retain(|node| self.state.caches.nodes.get("", node).is_some());
        self.state.caches.claims.keys()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> status::Result<Action> {
        let state = &self.state;
        let Some(volume) = state.cached_volume(key) else {
            state.lanes.forget(key);
            pass.apply_all(backups::plan_unsupported(state, key)).await?;
            return Ok(Action::Await);
        };

        let unit = Unit::of(state, &volume);
        let planner = survey::cached(state, &unit.members);
        let mut plan = Plan::new(state, &volume, &unit, &planner);
        // This comes first, because its write needs the PVC to be unchanged.
        restore_testing::plan(&mut plan);
        lineage::plan(&mut plan);
        standby::plan(&mut plan, &self.outages);
        backups::plan(&mut plan);
        clean_up::plan(&mut plan);
        stranded::plan(&mut plan);
        plan_first_restore(&mut plan);
        missing_backups::plan(&mut plan);
        if size::is_wanted(state, &volume) {
            plan.start_alone(Lane::Size);
        }

        for job in &plan.jobs {
            let work = run_job(state.clone(), key.clone(), job.clone()).boxed();
            state.lanes.start(&state.tasks, key, job, plan.now, work);
        }

        // The PVCs of a pod report on each other.
        if !plan.changes.is_empty() {
            let others = unit.members.iter().map(|it| it.claim.key()).filter(|other| other != key);
            others.for_each(|other| state.lanes.wake(&other, COMPANION_DELAY));
        }

        // A status that cannot be written must not delay the next backup.
        if let Some(delay) = plan.requeue_after {
            state.lanes.wake(key, delay);
        }
        match pass.apply_all(plan.changes).await {
            Err(status) if !status.is_already_exists() => Err(status),
            _ => Ok(Action::Await),
        }
    }
}

/// Requests the restore that fills a new volume from its data source, unless the restore that created the
/// volume is still doing that.
fn plan_first_restore(plan: &mut Plan) {
    let volume = plan.volume;
    let Some(backup) = volume.object.annotation(RESTORE_FROM) else { return };

    let creator = volume.claim.annotation(CREATED_BY);
    if creator.is_some_and(|uid| plan.state.is_operation_active(&volume.origin.namespace, uid)) {
        return plan.requeue_within(OPERATION_RETRY);
    }

    // Each attempt may write the whole copy, so the pauses double.
    let created =
        volume.object.metadata.creation_timestamp.as_ref().map_or(plan.now, |time| time.0);
    let pause = (time_between(created, plan.now) / 2).max(OPERATION_RETRY);

    plan.request_after(
        pause,
        OperationSpec {
            kind: OperationKind::Restore,
            backup: Some(backup.to_owned()),
            only_if_missing: true,
            ..OperationSpec::default()
        },
    );
}

async fn run_job(state: Arc<State>, claim: ObjectKey, job: LaneJob) -> Result<()> {
    match job.lane {
        Lane::Backup => repository::back_up(&state, &job.claims, None, &|_| ()).await.map(drop),
        Lane::Standby => standby::update(&state, &job.claims).await,
        Lane::CleanUp => clean_up::run(&state, &claim).await,
        Lane::RestoreTest => restore_testing::run(&state, &claim, &job.claims).await,
        Lane::Size => match state.cached_volume(&claim) {
            Some(volume) => size::measure(&state, &volume).await.map(drop),
            None => Ok(()),
        },
        Lane::Checkpoint => Ok(()),
        Lane::Lineage => lineage::review(&state, &claim).await,
    }
}

fn changes_health(event: InformerEvent<'_, Node>) -> bool {
    let Some((old, new)) = event.old.zip(event.new) else { return true };

    is_up(old) != is_up(new)
        || old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || host_reachability::has_changed(event)
}
