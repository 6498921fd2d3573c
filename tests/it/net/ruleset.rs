//! Tests of the proxy's nftables table when other programs save, restore or change it.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use clusterd::net::proxy::Resolvers;
use clusterd::reconcile::ObjectKey;
use clusterd::stdx::net::ip::Family;
use serde_json::json;

use super::namespace::{Namespace, command};
use super::podnet::{DNS, GATEWAY, fetch, serve};
use super::proxy::{Node, SERVICE, link, state};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// A node with Services that use every kind of rule.
struct ProxyNode {
    node: Node,
    endpoints: Vec<Ipv4Addr>,
    pods: Vec<Namespace>,
    client: Namespace,
    outside: Namespace,
}

impl ProxyNode {
    fn new() -> Option<Self> {
        let node = Node::new()?;
        let (pods, endpoints): (Vec<_>, Vec<_>) =
            NAMES.iter().map(|uid| node.host.pod(uid)).unzip();
        pods.iter().zip(NAMES).for_each(|(pod, name)| serve(pod, "0.0.0.0:8080", name));
        let (client, outside) = (node.host.pod("client").0, Namespace::new()?);
        link(&node.host.space, &outside);
        let cluster = Self { node, endpoints, pods, client, outside };
        cluster.sync();
        Some(cluster)
    }

    fn sync(&self) {
        let sticky = json!({"type": "NodePort", "sessionAffinity": "ClientIP"});
        let balanced = json!({"type": "LoadBalancer", "clusterIP": "10.43.1.2",
            "externalTrafficPolicy": "Local", "loadBalancerSourceRanges": ["192.168.7.0/24"],
            "ports": [{"name": "http", "port": 81, "nodePort": 30081}]});
        let mut balanced = state(balanced, &self.endpoints);
        let status = json!({"loadBalancer": {"ingress": [{"ip": "192.168.7.1"}]}});
        std::sync::Arc::make_mut(&mut balanced.service).status =
            serde_json::from_value(status).ok();
        let empty = json!({"clusterIP": "10.43.1.3"});
        let services = [
            ("sticky", state(sticky, &self.endpoints)),
            ("balanced", balanced),
            ("empty", state(empty, &[])),
        ];
        let (proxy, other_node) = (self.node.proxy.clone(), self.endpoints[0]);
        let resolvers = Resolvers {
            family: Family::V4,
            local_gateway: Some(GATEWAY.into()),
            others: vec![other_node.into()],
        };
        self.node.host.space.run(move || proxy.lock().set_dns_failover(&resolvers));
        let changed = services.map(|(name, state)| (ObjectKey::new("default", name), Some(state)));
        self.node.sync(changed.into()).unwrap();
    }

    fn nft(&self, arguments: &str) -> String {
        let line = format!("nft {arguments}");
        self.node.host.space.run(move || command(&line))
    }

    /// Returns the endpoints of the clients with session affinity, and checks that they are stable.
    fn sticky_endpoints(&self) -> [String; 2] {
        [(&self.client, format!("{SERVICE}:80")), (&self.outside, "192.168.7.1:30080".to_owned())]
            .map(|(client, address)| {
                let first = fetch(client, &address).unwrap();
                (0..10).for_each(|_| assert_eq!(fetch(client, &address).unwrap(), first));
                first
            })
    }

    fn assert_source_ranges_apply(&self) {
        assert!(fetch(&self.outside, "192.168.7.1:81").unwrap().ends_with("to 192.168.7.2"));
    }

    /// Lists the ruleset without the set elements, whose order varies.
    fn rules(&self) -> Vec<String> {
        let text = self.nft("--terse list ruleset");
        let mut blocks: Vec<String> = text.split("\n\n").map(str::to_owned).collect();
        blocks
            .iter_mut()
            .for_each(|block| *block = block.trim_end_matches(['}', '\n', '\t']).into());
        blocks.sort();
        blocks
    }
}

#[test]
fn a_saved_ruleset_loads_and_works() {
    let Some(mut cluster) = ProxyNode::new() else { return };
    let sticky = cluster.sticky_endpoints();
    let rules = cluster.rules();
    let file = cluster.node.host.data.path().join("saved.nft");
    std::fs::write(&file, cluster.nft("list ruleset")).unwrap();
    cluster.nft("flush ruleset");
    cluster.nft(&format!("-f {}", file.display()));
    assert_eq!(cluster.sticky_endpoints(), sticky, "with the restored table alone");
    cluster.assert_source_ranges_apply();
    cluster.node.proxy = Node::open(&cluster.node.host);
    assert_eq!(cluster.sticky_endpoints(), sticky, "before the first sync");
    cluster.sync();
    assert_eq!(cluster.sticky_endpoints(), sticky);
    cluster.assert_source_ranges_apply();
    assert_eq!(cluster.rules(), rules);
}

#[test]
fn an_annotated_cluster_ip_forwards_undeclared_ports() {
    let Some(cluster) = ProxyNode::new() else { return };
    let mut service = state(json!({"clusterIP": "10.43.1.4"}), &cluster.endpoints[..2]);
    std::sync::Arc::make_mut(&mut service.service).metadata.annotations =
        Some([("clusterd.io/all-ports".to_owned(), "true".to_owned())].into());
    cluster.node.sync(vec![(ObjectKey::new("default", "all"), Some(service))]).unwrap();
    let file = cluster.node.host.data.path().join("saved.nft");
    std::fs::write(&file, cluster.nft("list ruleset")).unwrap();
    cluster.nft("flush ruleset");
    cluster.nft(&format!("-f {}", file.display()));
    assert!(fetch(&cluster.client, "10.43.1.4:8080").is_ok(), "with the restored table");
    cluster.node.proxy.lock().request_resync();
    cluster.node.sync(Vec::new()).unwrap();
    // The first pod is an endpoint, and also reaches itself.
    for client in [&cluster.client, &cluster.pods[0], &cluster.node.host.space] {
        let server = |_| fetch(client, "10.43.1.4:8080").unwrap().remove(0);
        let servers: std::collections::BTreeSet<char> = (0..40).map(server).collect();
        assert_eq!(String::from_iter(servers), "ab");
    }
    assert!(fetch(&cluster.client, "10.43.1.4:80").is_err(), "the port is not translated");
    assert!(
        fetch(&cluster.client, "10.43.1.2:8080").is_err(),
        "other Services have only their ports"
    );
}

#[test]
fn every_external_change_is_repaired() {
    let Some(mut cluster) = ProxyNode::new() else { return };
    let (sticky, rules) = (cluster.sticky_endpoints(), cluster.rules());
    for change in [
        "flush table ip clusterd",
        "flush chain ip clusterd services",
        "flush chain ip clusterd node-4-for-10800s",
        "flush chain ip clusterd pick-1",
        "flush chain ip clusterd record-affinity",
        "flush map ip clusterd endpoints",
        "flush map ip clusterd services",
        "flush set ip clusterd affinity-timeouts",
        "flush set ip clusterd allowed",
        "insert rule ip clusterd guard-forward drop",
        "add chain ip clusterd guard-forward { policy drop ; }",
        "add table ip clusterd { flags dormant ; }",
    ] {
        cluster.nft(change);
        cluster.node.proxy.lock().request_resync();
        cluster.node.sync(Vec::new()).unwrap();
        assert_eq!(cluster.rules(), rules, "{change}");
        assert_eq!(cluster.sticky_endpoints(), sticky, "{change}");
        cluster.assert_source_ranges_apply();
    }
    cluster.nft("flush table ip clusterd");
    cluster.node.proxy = Node::open(&cluster.node.host);
    assert_eq!(cluster.sticky_endpoints(), sticky, "a flush while clusterd was stopped");
    // A restart writes nothing to an intact table: the handles stay the same.
    let handles = cluster.nft("--handle --terse list ruleset");
    cluster.node.proxy = Node::open(&cluster.node.host);
    cluster.sync();
    assert_eq!(cluster.nft("--handle --terse list ruleset"), handles);
}

#[test]
fn replacing_the_table_keeps_open_connections() {
    let Some(mut cluster) = ProxyNode::new() else { return };
    let (server, address) = cluster.node.host.pod("server");
    let listener = server.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    cluster.endpoints = vec![address];
    cluster.sync();
    let mut client = cluster.client.run(|| TcpStream::connect((SERVICE, 80)).unwrap());
    let (mut accepted, _) = listener.accept().unwrap();
    accepted.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    cluster.nft("add chain ip clusterd layout-of-another-release");
    cluster.node.proxy = Node::open(&cluster.node.host);
    assert!(!cluster.nft("list ruleset").contains("another-release"));
    client.write_all(b"!").unwrap();
    accepted.read_exact(&mut [0]).unwrap();
    assert!(fetch(&cluster.client, "10.43.1.3:80").is_err());
}

#[test]
fn dns_fails_over_although_another_server_listens_on_port_53() {
    let Some(cluster) = ProxyNode::new() else { return };
    serve(&cluster.node.host.space, "0.0.0.0:53", "dnsmasq");
    serve(&cluster.pods[0], "0.0.0.0:53", "other node");
    let query = || fetch(&cluster.client, format!("{DNS}:53")).unwrap();
    assert!(query().starts_with("other node"));
    serve(&cluster.node.host.space, &format!("{DNS}:10053"), "this node");
    assert!(query().starts_with("this node"));
    assert!(fetch(&cluster.node.host.space, format!("{DNS}:53")).unwrap().starts_with("this node"));
}
