//! Auto-applied manifests, the audit log, OIDC and `--disable`, on real masters without nodes.

mod admission_files;
mod api_changes;
mod api_defaults;
mod audit;
mod audit_webhook;
mod impersonation;
mod manifests;
mod oidc;
mod token_labels;

use clusterd::client::http::Http;
use clusterd::client::kubeconfig::Access;
use clusterd::object::Value;
use clusterd::stdx::tasks::Tasks;
use http_body_util::{BodyExt, Full};
use serde_json::json;

use crate::extensions::{Master, eventually};

fn stopped_master() -> Master {
    Master::stopped("m", "127.0.0.1")
}

/// Writes a file below the master's temporary directory, and returns its path.
fn write(master: &Master, name: &str, text: &str) -> String {
    let path = master.path(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

fn server_log(master: &Master) -> String {
    std::fs::read_to_string(master.path("log")).unwrap()
}

async fn wait_for_log(master: &Master, text: &str) {
    eventually(&format!("the log says {text:?}"), async || server_log(master).contains(text)).await;
}

/// Sends a SelfSubjectReview with a bearer token, and returns the response body.
async fn who_am_i(master: &Master, token: &str) -> Value {
    let access = Access { identity: None, token: Some(token.to_owned()), ..master.access() };
    let request = http::Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews");
    let request = request.header("content-type", "application/json").body(Full::from("{}"));
    let client = Http::new(&access, "test", Tasks::new()).unwrap();
    let body = client.send(request.unwrap()).await.unwrap().into_body().collect().await;
    serde_json::from_slice(&body.unwrap().to_bytes()).unwrap()
}

#[tokio::test]
async fn disabled_features_stop_and_unknown_names_are_reported() {
    let mut master = stopped_master();
    master.restart().await;
    let node = json!({"metadata": {"name": "n"},
        "status": {"addresses": [{"type": "InternalIP", "address": "127.0.0.9"}]}});
    master.must("POST", "/api/v1/nodes", node).await;
    let services = "/api/v1/namespaces/default/services";
    let service = json!({"metadata": {"name": "s"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    master.must("POST", services, service).await;
    let has_address = async |master: &Master| {
        master.get(&format!("{services}/s")).await.text.contains("127.0.0.9")
    };
    eventually("the Service has an address", async || has_address(&master).await).await;
    let metrics = "/apis/metrics.k8s.io/v1beta1/pods";
    assert_eq!(master.get(metrics).await.code, 200);

    master.flags.push("--disable=servicelb,metrics-server,traefik,typo".to_owned());
    master.restart().await;
    eventually("the address is withdrawn", async || !has_address(&master).await).await;
    assert_eq!(master.get(metrics).await.code, 404);
    assert!(!master.get("/apis").await.text.contains("\"metrics.k8s.io"));
    wait_for_log(&master, "clusterd does not include traefik").await;
    wait_for_log(&master, "--disable typo has no effect").await;
}
