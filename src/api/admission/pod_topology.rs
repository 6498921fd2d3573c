//! PodTopologyLabels: copies a node's zone and region to each pod that is assigned to it.
//!
//! The labels are written together with `spec.nodeName`, so the pod's containers can read them through the
//! downward API from their first start. Later changes of the node's labels are not followed.

use async_trait::async_trait;

use super::{Operation, Plugin, Request};
use crate::api::objects::SharedObjects;
use crate::object::meta;
use crate::object::status::Result;
use crate::object::well_known::label::{REGION, ZONE};

pub(super) struct PodTopologyLabels(pub(super) SharedObjects);

#[async_trait]
impl Plugin for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        let Some(name) = assigned_node(request) else { return Ok(()) };
        let node = self.0.get_fields("nodes", "", name, &["metadata.labels"]);
        let (Some(node), Some(object)) = (node, &mut request.object) else { return Ok(()) };

        // The labels of a Binding become labels of its pod.
        for key in [ZONE, REGION] {
            let path = ["metadata", "labels", key];
            if let Some(value) = meta::at(&node, &path) {
                meta::set(object, &path, value.clone());
            }
        }
        Ok(())
    }
}

/// Returns the node that a new pod or a Binding names.
fn assigned_node(request: &Request) -> Option<&str> {
    if request.operation != Operation::Create {
        return None;
    }

    let object = request.object.as_ref()?;
    let name = if request.is("", "pods") {
        meta::text(object, &["spec", "nodeName"])
    } else if request.is_sub("", "pods", "binding") && object["target"]["kind"] == "Node" {
        meta::text(object, &["target", "name"])
    } else {
        ""
    };
    Some(name).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::api::admission::tests::{request, update};
    use crate::api::objects::MemoryObjects;
    use crate::object::Value;

    async fn labels_after(mut request: Request) -> Value {
        let labels = json!({ZONE: "upstairs", REGION: "house", "disk": "fast"});
        let attic = json!({"metadata": {"name": "attic", "labels": labels}});
        let shed = json!({"metadata": {"name": "shed"}});
        let nodes = MemoryObjects::with([("nodes", "", attic), ("nodes", "", shed)]);

        PodTopologyLabels(Arc::new(nodes)).admit(&mut request).await.unwrap();
        request.object.unwrap()["metadata"]["labels"].clone()
    }

    #[tokio::test]
    async fn a_new_pod_gets_the_zone_and_region_of_its_node() {
        let own = json!({"app": "a", ZONE: "own"});
        let metadata = json!({"name": "p", "labels": own});
        let pod = |node: &str| json!({"metadata": metadata, "spec": {"nodeName": node}});

        let labels = labels_after(request("pods", "", "ns", pod("attic"))).await;
        assert_eq!(labels, json!({"app": "a", ZONE: "upstairs", REGION: "house"}));

        for node in ["", "shed", "missing"] {
            assert_eq!(labels_after(request("pods", "", "ns", pod(node))).await, own, "{node}");
        }
        assert_eq!(labels_after(update("pods", "", "ns", pod("attic"), pod("attic"))).await, own);
    }

    #[tokio::test]
    async fn a_binding_gets_the_zone_and_region_of_its_node() {
        let binding =
            json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "attic"}});
        let mut request = request("pods", "", "ns", binding);
        request.attributes.subresource = "binding".to_owned();

        assert_eq!(labels_after(request).await, json!({ZONE: "upstairs", REGION: "house"}));
    }
}
