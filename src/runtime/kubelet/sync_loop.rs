//! The kubelet's sync loop: dispatches pod updates and engine events to one worker per pod.
//!
//! The loop is level-triggered. It compares the state in the API and the engine with what each worker
//! last received, so the next sync picks up any missed change, and a restart is simply the first sync.
//! Engine events keep latency low; a periodic relist recovers from lost events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::engine_watch::EngineUpdate;
use super::orphans::{CleanupCandidates, list_pod_uids};
use crate::reconcile::Object;
use crate::reconcile::informer::CacheSync;
use crate::runtime::engine::{Container, EngineEvent, EventKind, State};
use crate::runtime::pod::joined::{self, JOINED_LABEL};
use crate::runtime::worker::{Event, Mailbox, Worker};
use crate::runtime::{SharedKubelet, labels, static_pods};
use crate::stdx::sort::StableSort;

/// The channel for sending events to each pod worker, by pod uid.
pub(super) type Workers = Arc<Mutex<BTreeMap<String, Mailbox>>>;

/// The state of the sync loop.
pub(super) struct SyncLoop {
    kubelet: SharedKubelet,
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
    pub(super) fn new(kubelet: SharedKubelet, workers: Workers) -> Self {
        Self {
            kubelet,
            workers,
            sent_revisions: BTreeMap::new(),
            containers: None,
            outdated: BTreeSet::new(),
            retry_orphans: Arc::default(),
        }
    }

    pub(super) async fn run(mut self, mut engine_updates: mpsc::Receiver<EngineUpdate>) {
        // Do not wait for the pods from the API: static pods run without a master.
        let mut changes = self.kubelet.pods.changes();

        loop {
            tokio::select! {
                update = engine_updates.recv() => match update {
                    Some(EngineUpdate::Listed(all)) => self.handle_relist(all),
                    Some(EngineUpdate::Event(event)) => self.dispatch_engine_event(event),
                    None => return,
                },
                changed = changes.changed() => if changed.is_err() { return },
            }

            if self.kubelet.pods.progress().synced
                && self.retry_orphans.swap(false, Ordering::AcqRel)
            {
                self.remove_orphans();
            }
            self.sync_workers();
        }
    }

    fn dispatch_engine_event(&mut self, event: EngineEvent) {
        self.kubelet.shims.observe_event(&event);
        if event.kind == EventKind::Died && joined::may_be_joined(&self.kubelet, &event.labels) {
            self.stop_stranded_pods();
        }

        let Some(uid) = event.labels.get(labels::POD_UID) else { return };
        if let Some(mailbox) = self.workers.lock().get(uid) {
            mailbox.send(Event::Engine(event));
        } else if self.containers.as_ref().is_some_and(|listed| listed.contains_key(uid)) {
            self.outdated.insert(uid.clone());
        }
    }

    /// Stops the pods that are in the namespaces of a container that has ended.
    fn stop_stranded_pods(&self) {
        let kubelet = self.kubelet.clone();
        let stop = async move { joined::stop_stranded(&kubelet).await };
        self.kubelet.tasks.spawn_once("stranded pods", stop);
    }

    /// Watches the start that an earlier process may have begun for a container.
    fn watch_left_start(&self, left: Container) {
        let kubelet = self.kubelet.clone();
        self.kubelet.tasks.spawn_once("left start", async move {
            let stop = kubelet.tasks.stop_token();
            stop.run_until_cancelled(kubelet.shims.end_left_start(&left)).await;
        });
    }

    fn handle_relist(&mut self, all: Vec<Container>) {
        self.kubelet.shims.observe_list(&all);
        if self.containers.is_none() {
            for left in all.iter().filter(|container| container.state == State::Created) {
                self.watch_left_start(left.clone());
            }
        }

        if all.iter().any(|container| container.labels.contains_key(JOINED_LABEL)) {
            self.stop_stranded_pods();
        }

        let mut by_pod = BTreeMap::<String, Vec<Container>>::new();
        for container in all {
            let uid = container.labels.get(labels::POD_UID).cloned().unwrap_or_default();
            by_pod.entry(uid).or_default().push(container);
        }

        for (uid, mailbox) in self.workers.lock().iter() {
            mailbox.send_relist(by_pod.get(uid).cloned().unwrap_or_default());
        }

        self.retry_orphans.store(true, Ordering::Release);
        self.outdated.clear();
        self.containers = Some(by_pod);
    }

    /// Sends pod updates to workers, starts missing workers and drops finished ones.
    fn sync_workers(&mut self) {
        let Some(containers) = &mut self.containers else { return };

        let mut pods = self.kubelet.pods.entries();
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

                    let (mailbox, worker) =
                        Worker::new(self.kubelet.clone(), pod.clone(), existing);
                    workers.insert(uid, mailbox);
                    let name = format!("pod worker {}", pod.object.name());
                    self.kubelet.tasks.spawn_once(name, worker.run());
                }
            }
        }
    }

    /// Removes the containers, networks, directories and cgroups of pods that no longer exist.
    fn remove_orphans(&self) {
        let mut alive: BTreeSet<String> =
            self.kubelet.pods.list("").iter().map(|pod| pod.uid().to_owned()).collect();
        let containers: Vec<Container> =
            self.containers.iter().flat_map(BTreeMap::values).flatten().cloned().collect();

        let kubelet = self.kubelet.clone();
        let workers = self.workers.clone();

        let retry_orphans = self.retry_orphans.clone();
        self.kubelet.tasks.spawn_once("orphans", async move {
            let mut found = CleanupCandidates::find(&kubelet, containers).await;
            match list_pod_uids(&kubelet).await {
                Ok(pods) => {
                    alive.extend(pods);
                    alive.extend(kubelet.pods.list("").iter().map(|pod| pod.uid().to_owned()));
                    // Also keep recently deleted pods that their pod workers are still terminating.
                    alive.extend(workers.lock().keys().cloned());
                    found.exclude_live_pods(&alive);
                    found.remove(&kubelet).await;
                }
                Err(status) => {
                    tracing::debug!(error = %status, "failed to list pods; orphan cleanup postponed");
                    retry_orphans.store(true, Ordering::Release);
                }
            }
        });
    }
}
