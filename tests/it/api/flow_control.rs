//! API Priority and Fairness over TLS: stored objects decide which requests run.

use clusterd::api::bootstrap;
use clusterd::client::{Client, PatchKind, Target, WriteOptions};
use clusterd::object::{Gvr, Value};
use http::Request;
use serde_json::json;

use crate::support::api::{ApiResponse, Server, read};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const SCHEMA_UID: &str = "X-Kubernetes-PF-FlowSchema-UID";
const LEVEL_UID: &str = "X-Kubernetes-PF-PriorityLevel-UID";

fn collection(object: &Value) -> Target {
    let is_schema = object["kind"] == "FlowSchema";
    let resource = if is_schema { "flowschemas" } else { "prioritylevelconfigurations" };
    Target::all(&Gvr::new(GROUP, "v1", resource), "")
}

async fn create(server: &Server, object: Value) -> Value {
    let (client, target) = (server.local("admin"), collection(&object));
    client.create(&target, object, &WriteOptions::default()).await.unwrap()
}

async fn list_as(server: &Server, user: &str) -> ApiResponse {
    let request = Request::get("/api/v1/namespaces?timeout=40ms").body(Vec::new()).unwrap();
    read(server.send_once(user, request).await).await
}

#[tokio::test]
async fn stored_objects_classify_queue_and_reject_requests() {
    let server = Server::start().await;
    let options = bootstrap::Options {
        service_cidr: "10.43.0.0/16".to_owned(),
        ca_pem: String::new(),
        front_proxy_ca_pem: String::new(),
        node_config: ("node-config", json!({})),
    };
    for object in bootstrap::objects(&options).unwrap() {
        if object["apiVersion"] == format!("{GROUP}/v1") {
            // A stored spec that differed from the default would be rewritten every minute.
            assert_eq!(create(&server, object.clone()).await["spec"], object["spec"]);
        }
    }
    let catch_all = Target::object(&Gvr::new(GROUP, "v1", "flowschemas"), "", "catch-all");
    let (patch, write) = (json!({"spec": {"matchingPrecedence": 5}}), WriteOptions::default());
    let rejected = server.local("admin").patch(&catch_all, PatchKind::Merge, patch, &write).await;
    assert!(rejected.unwrap_err().message.contains("must equal the fixed value"));

    let level = json!({"kind": "PriorityLevelConfiguration", "metadata": {"name": "closed"},
        "spec": {"type": "Limited", "limited": {"nominalConcurrencyShares": 0,
            "borrowingLimitPercent": 0, "limitResponse": {"type": "Queue", "queuing": {}}}}});
    let schema = json!({"kind": "FlowSchema", "metadata": {"name": "alice"},
        "spec": {"priorityLevelConfiguration": {"name": "closed"}, "rules": [{
            "subjects": [{"kind": "User", "user": {"name": "alice"}}],
            "resourceRules": [{"verbs": ["list"], "apiGroups": [""], "resources": ["namespaces"],
                "clusterScope": true}]}]}});
    let (level, schema) = (create(&server, level).await, create(&server, schema).await);
    let uid = |object: &Value| object["metadata"]["uid"].as_str().unwrap().to_owned();
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    let response = loop {
        let response = list_as(&server, "alice").await;
        if response.headers[SCHEMA_UID] == uid(&schema) {
            break response;
        }
        assert!(std::time::Instant::now() < deadline, "{response:?}");
    };
    assert_eq!(response.code, 429, "{response:?}");
    assert_eq!(response.headers["Retry-After"], "1");
    assert_eq!(response.headers[LEVEL_UID], uid(&level));

    let default = format!("/apis/{GROUP}/v1/prioritylevelconfigurations/global-default");
    let default = server.get(&default).await;
    assert_eq!(default.headers[LEVEL_UID], uid(&default.value));
    let sample = "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"alice\",\
        priority_level=\"closed\",reason=\"time-out\"} 1";
    assert!(server.get("/metrics").await.text.contains(sample));
    let dump = server.get("/debug/api_priority_and_fairness/dump_priority_levels").await.text;
    assert!(dump.replace(' ', "").contains("closed,0,true,false,0,0,0,1,0,1\n"), "{dump}");
    server.stop().await;
}
