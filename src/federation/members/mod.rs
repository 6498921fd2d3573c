//! The set of member clusters: a connection to each, its health and its capacity.
//!
//! Each Cluster has one task (`monitor`), which probes the member and writes the Cluster's status. Readers
//! get immutable snapshots.

mod capacity;
mod monitor;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

pub(crate) use self::capacity::Capacity;
use self::monitor::Monitor;
pub(super) use self::monitor::{Connector, over_https};
use super::kinds::Cluster;
use crate::client::SharedClient;
use crate::object::Value;
use crate::object::federation::{SECRET_NAMESPACE, secret_name, selects_cluster};
use crate::reconcile::{Informer, Object};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// The member has not been probed with its current credential by this leader.
    Unknown,
    Ready,
    Lost {
        since: Timestamp,
    },
}

/// The client of a ready member. It is closed when the member is lost or removed, or its credential changes.
pub(crate) struct Connection {
    pub client: SharedClient,
}

/// A snapshot of one cluster.
#[derive(Clone)]
pub(crate) struct Member {
    pub cluster: Arc<Cluster>,
    pub health: Health,
    /// The capacity that no pod requested when it was last measured.
    pub free: Capacity,
    /// Set while the member is ready.
    pub connection: Option<Arc<Connection>>,
}

impl Member {
    pub(crate) fn name(&self) -> &str {
        self.cluster.name()
    }

    pub(crate) fn is_hub(&self) -> bool {
        self.cluster.spec.hub
    }

    /// Whether the `clusterSelector` of a policy selects this cluster.
    pub(crate) fn matches(&self, cluster_selector: &Value) -> bool {
        selects_cluster(cluster_selector, self.name(), self.cluster.metadata.labels.as_ref())
    }
}

/// What the monitors need from the hub.
pub(super) struct Hub {
    pub client: SharedClient,
    /// The UID of the hub's `kube-system` namespace.
    pub id: String,
    pub clock: SharedClock,
    pub clusters: Informer<Cluster>,
    /// The credential Secrets.
    pub secrets: Informer<Secret>,
    pub connect: Connector,
}

/// All clusters of the federation, the hub included. Clones share the set.
#[derive(Clone, Default)]
pub(crate) struct Members {
    by_name: Arc<RwLock<BTreeMap<String, Arc<Member>>>>,
    changed: watch::Sender<()>,
}

/// A monitor, which stops when this is dropped, and what it was started with.
struct RunningMonitor {
    uid: String,
    secret: Option<Arc<Secret>>,
    _stop_on_drop: DropGuard,
}

impl Members {
    /// Starts following the Clusters. The caches of `hub` must be synced.
    pub(super) fn start(hub: Hub, tasks: &Tasks) -> Self {
        let members = Self::default();
        let hub = Arc::new(hub);
        let running = Arc::new(Mutex::new(BTreeMap::new()));
        members.sync(&hub, &mut running.lock(), tasks);

        let own = members.clone();
        let parent = tasks.clone();
        tasks.spawn_loop("federation members", RESTART, move || {
            let members = own.clone();
            let hub = hub.clone();
            let running = running.clone();
            let tasks = parent.clone();

            async move {
                let mut clusters = hub.clusters.changes();
                let mut secrets = hub.secrets.changes();
                loop {
                    members.sync(&hub, &mut running.lock(), &tasks);
                    tokio::select! {
                        changed = clusters.changed() => changed?,
                        changed = secrets.changed() => changed?,
                    }
                }
            }
        });
        members
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<Member>> {
        self.by_name.read().get(name).cloned()
    }

    /// Returns all clusters, sorted by name.
    pub(crate) fn list(&self) -> Vec<Arc<Member>> {
        self.by_name.read().values().cloned().collect()
    }

    /// Returns a receiver that is notified when a Cluster is added or removed, and when its labels, spec,
    /// deletion, finalizers, health or connection change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Updates the snapshots from the caches, and runs one monitor for each Cluster.
    fn sync(&self, hub: &Arc<Hub>, running: &mut BTreeMap<String, RunningMonitor>, tasks: &Tasks) {
        let mut by_name = self.by_name.write();
        let mut old_members = std::mem::take(&mut *by_name);
        let mut old_monitors = std::mem::take(running);

        let mut is_changed = false;
        for cluster in hub.clusters.list("") {
            let name = cluster.name().to_owned();
            let secret = hub.secrets.get(SECRET_NAMESPACE, &secret_name(&name));

            // A monitor is replaced when its Cluster was created again, or its credential has changed.
            let monitor = old_monitors.remove(&name).filter(|monitor| {
                let [old, new] =
                    [&monitor.secret, &secret].map(|it| it.as_ref().map(|it| &it.data));
                monitor.uid == cluster.uid() && old == new
            });

            let (member, monitor) = match old_members.remove(&name).zip(monitor) {
                Some((member, monitor)) if Arc::ptr_eq(&member.cluster, &cluster) => {
                    (member, monitor)
                }
                Some((member, monitor)) => {
                    is_changed |= affects_placement(&member.cluster, &cluster);
                    (Arc::new(Member { cluster, ..Member::clone(&member) }), monitor)
                }
                None => {
                    is_changed = true;
                    let group = tasks.child();
                    Monitor::start(self, hub, &cluster, secret.as_deref(), &group);
                    let uid = cluster.uid().to_owned();
                    let stop = group.stop_token().drop_guard();
                    let free = Capacity::free_in_status(&cluster.status);
                    let member =
                        Member { cluster, health: Health::Unknown, free, connection: None };
                    (Arc::new(member), RunningMonitor { uid, secret, _stop_on_drop: stop })
                }
            };

            by_name.insert(name.clone(), member);
            running.insert(name, monitor);
        }

        drop(old_monitors);
        drop(by_name);
        if is_changed || !old_members.is_empty() {
            self.changed.send_replace(());
        }
    }

    /// Changes the snapshot of a member, unless the monitor that runs in `tasks` has been stopped.
    fn update(&self, name: &str, tasks: &Tasks, change: &dyn Fn(&mut Member)) {
        let mut by_name = self.by_name.write();
        let is_current = !tasks.stop_token().is_cancelled();
        let Some(member) = by_name.get_mut(name).filter(|_| is_current) else { return };

        let health = member.health;
        change(Arc::make_mut(member));
        if member.health != health {
            self.changed.send_replace(());
        }
    }
}

#[cfg(test)]
impl Members {
    /// Creates a set without monitors, which a test fills.
    pub(crate) fn detached() -> Self {
        Self::default()
    }

    pub(crate) fn set(&self, member: Member) {
        self.by_name.write().insert(member.name().to_owned(), Arc::new(member));
        self.changed.send_replace(());
    }

    pub(crate) fn remove(&self, name: &str) {
        self.by_name.write().remove(name);
        self.changed.send_replace(());
    }
}

fn affects_placement(old: &Cluster, new: &Cluster) -> bool {
    old.spec != new.spec
        || old.metadata.labels != new.metadata.labels
        || old.metadata.finalizers != new.metadata.finalizers
        || old.is_deleting() != new.is_deleting()
}
