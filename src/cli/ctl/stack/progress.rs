//! Derives the state of a service from its workload and pods. Pure functions.

use super::containers::exit_code_if_final;
use crate::cli::ctl::view::pod::{ContainerStatus, Pod};
use crate::cli::ctl::view::workload::Workload;
use crate::cli::ctl::view::{self, Condition};
use crate::object::Value;
use crate::object::rollout::{AUTO_ROLLBACK, ROLLED_BACK};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No container runs.
    Starting,
    /// A container runs, but not all are up to date and healthy.
    Started,
    /// The update is overdue, and is about to be rolled back if there is an earlier revision.
    Overdue,
    /// All containers are up to date and healthy.
    Ready,
    Completed,
    Failed,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub phase: Phase,
    pub text: String,
}

pub(super) fn condition<'a>(workload: &'a Workload, name: &str) -> Option<&'a Condition> {
    view::condition(&workload.status.conditions, name)
}

pub(super) fn is_true(conditions: &[Condition], name: &str) -> bool {
    view::condition(conditions, name).is_some_and(|condition| condition.status == "True")
}

/// The numbers of a workload's pods.
pub(super) struct Counts {
    pub wanted: i64,
    pub updated: i64,
    pub available: i64,
    pub present: i64,
}

impl Counts {
    pub(super) fn of(workload: &Workload) -> Self {
        let Workload { spec, status, .. } = workload;

        match workload.kind.as_str() {
            "DaemonSet" => Self {
                wanted: status.desired_number_scheduled,
                updated: status.updated_number_scheduled,
                available: status.number_available,
                present: status.desired_number_scheduled,
            },
            "Job" => {
                let wanted = spec.completions.unwrap_or(1);
                let available = status.ready + status.succeeded;
                Self { wanted, updated: wanted, available, present: wanted }
            }
            _ => Self {
                wanted: spec.replicas.unwrap_or(1),
                updated: status.updated_replicas,
                available: status.available_replicas,
                present: status.replicas,
            },
        }
    }
}

/// Whether all pods of a workload are up to date and available, or have completed.
pub(crate) fn is_ready(workload: &Value) -> bool {
    let workload = view::read(workload);
    let Counts { wanted, updated, available, present } = Counts::of(&workload);
    is_observed(&workload) && updated >= wanted && present <= updated && available >= wanted
}

pub(super) fn is_observed(workload: &Workload) -> bool {
    workload.kind == "Job"
        || workload.status.observed_generation >= Some(workload.metadata.generation)
}

/// Returns the state of the `live` workload. `applied` is the server's response to its deployment.
pub(crate) fn state(applied: &Value, live: &Value, pods: &[&Value]) -> State {
    let is_ready = is_ready(live);
    let applied: &Workload = &view::read(applied);
    let live: &Workload = &view::read(live);
    let mut pods: Vec<Pod> = pods.iter().map(|pod| view::read(pod)).collect();
    pods.retain(|pod| !pod.metadata.is_deleting());

    let refusal = condition(live, "ReplicaFailure").map(|failure| failure.message.clone());
    let problem = pods.iter().find_map(problem).or(refusal.filter(|text| !text.is_empty()));
    let with_problem = |phase, text: &str| match &problem {
        Some(problem) => State { phase, text: format!("{text}: {problem}") },
        None => State { phase, text: text.to_owned() },
    };

    let rollback = live.metadata.annotation(ROLLED_BACK);
    if !rollback.is_empty() && rollback != applied.metadata.annotation(ROLLED_BACK) {
        return State { phase: Phase::Failed, text: rollback.to_owned() };
    }
    if is_true(&live.status.conditions, "Complete") {
        return State { phase: Phase::Completed, text: "completed".to_owned() };
    }
    if is_true(&live.status.conditions, "Failed") {
        return with_problem(Phase::Failed, "failed");
    }

    let Counts { wanted, updated, available, present } = Counts::of(live);
    if is_ready {
        return State { phase: Phase::Ready, text: format!("{wanted}/{wanted} ready") };
    }

    // The failure of an earlier update stays in the status until the new one makes progress.
    let progressing = condition(live, "Progressing");
    let is_earlier = !is_observed(applied) && progressing == condition(applied, "Progressing");
    let is_overdue = progressing.is_some_and(|it| it.reason == "ProgressDeadlineExceeded");
    if is_observed(live) && !is_earlier && is_overdue {
        let rolls_back = live.metadata.annotation(AUTO_ROLLBACK) == "true";
        let phase = if rolls_back { Phase::Overdue } else { Phase::Failed };
        return with_problem(phase, "made no progress in time");
    }

    let has_run =
        pods.iter().any(|pod| matches!(pod.status.phase.as_str(), "Running" | "Succeeded"));
    let text = match present > updated {
        true => format!("{updated}/{wanted} updated"),
        false if is_observed(live) => format!("{available}/{wanted} ready"),
        false => "applied".to_owned(),
    };
    with_problem(if has_run { Phase::Started } else { Phase::Starting }, &text)
}

fn has_completed(pod: &Pod) -> bool {
    pod.status.phase == "Succeeded" || exit_code_if_final(pod) == Some(0)
}

/// Returns what keeps a pod from running, if it is more than time.
fn problem(pod: &Pod) -> Option<String> {
    let unknown = ContainerStatus::default();
    let container = pod.status.container_statuses.first().unwrap_or(&unknown);
    let waiting = &container.state.waiting;
    let reason = waiting.reason.as_str();
    let state = if reason == "CrashLoopBackOff" { &container.last_state } else { &container.state };
    let exit_code = state.terminated.as_ref().and_then(|terminated| terminated.exit_code);
    let unscheduled =
        view::condition(&pod.status.conditions, "PodScheduled").filter(|it| it.status == "False");

    Some(match (exit_code, reason) {
        (Some(0), _) if has_completed(pod) => return None,
        (Some(0), _) => "exited with code 0; if it runs once, set restart: \"no\"".to_owned(),
        (Some(code), _) => format!("exited with code {code}"),
        (_, "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull") => {
            format!("cannot get the image {}", pod.first_image())
        }
        _ if pod.status.phase == "Failed" => pod.status.message.clone(),
        _ if unscheduled.is_some() => unscheduled?.message.clone(),
        (_, "" | "ContainerCreating" | "PodInitializing") => return None,
        _ => format!("{reason}: {}", waiting.message),
    })
}

/// Describes a pod for `stack ps`.
pub(crate) fn pod_status(pod: &Pod) -> String {
    let is_ready = is_true(&pod.status.conditions, "Ready");
    match (pod.status.phase.as_str(), problem(pod)) {
        _ if pod.metadata.is_deleting() => "Terminating".to_owned(),
        (_, Some(problem)) => format!("Not running: {problem}"),
        _ if has_completed(pod) => "Completed".to_owned(),
        ("Running", _) if is_ready => "Running".to_owned(),
        _ => "Starting".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn deployment(status: Value) -> Value {
        let mut deployment = json!({"kind": "Deployment", "metadata": {"generation": 2},
            "spec": {"replicas": 2}, "status": status});
        deployment["status"]["observedGeneration"] = json!(2);
        deployment
    }

    #[test]
    fn an_update_is_ready_when_no_old_pod_is_left() {
        let status =
            |present| json!({"replicas": present, "updatedReplicas": 2, "availableReplicas": 2});
        let running = json!({"status": {"phase": "Running"}});
        let phase = |live: &Value| state(live, live, &[&running]).phase;
        assert_eq!(phase(&deployment(status(3))), Phase::Started);
        let mut live = deployment(status(2));
        assert_eq!(phase(&live), Phase::Ready);
        live["metadata"]["generation"] = json!(3);
        assert_eq!(phase(&live), Phase::Started, "the status describes the previous spec");
    }

    #[test]
    fn only_a_new_rollback_fails_a_service() {
        let applied =
            deployment(json!({"replicas": 2, "updatedReplicas": 2, "availableReplicas": 2}));
        let mut live = applied.clone();
        live["metadata"]["annotations"][ROLLED_BACK] = json!("Rolled back.");
        let failed = State { phase: Phase::Failed, text: "Rolled back.".to_owned() };
        assert_eq!(state(&applied, &live, &[]), failed);
        assert_eq!(state(&live, &live, &[]).phase, Phase::Ready);
    }

    #[test]
    fn the_deadline_of_an_earlier_update_does_not_fail_the_next() {
        let failed = |time: &str| {
            deployment(json!({"conditions": [{"type": "Progressing", "lastUpdateTime": time,
                "reason": "ProgressDeadlineExceeded"}]}))
        };
        let (live, mut applied) = (failed("1"), failed("1"));
        assert_eq!(state(&applied, &live, &[]).phase, Phase::Failed, "nothing was changed");
        applied["status"]["observedGeneration"] = json!(1);
        assert_eq!(state(&applied, &live, &[]).phase, Phase::Starting);
        assert_eq!(state(&applied, &failed("2"), &[]).phase, Phase::Failed);
    }

    #[test]
    fn the_problem_of_a_pod_is_named() {
        let pod = json!({"spec": {"containers": [{"image": "app:bad"}]}, "status":
            {"containerStatuses": [{"state": {"waiting": {"reason": "ImagePullBackOff"}}}]}});
        let live = deployment(json!({"replicas": 3, "updatedReplicas": 1}));
        assert_eq!(state(&live, &live, &[&pod]).text, "1/2 updated: cannot get the image app:bad");
        let pod = json!({"status": {"phase": "Failed",
            "containerStatuses": [{"state": {"terminated": {"exitCode": 3}}}]}});
        let job = json!({"kind": "Job",
            "status": {"conditions": [{"type": "Failed", "status": "True"}]}});
        let failed = State { phase: Phase::Failed, text: "failed: exited with code 3".to_owned() };
        assert_eq!(state(&job, &job, &[&pod]), failed);
    }
}
