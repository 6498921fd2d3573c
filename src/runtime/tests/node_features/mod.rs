//! Tests of eviction, node shutdown, static pods, device plugins and image checks in the whole kubelet.

mod claims;
mod compose_hooks;
mod credentials;
mod devices;
mod docker_support;
mod early_start;
mod ended_pods;
mod env_files;
mod eviction;
mod hook_output;
mod image_healthcheck;
mod joined_namespaces;
mod kubelet_api;
mod requests;
mod restart_all;
mod shims;
mod shutdown;
mod sidecars;
mod stack_restarts;
mod static_pods;
mod trial;
mod upstream_defaults;

use super::*;
use crate::runtime::options::tests::parse_flags;

impl Fixture {
    fn with_simulated_clock() -> Self {
        Self::with_clock(TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap()))
    }

    fn start_node_with_flags(&self, flags: &str) -> SharedKubelet {
        let options = parse_flags(flags).unwrap();
        let node = self.build_node_with_options(&Tasks::new(), self.client.clone(), options);
        let host = node.kubelet.clone();
        node.start();
        host
    }

    /// Creates a pod whose container has the pod's name, and waits until it runs or has failed.
    async fn start_pod(&self, name: &str, change: impl FnOnce(&mut Value)) -> Value {
        let mut spec = pod_spec(name);
        change(&mut spec);
        self.create_pod(name, spec).await;
        self.wait_for_pod(name, |pod| matches!(pod_phase(pod), "Running" | "Failed")).await
    }

    fn container_of(&self, name: &str) -> Option<String> {
        self.engine.running(&format!("k8s_{name}_"))
    }

    fn node_status(&self) -> Value {
        let mut nodes = self.server.all(&core::Node::gvr());
        nodes.pop().map(|mut node| node["status"].take()).unwrap_or_default()
    }
}

fn condition<'a>(status: &'a Value, name: &str) -> &'a Value {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.find(|one| one["type"] == name).unwrap_or(&Value::Null)
}

async fn sleep_seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Returns the body of a response of the kubelet API.
async fn kubelet_get(host: &SharedKubelet, path: &str) -> Result<String, crate::object::Status> {
    let request = Request::get(path).body(full_body("")).unwrap();
    let body = crate::runtime::server::route(host, request).await?.into_body();
    Ok(String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap())
}
