//! `clusterd server`: store, API server, scheduler, controllers and a local node in one process.
//!
//! Steps that can fail because of the configuration (ports, data directory, keys) run before any
//! component starts. `/readyz` succeeds only after the default objects exist.

pub(super) mod api;
pub(super) mod authentication;
pub(super) mod ca_rotation;
mod closings;
pub(super) mod components;
mod etcd;
mod identity;
mod listeners;
mod migrations;
mod open;
mod quorum;
mod telemetry;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::{oneshot, watch};

use self::api::{build_api, component_client_factory, resource_lookup, served_kinds};
use self::components::Placement;
use self::listeners::{Ports, api_tls_config, kubelet_listener};
use self::open::open_data_dir;
use self::telemetry::Telemetry;
use crate::api::audit::AuditLog;
use crate::api::authn::jwt::Signer;
use crate::api::objects::SharedObjects;
use crate::api::server::{Api, Listener, Protocol};
use crate::api::{aggregation, bootstrap, server};
use crate::certificates;
use crate::certificates::member::id_text;
use crate::cli::process::log_output::print_line;
use crate::cli::reload::node_address::NodeAddresses;
use crate::cli::reload::{self, Launch, Role, Service};
use crate::cluster::membership::expired_certificate::RenewalAcceptor;
use crate::cluster::membership::member_state::MemberState;
use crate::cluster::membership::peers::Peers;
use crate::cluster::membership::store_health::{Monitor, OtherMasters, StoreHealth};
use crate::cluster::membership::tunnel::claims::ClaimAcceptor;
use crate::cluster::membership::tunnel::directory::ClusterDirectory;
use crate::cluster::membership::tunnel::master::TunnelAcceptor;
use crate::cluster::membership::tunnel::node::Credentials;
use crate::cluster::membership::tunnel::registry::NodeRegistry;
use crate::cluster::membership::{
    admin_kubeconfig, discovery, encryption, leader, lifecycle, token,
};
use crate::config::address::Choice;
use crate::config::cluster_settings::{self, families};
use crate::config::{self, ServerOptions};
use crate::controllers::token_secrets::SignToken;
use crate::object::Status;
use crate::reconcile::{Informer, Informers, Recorder};
use crate::recovery::snapshots;
use crate::roles::traffic::Traffic;
use crate::runtime;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::accept;
use crate::stdx::net::handover::HANDOVER;
use crate::stdx::net::sockets;
use crate::stdx::tasks::Tasks;
use crate::store::{Keyspace, Room, Store};

/// How long in a reload running API requests keep the store open.
const RUNNING_REQUESTS_WAIT: Duration = Duration::from_secs(2);
const QUORUM_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The server's background tasks, in three groups that shut down in this order.
#[derive(Default)]
pub(super) struct TaskGroups {
    /// The tasks of all components that use the store.
    pub components: Tasks,
    /// The store's tasks. They stop after the components, which still write while they shut down.
    pub storage: Tasks,
    /// The tasks of the Raft peer connections. They stop last, because the store sends Raft messages
    /// while it shuts down.
    peers: Tasks,
}

impl TaskGroups {
    async fn shutdown(&self) {
        self.components.shutdown().await;
        self.storage.shutdown().await;
        self.peers.shutdown().await;
    }

    /// Waits until a task in any group has failed fatally.
    pub(super) async fn wait_for_failure(&self) {
        let wait = async |tasks: &Tasks| tasks.stop_token().cancelled().await;
        tokio::select! {
            () = wait(&self.components) => {}
            () = wait(&self.storage) => {}
            () = wait(&self.peers) => {}
        }
    }

    /// Returns the fatal task error, if any. Store and peer errors take precedence, because they also
    /// make the components fail.
    pub(super) fn fatal_error(&self) -> Option<String> {
        let found = self.storage.failure().or_else(|| self.peers.failure());
        found.or_else(|| self.components.failure())
    }
}

/// Runs the server until it is stopped, fails or is replaced.
pub(super) async fn run(options: ServerOptions, launch: Launch) -> anyhow::Result<i32> {
    let service = Service::new(launch)?;
    let groups = TaskGroups { components: service.component_tasks(), ..TaskGroups::default() };
    service.run(&Server { options, groups, running: OnceLock::new() }).await
}

struct Server {
    options: ServerOptions,
    groups: TaskGroups,
    running: OnceLock<RunningServer>,
}

impl Role for Server {
    fn data_dir(&self) -> &Path {
        &self.options.data_dir
    }

    async fn start(&self) -> anyhow::Result<()> {
        // Any step of the start may wait for the quorum, so the address is watched during all of them.
        let (chosen, addresses) = oneshot::channel();
        let running = tokio::select! {
            biased;
            running = start(self.options.clone(), &self.groups, chosen) => running?,
            error = identity::until_moved(addresses) => return Err(error),
        };

        running.addresses.clone().follow(self.data_dir(), &self.groups.components);
        self.running.get_or_init(|| running);
        Ok(())
    }

    async fn wait_for_failure(&self) {
        self.groups.wait_for_failure().await;
    }

    fn fatal_error(&self) -> Option<String> {
        self.groups.fatal_error()
    }

    async fn check_reloadable(&self) -> anyhow::Result<()> {
        // After a failed reload, the store is closed and there is nothing left to lose.
        let is_open = !self.groups.storage.stop_token().is_cancelled();
        let Some(running) = self.running.get().filter(|_| is_open) else { return Ok(()) };

        // The other masters answer at the old address, so only a new process can get the quorum back.
        if running.addresses.have_changed().await {
            return Ok(());
        }

        let read = running.store.linearizable_view(Keyspace::Internal);
        if let Ok(Ok(_)) = tokio::time::timeout(QUORUM_CHECK_TIMEOUT, read).await {
            return Ok(());
        }

        anyhow::ensure!(
            running.store.disk_room() == Room::Everything,
            "this master's disk is full, so a new process could not become ready: free some space"
        );
        anyhow::bail!(
            "this master has no quorum, so a new process could not become ready: bring back the other masters, or restart this one"
        )
    }

    async fn resign(&self) {
        if let Some(running) = self.running.get() {
            running.api.begin_shutdown();
            lifecycle::transfer_leadership(&running.store).await;
        }
    }

    async fn stop(&self) {
        self.groups.shutdown().await;
    }

    async fn stop_for_reload(&self) {
        // `/readyz` still succeeds: a load balancer would avoid this master for longer than it is away.
        if let Some(running) = self.running.get() {
            lifecycle::transfer_leadership(&running.store).await;
        }
        HANDOVER.run().await;

        let TaskGroups { components, storage, peers } = &self.groups;
        components.shutdown().await;
        let _ =
            tokio::time::timeout(RUNNING_REQUESTS_WAIT, accept::wait_for_http_connections()).await;
        self.groups.shutdown().await;

        // Other masters and agents must see their connections close, to open new ones.
        for group in [components, storage, peers] {
            group.abort();
        }
    }
}

/// State shared by the components of a master.
struct Master {
    options: ServerOptions,
    settings: cluster_settings::ClusterSettings,
    clock: SharedClock,
    store: Store,
    store_health: StoreHealth,
    objects: SharedObjects,
    pki: Arc<certificates::Pki>,
    nodes: Arc<NodeRegistry>,
    peers: Arc<Peers>,
}

/// The handles that a graceful shutdown needs.
struct RunningServer {
    api: Arc<Api>,
    store: Store,
    addresses: NodeAddresses,
}

/// The parts that are prepared early in the start, and that components take over.
struct PreparedParts {
    kubelet: Option<runtime::server::listener::Listener>,
    telemetry: Telemetry,
    traffic: Option<Arc<Traffic>>,
}

async fn start(
    options: ServerOptions,
    groups: &TaskGroups,
    chosen: oneshot::Sender<NodeAddresses>,
) -> anyhow::Result<RunningServer> {
    let started_at = std::time::Instant::now();
    let tasks = &groups.components;

    options.schedule_config()?;
    let login = options.oidc.load(&options.cluster_domain)?;
    let audit = options.audit.open()?;

    let ports = Ports::open(&options)?;
    let etcd = etcd::listen(options.etcd_listen)?;

    let (master, state) = open_data_dir(options, groups).await?;
    let Master { options, store, pki, peers, .. } = &master;
    let Ports { api: socket, kubelet } = ports.with_all_families(options)?;
    reload::record_process(&options.data_dir);
    crate::cli::process::health::start(&options.data_dir, tasks);

    let addresses = NodeAddresses::new(options.node_ips(), Choice::of_server(options)).await;
    let _ = chosen.send(addresses.clone());
    let fencing = identity::check(&master, &state, tasks).await?;
    peers.start(store, pki);

    let (api, access) = build_api(&master, login, tasks)?;
    let telemetry = Telemetry::start(&master, &api, access, tasks)?;
    if let Some(mut config) = audit {
        config.webhook.take_if(|_| options.is_rehearsal);
        // The audit log writer stops after the components, so that it logs their last requests.
        api.enable_audit_log(AuditLog::start(config, master.clock.clone(), &groups.storage));
    }

    pki.spawn_renewal(tasks);
    aggregation::start(&api, pki.clone());

    // Listen before startup has finished: reaching a quorum may require peer connections.
    api.hold();
    let protocols = protocols(&master, &api, tasks)?;
    server::serve(&api, Listener { socket, tls: Arc::new(api_tls_config(pki)?), protocols });
    start_api_address(&master, &state.cluster, &api, tasks);

    search_for_masters(&master, &state).await?;
    let traffic = quorum::wait_while_serving(&master, &state, &api, tasks).await?;
    encryption::spawn_key_rotator(store, &id_text(state.member), &peers.record().name, tasks);
    check_current_settings(&master, &state)?;
    if store.members().voters.len() == 1 {
        // This master may have just been restored, and nothing must read its objects before this.
        components::settle_identity(&lookout(&master), &options.data_dir).await?;
    }

    let kubelet = kubelet.map(|socket| kubelet_listener(socket, pki, &master.clock)).transpose()?;
    let admin = component_client_factory(&api)(&bootstrap::apiserver_user().name, None);
    let slice = discovery::kubernetes_slice_informer(admin, tasks);
    let parts = PreparedParts { kubelet, telemetry, traffic };
    let deps = component_dependencies(&master, &api, parts, &slice, tasks)?;

    identity::answer_rivals(&fencing, &peers.record().name, &deps, tasks);
    leader::spawn(
        master.store_health.leadership(store, tasks),
        tasks,
        leader_starter(deps.clone()),
    );

    if let Some(socket) = etcd {
        etcd::start(options, store, pki, &master.clock, socket, tasks).await?;
    }

    wait_for_bootstrap(store, &deps.bootstrapped).await?;
    api.release();
    tracing::info!(elapsed = ?started_at.elapsed(), "serving the API");
    check_join_in_reload(&master).await?;
    start_store_check(&master, &deps.informers, tasks);
    migrations::spawn_version_raise(store.clone(), open::snapshot_saver(&master), tasks);

    let for_clients = options_for_clients(&master);
    keep_kubeconfig(&for_clients, pki, slice, tasks)?;

    components::start(Placement::ControlPlane, &deps, tasks).await?;
    components::start(Placement::Node, &deps, tasks).await?;
    announce_ready(&for_clients, started_at);
    Ok(RunningServer { api, store: store.clone(), addresses })
}

/// Returns what the API port serves besides HTTP.
fn protocols(
    master: &Master,
    api: &Arc<Api>,
    tasks: &Tasks,
) -> anyhow::Result<Vec<Arc<dyn Protocol>>> {
    let Master { store, nodes, peers, pki, clock, .. } = master;
    let directory = ClusterDirectory { store: store.clone(), registry: nodes.clone() };
    Ok(vec![
        Arc::new(TunnelAcceptor::new(nodes.clone(), tasks.clone())),
        Arc::new(ClaimAcceptor(directory)),
        Arc::new(RenewalAcceptor::new(api, store, pki, clock, tasks)?),
        peers.clone(),
    ])
}

/// Tries `--api-vip` and `--join`, in case the other masters have new addresses.
async fn search_for_masters(master: &Master, state: &MemberState) -> anyhow::Result<()> {
    if let Some(url) = options_for_clients(master).floating_url() {
        master.peers.search_at(url, &master.store);
    }
    if let Some(url) = master.options.join.as_ref().filter(|_| !state.joining) {
        if sockets::are_shared_with_predecessor() {
            master.peers.rediscover_in_background(url);
        } else {
            master.peers.rediscover(url).await?;
        }
    }
    Ok(())
}

/// Fails a reload whose `--join` leads to another cluster. That host may be long gone, so the API's clients
/// must not wait for this.
async fn check_join_in_reload(master: &Master) -> anyhow::Result<()> {
    let url = master.options.join.as_ref().filter(|_| sockets::are_shared_with_predecessor());
    let Some(url) = url else { return Ok(()) };
    master.peers.rediscover(url).await
}

fn leader_starter(deps: components::Dependencies) -> leader::Start {
    Arc::new(move |term, group| {
        let deps = deps.in_term(term);
        Box::pin(async move { components::start(Placement::Leader, &deps, &group).await })
    })
}

fn other_masters(master: &Master) -> OtherMasters {
    OtherMasters {
        own_name: master.peers.record().name.clone(),
        records: master.peers.watch_records(),
        pki: master.pki.clone(),
    }
}

fn start_api_address(master: &Master, cluster: &str, api: &Arc<Api>, tasks: &Tasks) {
    let Master { options, store, store_health, .. } = master;
    let others = other_masters(master);
    crate::roles::floating::start_api(
        options,
        cluster,
        api,
        store,
        store_health.clone(),
        others,
        tasks,
    );
}

fn start_store_check(master: &Master, informers: &Informers, tasks: &Tasks) {
    let Master { options, store, store_health, clock, .. } = master;
    let others = other_masters(master);
    others.clone().report_stuck_reload(clock.clone(), tasks);

    let client = informers.client();
    let monitor = Monitor {
        store: store.clone(),
        store_health: store_health.clone(),
        recorder: Recorder::new(client, clock.clone(), tasks, "clusterd", &others.own_name),
        has_node: !options.disable_agent,
        others,
    };
    monitor.start(tasks);
    crate::cluster::membership::learners::start(store.clone(), tasks);
}

/// Until a restored cluster has taken over, the API's floating address may lead to its original.
fn options_for_clients(master: &Master) -> ServerOptions {
    let mut options = master.options.clone();
    if snapshots::identity::read(&master.store).identity.is_copy() {
        options.floating.api_vip = None;
    }
    options
}

fn keep_kubeconfig(
    options: &ServerOptions,
    pki: &Arc<certificates::Pki>,
    slice: Informer<EndpointSlice>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let url = options.local_url();
    let floating_url = options.floating_url();
    let path = options.write_kubeconfig.clone();
    let kubeconfig =
        admin_kubeconfig::AdminKubeconfig { path, url, floating_url, pki: pki.clone() };
    kubeconfig.write()?;
    options.machine.set_kubeconfig_permissions(&options.write_kubeconfig)?;
    kubeconfig.spawn_updater(discovery::watch_masters(slice, "", tasks), tasks);
    Ok(())
}

/// Compares the flags with the store once it has caught up. When it was opened, it may have been behind.
fn check_current_settings(master: &Master, state: &MemberState) -> anyhow::Result<()> {
    if let Some(recorded) = cluster_settings::ClusterSettings::recorded(&master.objects) {
        families::check(&master.options, &recorded, families::decides_alone(state, &master.store))?;
    }
    cluster_settings::check_settings(&master.settings, &master.objects, &master.store)
}

/// Waits until this master has created the cluster's default API objects, or another master is the leader
/// and therefore responsible for them.
async fn wait_for_bootstrap(
    store: &Store,
    bootstrapped: &watch::Sender<bool>,
) -> anyhow::Result<()> {
    let own = store.member_id();
    let mut leadership = store.leadership();
    let mut bootstrapped = bootstrapped.subscribe();

    tokio::select! {
        known = leadership.wait_for(|now| now.leader_id.is_some_and(|id| id != own)) => {
            known.map(drop).map_err(Into::into)
        }
        done = bootstrapped.wait_for(|done| *done) => done.map(drop).map_err(Into::into),
    }
}

/// Collects the clients, stores and configuration that the server's components need to start.
fn component_dependencies(
    master: &Master,
    api: &Arc<Api>,
    parts: PreparedParts,
    slice: &Informer<EndpointSlice>,
    tasks: &Tasks,
) -> anyhow::Result<components::Dependencies> {
    let Master { options, clock, pki, .. } = master;
    let PreparedParts { kubelet, telemetry, traffic } = parts;
    let clients = component_client_factory(api);
    let node_config = telemetry.settings.add_to(master.settings.to_config_map_data());

    Ok(components::Dependencies {
        options: options.clone(),
        settings: master.settings.clone(),
        clients,
        user_clients: self::api::user_client_factory(api),
        term: None,
        scheduler: options.scheduler.load()?,
        acme: options
            .acme
            .load()
            .map_err(|error| config::Error::Value(error.to_string()))?
            .map(Arc::new),
        informers: telemetry.informers.clone(),
        telemetry,
        objects: master.objects.clone(),
        store: master.store.clone(),
        node_detour: master.store_health.node_detour.clone(),
        pki: pki.clone(),
        clock: clock.clone(),
        nodes: master.nodes.clone(),
        kubelet,
        traffic,
        masters: master.peers.watch_reachable_voter_ips(tasks)?,
        other_masters: discovery::watch_masters(slice.clone(), &options.advertised_url(), tasks),
        node_credentials: node_credentials(pki),
        defaults: bootstrap::Options {
            service_cidr: options.service_cidr.to_string(),
            ca_pem: pki.ca().pem().to_owned(),
            front_proxy_ca_pem: pki.front_proxy_ca().pem().to_owned(),
            node_config: (cluster_settings::CONFIG_MAP, node_config),
        },
        bootstrapped: Arc::default(),
        pin: certificates::ca_hash::ca_cert_hash(pki.ca().certificate()),
        sign: ca_rotation::csr_signer(master.store.clone(), pki.clone(), clock.clone()),
        sign_token: token_signer(pki)?,
        kinds: served_kinds(api),
        resource_of: resource_lookup(api),
        lookout: lookout(master),
        snapshots: options.schedule_config()?.map(|schedule| (backup_source(master), schedule)),
    })
}

fn lookout(master: &Master) -> snapshots::identity::Lookout {
    snapshots::identity::Lookout {
        store: master.store.clone(),
        objects: master.objects.clone(),
        pki: master.pki.clone(),
        url: master.options.advertised_url(),
        port: master.options.https_port,
    }
}

fn backup_source(master: &Master) -> snapshots::Source {
    let default = || Some(PathBuf::from(config::FILE)).filter(|path| path.exists());
    snapshots::Source {
        store: master.store.clone(),
        pki: master.pki.clone(),
        settings: master.settings.to_config_map_data(),
        tls_san: master.options.tls_san.clone(),
        config: master.options.config.clone().or_else(default),
        clock: master.clock.clone(),
    }
}

/// Returns the credentials of the local node for its tunnels to other masters.
fn node_credentials(pki: &Arc<certificates::Pki>) -> Credentials {
    let pki = pki.clone();
    Arc::new(move || {
        let identity = Some(pki.identity(certificates::Leaf::Node)?);
        Ok(certificates::ClientTlsOptions { ca_pem: pki.ca().pem().to_owned(), identity })
    })
}

pub(super) fn token_signer(pki: &certificates::Pki) -> anyhow::Result<SignToken> {
    let signer = Signer::new(pki.signing_key_pkcs8(), &pki.signing_key_spki())
        .map_err(anyhow::Error::msg)?;
    Ok(Arc::new(move |claims| signer.sign(claims).map_err(Status::internal)))
}

fn announce_ready(options: &ServerOptions, started_at: std::time::Instant) {
    let elapsed = started_at.elapsed();
    let path = options.write_kubeconfig.display();
    tracing::info!(?elapsed, kubeconfig = %path, "server is ready");
    if sockets::are_shared_with_predecessor() {
        return;
    }

    let url = options.quoted_join_url();
    let token = options.data_dir.join(token::cluster::FILE);
    print_line(&format!(
        "clusterd is ready. Try:\n  export KUBECONFIG={path}\n  clusterd ctl get nodes"
    ));

    if options.advertised_ip().is_loopback() {
        print_line(
            "Other machines cannot join: this server has only a loopback address. To change \
             that, restart it with --node-ip ADDRESS.",
        );
    } else {
        print_line(&format!(
            "To add a machine, copy {} there and run:\n  \
             clusterd agent --join {url} --token-file FILE\n\
             To add a master, run `clusterd token create --master >FILE`, copy FILE there and \
             run:\n  \
             clusterd server --join {url} --token-file FILE",
            token.display()
        ));
    }
}
