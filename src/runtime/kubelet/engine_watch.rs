//! Passes the container engine's events, and periodic lists of its containers, to the sync loop.

use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::{mpsc, watch};

use crate::model::container_logs::ContainerLogs;
use crate::runtime::engine::{Container, EngineEvent};
use crate::runtime::images::embedded;
use crate::runtime::node::log_links::{self, LogLinks};
use crate::runtime::{Kubelet, labels};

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

/// Forwards engine events and periodic relists until the connection fails.
pub(super) async fn watch_engine(
    kubelet: &Kubelet,
    health_sender: &watch::Sender<Result<(), String>>,
    sender: &mpsc::Sender<EngineUpdate>,
    links: Option<&(LogLinks, ContainerLogs)>,
) -> anyhow::Result<()> {
    let forward = |message| async move {
        anyhow::Ok(sender.send(publish_log_files(kubelet, links, message).await?).await?)
    };
    let result = async {
        let info = kubelet.engine.info().await?;
        kubelet.set_engine_features(kubelet.engine.features().await?);
        *kubelet.engine_info.write() = info;
        embedded::ensure_pause_image(kubelet.engine.as_ref()).await?;
        let name = &kubelet.config.name;
        let mut events = kubelet.engine.events(labels::NODE, name).await?;
        // List after subscribing, so that no change between the two is missed.
        forward(EngineUpdate::Listed(kubelet.engine.list(labels::NODE, name).await?)).await?;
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
                    let all = kubelet.engine.list(labels::NODE, name).await?;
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
    kubelet: &Kubelet,
    links: Option<&(LogLinks, ContainerLogs)>,
    message: EngineUpdate,
) -> anyhow::Result<EngineUpdate> {
    let Some((links, logs)) = links.cloned() else { return Ok(message) };
    if let Some(cri_logs) = kubelet.cri_logs() {
        match &message {
            EngineUpdate::Listed(all) => cri_logs.observe_containers(all),
            EngineUpdate::Event(event) => cri_logs.observe_event(event),
        }
    }

    let docker = kubelet.engine_info.read().root.clone();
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
