//! What several test modules need.

pub mod api;
pub mod lan;
pub mod node;
pub mod wait;
pub mod workload;

use clusterd::client::http::Http;
use clusterd::client::kubeconfig::Access;
use clusterd::object::Value;
use clusterd::stdx::tasks::Tasks;
use http_body_util::Full;

/// Says why a test, or a part of one, does not run here. Not by a macro: of a test that passes, the
/// harness hides what those print.
pub fn skipped(why: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "skipped: {why}");
}

/// Creates something as whoever `access` is for; gives the answer.
pub fn post(access: &Access, path: &str, body: &Value) -> Value {
    let http = Http::new(access, "test", Tasks::new()).unwrap();
    let body = Full::new(serde_json::to_vec(body).unwrap().into());
    let request = http::Request::post(path).header("content-type", "application/json");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let answer = runtime.block_on(http.call(request.body(body).unwrap())).unwrap();
    serde_json::from_slice(&answer).unwrap()
}
