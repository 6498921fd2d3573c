//! The master: store, API server, scheduler, controllers and a node of its own, in one process.
//!
//! Why in this order: what may fail for a reason a person can mend (the port, the directory, keys)
//! fails before anything is started, and `/readyz` says yes only when the default objects exist.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use async_trait::async_trait;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::agent::tunnel::Credentials;
use super::components::Placement;
use super::life::{Signals, notify_init};
use super::masters::book::{Book, Record};
use super::masters::home::Home;
use super::masters::peers::{Own, Peers};
use super::masters::{self, door, part};
use super::streams::Nodes;
use super::tunnel::{self, Tunnels};
use super::{alarms, apiservers, components, encryption, etcd, leader, node, snapshot, token};
use crate::api::authn::Authentication;
use crate::api::authn::x509::Certificates;
use crate::api::authz::{Authorization, Authorizer};
use crate::api::data::Data;
use crate::api::local::LocalClient;
use crate::api::objects::{SharedObjects, StoreObjects};
use crate::api::pki::member::id_text;
use crate::api::server::own::Endpoint;
use crate::api::server::{Api, Check, Listener, Parts, Protocol};
use crate::api::{admission, aggregation, bootstrap, pki, resources, reviews, server};
use crate::client::{SharedClient, User};
use crate::config::{self, Server};
use crate::controllers::{Kinds, ServedKind, Sign};
use crate::reconcile::{Informer, Informers};
use crate::runtime;
use crate::stdx::clock::{SharedClock, SystemClock};
use crate::stdx::tasks::Tasks;
use crate::store::{self, Store};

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
            part::hand_over(&master.store).await;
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
    let plan = snapshot::Plan::of(&options)?;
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
    part::take(store, &home, peers).await?;
    encryption::follow(store, &id_text(home.member), &peers.record().name, tasks);
    part::check_settings(options, &master.objects, store)?;
    let kubelet = kubelet.map(|socket| kubelet_listener(socket, pki, &master.clock)).transpose()?;
    let admin = clients(&api)(&bootstrap::apiserver_user().name, None);
    let slice = apiservers::slice(admin, tasks);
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
    let kubeconfig = apiservers::Admin { path, url, pki: pki.clone() };
    kubeconfig.write()?;
    kubeconfig.keep(apiservers::follow(slice, "", tasks), tasks);
    components::start(Placement::ControlPlane, &around, tasks).await?;
    components::start(Placement::Node, &around, tasks).await?;
    announce(options, began);
    Ok(Running { api, store: store.clone() })
}

/// Opens what lies in the data directory, after joining a cluster if that is asked for.
async fn open(mut options: Server, groups: &Groups) -> anyhow::Result<(Master, Home)> {
    make_dir(&options.data_dir)?;
    crate::stdx::format::check(&options.data_dir)?;
    crate::stdx::format::check(&options.data_dir.join(masters::home::STORE))?;
    snapshot::check_whole(&options.data_dir)?;
    options.tls_san.extend(snapshot::restored_names(&options.data_dir)?);
    let clock = SystemClock::shared();
    let record =
        Record { name: options.node_name()?, url: advertised(&options), ..Record::default() };
    let home = Home::open(&mut options, &record).await?;
    let book = Arc::new(Book::open(&options.data_dir)?);
    let (cluster, former) = (home.cluster.clone(), home.former.clone());
    let own = Own { id: home.member, cluster, former, record };
    let peers = Peers::new(own, book, &groups.peers);
    let store = open_store(&options, &home, &peers, &groups.storage).await?;
    home.begun()?;
    // Behind the store's lock: another process must not have its certificates renewed under it.
    let pki = Arc::new(open_pki(&options, home.member, &clock)?);
    peers.start(&store, &pki);
    let objects: SharedObjects = Arc::new(StoreObjects::new(store.clone()));
    let nodes = Arc::new(Nodes::of_new_master());
    Ok((Master { options, clock, store, objects, pki, nodes, peers }, home))
}

async fn open_store(
    options: &Server,
    home: &Home,
    peers: &Arc<Peers>,
    storage: &Tasks,
) -> anyhow::Result<Store> {
    let config = store::Config {
        node_id: home.member,
        cluster_id: home.cluster.clone(),
        joining: home.joining,
        transport: Some(peers.clone()),
        ..store::Config::new(options.data_dir.join(masters::home::STORE))
    };
    Store::open(config, storage).await.map_err(|error| {
        let advice = advice(&error);
        anyhow::anyhow!("cannot open the store in {}: {error}{advice}", options.data_dir.display())
    })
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
    (kubelet, plan): (Option<runtime::listener::Listener>, Option<snapshot::Plan>),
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
        other_masters: apiservers::follow(slice.clone(), &advertised(options), tasks),
        node_credentials: node_credentials(pki),
        defaults: bootstrap::Options {
            service_cidr: options.service_cidr.to_string(),
            ca_pem: pki.ca().pem().to_owned(),
            front_proxy_ca_pem: pki.front_proxy_ca().pem().to_owned(),
            node_config: (node::CONFIG_MAP, node::Cluster::of(options).to_data()),
        },
        founded: Arc::default(),
        pin: pki::pin::pin_of(pki.ca().certificate()),
        sign: signer(pki.clone(), clock),
        kinds: served_kinds(api),
        snapshots: plan.map(|plan| (source(master), plan)),
    })
}

fn source(master: &Master) -> snapshot::Source {
    let usual = || Some(PathBuf::from(config::FILE)).filter(|path| path.exists());
    snapshot::Source {
        store: master.store.clone(),
        pki: master.pki.clone(),
        settings: node::Cluster::of(&master.options).to_data(),
        tls_san: master.options.tls_san.clone(),
        config: master.options.config.clone().or_else(usual),
        clock: master.clock.clone(),
    }
}

/// The API's port: masters see a certificate that names a master, everybody else the server's.
fn tls(pki: &pki::Pki) -> anyhow::Result<rustls::ServerConfig> {
    let shown = pki::ByProtocol {
        protocol: masters::peers::ALPN,
        certificate: pki.member(),
        otherwise: pki.serving(),
    };
    let authorities = [pki.ca(), pki.front_proxy_ca()];
    Ok(pki::server_config(Arc::new(shown), &authorities, PORT_PROTOCOLS)?)
}

async fn listen(options: &Server, port: u16, flag: &str) -> anyhow::Result<TcpListener> {
    let address = SocketAddr::new(options.bind_address, port);
    TcpListener::bind(address).await.with_context(|| {
        format!("cannot listen on {address}: stop what uses the port, or choose {flag}")
    })
}

/// The kubelet's port believes the cluster's authority, as the API's does.
fn kubelet_listener(
    socket: TcpListener,
    pki: &pki::Pki,
    clock: &SharedClock,
) -> anyhow::Result<runtime::listener::Listener> {
    let tls = pki::server_config(pki.kubelet_serving(), &[pki.ca()], HTTP)?;
    let judge = Certificates::new(pki.ca(), clock.clone()).map_err(anyhow::Error::msg)?;
    Ok(runtime::listener::Listener {
        socket: Arc::new(socket),
        tls: Arc::new(tls),
        certificates: Arc::new(move |shown| judge.authenticate(shown).map_err(|why| why.0)),
    })
}

/// What a person can do about a store that does not open.
fn advice(error: &store::Error) -> &'static str {
    match error {
        store::Error::Locked(_) => "; stop that process, or choose another --data-dir",
        store::Error::Foreign { .. } => {
            "; put back the cluster-id file that belongs to it, or choose another --data-dir"
        }
        store::Error::Corrupt(_) => {
            "; where other masters run, remove this one (`clusterd member remove`), move `store` in \
             its data directory away and let it join anew; on a single master `clusterd member \
             recover` says what is left, and `clusterd snapshot restore` brings back the last copy"
        }
        _ => "",
    }
}

/// What is spoken on the kubelet's port, and on the API's.
const HTTP: &[&[u8]] = &[b"h2", b"http/1.1"];
const PORT_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1", tunnel::ALPN, masters::peers::ALPN];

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

fn make_dir(dir: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("cannot create --data-dir {}", dir.display()))
}

fn open_pki(options: &Server, member: u64, clock: &SharedClock) -> anyhow::Result<pki::Pki> {
    let node_ip = options.node_ip();
    let mut addresses = vec![node_ip];
    addresses.extend(options.advertise_address.filter(|ip| *ip != node_ip));
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let options = pki::Options {
        dir: options.data_dir.join("pki"),
        hostname,
        node_name: options.node_name()?,
        addresses,
        service_ip: options.service_ip().into(),
        domain: options.cluster_domain.clone(),
        sans: options.tls_san.clone(),
        member,
    };
    Ok(pki::Pki::open(options, clock.clone())?)
}

fn build_api(master: &Master, tasks: &Tasks) -> anyhow::Result<Arc<Api>> {
    let Master { options, clock, store, objects, pki, .. } = master;
    let node_rules = bootstrap::rules_of_default("system:node").map_err(anyhow::Error::msg)?;
    let authentication =
        Authentication::new(pki, &options.cluster_domain, objects.clone(), clock.clone());
    let authentication = Arc::new(authentication.map_err(anyhow::Error::msg)?);
    let authorization = Arc::new(Authorization::start(objects, node_rules, tasks));
    let authorizer: Arc<dyn Authorizer> = authorization.clone();
    let plugins = admission::plugins(objects, &authorizer, &authorization.rbac());
    let masters = Arc::new(door::Masters {
        store: store.clone(),
        pki: pki.clone(),
        objects: objects.clone(),
        settings: node::Cluster::of(options).to_data(),
        own: master.peers.record().clone(),
    });
    let join: Arc<dyn Endpoint> = Arc::new(door::Door(masters.clone()));
    let endpoints: [(&str, Arc<dyn Endpoint>); 5] = [
        (masters::version::PATH, Arc::new(masters::version::Versions(store.clone()))),
        (door::JOIN, join),
        (door::MEMBERS, Arc::new(door::Members(masters))),
        (snapshot::PATH, Arc::new(source(master))),
        (encryption::PATH, Arc::new(encryption::Door(store.clone()))),
    ];
    Ok(Api::new(Parts {
        data: Data::new(store.clone()),
        kinds: resources::all(),
        virtuals: resources::VIRTUAL.to_vec(),
        create_only: reviews::create_only(&authentication, &authorization),
        post_only: reviews::post_only(&authentication, plugins.clone()),
        authenticator: authentication.clone(),
        authorizers: vec![Arc::new(door::Porter), authorizer],
        admission: plugins,
        documents: reviews::documents(&authentication, &advertised(options)),
        endpoints: endpoints.map(|(path, endpoint)| (path.to_owned(), endpoint)).into(),
        nodes: Some(master.nodes.clone()),
        checks: vec![Arc::new(StoreCheck(store.clone()))],
        metrics: vec![Arc::new(alarms::Figures(store.clone()))],
        clock: clock.clone(),
        tasks: tasks.clone(),
    }))
}

/// The store can be written: it has a leader.
struct StoreCheck(Store);

#[async_trait]
impl Check for StoreCheck {
    fn name(&self) -> &'static str {
        "store"
    }

    async fn check(&self) -> Result<(), String> {
        let read = self.0.linearizable_view(store::Keyspace::Kubernetes).await;
        read.map(drop).map_err(|error| error.to_string())
    }
}

fn clients(api: &Arc<Api>) -> components::Clients {
    let api = api.clone();
    Arc::new(move |name: &str, term: Option<u64>| {
        let mut user = bootstrap::apiserver_user();
        if name != user.name {
            user = User { name: name.to_owned(), ..User::default() };
        }
        let account = name.strip_prefix("system:serviceaccount:");
        if let Some((namespace, account)) = account.and_then(|rest| rest.split_once(':')) {
            user = crate::api::authn::service_account::user(namespace, account, "");
        } else if name.starts_with("system:node:") {
            user.groups.push("system:nodes".to_owned());
        }
        let agent = name.rsplit(':').next().unwrap_or(name).to_owned();
        let client = LocalClient::new(api.clone(), user, agent);
        let client = match term {
            Some(term) => client.in_term(term),
            None => client,
        };
        Arc::new(aggregation::RoutingClient::new(api.clone(), client)) as SharedClient
    })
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

/// Each stored resource once, in the version that comes first in discovery.
fn served_kinds(api: &Arc<Api>) -> Kinds {
    let api = api.clone();
    Arc::new(move || {
        let stored = crate::api::custom::kinds_for_controllers(&api);
        let mut seen = std::collections::HashSet::new();
        let mut kinds = Vec::new();
        for kind in stored.iter().filter(|kind| seen.insert(kind.storage.clone())) {
            let can = |verb: &str| kind.verbs.iter().any(|one| one == verb);
            kinds.push(ServedKind {
                gvr: kind.gvr(),
                kind: kind.gvk.kind.clone(),
                namespaced: kind.namespaced,
                deletable: can("list") && can("watch") && can("delete"),
            });
        }
        kinds.extend(aggregated_kinds(&api));
        kinds
    })
}

fn aggregated_kinds(api: &Api) -> Vec<ServedKind> {
    let snapshot = aggregation::Snapshot::of(api);
    let kinds = snapshot.resources().into_iter().map(|(gvr, resource)| ServedKind {
        gvr,
        kind: resource.kind.clone(),
        namespaced: resource.namespaced,
        deletable: ["list", "watch", "delete"].iter().all(|verb| resource.supports(verb)),
    });
    kinds.collect()
}

fn announce(options: &Server, began: std::time::Instant) {
    let took = began.elapsed();
    let path = options.write_kubeconfig.display();
    tracing::info!("ready after {took:?}; administrator's kubeconfig: {path}");
    let (url, token) = (advertised(options), options.data_dir.join(token::FILE));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::pki::tests::temporary;
    use crate::roles::masters::join::Admission;

    #[tokio::test]
    async fn who_moves_its_store_away_before_it_takes_part_asks_anew_to_be_let_in() {
        let ((_far, _, keys), dir) = (temporary(), tempfile::tempdir().unwrap());
        let (data, usual) = (dir.path(), Server::usual().unwrap());
        let admission = Admission {
            cluster_id: "theirs".to_owned(),
            keys: keys.shared().unwrap(),
            settings: node::Cluster::of(&usual).to_data(),
            members: std::collections::BTreeMap::new(),
        };
        let admission = serde_json::to_string(&admission).unwrap();
        std::fs::write(data.join("joining.json"), admission).unwrap();
        let options = Server {
            data_dir: data.to_owned(),
            join: Some("https://192.0.2.1:6443".to_owned()),
            token_file: Some(data.join("token")),
            ..usual
        };
        let groups = Groups::default();
        let (_, home) = open(options.clone(), &groups).await.unwrap();
        assert!(home.joining);
        groups.shutdown().await;

        std::fs::rename(data.join("store"), data.join("old")).unwrap();
        let refused = open(options, &Groups::default()).await.err().unwrap().to_string();
        assert!(refused.contains("--token-file"), "{refused}");
    }
}
