//! Container logs in the CRI format, for collectors that cannot reach Docker's files.
//!
//! The host's `/var/log/pods` holds links into Docker's data root, which suit the collectors that mount
//! both. A container that mounts only `/var/log` gets a directory of converted copies in place of
//! `/var/log/pods`, so both kinds work on one node. The copies exist only while such a reader runs.

mod copy;
mod directory;
mod mounts;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use self::directory::{CopyDirectory, Layout};
use crate::model::container_logs::ContainerLogs;
use crate::runtime::engine::{Container, EngineEvent, EventKind, State};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

pub(in crate::runtime) use self::mounts::mount_if_needed;

/// The label of a container that mounts the copies.
const READER_LABEL: &str = "io.clusterd.cri-logs";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the copies outlive their last reader. A collector that restarts or is replaced must find the
/// files that it has offsets for. The longest restart backoff is five minutes.
const LINGER: Duration = Duration::from_secs(600);

/// Maintains the copies while they have readers.
#[derive(Clone)]
pub(in crate::runtime) struct CriLogs {
    layout: Layout,
    /// The ids of the running containers that mount the copies.
    readers: Arc<watch::Sender<BTreeSet<String>>>,
}

impl CriLogs {
    /// Starts the task that copies into `directory`.
    pub(in crate::runtime) fn start(
        directory: PathBuf,
        logs: ContainerLogs,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> Self {
        let readers = Arc::new(watch::Sender::new(BTreeSet::new()));
        let cri_logs = Self { layout: Layout::new(directory), readers };

        let own = cri_logs.clone();
        tasks.spawn_loop("CRI logs", RESTART, move || own.clone().run(logs.clone(), clock.clone()));
        cri_logs
    }

    /// Finds the readers among all of the node's containers.
    pub(in crate::runtime) fn observe_containers(&self, all: &[Container]) {
        let running = all.iter().filter(|one| matches!(one.state, State::Running { .. }));
        let readers = running.filter(|one| is_reader(&one.labels)).map(|one| one.id.clone());
        self.readers.send_replace(readers.collect());
    }

    pub(in crate::runtime) fn observe_event(&self, event: &EngineEvent) {
        if is_reader(&event.labels) {
            self.readers.send_if_modified(|readers| match event.kind {
                EventKind::Started => readers.insert(event.id.clone()),
                EventKind::Signalled => false,
                EventKind::Died | EventKind::Removed => readers.remove(&event.id),
            });
        }
    }

    async fn run(self, logs: ContainerLogs, clock: SharedClock) -> anyhow::Result<()> {
        let mut readers = self.readers.subscribe();
        loop {
            // Copies from before a restart are continued, because their reader may be about to start.
            let layout = self.layout.clone();
            if !spawn_blocking(move || layout.has_copies()).await? {
                readers.wait_for(|readers| !readers.is_empty()).await?;
            }

            self.copy_while_read(&logs, &clock).await?;
        }
    }

    async fn copy_while_read(
        &self,
        logs: &ContainerLogs,
        clock: &SharedClock,
    ) -> anyhow::Result<()> {
        let mut changes = logs.subscribe_from_now();
        let mut directory = CopyDirectory::new(self.layout.clone(), clock.clone());
        let mut last_read = clock.monotonic();

        while clock.monotonic() < last_read + LINGER {
            let batch: Vec<_> = std::iter::from_fn(|| changes.try_recv().ok()).collect();
            let has_more;
            (has_more, directory) =
                spawn_blocking(move || (directory.run_round(batch), directory)).await?;

            if !has_more {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if !self.readers.borrow().is_empty() {
                last_read = clock.monotonic();
            }
        }

        spawn_blocking(move || directory.remove_all()).await?;
        Ok(())
    }
}

fn is_reader(labels: &BTreeMap<String, String>) -> bool {
    labels.contains_key(READER_LABEL)
}
