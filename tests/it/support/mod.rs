//! Helpers shared by the integration tests.

pub mod api;
pub mod cluster;
pub mod ingress;
pub mod lan;
pub mod node;
pub mod ports;
pub mod process;
pub mod prometheus;
#[path = "../../../src/stdx/testing/skip.rs"]
mod skip;
pub mod wait;
pub mod workload;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use clusterd::client::http::Http;
use clusterd::client::kubeconfig::Access;
use clusterd::controllers::PodCidrPool;
use clusterd::object::Value;
use clusterd::runtime::engine::ContainerEngine;
use clusterd::runtime::engine::docker::DockerEngine;
use clusterd::stdx::net::ip::DualStack;
use clusterd::stdx::tasks::Tasks;
use http_body_util::Full;

use self::process::{output, test_command};
pub(crate) use self::skip::{installed, is_root, require, skipped};

/// Tests share the Docker Engine and the cgroups, where only a name tells their objects apart.
pub fn unique_name(prefix: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("{prefix}-{}-{:03}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Reports a skip unless the `docker` command reaches an engine.
pub fn require_docker() -> Option<()> {
    require("Docker", output(test_command("docker").args(["ps", "--quiet"]))).map(drop)
}

/// The Docker Engine at `socket`. A missing one is reported with [`skipped`].
pub async fn docker(socket: &str) -> Option<Arc<DockerEngine>> {
    // A kubelet mounts volumes and enters namespaces.
    if !is_root() {
        return None;
    }

    match DockerEngine::new(socket) {
        Ok(engine) if engine.info().await.is_ok() => return Some(Arc::new(engine)),
        _ => skipped(&format!("no Docker Engine at {socket}")),
    }
    None
}

/// POSTs a JSON object with the credentials in `access` and returns the response body.
pub fn post(access: &Access, path: &str, body: &Value) -> Value {
    let http = Http::new(access, "test", Tasks::new()).unwrap();
    let body = Full::new(serde_json::to_vec(body).unwrap().into());
    let request = http::Request::post(path).header("content-type", "application/json");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let response = runtime.block_on(http.call(request.body(body).unwrap())).unwrap();
    serde_json::from_slice(&response).unwrap()
}

/// Returns the default pod CIDRs, for the controllers.
pub fn pod_cidrs() -> DualStack<PodCidrPool> {
    DualStack::single(PodCidrPool {
        cluster: "10.42.0.0/16".parse().unwrap(),
        node_prefix_length: 24,
    })
}
