//! Starts the runs of the services that have a schedule, and keeps their results in the Stack's status.
//!
//! The controller creates these pods as itself, like the controller of any workload. So the runs go on after
//! the access of a revision's author has ended. Whoever can write the Deployment can have its pods run
//! anyway.

mod plan;

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use serde_json::json;

use self::plan::{Facts, Plan};
use super::error::{Error, Result};
use super::live::Live;
use super::objects::{DEPLOYMENT, annotation, service_label};
use super::scope::{Scope, if_found};
use crate::client::{DeleteOptions, ListOptions, Target, WriteOptions};
use crate::model::cluster_time_zone;
use crate::model::stack::kind::StackStatus;
use crate::model::stack::one_off::{self, Command, ONE_OFF};
use crate::model::stack::schedule::{
    RunResult, SCHEDULE, SUSPENDED, ScheduleStatus, TIME_ZONE, is_scheduled,
};
use crate::object::lifecycle::STOPPED;
use crate::object::time_zone::UTC;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::{Status, Value, meta};
use crate::reconcile::Object;

/// No watch reports that the clock has been set, or that the cluster has another time zone.
const SLEEP_MAX: Duration = Duration::from_secs(5 * 60);

/// Takes the steps that are due, and returns when to look again.
pub(super) async fn run(
    scope: &Scope,
    live: &Live,
    status: &mut StackStatus,
) -> Result<Option<Duration>> {
    let workloads = live.of_kinds(&[DEPLOYMENT]);
    let workloads = workloads.filter(|workload| is_scheduled(workload));
    let workloads = Vec::from_iter(workloads.filter(|workload| !meta::is_deleting(workload)));
    if workloads.is_empty() {
        status.schedules.clear();
        return Ok(None);
    }

    let system = scope.get::<Namespace>("", SYSTEM_NAMESPACE).await?;
    let cluster_zone = system.as_ref().map_or(UTC, cluster_time_zone::named_by);
    let runs = runs_by_owner(scope).await?;
    let now = scope.context.clock.now();
    let is_off = status.copy.as_ref().is_some_and(|copy| !copy.schedules);

    let mut schedules = BTreeMap::new();
    for workload in workloads {
        let service = service_label(workload);
        let own_zone = annotation(workload, TIME_ZONE);
        let facts = Facts {
            name: meta::name(workload),
            schedule: annotation(workload, SCHEDULE),
            time_zone: if own_zone.is_empty() { cluster_zone } else { own_zone },
            is_stopped: is_off
                || [STOPPED, SUSPENDED].iter().any(|key| !annotation(workload, key).is_empty()),
            pods: runs.get(meta::uid(workload)).map_or(&[], Vec::as_slice),
            now,
        };

        let mut schedule = status.schedules.get(service).cloned().unwrap_or_default();
        let plan = plan::plan(&facts, &mut schedule);
        execute(scope, workload, plan, &mut schedule).await?;
        schedules.insert(service.to_owned(), schedule);
    }

    status.schedules = schedules;
    let next = status.schedules.values().filter_map(|schedule| schedule.next).min();
    Ok(next.map(|next| time_until(next, now).min(SLEEP_MAX)))
}

fn time_until(time: Timestamp, now: Timestamp) -> Duration {
    time.duration_since(now).try_into().unwrap_or_default()
}

/// Returns the namespace's one-off pods, by the UIDs of their owners.
async fn runs_by_owner(scope: &Scope) -> Result<BTreeMap<String, Vec<Pod>>> {
    let options = ListOptions { label_selector: ONE_OFF.to_owned(), ..ListOptions::default() };
    let mut runs = BTreeMap::<_, Vec<_>>::new();
    for pod in scope.list_of::<Pod>(&scope.namespace, &options).await? {
        if let Some(owner) = pod.controller() {
            runs.entry(owner.uid.clone()).or_default().push(pod);
        }
    }
    Ok(runs)
}

async fn execute(
    scope: &Scope,
    workload: &Value,
    plan: Plan<'_>,
    schedule: &mut ScheduleStatus,
) -> Result<()> {
    // These runs have ended, cannot start, or belong to a service that the user has stopped. Their volumes
    // stay, and the status has the latest result.
    for pod in plan.delete {
        let options = DeleteOptions { uid: Some(pod.uid().to_owned()), ..Default::default() };
        if_found(scope.client().delete(&pod.target(), &options).await)?;
    }

    let Some(name) = plan.start else { return Ok(()) };
    let target = Target::all(&Pod::gvr(), &scope.namespace);
    let created =
        scope.client().create(&target, pod_for(workload, &name)?, &WriteOptions::default()).await;

    match created.map_err(|status| Error::of_request("its pod was refused", status)) {
        Ok(_) => Ok(()),
        // A quota must not keep the stack's other services from being deployed.
        Err(Error::Refused(reason)) => {
            plan::end_run(schedule, RunResult::Failed, &reason);
            Ok(())
        }
        Err(passing) => Err(passing),
    }
}

/// The Deployment owns the pod, so that the pod goes with its service and no ReplicaSet adopts it.
fn pod_for(workload: &Value, name: &str) -> Result<Value> {
    let template = one_off::template(workload, &Command::default()).map_err(Status::internal)?;

    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": template.metadata,
        "spec": template.spec});
    pod["metadata"]["name"] = json!(name);
    pod["metadata"]["ownerReferences"] = json!([{
        "apiVersion": DEPLOYMENT.api_version,
        "kind": DEPLOYMENT.name,
        "name": meta::name(workload),
        "uid": meta::uid(workload),
        "controller": true,
        "blockOwnerDeletion": true,
    }]);
    Ok(pod)
}
