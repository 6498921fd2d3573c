//! Tests that services stay with their data.

use k8s_openapi::api::core::v1::Pod;

use super::*;
use crate::model::storage::SELECTED_NODE;
use crate::reconcile::Object;

const BACKUP: &str = "{volumes: {db: {}, files: {}, own: {}}, services: {
    db: {image: x, volumes: ['db:/data']},
    app: {image: x, volumes: ['files:/data']},
    backup: {image: x, volumes: ['db:/db:ro', 'files:/files:ro'], MORE},
    other: {image: x, volumes: ['own:/data']}}}";

/// Returns the nodes `away` and `here`, of which only the first has an SSD.
fn two_nodes() -> Cluster {
    let nodes = vec![
        json!({"metadata": {"name": "away", "labels": {"disk": "ssd"}}}),
        json!({"metadata": {"name": "here"}}),
    ];
    Cluster { nodes, preferred_node: Some("here".to_owned()), ..Cluster::default() }
}

fn convert_on(cluster: Cluster, text: &str) -> Manifests {
    try_convert(text, &Inputs { cluster, ..inputs() }).unwrap()
}

fn spec<'a>(manifests: &'a Manifests, service: &str) -> &'a Value {
    &find(manifests, "Deployment", service)["spec"]["template"]["spec"]
}

fn term<'a>(manifests: &'a Manifests, service: &str) -> &'a Value {
    let affinity = &spec(manifests, service)["affinity"]["nodeAffinity"];
    &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"][0]
}

fn node_of<'a>(manifests: &'a Manifests, service: &str) -> Option<&'a str> {
    term(manifests, service)["matchFields"][0]["values"][0].as_str()
}

fn claims_of<'a>(manifests: &'a Manifests, service: &str) -> Vec<&'a str> {
    let volumes = items(&spec(manifests, service)["volumes"]).iter();
    volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str()).collect()
}

fn with_bind(keys: &str) -> String {
    format!("services: {{web: {{image: x, volumes: ['/srv/shop:/data'], {keys}}}}}")
}

#[test]
fn an_absolute_bind_stays_on_one_node() {
    let first = convert_on(two_nodes(), &with_bind(""));
    assert_eq!(node_of(&first, "web"), Some("here"));
    assert_eq!(first.warnings, [""; 0]);

    let mut cordoned = two_nodes();
    cordoned.nodes[1]["spec"]["unschedulable"] = json!(true);
    cordoned.workloads = vec![first.workloads[0].object.clone().into()];
    assert_eq!(node_of(&convert_on(cordoned, &with_bind("")), "web"), Some("here"));

    // A service that was deployed without a node stays where its pod is.
    let pod = json!({"kind": "Pod", "metadata": {"labels": {SERVICE_LABEL: "web"}},
        "spec": {"nodeName": "away"}});
    let running = Cluster { pods: vec![Pod::from_value(pod).unwrap().into()], ..two_nodes() };
    assert_eq!(node_of(&convert_on(running, &with_bind("")), "web"), Some("away"));

    let on_ssd = with_bind("deploy: {placement: {constraints: [node.labels.disk == ssd]}}");
    let workloads = vec![first.workloads[0].object.clone().into()];
    let deployed = Cluster { workloads, ..two_nodes() };
    let moved = convert_on(deployed, &on_ssd);
    assert_eq!(node_of(&moved, "web"), Some("away"));
    assert!(moved.warnings[0].contains("leaves here"));
}

#[test]
fn a_bind_that_binds_to_no_node_is_of_the_system_or_gets_a_warning() {
    let system = "services: {web: {image: x,
        volumes: ['/var/run/docker.sock:/docker.sock', '/etc/localtime:/etc/localtime:ro']}}";
    let manifests = convert_on(two_nodes(), system);
    assert_eq!(node_of(&manifests, "web"), None);
    assert_eq!(manifests.warnings, [""; 0]);

    let spread = with_bind("deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}");
    for (cluster, text, warning) in
        [(two_nodes(), spread, "is spread"), (Cluster::default(), with_bind(""), "may move")]
    {
        let manifests = convert_on(cluster, &text);
        assert_eq!(node_of(&manifests, "web"), None);
        assert!(manifests.warnings[0].contains(warning), "{warning}");
    }
}

#[test]
fn volumes_that_one_service_connects_are_placed_together() {
    let constraint = "deploy: {placement: {constraints: [node.labels.disk == ssd]}}";
    let manifests = convert_on(two_nodes(), &BACKUP.replace("MORE", constraint));

    assert_eq!(claims_of(&manifests, "db"), ["db", "files"]);
    assert_eq!(claims_of(&manifests, "app"), ["files", "db"]);
    assert_eq!(items(&spec(&manifests, "db")["containers"][0]["volumeMounts"]).len(), 1);
    assert_eq!(term(&manifests, "db"), term(&manifests, "backup"));

    assert_eq!(claims_of(&manifests, "other"), ["own"]);
    assert!(term(&manifests, "other").is_null());
}

#[test]
fn services_follow_one_that_needs_this_machine() {
    let text = BACKUP.replace("], MORE", ", './out:/out']");
    let manifests = convert_on(two_nodes(), &text);

    for service in ["db", "app", "backup"] {
        assert_eq!(node_of(&manifests, service), Some("here"), "{service}");
    }
    assert_eq!(node_of(&manifests, "other"), None);
}

#[test]
fn volumes_that_are_already_apart_stop_no_running_service() {
    let claims = [("db", "here"), ("files", "away")].map(|(name, node)| {
        json!({"metadata": {"name": name, "annotations": {SELECTED_NODE: node}},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path"}})
    });
    let cluster = Cluster { claims: claims.into(), ..two_nodes() };
    let manifests = convert_on(cluster, &BACKUP.replace("MORE", ""));

    assert_eq!(claims_of(&manifests, "db"), ["db"]);
    assert!(manifests.warnings[0].contains("the data is on away and here"));
}

#[test]
fn nested_paths_connect_services_in_a_stable_order() {
    let service = |name: &str, paths: &[&str]| {
        let volumes = Vec::from_iter(paths.iter().map(|path| format!("{path}:{path}")));
        let constraints = [format!("node.labels.{name} == yes")];
        json!({"image": "x", "volumes": volumes,
            "deploy": {"placement": {"constraints": constraints}}})
    };
    let project = json!({"services": {
        "a": service("a", &["/srv/shop/files"]),
        "b": service("b", &["/opt"]),
        "c": service("c", &["/srv/shop"]),
        "d": service("d", &["/srv/shop/logs", "/opt/blog"]),
        "e": service("e", &["/srv/shop-old"]),
    }});
    let manifests = convert_on(Cluster::default(), &project.to_string());

    let keys = |name| {
        let constraints = items(&term(&manifests, name)["matchExpressions"]);
        Vec::from_iter(constraints.iter().map(|constraint| meta::text(constraint, &["key"])))
    };
    assert_eq!(keys("a"), ["b", "a", "c", "d"]);
    assert_eq!(keys("e"), ["e"]);
}

#[test]
fn a_malformed_object_of_the_cluster_is_named() {
    let claims = vec![json!({"metadata": {"name": "db"}, "spec": {"accessModes": 1}})];
    let inputs = Inputs { cluster: Cluster { claims, ..two_nodes() }, ..inputs() };

    let error = try_convert(&with_bind(""), &inputs).err().unwrap();
    assert_eq!(error, "cannot decode the PersistentVolumeClaim \"db\"");
}

#[test]
fn a_port_on_the_address_of_one_host_keeps_its_service_there() {
    let with_port = |address: &str| {
        format!("services: {{web: {{image: x, ports: ['{address}:3000:80'], volumes: [/cache]}}}}")
    };
    let mut cluster = two_nodes();
    cluster.nodes[0]["status"] =
        json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.7"}]});
    assert_eq!(node_of(&convert_on(cluster, &with_port("192.0.2.7")), "web"), Some("away"));

    let loopback = with_port("127.0.0.1");
    assert_eq!(node_of(&convert_on(two_nodes(), &loopback), "web"), Some("here"));
    assert_eq!(node_of(&convert_on(two_nodes(), &with_port("0.0.0.0")), "web"), None);

    // The data wins.
    let claim =
        json!({"metadata": {"name": "anonymous.web", "annotations": {SELECTED_NODE: "away"}}});
    let manifests = convert_on(Cluster { claims: vec![claim], ..two_nodes() }, &loopback);
    assert_eq!(node_of(&manifests, "web"), None);
    assert!(manifests.warnings[0].ends_with("the port on 127.0.0.1 opens only on away"));
}

#[test]
fn a_service_runs_beside_the_one_whose_volumes_it_takes() {
    let text = "services: {app: {image: x}, web: {image: x, volumes_from: ['app:ro']}}";
    let claim =
        json!({"metadata": {"name": "anonymous.app", "annotations": {SELECTED_NODE: "away"}}});
    let manifests = convert_on(Cluster { claims: vec![claim], ..two_nodes() }, text);
    assert_eq!(["app", "web"].map(|name| node_of(&manifests, name)), [Some("away"); 2]);

    let pod = &find(&manifests, "Deployment", "web")["spec"]["template"];
    assert_eq!(
        pod["metadata"]["annotations"][crate::object::stack::VOLUMES_FROM],
        r#"[{"readOnly":true,"required":true,"service":"app"}]"#
    );
}

#[test]
fn services_that_share_a_namespace_run_on_one_node() {
    let text = "services: {vpn: {image: x}, app: {image: x, network_mode: 'service:vpn',
        deploy: {placement: {constraints: [node.labels.disk == ssd]}}}}";
    let manifests = convert_on(two_nodes(), text);
    assert_eq!(["app", "vpn"].map(|name| node_of(&manifests, name)), [Some("away"); 2]);
}
