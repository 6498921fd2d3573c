//! Passes the container engine's events, and periodic lists of its containers, to the sync loop.

use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::{mpsc, watch};

use crate::model::container_logs::ContainerLogs;
use crate::runtime::engine::{Container, EngineEvent, EventKind};
use crate::runtime::images::embedded;
use crate::runtime::node::log_links::{self, LogLinks};
use crate::runtime::{SharedKubelet, labels};
use crate::stdx::tasks::blocking::spawn_blocking;

/// Interval between full lists of the engine's containers, in case an event was lost.
pub(in crate::runtime) const RELIST_INTERVAL: Duration = Duration::from_secs(300);

/// A message from the engine watcher to the sync loop.
pub(super) enum EngineUpdate {
    /// All of this node's containers, sent after each connection to the container engine and each
    /// periodic relist.
    Listed(Vec<Container>),
    /// A single container event.
    Event(EngineEvent),
}

/// The places where a node publishes its containers' log files.
#[derive(Clone)]
pub(super) struct LogFiles {
    /// The symlinks under `/var/log`.
    pub links: LogLinks,
    /// The list that the log collector reads.
    pub logs: ContainerLogs,
}

impl LogFiles {
    /// Blocks on the file system.
    fn publish(&self, engine_root: &Path, update: &EngineUpdate) {
        match update {
            EngineUpdate::Listed(all) => {
                self.links.sync(engine_root, all);
                log_links::publish_containers(&self.logs, engine_root, all);
            }
            EngineUpdate::Event(event) => {
                self.links.apply_container_event(engine_root, event);
                log_links::publish_container_event(&self.logs, engine_root, event);
            }
        }
    }
}

/// Follows the container engine for one kubelet.
pub(super) struct EngineWatcher {
    pub kubelet: SharedKubelet,
    /// Whether the engine is reachable. The error is the message of the Node's Ready condition.
    pub health: watch::Sender<Result<(), String>>,
    pub updates: mpsc::Sender<EngineUpdate>,
    pub log_files: Option<LogFiles>,
}

impl EngineWatcher {
    /// Forwards engine events and periodic relists until the connection fails.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        self.follow_engine().await.inspect_err(|error| {
            self.kubelet.engine_in_doubt.notify_one();
            let _ = self.health.send_replace(Err(format!("container runtime is down: {error:#}")));
        })
    }

    async fn follow_engine(&self) -> anyhow::Result<()> {
        let engine = &*self.kubelet.engine;
        let info = engine.info().await?;
        self.kubelet.set_engine_features(engine.features().await?);
        *self.kubelet.engine_info.write() = info;
        embedded::load_pause_image(engine).await?;

        // List after subscribing, so that no change between the two is missed.
        let mut events = engine.events(labels::NODE, &self.kubelet.config.name).await?;
        self.relist().await?;
        self.health.send_if_modified(|state| std::mem::replace(state, Ok(())).is_err());

        let first_relist = tokio::time::Instant::now() + RELIST_INTERVAL;
        let mut relists = tokio::time::interval_at(first_relist, RELIST_INTERVAL);
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => self.forward(EngineUpdate::Event(event?)).await?,
                    None => anyhow::bail!("the engine's event stream ended"),
                },
                _ = relists.tick() => self.relist().await?,
            }
        }
    }

    async fn relist(&self) -> anyhow::Result<()> {
        let all = self.kubelet.engine.list(labels::NODE, &self.kubelet.config.name).await?;
        self.forward(EngineUpdate::Listed(all)).await
    }

    async fn forward(&self, update: EngineUpdate) -> anyhow::Result<()> {
        // A Docker that is stopping takes no requests, but still reports the containers that it ends.
        if matches!(&update, EngineUpdate::Event(event) if event.kind == EventKind::Died) {
            self.kubelet.engine_in_doubt.notify_one();
        }

        // Publish first, because the update can lead to a container's removal.
        let update = self.publish_log_files(update).await?;
        Ok(self.updates.send(update).await?)
    }

    async fn publish_log_files(&self, update: EngineUpdate) -> anyhow::Result<EngineUpdate> {
        let Some(log_files) = self.log_files.clone() else { return Ok(update) };

        if let Some(cri_logs) = self.kubelet.cri_logs() {
            match &update {
                EngineUpdate::Listed(all) => cri_logs.observe_containers(all),
                EngineUpdate::Event(event) => cri_logs.observe_event(event),
            }
        }

        let engine_root = self.kubelet.engine_info.read().root.clone();
        let published = spawn_blocking(move || {
            log_files.publish(Path::new(&engine_root), &update);
            update
        });
        Ok(published.await?)
    }
}
