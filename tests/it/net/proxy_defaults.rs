//! Tests of what kube-proxy does by default besides forwarding: its kernel settings, and its care for flows.

use std::io::{ErrorKind, Read as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use clusterd::net::options::PodNetworkBackend;
use clusterd::reconcile::ObjectKey;
use serde_json::{Value, json};
use socket2::{Domain, Protocol, Socket, Type};

use super::lan::{Lan, until};
use super::namespace::Namespace;
use super::podnet::{fetch, serve};
use super::proxy::{Node, SERVICE, assert_open, assert_refused, connect, link, state};
use super::uses_ipvs;

const PATIENCE: Duration = Duration::from_secs(30);

fn conntrack_setting(space: &Namespace, name: &str) -> String {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    space.run(move || std::fs::read_to_string(path).unwrap().trim().to_owned())
}

#[test]
fn a_node_in_a_namespace_sets_its_tcp_timeouts_and_no_other_conntrack_setting() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let mut host = lan.stopped_host(1);
    // The rule loads the kernel's module.
    host.space.command("iptables -A INPUT -m conntrack --ctstate NEW");
    let others = ["max", "buckets", "tcp_be_liberal", "udp_timeout", "udp_timeout_stream"];
    let before = others.map(|name| conntrack_setting(&host.space, name));

    host.start(&lan);
    until("86400".to_owned(), || conntrack_setting(&host.space, "tcp_timeout_established"));
    until("3600".to_owned(), || conntrack_setting(&host.space, "tcp_timeout_close_wait"));

    host.space.set_sysctl("netfilter/nf_conntrack_tcp_timeout_close_wait", 60);
    until("3600".to_owned(), || conntrack_setting(&host.space, "tcp_timeout_close_wait"));
    assert_eq!(others.map(|name| conntrack_setting(&host.space, name)), before);
}

fn answer_datagrams(pod: &Namespace, name: &'static str) {
    let socket = pod.run(|| UdpSocket::bind("0.0.0.0:5353").unwrap());
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 16]) {
            socket.send_to(name.as_bytes(), from).unwrap();
        }
    });
}

fn open_flow(client: &Namespace, to: &'static str) -> UdpSocket {
    let socket = client.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

fn ask(flow: &UdpSocket) -> String {
    let mut answer = [0; 16];
    flow.send(b"?").unwrap();
    let length = flow.recv(&mut answer).unwrap();
    String::from_utf8_lossy(&answer[..length]).into_owned()
}

/// Sets a NodePort Service whose first endpoint has these conditions.
fn set_conditions(node: &Node, endpoints: &[Ipv4Addr], conditions: Value) {
    let mut state = state(json!({"type": "NodePort"}), endpoints);
    let endpoints = Arc::make_mut(&mut state.slices[0]).endpoints.as_mut().unwrap();
    endpoints[0].conditions = serde_json::from_value(conditions).unwrap();

    node.sync(vec![(ObjectKey::new("default", "web"), Some(state))]).unwrap();
}

#[test]
fn a_udp_flow_stays_with_a_terminating_endpoint_until_that_stops_serving() {
    let Some(node) = Node::new().filter(|_| !uses_ipvs()) else { return };
    let (old_pod, old) = node.host.pod("old");
    let (new_pod, new) = node.host.pod("new");
    let (client, _) = node.host.pod("client");
    answer_datagrams(&old_pod, "old");
    answer_datagrams(&new_pod, "new");

    node.set(json!({"type": "NodePort"}), &[old]);
    let frontends = ["10.43.1.1:53", "10.42.0.1:30053"];
    let flows = frontends.map(|to| open_flow(&client, to));
    assert_eq!(flows.each_ref().map(ask), ["old", "old"]);

    set_conditions(
        &node,
        &[old, new],
        json!({"ready": false, "serving": true, "terminating": true}),
    );
    assert_eq!(flows.each_ref().map(ask), ["old", "old"]);
    assert_eq!(frontends.map(|to| ask(&open_flow(&client, to))), ["new", "new"]);

    set_conditions(
        &node,
        &[old, new],
        json!({"ready": false, "serving": false, "terminating": true}),
    );
    assert_eq!(flows.each_ref().map(ask), ["new", "new"]);
}

#[test]
fn a_tcp_segment_that_conntrack_finds_invalid_is_not_forwarded() {
    const FLAGS_OFFSET: usize = 13;
    const IP_HEADER_BYTES: usize = 20;
    const FIN: u8 = 1;
    const SYN: u8 = 2;

    let Some(node) = Node::new().filter(|_| !uses_ipvs()) else { return };
    let (server, address) = node.host.pod("server");
    let (client, _) = node.host.pod("client");
    node.set(json!({}), &[address]);

    let raw_socket = || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)).unwrap();
    let mut capture = server.run(raw_socket);
    capture.set_read_timeout(Some(PATIENCE)).unwrap();

    // No connection has a FIN without an ACK.
    let mut segment = [0; 20];
    segment[..4].copy_from_slice(&[0, 80, 0, 80]);
    segment[FLAGS_OFFSET - 1..=FLAGS_OFFSET].copy_from_slice(&[5 << 4, FIN]);
    client.run(raw_socket).send_to(&segment, &SocketAddr::from((address, 0)).into()).unwrap();
    assert_refused(fetch(&client, format!("{SERVICE}:80")));

    let mut first = [0; 128];
    assert!(capture.read(&mut first).unwrap() > IP_HEADER_BYTES + FLAGS_OFFSET);
    assert_eq!(first[IP_HEADER_BYTES + FLAGS_OFFSET], SYN, "{}", node.rules());
}

#[test]
fn an_external_ip_without_endpoints_does_not_lead_to_a_program_of_the_host() {
    let Some(node) = Node::new() else { return };
    let outside = Namespace::new().unwrap();
    link(&node.host.space, &outside);
    serve(&node.host.space, "0.0.0.0:80", "host");
    assert!(fetch(&outside, "192.168.7.1:80").unwrap().starts_with("host"));

    let listener = node.host.space.run(|| TcpListener::bind("0.0.0.0:30080").unwrap());
    let mut earlier = connect(&outside, "192.168.7.1:30080", &listener);

    node.set(json!({"type": "NodePort", "externalIPs": ["192.168.7.1"]}), &[]);
    for to in ["192.168.7.1:80", "192.168.7.1:30080"] {
        let error = outside.run(move || TcpStream::connect(to)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    }
    assert_open(&mut earlier);
}
