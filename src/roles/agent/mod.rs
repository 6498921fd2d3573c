//! `clusterd agent`: a node that connects to remote masters.
//!
//! The node itself is the same as on a server. An agent adds a client certificate, an HTTPS client that
//! fails over between masters, and a tunnel to each master (see [`crate::cluster::membership`]).

mod kubelet_port;
mod telemetry;

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;

use super::traffic::TrafficOptions;
use super::{ca_rotation, node};
use crate::cli::commands::configuration::RoleOptions;
use crate::cli::reload::node_address::NodeAddresses;
use crate::cli::reload::{self, Launch, Role, Service};
use crate::client::SharedClient;
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::client::watch_cache::CachingClient;
use crate::cluster::membership::agent::identity::{Files, Identity};
use crate::cluster::membership::agent::masters::MasterList;
use crate::cluster::membership::agent::serving_certificate::Owner;
use crate::cluster::membership::agent::{CACHE, CLUSTER, DIRECTORY, hold_lock, load_or_bootstrap};
use crate::cluster::membership::clones::{Fencing, Subject};
use crate::cluster::membership::tunnel::node::Credentials;
use crate::cluster::membership::{clocks, discovery, tunnel};
use crate::config::cluster_settings;
use crate::config::rehearsal;
use crate::config::{AgentOptions, address};
use crate::interfaces::node::SharedNodeStreams;
use crate::model::pod_traffic;
use crate::object::node_identity::IDENTITY_KEY;
use crate::observability::logging::NodeLogs;
use crate::observability::monitoring;
use crate::reconcile::{Informers, Recorder, job_events};
use crate::stdx::clock::SystemClock;
use crate::stdx::cluster_time::ClusterTime;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::background_job::Registry;

/// Runs the agent until it is stopped, fails or is replaced.
pub(super) async fn run(options: AgentOptions, launch: Launch) -> anyhow::Result<i32> {
    let service = Service::new(launch)?;
    let agent = Agent { options, tasks: service.component_tasks(), lock: Mutex::new(None) };
    service.run(&agent).await
}

struct Agent {
    options: AgentOptions,
    tasks: Tasks,
    /// The lock of the agent's directory.
    lock: Mutex<Option<OwnedFd>>,
}

impl Role for Agent {
    fn data_dir(&self) -> &Path {
        &self.options.data_dir
    }

    async fn start(&self) -> anyhow::Result<()> {
        start(self).await
    }

    async fn wait_for_failure(&self) {
        self.tasks.stop_token().cancelled().await;
    }

    fn fatal_error(&self) -> Option<String> {
        self.tasks.failure()
    }

    async fn stop(&self) {
        self.tasks.shutdown().await;
    }

    async fn stop_for_reload(&self) {
        self.tasks.shutdown().await;
        self.tasks.abort();
        *self.lock.lock() = None;
    }
}

async fn start(agent: &Agent) -> anyhow::Result<()> {
    let Agent { options, tasks, lock } = agent;
    let started_at = std::time::Instant::now();
    let clock = SystemClock::shared();
    let name = options.node_name()?;

    crate::stdx::encoding::format::check_format_version(&options.data_dir)?;
    let directory = options.data_dir.join(DIRECTORY);
    let files = Files::open(directory.clone())?;
    *lock.lock() = Some(hold_lock(&directory)?);
    reload::record_process(&options.data_dir);
    crate::cli::process::health::start(&options.data_dir, tasks);

    let masters = MasterList::open(&directory, &options.join)?;
    let join = &options.join;
    let token = options.token_file.as_deref();
    let identity =
        load_or_bootstrap(join, token, &files, &masters, &directory, &name, &clock).await?;

    let known_masters = masters.all()?;
    let http = api_client(&known_masters, &identity, tasks)?;
    // The masters judge the certificates' dates by their own time. A renewal for this host's wrong clock
    // would only close the connections that still work, and that clock may refuse to open new ones.
    let cluster_time = ClusterTime::of_process();
    identity.spawn_renewal(http.clone(), cluster_time.clone(), tasks);

    let cached = CachingClient::open(Arc::new(http.clone()), &directory.join(CACHE), tasks)?;
    let client: SharedClient = Arc::new(cached);
    let informers = Informers::new(client.clone(), tasks);
    let discovered = discovery::watch_masters(informers.of(), "", tasks);
    let masters = masters.spawn_updater(discovered, http.clone(), tasks);

    let is_joining = !directory.join(CLUSTER).exists();
    let cluster = cluster_settings::load_agent_settings(&client, &directory, tasks).await?;
    let options = &effective_options(options, &cluster);
    let ips = address::agent_addresses(options, cluster.stacks.families()).await?;
    if is_joining {
        check_joining_address(&cluster, ips.primary(), &directory)?;
    }
    let addresses = NodeAddresses::new(ips, address::Choice::of_agent(options)).await;

    let subject = Subject::Agent { node: name.clone() };
    let fencing = Fencing::open(subject, ips.primary(), &directory, tasks)?;
    fencing.check(known_masters, credentials(&identity)).await?;

    let rotation = ca_rotation::for_agent(&name, &options.data_dir, &identity, &http, &informers);
    let ca_pem = identity.client_tls_options().ca_pem;
    let owner = Owner { name: name.clone(), ips, ca_pem, http: http.clone(), clock: cluster_time };
    let port = options.kubelet_port;
    let kubelet = kubelet_port::try_open_listener(port, owner, &directory, tasks).await;

    let base = TrafficOptions {
        name: name.clone(),
        ips,
        data_dir: options.data_dir.clone(),
        kubelet_port: if kubelet.is_some() { port } else { 0 },
        api_port: None,
        resolv_conf: options.kubelet.resolv_conf.clone(),
        ipvs: options.proxy_mode.ipvs_scheduler(&options.network),
        cni: options.network.cni.clone(),
        conntrack: options.network.conntrack,
        floating_hook: options.network.floating_address_hook.clone(),
        disable_network_policy: false,
        ingress: options.ingress.clone(),
        cluster,
        ca_pem: identity.client_tls_options().ca_pem,
        client,
        informers,
        clock: clock.clone(),
    };

    let node_options = node::Options { kubelet, ..node_options(base, options, &identity)? };
    let (started, served) = start_node(node_options, options, http, fencing, tasks).await?;
    tunnel::node::start(&name, served, credentials(&identity), masters, tasks);

    started.ready().await;
    rotation.spawn(tasks);
    addresses.follow(&options.data_dir, tasks);
    tracing::info!(node = %name, elapsed = ?started_at.elapsed(), "agent is ready");
    Ok(())
}

/// Refuses an address from which pod traffic would cross the internet unencrypted. It then removes the cached
/// settings, so that the next start counts as a join too.
fn check_joining_address(
    cluster: &cluster_settings::ClusterSettings,
    address: IpAddr,
    directory: &Path,
) -> anyhow::Result<()> {
    let network = serde_json::to_value(cluster.pod_network)?;
    let outcome = pod_traffic::check_join(network.as_str().unwrap_or_default(), address);
    if outcome.is_err() {
        std::fs::remove_file(directory.join(CLUSTER))?;
    }
    Ok(outcome?)
}

fn api_client(masters: &[String], identity: &Identity, tasks: &Tasks) -> anyhow::Result<Http> {
    let mut urls = masters.iter().cloned();
    let server = urls.next().context("--join is empty")?;
    let access = Access { server, others: urls.collect(), ..identity.api_client_credentials() };
    Http::for_node(&access, concat!("clusterd-agent/", env!("CARGO_PKG_VERSION")), tasks.clone())
}

fn credentials(identity: &Arc<Identity>) -> Credentials {
    let identity = identity.clone();
    Arc::new(move || Ok(identity.client_tls_options()))
}

/// Returns the options of a node without a kubelet port.
fn node_options(
    base: TrafficOptions,
    options: &AgentOptions,
    identity: &Identity,
) -> anyhow::Result<node::Options> {
    Ok(node::Options {
        docker_host: options.docker_host.clone(),
        kubelet: None,
        kubelet_options: options.kubelet.clone(),
        labels: options.labels()?,
        annotations: [(IDENTITY_KEY.to_owned(), identity.key_id())].into(),
        taints: options.taints()?,
        ca_pem: identity.client_tls_options().ca_pem,
        logs: NodeLogs::new(&base.name, &options.data_dir, &options.logging, base.clock.clone()),
        traffic: None,
        base,
    })
}

fn effective_options(
    flags: &AgentOptions,
    cluster: &cluster_settings::ClusterSettings,
) -> AgentOptions {
    let mut options = flags.clone();
    if cluster.is_rehearsal {
        rehearsal::hold_back_exports(&mut options.monitoring, &mut options.logging);
    }
    options
}

/// Starts the node with its monitoring and log store. Also returns what the agent serves on its tunnels.
async fn start_node(
    options: node::Options,
    flags: &AgentOptions,
    masters: Http,
    fencing: Arc<Fencing>,
    tasks: &Tasks,
) -> anyhow::Result<(node::Started, SharedNodeStreams)> {
    let base = &options.base;
    let monitoring = monitoring::NodeContext {
        node_name: base.name.clone(),
        data_dir: base.data_dir.clone(),
        options: flags.monitoring.clone(),
        informers: base.informers.clone(),
        clock: ClusterTime::of_process(),
    };

    let client = base.client.clone();
    let recorder = Recorder::new(client, base.clock.clone(), tasks, "clusterd", &base.name);
    job_events::spawn(Registry::of_process(), &base.name, recorder.clone(), tasks);
    fencing.clone().adopt_directory_later(&base.name, base.client.clone());

    let name = base.name.clone();
    let logs = options.logs.clone();
    let started = node::start(options, tasks).await?;

    let kubelet = started.streams.clone();
    let pods = started.pods.clone();
    let served = telemetry::Telemetry { monitoring, logs, kubelet, pods }.spawn(tasks);
    fencing.answer_rivals(&name, &served, recorder);
    clocks::serve(&served);
    started.serve_questions(&served);
    started.serve_volumes(&served);
    started.images.connect(&served, Arc::new(masters));
    super::upgrade::serve(&served, &flags.upgrade, &flags.data_dir, None, tasks)?;
    crate::roles::host_risks::serve(&served, RoleOptions::Agent(Box::new(flags.clone())), None);
    Ok((started, served))
}
