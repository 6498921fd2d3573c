//! The custom and external metrics APIs, through which autoscalers read scraped series.
//!
//! They do the work of prometheus-adapter, without its configuration. A request sees only the series of
//! the namespace in its path, for which RBAC has authorized it. The metrics of cluster-scoped objects have
//! no namespace in their path, and so need a cluster-wide permission.

mod expression;

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use jiff::Timestamp;
use serde_json::json;

use super::api::ClusterQuerier;
use super::promql::{self, Steps};
use super::scope::Scope;
use super::storage::{Labels, METRIC_NAME, NAMESPACE};
use crate::client::{ListOptions, SharedClient, Target};
use crate::interfaces::service::{ComputedApi, Parameters};
use crate::object::quantity::Quantity;
use crate::object::selector::Selector;
use crate::object::status::{Result, Status};
use crate::object::well_known::{CUSTOM_METRICS_GROUP, EXTERNAL_METRICS_GROUP};
use crate::object::{Gvr, Value, meta, names, time};
use crate::stdx::clock::SharedClock;
use crate::stdx::encoding::percent;

const CUSTOM_GROUP: &str = CUSTOM_METRICS_GROUP;
const EXTERNAL_GROUP: &str = EXTERNAL_METRICS_GROUP;

/// The resource, API version, kind and series label of the objects that series commonly describe.
const DESCRIBED_KINDS: [(&str, &str, &str, &str); 12] = [
    ("nodes", "v1", "Node", "node"),
    ("persistentvolumes", "v1", "PersistentVolume", "persistentvolume"),
    ("namespaces", "v1", "Namespace", NAMESPACE),
    ("pods", "v1", "Pod", "pod"),
    ("services", "v1", "Service", "service"),
    ("persistentvolumeclaims", "v1", "PersistentVolumeClaim", "persistentvolumeclaim"),
    ("deployments.apps", "apps/v1", "Deployment", "deployment"),
    ("statefulsets.apps", "apps/v1", "StatefulSet", "statefulset"),
    ("replicasets.apps", "apps/v1", "ReplicaSet", "replicaset"),
    ("daemonsets.apps", "apps/v1", "DaemonSet", "daemonset"),
    ("jobs.batch", "batch/v1", "Job", "job_name"),
    ("ingresses.networking.k8s.io", "networking.k8s.io/v1", "Ingress", "ingress"),
];

/// Returns the two APIs. They do nothing until they get a request. `client` lists pods and nodes.
pub(crate) fn apis(
    querier: ClusterQuerier,
    client: SharedClient,
    clock: SharedClock,
) -> Vec<Arc<dyn ComputedApi>> {
    let reader = SeriesReader { querier, clock };
    let custom = CustomMetrics { reader: reader.clone(), client };
    vec![Arc::new(custom), Arc::new(ExternalMetrics { reader })]
}

#[derive(Clone)]
struct SeriesReader {
    querier: ClusterQuerier,
    clock: SharedClock,
}

struct CustomMetrics {
    reader: SeriesReader,
    client: SharedClient,
}

struct ExternalMetrics {
    reader: SeriesReader,
}

/// A request for a metric of one object, or of all if `name` is `*`.
struct ObjectRequest<'a> {
    /// "" for a cluster-scoped object.
    namespace: &'a str,
    resource: &'a str,
    name: &'a str,
    metric: &'a str,
}

/// Splits and decodes a path. An empty segment is refused, because it would mean all namespaces.
fn path_segments(path: &str) -> Result<Vec<String>> {
    let segments: Vec<String> =
        path.trim_end_matches('/').split('/').skip(1).map(percent::decode).collect();
    if segments.iter().any(String::is_empty) { Err(Status::no_such_path()) } else { Ok(segments) }
}

/// Whether a path without a namespace may name this resource. `namespaces` may not: RBAC would check
/// such a path in one namespace only.
fn may_be_cluster_scoped(resource: &str) -> bool {
    let is_of_other_group = resource.contains('.')
        && names::validate_dns_subdomain(resource).is_empty()
        && DESCRIBED_KINDS.iter().all(|kind| kind.0 != resource);
    is_of_other_group || matches!(resource, "nodes" | "persistentvolumes")
}

/// Builds a discovery document. It lists no metric names, because every user may read it.
fn resource_list(group: &str, version: &str, resource: &str, kind: &str) -> Value {
    json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": format!("{group}/{version}"),
        "resources": [{"name": resource, "singularName": "", "namespaced": true, "kind": kind,
            "verbs": ["get"]}]})
}

fn parse_selector(parameters: &Parameters, name: &str) -> Result<Selector> {
    Selector::parse(parameters.get(name))
        .map_err(|error| Status::bad_request(format!("invalid {name}: {error}")))
}

fn format_quantity(value: f64) -> String {
    Quantity::from_millis((value * 1000.0).round() as i64).to_string()
}

impl SeriesReader {
    /// Evaluates an expression on the series of one namespace, or on all for "". NaN and infinite values
    /// are left out.
    ///
    /// The series of unreachable nodes are left out too. Refusing such a result would stop all scaling
    /// when a node fails.
    async fn read(
        &self,
        namespace: &str,
        expression: &str,
    ) -> Result<(Timestamp, Vec<(Labels, f64)>)> {
        let now = self.clock.now();
        let steps = Steps::instant(now.as_millisecond());
        let scope =
            if namespace.is_empty() { Scope::cluster() } else { Scope::namespace(namespace) };
        let output = self.querier.query_text(expression, steps, &scope).await?;

        let promql::Value::Vector(mut values) = output.value else {
            return Err(Status::internal("the query did not return a vector"));
        };

        values.retain(|(_, value)| value.is_finite());
        if values.is_empty() && output.is_partial {
            let warnings = output.warnings.join("; ");
            return Err(Status::unavailable(format!(
                "no reachable node has the metric: {warnings}"
            )));
        }

        values.sort_by(|a, b| a.0.cmp(&b.0));
        Ok((now, values))
    }
}

fn metric_not_found(metric: &str, namespace: &str, detail: &str) -> Status {
    let place = if namespace.is_empty() { "the cluster" } else { "namespace " };
    let message = format!(
        "the server could not find the metric {metric}{detail} in {place}{namespace}; \
         check that it is scraped, with `clusterd ctl query`"
    );
    Status::failure(404, "NotFound", message)
}

impl CustomMetrics {
    /// Returns the names of the objects that a request selects, or `None` for all.
    async fn selected_names(
        &self,
        request: &ObjectRequest<'_>,
        parameters: &Parameters,
    ) -> Result<Option<BTreeSet<String>>> {
        let label_selector = parameters.get("labelSelector").to_owned();
        if request.name != "*" {
            return Ok(Some(BTreeSet::from([request.name.to_owned()])));
        } else if label_selector.is_empty() {
            return Ok(None);
        } else if !matches!((request.resource, request.namespace), ("pods", _) | ("nodes", "")) {
            return Err(Status::bad_request("labelSelector is supported only for pods and nodes"));
        }

        let target = Target::all(&Gvr::new("", "v1", request.resource), request.namespace);
        let options = ListOptions { label_selector, ..ListOptions::default() };
        let list = self.client.list(&target, &options).await?;
        let objects = list.items.iter().filter_map(|it| serde_json::from_slice::<Value>(it).ok());
        Ok(Some(objects.map(|object| meta::name(&object).to_owned()).collect()))
    }

    async fn list_values(
        &self,
        version: &str,
        request: ObjectRequest<'_>,
        parameters: &Parameters,
    ) -> Result<Value> {
        let ObjectRequest { namespace, resource, metric, .. } = request;
        let known = DESCRIBED_KINDS.iter().find(|kind| kind.0 == resource);
        let label = known.map_or_else(|| expression::singular(resource), |kind| kind.3.to_owned());
        let selector = parse_selector(parameters, "metricLabelSelector")?;
        let names = self.selected_names(&request, parameters).await?;

        let expression = expression::per_object(metric, &selector, &label)?;
        let (now, values) = self.reader.read(namespace, &expression).await?;

        let mut items = Vec::new();
        for (labels, value) in &values {
            let name = labels.value(&label);
            if name.is_empty() || names.as_ref().is_some_and(|names| !names.contains(name)) {
                continue;
            }

            let mut item = json!({"describedObject": {"name": name},
                "timestamp": time::seconds(now), "value": format_quantity(*value)});
            if let Some((_, api_version, kind, _)) = known {
                item["describedObject"]["apiVersion"] = (*api_version).into();
                item["describedObject"]["kind"] = (*kind).into();
            }
            if label != NAMESPACE && !namespace.is_empty() {
                item["describedObject"]["namespace"] = namespace.into();
            }
            match version {
                "v1beta1" => item["metricName"] = metric.into(),
                _ => item["metric"] = json!({"name": metric}),
            }
            items.push(item);
        }

        if items.is_empty() {
            let detail = format!(" with the label {label:?} for the requested {resource}");
            return Err(metric_not_found(metric, namespace, &detail));
        }

        Ok(json!({"kind": "MetricValueList", "apiVersion": format!("{CUSTOM_GROUP}/{version}"),
            "metadata": {}, "items": items}))
    }
}

#[async_trait]
impl ComputedApi for CustomMetrics {
    fn group(&self) -> &'static str {
        CUSTOM_GROUP
    }

    fn versions(&self) -> &'static [&'static str] {
        &["v1beta2", "v1beta1"]
    }

    async fn get(&self, version: &str, path: &str, parameters: &Parameters) -> Result<Value> {
        let segments = path_segments(path)?;
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();

        let request = match segments[..] {
            [] => return Ok(resource_list(CUSTOM_GROUP, version, "metrics", "MetricValueList")),
            ["namespaces", namespace, "metrics", metric] => {
                ObjectRequest { namespace, resource: "namespaces", name: namespace, metric }
            }
            ["namespaces", namespace, resource, name, metric] => {
                ObjectRequest { namespace, resource, name, metric }
            }
            [resource, name, metric] if may_be_cluster_scoped(resource) => {
                ObjectRequest { namespace: "", resource, name, metric }
            }
            _ => return Err(Status::no_such_path()),
        };

        self.list_values(version, request, parameters).await
    }
}

#[async_trait]
impl ComputedApi for ExternalMetrics {
    fn group(&self) -> &'static str {
        EXTERNAL_GROUP
    }

    fn versions(&self) -> &'static [&'static str] {
        &["v1beta1"]
    }

    async fn get(&self, version: &str, path: &str, parameters: &Parameters) -> Result<Value> {
        const KIND: &str = "ExternalMetricValueList";
        let segments = path_segments(path)?;

        let (namespace, metric) = match segments.as_slice() {
            [] => return Ok(resource_list(EXTERNAL_GROUP, version, "externalmetrics", KIND)),
            [first, namespace, metric] if first == "namespaces" => (namespace, metric),
            _ => return Err(Status::no_such_path()),
        };

        let expression = expression::series(metric, &parse_selector(parameters, "labelSelector")?)?;
        let (now, values) = self.reader.read(namespace, &expression).await?;
        if values.is_empty() {
            return Err(metric_not_found(metric, namespace, ""));
        }

        let items = values.iter().map(|(labels, value)| {
            json!({"metricName": metric, "metricLabels": labels.without(METRIC_NAME),
                "timestamp": time::seconds(now), "value": format_quantity(*value)})
        });
        Ok(json!({"kind": KIND, "apiVersion": format!("{EXTERNAL_GROUP}/{version}"),
            "metadata": {}, "items": items.collect::<Vec<Value>>()}))
    }
}
