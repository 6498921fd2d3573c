//! The connections of a confined namespace, and the hop limit by which an ingress recognizes pods. Every
//! target is a mock in the test's own network namespaces, which have no route out.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use clusterd::net::options::PodNetworkBackend;
use clusterd::object::Value;
use clusterd::reconcile::Object;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use serde_json::json;
use socket2::SockRef;

use super::{Case, DNS, Pod, PolicyHosts, SERVICE, TABLE, expect, listen, listen_on};
use crate::net::lan::{Families, Lan, until};
use crate::net::namespace::Namespace;

const OUTSIDE: &str = "tcp 192.168.7.200:80";
/// The hop limit that marks a connection as a pod's.
const MARKED: u32 = 160;

impl PolicyHosts {
    /// Confines the namespace x.
    fn confine(&self, allowed: &str) {
        let metadata = json!({"name": "x", "labels": {"clusterd.io/confined": "true"},
            "annotations": {"clusterd.io/confined-allow": allowed}});
        self.lan.server.put(&core::Namespace::gvr(), json!({"metadata": metadata}));
    }

    /// Lists one endpoint for the Service "NAMESPACE/NAME".
    fn put_endpoint(&self, service: &str, endpoint: Value, port: u16) {
        let (namespace, name) = service.split_once('/').unwrap();
        let labels = json!({"kubernetes.io/service-name": name});
        let slice = json!({"metadata": {"namespace": namespace, "name": name, "labels": labels},
            "addressType": "IPv4", "ports": [{"port": port}], "endpoints": [endpoint]});
        self.lan.server.put(&EndpointSlice::gvr(), slice);
    }
}

fn from<'a>(pod: &'a Pod, targets: &[impl ToString], is_allowed: bool) -> Vec<Case<'a>> {
    targets.iter().map(|target| (&pod.space, target.to_string(), is_allowed)).collect()
}

#[test]
fn a_confined_pod_reaches_only_its_own_and_the_allowed_pods() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let [client, own_near, near] = ["x/client", "x/near", "y/near"].map(|key| cluster.pod(0, key));
    let [own_far, far] = ["x/far", "y/far"].map(|key| cluster.pod(1, key));
    let external = json!({"externalIPs": ["192.168.7.150"]});
    cluster.lan.service(external, &[(far.ipv4(), &cluster.hosts[1])]);

    let own = [own_near.tcp(80), own_far.tcp(80), own_far.udp(80), format!("udp {DNS}")];
    let mut foreign = vec![near.tcp(80), far.tcp(80), far.udp(80), format!("tcp {SERVICE}:80")];
    foreign.extend(["tcp 192.168.7.1:30080", "tcp 192.168.7.150:80"].map(String::from));
    let expect_targets = |reaches_own: bool, reaches_foreign: bool| {
        let mut cases = from(&client, &own, reaches_own);
        cases.extend(from(&client, &foreign, reaches_foreign));
        cases.push((&far.space, client.tcp(80), true));
        expect(&cases);
    };
    expect_targets(true, true);
    assert!(!cluster.has_table(0));

    cluster.confine("");
    expect_targets(true, false);
    expect(&from(&client, &["tcp 192.168.7.2:30080"], false));

    cluster.policy("client", "client", json!({"egress": []}));
    expect_targets(false, false);
    cluster.policy("client", "client", json!({"egress": [{}]}));
    expect_targets(true, false);
    cluster.confine("namespace/y");
    expect_targets(true, true);

    cluster.delete(&NetworkPolicy::gvr(), "client");
    cluster.label_namespace("x", json!({}));
    until([false, false], || [0, 1].map(|host| cluster.has_table(host)));
}

/// Gives the first host a network as Docker would, with a container that publishes its port 80 as 8080.
fn add_container(cluster: &PolicyHosts) -> Namespace {
    let container = Namespace::new().unwrap();
    let link =
        format!("ip link add docker0 type veth peer name eth0 netns {}", container.thread_id());
    for line in [
        link.as_str(),
        "ip address add 172.17.0.1/16 dev docker0",
        "ip link set docker0 up",
        "nft add table ip mock",
        "nft add chain ip mock publish { type nat hook prerouting priority dstnat ; }",
        "nft add rule ip mock publish fib daddr type local tcp dport 8080 dnat to 172.17.0.2:80",
    ] {
        cluster.run(0, line);
    }

    container.command("ip address add 172.17.0.2/16 dev eth0");
    container.command("ip link set eth0 up");
    listen(&container, &[80], &[]);
    container
}

#[test]
fn a_confined_pod_reaches_only_the_api_and_the_ingress_of_the_hosts() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let client = cluster.pod(0, "x/client");
    cluster.hosts.iter().for_each(|host| listen(&host.space, &[80, 81, 6443], &[81]));
    cluster.put_endpoint("default/kubernetes", json!({"addresses": ["192.168.7.1"]}), 6443);
    let ingress = json!({"addresses": ["10.42.2.1"], "nodeName": "node-2"});
    cluster.put_endpoint("kube-system/clusterd-ingress", ingress, 80);

    let outsider = cluster.lan.outsider();
    listen(&outsider, &[80], &[]);
    outsider.command("ip address add 169.254.7.200/32 dev up0");
    cluster.run(0, "ip route add 169.254.7.200/32 via 192.168.7.200");
    let _container = add_container(&cluster);
    cluster.run(1, "ip address add 192.168.7.102/24 dev up0");

    let open = [OUTSIDE, "tcp 192.168.7.1:6443", "tcp 192.168.7.102:80", "tcp 10.42.2.1:80"];
    let this_host = ["tcp 192.168.7.1:80", "udp 192.168.7.1:81", "tcp 10.43.0.10:81"];
    let other_host = ["tcp 192.168.7.2:6443", "tcp 192.168.7.102:81", "tcp 10.42.2.1:81"];
    let others = ["tcp 172.17.0.2:80", "tcp 192.168.7.1:8080", "tcp 169.254.7.200:80"];
    let closed = [this_host, other_host, others].concat();
    // No pod reaches the container's own address.
    let usual = [&this_host[..], &other_host, &others[1..]].concat();
    expect(&[from(&client, &open, true), from(&client, &usual, true)].concat());
    expect(&from(&client, &others[..1], false));

    cluster.confine("");
    expect(&[from(&client, &open, true), from(&client, &closed, false)].concat());

    // An address that a host gets later is closed too.
    cluster.run(1, "ip address add 192.168.7.103/24 dev up0");
    let added = ["tcp 192.168.7.103:80", "tcp 192.168.7.103:81"];
    expect(&[from(&client, &added[..1], true), from(&client, &added[1..], false)].concat());

    cluster.confine("192.168.7.1:81,192.168.7.1:8080,169.254.7.0/24");
    let allowed = ["udp 192.168.7.1:81", "tcp 192.168.7.1:8080", "tcp 169.254.7.200:80"];
    let closed = ["tcp 192.168.7.1:80", "tcp 192.168.7.2:81", "tcp 172.17.0.2:80"];
    expect(&[from(&client, &allowed, true), from(&client, &closed, false)].concat());
}

#[test]
fn confinement_holds_from_the_start_of_a_pod_and_without_the_process() {
    let Some(lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V4V6) else { return };
    let mut cluster = PolicyHosts::on(lan);
    let [own, foreign] = ["x/far", "y/far"].map(|key| cluster.pod(1, key));
    let outsider = cluster.lan.outsider();
    listen_on(&outsider, "[::]", &[80], &[]);
    cluster.hosts.iter().for_each(|host| listen_on(&host.space, "[::]", &[81, 82], &[]));
    cluster.run(1, "ip address add fd00:7::102/64 dev up0 nodad");

    cluster.confine("[fd00:7::2]:82");
    let client = cluster.pod(0, "x/client");
    let list = format!("nft list table {TABLE}");
    assert!(cluster.run(0, &list).contains(&format!("goto from-pod/{}", client.ipv4())));

    let in_ipv6 = |pod: &Pod| format!("tcp {}", SocketAddr::new(pod.addresses[1], 80));
    let open = [OUTSIDE, "tcp [fd00:7::2]:82", "udp [fd00:43::a]:53"];
    let hosts = ["tcp [fd00:7::1]:81", "tcp [fd00:7::2]:81", "tcp [fd00:7::102]:81"];
    let mut cases = [from(&client, &open, true), from(&client, &hosts, false)].concat();
    cases.extend(from(&client, &[own.tcp(80), in_ipv6(&own)], true));
    cases.extend(from(&client, &[foreign.tcp(80), in_ipv6(&foreign)], false));
    expect(&cases);
    cluster.run(0, "nft flush ruleset");
    expect(&cases);

    // DNS is part of the process. The rules must also load again from what nft prints.
    cases.retain(|case| !case.1.starts_with("udp"));
    cluster.hosts[0].stop();
    for table in [TABLE, "ip6 clusterd-policy"] {
        let saved = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&saved, cluster.run(0, &format!("nft list table {table}"))).unwrap();
        cluster.run(0, &format!("nft delete table {table}"));
        cluster.run(0, &format!("nft -f {}", saved.path().display()));
    }
    expect(&cases);

    cluster.hosts[0].start(&cluster.lan);
    assert!(cluster.has_table(0));
    cluster.report_pods(0);
    expect(&cases);
}

/// Connects to a listener, and returns the hop limit with which the connection arrived.
fn hop_limit(client: &Namespace, listener: &TcpListener) -> u32 {
    let address = listener.local_addr().unwrap();
    let _connection = client.run(move || TcpStream::connect(address).unwrap());

    let (accepted, _) = listener.accept().unwrap();
    match address.ip() {
        IpAddr::V4(_) => SockRef::from(&accepted).multicast_ttl_v4().unwrap(),
        IpAddr::V6(_) => SockRef::from(&accepted).multicast_hops_v6().unwrap(),
    }
}

#[test]
fn another_host_can_tell_a_pod_from_its_node_while_an_allow_list_needs_that() {
    let Some(lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V4V6) else { return };
    let cluster = PolicyHosts::on(lan);
    let [tenant, other] = ["x/client", "y/client"].map(|key| cluster.pod(0, key));
    let listeners = ["192.168.7.2:80", "[fd00:7::2]:80"]
        .map(|address| cluster.hosts[1].space.run(move || TcpListener::bind(address).unwrap()));
    let expect_marked = |expected: [bool; 3]| {
        for listener in &listeners {
            let clients = [&tenant.space, &other.space, &cluster.hosts[0].space];
            until(expected, || clients.map(|client| hop_limit(client, listener) == MARKED));
        }
    };

    let put_site = |annotations| {
        let site = json!({"namespace": "y", "name": "site", "annotations": annotations});
        cluster.lan.server.put(&Ingress::gvr(), json!({"metadata": site}));
    };
    expect_marked([false, false, false]);

    cluster.confine("192.168.7.2,fd00:7::2");
    expect_marked([true, false, false]);

    put_site(json!({"nginx.ingress.kubernetes.io/allowlist-source-range": "192.168.7.0/24"}));
    expect_marked([true, true, false]);

    cluster.label_namespace("x", json!({}));
    put_site(json!({}));
    until(false, || cluster.has_table(0));
}
