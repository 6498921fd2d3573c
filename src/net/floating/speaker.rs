//! Runs this host's elections on its interfaces.
//!
//! One thread takes a step for all addresses twice a second. Frames wait in the socket until then, so the
//! network's traffic never wakes it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::election::{AddressChange, Election, Eligibility, FAST_STEP, STEP, Standing};
use super::hook::{Hook, Route};
use super::interfaces::{HostNetworks, Interface, Kernel};
use super::message::{Content, Heard};
use super::metrics;
use super::socket::{NeighbourSocket, Scope};
use super::unicast::UnicastSocket;
use crate::model::floating::{Assignment, Assignments, Problem, Purpose, Report};
use crate::net::netlink::Result;
use crate::stdx::net::ip::HasFamily;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::data_plane::DataPlane;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often the host's interfaces are read again.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The same while an address has no usable interface.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const FRAMES_PER_STEP_MAX: usize = 4096;
/// How long the API may be away in a reload before its address should move.
const RELOAD_PATIENCE: Duration = Duration::from_secs(5);

/// Tells how well this host could serve an address now. It must not block.
pub(crate) type EligibilityCheck = Arc<dyn Fn(Purpose) -> Eligibility + Send + Sync>;

/// What this host brings to its elections.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(crate) eligibility: EligibilityCheck,
    pub(crate) hook: Option<Hook>,
}

/// Returns how long an address outlives the process. That is enough for a restart.
fn lifetime(purpose: Purpose) -> Duration {
    match purpose {
        Purpose::Api | Purpose::Ingress => Duration::from_secs(5),
        // The kernel serves a Service without the process, so there is no hurry to move it.
        Purpose::Service => Duration::from_secs(15),
    }
}

#[derive(Clone)]
struct Channels {
    assignments: watch::Receiver<Assignments>,
    candidate: Candidate,
    /// The UDP port, which is opened only with a hook.
    port: u16,
    tasks: Tasks,
    /// Cancelled when the components that `eligibility` asks have stopped, as they do for a reload.
    components_stopped: CancellationToken,
    report: Arc<watch::Sender<Option<Report>>>,
}

/// Takes part in the elections of `assignments`. The report is `None` until the first step.
///
/// In a reload, the old process goes on until the new one takes over. After any other end, the addresses
/// stay for their lifetime, so that the next process can adopt them.
pub(super) fn start(
    assignments: watch::Receiver<Assignments>,
    candidate: Candidate,
    port: u16,
    tasks: &Tasks,
) -> watch::Receiver<Option<Report>> {
    let (report, reports) = watch::channel(None);
    let data_plane = tasks.data_plane();
    let channels = Channels {
        assignments,
        candidate,
        port,
        tasks: data_plane.tasks.clone(),
        components_stopped: tasks.stop_token(),
        report: Arc::new(report),
    };

    data_plane.tasks.clone().spawn("floating addresses", RESTART, move |stop| {
        speak_while_serving(channels.clone(), data_plane.clone(), stop)
    });
    reports
}

async fn speak_while_serving(
    channels: Channels,
    data_plane: DataPlane,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    // A drain drops the future, which ends the thread.
    if stop.run_until_cancelled(data_plane.wait_for_takeover()).await.is_some() {
        data_plane.while_serving(supervise(channels, &stop)).await.transpose()?;
    }

    stop.cancelled().await;
    Ok(())
}

/// Keeps a thread running while there is an address.
async fn supervise(channels: Channels, stop: &CancellationToken) -> anyhow::Result<()> {
    let mut assignments = channels.assignments.clone();

    loop {
        let assigned = assignments.wait_for(|assignments| !assignments.addresses.is_empty());
        if !matches!(stop.run_until_cancelled(assigned).await, Some(Ok(_))) {
            return Ok(());
        }

        let (wake, woken) = mpsc::sync_channel(1);
        let own = channels.clone();
        let mut thread = spawn_blocking(move || Speaker::open(own)?.run(&woken));

        loop {
            tokio::select! {
                ended = &mut thread => break ended??,
                Ok(()) = assignments.changed() => {
                    // If the channel is full, the thread is about to wake anyway.
                    let _ = wake.try_send(());
                }
                () = stop.cancelled() => {
                    drop(wake);
                    return Ok(thread.await??);
                }
            }
        }
    }
}

/// An address in whose election this host takes part.
struct Candidacy {
    assignment: Assignment,
    cluster: u32,
    /// False while an owner that is no longer a candidate waits for its successor.
    is_assigned: bool,
    eligibility: Eligibility,
    interface: Interface,
    election: Election,
    /// Set if the host has a hook.
    route: Option<Route>,
    upkeep: BackgroundJob,
}

struct Speaker {
    channels: Channels,
    kernel: Kernel,
    started_at: Instant,
    assignments: Assignments,
    networks: HostNetworks,
    next_scan: Duration,
    sockets: BTreeMap<Scope, NeighbourSocket>,
    unicast: Option<UnicastSocket>,
    components_stopped_at: Option<Duration>,
    candidacies: BTreeMap<IpAddr, Candidacy>,
    /// The assigned addresses that have no candidacy.
    problems: BTreeMap<IpAddr, Problem>,
}

impl Speaker {
    fn open(channels: Channels) -> Result<Self> {
        Ok(Self {
            channels,
            kernel: Kernel::open()?,
            started_at: Instant::now(),
            assignments: Assignments::default(),
            networks: HostNetworks::default(),
            next_scan: Duration::ZERO,
            sockets: BTreeMap::new(),
            unicast: None,
            components_stopped_at: None,
            candidacies: BTreeMap::new(),
            problems: BTreeMap::new(),
        })
    }

    /// Returns when no address is left, or when the sender of `woken` is dropped.
    fn run(mut self, woken: &mpsc::Receiver<()>) -> Result<()> {
        loop {
            self.follow_assignments()?;

            let now = self.started_at.elapsed();
            self.receive(now)?;
            self.step(now);
            self.report(now);
            if self.candidacies.is_empty() && self.problems.is_empty() {
                return Ok(());
            }

            let mut pause = STEP;
            if self.candidacies.values().any(|candidacy| !candidacy.election.is_settled()) {
                // Probes need time for their answers, however often the assignments change.
                #[allow(clippy::disallowed_methods)] // The election has a thread of its own.
                std::thread::sleep(FAST_STEP);
                pause = Duration::ZERO;
            }
            if woken.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
                return Ok(());
            }
        }
    }

    /// Matches the candidacies to the assignments and to the host's interfaces.
    fn follow_assignments(&mut self) -> Result<()> {
        let now = self.started_at.elapsed();
        let assignments = self.channels.assignments.borrow().clone();
        if assignments == self.assignments && now < self.next_scan {
            return Ok(());
        }

        self.networks = HostNetworks::read(&self.kernel)?;
        self.problems.clear();
        self.candidacies.values_mut().for_each(|candidacy| candidacy.is_assigned = false);
        for assignment in &assignments.addresses {
            if let Err(problem) = self.assign(*assignment, &assignments) {
                self.withdraw(assignment.address);
                self.problems.insert(assignment.address, problem);
            }
        }

        if let Some(unicast) = &mut self.unicast
            && let Some(contacts) = &assignments.contacts
        {
            unicast.update(contacts);
        }

        self.assignments = assignments;
        self.next_scan =
            now + if self.problems.is_empty() { SCAN_INTERVAL } else { RETRY_INTERVAL };
        self.update_sockets()
    }

    /// Finds the interface for an address, and opens the sockets for its election.
    fn attach(
        &mut self,
        address: IpAddr,
        all: &Assignments,
    ) -> std::result::Result<Interface, Problem> {
        let found = self.networks.interface_for(address);

        if let Some(hook) = &self.channels.candidate.hook {
            if self.unicast.is_none() {
                self.unicast = Some(open_unicast(self.channels.port, all)?);
            }
            if found == Err(Problem::NoNetwork) {
                return Ok(Interface::loopback(hook.host_id()));
            }
        }

        let interface = found?;
        let scope = Scope { link: interface.index, family: address.family() };
        if let Entry::Vacant(entry) = self.sockets.entry(scope) {
            entry.insert(NeighbourSocket::open(scope).map_err(|error| Problem::Failed {
                message: format!("failed to open a packet socket on {}: {error}", interface.name),
            })?);
        }
        Ok(interface)
    }

    fn assign(
        &mut self,
        assignment: Assignment,
        all: &Assignments,
    ) -> std::result::Result<(), Problem> {
        let address = assignment.address;
        let interface = self.attach(address, all)?;
        let cluster = all.cluster;

        let candidacy = match self.candidacies.remove(&address) {
            Some(old) if old.interface == interface => {
                let election = old.election.with_lifetime(lifetime(assignment.purpose));
                Candidacy { assignment, cluster, is_assigned: true, election, ..old }
            }
            // What is left on another interface expires.
            _ => self.new_candidacy(assignment, cluster, interface),
        };
        self.candidacies.insert(address, candidacy);
        Ok(())
    }

    fn new_candidacy(
        &self,
        assignment: Assignment,
        cluster: u32,
        interface: Interface,
    ) -> Candidacy {
        let address = assignment.address;
        let lifetime = lifetime(assignment.purpose);
        let hook = self.channels.candidate.hook.as_ref();

        let is_adopted = self.networks.has_floating(&interface, address);
        let election = match is_adopted {
            true => Election::adopt(interface.mac, lifetime, self.started_at.elapsed()),
            false => Election::new(interface.mac, lifetime),
        };

        Candidacy {
            assignment,
            cluster,
            is_assigned: true,
            eligibility: Eligibility::Idle,
            interface,
            election: if hook.is_some() { election.routed() } else { election },
            route: hook.map(|hook| Route::start(hook, address, is_adopted, &self.channels.tasks)),
            upkeep: BackgroundJob::with_target(JobKind::FLOATING_ADDRESS_UPKEEP, address),
        }
    }

    /// Ends a candidacy at once.
    fn withdraw(&mut self, address: IpAddr) {
        if let Some(candidacy) = self.candidacies.remove(&address)
            && let Err(error) = self.kernel.remove(&candidacy.interface.floating(address))
        {
            tracing::warn!(%address, %error, "a floating address stays until it expires");
        }
    }

    /// Closes the sockets that have no address, and tells the others theirs.
    fn update_sockets(&mut self) -> Result<()> {
        let mut by_scope: BTreeMap<Scope, Vec<IpAddr>> = BTreeMap::new();
        for (address, candidacy) in &self.candidacies {
            by_scope.entry(candidacy.scope()).or_default().push(*address);
        }

        self.sockets.retain(|scope, _| by_scope.contains_key(scope));
        for (scope, socket) in &self.sockets {
            socket.listen_for(&by_scope[scope])?;
        }
        Ok(())
    }

    fn receive(&mut self, now: Duration) -> Result<()> {
        let mut all = Vec::new();
        for socket in self.sockets.values() {
            all.extend(socket.receive(FRAMES_PER_STEP_MAX)?);
        }
        if let Some(unicast) = &mut self.unicast {
            all.extend(unicast.receive(now, FRAMES_PER_STEP_MAX));
        }

        for heard in all {
            if let Some(candidacy) = self.candidacies.get_mut(&heard.address)
                && heard.sender != candidacy.interface.mac
                && !self.networks.has_mac(heard.sender)
            {
                candidacy.hear(now, &heard);
            }
        }
        Ok(())
    }

    fn step(&mut self, now: Duration) {
        if self.channels.components_stopped.is_cancelled() {
            self.components_stopped_at.get_or_insert(now);
        }

        let mut failures = Vec::new();
        let mut link_problems = BTreeMap::new();

        for (address, candidacy) in &mut self.candidacies {
            let interface = &candidacy.interface;
            let entry = link_problems.entry(interface.index);
            if let Some(problem) = entry.or_insert_with(|| link_problem(&self.kernel, interface)) {
                failures.push((*address, problem.clone()));
                continue;
            }

            let purpose = candidacy.assignment.purpose;
            candidacy.eligibility = match self.components_stopped_at {
                _ if !candidacy.is_assigned => Eligibility::Leaving,
                None => (self.channels.candidate.eligibility)(purpose),
                // Sites are served throughout a reload, but the API's clients wait.
                Some(at) if purpose == Purpose::Api && now >= at + RELOAD_PATIENCE => {
                    Eligibility::Idle
                }
                Some(_) => candidacy.eligibility,
            };

            let socket = self.sockets.get(&candidacy.scope());
            if let Err(error) = candidacy.step(now, &self.kernel, socket, self.unicast.as_ref()) {
                failures.push((*address, Problem::Failed { message: error.to_string() }));
            }
        }

        for (address, problem) in failures {
            self.withdraw(address);
            self.problems.insert(address, problem);
            self.next_scan = self.next_scan.min(now + RETRY_INTERVAL);
        }
        self.candidacies.retain(|_, one| one.is_assigned || one.election.is_owner());
    }

    fn report(&self, now: Duration) {
        let mut report = Report { problems: self.problems.clone(), ..Report::default() };
        for (address, candidacy) in &self.candidacies {
            if candidacy.election.is_owner() {
                report.owned.insert(*address);
            }
            if let Some(mac) = candidacy.election.foreign_holder(now) {
                let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
                report.problems.insert(*address, Problem::InUse { mac });
            }
        }

        self.channels.report.send_if_modified(|old| {
            let is_new = old.as_ref() != Some(&report);
            if is_new {
                metrics::replace_owned(&old.take().unwrap_or_default().owned, &report.owned);
                *old = Some(report);
            }
            is_new
        });
    }
}

fn open_unicast(port: u16, all: &Assignments) -> std::result::Result<UnicastSocket, Problem> {
    let contacts = all.contacts.as_ref().ok_or_else(|| Problem::Failed {
        message: "the leader has not listed the other hosts for --floating-address-hook yet".into(),
    })?;

    UnicastSocket::open(port, contacts).map_err(|error| Problem::Failed {
        message: format!("failed to open {port}/udp for --floating-address-hook: {error}"),
    })
}

/// An unplugged host must have no address. It would win every election, and when it returned, its kernel
/// would draw clients away from the real owner.
fn link_problem(kernel: &Kernel, interface: &Interface) -> Option<Problem> {
    let message = match kernel.has_carrier(interface.index) {
        Ok(true) => return None,
        Ok(false) => format!("{} has no carrier: check its cable and switch", interface.name),
        Err(error) => error.to_string(),
    };
    Some(Problem::Failed { message })
}

impl Candidacy {
    fn scope(&self) -> Scope {
        Scope { link: self.interface.index, family: self.assignment.address.family() }
    }

    fn hear(&mut self, now: Duration, heard: &Heard) {
        match heard.content {
            // A provider's network may answer for every address, wherever it routes it.
            Content::InUse if self.route.is_some() => {}
            Content::InUse => self.election.hear_holder(now, heard.sender),
            Content::Hello { cluster, hello } if cluster == self.cluster => {
                self.election.hear_peer(now, heard.sender, hello);
            }
            // If another cluster has the address, its owner's kernel says so.
            Content::Hello { .. } => {}
        }
    }

    fn step(
        &mut self,
        now: Duration,
        kernel: &Kernel,
        socket: Option<&NeighbourSocket>,
        unicast: Option<&UnicastSocket>,
    ) -> Result<()> {
        let Assignment { address, rank, epoch, .. } = self.assignment;
        let _span = tracing::debug_span!("election", %address).entered();

        let eligibility = match self.route.as_ref().is_some_and(Route::is_unobtainable) {
            true => self.eligibility.min(Eligibility::Idle),
            false => self.eligibility,
        };
        let actions = self.election.step(now, Standing { eligibility, rank, epoch });

        if let Some(change) = actions.change {
            self.change_address(change, kernel)?;
        }
        if let Some(route) = &self.route {
            route.set_owner(self.election.is_owner());
            if actions.reclaim {
                route.doubt();
            }
        }
        if let Some(socket) = socket.filter(|_| actions.announce) {
            socket.announce(&self.interface, address)?;
        }

        let Some(hello) = actions.hello else { return Ok(()) };
        if let Some(socket) = socket {
            socket.send_hello(&self.interface, address, self.cluster, &hello)?;
        }
        if let Some(unicast) = unicast {
            unicast.send_hello(self.interface.mac, address, self.cluster, &hello);
        }
        Ok(())
    }

    fn change_address(&self, change: AddressChange, kernel: &Kernel) -> Result<()> {
        let Assignment { address, purpose, .. } = self.assignment;
        let interface = self.interface.name.as_str();
        let floating = self.interface.floating(address);
        // A provider delivers here until the next owner's hook is done, so the address is left to
        // expire. On a link, it would answer ARP meanwhile.
        let lingers = self.interface.is_loopback();

        match change {
            AddressChange::Add => {
                if lingers {
                    kernel.remove(&floating)?;
                }
                kernel.add(&floating, lifetime(purpose))?;
                tracing::info!(%address, interface, "took a floating address");
            }
            AddressChange::Renew => {
                if kernel.renew(&floating, lifetime(purpose))? {
                    tracing::warn!(%address, interface, "restored a floating address");
                    self.upkeep.failed(format_args!(
                        "the address was removed from {interface}, and has been added again: make \
                         the host's network manager leave it alone"
                    ));
                } else {
                    self.upkeep.clear_failure();
                }
            }
            AddressChange::Remove => {
                if !lingers {
                    kernel.remove(&floating)?;
                }
                self.upkeep.clear_failure();
                tracing::info!(%address, interface, "released a floating address");
            }
        }
        Ok(())
    }
}
