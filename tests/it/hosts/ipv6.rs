//! A master and an agent on hosts that have only IPv6 addresses.

use clusterd::object::meta;

use super::{Cluster, host_of};
use crate::e2e::eventually;
use crate::net::namespace::has_ipv6;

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

/// Waits until a `ctl` command prints `expected`. Routes, rules and tunnels may lag behind a pod's status.
fn expect_output(cluster: &Cluster, line: &str, expected: &str) {
    let words: Vec<&str> = ["ctl"].into_iter().chain(line.split(' ')).collect();
    eventually(line, || {
        let printed = cluster.run(env!("CARGO_BIN_EXE_clusterd"), &words).ok()?;
        printed.contains(expected).then_some(())
    });
}

#[test]
fn an_agent_joins_and_runs_pods_without_ipv4() {
    let Some(mut cluster) = has_ipv6().then(Cluster::new).flatten() else { return };
    cluster.name = format!("ipv6-{}", std::process::id());
    std::fs::write(cluster.dir.path().join("config.yaml"), "").unwrap();
    cluster.must(&["2", "--ip-family", "ipv6"]);

    let manifest = cluster.dir.path().join("sample.yaml");
    std::fs::write(&manifest, WORKLOAD).unwrap();
    cluster.ctl(&format!("apply -f {}", manifest.display()));
    cluster.ctl("wait daemonset/sample --for=jsonpath={.status.numberReady}=2 --timeout=120s");

    let pods = cluster.pods();
    let on_master = pods.iter().find(|pod| host_of(pod) == "host1").unwrap();
    let on_agent = pods.iter().find(|pod| host_of(pod) == "host2").unwrap();
    let address = meta::text(on_master, &["status", "podIP"]);
    assert!(address.starts_with("fd00:42:"), "{address}");
    assert_eq!(on_agent["status"]["hostIP"], "fd00:97::2");

    let name = meta::name(on_agent);
    let get = format!("exec {name} -- /sample get");
    expect_output(&cluster, &format!("{get} http://[{address}]:8080/"), meta::name(on_master));
    expect_output(&cluster, &format!("{get} http://sample.default/"), "sample-");
    expect_output(&cluster, &format!("logs {name}"), "listening on [::]:8080");

    let proxy = format!("get --raw /api/v1/namespaces/default/pods/{name}:8080/proxy/");
    expect_output(&cluster, &proxy, name);
}
