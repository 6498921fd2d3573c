//! The audit log.

use clusterd::object::Value;
use serde_json::json;

use super::{stopped_master, who_am_i, write};
use crate::extensions::backend::{Backend, base64, json_reply};
use crate::extensions::{MAPS, Master, eventually};

const POLICY: &str = "\u{feff}apiVersion: audit.k8s.io/v1\r
kind: Policy\r
omitManagedFields: true\r
rules:\r
- {level: None, nonResourceURLs: ['/readyz*']}\r
- {level: None, users: ['system:apiserver']}\r
- {level: Metadata, verbs: [watch]}\r
- {level: RequestResponse, omitStages: [RequestReceived]}\r
";

async fn audited_master() -> Master {
    let mut master = stopped_master();
    let policy = write(&master, "policy.yaml", POLICY);
    master.flags.push(format!("--audit-policy-file={policy}"));
    master.flags.push(format!("--audit-log-path={}", master.path("logs/audit.log").display()));
    master.restart().await;
    master.wait_for_code("/api/v1/namespaces/default/serviceaccounts/default", 200).await;
    master
}

fn events(master: &Master) -> Vec<Value> {
    let text = std::fs::read_to_string(master.path("logs/audit.log")).unwrap();
    let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| serde_json::from_str(line).unwrap()).collect()
}

async fn find_event(master: &Master, matches: impl Fn(&Value) -> bool) -> Value {
    eventually("the event is logged", async || events(master).iter().any(&matches)).await;
    events(master).into_iter().find(matches).unwrap()
}

/// Sends a request, and returns its last event.
async fn event_of(master: &Master, line: &str, headers: &[(&str, &str)], body: Value) -> Value {
    let response = master.open(line, headers, body).await;
    let id = response.headers()["audit-id"].to_str().unwrap().to_owned();
    http_body_util::BodyExt::collect(response.into_body()).await.unwrap();
    find_event(master, |it| it["auditID"] == id && it["stage"] == "ResponseComplete").await
}

#[tokio::test]
async fn requests_are_logged_with_users_stages_and_bodies() {
    let master = audited_master().await;
    let map = json!({"metadata": {"name": "a"}, "data": {"k": "v"}});
    let created = event_of(&master, &format!("POST {MAPS}"), &[("audit-id", "mine")], map).await;
    let object_ref =
        json!({"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"});
    assert_eq!((&created["auditID"], &created["objectRef"]), (&json!("mine"), &object_ref));
    assert_eq!(created["responseStatus"], json!({"metadata": {}, "code": 201}));
    assert_eq!(created["sourceIPs"], json!(["127.0.0.1"]));
    assert_eq!(created["requestObject"]["data"], created["responseObject"]["data"]);
    assert_eq!(created["annotations"]["authorization.k8s.io/decision"], "allow");
    assert!(!created.to_string().contains("managedFields"));

    let protobuf = [("accept", "application/vnd.kubernetes.protobuf")];
    let listed = event_of(&master, &format!("GET {MAPS}"), &protobuf, Value::Null).await;
    assert_eq!(listed["responseObject"]["items"][0]["data"]["k"], "v");

    let as_eve = [("impersonate-user", "eve")];
    let denied = event_of(&master, &format!("GET {MAPS}"), &as_eve, Value::Null).await;
    assert_eq!(denied["user"]["username"], "kubernetes-admin");
    assert_eq!(denied["impersonatedUser"]["username"], "eve");
    let constraint = &denied["authenticationMetadata"]["impersonationConstraint"];
    assert_eq!(constraint, "impersonate:user-info");
    assert_eq!(denied["annotations"]["authorization.k8s.io/decision"], "forbid");

    assert_eq!(who_am_i(&master, "nonsense").await["code"], 401);
    let failed = find_event(&master, |it| it["responseStatus"]["code"] == 401).await;
    assert_eq!((&failed["stage"], &failed["user"]), (&json!("ResponseStarted"), &json!({})));

    let stages = || -> Vec<Value> {
        let of_watch = events(&master).into_iter().filter(|it| it["auditID"] == "w");
        of_watch.map(|it| it["stage"].clone()).collect()
    };
    let watch =
        master.open(&format!("GET {MAPS}?watch=1"), &[("audit-id", "w")], Value::Null).await;
    master.get("/readyz").await;
    event_of(&master, "GET /version", &[], Value::Null).await;
    assert_eq!(stages(), ["RequestReceived", "ResponseStarted"]);
    drop(watch);
    eventually("the watch is complete", async || stages().len() == 3).await;
    assert!(!events(&master).iter().any(|it| it["requestURI"] == "/readyz"));

    let controller = "system:serviceaccount:kube-system:service-account-controller";
    find_event(&master, |it| it["user"]["username"] == controller && it["verb"] == "create").await;
    assert!(master.get("/metrics").await.text.contains("audit_error_total{plugin=\"log\"} 0"));
}

#[tokio::test]
async fn secret_data_and_tokens_are_never_logged() {
    let master = audited_master().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "s", "annotations": {"copy": "hunter2"}},
        "stringData": {"password": "hunter2"}});
    let created = event_of(&master, &format!("POST {secrets}"), &[], secret).await;
    assert_eq!(created["responseObject"]["data"], json!({"password": "REDACTED"}));
    for patch in [json!({"stringData": {"b": "hunter2"}}), json!({"data": {"b": "hunter2!"}})] {
        event_of(&master, &format!("PATCH {secrets}/s"), &[], patch).await;
    }
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for accept in ["application/yaml", "application/vnd.kubernetes.protobuf", table] {
        let line = format!("GET {secrets}?includeObject=Object");
        let listed = event_of(&master, &line, &[("accept", accept)], Value::Null).await;
        assert!(listed["responseObject"].to_string().contains("password"), "{listed}");
    }
    let tokens = "/api/v1/namespaces/default/serviceaccounts/default/token";
    let token = master.must("POST", tokens, json!({})).await["status"]["token"].clone();
    let line = "POST /apis/authentication.k8s.io/v1/tokenreviews";
    let reviewed = event_of(&master, line, &[], json!({"spec": {"token": token}})).await;
    assert_eq!(reviewed["responseObject"]["status"]["authenticated"], true);
    event_of(&master, &format!("DELETE {secrets}"), &[], Value::Null).await;
    let log = Value::from(events(&master)).to_string();
    for hidden in ["hunter2", &base64("hunter2"), token.as_str().unwrap()] {
        assert!(!log.contains(hidden), "{hidden} is in the log");
    }
}

#[tokio::test]
async fn admission_adds_annotations() {
    let master = audited_master().await;
    let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/audit": "baseline"}}});
    master.must("PATCH", "/api/v1/namespaces/default", labels).await;
    let backend = Backend::start(|recorded| {
        let response = json!({"uid": recorded.body["request"]["uid"], "allowed": true,
            "auditAnnotations": {"seen": "yes"}});
        let version = "admission.k8s.io/v1";
        json_reply(
            200,
            &json!({"apiVersion": version, "kind": "AdmissionReview", "response": response}),
        )
    })
    .await;
    let rules = json!([{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]);
    let webhook = json!({"name": "w.example.test", "sideEffects": "None", "rules": rules,
        "admissionReviewVersions": ["v1"], "clientConfig": {"caBundle": backend.ca_bundle,
        "url": format!("https://127.0.0.1:{}/", backend.port)}});
    let policy = json!({"matchConstraints": {"resourceRules": rules},
        "validations": [{"expression": "true"}, {"expression": "false", "message": "no"}],
        "auditAnnotations": [{"key": "name", "valueExpression": "string(object.metadata.name)"}]});
    let binding = json!({"policyName": "p", "validationActions": ["Audit"]});
    for (resource, field, value) in [
        ("mutatingwebhookconfigurations", "webhooks", json!([webhook])),
        ("validatingadmissionpolicies", "spec", policy),
        ("validatingadmissionpolicybindings", "spec", binding),
    ] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/{resource}");
        master.must("POST", &path, json!({"metadata": {"name": "p"}, field: value})).await;
    }
    let pod = json!({"metadata": {"name": "x"},
        "spec": {"hostPID": true, "containers": [{"name": "c", "image": "i"}]}});
    let event = event_of(&master, "POST /api/v1/namespaces/default/pods", &[], pod).await;
    for (key, value) in [
        ("pod-security.kubernetes.io/audit-violations", "\"baseline:latest\": host namespaces"),
        ("pod-security.kubernetes.io/enforce-policy", "privileged:latest"),
        ("validation.policy.admission.k8s.io/validation_failure", "\"expressionIndex\":1"),
        ("p/name", "x"),
        ("w.example.test/seen", "yes"),
        ("mutation.webhook.admission.k8s.io/round_0_index_0", "\"mutated\":false"),
    ] {
        let found = event["annotations"][key].as_str().unwrap_or("");
        assert!(found.contains(value), "{key}: {}", event["annotations"]);
    }
}
