//! RuntimeClass: checks that a pod's RuntimeClass exists, and copies its overhead and scheduling
//! constraints to the pod.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Operation, Plugin, Request, append_at_path, list_at_path};
use crate::api::objects::SharedObjects;
use crate::object::status::Result;
use crate::object::{Value, meta};

pub(super) struct RuntimeClass {
    objects: SharedObjects,
}

const MISMATCH: &str = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";

/// Why a class cannot be applied to a new pod.
#[derive(Debug, thiserror::Error)]
enum Conflict {
    #[error("{MISMATCH}")]
    Overhead,
    #[error(
        "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {of_class}; \
         pod.spec.nodeSelector[{key}] = {of_pod}"
    )]
    NodeSelector { key: String, of_class: String, of_pod: String },
}

impl RuntimeClass {
    pub(super) fn new(objects: SharedObjects) -> Self {
        Self { objects }
    }

    fn get_pod_runtime_class(&self, request: &Request, pod: &Value) -> Result<Option<Arc<Value>>> {
        let Some(name) = meta::at(pod, &["spec", "runtimeClassName"]).and_then(Value::as_str)
        else {
            return Ok(None);
        };
        let class = self.objects.get("runtimeclasses", "node.k8s.io", "", name);
        class.map(Some).ok_or_else(|| {
            request.forbidden(format!("pod rejected: RuntimeClass {name:?} not found"))
        })
    }
}

/// Gives a pod the overhead, node selector and tolerations of its class.
fn apply_class(class: &Value, pod: &mut Value) -> std::result::Result<(), Conflict> {
    if let Some(overhead) = overhead(class) {
        let pod_value =
            meta::at(pod, &["spec", "overhead"]).filter(|pod_value| !is_empty(pod_value));
        if pod_value.is_some_and(|pod_value| pod_value != overhead) {
            return Err(Conflict::Overhead);
        }
        meta::set(pod, &["spec", "overhead"], overhead.clone());
    }

    let selector = meta::at(class, &["scheduling", "nodeSelector"]);
    for (key, value) in selector.and_then(Value::as_object).into_iter().flatten() {
        let path = ["spec", "nodeSelector", key];
        match meta::at(pod, &path) {
            Some(pod_value) if pod_value != value => {
                let text = |value: &Value| value.as_str().unwrap_or("").to_owned();
                return Err(Conflict::NodeSelector {
                    key: key.clone(),
                    of_class: text(value),
                    of_pod: text(pod_value),
                });
            }
            _ => meta::set(pod, &path, value.clone()),
        }
    }

    for toleration in list_at_path(class, &["scheduling", "tolerations"]) {
        if !list_at_path(pod, &["spec", "tolerations"]).contains(toleration) {
            append_at_path(pod, &["spec", "tolerations"], toleration.clone());
        }
    }

    Ok(())
}

fn is_empty(value: &Value) -> bool {
    value.as_object().is_none_or(|map| map.is_empty())
}

/// Returns the pod overhead of a RuntimeClass, if it defines any.
fn overhead(class: &Value) -> Option<&Value> {
    class.get("overhead").filter(|value| value.is_object())?;
    Some(meta::at(class, &["overhead", "podFixed"]).unwrap_or(&Value::Null))
}

#[async_trait]
impl Plugin for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        if !request.is("", "pods") || request.operation != Operation::Create {
            return Ok(());
        }
        let Some(pod) = &request.object else { return Ok(()) };
        let Some(class) = self.get_pod_runtime_class(request, pod)? else { return Ok(()) };

        let result = request.object.as_mut().map_or(Ok(()), |pod| apply_class(&class, pod));
        result.map_err(|conflict| request.forbidden(conflict.to_string()))
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let is_new = request.is("", "pods") && request.operation == Operation::Create;
        let Some(pod) = request.object.as_ref().filter(|_| is_new) else { return Ok(()) };

        let class = self.get_pod_runtime_class(request, pod)?;
        let pod_value =
            meta::at(pod, &["spec", "overhead"]).filter(|pod_value| pod_value.is_object());
        match class.as_deref().and_then(overhead) {
            Some(defined)
                if pod_value != Some(defined) && !(defined.is_null() && pod_value.is_none()) =>
            {
                Err(request.forbidden(MISMATCH))
            }
            None if pod_value.is_some() => Err(request.forbidden(
                "pod rejected: Pod Overhead set without corresponding RuntimeClass defined \
                 Overhead",
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admission::tests::request;
    use crate::api::objects::MemoryObjects;
    use serde_json::json;

    #[tokio::test]
    async fn class_sets_overhead_and_scheduling_and_conflicts_are_rejected() {
        let class = json!({"metadata": {"name": "vm"}, "handler": "vm",
            "overhead": {"podFixed": {"memory": "1Gi"}},
            "scheduling": {"nodeSelector": {"vm": "yes"},
                "tolerations": [{"key": "vm", "operator": "Exists"}]}});
        let objects = MemoryObjects::with([("runtimeclasses", "node.k8s.io", class)]);
        let plugin = RuntimeClass::new(Arc::new(objects));
        let run = async |spec: Value| -> Result<Value> {
            let pod = json!({"metadata": {"name": "p"}, "spec": spec});
            let mut request = request("pods", "", "ns", pod);
            plugin.admit(&mut request).await?;
            plugin.validate(&request).await?;
            Ok(request.object.unwrap_or_default()["spec"].clone())
        };
        let spec = run(json!({"runtimeClassName": "vm"})).await.unwrap();
        assert_eq!(spec["overhead"], json!({"memory": "1Gi"}));
        assert_eq!(spec["nodeSelector"], json!({"vm": "yes"}));
        assert_eq!(spec["tolerations"][0]["key"], "vm");
        for (spec, text) in [
            (json!({"runtimeClassName": "x"}), "pod rejected: RuntimeClass \"x\" not found"),
            (json!({"runtimeClassName": "vm", "overhead": {"memory": "2Gi"}}), MISMATCH),
            (
                json!({"overhead": {"memory": "2Gi"}}),
                "Pod Overhead set without corresponding RuntimeClass defined Overhead",
            ),
            (
                json!({"runtimeClassName": "vm", "nodeSelector": {"vm": "no"}}),
                "conflict: runtimeClass.scheduling.nodeSelector[vm] = yes; \
                 pod.spec.nodeSelector[vm] = no",
            ),
        ] {
            assert!(run(spec).await.unwrap_err().message.ends_with(text), "{text}");
        }
    }
}
