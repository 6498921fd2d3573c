//! One watch per resource keeps the dependency graph up to date, as resources are added, removed or
//! change their version (upstream's `GraphBuilder` monitors).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::SharedCollectorState;
use super::graph::PartialMeta;
use crate::client::{SharedClient, Target};
use crate::controllers::ServedKind;
use crate::object::{Gvk, Gvr, raw_json, schema};
use crate::reconcile::ObjectKey;
use crate::reconcile::informer::{CacheSync, Progress};
use crate::reconcile::reflector::{self, Scope, Sink};
use crate::stdx::tasks::Tasks;

/// How long the collector's start waits for the first list of a custom or aggregated resource.
const EXTENSION_SYNC_MAX: Duration = Duration::from_secs(5);
/// How long the watch of a removed resource may still deliver its last deletions.
pub(super) const DRAIN_PERIOD: Duration = Duration::from_secs(2);

/// Whether a kind is custom or aggregated, and so may depend on a server that is down.
pub(super) fn is_custom_or_aggregated(kind: &ServedKind) -> bool {
    schema::builtin().root(&Gvk::new(&kind.gvr.group, &kind.gvr.version, &kind.kind)).is_none()
}

/// Writes the watch events of one resource into the graph.
struct Monitor {
    /// The group and resource, without a version.
    gvr: Arc<Gvr>,
    shared: Arc<SharedCollectorState>,
    progress: watch::Sender<Progress>,
    /// The first objects of a list that is being received.
    staged: Mutex<Vec<PartialMeta>>,
    /// For a custom or aggregated resource: when the garbage collector stops waiting for the initial
    /// list.
    deadline: Option<Instant>,
}

impl Monitor {
    fn decode(&self, bytes: &[u8]) -> Option<PartialMeta> {
        match serde_json::from_slice(raw_json::member(bytes, "metadata").unwrap_or_default()) {
            Ok(partial) => Some(partial),
            Err(error) => {
                reflector::Error::Decode(error).log(&self.gvr, 1);
                None
            }
        }
    }

    fn advance_revision(&self, revision: u64) {
        self.progress.send_modify(|it| it.revision = it.revision.max(revision));
    }

    fn on_object_changed(&self, partial: &PartialMeta) {
        self.advance_revision(partial.resource_version.parse().unwrap_or(0));
        if matches!(self.gvr.resource.as_str(), "customresourcedefinitions" | "apiservices") {
            self.shared.enqueue_monitor_resync();
        }
    }
}

impl Sink for Monitor {
    fn replace(&self, mut items: Vec<Bytes>, revision: u64) {
        // An initial list that arrives before the garbage collector starts cannot reveal deleted objects,
        // so only a late one needs the scan of the whole dependency graph.
        let is_late = self.revision() == 0 && self.shared.queue.lock().is_some();
        let known = || self.shared.graph.lock().uids_of_resource(&self.gvr);
        let mut missing = (is_late || self.revision() > 0).then(known).unwrap_or_default();

        self.stage(&mut items);
        let objects = std::mem::take(&mut *self.staged.lock());
        for partial in objects {
            missing.remove(partial.uid.as_str());
            let uids = self.shared.graph.lock().upsert(&self.gvr, &partial);
            self.shared.enqueue(uids);
        }

        for uid in missing {
            let uids = self.shared.graph.lock().remove(&uid);
            self.shared.enqueue(uids);
        }

        if is_late {
            // An owner of this kind may have been created and deleted before its watch started.
            let pending = self.shared.graph.lock().uids_to_enqueue_at_start();
            self.shared.enqueue(pending);
        }
        self.progress.send_replace(Progress { synced: true, revision });
    }

    fn stage(&self, items: &mut Vec<Bytes>) {
        for mut partial in items.drain(..).filter_map(|bytes| self.decode(&bytes)) {
            partial.owner_references.shrink_to_fit();
            self.staged.lock().push(partial);
        }
    }

    fn discard_staged(&self) {
        self.staged.lock().clear();
    }

    fn upsert(&self, object: Bytes) {
        if let Some(partial) = self.decode(&object) {
            let uids = self.shared.graph.lock().upsert(&self.gvr, &partial);
            self.shared.enqueue(uids);
            self.on_object_changed(&partial);
        }
    }

    fn remove(&self, object: Bytes) {
        if let Some(partial) = self.decode(&object) {
            let uids = self.shared.graph.lock().remove(&partial.uid);
            if self.deadline.is_some() && !uids.is_empty() {
                self.shared.deleted.lock().insert(&partial.uid);
            }
            self.shared.enqueue(uids);
            self.on_object_changed(&partial);
        }
    }

    fn progress(&self, revision: u64) {
        self.advance_revision(revision);
    }

    fn revision(&self) -> u64 {
        let progress = *self.progress.borrow();
        if progress.synced { progress.revision } else { 0 }
    }

    fn may_be_removed(&self) -> bool {
        self.deadline.is_some()
    }
}

#[async_trait]
impl CacheSync for Monitor {
    fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    async fn synced(&self) {
        let synced = async { self.progress.subscribe().wait_for(|it| it.synced).await.is_ok() };
        let is_synced = match self.deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, synced).await.is_ok(),
            None => synced.await,
        };
        if !is_synced {
            let resource = self.gvr.group_resource();
            tracing::warn!(resource, "starting garbage collection before this resource has synced");
        }
    }

    async fn reached(&self, revision: u64) {
        let _ = self.progress.subscribe().wait_for(|it| it.revision >= revision).await;
    }

    async fn gone(&self, _key: &ObjectKey, uid: &str) {
        let absent = |_: &Progress| self.shared.graph.lock().get(uid).is_none_or(|it| it.deleting);
        let _ = self.progress.subscribe().wait_for(absent).await;
    }
}

struct RunningMonitor {
    monitor: Arc<Monitor>,
    /// The API version that is watched.
    version: String,
    tasks: Tasks,
    unserved_since: Option<Instant>,
}

/// The running monitors: one watch per API resource, feeding the dependency graph.
pub(super) struct Monitors {
    shared: Arc<SharedCollectorState>,
    client: SharedClient,
    tasks: Tasks,
    running: HashMap<Gvr, RunningMonitor>,
}

/// Strips the version from a resource.
pub(super) fn gvr_without_version(gvr: &Gvr) -> Gvr {
    Gvr::new(&gvr.group, "", &gvr.resource)
}

impl Monitors {
    pub(super) fn new(
        shared: Arc<SharedCollectorState>,
        client: SharedClient,
        tasks: Tasks,
    ) -> Self {
        Self { shared, client, tasks, running: HashMap::new() }
    }

    pub(super) fn cache_sync_handles(&self) -> Vec<Arc<dyn CacheSync>> {
        self.running.values().map(|it| it.monitor.clone() as Arc<dyn CacheSync>).collect()
    }

    /// Starts and stops monitors to match `served`. Returns true while the monitor of a removed resource
    /// is still running to receive its last deletions.
    pub(super) fn sync<'a>(&mut self, served: impl Iterator<Item = &'a ServedKind>) -> bool {
        let mut wanted = HashSet::new();
        // Events have no owners or dependents, so they are not watched.
        let is_event =
            |kind: &ServedKind| kind.gvr.resource == "events" && !is_custom_or_aggregated(kind);
        for kind in served.filter(|kind| kind.deletable && !is_event(kind)) {
            let gvr = gvr_without_version(&kind.gvr);
            match self.running.get_mut(&gvr) {
                Some(known) if known.version == kind.gvr.version => known.unserved_since = None,
                _ => self.start(kind),
            }
            wanted.insert(gvr);
        }

        let shared = &self.shared;
        self.running.retain(|gvr, running| {
            let since = &mut running.unserved_since;
            if wanted.contains(gvr)
                || since.get_or_insert_with(Instant::now).elapsed() < DRAIN_PERIOD
            {
                return true;
            }

            running.tasks.stop_token().cancel();
            let known = shared.graph.lock().uids_of_resource(gvr);
            for uid in known {
                // Keep objects with dependents in the graph: they may still exist, and their resource may
                // be served again.
                if shared.graph.lock().dependents(&uid).is_empty() {
                    let uids = shared.graph.lock().remove(&uid);
                    shared.enqueue(uids);
                }
            }
            false
        });

        self.running.len() > wanted.len()
    }

    /// Starts watching a resource. If another API version of it is being watched, that watch is stopped
    /// and the new one resumes from its revision.
    fn start(&mut self, kind: &ServedKind) {
        let gvr = gvr_without_version(&kind.gvr);
        let monitor = match self.running.remove(&gvr) {
            Some(before) => {
                before.tasks.stop_token().cancel();
                before.monitor
            }
            None => Arc::new(Monitor {
                gvr: Arc::new(gvr.clone()),
                shared: self.shared.clone(),
                progress: watch::channel(Progress::default()).0,
                staged: Mutex::default(),
                deadline: is_custom_or_aggregated(kind)
                    .then(|| Instant::now() + EXTENSION_SYNC_MAX),
            }),
        };

        let tasks = self.tasks.child();
        let version = kind.gvr.version.clone();
        let scope = Scope::all(Target::all(&kind.gvr, ""));
        reflector::start(&tasks, self.client.clone(), scope, monitor.clone());
        self.running.insert(gvr, RunningMonitor { monitor, version, tasks, unserved_since: None });
    }
}
