//! Tests that a node's DNS server follows Node objects and the ConfigMaps that customize it.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use clusterd::net::dns::wire;
use clusterd::net::options::PodNetworkBackend;
use clusterd::object::Gvr;
use serde_json::json;

use super::lan::{Families, Lan, until};
use super::namespace::Namespace;
use super::podnet::DNS;

const DOCKER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const A: u8 = 1;
const AAAA: u8 = 28;

/// Returns the last address in the response to an A query.
fn resolve(space: &Namespace, name: &str) -> Option<Ipv4Addr> {
    resolve_at(DNS, space, name)
}

fn resolve_at(server: Ipv4Addr, space: &Namespace, name: &str) -> Option<Ipv4Addr> {
    ask(server.into(), space, query(name, A))?.last_chunk::<4>().copied().map(Ipv4Addr::from)
}

fn query(name: &str, kind: u8) -> Vec<u8> {
    let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    [&header[..], &wire::name(name).unwrap()[..], &[0, kind, 0, 1][..]].concat()
}

/// Returns the response, if it has an answer.
fn ask(server: IpAddr, space: &Namespace, query: Vec<u8>) -> Option<Vec<u8>> {
    space.run(move || {
        let socket =
            UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        socket.send_to(&query, (server, 53)).unwrap();
        let mut response = [0; 512];
        let length = socket.recv(&mut response).ok()?;
        (response[7] > 0).then(|| response[..length].to_vec())
    })
}

/// Starts a name server that answers every query with 192.0.2.7.
fn serve_dns(space: &Namespace, address: &'static str) {
    let socket = space.run(move || UdpSocket::bind(address).unwrap());
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            (query[2], query[7]) = (0x81, 1);
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7];
            let _ = socket.send_to(&[&query[..length], &record[..]].concat(), client);
        }
    });
}

#[test]
fn pods_resolve_nodes_custom_hosts_and_stub_domains() {
    let Some(lan) = Lan::new(PodNetworkBackend::HostGw) else { return };
    let (mut host, outside) = (lan.host(1), lan.outsider());
    serve_dns(&outside, "0.0.0.0:8600");
    let (pod, _) = host.pod("client", &[]);
    assert_eq!(resolve(&pod, "node-1"), Some(host.address));
    for address in [[192, 168, 7, 2], [192, 168, 7, 3]].map(Ipv4Addr::from) {
        lan.put_node("other", address, "10.42.2.0/24");
        until(Some(address), || resolve(&pod, "other"));
    }
    lan.delete_node(&host, "other");
    until(None, || resolve(&pod, "other"));
    let configure = |data: serde_json::Value| {
        let metadata = json!({"name": "kube-dns", "namespace": "kube-system"});
        lan.server
            .put(&Gvr::new("", "v1", "configmaps"), json!({"metadata": metadata, "data": data}));
    };
    configure(json!({"hosts": "192.0.2.1 db.test", "stubDomains": "consul: [192.168.7.200:8600]"}));
    until(Some(Ipv4Addr::new(192, 0, 2, 1)), || resolve(&pod, "db.test"));
    host.stop();
    host.start(&lan);
    assert_eq!(resolve(&pod, "web.service.consul"), Some(Ipv4Addr::new(192, 0, 2, 7)));
    configure(json!({"hosts": "192.0.2.2 db.test", "stubDomains": "{"}));
    until(Some(Ipv4Addr::new(192, 0, 2, 2)), || resolve(&pod, "db.test"));
    assert_eq!(resolve(&pod, "web.service.consul"), None);
}

#[test]
fn pods_follow_the_blocks_of_coredns_custom() {
    let Some(lan) = Lan::new(PodNetworkBackend::HostGw) else { return };
    let host = lan.host(1);
    let outside = lan.outsider();
    serve_dns(&outside, "0.0.0.0:8600");
    let (pod, _) = host.pod("client", &[]);

    let service = json!({"metadata": {"name": "git", "namespace": "tools"},
        "spec": {"clusterIP": "10.43.1.1", "ports": [{"port": 9}]}});
    lan.server.put(&Gvr::new("", "v1", "services"), service);

    let mut config_map = json!({"metadata": {"name": "coredns-custom", "namespace": "kube-system"},
    "data": {
        "corp.server": "corp.test:53 {\n hosts {\n 192.0.2.1 db.corp.test\n fallthrough\n }\n\
            forward . 192.168.7.200:8600\n}",
        "git.override": "rewrite name git.test git.tools.svc.cluster.local",
    }});
    lan.server.put(&Gvr::new("", "v1", "configmaps"), config_map.clone());
    until(Some(Ipv4Addr::new(10, 43, 1, 1)), || resolve(&pod, "git.test"));
    assert_eq!(resolve(&pod, "db.corp.test"), Some(Ipv4Addr::new(192, 0, 2, 1)));
    assert_eq!(resolve(&pod, "www.corp.test"), Some(Ipv4Addr::new(192, 0, 2, 7)));

    config_map["data"] = json!({});
    lan.server.put(&Gvr::new("", "v1", "configmaps"), config_map);
    until(None, || resolve(&pod, "git.test"));
    assert_eq!(resolve(&pod, "www.corp.test"), None);
}

#[test]
fn the_pods_of_a_stack_have_dockers_resolver() {
    let Some(lan) = Lan::new(PodNetworkBackend::HostGw) else { return };
    let host = lan.host(1);
    let outside = lan.outsider();
    serve_dns(&outside, "0.0.0.0:53");
    serve_dns(&host.space, "127.0.0.1:53");

    let service = json!({"metadata": {"name": "db", "namespace": "shop"},
        "spec": {"clusterIP": "10.43.1.1", "ports": [{"port": 9}]}});
    lan.server.put(&Gvr::new("", "v1", "services"), service);
    let pods = [("lan", "192.168.7.200"), ("loopback", "127.0.0.1")].map(|(uid, servers)| {
        let metadata = json!({"uid": uid, "name": uid, "namespace": "shop",
            "labels": {"stack.clusterd.io/name": "shop"},
            "annotations": {"clusterd.io/dns-servers": servers}});
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).unwrap())
    });
    host.pod_network().set_pods(pods.into(), true);

    let db = Some(Ipv4Addr::new(10, 43, 1, 1));
    let answered = Some(Ipv4Addr::new(192, 0, 2, 7));
    let (pod, _) = host.pod("lan", &[]);
    until(db, || resolve_at(DOCKER, &pod, "db"));
    for name in ["db.shop", "db.shop.svc", "db.shop.svc.cluster.local"] {
        assert_eq!(resolve(&pod, name), db, "{name}");
    }
    assert_eq!(resolve(&pod, "printer.lan"), answered);
    assert_eq!(resolve_at(DOCKER, &pod, "printer.lan"), answered);

    // The loopback address is the pod's own, and not that of the node.
    let (pod, _) = host.pod("loopback", &[]);
    assert_eq!(resolve(&pod, "printer.lan"), None);
    serve_dns(&pod, "0.0.0.0:53");
    assert_eq!(resolve(&pod, "printer.lan"), answered);
    assert_eq!(resolve_at(DOCKER, &pod, "db"), db);

    let (other, _) = host.pod("other", &[]);
    assert_eq!(resolve(&other, "db"), None);
    assert_eq!(resolve(&other, "printer.lan"), None);
}

fn ask_docker_over_tcp(space: &Namespace, query: Vec<u8>) -> Vec<u8> {
    space.run(move || {
        let mut stream = TcpStream::connect((DOCKER, 53)).unwrap();
        stream.write_all(&[&[0, query.len() as u8], &query[..]].concat()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();

        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        response
    })
}

#[test]
fn a_pod_with_ipv6_is_known_at_each_address_and_has_dockers_resolver() {
    let db: Ipv6Addr = "fd00:43::101".parse().unwrap();

    for families in [Families::V6, Families::V6V4] {
        let Some(lan) = Lan::with_families(PodNetworkBackend::HostGw, families) else { return };
        let service = json!({"metadata": {"name": "db", "namespace": "shop"},
            "spec": {"clusterIP": db, "ports": [{"port": 9}]}});
        lan.server.put(&Gvr::new("", "v1", "services"), service);

        let host = lan.host(1);
        let object = json!({"metadata": {"uid": "app", "name": "app", "namespace": "shop",
            "annotations": {"clusterd.io/dns-servers": "::1"}}});
        host.pod_network().set_pods(vec![Arc::new(serde_json::from_value(object).unwrap())], true);
        let (pod, _) = host.pod_ips("app", &[]);
        serve_dns(&pod, "[::]:53");

        for server in ["fd00:43::a".parse::<IpAddr>().unwrap(), DOCKER.into()] {
            let answer = || ask(server, &pod, query("db", AAAA));
            until(true, || answer().is_some_and(|it| it.ends_with(&db.octets())));
            assert_eq!(ask(server, &pod, query("db", A)), None);
        }
        assert!(ask_docker_over_tcp(&pod, query("db", AAAA)).ends_with(&db.octets()));
        assert_eq!(resolve_at(DOCKER, &pod, "printer.lan"), Some(Ipv4Addr::new(192, 0, 2, 7)));

        // A relay that stayed would keep the pod's namespace alive.
        host.detach("app");
        until(true, || pod.run(|| UdpSocket::bind((DOCKER, 10053)).is_ok()));
    }
}
