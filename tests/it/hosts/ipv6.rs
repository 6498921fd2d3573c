//! A master and an agent on hosts that have only IPv6 addresses.

use clusterd::object::meta;

use super::host_of;
use crate::net::namespace::has_ipv6;
use crate::support::cluster::DevCluster;

const WORKLOAD: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: sample}
spec:
  selector: {matchLabels: {app: sample}}
  template:
    metadata: {labels: {app: sample}}
    spec:
      containers:
      - name: sample
        image: clusterd/sample:v1
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: sample}
spec:
  selector: {app: sample}
  ports: [{port: 80, targetPort: 8080}]
";

#[test]
fn an_agent_joins_and_runs_pods_without_ipv4() {
    if !has_ipv6() {
        return;
    }
    let Some(cluster) = DevCluster::start("ipv6", "2 --ip-family ipv6", "") else { return };

    cluster.apply_yaml(WORKLOAD);
    cluster.ctl("wait daemonset/sample --for=jsonpath={.status.numberReady}=2 --timeout=120s");

    let pods = cluster.pods();
    let on_master = pods.iter().find(|pod| host_of(pod) == "host1").unwrap();
    let on_agent = pods.iter().find(|pod| host_of(pod) == "host2").unwrap();
    let address = meta::text(on_master, &["status", "podIP"]);
    assert!(address.starts_with("fd00:42:"), "{address}");
    assert_eq!(on_agent["status"]["hostIP"], "fd00:97::2");

    // Routes, rules and tunnels may lag behind a pod's status.
    let name = meta::name(on_agent);
    let get = format!("exec {name} -- /sample get");
    cluster.wait_for_output(&format!("{get} http://[{address}]:8080/"), meta::name(on_master));
    cluster.wait_for_output(&format!("{get} http://sample.default/"), "sample-");
    cluster.wait_for_output(&format!("logs {name}"), "listening on [::]:8080");

    let proxy = format!("get --raw /api/v1/namespaces/default/pods/{name}:8080/proxy/");
    cluster.wait_for_output(&proxy, name);
}
