//! Tells whether a service has stopped, or meets a condition of `depends_on`.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::choice::STARTED;
use crate::model::predicates::is_terminal;
use crate::model::stack::operation::stop_hook_time;
use crate::model::stack::pods::{self, Counts, Health, has_condition};
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::stacks::live::Live;
use crate::stacks::objects::pod_of;
use crate::stacks::stop_marks::has_ended;

pub(super) const HEALTHY: &str = "service_healthy";
pub(super) const COMPLETED: &str = "service_completed_successfully";
/// Kubernetes' default for `terminationGracePeriodSeconds`.
const GRACE_SECONDS: u64 = 30;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Met,
    /// It may still be met. The text says what is in the way, if that is more than time.
    Pending(Option<String>),
    Failed(String),
}

/// Returns the pods of a workload that can run again.
pub(super) fn startable_pods<'a>(live: &'a Live, workload: &Value) -> Vec<&'a Pod> {
    let mut found = live.pods_of_workload(workload);
    found.retain(|pod| !is_terminal(pod));
    found
}

/// Whether none of a service's containers runs, including those of scheduled runs and of pods that are being
/// deleted.
pub(super) fn has_stopped(live: &Live, workload: &Value) -> bool {
    let mut owners = live.one_offs.iter().filter_map(|pod| pod.controller());
    if owners.any(|owner| owner.uid == meta::uid(workload)) {
        return false;
    }

    live.pods_of(workload).iter().all(|pod| {
        let is_unscheduled = pods::should_be_stopped(pod) && pods::node(pod).is_empty();
        pods::is_stopped(pod) || has_ended(pod) || is_unscheduled
    })
}

/// Returns how long a node that answers may take to stop a workload's containers.
pub(super) fn stop_time(workload: &Value, timeout: Option<u32>) -> Duration {
    let template = &workload["spec"]["template"];
    let own = template["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap_or(GRACE_SECONDS);
    let grace = Duration::from_secs(timeout.map_or(own, u64::from));
    grace.saturating_add(stop_hook_time(&pod_of(workload)))
}

/// Whether a pod's container has begun a run since it was last told to.
fn has_started(pod: &Pod) -> bool {
    let has_run =
        pods::is_running(pod) || pods::terminated(pod).is_some() || pods::is_backing_off(pod);
    has_run && !pods::should_be_stopped(pod) && !pods::is_resuming(pod)
}

pub(super) fn verdict(live: &Live, workload: &Value, condition: &str) -> Verdict {
    if live.has_finished(workload) || Counts::of(workload).wanted == 0 {
        return Verdict::Met;
    }

    let all = startable_pods(live, workload);
    let mut resumed =
        all.iter().filter(|pod| !pods::should_be_stopped(pod) && !pods::is_resuming(pod));
    if let Some(failure) = resumed.find_map(|pod| pods::failed_hook(pod)) {
        return Verdict::Failed(format!("has failed: {failure}"));
    }

    let problem = live.pods_of_workload(workload).into_iter().find_map(pods::problem);
    let started = Vec::from_iter(all.iter().copied().filter(|pod| has_started(pod)));
    let has_failed = has_condition(workload, "Failed");

    // After a failed deployment, a pod of its version may never start, while the earlier version serves.
    let is_starting = |pod: &&Pod| !has_started(pod) && pods::problem(pod).is_none();
    if !has_failed && (started.is_empty() || all.iter().any(is_starting)) {
        return Verdict::Pending(problem);
    }

    let is_unhealthy = |pod: &&Pod| pods::health(pod) == Some(Health::Unhealthy);
    let is_healthy = |pod: &&Pod| {
        pods::is_ready(pod) && pods::health(pod).is_none_or(|health| health == Health::Healthy)
    };
    let healthy = started.iter().filter(|pod| is_healthy(pod) || pods::has_completed(pod)).count();

    match condition {
        STARTED => Verdict::Met,
        HEALTHY if healthy as i64 >= Counts::of(workload).wanted => Verdict::Met,
        HEALTHY if started.iter().any(is_unhealthy) => Verdict::Failed("is unhealthy".to_owned()),
        _ if has_failed || started.iter().all(|pod| has_ended(pod)) => {
            Verdict::Failed(problem.unwrap_or_else(|| "has failed".to_owned()))
        }
        _ => Verdict::Pending(problem),
    }
}
