//! Tests which certificates are requested and renewed. `tests/it/acme.rs` tests orders.

use std::collections::BTreeSet;

use k8s_openapi::ByteString;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use super::annotations::{requested_hosts, state_key};
use super::certificate::{IssuedCertificate, renewal_time, updated_secret};
use super::*;
use crate::ingress::table::budget::object_charge;
use crate::object::selector::is_qualified_name;
use crate::reconcile::ObjectKey;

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
