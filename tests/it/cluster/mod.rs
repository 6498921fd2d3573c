//! Multi-host tests on a cluster created by `scripts/dev-cluster`, with real processes and a Docker
//! Engine per host.
//!
//! Using the script also tests it. The tests wait for conditions instead of sleeping, and clean up on
//! failure.

mod ca_rotation;
mod failover;
mod floating;
mod floating_hook;
mod outages;
mod proven_backups;
mod upgrades;
mod volume_copies;
mod volumes;

use clusterd::object::Value;
use serde_json::json;

use crate::support::cluster::DevCluster;

/// The timeout for `ctl wait`, generous enough for a loaded machine.
const WAIT_TIMEOUT: &str = "180s";

/// Builds a sample pod bound to `host`.
fn pod(name: &str, host: &str) -> Value {
    let probe = json!({"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1});
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": {"app": "web"}},
        "spec": {"nodeName": host, "containers": [
            {"name": "web", "image": "clusterd/sample:v1", "readinessProbe": probe}]}})
}

#[test]
fn pods_communicate_across_hosts_and_a_partitioned_node_recovers() {
    let Some(cluster) = DevCluster::start("network", "2", "") else { return };
    let nodes = cluster.ctl("get nodes -o jsonpath={.items[*].metadata.name}");
    assert_eq!(nodes, "host1 host2");
    let version = cluster.ctl("get node host2 -o jsonpath={.status.nodeInfo.kubeletVersion}");
    assert!(version.contains(concat!("+clusterd.", env!("CARGO_PKG_VERSION"), ".")), "{version}");

    cluster.apply(&[pod("one", "host1")]);
    cluster.apply(&[pod("two", "host2")]);
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}})]);
    cluster.ctl(&format!("wait pod/one pod/two --for=condition=Ready --timeout={WAIT_TIMEOUT}"));

    let ip = |pod: &str| cluster.ctl(&format!("get pod {pod} -o jsonpath={{.status.podIP}}"));
    for (from, to) in [("one", "two"), ("two", "one")] {
        let response = cluster.ctl(&format!("exec {from} -- /sample get http://{}:8080/", ip(to)));
        assert!(response.contains(to), "{from} to {to}: {response}");
    }
    // Each request goes to a random endpoint. Both must be reachable from both pods.
    for from in ["one", "two"] {
        let get = format!("exec {from} -- /sample get http://web.default.svc.cluster.local/");
        let mut remaining = vec!["one", "two"];
        for _ in 0..100 {
            let response = cluster.ctl(&get);
            remaining.retain(|pod| !response.contains(pod));
            if remaining.is_empty() {
                break;
            }
        }
        assert!(remaining.is_empty(), "{from} never reached {remaining:?} by the Service");
    }

    cluster.script(&["cut", "host2"]);
    cluster.ctl(&format!("wait node/host2 --for=condition=Ready=Unknown --timeout={WAIT_TIMEOUT}"));
    assert!(cluster.ctl("get node host2").contains("NotReady"));
    cluster.script(&["heal", "host2"]);
    cluster.ctl(&format!("wait node/host2 --for=condition=Ready --timeout={WAIT_TIMEOUT}"));
    cluster.wait_for_ready_nodes("web", &["host1", "host2"]);
}
