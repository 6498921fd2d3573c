//! Detects nodes that have stopped sending heartbeats, and builds their `Unknown` conditions.
//!
//! A heartbeat is any change of the Lease's renew time or the status heartbeat time. It is timed by the
//! local clock when it is observed, because node clocks may be wrong.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::reconcile::Object;

/// How long a node may go without a heartbeat (upstream's `--node-monitor-grace-period`).
const GRACE: Duration = Duration::from_secs(50);
/// How long a new node may take to post its first status (`--node-startup-grace-period`).
const STARTUP_GRACE: Duration = Duration::from_secs(60);
/// The conditions that are set to `Unknown` on an unresponsive node.
const MONITORED_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// Returns the node's condition of this type.
pub fn find_node_condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}

#[derive(PartialEq)]
struct Heartbeat {
    uid: String,
    heartbeat: Option<Timestamp>,
    renewed: Option<Timestamp>,
}

/// The last heartbeat of each node and when it was observed. It is in memory only, so after a restart
/// every node gets a full grace period.
#[derive(Default)]
pub struct Health {
    nodes: HashMap<String, (Heartbeat, Duration)>,
}

impl Health {
    /// Records the node's heartbeat and returns whether its grace period has expired. `now` is monotonic.
    pub fn is_unresponsive(&mut self, node: &Node, lease: Option<&Lease>, now: Duration) -> bool {
        let ready = find_node_condition(node, "Ready");
        let renewed = lease.and_then(|lease| lease.spec.as_ref()?.renew_time.as_ref());
        let current = Heartbeat {
            uid: node.uid().to_owned(),
            heartbeat: ready.and_then(|it| it.last_heartbeat_time.as_ref()).map(|time| time.0),
            renewed: renewed.map(|time| time.0),
        };

        let grace = if ready.is_some() { GRACE } else { STARTUP_GRACE };
        match self.nodes.get(node.name()) {
            Some((known, observed_at)) if *known == current => {
                now.saturating_sub(*observed_at) > grace
            }
            _ => {
                self.nodes.insert(node.name().to_owned(), (current, now));
                false
            }
        }
    }

    /// Forgets the heartbeats of deleted nodes.
    pub fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.nodes.retain(|name, _| exists(name));
    }

    /// Restarts every node's grace period. Used after all nodes were down, which usually means that the
    /// control plane was partitioned.
    pub fn reset_grace_periods(&mut self, now: Duration) {
        self.nodes.values_mut().for_each(|(_, observed_at)| *observed_at = now);
    }
}

/// The new conditions of an unresponsive node; `None` if Ready is already `Unknown`.
pub fn unknown_conditions(node: &Node, now: Timestamp) -> Option<Vec<NodeCondition>> {
    if find_node_condition(node, "Ready").is_some_and(|ready| ready.status == "Unknown") {
        return None;
    }

    let present = node.status.as_ref().and_then(|status| status.conditions.clone());
    let mut conditions = present.unwrap_or_default();
    for kind in MONITORED_CONDITIONS {
        let unknown = |reason: &str, message: &str, heartbeat| NodeCondition {
            type_: kind.to_owned(),
            status: "Unknown".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_heartbeat_time: heartbeat,
            last_transition_time: Some(Time(now)),
        };
        match conditions.iter_mut().find(|condition| condition.type_ == kind) {
            Some(known) if known.status != "Unknown" => {
                let heartbeat = known.last_heartbeat_time.take();
                let text = "Kubelet stopped posting node status.";
                *known = unknown("NodeStatusUnknown", text, heartbeat);
            }
            Some(_) => {}
            None => {
                let created = node.metadata.creation_timestamp.clone();
                let text = "Kubelet never posted node status.";
                conditions.push(unknown("NodeStatusNeverUpdated", text, created));
            }
        }
    }
    Some(conditions)
}
