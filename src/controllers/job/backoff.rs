//! Delays the new pods of a Job after failures: by 10 seconds, doubling up to 10 minutes.
//!
//! A failure keeps counting after its pod is gone, for example after an eviction. The controller remembers
//! such failures only in memory, as upstream does. After a restart it finds those whose pods still exist.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use super::job_pods::finished_at;
use crate::controllers::common::pods::phase;
use crate::reconcile::{CachedPod, Object};
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::backoff::Backoff;

const POD_BACKOFF: Backoff =
    Backoff { base: Duration::from_secs(10), max: Duration::from_secs(600), jitter: 0.0 };
/// The number of failures at which the delay reaches its maximum.
const FAILURES_MAX: usize = 7;

/// The latest pod failures of one Job since a pod of it last succeeded.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentFailures {
    job_uid: String,
    /// The failures, newest first.
    failures: Vec<Failure>,
}

#[derive(Clone, Debug)]
struct Failure {
    pod_uid: String,
    at: Timestamp,
}

impl RecentFailures {
    /// Returns these failures together with those of `pods`, which are all pods of the Job.
    pub(super) fn updated(
        &self,
        job_uid: &str,
        pods: &[Arc<CachedPod>],
        is_failure: impl Fn(&CachedPod) -> bool,
    ) -> Self {
        // A Job that is created again under its old name starts without failures.
        let known = if self.job_uid == job_uid { self.failures.as_slice() } else { &[] };
        let mut failures = known.to_vec();
        for pod in pods.iter().filter(|pod| is_failure(pod)) {
            if known.iter().all(|failure| failure.pod_uid != pod.uid()) {
                failures.push(Failure { pod_uid: pod.uid().to_owned(), at: finished_at(pod) });
            }
        }

        let succeeded = pods.iter().filter(|pod| phase(pod) == "Succeeded");
        let last_success = succeeded.map(|pod| finished_at(pod)).max();
        failures.retain(|failure| Some(failure.at) > last_success);

        failures.sort_stable_by(|a, b| b.at.cmp(&a.at));
        failures.truncate(FAILURES_MAX);
        failures.shrink_to_fit();
        Self { job_uid: job_uid.to_owned(), failures }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.failures.is_empty()
    }

    /// Returns how long the Job must still wait before it creates pods.
    pub(super) fn remaining(&self, now: Timestamp) -> Duration {
        let Some(last) = self.failures.first() else { return Duration::ZERO };
        remaining_after(last.at, u32::try_from(self.failures.len()).unwrap_or(u32::MAX), now)
    }
}

/// Returns what is left of the delay after a number of failures, the last of which was at `last`.
pub(super) fn remaining_after(last: Timestamp, failures: u32, now: Timestamp) -> Duration {
    let left = (last + POD_BACKOFF.exact(failures)).duration_since(now);
    Duration::try_from(left).unwrap_or(Duration::ZERO)
}
