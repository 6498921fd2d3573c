//! Tests of what is specific to IPVS mode. They need a kernel with IPVS, so they are ignored by default.
//! `scripts/vm-test ipvs-tests` runs them, and the Service tests of `net` in IPVS mode.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use clusterd::net::netlink::{HEADER, Message, attrs};
use clusterd::net::options::IpvsScheduler;
use clusterd::net::options::PodNetworkBackend;
use clusterd::net::{inventory, uninstall};
use clusterd::reconcile::ObjectKey;
use serde_json::json;

use crate::net::lan::{Families, Lan, until};
use crate::net::namespace::{Namespace, command};
use crate::net::podnet::{Host, fetch, serve};
use crate::net::proxy::{Node, assert_open, assert_refused, connect, state};
use crate::net::proxy_ipv6::{Pod, put_service, wait_for};

const SERVICE: &str = "10.43.1.1:80";

/// A node with three endpoints and a client.
struct IpvsNode {
    node: Node,
    endpoints: Vec<Ipv4Addr>,
    client: Namespace,
    _pods: Vec<Namespace>,
}

impl IpvsNode {
    fn new(scheduler: Option<IpvsScheduler>) -> Self {
        let host = Host::new().unwrap();
        let (pods, endpoints): (Vec<_>, Vec<_>) =
            ["a", "b", "c"].map(|name| host.pod(name)).into_iter().unzip();
        pods.iter().zip(["a", "b", "c"]).for_each(|(pod, name)| serve(pod, "0.0.0.0:8080", name));
        let (client, proxy) = (host.pod("client").0, Node::open_in_mode(&host, scheduler));
        Self { node: Node { host, proxy }, endpoints, client, _pods: pods }
    }

    fn restart(&mut self, scheduler: Option<IpvsScheduler>) {
        self.node.proxy = Node::open_in_mode(&self.node.host, scheduler);
    }

    fn sync(&self) {
        self.node.set(json!({}), &self.endpoints);
    }

    fn resync(&self) {
        self.node.proxy.lock().request_resync();
        self.node.sync(Vec::new()).unwrap();
    }

    /// Returns the sorted names of the endpoints that serve `count` connections.
    fn responders(&self, count: usize) -> String {
        let name = |_| fetch(&self.client, SERVICE).unwrap().chars().next().unwrap();
        let mut names: Vec<char> = (0..count).map(name).collect();
        names.sort_unstable();
        names.into_iter().collect()
    }

    fn tcp_services(&self) -> Vec<String> {
        tcp_services(&self.node.host.space)
    }
}

/// Lists the TCP virtual services as "address:port scheduler endpoint=weight...".
fn tcp_services(space: &Namespace) -> Vec<String> {
    let text = space.run(|| {
        // Between two reads, the kernel skips entries if other namespaces have virtual services.
        let mut file = std::fs::File::open("/proc/thread-self/net/ip_vs").unwrap();
        let mut page = [0; 4096];
        let length = file.read(&mut page).unwrap();
        String::from_utf8_lossy(&page[..length]).into_owned()
    });
    let decode = |hex: &str| {
        let (address, port) = hex.split_once(':').unwrap();
        let number = |hex| u32::from_str_radix(hex, 16).unwrap();
        (Ipv4Addr::from(number(address)), number(port))
    };
    let mut services: Vec<(&str, String, BTreeSet<String>)> = Vec::new();
    for line in text.lines().skip(3) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (address, port) = decode(words[1]);
        if words[0] == "->" {
            services.last_mut().unwrap().2.insert(format!(" {address}={}", words[3]));
        } else {
            services.push((words[0], format!("{address}:{port} {}", words[2]), BTreeSet::new()));
        }
    }
    let tcp = services.into_iter().filter(|(protocol, ..)| *protocol == "TCP");
    let mut lines: Vec<_> = tcp.map(|(_, head, rest)| head + &String::from_iter(rest)).collect();
    lines.sort();
    lines
}

/// Sends an IPVS command about a TCP virtual service, as ipvsadm would.
fn change_virtual_service(space: &Namespace, command: u8, address: [u8; 4], port: u16) {
    space.run(move || {
        let socket = netlink_sys::Socket::new(netlink_sys::protocols::NETLINK_GENERIC).unwrap();
        let exchange = |message: Message| {
            socket.send(&message.finish(1), 0).unwrap();
            socket.recv_from_full().unwrap().0.split_off(HEADER)
        };
        let mut get_family = Message::new(0x10, 1, &[3, 1, 0, 0]);
        get_family.text(2, "IPVS");
        let reply = exchange(get_family);
        let family = attrs(&reply[4..]).find(|attr| attr.kind == 1).unwrap().value;
        let family = u16::from_ne_bytes(family.try_into().unwrap());
        let mut request = Message::new(family, 5, &[command, 1, 0, 0]);
        request.nest(1, |service| {
            service.attr(1, &2_u16.to_ne_bytes()).attr(2, &6_u16.to_ne_bytes()).attr(3, &address);
            service.attr(4, &port.to_be_bytes()).text(6, "wlc").attr(7, &[0; 8]);
            service.attr(8, &[0; 4]).attr(9, &[0xff; 4]);
        });
        assert_eq!(exchange(request)[..4], [0; 4], "the errno");
    });
}

const ADD_SERVICE: u8 = 1;
const DELETE_SERVICE: u8 = 3;

#[test]
#[ignore = "needs IPVS"]
fn each_scheduler_selects_endpoints_in_its_own_way() {
    let mut cluster = IpvsNode::new(Some(IpvsScheduler::Rr));
    for (scheduler, name) in [(IpvsScheduler::Rr, "rr"), (IpvsScheduler::Wrr, "wrr")] {
        cluster.restart(Some(scheduler));
        cluster.sync();
        let expected = format!("{SERVICE} {name} 10.42.0.2=1 10.42.0.3=1 10.42.0.4=1");
        assert_eq!(cluster.tcp_services(), [expected]);
        assert_eq!(cluster.responders(9), "aaabbbccc");
    }
    cluster.restart(Some(IpvsScheduler::Sh));
    cluster.sync();
    let chosen = cluster.responders(1);
    assert_eq!(cluster.responders(9), chosen.repeat(9));
    // The client moves on, although its endpoint remains in IPVS to drain.
    let removed = cluster.endpoints.remove("abc".find(&chosen).unwrap());
    cluster.sync();
    assert!(cluster.tcp_services()[0].contains(&format!("{removed}=0")));
    assert!(!cluster.responders(3).contains(&chosen));

    // With `lc`, an endpoint with an open connection gets no more.
    let (pod, busy) = cluster.node.host.pod("busy");
    let listener = pod.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    cluster.restart(Some(IpvsScheduler::Lc));
    cluster.node.set(json!({}), &[busy]);
    let mut connection = connect(&cluster.client, SERVICE, &listener);
    assert_open(&mut connection);
    cluster.node.set(json!({}), &[busy, removed]);
    assert_eq!(cluster.responders(6), chosen.repeat(6));
}

#[test]
#[ignore = "needs IPVS"]
fn removed_endpoint_is_deleted_when_its_last_connection_ends() {
    let mut lan = Lan::new(PodNetworkBackend::Vxlan).unwrap();
    lan.ipvs = Some(IpvsScheduler::Rr);
    let mut host = lan.host(1);
    let (client, _) = host.pod("client", &[]);
    let (pod, busy) = host.pod("busy", &[]);
    let listener = pod.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    let set = |endpoint: Ipv4Addr| {
        lan.service_with_endpoints(
            json!({"type": "ClusterIP"}),
            &[json!({"addresses": [endpoint]})],
        );
    };
    let expected = |endpoints: &str| vec![format!("{SERVICE} rr {endpoints}")];
    set(busy);
    until(expected("10.42.1.3=1"), || tcp_services(&host.space));
    // nftables is updated just after IPVS.
    until(true, || {
        host.space.run(|| command("nft list map ip clusterd services")).contains("10.43.1.1")
    });
    let mut connection = connect(&client, SERVICE, &listener);
    set([10, 42, 1, 8].into());
    until(expected("10.42.1.3=0 10.42.1.8=1"), || tcp_services(&host.space));
    set([10, 42, 1, 9].into());
    until(expected("10.42.1.3=0 10.42.1.9=1"), || tcp_services(&host.space));
    host.stop();
    host.start(&lan);
    assert_open(&mut connection);
    // After a reset, IPVS forgets a connection sooner than after a regular close.
    rustix::net::sockopt::set_socket_linger(&connection[0], Some(Duration::ZERO)).unwrap();
    drop(connection);
    until(expected("10.42.1.9=1"), || tcp_services(&host.space));
}

#[test]
#[ignore = "needs IPVS"]
fn changing_the_mode_keeps_services_and_leaves_nothing() {
    let mut cluster = IpvsNode::new(None);
    let list = |cluster: &IpvsNode, what: &str| {
        let line = format!("nft --terse list {what}");
        let text = cluster.node.host.space.run(move || command(&line));
        text.lines().map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let (pod, address) = cluster.node.host.pod("server");
    let listener = pod.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    cluster.node.set(json!({}), &[address]);
    let mut through_dnat = connect(&cluster.client, SERVICE, &listener);
    cluster.sync();
    let rules = list(&cluster, "ruleset");

    cluster.restart(Some(IpvsScheduler::Rr));
    assert_eq!(cluster.responders(3).len(), 3, "before the first sync");
    cluster.node.set(json!({}), &[address]);
    let mut through_ipvs = connect(&cluster.client, SERVICE, &listener);
    cluster.sync();
    assert_eq!(cluster.responders(6), "aabbcc");
    assert!(!cluster.node.rules().contains(". 8080"), "nftables has no endpoints");
    assert_open(&mut through_dnat);

    cluster.restart(None);
    assert_eq!(cluster.responders(6), "aabbcc", "before the first sync");
    assert_open(&mut through_ipvs);
    cluster.sync();
    assert_eq!(cluster.responders(3).len(), 3);
    assert_eq!((cluster.tcp_services(), list(&cluster, "ruleset")), (Vec::new(), rules));
    assert_open(&mut through_dnat);
    assert_reset(through_ipvs);
}

/// Asserts that the client learns that its connection has ended, and does not wait for a timeout.
fn assert_reset([mut client, _server]: [std::net::TcpStream; 2]) {
    client.write_all(b"!").unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "needs IPVS"]
fn virtual_services_of_other_programs_are_left_alone() {
    let mut cluster = IpvsNode::new(Some(IpvsScheduler::Rr));
    change_virtual_service(&cluster.node.host.space, ADD_SERVICE, [10, 43, 1, 1], 80);
    change_virtual_service(&cluster.node.host.space, ADD_SERVICE, [10, 42, 0, 1], 30_999);
    let foreign = cluster.tcp_services();
    // The Service's TCP port is taken in IPVS, so nftables serves it.
    cluster.sync();
    cluster.resync();
    assert_eq!((cluster.responders(3).len(), cluster.tcp_services()), (3, foreign.clone()));
    let listed = cluster.node.host.space.run(|| inventory().unwrap());
    assert!(listed.contains(&"1 IPVS virtual services".to_owned()), "the UDP port: {listed:?}");
    cluster.node.sync(vec![(ObjectKey::new("default", "web"), None)]).unwrap();
    assert_eq!(cluster.tcp_services(), foreign);
    for scheduler in [None, Some(IpvsScheduler::Lc)] {
        cluster.restart(scheduler);
        cluster.node.set(json!({"type": "NodePort"}), &cluster.endpoints);
    }
    assert_eq!(cluster.tcp_services().len(), 3);
    cluster.node.host.space.run(|| uninstall().unwrap());
    assert_eq!(cluster.tcp_services(), foreign);
    assert_eq!(cluster.node.host.space.run(|| inventory().unwrap()), Vec::<String>::new());
}

#[test]
#[ignore = "needs IPVS"]
fn resync_restores_virtual_services_and_follows_the_node_addresses() {
    let cluster = IpvsNode::new(Some(IpvsScheduler::Rr));
    let host = &cluster.node.host.space;
    serve(host, "0.0.0.0:80", "not the Service");
    cluster.node.set(json!({"type": "NodePort"}), &cluster.endpoints);
    let services = cluster.tcp_services();
    change_virtual_service(host, DELETE_SERVICE, [10, 43, 1, 1], 80);
    assert_refused(fetch(&cluster.client, SERVICE));
    assert_refused(fetch(host, SERVICE));
    host.run(|| command("ip address add 192.168.7.1/32 dev lo"));
    assert!(fetch(&cluster.client, "192.168.7.1:30080").is_ok(), "through DNAT");
    cluster.resync();
    assert_eq!(cluster.responders(3), "abc");
    assert!(cluster.tcp_services()[2].starts_with("192.168.7.1:30080 rr 10.42.0.2=1"));
    host.run(|| command("ip address del 192.168.7.1/32 dev lo"));
    cluster.resync();
    assert_eq!(cluster.tcp_services(), services);
    assert!(!cluster.node.rules().contains("192.168.7.1"));
}

#[test]
#[ignore = "needs IPVS"]
fn restart_removes_the_services_that_were_deleted_meanwhile() {
    let mut cluster = IpvsNode::new(Some(IpvsScheduler::Rr));
    // Enough for a listing of several netlink datagrams.
    let services = (1..=150).map(|last: u8| {
        let service = state(json!({"clusterIP": format!("10.43.1.{last}")}), &cluster.endpoints);
        (ObjectKey::new("default", last.to_string()), Some(service))
    });
    cluster.node.sync(services.collect()).unwrap();
    let listed = cluster.node.host.space.run(|| inventory().unwrap());
    assert!(listed.contains(&"300 IPVS virtual services".to_owned()), "{listed:?}");
    cluster.restart(Some(IpvsScheduler::Rr));
    assert_eq!(cluster.responders(3), "abc", "before the first sync");
    cluster.sync();
    assert_eq!((cluster.tcp_services().len(), cluster.responders(3)), (1, "abc".to_owned()));
    assert_refused(fetch(&cluster.client, "10.43.1.2:80"));
}

#[test]
#[ignore = "needs IPVS"]
fn each_family_has_its_own_virtual_services() {
    let mut lan = Lan::with_families(PodNetworkBackend::Vxlan, Families::V4V6).unwrap();
    lan.ipvs = Some(IpvsScheduler::Rr);
    let mut host = lan.host(1);
    let [a, b, client] = ["a", "b", "client"].map(|name| Pod::start(&host, name));

    put_service(&lan, json!({"spec": {"type": "ClusterIP"}}), &[&a, &b]);
    host.stop();
    host.start(&lan);
    for to in [SERVICE, "[fd00:43::101]:80"] {
        let names: String = (0..8).map(|_| fetch(&client.space, to).unwrap().remove(0)).collect();
        assert!(names == "abababab" || names == "babababa", "{to}: {names}");
    }

    let listed = host.space.run(|| inventory().unwrap());
    assert!(listed.contains(&"4 IPVS virtual services".to_owned()), "{listed:?}");
    let rules = host.space.run(|| command("nft list ruleset"));
    assert!(!rules.contains(". 8080"), "nftables has no endpoints: {rules}");

    lan.ipvs = None;
    host.stop();
    host.start(&lan);
    assert!(!host.space.run(|| inventory().unwrap()).concat().contains("IPVS"));
    wait_for(&client.space, "[fd00:43::101]:80", "a to fd00:42:0:1::4");
}
