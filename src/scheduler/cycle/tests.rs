//! Tests of scheduling cycles on small clusters: failure messages, resource fit, spreading and affinity.

use super::*;
use crate::object::selector::Selector;
use crate::scheduler::testing::{SchedulerFixture, node, pod, pod_from_json, pod_with_labels};
use serde_json::{Value, json};

/// The `FitError` message without its preemption part.
fn fit_error(world: &mut SchedulerFixture, pod: &Arc<PodInfo>) -> String {
    world.expect_unschedulable(pod).cause
}

#[test]
fn fit_errors_match_upstream() {
    let mut world = SchedulerFixture::with(&[]);
    let incoming = pod("p", "1", json!({}));
    assert_eq!(
        world.expect_unschedulable(&incoming).message(),
        "no nodes available to schedule pods"
    );
    world.cluster.set_node(node("a", "500m", json!({})));
    world.cluster.set_node(node("b", "500m", json!({})));
    let taint = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]});
    world.cluster.set_node(node("c", "4", json!({"spec": taint})));
    world.cluster.set_node(node("d", "4", json!({"spec": {"unschedulable": true}})));
    let why = world.expect_unschedulable(&incoming);
    assert_eq!(
        why.message(),
        "0/4 nodes are available: 1 node(s) had untolerated taint(s), 1 node(s) were \
         unschedulable, 2 Insufficient cpu. preemption: 0/4 nodes are available: 4 Preemption is \
         not helpful for scheduling."
    );
    assert_eq!(why.refused_by, ["NodeResourcesFit", "NodeUnschedulable", "TaintToleration"]);
    let selector = pod("p", "100m", json!({"nodeSelector": {"disk": "ssd"}}));
    assert!(
        fit_error(&mut world, &selector)
            .contains("2 node(s) didn't match Pod's node affinity/selector")
    );
    let field = json!({"key": "metadata.name", "operator": "In", "values": ["a"]});
    let required = json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
    let affinity =
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}});
    let daemon = pod("p", "1", json!({"affinity": affinity}));
    assert!(
        fit_error(&mut world, &daemon)
            .contains("1 node(s) didn't satisfy plugin(s) [NodeAffinity]")
    );
}

#[test]
fn assumed_pods_use_resources_until_removed() {
    let mut world = SchedulerFixture::with(&[]);
    world.cluster.set_node(node("a", "1", json!({})));
    let first = pod("first", "800m", json!({}));
    assert_eq!(world.best_node_unless_tied(&first), "a");
    world.run(first, "a");
    let second = pod("second", "800m", json!({}));
    assert_eq!(fit_error(&mut world, &second), "0/1 nodes are available: 1 Insufficient cpu.");
    assert!(world.cluster.remove_pod("first").is_some());
    assert_eq!(world.best_node_unless_tied(&second), "a");
    for at in 0..10 {
        world.run(pod(&format!("p{at}"), "0", json!({})), "a");
    }
    assert_eq!(fit_error(&mut world, &second), "0/1 nodes are available: 1 Too many pods.");
}

#[test]
fn the_emptier_node_wins() {
    let mut world = SchedulerFixture::with(&["a", "b"]);
    world.run(pod("old", "2", json!({})), "a");
    assert_eq!(world.best_node_unless_tied(&pod("new", "1", json!({}))), "b");
}

#[test]
fn host_ports_collide_by_address_and_protocol() {
    let mut world = SchedulerFixture::with(&["a"]);
    let with_port = |name: &str, ip: &str, protocol: &str| {
        let port = json!({"containerPort": 80, "hostPort": 80, "hostIP": ip, "protocol": protocol});
        let container = json!({"name": "c", "image": "i", "ports": [port]});
        pod(name, "0", json!({"containers": [container]}))
    };
    world.run(with_port("one", "127.0.0.1", "TCP"), "a");
    assert_eq!(world.best_node_unless_tied(&with_port("p", "127.0.0.1", "UDP")), "a");
    assert_eq!(world.best_node_unless_tied(&with_port("p", "10.0.0.1", "TCP")), "a");
    assert_eq!(
        fit_error(&mut world, &with_port("p", "", "TCP")),
        "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports."
    );
}

#[test]
fn a_removed_node_takes_no_pod_and_its_row_is_used_again() {
    let mut world = SchedulerFixture::with(&["a"]);
    world.run(pod("old", "1", json!({})), "a");
    world.cluster.table.remove_node("a");
    let incoming = pod("p", "1", json!({}));
    world.expect_unschedulable(&incoming);
    world.cluster.remove_pod("old");
    world.cluster.set_node(node("b", "4", json!({})));
    assert_eq!((world.cluster.table.len(), world.cluster.table.rows_end()), (1, 1));
    assert_eq!(world.best_node_unless_tied(&incoming), "b");
}

#[test]
fn prefer_no_schedule_taints_lower_the_score() {
    let mut world = SchedulerFixture::with(&["a"]);
    let soft = json!({"taints": [{"key": "k", "effect": "PreferNoSchedule"}]});
    world.cluster.set_node(node("b", "4", json!({"spec": soft})));
    assert_eq!(world.best_node_unless_tied(&pod("p", "1", json!({}))), "a");
    let tolerant = pod("p", "1", json!({"tolerations": [{"operator": "Exists"}]}));
    assert_eq!(world.best_node_unless_tied(&tolerant), "");
}

fn topology_spread_spec(key: &str, how: &str, more: Value) -> Value {
    let mut one = json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": how,
        "labelSelector": {"matchLabels": {"app": "web"}}});
    one.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"topologySpreadConstraints": [one]})
}

const ZONE: &str = "topology.kubernetes.io/zone";

fn web_pod(name: &str, spec: Value) -> Arc<PodInfo> {
    pod_with_labels(name, "10m", json!({"app": "web", "version": name}), spec)
}

#[test]
fn hard_spread_keeps_zones_even() {
    let mut world = SchedulerFixture::with(&["a/a1", "a/a2", "b/b1", "plain"]);
    let hard = |more: Value| topology_spread_spec(ZONE, "DoNotSchedule", more);
    world.run(web_pod("1", json!({})), "a1");
    assert_eq!(world.best_node_unless_tied(&web_pod("2", hard(json!({})))), "b1");
    world.run(pod_with_labels("other", "10m", json!({"app": "db"}), json!({})), "b1");
    assert_eq!(world.best_node_unless_tied(&web_pod("2", hard(json!({})))), "b1");
    // Nodes that fail the pod's node selector are excluded, unless `nodeAffinityPolicy` is `Ignore`.
    let mut narrow = hard(json!({}));
    narrow["nodeSelector"] = json!({ZONE: "a"});
    assert!(
        ["a1", "a2"].contains(&world.schedule_and_assume(web_pod("3", narrow.clone()), 0).as_str())
    );
    narrow["topologySpreadConstraints"][0]["nodeAffinityPolicy"] = json!("Ignore");
    assert_eq!(
        fit_error(&mut world, &web_pod("4", narrow)),
        "0/4 nodes are available: 2 node(s) didn't match Pod's node affinity/selector, 2 node(s) \
         didn't match pod topology spread constraints."
    );
    // With fewer domains than `minDomains`, the global minimum is 0.
    world.run(web_pod("2", json!({})), "b1");
    let text = fit_error(&mut world, &web_pod("4", hard(json!({"minDomains": 3}))));
    assert!(text.contains("1 node(s) didn't match pod topology spread constraints (missing"));
    // Zone a has two pods and zone b one, but with `matchLabelKeys` none of them counts towards the skew.
    world.cluster.remove_pod("3");
    world.run(web_pod("6", json!({})), "a1");
    assert_eq!(world.best_node_unless_tied(&web_pod("5", hard(json!({})))), "b1");
    assert_eq!(
        world.best_node_unless_tied(&web_pod("5", hard(json!({"matchLabelKeys": ["version"]})))),
        "a2"
    );
}

#[test]
fn tainted_nodes_count_unless_taints_are_honoured() {
    let mut world = SchedulerFixture::with(&["a/a1"]);
    let labels = json!({ZONE: "b", "kubernetes.io/hostname": "b1"});
    let taint = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]});
    let tainted = json!({"metadata": {"name": "b1", "labels": labels}, "spec": taint});
    world.cluster.set_node(node("b1", "4", tainted));
    world.run(web_pod("1", json!({})), "a1");
    let hard = |more: Value| web_pod("2", topology_spread_spec(ZONE, "DoNotSchedule", more));
    assert!(fit_error(&mut world, &hard(json!({}))).contains("topology spread constraints"));
    assert_eq!(world.best_node_unless_tied(&hard(json!({"nodeTaintsPolicy": "Honor"}))), "a1");
}

#[test]
fn pods_of_a_workload_spread_by_default() {
    let nodes = ["a/a1", "a/a2", "b/b1", "b/b2"];
    let mut world = SchedulerFixture::with(&nodes);
    // The pods have no requests, so only default spreading separates the nodes.
    let owner = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u",
        "controller": true}]);
    let replica = |name: &str| {
        let meta = json!({"name": name, "namespace": "default", "uid": name,
            "labels": {"app": "web"}, "ownerReferences": owner});
        pod_from_json(
            json!({"metadata": meta, "spec": {"containers": [{"name": "c", "image": "i"}]}}),
        )
    };
    let selector = Selector::from_pairs([("app", "web")]);
    world.cluster.workloads.set_owner("ReplicaSet", "default", "web", Some(selector));
    let mut placed: Vec<String> =
        (0..4).map(|at| world.schedule_and_assume(replica(&at.to_string()), 0)).collect();
    placed.sort();
    assert_eq!(placed, ["a1", "a2", "b1", "b2"]);
    // Zone a has many replicas, so the next goes to zone b although a2 is the emptiest node.
    for name in ["0", "1", "2", "3"] {
        world.cluster.remove_pod(name);
    }
    (0..6).for_each(|at| world.run(replica(&format!("x{at}")), "a1"));
    world.run(pod("big", "1", json!({})), "b1");
    assert_eq!(world.best_node_unless_tied(&replica("next")), "b2");
}

#[test]
fn services_make_pods_spread_too() {
    let mut world = SchedulerFixture::with(&["a", "b"]);
    let labels = std::collections::BTreeMap::from([("app".to_owned(), "web".to_owned())]);
    world.run(web_pod("1", json!({})), "a");
    world.run(pod("big", "400m", json!({})), "b");
    assert_eq!(world.best_node_unless_tied(&web_pod("2", json!({}))), "a");
    world.cluster.workloads.set_service("default", "web", Some(&labels));
    assert_eq!(world.best_node_unless_tied(&web_pod("2", json!({}))), "b");
    world.cluster.workloads.set_service("default", "web", None);
    assert_eq!(world.best_node_unless_tied(&web_pod("2", json!({}))), "a");
}

fn affinity_spec(which: &str, app: &str, key: &str, more: Value) -> Value {
    let mut term = json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}});
    term.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"affinity": {which: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
}

#[test]
fn required_affinity_colocates_and_admits_the_first_pod() {
    let mut world = SchedulerFixture::with(&["a/a1", "a/a2", "b/b1"]);
    let with_affinity = affinity_spec("podAffinity", "db", ZONE, json!({}));
    assert_eq!(
        fit_error(&mut world, &web_pod("1", with_affinity.clone())),
        "0/3 nodes are available: 3 node(s) didn't match pod affinity rules."
    );
    let itself = affinity_spec("podAffinity", "web", ZONE, json!({}));
    let first = world.schedule_and_assume(web_pod("1", itself.clone()), 2);
    let zone = first[..1].to_owned();
    assert!((0..4).all(|at| {
        world.schedule_and_assume(web_pod(&format!("w{at}"), itself.clone()), at).starts_with(&zone)
    }));
    world.run(pod_with_labels("db", "10m", json!({"app": "db"}), json!({})), "b1");
    assert_eq!(world.best_node_unless_tied(&web_pod("2", with_affinity)), "b1");
}

#[test]
fn anti_affinity_is_symmetric() {
    let mut world = SchedulerFixture::with(&["a/a1", "a/a2", "b/b1"]);
    let anti_affinity = affinity_spec("podAntiAffinity", "web", ZONE, json!({}));
    world.run(pod_with_labels("db", "10m", json!({"app": "db"}), anti_affinity.clone()), "a1");
    // The web pod has no affinity terms, but the database pod has anti-affinity to it.
    assert_eq!(world.best_node_unless_tied(&web_pod("1", json!({}))), "b1");
    world.run(web_pod("1", json!({})), "b1");
    assert_eq!(
        fit_error(&mut world, &web_pod("2", anti_affinity)),
        "0/3 nodes are available: 1 node(s) didn't match pod anti-affinity rules, 2 node(s) \
         didn't satisfy existing pods anti-affinity rules."
    );
    world.cluster.remove_pod("db");
    assert_eq!(
        world.best_node_unless_tied(&web_pod(
            "2",
            affinity_spec("podAntiAffinity", "web", ZONE, json!({}))
        )),
        ""
    );
}

#[test]
fn affinity_reaches_other_namespaces_by_name_and_by_label() {
    let mut world = SchedulerFixture::with(&["a", "b"]);
    let meta = json!({"name": "db", "namespace": "data", "uid": "db", "labels": {"app": "db"}});
    let db = pod_from_json(json!({"metadata": meta, "spec": {"containers": []}}));
    world.run(db, "b");
    let host = "kubernetes.io/hostname";
    let with_affinity = |more: Value| web_pod("1", affinity_spec("podAffinity", "db", host, more));
    world.expect_unschedulable(&with_affinity(json!({})));
    assert_eq!(world.best_node_unless_tied(&with_affinity(json!({"namespaces": ["data"]}))), "b");
    let by_label = || with_affinity(json!({"namespaceSelector": {"matchLabels": {"team": "x"}}}));
    world.expect_unschedulable(&by_label());
    let labels = [("team".to_owned(), "x".to_owned())].into();
    world.cluster.set_namespace("data", Some(labels));
    assert_eq!(world.best_node_unless_tied(&by_label()), "b");
    assert_eq!(world.best_node_unless_tied(&with_affinity(json!({"namespaceSelector": {}}))), "b");
}

#[test]
fn preferred_affinity_is_symmetric() {
    let mut world = SchedulerFixture::with(&["a", "b"]);
    let term = json!({"topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": {"app": "web"}}});
    let preferred = json!([{"weight": 50, "podAffinityTerm": term}]);
    let preferred = |which: &str| json!({"affinity": {which: {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}});
    world
        .run(pod_with_labels("db", "10m", json!({"app": "db"}), preferred("podAntiAffinity")), "a");
    world.run(pod("big", "100m", json!({})), "b");
    assert_eq!(world.best_node_unless_tied(&web_pod("1", json!({}))), "b");
    world.cluster.remove_pod("db");
    world.run(web_pod("1", json!({})), "b");
    assert_eq!(
        world.best_node_unless_tied(&pod_with_labels(
            "p",
            "10m",
            json!({}),
            preferred("podAffinity")
        )),
        "b"
    );
    assert_eq!(
        world.best_node_unless_tied(&pod_with_labels(
            "p",
            "10m",
            json!({}),
            preferred("podAntiAffinity")
        )),
        "a"
    );
}

#[test]
fn nodes_with_the_image_are_preferred() {
    let mut world = SchedulerFixture::with(&["a", "c"]);
    let images = json!([{"names": ["big:latest"], "sizeBytes": 900_000_000_u64}]);
    let allocatable = json!({"cpu": "4", "memory": "1Gi", "pods": "10"});
    let status = json!({"allocatable": allocatable, "images": images});
    world.cluster.set_node(node("b", "4", json!({"status": status})));
    let with = |image: &str| pod("p", "0", json!({"containers": [{"name": "c", "image": image}]}));
    assert_eq!(world.best_node_unless_tied(&with("big")), "b");
    assert_eq!(world.best_node_unless_tied(&with("big:other")), "");
}
