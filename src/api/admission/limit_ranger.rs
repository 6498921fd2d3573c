//! LimitRanger: applies a namespace's LimitRange defaults and enforces its limits on containers, pods and
//! PersistentVolumeClaims.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;

use super::{Operation, Plugin, Request, list_at_path};
use crate::api::objects::SharedObjects;
use crate::object::pod_resources::{ResourceField, effective_without_overhead};
use crate::object::quantity::Quantity;
use crate::object::status::Result;
use crate::object::{Value, meta};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";

pub(super) struct LimitRanger {
    objects: SharedObjects,
}

/// Quantities by resource name.
type Amounts = BTreeMap<String, Quantity>;

impl LimitRanger {
    pub(super) fn new(objects: SharedObjects) -> Self {
        Self { objects }
    }

    /// Returns the `spec.limits` entries of all LimitRanges in the request's namespace.
    fn namespace_limits(&self, request: &Request) -> Vec<Value> {
        let namespace = &request.attributes.namespace;
        if namespace.is_empty() {
            return Vec::new();
        }
        let ranges = self.objects.list("limitranges", "", namespace);
        ranges.iter().flat_map(|range| list_at_path(range, &["spec", "limits"]).to_vec()).collect()
    }
}

/// Returns whether LimitRanges apply to the request.
fn applies_to(request: &Request) -> bool {
    let is_terminating = request.old.as_deref().is_some_and(meta::is_deleting);
    let is_write = match request.operation {
        Operation::Create => request.is("", "pods") || request.is("", "persistentvolumeclaims"),
        Operation::Update => {
            request.is("", "persistentvolumeclaims") || request.is_sub("", "pods", "resize")
        }
        _ => false,
    };
    is_write && !is_terminating
}

fn quantities_at(object: &Value, path: &[&str]) -> Amounts {
    let map = meta::at(object, path).and_then(Value::as_object).into_iter().flatten();
    map.filter_map(|(name, value)| {
        // Accept a quantity given as a JSON number too, although canonical objects store strings.
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        Some((name.clone(), Quantity::parse(&text).ok()?))
    })
    .collect()
}

/// Defaults a container's missing requests and limits. Returns descriptions of the changes for the pod's
/// `kubernetes.io/limit-ranger` annotation.
fn apply_container_defaults(
    container: &mut Value,
    defaults: [(&str, &Value); 2],
    kind: &str,
) -> Vec<String> {
    let name = meta::text(container, &["name"]).to_owned();
    let mut changes = Vec::new();
    for (field, values) in defaults {
        let mut set = BTreeSet::new();
        for (resource, value) in values.as_object().into_iter().flatten() {
            let path = ["resources", field, resource];
            if meta::at(container, &path).is_none() {
                meta::set(container, &path, value.clone());
                set.insert(resource.as_str());
            }
        }

        if !set.is_empty() {
            let set = set.into_iter().collect::<Vec<_>>().join(", ");
            changes.push(format!("{set} {} for {kind} {name}", field.trim_end_matches('s')));
        }
    }
    changes
}

fn apply_pod_defaults(pod: &mut Value, items: &[Value]) {
    let mut defaults = [Value::Null, Value::Null];
    for item in items.iter().filter(|item| item["type"] == "Container") {
        for (into, field) in defaults.iter_mut().zip(["defaultRequest", "default"]) {
            for (name, value) in item.get(field).and_then(Value::as_object).into_iter().flatten() {
                meta::set(into, &[name], value.clone());
            }
        }
    }

    let [requests, limits] = &defaults;
    let mut changes = Vec::new();
    for (field, kind) in [("containers", "container"), ("initContainers", "init container")] {
        let containers = pod.get_mut("spec").and_then(|spec| spec.get_mut(field));
        for container in containers.and_then(Value::as_array_mut).into_iter().flatten() {
            let defaults = [("requests", requests), ("limits", limits)];
            changes.extend(apply_container_defaults(container, defaults, kind));
        }
    }

    if !changes.is_empty() {
        let text = format!("LimitRanger plugin set: {}", changes.join("; "));
        meta::set(pod, &["metadata", "annotations", ANNOTATION], text);
    }
}

/// The requests and limits of one container, pod or claim.
struct RequestsAndLimits<'a> {
    kind: &'a str,
    requests: Amounts,
    limits: Amounts,
}

impl RequestsAndLimits<'_> {
    fn check_against_limit(&self, item: &Value, errors: &mut Vec<String>) {
        let kind = self.kind;
        let is_claim = kind == "PersistentVolumeClaim";

        for (name, min) in quantities_at(item, &["min"]) {
            let request = self.requests.get(&name);
            let limit = self.limits.get(&name);
            let prefix = format!("minimum {name} usage per {kind} is {min}");
            match (request, limit) {
                (None, _) => errors.push(format!("{prefix}.  No request is specified")),
                (Some(request), _) if *request < min => {
                    errors.push(format!("{prefix}, but request is {request}"));
                }
                (_, Some(limit)) if *limit < min => {
                    errors.push(format!("{prefix}, but limit is {limit}"));
                }
                _ => {}
            }
        }

        for (name, max) in quantities_at(item, &["max"]) {
            let request = self.requests.get(&name);
            let limit = self.limits.get(&name);
            let prefix = format!("maximum {name} usage per {kind} is {max}");
            match (request, limit) {
                (None, _) if is_claim => errors.push(format!("{prefix}.  No request is specified")),
                (_, None) if !is_claim => errors.push(format!("{prefix}.  No limit is specified")),
                (_, Some(limit)) if *limit > max => {
                    errors.push(format!("{prefix}, but limit is {limit}"));
                }
                (Some(request), _) if *request > max => {
                    errors.push(format!("{prefix}, but request is {request}"));
                }
                _ => {}
            }
        }

        if !is_claim {
            self.check_ratio(item, errors);
        }
    }

    fn check_ratio(&self, item: &Value, errors: &mut Vec<String>) {
        for (name, max) in quantities_at(item, &["maxLimitRequestRatio"]) {
            let prefix = format!("{name} max limit to request ratio per {} is {max}", self.kind);
            let given = |amounts: &Amounts| {
                amounts.get(&name).filter(|amount| !amount.is_zero()).map(Quantity::as_f64)
            };

            match (given(&self.requests), given(&self.limits)) {
                (None, _) => {
                    errors.push(format!("{prefix}, but no request is specified or request is 0"))
                }
                (_, None) => {
                    errors.push(format!("{prefix}, but no limit is specified or limit is 0"));
                }
                (Some(request), Some(limit)) if limit / request > max.as_f64() => {
                    errors.push(format!("{prefix}, but provided ratio is {:.6}", limit / request));
                }
                _ => {}
            }
        }
    }
}

fn limit_violations(object: &Value, is_claim: bool, items: &[Value]) -> Vec<String> {
    let mut errors = Vec::new();
    for item in items {
        let kind = meta::text(item, &["type"]);
        match kind {
            "PersistentVolumeClaim" if is_claim => {
                let requests = quantities_at(object, &["spec", "resources", "requests"]);
                RequestsAndLimits { kind, requests, limits: Amounts::new() }
                    .check_against_limit(item, &mut errors);
            }
            "Container" if !is_claim => {
                let all = list_at_path(object, &["spec", "containers"])
                    .iter()
                    .chain(list_at_path(object, &["spec", "initContainers"]));
                for container in all {
                    RequestsAndLimits {
                        kind,
                        requests: quantities_at(container, &["resources", "requests"]),
                        limits: quantities_at(container, &["resources", "limits"]),
                    }
                    .check_against_limit(item, &mut errors);
                }
            }
            "Pod" if !is_claim => {
                let [requests, limits] = [ResourceField::Requests, ResourceField::Limits]
                    .map(|field| effective_without_overhead(&object["spec"], field));
                RequestsAndLimits { kind, requests, limits }.check_against_limit(item, &mut errors);
            }
            _ => {}
        }
    }

    errors
}

#[async_trait]
impl Plugin for LimitRanger {
    fn name(&self) -> &'static str {
        "LimitRanger"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        if !applies_to(request) || !request.is("", "pods") {
            return Ok(());
        }
        let items = self.namespace_limits(request);
        if let Some(pod) = &mut request.object {
            apply_pod_defaults(pod, &items);
        }
        Ok(())
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let Some(object) = request.object.as_ref().filter(|_| applies_to(request)) else {
            return Ok(());
        };

        let is_claim = request.is("", "persistentvolumeclaims");
        let mut errors = limit_violations(object, is_claim, &self.namespace_limits(request));
        let mut seen = BTreeSet::new();
        errors.retain(|error| seen.insert(error.clone()));

        match errors.as_slice() {
            [] => Ok(()),
            [one] => Err(request.forbidden(one)),
            many => Err(request.forbidden(format!("[{}]", many.join(", ")))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::tests::request;
    use crate::api::objects::MemoryObjects;
    use serde_json::json;
    use std::sync::Arc;

    fn plugin_with_limits(limits: Value) -> LimitRanger {
        let range = json!({"metadata": {"namespace": "ns", "name": "l"},
            "spec": {"limits": limits}});
        LimitRanger::new(Arc::new(MemoryObjects::with([("limitranges", "", range)])))
    }

    async fn run(plugin: &LimitRanger, resource: &str, spec: Value) -> Result<Value> {
        let object = json!({"metadata": {"name": "x"}, "spec": spec});
        let mut request = request(resource, "", "ns", object);
        plugin.admit(&mut request).await?;
        plugin.validate(&request).await?;
        Ok(request.object.unwrap_or_default())
    }

    #[tokio::test]
    async fn missing_resources_are_defaulted_and_annotated() {
        let plugin = plugin_with_limits(
            json!([{"type": "Container", "default": {"cpu": "1", "memory": "1Gi"},
            "defaultRequest": {"cpu": "100m"}}]),
        );
        let spec = json!({"containers": [{"name": "c", "resources": {"limits": {"cpu": "2"}}}]});
        let pod = run(&plugin, "pods", spec).await.unwrap();
        assert_eq!(
            pod["spec"]["containers"][0]["resources"],
            json!({"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "100m"}})
        );
        assert_eq!(
            pod["metadata"]["annotations"][ANNOTATION],
            "LimitRanger plugin set: cpu request for container c; memory limit for container c"
        );
    }

    #[tokio::test]
    async fn limits_are_enforced_with_upstream_messages() {
        let plugin = plugin_with_limits(json!([
            {"type": "Container", "min": {"cpu": "100m"}, "max": {"cpu": "1"},
                "maxLimitRequestRatio": {"cpu": "2"}},
            {"type": "Pod", "max": {"memory": "1Gi"}},
            {"type": "PersistentVolumeClaim", "max": {"storage": "10Gi"}},
        ]));
        let pod = |request: &str, limit: &str, memory: &str| {
            json!({"containers": [{"name": "c", "resources":
                {"requests": {"cpu": request, "memory": memory},
                "limits": {"cpu": limit, "memory": memory}}}]})
        };
        for (spec, expected) in [
            (pod("500m", "1", "1Gi"), None),
            (
                pod("50m", "100m", "1Gi"),
                Some("minimum cpu usage per Container is 100m, but request is 50m"),
            ),
            (pod("1", "2", "1Gi"), Some("maximum cpu usage per Container is 1, but limit is 2")),
            (
                pod("200m", "1", "1Gi"),
                Some(
                    "cpu max limit to request ratio per Container is 2, but provided ratio is \
                      5.000000",
                ),
            ),
            (
                pod("500m", "1", "2Gi"),
                Some("maximum memory usage per Pod is 1Gi, but limit is 2Gi"),
            ),
        ] {
            let result = run(&plugin, "pods", spec).await;
            match expected {
                None => assert!(result.is_ok(), "{result:?}"),
                Some(text) => {
                    let status = result.unwrap_err();
                    let text = format!("pods \"x\" is forbidden: {text}");
                    assert_eq!(status.message, text);
                }
            }
        }
        let claim = |storage: &str| json!({"resources": {"requests": {"storage": storage}}});
        assert!(run(&plugin, "persistentvolumeclaims", claim("1Gi")).await.is_ok());
        let status = run(&plugin, "persistentvolumeclaims", claim("11Gi")).await.unwrap_err();
        assert!(status.message.ends_with(
            "maximum storage usage per PersistentVolumeClaim is 10Gi, but request is 11Gi"
        ));
    }

    #[test]
    fn pod_requests_include_the_init_container_peak() {
        let container = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = container("1");
        sidecar["restartPolicy"] = json!("Always");
        let pod = json!({"spec": {"containers": [container("1"), container("2")],
            "initContainers": [sidecar, container("5")]}});
        assert_eq!(
            effective_without_overhead(&pod["spec"], ResourceField::Requests)["cpu"],
            Quantity::from_units(6)
        );
    }
}
