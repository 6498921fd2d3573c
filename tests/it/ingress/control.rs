//! The leader's part of the ingress with a real server: permissions, port ownership and `--disable`.

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{in_namespace, ingress, tls_secret, wait_for_backend};
use crate::support::wait::eventually;

/// Whether a node may watch a Secret in the namespace `default`.
fn may_watch(cluster: &Cluster, node: &str, secret: &str) -> bool {
    let request =
        json!({"verb": "watch", "resource": "secrets", "namespace": "default", "name": secret});
    is_allowed(cluster, node, &request)
}

/// Waits until a node may list Middlewares and routes, or may not.
fn wait_for_route_access(cluster: &Cluster, node: &str, expected: bool) {
    for (group, resource) in
        [("traefik.io", "middlewares"), ("gateway.networking.k8s.io", "httproutes")]
    {
        let request = json!({"verb": "list", "group": group, "resource": resource});
        eventually(resource, || (is_allowed(cluster, node, &request) == expected).then_some(()));
    }
}

fn is_allowed(cluster: &Cluster, node: &str, request: &Value) -> bool {
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": format!("system:node:{node}"), "groups": ["system:nodes"],
            "resourceAttributes": request}});
    let file = cluster.path("review.json");
    std::fs::write(&file, review.to_string()).unwrap();
    let response = cluster.ctl(&format!("create -f {} -o json", file.display()));
    serde_json::from_str::<Value>(&response).unwrap()["status"]["allowed"] == true
}

fn addresses(object: &Value) -> &Value {
    &object["status"]["loadBalancer"]["ingress"]
}

#[test]
fn the_leader_grants_secrets_keeps_ports_and_withdraws_when_disabled() {
    in_namespace(|| {
        let mut cluster = Cluster::start("control", &[]);
        let (_backend, node) = (cluster.backend("web"), cluster.node.clone());
        let mut site = ingress("site", "site.test", "/", "web");
        site["spec"]["tls"] = json!([{"hosts": ["site.test"], "secretName": "site"}]);
        site["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/unknown-key": "1"});
        let output = cluster.apply(&[tls_secret("site", &["site.test"]).0, site.clone()]);
        assert!(output.contains("unknown-key"), "{output}");
        cluster.wait_for_event("site", "unknown-key");
        wait_for_backend("https://site.test/", "web");
        cluster
            .wait_for("ingress site", "it has an address", |it| addresses(it)[0]["ip"] == NODE_IP);

        eventually("all nodes may read it", || may_watch(&cluster, "other", "site").then_some(()));
        assert!(!may_watch(&cluster, &node, "another") && !may_watch(&cluster, &node, ""));
        cluster.ctl(&format!("label node {node} clusterd.io/ingress=true"));
        eventually("only one node may", || (!may_watch(&cluster, "other", "site")).then_some(()));
        assert!(may_watch(&cluster, &node, "site"));
        wait_for_route_access(&cluster, "other", false);
        wait_for_route_access(&cluster, &node, true);

        cluster.apply(&[json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "lb"},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 443}]}})]);
        cluster.wait_for_event("lb", "taken by the built-in ingress");
        wait_for_backend("https://site.test/", "web");
        assert!(!cluster.log().contains("reconcile failed"), "{}", cluster.log());

        cluster.restart(&["--disable=ingress,network-policy"]);
        cluster.wait_for("ingress site", "it has no address", |it| addresses(it).is_null());
        cluster.wait_for("service lb", "it has an address", |it| addresses(it)[0]["ip"] == NODE_IP);
        eventually("the grant is revoked", || (!may_watch(&cluster, &node, "site")).then_some(()));
        wait_for_route_access(&cluster, &node, false);
        assert_eq!(cluster.get("ingressclass clusterd"), Value::Null);
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "deny"}, "spec": {"podSelector": {}}});
        let output = cluster.apply(&[site, policy]);
        assert!(
            output.contains("--disable ingress") && output.contains("not enforced"),
            "{output}"
        );
    });
}
