//! Certificates by DNS-01, with pebble, Knot and a real server in a network namespace.

use std::fs::{self, File};

use serde_json::{Value, json};

use crate::ingress::acme::{Pebble, acme_ingress, expire_certificate};
use crate::support::cluster::Cluster;
use crate::support::ingress::in_namespace;
use crate::support::installed;
use crate::support::process::{Process, test_command};
use crate::support::wait::{eventually, print_log_on_failure};

const KNOT: &str = "127.0.0.1:53";
const TSIG_SECRET: &str = "Y2x1c3RlcmQtdGVzdC10c2lnLXNlY3JldC0wMTIzNDU2Nzg5";
const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
const LEDGER: &str = "secret clusterd-acme-dns-records -n kube-system";
/// Each zone, with the records that it starts with.
const ZONES: [(&str, &str); 4] = [
    ("site.test", "_acme-challenge TXT foreign"),
    ("edge.test", "_acme-challenge CNAME delegated"),
    // This wildcard also answers for the challenges, but does not delegate them.
    ("slow.test", "* CNAME elsewhere.test."),
    ("denied.test", ""),
];

/// Nothing listens at the name server of `slow.test`, so its orders wait.
const SETTINGS: &str = "
resolvers: [127.0.0.1]
propagation-timeout: 1h
zones:
- name: site.test
  namespaces: [default]
  rfc2136: {server: 127.0.0.1, key-name: clusterd, key-file: secret}
- name: edge.test
  namespaces: [default]
  rfc2136: {server: 127.0.0.1, key-name: clusterd, key-file: secret}
- name: slow.test
  namespaces: [default]
  name-servers: ['127.0.0.1:54']
  rfc2136: {server: 127.0.0.1, key-name: clusterd, key-file: secret}
- name: denied.test
  namespaces: [default]
  rfc2136: {server: 127.0.0.1, key-name: clusterd, key-file: wrong-secret}
";

/// The files of an authoritative server, and those with which clusterd updates it.
struct Knot(tempfile::TempDir);

impl Knot {
    fn new() -> Self {
        let knot = Self(tempfile::tempdir().unwrap());
        let dir = knot.path("");

        let mut config = format!(
            "server:\n  rundir: {dir}\n  listen: 127.0.0.1@53\n\
             log:\n  - target: stderr\n    any: info\n\
             database:\n  storage: {dir}\n\
             key:\n  - id: clusterd\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
             acl:\n  - id: update\n    key: clusterd\n    action: update\n\
             template:\n  - id: default\n    storage: {dir}\n    acl: update\n\
             zone:\n"
        );
        for (zone, records) in ZONES {
            config.push_str(&format!("  - domain: {zone}\n"));
            let text = format!(
                "$TTL 60\n@ SOA ns admin 1 60 60 600 60\n@ NS ns\nns A 127.0.0.1\n{records}\n"
            );
            fs::write(knot.path(&format!("{zone}.zone")), text).unwrap();
        }

        fs::write(knot.path("knot.conf"), config).unwrap();
        fs::write(knot.path("secret"), format!("{TSIG_SECRET}\n")).unwrap();
        fs::write(knot.path("wrong-secret"), "d3Jvbmc=").unwrap();
        fs::write(knot.path("settings.yaml"), SETTINGS).unwrap();
        knot
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn start(&self) -> Process {
        let mut command = test_command("knotd");
        command.args(["-c", &self.path("knot.conf")]);
        let process =
            Process(command.stderr(File::create(self.path("log")).unwrap()).spawn().unwrap());

        self.wait_for_texts("site.test", 1);
        process
    }

    /// Waits until a zone has so many TXT records, and returns their lines.
    fn wait_for_texts(&self, zone: &str, count: usize) -> Vec<String> {
        eventually(&format!("{zone} has {count} TXT records"), || {
            let arguments = ["-c", &self.path("knot.conf"), "zone-read", zone];
            let output = test_command("knotc").args(arguments).output().unwrap();

            let records = String::from_utf8(output.stdout).unwrap();
            let texts: Vec<_> = records.lines().filter(|it| it.contains(" TXT ")).collect();
            let is_met = output.status.success() && texts.len() == count;
            is_met.then(|| texts.into_iter().map(str::to_owned).collect())
        })
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        print_log_on_failure("knot", &self.0.path().join("log"));
    }
}

/// Returns an Ingress for a domain and its wildcard.
fn wildcard_ingress(name: &str, domain: &str) -> Value {
    let wildcard = format!("*.{domain}");
    let mut ingress = acme_ingress(name, domain, name);
    ingress["spec"]["tls"][0]["hosts"] = json!([domain, wildcard]);

    let mut rule = ingress["spec"]["rules"][0].clone();
    rule["host"] = wildcard.into();
    ingress["spec"]["rules"].as_array_mut().unwrap().push(rule);
    ingress
}

fn install_gateway_api(cluster: &Cluster) {
    let kinds = [
        ("GatewayClass", "gatewayclasses", "Cluster"),
        ("Gateway", "gateways", "Namespaced"),
        ("HTTPRoute", "httproutes", "Namespaced"),
        ("ReferenceGrant", "referencegrants", "Namespaced"),
    ];
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});

    cluster.apply(&kinds.map(|(kind, plural, scope)| {
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{GATEWAY_GROUP}"),
                "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
            "spec": {"group": GATEWAY_GROUP, "scope": scope, "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true,
                    "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema}}]}})
    }));
    cluster.wait_for("gatewayclass clusterd", "exists", |_| true);
    eventually("routes are served", || cluster.try_ctl("get httproutes").ok());
}

/// The challenges of `edge.test` are a CNAME. It stays in the zone, because Knot follows no other for pebble.
fn check_gateway(cluster: &Cluster, pebble: &Pebble) {
    install_gateway_api(cluster);

    let listeners = [("apex", "edge.test"), ("all", "*.edge.test")].map(|(name, host)| {
        json!({"name": name, "hostname": host, "port": 443, "protocol": "HTTPS",
            "tls": {"certificateRefs": [{"name": "edge"}]}})
    });
    let version = format!("{GATEWAY_GROUP}/v1");
    let gateway = json!({"apiVersion": version, "kind": "Gateway",
        "metadata": {"name": "edge", "annotations": {"kubernetes.io/tls-acme": "true"}},
        "spec": {"gatewayClassName": "clusterd", "listeners": listeners}});
    let route = json!({"apiVersion": version, "kind": "HTTPRoute", "metadata": {"name": "edge"},
        "spec": {"parentRefs": [{"name": "edge"}],
            "rules": [{"backendRefs": [{"name": "web", "port": 80}]}]}});
    cluster.apply(&[gateway, route]);

    pebble.wait_for_trusted_site("edge.test");
    pebble.wait_for_trusted_site("any.edge.test");
    cluster.wait_for_event("edge", "CertificateIssued");
}

fn check_refusals(cluster: &Cluster, pebble: &Pebble) {
    let orders = pebble.order_count();
    cluster.ctl("create namespace tenant");
    let mut foreign = acme_ingress("foreign", "*.shop.site.test", "foreign");
    foreign["metadata"]["namespace"] = "tenant".into();
    cluster.apply(&[foreign]);
    cluster.wait_for_event("foreign", "must list the namespace tenant");
    assert_eq!(pebble.order_count(), orders);

    cluster.apply(&[wildcard_ingress("denied", "denied.test")]);
    cluster.wait_for_event("denied", "BADSIG");
    cluster.wait_for_event("clusterd-acme-dns-records", "CleanupFailed");
    assert!(!cluster.log().contains(TSIG_SECRET));
}

#[test]
fn a_wildcard_and_its_apex_are_issued_and_renewed_and_leave_no_record() {
    if !installed("pebble") || !installed("knotd") {
        return;
    }

    in_namespace(|| {
        let knot = Knot::new();
        let pebble = Pebble::with_dns(knot.start(), KNOT);
        let mut flags = pebble.flags();
        flags.push(format!("--acme-dns-file={}", knot.path("settings.yaml")));
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let mut cluster = Cluster::start("acme-dns", &flags);
        let _backend = cluster.backend("web");

        cluster.apply(&[wildcard_ingress("site", "site.test")]);
        pebble.wait_for_trusted_site("site.test");
        pebble.wait_for_trusted_site("any.site.test");
        assert_eq!(pebble.order_count(), 1);
        knot.wait_for_texts("site.test", 1);

        // The restart abandons this order, and the next has other values.
        cluster.apply(&[wildcard_ingress("slow", "slow.test")]);
        knot.wait_for_texts("slow.test", 2);
        cluster.wait_for("ingress slow", "has its backoff", |ingress| {
            ingress["metadata"]["annotations"]["acme.clusterd.io/slow"].is_string()
        });
        cluster.stop();
        knot.wait_for_texts("slow.test", 2);
        cluster.restart(&flags);
        cluster.ctl("delete ingress slow");
        knot.wait_for_texts("slow.test", 0);

        let expired = expire_certificate(&cluster, ["site.test", "*.site.test"]);
        cluster.wait_for("secret site", "is renewed", |it| it["data"]["tls.crt"] != expired);
        pebble.wait_for_trusted_site("site.test");
        pebble.wait_for_trusted_site("other.site.test");

        check_gateway(&cluster, &pebble);
        eventually("no record is listed", || cluster.get(LEDGER).is_null().then_some(()));
        knot.wait_for_texts("edge.test", 0);
        assert!(knot.wait_for_texts("site.test", 1)[0].contains("foreign"));

        check_refusals(&cluster, &pebble);
    });
}
