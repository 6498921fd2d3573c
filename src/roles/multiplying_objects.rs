//! Seeded property tests: whatever lists an object multiplies, what a node builds from it stays bounded, and
//! a small object is never refused. They are here because they span several components.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::model::policy_budget;
use crate::model::service_budget;
use crate::net::proxy::planner::{self, NodeInfo, ReservedPorts, ServiceState};
use crate::runtime::pod::env::{self, Snapshot};
use crate::runtime::pod::model::PodModel;
use crate::runtime::volumes::{Tokens, content};
use crate::stdx::budget::MIB;

/// Runs `fits` on seeded cases, of which some must fit and some must not.
fn for_cases(count: u64, fits: impl Fn(&mut StdRng) -> bool) {
    let outcomes = (0..count).map(|seed| fits(&mut StdRng::seed_from_u64(seed)));

    assert_eq!(BTreeSet::from_iter(outcomes).len(), 2, "all cases had the same outcome");
}

/// Returns a size up to `max`, with each order of magnitude equally likely.
fn size(random: &mut StdRng, max: usize) -> usize {
    (max as f64).powf(random.random()) as usize
}

fn list(length: usize, item: impl FnMut(usize) -> Value) -> Value {
    (0..length).map(item).collect()
}

fn decode<T: DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn pod(container: Value) -> PodModel {
    PodModel::new(decode(json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}})))
}

fn snapshot_with_value(bytes: usize) -> Snapshot {
    let map = decode(json!({"data": {"A": "x".repeat(bytes)}}));

    Snapshot { config_maps: [("m".to_owned(), map)].into(), ..Snapshot::default() }
}

#[test]
fn an_environment_is_small_or_refused() {
    for_cases(60, |random| {
        let bytes = size(random, MIB);
        let copies = size(random, 1000);
        let levels = size(random, 100);
        let references = size(random, 100);

        let sources =
            list(copies, |n| json!({"prefix": "P".repeat(n), "configMapRef": {"name": "m"}}));
        let variables = list(levels, |_| json!({"name": "A", "value": "$(A)".repeat(references)}));
        let model = pod(json!({"name": "c", "envFrom": sources, "env": variables}));
        let found = env::resolve_environment(
            &model,
            &model.units[0],
            &snapshot_with_value(bytes),
            &Default::default(),
        );

        let last = bytes as f64 * (references as f64).powi(levels as i32);
        match &found {
            Ok(variables) => {
                assert_eq!(variables["A"].len() as f64, last);
                assert!(variables.values().map(String::len).sum::<usize>() <= 4 * MIB);
            }
            Err(_) => assert!(last * (levels + copies) as f64 > MIB as f64),
        }
        found.is_ok()
    });
}

#[test]
fn a_projected_volume_is_small_or_refused() {
    for_cases(40, |random| {
        let bytes = size(random, MIB);
        let sources = size(random, 50);
        let items = size(random, 50);

        let sources_json = list(sources, |source| {
            let items = list(items, |item| json!({"key": "A", "path": format!("{source}/{item}")}));
            json!({"configMap": {"name": "m", "items": items}})
        });
        let volume = decode(json!({"name": "v", "projected": {"sources": sources_json}}));
        let model = pod(json!({"name": "c"}));
        let files = content::files_within(
            content::VOLUME_BYTES_MAX,
            &model,
            &volume,
            &snapshot_with_value(bytes),
            &Tokens::new(),
        );

        let total = bytes * sources * items;
        assert!(if files.is_ok() { total <= 16 * MIB } else { total > 15 * MIB });
        files.is_ok()
    });
}

#[test]
fn a_service_makes_a_bounded_number_of_rules() {
    for_cases(10, |random| {
        let ports = size(random, 2000);
        let addresses = size(random, 2000);
        let endpoints = size(random, 100);

        let port_list = list(ports, |n| json!({"name": format!("p{n}"), "port": n + 1}));
        let external = list(addresses, |n| format!("198.18.{}.{}", n / 250, n % 250).into());
        let service = decode(json!({"spec":
            {"clusterIP": "10.43.0.5", "ports": port_list, "externalIPs": external}}));
        let slice = decode(json!({"addressType": "IPv4", "ports": port_list,
            "endpoints": list(endpoints, |n| json!({"addresses": [format!("10.42.0.{n}")]}))}));

        let service = service_budget::within_budget(service, endpoints);
        let fits = service_budget::port_count(&service) == ports;
        let state = ServiceState { service, slices: vec![slice] };
        let node = NodeInfo { name: "n".into(), dns: [10, 43, 0, 10].into() };

        assert!(
            planner::plan(&state, &node, None, &ReservedPorts::default(), &Default::default())
                .len()
                < 140_000
        );
        assert!(fits || ports * (addresses + 1) * (endpoints + 1) > 60_000);
        fits
    });
}

#[test]
fn the_policies_of_a_namespace_use_a_bounded_number_of_groups() {
    for_cases(20, |random| {
        let policies = size(random, 30);
        let peers = size(random, 256);

        let objects = (0..policies).map(|policy| {
            let from = list(peers, |peer| {
                let labels = json!({"app": format!("{policy}-{peer}")});
                json!({"namespaceSelector": {}, "podSelector": {"matchLabels": labels}})
            });
            decode(json!({"metadata": {"namespace": "a", "name": policy.to_string()},
                "spec": {"policyTypes": ["Ingress"], "ingress": [{"from": from}]}}))
        });
        let all = policy_budget::parse_namespace(objects.collect());

        let groups = all.iter().flat_map(|budgeted| budgeted.policy.peer_groups());
        let ids = BTreeSet::from_iter(groups.map(|group| group.id()));
        assert_eq!(ids.len(), policies.min(256 / peers) * peers);
        assert!(all.iter().all(|budgeted| budgeted.policy.rules.len() == 1), "each one isolates");
        all.iter().all(|budgeted| budgeted.refusal.is_none())
    });
}
