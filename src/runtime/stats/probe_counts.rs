//! Counts the results of probes, for `/metrics/probes`.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::reconcile::Object;
use crate::runtime::worker::probes::{Outcome, ProbeKind, ProbeTarget};

/// The labels of a probe counter: container, probe kind and result.
type Series = (String, ProbeKind, &'static str);

/// Probe counts by pod uid.
#[derive(Default)]
pub(crate) struct ProbeCounts(pub(super) Mutex<BTreeMap<String, BTreeMap<Series, u64>>>);

impl ProbeCounts {
    /// Increments the counter for one probe result.
    pub(in crate::runtime) fn record(
        &self,
        subject: &ProbeTarget,
        kind: ProbeKind,
        outcome: &Outcome,
    ) {
        let result = match outcome {
            Outcome::Success => "successful",
            Outcome::Failure(_) => "failed",
            Outcome::Error(_) => "unknown",
        };
        let mut pods = self.0.lock();
        let pod = pods.entry(subject.model.pod.uid().to_owned()).or_default();
        *pod.entry((subject.unit.name().to_owned(), kind, result)).or_default() += 1;
    }

    /// Drops the probe metrics of a pod that has left the node.
    pub(in crate::runtime) fn remove_pod_series(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}
