//! Tests a StatefulSet with local-path volumes on two hosts, the default StorageClass, and node
//! admission.

use super::host_of;
use crate::support::cluster::DevCluster;
use crate::support::lan::Lan;
use crate::support::wait::{eventually, text};

const SET: &str = "apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Delete}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
      containers:
      - {name: db, image: 'clusterd/sample:v1', volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
";
/// A node with every permission (`ctl patch` reads the status first): only admission limits it.
const NODE: &str = "apiVersion: v1
kind: Node
metadata: {name: one}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: one}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: User, name: 'system:node:one'}]
";
const PODS: [&str; 2] = ["db-0", "db-1"];

/// Runs a shell command in `/data` as the pod's container sees it. The image has no shell.
fn in_volume(cluster: &DevCluster, pod: &str, command: &str) -> String {
    let pod = cluster.json(&format!("get pod {pod}"));
    let id = pod["status"]["containerStatuses"][0]["containerID"].as_str().unwrap();
    let (host, id) = (host_of(&pod), id.trim_start_matches("docker://"));
    let pid = cluster.script(&["exec", host, "docker", "inspect", "-f", "{{.State.Pid}}", id]);
    let script = format!("cd /proc/{}/root/data && {command}", pid.trim());
    cluster.script(&["exec", host, "sh", "-c", &script])
}

fn wait_for_count(cluster: &DevCluster, resource: &str, count: usize) {
    eventually(&format!("{count} {resource}"), || {
        (cluster.json(&format!("get {resource}"))["items"].as_array()?.len() == count).then_some(())
    });
}

fn volumes_on(cluster: &DevCluster, host: &str) -> usize {
    let entries =
        std::fs::read_dir(cluster.state_path(&format!("hosts/{host}/data/storage"))).unwrap();
    entries.flatten().filter(|entry| entry.file_name() != ".copies").count()
}

#[test]
fn local_path_data_outlives_pods_and_is_deleted_with_its_claim() {
    let Some(cluster) = DevCluster::start("storage", "2", "") else { return };
    cluster.apply_yaml(SET);
    cluster.ctl("rollout status statefulset/db");
    for pod in PODS {
        in_volume(&cluster, pod, &format!("printf {pod} > row"));
    }
    cluster.ctl("scale statefulset/db --replicas 0");
    wait_for_count(&cluster, "pods", 0);
    cluster.ctl("scale statefulset/db --replicas 2");
    cluster.ctl("rollout status statefulset/db");
    assert_eq!(PODS.map(|pod| in_volume(&cluster, pod, "cat row")), PODS);

    // A volume on a stopped node is only deleted once the node is back.
    cluster.ctl("scale statefulset/db --replicas 0");
    wait_for_count(&cluster, "pods", 0);
    cluster.script(&["kill", "host2"]);
    cluster.ctl("delete statefulset db");
    wait_for_count(&cluster, "persistentvolumes", 1);
    assert_eq!(["host1", "host2"].map(|host| volumes_on(&cluster, host)), [0, 1]);
    cluster.script(&["start", "host2"]);
    wait_for_count(&cluster, "persistentvolumes", 0);
    assert_eq!(volumes_on(&cluster, "host2"), 0);

    // Its data is kept for a day, and counts as the user's.
    cluster.script(&["kill", "host2"]);
    let uninstall = "clusterd uninstall --yes >&2; cat $CLUSTERD_DATA_DIR/storage/.copies/kept/*/data/row; \
                     clusterd uninstall --yes --volumes >&2; test ! -e $CLUSTERD_DATA_DIR";
    assert!(cluster.script(&["exec", "host2", "sh", "-ec", uninstall]).starts_with("db-"));
}

#[test]
fn disabling_local_storage_removes_the_class() {
    let Some(mut lan) = Lan::start(1) else { return };
    let master = &mut lan.masters[0];
    eventually("the class", || master.json("get storageclasses")["items"].get(0).cloned());
    master.end(rustix::process::Signal::TERM);
    master.start("--disable local-storage");
    master.ready();
    eventually("no class", || {
        master.json("get storageclasses")["items"][0].is_null().then_some(())
    });
}

#[test]
fn a_node_cannot_send_taints_with_its_status() {
    let Some(lan) = Lan::start(1) else { return };
    let (master, file) = (&lan.masters[0], lan.masters[0].path("node.yaml"));
    std::fs::write(&file, NODE).unwrap();
    master.must(&format!("ctl create -f {}", file.display()));
    let patch = "ctl patch node one --subresource status --type merge";
    let node = "--as system:node:one --as-group system:nodes";
    master.must(&format!("{patch} {node} -p {}", r#"{"status":{"volumesInUse":["v"]}}"#));
    let taints = r#"{"spec":{"taints":[{"key":"sent","effect":"NoSchedule"}]}}"#;
    let refused = text(&master.run(&format!("{patch} {node} -p {taints}")));
    assert!(refused.contains("is not allowed to modify taints"), "{refused}");
    master.must(&format!("{patch} -p {taints}"));
    assert!(!master.json("get node one")["spec"].to_string().contains("sent"));
}
