//! Autoscaling of real pods on their CPU usage and on a metric that they export.

use serde_json::{Value, json};

use super::autoscaler;
use crate::runtime::e2e::http_get;
use crate::support::cluster::Cluster;
use crate::support::ingress::in_namespace;
use crate::support::wait::eventually;

fn deployment(name: &str) -> Value {
    let container = json!({"name": "main", "image": "clusterd/sample:v1",
        "resources": {"requests": {"cpu": "10m"}}});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}}})
}

/// The sample server responds with its host name and version, so these pods export `jobs 30`.
fn exporting_deployment(name: &str) -> Value {
    let mut deployment = deployment(name);
    let template = &mut deployment["spec"]["template"];
    template["metadata"]["annotations"] =
        json!({"prometheus.io/scrape": "true", "prometheus.io/port": "8080"});
    template["spec"]["hostname"] = "jobs".into();
    template["spec"]["containers"][0]["env"] = json!([{"name": "SAMPLE_VERSION", "value": "30"}]);
    deployment
}

fn autoscaler_for_two_replicas(name: &str, metric: &Value) -> Value {
    let mut autoscaler = autoscaler(name, ["apps/v1", "Deployment", name], metric);
    autoscaler["spec"]["maxReplicas"] = 2.into();
    autoscaler
}

#[test]
fn pods_are_added_under_load_and_removed_afterwards() {
    in_namespace(|| {
        let cluster = Cluster::start("autoscaling", &["--monitoring-scrape-interval=2s"]);
        cluster.apply(&[deployment("web"), exporting_deployment("worker")]);
        let pods = cluster.wait_for("pods -l app=web", "run", |pods| {
            pods["items"][0]["status"]["containerStatuses"][0]["ready"] == true
        });
        let address = format!("{}:8080", pods["items"][0]["status"]["podIP"].as_str().unwrap());
        let cpu = json!({"type": "Resource", "resource": {"name": "cpu",
            "target": {"type": "Utilization", "averageUtilization": 30}}});
        let jobs = json!({"type": "Pods", "pods": {"metric": {"name": "jobs"},
            "target": {"type": "AverageValue", "averageValue": "10"}}});
        cluster.apply(&[
            autoscaler_for_two_replicas("web", &cpu),
            autoscaler_for_two_replicas("worker", &jobs),
        ]);
        let replicas =
            |name: &str| cluster.get(&format!("deployment {name}"))["spec"]["replicas"].take();
        eventually("the load adds a pod", || {
            let served = (0..100).filter(|_| http_get(&address).is_ok()).count();
            (served > 0 && replicas("web") == 2).then_some(())
        });
        cluster
            .wait_for_event("web", "cpu resource utilization (percentage of request) above target");
        cluster.wait_for_event("worker", "New size: 2; reason: pods metric jobs above target");
        eventually("the idle pod is removed", || (replicas("web") == 1).then_some(()));
        let table = cluster.ctl("get hpa worker");
        assert!(table.contains("30/10") && replicas("worker") == 2, "{table}");
    });
}
