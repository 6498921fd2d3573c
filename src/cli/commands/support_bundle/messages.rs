//! Keeps the output of helm, hooks and probes out of a support bundle, whichever release has stored it.
//!
//! An event keeps its message only if its reason is listed here, so a new feature or another controller
//! cannot add such output by oversight.

use serde_json::{Map, Value};

pub(super) const REDACTED: &str = "REDACTED";

/// The reasons of events that never quote helm, a hook or a container.
const REASONS_WITHOUT_OUTPUT: &[&str] = &[
    "AddressAnnounced",
    "AddressNotUsable",
    "AllocationFailed",
    "BackOff",
    "BackoffLimitExceeded",
    "CIDRNotAvailable",
    "Completed",
    "Created",
    "DeadlineExceeded",
    "Evicted",
    "EvictionThresholdMet",
    "Failed",
    "FailedAttachVolume",
    "FailedBinding",
    "FailedCreate",
    "FailedCreatePodSandBox",
    "FailedKillPod",
    "FailedMount",
    "FailedScheduling",
    "FailedUnMount",
    "FreeDiskSpaceFailed",
    "Killing",
    "NetworkNotReady",
    "NodeNotReady",
    "Preempted",
    "ProvisioningFailed",
    "Pulled",
    "Pulling",
    "ScalingReplicaSet",
    "Scheduled",
    "SecretNotFound",
    "ServiceNotFound",
    "Started",
    "SuccessfulCreate",
    "SuccessfulDelete",
    "SuccessfulRescale",
    "SyncLoadBalancerFailed",
    "TaintManagerEviction",
    "UnsupportedDocker",
    "WaitingForVolume",
];

/// What may be told of a failed probe. A command's output can look like the node's own words, so the
/// message is rebuilt from these.
const PROBE_PHRASES: &[&str] = &[
    "Liveness probe failed",
    "Readiness probe failed",
    "Startup probe failed",
    "HTTP probe failed with statuscode",
    "command timed out",
    "connection refused",
    "connection reset",
    "deadline exceeded",
    "i/o timeout",
    "no route to host",
];

/// In release 0.2.0, a container that waits for this reason has the hook's output as its message.
const POST_START_ERROR: &str = "PostStartHookError";
/// What marks the debug records of release 0.2.0 that have a hook's output.
const HOOK_RECORDS: [&str; 2] = ["preStop hook failed", POST_START_ERROR];

/// Replaces the message of an event or of a container's state, unless it is known to be harmless.
pub(super) fn remove_output(fields: &mut Map<String, Value>) {
    let Some(message) = fields.get("message").and_then(Value::as_str) else { return };
    let reason = fields.get("reason").and_then(Value::as_str).unwrap_or_default();
    let is_event = fields.contains_key("involvedObject");

    let mut kept = match reason {
        "Unhealthy" => PROBE_PHRASES.iter().copied().filter(|it| message.contains(it)).collect(),
        POST_START_ERROR => Vec::new(),
        _ if is_event && !REASONS_WITHOUT_OUTPUT.contains(&reason) => Vec::new(),
        _ => return,
    };

    kept.push(REDACTED);
    fields.insert("message".to_owned(), kept.join(": ").into());
}

/// Output can span lines, so a record lasts until the next line that names one of our modules.
pub(super) fn without_hook_records(log: &str) -> String {
    let mut kept = String::new();
    let mut is_in_record = false;

    for line in log.split_inclusive('\n') {
        is_in_record = HOOK_RECORDS.iter().any(|mark| line.contains(mark))
            || (is_in_record && !line.contains("clusterd::"));
        if !is_in_record {
            kept.push_str(line);
        }
    }
    kept
}
