//! How Services and pods leave a dead host.

use serde_json::{Value, json};

use super::{WAIT_TIMEOUT, pod};
use crate::support::cluster::DevCluster;
use crate::support::wait::eventually;

const UNREACHABLE: &str = "wait node/host2 --for=condition=HostUnreachable";

fn service(name: &str, selector: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"selector": selector, "ports": [{"port": 80, "targetPort": 8080}]}})
}

/// A Deployment whose one pod runs on host2 for as long as that is possible.
fn deployment() -> Value {
    let on_host2 = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["host2"]});
    let preferred = json!([{"weight": 100, "preference": {"matchExpressions": [on_host2]}}]);
    let labels = json!({"app": "web", "place": "far"});
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "far", "namespace": "default"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
            "spec": {"containers": [{"name": "web", "image": "clusterd/sample:v1"}],
                "affinity": {"nodeAffinity":
                    {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}}}}})
}

impl DevCluster {
    /// Returns the sorted nodes of a Service's ready endpoints.
    fn ready_nodes(&self, service: &str) -> Vec<String> {
        let get = format!("get endpointslices -l kubernetes.io/service-name={service} -o json");
        let slices: Value = serde_json::from_str(&self.ctl(&get)).unwrap();
        let endpoints = slices["items"][0]["endpoints"].as_array().into_iter().flatten();
        let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);

        let mut nodes: Vec<_> = ready.map(|it| it["nodeName"].as_str().unwrap().into()).collect();
        nodes.sort();
        nodes
    }

    pub(super) fn wait_for_ready_nodes(&self, service: &str, expected: &[&str]) {
        eventually(&format!("{service} has pods on {expected:?}"), || {
            (self.ready_nodes(service) == expected).then_some(())
        });
    }
}

#[test]
fn a_dead_host_loses_its_endpoints_and_pods_but_a_paused_one_does_not() {
    let Some(cluster) = DevCluster::start("failover", "2", "failover-after: 10s") else { return };

    cluster.apply(&[pod("near", "host1")]);
    cluster.apply(&[pod("pinned", "host2")]);
    cluster.apply(&[deployment()]);
    cluster.apply(&[service("web", &json!({"app": "web"}))]);
    cluster.apply(&[service("far", &json!({"place": "far"}))]);
    cluster.wait_for_ready_nodes("web", &["host1", "host2", "host2"]);
    eventually("host2 has a tunnel", || cluster.try_ctl("logs pinned").ok());

    cluster.script(&["pause", "host2"]);
    let error = cluster.try_ctl(&format!("{UNREACHABLE} --timeout=6s")).unwrap_err();
    assert!(error.contains("timed out"), "{error}");

    cluster.script(&["cut", "host2"]);
    cluster.ctl(&format!("{UNREACHABLE} --timeout={WAIT_TIMEOUT}"));
    cluster.wait_for_ready_nodes("web", &["host1"]);

    // By default, the eviction would come long after this wait has failed.
    cluster.wait_for_ready_nodes("far", &["host1"]);
    assert_eq!(cluster.ctl("get pod pinned -o jsonpath={.metadata.deletionTimestamp}"), "");
}
