//! Which pod is in which shared shim.
//!
//! A sandbox's labels hold all of its pod's seat, so the engine's list and events restore the seats after a
//! restart of clusterd.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::pool::Load;
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::reconcile::Object;
use crate::runtime::engine::{Container, EngineEvent, EventKind, State};
use crate::runtime::labels;
use crate::runtime::pod::model::PodModel;

/// The shim of containerd 1.7.24 keeps a record of every container that it has run, so a shim takes only this
/// many pods. It then exits with the last of them.
const PODS_PER_SHIM: u32 = 1000;

/// What the pod is a replica of.
#[derive(Clone, Debug, Default)]
pub(in crate::runtime) struct Workload {
    pub namespace: String,
    /// Such as `Deployment/web`. A pod without a controller is a workload of its own.
    pub name: String,
    /// The uid of the pod's controller, or else the pod's own.
    pub controller: String,
}

impl Workload {
    pub fn of(model: &PodModel) -> Self {
        let pod = &model.pod;
        let namespace = pod.namespace().to_owned();
        let Some(owner) = pod.controller() else {
            let name = format!("Pod/{}", pod.name());
            return Self { namespace, name, controller: pod.uid().to_owned() };
        };

        // A Deployment names each ReplicaSet after itself and the hash.
        let hash = if owner.kind == "ReplicaSet" { pod.label(POD_TEMPLATE_HASH) } else { None };
        let name = match hash.and_then(|hash| owner.name.strip_suffix(hash)?.strip_suffix('-')) {
            Some(deployment) => format!("Deployment/{deployment}"),
            None => format!("{}/{}", owner.kind, owner.name),
        };
        Self { namespace, name, controller: owner.uid.clone() }
    }
}

struct Seat {
    group: String,
    workload: Workload,
    /// The id of the pod's sandbox, once that runs.
    sandbox: Option<String>,
}

#[derive(Default)]
struct Shim {
    /// The number of pods that this process has given it.
    given: u32,
    /// containerd has no lock for a group, so two first containers could replace each other's socket.
    first_start: Arc<tokio::sync::Mutex<()>>,
    /// When a slow start was last seen to hold its lock.
    locked_at: Option<Instant>,
}

/// A container of all pods of one controller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Suspect {
    pub controller: String,
    pub container: String,
}

#[derive(Default)]
pub(super) struct Seats {
    /// By the pod's uid.
    pods: BTreeMap<String, Seat>,
    /// By group.
    shims: BTreeMap<String, Shim>,
    /// The containers whose last start has hung.
    pub hanging: BTreeSet<Suspect>,
}

impl Seats {
    /// Replaces the seats of running sandboxes with those in a list of all the node's containers.
    pub fn observe_list(&mut self, all: &[Container]) {
        self.pods.retain(|_, seat| seat.sandbox.is_none());
        for container in all.iter().filter(|one| matches!(one.state, State::Running { .. })) {
            self.add_running(&container.id, &container.labels);
        }
    }

    pub fn observe_event(&mut self, event: &EngineEvent) {
        match event.kind {
            EventKind::Started => self.add_running(&event.id, &event.labels),
            EventKind::Died | EventKind::Removed => {
                self.pods.retain(|_, seat| seat.sandbox.as_ref() != Some(&event.id));
            }
            EventKind::Signalled => {}
        }
    }

    /// Only a sandbox in a shared shim has the label of a group.
    fn add_running(&mut self, id: &str, all_labels: &BTreeMap<String, String>) {
        let Some(group) = all_labels.get(labels::SHIM_GROUP).cloned() else { return };
        let label = |name: &str| all_labels.get(name).cloned().unwrap_or_default();

        let workload = Workload {
            namespace: label(labels::POD_NAMESPACE),
            name: label(labels::WORKLOAD),
            controller: label(labels::CONTROLLER),
        };
        let seat = Seat { group, workload, sandbox: Some(id.to_owned()) };
        self.pods.insert(label(labels::POD_UID), seat);
    }

    /// Gives a pod a seat, before its sandbox is created.
    pub fn take(&mut self, uid: &str, group: &str, workload: Workload) {
        self.shims.entry(group.to_owned()).or_default().given += 1;
        self.pods.insert(uid.to_owned(), Seat { group: group.to_owned(), workload, sandbox: None });
    }

    /// Frees a pod's seat, and forgets what concerns no other pod.
    pub fn leave(&mut self, uid: &str) {
        let Self { pods, shims, hanging } = self;
        pods.remove(uid);

        shims.retain(|group, _| pods.values().any(|seat| seat.group == *group));
        hanging.retain(|suspect| {
            pods.values().any(|seat| seat.workload.controller == suspect.controller)
        });
    }

    /// Returns the groups with this prefix that may get a pod of `workload`, and their loads. A shim is
    /// closed if it has a pod of a namespace that `is_closed`.
    pub fn open_shims(
        &self,
        prefix: &str,
        workload: &Workload,
        is_closed: impl Fn(&str) -> bool,
    ) -> (Vec<String>, Vec<Load>) {
        let mut loads = BTreeMap::<&str, Load>::new();
        let mut closed = BTreeSet::new();

        for seat in self.pods.values().filter(|seat| seat.group.starts_with(prefix)) {
            let other = &seat.workload;
            let is_replica = other.namespace == workload.namespace && other.name == workload.name;
            let load = loads.entry(&seat.group).or_default();
            load.pods += 1;
            load.replicas += usize::from(is_replica);
            load.current_replicas += usize::from(other.controller == workload.controller);

            let given = self.shims.get(&seat.group).map_or(0, |shim| shim.given);
            if given >= PODS_PER_SHIM || is_closed(&other.namespace) {
                closed.insert(seat.group.as_str());
            }
        }

        let open = loads.into_iter().filter(|(group, _)| !closed.contains(group));
        open.map(|(group, load)| (group.to_owned(), load)).unzip()
    }

    /// Records that the start of the container with these labels hangs, if its pod has a seat.
    pub fn note_hanging(&mut self, all_labels: &BTreeMap<String, String>) {
        let label = |name: &str| all_labels.get(name).cloned().unwrap_or_default();
        let Some(seat) = self.pods.get(&label(labels::POD_UID)) else { return };

        let container = label(labels::CONTAINER);
        self.hanging.insert(Suspect { controller: seat.workload.controller.clone(), container });
    }

    pub fn note_locked(&mut self, group: &str) {
        self.shims.entry(group.to_owned()).or_default().locked_at = Some(Instant::now());
    }

    /// Returns when a slow start was last seen to hold the lock of a pod's shim.
    pub fn locked_at(&self, uid: &str) -> Option<Instant> {
        self.shims.get(&self.pods.get(uid)?.group)?.locked_at
    }

    /// Returns the lock that the start of a sandbox needs, unless the shim is known to run.
    pub fn first_start(&self, group: &str) -> Option<Arc<tokio::sync::Mutex<()>>> {
        if self.pods.values().any(|seat| seat.group == group && seat.sandbox.is_some()) {
            return None;
        }
        self.shims.get(group).map(|shim| shim.first_start.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shim_is_closed_by_its_prefix_a_namespace_or_the_number_of_pods_that_it_has_had() {
        let workload = Workload { namespace: "shop".to_owned(), ..Workload::default() };
        let mut seats = Seats::default();
        seats.take("first", "new/1", workload.clone());

        let open = |seats: &Seats, prefix: &str, closed: &str| {
            seats.open_shims(prefix, &workload, |namespace| namespace == closed).0
        };
        assert!(open(&seats, "newer/", "").is_empty());
        assert!(open(&seats, "new/", "shop").is_empty());

        for _ in 1..PODS_PER_SHIM {
            assert_eq!(open(&seats, "new/", ""), ["new/1"]);
            seats.take("short", "new/1", workload.clone());
            seats.leave("short");
        }
        assert!(open(&seats, "new/", "").is_empty());

        seats.leave("first");
        assert!(seats.shims.is_empty());
    }
}
