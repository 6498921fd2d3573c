//! Serves `/runningpods/`: the pods that the container engine runs, whatever the API says about them.

use std::collections::BTreeMap;

use http::Response;
use k8s_openapi::api::core::v1 as core;
use serde_json::{Value, json};

use super::text_response;
use crate::interfaces::node::NodeBody;
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::runtime::engine::{Container, State};
use crate::runtime::{Host, labels};

pub(super) async fn list(host: &Host) -> Result<Response<NodeBody>> {
    let containers = host.engine.list(labels::NODE, &host.config.name).await;
    let mut containers = containers.map_err(Status::internal)?;
    containers.retain(|container| matches!(container.state, State::Running { .. }));
    containers.sort_unstable_by_key(|container| container.created_at);

    let mut pods = BTreeMap::<String, core::Pod>::new();
    for container in &containers {
        let uid = label(container, labels::POD_UID).unwrap_or_default();
        let pod = pods.entry(uid).or_insert_with(|| empty_pod(container));

        let name = label(container, labels::CONTAINER);
        if let Some(name) = name.filter(|name| name != labels::SANDBOX_NAME) {
            let image = Some(container.image_id.clone());
            let listed = core::Container { name, image, ..Default::default() };
            pod.spec.get_or_insert_default().containers.push(listed);
        }
    }

    let items: Vec<Value> = pods.values().map(|pod| pod.to_value()).collect();
    let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
    Ok(text_response("application/json", list.to_string()))
}

fn label(container: &Container, name: &str) -> Option<String> {
    container.labels.get(name).cloned()
}

fn empty_pod(container: &Container) -> core::Pod {
    let mut pod = core::Pod::default();
    pod.metadata.name = label(container, labels::POD_NAME);
    pod.metadata.namespace = label(container, labels::POD_NAMESPACE);
    pod.metadata.uid = label(container, labels::POD_UID);
    pod
}
