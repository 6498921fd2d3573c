//! Converts HorizontalPodAutoscalers between v1 and v2.
//!
//! v1 can only express a CPU utilization target. Other v2 fields are stored in annotations, so that they
//! survive a round trip through a v1 client (`pkg/apis/autoscaling/v1/conversion.go`).

use serde_json::json;

use crate::api::resources::columns::list_at;
use crate::object::{Map, Value, meta};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
/// The default target CPU utilization, as a percentage of the request.
pub(super) const DEFAULT_UTILIZATION: i64 = 80;

type FieldMappings = &'static [(&'static [&'static str], &'static str)];

/// For each HPA metric source type, how the fields of its spec and status map from v2 paths to v1 names.
const SOURCES: &[(&str, FieldMappings, FieldMappings)] = &[
    (
        "object",
        &[
            (&["describedObject"], "target"),
            (&["metric", "name"], "metricName"),
            (&["metric", "selector"], "selector"),
            (&["target", "value"], "targetValue"),
            (&["target", "averageValue"], "averageValue"),
        ],
        &[
            (&["describedObject"], "target"),
            (&["metric", "name"], "metricName"),
            (&["metric", "selector"], "selector"),
            (&["current", "value"], "currentValue"),
            (&["current", "averageValue"], "averageValue"),
        ],
    ),
    (
        "pods",
        &[
            (&["metric", "name"], "metricName"),
            (&["metric", "selector"], "selector"),
            (&["target", "averageValue"], "targetAverageValue"),
        ],
        &[
            (&["metric", "name"], "metricName"),
            (&["metric", "selector"], "selector"),
            (&["current", "averageValue"], "currentAverageValue"),
        ],
    ),
    ("resource", RESOURCE_TARGET, RESOURCE_CURRENT),
    ("containerResource", RESOURCE_TARGET, RESOURCE_CURRENT),
    (
        "external",
        &[
            (&["metric", "name"], "metricName"),
            (&["metric", "selector"], "metricSelector"),
            (&["target", "value"], "targetValue"),
            (&["target", "averageValue"], "targetAverageValue"),
        ],
        &[
            (&["metric", "name"], "metricName"),
            (&["metric", "selector"], "metricSelector"),
            (&["current", "value"], "currentValue"),
            (&["current", "averageValue"], "currentAverageValue"),
        ],
    ),
];
const RESOURCE_TARGET: FieldMappings = &[
    (&["name"], "name"),
    (&["container"], "container"),
    (&["target", "averageUtilization"], "targetAverageUtilization"),
    (&["target", "averageValue"], "targetAverageValue"),
];
const RESOURCE_CURRENT: FieldMappings = &[
    (&["name"], "name"),
    (&["container"], "container"),
    (&["current", "averageUtilization"], "currentAverageUtilization"),
    (&["current", "averageValue"], "currentAverageValue"),
];

/// Converts a metric spec to v1, or a metric status if `current` is set.
fn metric_to_v1(metric: &Value, current: bool) -> Value {
    let mut out = json!({ "type": meta::text(metric, &["type"]) });
    for (source, target, status) in SOURCES {
        let Some(from) = metric.get(source) else { continue };
        for (path, name) in *(if current { status } else { target }) {
            if let Some(value) = meta::at(from, path) {
                meta::set(&mut out, &[source, name], value.clone());
            }
        }
    }
    out
}

fn metric_to_v2(metric: &Value, current: bool) -> Value {
    let mut out = json!({ "type": meta::text(metric, &["type"]) });
    for (source, target, status) in SOURCES {
        let Some(from) = metric.get(source) else { continue };
        for (path, name) in *(if current { status } else { target }) {
            if let Some(value) = from.get(name) {
                let path: Vec<&str> = [*source].into_iter().chain(path.iter().copied()).collect();
                meta::set(&mut out, &path, value.clone());
            }
        }

        // A v1 target has no type, so the type follows from the fields that are set.
        if !current {
            let has = |name: &str| meta::at(&out, &[source, "target", name]).is_some();
            let kind = match (has("averageUtilization"), has("value") && !has("averageValue")) {
                (true, _) => "Utilization",
                (_, true) => "Value",
                _ => "AverageValue",
            };
            meta::set(&mut out, &[source, "target", "type"], kind);
        }
    }
    out
}

fn is_cpu_utilization(metric: &Value) -> bool {
    meta::text(metric, &["resource", "name"]) == "cpu"
        && meta::at(metric, &["resource", "target", "averageUtilization"]).is_some()
}

pub(super) fn to_v1(mut object: Value) -> Value {
    object["apiVersion"] = "autoscaling/v1".into();
    let spec = object.get("spec").cloned().unwrap_or_default();
    let status = object.get("status").cloned().unwrap_or_default();

    let mut annotations = Map::new();
    let (cpu, others): (Vec<&Value>, Vec<&Value>) =
        list_at(&spec, &["metrics"]).iter().partition(|metric| is_cpu_utilization(metric));
    let percent = cpu
        .last()
        .and_then(|cpu| meta::at(cpu, &["resource", "target", "averageUtilization"]).cloned());
    let mut annotate = |key: &str, value: Value| {
        annotations.insert(key.to_owned(), value.to_string().into());
    };
    if !others.is_empty() {
        annotate(METRICS, others.iter().map(|metric| metric_to_v1(metric, false)).collect());
    }
    let current = list_at(&status, &["currentMetrics"]);
    if !current.is_empty() {
        annotate(CURRENT, current.iter().map(|metric| metric_to_v1(metric, true)).collect());
    }
    if let Some(behavior) = spec.get("behavior") {
        annotate(BEHAVIOR, behavior.clone());
    }
    if !list_at(&status, &["conditions"]).is_empty() {
        annotate(CONDITIONS, status["conditions"].clone());
    }

    let used = current.iter().find_map(|metric| {
        (meta::text(metric, &["resource", "name"]) == "cpu")
            .then(|| meta::at(metric, &["resource", "current", "averageUtilization"]).cloned())?
    });

    for path in [["spec", "metrics"], ["spec", "behavior"]] {
        meta::remove(&mut object, &path);
    }
    for path in [["status", "currentMetrics"], ["status", "conditions"]] {
        meta::remove(&mut object, &path);
    }

    if status.is_object() && status.get("currentReplicas").is_none() {
        meta::set(&mut object, &["status", "currentReplicas"], 0);
    }
    if let Some(percent) = percent {
        meta::set(&mut object, &["spec", "targetCPUUtilizationPercentage"], percent);
    }
    if let Some(used) = used {
        meta::set(&mut object, &["status", "currentCPUUtilizationPercentage"], used);
    }

    remove_conversion_annotations(&mut object);
    for (key, value) in annotations {
        meta::set(&mut object, &["metadata", "annotations", &key], value);
    }
    object
}

/// Returns whether a v1 object has metrics besides its CPU target.
pub(super) fn has_annotated_metrics(object: &Value) -> bool {
    !annotated_metrics(object, METRICS, false).is_empty()
}

pub(super) fn to_v2(mut object: Value) -> Value {
    object["apiVersion"] = "autoscaling/v2".into();

    let mut metrics = annotated_metrics(&object, METRICS, false);
    let mut current = annotated_metrics(&object, CURRENT, true);
    let behavior = parse_annotation(&object, BEHAVIOR);
    let conditions = parse_annotation(&object, CONDITIONS);

    let percent = meta::remove(&mut object, &["spec", "targetCPUUtilizationPercentage"]);
    let used = meta::remove(&mut object, &["status", "currentCPUUtilizationPercentage"]);
    if percent.is_some() || metrics.is_empty() {
        let percent = percent.unwrap_or_else(|| DEFAULT_UTILIZATION.into());
        metrics.push(cpu_metric(percent));
    }
    if let Some(used) = used.filter(|_| current.is_empty()) {
        current.push(json!({"type": "Resource", "resource": {
            "name": "cpu", "current": {"averageUtilization": used}}}));
    }

    meta::set(&mut object, &["spec", "metrics"], metrics);
    if object["status"]["currentReplicas"] == 0 {
        meta::remove(&mut object, &["status", "currentReplicas"]);
    }
    if let Some(behavior) = behavior.filter(Value::is_object) {
        meta::set(&mut object, &["spec", "behavior"], behavior);
    }
    if !current.is_empty() {
        meta::set(&mut object, &["status", "currentMetrics"], current);
    }
    if let Some(conditions) = conditions.filter(Value::is_array) {
        meta::set(&mut object, &["status", "conditions"], conditions);
    }

    remove_conversion_annotations(&mut object);
    object
}

/// Parses a conversion annotation. A malformed one counts as missing.
fn parse_annotation(object: &Value, key: &str) -> Option<Value> {
    serde_json::from_str(meta::text(object, &["metadata", "annotations", key])).ok()
}

/// Returns the metrics in the annotation `key`, converted to v2.
fn annotated_metrics(object: &Value, key: &str, current: bool) -> Vec<Value> {
    let metrics = parse_annotation(object, key).unwrap_or_default();
    list_at(&metrics, &[]).iter().map(|metric| metric_to_v2(metric, current)).collect()
}

/// Builds a v2 metric that targets a CPU utilization percentage.
pub(super) fn cpu_metric(percent: Value) -> Value {
    json!({"type": "Resource", "resource": {
        "name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}})
}

fn remove_conversion_annotations(object: &mut Value) {
    for key in [METRICS, CURRENT, BEHAVIOR, CONDITIONS] {
        meta::remove(object, &["metadata", "annotations", key]);
    }
    if meta::annotations(object).is_some_and(Map::is_empty) {
        meta::remove(object, &["metadata", "annotations"]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_fields_round_trip_through_v1_annotations() {
        let v2 = json!({
            "apiVersion": "autoscaling/v2", "metadata": {"name": "h"},
            "spec": {
                "maxReplicas": 3,
                "behavior": {"scaleUp": {"stabilizationWindowSeconds": 5}},
                "metrics": [
                    {"type": "Pods", "pods": {"metric": {"name": "qps"},
                        "target": {"type": "AverageValue", "averageValue": "10"}}},
                    cpu_metric(50.into()),
                ],
            },
            "status": {"currentMetrics": [{"type": "Resource", "resource": {
                "name": "cpu", "current": {"averageUtilization": 7, "averageValue": "7m"}}}]},
        });
        let v1 = to_v1(v2.clone());
        assert_eq!(v1["spec"], json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 50}));
        assert_eq!(v1["status"]["currentCPUUtilizationPercentage"], 7);
        assert_eq!(to_v2(v1), v2);
    }

    #[test]
    fn v1_without_a_target_gets_the_default_cpu_metric() {
        let v2 = to_v2(json!({"spec": {"maxReplicas": 1}}));
        assert_eq!(v2["spec"]["metrics"], json!([cpu_metric(DEFAULT_UTILIZATION.into())]));
    }
}
