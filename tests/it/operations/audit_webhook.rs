//! The audit webhook, with a receiver on loopback.

use std::sync::Arc;

use clusterd::object::Value;
use serde_json::json;

use super::{stopped_master, write};
use crate::extensions::backend::{Backend, base64, json_reply};
use crate::extensions::{Master, eventually};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
rules:
- {level: RequestResponse, verbs: [create], namespaces: [default], resources: [{resources: [secrets]}]}
";

/// Starts a receiver that is unavailable unless the request has the token "right".
async fn receiver() -> Arc<Backend> {
    Backend::start(|request| {
        let is_right = request.headers["authorization"] == "Bearer right";
        json_reply(if is_right && request.path == "/audit" { 200 } else { 503 }, &Value::Null)
    })
    .await
}

/// Starts a master whose file `token` does not hold the right token yet.
async fn master_with_webhook(receiver: &Backend, mode: &str) -> Master {
    let mut master = stopped_master();
    let config = json!({"current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "users": [{"name": "u", "user": {"tokenFile": write(&master, "token", "wrong")}}],
        "clusters": [{"name": "c", "cluster": {"certificate-authority-data": receiver.ca_bundle,
            "server": format!("https://127.0.0.1:{}/audit", receiver.port)}}]});

    let flags = [
        format!("--audit-policy-file={}", write(&master, "policy", POLICY)),
        format!("--audit-webhook-config-file={}", write(&master, "hook", &config.to_string())),
        format!("--audit-webhook-mode={mode}"),
        "--audit-webhook-initial-backoff=10ms".to_owned(),
        "--audit-webhook-batch-max-wait=10ms".to_owned(),
    ];
    master.flags.extend(flags);
    master.restart().await;
    master
}

fn accepted_events(receiver: &Backend) -> Vec<Value> {
    let mut requests = receiver.take();
    requests.retain(|request| request.headers["authorization"] == "Bearer right");
    requests.iter().flat_map(|request| request.body["items"].as_array().unwrap().clone()).collect()
}

fn secret(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"key": base64("hidden")}})
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_is_reported_and_its_events_arrive_afterwards() {
    let receiver = receiver().await;
    let master = master_with_webhook(&receiver, "batch").await;
    for number in 0..10 {
        master.must("POST", SECRETS, secret(&format!("s{number}"))).await;
    }

    let shows = async |path: &str, text: &str| master.get(path).await.text.contains(text);
    eventually("it is reported", async || shows("/api/v1/events", "AuditWebhookFailed").await)
        .await;

    write(&master, "token", "right\r\n");
    let delivered = "clusterd_audit_webhook_delivered_events_total 20";
    eventually("all are delivered", async || shows("/metrics", delivered).await).await;

    let events = accepted_events(&receiver);
    assert_eq!(events.len(), 20);
    let text = json!(events).to_string();
    assert!(text.contains("REDACTED") && !text.contains(&base64("hidden")), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn in_strict_mode_a_request_runs_only_after_its_event_has_arrived() {
    let receiver = receiver().await;
    let master = master_with_webhook(&receiver, "blocking-strict").await;
    assert_eq!(master.send("POST", SECRETS, secret("a")).await.code, 500);
    assert_eq!(master.get(&format!("{SECRETS}/a")).await.code, 404);

    write(&master, "token", "right");
    for code in [201, 409] {
        assert_eq!(master.send("POST", SECRETS, secret("a")).await.code, code);
        let events = accepted_events(&receiver);
        assert!(events.iter().any(|event| event["responseStatus"]["code"] == code), "{events:?}");
    }
}
