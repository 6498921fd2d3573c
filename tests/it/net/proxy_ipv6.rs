//! Tests of the service proxy in IPv6 and dual-stack clusters, with real TCP and UDP traffic.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use clusterd::interfaces::node::PortMapping;
use clusterd::net::options::PodNetworkBackend;
use clusterd::net::{inventory, uninstall};
use clusterd::object::Gvr;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use super::lan::{Families, Host, Lan, nodes, until};
use super::namespace::{Namespace, command};
use super::podnet::{fetch, serve};
use super::proxy::{assert_open, assert_refused, connect};
use super::services::{answer_udp, health, udp_client};
use super::uses_ipvs;

const SERVICE: &str = "[fd00:43::101]:80";
const NODE_PORT: &str = "[fd00:7::1]:30080";

/// A pod that answers with its name on the target ports of [`put_service`].
pub struct Pod {
    pub space: Namespace,
    addresses: Vec<IpAddr>,
    node: String,
}

impl Pod {
    pub fn start(host: &Host, name: &'static str) -> Self {
        let pod = Self::without_servers(host, name);
        serve(&pod.space, "[::]:8080", name);
        answer_udp(pod.space.run(|| UdpSocket::bind("[::]:5353").unwrap()), name);
        pod
    }

    fn without_servers(host: &Host, name: &str) -> Self {
        let (space, addresses) = host.pod_ips(name, &[]);
        Self { space, addresses, node: host.name.clone() }
    }
}

/// Writes the dual-stack Service `web` with these changes to its sections, and a slice for each family.
pub fn put_service(lan: &Lan, changes: Value, pods: &[&Pod]) {
    for family in ["IPv4", "IPv6"] {
        let mut endpoints = Vec::new();
        for pod in pods {
            let address = pod.addresses.iter().find(|ip| ip.is_ipv6() == (family == "IPv6"));
            endpoints.extend(address.map(|ip| json!({"addresses": [ip], "nodeName": pod.node})));
        }
        put_slice(lan, family, &endpoints);
    }

    let mut service = json!({"metadata": {"name": "web", "namespace": "default"},
        "spec": {"clusterIPs": ["10.43.1.1", "fd00:43::101"], "type": "NodePort", "ports": [
            {"name": "http", "port": 80, "nodePort": 30080},
            {"name": "dns", "port": 53, "nodePort": 30053, "protocol": "UDP"}]}});
    for (section, fields) in changes.as_object().unwrap() {
        for (field, value) in fields.as_object().unwrap() {
            service[section][field] = value.clone();
        }
    }
    lan.server.put(&Gvr::new("", "v1", "services"), service);
}

fn put_slice(lan: &Lan, family: &str, endpoints: &[Value]) {
    let metadata = json!({"name": family.to_lowercase(), "namespace": "default",
        "labels": {"kubernetes.io/service-name": "web"}});
    let slice = json!({"metadata": metadata, "addressType": family, "endpoints": endpoints,
        "ports": [{"name": "http", "port": 8080}, {"name": "dns", "port": 5353, "protocol": "UDP"}]});
    lan.server.put(&Gvr::new("discovery.k8s.io", "v1", "endpointslices"), slice);
}

pub fn wait_for(client: &Namespace, to: &str, response: &str) {
    until(Ok(response.to_owned()), || fetch(client, to).map_err(|error| format!("{to}: {error}")));
}

fn wait_for_refusal(client: &Namespace, to: &str) {
    until(Err(ErrorKind::ConnectionRefused), || fetch(client, to).map_err(|error| error.kind()));
}

fn assert_dropped(client: &Namespace, to: &str) {
    let to: SocketAddr = to.parse().unwrap();
    let result = client.run(move || TcpStream::connect_timeout(&to, Duration::from_millis(200)));
    assert_eq!(result.unwrap_err().kind(), ErrorKind::TimedOut, "{to}");
}

fn run(space: &Namespace, line: &str) -> String {
    let line = line.to_owned();
    space.run(move || command(&line))
}

fn lan(families: Families) -> Option<Lan> {
    Lan::with_families(PodNetworkBackend::Vxlan, families)
}

/// Afterwards, the host's rules match all objects.
fn restart(host: &mut Host, lan: &Lan) {
    host.stop();
    host.start(lan);
}

/// Stops the host's network, and replaces its rules by what nft makes of its own listing.
fn reload_ruleset(host: &mut Host) {
    host.stop();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, run(&host.space, "nft list ruleset")).unwrap();

    run(&host.space, "nft flush ruleset");
    run(&host.space, &format!("nft -f {}", file.path().display()));
}

/// Replaces an endpoint while its successor starts UDP flows to the Service. `change` must call its last
/// argument, which writes the new endpoint.
fn assert_first_flow_is_masqueraded(change: impl Fn(&mut Host, &Lan, &dyn Fn())) {
    let Some(lan) = lan(Families::V6) else { return };
    let mut host = lan.host(1);
    let old = Pod::start(&host, "old");
    let new = Pod::start(&host, "new");

    // IPVS changes these after the cluster IP, which leaves time for a flow to start during the sync.
    let addresses: Vec<String> = (1..=60).map(|number| format!("fd00:88::{number}")).collect();
    let service = json!({"spec": {"externalIPs": addresses}});
    let new_flow = || udp_client(&new.space, "[fd00:43::101]:53");

    for _ in 0..3 {
        put_service(&lan, service.clone(), &[&old]);
        until(Some("old".to_owned()), || new_flow()());

        let first = std::thread::scope(|scope| {
            let client = scope.spawn(|| {
                let mut flows = std::iter::repeat_with(new_flow).take(100_000);
                flows.find(|flow| flow().as_deref() != Some("old")).unwrap()
            });
            change(&mut host, &lan, &|| put_service(&lan, service.clone(), &[&new]));
            client.join().unwrap()
        });

        // A pod gets its own packets only if they are masqueraded.
        until(Some("new".to_owned()), first);
    }
}

#[test]
fn the_first_flow_to_a_new_endpoint_is_masqueraded() {
    assert_first_flow_is_masqueraded(|_, _, write_endpoint| write_endpoint());
}

#[test]
fn the_first_flow_to_a_new_endpoint_is_masqueraded_after_a_restart() {
    assert_first_flow_is_masqueraded(|host, lan, write_endpoint| {
        host.stop();
        write_endpoint();
        host.start(lan);
    });
}

#[test]
fn every_frontend_reaches_local_and_remote_endpoints() {
    let Some(lan) = lan(Families::V6) else { return };
    let [first, second] = [lan.host(1), lan.host(2)];
    let outside = lan.outsider();
    run(&outside, "ip route add fd00:8::/64 via fd00:7::1");
    let near = Pod::start(&first, "near");
    let far = Pod::start(&second, "far");
    assert!(!run(&first.space, "nft list tables").contains("ip clusterd"));

    // Pods keep their address. Other clients are masqueraded, so that replies take the same path.
    put_service(&lan, json!({"spec": {"externalIPs": ["fd00:8::1"]}}), &[&far]);
    wait_for(&near.space, SERVICE, "far to fd00:42:0:1::2");
    for to in [SERVICE, NODE_PORT] {
        wait_for(&first.space, to, "far to fd00:42:0:1::1");
    }
    for to in ["[fd00:8::1]:80", NODE_PORT] {
        wait_for(&outside, to, "far to fd00:42:0:1::1");
    }
    wait_for(&outside, "[fd00:7::2]:30080", "far to fd00:7::200");
    wait_for(&far.space, SERVICE, "far to fd00:42:0:2::1");
    assert_refused(fetch(&first.space, "[::1]:30080"));

    let flows =
        [udp_client(&outside, "[fd00:7::1]:30053"), udp_client(&near.space, "[fd00:43::101]:53")];
    flows.iter().for_each(|flow| until(Some("far".to_owned()), flow));
    put_service(&lan, json!({}), &[&near]);
    flows.iter().for_each(|flow| until(Some("near".to_owned()), flow));

    // The node port stays closed, even if a program of the host listens there.
    serve(&first.space, "[::]:30080", "host");
    put_service(&lan, json!({}), &[]);
    wait_for_refusal(&outside, NODE_PORT);
    for client in [&near.space, &first.space] {
        wait_for_refusal(client, SERVICE);
        wait_for_refusal(client, "[fd00:43::999]:80");
    }
}

#[test]
fn endpoints_on_hosts_and_added_ranges_are_reachable() {
    let Some(lan) = lan(Families::V6V4) else { return };
    let host = lan.host(1);
    let outside = lan.outsider();
    let client = Pod::start(&host, "client");
    serve(&host.space, "[::]:8080", "host");
    serve(&outside, "[::]:8080", "outside");

    for (name, range) in [("lan", "fd00:7::/112"), ("added", "fd00:44::/112")] {
        let cidr = json!({"metadata": {"name": name}, "spec": {"cidrs": [range, "10.44.0.0/24"]}});
        lan.server.put(&Gvr::new("networking.k8s.io", "v1", "servicecidrs"), cidr);
    }
    put_service(&lan, json!({"spec": {"clusterIPs": ["fd00:44::5"]}}), &[]);
    put_slice(&lan, "IPv6", &[json!({"addresses": ["fd00:7::1"]})]);

    wait_for(&host.space, "[fd00:44::5]:80", "host to fd00:42:0:1::1");
    wait_for(&client.space, "[fd00:44::5]:80", "host to fd00:42:0:1::2");
    wait_for(&outside, NODE_PORT, "host to fd00:7::200");
    wait_for_refusal(&client.space, "[fd00:44::5]:8080");
    wait_for_refusal(&client.space, "10.44.0.5:80");

    put_slice(&lan, "IPv6", &[json!({"addresses": ["fd00:7::200"]})]);
    wait_for(&client.space, "[fd00:44::5]:80", "outside to fd00:7::1");
    wait_for(&outside, NODE_PORT, "outside to fd00:7::1");
}

#[test]
fn source_ranges_local_policy_and_health_apply_to_each_family() {
    let Some(lan) = lan(Families::V4V6) else { return };
    let mut host = lan.host(1);
    let outside = lan.outsider();
    let pod = Pod::start(&host, "pod");
    let allow = |range: &str| {
        let ingress = json!([{"ip": "192.168.7.1"}, {"ip": "fd00:7::1"}]);
        let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
            "healthCheckNodePort": 32000, "loadBalancerSourceRanges": [range]});
        let changes = json!({"spec": spec, "status": {"loadBalancer": {"ingress": ingress}}});
        put_service(&lan, changes, &[&pod]);
    };

    allow("fd00:7::/119");
    restart(&mut host, &lan);
    assert_dropped(&outside, "[fd00:7::1]:80");
    wait_for(&outside, "192.168.7.1:80", "pod to 192.168.7.200");

    allow("fd00:7::/118");
    restart(&mut host, &lan);
    wait_for(&outside, "[fd00:7::1]:80", "pod to fd00:7::200");
    until(Some(("200".into(), "1".into())), || health(&outside, "[fd00:7::1]:32000"));

    reload_ruleset(&mut host);
    wait_for(&outside, "[fd00:7::1]:80", "pod to fd00:7::200");
    assert_dropped(&pod.space, "[fd00:7::1]:80");

    put_slice(&lan, "IPv6", &[json!({"addresses": ["fd00:42:0:2::2"], "nodeName": "other"})]);
    host.start(&lan);
    assert_dropped(&outside, NODE_PORT);
    until(Some(("503".into(), "0".into())), || health(&outside, "[fd00:7::1]:32000"));
    until(Some(("200".into(), "1".into())), || health(&outside, "192.168.7.1:32000"));
}

/// Before 1.1, nft aborts on a rule that writes more than 16 bytes to a map, as IPv6 affinity does.
fn nft_loads_wide_map_updates() -> bool {
    let version = command("nft --version");
    !version.contains(" v0.") && !version.contains(" v1.0.")
}

/// Returns the response that a client with session affinity gets every time.
fn sticky_response(client: &Namespace, to: &str) -> String {
    let first = fetch(client, to).unwrap();
    (0..10).for_each(|_| assert_eq!(fetch(client, to).unwrap(), first, "{to}"));
    first
}

#[test]
fn rules_and_affinity_survive_restarts_reloads_and_flushes() {
    let Some(lan) = lan(Families::V4V6) else { return };
    let mut host = lan.host(1);
    let pods = ["a", "b", "c", "d"].map(|name| Pod::start(&host, name));
    let client = Pod::start(&host, "client").space;
    let responses = || [SERVICE, NODE_PORT, "10.43.1.1:80"].map(|to| sticky_response(&client, to));

    let sticky = json!({"spec": {"sessionAffinity": "ClientIP"}});
    put_service(&lan, sticky.clone(), &pods.each_ref());
    restart(&mut host, &lan);
    let chosen = responses();

    let handles = run(&host.space, "nft --handle --terse list ruleset");
    restart(&mut host, &lan);
    assert_eq!(run(&host.space, "nft --handle --terse list ruleset"), handles);

    run(&host.space, "nft flush table ip6 clusterd");
    until(true, || run(&host.space, "nft list chain ip6 clusterd services").contains("vmap"));
    assert_eq!(responses(), chosen, "after the repair");

    if nft_loads_wide_map_updates() {
        reload_ruleset(&mut host);
        assert_eq!(responses(), chosen, "with the restored tables alone");
        host.start(&lan);
        assert_eq!(responses(), chosen);
    }

    let other = if chosen[0].starts_with('a') { &pods[1] } else { &pods[0] };
    put_service(&lan, sticky, &[other]);
    until(true, || fetch(&client, SERVICE).is_ok_and(|response| response != chosen[0]));

    host.stop();
    let listed = host.space.run(|| inventory().unwrap());
    assert!(listed.contains(&"nftables table ip6 clusterd".to_owned()), "{listed:?}");
    host.space.run(|| uninstall().unwrap());
    assert_eq!(host.space.run(|| inventory().unwrap()), Vec::<String>::new());
    assert!(!run(&host.space, "nft list tables").contains("clusterd"));
}

#[test]
fn host_ports_and_all_ports_are_forwarded() {
    let Some(lan) = lan(Families::V4V6) else { return };
    let mut host = lan.host(1);
    let outside = lan.outsider();
    let port = PortMapping { host_ip: None, protocol: "TCP".into(), host_port: 81, pod_port: 80 };
    let (published, _) = host.pod_ips("published", &[port]);
    serve(&published, "[::]:80", "published");

    wait_for(&outside, "[fd00:7::1]:81", "published to fd00:7::200");
    wait_for(&outside, "192.168.7.1:81", "published to 192.168.7.200");
    wait_for(&published, "[fd00:7::1]:81", "published to fd00:42:0:1::1");

    let pod = Pod::start(&host, "pod");
    let all_ports = json!({"metadata": {"annotations": {"clusterd.io/all-ports": "true"}}});
    put_service(&lan, all_ports, &[&pod]);
    let check = || wait_for(&published, "[fd00:43::101]:8080", "pod to fd00:42:0:1::2");
    check();
    reload_ruleset(&mut host);
    check();
    host.start(&lan);
    check();
}

#[test]
fn only_unanswered_connections_leave_a_removed_endpoint() {
    let Some(lan) = lan(Families::V6) else { return };
    let mut host = lan.host(1);
    let [client, new] = ["client", "new"].map(|name| Pod::start(&host, name));
    let old = Pod::without_servers(&host, "old");
    let listener = old.space.run(|| TcpListener::bind("[::]:8080").unwrap());
    put_service(&lan, json!({}), &[&old]);
    restart(&mut host, &lan);
    let mut open = connect(&client.space, SERVICE, &listener);

    run(&old.space, "nft add table ip6 dead");
    run(&old.space, "nft add chain ip6 dead input { type filter hook input priority 0 ; }");
    run(&old.space, "nft add rule ip6 dead input tcp flags syn drop");
    let waiting = client.space.run(|| Socket::new(Domain::IPV6, Type::STREAM, None).unwrap());
    let service: SocketAddr = SERVICE.parse().unwrap();
    waiting.connect_timeout(&service.into(), Duration::from_millis(100)).unwrap_err();

    put_service(&lan, json!({}), &[&new]);
    if !uses_ipvs() {
        until(true, || waiting.peer_addr().is_ok());
    }
    wait_for(&client.space, SERVICE, "new to fd00:42:0:1::2");
    assert_open(&mut open);
}

#[test]
fn dns_fails_over_to_another_node() {
    let Some(lan) = lan(Families::V6) else { return };
    let [mut first, mut second] = [lan.host(1), lan.host(2)];
    let status = json!({"addresses": [{"type": "InternalIP", "address": "fd00:7::2"}],
        "conditions": [{"type": "Ready", "status": "True"}]});
    let node = json!({"metadata": {"name": second.name}, "spec": {"podCIDR": "fd00:42:0:2::/64"},
        "status": status});
    lan.server.put(&nodes(), node);

    let client = Pod::start(&first, "client");
    let _far = Pod::start(&second, "far");
    wait_for(&client.space, "[fd00:42:0:2::2]:8080", "far to fd00:42:0:1::2");
    until(true, || run(&first.space, "nft list map ip6 clusterd services").contains("spare"));
    reload_ruleset(&mut first);
    second.stop();

    // Servers that tell their names take the places of the DNS servers.
    for (host, name) in [(&second, "second"), (&first, "first")] {
        until(true, || {
            let socket = host.space.run(|| UdpSocket::bind("[fd00:43::a]:10053"));
            socket.map(|socket| answer_udp(socket, name)).is_ok()
        });
        until(Some(name.to_owned()), || udp_client(&client.space, "[fd00:43::a]:53")());
    }
}

#[test]
fn a_pod_can_send_only_from_its_own_address() {
    let Some(lan) = lan(Families::V6) else { return };
    let host = lan.host(1);
    let pod = Pod::start(&host, "pod");
    let _neighbour = Pod::start(&host, "neighbour");
    let receiver = host.space.run(|| UdpSocket::bind("[::]:9000").unwrap());
    receiver.set_read_timeout(Some(Duration::from_secs(30))).unwrap();

    for source in ["fd00:42:0:1::3", "fd00:42:0:1::99", "fd00:7::99", "fe80::99", "fd00:42:0:1::2"]
    {
        run(&pod.space, &format!("ip address replace {source}/128 dev eth0 nodad"));
        let socket = pod.space.run(|| Socket::new(Domain::IPV6, Type::DGRAM, None).unwrap());
        socket.bind_device(Some(b"eth0")).unwrap();
        socket.bind(&SocketAddr::new(source.parse().unwrap(), 0).into()).unwrap();
        UdpSocket::from(socket).send_to(b"!", "[fd00:42:0:1::1]:9000").unwrap();
    }

    assert_eq!(receiver.recv_from(&mut [0]).unwrap().1.ip(), pod.addresses[0]);
}

#[test]
fn egress_keeps_the_pods_ipv6_address_on_request() {
    let Some(mut lan) = lan(Families::V4V6) else { return };
    let mut host = lan.host(1);
    let client = Pod::start(&host, "client").space;
    let outside = lan.outsider();
    serve(&outside, "[::]:8080", "outside");
    run(&outside, "ip route add fd00:42::/56 via fd00:7::1");
    wait_for(&client, "[fd00:7::200]:8080", "outside to fd00:7::1");

    put_service(&lan, json!({}), &[]);
    put_slice(&lan, "IPv6", &[json!({"addresses": ["fd00:7::200"]})]);
    lan.masquerades_ipv6 = false;
    restart(&mut host, &lan);

    wait_for(&client, "[fd00:7::200]:8080", "outside to fd00:42:0:1::2");
    wait_for(&client, SERVICE, "outside to fd00:7::1");
    wait_for(&client, "192.168.7.200:8080", "outside to 192.168.7.1");
}
