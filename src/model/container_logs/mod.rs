//! The log files of a node's containers. The kubelet publishes them, and their readers subscribe.

pub(crate) mod files;
pub(crate) mod record;
pub(crate) mod timestamps;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::reconcile::Informer;
use crate::stdx::os::optional_io::or_log;

/// The capacity of the channel. The kubelet's next list makes up for changes beyond it.
const CHANGES_MAX: usize = 1024;
/// How long the files of the first list stay open for a subscriber that may never come.
const SUBSCRIBER_WAIT: Duration = Duration::from_secs(60);

/// The log of one run of a container.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerLog {
    pub id: String,
    pub namespace: String,
    pub pod: String,
    pub pod_uid: String,
    pub container: String,
    /// The number of earlier runs.
    pub restart: String,
    /// The current file of Docker's `json-file` log driver.
    pub path: PathBuf,
    /// The file, opened for the subscriber before the kubelet could remove the container.
    pub file: Option<Arc<File>>,
}

#[derive(Clone, Debug)]
pub(crate) enum ContainerChange {
    /// All containers that have started and are not removed.
    Listed(Vec<ContainerLog>),
    Started(ContainerLog),
    /// Holds the container's ID.
    Removed(String),
}

#[derive(Clone)]
pub(crate) struct ContainerLogs {
    /// The node's pods, including static ones.
    pub pods: Informer<Pod>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// `None` until the containers have been listed.
    containers: Option<BTreeMap<String, ContainerLog>>,
    subscribers: Vec<mpsc::Sender<ContainerChange>>,
    has_collector: bool,
    /// The first list with open files, if it came before the collector. At its start, the kubelet removes
    /// the containers of the pods that were deleted while it was not running.
    first_list: Option<(Instant, Vec<ContainerLog>)>,
}

impl State {
    fn add_subscriber(
        &mut self,
        earlier_list: Option<Vec<ContainerLog>>,
    ) -> mpsc::Receiver<ContainerChange> {
        let (sender, receiver) = mpsc::channel(CHANGES_MAX);
        let current = self.containers.as_ref().map(|all| all.values().cloned().collect());
        for logs in earlier_list.into_iter().chain(current) {
            send(&sender, &ContainerChange::Listed(logs));
        }

        self.subscribers.retain(|subscriber| !subscriber.is_closed());
        self.subscribers.push(sender);
        receiver
    }
}

fn send(subscriber: &mpsc::Sender<ContainerChange>, change: &ContainerChange) {
    let Ok(permit) = subscriber.try_reserve() else { return };

    let mut change = change.clone();
    let logs = match &mut change {
        ContainerChange::Listed(logs) => logs.as_mut_slice(),
        ContainerChange::Started(log) => std::slice::from_mut(log),
        ContainerChange::Removed(_) => &mut [],
    };
    open_files(logs);
    permit.send(change);
}

fn open_files(logs: &mut [ContainerLog]) {
    for log in logs.iter_mut().filter(|log| log.file.is_none()) {
        log.file = or_log(File::open(&log.path), &log.path).map(Arc::new);
    }
}

impl ContainerLogs {
    pub(crate) fn new(pods: Informer<Pod>) -> Self {
        Self { pods, state: Arc::default() }
    }

    /// Records a change. It may block to open files.
    pub(crate) fn publish(&self, change: ContainerChange) {
        let mut state = self.state.lock();
        state.first_list.take_if(|(listed, _)| listed.elapsed() > SUBSCRIBER_WAIT);
        if let (ContainerChange::Listed(logs), None, false) =
            (&change, &state.containers, state.has_collector)
        {
            let mut logs = logs.clone();
            open_files(&mut logs);
            state.first_list = Some((Instant::now(), logs));
        }

        match (&change, &mut state.containers) {
            (ContainerChange::Listed(logs), all) => {
                *all = Some(logs.iter().map(|log| (log.id.clone(), log.clone())).collect());
            }
            (ContainerChange::Started(log), Some(all)) => {
                drop(all.insert(log.id.clone(), log.clone()))
            }
            (ContainerChange::Removed(id), Some(all)) => drop(all.remove(id)),
            (_, None) => {}
        }

        state.subscribers.iter().for_each(|subscriber| send(subscriber, &change));
    }

    /// Subscribes the log collector. The first change lists the containers found at the start.
    pub(crate) fn subscribe(&self) -> mpsc::Receiver<ContainerChange> {
        let mut state = self.state.lock();
        state.has_collector = true;
        let first_list = state.first_list.take().map(|(_, logs)| logs);
        state.add_subscriber(first_list)
    }

    /// Subscribes another reader. The first change lists the containers that exist now.
    pub(crate) fn subscribe_from_now(&self) -> mpsc::Receiver<ContainerChange> {
        self.state.lock().add_subscriber(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_subscriber_gets_the_file_of_a_container_that_was_removed_at_the_start() {
        let (file, logs) =
            (tempfile::NamedTempFile::new().unwrap(), ContainerLogs::new(Informer::detached()));
        let log = ContainerLog { id: "a".into(), path: file.path().into(), ..Default::default() };
        logs.publish(ContainerChange::Listed(vec![log]));
        drop(file);
        logs.publish(ContainerChange::Removed("a".into()));
        let mut changes = logs.subscribe();
        assert!(
            matches!(changes.try_recv(), Ok(ContainerChange::Listed(all)) if all[0].file.is_some())
        );
        assert!(matches!(changes.try_recv(), Ok(ContainerChange::Listed(all)) if all.is_empty()));
    }
}
