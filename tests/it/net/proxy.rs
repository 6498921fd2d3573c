//! Tests of the service proxy on one node, with real TCP and UDP traffic.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use clusterd::net::NetworkConfig;
use clusterd::net::netlink::Result;
use clusterd::net::nft::TABLE;
use clusterd::net::options::IpvsScheduler;
use clusterd::net::podnet::docker_user;
use clusterd::net::proxy::{Proxy, ServiceState, remove_tables};
use clusterd::reconcile::ObjectKey;
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::net::ip::Family;
use parking_lot::Mutex;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use super::config::default_config;
use super::namespace::{Namespace, command};
use super::podnet::{GATEWAY, Host, fetch, serve};
use super::uses_ipvs;
use crate::fake_api::FakeServer;
use crate::support::wait::within;

pub const SERVICE: &str = "10.43.1.1";

/// A simulated host with a service proxy.
pub struct Node {
    pub host: Host,
    pub proxy: Arc<Mutex<Proxy>>,
}

impl Node {
    pub fn new() -> Option<Self> {
        let host = Host::new()?;
        let proxy = Self::open(&host);
        Some(Self { host, proxy })
    }

    pub fn open(host: &Host) -> Arc<Mutex<Proxy>> {
        Self::open_in_mode(host, super::ipvs_scheduler())
    }

    /// Opens a proxy, in IPVS mode if there is a scheduler.
    pub fn open_in_mode(host: &Host, scheduler: Option<IpvsScheduler>) -> Arc<Mutex<Proxy>> {
        let client = FakeServer::new(SystemClock::shared()).client();
        let config = NetworkConfig { ipvs: scheduler, ..default_config(host.data.path(), client) };
        Arc::new(Mutex::new(host.space.run(move || Proxy::for_node(&config).unwrap())))
    }

    pub fn set(&self, spec: Value, endpoints: &[Ipv4Addr]) {
        self.sync(vec![(ObjectKey::new("default", "web"), Some(state(spec, endpoints)))]).unwrap();
    }

    pub fn sync(&self, changed: Vec<(ObjectKey, Option<ServiceState>)>) -> Result<()> {
        let proxy = self.proxy.clone();
        self.host.space.run(move || proxy.lock().sync(changed))
    }

    pub fn rules(&self) -> String {
        self.host.space.run(|| command("nft list ruleset"))
    }
}

pub fn state(spec: Value, endpoints: &[Ipv4Addr]) -> ServiceState {
    let mut body = json!({"clusterIP": SERVICE, "ports": [
        {"name": "http", "port": 80, "nodePort": 30080},
        {"name": "dns", "port": 53, "nodePort": 30053, "protocol": "UDP"}]});
    body.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    let service = serde_json::from_value(json!({"spec": body})).unwrap();
    let endpoints: Vec<Value> = endpoints
        .iter()
        .map(|ip| {
            let local = ip.octets()[..2] == [10, 42];
            json!({"addresses": [ip], "nodeName": if local { "here" } else { "elsewhere" }})
        })
        .collect();
    let slice = json!({"addressType": "IPv4", "endpoints": endpoints, "ports": [
        {"name": "http", "port": 8080, "protocol": "TCP"},
        {"name": "dns", "port": 5353, "protocol": "UDP"}]});
    let slices = vec![Arc::new(serde_json::from_value(slice).unwrap())];
    ServiceState { service: Arc::new(service), slices }
}

pub fn assert_refused(response: std::io::Result<String>) {
    let error = response.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused, "{error}");
}

#[test]
fn cluster_ip_load_balances_for_pods_and_the_host() {
    let Some(node) = Node::new() else { return };
    let (first, one) = node.host.pod("one");
    let (second, two) = node.host.pod("two");
    let (client, address) = node.host.pod("client");
    serve(&first, "0.0.0.0:8080", "one");
    serve(&second, "0.0.0.0:8080", "two");
    let service = format!("{SERVICE}:80");
    assert_refused(fetch(&client, &service));
    assert_refused(fetch(&node.host.space, &service));
    node.set(json!({}), &[one, two]);
    let responses: Vec<_> = (0..40).map(|_| fetch(&client, &service).unwrap()).collect();
    for name in ["one", "two"] {
        assert!(responses.contains(&format!("{name} to {address}")), "{}", node.rules());
    }
    assert!(fetch(&node.host.space, &service).unwrap().ends_with(&format!("to {GATEWAY}")));
    // Hairpin traffic is masqueraded to the gateway address. Otherwise the reply would bypass the host.
    let hairpin: Vec<_> = (0..40).map(|_| fetch(&first, &service).unwrap()).collect();
    assert!(
        hairpin.contains(&format!("one to {GATEWAY}"))
            && hairpin.contains(&format!("two to {one}"))
    );
    node.set(json!({}), &[two]);
    assert!((0..10).all(|_| fetch(&client, &service).unwrap().starts_with("two")));
    node.set(json!({}), &[]);
    assert_refused(fetch(&client, &service));
    assert_refused(fetch(&client, "10.43.200.200:80"));
    assert_refused(fetch(&node.host.space, "10.43.200.200:80"));
    // An added Service CIDR has only a route to the node link.
    node.host.space.run(|| command("ip route add 10.44.0.0/24 dev clusterd0 src 10.42.0.1"));
    node.set(json!({"clusterIP": "10.44.0.1"}), &[one]);
    for from in [&client, &node.host.space] {
        assert!(fetch(from, "10.44.0.1:80").unwrap().starts_with("one"));
        assert_refused(fetch(from, "10.44.0.2:80"));
    }
}

#[test]
fn node_port_works_on_every_node_address() {
    let Some(node) = Node::new() else { return };
    let (pod, one) = node.host.pod("one");
    let (client, address) = node.host.pod("client");
    serve(&pod, "0.0.0.0:8080", "one");
    let outside = Namespace::new().unwrap();
    link(&node.host.space, &outside);
    serve(&outside, "0.0.0.0:8080", "outside");
    node.set(json!({"type": "NodePort"}), &[one]);
    assert_eq!(fetch(&client, "192.168.7.1:30080").unwrap(), format!("one to {address}"));
    assert_eq!(fetch(&outside, "192.168.7.1:30080").unwrap(), "one to 192.168.7.2");
    assert_eq!(fetch(&node.host.space, "192.168.7.1:30080").unwrap(), "one to 192.168.7.1");
    let local = fetch(&node.host.space, "127.0.0.1:30080");
    assert_eq!(local.unwrap(), format!("one to {GATEWAY}"), "{}", node.rules());
    // Traffic to a remote endpoint is masqueraded, so that replies return through this node.
    node.set(json!({"type": "NodePort"}), &[Ipv4Addr::new(192, 168, 7, 2)]);
    assert_eq!(fetch(&outside, "192.168.7.1:30080").unwrap(), "outside to 192.168.7.1");
    assert_eq!(fetch(&client, format!("{SERVICE}:80")).unwrap(), "outside to 192.168.7.1");
    node.set(json!({"type": "NodePort"}), &[]);
    assert_refused(fetch(&outside, "192.168.7.1:30080"));
    assert_refused(fetch(&node.host.space, "127.0.0.1:30080"));
}

/// Links the host (192.168.7.1) to a namespace outside the cluster (192.168.7.2) with a veth pair.
pub fn link(host: &Namespace, outside: &Namespace) {
    let target = outside.path.clone();
    let id = target.iter().nth(4).unwrap().to_str().unwrap().to_owned();
    host.run(move || {
        command(&format!("ip link add up0 type veth peer name up1 netns {id}"));
        command("ip addr add 192.168.7.1/24 dev up0");
        command("ip link set up0 up");
    });
    outside.run(|| {
        command("ip addr add 192.168.7.2/24 dev up1");
        command("ip link set up1 up");
    });
}

#[test]
fn endpoint_on_the_host_is_reachable() {
    let Some(node) = Node::new() else { return };
    let (client, address) = node.host.pod("client");
    let outside = Namespace::new().unwrap();
    link(&node.host.space, &outside);
    serve(&node.host.space, "0.0.0.0:8080", "host");
    serve(&node.host.space, "0.0.0.0:81", "not the Service");
    node.set(json!({"type": "NodePort"}), &[Ipv4Addr::new(192, 168, 7, 1)]);
    for to in ["10.43.1.1:80", "192.168.7.1:30080"] {
        assert_eq!(fetch(&client, to).unwrap(), format!("host to {address}"));
        assert!(fetch(&node.host.space, to).unwrap().starts_with("host to"), "{to}");
    }
    assert_eq!(fetch(&outside, "192.168.7.1:30080").unwrap(), "host to 192.168.7.2");
    // A cluster IP does not expose the host's other ports.
    assert_refused(fetch(&client, "10.43.1.1:81"));
    assert_refused(fetch(&node.host.space, "10.43.1.1:81"));
}

#[test]
fn open_connections_continue_after_their_endpoint_is_removed() {
    let Some(node) = Node::new() else { return };
    let (first, one) = node.host.pod("one");
    let (second, two) = node.host.pod("two");
    let (client, _) = node.host.pod("client");
    let listener = first.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    serve(&second, "0.0.0.0:8080", "two");
    let spec = json!({"type": "NodePort"});
    node.set(spec.clone(), &[one]);
    let frontends = ["10.43.1.1:80", "10.42.0.1:30080"];
    let mut connections = frontends.map(|to| connect(&client, to, &listener));
    node.set(spec.clone(), &[two]);
    for to in frontends {
        assert!((0..4).all(|_| fetch(&client, to).unwrap().starts_with("two")));
    }
    connections.iter_mut().for_each(assert_open);
    node.set(spec, &[]);
    frontends.into_iter().for_each(|to| assert_refused(fetch(&client, to)));
    connections.iter_mut().for_each(assert_open);
}

#[test]
fn only_unanswered_connections_leave_a_removed_endpoint() {
    let Some(node) = Node::new().filter(|_| !uses_ipvs()) else { return };
    let (first, one) = node.host.pod("one");
    let (second, two) = node.host.pod("two");
    let (client, _) = node.host.pod("client");
    let listener = first.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    serve(&second, "0.0.0.0:8080", "two");
    node.set(json!({}), &[one]);
    let mut open = connect(&client, "10.43.1.1:80", &listener);

    first.run(|| {
        command("nft add table ip dead");
        command("nft add chain ip dead input { type filter hook input priority 0 ; }");
        command("nft add rule ip dead input tcp flags syn drop");
    });
    let waiting = client.run(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let service: SocketAddr = "10.43.1.1:80".parse().unwrap();
        socket.connect_timeout(&service.into(), Duration::from_millis(100)).unwrap_err();
        socket
    });

    node.set(json!({}), &[two]);
    within(Duration::from_secs(30), "a repeated SYN reaches the other endpoint", || {
        node.sync(Vec::new()).unwrap();
        waiting.peer_addr().ok()
    });
    assert_open(&mut open);
}

/// Opens a connection that `listener` accepts. Returns the client's end and the server's.
pub fn connect(client: &Namespace, to: &'static str, listener: &TcpListener) -> [TcpStream; 2] {
    let ends = [client.run(move || TcpStream::connect(to).unwrap()), listener.accept().unwrap().0];
    ends.iter().for_each(|end| end.set_read_timeout(Some(Duration::from_secs(30))).unwrap());
    ends
}

/// Sends a byte in each direction.
pub fn assert_open(ends: &mut [TcpStream; 2]) {
    for (from, to) in [(0, 1), (1, 0)] {
        ends[from].write_all(b"!").unwrap();
        ends[to].read_exact(&mut [0]).unwrap();
    }
}

#[test]
fn session_affinity_lasts_until_the_endpoint_is_removed() {
    let Some(node) = Node::new() else { return };
    let pods: Vec<_> = ["a", "b", "c", "d"].iter().map(|uid| node.host.pod(uid)).collect();
    for ((pod, _), name) in pods.iter().zip(["a", "b", "c", "d"]) {
        serve(pod, "0.0.0.0:8080", name);
    }
    let (client, _) = node.host.pod("client");
    let addresses: Vec<Ipv4Addr> = pods.iter().map(|(_, address)| *address).collect();
    let sticky = json!({"sessionAffinity": "ClientIP"});
    node.set(sticky.clone(), &addresses);
    let service = format!("{SERVICE}:80");
    let first = fetch(&client, &service).unwrap();
    for _ in 0..20 {
        assert_eq!(fetch(&client, &service).unwrap(), first);
    }
    let remaining: Vec<Ipv4Addr> = addresses
        .iter()
        .zip(["a", "b", "c", "d"])
        .filter(|(_, name)| !first.starts_with(name))
        .map(|(address, _)| *address)
        .collect();
    node.set(sticky, &remaining);
    let second = fetch(&client, &service).unwrap();
    assert_ne!(second, first);
    for _ in 0..20 {
        assert_eq!(fetch(&client, &service).unwrap(), second, "{}", node.rules());
    }
}

#[test]
fn udp_flow_follows_endpoint_changes() {
    let Some(node) = Node::new() else { return };
    let (first, one) = node.host.pod("one");
    let (second, two) = node.host.pod("two");
    let (client, _) = node.host.pod("client");
    for (pod, response) in [(&first, "one"), (&second, "two")] {
        let socket = pod.run(|| UdpSocket::bind("0.0.0.0:5353").unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 16];
            while let Ok((_, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(response.as_bytes(), from);
            }
        });
    }
    let socket = client.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect((SERVICE, 53)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        socket
    });
    let exchange = || {
        let mut buffer = [0; 16];
        socket.send(b"?")?;
        socket
            .recv(&mut buffer)
            .map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    assert_eq!(exchange().unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    node.set(json!({}), &[one]);
    assert_eq!(exchange().unwrap(), "one");
    node.set(json!({}), &[two]);
    assert_eq!(exchange().unwrap(), "two");
    node.set(json!({}), &[]);
    assert_eq!(exchange().unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
}

#[test]
fn rules_survive_a_restart_and_are_repaired() {
    let Some(mut node) = Node::new() else { return };
    let (pod, one) = node.host.pod("one");
    let (client, _) = node.host.pod("client");
    serve(&pod, "0.0.0.0:8080", "one");
    node.set(json!({}), &[one]);
    node.proxy = Node::open(&node.host);
    let service = format!("{SERVICE}:80");
    assert!(fetch(&client, &service).is_ok(), "before the first sync of the new process");
    let before = node.rules();
    node.set(json!({}), &[one]);
    assert_eq!(node.rules(), before, "nothing had to change");
    // A new process removes the rules of a Service that no longer exists.
    node.proxy = Node::open(&node.host);
    node.sync(Vec::new()).unwrap();
    assert_refused(fetch(&client, &service));
    // Flush the ruleset externally.
    node.set(json!({}), &[one]);
    node.host.space.run(|| command("nft flush ruleset"));
    node.proxy.lock().request_resync();
    node.sync(Vec::new()).unwrap();
    assert_eq!(fetch(&client, &service).unwrap().split(' ').next(), Some("one"));
    assert!(node.host.space.run(|| remove_tables().unwrap()));
    assert!(!node.rules().contains(TABLE));
}

#[test]
fn thousands_of_services_fit_one_transaction() {
    let Some(node) = Node::new() else { return };
    let services = |endpoint: Ipv4Addr| {
        (0..5_000_u16).map(move |n| {
            let [high, low] = n.to_be_bytes();
            let spec = json!({"clusterIP": Ipv4Addr::new(10, 43, 100 + high, low)});
            (ObjectKey::new("default", n.to_string()), Some(state(spec, &[endpoint, GATEWAY])))
        })
    };
    node.sync(services([10, 42, 0, 9].into()).collect()).unwrap();
    let host = &node.host.space;
    let count =
        || host.run(|| command("nft list map ip clusterd endpoints").matches(" : 10.").count());
    assert_eq!(count(), 20_000);
    node.sync(services([10, 42, 0, 8].into()).collect()).unwrap();
    assert_eq!(count(), 20_000);
    let one = services([10, 42, 0, 7].into()).take(1).collect();
    let began = std::time::Instant::now();
    node.sync(one).unwrap();
    println!(
        "one change among 5,000 services, including the conntrack scan: {:?}",
        began.elapsed()
    );
    node.sync(services([10, 42, 0, 8].into()).map(|(key, _)| (key, None)).collect()).unwrap();
    assert_eq!(count(), 0);
}

fn ensure_forward_rules() -> anyhow::Result<bool> {
    docker_user::ForwardRules::of(Family::V4).ensure()
}

fn count_forward_rules() -> anyhow::Result<usize> {
    Ok(docker_user::count_by_chain()?.values().sum())
}

#[test]
fn pod_traffic_passes_a_drop_policy_without_docker_user() {
    for program in ["iptables-nft", "iptables-legacy"] {
        let Some(node) = Node::new() else { return };
        let (_server, one) = node.host.pod("one");
        let (client, _) = node.host.pod("client");
        let host = &node.host.space;
        let iptables =
            |line: &'static str| host.run(move || command(&format!("{program} -w {line}")));
        iptables("-P FORWARD ACCEPT");
        assert!(!host.run(ensure_forward_rules).unwrap(), "{program}: nothing drops");
        iptables("-P FORWARD DROP");
        assert!(host.run(ensure_forward_rules).unwrap(), "{program}");
        assert!(!host.run(ensure_forward_rules).unwrap(), "a second time changes nothing");
        assert_refused(fetch(&client, format!("{one}:8080")));
        // The rules stay behind the jump to the user's rules, wherever that is added.
        iptables("-N DOCKER-USER");
        iptables("-A FORWARD -i docker0 -j DOCKER-USER");
        assert!(!host.run(ensure_forward_rules).unwrap(), "{program}: pods do not reach the chain");
        iptables("-A FORWARD -j DOCKER-USER");
        assert!(host.run(ensure_forward_rules).unwrap());
        let listed = iptables("-S FORWARD");
        let (before, after) = listed.split_once("-A FORWARD -j DOCKER-USER").unwrap();
        assert!(!before.contains("cld"), "{listed}");
        assert_eq!(after.lines().filter(|line| line.contains("clusterd")).count(), 4, "{listed}");

        // Release 0.4.0 kept its rules in DOCKER-USER.
        iptables("-I DOCKER-USER -o cld+ -m comment --comment clusterd -j ACCEPT");
        assert!(host.run(ensure_forward_rules).unwrap(), "{program}");
        assert_eq!(iptables("-S DOCKER-USER").matches("clusterd").count(), 0);
        assert_refused(fetch(&client, format!("{one}:8080")));
    }
}

#[test]
fn pod_traffic_passes_dockers_drop_policy() {
    for program in ["iptables-nft", "iptables-legacy"] {
        let Some(node) = Node::new() else { return };
        let (_server, one) = node.host.pod("one");
        let (client, _) = node.host.pod("client");
        let host = &node.host.space;
        host.run(move || {
            for line in [
                "-P FORWARD DROP",
                "-N DOCKER-USER",
                "-A DOCKER-USER -j RETURN",
                "-A FORWARD -j DOCKER-USER",
            ] {
                command(&format!("{program} -w {line}"));
            }
        });
        assert!(host.run(ensure_forward_rules).unwrap(), "{program}");
        assert!(!host.run(ensure_forward_rules).unwrap(), "a second time changes nothing");
        assert_refused(fetch(&client, format!("{one}:8080")));
        let listed = host.run(move || command(&format!("{program} -w -S FORWARD")));
        assert!(listed.contains("-i cld+") && listed.contains("-o cld+"), "{listed}");
        assert!(listed.contains("--mark 0x200000/0xa00000"), "{listed}");

        // As iptables-persistent does across a boot.
        let script = format!("{program}-save -t filter | {program}-restore");
        let restore =
            move || std::process::Command::new("sh").args(["-c", &script]).status().unwrap();
        assert!(host.run(restore).success());
        assert!(
            !host.run(ensure_forward_rules).unwrap(),
            "{program}: restored rules are still ours"
        );

        assert_eq!(host.run(count_forward_rules).unwrap(), 4);
        host.run(docker_user::remove).unwrap();
        assert_eq!(host.run(count_forward_rules).unwrap(), 0);
        let listed = host.run(move || command(&format!("{program} -w -S FORWARD")));
        assert!(!listed.contains("cld"), "{listed}");
    }
}
