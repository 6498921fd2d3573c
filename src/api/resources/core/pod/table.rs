//! The `kubectl get pods` columns, including the computed STATUS and RESTARTS.
//!
//! STATUS is computed by upstream's rules in upstream's order, because later rules override earlier ones
//! and scripts match the resulting strings.

use jiff::Timestamp;

use crate::api::kind::{Column, age, human_duration};
use crate::api::resources::columns::{
    AGE, condition_status, integer_at, list_at, or_placeholder, string_column, wide_column,
};
use crate::object::{Value, meta};

/// The columns of `kubectl get pods` that follow the Name column.
pub(super) const COLUMNS: &[Column] = &[
    string_column("Ready"),
    string_column("Status"),
    string_column("Restarts"),
    AGE,
    wide_column("IP"),
    wide_column("Node"),
    wide_column("Nominated Node"),
    wide_column("Readiness Gates"),
];

/// Returns the cells of a pod's row in `kubectl get pods`.
pub(super) fn table_cells(pod: &Value, now: Timestamp) -> Vec<Value> {
    let summary = PodStatusSummary::from_pod(pod);
    let ip = list_at(pod, &["status", "podIPs"]).first().map_or("", |ip| meta::text(ip, &["ip"]));
    vec![
        format!("{}/{}", summary.ready, summary.containers).into(),
        summary.reason.as_str().into(),
        summary.restarts_cell(now).into(),
        age(pod, now).into(),
        or_placeholder(ip, "<none>").into(),
        or_placeholder(meta::text(pod, &["spec", "nodeName"]), "<none>").into(),
        or_placeholder(meta::text(pod, &["status", "nominatedNodeName"]), "<none>").into(),
        readiness_gates_cell(pod).into(),
    ]
}

#[derive(Default)]
struct RestartStats {
    count: i64,
    last: Option<Timestamp>,
}

impl RestartStats {
    fn add(&mut self, status: &Value) {
        self.count += integer_at(status, &["restartCount"]);
        let terminated = meta::text(status, &["lastState", "terminated", "finishedAt"]);
        self.last = self.last.max(crate::object::time::parse(terminated));
    }
}

struct PodStatusSummary {
    ready: usize,
    containers: usize,
    reason: String,
    restarts: RestartStats,
}

impl PodStatusSummary {
    fn from_pod(pod: &Value) -> Self {
        let phase = meta::text(pod, &["status", "phase"]);
        let mut summary = Self {
            ready: 0,
            containers: list_at(pod, &["spec", "containers"]).len(),
            reason: or_placeholder(meta::text(pod, &["status", "reason"]), phase).to_owned(),
            restarts: RestartStats::default(),
        };

        let gated = list_at(pod, &["status", "conditions"]).iter().any(|condition| {
            meta::text(condition, &["type"]) == "PodScheduled"
                && meta::text(condition, &["reason"]) == "SchedulingGated"
        });
        if gated {
            "SchedulingGated".clone_into(&mut summary.reason);
        }

        let mut sidecars = RestartStats::default();
        let initializing = summary.add_init_containers(pod, &mut sidecars);
        if !initializing || condition_status(pod, "Initialized") == "True" {
            summary.restarts = sidecars;
            summary.add_containers(pod);
        }

        if meta::is_deleting(pod) {
            if meta::text(pod, &["status", "reason"]) == "NodeLost" {
                "Unknown".clone_into(&mut summary.reason);
            } else if !matches!(phase, "Failed" | "Succeeded") {
                "Terminating".clone_into(&mut summary.reason);
            }
        }

        summary
    }

    /// Summarizes init containers up to the first incomplete one. Returns whether the pod is still
    /// initializing.
    fn add_init_containers(&mut self, pod: &Value, sidecars: &mut RestartStats) -> bool {
        let specs = list_at(pod, &["spec", "initContainers"]);
        let restarts = |spec: &Value| meta::text(spec, &["restartPolicy"]) == "Always";
        self.containers += specs.iter().filter(|spec| restarts(spec)).count();

        let statuses = list_at(pod, &["status", "initContainerStatuses"]);
        for (at, status) in statuses.iter().enumerate() {
            self.restarts.add(status);
            let name = meta::text(status, &["name"]);
            let spec = specs.iter().find(|spec| meta::text(spec, &["name"]) == name);
            let sidecar = spec.is_some_and(restarts);
            if sidecar {
                sidecars.add(status);
            }

            let terminated = meta::at(status, &["state", "terminated"]);
            if terminated.is_some_and(|terminated| integer_at(terminated, &["exitCode"]) == 0) {
                continue;
            }
            if sidecar && is_status_field_true(status, "started") {
                self.ready += usize::from(is_status_field_true(status, "ready"));
                continue;
            }

            let waiting = meta::text(status, &["state", "waiting", "reason"]);
            self.reason = match terminated {
                Some(terminated) => format!("Init:{}", termination_reason(terminated)),
                None if !matches!(waiting, "" | "PodInitializing") => format!("Init:{waiting}"),
                None => format!("Init:{at}/{}", specs.len()),
            };
            return true;
        }
        false
    }

    fn add_containers(&mut self, pod: &Value) {
        let mut running = false;
        let mut error = None;
        for status in list_at(pod, &["status", "containerStatuses"]).iter().rev() {
            self.restarts.add(status);
            let waiting = meta::text(status, &["state", "waiting", "reason"]);
            let terminated = meta::at(status, &["state", "terminated"]);
            if !waiting.is_empty() {
                waiting.clone_into(&mut self.reason);
            } else if let Some(terminated) = terminated {
                self.reason = termination_reason(terminated);
                if integer_at(terminated, &["exitCode"]) != 0 {
                    error = Some(self.reason.clone());
                }
            } else if is_status_field_true(status, "ready")
                && meta::at(status, &["state", "running"]).is_some()
            {
                running = true;
                self.ready += 1;
            }
        }

        if self.reason == "Completed" {
            if running && condition_status(pod, "Ready") == "True" {
                "Running".clone_into(&mut self.reason);
            } else if let Some(error) = error {
                self.reason = error;
            } else if running {
                "NotReady".clone_into(&mut self.reason);
            }
        }
    }

    fn restarts_cell(&self, now: Timestamp) -> String {
        let count = self.restarts.count;
        match self.restarts.last.filter(|_| count != 0) {
            Some(last) => {
                let since = human_duration(now.as_second() - last.as_second());
                format!("{count} ({since} ago)")
            }
            None => count.to_string(),
        }
    }
}

fn is_status_field_true(status: &Value, member: &str) -> bool {
    status.get(member) == Some(&Value::Bool(true))
}

/// Returns a terminated container's reason, or else its signal or exit code.
fn termination_reason(terminated: &Value) -> String {
    let reason = meta::text(terminated, &["reason"]);
    let signal = integer_at(terminated, &["signal"]);
    match (reason, signal) {
        ("", 0) => format!("ExitCode:{}", integer_at(terminated, &["exitCode"])),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

fn readiness_gates_cell(pod: &Value) -> String {
    let gates = list_at(pod, &["spec", "readinessGates"]);
    if gates.is_empty() {
        return "<none>".to_owned();
    }
    let passed = gates
        .iter()
        .filter(|gate| condition_status(pod, meta::text(gate, &["conditionType"])) == "True");
    format!("{}/{}", passed.count(), gates.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ready_status_restarts(pod: Value) -> [String; 3] {
        let now = "2026-01-01T00:10:00Z".parse().unwrap();
        let cells = table_cells(&pod, now);
        [0, 1, 2].map(|at| cells[at].as_str().unwrap().to_owned())
    }

    fn pod_with_statuses(statuses: Value, more: Value) -> Value {
        let mut status = json!({"phase": "Running", "containerStatuses": statuses});
        status.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}],
                        "initContainers": [{"name": "i"}, {"name": "j"}]}, "status": status})
    }

    #[test]
    fn status_column_matches_kubectl() {
        let up = json!({"name": "a", "ready": true, "state": {"running": {}}});
        let done = json!({"name": "b", "state": {"terminated": {"reason": "Completed"}}});
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        assert_eq!(
            ready_status_restarts(pod_with_statuses(json!([up, done]), ready)),
            ["1/2", "Running", "0"]
        );
        assert_eq!(
            ready_status_restarts(pod_with_statuses(json!([up, done]), json!({}))),
            ["1/2", "NotReady", "0"]
        );
        assert_eq!(
            ready_status_restarts(pod_with_statuses(json!([done]), json!({}))),
            ["0/2", "Completed", "0"]
        );
        let crash = json!({"name": "a", "restartCount": 3,
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"finishedAt": "2026-01-01T00:05:00Z"}}});
        assert_eq!(
            ready_status_restarts(pod_with_statuses(json!([crash]), json!({}))),
            ["0/2", "CrashLoopBackOff", "3 (5m ago)"]
        );
        let init = json!({"phase": "Pending", "initContainerStatuses": [
            {"name": "i", "state": {"terminated": {"exitCode": 0}}},
            {"name": "j", "state": {"running": {}}}]});
        assert_eq!(
            ready_status_restarts(pod_with_statuses(json!([]), init)),
            ["0/2", "Init:1/2", "0"]
        );
        let mut deleting = pod_with_statuses(json!([up]), json!({}));
        deleting["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert_eq!(ready_status_restarts(deleting), ["1/2", "Terminating", "0"]);
    }
}
