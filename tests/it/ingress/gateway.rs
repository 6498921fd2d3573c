//! Gateway API with the real executable: installing and removing it, routing, TLS and status.
//!
//! The definitions here have no schemas, so no field is defaulted.

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{
    Backend, OTHER_IP, curl, in_namespace, service, tls_secret, wait_for_backend, wait_for_reply,
};
use crate::support::wait::eventually;

pub(crate) const GROUP: &str = "gateway.networking.k8s.io";

pub(crate) fn definition(kind: &str, plural: &str, version: &str) -> Value {
    let scope = if kind == "GatewayClass" { "Cluster" } else { "Namespaced" };
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}"),
            "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
        "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": true, "storage": true,
                "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema}}]}})
}

pub(crate) fn install(cluster: &Cluster, definitions: &[Value]) {
    cluster.apply(definitions);
    for definition in definitions {
        let object = format!("crd {}", definition["metadata"]["name"].as_str().unwrap());
        cluster.wait_for(&object, "it is established", |crd| {
            condition(&crd["status"], "Established").starts_with("True")
        });
    }
}

/// Installs all kinds but GRPCRoute, as in Gateway API 1.0.
pub(crate) fn install_gateway_api(cluster: &Cluster) {
    let definitions = [
        definition("GatewayClass", "gatewayclasses", "v1"),
        definition("Gateway", "gateways", "v1"),
        definition("HTTPRoute", "httproutes", "v1"),
        definition("ReferenceGrant", "referencegrants", "v1beta1"),
    ];
    install(cluster, &definitions);
    cluster.wait_for("gatewayclass clusterd", "it is accepted", |class| {
        condition(&class["status"], "Accepted") == "True Accepted"
    });
}

pub(crate) fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind,
        "metadata": {"namespace": "default", "name": name}, "spec": spec})
}

pub(crate) fn gateway(name: &str) -> Value {
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    object("Gateway", name, json!({"gatewayClassName": "clusterd", "listeners": listeners}))
}

pub(crate) fn route(name: &str, gateway: &str, rules: Value) -> Value {
    object("HTTPRoute", name, json!({"parentRefs": [{"name": gateway}], "rules": rules}))
}

pub(crate) fn backend(name: &str) -> Value {
    json!({"name": name, "port": 80})
}

/// A condition as "STATUS REASON", or "" if it is absent.
fn condition(holder: &Value, type_: &str) -> String {
    let mut conditions = holder["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == type_).map_or_else(String::new, |found| {
        format!("{} {}", found["status"].as_str().unwrap(), found["reason"].as_str().unwrap())
    })
}

pub(crate) fn wait_for_condition(
    cluster: &Cluster,
    object: &str,
    holder: &str,
    type_: &str,
    expected: &str,
) {
    cluster.wait_for(object, &format!("{type_} is {expected}"), |object| {
        object.pointer(holder).is_some_and(|holder| condition(holder, type_) == expected)
    });
}

fn check_matches_and_filters(cluster: &Cluster) {
    let (stable, canary) = (cluster.backend("stable"), cluster.backend("canary"));
    let path = |prefix: &str| json!([{"path": {"value": prefix}}]);
    let weights = json!([{"name": "stable", "port": 80, "weight": 0}, backend("canary")]);
    let rewrite = json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/v2"}});
    let headers = json!({"set": [{"name": "X-Tier", "value": "api"}]});
    let rules = json!([
        {"backendRefs": [backend("stable")]},
        {"matches": [{"headers": [{"name": "Canary", "value": "yes"}]}], "backendRefs": [backend("canary")]},
        {"matches": path("/weights"), "backendRefs": weights},
        {"matches": path("/api"), "backendRefs": [backend("stable")], "filters": [
            {"type": "URLRewrite", "urlRewrite": rewrite},
            {"type": "RequestHeaderModifier", "requestHeaderModifier": headers}]},
        {"matches": path("/old"), "filters": [
            {"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "statusCode": 301}}]},
        {"matches": path("/missing"), "backendRefs": [backend("missing")]},
    ]);
    cluster.apply(&[gateway("public"), route("site", "public", rules)]);
    wait_for_backend("http://site.test/", "stable");
    wait_for_backend("http://site.test/weights", "canary");
    assert_eq!(curl("http://site.test/", &["-H", "canary: yes"]).backend(), "canary");
    let before = (stable.requests(), canary.requests());
    for _ in 0..10 {
        curl("http://site.test/weights", &[]);
    }
    assert_eq!((stable.requests(), canary.requests()), (before.0, before.1 + 10));
    let seen = curl("http://site.test/api/users?page=2", &[]).json();
    assert_eq!(
        (&seen["uri"], &seen["headers"]["x-tier"]),
        (&json!("/v2/users?page=2"), &json!("api"))
    );
    let moved = curl("http://site.test/old?a=b", &[]);
    assert_eq!((moved.status, moved.header("location")), (301, Some("https://site.test/old?a=b")));
    assert_eq!(curl("http://site.test/missing", &[]).status, 500);

    let parent = "/status/parents/0";
    wait_for_condition(cluster, "httproute site", parent, "ResolvedRefs", "False BackendNotFound");
    let _created_later = cluster.backend("missing");
    wait_for_condition(cluster, "httproute site", parent, "ResolvedRefs", "True ResolvedRefs");
    wait_for_backend("http://site.test/missing", "missing");
}

fn check_features_follow_the_release(cluster: &Cluster) {
    for (release, has_features) in [("v1.1.0", false), ("v1.10.0", true)] {
        let annotation = format!("{GROUP}/bundle-version={release}");
        cluster.ctl(&format!("annotate --overwrite crd gatewayclasses.{GROUP} {annotation}"));

        cluster.wait_for("gatewayclass clusterd", "its features suit the release", |class| {
            class["status"]["supportedFeatures"][0].is_object() == has_features
        });
    }
}

#[test]
fn routes_are_served_while_the_definitions_are_installed() {
    in_namespace(|| {
        let mut cluster = Cluster::start("gateway", &[]);
        install_gateway_api(&cluster);
        check_features_follow_the_release(&cluster);
        assert_eq!(curl("http://site.test/", &[]).status, 0, "no port is bound without a Gateway");
        check_matches_and_filters(&cluster);
        let public = cluster.wait_for("gateway public", "it counts the route", |gateway| {
            gateway["status"]["listeners"][0]["attachedRoutes"] == 1
                && condition(&gateway["status"], "Programmed") == "True Programmed"
        });
        assert_eq!(public["status"]["addresses"], json!([{"type": "IPAddress", "value": NODE_IP}]));

        // A new definition restarts the controller, which must find nothing to write.
        let objects = ["gatewayclass clusterd", "gateway public", "httproute site"];
        let before = objects.map(|object| cluster.get(object));
        install(&cluster, &[definition("GRPCRoute", "grpcroutes", "v1")]);
        let _cart = cluster.backend("cart");
        let listeners = json!([{"name": "grpc", "port": 9000, "protocol": "HTTP"}]);
        let mut internal = gateway("internal");
        internal["spec"]["listeners"] = listeners;
        let rules = json!([{"matches": [{"method": {"service": "shop.Cart"}}], "backendRefs": [backend("cart")]}]);
        let mut grpc = route("cart", "internal", rules);
        grpc["kind"] = json!("GRPCRoute");
        cluster.apply(&[internal, grpc]);
        let url = "http://grpc.test:9000/shop.Cart/Add";
        let reply =
            wait_for_reply(url, &["--http2-prior-knowledge"], |reply| reply.backend() == "cart");
        assert_eq!(reply.json()["version"], "HTTP/2.0");
        wait_for_condition(
            &cluster,
            "grpcroute cart",
            "/status/parents/0",
            "Accepted",
            "True Accepted",
        );
        assert_eq!(objects.map(|object| cluster.get(object)), before);

        cluster.ctl(&format!("delete crd gatewayclasses.{GROUP} gateways.{GROUP}"));
        wait_for_reply("http://site.test/", &[], |reply| reply.status == 0);
        install_gateway_api(&cluster);
        cluster.apply(&[gateway("public")]);
        wait_for_reply("http://site.test/old", &[], |reply| reply.status == 301);
        cluster.wait_for("grpcroute cart", "its parent is removed", |route| {
            route["status"]["parents"] == json!([])
        });

        cluster.restart(&["--disable", "ingress"]);
        eventually("the class is deleted", || {
            let classes = cluster.try_ctl("get gatewayclasses -o name").ok()?;
            (!classes.contains("clusterd")).then_some(())
        });
        wait_for_reply("http://site.test/", &[], |reply| reply.status == 0);
    });
}

fn check_own_address(cluster: &Cluster) {
    let (_shared, _own) = (cluster.backend("shared"), cluster.backend("own"));
    let mut own = gateway("own");
    own["spec"]["addresses"] = json!([{"value": OTHER_IP}]);
    let to = |name: &str| route(name, name, json!([{"backendRefs": [backend(name)]}]));
    cluster.apply(&[gateway("shared"), own, to("shared"), to("own")]);
    wait_for_backend("http://site.test/", "shared");
    eventually("the second address reaches its own Gateway", || {
        let mut curl = std::process::Command::new("curl");
        let output = curl.args(["-s", "--noproxy", "*", &format!("http://{OTHER_IP}/")]).output();
        let seen: Value = serde_json::from_slice(&output.unwrap().stdout).ok()?;
        (seen["backend"] == "own").then_some(())
    });
}

#[test]
fn gateways_have_their_own_addresses_and_certificates() {
    in_namespace(|| {
        let cluster = Cluster::start("gateway-tls", &[]);
        install_gateway_api(&cluster);
        check_own_address(&cluster);

        cluster.ctl("create namespace shop");
        let web = Backend::start("web");
        cluster.apply(&service("shop", "web", &[web.port]));
        let names = ["a.test", "b.test"];
        let mut secure = gateway("secure");
        let certificates = names.map(|name| json!({"namespace": "shop", "name": name}));
        secure["spec"]["listeners"] = json!([{"name": "https", "port": 443, "protocol": "HTTPS",
            "tls": {"certificateRefs": certificates}}]);
        let rules = json!([{"backendRefs": [{"namespace": "shop", "name": "web", "port": 80}]}]);
        cluster.apply(&[secure, route("secure", "secure", rules)]);
        let wait_for_listener = |expected: &str| {
            wait_for_condition(
                &cluster,
                "gateway secure",
                "/status/listeners/0",
                "ResolvedRefs",
                expected,
            );
        };
        wait_for_listener("False RefNotPermitted");
        assert_eq!(curl("https://a.test/", &["-k"]).status, 0);

        let from = ["Gateway", "HTTPRoute"]
            .map(|kind| json!({"group": GROUP, "kind": kind, "namespace": "default"}));
        let to = ["Secret", "Service"].map(|kind| json!({"group": "", "kind": kind}));
        cluster.apply(&[json!({"apiVersion": format!("{GROUP}/v1beta1"), "kind": "ReferenceGrant",
            "metadata": {"namespace": "shop", "name": "public"}, "spec": {"from": from, "to": to}})]);
        wait_for_listener("False InvalidCertificateRef");
        for name in names {
            let (mut secret, certificate) = tls_secret(name, &[name]);
            secret["metadata"]["namespace"] = json!("shop");
            cluster.apply(&[secret]);
            let file = cluster.path(name);
            std::fs::write(&file, certificate).unwrap();
            let arguments = ["--cacert", file.to_str().unwrap()];
            wait_for_reply(&format!("https://{name}/"), &arguments, |reply| {
                reply.backend() == "web"
            });
        }
        wait_for_listener("True ResolvedRefs");

        cluster.ctl("delete referencegrant public -n shop");
        wait_for_listener("False RefNotPermitted");
        wait_for_reply("https://a.test/", &["-k"], |reply| reply.status == 0);
    });
}
