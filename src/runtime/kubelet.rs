//! The node loop: pods from the API and events from the engine go to one worker a pod.
//!
//! Why by level and not by edge: the loop compares what the API and the engine have with what its
//! workers were last told; a change that was missed is found by the next comparison, and a restart
//! is just the first one. The engine's events make it fast, its relist (minutes) makes it safe.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::engine::{Container, EngineEvent, SharedEngine};
use super::images::Images;
use super::images::embedded;
use super::node::log_links::LogLinks;
use super::pod::config_cache::Sources;
use super::server::listener::{self, Listener};
use super::worker::start_limiter::Turns;
use super::worker::{Event, Mailbox, Worker};
use super::{Host, NodeConfig, SharedHost, labels, node, server, volumes};
use crate::client::node::{SharedNodeStreams, SharedPodNetwork};
use crate::client::{ListOptions, SharedClient, Target};
use crate::object::{Status, Value, meta};
use crate::reconcile::informer::Followed;
use crate::reconcile::{Informer, Informers, Object, Recorder};
use crate::stdx::backoff::Backoff;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{Policy, Tasks};

/// How often everything on the engine is read anew, in case an event was lost.
pub(super) const RELIST: Duration = Duration::from_secs(300);
/// Engine events that wait to be handed to workers; at the bound everything is read anew.
const ENGINE_EVENTS_MAX: usize = 4096;
/// How soon a lost engine is asked again.
const ENGINE_RETRY: Policy =
    Policy::Restart(Backoff::new(Duration::from_millis(100), Duration::from_secs(2)));

/// What the engine's task tells the loop.
enum FromEngine {
    /// All our containers, after each (re)connection and each relist.
    Listed(Vec<Container>),
    /// One change.
    Event(EngineEvent),
}

/// The workers by pod uid.
type Roster = Arc<Mutex<BTreeMap<String, Mailbox>>>;

/// A node.
pub struct Node {
    pub(super) host: SharedHost,
    roster: Roster,
    log_links: Option<LogLinks>,
}

impl Node {
    /// A node that does nothing yet. Services and Nodes it reads with others, from `informers`.
    /// Fails when the machine can't be read.
    pub fn build(
        config: NodeConfig,
        client: SharedClient,
        informers: &Informers,
        engine: SharedEngine,
        network: SharedPodNetwork,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        // Not a group of its own: who stops these tasks also waits for the node's.
        let tasks = tasks.clone();
        std::fs::create_dir_all(config.data_dir.join("pods"))?;
        let machine = node::machine(&config.data_dir)?;
        let roster = Roster::default();
        let told = roster.clone();
        let on_change = Arc::new(move |uid: &str| {
            if let Some(mailbox) = told.lock().get(uid) {
                mailbox.send(Event::Sources);
            }
        });
        let recorder =
            Recorder::new(client.clone(), clock.clone(), &tasks, "kubelet", &config.name);
        let own = format!("spec.nodeName={}", config.name);
        let host = Host {
            services: informers.of(),
            pods: Informer::<core::Pod>::start(&tasks, client.clone(), "", "", &own),
            nodes: informers.of(),
            sources: Sources::new(client.clone(), tasks.clone(), on_change),
            images: Images::new(clock.clone()),
            turns: Turns::new(usize::try_from(machine.cpus).unwrap_or(1)),
            engine_info: Default::default(),
            stats: Default::default(),
            config,
            client,
            engine,
            network,
            clock,
            tasks,
            recorder,
            machine,
        };
        Ok(Self { host: Arc::new(host), roster, log_links: None })
    }

    /// The way to this node's logs, exec and the like.
    pub fn streams(&self) -> SharedNodeStreams {
        Arc::new(server::LocalNode::new(self.host.clone()))
    }

    /// Answers on the kubelet's port too.
    pub fn listen(&self, listener: Listener) {
        listener::serve(&self.host, listener);
    }

    /// Also maintains links to the containers' log files.
    pub(crate) fn with_log_links(self, links: LogLinks) -> Self {
        Self { log_links: Some(links), ..self }
    }

    /// Starts the node's tasks; they stop with the supervisor that it was built under.
    pub fn start(self) {
        let (tasks, host) = (self.host.tasks.clone(), self.host.clone());
        let (up, health) = watch::channel(Err("the container engine has not answered yet".into()));
        let (sender, from_engine) = mpsc::channel(ENGINE_EVENTS_MAX);
        let (up, links) = (Arc::new(up), self.log_links);
        tasks.spawn_loop("container engine", ENGINE_RETRY, move || {
            let (host, up, sender) = (host.clone(), up.clone(), sender.clone());
            let links = links.clone();
            async move { follow_engine(&host, &up, &sender, links.as_ref()).await }
        });
        node::start(&self.host, health);
        let tasks = self.host.tasks.clone();
        volumes::manager::start(&self.host);
        let kubelet = Kubelet {
            host: self.host,
            roster: self.roster,
            known: BTreeMap::new(),
            containers: None,
            unconfirmed: Arc::default(),
        };
        let stop = tasks.stop_token();
        tasks.spawn_once("kubelet", async move {
            tokio::select! {
                // First, so that no worker that has just stopped is taken for one that died.
                biased;
                () = stop.cancelled() => {}
                () = kubelet.run(from_engine) => {}
            }
        });
    }
}

/// Follows the engine until the connection ends.
async fn follow_engine(
    host: &Host,
    up: &watch::Sender<Result<(), String>>,
    sender: &mpsc::Sender<FromEngine>,
    links: Option<&LogLinks>,
) -> anyhow::Result<()> {
    let forward = |message| async move {
        anyhow::Ok(sender.send(link_logs(host, links, message).await?).await?)
    };
    let result = async {
        let info = host.engine.info().await?;
        *host.engine_info.write() = info;
        embedded::provide_pause(host.engine.as_ref()).await?;
        let name = &host.config.name;
        let mut events = host.engine.events(labels::NODE, name).await?;
        // After the stream stands: nothing can happen in between unseen.
        forward(FromEngine::Listed(host.engine.list(labels::NODE, name).await?)).await?;
        let _ = up.send_if_modified(|state| std::mem::replace(state, Ok(())).is_err());
        let mut relist = tokio::time::interval_at(tokio::time::Instant::now() + RELIST, RELIST);
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => forward(FromEngine::Event(event?)).await?,
                    None => anyhow::bail!("the stream of events ended"),
                },
                _ = relist.tick() => {
                    let all = host.engine.list(labels::NODE, name).await?;
                    forward(FromEngine::Listed(all)).await?;
                }
            }
        }
    };
    let end: anyhow::Result<()> = result.await;
    if let Err(error) = &end {
        let _ = up.send_replace(Err(format!("container runtime is down: {error:#}")));
    }
    end
}

/// Updates the log links for a message from the engine, and returns the message.
async fn link_logs(
    host: &Host,
    links: Option<&LogLinks>,
    message: FromEngine,
) -> anyhow::Result<FromEngine> {
    let Some(links) = links.cloned() else { return Ok(message) };
    let docker = host.engine_info.read().root.clone();
    let update = move || {
        match &message {
            FromEngine::Listed(all) => links.sync(Path::new(&docker), all),
            FromEngine::Event(event) => links.apply(Path::new(&docker), event),
        }
        message
    };
    Ok(tokio::task::spawn_blocking(update).await?)
}

/// The loop's own state.
struct Kubelet {
    host: SharedHost,
    roster: Roster,
    /// How new the pod was that each worker was last told of, by uid.
    known: BTreeMap<String, u64>,
    /// Containers by pod uid as first listed, until their workers exist.
    containers: Option<BTreeMap<String, Vec<Container>>>,
    /// Orphans may be left: no master could say whether their pods are gone.
    unconfirmed: Arc<AtomicBool>,
}

impl Kubelet {
    async fn run(mut self, mut from_engine: mpsc::Receiver<FromEngine>) {
        self.host.pods.synced().await;
        let mut changes = self.host.pods.changes();
        loop {
            tokio::select! {
                told = from_engine.recv() => match told {
                    Some(FromEngine::Listed(all)) => self.listed(all),
                    Some(FromEngine::Event(event)) => self.dispatch(event),
                    None => return,
                },
                changed = changes.changed() => if changed.is_err() { return },
            }
            if self.unconfirmed.swap(false, Ordering::AcqRel) {
                self.remove_orphans(&self.containers.clone().unwrap_or_default());
            }
            self.compare();
        }
    }

    fn dispatch(&mut self, event: EngineEvent) {
        let Some(uid) = event.labels.get(labels::POD_UID) else { return };
        if let Some(mailbox) = self.roster.lock().get(uid) {
            mailbox.send(Event::Engine(event));
        }
    }

    fn listed(&mut self, all: Vec<Container>) {
        let mut by_pod = BTreeMap::<String, Vec<Container>>::new();
        for container in all {
            let uid = container.labels.get(labels::POD_UID).cloned().unwrap_or_default();
            by_pod.entry(uid).or_default().push(container);
        }
        // Workers may know more by now than the list, which took its time: each looks for itself.
        self.roster.lock().values().for_each(|mailbox| mailbox.send(Event::Relisted));
        self.remove_orphans(&by_pod);
        self.containers = Some(by_pod);
    }

    /// Tells workers what the API has, starts missing ones, lets ended ones go.
    fn compare(&mut self) {
        let Some(containers) = &mut self.containers else { return };
        let pods = self.host.pods.seen();
        let mut roster = self.roster.lock();
        let present: BTreeSet<&str> = pods.iter().map(|pod| pod.object.uid()).collect();
        for (uid, mailbox) in roster.iter() {
            if !present.contains(uid.as_str()) && self.known.remove(uid).is_some() {
                mailbox.send(Event::Gone);
            }
        }
        roster.retain(|uid, mailbox| {
            let stays = !mailbox.is_closed() || present.contains(uid.as_str());
            if !stays {
                // They are gone with it, should a restored cluster have the pod again.
                containers.remove(uid);
            }
            stays
        });
        for pod in &pods {
            let uid = pod.object.uid().to_owned();
            let told = self.known.insert(uid.clone(), pod.at);
            // What is over here lives again only in a cluster that was restored.
            let is_back = !pod.object.is_deleting() && pod.is_listed_after(told.unwrap_or(0));
            match roster.get(&uid) {
                Some(mailbox) if mailbox.has_left() && !is_back => {}
                Some(mailbox) if !mailbox.has_left() && !mailbox.is_closed() => {
                    if told != Some(pod.at) {
                        mailbox.send(Event::Pod(pod.clone()));
                    }
                }
                former => {
                    // A former worker has taken what was first listed; the next one asks anew.
                    let is_first = former.is_none();
                    let own = is_first.then(|| containers.remove(&uid).unwrap_or_default());
                    let (mailbox, worker) = Worker::new(self.host.clone(), pod.clone(), own);
                    roster.insert(uid, mailbox);
                    let name = format!("pod worker {}", pod.object.name());
                    self.host.tasks.spawn_once(name, worker.run());
                }
            }
        }
    }

    /// What belongs to pods that are gone: containers, network, folders.
    fn remove_orphans(&self, by_pod: &BTreeMap<String, Vec<Container>>) {
        let mut alive: BTreeSet<String> =
            self.host.pods.list("").iter().map(|pod| pod.uid().to_owned()).collect();
        let containers: Vec<Container> = by_pod.values().flatten().cloned().collect();
        let (host, roster) = (self.host.clone(), self.roster.clone());
        let unconfirmed = self.unconfirmed.clone();
        self.host.tasks.spawn_once("orphans", async move {
            let mut found = Belongings::find(&host, containers).await;
            match pods_of_master(&host).await {
                Ok(pods) => {
                    alive.extend(pods);
                    // Pods that have gone a moment ago and still end.
                    alive.extend(roster.lock().keys().cloned());
                    found.leave_out(&alive);
                    found.remove(&host).await;
                }
                Err(status) => {
                    tracing::debug!("pods that seem to be gone are left alone: {status}");
                    unconfirmed.store(true, Ordering::Release);
                }
            }
        });
    }
}

/// The uids of this node's pods as the master has them now. Only it can say that a pod is gone: what
/// a node knows after a start without a master may be old.
async fn pods_of_master(host: &Host) -> Result<Vec<String>, Status> {
    let options = ListOptions {
        field_selector: format!("spec.nodeName={}", host.config.name),
        ..ListOptions::default()
    };
    let list = host.client.list(&Target::all(&core::Pod::gvr(), ""), &options).await?;
    let pods = list.items.iter().map(|item| serde_json::from_slice::<Value>(item));
    let uids = pods.map(|pod| pod.map(|pod| meta::uid(&pod).to_owned()));
    uids.collect::<Result<_, _>>().map_err(Status::internal)
}

/// What pods have on this host. It is read before the master is asked which pods there are: a pod that
/// comes later has nothing in it, and may be started while the rest is still being removed.
struct Belongings {
    containers: Vec<Container>,
    /// Uids.
    networks: Vec<String>,
    /// Uids, too.
    folders: Vec<String>,
}

impl Belongings {
    async fn find(host: &Host, containers: Vec<Container>) -> Self {
        let networks = host.network.list().await;
        let folders = folders(&host.config.data_dir.join("pods")).await.unwrap_or_else(|error| {
            tracing::warn!("folders of pods cannot be listed: {error}");
            Vec::new()
        });
        Self { containers, networks, folders }
    }

    /// Leaves out what belongs to these pods.
    fn leave_out(&mut self, alive: &BTreeSet<String>) {
        let gone = |uid: &String| !alive.contains(uid);
        self.containers.retain(|one| one.labels.get(labels::POD_UID).is_none_or(gone));
        self.networks.retain(gone);
        self.folders.retain(gone);
    }

    async fn remove(self, host: &Host) {
        let stops = self.containers.iter().map(|container| async move {
            let grace = container.labels.get(labels::GRACE).and_then(|text| text.parse().ok());
            let grace = Duration::from_secs(grace.unwrap_or(30));
            tracing::info!(container = %container.id, "its pod is gone: it is stopped and removed");
            let stopped = host.engine.stop(&container.id, grace).await;
            if let Err(error) = stopped.and(host.engine.remove(&container.id).await) {
                tracing::warn!(container = %container.id, "cannot be removed: {error}");
            }
        });
        futures::future::join_all(stops).await;
        for uid in &self.networks {
            if let Err(error) = host.network.detach(uid).await {
                tracing::warn!(pod = %uid, "its network cannot be given back: {error:#}");
            }
        }
        for uid in &self.folders {
            if let Err(error) = volumes::manager::release(host, uid).await {
                tracing::warn!(pod = %uid, "it is gone, but its volumes are still mounted: {error}");
                continue;
            }
            let dir = host.config.pod_dir(uid);
            let cleaned = tokio::task::spawn_blocking(move || volumes::clean(&dir)).await;
            if let Ok(Err(error)) = cleaned {
                tracing::warn!(pod = %uid, "it is gone, but its folder cannot be removed: {error}");
            }
        }
    }
}

/// The names in a folder.
async fn folders(dir: &Path) -> std::io::Result<Vec<String>> {
    let (mut dir, mut names) = (tokio::fs::read_dir(dir).await?, Vec::new());
    while let Some(entry) = dir.next_entry().await? {
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}
