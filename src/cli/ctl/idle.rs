//! Restarts, in a restore or a migration, the workloads that an autoscaler has scaled to zero.
//!
//! Only the autoscaler's status shows that the autoscaler, and not a person, has stopped a workload. Both
//! commands drop the status, so the workload would stay stopped. With one replica, the autoscaler takes
//! charge again.

use crate::object::{Value, meta};

/// Gives the manifest one replica if an autoscaler among `originals` keeps it at zero.
pub(super) fn wake<'a>(manifest: &mut Value, mut originals: impl Iterator<Item = &'a Value>) {
    let is_at_zero = meta::at(manifest, &["spec", "replicas"]).and_then(Value::as_i64) == Some(0);
    if is_at_zero && originals.any(|original| has_stopped(original, manifest)) {
        meta::set(manifest, &["spec", "replicas"], 1);
    }
}

fn has_stopped(autoscaler: &Value, workload: &Value) -> bool {
    let target = &autoscaler["spec"]["scaleTargetRef"];
    let mut conditions = autoscaler["status"]["conditions"].as_array().into_iter().flatten();

    autoscaler["kind"] == "HorizontalPodAutoscaler"
        && meta::namespace(autoscaler) == meta::namespace(workload)
        && target["kind"] == workload["kind"]
        && target["name"] == meta::name(workload)
        && conditions.any(|it| it["type"] == "ScaledToZero" && it["status"] == "True")
}
