//! Tests of silences, of the heartbeat's condition and of rehearsals.

use super::*;
use crate::model::finding::{Finding, Subject};

pub(super) struct NoCauses;

#[async_trait]
impl Diagnose for NoCauses {
    async fn cause(&self, _subject: &Subject) -> Option<Finding> {
        None
    }

    async fn is_deleted(&self, subject: &Subject) -> bool {
        subject.name == "deleted"
    }
}

fn put_receiver(rules: &Fixture, name: &str, data: Json) {
    let labels = json!({RECEIVER_LABEL: "slack"});
    let metadata = json!({"namespace": "kube-system", "name": name, "labels": labels});
    rules.api.put(&Secret::gvr(), json!({"metadata": metadata, "data": data}));
}

fn has_heartbeat(rules: &Fixture) -> bool {
    notify::heartbeat_obstacle(&rules.context.status.running().unwrap()).is_none()
}

fn silence_all(rules: &Fixture, namespace: &str, seconds: i64) {
    let silence = json!({"matchers": {}, "endsAt": status::format_time(START + seconds * 1000)});
    let object = json!({
        "metadata": {"namespace": namespace, "name": "s", "labels": {"clusterd.io/silence": "true"}},
        "data": {"silence.json": silence.to_string()},
    });
    rules.api.put(&ConfigMap::gvr(), object);
}

#[tokio::test(start_paused = true)]
async fn a_silence_covers_only_its_namespace_outlives_the_leader_and_ends() {
    let mut rules = Fixture::start(&[]);
    for author in ["a", "b", "monitoring"] {
        let rule = json!({"alert": author, "expr": "vector(1)", "labels": {"namespace": "a"}});
        rules.put_rules(author, json!([rule]));
    }
    silence_all(&rules, "kube-system", 60);
    silence_all(&rules, "a", 120);

    for (seconds, expected) in [(50, "a b monitoring"), (110, "a"), (130, "")] {
        rules.at(seconds).await;
        let alerts = rules.alerts();
        let silenced = alerts.iter().filter(|alert| alert["silencedUntil"].is_string());
        let names: Vec<_> = silenced.filter_map(|it| it["labels"]["alertname"].as_str()).collect();
        assert_eq!(names.join(" "), expected);
        rules.change_leader().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_heartbeat_needs_a_rule_that_works_and_stops_if_all_receivers_fail() {
    let rules = Fixture::start(&[]);
    for (seconds, expression, expected) in [(40, "up", true), (80, "(", false), (120, "up", true)] {
        rules.put_rules("monitoring", json!([{"alert": "A", "expr": expression}]));
        rules.at(seconds).await;
        assert_eq!(has_heartbeat(&rules), expected);
    }

    put_receiver(&rules, "invalid", json!({}));
    rules.at(125).await;
    assert!(!has_heartbeat(&rules));

    // The URL is http://127.0.0.1:1. Nothing fires, so it is not called.
    put_receiver(&rules, "valid", json!({"url": "aHR0cDovLzEyNy4wLjAuMTox"}));
    rules.at(130).await;
    assert!(has_heartbeat(&rules));
}

#[tokio::test(start_paused = true)]
async fn a_rehearsal_has_no_receivers() {
    for is_rehearsal in [false, true] {
        let options = parse_options("--disable-default-alerts=all").unwrap();
        let rules = Fixture::with_options(&[], RuleOptions { is_rehearsal, ..options });
        put_receiver(&rules, "chat", json!({}));

        rules.at(5).await;
        assert_eq!(rules.context.status.running().unwrap().receivers.is_empty(), is_rehearsal);
    }
}
