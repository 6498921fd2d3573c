//! Runs the controller against a fake server.

use super::*;
use crate::client::fake::FakeServer;
use crate::model::cluster_identity::Addresses;
use crate::model::floating::{Assignments, Problem, REPORT_ANNOTATION, Report, Settings, encode};
use crate::object::Gvr;
use crate::object::ingress::NODE_PORTS_ANNOTATION;
use crate::stdx::clock::SystemClock;

const INGRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 20));
const POOL: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 21));

/// Starts a leader. Its pool has one address besides the ingress's.
fn lead(server: &FakeServer, master: &str, has_flags: bool) -> Tasks {
    let pool = ["10.0.0.20-10.0.0.21".parse().unwrap()].into();
    let settings = Settings { ingress: [INGRESS].into(), pool, ..Settings::default() };
    lead_with(server, master, if has_flags { settings } else { Settings::default() })
}

fn lead_with(server: &FakeServer, master: &str, settings: Settings) -> Tasks {
    lead_as(server, master, settings, watch::channel(Record::default()).1)
}

fn lead_as(
    server: &FakeServer,
    master: &str,
    settings: Settings,
    cluster: watch::Receiver<Record>,
) -> Tasks {
    let own = OwnFlags { master: master.to_owned(), settings };

    let tasks = Tasks::new();
    let informers = Informers::new(server.client(), &tasks);
    record_flags(own.clone(), &informers, server.client(), &tasks);

    let client = server.client();
    let current_masters = Arc::new(BTreeSet::new);
    start(
        Context { informers, client, clock: SystemClock::shared(), own, cluster, current_masters },
        &tasks,
    );
    tasks
}

fn put_service(server: &FakeServer, name: &str) {
    let service = json!({"metadata": {"name": name, "namespace": "ns"},
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    server.put(&Service::gvr(), service);
}

fn node(server: &FakeServer) -> Node {
    serde_json::from_value(server.all(&Node::gvr()).remove(0)).unwrap()
}

fn addresses(server: &FakeServer) -> Vec<Value> {
    let services = server.all(&Service::gvr());
    services.iter().map(|it| it["status"]["loadBalancer"]["ingress"][0]["ip"].clone()).collect()
}

fn reasons(server: &FakeServer) -> BTreeSet<String> {
    let events = server.all(&Gvr::new("", "v1", "events"));
    events.iter().map(|event| meta::text(event, &["reason"]).to_owned()).collect()
}

async fn settle() {
    tokio::time::sleep(Duration::from_secs(60)).await;
}

#[tokio::test(start_paused = true)]
async fn addresses_outlast_leaders_and_end_with_the_flags() {
    let server = FakeServer::new(SystemClock::shared());
    let annotations = json!({NODE_PORTS_ANNOTATION: "80,443"});
    server.put(&Node::gvr(), json!({"metadata": {"name": "n", "annotations": annotations}}));
    put_service(&server, "b");

    let tasks = lead(&server, "first", true);
    settle().await;
    put_service(&server, "a");
    settle().await;
    assert_eq!(addresses(&server), [Value::Null, json!(POOL)]);
    assert_eq!(reasons(&server), ["AllocationFailed".to_owned()].into());
    let assigned = Assignments::of(&node(&server));
    assert_eq!(Vec::from_iter(assigned.addresses.iter().map(|it| it.address)), [INGRESS, POOL]);

    let report = Report { problems: [(POOL, Problem::NoNetwork)].into(), ..Report::default() };
    let mut reporting = node(&server).to_value();
    reporting["metadata"]["annotations"][REPORT_ANNOTATION] = encode(&report).into();
    reporting["status"]["addresses"] = json!([{"type": "ExternalIP", "address": POOL}]);
    server.put(&Node::gvr(), reporting);
    settle().await;
    assert_eq!(addresses(&server), [Value::Null, json!(POOL)]);
    assert!(reasons(&server).contains("AddressConflict"));
    assert!(reasons(&server).contains("AddressNotUsable"));

    let revision = server.revision();
    tokio::time::sleep(Duration::from_secs(1800)).await;
    assert_eq!(server.revision(), revision, "nothing is written at rest");
    tasks.shutdown().await;

    let tasks = lead(&server, "second", true);
    settle().await;
    assert_eq!(addresses(&server), [Value::Null, json!(POOL)]);
    assert_eq!(Assignments::of(&node(&server)), assigned);
    tasks.shutdown().await;

    let tasks = lead(&server, "second", false);
    settle().await;
    assert_eq!(node(&server).metadata.annotations.unwrap().len(), 1);
    assert!(server.all(&ConfigMap::gvr()).is_empty());
    tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_has_its_own_elections_and_only_the_addresses_that_it_may_have() {
    let server = FakeServer::new(SystemClock::shared());
    let annotations = json!({NODE_PORTS_ANNOTATION: "80,443"});
    server.put(&Node::gvr(), json!({"metadata": {"name": "n", "annotations": annotations}}));
    let (record, cluster) = watch::channel(Record::default());
    let settings = Settings { ingress: [INGRESS].into(), ..Settings::default() };
    let tasks = lead_as(&server, "first", settings, cluster);
    settle().await;
    let original = Assignments::of(&node(&server));

    record.send_replace(Record::default().restored_as("copy"));
    settle().await;
    let copy = Assignments::of(&node(&server));
    assert!(copy.cluster != original.cluster && copy.get(INGRESS).is_some());

    record.send_modify(|record| record.addresses = Addresses::None);
    settle().await;
    assert_eq!(Assignments::of(&node(&server)), Assignments::default());
    tasks.shutdown().await;
}

/// Runs a leader with this pool, and returns the addresses of the only Service.
async fn allocate_from(server: &FakeServer, ranges: &[&str]) -> Value {
    let pool = ranges.iter().map(|range| range.parse().unwrap()).collect();
    let tasks = lead_with(server, "first", Settings { pool, ..Settings::default() });
    settle().await;
    tasks.shutdown().await;

    server.all(&Service::gvr())[0]["status"]["loadBalancer"]["ingress"].clone()
}

#[tokio::test(start_paused = true)]
async fn a_service_gets_an_address_of_each_family_that_the_pool_has() {
    for (policy, is_warned) in [("PreferDualStack", false), ("RequireDualStack", true)] {
        let server = FakeServer::new(SystemClock::shared());
        let service = json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": {
            "type": "LoadBalancer", "ipFamilyPolicy": policy, "ipFamilies": ["IPv6", "IPv4"]}});
        server.put(&Service::gvr(), service);

        assert_eq!(allocate_from(&server, &["10.0.0.21"]).await, json!([{"ip": POOL}]));
        assert_eq!(reasons(&server).contains("AllocationFailed"), is_warned);

        let both = allocate_from(&server, &["10.0.0.16/28", "fd00:1::/64"]).await;
        assert_eq!(both, json!([{"ip": "fd00:1::1"}, {"ip": POOL}]));
    }
}
