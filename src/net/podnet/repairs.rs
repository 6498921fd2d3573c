//! Tells the operator what was restored on the host, and what cannot be.
//!
//! A program that keeps undoing a repair causes a bounded number of events and log lines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;

use crate::net::config::NetworkConfig;
use crate::reconcile::{EventType, Recorder, job_events};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// The pause after a repair. It limits the cost of a contest with another program.
pub(in crate::net) const REPAIR_PAUSE: Duration = Duration::from_secs(1);
/// The least time between two warnings in the log. The recorder has a limit of its own.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What a check has restored, such as "the routes to Services". No entry names a single pod or node, so
/// that a repeated repair is a repeated event.
pub(in crate::net) type Restored = BTreeSet<&'static str>;

/// The reports of one node. Clones share them.
#[derive(Clone)]
pub(in crate::net) struct Repairs {
    recorder: Recorder,
    node: ObjectReference,
    logged_at: Arc<Mutex<Option<Instant>>>,
    failure: Arc<Mutex<Option<String>>>,
}

impl Repairs {
    pub(in crate::net) fn start(config: &NetworkConfig, tasks: &Tasks, clock: SharedClock) -> Self {
        let name = &config.node_name;
        Self {
            recorder: Recorder::new(config.client.clone(), clock, tasks, "clusterd", name),
            node: job_events::node_reference(name),
            logged_at: Arc::default(),
            failure: Arc::default(),
        }
    }

    /// Records an event, unless nothing was restored.
    pub(in crate::net) fn report(&self, restored: &Restored) {
        if restored.is_empty() {
            return;
        }

        let parts = Vec::from_iter(restored.iter().copied()).join(", ");
        let message = format!(
            "Restored {parts} after a change on the host. If this recurs, check the settings of \
             its network manager and /etc/sysctl.d"
        );

        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            tracing::warn!("{message}");
        }
        self.recorder.event(&self.node, EventType::Warning, "HostNetworkRepaired", message);
    }

    /// Returns why something that all pods of this host need cannot be restored.
    pub(in crate::net) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub(in crate::net) fn set_failure(&self, failure: Option<String>) {
        *self.failure.lock() = failure;
    }
}
