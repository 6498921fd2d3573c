//! An agent: a node whose masters are elsewhere.
//!
//! Why it is so little: everything a node does is the same beside a master. What an agent adds is
//! the way there: an identity ([`identity`], [`join`]), a client with that identity which knows all
//! [`masters`], and a [`tunnel`] to each, on which they reach the node.

pub(super) mod identity;
pub(super) mod join;
mod kubelet_port;
mod masters;
pub mod tunnel;

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use rustix::fs::{FlockOperation, Mode, OFlags};

use super::life::{Signals, notify_init};
use super::token::JoinToken;
use super::{apiservers, node};
use crate::api::pki;
use crate::client::http::Http;
use crate::client::kept::Kept;
use crate::client::kubeconfig::Access;
use crate::client::{SharedClient, Target};
use crate::config::Agent;
use crate::controllers::IDENTITY_KEY;
use crate::object::{Gvr, Value};
use crate::reconcile::Informers;
use crate::stdx::backoff::Backoff;
use crate::stdx::clock::{SharedClock, SystemClock};
use crate::stdx::tasks::Tasks;
use identity::{Files, Found, Identity};
use masters::Masters;

/// What of ours lies in `DATA`; a name that no master uses.
pub const DIRECTORY: &str = "agent";
/// The file whose lock says that an agent runs.
const LOCK: &str = "lock";
/// The folder of what the master said last, for a start without it.
const KEPT: &str = "kept";
/// The file that says what is the same on all nodes.
const CLUSTER: &str = "cluster.json";
/// Pauses between attempts while no master answers.
const RETRY: Backoff =
    Backoff::new(std::time::Duration::from_millis(500), std::time::Duration::from_secs(15));

/// Runs until a signal or a fatal failure; a second signal forces.
pub async fn run(options: Agent, kubelet_port: u16) -> anyhow::Result<i32> {
    let tasks = Tasks::new();
    let mut signals = Signals::new()?;
    let stop = tasks.stop_token();
    let end = tokio::select! {
        started = start(&options, kubelet_port, &tasks) => match started {
            Ok(()) => tokio::select! {
                () = signals.next() => Ok(()),
                () = stop.cancelled() => Ok(()),
            },
            Err(error) => Err(error),
        },
        () = signals.next() => Ok(()),
        () = stop.cancelled() => Ok(()),
    };
    notify_init("STOPPING=1");
    tokio::select! {
        () = tasks.shutdown() => {}
        () = signals.next() => tracing::warn!("second signal: forced"),
    }
    // A failure under the surface says more than what it led to.
    match tasks.failure() {
        Some(reason) => anyhow::bail!(reason),
        None => end.map(|()| 0),
    }
}

async fn start(options: &Agent, port: u16, tasks: &Tasks) -> anyhow::Result<()> {
    let began = std::time::Instant::now();
    let clock = SystemClock::shared();
    let name = options.node_name()?;
    crate::stdx::format::check(&options.data_dir)?;
    let directory = options.data_dir.join(DIRECTORY);
    let files = Files::open(directory.clone())?;
    hold_lock(&directory)?;
    let masters = Masters::open(&directory, &options.join)?;
    let identity = identify(options, &files, &masters, &directory, &name, &clock).await?;
    let agent = concat!("clusterd-agent/", env!("CARGO_PKG_VERSION"));
    let mut urls = masters.all()?.into_iter();
    let server = urls.next().context("--join names no master")?;
    let access = Access { server, others: urls.collect(), ..identity.access() };
    let http = Http::new(&access, agent, tasks.clone())?;
    identity.spawn_renewal(http.clone(), clock.clone(), tasks);
    let kept = Kept::open(Arc::new(http.clone()), &directory.join(KEPT), tasks)?;
    let client: SharedClient = Arc::new(kept);
    let informers = Informers::new(client.clone(), tasks);
    let masters =
        masters.follow(apiservers::follow(informers.of(), "", tasks), http.clone(), tasks);
    let cluster = cluster(&client, &directory, tasks).await?;
    let (ip, ca_pem) = (options.node_ip(), identity.pinned().ca_pem);
    let owner = kubelet_port::Owner { name: name.clone(), ip, ca_pem, http, clock: clock.clone() };
    let kubelet = kubelet_port::open(port, owner, &directory, tasks).await;
    let plan = node::Plan {
        name: name.clone(),
        ip,
        data_dir: options.data_dir.clone(),
        docker_host: options.docker_host.clone(),
        kubelet_port: if kubelet.is_some() { port } else { 0 },
        kubelet,
        labels: options.labels()?,
        annotations: [(IDENTITY_KEY.to_owned(), identity.key_id())].into(),
        taints: options.taints()?,
        cluster,
        informers,
        client,
        clock,
    };
    let started = node::start(plan, tasks).await?;
    let credentials: tunnel::Credentials = Arc::new(move || Ok(identity.pinned()));
    tunnel::start(&name, started.streams.clone(), credentials, masters, tasks);
    started.ready().await;
    tracing::info!(node = %name, "ready after {:?}", began.elapsed());
    notify_init("READY=1");
    Ok(())
}

/// The identity that is there, or a new one for a token.
async fn identify(
    options: &Agent,
    files: &Files,
    masters: &Masters,
    directory: &Path,
    name: &str,
    clock: &SharedClock,
) -> anyhow::Result<Arc<Identity>> {
    if let Found::Unusable(why) = files.look(name, clock.now())? {
        let token = identity::read_token(options.token_file.as_deref())?.with_context(|| {
            format!(
                "{why}: a join token is needed, by --token-file or $CLUSTERD_TOKEN (make one with \
                 `clusterd token create` on a master)"
            )
        })?;
        let token = JoinToken::parse(&token).map_err(anyhow::Error::msg)?;
        tracing::info!("{why}; joining {} as node {name}", options.join.join(" "));
        let key = files.key()?;
        let joined = join::join(&options.join, &token, name, &key).await?;
        if files.authority()?.as_ref() != Some(&joined.ca_pem) {
            // What is there is of another cluster.
            masters.forget().context("cannot forget the masters of before")?;
            for path in [directory.join(KEPT), directory.join(CLUSTER)] {
                remove(&path).with_context(|| format!("cannot remove {}", path.display()))?;
            }
        }
        files.keep(&joined.certificate_pem, &joined.ca_pem)?;
    }
    Identity::load(files, name)
}

fn remove(path: &Path) -> std::io::Result<()> {
    let removed = match path.is_dir() {
        true => std::fs::remove_dir_all(path),
        false => std::fs::remove_file(path),
    };
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Two agents on one directory would fight for the same pods.
fn hold_lock(directory: &Path) -> anyhow::Result<()> {
    let lock = open_lock(directory)?;
    rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .with_context(|| format!("another agent runs on {}", directory.display()))?;
    // Held until the process ends.
    std::mem::forget(lock);
    Ok(())
}

fn open_lock(directory: &Path) -> rustix::io::Result<std::os::fd::OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
    rustix::fs::open(directory.join(LOCK), flags, Mode::RUSR | Mode::WUSR)
}

/// Whether an agent runs on the data directory `data`.
pub fn is_running(data: &Path) -> anyhow::Result<bool> {
    let directory = data.join(DIRECTORY);
    if !directory.exists() {
        return Ok(false);
    }
    match rustix::fs::flock(&open_lock(&directory)?, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(false),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// What is the same on every node, as the master says it; as it said once, when none answers now.
async fn cluster(
    client: &SharedClient,
    directory: &Path,
    tasks: &Tasks,
) -> anyhow::Result<node::Cluster> {
    let file = directory.join(CLUSTER);
    let kept = pki::read_secret(&file)?.and_then(|text| serde_json::from_str(&text).ok());
    let Some(kept) = kept else {
        let data = ask_cluster(client).await?;
        pki::write_secret(&file, &data.to_string())?;
        return node::Cluster::read(&data).context("the master's description of the cluster");
    };
    let cluster = node::Cluster::read(&kept)?;
    let client = client.clone();
    let (tasks, known) = (tasks.clone(), cluster.clone());
    tasks.clone().spawn_once("cluster description", async move {
        let asked = async {
            let data = ask_cluster(&client).await?;
            if node::Cluster::read(&data)? != known {
                pki::write_secret(&file, &data.to_string())?;
                tasks.fail(
                    "the cluster's address ranges or domain have changed: start again".into(),
                );
            }
            anyhow::Ok(())
        };
        let stop = tasks.stop_token();
        tokio::select! {
            end = asked => if let Err(error) = end {
                tracing::warn!("the master does not say what the cluster is: {error:#}");
            },
            () = stop.cancelled() => {}
        }
    });
    Ok(cluster)
}

async fn ask_cluster(client: &SharedClient) -> anyhow::Result<Value> {
    let config_maps = Gvr::new("", "v1", "configmaps");
    let target = Target::object(&config_maps, "kube-system", node::CONFIG_MAP);
    let mut failures = 0;
    loop {
        match client.get(&target).await {
            Ok(mut object) => return Ok(object["data"].take()),
            Err(status) if status.code < 500 => anyhow::bail!(status),
            Err(status) => {
                failures += 1;
                let pause = RETRY.delay(failures);
                tracing::warn!(?pause, "the master does not say what the cluster is: {status}");
                tokio::time::sleep(pause).await;
            }
        }
    }
}
