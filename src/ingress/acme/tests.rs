//! Tests which certificates are requested and renewed. `tests/it/acme.rs` tests orders.

use std::collections::BTreeSet;

use k8s_openapi::ByteString;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde_json::{Value, json};

use super::annotations::{requested_hosts, state_key};
use super::certificate::{IssuedCertificate, renewal_time, updated_secret};
use super::ownership::{BY_HOST, foreign_owner};
use super::*;
use crate::ingress::claims::STAMPS_ANNOTATION;
use crate::ingress::node::Classes;
use crate::ingress::table::budget::object_charge;
use crate::object::ingress::{CLASS_NAME, CONTROLLER_NAME};
use crate::object::selector::is_qualified_name;
use crate::reconcile::reflector::Sink;
use crate::reconcile::{Informer, Object, ObjectKey};

fn ingress(mut annotations: Value) -> Ingress {
    annotations["kubernetes.io/tls-acme"] = "true".into();
    let tls = json!([{"hosts": ["a.test", "*.a.test"], "secretName": "a"}, {"hosts": ["b.test"]}]);
    let object = json!({"metadata": {"annotations": annotations}, "spec": {"tls": tls}});
    serde_json::from_value(object).unwrap()
}

#[test]
fn only_named_secrets_and_plain_hosts_are_requested() {
    let plain = ingress(json!({}));
    assert_eq!(json!(requested_hosts(&plain)), json!({"a": ["a.test"]}));
    assert_eq!(warnings(&plain).len(), 2);
    let with_issuer = ingress(json!({"cert-manager.io/cluster-issuer": "x"}));
    assert!(requested_hosts(&with_issuer).is_empty() && warnings(&with_issuer).is_empty());
    assert!(is_qualified_name(&state_key(&"a".repeat(253))));
}

#[test]
fn an_ingress_answers_challenges_only_for_its_own_hosts() {
    let state =
        json!({"secret": "a", "challenges": {"a.test": "one.key", "other.test": "two.key"}});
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
    let renewal = |server: &str, host: &str| {
        renewal_time(&secret, server, &BTreeSet::from([host.to_owned()])).map(|at| at.to_string())
    };
    assert_eq!(renewal("server", "a.test").unwrap(), "2026-03-02T00:00:00Z");
    assert_eq!((renewal("other", "a.test"), renewal("server", "b.test")), (None, None));
    assert!(is_managed(&secret));
    secret.data.as_mut().unwrap().insert("tls.crt".to_owned(), ByteString(b"mine".to_vec()));
    assert!(!is_managed(&secret));
}

#[test]
fn a_host_belongs_to_the_served_ingress_that_claimed_it_first() {
    // Stored annotations hold this key for the host, so it must never change.
    let stamps = json!({"8b5956d0f829380d": 1_800_000_000_000_i64}).to_string();
    let class = json!({"metadata": {"name": CLASS_NAME}, "spec": {"controller": CONTROLLER_NAME}});
    let classes = Classes::new([&IngressClass::from_value(class).unwrap()]);

    let ingresses = Informer::<Ingress>::detached();
    ingresses.add_index(&BY_HOST);
    for (namespace, year, class, annotations) in [
        ("unserved", 2023, "other", json!({})),
        ("edited", 2024, CLASS_NAME, json!({STAMPS_ANNOTATION: stamps})),
        ("owner", 2025, CLASS_NAME, json!({})),
        ("later", 2026, CLASS_NAME, json!({})),
    ] {
        let metadata = json!({"namespace": namespace, "name": "web", "annotations": annotations,
            "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let spec = json!({"ingressClassName": class, "rules": [{"host": "a.test"}]});
        ingresses.upsert(json!({"metadata": metadata, "spec": spec}).to_string().into());
    }

    for (namespace, expected) in
        [("edited", Some("owner")), ("later", Some("owner")), ("owner", None)]
    {
        let owner = foreign_owner(&ingresses, &classes, namespace, "a.test");
        assert_eq!(owner.as_ref().map(|it| it.namespace()), expected, "{namespace}");
    }
}
