//! Evicts pods that exceed an ephemeral-storage limit or the `sizeLimit` of an emptyDir volume.
//!
//! Measuring disk usage walks directories, so only pods, containers and volumes with a limit are
//! measured.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::{HARD_GRACE_SECONDS, evict_pod, is_critical, measure, remove_stopped_containers};
use crate::model::predicates::{amount, pod_limits};
use crate::object::quantity::Quantity;
use crate::runtime::pod::model::PodModel;
use crate::runtime::pod::resources::quantity;
use crate::runtime::{Host, SharedKubelet};

const RESOURCE: &str = "ephemeral-storage";
const INTERVAL_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MAX: Duration = Duration::from_secs(120);
/// The pause between disk usage checks, as a multiple of the last check's duration.
const PAUSE_FACTOR: u32 = 20;

/// Periodically evicts pods that exceed their ephemeral storage limits.
pub(super) async fn enforce_storage_limits(kubelet: SharedKubelet) -> anyhow::Result<()> {
    let mut spent = Duration::ZERO;
    loop {
        tokio::time::sleep((spent * PAUSE_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        spent = Duration::ZERO;

        let pods = kubelet.workers.active_pods().into_iter();
        for pod in pods.filter(|pod| !is_critical(pod) && kubelet.workers.has_worker(pod)) {
            let started = tokio::time::Instant::now();
            let violation = check_pod(&kubelet, &pod).await;
            spent += started.elapsed();
            if let Some(message) = violation {
                evict_pod(&kubelet, &pod, message, Some(HARD_GRACE_SECONDS), false).await;
                remove_stopped_containers(&kubelet, &pod).await;
            }
        }
    }
}

async fn check_pod(host: &Host, pod: &Arc<core::Pod>) -> Option<String> {
    let has_limit = pod_limits(pod).get(RESOURCE).is_some_and(|limit| *limit > 0);
    let is_limited = |source: &core::EmptyDirVolumeSource| has_limit || source.size_limit.is_some();
    let volumes = measure::measure_empty_dirs(host, pod, true, is_limited).await;
    if !has_limit && volumes.is_empty() {
        return None;
    }

    let containers = match has_limit {
        true => measure::measure_container_storage(host, pod, true).await,
        false => BTreeMap::new(),
    };
    exceeded_limit_message(&PodModel::new(pod.clone()), &volumes, &containers)
}

/// Returns upstream's eviction message for the first exceeded storage limit. Usage is in bytes, by
/// container or volume name.
fn exceeded_limit_message(
    model: &PodModel,
    volumes: &BTreeMap<String, i64>,
    containers: &BTreeMap<String, i64>,
) -> Option<String> {
    let exceeds =
        |used: Option<&i64>, limit: i64| limit > 0 && used.is_some_and(|used| *used > limit);

    for (name, source) in measure::disk_backed_empty_dirs(&model.pod) {
        let Some(limit) = &source.size_limit else { continue };
        if exceeds(volumes.get(name), amount(RESOURCE, limit)) {
            let limit = &limit.0;
            return Some(format!(
                "Usage of EmptyDir volume {name:?} exceeds the limit {limit:?}. "
            ));
        }
    }

    let total: i64 = volumes.values().chain(containers.values()).sum();
    let limit = pod_limits(&model.pod).get(RESOURCE).copied().unwrap_or(0);
    if exceeds(Some(&total), limit) {
        let limit = Quantity::from_bytes(limit);
        return Some(format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
        ));
    }

    model.units.iter().find_map(|unit| {
        let limit = quantity(unit.spec.resources.as_ref()?.limits.as_ref(), RESOURCE)?;
        let name = unit.name();
        exceeds(containers.get(name), limit.units()).then(|| {
            format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". ")
        })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::runtime::pod::model::tests::pod_model_from_spec;

    #[test]
    fn each_limit_has_upstreams_message() {
        let container =
            |name: &str| json!({"name": name, "resources": {"limits": {RESOURCE: "2Ki"}}});
        let model = pod_model_from_spec(json!({"containers": [container("a"), container("b")],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "3Ki"}}]}));
        let message = |volume: i64, container: i64| {
            let (volumes, containers) = ([("v".into(), volume)], [("a".into(), container)]);
            exceeded_limit_message(&model, &volumes.into(), &containers.into()).unwrap_or_default()
        };
        assert_eq!((message(3072, 1024), message(2048, 2048)), (String::new(), String::new()));
        assert_eq!(message(3073, 0), "Usage of EmptyDir volume \"v\" exceeds the limit \"3Ki\". ");
        assert_eq!(
            message(3072, 1025),
            "Pod ephemeral local storage usage exceeds the total limit of containers 4Ki. "
        );
        assert_eq!(
            message(0, 2049),
            "Container a exceeded its local ephemeral storage limit \"2Ki\". "
        );
    }
}
