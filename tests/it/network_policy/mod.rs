//! Tests of NetworkPolicy against the real kernel: two hosts, and the leader's controller on an in-memory
//! API server. The tests take the kubelet's part.

mod confinement;
mod families;
mod published;

use std::io::Result as IoResult;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use clusterd::client::{DeleteOptions, Target};
use clusterd::controllers::{self, ApiServers, ManagerContext};
use clusterd::interfaces::node::PodRef;
use clusterd::net::options::PodNetworkBackend;
use clusterd::net::{inventory, uninstall};
use clusterd::object::{Gvr, Value};
use clusterd::reconcile::{Executor, Informers, Object, Recorder, driver};
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::tasks::Tasks;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::json;
use tokio::net::TcpSocket;
use tokio::runtime::Runtime;

use crate::net::lan::{Host, Lan, until};
use crate::net::namespace::{Namespace, command};
use crate::net::podnet::serve;

const TABLE: &str = "ip clusterd-policy";
const DNS: &str = "10.43.0.10:53";
/// The Service that [`Lan::service`] creates. Its ports lead to 8080/tcp and 5353/udp.
const SERVICE: &str = "10.43.1.1";
/// A query for the address of that Service.
const DNS_QUERY: &[u8] =
    b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";

/// A pod that serves the TCP ports 80, 81 and 8080, and the UDP ports 80 and 5353.
struct Pod {
    space: Namespace,
    addresses: Vec<IpAddr>,
    host: usize,
    object: Value,
}

impl Pod {
    fn ipv4(&self) -> Ipv4Addr {
        let found = self.addresses.iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        });
        found.unwrap()
    }

    fn tcp(&self, port: u16) -> String {
        format!("tcp {}:{port}", self.ipv4())
    }

    fn udp(&self, port: u16) -> String {
        format!("udp {}:{port}", self.ipv4())
    }
}

struct PolicyHosts {
    lan: Lan,
    hosts: [Host; 2],
    leader: Runtime,
}

impl PolicyHosts {
    fn new() -> Option<Self> {
        Lan::new(PodNetworkBackend::Vxlan).map(Self::on)
    }

    fn on(lan: Lan) -> Self {
        let hosts = [lan.host(1), lan.host(2)];
        let cluster = Self { lan, hosts, leader: Runtime::new().unwrap() };
        for namespace in ["x", "y", "kube-system"] {
            cluster.label_namespace(namespace, json!({}));
        }
        (0..2).for_each(|host| cluster.report_pods(host));
        cluster.start_controller();
        cluster
    }

    fn start_controller(&self) {
        let _runtime = self.leader.enter();
        let (tasks, client) = (Tasks::new(), self.lan.server.client());
        let (informers, shared) = (Informers::new(client.clone(), &tasks), client.clone());
        let context = ManagerContext {
            informers: informers.clone(),
            client_for: Arc::new(move |_| shared.clone()),
            clock: SystemClock::shared(),
            kinds: Arc::new(Vec::new),
            root_ca: String::new(),
            servers: ApiServers {
                service_ip: "10.43.0.1".parse().unwrap(),
                addresses: tokio::sync::watch::channel(Vec::new()).1,
                port: 6443,
            },
            pod_cidrs: crate::support::pod_cidrs(),
            sign: Arc::new(|_, _, _| Err("this test has no CA".to_owned())),
        };
        let mut all = controllers::controller_entries(
            &context,
            Default::default(),
            Default::default(),
            &tasks,
        )
        .into_iter();
        let entry = all.find(|entry| entry.controller.name() == "network-policy").unwrap();
        let recorder = Recorder::new(client.clone(), context.clock, &tasks, "test", "");
        driver::start(&tasks, entry.controller, Executor::new(client, informers, recorder));
    }

    fn label_namespace(&self, name: &str, labels: Value) {
        let namespace = json!({"metadata": {"name": name, "labels": labels}});
        self.lan.server.put(&core::Namespace::gvr(), namespace);
    }

    /// Passes a host's pods to its network.
    fn report_pods(&self, host: usize) {
        let mut pods = self.lan.server.all(&core::Pod::gvr());
        pods.retain(|pod| pod["spec"]["nodeName"] == self.hosts[host].name);
        let pods = pods.into_iter().map(|pod| Arc::new(core::Pod::from_value(pod).unwrap()));
        self.hosts[host].pod_network().set_pods(pods.collect(), true);
    }

    /// Starts the pod "NAMESPACE/NAME" with the label `app: NAME`. Its port `http` is 80 on the first host
    /// and 81 on the second.
    fn pod(&self, host: usize, key: &str) -> Pod {
        let (namespace, name) = key.split_once('/').unwrap();
        let (namespace, name, uid) = (namespace.to_owned(), name.to_owned(), key.replace('/', "-"));
        let ports = json!([{"name": "http", "containerPort": 80 + host}]);
        let mut object = json!({
            "metadata": {"namespace": namespace, "name": name, "uid": uid, "labels": {"app": name}},
            "spec": {"nodeName": self.hosts[host].name, "containers": [{"name": "c", "ports": ports}]}});
        self.lan.server.put(&core::Pod::gvr(), object.clone());
        self.report_pods(host);
        let (space, network) = (Namespace::new().unwrap(), self.hosts[host].pod_network());
        let (pod, netns, runtime) =
            (PodRef { namespace, name, uid }, space.path.clone(), &self.hosts[host].runtime);
        let attach = runtime.spawn(async move {
            network.prepare(&pod).await.unwrap();
            network.attach(&pod, &netns, &[]).await.unwrap()
        });
        let addresses = runtime.block_on(attach).unwrap();
        let entries: Vec<_> = addresses.iter().map(|address| json!({"ip": address})).collect();
        object["status"] = json!({"phase": "Running", "podIP": addresses[0], "podIPs": entries});
        self.lan.server.put(&core::Pod::gvr(), object.clone());
        let any = if addresses.iter().any(IpAddr::is_ipv6) { "[::]" } else { "0.0.0.0" };
        listen_on(&space, any, &[80, 81, 8080], &[80, 5353]);
        Pod { space, addresses, host, object }
    }

    fn relabel(&self, pod: &Pod, app: &str) {
        let mut object = pod.object.clone();
        object["metadata"]["labels"]["app"] = app.into();
        self.lan.server.put(&core::Pod::gvr(), object);
        self.report_pods(pod.host);
    }

    /// Writes a policy in the namespace x for the pods with the label `app`. It isolates them in the
    /// directions that `spec` has a key for.
    fn policy(&self, name: &str, app: &str, mut spec: Value) {
        let types = ["Ingress", "Egress"].into_iter();
        let types: Vec<_> = types.filter(|it| spec.get(it.to_lowercase()).is_some()).collect();
        spec["policyTypes"] = json!(types);
        spec["podSelector"] = selector("app", app);
        let policy = json!({"metadata": {"namespace": "x", "name": name}, "spec": spec});
        self.lan.server.put(&NetworkPolicy::gvr(), policy);
    }

    fn delete(&self, gvr: &Gvr, name: &str) {
        let (client, target) = (self.lan.server.client(), Target::object(gvr, "x", name));
        self.leader.block_on(client.delete(&target, &DeleteOptions::default())).unwrap();
    }

    /// Runs a command on a host and returns its output.
    fn run(&self, host: usize, line: &str) -> String {
        let line = line.to_owned();
        self.hosts[host].space.run(move || command(&line))
    }

    fn has_table(&self, host: usize) -> bool {
        let found = self.hosts[host].space.run(|| inventory().unwrap());
        found.contains(&format!("nftables table {TABLE}"))
    }
}

fn selector(key: &str, value: &str) -> Value {
    json!({"matchLabels": {key: value}})
}

/// Starts TCP servers and UDP echo servers.
fn listen(space: &Namespace, tcp_ports: &[u16], udp_ports: &[u16]) {
    listen_on(space, "0.0.0.0", tcp_ports, udp_ports);
}

fn listen_on(space: &Namespace, host: &'static str, tcp_ports: &[u16], udp_ports: &[u16]) {
    tcp_ports.iter().for_each(|port| serve(space, &format!("{host}:{port}"), "server"));
    for &port in udp_ports {
        let socket = space.run(move || UdpSocket::bind(format!("{host}:{port}")).unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], from);
            }
        });
    }
}

/// Connects to "tcp ADDRESS:PORT", or exchanges a datagram with "udp ADDRESS:PORT".
fn probe(target: &str, timeout: Duration) -> IoResult<()> {
    let (protocol, address) = target.split_once(' ').unwrap();
    let address: SocketAddr = address.parse().unwrap();
    if protocol == "tcp" {
        return TcpStream::connect_timeout(&address, timeout).map(drop);
    }
    let socket = UdpSocket::bind(if address.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" })?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send_to(DNS_QUERY, address)?;
    socket.recv(&mut [0; 512]).map(drop)
}

/// A client, its target, and whether the connection must succeed.
type Case<'a> = (&'a Namespace, String, bool);

/// Tries all connections at once. Returns the number and target of those with the wrong result.
fn wrong_results(cases: &[Case<'_>]) -> Vec<String> {
    let start = |(client, target, is_allowed): &Case<'_>| {
        let timeout = Duration::from_millis(if *is_allowed { 1500 } else { 300 });
        let target = target.clone();
        client.run(move || std::thread::spawn(move || probe(&target, timeout).is_ok()))
    };
    let probes: Vec<_> = cases.iter().map(start).collect();
    let results = probes.into_iter().map(|probe| probe.join().unwrap());
    let wrong = results.zip(cases).enumerate().filter(|(_, (result, case))| *result != case.2);
    wrong.map(|(number, (_, case))| format!("case {number}: {}", case.1)).collect()
}

/// Waits until all connections have the expected result.
fn expect(cases: &[Case<'_>]) {
    until(Vec::new(), || wrong_results(cases));
}

#[test]
fn ingress_rules_follow_labels_across_hosts_and_through_services() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let (server, near) = (cluster.pod(0, "x/server"), cluster.pod(0, "x/near"));
    let (far, foreign) = (cluster.pod(1, "x/far"), cluster.pod(1, "y/far"));
    cluster.lan.service(json!({}), &[(server.ipv4(), &cluster.hosts[0])]);
    let service = [format!("tcp {SERVICE}:80"), format!("udp {SERVICE}:53")];
    let expect_clients = |allowed: [bool; 3]| {
        let targets = [server.tcp(80), server.udp(80), service[0].clone(), service[1].clone()];
        let mut cases = vec![
            (&cluster.hosts[0].space, server.tcp(80), true),
            (&server.space, service[0].clone(), true),
            (&server.space, far.tcp(80), true),
        ];
        for (client, is_allowed) in [&near, &far, &foreign].into_iter().zip(allowed) {
            cases.extend(targets.clone().map(|target| (&client.space, target, is_allowed)));
        }
        expect(&cases);
    };
    let allow = |name: &str, from: Value| {
        cluster.policy(name, "server", json!({"ingress": [{"from": from}]}))
    };
    expect_clients([true, true, true]);
    assert!(!cluster.has_table(0) && !cluster.has_table(1), "no policy, no table");
    cluster.policy("deny", "server", json!({"ingress": []}));
    expect_clients([false, false, false]);
    allow("pods", json!([{"podSelector": selector("app", "far")}]));
    expect_clients([false, true, false]);
    cluster.relabel(&near, "far");
    cluster.relabel(&far, "other");
    expect_clients([true, false, false]);
    cluster.label_namespace("y", json!({"team": "a"}));
    allow(&"long".repeat(60), json!([{"namespaceSelector": selector("team", "a")}]));
    expect_clients([true, false, true]);
    cluster.label_namespace("y", json!({"team": "b"}));
    let except = [format!("{}/32", near.ipv4()), format!("{}/32", foreign.ipv4())];
    allow("pods", json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": except}}]));
    expect_clients([false, true, false]);
    cluster.relabel(&server, "unselected");
    expect_clients([true, true, true]);
    for name in ["deny", "pods", &"long".repeat(60)] {
        cluster.delete(&NetworkPolicy::gvr(), name);
    }
    until([false, false], || [0, 1].map(|host| cluster.has_table(host)));
    until(1, || {
        cluster.lan.server.all(&Gvr::new("discovery.k8s.io", "v1", "endpointslices")).len()
    });
}

#[test]
fn ports_match_by_protocol_range_and_name() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let (client, near, far) =
        (cluster.pod(0, "x/client"), cluster.pod(0, "x/server"), cluster.pod(1, "y/server"));
    let expect_ports = |pod: &Pod, allowed: [bool; 4]| {
        let targets = [pod.tcp(80), pod.tcp(81), pod.tcp(8080), pod.udp(80)].into_iter();
        expect(&targets.zip(allowed).map(|(to, is)| (&client.space, to, is)).collect::<Vec<_>>());
    };
    for (ports, allowed) in [
        (json!([{"port": 81}]), [false, true, false, false]),
        (json!([{"port": 79, "endPort": 81}]), [true, true, false, false]),
        (
            json!([{"protocol": "UDP"}, {"protocol": "SCTP", "port": 80}]),
            [false, false, false, true],
        ),
        (json!([{"port": "http"}, {"port": "absent"}]), [true, false, false, false]),
    ] {
        cluster.policy("server", "server", json!({"ingress": [{"ports": ports}]}));
        expect_ports(&near, allowed);
    }
    cluster.policy("client", "client", json!({"egress": [{"ports": [{"port": "http"}]}]}));
    expect_ports(&far, [false, true, false, false]);
    // Between two local pods, each side can refuse.
    cluster.policy(
        "client",
        "client",
        json!({"egress": [{"ports": [{"port": 80, "endPort": 81}]}]}),
    );
    cluster.policy(
        "server",
        "server",
        json!({"ingress": [{"ports": [{"port": 81}, {"port": 8080}]}]}),
    );
    expect_ports(&near, [false, true, false, false]);
}

#[test]
fn egress_rules_cover_services_nodes_dns_and_outside_hosts() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let (client, server) = (cluster.pod(0, "x/client"), cluster.pod(1, "y/server"));
    let outsider = cluster.lan.outsider();
    listen(&outsider, &[80], &[]);
    listen(&cluster.hosts[0].space, &[81], &[]);
    cluster.lan.service(json!({}), &[(server.ipv4(), &cluster.hosts[1])]);
    let expect_targets = |[service, outside, node, dns]: [bool; 4]| {
        expect(&[
            (&client.space, format!("tcp {SERVICE}:80"), service),
            (&client.space, "tcp 192.168.7.200:80".to_owned(), outside),
            (&client.space, "tcp 192.168.7.1:81".to_owned(), node),
            (&client.space, "tcp 10.43.0.10:81".to_owned(), false),
            (&client.space, format!("udp {DNS}"), dns),
            (&client.space, format!("tcp {DNS}"), dns),
            (&server.space, client.tcp(80), true),
        ]);
    };
    let allow = |rule: Value| cluster.policy("client", "client", json!({"egress": [rule]}));
    cluster.policy("client", "client", json!({"egress": []}));
    expect_targets([false, false, false, false]);
    let in_namespace = |name| selector("kubernetes.io/metadata.name", name);
    allow(json!({"to": [{"namespaceSelector": in_namespace("y")}], "ports": [{"port": 8080}]}));
    expect_targets([true, false, false, false]);
    let kube_dns = selector("k8s-app", "kube-dns");
    allow(
        json!({"to": [{"namespaceSelector": in_namespace("kube-system"), "podSelector": kube_dns}]}),
    );
    expect_targets([false, false, false, true]);
    allow(json!({"to": [{"ipBlock": {"cidr": "192.168.7.0/24", "except": ["192.168.7.0/25"]}}]}));
    expect_targets([false, true, false, false]);
    cluster.label_namespace("kube-system", json!({"name": "system"}));
    allow(
        json!({"to": [{"namespaceSelector": selector("name", "system"), "podSelector": kube_dns},
        {"ipBlock": {"cidr": "192.168.7.1/32"}}]}),
    );
    expect_targets([false, false, true, true]);
}

/// Connects from the first host as the ingress does for an address that a tenant has chosen.
fn connects_for_a_tenant(cluster: &PolicyHosts, address: SocketAddr) -> bool {
    cluster.hosts[0].space.run(move || {
        let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() };
        let socket = socket.unwrap();
        socket2::SockRef::from(&socket).set_mark(0x80_0000).unwrap();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let outcome = runtime.block_on(async {
            tokio::time::timeout(Duration::from_millis(300), socket.connect(address)).await
        });
        matches!(outcome, Ok(Ok(_)))
    })
}

#[test]
fn a_tenant_reaches_an_isolated_pod_through_its_node_only_if_the_ingress_is_admitted() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let server = cluster.pod(0, "x/server");
    cluster.lan.service(json!({}), &[(server.ipv4(), &cluster.hosts[0])]);
    let targets = [format!("{}:80", server.ipv4()), format!("{SERVICE}:80")];

    let ingress =
        json!({"namespaceSelector": {}, "podSelector": selector("k8s-app", "clusterd-ingress")});
    for (peer, is_allowed) in [(ingress, true), (json!({"podSelector": {}}), false)] {
        cluster.policy("server", "server", json!({"ingress": [{"from": [peer]}]}));
        until((true, [is_allowed; 2]), || {
            let has_table = cluster.has_table(0);
            (
                has_table,
                targets.clone().map(|it| connects_for_a_tenant(&cluster, it.parse().unwrap())),
            )
        });
        expect(&[(&cluster.hosts[0].space, server.tcp(80), true)]);
    }
}

#[test]
fn the_ingress_is_admitted_by_its_label() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let (server, far) = (cluster.pod(0, "x/server"), cluster.pod(1, "x/far"));
    let system = selector("kubernetes.io/metadata.name", "kube-system");
    for (pods, is_allowed) in [(json!({}), false), (selector("k8s-app", "clusterd-ingress"), true)]
    {
        let from = json!([{"namespaceSelector": system, "podSelector": pods}]);
        cluster.policy("server", "server", json!({"ingress": [{"from": from}]}));
        expect(&[
            (&cluster.hosts[1].space, server.tcp(80), is_allowed),
            (&far.space, server.tcp(80), false),
        ]);
    }
}

#[test]
fn a_pod_is_isolated_from_its_start_and_without_the_process() {
    let Some(mut cluster) = PolicyHosts::new() else { return };
    let (friend, stranger) = (cluster.pod(1, "x/friend"), cluster.pod(1, "x/stranger"));
    let from =
        json!([{"podSelector": selector("app", "friend")}, {"ipBlock": {"cidr": "172.16.0.0/12"}}]);
    let ingress = json!([{"from": from, "ports": [{"port": "http"}, {"port": 90, "endPort": 99}]}]);
    let egress = json!([{"ports": [{"protocol": "UDP", "port": 53}]}]);
    cluster.policy("server", "server", json!({"ingress": ingress, "egress": egress}));
    let server = cluster.pod(0, "x/server");
    let rules = cluster.run(0, &format!("nft list table {TABLE}"));
    assert!(rules.contains(&format!("goto from-pod/{}", server.ipv4())), "{rules}");
    let cases = [
        (&stranger.space, server.tcp(80), false),
        (&server.space, friend.tcp(80), false),
        (&friend.space, server.tcp(80), true),
    ];
    expect(&cases);
    for change in [
        "flush ruleset",
        "flush table ip clusterd-policy",
        "flush map ip clusterd-policy egress-isolated",
    ] {
        cluster.run(0, &format!("nft {change}"));
        expect(&cases);
    }
    // A node at rest does not write: the handles stay the same.
    let handles = format!("nft --handle list table {TABLE}");
    let before = cluster.run(0, &handles);
    cluster.relabel(&stranger, "still-a-stranger");
    expect(&cases);
    assert_eq!(cluster.run(0, &handles), before);

    cluster.hosts[0].stop();
    expect(&cases);
    let saved = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&saved, cluster.run(0, &format!("nft list table {TABLE}"))).unwrap();
    cluster.run(0, &format!("nft delete table {TABLE}"));
    cluster.run(0, &format!("nft -f {}", saved.path().display()));
    expect(&cases);
    let before = cluster.run(0, &handles);
    cluster.hosts[0].start(&cluster.lan);
    expect(&cases);
    assert_eq!(cluster.run(0, &handles), before, "the kubelet has not reported its pods yet");
    cluster.relabel(&server, "unselected");
    expect(&[(&stranger.space, server.tcp(80), true)]);

    cluster.hosts[0].stop();
    assert!(cluster.has_table(0));
    cluster.hosts[0].space.run(|| uninstall().unwrap());
    assert_eq!(cluster.run(0, "nft list tables"), "");
}

#[test]
fn a_pod_can_send_only_from_its_own_address() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let (client, server) = (cluster.pod(1, "y/client"), cluster.pod(0, "y/server"));
    let outsider = cluster.lan.outsider();
    listen(&outsider, &[], &[8472, 8473]);
    // Loose reverse path filtering accepts any routable source.
    cluster.hosts[1]
        .space
        .run(|| std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "2").unwrap());
    expect(&[(&client.space, server.udp(80), true)]);
    // The other pod only provides a routable address.
    let (other, to) = (cluster.pod(1, "y/other"), (server.ipv4(), 9000));
    let receiver = server.space.run(move || UdpSocket::bind(to).unwrap());
    let sources = [other.ipv4(), client.ipv4()];
    client.space.run(move || {
        command(&format!("ip address add {}/32 dev eth0", sources[0]));
        for source in sources {
            UdpSocket::bind((source, 0)).unwrap().send_to(b"!", to).unwrap();
        }
    });
    receiver.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    assert_eq!(receiver.recv_from(&mut [0]).unwrap().1.ip(), client.ipv4());
    let addresses =
        cluster.run(1, &format!("ip -6 address show cld{:08x}", u32::from(client.ipv4())));
    assert_eq!(addresses, "", "IPv6 would bypass the policies");
    cluster.policy("unused", "absent", json!({"ingress": []}));
    expect(&[
        (&client.space, "udp 192.168.7.200:8473".to_owned(), true),
        (&client.space, "udp 192.168.7.200:8472".to_owned(), false),
    ]);
}

#[test]
fn a_deleted_pod_keeps_its_rules_until_its_address_is_released() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let from = json!([{"podSelector": selector("app", "friend")}]);
    cluster.policy("server", "server", json!({"ingress": [{"from": from}]}));
    let [server, friend, stranger] =
        ["x/server", "x/friend", "x/stranger"].map(|key| cluster.pod(0, key));
    let client = cluster.lan.server.client();
    let force = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    let target = Target::object(&core::Pod::gvr(), "x", "server");
    cluster.leader.block_on(client.delete(&target, &force)).unwrap();
    cluster.report_pods(0);
    expect(&[(&friend.space, server.udp(80), true), (&stranger.space, server.udp(80), false)]);
    let mentions = |line: &str| cluster.run(0, line).contains(&server.ipv4().to_string());
    let (rules, connections) =
        ("nft list table ip clusterd-policy", "cat /proc/thread-self/net/nf_conntrack");
    assert!(mentions(rules) && mentions(connections));
    cluster.hosts[0].detach("x-server");
    until(false, || mentions(rules) || mentions(connections));
}
