//! One namespace uses up only its own share of a diagnosis.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;

use super::*;
use crate::model::view::network::ServicePort;
use crate::object::Value;
use crate::stdx::budget::KIB;

fn allowance(per_namespace: usize, time: Duration) -> Arc<Allowance> {
    let limits = Limits { total: 8 * per_namespace, per_namespace };
    Arc::new(Allowance::new(limits, Instant::now() + time, None))
}

fn service(namespace: &str, name: &str, ports: usize) -> Value {
    let ports = vec![json!({"port": 80}); ports];
    json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"ports": ports}})
}

fn inventory(allowance: &Arc<Allowance>, services: &[Value]) -> Inventory {
    let mut inventory = Inventory::within(Timestamp::UNIX_EPOCH, allowance.clone());
    let mut listed = Listed::default();
    listed.add(
        services.iter().map(|it| Item::charged(Kind::SERVICE, it.to_string().into(), allowance)),
    );
    inventory.insert_listed(Kind::SERVICE, Namespaces::All, listed);
    inventory
}

fn count_ports(inventory: &Inventory) -> Vec<usize> {
    inventory.examine_each(inventory.all(Kind::SERVICE), |item| item.service().spec.ports.len())
}

#[test]
fn an_object_that_does_not_fit_is_not_decoded_and_gives_no_result() {
    let allowance = allowance(100 * KIB, Duration::from_secs(600));
    let services =
        [service("a", "large", 1000), service("a", "small", 1), service("b", "other", 2)];
    let inventory = inventory(&allowance, &services);

    assert_eq!(count_ports(&inventory), [1, 2]);
    assert!(allowance.has_misread("a") && !allowance.has_misread("b"));
    assert_eq!(
        allowance.not_checked(),
        ["some services in a: its objects need more than their share of the diagnosis's memory"]
    );
}

#[test]
fn a_view_pays_once_and_for_more_than_its_text() {
    let allowance = allowance(1000 * KIB, Duration::from_secs(600));
    let tiny_ports =
        json!({"metadata": {"namespace": "a"}, "spec": {"ports": vec![json!({}); 1000]}});
    let inventory = inventory(&allowance, &[tiny_ports]);

    for _ in 0..20 {
        assert_eq!(count_ports(&inventory), [1000]);
    }
    let taken = 1000 * size_of::<ServicePort>();
    assert!(allowance.keep("a", 1000 * KIB - taken).is_err());
}

#[test]
fn a_collection_that_does_not_fit_is_unknown_only_in_its_namespace() {
    let allowance = allowance(100 * KIB, Duration::from_secs(600));
    let mut services = Vec::from_iter((0..1000).map(|it| service("a", &it.to_string(), 1)));
    services.push(service("b", "other", 2));
    let inventory = inventory(&allowance, &services);

    assert!(matches!(inventory.get(Kind::SERVICE, "a", "999"), Lookup::Unknown));
    assert!(inventory.get(Kind::SERVICE, "b", "none").is_absent());
    assert!(inventory.list(Kind::SERVICE, "").is_none());
    assert_eq!(count_ports(&inventory), [2]);
    assert_eq!(allowance.not_checked().len(), 1);
    assert!(allowance.keep("a", 90 * KIB).is_ok());
}

#[test]
fn endless_rules_in_one_namespace_leave_time_for_the_others() {
    let allowance = allowance(10_000 * KIB, Duration::from_secs(4));
    let mut services = Vec::from_iter((0..100).map(|it| service("a", &it.to_string(), 1)));
    services.extend(["one", "two"].map(|name| service("b", name, 1)));
    let inventory = inventory(&allowance, &services);

    let names = inventory.examine_each(inventory.all(Kind::SERVICE), |item| {
        while item.metadata.namespace == "a" && !item.service().spec.ports.is_empty() {}
        item.metadata.name.as_str()
    });
    assert_eq!(names, ["one", "two"]);
    assert!(allowance.not_checked()[0].ends_with("time"));
}
