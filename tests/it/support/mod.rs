//! Helpers shared by the integration tests.

pub mod api;
pub mod ingress;
pub mod lan;
pub mod node;
pub mod ports;
pub mod prometheus;
pub mod wait;
pub mod workload;

use std::sync::Arc;

use clusterd::client::http::Http;
use clusterd::client::kubeconfig::Access;
use clusterd::object::Value;
use clusterd::runtime::engine::Engine;
use clusterd::runtime::engine::docker::DockerEngine;
use clusterd::stdx::tasks::Tasks;
use http_body_util::Full;

/// Reports that a test, or a part of one, cannot run here. With `CI=true` the test fails instead.
pub fn skipped(reason: &str) {
    use std::io::Write;
    let in_ci = std::env::var("CI").is_ok_and(|value| value == "true");
    assert!(!in_ci, "no test may be skipped when CI=true: {reason}");
    let line = format!("skipped {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // The harness would hide the output of `eprintln!` for a test that passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
    // `scripts/test` prints this file in its summary.
    if let Some(path) = std::env::var_os("CLUSTERD_TEST_SKIPS") {
        let mut file = std::fs::File::options().append(true).open(path).unwrap();
        file.write_all(line.as_bytes()).unwrap();
    }
}

/// Whether a program is on `PATH`. A missing one is reported with [`skipped`].
pub fn installed(program: &str) -> bool {
    let found = std::process::Command::new(program).arg("--help").output().is_ok();
    if !found {
        skipped(&format!("{program} is not installed"));
    }
    found
}

/// The Docker Engine at `socket`. A missing one is reported with [`skipped`].
pub async fn docker(socket: &str) -> Option<Arc<DockerEngine>> {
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
