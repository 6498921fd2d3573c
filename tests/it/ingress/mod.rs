//! Ingress objects on a real server: routing, TLS, ports, serving nodes, and running without a master.

mod acme;
mod acme_dns;
mod backend_tls;
mod control;
mod features;
mod gateway;
mod gateway_streams;
mod traefik;

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use base64::Engine as _;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, NODE_IP};
use crate::support::ingress::{
    Backend, OTHER_IP, Reply, curl, in_namespace, ingress, service, tls_secret, wait_for_backend,
    wait_for_reply,
};
use crate::support::wait::eventually;

fn is_open(port: u16) -> bool {
    TcpStream::connect((NODE_IP, port)).is_ok()
}

fn wait_for_closed_ports() {
    eventually("ports 80 and 443 are closed", || (!is_open(80) && !is_open(443)).then_some(()));
}

/// Applies an Ingress for `NAME.test` to the Service `web`, with a new certificate. Returns the Secret and
/// the path of the certificate.
fn apply_tls_ingress(cluster: &Cluster, name: &str) -> (Value, String) {
    let host = format!("{name}.test");
    let (secret, certificate) = tls_secret(name, &[&host]);
    let mut object = ingress(name, &host, "/", "web");
    object["spec"]["tls"] = json!([{"hosts": [host], "secretName": name}]);
    cluster.apply(&[object, secret.clone()]);
    let path = cluster.path(&format!("{name}.crt"));
    fs::write(&path, certificate).unwrap();
    (secret, path.display().to_string())
}

fn wait_for_verified_reply(url: &str, certificate: &str) {
    wait_for_reply(url, &["--cacert", certificate], |reply| reply.backend() == "web");
}

#[test]
fn an_ingress_publishes_a_service_and_its_deletion_closes_the_ports() {
    in_namespace(|| {
        let cluster = Cluster::start("ingress-routes", &[]);
        let (web, spare, _api) =
            (Backend::start("web"), Backend::start("web"), cluster.backend("api"));
        cluster.apply(&service("default", "web", &[web.port, spare.port]));
        let mut foreign = ingress("foreign", "foreign.test", "/", "web");
        foreign["spec"]["ingressClassName"] = "other".into();
        cluster.apply(&[foreign]);
        cluster.wait_for("ingressclass clusterd", "exists", |_| true);
        assert!(!is_open(80) && !is_open(443));

        let mut without_class = ingress("web", "web.test", "/", "web");
        without_class["spec"]["ingressClassName"] = Value::Null;
        let mut nginx = ingress("api", "web.test", "/api", "api");
        nginx["spec"]["ingressClassName"] = "nginx".into();
        cluster.apply(&[
            without_class,
            ingress("missing", "*.missing.test", "/", "missing"),
            nginx,
        ]);
        wait_for_backend("http://web.test/api/x", "api");
        let reply = curl("http://WEB.test:80/api/../apix?a=b", &["--interface", OTHER_IP]).json();
        assert_eq!((&reply["backend"], &reply["uri"]), (&json!("web"), &json!("/apix?a=b")));
        assert_eq!(reply["headers"]["x-forwarded-for"], OTHER_IP);
        assert_eq!(curl("http://a.missing.test/", &[]).status, 503);
        assert_eq!(curl("http://foreign.test/", &[]).status, 404);
        cluster.wait_for("ingress web", "has the node's address", |ingress| {
            ingress["status"]["loadBalancer"]["ingress"] == json!([{"ip": NODE_IP}])
        });
        assert!(cluster.get("ingress foreign")["status"]["loadBalancer"]["ingress"].is_null());

        (0..19).for_each(|_| assert_eq!(curl("http://web.test/", &[]).status, 200));
        assert_eq!((web.requests(), spare.requests()), (10, 10));
        assert!(web.connections() < 10, "connections to backends are reused");
        drop(spare);
        (0..4).for_each(|_| assert_eq!(curl("http://web.test/", &[]).status, 200));

        cluster.ctl("delete ingress web api missing");
        wait_for_closed_ports();
    });
}

#[test]
fn certificates_are_selected_by_name_and_replaced() {
    in_namespace(|| {
        let cluster = Cluster::start("ingress-tls", &[]);
        let _web = cluster.backend("web");
        let (_, first) = apply_tls_ingress(&cluster, "first");
        let (mut broken, second) = apply_tls_ingress(&cluster, "second");
        wait_for_verified_reply("https://first.test/", &first);
        wait_for_verified_reply("https://second.test/", &second);
        assert_eq!(curl("https://first.test/", &["--cacert", &first]).version, "HTTP/2");
        let redirect = curl("http://first.test/a?b", &[]);
        assert_eq!(
            (redirect.status, redirect.header("location")),
            (308, Some("https://first.test/a?b"))
        );

        broken["stringData"]["tls.key"] = "not a key".into();
        cluster.apply(&[broken]);
        cluster.wait_for_event("second", "tls.key");
        let is_unverified = |reply: &Reply| reply.error.contains("certificate");
        wait_for_reply("https://second.test/", &["--cacert", &second], is_unverified);
        assert_eq!(curl("https://second.test/", &["-k"]).backend(), "web");
        assert_eq!(curl("https://first.test/", &["--cacert", &first]).backend(), "web");
        let (_, renewed) = apply_tls_ingress(&cluster, "second");
        wait_for_verified_reply("https://second.test/", &renewed);
        assert!(!cluster.log().contains("list or watch failed"));
    });
}

#[test]
fn an_occupied_port_is_an_event_and_a_label_limits_the_serving_nodes() {
    in_namespace(|| {
        let occupant = TcpListener::bind(("0.0.0.0", 80)).unwrap();
        let cluster = Cluster::start("ingress-ports", &[]);
        let _web = cluster.backend("web");
        cluster.apply(&[ingress("web", "", "/", "web")]);
        assert_eq!(cluster.wait_for_event("web", "PortUnavailable")["type"], "Warning");
        wait_for_backend("https://any.test/", "web");
        drop(occupant);
        wait_for_backend("http://any.test/", "web");

        let metadata = json!({"name": "edge", "labels": {"clusterd.io/ingress": "true"}});
        cluster.apply(&[json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata})]);
        wait_for_closed_ports();
        cluster.ctl(&format!("label node {} clusterd.io/ingress=true", cluster.node));
        wait_for_backend("http://any.test/", "web");
    });
}

fn read_all_files(dir: &Path) -> String {
    let read = |path: &Path| match path.is_dir() {
        true => read_all_files(path),
        false => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned(),
    };
    fs::read_dir(dir).unwrap().flatten().map(|entry| read(&entry.path())).collect()
}

#[test]
fn an_agent_serves_https_after_a_restart_without_a_master() {
    in_namespace(|| {
        let mut cluster = Cluster::start("ingress-offline", &["--disable-agent"]);
        cluster.join_agent();
        let _web = cluster.backend("web");
        let (secret, certificate) = apply_tls_ingress(&cluster, "site");
        wait_for_verified_reply("https://site.test/", &certificate);
        let dir = cluster.path("agent/agent");
        let files = eventually("the agent has cached the objects", || {
            let expected = ["site.test", "web-0", "\"encrypted\"", "IngressClass\""];
            Some(read_all_files(&dir)).filter(|files| expected.iter().all(|it| files.contains(it)))
        });
        let key = secret["stringData"]["tls.key"].as_str().unwrap();
        assert!(!files.contains(&base64::engine::general_purpose::STANDARD.encode(key)));
        assert!(!files.contains(key.lines().nth(2).unwrap()));

        cluster.stop();
        assert_eq!(curl("https://site.test/", &["--cacert", &certificate]).backend(), "web");
        cluster.restart_agent();
        eventually("port 443 is open", || is_open(443).then_some(()));
        let reply = curl("https://site.test/", &["--cacert", &certificate]);
        assert_eq!(reply.backend(), "web", "the first request succeeds: {reply:?}");

        cluster.restart(&["--disable-agent"]);
        let (_, renewed) = apply_tls_ingress(&cluster, "site");
        wait_for_verified_reply("https://site.test/", &renewed);
    });
}

#[test]
fn a_rolling_update_fails_no_request() {
    in_namespace(|| {
        let cluster = Cluster::start("ingress-rollout", &[]);
        cluster.apply_yaml(include_str!("../../../scripts/sample.yaml"));
        cluster.apply(&[ingress("sample", "sample.test", "/", "sample")]);
        cluster.ctl("rollout status deployment/sample --timeout=120s");
        wait_for_reply("http://sample.test/", &[], |reply| reply.status == 200);
        cluster.ctl("rollout restart deployment/sample");
        let mut bodies = std::collections::BTreeSet::new();
        std::thread::scope(|scope| {
            let rollout = scope.spawn(|| {
                cluster.ctl("rollout status deployment/sample --timeout=120s");
                cluster.wait_for("pods", "are replaced", |pods| pods["items"][3].is_null());
            });
            while !rollout.is_finished() {
                let reply = curl("http://sample.test/", &["-X", "POST"]);
                assert_eq!(reply.status, 200, "{reply:?}");
                bodies.insert(reply.body);
            }
        });
        assert!(bodies.len() > 3, "old and new pods responded: {bodies:?}");
    });
}
