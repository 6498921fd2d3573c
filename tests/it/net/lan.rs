//! A simulated cluster for network tests. Each host is a namespace that runs the node's network stack.
//! The hosts share an isolated bridge and an in-memory API server.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::fake_api::FakeServer;
use clusterd::client::{DeleteOptions, Target};
use clusterd::interfaces::node::{PodRef, PortMapping, SharedPodNetwork};
use clusterd::net::options::{IpvsScheduler, PodNetworkBackend};
use clusterd::net::{IpStack, Network, NetworkConfig};
use clusterd::object::{Gvr, Value};
use clusterd::reconcile::Informers;
use clusterd::stdx::clock::SystemClock;
use clusterd::stdx::net::ip::DualStack;
use clusterd::stdx::tasks::Tasks;
use serde_json::json;
use tokio::runtime::Runtime;

use super::config::{default_config, ipv4_stack};
use super::namespace::{Namespace, command, has_ipv6};

/// The timeout for polling, generous enough for a loaded machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The IP families of a cluster or a host, the primary one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Families {
    V4,
    V6,
    V4V6,
    V6V4,
}

impl Families {
    /// Returns the values of these families, in their order.
    pub fn select<T>(self, ipv4: T, ipv6: T) -> Vec<T> {
        match self {
            Self::V4 => vec![ipv4],
            Self::V6 => vec![ipv6],
            Self::V4V6 => vec![ipv4, ipv6],
            Self::V6V4 => vec![ipv6, ipv4],
        }
    }
}

/// The bridge and the fake API server.
pub struct Lan {
    pub server: FakeServer,
    /// The IPVS scheduler of the hosts that start from now on.
    pub ipvs: Option<IpvsScheduler>,
    pub masquerades_ipv6: bool,
    /// The families of those hosts' pods and Services.
    pub families: Families,
    /// The families of the addresses on the bridge.
    pub underlay: Families,
    switch: Namespace,
    pub mode: PodNetworkBackend,
}

fn ipv6_address(number: u8) -> Ipv6Addr {
    format!("fd00:7::{number}").parse().unwrap()
}

pub fn nodes() -> Gvr {
    Gvr::new("", "v1", "nodes")
}

/// Polls until `poll` returns `want`. Panics on timeout.
#[allow(clippy::disallowed_methods)] // there is no event to wait for
pub fn until<T: PartialEq + std::fmt::Debug>(want: T, mut poll: impl FnMut() -> T) {
    let started = Instant::now();
    loop {
        let got = poll();
        if got == want {
            return;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "still {got:?} instead of {want:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl Lan {
    pub fn new(mode: PodNetworkBackend) -> Option<Self> {
        Self::with_families(mode, Families::V4)
    }

    pub fn with_families(mode: PodNetworkBackend, families: Families) -> Option<Self> {
        if families != Families::V4 && !has_ipv6() {
            return None;
        }

        let switch = Namespace::new()?;
        switch.run(|| {
            command("ip link add br0 type bridge");
            command("ip link set br0 up");
        });
        let server = FakeServer::new(SystemClock::shared());
        Some(Self {
            server,
            ipvs: super::ipvs_scheduler(),
            masquerades_ipv6: true,
            families,
            underlay: families,
            switch,
            mode,
        })
    }

    /// Connects a namespace to the bridge. Its IPv6 address ends with the same digits as `address`.
    pub fn connect(&self, space: &Namespace, address: Ipv4Addr) {
        let [.., last] = address.octets();
        let id = space.thread_id();
        self.switch.run(move || {
            command(&format!("ip link add port{last} type veth peer name up0 netns {id}"));
            command(&format!("ip link set port{last} master br0 up"));
        });

        if self.underlay != Families::V6 {
            space.command(&format!("ip addr add {address}/24 dev up0"));
        }
        if self.underlay != Families::V4 {
            space.set_sysctl("ipv6/conf/up0/accept_dad", 0);
            space.command(&format!("ip addr add {}/64 dev up0 nodad", ipv6_address(last)));
        }

        space.command("ip link set lo up");
        space.command("ip link set up0 up");
        if self.underlay != Families::V4 {
            // Neighbour discovery starts when the kernel has noticed the carrier.
            until(true, || space.command("ip -6 addr show dev up0 -tentative").contains("fe80"));
        }
    }

    /// Creates a namespace on the bridge that is not part of the cluster.
    pub fn outsider(&self) -> Namespace {
        let space = Namespace::new().unwrap();
        self.connect(&space, [192, 168, 7, 200].into());
        space
    }

    /// Writes a Node object.
    pub fn put_node(&self, name: &str, address: Ipv4Addr, range: &str) {
        let addresses = json!([{"type": "InternalIP", "address": address}]);
        self.server.put(
            &nodes(),
            json!({"metadata": {"name": name}, "spec": {"podCIDR": range},
                "status": {"addresses": addresses}}),
        );
    }

    /// Writes the Node object of a host, in the current families.
    pub fn register(&self, number: u8) {
        let ipv4 = IpAddr::from([192, 168, 7, number]);
        let ips = self.underlay.select(ipv4, ipv6_address(number).into());
        let addresses: Vec<_> =
            ips.iter().map(|ip| json!({"type": "InternalIP", "address": ip})).collect();
        let ranges = self
            .families
            .select(format!("10.42.{number}.0/24"), format!("fd00:42:0:{number}::/64"));

        self.server.put(
            &nodes(),
            json!({"metadata": {"name": format!("node-{number}")},
                "spec": {"podCIDR": ranges[0], "podCIDRs": ranges},
                "status": {"addresses": addresses}}),
        );
    }

    pub fn delete_node(&self, host: &Host, name: &str) {
        let (client, target) = (self.server.client(), Target::object(&nodes(), "", name));
        let delete_request = async move { client.delete(&target, &DeleteOptions::default()).await };
        host.runtime.block_on(delete_request).unwrap();
    }

    /// Starts a host with the address 192.168.7.`number` and the pod CIDR 10.42.`number`.0/24.
    /// In IPv6 they are `fd00:7::number` and `fd00:42:0:number::/64`.
    pub fn host(&self, number: u8) -> Host {
        let mut host = self.stopped_host(number);
        host.start(self);
        host
    }

    /// Like [`Lan::host`], but leaves [`Host::start`] to the caller.
    pub fn stopped_host(&self, number: u8) -> Host {
        let space = Namespace::new().unwrap();
        let address = Ipv4Addr::new(192, 168, 7, number);
        self.connect(&space, address);
        // Enable strict reverse path filtering, as many distributions do.
        let strict = "/proc/sys/net/ipv4/conf/all/rp_filter";
        space.run(move || std::fs::write(strict, "1").unwrap());
        let name = format!("node-{number}");
        self.register(number);
        let runtime = space.run(|| {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            Arc::new(builder.worker_threads(2).enable_all().build().unwrap())
        });
        let data = tempfile::tempdir().unwrap();
        Host { space, runtime, data, name, address, running: None }
    }

    /// Writes the Service `web` and an EndpointSlice with these endpoint addresses and hosts.
    pub fn service(&self, spec: Value, endpoints: &[(Ipv4Addr, &Host)]) {
        let endpoints: Vec<Value> = endpoints
            .iter()
            .map(|(address, host)| json!({"addresses": [address], "nodeName": host.name}))
            .collect();
        self.service_with_endpoints(spec, &endpoints);
    }

    /// Like [`Lan::service`], with complete endpoints.
    pub fn service_with_endpoints(&self, spec: Value, endpoints: &[Value]) {
        let labels = json!({"kubernetes.io/service-name": "web"});
        let meta = json!({"name": "web", "namespace": "default", "labels": labels});
        let mut body = json!({"clusterIP": "10.43.1.1", "type": "NodePort", "ports": [
            {"name": "http", "port": 80, "nodePort": 30080, "protocol": "TCP"},
            {"name": "dns", "port": 53, "nodePort": 30053, "protocol": "UDP"}]});
        body.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        let mut service = json!({"metadata": meta, "spec": body});
        if let Some(status) = service["spec"].as_object_mut().unwrap().remove("status") {
            service["status"] = status;
        }
        self.server.put(&Gvr::new("", "v1", "services"), service);
        let slice = json!({"metadata": meta, "addressType": "IPv4", "endpoints": endpoints,
            "ports": [{"name": "http", "port": 8080, "protocol": "TCP"},
                {"name": "dns", "port": 5353, "protocol": "UDP"}]});
        self.server.put(&Gvr::new("discovery.k8s.io", "v1", "endpointslices"), slice);
    }
}

/// Returns whether a socket in this thread's namespace listens on port 10053.
fn is_dns_port_bound() -> bool {
    ["udp", "tcp", "udp6", "tcp6"].iter().any(|protocol| {
        let sockets = std::fs::read_to_string(format!("/proc/thread-self/net/{protocol}"));
        sockets.is_ok_and(|sockets| sockets.contains(":2745 00000000"))
    })
}

/// A simulated host and its network stack.
pub struct Host {
    pub space: Namespace,
    pub runtime: Arc<Runtime>,
    pub name: String,
    pub address: Ipv4Addr,
    pub data: tempfile::TempDir,
    running: Option<(Network, Tasks)>,
}

impl Host {
    /// Starts the network as a new process would.
    pub fn start(&mut self, lan: &Lan) {
        // A process that another test forks shares the previous sockets until it calls exec.
        until(false, || self.space.run(is_dns_port_bound));
        let tasks = Tasks::new();
        let (client, network_tasks) = (lan.server.client(), tasks.clone());
        let ipv6_stack = IpStack {
            cluster: "fd00:42::/56".parse().unwrap(),
            service: "fd00:43::/112".parse().unwrap(),
            dns: "fd00:43::a".parse().unwrap(),
        };
        let config = NetworkConfig {
            node_name: self.name.clone(),
            stacks: DualStack::first_of_each(lan.families.select(ipv4_stack(), ipv6_stack))
                .unwrap(),
            pod_network: lan.mode,
            ipvs: lan.ipvs,
            masquerades_ipv6: lan.masquerades_ipv6,
            ..default_config(self.data.path(), client.clone())
        };

        let build = async move {
            let informers = Informers::new(client, &network_tasks);
            let clock = SystemClock::shared();
            let network = Network::start(config, &informers, &network_tasks, clock);
            let network = network.await.unwrap();
            network.ready().await;
            network
        };
        let network = self.runtime.block_on(self.runtime.spawn(build)).unwrap();
        self.running = Some((network, tasks));
    }

    /// Stops the network tasks. Kernel state is left in place.
    pub fn stop(&mut self) {
        if let Some((network, tasks)) = self.running.take() {
            self.runtime.block_on(async move { tasks.shutdown().await });
            drop(network);
        }
    }

    pub fn pod_network(&self) -> SharedPodNetwork {
        self.running.as_ref().unwrap().0.pods()
    }

    /// Creates a pod namespace and attaches it with these host ports.
    pub fn pod(&self, uid: &str, ports: &[PortMapping]) -> (Namespace, Ipv4Addr) {
        let space = Namespace::new().unwrap();
        let address = self.attach(&space, uid, ports);
        (space, address)
    }

    pub fn attach(&self, space: &Namespace, uid: &str, ports: &[PortMapping]) -> Ipv4Addr {
        match self.attach_ips(space, uid, ports)[0] {
            IpAddr::V4(address) => address,
            other => panic!("{other}"),
        }
    }

    /// Like [`Host::pod`], with all of the pod's addresses.
    pub fn pod_ips(&self, uid: &str, ports: &[PortMapping]) -> (Namespace, Vec<IpAddr>) {
        let space = Namespace::new().unwrap();
        let addresses = self.attach_ips(&space, uid, ports);
        (space, addresses)
    }

    pub fn attach_ips(&self, space: &Namespace, uid: &str, ports: &[PortMapping]) -> Vec<IpAddr> {
        let network = self.pod_network();
        let (netns, ports) = (space.path.clone(), ports.to_vec());
        let pod = PodRef { uid: uid.to_owned(), ..PodRef::default() };
        let attach = async move { network.attach(&pod, &netns, &ports).await.unwrap() };
        self.runtime.block_on(self.runtime.spawn(attach)).unwrap()
    }

    pub fn detach(&self, uid: &str) {
        let (network, uid) = (self.pod_network(), uid.to_owned());
        let detach = async move { network.detach(&uid).await.unwrap() };
        self.runtime.block_on(self.runtime.spawn(detach)).unwrap();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.stop();
    }
}
