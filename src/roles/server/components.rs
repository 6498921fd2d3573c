//! What runs in a master's process beside the store and the API server, in order.
//!
//! Why one list: a component is started in one visible place or not at all; and where it runs is a
//! word in its line.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::api::authz::rbac::aggregation;
use crate::api::bootstrap;
use crate::api::masters::records;
use crate::api::objects::SharedObjects;
use crate::client::SharedClient;
use crate::config::Server;
use crate::controllers::{self, ClientFor, ControllerContext};
use crate::membership::discovery::Known;
use crate::membership::tunnel::registry::Nodes;
use crate::membership::{alarms, control_plane_label, token, tunnel};
use crate::reconcile::{Informers, Recorder};
use crate::roles::{node, settings};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::store::Store;
use crate::{backup, runtime, scheduler};

/// Makes a client that acts as the user of this name, in a leader's term or in none.
pub type Clients = Arc<dyn Fn(&str, Option<u64>) -> SharedClient + Send + Sync>;

/// A built-in feature that `--disable` turns off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Feature {
    /// The StorageClass local-path and its provisioner
    LocalStorage,
}

/// What components are made from.
#[derive(Clone)]
pub struct Around {
    /// The configuration.
    pub options: Server,
    /// Features that are turned off.
    pub disabled: Vec<Feature>,
    /// The way to the API.
    pub clients: Clients,
    /// The leadership in whose name they write.
    pub term: Option<u64>,
    /// One copy of each kind in the process, read as the API server itself.
    pub informers: Informers,
    /// The objects, as the API server's own parts read them.
    pub objects: SharedObjects,
    /// What they lie in: its alarms are told from here.
    pub store: Store,
    /// Time.
    pub clock: SharedClock,
    /// Where the node makes itself known for logs and exec.
    pub nodes: Arc<Nodes>,
    /// The other masters, to which this one's node keeps tunnels …
    pub other_masters: Known,
    /// … and who it is there.
    pub node_credentials: tunnel::node::Credentials,
    /// The kubelet's port, where this process has a node.
    pub kubelet: Option<runtime::listener::Listener>,
    /// The masters that are there.
    pub masters: watch::Receiver<Vec<IpAddr>>,
    /// What the default objects depend on.
    pub defaults: bootstrap::Options,
    /// True once this process has written them.
    pub founded: Arc<watch::Sender<bool>>,
    /// The hash of the cluster's CA, with which tokens begin.
    pub pin: String,
    /// Signs certificates with that CA.
    pub sign: controllers::Sign,
    /// The kinds that the API serves.
    pub kinds: controllers::Kinds,
    /// What snapshots are made of, and when and where, if they are taken by themselves.
    pub snapshots: Option<(backup::Source, backup::Plan)>,
}

/// Where a component runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// On the master that leads, and on no other.
    Leader,
    /// On each master.
    ControlPlane,
    /// On each master that runs pods, too.
    Node,
}

type Start = for<'a> fn(&'a Around, &'a Tasks) -> BoxFuture<'a, anyhow::Result<()>>;

/// All components.
const ALL: [(&str, Placement, Start); 9] = [
    ("default objects", Placement::Leader, |around, _| Box::pin(default_objects(around))),
    ("join token", Placement::Leader, |around, tasks| Box::pin(join_token(around, tasks))),
    ("aggregated roles", Placement::Leader, |around, tasks| Box::pin(roles(around, tasks))),
    ("controllers", Placement::Leader, |around, tasks| Box::pin(controllers(around, tasks))),
    ("scheduler", Placement::Leader, |around, tasks| Box::pin(scheduler(around, tasks))),
    ("snapshots", Placement::Leader, |around, tasks| Box::pin(snapshots(around, tasks))),
    ("copy of the join token", Placement::ControlPlane, |around, tasks| {
        Box::pin(token::cluster::keep(
            &around.informers,
            &around.options.data_dir,
            &around.pin,
            tasks,
        ))
    }),
    ("alarms", Placement::ControlPlane, |around, tasks| Box::pin(alarms(around, tasks))),
    ("node", Placement::Node, |around, tasks| Box::pin(node(around, tasks))),
];

/// Starts what runs at a place, in order.
pub async fn start(place: Placement, around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    for (name, _, start) in ALL.iter().filter(|(_, at, _)| *at == place) {
        start(around, tasks).await.with_context(|| format!("cannot start: {name}"))?;
    }
    Ok(())
}

impl Around {
    /// The same for components that write as the leader of `term`.
    pub fn in_term(&self, term: u64) -> Self {
        Self { term: Some(term), ..self.clone() }
    }

    fn client(&self, user: &str) -> SharedClient {
        (self.clients)(user, self.term)
    }

    fn client_for(&self) -> ClientFor {
        let (clients, term) = (self.clients.clone(), self.term);
        Arc::new(move |user: &str| clients(user, term))
    }
}

async fn default_objects(around: &Around) -> anyhow::Result<()> {
    let client = around.client(&bootstrap::apiserver_user().name);
    bootstrap::run(&*client, &around.defaults).await?;
    around.founded.send_replace(true);
    Ok(())
}

async fn join_token(around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    let client = around.client(&bootstrap::apiserver_user().name);
    token::cluster::provide(client, &around.informers, &around.pin, tasks).await
}

async fn roles(around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    let user = "system:serviceaccount:kube-system:clusterrole-aggregation-controller";
    aggregation::spawn(tasks, around.objects.clone(), around.client(user));
    Ok(())
}

async fn controllers(around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    let context = ControllerContext {
        informers: around.informers.clone(),
        client_for: around.client_for(),
        clock: around.clock.clone(),
        kinds: around.kinds.clone(),
        root_ca: around.defaults.ca_pem.clone(),
        servers: controllers::ApiServers {
            service_ip: around.options.service_ip().into(),
            addresses: around.masters.clone(),
            port: around.options.https_port,
        },
        cluster_cidr: around.options.cluster_cidr,
        sign: around.sign.clone(),
    };
    controllers::run_with(&context, !around.disabled.contains(&Feature::LocalStorage), tasks);
    controllers::kubelet_serving::start(&context, api_addresses(around), tasks);
    Ok(())
}

/// The addresses for which no agent gets a serving certificate.
fn api_addresses(around: &Around) -> controllers::kubelet_serving::Reserved {
    let (options, store) = (around.options.clone(), around.store.clone());
    Box::new(move |ip| {
        let masters = records::list(&store);
        options.service_cidr.contains(ip)
            || options.cluster_cidr.contains(ip)
            || options.tls_san.contains(&ip.to_string())
            || options.node_ip() == ip
            || options.advertise_address == Some(ip.into())
            || masters.values().any(|master| !master.removed && master.ip() == Some(ip.into()))
    })
}

async fn scheduler(around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    let context = scheduler::run::Context {
        client: around.client(scheduler::run::USER),
        informers: around.informers.clone(),
        clock: around.clock.clone(),
    };
    scheduler::run::start(context, tasks);
    Ok(())
}

async fn snapshots(around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    if let Some((source, plan)) = &around.snapshots {
        backup::start(source.clone(), plan.clone(), around.term.unwrap_or_default(), tasks);
    }
    Ok(())
}

/// Each master speaks for itself.
async fn alarms(around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    let (store, name) = (&around.store, around.options.node_name()?);
    let client = around.client(&bootstrap::apiserver_user().name);
    let recorder = Recorder::new(client, around.clock.clone(), tasks, "clusterd", &name);
    alarms::report(store.watch_consistency(), store.member_id(), &name, recorder, tasks);
    Ok(())
}

/// The node beside the master.
async fn node(around: &Around, tasks: &Tasks) -> anyhow::Result<()> {
    let options = &around.options;
    if options.disable_agent {
        return Ok(());
    }
    let name = options.node_name()?;
    let plan = node::Plan {
        name: name.clone(),
        ip: options.node_ip(),
        data_dir: options.data_dir.clone(),
        docker_host: options.docker_host.clone(),
        kubelet_port: options.kubelet_port,
        labels: BTreeMap::new(),
        annotations: BTreeMap::new(),
        taints: Vec::new(),
        kubelet: around.kubelet.clone(),
        cluster: settings::Cluster::of(options),
        client: around.client(&format!("system:node:{name}")),
        informers: around.informers.clone(),
        clock: around.clock.clone(),
    };
    let client = around.client(&bootstrap::apiserver_user().name);
    control_plane_label::keep(name.clone(), around.informers.of(), client, tasks);
    let started = node::start(plan, tasks).await?;
    around.nodes.join(&name, started.streams.clone());
    let (credentials, masters) = (around.node_credentials.clone(), around.other_masters.clone());
    tunnel::node::start(&name, started.streams.clone(), credentials, masters, tasks);
    // Ready means that Services answer.
    started.ready().await;
    Ok(())
}
