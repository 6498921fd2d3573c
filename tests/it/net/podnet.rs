//! Tests of pod links: attach, connectivity, restart, detach and removal.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clusterd::interfaces::node::{PodRef, SandboxNetwork};
use clusterd::net::podnet::links::Links;
use clusterd::net::podnet::{Network, PodSubnets, host};
use tokio::runtime::Runtime;
use tokio::sync::watch;

pub use super::config::DNS;
use super::config::ipv4_stack;
use super::namespace::{Namespace, command};

/// A simulated host with a pod network, and a runtime whose workers are in its namespace.
pub struct Host {
    pub space: Namespace,
    pub runtime: Arc<Runtime>,
    pub network: Network,
    pub data: tempfile::TempDir,
    subnet: watch::Sender<Option<PodSubnets>>,
}

pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 1);

impl Host {
    pub fn new() -> Option<Self> {
        let space = Namespace::new()?;
        let data = tempfile::tempdir().unwrap();
        let ranges = "10.42.0.0/24".parse().unwrap();
        let (subnet, subnet_rx) = watch::channel(Some(PodSubnets { ranges, mtu: 1500 }));
        let directory = data.path().to_owned();
        let (runtime, network) = space.run(move || {
            command("ip link set lo up");
            let mut links = Links::open().unwrap();
            host::prepare_stack(&mut links, ipv4_stack()).unwrap();
            host::assign_gateway(&mut links, ipv4_stack().service, DNS.into(), GATEWAY.into())
                .unwrap();
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()
                .unwrap();
            (Arc::new(runtime), Network::restore(&directory, &mut links, subnet_rx).unwrap())
        });
        Some(Self { space, runtime, network, data, subnet })
    }

    /// Reopens the pod network, as after a process restart.
    pub fn reopen(&mut self) {
        let (directory, subnet_rx) = (self.data.path().to_owned(), self.subnet.subscribe());
        self.network = self.space.run(move || {
            Network::restore(&directory, &mut Links::open().unwrap(), subnet_rx).unwrap()
        });
    }

    pub fn attach(&self, uid: &str, netns: &Path) -> anyhow::Result<Ipv4Addr> {
        let (network, netns) = (self.network.clone(), netns.to_owned());
        let pod = PodRef { namespace: "default".into(), name: "web".into(), uid: uid.to_owned() };
        // Spawn on the runtime, because the test thread is not in the host's namespace.
        let handle = self.runtime.spawn(async move { network.attach(&pod, &netns, &[]).await });
        match self.runtime.block_on(handle).unwrap()?[..] {
            [IpAddr::V4(address)] => Ok(address),
            ref other => panic!("{other:?}"),
        }
    }

    pub fn pod(&self, uid: &str) -> (Namespace, Ipv4Addr) {
        let space = Namespace::new().unwrap();
        let address = self.attach(uid, &space.path).unwrap();
        (space, address)
    }
}

/// Starts a TCP server that writes "`name` to CLIENT_IP" to each connection.
pub fn serve(space: &Namespace, address: &str, name: &'static str) {
    let listener = {
        let address = address.to_owned();
        space.run(move || TcpListener::bind(address).unwrap())
    };
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let client = stream.peer_addr().unwrap().ip().to_canonical();
            let _ = write!(stream, "{name} to {client}");
        }
    });
}

/// Connects from `space` and returns the server's response.
pub fn fetch(space: &Namespace, address: impl Into<String>) -> std::io::Result<String> {
    let address = address.into();
    space.run(move || {
        let address = address.parse().unwrap();
        let wait = std::time::Duration::from_secs(5);
        let mut stream = TcpStream::connect_timeout(&address, wait)?;
        stream.set_read_timeout(Some(wait))?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    })
}

#[test]
fn pods_are_reachable_and_keep_their_ip_across_restarts() {
    let Some(mut host) = Host::new() else { return };
    let (first, one) = host.pod("uid-1");
    let (second, two) = host.pod("uid-2");
    assert_ne!(one, two);
    serve(&second, "0.0.0.0:80", "second");
    serve(&host.space, "0.0.0.0:81", "host");
    assert_eq!(fetch(&first, format!("{two}:80")).unwrap(), format!("second to {one}"));
    assert_eq!(fetch(&host.space, format!("{two}:80")).unwrap(), format!("second to {GATEWAY}"));
    assert_eq!(fetch(&first, format!("{GATEWAY}:81")).unwrap(), format!("host to {one}"));

    host.reopen();
    assert_eq!(host.attach("uid-1", &first.path).unwrap(), one, "after a restart");
    assert_eq!(fetch(&first, format!("{two}:80")).unwrap(), format!("second to {one}"));

    let new_sandbox = Namespace::new().unwrap();
    let other = host.attach("uid-1", &new_sandbox.path).unwrap();
    assert_eq!(fetch(&new_sandbox, format!("{two}:80")).unwrap(), format!("second to {other}"));
    assert_eq!(host.runtime.block_on(host.network.list()).len(), 2);
}

#[test]
fn unknown_pods_and_other_ranges_are_unreachable_at_once() {
    let Some(host) = Host::new() else { return };
    let (pod, _) = host.pod("uid-1");
    for from in [&pod, &host.space] {
        let error = fetch(from, "10.42.7.7:80").unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::HostUnreachable, "{error}");
    }
    let result = host.attach("uid-2", &PathBuf::from("/proc/self/ns/absent"));
    assert!(result.is_err());
    assert_eq!(host.runtime.block_on(host.network.list()), ["uid-1"], "no address may leak");
}

#[test]
fn interrupted_attach_is_repaired() {
    let Some(mut host) = Host::new() else { return };
    let (pod, address) = host.pod("uid-1");
    host.space.run(|| command("ip route del 10.42.0.2"));
    host.space.run(|| command("ip link set cld0a2a0002 down"));
    pod.run(|| command("ip route del default"));
    assert_eq!(host.attach("uid-1", &pod.path).unwrap(), address);
    let error = fetch(&host.space, format!("{address}:80")).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused, "the pod is reachable");
    // The pod's link disappears while the process is down. Its address is released at startup.
    host.space.run(|| command("ip link del cld0a2a0002"));
    host.reopen();
    assert!(host.runtime.block_on(host.network.list()).is_empty());
}

#[test]
fn overlapping_host_route_is_reported() {
    let Some(space) = Namespace::new() else { return };
    let error = space.run(|| {
        command("ip link add other0 type veth peer name other1");
        command("ip addr add 10.42.9.1/24 dev other0");
        command("ip link set other0 up");
        host::prepare_stack(&mut Links::open().unwrap(), ipv4_stack()).unwrap_err().to_string()
    });
    assert!(error.contains("--cluster-cidr") && error.contains("other0"), "{error}");
}

#[test]
fn removal_restores_the_host() {
    let Some(space) = Namespace::new() else { return };
    let state = || command("ip -br addr") + &command("ip route show table all");
    let before = space.run(state);
    let (inventory, after) = space.run(move || {
        let mut links = Links::open().unwrap();
        host::prepare_stack(&mut links, ipv4_stack()).unwrap();
        host::assign_gateway(&mut links, ipv4_stack().service, DNS.into(), GATEWAY.into()).unwrap();
        let inventory = host::inventory(&mut links).unwrap();
        host::remove(&mut links).unwrap();
        (inventory, state())
    });
    assert_eq!(inventory.len(), 4, "{inventory:?}");
    assert_eq!(before, after);
}
