//! Tests of the audit policy, redaction and the queue.

use http::Method;
use serde_json::json;

use super::log_writer::QUEUED_EVENTS_MAX;
use super::policy::Level;
use super::*;
use crate::api::authz::tests::user;
use crate::api::router;
use crate::object::{Status, Value};
use crate::stdx::clock::SystemClock;

fn parse_rules(rules: &str) -> Result<AuditPolicy, super::policy::PolicyError> {
    AuditPolicy::parse(&format!("apiVersion: audit.k8s.io/v1\r\nkind: Policy\r\nrules: {rules}"))
}

fn request(method: Method, path: &str) -> AuditedRequest {
    let route = router::route(&method, path, false, None);
    AuditedRequest { uri: path.to_owned(), route, ..AuditedRequest::default() }
}

#[test]
fn each_rule_field_selects_requests() {
    let (pod, log) = ("/api/v1/namespaces/a/pods/p", "/api/v1/namespaces/a/pods/p/log");
    let node = "/api/v1/nodes/n";
    for (selector, matched, unmatched) in [
        ("verbs: [get]", pod, "/api/v1/pods"),
        ("namespaces: [a]", pod, node),
        ("namespaces: ['']", node, "/healthz"),
        ("resources: [{group: apps}]", "/apis/apps/v1/deployments", pod),
        ("resources: [{resources: [pods]}]", pod, log),
        ("resources: [{resources: [pods/log]}]", log, pod),
        ("resources: [{resources: ['*/log']}]", log, pod),
        ("resources: [{resources: ['pods/*']}]", pod, node),
        ("resources: [{group: '*', resources: ['*'], resourceNames: [p]}]", log, node),
        ("nonResourceURLs: ['/healthz*']", "/healthz/ping", "/version"),
        ("nonResourceURLs: ['*'], users: ", "/version", pod),
    ] {
        let policy = parse_rules(&format!("[{{level: Request, {selector}}}]")).unwrap();
        let level = |path| policy.evaluate(&request(Method::GET, path), None).level;
        assert_eq!((level(matched), level(unmatched)), (Level::Request, Level::None), "{selector}");
    }
    let rules = "[{level: None, users: [a]}, {level: Request, userGroups: [g]}, {level: Metadata}]";
    let (policy, request) = (parse_rules(rules).unwrap(), request(Method::GET, pod));
    assert_eq!(policy.evaluate(&request, Some(&user("a", &["g"]))).level, Level::None);
    assert_eq!(policy.evaluate(&request, Some(&user("b", &["g"]))).level, Level::Request);
    assert_eq!(policy.evaluate(&request, None).level, Level::Metadata);
}

#[test]
fn invalid_policies_name_the_rule() {
    for (rules, error) in [
        ("[]", "no rules"),
        ("[{level: None}, {}]", "rules[1]: level is required"),
        ("[{level: All}]", "rules[0]: unknown variant `All`"),
        ("[{level: None, user: [a]}]", "unknown field `user`"),
        ("[{level: None, omitStages: [Start]}]", "unknown variant `Start`"),
        ("[{level: None, nonResourceURLs: ['/a*b']}]", "final character"),
        ("[{level: None, nonResourceURLs: [/a], namespaces: [b]}]", "both"),
        ("[{level: None, resources: [{group: apps/v1}]}]", "group \"apps/v1\""),
        ("[{level: None, resources: [{resourceNames: [a]}]}]", "at least one resource"),
    ] {
        let found = parse_rules(rules).unwrap_err().to_string();
        assert!(found.contains(error), "{rules}: {found}");
    }
    assert!(AuditPolicy::parse("a string").is_err());
}

#[test]
fn secret_values_are_redacted_in_every_form() {
    let secrets = "/api/v1/namespaces/a/secrets";
    let secret = json!({"kind": "Secret", "data": {"visible": "hidden"},
        "metadata": {"annotations": {"last-applied": "hidden"}}});
    for (path, mut body) in [
        (secrets, secret.clone()),
        (secrets, json!({"items": [secret]})),
        (secrets, json!({"rows": [{"cells": ["visible"], "object": secret}]})),
        (secrets, json!({"stringdata": {"visible": "hidden"}})),
        (secrets, json!([{"op": "add", "path": "/data/visible", "value": {"type": "hidden"}}])),
        ("/apis/example.com/v1/bundles", json!({"spec": {"manifests": [secret]}})),
        (
            "/apis/authentication.k8s.io/v1/tokenreviews",
            json!({"spec": {"token": "hidden", "audiences": ["visible"]}}),
        ),
        (
            "/api/v1/namespaces/a/serviceaccounts/b/token",
            json!({"status": {"token": "hidden", "expirationTimestamp": "visible"}}),
        ),
    ] {
        redact::redact_body(&request(Method::POST, path).route, &mut body);
        let text = body.to_string();
        assert!(text.contains("visible") && !text.contains("hidden"), "{text}");
    }
    assert_eq!(redact::redact_uri("/p?a=1&access_token=x&b"), "/p?a=1&access_token=REDACTED&b");
}

/// Runs `requests` without yielding to the writer. Returns the written events and the metrics.
async fn written_events(requests: impl FnOnce(&Arc<AuditLog>)) -> (Vec<Value>, String) {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
    let path = dir.path().join("audit.log");
    let file = LogFile::open(&path, Rotation::default()).unwrap();
    let policy = parse_rules("[{level: RequestResponse, omitStages: [RequestReceived]}]").unwrap();
    let config = AuditConfig { policy, file: Some(file), webhook: None };
    let log = AuditLog::start(config, SystemClock::shared(), &tasks);
    requests(&log);
    tasks.shutdown().await;
    let mut metrics = String::new();
    log.write_metrics(&mut metrics);
    let text = std::fs::read_to_string(path).unwrap();
    (text.lines().map(|line| serde_json::from_str(line).unwrap()).collect(), metrics)
}

#[tokio::test]
async fn cancelled_and_panicked_requests_are_logged() {
    let (events, _) = written_events(|log| {
        let begin = || {
            let record = AuditRecord::new(log, request(Method::GET, "/api/v1/pods"));
            record.record_authentication(Some(&user("a", &[])));
            record
        };
        drop(begin());
        let record = begin();
        record.record_panic();
        record.record_status(Status::internal("panic"));
    })
    .await;
    assert_eq!(events[0]["responseStatus"]["message"], "Connection closed early");
    assert_eq!(events[1]["stage"], "Panic");
    assert_eq!(events.len(), 2);
}

#[tokio::test]
async fn a_full_queue_drops_and_counts_events() {
    let (events, metrics) = written_events(|log| {
        for _ in 0..QUEUED_EVENTS_MAX + 7 {
            AuditRecord::new(log, request(Method::GET, "/")).record_authentication(None);
        }
    })
    .await;
    assert_eq!(events.len(), QUEUED_EVENTS_MAX);
    assert!(metrics.contains("apiserver_audit_error_total{plugin=\"log\"} 7"), "{metrics}");
}
