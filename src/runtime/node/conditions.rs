//! The Node's conditions, and the events about their transitions.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::object::time;
use crate::runtime::Kubelet;
use crate::runtime::eviction::Pressure;

/// Upstream's texts for one status of a pressure condition.
struct Wording {
    reason: &'static str,
    message: &'static str,
    event_reason: &'static str,
}

/// Each node pressure condition, with its reasons and messages for the statuses "True" and "False".
const PRESSURES: [(Pressure, Wording, Wording); 3] = [
    (
        Pressure::Memory,
        Wording {
            reason: "KubeletHasInsufficientMemory",
            message: "kubelet has insufficient memory available",
            event_reason: "NodeHasInsufficientMemory",
        },
        Wording {
            reason: "KubeletHasSufficientMemory",
            message: "kubelet has sufficient memory available",
            event_reason: "NodeHasSufficientMemory",
        },
    ),
    (
        Pressure::Disk,
        Wording {
            reason: "KubeletHasDiskPressure",
            message: "kubelet has disk pressure",
            event_reason: "NodeHasDiskPressure",
        },
        Wording {
            reason: "KubeletHasNoDiskPressure",
            message: "kubelet has no disk pressure",
            event_reason: "NodeHasNoDiskPressure",
        },
    ),
    (
        Pressure::Pid,
        Wording {
            reason: "KubeletHasInsufficientPID",
            message: "kubelet has insufficient PID available",
            event_reason: "NodeHasInsufficientPID",
        },
        Wording {
            reason: "KubeletHasSufficientPID",
            message: "kubelet has sufficient PID available",
            event_reason: "NodeHasSufficientPID",
        },
    ),
];

/// Returns the node's current conditions. `health` tells whether the container engine works.
pub(super) fn node_conditions(
    kubelet: &Kubelet,
    node: &Value,
    health: &Result<(), String>,
    not_ready_reason: &str,
    now: Timestamp,
) -> Vec<Value> {
    let known = node["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();

    let mut conditions = Vec::new();
    for (pressure, present, absent) in &PRESSURES {
        let is_present = kubelet.eviction.has_condition(*pressure);
        let (value, Wording { reason, message, .. }) =
            if is_present { ("True", present) } else { ("False", absent) };
        let name = pressure.condition_type();
        conditions.push(build_node_condition(known, name, value, reason, message, now));
    }

    let (value, reason, message) = match health {
        _ if kubelet.shutdown.is_shutting_down() => {
            ("False", "KubeletNotReady", "node is shutting down")
        }
        Ok(()) => ("True", "KubeletReady", "kubelet is posting ready status"),
        Err(error) => ("False", not_ready_reason, error.as_str()),
    };
    conditions.push(build_node_condition(known, "Ready", value, reason, message, now));
    conditions
}

/// Returns the reasons of the events for a change from the old to the new node status.
pub(super) fn transition_events(old: &Value, new: &Value) -> Vec<&'static str> {
    let value = |status: &Value, name: &str| {
        let mut list = status["conditions"].as_array().into_iter().flatten();
        list.find(|one| one["type"] == name).map(|one| one["status"].clone()).unwrap_or_default()
    };

    let mut reasons = Vec::new();
    for (pressure, present, absent) in &PRESSURES {
        let name = pressure.condition_type();
        match (value(old, name) == "True", value(new, name) == "True") {
            (false, true) => reasons.push(present.event_reason),
            (true, false) => reasons.push(absent.event_reason),
            _ => {}
        }
    }

    if value(old, "Ready") != value(new, "Ready") {
        reasons.push(if value(new, "Ready") == "True" { "NodeReady" } else { "NodeNotReady" });
    }
    reasons
}

pub(super) fn build_node_condition(
    known: &[Value],
    name: &str,
    value: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Value {
    let before = known.iter().find(|one| one["type"] == name && one["status"] == value);
    let since = before.and_then(|one| one["lastTransitionTime"].as_str().map(str::to_owned));
    json!({
        "type": name,
        "status": value,
        "reason": reason,
        "message": message,
        "lastHeartbeatTime": time::seconds(now),
        "lastTransitionTime": since.unwrap_or_else(|| time::seconds(now)),
    })
}
