//! Starts and stops the store, the API server and the controllers of a test server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::api::{self, Base};
use super::directory::Directory;
use super::keys;
use crate::api::authz::rbac;
use crate::api::objects::StoreObjects;
use crate::api::server::{self, Api, Listener};
use crate::api::{aggregation, bootstrap};
use crate::cli::process;
use crate::client::{Target, WriteOptions};
use crate::config::LogFormat;
use crate::config::test_server::ApiServerFlags;
use crate::controllers::test_server::TestControllers;
use crate::controllers::{self, ApiServers, ManagerContext, PodCidrPool};
use crate::object::Gvr;
use crate::object::node_ports::{CONFIG_MAP, NodePortSettings};
use crate::reconcile::Informers;
use crate::roles::server::api::{component_client_factory, served_kinds};
use crate::roles::server::ca_rotation::csr_signer;
use crate::roles::server::components::ROLE_AGGREGATOR;
use crate::roles::server::{TaskGroups, token_signer};
use crate::stdx::clock::SystemClock;
use crate::stdx::net::ip::{DualStack, IpCidr};
use crate::stdx::tasks::Tasks;
use crate::store::{self, Store};
use crate::{certificates, scheduler};

/// The disk space that the store leaves free. It is small, because a test server has no data worth
/// protecting.
const DISK_FREE_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// A server that answers requests.
pub(super) struct Ready {
    pub directory: PathBuf,
    /// The administrator's kubeconfig, as YAML.
    pub kubeconfig: String,
}

/// Runs a server until `session` returns an exit code, and then removes it.
pub(super) async fn serve_during<F: Future<Output = anyhow::Result<i32>>>(
    flags: &ApiServerFlags,
    session: impl FnOnce(Ready) -> F,
) -> anyhow::Result<i32> {
    let level = ["warn", "info", "debug"].into_iter().nth(flags.verbose.into());
    process::log_output::start_logging_at(LogFormat::Text, level.unwrap_or("trace"));
    process::raise_descriptor_limit();

    let directory = Directory::create()?;
    let groups = TaskGroups::default();

    let result = tokio::select! {
        result = async { session(start(flags, &directory.path, &groups).await?).await } => result,
        () = groups.wait_for_failure() => {
            Err(anyhow!("the test server failed: {}", groups.fatal_error().unwrap_or_default()))
        }
    };

    // No request is worth waiting for, but the store must stop creating files.
    groups.components.abort();
    groups.storage.shutdown().await;
    result
}

pub(super) async fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    ensure!(address.ip().is_loopback(), "cannot listen on {address}: use a loopback address");
    TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))
}

async fn start(
    flags: &ApiServerFlags,
    directory: &Path,
    groups: &TaskGroups,
) -> anyhow::Result<Ready> {
    let tasks = &groups.components;

    // An early client waits in the backlog, and so loses no time until its next attempt.
    let socket = listen(SocketAddr::new(flags.bind_address, flags.secure_port)).await?;
    let address = socket.local_addr()?;
    let url = format!("https://{address}");

    let base = open(flags, directory, &groups.storage).await?;
    let api = api::build(&base, &url, tasks)?;
    api::start_audit(&base, &api, &groups.storage)?;
    aggregation::start(&api, base.pki.clone());

    let context = controller_context(&base, &api, address.port(), tasks);
    create_default_objects(&base, &context, tasks).await?;
    start_controllers(&base, &context, tasks)?;

    let pki = &base.pki;
    let tls = certificates::server_config(pki.serving(), &[pki.ca()], &[b"h2", b"http/1.1"])?;
    server::serve(&api, Listener { socket, tls: Arc::new(tls), protocols: Vec::new() });
    tracing::info!(url, "test server is ready");

    let kubeconfig = pki.admin_kubeconfig(&url, &[])?.to_yaml();
    Ok(Ready { directory: directory.to_owned(), kubeconfig })
}

async fn open<'a>(
    flags: &'a ApiServerFlags,
    directory: &Path,
    storage: &Tasks,
) -> anyhow::Result<Base<'a>> {
    let config = store::Config {
        disk_free_bytes_min: DISK_FREE_BYTES_MIN,
        ballast_bytes: 0,
        ..store::Config::new(directory.join("store"))
    };

    // The store opens on its own thread, while this one makes the keys.
    let (store, pki) =
        tokio::join!(Store::open(config, storage), async { keys::open(flags, directory) });
    let store = store.with_context(|| format!("cannot open a store in {}", directory.display()))?;

    let objects = Arc::new(StoreObjects::new(store.clone()));
    Ok(Base { flags, store, objects, pki: Arc::new(pki?), clock: SystemClock::shared() })
}

fn controller_context(base: &Base, api: &Arc<Api>, port: u16, tasks: &Tasks) -> ManagerContext {
    let Base { flags, store, pki, clock, .. } = base;
    let clients = component_client_factory(api);

    // A loopback address cannot be an endpoint.
    let (_, addresses) = watch::channel(Vec::new());
    let pods = PodCidrPool {
        cluster: IpCidr::new([10, 42, 0, 0].into(), 16),
        node_prefix_length: controllers::DEFAULT_NODE_PREFIX_LENGTH,
    };

    ManagerContext {
        informers: Informers::new(clients(&bootstrap::apiserver_user().name, None), tasks),
        client_for: Arc::new(move |user: &str| clients(user, None)),
        clock: clock.clone(),
        kinds: served_kinds(api),
        root_ca: pki.ca().pem().to_owned(),
        servers: ApiServers { service_ip: keys::service_ip(flags), addresses, port },
        pod_cidrs: DualStack::single(pods),
        sign: csr_signer(store.clone(), pki.clone(), clock.clone()),
    }
}

async fn create_default_objects(
    base: &Base<'_>,
    context: &ManagerContext,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    let Base { flags, objects, pki, clock, .. } = base;
    let ranges = flags.service_cluster_ip_range;

    let mut settings = json!({"builtInDNS": "false", "serviceCIDR": ranges.primary().to_string()});
    if let Some(range) = ranges.secondary() {
        settings["secondaryServiceCIDR"] = range.to_string().into();
    }
    let ports = NodePortSettings { range: flags.service_node_port_range, ..Default::default() };
    ports.add_to(&mut settings);

    let options = bootstrap::Options {
        service_cidr: ranges.to_string(),
        ca_pem: pki.ca().pem().to_owned(),
        front_proxy_ca_pem: pki.front_proxy_ca().pem().to_owned(),
        node_config: (CONFIG_MAP, settings),
    };
    let client = context.informers.client();
    bootstrap::run(&*client, &options).await?;

    // Its controller could create it after a test's first list.
    let services = Target::all(&Gvr::new("", "v1", "services"), "default");
    client.create(&services, context.servers.service(), &WriteOptions::default()).await?;

    bootstrap::flow_control::spawn(tasks, objects.clone(), client, clock.clone());
    Ok(())
}

fn start_controllers(base: &Base, context: &ManagerContext, tasks: &Tasks) -> anyhow::Result<()> {
    let ManagerContext { informers, client_for, clock, .. } = context;
    let selected = base.flags.controllers;
    selected.start(context, tasks);

    if selected != TestControllers::None {
        rbac::aggregation::spawn(tasks, base.objects.clone(), client_for(ROLE_AGGREGATOR));
    }

    if selected == TestControllers::All {
        controllers::token_secrets::start(context, token_signer(&base.pki)?, tasks);

        let client = client_for(scheduler::run::USER);
        let context =
            scheduler::run::Context { client, informers: informers.clone(), clock: clock.clone() };
        scheduler::run::start(context, tasks);
    }
    Ok(())
}
