//! Reads an autoscaler's metrics from the resource, custom and external metrics APIs.
//!
//! All values are in thousandths, as in upstream's `podautoscaler/metrics`.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{MetricIdentifier, MetricSpec, ObjectMetricSource};

use super::find_kind;
use crate::client::{ListOptions, SharedClient, Target};
use crate::controllers::Kinds;
use crate::object::quantity::Quantity;
use crate::object::selector::Selector;
use crate::object::status::Status;
use crate::object::{Gvr, Value, meta, time};
use crate::stdx::duration;

const CUSTOM_GROUP: &str = "custom.metrics.k8s.io";
const EXTERNAL_GROUP: &str = "external.metrics.k8s.io";

/// One pod's value of a metric.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PodValue {
    pub millis: i64,
    /// The start of the period over which a CPU usage was averaged.
    pub measured_from: Timestamp,
}

/// The current value of a metric.
#[derive(Clone, Debug)]
pub(super) enum Reading {
    /// The values of a Resource, ContainerResource or Pods metric, by pod name.
    PerPod(HashMap<String, PodValue>),
    /// The value of an Object or External metric.
    Total(i64),
}

/// Reads the metrics of one autoscaler.
pub(super) struct MetricsReader<'a> {
    pub client: &'a SharedClient,
    pub kinds: &'a Kinds,
    pub namespace: &'a str,
    pub pod_selector: &'a str,
}

/// Whether a request failed because its path is not served, as opposed to a missing object or metric.
pub(super) fn is_unknown_path(status: &Status) -> bool {
    status.is_not_found() && status.message == Status::no_such_path().message
}

fn millis_at(value: &Value, path: &[&str]) -> Option<i64> {
    let quantity = match meta::at(value, path)? {
        Value::String(text) => Quantity::parse(text),
        number => Quantity::parse(&number.to_string()),
    };
    quantity.ok().map(|quantity| quantity.millis())
}

/// Formats a metric's selector, which the API does not validate.
fn selector_text(metric: &MetricIdentifier) -> Result<String, String> {
    let Some(selector) = &metric.selector else { return Ok(String::new()) };
    let selector = serde_json::to_value(selector).unwrap_or_default();
    Ok(Selector::from_label_selector(&selector)?.to_string())
}

/// Returns the usage in a PodMetrics of one container, or else of all. A missing container gives `None`.
fn pod_usage(item: &Value, resource: &str, container: Option<&str>) -> Option<PodValue> {
    let containers = item["containers"].as_array()?.iter();
    let selected = containers.filter(|one| container.is_none_or(|name| one["name"] == name));
    let usages: Option<Vec<i64>> =
        selected.map(|one| millis_at(one, &["usage", resource])).collect();
    let measured_at = time::parse(meta::text(item, &["timestamp"]))?;
    let window = duration::parse(meta::text(item, &["window"])).unwrap_or(Duration::ZERO);
    Some(PodValue {
        millis: usages?.into_iter().reduce(i64::saturating_add)?,
        measured_from: measured_at.checked_sub(window).ok()?,
    })
}

/// Returns the object name and the value of each item of a custom or external metric list.
fn list_values(api: &str, list: Result<Value, Status>) -> Result<Vec<(String, i64)>, String> {
    let list = list.map_err(|status| {
        let reason = match is_unknown_path(&status) {
            true => "it is not served: enable monitoring, or install a metrics adapter",
            false => status.message.as_str(),
        };
        format!("unable to fetch metrics from {api} metrics API: {reason}")
    })?;
    let mut values = Vec::new();
    for item in list["items"].as_array().into_iter().flatten() {
        let millis = millis_at(item, &["value"])
            .ok_or_else(|| format!("the {api} metrics API returned an invalid value"))?;
        values.push((meta::text(item, &["describedObject", "name"]).to_owned(), millis));
    }
    match values.is_empty() {
        true => Err(format!("no metrics returned from {api} metrics API")),
        false => Ok(values),
    }
}

impl MetricsReader<'_> {
    /// Reads one metric. An error has upstream's wording.
    pub(super) async fn read(&self, spec: &MetricSpec) -> Result<Reading, String> {
        if let Some(source) = &spec.resource {
            self.read_resource(&source.name, None).await
        } else if let Some(source) = &spec.container_resource {
            self.read_resource(&source.name, Some(&source.container)).await
        } else if let Some(source) = &spec.pods {
            let name = &source.metric.name;
            let reading = self.read_pods(&source.metric).await;
            reading.map_err(|error| format!("unable to get metric {name}: {error}"))
        } else if let Some(source) = &spec.object {
            let (name, object) = (&source.metric.name, &source.described_object);
            self.read_object(source).await.map_err(|error| {
                let object = format!("{} {}/{}", object.kind, self.namespace, object.name);
                format!("unable to get metric {name} on {object}: {error}")
            })
        } else if let Some(source) = &spec.external {
            let name = format!("{}/{}", self.namespace, source.metric.name);
            let reading = self.read_external(&source.metric).await;
            reading.map_err(|error| format!("unable to get external metric {name}: {error}"))
        } else {
            Err(format!("unknown metric source type {:?}", spec.type_))
        }
    }

    async fn read_resource(
        &self,
        resource: &str,
        container: Option<&str>,
    ) -> Result<Reading, String> {
        let failed =
            |error: &str| format!("unable to get metrics for resource {resource}: {error}");
        let target = Target::all(&Gvr::new("metrics.k8s.io", "v1beta1", "pods"), self.namespace);
        let options =
            ListOptions { label_selector: self.pod_selector.to_owned(), ..ListOptions::default() };
        let list = self.client.list(&target, &options).await.map_err(|status| {
            failed(&format!(
                "unable to fetch metrics from resource metrics API: {}",
                status.message
            ))
        })?;
        if list.items.is_empty() {
            return Err(failed("no metrics returned from resource metrics API"));
        }
        let values = list.items.iter().filter_map(|bytes| {
            let item: Value = serde_json::from_slice(bytes).ok()?;
            Some((meta::name(&item).to_owned(), pod_usage(&item, resource, container)?))
        });
        Ok(Reading::PerPod(values.collect()))
    }

    async fn read_pods(&self, metric: &MetricIdentifier) -> Result<Reading, String> {
        let values =
            self.get_custom(["pods", "*", &metric.name], self.pod_selector, metric).await?;
        let value = |(pod, millis)| (pod, PodValue { millis, ..PodValue::default() });
        Ok(Reading::PerPod(values.into_iter().map(value).collect()))
    }

    async fn read_object(&self, source: &ObjectMetricSource) -> Result<Reading, String> {
        let (metric, object) = (&source.metric, &source.described_object);
        let resource = find_kind(self.kinds, object)?.gvr.group_resource();
        let path = match resource.as_str() {
            // The name is ignored, so that an autoscaler cannot read another namespace's metrics.
            "namespaces" => ["metrics", metric.name.as_str(), ""],
            resource => [resource, object.name.as_str(), metric.name.as_str()],
        };
        match self.get_custom(path, "", metric).await?.as_slice() {
            [(_, millis)] => Ok(Reading::Total(*millis)),
            many => Err(format!(
                "the custom metrics API server returned {} results when we asked for exactly one",
                many.len()
            )),
        }
    }

    /// Reads from the custom metrics API. Many adapters register only its older version.
    async fn get_custom(
        &self,
        [resource, name, subresource]: [&str; 3],
        object_selector: &str,
        metric: &MetricIdentifier,
    ) -> Result<Vec<(String, i64)>, String> {
        let metric_selector = selector_text(metric)?;
        let parameters =
            [("labelSelector", object_selector), ("metricLabelSelector", metric_selector.as_str())];
        let target = |version: &str| {
            let gvr = Gvr::new(CUSTOM_GROUP, version, resource);
            Target::object(&gvr, self.namespace, name).sub(subresource)
        };
        let mut list = self.client.get_with_parameters(&target("v1beta2"), &parameters).await;
        if list.as_ref().is_err_and(is_unknown_path) {
            list = self.client.get_with_parameters(&target("v1beta1"), &parameters).await;
        }
        list_values("custom", list)
    }

    async fn read_external(&self, metric: &MetricIdentifier) -> Result<Reading, String> {
        let gvr = Gvr::new(EXTERNAL_GROUP, "v1beta1", &metric.name);
        let (target, selector) = (Target::all(&gvr, self.namespace), selector_text(metric)?);
        let parameters = [("labelSelector", selector.as_str())];
        let list = self.client.get_with_parameters(&target, &parameters).await;
        let values = list_values("external", list)?;
        Ok(Reading::Total(values.iter().fold(0, |sum, (_, millis)| millis.saturating_add(sum))))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_has_a_usage_only_if_its_selected_containers_have_one() {
        let item = json!({"timestamp": "2026-01-01T00:01:00Z", "window": "15s", "containers": [
            {"name": "app", "usage": {"cpu": "100000001n", "memory": "1Ki"}},
            {"name": "proxy", "usage": {"cpu": "20m"}}]});
        let millis =
            |resource, container| pod_usage(&item, resource, container).map(|it| it.millis);
        assert_eq!(millis("cpu", None), Some(121));
        assert_eq!(millis("cpu", Some("proxy")), Some(20));
        assert_eq!(millis("memory", Some("app")), Some(1_024_000));
        assert_eq!((millis("memory", None), millis("cpu", Some("other"))), (None, None));
        let from = pod_usage(&item, "cpu", None).unwrap().measured_from;
        assert_eq!(time::seconds(from), "2026-01-01T00:00:45Z");
    }
}
