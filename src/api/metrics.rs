//! The resource metrics API (`metrics.k8s.io`), for `kubectl top` and autoscalers.
//!
//! Unlike metrics-server, this does not scrape periodically. Each node measures on request and keeps its
//! previous sample, so the data is just as fresh and costs nothing while it is not used.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use serde_json::json;

use super::body::Reply;
pub use super::built_in::METRICS_GROUP as GROUP;
use super::context::Incoming;
use super::context::{Attributes, RequestContext};
use super::handlers::{encode, get, list};
use super::negotiate::{self, Format, NegotiatedFormat, Shape};
use super::object_store;
use super::query::Query;
use super::resources::Virtual;
use super::state::{Api, Call};
use super::table;
use crate::client::ListOptions;
use crate::interfaces::node::{SharedNodeStreams, full_body};
use crate::object::quantity::Quantity;
use crate::object::status::{Result, Status};
use crate::object::well_known;
use crate::object::{Gvk, Gvr, Value, meta, time};

/// The number of nodes that are queried concurrently.
const CONCURRENT_NODES_MAX: usize = 32;
/// The timeout for fetching one node's metrics. A node that times out is omitted.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a node's response, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The kubelet's Summary API.
const SUMMARY_PATH: &str = "/stats/summary?only_cpu_and_memory=true";
const FORMATS: &[Format] = &[Format::Json, Format::Yaml];

/// Returns the requested resource: NodeMetrics or PodMetrics.
fn requested_resource(api: &Api, attributes: &Attributes) -> Result<Virtual> {
    let gvr = attributes.gvr.as_ref().ok_or_else(Status::no_such_path)?;
    let found = api.virtuals.iter().find(|one| {
        one.gvk.0 == GROUP
            && one.gvk.1 == gvr.version
            && one.resource == gvr.resource
            && (one.namespaced || attributes.namespace.is_empty())
    });
    found.copied().filter(|_| attributes.subresource.is_empty()).ok_or_else(Status::no_such_path)
}

/// Serves an authorized request to the metrics API.
pub async fn handle(api: &Arc<Api>, incoming: Incoming) -> Result<Reply> {
    let Incoming { parts, query, attributes, context, .. } = incoming;
    let one = requested_resource(api, &attributes)?;
    let gvk = Gvk::new(one.gvk.0, one.gvk.1, one.gvk.2);
    let negotiated = negotiate::accepted(&parts.headers, query.flag("pretty"), FORMATS)?;

    match attributes.verb.as_str() {
        "get" => {
            let it = read(api, &attributes, &context).await?;
            match &negotiated.shape {
                Shape::Table(version) => metrics_table(&query, &negotiated, version, vec![it]),
                _ => encode::value(&query, &negotiated, StatusCode::OK, &gvk, it),
            }
        }
        "list" => {
            let items = find(api, &attributes, &context, &query.list()?).await?;
            reply_list(&query, &negotiated, &gvk, items)
        }
        verb => {
            let gvr = Gvr::new(one.gvk.0, one.gvk.1, one.resource);
            Err(Status::method_not_supported(&gvr, verb))
        }
    }
}

fn reply_list(
    query: &Query,
    negotiated: &NegotiatedFormat,
    gvk: &Gvk,
    items: Vec<Value>,
) -> Result<Reply> {
    let (kind, api_version, items) = match &negotiated.shape {
        Shape::Table(version) => return metrics_table(query, negotiated, version, items),
        Shape::Whole => (format!("{}List", gvk.kind), gvk.api_version(), items),
        Shape::Metadata(version) => {
            let items = items.into_iter().map(|item| table::metadata(item, version));
            let api_version = format!("meta.k8s.io/{version}");
            ("PartialObjectMetadataList".to_owned(), api_version, items.collect())
        }
    };

    let items: Vec<Value> =
        items.into_iter().map(super::handlers::list_item::without_type).collect();
    let list = json!({"kind": kind, "apiVersion": api_version, "metadata": {}, "items": items});
    let full = NegotiatedFormat { shape: Shape::Whole, ..negotiated.clone() };
    encode::value(query, &full, StatusCode::OK, gvk, list)
}

/// Builds a Table with the columns of metrics-server.
fn metrics_table(
    query: &Query,
    negotiated: &NegotiatedFormat,
    version: &str,
    items: Vec<Value>,
) -> Result<Reply> {
    let include = table::Include::parse(query.get("includeObject"))?;
    let rows: Vec<Value> = items
        .into_iter()
        .map(|item| {
            let cells = json!([
                meta::name(&item),
                total_usage(&item, "cpu"),
                total_usage(&item, "memory"),
                item["window"]
            ]);
            let mut row = json!({ "cells": cells });
            match include {
                table::Include::Nothing => {}
                table::Include::Metadata => row["object"] = table::metadata(item, version),
                table::Include::Object => row["object"] = item,
            }
            row
        })
        .collect();

    let columns = [
        string_column("Name", "name"),
        string_column("cpu", "quantity"),
        string_column("memory", "quantity"),
        string_column("Window", "duration"),
    ];
    let table = json!({"kind": "Table", "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": {}, "columnDefinitions": columns, "rows": rows});
    let full = NegotiatedFormat { shape: Shape::Whole, ..negotiated.clone() };
    encode::value(query, &full, StatusCode::OK, &Gvk::new("meta.k8s.io", version, "Table"), table)
}

fn string_column(name: &str, format: &str) -> Value {
    json!({"name": name, "type": "string", "format": format, "description": "", "priority": 0})
}

/// Returns how much of a resource a node uses, or all containers of a pod together.
fn total_usage(item: &Value, resource: &str) -> String {
    let of_node = item.get("usage").into_iter();
    let containers = item.get("containers").and_then(Value::as_array).into_iter().flatten();
    let usages = of_node.chain(containers.filter_map(|container| container.get("usage")));

    let amounts = usages.filter_map(|usage| Quantity::parse(meta::text(usage, &[resource])).ok());
    amounts.fold(Quantity::ZERO, |sum, amount| sum.plus(&amount)).to_string()
}

/// Returns the metrics of one node or pod.
pub async fn read(
    api: &Arc<Api>,
    attributes: &Attributes,
    context: &RequestContext,
) -> Result<Value> {
    let one = requested_resource(api, attributes)?;
    let missing = || {
        let (resource, name) = match one.namespaced {
            true => ("podmetrics", format!("{}/{}", attributes.namespace, attributes.name)),
            false => ("nodemetrics", attributes.name.clone()),
        };
        Status::not_found(&Gvr::new(GROUP, one.gvk.1, resource), &name)
    };

    let call = node_or_pod_call(api, attributes, context, &one)?;
    let object = match get::get(&call, "").await {
        Err(status) if status.is_not_found() => return Err(missing()),
        found => object_store::decode(&found?)?,
    };
    fetch_metrics(api, &one, vec![object]).await?.pop().ok_or_else(missing)
}

/// Returns the metrics of the nodes or pods that match the selectors.
pub async fn find(
    api: &Arc<Api>,
    attributes: &Attributes,
    context: &RequestContext,
    options: &ListOptions,
) -> Result<Vec<Value>> {
    let one = requested_resource(api, attributes)?;
    let selectors = ListOptions {
        label_selector: options.label_selector.clone(),
        field_selector: options.field_selector.clone(),
        ..ListOptions::default()
    };
    let page = list::list(&node_or_pod_call(api, attributes, context, &one)?, &selectors).await?;
    let objects = page.items.iter().map(|bytes| object_store::decode(bytes));
    fetch_metrics(api, &one, objects.collect::<Result<_>>()?).await
}

/// Builds an internal request for the Nodes or Pods whose metrics are read. It is not authorized again,
/// because the response reveals only their names and labels.
fn node_or_pod_call(
    api: &Arc<Api>,
    attributes: &Attributes,
    context: &RequestContext,
    one: &Virtual,
) -> Result<Call> {
    let gvr = Gvr::new("", "v1", one.resource);
    let kind = api.registry.load().resource(&gvr).cloned().ok_or_else(Status::no_such_path)?;
    let attributes = Attributes { gvr: Some(gvr), ..attributes.clone() };
    Call::new(api.clone(), kind, attributes, context.clone())
}

/// Fetches the metrics of `objects`, omitting those for which none are available.
async fn fetch_metrics(api: &Arc<Api>, one: &Virtual, objects: Vec<Value>) -> Result<Vec<Value>> {
    let nodes = api.nodes.clone();
    let nodes =
        nodes.ok_or_else(|| Status::unavailable("this server has no connection to the nodes"))?;

    let node_of = |object: &Value| match one.namespaced {
        true => meta::text(object, &["spec", "nodeName"]).to_owned(),
        false => meta::name(object).to_owned(),
    };
    let names: BTreeSet<String> =
        objects.iter().map(node_of).filter(|name| !name.is_empty()).collect();

    let requests = futures::stream::iter(names).map(|name| {
        let nodes = nodes.clone();
        async move {
            let response =
                tokio::time::timeout(NODE_TIMEOUT, fetch_stats_summary(&nodes, &name)).await;
            let response = response
                .unwrap_or_else(|_| Err(Status::timeout("the node did not respond in time")));
            let response = response.inspect_err(|status| {
                tracing::debug!(node = name, error = %status, "failed to fetch node metrics");
            });
            Some((name, response.ok()?))
        }
    });
    let summaries = requests.buffer_unordered(CONCURRENT_NODES_MAX).filter_map(std::future::ready);
    let summaries: HashMap<String, Value> = summaries.collect().await;

    let now = time::seconds(api.clock.now());
    let items = objects.iter().filter_map(|object| {
        let summary = summaries.get(&node_of(object))?;
        let found = match one.namespaced {
            true => {
                let pods = summary.get("pods")?.as_array()?;
                // A node reports a mirror pod's usage under the uid of its static pod.
                let mirror = &object["metadata"]["annotations"][well_known::annotation::MIRROR_POD];
                let uid = mirror.as_str().unwrap_or(meta::uid(object));
                pods.iter().find(|pod| meta::text(pod, &["podRef", "uid"]) == uid)?
            }
            false => summary.get("node")?,
        };
        metrics_object(one, object, summary, found, &now)
    });
    Ok(items.collect())
}

async fn fetch_stats_summary(nodes: &SharedNodeStreams, name: &str) -> Result<Value> {
    let request =
        Request::builder().uri(SUMMARY_PATH).body(full_body("")).map_err(Status::internal)?;
    let response = nodes.call(name, request).await?;
    if !response.status().is_success() {
        return Err(Status::unavailable(format!("the node responded with {}", response.status())));
    }
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    let bytes = body.map_err(Status::internal)?.to_bytes();
    serde_json::from_slice(&bytes).map_err(Status::internal)
}

fn metrics_object(
    one: &Virtual,
    object: &Value,
    summary: &Value,
    found: &Value,
    now: &str,
) -> Option<Value> {
    let mut metadata = json!({"name": meta::name(object), "creationTimestamp": now});
    if one.namespaced {
        metadata["namespace"] = meta::namespace(object).into();
    }
    if let Some(labels) = meta::labels(object) {
        metadata["labels"] = labels.clone().into();
    }

    let mut it = json!({
        "kind": one.gvk.2,
        "apiVersion": format!("{}/{}", one.gvk.0, one.gvk.1),
        "metadata": metadata,
        "timestamp": meta::text(found, &["cpu", "time"]),
        "window": sampling_window(summary),
    });

    if one.namespaced {
        let containers = found.get("containers")?.as_array()?.iter();
        let containers = containers.map(|container| {
            Some(json!({"name": container.get("name")?, "usage": cpu_and_memory_usage(container)?}))
        });
        it["containers"] = containers.collect::<Option<Vec<Value>>>()?.into();
    } else {
        it["usage"] = cpu_and_memory_usage(found)?;
    }
    Some(it)
}

/// Returns the sampling window, formatted as a Go duration.
fn sampling_window(summary: &Value) -> String {
    let seconds = summary.get("window").and_then(Value::as_f64).unwrap_or(0.0);
    let rounded = (seconds * 1000.0).round() / 1000.0;
    match rounded >= 60.0 {
        true => format!("{}m{}s", (rounded / 60.0).floor(), (rounded % 60.0).floor()),
        false => format!("{rounded}s"),
    }
}

fn cpu_and_memory_usage(of: &Value) -> Option<Value> {
    let number = |path: &[&str]| meta::at(of, path).and_then(Value::as_u64);
    let cpu = number(&["cpu", "usageNanoCores"])?;
    let memory = number(&["memory", "workingSetBytes"])?;
    // Round memory usage down to KiB, as metrics-server does.
    let memory = Quantity::canonical(&format!("{}Ki", memory >> 10))?;
    Some(json!({"cpu": Quantity::canonical(&format!("{cpu}n"))?, "memory": memory}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::built_in::POD_METRICS;

    #[test]
    fn output_matches_metrics_server() {
        let of = |cpu: u64, memory: u64| {
            json!({"name": "c", "cpu": {"time": "t", "usageNanoCores": cpu},
                "memory": {"workingSetBytes": memory}})
        };
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "labels": {"a": "b"}}});
        let found = json!({"cpu": {"time": "t"}, "containers": [of(1_500_123, 12_092 << 10)]});
        let it =
            metrics_object(&POD_METRICS, &pod, &json!({"window": 15.0004}), &found, "now").unwrap();
        assert_eq!(it["containers"][0]["usage"], json!({"cpu": "1500123n", "memory": "12092Ki"}));
        assert_eq!((&it["window"], &it["timestamp"]), (&json!("15s"), &json!("t")));
        assert_eq!(it["metadata"]["labels"], json!({"a": "b"}));
        assert_eq!(cpu_and_memory_usage(&of(0, 0)).unwrap(), json!({"cpu": "0", "memory": "0"}));
        assert_eq!(sampling_window(&json!({"window": 59.99999})), "1m0s");
    }
}
