//! Compares the service proxy with kube-proxy's nftables layout, loaded by `nft -f`. Measures a full
//! load, one Service change and connection latency at 1,000 and 10,000 Services.
//!
//! Each side runs in its own network namespace, so no packet leaves the machine and nothing is left
//! behind. `scripts/bench proxy` runs it as root. `benches/README.md` explains the results.

#[path = "../../tests/it/net/config.rs"]
mod config;
#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../../src/client/fake/mod.rs"]
mod fake_api;
mod kube_proxy;
#[path = "../api/meter.rs"]
#[allow(dead_code)] // shared with the other benchmarks
mod meter;
mod netns;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clusterd::net::podnet::host;
use clusterd::net::podnet::links::Links;
use clusterd::net::proxy::{Proxy, ServiceState};
// The fake API server imports these from `crate`.
use clusterd::reconcile::ObjectKey;
use clusterd::{client, object, stdx};
use parking_lot::Mutex;
use serde_json::json;

use kube_proxy::KubeProxy;
use meter::{load_averages, median, percentile, spread};
use netns::{Netns, command};

const SIZES: [u32; 2] = [1_000, 10_000];
/// The number of measured rounds. The two sides alternate within each.
const ROUNDS: usize = 5;
/// The number of Service changes per side and round.
const CHANGES: u32 = 20;
/// The number of connections per side and round.
const CONNECTIONS: usize = 400;
/// The address of the only endpoint that accepts connections.
const LIVE_ENDPOINT: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 42, 0, 1), 8080);

/// Returns the cluster IP of Service `n`.
fn address(n: u32) -> Ipv4Addr {
    let first: u32 = Ipv4Addr::new(10, 43, 1, 0).into();
    (first + n).into()
}

/// Returns the endpoints of Service `n` at `generation`. Only the first one accepts connections.
fn endpoints(n: u32, generation: u32) -> [SocketAddrV4; 2] {
    let other: u32 = Ipv4Addr::new(10, 42, 100, 0).into();
    let other = SocketAddrV4::new((other + (n + generation) % 10_000).into(), 8080);
    if n == 0 { [LIVE_ENDPOINT, LIVE_ENDPOINT] } else { [LIVE_ENDPOINT, other] }
}

/// A service proxy under measurement.
trait Side {
    /// Loads Services `0..count`.
    fn load(&self, count: u32);
    /// Changes the endpoints of Service `n`.
    fn change(&self, n: u32, generation: u32);
    /// Returns the proxy's network namespace.
    fn space(&self) -> &Netns;
}

struct Clusterd {
    space: Netns,
    proxy: Arc<Mutex<Proxy>>,
}

impl Clusterd {
    fn new() -> anyhow::Result<Self> {
        let space = Netns::new()?;
        let stack = config::ipv4_stack();
        let client = fake_api::FakeServer::new(stdx::clock::SystemClock::shared()).client();
        let config = config::default_config(Path::new("/nowhere"), client);

        let proxy = space.run(move || {
            command("ip", &["link", "set", "lo", "up"], "");
            let mut links = Links::open()?;
            host::prepare_stack(&mut links, stack)?;
            host::assign_gateway(
                &mut links,
                stack.service,
                stack.dns,
                (*LIVE_ENDPOINT.ip()).into(),
            )?;
            Proxy::for_node(&config)
        })?;
        Ok(Self { space, proxy: Arc::new(Mutex::new(proxy)) })
    }

    fn sync(&self, changed: Vec<(ObjectKey, Option<ServiceState>)>) {
        let proxy = self.proxy.clone();
        self.space.run(move || proxy.lock().sync(changed)).expect("sync");
    }
}

fn state(n: u32, generation: u32) -> (ObjectKey, Option<ServiceState>) {
    let service = json!({"spec": {"clusterIP": address(n), "ports": [{"port": 80}]}});
    let endpoints = endpoints(n, generation).map(|at| json!({"addresses": [at.ip()]}));
    let slice = json!({"addressType": "IPv4", "endpoints": endpoints,
        "ports": [{"name": "", "port": 8080, "protocol": "TCP"}]});
    let read = "valid API object";
    let state = ServiceState {
        service: Arc::new(serde_json::from_value(service).expect(read)),
        slices: vec![Arc::new(serde_json::from_value(slice).expect(read))],
    };
    (ObjectKey::new("default", format!("svc-{n}")), Some(state))
}

impl Side for Clusterd {
    fn load(&self, count: u32) {
        self.sync((0..count).map(|n| state(n, 0)).collect());
    }
    fn change(&self, n: u32, generation: u32) {
        self.sync(vec![state(n, generation)]);
    }
    fn space(&self) -> &Netns {
        &self.space
    }
}

/// Measures TCP handshake latencies through Service 0.
fn connect(space: &Netns) -> Vec<Duration> {
    let to = SocketAddr::from((address(0), 80));
    space.run(move || {
        let one = |_| {
            let began = Instant::now();
            let stream = TcpStream::connect(to).expect("connect to the Service");
            let elapsed = began.elapsed();
            // Close with RST, so that no port stays in TIME_WAIT.
            let now = Some(Duration::ZERO);
            rustix::net::sockopt::set_socket_linger(&stream, now).expect("linger");
            elapsed
        };
        (0..CONNECTIONS).map(one).collect()
    })
}

fn timed(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64() * 1000.0
}

/// Measurements by metric name and proxy name.
type Times = BTreeMap<(&'static str, &'static str), Vec<f64>>;

fn measure(sides: &[(&'static str, &dyn Side)], count: u32) -> Times {
    let mut times = Times::new();
    for (name, side) in sides {
        times.insert(("load", name), vec![timed(|| side.load(count))]);
    }
    // Round 0 is a warm-up.
    for round in 0..=ROUNDS as u32 {
        for (name, side) in sides {
            let changes = (0..CHANGES).map(|change| {
                let n = 1 + (change * 7919 + round) % (count - 1);
                timed(|| side.change(n, 1 + round * CHANGES + change))
            });
            let change = median(&changes.collect::<Vec<_>>());
            let mut packets = connect(side.space());
            if round > 0 {
                times.entry(("change", name)).or_default().push(change);
                let (p50, p99) = (percentile(&mut packets, 0.5), percentile(&mut packets, 0.99));
                times.entry(("packet p50", name)).or_default().push(p50 * 1000.0);
                times.entry(("packet p99", name)).or_default().push(p99 * 1000.0);
            }
        }
    }
    times
}

fn report(count: u32, times: &Times) {
    println!("\n{count} Services (load averages {})", load_averages());
    for (what, unit) in
        [("load", "ms"), ("change", "ms"), ("packet p50", "us"), ("packet p99", "us")]
    {
        let (ours, theirs) = (&times[&(what, "clusterd")], &times[&(what, "kube-proxy")]);
        let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(own, other)| other / own).collect();
        println!(
            "RESULT {what}: clusterd {} {unit}, kube-proxy's layout {} {unit}, {}x",
            spread(ours, 2),
            spread(theirs, 2),
            spread(&ratios, 2)
        );
    }

    let label = format!("One change among {count} Services");
    for program in ["clusterd", "kube-proxy"] {
        meter::print_figure(&label, "ms", program, &times[&("change", program)]);
    }
}

fn main() -> anyhow::Result<()> {
    if std::env::args().skip(1).all(|argument| argument != "run") {
        println!("this makes network namespaces: use scripts/bench proxy");
        return Ok(());
    }
    for count in [1].into_iter().chain(SIZES) {
        let (ours, theirs) = (Clusterd::new()?, KubeProxy::new()?);
        let sides: [(&str, &dyn Side); 2] = [("clusterd", &ours), ("kube-proxy", &theirs)];
        for (_, side) in &sides {
            let listener = side.space().run(|| TcpListener::bind(LIVE_ENDPOINT))?;
            std::thread::spawn(move || listener.incoming().for_each(drop));
        }
        // Changes need a second Service, because Service 0 is used for connections.
        report(count, &measure(&sides, count.max(2)));
    }
    Ok(())
}
