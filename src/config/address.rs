//! Chooses the node's IP addresses at startup, and checks that configured addresses are this machine's.

use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::last_address::LastAddress;
use super::{AgentOptions, Error, ServerOptions, checks, interfaces};
use crate::client::servers;
use crate::stdx::net::ip::{DualStack, Family, HasFamily};
use crate::stdx::tasks::blocking::spawn_blocking;

/// How long a service waits for an address, because DHCP may finish after the service has started.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it then waits for an address of the second family, which the host may never get.
const SECOND_ADDRESS_TIMEOUT: Duration = Duration::from_secs(15);
/// The uptime after which a host is taken to have all its families, so that restarts do not wait.
const BOOT_SECONDS: f64 = 120.0;
/// The time that a network manager gets to add the routes of a new address.
const ROUTES_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the source address of the route to the first master that has one.
pub(super) fn toward_masters(urls: &[String], family: Family) -> Option<IpAddr> {
    let masters = urls.iter().filter_map(|url| servers::Server::parse(url, None).ok());
    let resolved = masters.filter_map(|it| (it.host.as_str(), it.port).to_socket_addrs().ok());

    let addresses = resolved.flatten().map(|address| address.ip().to_canonical());
    addresses.filter(|ip| ip.family() == family).find_map(interfaces::route_source)
}

/// Returns the source address of the route to a master, else that of the default route, else loopback.
pub(super) fn default_server_address(masters: &[String], family: Family) -> IpAddr {
    let routed = toward_masters(masters, family).or_else(|| interfaces::on_default_route(family));
    routed.unwrap_or(family.loopback())
}

/// Retries `find` until it succeeds or times out. Retries only when clusterd runs as a service; an
/// interactive run tries once.
async fn wait_for<T: Send + 'static>(
    what: &str,
    timeout: Duration,
    find: impl Fn() -> Option<T> + Clone + Send + 'static,
) -> Option<T> {
    let attempt = || async { spawn_blocking(find.clone()).await.ok().flatten() };
    let mut found = attempt().await;
    if found.is_some()
        || std::env::var_os("NOTIFY_SOCKET").is_none()
        || !interfaces::has_external_link()
    {
        return found;
    }

    tracing::info!("waiting up to {timeout:?} for {what}");
    let deadline = Instant::now() + timeout;
    while found.is_none() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        found = attempt().await;
    }
    found
}

/// Fails unless a network interface of this machine has the address.
async fn require_local(flag: &str, ip: IpAddr) -> Result<(), Error> {
    let is_local = move || interfaces::is_local(ip).then_some(());
    wait_for(&format!("the address {ip}"), ADDRESS_TIMEOUT, is_local).await.ok_or_else(|| {
        Error::Value(format!(
            "{flag} {ip}: no network interface of this machine has this address (see `ip address`); \
             behind NAT, give a server's public address as --advertise-address and --tls-san"
        ))
    })
}

/// What suggests a node's address, besides the default route.
#[derive(Clone)]
struct Hints {
    masters: Vec<String>,
    /// The only address that a server listens on.
    bound: Option<IpAddr>,
    /// An agent's master on loopback is a local load balancer, which says nothing about its address.
    is_agent: bool,
    /// The directory that has the node's last address.
    data_dir: PathBuf,
}

enum Found {
    Routed(IpAddr),
    FirstInterface(IpAddr),
}

impl Hints {
    fn of_server(server: &ServerOptions) -> Self {
        Self {
            masters: server.join.iter().cloned().collect(),
            bound: Some(server.bind_address).filter(|ip| !ip.is_unspecified()),
            is_agent: false,
            data_dir: server.data_dir.clone(),
        }
    }

    fn of_agent(agent: &AgentOptions) -> Self {
        Self {
            masters: agent.join.clone(),
            bound: None,
            is_agent: true,
            data_dir: agent.data_dir.clone(),
        }
    }

    fn routed(&self, family: Family) -> Option<IpAddr> {
        toward_masters(&self.masters, family)
            .filter(|ip| !(self.is_agent && ip.is_loopback()))
            .or_else(|| interfaces::on_default_route(family))
            .or(self.bound.filter(|ip| ip.family() == family))
    }

    fn find(&self, family: Family) -> Option<Found> {
        let routed = self.routed(family).map(Found::Routed);
        routed.or_else(|| interfaces::on_external_link(family).map(Found::FirstInterface))
    }
}

/// How a node chooses its addresses.
#[derive(Clone)]
pub(crate) struct Choice {
    given: Option<DualStack<IpAddr>>,
    hints: Hints,
}

impl Choice {
    pub(crate) fn of_server(server: &ServerOptions) -> Self {
        Self { given: server.node_ip, hints: Hints::of_server(server) }
    }

    pub(crate) fn of_agent(agent: &AgentOptions) -> Self {
        Self { given: agent.node_ip, hints: Hints::of_agent(agent) }
    }

    pub(crate) fn is_agent(&self) -> bool {
        self.hints.is_agent
    }

    /// Returns the flag that names `ip`, if any.
    pub(crate) fn fixing_flag(&self, ip: IpAddr) -> Option<&'static str> {
        if self.given.is_some_and(|given| given.get(ip.family()) == Some(ip)) {
            return Some("--node-ip");
        }
        (self.hints.bound == Some(ip)).then_some("--bind-address")
    }

    /// Records the node's first address for the next start. Returns the address for which `ip` is only a
    /// fallback, if any.
    pub(crate) async fn record(&self, ip: IpAddr) -> Option<IpAddr> {
        if ip.is_loopback() {
            return None;
        }

        let data_dir = self.hints.data_dir.clone();
        spawn_blocking(move || LastAddress::record(&data_dir, ip)).await.ok()?
    }

    /// Returns the address that a start would choose now: the first, or the one `beside` the first.
    pub(crate) async fn repeat(&self, family: Family, beside: Option<IpAddr>) -> Option<IpAddr> {
        let hints = self.given.is_none().then(|| self.hints.clone());
        let found = spawn_blocking(move || match beside {
            Some(first) => find_second(first, family, hints.as_ref()),
            None => hints?.find(family).map(|(Found::Routed(ip) | Found::FirstInterface(ip))| ip),
        });
        found.await.ok()?.filter(|ip| !ip.is_loopback())
    }
}

/// Waits until the link that had the node's last address has an address again. Any address ends the wait,
/// because DHCP may have assigned another one.
async fn wait_for_last_link(data_dir: PathBuf, families: DualStack<Family>) {
    let missing = spawn_blocking(move || {
        let last = LastAddress::read(&data_dir)?;
        let family = families.iter().find(|family| *family == last.address.family())?;
        let link = last.link.filter(|link| !interfaces::has_address(link, family))?;
        Some((link, family))
    });
    let Ok(Some((link, family))) = missing.await else { return };

    let what = format!("an address on {link}, which had the node's last one");
    let is_up = move || interfaces::has_address(&link, family).then_some(());
    match wait_for(&what, ADDRESS_TIMEOUT, is_up).await {
        Some(()) => tokio::time::sleep(ROUTES_DELAY).await,
        None => tracing::warn!("the node starts without {what}, and moves if that address returns"),
    }
}

/// Chooses one node IP, in the first of `families` that the host has.
async fn choose(hints: Hints, families: DualStack<Family>) -> IpAddr {
    let started_at = Instant::now();
    wait_for_last_link(hints.data_dir.clone(), families).await;

    let timeout = ADDRESS_TIMEOUT.saturating_sub(started_at.elapsed());
    let find = move || families.iter().find_map(|family| hints.find(family));

    match wait_for("a network address", timeout, find).await {
        Some(Found::Routed(ip)) if !ip.is_loopback() => ip,
        Some(Found::FirstInterface(ip)) => {
            tracing::warn!(%ip, "there is no default route, so the node uses the first interface's address; set --node-ip to choose");
            ip
        }
        _ => {
            let family = families.primary();
            let ip = family.loopback();
            tracing::warn!(
                "found no network address, so the node uses {ip} and other machines cannot reach \
                 it; the node moves when the host gets an address. The cluster's primary \
                 family is {family} (see docs/reference/ipv6.md)"
            );
            ip
        }
    }
}

/// Adds an address in the cluster's other family, if the host has one. Without `hints`, it must be on the
/// same interface: a user who has named a private address does not expect a public one beside it.
async fn add_missing_family(
    known: DualStack<IpAddr>,
    families: DualStack<Family>,
    hints: Option<Hints>,
) -> DualStack<IpAddr> {
    let Some(family) = families.iter().find(|family| known.get(*family).is_none()) else {
        return known;
    };

    let find = move || find_second(known.primary(), family, hints.as_ref());
    let found = match is_booting() {
        true => wait_for(&format!("an {family} address"), SECOND_ADDRESS_TIMEOUT, find).await,
        false => spawn_blocking(find).await.ok().flatten(),
    };

    if found.is_none() {
        tracing::info!(
            "the node has no {family} address; if the host has one, add it to --node-ip"
        );
    }
    DualStack::first_of_each(known.iter().chain(found)).unwrap_or(known)
}

fn find_second(first: IpAddr, family: Family, hints: Option<&Hints>) -> Option<IpAddr> {
    let beside = interfaces::on_same_link(first, family);
    beside.or_else(|| hints?.routed(family)).filter(|ip| !ip.is_loopback())
}

fn is_booting() -> bool {
    let uptime = std::fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds = uptime.split(' ').next().and_then(|seconds| seconds.parse::<f64>().ok());
    seconds.is_some_and(|seconds| seconds < BOOT_SECONDS)
}

/// Chooses the server's first node address.
pub(crate) async fn resolve_server_addresses(server: &mut ServerOptions) -> Result<(), Error> {
    let hints = Hints::of_server(server);
    if let Some(ip) = hints.bound {
        require_local("--bind-address", ip).await?;
    }

    if let Some(given) = server.node_ip {
        // With `--disable-agent` the IP is only advertised, so it may be a NAT gateway's.
        if !server.disable_agent {
            warn_unless_local(given).await;
        }
        return Ok(());
    }

    // A master that does not know the cluster's family yet needs some address to join with.
    let primary = DualStack::single(server.primary_family());
    let any = DualStack::first_of_each(primary.iter().chain(Family::ALL));
    let families = any.filter(|_| server.inherits_settings()).unwrap_or(primary);

    server.chosen_ips = Some(DualStack::single(choose(hints, families).await));
    Ok(())
}

/// Makes sure that the server advertises an address of the cluster's primary family, now that it is known.
pub(crate) async fn settle_server_family(server: &mut ServerOptions) -> Result<(), Error> {
    let family = server.primary_family();
    if server.chosen_ips.is_some_and(|chosen| chosen.get(family).is_none()) {
        let ip = choose(Hints::of_server(server), DualStack::single(family)).await;
        server.chosen_ips = Some(DualStack::single(ip));
    }

    checks::advertised_family(server)
}

/// Gives the server of a dual-stack cluster its second node address.
pub(crate) async fn complete_server_addresses(server: &mut ServerOptions) {
    let hints = server.node_ip.is_none().then(|| Hints::of_server(server));
    let families = server.cluster_cidr.families();
    server.chosen_ips = Some(add_missing_family(server.node_ips(), families, hints).await);
}

/// Warns if the agent's `--node-ip` is not an address of this machine.
pub(crate) async fn check_agent_address(agent: &AgentOptions) {
    if let Some(given) = agent.node_ip {
        warn_unless_local(given).await;
    }
}

/// Warns about a node IP that no interface has. It is accepted, because 1:1 NAT can forward it.
async fn warn_unless_local(addresses: DualStack<IpAddr>) {
    for ip in addresses.iter() {
        if let Err(error) = require_local("--node-ip", ip).await {
            tracing::warn!("{error}");
        }
    }
}

/// Returns the agent's node addresses in a cluster with `families`.
pub(crate) async fn agent_addresses(
    agent: &AgentOptions,
    families: DualStack<Family>,
) -> Result<DualStack<IpAddr>, Error> {
    let primary = families.primary();
    let Some(given) = agent.node_ip else {
        let hints = Hints::of_agent(agent);
        let first = choose(hints.clone(), DualStack::single(primary)).await;
        return Ok(add_missing_family(DualStack::single(first), families, Some(hints)).await);
    };

    // The tunnels between the nodes use the primary family.
    if given.get(primary).is_none() {
        return Err(Error::Value(format!(
            "--node-ip {given}: a node needs an {primary} address, because that is the cluster's \
             primary family"
        )));
    }
    Ok(add_missing_family(given, families, None).await)
}
