//! Scraping of real pods. Their metrics come from a thread of the test, in the pod's network namespace.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::{Value, json};

use crate::net::namespace::{Namespace, command};
use crate::support::cluster::Cluster;
use crate::support::ingress::in_namespace;
use crate::support::prometheus::{FAST_SCRAPES, get, query};
use crate::support::wait::eventually;

const METRICS: &str = "# HELP orders_total Orders.\n# TYPE orders_total counter\n\
    orders_total{namespace=\"other\"} 42\ndebug_info 1\n";

/// Starts the pod `web`. It serves `/metrics` to everybody and `/private` to the token `secret`.
fn start_pod(cluster: &Cluster, annotations: Value) {
    let ports = json!([{"name": "metrics", "containerPort": 9100}]);
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "web", "labels": {"app": "web"}, "annotations": annotations},
        "spec": {"terminationGracePeriodSeconds": 1,
            "containers": [{"name": "app", "image": "clusterd/sample:v1", "ports": ports}]}})]);
    let pod = cluster.wait_for("pod web", "runs", |pod| pod["status"]["phase"] == "Running");
    let id = pod["status"]["containerStatuses"][0]["containerID"].as_str().unwrap();
    let id = id.trim_start_matches("docker://");
    let pid = command(&format!("docker inspect --format {{{{.State.Pid}}}} {id}"));
    let listener =
        Namespace::of_process(pid.trim()).run(|| TcpListener::bind("0.0.0.0:9100").unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
            let is_allowed = head.starts_with("GET /metrics ") || head.contains("Bearer secret");
            let status = if is_allowed { "200 OK" } else { "401 Unauthorized" };
            write!(stream, "HTTP/1.0 {status}\r\n\r\n{METRICS}").ok();
        }
    });
}

/// Waits until a query has `count` series, and returns their labels and values.
fn wait_for_count(cluster: &Cluster, expression: &str, count: usize) -> Vec<(Value, f64)> {
    eventually(&format!("{expression} has {count} series"), || {
        Some(query(cluster, expression)).filter(|all| all.len() == count)
    })
}

#[test]
fn an_annotated_pod_is_scraped_and_its_samples_outlive_it() {
    in_namespace(|| {
        let mut cluster = Cluster::start("scrape", &[FAST_SCRAPES]);
        start_pod(&cluster, json!({"prometheus.io/scrape": "true"}));
        let (labels, value) = wait_for_count(&cluster, "orders_total", 1).remove(0);
        assert_eq!(value, 42.0);
        for (name, value) in [
            ("job", "kubernetes-pods"),
            ("namespace", "default"),
            ("exported_namespace", "other"),
            ("pod", "web"),
            ("app", "web"),
        ] {
            assert_eq!(labels[name], value, "{name}");
        }
        let metadata = get(&cluster, "metadata?metric=orders_total").unwrap();
        assert_eq!(metadata["data"]["orders_total"][0]["help"], "Orders.");

        cluster.ctl("delete pod web");
        wait_for_count(&cluster, r#"{job="kubernetes-pods"}"#, 0);
        cluster.restart(&[FAST_SCRAPES]);
        let series = wait_for_count(&cluster, "max_over_time(orders_total[1h])", 1);
        assert_eq!(series[0].1, 42.0);
    });
}

#[test]
fn monitors_work_on_an_agent_with_credentials_and_report_their_problems() {
    in_namespace(|| {
        let mut cluster = Cluster::start("monitors", &["--disable-agent"]);
        cluster.join_agent();
        cluster.apply_yaml(include_str!("../../../docs/monitoring-crds.yaml"));
        start_pod(&cluster, json!({}));
        let monitor = |kind: &str, name: &str, field: &str, mut endpoint: Value| {
            (endpoint["port"], endpoint["interval"]) = (json!("metrics"), json!("1s"));
            json!({"apiVersion": "monitoring.coreos.com/v1", "kind": kind, "metadata": {"name": name},
                "spec": {"selector": {"matchLabels": {"app": "web"}}, field: [endpoint]}})
        };
        let private = json!({"path": "/private",
            "authorization": {"credentials": {"name": "token", "key": "token"}},
            "metricRelabelings": [{"action": "drop", "sourceLabels": ["__name__"], "regex": "debug_.*"}]});
        cluster.apply(&[
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "token"},
                "stringData": {"token": "secret"}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "shop", "labels": {"app": "web"}},
                "spec": {"selector": {"app": "web"}, "ports": [{"name": "metrics", "port": 9100}]}}),
            monitor("ServiceMonitor", "private", "endpoints", private),
            monitor("PodMonitor", "refused", "podMetricsEndpoints", json!({"path": "/private"})),
            monitor("ServiceMonitor", "file", "endpoints", json!({"bearerTokenFile": "/token"})),
        ]);
        wait_for_count(&cluster, r#"orders_total{job="shop",service="shop",container="app"}"#, 1);
        wait_for_count(&cluster, "debug_info", 0);
        cluster.wait_for_event("file", "bearerTokenFile: files of the node are not read");
        eventually("the target without a token is down", || {
            let response = get(&cluster, "targets").ok()?;
            let mut targets = response["data"]["activeTargets"].as_array()?.iter();
            let target = targets.find(|it| it["scrapePool"] == "podMonitor/default/refused/0")?;
            (target["lastError"] == "server returned HTTP status 401 Unauthorized").then_some(())
        });
        let grant = "rolebinding clusterd:monitoring-credentials";
        assert_eq!(
            cluster.get(grant)["subjects"][0]["name"],
            format!("system:node:{}", cluster.node)
        );

        cluster.ctl("delete crd servicemonitors.monitoring.coreos.com");
        wait_for_count(&cluster, r#"{job="shop"}"#, 0);
        eventually("the grant is removed", || cluster.get(grant).is_null().then_some(()));
    });
}
