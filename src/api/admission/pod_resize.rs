//! Rejects a resize that the pod's node could never apply: it lacks a feature, does not run Linux, or could
//! not hold the pod even if it were empty.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Plugin, Request, list_at_path};
use crate::api::objects::SharedObjects;
use crate::object::pod_resources::{ResourceField, add_overhead, effective_without_overhead};
use crate::object::quantity::Quantity;
use crate::object::quota::amounts;
use crate::object::status::{Cause, Result, Status};
use crate::object::well_known::label;
use crate::object::{Value, meta};

/// The change of a bound pod's spec through the `resize` subresource.
struct Resize<'a> {
    spec: &'a Value,
    old_spec: &'a Value,
    node_name: &'a str,
}

impl<'a> Resize<'a> {
    fn of(request: &'a Request) -> Option<Self> {
        if !request.is_sub("", "pods", "resize") {
            return None;
        }

        let spec = &request.object.as_ref()?["spec"];
        let old_spec = &request.old.as_deref()?["spec"];
        let node_name = meta::text(spec, &["nodeName"]);
        (!node_name.is_empty() && spec != old_spec).then_some(Self { spec, old_spec, node_name })
    }

    fn node(&self, objects: &SharedObjects, request: &Request) -> Result<Arc<Value>> {
        let name = self.node_name;
        let node = objects.get("nodes", "", "", name);
        node.ok_or_else(|| request.forbidden(format!("node {name:?} not found")))
    }

    /// Returns the features that the node must declare. Regular containers and sidecars need none.
    fn required_features(&self) -> Vec<&'static str> {
        let mut features = Vec::new();
        if has_other_resources(self.spec, self.old_spec) {
            features.push("InPlacePodLevelResourcesVerticalScaling");
        }

        let containers = list_at_path(self.spec, &["initContainers"]).iter();
        let mut pairs = containers.zip(list_at_path(self.old_spec, &["initContainers"]));
        if pairs.any(|(new, old)| old["restartPolicy"] != "Always" && has_other_resources(new, old))
        {
            features.push("InPlacePodVerticalScalingInitContainers");
        }
        features
    }
}

/// Whether two containers or pod specs differ in a request or a limit.
fn has_other_resources(new: &Value, old: &Value) -> bool {
    ["requests", "limits"].into_iter().any(|list| {
        amounts(meta::at(new, &["resources", list])) != amounts(meta::at(old, &["resources", list]))
    })
}

fn forbidden_with_cause(request: &Request, cause: &str, message: &str) -> Status {
    let mut status = request.forbidden(message);
    let cause = Cause { reason: cause.to_owned(), ..Cause::default() };
    status.details.get_or_insert_default().causes.push(cause);
    status
}

/// Compares a resize with the node's `status.declaredFeatures`. No other update of a pod needs a feature.
pub(super) struct NodeDeclaredFeatureValidator(pub(super) SharedObjects);

#[async_trait]
impl Plugin for NodeDeclaredFeatureValidator {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatureValidator"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let Some(resize) = Resize::of(request) else { return Ok(()) };
        let mut missing = resize.required_features();
        if missing.is_empty() {
            return Ok(());
        }

        let node = resize.node(&self.0, request)?;
        let declared = list_at_path(&node, &["status", "declaredFeatures"]);
        missing.retain(|feature| !declared.iter().any(|name| name.as_str() == Some(*feature)));
        if missing.is_empty() {
            return Ok(());
        }

        Err(request.forbidden(format!(
            "pod update requires features {} which are not available on node {:?}",
            missing.join(", "),
            resize.node_name
        )))
    }
}

/// Compares a resize with the node's operating system and allocatable resources.
pub(super) struct PodResizeValidator(pub(super) SharedObjects);

#[async_trait]
impl Plugin for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let Some(resize) = Resize::of(request) else { return Ok(()) };
        let Resize { spec, node_name, .. } = resize;
        let node = resize.node(&self.0, request)?;

        let system = meta::at(&node, &["metadata", "labels", label::OS]).and_then(Value::as_str);
        if let Some(system) = system.filter(|system| *system != "linux") {
            let message = format!(
                "pod resize is only supported on linux nodes, node {node_name:?} is {system:?}"
            );
            return Err(forbidden_with_cause(request, "UnsupportedPlatform", &message));
        }

        let allocatable = amounts(meta::at(&node, &["status", "allocatable"]));
        let mut requests = effective_without_overhead(spec, ResourceField::Requests);
        add_overhead(&mut requests, ResourceField::Requests, amounts(spec.get("overhead")));

        let excess = |name: &str, to_number: fn(&Quantity) -> i64| {
            let requested = to_number(requests.get(name)?);
            let available = allocatable.get(name).map_or(0, to_number);
            (requested > available)
                .then(|| format!("{name}, requested: {requested}, allocatable: {available}"))
        };
        let excesses = [excess("cpu", Quantity::millis), excess("memory", Quantity::units)];
        let excesses: Vec<String> = excesses.into_iter().flatten().collect();
        if excesses.is_empty() {
            return Ok(());
        }

        let message =
            format!("node didn't have enough allocatable resources: {}", excesses.join("; "));
        Err(forbidden_with_cause(request, "NodeCapacity", &message))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::admission::tests::update;
    use crate::api::objects::MemoryObjects;

    #[tokio::test]
    async fn a_resize_beyond_the_allocatable_resources_is_forbidden() {
        let node = json!({"metadata": {"name": "n1"}, "status": {"allocatable": {"cpu": "2"}}});
        let plugin = PodResizeValidator(Arc::new(MemoryObjects::with([("nodes", "", node)])));
        let pod = |cpu: &str| {
            json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n1",
                "containers": [{"resources": {"requests": {"cpu": cpu}}}]}})
        };
        let resize = async |cpu: &str| {
            let mut request = update("pods", "", "ns", pod(cpu), pod("1"));
            request.attributes.subresource = "resize".to_owned();
            plugin.validate(&request).await
        };
        assert_eq!(resize("2").await, Ok(()));
        let status = resize("2001m").await.unwrap_err();
        assert!(status.message.ends_with("cpu, requested: 2001, allocatable: 2000"), "{status}");
        assert_eq!(status.details.unwrap().causes[0].reason, "NodeCapacity");
    }

    /// Returns a request that raises the CPU request at `pointer` in the spec of a pod on the node `n1`.
    fn raise(pointer: &str) -> Request {
        let resources = json!({"requests": {"cpu": "1"}});
        let old = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n1",
            "resources": resources,
            "containers": [{"resources": resources}],
            "initContainers": [
                {"resources": resources}, {"resources": resources, "restartPolicy": "Always"}]}});
        let mut new = old.clone();
        new["spec"].pointer_mut(pointer).unwrap()["resources"]["requests"]["cpu"] = json!("2");

        let mut request = update("pods", "", "ns", new, old);
        request.attributes.subresource = "resize".to_owned();
        request
    }

    fn cluster_with(node: Value) -> SharedObjects {
        Arc::new(MemoryObjects::with([("nodes", "", node)]))
    }

    #[tokio::test]
    async fn a_resize_needs_the_features_that_it_uses() {
        let validate = async |pointer: &str, features: &[&str]| {
            let node =
                json!({"metadata": {"name": "n1"}, "status": {"declaredFeatures": features}});
            NodeDeclaredFeatureValidator(cluster_with(node)).validate(&raise(pointer)).await
        };

        assert_eq!(validate("/containers/0", &[]).await, Ok(()));
        assert_eq!(validate("/initContainers/1", &[]).await, Ok(()));

        let pod_level = "InPlacePodLevelResourcesVerticalScaling";
        let init = "InPlacePodVerticalScalingInitContainers";
        for (pointer, needed, other) in
            [("", pod_level, init), ("/initContainers/0", init, pod_level)]
        {
            assert_eq!(validate(pointer, &[needed]).await, Ok(()));

            let status = validate(pointer, &[other]).await.unwrap_err();
            assert_eq!(status.code, 403);
            assert!(status.message.contains(&format!("features {needed} which")), "{status}");
        }
    }

    #[tokio::test]
    async fn only_pods_on_linux_nodes_are_resized() {
        let validate = async |system: &str| {
            let node = json!({"metadata": {"name": "n1", "labels": {label::OS: system}},
                "status": {"allocatable": {"cpu": "8"}}});
            PodResizeValidator(cluster_with(node)).validate(&raise("/containers/0")).await
        };

        assert_eq!(validate("linux").await, Ok(()));
        let status = validate("windows").await.unwrap_err();
        assert_eq!(status.details.unwrap().causes[0].reason, "UnsupportedPlatform");
    }
}
