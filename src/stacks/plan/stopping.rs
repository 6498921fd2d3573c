//! Stops workloads in the reverse order of `depends_on`, as `docker compose down` does.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::model::stack::operation::stop_hook_time;
use crate::model::stack::pods;
use crate::object::{Value, meta};
use crate::stacks::live::Live;
use crate::stacks::objects::{DEPENDS_ON, annotation, service_label};

/// A pod that is still there this long after its grace period is on a node that does not answer.
const NODE_PATIENCE: Duration = Duration::from_secs(30);

pub(in crate::stacks) struct Stopping<'a> {
    /// The workloads to delete now.
    pub due: Vec<&'a Value>,
    pub is_done: bool,
}

/// Whether a pod has been deleted, and is worth waiting for.
pub(in crate::stacks) fn is_stopping(pod: &Pod, now: Timestamp) -> bool {
    let end = pod.metadata.deletion_timestamp.as_ref();
    end.is_some_and(|end| now < end.0 + stop_hook_time(pod) + NODE_PATIENCE)
}

/// Whether the containers of a deleted workload have exited. Its dependencies need not wait until the nodes
/// have cleaned up after it.
fn has_ended(workload: &Value, live: &Live) -> bool {
    let has_exited = |pod: &Pod| {
        pod.metadata.deletion_timestamp.is_some()
            && (pods::terminated(pod).is_some() || pods::is_stopped(pod))
    };
    meta::is_deleting(workload) && live.pods_of(workload).into_iter().all(has_exited)
}

/// Returns the next step in stopping these live workloads.
pub(in crate::stacks) fn next<'a>(
    workloads: &[&'a Value],
    live: &Live,
    now: Timestamp,
) -> Stopping<'a> {
    let is_stuck = |workload: &Value| {
        let pods = live.pods_of(workload);
        let is_overdue =
            |pod: &Pod| pod.metadata.deletion_timestamp.is_some() && !is_stopping(pod, now);
        meta::is_deleting(workload) && !pods.is_empty() && pods.into_iter().all(is_overdue)
    };
    let left = Vec::from_iter(workloads.iter().copied().filter(|workload| !is_stuck(workload)));
    let working = left.iter().filter(|workload| !has_ended(workload, live));
    let needed = working.flat_map(|workload| annotation(workload, DEPENDS_ON).split(','));
    let needed = BTreeSet::from_iter(needed);

    // Release 0.4.0 recorded no dependencies, but it created a service only after those that it depends on.
    let created = |workload: &'a Value| meta::text(workload, &["metadata", "creationTimestamp"]);
    let unrecorded =
        left.iter().filter(|workload| workload["metadata"]["annotations"][DEPENDS_ON].is_null());
    let newest_unrecorded = unrecorded.map(|workload| created(workload)).max().unwrap_or("");

    let (stopping, running): (Vec<_>, Vec<_>) =
        left.iter().copied().partition(|workload| meta::is_deleting(workload));
    let mut due = running.clone();
    due.retain(|workload| {
        !needed.contains(service_label(workload)) && created(workload) >= newest_unrecorded
    });

    // Services from different revisions can depend on each other in a circle.
    if due.is_empty() && stopping.is_empty() {
        due = running;
    }
    Stopping { due, is_done: left.is_empty() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::annotations::SERVICE_LABEL;
    use crate::reconcile::Object;

    #[test]
    fn a_dependency_stops_once_the_containers_that_need_it_have_exited() {
        let time = "2027-01-01T00:00:00Z";
        let workload = |name: &str, needs: &str| {
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name,
                "labels": {SERVICE_LABEL: name}, "annotations": {DEPENDS_ON: needs}}})
        };
        let mut workloads = [workload("db", ""), workload("web", "db")];
        workloads[1]["metadata"]["deletionTimestamp"] = json!(time);

        let exited = json!({"terminated": {"exitCode": 1}});
        for (state, deleted, is_due) in [
            (json!({"running": {}}), Some(time), false),
            (exited.clone(), None, false),
            (exited, Some(time), true),
        ] {
            let pod = json!({
                "metadata": {"labels": {SERVICE_LABEL: "web"}, "deletionTimestamp": deleted},
                "status": {"containerStatuses": [{"state": state}]}});
            let live = Live::of(&workloads, vec![Pod::from_value(pod).unwrap()]);

            let stopping = next(&Vec::from_iter(live.workloads()), &live, time.parse().unwrap());
            assert_eq!((stopping.due.len(), stopping.is_done), (usize::from(is_due), false));
        }
    }
}
