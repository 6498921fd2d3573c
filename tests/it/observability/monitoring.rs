//! The Prometheus HTTP API, `ctl query` and `ctl alerts`, with real servers and agents.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::ingress::in_namespace;
use crate::support::lan::{Lan, Master};
use crate::support::prometheus::{API, FAST_SCRAPES, encode, get, query, vector, wait_for_series};
use crate::support::wait::eventually;

/// Creates a namespace with a Service, an alert that always fires, and a user of the same name who may
/// list its pods.
fn create_team(cluster: &Cluster, team: &str) {
    let metadata = json!({"namespace": team, "name": team});
    let rbac = "rbac.authorization.k8s.io";
    let rules = json!({"groups": [{"name": team, "rules": [{"alert": format!("Has_{team}"),
        "expr": "kube_service_info", "labels": {"severity": "warning"},
        "annotations": {"description": "Service {{ $labels.service }} exists"}}]}]});
    cluster.apply(&[
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": team}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
            "spec": {"ports": [{"port": 80}]}}),
        json!({"apiVersion": format!("{rbac}/v1"), "kind": "Role", "metadata": metadata,
            "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]}),
        json!({"apiVersion": format!("{rbac}/v1"), "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": rbac, "kind": "Role", "name": team},
            "subjects": [{"apiGroup": rbac, "kind": "User", "name": team}]}),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"rules.yaml": rules.to_string()},
            "metadata": {"namespace": team, "name": team, "labels": {"clusterd.io/rules": "true"}}}),
    ]);
}

fn check_endpoints(cluster: &Cluster) {
    let data = |path: &str| get(cluster, path).unwrap()["data"].take();
    assert_eq!(
        data("query?query=1%2B1&time=4"),
        json!({"resultType": "scalar", "result": [4, "2"]})
    );
    let range = data("query_range?query=time()&start=10&end=12.5&step=1s&timeout=30");
    assert_eq!(
        range["result"],
        json!([{"metric": {}, "values": [[10, "10"], [11, "11"], [12, "12"]]}])
    );
    let series = data(&format!("series?match[]={}", encode("up{job='apiserver'}")));
    assert_eq!(series.as_array().unwrap().len(), 1, "{series}");
    assert_eq!(series[0]["node"], cluster.node);
    assert!(data("labels").as_array().unwrap().contains(&json!("job")));
    assert_eq!(data("label/__name__/values?match[]=up"), json!(["up"]));
    assert_eq!(data("label/job/values?limit=2").as_array().unwrap().len(), 2);
    let metadata = data("metadata?metric=apiserver_request_total");
    assert_eq!(metadata["apiserver_request_total"][0]["type"], "counter", "{metadata}");
    let targets = data("targets");
    let targets = targets["activeTargets"].as_array().unwrap();
    assert!(targets.iter().any(|it| it["labels"]["job"] == "apiserver" && it["health"] == "up"));
    for (path, expected) in [
        ("query?query=sum(", "bad_data"),
        ("query_range?query=up&start=0&end=100000&step=1", "11,000 points"),
        ("series", "no match[] parameter"),
    ] {
        let error = get(cluster, path).unwrap_err();
        assert!(error.contains(expected), "{path}: {error}");
    }
}

fn check_commands(cluster: &Cluster) {
    let table = cluster.ctl("query sum(up{job='apiserver'})by(job)");
    let words: Vec<&str> = table.split_whitespace().collect();
    assert_eq!(words, ["SERIES", "VALUE", "{job=\"apiserver\"}", "1"]);
    assert_eq!(
        cluster.ctl("query vector(1) --since 1m --step 20s --no-headers").lines().count(),
        4
    );
    assert_eq!(cluster.ctl("query absent_metric"), "No series found.\n");
    let error = cluster.try_ctl("query rate(up)").unwrap_err();
    assert!(error.starts_with("error: invalid parameter \"query\""), "{error}");
    let alerts = cluster.ctl("alerts -n red");
    assert!(alerts.contains("Service red exists") && !alerts.contains("blue"), "{alerts}");
}

fn check_isolation(cluster: &Cluster) {
    let everything = encode("{__name__=~'.+'}");
    let own = vector(&get(cluster, &format!("query?query={everything} --as red")).unwrap());
    assert!(!own.is_empty() && own.iter().all(|it| it.0["namespace"] == "red"), "{own:?}");
    let namespaces = get(cluster, "label/namespace/values --as red").unwrap();
    assert_eq!(namespaces["data"], json!(["red"]));
    let series = format!("series?match[]={everything}");
    for (path, hidden) in [
        (series.as_str(), "blue"),
        ("label/__name__/values", "apiserver_"),
        ("metadata", "apiserver_"),
        ("targets", "apiserver"),
        ("rules", "blue"),
        ("alerts", "blue"),
    ] {
        assert!(get(cluster, path).unwrap().to_string().contains(hidden), "{path}");
        let text = get(cluster, &format!("{path} --as red")).unwrap().to_string();
        assert!(!text.contains(hidden), "{path}: {text}");
    }
    for line in ["query up --as red -n blue", "query up --as nobody", "alerts --as nobody"] {
        assert!(cluster.try_ctl(line).unwrap_err().contains("forbidden"), "{line}");
    }
    let anonymous = get(cluster, "labels --as system:anonymous").unwrap_err();
    assert!(anonymous.contains("Unauthorized"), "{anonymous}");
    let proxied = format!("/api/v1/nodes/{}/proxy", cluster.node);
    assert_eq!(cluster.ctl(&format!("get --raw {proxied}/healthz")).trim(), "ok");
    let refused =
        cluster.try_ctl(&format!("get --raw {proxied}/clusterd/v1/node/monitoring/targets"));
    assert!(refused.unwrap_err().contains("NotFound"));
}

#[test]
fn a_server_answers_queries_with_the_callers_permissions() {
    in_namespace(|| {
        let flags = [FAST_SCRAPES, "--rule-evaluation-interval=1s"];
        let mut cluster = Cluster::start("query", &flags);
        create_team(&cluster, "red");
        create_team(&cluster, "blue");
        wait_for_series(&cluster, "up{job='apiserver'} == 1");
        wait_for_series(&cluster, "count(ALERTS{alertname=~'Has_.*'}) == 2");
        check_endpoints(&cluster);
        check_commands(&cluster);
        check_isolation(&cluster);

        // The range ends at a stored sample, so it is not empty and no later scrape falls into it.
        let newest = query(&cluster, "timestamp(up{job='apiserver'})")[0].1;
        let before = format!("count_over_time(up{{job='apiserver'}}[1h] @ {})", newest + 0.01);
        let samples = wait_for_series(&cluster, &before);
        cluster.restart(&["--monitoring-query-max-samples=200"]);
        assert_eq!(wait_for_series(&cluster, &before), samples, "a restart keeps the samples");
        let refused = cluster.try_ctl("query count({__name__=~'.+'})").unwrap_err();
        assert!(refused.contains("more than 200 samples"), "{refused}");
    });
}

#[test]
fn an_agent_is_queried_through_its_tunnel_and_follows_the_masters_disable_flag() {
    in_namespace(|| {
        let mut cluster =
            Cluster::start("query-agent", &["--disable-agent", "--disable=monitoring"]);
        cluster.join_agent();
        let disabled = cluster.try_ctl("query up").unwrap_err();
        assert!(disabled.contains("--disable monitoring"), "{disabled}");
        assert!(
            !cluster.path("data/monitoring").exists() && !cluster.path("agent/monitoring").exists()
        );

        cluster.restart(&["--disable-agent", FAST_SCRAPES]);
        let kubelets = wait_for_series(&cluster, "up{job='kubelet'} == 1");
        assert!(kubelets.iter().all(|it| it.0["node"] == cluster.node), "{kubelets:?}");
        wait_for_series(&cluster, "up{job='apiserver', node='master'} == 1");
        assert!(!cluster.ctl("query up").contains("partial"));

        cluster.apply(&[json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "gone"}})]);
        eventually("the result is partial", || {
            let response = get(&cluster, "query?query=up").unwrap();
            let warnings = json!(["partial result: node \"gone\" is not connected"]);
            assert!(!vector(&response).is_empty());
            (response["isPartial"] == true && response["warnings"] == warnings).then_some(())
        });
    });
}

/// Returns a master's response to a GET of `path`, or null.
fn get_from(master: &Master, path: &str) -> Value {
    let output = master.run(&format!("ctl get --raw {API}/{path}"));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

#[test]
fn every_master_serves_the_series_of_all_and_the_rules_of_the_leader() {
    let Some(mut lan) = Lan::new(3) else { return };
    lan.masters[0].start(FAST_SCRAPES);
    lan.masters[0].ready();
    for index in [1, 2] {
        let (token, url) = (lan.masters[0].must("token create --master"), lan.masters[0].url());
        let joining = &mut lan.masters[index];
        let file = joining.path("token");
        std::fs::write(&file, token).unwrap();
        joining.start(&format!("{FAST_SCRAPES} --join {url} --token-file {}", file.display()));
        joining.ready();
    }
    let count = format!("query?query={}", encode("count(up{job='apiserver'})"));
    let wait_for_answers = |master: &Master, servers: f64| {
        eventually("the leader's rules are served", || {
            get_from(master, "rules")["data"]["groups"]
                .as_array()
                .filter(|it| !it.is_empty())
                .map(drop)
        });
        eventually("all running masters have series", || {
            let response = get_from(master, &count);
            (vector(&response) == [(json!({}), servers)]).then_some(response)
        })
    };
    for master in &lan.masters {
        assert!(wait_for_answers(master, 3.0)["isPartial"].is_null());
    }
    let leader = lan.leader();
    lan.masters[leader].end(Signal::KILL);
    let response = wait_for_answers(&lan.masters[(leader + 1) % 3], 2.0);
    assert_eq!(response["isPartial"], true);
    assert!(response["warnings"].to_string().contains(&lan.masters[leader].name()), "{response}");
}
