//! The kubelet's sync loop: dispatches pod updates and engine events to one worker per pod.
//!
//! The loop is level-triggered. It compares the state in the API and the engine with what each worker
//! last received, so the next sync picks up any missed change, and a restart is simply the first sync.
//! Engine events keep latency low; a periodic relist recovers from lost events.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tracing::Instrument;

use super::engine::{Container, EngineError, EngineEvent, SharedEngine};
use super::images::Images;
use super::images::embedded;
use super::node::log_links::{self, LogLinks};
use super::pod::config_cache::ConfigCache;
use super::server::listener::{self, Listener};
use super::static_pods::{self, ManifestSource};
use super::worker::start_limiter::StartLimiter;
use super::worker::{Event, Mailbox, Worker};
use super::{Host, NodeConfig, SharedHost, labels, node, server, volumes};
use super::{orphan_span, pod_span};
use crate::client::node::{SharedNodeStreams, SharedPodNetwork};
use crate::client::{ListOptions, SharedClient, Target};
use crate::model::container_logs::ContainerLogs;
use crate::object::{Status, Value, meta};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informer, Informers, Object, Recorder};
use crate::stdx::backoff::Backoff;
use crate::stdx::clock::SharedClock;
use crate::stdx::sort::StableSort;
use crate::stdx::tasks::{Policy, Tasks};

/// Interval between full lists of the engine's containers, in case an event was lost.
pub(super) const RELIST_INTERVAL: Duration = Duration::from_secs(300);
/// Capacity of the channel from the engine watcher to the sync loop.
const ENGINE_EVENTS_MAX: usize = 4096;
/// Backoff for reconnecting to the engine.
const ENGINE_RETRY: Policy =
    Policy::Restart(Backoff::new(Duration::from_millis(100), Duration::from_secs(2)));

/// A message from the engine watcher to the sync loop.
enum EngineUpdate {
    /// All of this node's containers, sent after each connection to the container engine and each
    /// periodic relist.
    Listed(Vec<Container>),
    /// A single container event.
    Event(EngineEvent),
}

/// The channel for sending events to each pod worker, by pod uid.
type Workers = Arc<Mutex<BTreeMap<String, Mailbox>>>;

/// A kubelet instance.
pub struct Node {
    pub(super) host: SharedHost,
    workers: Workers,
    /// The pods that the API binds to this node, including mirror pods.
    api_pods: Informer<core::Pod>,
    log_links: Option<LogLinks>,
    container_logs: ContainerLogs,
    manifests: Option<ManifestSource>,
}

impl Node {
    /// Builds a kubelet without starting it. It shares the Service and Node informers in `informers`.
    /// Fails if the machine's capacity cannot be read.
    pub fn build(
        config: NodeConfig,
        client: SharedClient,
        informers: &Informers,
        engine: SharedEngine,
        network: SharedPodNetwork,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        // Use the caller's task supervisor, not a child supervisor, so that the caller's shutdown also
        // waits for the kubelet's tasks.
        let tasks = tasks.clone();
        std::fs::create_dir_all(config.data_dir.join("pods"))?;
        let machine = node::machine(&config.data_dir)?;
        let workers = Workers::default();
        let mailboxes = workers.clone();
        let on_change = Arc::new(move |uid: &str| {
            if let Some(mailbox) = mailboxes.lock().get(uid) {
                mailbox.send(Event::Sources);
            }
        });
        let recorder =
            Recorder::new(client.clone(), clock.clone(), &tasks, "kubelet", &config.name);
        let selector = format!("spec.nodeName={}", config.name);
        let api_pods = Informer::<core::Pod>::start(&tasks, client.clone(), "", "", &selector);
        let host = Host {
            services: informers.of(),
            pods: Informer::detached(),
            nodes: informers.selected("", &format!("metadata.name={}", config.name)),
            sources: ConfigCache::new(client.clone(), tasks.clone(), on_change),
            images: Images::new(clock.clone()),
            turns: StartLimiter::new(usize::try_from(machine.cpus).unwrap_or(1)),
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
        host.set_cluster_nodes(informers.of());
        static_pods::merge_pod_sources(&host, &api_pods);
        let (container_logs, host) = (ContainerLogs::new(host.pods.clone()), Arc::new(host));
        Ok(Self { host, workers, api_pods, log_links: None, container_logs, manifests: None })
    }

    /// Returns an in-process handle to the kubelet API: logs, exec, attach, port-forward and metrics.
    pub fn streams(&self) -> SharedNodeStreams {
        Arc::new(server::LocalNode::new(self.host.clone()))
    }

    /// Serves the kubelet API on a TLS port, in addition to in-process access.
    pub fn listen(&self, listener: Listener) {
        listener::serve(&self.host, listener);
    }

    /// Adds another component's metrics, in the Prometheus text format, to the kubelet's `/metrics`.
    pub(crate) fn add_metrics(&self, write: impl Fn(&mut String) + Send + Sync + 'static) {
        self.add_job_metrics(super::stats::KUBELET_JOB, write);
    }

    /// Enables the container log symlinks under `/var/log/pods` and `/var/log/containers`.
    pub(crate) fn with_log_links(self, links: LogLinks) -> Self {
        Self { log_links: Some(links), ..self }
    }

    /// Returns the containers' log files. They are published only with [`Node::with_log_links`].
    pub(crate) fn container_logs(&self) -> ContainerLogs {
        self.container_logs.clone()
    }

    /// Returns the pods of this node, with static pods in place of their mirror pods.
    pub(crate) fn pods(&self) -> Informer<core::Pod> {
        self.host.pods.clone()
    }

    /// Delays shutdowns of the host until the pods have stopped. Call it after [`Node::set_options`].
    pub(crate) fn enable_graceful_shutdown(&self) {
        super::shutdown::start(&self.host);
    }

    /// Enables static pods.
    pub(crate) fn with_static_pods(self, source: ManifestSource) -> Self {
        Self { manifests: Some(source), ..self }
    }

    /// Starts the kubelet's tasks. They stop with the supervisor passed to [`Node::build`].
    pub fn start(self) {
        let (tasks, host) = (self.host.tasks.clone(), self.host.clone());
        let (health_sender, health) =
            watch::channel(Err("container runtime status check may not have completed yet".into()));
        let (sender, engine_updates) = mpsc::channel(ENGINE_EVENTS_MAX);
        let health_sender = Arc::new(health_sender);
        if self.log_links.is_some() {
            host.start_cri_logs(self.container_logs.clone());
        }
        let links = self.log_links.map(|links| (links, self.container_logs));
        tasks.spawn_loop("container engine", ENGINE_RETRY, move || {
            let (host, health_sender, sender) =
                (host.clone(), health_sender.clone(), sender.clone());
            let links = links.clone();
            async move { watch_engine(&host, &health_sender, &sender, links.as_ref()).await }
        });
        super::devices::start(&self.host);
        node::start(&self.host, health);
        static_pods::start(&self.host, &self.api_pods, self.manifests);
        let tasks = self.host.tasks.clone();
        super::cgroups::start(&self.host);
        super::images::start(&self.host);
        super::eviction::start(&self.host);
        volumes::manager::start(&self.host);
        let kubelet = SyncLoop {
            host: self.host,
            workers: self.workers,
            sent_revisions: BTreeMap::new(),
            containers: None,
            outdated: BTreeSet::new(),
            retry_orphans: Arc::default(),
        };
        let stop = tasks.stop_token();
        tasks.spawn_once("kubelet", async move {
            tokio::select! {
                // Check shutdown first, so that a stopped worker is not mistaken for a crashed one.
                biased;
                () = stop.cancelled() => {}
                () = kubelet.run(engine_updates) => {}
            }
        });
    }
}

/// Forwards engine events and periodic relists until the connection fails.
async fn watch_engine(
    host: &Host,
    health_sender: &watch::Sender<Result<(), String>>,
    sender: &mpsc::Sender<EngineUpdate>,
    links: Option<&(LogLinks, ContainerLogs)>,
) -> anyhow::Result<()> {
    let forward = |message| async move {
        anyhow::Ok(sender.send(publish_log_files(host, links, message).await?).await?)
    };
    let result = async {
        let info = host.engine.info().await?;
        host.set_engine_features(host.engine.features().await?);
        *host.engine_info.write() = info;
        embedded::ensure_pause_image(host.engine.as_ref()).await?;
        let name = &host.config.name;
        let mut events = host.engine.events(labels::NODE, name).await?;
        // List after subscribing, so that no change between the two is missed.
        forward(EngineUpdate::Listed(host.engine.list(labels::NODE, name).await?)).await?;
        let _ = health_sender.send_if_modified(|state| std::mem::replace(state, Ok(())).is_err());
        let mut relist = tokio::time::interval_at(
            tokio::time::Instant::now() + RELIST_INTERVAL,
            RELIST_INTERVAL,
        );
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => forward(EngineUpdate::Event(event?)).await?,
                    None => anyhow::bail!("the engine's event stream ended"),
                },
                _ = relist.tick() => {
                    let all = host.engine.list(labels::NODE, name).await?;
                    forward(EngineUpdate::Listed(all)).await?;
                }
            }
        }
    };
    let end: anyhow::Result<()> = result.await;
    if let Err(error) = &end {
        let _ = health_sender.send_replace(Err(format!("container runtime is down: {error:#}")));
    }
    end
}

/// Updates the container log symlinks under `/var/log` and informs the log collector, before a container
/// event or relist is passed on and can lead to a container's removal.
async fn publish_log_files(
    host: &Host,
    links: Option<&(LogLinks, ContainerLogs)>,
    message: EngineUpdate,
) -> anyhow::Result<EngineUpdate> {
    let Some((links, logs)) = links.cloned() else { return Ok(message) };
    if let Some(cri_logs) = host.cri_logs() {
        match &message {
            EngineUpdate::Listed(all) => cri_logs.observe_containers(all),
            EngineUpdate::Event(event) => cri_logs.observe_event(event),
        }
    }

    let docker = host.engine_info.read().root.clone();
    let update = move || {
        let docker = Path::new(&docker);
        match &message {
            EngineUpdate::Listed(all) => {
                links.sync(docker, all);
                log_links::publish_containers(&logs, docker, all);
            }
            EngineUpdate::Event(event) => {
                links.apply_container_event(docker, event);
                log_links::publish_container_event(&logs, docker, event);
            }
        }
        message
    };
    Ok(tokio::task::spawn_blocking(update).await?)
}

/// The state of the sync loop.
struct SyncLoop {
    host: SharedHost,
    workers: Workers,
    /// The revision of the last pod update sent to each worker, by uid.
    sent_revisions: BTreeMap<String, u64>,
    /// The containers from the last relist, by pod uid, held until each pod's worker is created.
    containers: Option<BTreeMap<String, Vec<Container>>>,
    /// The uids of pods that have no worker yet and had a container event since the last relist.
    outdated: BTreeSet<String>,
    /// Set when orphan cleanup is due: after a relist, or because no master was reachable.
    retry_orphans: Arc<AtomicBool>,
}

impl SyncLoop {
    async fn run(mut self, mut engine_updates: mpsc::Receiver<EngineUpdate>) {
        // Do not wait for the pods from the API: static pods run without a master.
        let mut changes = self.host.pods.changes();
        loop {
            tokio::select! {
                update = engine_updates.recv() => match update {
                    Some(EngineUpdate::Listed(all)) => self.handle_relist(all),
                    Some(EngineUpdate::Event(event)) => self.dispatch_engine_event(event),
                    None => return,
                },
                changed = changes.changed() => if changed.is_err() { return },
            }
            if self.host.pods.progress().synced && self.retry_orphans.swap(false, Ordering::AcqRel)
            {
                self.remove_orphans(&self.containers.clone().unwrap_or_default());
            }
            self.sync_workers();
        }
    }

    fn dispatch_engine_event(&mut self, event: EngineEvent) {
        let Some(uid) = event.labels.get(labels::POD_UID) else { return };
        if let Some(mailbox) = self.workers.lock().get(uid) {
            mailbox.send(Event::Engine(event));
        } else if self.containers.as_ref().is_some_and(|listed| listed.contains_key(uid)) {
            self.outdated.insert(uid.clone());
        }
    }

    fn handle_relist(&mut self, all: Vec<Container>) {
        let mut by_pod = BTreeMap::<String, Vec<Container>>::new();
        for container in all {
            let uid = container.labels.get(labels::POD_UID).cloned().unwrap_or_default();
            by_pod.entry(uid).or_default().push(container);
        }
        // This container list may be stale, so each pod worker lists its own containers again.
        self.workers.lock().values().for_each(|mailbox| mailbox.send(Event::Relisted));
        self.retry_orphans.store(true, Ordering::Release);
        self.outdated.clear();
        self.containers = Some(by_pod);
    }

    /// Sends pod updates to workers, starts missing workers and drops finished ones.
    fn sync_workers(&mut self) {
        let Some(containers) = &mut self.containers else { return };
        let mut pods = self.host.pods.entries();
        // Start the workers of older pods first, because pods are admitted in the order of worker
        // creation.
        pods.sort_stable_by_key(|pod| {
            pod.object.metadata.creation_timestamp.as_ref().map(|time| time.0)
        });
        let mut workers = self.workers.lock();
        let present: BTreeSet<&str> = pods.iter().map(|pod| pod.object.uid()).collect();
        for (uid, mailbox) in workers.iter() {
            if !present.contains(uid.as_str()) && self.sent_revisions.remove(uid).is_some() {
                mailbox.send(Event::Gone);
            }
        }
        workers.retain(|uid, mailbox| {
            let retain = !mailbox.is_closed() || present.contains(uid.as_str());
            if !retain {
                // Drop the pod's stale container list, in case a snapshot restore brings the pod back.
                containers.remove(uid);
            }
            retain
        });
        for pod in &pods {
            let uid = pod.object.uid().to_owned();
            let last_sent = self.sent_revisions.insert(uid.clone(), pod.at);
            // Restart a finished pod worker only if a snapshot restore brought its pod back, or if a
            // static pod's manifest has returned.
            let is_restored = static_pods::is_static(&pod.object)
                || (!pod.object.is_deleting() && pod.is_listed_after(last_sent.unwrap_or(0)));
            match workers.get(&uid) {
                Some(mailbox) if mailbox.is_finished() && !is_restored => {}
                Some(mailbox) if !mailbox.is_finished() && !mailbox.is_closed() => {
                    if last_sent != Some(pod.at) {
                        mailbox.send(Event::Pod(pod.clone()));
                    }
                }
                previous => {
                    // A pod's first worker gets its containers from the last relist; a replacement worker
                    // queries the engine itself.
                    let is_first = previous.is_none() && !self.outdated.remove(&uid);
                    let existing = is_first.then(|| containers.remove(&uid).unwrap_or_default());
                    let (mailbox, worker) = Worker::new(self.host.clone(), pod.clone(), existing);
                    workers.insert(uid, mailbox);
                    let name = format!("pod worker {}", pod.object.name());
                    self.host.tasks.spawn_once(name, worker.run());
                }
            }
        }
    }

    /// Removes the containers, networks, directories and cgroups of pods that no longer exist.
    fn remove_orphans(&self, by_pod: &BTreeMap<String, Vec<Container>>) {
        let mut alive: BTreeSet<String> =
            self.host.pods.list("").iter().map(|pod| pod.uid().to_owned()).collect();
        let containers: Vec<Container> = by_pod.values().flatten().cloned().collect();
        let (host, workers) = (self.host.clone(), self.workers.clone());
        let retry_orphans = self.retry_orphans.clone();
        self.host.tasks.spawn_once("orphans", async move {
            let mut found = CleanupCandidates::find(&host, containers).await;
            match list_pod_uids(&host).await {
                Ok(pods) => {
                    alive.extend(pods);
                    alive.extend(host.pods.list("").iter().map(|pod| pod.uid().to_owned()));
                    // Also keep recently deleted pods that their pod workers are still terminating.
                    alive.extend(workers.lock().keys().cloned());
                    found.exclude_live_pods(&alive);
                    found.remove(&host).await;
                }
                Err(status) => {
                    tracing::debug!(error = %status, "failed to list pods; orphan cleanup postponed");
                    retry_orphans.store(true, Ordering::Release);
                }
            }
        });
    }
}

/// Lists the uids of this node's pods directly from a master. The informer cannot prove that a pod is
/// gone, because its cache may be stale after a start without a master.
async fn list_pod_uids(host: &Host) -> Result<Vec<String>, Status> {
    let options = ListOptions {
        field_selector: format!("spec.nodeName={}", host.config.name),
        ..ListOptions::default()
    };
    let list = host.client.list(&Target::all(&core::Pod::gvr(), ""), &options).await?;
    let pods = list.items.iter().map(|item| serde_json::from_slice::<Value>(item));
    let uids = pods.map(|pod| pod.map(|pod| meta::uid(&pod).to_owned()));
    uids.collect::<Result<_, _>>().map_err(Status::internal)
}

/// The containers, networks and directories of pods on this host, as candidates for orphan cleanup. They
/// are collected before the pods are listed from the API, so a pod that starts during the cleanup is
/// never affected.
struct CleanupCandidates {
    containers: Vec<Container>,
    /// Uids of pods that have a network attached.
    networks: Vec<String>,
    /// Uids of pods that have a directory.
    directories: Vec<String>,
    /// Uids of pods that have a cgroup.
    cgroups: Vec<String>,
}

impl CleanupCandidates {
    async fn find(host: &Host, containers: Vec<Container>) -> Self {
        let networks = host.network.list().await;
        let directories =
            dir_entry_names(&host.config.data_dir.join("pods")).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to list pod directories");
                Vec::new()
            });
        Self { containers, networks, directories, cgroups: host.cgroups().pod_uids().await }
    }

    /// Removes the resources of the pods in `alive` from the cleanup candidates.
    fn exclude_live_pods(&mut self, alive: &BTreeSet<String>) {
        let gone = |uid: &String| !alive.contains(uid);
        self.containers.retain(|one| one.labels.get(labels::POD_UID).is_none_or(gone));
        self.networks.retain(gone);
        self.directories.retain(gone);
        self.cgroups.retain(gone);
    }

    async fn remove(self, host: &Host) {
        let removals = self.containers.iter().map(|container| {
            let label = |name: &str| container.labels.get(name).map_or("", String::as_str);
            let span = pod_span(label(labels::POD_NAMESPACE), label(labels::POD_NAME));
            remove_orphaned_container(host, container).instrument(span)
        });
        futures::future::join_all(removals).await;
        for uid in &self.networks {
            detach_orphaned_network(host, uid).instrument(orphan_span(uid)).await;
        }
        for uid in &self.directories {
            remove_orphaned_directory(host, uid).instrument(orphan_span(uid)).await;
        }
        for uid in &self.cgroups {
            host.cgroups().remove_pod(uid).instrument(orphan_span(uid)).await;
        }
    }
}

async fn remove_orphaned_container(host: &Host, container: &Container) {
    let grace = container.labels.get(labels::GRACE).and_then(|text| text.parse().ok());
    let grace = Duration::from_secs(grace.unwrap_or(30));
    tracing::info!(container = %container.id, "removing orphaned container");
    let stopped = match host.engine.stop(&container.id, grace).await {
        // The pod worker has removed the container since it was listed.
        Err(EngineError::NotFound(_)) => Ok(()),
        stopped => stopped,
    };
    if let Err(error) = stopped.and(host.engine.remove(&container.id).await) {
        tracing::warn!(container = %container.id, %error, "failed to remove orphaned container");
    }
}

async fn detach_orphaned_network(host: &Host, uid: &str) {
    if let Err(error) = host.network.detach(uid).await {
        tracing::warn!("failed to detach orphaned pod network: {error:#}");
    }
}

async fn remove_orphaned_directory(host: &Host, uid: &str) {
    if let Err(error) = volumes::manager::unmount_pod_volumes(host, uid).await {
        // Unmounts fail until the CSI driver registers. The volume manager retries and warns.
        tracing::debug!(%error, "failed to unmount orphaned pod volumes");
        return;
    }
    let dir = host.config.pod_dir(uid);
    let cleaned = tokio::task::spawn_blocking(move || volumes::clean(&dir)).await;
    if let Ok(Err(error)) = cleaned {
        tracing::warn!(%error, "failed to remove orphaned pod directory");
    }
}

/// Returns the entry names of a directory.
async fn dir_entry_names(dir: &Path) -> std::io::Result<Vec<String>> {
    let (mut dir, mut names) = (tokio::fs::read_dir(dir).await?, Vec::new());
    while let Some(entry) = dir.next_entry().await? {
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}
