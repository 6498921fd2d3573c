//! Tests the node's complete network stack, driven only by an API server.

use std::net::Ipv4Addr;
use std::sync::Arc;

use crate::fake_api::FakeServer;
use crate::fake_api::flaky::FlakyClient;
use clusterd::client::{SharedClient, Target, WriteOptions};
use clusterd::interfaces::node::PodRef;
use clusterd::net::{Network, NetworkConfig, inventory, uninstall};
use clusterd::object::{Gvr, Value};
use clusterd::reconcile::Informers;
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::tasks::Tasks;
use serde_json::json;

use super::config::default_config;
use super::lan::until;
use super::namespace::{Namespace, command};
use super::podnet::{fetch, serve};

async fn create(client: &SharedClient, gvr: Gvr, namespace: &str, body: Value) {
    let target = Target::all(&gvr, namespace);
    client.create(&target, body, &WriteOptions::default()).await.unwrap();
}

#[test]
fn the_guards_return_after_a_flush_although_no_master_has_ever_answered() {
    let Some(space) = Namespace::new() else { return };
    let data = tempfile::tempdir().unwrap();
    let runtime = space.run(|| {
        command("ip link set lo up");
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
    });

    let api = FlakyClient::new(FakeServer::new(SystemClock::shared()).client());
    api.set_offline(true);
    let config = default_config(data.path(), api.clone());
    let tasks = Tasks::new();
    let start = runtime.spawn({
        let tasks = tasks.clone();
        async move {
            let informers = Informers::new(api, &tasks);
            Network::start(config, &informers, &tasks, SystemClock::shared()).await.unwrap()
        }
    });
    let _network = runtime.block_on(start).unwrap();

    let has_guards = || space.command("nft list ruleset").contains("chain guard-input");
    assert!(has_guards());
    space.command("nft flush ruleset");
    until(true, has_guards);
    runtime.block_on(async { tasks.shutdown().await });
}

#[test]
fn service_is_reachable_by_ip_and_name_and_survives_a_ruleset_flush() {
    let Some(space) = Namespace::new() else { return };
    let pod = Namespace::new().unwrap();
    let client = Namespace::new().unwrap();
    let data = tempfile::tempdir().unwrap();
    let (directory, paths) = (data.path().to_owned(), [pod.path.clone(), client.path.clone()]);
    let runtime = space.run(|| {
        command("ip link set lo up");
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        Arc::new(builder.worker_threads(2).enable_all().build().unwrap())
    });
    // Another DNS server, such as dnsmasq, listens on all addresses.
    serve(&space, "0.0.0.0:53", "other DNS server");
    let _other_dns_server = space.run(|| std::net::UdpSocket::bind("0.0.0.0:53").unwrap());
    let tasks = Tasks::new();
    let setup = runtime.spawn({
        let tasks = tasks.clone();
        async move {
            let server = FakeServer::new(SystemClock::shared());
            let api = server.client();
            let node = json!({"metadata": {"name": "here"}, "spec": {"podCIDR": "10.42.0.0/24"}});
            create(&api, Gvr::new("", "v1", "nodes"), "", node).await;
            let informers = Informers::new(api.clone(), &tasks);
            let clock = SystemClock::shared();
            let config = NetworkConfig {
                ipvs: super::ipvs_scheduler(),
                ..default_config(&directory, api.clone())
            };
            let network = Network::start(config, &informers, &tasks, clock);
            let network = network.await.unwrap();
            let mut addresses = Vec::new();
            for (path, uid) in paths.iter().zip(["pod", "client"]) {
                let pod = PodRef { uid: uid.into(), ..PodRef::default() };
                addresses.push(network.pods().attach(&pod, path, &[]).await.unwrap()[0]);
            }
            let meta = json!({"name": "web", "namespace": "default",
                "labels": {"kubernetes.io/service-name": "web"}});
            let service = json!({"metadata": meta, "spec": {"clusterIP": "10.43.1.1",
                "ports": [{"port": 80}]}});
            let slice = json!({"metadata": meta, "addressType": "IPv4",
                "ports": [{"port": 8080, "name": ""}],
                "endpoints": [{"addresses": [addresses[0]]}]});
            create(&api, Gvr::new("", "v1", "services"), "default", service).await;
            let slices = Gvr::new("discovery.k8s.io", "v1", "endpointslices");
            create(&api, slices, "default", slice).await;
            network.ready().await;
            (network, addresses[1])
        }
    });
    let (network, address) = runtime.block_on(setup).unwrap();
    serve(&pod, "0.0.0.0:8080", "web");
    let service = "10.43.1.1:80";
    let eventually = || {
        // Retry, because the informer event may not have arrived yet.
        let tries = (0..1_000).map(|_| fetch(&client, service));
        tries.filter_map(Result::ok).next().expect("the Service is unreachable")
    };
    assert_eq!(eventually(), format!("web to {address}"));
    let found = client.run(|| lookup([10, 43, 0, 10].into(), b"\x03web\x07default\x03svc"));
    assert!(found.ends_with(&[10, 43, 1, 1]), "{found:?}");
    assert_eq!(space.run(|| lookup([10, 43, 0, 10].into(), b"\x03web\x07default\x03svc")), found);
    assert!(fetch(&space, "127.0.0.1:53").unwrap().starts_with("other DNS server"));
    for flush in ["nft flush ruleset", "nft flush table ip clusterd"] {
        space.run(move || command(flush));
        assert_eq!(eventually(), format!("web to {address}"), "after {flush}");
    }
    assert!(!space.run(|| inventory().unwrap()).is_empty());
    runtime.block_on(async { tasks.shutdown().await });
    assert_eq!(fetch(&client, service).unwrap(), format!("web to {address}"), "without a process");
    drop(network);
    space.run(|| uninstall().unwrap());
    assert_eq!(space.run(|| inventory().unwrap()), Vec::<String>::new());
}

/// Sends an A query for a name under cluster.local and returns the raw response.
fn lookup(server: Ipv4Addr, labels: &[u8]) -> Vec<u8> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    query.extend_from_slice(labels);
    query.extend_from_slice(b"\x07cluster\x05local\0\0\x01\0\x01");
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
    socket.send_to(&query, (server, 53)).unwrap();
    let mut buffer = vec![0; 512];
    let length = socket.recv(&mut buffer).unwrap();
    buffer.truncate(length);
    buffer
}
