//! Derives the state of a service from its workload and pods. Pure functions.

use super::containers::final_exit_code;
use super::{annotation, items, kind};
use crate::object::rollout::{AUTO_ROLLBACK, ROLLED_BACK};
use crate::object::{Value, meta};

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

pub(super) fn condition<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut conditions = items(&object["status"]["conditions"]).iter();
    conditions.find(|condition| condition["type"] == name).unwrap_or(&Value::Null)
}

/// Returns the numbers of pods that are wanted, up to date, available and present.
pub(super) fn counts(workload: &Value) -> [i64; 4] {
    let status = |field: &str| workload["status"][field].as_i64().unwrap_or(0);
    let spec = |field: &str| workload["spec"][field].as_i64().unwrap_or(1);
    match kind(workload) {
        "DaemonSet" => {
            let fields = ["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"];
            let [wanted, updated, available] = fields.map(status);
            [wanted, updated, available, wanted]
        }
        "Job" => {
            let wanted = spec("completions");
            [wanted, wanted, status("ready") + status("succeeded"), wanted]
        }
        _ => {
            let fields = ["updatedReplicas", "availableReplicas", "replicas"];
            let [updated, available, present] = fields.map(status);
            [spec("replicas"), updated, available, present]
        }
    }
}

/// Whether all pods of a workload are up to date and available, or have completed.
pub(crate) fn is_ready(workload: &Value) -> bool {
    let [wanted, updated, available, present] = counts(workload);
    is_observed(workload) && updated >= wanted && present <= updated && available >= wanted
}

pub(super) fn is_observed(workload: &Value) -> bool {
    kind(workload) == "Job"
        || workload["status"]["observedGeneration"].as_i64() >= Some(meta::generation(workload))
}

/// Returns the state of the `live` workload. `applied` is the server's response to its deployment.
pub(crate) fn state(applied: &Value, live: &Value, pods: &[&Value]) -> State {
    let pods = || pods.iter().filter(|pod| !meta::is_deleting(pod));
    let refusal = Some(meta::text(condition(live, "ReplicaFailure"), &["message"]));
    let refusal = refusal.filter(|text| !text.is_empty()).map(str::to_owned);
    let problem = pods().find_map(|pod| problem(pod)).or(refusal);
    let with_problem = |phase, text: &str| match &problem {
        Some(problem) => State { phase, text: format!("{text}: {problem}") },
        None => State { phase, text: text.to_owned() },
    };
    let rollback = annotation(live, ROLLED_BACK);
    if !rollback.is_empty() && rollback != annotation(applied, ROLLED_BACK) {
        return State { phase: Phase::Failed, text: rollback.to_owned() };
    }
    if condition(live, "Complete")["status"] == "True" {
        return State { phase: Phase::Completed, text: "completed".to_owned() };
    }
    if condition(live, "Failed")["status"] == "True" {
        return with_problem(Phase::Failed, "failed");
    }
    let [wanted, updated, available, present] = counts(live);
    if is_ready(live) {
        return State { phase: Phase::Ready, text: format!("{wanted}/{wanted} ready") };
    }
    // The failure of an earlier update stays in the status until the new one makes progress.
    let progressing = condition(live, "Progressing");
    let is_earlier = !is_observed(applied) && progressing == condition(applied, "Progressing");
    if is_observed(live) && !is_earlier && progressing["reason"] == "ProgressDeadlineExceeded" {
        let rolls_back = annotation(live, AUTO_ROLLBACK) == "true";
        let phase = if rolls_back { Phase::Overdue } else { Phase::Failed };
        return with_problem(phase, "made no progress in time");
    }
    let has_run = pods().any(|pod| matches!(pod_phase(pod), "Running" | "Succeeded"));
    let text = match present > updated {
        true => format!("{updated}/{wanted} updated"),
        false if is_observed(live) => format!("{available}/{wanted} ready"),
        false => "applied".to_owned(),
    };
    with_problem(if has_run { Phase::Started } else { Phase::Starting }, &text)
}

fn pod_phase(pod: &Value) -> &str {
    meta::text(pod, &["status", "phase"])
}

fn has_completed(pod: &Value) -> bool {
    pod_phase(pod) == "Succeeded" || final_exit_code(pod) == Some(0)
}

/// Returns what keeps a pod from running, if it is more than time.
fn problem(pod: &Value) -> Option<String> {
    let container = &pod["status"]["containerStatuses"][0];
    let waiting = &container["state"]["waiting"];
    let reason = meta::text(waiting, &["reason"]);
    let state = if reason == "CrashLoopBackOff" { "lastState" } else { "state" };
    let exit_code = container[state]["terminated"]["exitCode"].as_i64();
    let scheduled = condition(pod, "PodScheduled");
    Some(match (exit_code, reason) {
        (Some(0), _) if has_completed(pod) => return None,
        (Some(0), _) => "exited with code 0; if it runs once, set restart: \"no\"".to_owned(),
        (Some(code), _) => format!("exited with code {code}"),
        (_, "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull") => {
            let image = meta::text(&pod["spec"]["containers"][0], &["image"]);
            format!("cannot get the image {image}")
        }
        _ if pod_phase(pod) == "Failed" => meta::text(pod, &["status", "message"]).to_owned(),
        _ if scheduled["status"] == "False" => meta::text(scheduled, &["message"]).to_owned(),
        (_, "" | "ContainerCreating" | "PodInitializing") => return None,
        _ => format!("{reason}: {}", meta::text(waiting, &["message"])),
    })
}

/// Describes a pod for `stack ps`.
pub(crate) fn pod_status(pod: &Value) -> String {
    let is_ready = condition(pod, "Ready")["status"] == "True";
    match (pod_phase(pod), problem(pod)) {
        _ if meta::is_deleting(pod) => "Terminating".to_owned(),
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
