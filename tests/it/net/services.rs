//! Tests of Services and host ports across hosts: which endpoint responds and which source IP it sees.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use clusterd::interfaces::node::PortMapping;
use clusterd::net::options::PodNetworkBackend;
use serde_json::json;

use super::hosts::fetch_from;
use super::lan::{Lan, nodes, until};
use super::namespace::{Namespace, command};
use super::podnet::{fetch, serve};

/// Starts a UDP server that replies to each packet with `response`.
fn serve_udp(space: &Namespace, port: u16, response: &'static str) {
    answer_udp(space.run(move || UdpSocket::bind(("0.0.0.0", port)).unwrap()), response);
}

pub fn answer_udp(socket: UdpSocket, response: &'static str) {
    std::thread::spawn(move || {
        let mut buffer = [0; 16];
        while let Ok((_, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(response.as_bytes(), from);
        }
    });
}

/// Returns a UDP client that uses the same source port for every request.
pub fn udp_client(space: &Namespace, to: &str) -> impl Fn() -> Option<String> + use<> {
    let to = to.to_owned();
    let socket = space.run(move || {
        let local = if to.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" };
        let socket = UdpSocket::bind(local).unwrap();
        socket.connect(to).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        socket
    });
    move || {
        let mut buffer = [0; 16];
        socket.send(b"?").ok()?;
        let length = socket.recv(&mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
    }
}

#[test]
fn every_node_forwards_to_remote_endpoints() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let hosts = [lan.host(1), lan.host(2)];
    let outside = lan.outsider();
    let (client, client_ip) = hosts[0].pod("client", &[]);
    let (pod, pod_ip) = hosts[1].pod("pod", &[]);
    serve(&pod, "0.0.0.0:8080", "pod");
    serve_udp(&pod, 5353, "pod");
    lan.service(json!({"externalIPs": ["192.168.7.150"]}), &[(pod_ip, &hosts[1])]);
    // Pod source IPs are preserved. Other clients are masqueraded so that replies take the same path.
    until(Some(format!("pod to {client_ip}")), || fetch(&client, "10.43.1.1:80").ok());
    assert_eq!(fetch(&hosts[0].space, "10.43.1.1:80").unwrap(), "pod to 10.42.1.1");
    let masqueraded = "pod to 10.42.1.1";
    for port in ["192.168.7.1:30080", "127.0.0.1:30080"] {
        assert_eq!(fetch(&hosts[0].space, port).unwrap(), masqueraded, "{port}");
    }
    assert_eq!(fetch(&outside, "192.168.7.1:30080").unwrap(), masqueraded);
    assert_eq!(fetch(&client, "192.168.7.1:30080").unwrap(), format!("pod to {client_ip}"));
    until(Some("pod to 192.168.7.200".to_owned()), || fetch(&outside, "192.168.7.2:30080").ok());
    assert_eq!(fetch(&client, "192.168.7.2:30080").unwrap(), "pod to 192.168.7.1");
    outside.run(|| command("ip route add 192.168.7.150/32 via 192.168.7.1"));
    assert_eq!(fetch(&outside, "192.168.7.150:80").unwrap(), masqueraded, "an external IP");
    // An existing UDP flow follows endpoint changes, even through a node without endpoints.
    let (second, second_ip) = hosts[0].pod("second", &[]);
    serve_udp(&second, 5353, "second");
    let clients = [udp_client(&outside, "192.168.7.1:30053"), udp_client(&client, "10.43.1.1:53")];
    clients.iter().for_each(|client| until(Some("pod".to_owned()), client));
    lan.service(json!({}), &[(second_ip, &hosts[0])]);
    clients.iter().for_each(|client| until(Some("second".to_owned()), client));
    let through_the_other = udp_client(&outside, "192.168.7.2:30053");
    until(Some("second".to_owned()), &through_the_other);
    lan.service(json!({}), &[(pod_ip, &hosts[1])]);
    until(Some("pod".to_owned()), &through_the_other);
}

#[test]
fn forwarded_service_traffic_passes_dockers_drop_policy() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let hosts = [lan.host(1), lan.host(2)];
    let outside = lan.outsider();
    let (pod, pod_ip) = hosts[1].pod("pod", &[]);
    serve(&pod, "0.0.0.0:8080", "pod");
    serve(&hosts[1].space, "0.0.0.0:8080", "host");
    hosts[0].space.run(|| {
        command("iptables-nft -N DOCKER-USER");
        command("iptables-nft -A FORWARD -j DOCKER-USER");
        command("iptables-nft -P FORWARD DROP");
    });
    lan.service(json!({}), &[(pod_ip, &hosts[1])]);
    let fetch_node_port = || fetch(&outside, "192.168.7.1:30080").ok();
    until(Some("pod to 10.42.1.1".to_owned()), fetch_node_port);
    // A host-network endpoint: traffic enters and leaves the first host through the same link.
    lan.service(json!({}), &[(hosts[1].address, &hosts[1])]);
    until(Some("host to 192.168.7.1".to_owned()), fetch_node_port);
    // Forwarded traffic that is not for a Service is still subject to Docker's policy.
    outside.run(|| command("ip route add 192.168.9.0/24 via 192.168.7.1"));
    hosts[1].space.run(|| command("ip addr add 192.168.9.2/32 dev lo"));
    hosts[0].space.run(|| command("ip route add 192.168.9.0/24 via 192.168.7.2"));
    let foreign = fetch(&outside, "192.168.9.2:8080").unwrap_err();
    assert_eq!(foreign.kind(), std::io::ErrorKind::TimedOut, "{foreign}");
}

/// Returns the HTTP status and the local endpoint count of a health check.
pub fn health(space: &Namespace, address: &'static str) -> Option<(String, String)> {
    space.run(move || {
        let mut stream = TcpStream::connect(address).ok()?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: lb\r\n\r\n").ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        let status = text.split(' ').nth(1)?.to_owned();
        let count = text.lines().find_map(|line| line.strip_prefix("\t\"localEndpoints\": "))?;
        Some((status, count.trim_end_matches(',').to_owned()))
    })
}

#[test]
fn local_traffic_policy_uses_local_endpoints_and_preserves_the_source_ip() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let hosts = [lan.host(1), lan.host(2)];
    let outside = lan.outsider();
    let (client, client_ip) = hosts[0].pod("client", &[]);
    let (pod, pod_ip) = hosts[1].pod("pod", &[]);
    serve(&pod, "0.0.0.0:8080", "pod");
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 32000,
        "status": {"loadBalancer": {"ingress": [{"ip": "192.168.7.2", "ipMode": "VIP"}]}}});
    lan.service(spec.clone(), &[(pod_ip, &hosts[1])]);
    until(Some("pod to 192.168.7.200".to_owned()), || fetch(&outside, "192.168.7.2:30080").ok());
    assert_eq!(fetch(&outside, "192.168.7.2:80").unwrap(), "pod to 192.168.7.200");
    // The node without endpoints drops external traffic but still serves its pods and itself.
    until(Some(format!("pod to {client_ip}")), || fetch(&client, "192.168.7.1:30080").ok());
    assert_eq!(fetch(&client, "192.168.7.2:80").unwrap(), format!("pod to {client_ip}"));
    assert_eq!(fetch(&hosts[0].space, "192.168.7.1:30080").unwrap(), "pod to 10.42.1.1");
    let dropped = fetch(&outside, "192.168.7.1:30080").unwrap_err();
    assert_eq!(dropped.kind(), std::io::ErrorKind::TimedOut, "{dropped}");
    let expected = |status: &str, count: &str| Some((status.to_owned(), count.to_owned()));
    until(expected("200", "1"), || health(&outside, "192.168.7.2:32000"));
    until(expected("503", "0"), || health(&outside, "192.168.7.1:32000"));
    // Source ranges apply only to the load balancer IP.
    let mut restricted = spec.clone();
    restricted["loadBalancerSourceRanges"] = json!(["10.9.0.0/16", "192.168.7.200/32"]);
    lan.service(restricted.clone(), &[(pod_ip, &hosts[1])]);
    until(None, || fetch(&client, "192.168.7.2:80").ok());
    assert_eq!(fetch(&outside, "192.168.7.2:80").unwrap(), "pod to 192.168.7.200");
    assert_eq!(fetch(&client, "192.168.7.1:30080").unwrap(), format!("pod to {client_ip}"));
    // With `internalTrafficPolicy: Local`, only endpoints on the client's node are used.
    lan.service(json!({"internalTrafficPolicy": "Local"}), &[(pod_ip, &hosts[1])]);
    until(None, || health(&outside, "192.168.7.2:32000"));
    until(Some(std::io::ErrorKind::TimedOut), || {
        fetch(&client, "10.43.1.1:80").err().map(|error| error.kind())
    });
    assert!(fetch(&pod, "10.43.1.1:80").is_ok());
    lan.service(json!({}), &[]);
    until(Some(std::io::ErrorKind::ConnectionRefused), || {
        fetch(&outside, "192.168.7.1:30080").err().map(|error| error.kind())
    });
}

#[test]
fn traffic_distribution_prefers_the_same_node_or_zone() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let hosts = [lan.host(1), lan.host(2)];
    let (client, _) = hosts[0].pod("client", &[]);
    let pods = [hosts[0].pod("one", &[]), hosts[1].pod("two", &[])];
    serve(&pods[0].0, "0.0.0.0:8080", "one");
    serve(&pods[1].0, "0.0.0.0:8080", "two");
    let endpoints = |hints: [serde_json::Value; 2]| {
        [0, 1].map(|index| {
            json!({"addresses": [pods[index].1], "nodeName": hosts[index].name, "hints": hints[index]})
        })
    };
    let expect = |names: &str| {
        until(names.to_owned(), || {
            let responses = (0..20).map(|_| fetch(&client, "10.43.1.1:80").unwrap_or_default());
            let names: BTreeSet<String> =
                responses.map(|response| response.chars().take(3).collect()).collect();
            Vec::from_iter(names).join(" ")
        });
    };
    let by_zone = endpoints(["a", "b"].map(|zone| json!({"forZones": [{"name": zone}]})));
    lan.service_with_endpoints(json!({}), &by_zone);
    expect("one two");
    for (zone, names) in [("a", "one"), ("b", "two"), ("c", "one two")] {
        let labels = json!({"topology.kubernetes.io/zone": zone});
        let node = json!({"metadata": {"name": "node-1", "labels": labels},
            "spec": {"podCIDR": "10.42.1.0/24"},
            "status": {"addresses": [{"type": "InternalIP", "address": hosts[0].address}]}});
        lan.server.put(&nodes(), node);
        expect(names);
    }
    let by_node = endpoints(["node-1", "node-2"].map(|node| json!({"forNodes": [{"name": node}]})));
    lan.service_with_endpoints(json!({}), &by_node);
    expect("one");
    lan.service_with_endpoints(json!({}), &by_node[1..]);
    expect("two");
}

fn port(host_ip: Option<[u8; 4]>, protocol: &str) -> PortMapping {
    let host_ip = host_ip.map(std::net::IpAddr::from);
    PortMapping { host_ip, protocol: protocol.to_owned(), host_port: 54_323, pod_port: 8080 }
}

#[test]
fn host_port_is_shared_by_host_ip_and_protocol() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let mut host = lan.host(1);
    let outside = lan.outsider();
    let node = [192, 168, 7, 1];
    let (first, _) = host.pod("pod1", &[port(Some([127, 0, 0, 1]), "TCP")]);
    let (second, second_ip) = host.pod("pod2", &[port(Some(node), "TCP")]);
    let (third, _) = host.pod("pod3", &[port(Some(node), "UDP")]);
    serve(&first, "0.0.0.0:8080", "pod1");
    serve(&second, "0.0.0.0:8080", "pod2");
    serve_udp(&third, 8080, "pod3");
    let check = |host: &super::lan::Host| {
        // As in upstream's conformance test, connect from the node IP to the loopback address.
        let first = || fetch_from(&host.space, node.into(), "127.0.0.1:54323").ok();
        until(Some("pod1 to 192.168.7.1".to_owned()), first);
        assert_eq!(fetch(&host.space, "127.0.0.1:54323").unwrap(), "pod1 to 10.42.1.1");
        let to_second = || fetch(&host.space, "192.168.7.1:54323").ok();
        until(Some("pod2 to 192.168.7.1".to_owned()), to_second);
        until(Some("pod3".to_owned()), udp_client(&host.space, "192.168.7.1:54323"));
        assert_eq!(fetch(&outside, "192.168.7.1:54323").unwrap(), "pod2 to 192.168.7.200");
        until(Some("pod3".to_owned()), udp_client(&outside, "192.168.7.1:54323"));
        assert_eq!(fetch(&second, "192.168.7.1:54323").unwrap(), "pod2 to 10.42.1.1", "itself");
    };
    check(&host);
    host.stop();
    check(&host);
    host.start(&lan);
    check(&host);
    // Another pod takes over the host port, and an existing UDP flow follows.
    let waiting = udp_client(&outside, "192.168.7.1:54323");
    until(Some("pod3".to_owned()), &waiting);
    host.detach("pod3");
    host.detach("pod2");
    until(Some(std::io::ErrorKind::ConnectionRefused), || {
        fetch(&outside, "192.168.7.1:54323").err().map(|error| error.kind())
    });
    let (fourth, fourth_ip) = host.pod("pod4", &[port(None, "TCP"), port(None, "UDP")]);
    assert_ne!(fourth_ip, second_ip);
    serve(&fourth, "0.0.0.0:8080", "pod4");
    serve_udp(&fourth, 8080, "pod4");
    until(Some("pod4".to_owned()), &waiting);
    until(Some("pod4 to 192.168.7.200".to_owned()), || fetch(&outside, "192.168.7.1:54323").ok());
    assert!(
        fetch(&host.space, "127.0.0.1:54323").unwrap().starts_with("pod1"),
        "the specific host IP wins"
    );
}
