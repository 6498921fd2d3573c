//! One watch for each resource feeds the graph, while resources come, go and change their version.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Shared;
use super::graph::Seen;
use crate::client::{SharedClient, Target};
use crate::controllers::ServedKind;
use crate::object::{Gvk, Gvr, schema};
use crate::reconcile::ObjectKey;
use crate::reconcile::informer::{Followed, Progress};
use crate::reconcile::reflector::{self, Scope, Sink};
use crate::stdx::tasks::Tasks;

/// How long the collector's start waits for the first list of a custom or aggregated resource.
const EXTENSION_SYNC_MAX: Duration = Duration::from_secs(5);
/// How long the watch of a removed resource may still deliver its last deletions.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// Whether a kind is custom or aggregated, and so may depend on a server that is down.
pub(super) fn is_extension(kind: &ServedKind) -> bool {
    schema::builtin().root(&Gvk::new(&kind.gvr.group, &kind.gvr.version, &kind.kind)).is_none()
}

/// Feeds the objects of one resource into the graph.
struct Feed {
    /// Without a version.
    gvr: Arc<Gvr>,
    shared: Arc<Shared>,
    progress: watch::Sender<Progress>,
    /// For an extension: when the collector stops waiting for its first list.
    deadline: Option<Instant>,
}

impl Feed {
    fn decode(&self, bytes: &[u8]) -> Option<Seen> {
        match serde_json::from_slice(bytes) {
            Ok(seen) => Some(seen),
            Err(error) => {
                let resource = self.gvr.group_resource();
                tracing::error!(resource, "an object can't be decoded: {error}");
                None
            }
        }
    }

    fn advance(&self, revision: u64) {
        self.progress.send_modify(|it| it.revision = it.revision.max(revision));
    }

    fn changed(&self, seen: &Seen) {
        self.advance(seen.metadata.resource_version.parse().unwrap_or(0));
        if matches!(self.gvr.resource.as_str(), "customresourcedefinitions" | "apiservices") {
            self.shared.kinds_changed();
        }
    }
}

impl Sink for Feed {
    fn replace(&self, items: Vec<Bytes>, revision: u64) {
        // Before the collector runs nothing can have gone, and each kind would look through all objects.
        let is_late = self.revision() == 0 && self.shared.queue.lock().is_some();
        let known = || self.shared.graph.lock().of_resource(&self.gvr);
        let mut gone = (is_late || self.revision() > 0).then(known).unwrap_or_default();
        for bytes in items {
            if let Some(seen) = self.decode(&bytes) {
                gone.remove(seen.metadata.uid.as_str());
                let woken = self.shared.graph.lock().upsert(&self.gvr, &seen.metadata);
                self.shared.wake(woken);
            }
        }
        for uid in gone {
            let woken = self.shared.graph.lock().remove(&uid);
            self.shared.wake(woken);
        }
        if is_late {
            // An owner of this kind may have come and gone before its watch began.
            let pending = self.shared.graph.lock().pending();
            self.shared.wake(pending);
        }
        self.progress.send_replace(Progress { synced: true, revision });
    }

    fn upsert(&self, object: Bytes) {
        if let Some(seen) = self.decode(&object) {
            let woken = self.shared.graph.lock().upsert(&self.gvr, &seen.metadata);
            self.shared.wake(woken);
            self.changed(&seen);
        }
    }

    fn remove(&self, object: Bytes) {
        if let Some(seen) = self.decode(&object) {
            let woken = self.shared.graph.lock().remove(&seen.metadata.uid);
            if self.deadline.is_some() && !woken.is_empty() {
                self.shared.deleted.lock().insert(&seen.metadata.uid);
            }
            self.shared.wake(woken);
            self.changed(&seen);
        }
    }

    fn progress(&self, revision: u64) {
        self.advance(revision);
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
impl Followed for Feed {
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
            tracing::warn!(resource, "garbage collection starts without a list of this resource");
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

struct Running {
    feed: Arc<Feed>,
    /// The version that is watched.
    version: String,
    tasks: Tasks,
    unserved_since: Option<Instant>,
}

/// The running feeds.
pub(super) struct Feeds {
    shared: Arc<Shared>,
    client: SharedClient,
    tasks: Tasks,
    running: HashMap<Gvr, Running>,
}

/// A resource whatever its version.
pub(super) fn unversioned(gvr: &Gvr) -> Gvr {
    Gvr::new(&gvr.group, "", &gvr.resource)
}

impl Feeds {
    pub(super) fn new(shared: Arc<Shared>, client: SharedClient, tasks: Tasks) -> Self {
        Self { shared, client, tasks, running: HashMap::new() }
    }

    pub(super) fn all(&self) -> Vec<Arc<dyn Followed>> {
        self.running.values().map(|it| it.feed.clone() as Arc<dyn Followed>).collect()
    }

    /// Starts and stops feeds. True while that of a removed resource lingers.
    pub(super) fn follow<'a>(&mut self, served: impl Iterator<Item = &'a ServedKind>) -> bool {
        let mut wanted = HashSet::new();
        // Events own nothing and are owned by nothing: not worth following.
        let is_event = |kind: &ServedKind| kind.gvr.resource == "events" && !is_extension(kind);
        for kind in served.filter(|kind| kind.deletable && !is_event(kind)) {
            let gvr = unversioned(&kind.gvr);
            match self.running.get_mut(&gvr) {
                Some(known) if known.version == kind.gvr.version => known.unserved_since = None,
                _ => self.start(kind),
            }
            wanted.insert(gvr);
        }
        let shared = &self.shared;
        self.running.retain(|gvr, running| {
            let since = &mut running.unserved_since;
            if wanted.contains(gvr) || since.get_or_insert_with(Instant::now).elapsed() < LINGER {
                return true;
            }
            running.tasks.stop_token().cancel();
            let known = shared.graph.lock().of_resource(gvr);
            for uid in known {
                // An owner may still exist and be served again: it keeps its edges.
                if shared.graph.lock().dependents(&uid).is_empty() {
                    let woken = shared.graph.lock().remove(&uid);
                    shared.wake(woken);
                }
            }
            false
        });
        self.running.len() > wanted.len()
    }

    /// Watches a resource. A feed of another version of it continues where it was.
    fn start(&mut self, kind: &ServedKind) {
        let gvr = unversioned(&kind.gvr);
        let feed = match self.running.remove(&gvr) {
            Some(before) => {
                before.tasks.stop_token().cancel();
                before.feed
            }
            None => Arc::new(Feed {
                gvr: Arc::new(gvr.clone()),
                shared: self.shared.clone(),
                progress: watch::channel(Progress::default()).0,
                deadline: is_extension(kind).then(|| Instant::now() + EXTENSION_SYNC_MAX),
            }),
        };
        let (tasks, version) = (self.tasks.child(), kind.gvr.version.clone());
        let scope = Scope::all(Target::all(&kind.gvr, ""));
        reflector::start(&tasks, self.client.clone(), scope, feed.clone());
        self.running.insert(gvr, Running { feed, version, tasks, unserved_since: None });
    }
}
