//! The metrics of a real server with a pod: their standard names and values, and `promtool check metrics`.

use std::io::Write;
use std::net::UdpSocket;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{in_namespace, ingress, wait_for_reply};
use crate::support::installed;
use crate::support::prometheus::{self, FAST_SCRAPES};
use crate::support::wait::{eventually, text};

/// Returns the sum of the samples of `name` whose labels contain `labels`.
fn sum(page: &str, name: &str, labels: &str) -> Option<f64> {
    let value = |line: &str| {
        let rest = line.strip_prefix(name).filter(|rest| rest.starts_with(['{', ' ']))?;
        let (found, values) = rest.rsplit_once('}').unwrap_or(("", rest));
        values.split_whitespace().next()?.parse::<f64>().ok().filter(|_| found.contains(labels))
    };
    page.lines().filter_map(value).reduce(|sum, value| sum + value)
}

/// Waits until each of these series has a positive value, and returns the page.
fn wait_for_series(cluster: &Cluster, path: &str, series: &[(&str, &str)]) -> String {
    let mut page = String::new();
    for (name, labels) in series {
        eventually(&format!("{path} has {name}{{{labels}}}"), || {
            if sum(&page, name, labels) <= Some(0.0) {
                page = cluster.ctl(&format!("get --raw {path}"));
            }
            (sum(&page, name, labels) > Some(0.0)).then_some(())
        });
    }
    page
}

/// Returns the remarks of `promtool check metrics`.
fn promtool_remarks(page: &str) -> Vec<String> {
    let mut command = Command::new("promtool");
    command.args(["check", "metrics"]).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let remarks: Vec<String> =
        text(&output).lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
    assert_eq!(output.status.success(), remarks.is_empty(), "{remarks:?}");
    remarks
}

fn sample_objects() -> Vec<Value> {
    let container = json!({"name": "web", "image": "clusterd/sample:v1",
        "resources": {"limits": {"cpu": "500m", "memory": "64Mi"}},
        "readinessProbe": {"httpGet": {"port": 8080}, "periodSeconds": 1}});
    let labels = json!({"app": "web"});
    vec![
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
            "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "unschedulable"},
            "spec": {"nodeSelector": {"no": "node"}, "containers": [container]}}),
        ingress("web", "web.test", "/", "web"),
    ]
}

const MASTER_SERIES: &[(&str, &str)] = &[
    ("apiserver_request_total", r#"resource="deployments""#),
    ("apiserver_request_sli_duration_seconds_bucket", r#"le="30""#),
    ("apiserver_storage_objects", r#"resource="deployments.apps""#),
    ("etcd_server_is_leader", ""),
    ("etcd_disk_wal_fsync_duration_seconds_count", ""),
    ("scheduler_schedule_attempts_total", r#"result="scheduled""#),
    ("scheduler_pod_scheduling_sli_duration_seconds_count", ""),
    ("scheduler_pending_pods", r#"queue="unschedulable""#),
    ("workqueue_adds_total", "deployment"),
    ("rest_client_requests_total", r#"code="201",method="POST""#),
    ("process_resident_memory_bytes", ""),
];

const NODE_SERIES: &[(&str, &str)] = &[
    ("kubelet_running_pods", ""),
    ("kubelet_pod_start_duration_seconds_count", ""),
    ("kubelet_runtime_operations_total", "start_container"),
    ("kubeproxy_sync_proxy_rules_duration_seconds_count", ""),
    ("kubeproxy_network_programming_duration_seconds_count", ""),
    ("coredns_dns_requests_total", r#"proto="udp",type="A""#),
    ("coredns_dns_responses_total", r#"rcode="NOERROR""#),
    ("nginx_ingress_controller_requests", r#"service="web",host="web.test",path="/",status="200""#),
];

const CONTAINER_SERIES: &[(&str, &str)] = &[
    ("container_memory_working_set_bytes", r#"container="web""#),
    ("container_spec_cpu_quota", r#"container="web""#),
    ("container_cpu_cfs_periods_total", r#"container="web""#),
    ("container_network_receive_bytes_total", r#"interface="eth0""#),
];

const MACHINE_SERIES: &[(&str, &str)] = &[
    ("node_cpu_seconds_total", r#"mode="user""#),
    ("node_memory_MemAvailable_bytes", ""),
    ("node_uname_info", r#"sysname="Linux""#),
    ("node_network_transmit_packets_total", r#"device="out""#),
];

/// Queries in the style of kube-prometheus' dashboards and rules, which must have a result.
const STORED_SERIES: &[&str] = &[
    r#"count(count by (job) (up{job=~"apiserver|etcd|kube-.*|kubelet|coredns|node-exporter"} == 1)) == 9"#,
    r#"container_memory_working_set_bytes{job="kubelet",metrics_path="/metrics/cadvisor",image!=""}
        / on (namespace, pod, container, node) kube_pod_container_resource_limits{resource="memory"} < 1"#,
    r#"kube_pod_info{job="kube-state-metrics"} * on (node) group_left kubelet_node_name{job="kubelet"}"#,
    r#"kube_replicaset_owner{owner_kind="Deployment",owner_name="web"}"#,
    r#"kube_deployment_status_replicas_available{deployment="web"} == 1"#,
    r#"kube_pod_status_unschedulable{pod="unschedulable"}"#,
    r#"etcd_server_has_leader{job="etcd"} == 1"#,
];

/// Returns a page that has one sample of each stored family of a kube-state-metrics name.
fn state_metrics_page(cluster: &Cluster) -> String {
    let response = prometheus::get(cluster, "metadata").unwrap();
    let families = response["data"].as_object().unwrap().iter();
    let page = families.filter(|(name, _)| name.starts_with("kube_")).map(|(name, metadata)| {
        let [help, kind] = ["help", "type"].map(|key| metadata[0][key].as_str().unwrap());
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} 1\n")
    });
    page.collect()
}

#[test]
fn every_component_reports_its_work_under_the_standard_names() {
    in_namespace(|| {
        let cluster = Cluster::start("metrics", &[FAST_SCRAPES]);
        cluster.apply(&sample_objects());
        wait_for_reply(&format!("http://{NODE_IP}/"), &["-H", "Host: web.test"], |reply| {
            reply.status == 200
        });
        let query = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";
        UdpSocket::bind((NODE_IP, 0)).unwrap().send_to(query, "10.43.0.10:53").unwrap();

        let node = format!("/api/v1/nodes/{}/proxy/metrics", cluster.node);
        let pages = [
            wait_for_series(&cluster, "/metrics", MASTER_SERIES),
            wait_for_series(&cluster, &node, NODE_SERIES),
            wait_for_series(&cluster, &format!("{node}/cadvisor"), CONTAINER_SERIES),
            wait_for_series(&cluster, &format!("{node}/probes"), &[("prober_probe_total", "")]),
            cluster.ctl(&format!("get --raw {node}/resource")),
        ];
        assert_eq!(sum(&pages[1], "kubelet_pod_start_duration_seconds_count", ""), Some(1.0));
        assert_eq!(sum(&pages[2], "container_spec_cpu_quota", ""), Some(50_000.0));
        let machine = wait_for_series(&cluster, &format!("{node}/node"), MACHINE_SERIES);
        assert!(!machine.contains("device=\"cld"), "a pod's interface in {machine}");

        let store = cluster.ctl("get --raw /metrics?job=etcd");
        assert!(store.contains("\netcd_server_has_leader 1\n") && !store.contains("apiserver_"));
        let dns = cluster.ctl(&format!("get --raw {node}?job=coredns"));
        assert!(dns.contains("\ncoredns_dns_requests_total{") && !dns.contains("kubelet_"));
        for path in ["/metrics", &node] {
            assert!(cluster.try_ctl(&format!("get --raw {path}?job=typo")).is_err());
        }

        for expression in STORED_SERIES {
            prometheus::wait_for_series(&cluster, expression);
        }
        let objects = state_metrics_page(&cluster);
        assert!(objects.contains("# TYPE kube_pod_container_status_restarts_total counter\n"));

        if installed("promtool") {
            for page in pages.iter().chain([&objects]) {
                assert_eq!(promtool_remarks(page), [""; 0]);
            }
            // node-exporter's own names, such as node_memory_MemTotal_bytes, break this rule.
            let mut remarks = promtool_remarks(&machine);
            remarks.retain(|remark| !remark.ends_with("not 'camelCase'"));
            assert_eq!(remarks, [""; 0]);
        }
    });
}
