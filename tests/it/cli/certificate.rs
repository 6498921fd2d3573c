//! `clusterd certificate` on a server. `join/rotation.rs` tests it on an agent.

use std::fs;

use clusterd::client::kubeconfig;
use clusterd::object::Value;

use crate::snapshot::Host;
use crate::support::wait::text;

const PATHS: &str = "--data-dir data --write-kubeconfig kubeconfig";

#[test]
fn check_lists_the_certificates_and_fails_if_one_expires_soon() {
    let mut host = Host::new();
    assert!(text(&host.run(&format!("certificate check {PATHS}"))).contains("pass --data-dir"));
    host.start("data", "kubeconfig", "");
    let table = host.must(&format!("certificate check {PATHS}"));
    assert_eq!(table.matches(" Valid\n").count(), 10, "{table}");
    let output = host.run(&format!("certificate check --warn-days 400 -o json {PATHS}"));
    assert_eq!(output.status.code(), Some(1));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["valid"], false);
    for certificate in report["certificates"].as_array().unwrap() {
        let is_ca = certificate["name"].as_str().unwrap().ends_with("ca");
        assert_eq!(certificate["status"], if is_ca { "Valid" } else { "ExpiresSoon" });
        assert_eq!(certificate["daysLeft"], if is_ca { 3649 } else { 364 });
    }
    host.stop();
}

#[test]
fn rotate_replaces_the_leaf_keys_of_a_stopped_server() {
    let mut host = Host::new();
    host.start("data", "kubeconfig", "--tls-san cluster.example.org");
    let (pki, config) = (host.path("data/pki"), host.path("kubeconfig"));
    let read = |name: &str| fs::read(pki.join(name)).unwrap();
    let names = ["ca.key", "sa.key", "apiserver.key", "admin.key", "member.key", "kubelet.key"];
    let before = names.map(read);
    fs::copy(&config, host.path("old-kubeconfig")).unwrap();
    let rotate = format!("certificate rotate {PATHS}");
    assert!(text(&host.run(&rotate)).contains("stop it first"));
    assert!(names.map(read) == before);

    host.stop();
    assert!(host.must(&rotate).contains("not revoked"));
    let after = names.map(read);
    let changed: Vec<bool> = before.iter().zip(&after).map(|(old, new)| old != new).collect();
    assert_eq!(changed, [false, false, true, true, true, true]);
    let identity = kubeconfig::load(&config, None).unwrap().identity;
    assert!(identity == Some((read("admin.crt"), read("admin.key"))));

    host.start("data", "kubeconfig", "--tls-san cluster.example.org");
    assert!(names.map(read) == after, "the server did not accept the new certificates");
    host.must("ctl get namespaces");
    host.must("ctl --kubeconfig old-kubeconfig get namespaces");
    host.must(&format!("certificate check {PATHS}"));
    host.stop();
}
