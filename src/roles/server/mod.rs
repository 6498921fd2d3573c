//! The master: store, API server, scheduler, controllers and a node of its own, in one process.
//!
//! Why in this order: what may fail for a reason a person can mend (the port, the directory, keys)
//! fails before anything is started, and `/readyz` says yes only when the default objects exist.

mod api;
pub(super) mod components;
mod etcd;
mod listeners;
mod open;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::watch;

use self::api::{build_api, clients, served_kinds};
use self::components::Placement;
use self::listeners::{kubelet_listener, listen, tls};
use self::open::open;
use crate::api::objects::SharedObjects;
use crate::api::pki::member::id_text;
use crate::api::server::{Api, Listener, Protocol};
use crate::api::{aggregation, bootstrap, pki, server};
use crate::backup::format::passphrase;
use crate::backup::storage::Place;
use crate::config::{self, Server};
use crate::controllers::Sign;
use crate::membership::peers::Peers;
use crate::membership::tunnel::master::Tunnels;
use crate::membership::tunnel::node::Credentials;
use crate::membership::tunnel::registry::Nodes;
use crate::membership::{admin_kubeconfig, discovery, encryption, leader, lifecycle, token};
use crate::reconcile::{Informer, Informers};
use crate::roles::process::{Signals, notify_init};
use crate::roles::settings;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::store::{self, Store};
use crate::{backup, runtime};

/// The groups of tasks, in the order in which they end.
#[derive(Default)]
struct Groups {
    /// All that uses the store.
    components: Tasks,
    /// The store: components that are still draining write through it.
    storage: Tasks,
    /// The connections to the other masters: the store says its last words on them.
    peers: Tasks,
}

impl Groups {
    async fn shutdown(&self) {
        self.components.shutdown().await;
        self.storage.shutdown().await;
        self.peers.shutdown().await;
    }

    /// Waits until one of them has failed.
    async fn failed(&self) {
        let wait = async |tasks: &Tasks| tasks.stop_token().cancelled().await;
        tokio::select! {
            () = wait(&self.components) => {}
            () = wait(&self.storage) => {}
            () = wait(&self.peers) => {}
        }
    }

    /// Why; what lies deeper says more than what it led to.
    fn failure(&self) -> Option<String> {
        let found = self.storage.failure().or_else(|| self.peers.failure());
        found.or_else(|| self.components.failure())
    }
}

/// Runs until a signal or a fatal failure; a second signal forces.
pub async fn run(options: Server, disabled: Vec<components::Feature>) -> anyhow::Result<i32> {
    let groups = Groups::default();
    let mut signals = Signals::new()?;
    let master = tokio::select! {
        started = start(options, disabled, &groups) => started.map(Some),
        () = signals.next() => Ok(None),
        () = groups.failed() => Ok(None),
    };
    let end = match master {
        Err(error) => Err(error),
        Ok(None) => Ok(0),
        Ok(Some(master)) => {
            tokio::select! {
                () = signals.next() => {}
                () = groups.failed() => {}
            }
            master.api.begin_shutdown();
            notify_init("STOPPING=1");
            lifecycle::hand_over(&master.store).await;
            Ok(0)
        }
    };
    tokio::select! {
        () = groups.shutdown() => {}
        () = signals.next() => tracing::warn!("second signal: forced"),
    }
    match groups.failure() {
        Some(reason) => anyhow::bail!(reason),
        None => end,
    }
}

/// What the parts of a master share.
struct Master {
    options: Server,
    clock: SharedClock,
    store: Store,
    objects: SharedObjects,
    pki: Arc<pki::Pki>,
    nodes: Arc<Nodes>,
    peers: Arc<Peers>,
}

/// A master that runs.
struct Running {
    api: Arc<Api>,
    store: Store,
}

async fn start(
    options: Server,
    disabled: Vec<components::Feature>,
    groups: &Groups,
) -> anyhow::Result<Running> {
    let began = std::time::Instant::now();
    let tasks = &groups.components;
    let plan = snapshot_plan(&options)?;
    let socket = listen(&options, options.https_port, "--https-port").await?;
    let kubelet = match options.disable_agent {
        true => None,
        false => Some(listen(&options, options.kubelet_port, "--kubelet-port").await?),
    };
    let etcd = etcd::listen(options.etcd_listen).await?;
    let (master, home) = open(options, groups).await?;
    let Master { options, store, pki, peers, .. } = &master;
    let api = build_api(&master, tasks)?;
    pki.spawn_renewal(tasks);
    aggregation::start(&api, pki.clone());
    // The port is open before this master is whole: the others reach it there, and it may need them.
    api.hold();
    let tunnels = Arc::new(Tunnels::new(master.nodes.clone(), tasks.clone()));
    let protocols: Vec<Arc<dyn Protocol>> = vec![tunnels, peers.clone()];
    server::serve(&api, Listener { socket, tls: Arc::new(tls(pki)?), protocols });
    if let Some(url) = options.join.as_ref().filter(|_| !home.joining) {
        peers.look_at(url).await?;
    }
    lifecycle::take(store, &home, peers).await?;
    encryption::follow(store, &id_text(home.member), &peers.record().name, tasks);
    settings::check_settings(options, &master.objects, store)?;
    let kubelet = kubelet.map(|socket| kubelet_listener(socket, pki, &master.clock)).transpose()?;
    let admin = clients(&api)(&bootstrap::apiserver_user().name, None);
    let slice = discovery::slice(admin, tasks);
    let around = around(&master, &api, (kubelet, plan), disabled, &slice, tasks)?;
    let leading = around.clone();
    let lead: leader::Start = Arc::new(move |term, group| {
        let around = leading.in_term(term);
        Box::pin(async move { components::start(Placement::Leader, &around, &group).await })
    });
    leader::follow(store.leadership(), tasks, lead);
    if let Some(socket) = etcd {
        etcd::start(options, store, pki, &master.clock, socket, tasks).await?;
    }
    founded(store, &around.founded).await?;
    api.release();
    let url = format!("https://{}:{}", reachable(options), options.https_port);
    let path = options.write_kubeconfig.clone();
    let kubeconfig = admin_kubeconfig::Admin { path, url, pki: pki.clone() };
    kubeconfig.write()?;
    kubeconfig.keep(discovery::follow(slice, "", tasks), tasks);
    components::start(Placement::ControlPlane, &around, tasks).await?;
    components::start(Placement::Node, &around, tasks).await?;
    announce(options, began);
    Ok(Running { api, store: store.clone() })
}

/// Waits until the cluster has its default objects: another master leads and has seen to it, or this
/// one has.
async fn founded(store: &Store, founded: &watch::Sender<bool>) -> anyhow::Result<()> {
    let own = store.member_id();
    let (mut leadership, mut founded) = (store.leadership(), founded.subscribe());
    tokio::select! {
        known = leadership.wait_for(|now| now.leader_id.is_some_and(|id| id != own)) => {
            known.map(drop).map_err(Into::into)
        }
        done = founded.wait_for(|done| *done) => done.map(drop).map_err(Into::into),
    }
}

/// What components are made from.
fn around(
    master: &Master,
    api: &Arc<Api>,
    (kubelet, plan): (Option<runtime::listener::Listener>, Option<backup::Plan>),
    disabled: Vec<components::Feature>,
    slice: &Informer<EndpointSlice>,
    tasks: &Tasks,
) -> anyhow::Result<components::Around> {
    let Master { options, clock, pki, .. } = master;
    let clients = clients(api);
    let admin = clients(&bootstrap::apiserver_user().name, None);
    Ok(components::Around {
        options: options.clone(),
        clients,
        term: None,
        disabled,
        informers: Informers::new(admin, tasks),
        objects: master.objects.clone(),
        store: master.store.clone(),
        clock: clock.clone(),
        nodes: master.nodes.clone(),
        kubelet,
        masters: master.peers.alive(tasks)?,
        other_masters: discovery::follow(slice.clone(), &advertised(options), tasks),
        node_credentials: node_credentials(pki),
        defaults: bootstrap::Options {
            service_cidr: options.service_cidr.to_string(),
            ca_pem: pki.ca().pem().to_owned(),
            front_proxy_ca_pem: pki.front_proxy_ca().pem().to_owned(),
            node_config: (settings::CONFIG_MAP, settings::Cluster::of(options).to_data()),
        },
        founded: Arc::default(),
        pin: pki::pin::pin_of(pki.ca().certificate()),
        sign: signer(pki.clone(), clock),
        kinds: served_kinds(api),
        snapshots: plan.map(|plan| (source(master), plan)),
    })
}

/// Builds the snapshot schedule from the flags, if there is one. Invalid values fail before startup.
fn snapshot_plan(options: &Server) -> anyhow::Result<Option<backup::Plan>> {
    let Some(schedule) = options.snapshot_times()? else { return Ok(None) };
    let address = backup::address(options.snapshot_dir.clone(), &options.data_dir);
    let place = Place::parse(&address).context("--snapshot-dir")?;
    let passphrase_file = options.snapshot_passphrase_file.clone();
    passphrase(passphrase_file.as_deref()).context("--snapshot-passphrase-file")?;
    let keep = options.snapshot_retention;
    Ok(Some(backup::Plan { schedule, keep, place, address, passphrase_file }))
}

fn source(master: &Master) -> backup::Source {
    let usual = || Some(PathBuf::from(config::FILE)).filter(|path| path.exists());
    backup::Source {
        store: master.store.clone(),
        pki: master.pki.clone(),
        settings: settings::Cluster::of(&master.options).to_data(),
        tls_san: master.options.tls_san.clone(),
        config: master.options.config.clone().or_else(usual),
        clock: master.clock.clone(),
    }
}

/// The URL under which others reach this server.
fn advertised(options: &Server) -> String {
    let ip = options.advertise_address.unwrap_or_else(|| options.node_ip());
    format!("https://{}", SocketAddr::new(ip, options.https_port))
}

/// The address in the administrator's kubeconfig: loopback works whatever the network does.
fn reachable(options: &Server) -> String {
    if options.bind_address.is_unspecified() || options.bind_address.is_loopback() {
        "127.0.0.1".to_owned()
    } else {
        options.bind_address.to_string()
    }
}

/// What this machine's node shows other masters.
fn node_credentials(pki: &Arc<pki::Pki>) -> Credentials {
    let pki = pki.clone();
    Arc::new(move || {
        let identity = Some(pki.identity(pki::Leaf::Node)?);
        Ok(pki::Pinned { ca_pem: pki.ca().pem().to_owned(), identity })
    })
}

/// Signs with the cluster's CA.
fn signer(pki: Arc<pki::Pki>, clock: &SharedClock) -> Sign {
    let clock = clock.clone();
    Arc::new(move |request, usages, life| pki.ca().sign(request, usages, life, clock.now()))
}

fn announce(options: &Server, began: std::time::Instant) {
    let took = began.elapsed();
    let path = options.write_kubeconfig.display();
    tracing::info!("ready after {took:?}; administrator's kubeconfig: {path}");
    let (url, token) = (advertised(options), options.data_dir.join(token::cluster::FILE));
    eprintln!(
        "clusterd is ready. Try:\n  export KUBECONFIG={path}\n  clusterd ctl get nodes\n\
         To add a machine, copy {} there and run:\n  \
         clusterd agent --join {url} --token-file FILE\n\
         To add a master, run `clusterd token create --master >FILE`, copy FILE there and run:\n  \
         clusterd server --join {url} --token-file FILE",
        token.display()
    );
    notify_init("READY=1");
}
