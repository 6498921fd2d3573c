//! NetworkPolicy with IPv6 and dual stack, and the source addresses that no policy names.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use clusterd::net::options::PodNetworkBackend;
use clusterd::net::uninstall;
use serde_json::json;
use socket2::{Domain, Socket, Type};

use super::{Pod, PolicyHosts, connects_for_a_tenant, expect, listen_on, selector};
use crate::net::lan::{Families, Lan, until};
use crate::net::namespace::{Namespace, command};

const LIST_TABLE: &str = "nft list table ip6 clusterd-policy";
const RECEIVE_TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

impl Pod {
    fn ipv6(&self) -> IpAddr {
        self.addresses.iter().copied().find(IpAddr::is_ipv6).unwrap()
    }

    fn tcp6(&self, port: u16) -> String {
        format!("tcp [{}]:{port}", self.ipv6())
    }
}

fn start_cluster(families: Families) -> Option<PolicyHosts> {
    Lan::with_families(PodNetworkBackend::Vxlan, families).map(PolicyHosts::on)
}

#[test]
fn selectors_match_both_families_and_blocks_only_their_own() {
    let Some(cluster) = start_cluster(Families::V4V6) else { return };
    let server = cluster.pod(0, "x/server");
    let near = cluster.pod(0, "x/near");
    let far = cluster.pod(1, "x/far");

    let except = [format!("{}/128", far.ipv6())];
    for (peer, allowed) in [
        (json!({"podSelector": selector("app", "far")}), "far4 far6"),
        (json!({"podSelector": selector("app", "near")}), "near4 near6"),
        (json!({"ipBlock": {"cidr": "0.0.0.0/0"}}), "near4 far4"),
        (json!({"ipBlock": {"cidr": "::/0", "except": except}}), "near6"),
    ] {
        let rule = json!({"from": [peer], "ports": [{"port": "http"}]});
        cluster.policy("server", "server", json!({"ingress": [rule]}));

        expect(&[
            (&near.space, server.tcp(80), allowed.contains("near4")),
            (&near.space, server.tcp6(80), allowed.contains("near6")),
            (&far.space, server.tcp(80), allowed.contains("far4")),
            (&far.space, server.tcp6(80), allowed.contains("far6")),
            (&near.space, server.tcp6(81), false),
            (&cluster.hosts[0].space, server.tcp6(81), true),
        ]);
    }
}

#[test]
fn an_ipv6_cluster_admits_dns_nodes_and_the_ingress_by_rule() {
    let Some(cluster) = start_cluster(Families::V6) else { return };
    let pod = cluster.pod(0, "x/pod");
    listen_on(&cluster.hosts[0].space, "[::]", &[81], &[]);

    let component = |app| json!({"namespaceSelector": {}, "podSelector": selector("k8s-app", app)});
    let admitting = json!({"ingress": [{"from": [component("clusterd-ingress")]}],
        "egress": [{"to": [component("kube-dns"), {"ipBlock": {"cidr": "fd00:7::/64"}}]}]});

    for (spec, is_allowed) in [(json!({"ingress": [], "egress": []}), false), (admitting, true)] {
        cluster.policy("pod", "pod", spec);

        expect(&[
            (&pod.space, "udp [fd00:43::a]:53".to_owned(), is_allowed),
            (&pod.space, "tcp [fd00:7::1]:81".to_owned(), is_allowed),
            (&pod.space, "tcp [fd00:43::a]:81".to_owned(), false),
            (&cluster.hosts[1].space, pod.tcp6(80), is_allowed),
        ]);
        until(is_allowed, || connects_for_a_tenant(&cluster, (pod.ipv6(), 80).into()));
    }
}

#[test]
fn ipv6_rules_precede_the_pod_and_survive_a_flush_and_a_reload_of_the_ruleset() {
    let Some(mut cluster) = start_cluster(Families::V6V4) else { return };
    let client = cluster.pod(1, "x/client");
    let rule =
        json!({"from": [{"ipBlock": {"cidr": "fd00:42::/56"}}], "ports": [{"port": "http"}]});
    cluster.policy("server", "server", json!({"ingress": [rule], "egress": [{}]}));

    let server = cluster.pod(0, "x/server");
    let rules = cluster.run(0, LIST_TABLE);
    assert!(rules.contains(&format!("{} : goto to-pod/", server.ipv6())), "{rules}");

    let cases = [(&client.space, server.tcp6(80), true), (&client.space, server.tcp6(81), false)];
    cluster.run(0, "nft flush table ip6 clusterd-policy");
    expect(&cases);

    cluster.hosts[0].stop();
    let saved = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&saved, rules).unwrap();
    cluster.run(0, "nft delete table ip6 clusterd-policy");
    cluster.run(0, &format!("nft -f {}", saved.path().display()));
    expect(&cases);

    cluster.hosts[0].space.run(|| uninstall().unwrap());
    assert_eq!(cluster.run(0, "nft list tables"), "");
}

#[test]
fn an_isolated_pod_finds_neighbours_and_sends_errors_and_its_flows_end_with_it() {
    let Some(cluster) = start_cluster(Families::V4V6) else { return };
    let rule = json!({"ports": [{"protocol": "UDP"}]});
    cluster.policy("server", "server", json!({"ingress": [rule], "egress": []}));
    let server = cluster.pod(0, "x/server");
    let client = cluster.pod(0, "x/client");

    server.space.run(|| command("ip -6 neighbour flush dev eth0 nud permanent"));
    expect(&[(&client.space, format!("udp [{}]:80", server.ipv6()), true)]);

    let socket = bind(&client.space, "[::]:0");
    socket.connect((server.ipv6(), 9)).unwrap();
    socket.send(b"!").unwrap();
    assert_eq!(socket.recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionRefused);

    let has_flows = || {
        let flows = cluster.run(0, "cat /proc/thread-self/net/nf_conntrack");
        flows.split([' ', '=']).any(|word| word.parse::<IpAddr>() == Ok(server.ipv6()))
    };
    cluster.hosts[0].space.run(|| {
        std::fs::write("/proc/sys/net/netfilter/nf_conntrack_udp_timeout", "3600").unwrap();
    });
    socket.send(b"!").unwrap();
    until(true, has_flows);

    cluster.hosts[0].detach("x-server");
    until(false, has_flows);
}

fn bind(space: &Namespace, address: &'static str) -> UdpSocket {
    let socket = space.run(move || UdpSocket::bind(address).unwrap());
    socket.set_read_timeout(RECEIVE_TIMEOUT).unwrap();
    socket
}

/// Sends a datagram to port 9000 through the pod's interface.
fn send(pod: &Pod, source: IpAddr, destination: &str) {
    let destination = SocketAddr::new(destination.parse().unwrap(), 9000);
    pod.space.run(move || {
        let domain = socket2::Domain::for_address(destination);
        let socket = socket2::Socket::new(domain, socket2::Type::DGRAM, None).unwrap();
        socket.bind_device(Some(b"eth0")).unwrap();
        socket.set_broadcast(true).unwrap();
        socket.bind(&SocketAddr::new(source, 0).into()).unwrap();
        socket.send_to(b"!", &destination.into()).unwrap();
    });
}

#[test]
fn no_other_source_address_takes_an_isolated_pod_to_its_node() {
    for (families, node) in
        [(Families::V4V6, "fd00:7::1"), (Families::V6, "fd00:7::1"), (Families::V4, "192.168.7.1")]
    {
        let Some(cluster) = start_cluster(families) else { return };
        cluster.policy("isolated", "isolated", json!({"egress": []}));
        let isolated = cluster.pod(0, "x/isolated");
        let free = cluster.pod(0, "x/free");
        let receiver = bind(&cluster.hosts[0].space, "[::]:9000");

        isolated.space.run(|| {
            std::fs::write("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", "0").unwrap();
            command("ip -4 address flush dev eth0");
        });
        send(&isolated, [0_u8; 4].into(), "255.255.255.255");

        let allowed = *free.addresses.last().unwrap();
        let others = ["fe80::99", "fd00:99::1"].map(|text| text.parse::<IpAddr>().unwrap());
        for source in others.into_iter().chain([allowed]).filter(IpAddr::is_ipv6) {
            isolated.space.run(move || command(&format!("ip address add {source} dev eth0 nodad")));
            send(&isolated, source, "ff02::1");
            if allowed.is_ipv6() {
                send(&isolated, source, node);
            }
        }

        // The length tells this datagram from the others.
        let sender = bind(&free.space, if allowed.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" });
        sender.send_to(b"last", (node, 9000)).unwrap();
        let (length, source) = receiver.recv_from(&mut [0; 4]).unwrap();
        assert_eq!(length, 4, "a datagram from {source} has reached {node}");
    }
}

fn connects_as_a_route(space: &Namespace, address: SocketAddr) -> bool {
    space.run(move || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None).unwrap();
        match address {
            SocketAddr::V4(_) => socket.set_ttl_v4(255).unwrap(),
            SocketAddr::V6(_) => socket.set_unicast_hops_v6(255).unwrap(),
        }
        socket.connect_timeout(&address.into(), Duration::from_millis(300)).is_ok()
    })
}

#[test]
fn admitting_the_own_routes_admits_nothing_else_of_another_node() {
    let Some(cluster) = start_cluster(Families::V4V6) else { return };
    let server = cluster.pod(1, "x/server");
    let near = cluster.pod(1, "y/near");
    let far = cluster.pod(0, "y/far");
    let other_node = &cluster.hosts[0].space;

    // The other node masquerades this to its own address.
    cluster.lan.service(json!({}), &[(server.ipv4(), &cluster.hosts[1])]);
    let node_port: SocketAddr = "192.168.7.1:30080".parse().unwrap();
    until(true, || connects_as_a_route(&cluster.hosts[1].space, node_port));

    let routes =
        json!({"namespaceSelector": {}, "podSelector": selector("k8s-app", "clusterd-routes")});
    cluster.policy("server", "server", json!({"ingress": [{"from": [routes]}]}));
    expect(&[(other_node, server.tcp(80), false), (other_node, server.tcp6(80), false)]);

    for address in server.addresses.iter().map(|ip| SocketAddr::new(*ip, 80)) {
        until(true, || connects_as_a_route(other_node, address));
        assert!(!connects_for_a_tenant(&cluster, address));
        assert!(!connects_as_a_route(&near.space, address));
        assert!(!connects_as_a_route(&far.space, address));
    }
    assert!(!connects_as_a_route(&cluster.hosts[1].space, node_port));
}
