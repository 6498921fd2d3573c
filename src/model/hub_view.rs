//! Reads the hub's copy of a propagated workload. The controllers' writes to it are in
//! `controllers::common::workload`.

use std::sync::Arc;

use crate::object::federation::workload::{self, HUB_COPY, HubCopy};
use crate::object::raw_json;
use crate::reconcile::Object;

/// Returns what this cluster runs of a workload, if anything. The result is only for reading and patching.
pub(crate) fn running_copy<T: Object>(workload: Arc<T>) -> Option<Arc<T>> {
    if workload.annotation(HUB_COPY).is_none() {
        return Some(workload);
    }

    let stored = workload.to_value();
    let copy = HubCopy::of(&stored).filter(|copy| copy.is_decided() && copy.runs())?;
    T::from_value(workload::hub_view(T::KIND, &stored, &copy)).ok().map(Arc::new)
}

/// Returns the replicas that this cluster should run of a workload, given its `spec.replicas`.
pub(crate) fn local_replicas<T: Object>(workload: &T, replicas: Option<i32>) -> i32 {
    let Some(copy) = workload.annotation(HUB_COPY) else { return replicas.unwrap_or(1) };
    let spec = raw_json::member(copy.as_bytes(), "spec");
    let share = spec.and_then(|spec| raw_json::member(spec, "replicas"));
    share.and_then(|text| serde_json::from_slice(text).ok()).unwrap_or(0)
}
