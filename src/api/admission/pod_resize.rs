//! PodResizeValidator: rejects a resize that the pod's node could not hold even if it were empty.

use async_trait::async_trait;

use super::{Plugin, Request};
use crate::api::objects::SharedObjects;
use crate::object::meta;
use crate::object::pod_resources::{ResourceField, add_overhead, effective_without_overhead};
use crate::object::quantity::Quantity;
use crate::object::quota::amounts;
use crate::object::status::{Cause, Result};

pub(super) struct PodResizeValidator(pub(super) SharedObjects);

#[async_trait]
impl Plugin for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    async fn validate(&self, request: &Request) -> Result<()> {
        let resized = request.object.as_ref().filter(|_| request.is_sub("", "pods", "resize"));
        let (Some(pod), Some(old)) = (resized, &request.old) else { return Ok(()) };
        let spec = &pod["spec"];
        let node_name = meta::text(pod, &["spec", "nodeName"]);
        if node_name.is_empty() || *spec == old["spec"] {
            return Ok(());
        }

        let node = self.0.get("nodes", "", "", node_name);
        let node =
            node.ok_or_else(|| request.forbidden(format!("node {node_name:?} not found")))?;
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
        let mut status = request.forbidden(message);
        let cause = Cause { reason: "NodeCapacity".to_owned(), ..Cause::default() };
        status.details.get_or_insert_default().causes.push(cause);
        Err(status)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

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
}
