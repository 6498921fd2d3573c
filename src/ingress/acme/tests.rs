//! Tests which certificates are requested and renewed. `tests/it/ingress/acme.rs` tests orders.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde_json::{Value, json};

use super::annotations::{requested_hosts, state_key};
use super::certificate::{IssuedCertificate, issued_by, updated_secret};
use super::dns::DnsSettings;
use super::gateways::{GatewayCaches, RouteCaches};
use super::ownership::{BY_HOST, Owners};
use super::request::CertificateRequest;
use super::requesters::Requesters;
use super::*;
use crate::ingress::node::Classes;
use crate::ingress::table::budget::object_charge;
use crate::model::floating::GATEWAY_CONTROLLER;
use crate::model::ownership::RECORD_ANNOTATION;
use crate::object::ingress::{CLASS_NAME, CONTROLLER_NAME};
use crate::object::selector::is_qualified_name;
use crate::reconcile::reflector::Sink;
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stdx::crypto::sha256_hex;

fn ingress(mut annotations: Value) -> Ingress {
    annotations["kubernetes.io/tls-acme"] = "true".into();
    let tls = json!([{"hosts": ["a.test", "*.a.test"], "secretName": "a"}, {"hosts": ["b.test"]}]);
    let object = json!({"metadata": {"annotations": annotations}, "spec": {"tls": tls}});
    serde_json::from_value(object).unwrap()
}

#[test]
fn only_the_hosts_of_named_secrets_are_requested() {
    let plain = ingress(json!({}));
    assert_eq!(json!(requested_hosts(&plain)), json!({"a": ["*.a.test", "a.test"]}));
    assert_eq!(warnings(&plain).len(), 1);
    let with_issuer = ingress(json!({"cert-manager.io/cluster-issuer": "x"}));
    assert!(requested_hosts(&with_issuer).is_empty() && warnings(&with_issuer).is_empty());
    assert!(is_qualified_name(&state_key(&"a".repeat(253))));
}

#[test]
fn an_ingress_answers_challenges_only_for_its_own_hosts() {
    let challenges = json!({"a.test": "one.key", "other.test": "two.key", "*.a.test": "three.key"});
    let state = json!({"secret": "a", "challenges": challenges});
    let ingress = ingress(json!({state_key("a"): state.to_string()}));
    let routes = challenge_routes(&ingress, &mut object_charge()).unwrap();
    let paths: Vec<&str> = routes.iter().map(|route| route.path.as_str()).collect();
    assert_eq!(paths, ["/.well-known/acme-challenge/one"]);
}

#[test]
fn a_certificate_is_renewed_after_two_thirds_and_a_replaced_one_is_left_alone() {
    let mut parameters = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
    parameters.not_before = rcgen::date_time_ymd(2026, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(2026, 4, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let chain = parameters.self_signed(&key).unwrap().pem();
    let issued = IssuedCertificate { chain, key: key.serialize_pem() };
    let mut secret = updated_secret(&ObjectKey::new("ns", "a"), None, "server", issued);

    let renewal = issued_by(&secret, "server").unwrap().default_renewal_time();
    assert_eq!(renewal.to_string(), "2026-03-02T00:00:00Z");
    assert!(issued_by(&secret, "other").is_none());

    assert!(is_managed(&secret));
    secret.data.as_mut().unwrap().insert("tls.crt".to_owned(), ByteString(b"mine".to_vec()));
    assert!(!is_managed(&secret));
}

#[test]
fn a_host_belongs_to_the_served_ingress_that_claimed_it_first() {
    // Stored annotations hold this key for the host, so it must never change.
    let stamps = json!({"8b5956d0f829380d": 1_800_000_000_000_i64}).to_string();

    let ingresses = Informer::<Ingress>::detached();
    ingresses.add_index(&BY_HOST);
    for (namespace, year, class, annotations) in [
        ("unserved", 2023, "other", json!({})),
        ("edited", 2024, CLASS_NAME, json!({RECORD_ANNOTATION: stamps})),
        ("owner", 2025, CLASS_NAME, json!({})),
        ("later", 2026, CLASS_NAME, json!({})),
    ] {
        let metadata = json!({"namespace": namespace, "name": "web", "annotations": annotations,
            "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let spec = json!({"ingressClassName": class, "rules": [{"host": "a.test"}]});
        ingresses.upsert(json!({"metadata": metadata, "spec": spec}).to_string().into());
    }

    let hosts = BTreeSet::from(["a.test".to_owned()]);
    let routes = Cluster::new().requesters.ingress_routes;
    let owners = Owners::find(&ingresses, &routes, &classes(), &gateway_caches(), &hosts);
    let conflict = Some("an Ingress of another namespace was first to reserve it");
    for (namespace, expected) in [("edited", conflict), ("later", conflict), ("owner", None)] {
        assert_eq!(owners.conflict(namespace, "a.test", None).as_deref(), expected, "{namespace}");
    }
}

fn classes() -> Classes {
    let class = json!({"metadata": {"name": CLASS_NAME}, "spec": {"controller": CONTROLLER_NAME}});
    Classes::new([&IngressClass::from_value(class).unwrap()])
}

fn gateway_caches() -> GatewayCaches {
    let routes = RouteCaches {
        http: Informer::detached(),
        grpc: Informer::detached(),
        tls: Informer::detached(),
    };
    let caches = GatewayCaches {
        classes: Informer::detached(),
        gateways: Informer::detached(),
        routes: Some(routes),
    };

    let class =
        json!({"metadata": {"name": "ours"}, "spec": {"controllerName": GATEWAY_CONTROLLER}});
    caches.classes.upsert(class.to_string().into());
    caches
}

/// Objects that all ask for a Secret named `tls`, each created a year after the one before.
struct Cluster {
    requesters: Requesters,
    year: u32,
}

impl Cluster {
    fn new() -> Self {
        Self {
            requesters: Requesters::new(
                Informer::detached(),
                Informer::detached(),
                gateway_caches(),
            ),
            year: 2000,
        }
    }

    fn object(&mut self, namespace: &str, spec: Value) -> bytes::Bytes {
        self.year += 1;
        let metadata = json!({"namespace": namespace, "name": "web",
            "annotations": {"kubernetes.io/tls-acme": "true"},
            "creationTimestamp": format!("{}-01-01T00:00:00Z", self.year)});

        json!({"metadata": metadata, "spec": spec}).to_string().into()
    }

    fn add_ingress(&mut self, namespace: &str, hosts: &[&str]) {
        let tls = json!([{"hosts": hosts, "secretName": "tls"}]);
        let object = self.object(namespace, json!({"ingressClassName": CLASS_NAME, "tls": tls}));
        self.requesters.ingresses.upsert(object);
    }

    fn add_gateway(&mut self, namespace: &str, class: &str, host: &str, secret: Value) {
        let listener =
            json!({"name": "https", "hostname": host, "tls": {"certificateRefs": [secret]}});
        let object =
            self.object(namespace, json!({"gatewayClassName": class, "listeners": [listener]}));
        self.requesters.gateway_api.gateways.upsert(object);
    }

    /// Returns a namespace's request while these namespaces have the zone `a.test`.
    fn request(&self, namespace: &str, allowed: &str) -> CertificateRequest {
        let zones = format!(
            "zones: [{{name: a.test, namespaces: [{allowed}], webhook: {{url: 'http://localhost'}}}}]"
        );
        let config = AcmeConfig {
            server: "server".to_owned(),
            email: None,
            roots: None,
            external_account: None,
            dns: Some(Arc::new(DnsSettings::parse(&zones, Path::new("")).unwrap())),
        };

        let key = ObjectKey::new(namespace, "tls");
        CertificateRequest::collect(&key, &self.requesters, &classes(), &config)
    }
}

#[test]
fn only_the_namespaces_of_a_zone_use_dns() {
    let mut cluster = Cluster::new();
    cluster.add_ingress("shop", &["*.a.test", "a.test", "*.b.test", "b.test"]);

    let allowed = cluster.request("shop", "shop");
    assert_eq!(allowed.host_list(), "*.a.test, a.test, b.test");
    assert_eq!(json!(allowed.dns_hosts), json!(["*.a.test", "a.test"]));
    assert!(allowed.problem.unwrap().starts_with("*.b.test gets no certificate"));

    let refused = cluster.request("shop", "other");
    assert_eq!(refused.host_list(), "a.test, b.test");
    assert!(refused.dns_hosts.is_empty());

    // The stored backoff of earlier releases has this digest.
    assert_eq!(refused.digest, sha256_hex(r#"["server",["a.test","b.test"]]"#)[..16]);
}

#[test]
fn a_name_is_left_out_only_beside_a_wildcard_that_is_ordered() {
    let mut cluster = Cluster::new();
    cluster.add_ingress("shop", &["0.a.test", "*.a.test", "a.test", "x.y.a.test"]);

    assert_eq!(cluster.request("shop", "shop").host_list(), "*.a.test, a.test, x.y.a.test");
    assert_eq!(cluster.request("shop", "other").host_list(), "0.a.test, a.test, x.y.a.test");
}

#[test]
fn a_wildcard_does_not_cover_the_hosts_of_another_namespace_of_the_zone() {
    let mut cluster = Cluster::new();
    cluster.add_ingress("shop", &["*.a.test"]);
    cluster.add_ingress("deep", &["x.y.a.test"]);
    assert_eq!(cluster.request("shop", "'*'").host_list(), "*.a.test");

    cluster.add_ingress("blog", &["blog.a.test"]);
    let shared = cluster.request("shop", "'*'");
    assert!(shared.hosts.is_empty());
    assert!(
        shared.conflict.unwrap().contains("blog.a.test, which belongs to an Ingress of another")
    );
    assert_eq!(cluster.request("shop", "shop").host_list(), "*.a.test");

    cluster.add_gateway("late", "ours", "*.a.test", json!({"name": "tls"}));
    let late = cluster.request("late", "shop, late");
    assert!(late.conflict.unwrap().contains("an Ingress of another namespace was first"));
}

#[test]
fn an_ingress_route_owns_its_host() {
    let mut cluster = Cluster::new();
    let route = cluster.object("blog", json!({"routes": [{"match": "Host(`blog.a.test`)"}]}));
    cluster.requesters.ingress_routes.upsert(route);
    cluster.add_ingress("shop", &["*.a.test", "blog.a.test", "shop.a.test"]);
    cluster.add_ingress("blog", &["blog.a.test"]);

    let request = cluster.request("shop", "'*'");
    assert_eq!(request.host_list(), "shop.a.test");
    assert!(request.conflict.unwrap().contains("an IngressRoute of another namespace"));
    assert_eq!(cluster.request("blog", "'*'").host_list(), "blog.a.test");
}

#[test]
fn gateways_and_their_routes_own_hosts() {
    let mut cluster = Cluster::new();
    cluster.add_gateway("foreign", "theirs", "*.a.test", json!({"name": "tls"}));
    cluster.add_gateway("edge", "ours", "*.a.test", json!({"name": "tls"}));
    let parents = json!([{"namespace": "edge", "name": "web"}]);
    let route = cluster.object("app", json!({"hostnames": ["app.a.test"], "parentRefs": parents}));
    cluster.requesters.gateway_api.routes.as_ref().unwrap().http.upsert(route);
    cluster.add_ingress("late", &["app.a.test"]);

    assert_eq!(cluster.request("edge", "'*'").host_list(), "*.a.test");
    assert!(cluster.request("foreign", "'*'").requesters.is_empty());

    let late = cluster.request("late", "'*'");
    assert!(late.hosts.is_empty());
    assert!(late.conflict.unwrap().contains("an HTTPRoute of another namespace was first"));
}

#[test]
fn a_listener_needs_a_hostname_a_zone_and_its_own_secret() {
    for (host, secret, expected) in [
        ("", json!({"name": "tls"}), "needs a hostname"),
        ("b.test", json!({"name": "tls"}), "need DNS-01"),
        ("a.test", json!({"name": "tls", "namespace": "other"}), "the Gateway's own namespace"),
    ] {
        let mut cluster = Cluster::new();
        cluster.add_gateway("edge", "ours", host, secret);

        let request = cluster.request("edge", "'*'");
        assert!(request.hosts.is_empty() && cluster.request("other", "'*'").hosts.is_empty());
        assert!(request.problem.unwrap().contains(expected), "{expected}");
    }
}
