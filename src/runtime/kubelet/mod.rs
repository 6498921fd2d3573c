//! Builds a kubelet and starts its tasks.
//!
//! `state` has what the tasks share. `engine_watch` feeds `sync_loop`, which runs one worker per pod and
//! has `orphans` clean up after deleted pods.

mod engine_check;
mod engine_watch;
pub(super) mod families;
mod orphans;
mod state;
mod sync_loop;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use tokio::sync::{mpsc, watch};

use self::engine_watch::{EngineWatcher, LogFiles};
use self::state::JobMetrics;
use self::sync_loop::{SyncLoop, Workers};
use super::engine::SharedEngine;
use super::git_service::GitService;
use super::images::Images;
use super::images::shared::{self, ImageSharing};
use super::node::log_links::LogLinks;
use super::options::KubeletOptions;
use super::pod::config_cache::{ConfigCache, OnChange};
use super::server;
use super::server::listener::{self, Listener};
use super::stack_service::StackService;
use super::static_pods::{self, ManifestSource};
use super::volumes::copies::service::VolumeService;
use super::worker::Event;
use super::worker::start_limiter::StartLimiter;
use super::{Host, NodeConfig, node, volumes};
use crate::client::SharedClient;
use crate::interfaces::fan_out::{NodeService, StreamingNodeService};
use crate::interfaces::node::{SharedNodeStreams, SharedPodNetwork};
use crate::model::container_logs::ContainerLogs;
use crate::model::health_checks::HostHealth;
use crate::reconcile::{Informer, Informers, Recorder};
use crate::runtime::stats::sockets::SocketService;
use crate::stdx::clock::{SharedClock, wait_until_clock_is_set};
use crate::stdx::tasks::backoff::Backoff;
use crate::stdx::tasks::{Policy, RESTART, Tasks};

#[cfg(test)]
pub(super) use engine_watch::RELIST_INTERVAL;
pub(super) use state::{Kubelet, SharedKubelet};

/// Capacity of the channel from the engine watcher to the sync loop.
const ENGINE_EVENTS_MAX: usize = 4096;
/// Backoff for reconnecting to the engine.
const ENGINE_RETRY: Policy =
    Policy::Restart(Backoff::new(Duration::from_millis(100), Duration::from_secs(2)));

/// Everything that the operator has configured for a kubelet.
pub struct Settings {
    pub(crate) config: NodeConfig,
    pub(crate) options: KubeletOptions,
    /// Where `local-path` volumes are stored.
    pub(crate) storage_dir: PathBuf,
    /// The certificate that `kube-root-ca.crt` normally has.
    pub(crate) cluster_ca: Option<String>,
}

impl Settings {
    /// Returns the default settings of a node.
    pub fn new(config: NodeConfig) -> Self {
        let storage_dir = config.data_dir.join(volumes::STORAGE);
        let options = KubeletOptions::default();
        Self { config, options, storage_dir, cluster_ca: None }
    }
}

/// The other components that a kubelet works with.
pub struct Dependencies<'a> {
    /// A client with the node's identity.
    pub client: SharedClient,
    /// The source of the Service and Node informers, which other components share.
    pub informers: &'a Informers,
    /// Runs the containers.
    pub engine: SharedEngine,
    /// Attaches sandboxes to the pod network.
    pub network: SharedPodNetwork,
    /// The source of wall-clock and monotonic time.
    pub clock: SharedClock,
    /// The kubelet uses this supervisor itself, not a child, so that its shutdown also waits for the
    /// kubelet's tasks.
    pub tasks: &'a Tasks,
}

/// A kubelet that has been built and not yet started.
pub struct Node {
    pub(super) kubelet: SharedKubelet,
    workers: Workers,
    /// The pods that the API binds to this node, including mirror pods.
    api_pods: Informer<core::Pod>,
    log_links: Option<LogLinks>,
    container_logs: ContainerLogs,
    manifests: Option<ManifestSource>,
}

/// Returns the callback that tells a pod's worker about a change to one of its ConfigMaps or Secrets.
fn notify_worker(workers: Workers) -> OnChange {
    Arc::new(move |uid: &str| {
        if let Some(mailbox) = workers.lock().get(uid) {
            mailbox.send(Event::Sources);
        }
    })
}

/// Makes every worker rewrite its pod's volumes whenever the wall clock has been set. The tokens in them may
/// then have expired or not be valid yet, and their timers would renew them too late.
async fn refresh_volumes_after_clock_steps(
    clock: SharedClock,
    workers: Workers,
) -> anyhow::Result<()> {
    loop {
        wait_until_clock_is_set(&*clock).await;
        tracing::info!("the clock has been set; renewing the pods' service account tokens");

        for mailbox in workers.lock().values() {
            mailbox.send(Event::Sources);
        }
    }
}

impl Node {
    /// Builds a kubelet without starting it. Fails if the machine's capacity cannot be read.
    pub fn new(settings: Settings, dependencies: Dependencies<'_>) -> anyhow::Result<Self> {
        let Settings { config, options, storage_dir, cluster_ca } = settings;
        let Dependencies { client, informers, engine, network, clock, tasks } = dependencies;

        std::fs::create_dir_all(config.data_dir.join("pods"))?;
        let machine = node::machine(&config.data_dir)?;

        let workers = Workers::default();
        let on_change = notify_worker(workers.clone());
        let sources = ConfigCache::new(client.clone(), tasks.clone(), on_change, cluster_ca);
        let recorder = Recorder::new(client.clone(), clock.clone(), tasks, "kubelet", &config.name);
        let selector = format!("spec.nodeName={}", config.name);
        let api_pods = Informer::<core::Pod>::start(tasks, client.clone(), "", "", &selector);

        let host = Host {
            services: informers.of(),
            pods: Informer::detached(),
            nodes: informers.selected("", &format!("metadata.name={}", config.name)),
            sources,
            images: Images::new(clock.clone(), options.images.clone()),
            turns: StartLimiter::new(usize::try_from(machine.cpus).unwrap_or(1)),
            engine_info: Default::default(),
            stats: Default::default(),
            tasks: tasks.clone(),
            config,
            client,
            engine,
            network,
            clock,
            recorder,
            machine,
        };

        let kubelet = Arc::new(Kubelet::new(Arc::new(host), options, storage_dir, informers));
        static_pods::merge_pod_sources(&kubelet, &api_pods);

        let container_logs = ContainerLogs::new(kubelet.pods.clone());
        Ok(Self { kubelet, workers, api_pods, log_links: None, container_logs, manifests: None })
    }

    /// Adds the metrics of another Prometheus job to the kubelet's `/metrics`.
    pub(crate) fn add_job_metrics(
        &self,
        job: &'static str,
        write: impl Fn(&mut String) + Send + Sync + 'static,
    ) {
        self.kubelet.other_metrics.lock().push(JobMetrics { job, write: Box::new(write) });
    }

    /// Returns an in-process handle to the kubelet API: logs, exec, attach, port-forward and metrics.
    pub fn streams(&self) -> SharedNodeStreams {
        Arc::new(server::LocalNode(self.kubelet.clone()))
    }

    /// Returns the service through which the leader copies local-path volumes. It must get no request before
    /// [`Node::start`].
    pub(crate) fn volume_service(&self) -> Arc<dyn StreamingNodeService> {
        Arc::new(VolumeService(self.kubelet.clone()))
    }

    /// Returns the service that lists the sockets on which pods listen.
    pub(crate) fn socket_service(&self) -> Arc<dyn NodeService> {
        Arc::new(SocketService(self.kubelet.host.clone()))
    }

    /// Returns the service that answers the stack controller.
    pub(crate) fn stack_service(&self) -> Arc<dyn NodeService> {
        Arc::new(StackService(self.kubelet.clone()))
    }

    /// Returns the service that reads Git repositories, and builds with the Docker at `docker_host`.
    pub(crate) fn git_service(&self, docker_host: &str) -> Arc<dyn NodeService> {
        Arc::new(GitService::new(self.kubelet.clone(), docker_host))
    }

    /// Lets pods use the images that are pushed to the cluster, once the result has been connected.
    pub(crate) fn share_images(&self) -> ImageSharing {
        shared::enable(&self.kubelet)
    }

    /// Serves the kubelet API on a TLS port, in addition to in-process access.
    pub fn listen(&self, listener: Listener) {
        listener::serve(&self.kubelet, listener);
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
        self.kubelet.pods.clone()
    }

    /// Delays shutdowns of the host until the pods have stopped.
    pub(crate) fn enable_graceful_shutdown(&self) {
        super::shutdown::start(&self.kubelet);
    }

    /// Keeps the host's kernel settings as workloads expect them.
    pub(crate) fn manage_kernel_settings(&self) {
        node::kernel_settings::start(&self.kubelet.tasks);
    }

    /// Shows the checks of the whole process on the Node, and not only the kubelet's own.
    pub(crate) fn show_host_health(&self) {
        self.kubelet.host_health.get_or_init(|| HostHealth::of_process().clone());
    }

    /// Enables static pods.
    pub(crate) fn with_static_pods(self, source: ManifestSource) -> Self {
        Self { manifests: Some(source), ..self }
    }

    /// Starts the kubelet's tasks. They stop with the supervisor passed to [`Node::new`].
    pub fn start(self) {
        let kubelet = self.kubelet;
        if self.log_links.is_some() {
            kubelet.start_cri_logs(self.container_logs.clone());
        }

        let (health_sender, health) =
            watch::channel(Err("container runtime status check may not have completed yet".into()));
        let (updates, engine_updates) = mpsc::channel(ENGINE_EVENTS_MAX);
        let watcher = Arc::new(EngineWatcher {
            kubelet: kubelet.clone(),
            health: health_sender,
            updates,
            log_files: self.log_links.map(|links| LogFiles { links, logs: self.container_logs }),
        });
        kubelet.tasks.spawn_loop("container engine", ENGINE_RETRY, move || {
            let watcher = watcher.clone();
            async move { watcher.run().await }
        });

        let checked = kubelet.clone();
        let watcher_health = health.clone();
        kubelet.tasks.spawn_loop("engine check", RESTART, move || {
            engine_check::run(checked.clone(), watcher_health.clone())
        });

        let clock = kubelet.clock.clone();
        let workers = self.workers.clone();
        kubelet.tasks.spawn_loop("token renewal after clock steps", RESTART, move || {
            refresh_volumes_after_clock_steps(clock.clone(), workers.clone())
        });

        super::devices::start(&kubelet);
        node::start_heartbeats(&kubelet, health);
        static_pods::start(&kubelet, &self.api_pods, self.manifests);
        super::cgroups::start(&kubelet);
        super::images::start(&kubelet);
        super::eviction::start(&kubelet);
        volumes::manager::start(&kubelet);

        let sync_loop = SyncLoop::new(kubelet.clone(), self.workers);
        let stop = kubelet.tasks.stop_token();
        kubelet.tasks.spawn_once("kubelet", async move {
            tokio::select! {
                // Check shutdown first, so that a stopped worker is not mistaken for a crashed one.
                biased;
                () = stop.cancelled() => {}
                () = sync_loop.run(engine_updates) => {}
            }
        });
    }
}
