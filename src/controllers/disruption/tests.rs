//! Tests of PodDisruptionBudget status computation.

use super::*;
use crate::client::fake::FakeServer;
use crate::object::federation::workload::HUB_COPY;
use crate::stdx::clock::SystemClock;
use crate::stdx::tasks::Tasks;
use k8s_openapi::api::apps::v1::StatefulSet;
use serde_json::{Value, json};

const NOW: &str = "2026-01-01T00:10:00Z";

fn budget(spec: Value, status: Value) -> PodDisruptionBudget {
    let budget = json!({"metadata": {"name": "b", "generation": 2}, "spec": spec,
        "status": status});
    serde_json::from_value(budget).unwrap()
}

fn pods(ready: usize, not: usize) -> Vec<Arc<CachedPod>> {
    let pod = |number: usize| {
        let status = if number < ready { "True" } else { "False" };
        let pod = json!({"metadata": {"name": format!("p{number}")}, "status": {
            "phase": "Running", "conditions": [{"type": "Ready", "status": status}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    };
    (0..ready + not).map(pod).collect()
}

#[test]
fn percentages_apply_to_the_expected_pods() {
    let wanted = |spec: Value, expected| {
        desired_healthy_count(&serde_json::from_value(spec).unwrap(), expected)
    };
    assert_eq!(wanted(json!({"minAvailable": 2}), 9), 2);
    assert_eq!(wanted(json!({"minAvailable": "50%"}), 5), 3);
    assert_eq!(wanted(json!({"maxUnavailable": "50%"}), 5), 2);
    assert_eq!(wanted(json!({"maxUnavailable": 7}), 5), 0);
}

#[test]
fn a_budget_without_a_limit_allows_nothing() {
    let counted = |spec: Value| counts_without_scale(&serde_json::from_value(spec).unwrap(), 3);
    assert_eq!(counted(json!({"minAvailable": 2})), Some((3, 2)));
    assert_eq!(counted(json!({"minAvailable": "50%"})), None);
    assert_eq!(counted(json!({"maxUnavailable": 1})), None);
    let wanted = counted(json!({})).unwrap();
    let (budget, now) = (budget(json!({}), Value::Null), NOW.parse().unwrap());
    let status = compute_budget_status(&budget, &pods(3, 0), wanted, BTreeMap::new(), now);
    assert_eq!((status.expected_pods, status.desired_healthy), (Some(0), Some(0)));
    assert_eq!((status.current_healthy, status.disruptions_allowed), (Some(3), Some(0)));
}

#[test]
fn an_evicted_pod_is_unhealthy_until_the_deletion_timeout() {
    let recorded = json!({"p0": "2026-01-01T00:09:00Z", "p1": "2026-01-01T00:07:59Z",
        "gone": "2026-01-01T00:09:00Z"});
    let budget = budget(
        json!({"minAvailable": 2}),
        json!({"disruptedPods": recorded,
        "currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0, "expectedPods": 0}),
    );
    let (pods, now) = (pods(4, 1), NOW.parse().unwrap());
    let (waiting, timed_out) = partition_disrupted_pods(&budget, &pods, now);
    assert_eq!(timed_out[0].name(), "p1");
    let status = compute_budget_status(&budget, &pods, (5, 2), waiting, now);
    assert_eq!((status.current_healthy, status.disruptions_allowed), (Some(3), Some(1)));
    assert_eq!(status.disrupted_pods.as_ref().unwrap().len(), 1);
    let condition = &status.conditions.unwrap()[0];
    assert_eq!((condition.status.as_str(), condition.reason.as_str()), ("True", "SufficientPods"));
    assert_eq!(condition.observed_generation, Some(2));
}

#[test]
fn a_selector_is_printed_as_go_does() {
    let selector = json!({"matchLabels": {"foo": "bar"}});
    assert_eq!(
        format_selector(Some(&serde_json::from_value(selector).unwrap())),
        "&LabelSelector{MatchLabels:map[string]string{foo: bar,},\
         MatchExpressions:[]LabelSelectorRequirement{},}"
    );
}

#[tokio::test]
async fn only_the_hubs_share_of_a_propagated_workload_is_expected() {
    let server = FakeServer::new(SystemClock::shared());
    let cases = [
        ("plain", json!({}), 6),
        ("shared", json!({HUB_COPY: r#"{"generation":2,"spec":{"replicas":2}}"#}), 2),
        ("elsewhere", json!({HUB_COPY: r#"{"generation":2}"#}), 0),
    ];
    let mut pods = Vec::new();
    for (name, annotations, expected) in cases {
        let metadata = json!({"namespace": "ns", "name": name, "annotations": annotations});
        let spec = json!({"replicas": 6, "selector": {}, "template": {}});
        let set = server.put(&StatefulSet::gvr(), json!({"metadata": metadata, "spec": spec}));
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": name,
            "uid": set["metadata"]["uid"], "controller": true});
        let pod = json!({"metadata": {"namespace": "ns", "name": "p", "ownerReferences": [owner]}});
        pods.push((Arc::new(serde_json::from_value::<CachedPod>(pod).unwrap()), expected));
    }
    let (client, tasks) = (server.client(), Tasks::new());
    let finder = ScaleFinder::new(&Informers::new(client.clone(), &tasks), Arc::new(Vec::new));
    for cache in finder.reads() {
        cache.synced().await;
    }
    for (pod, expected) in pods {
        assert_eq!(finder.expected(&client, &[pod]).await.unwrap().0, expected);
    }
}
