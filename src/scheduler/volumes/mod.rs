//! Volume-aware scheduling: upstream's VolumeBinding, VolumeZone, VolumeRestrictions and
//! NodeVolumeLimits.
//!
//! These plugins read the storage informers directly, and cost nothing for pods without claims.
//! A pod with unbound claims is assumed on its node until they are bound ([`bind`]).

mod bind;
mod limits;
mod needs;

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::class::EquivalenceClass;
use super::cluster::Cluster;
use super::cycle::{Decision, Nomination, Unschedulable};
use super::event_handlers::EventHandlers;
use super::framework::{ClusterEvent, EventKind, Plugin, PreFilterState};
use super::pod::PodInfo;
use super::run::{Scheduler, WRITES_MAX};
use crate::model::storage::{StorageInformers, claim_key, pod_claim_keys};
use crate::reconcile::{Informer, Informers, Object, ObjectKey};
use bind::Reservation;

const BINDING: &str = "VolumeBinding";
const LIMITS: &str = "NodeVolumeLimits";

/// State shared by the volume plugins.
pub(super) struct VolumePluginState {
    caches: StorageInformers,
    csi_nodes: Informer<CSINode>,
    capacities: Informer<CSIStorageCapacity>,
    /// By pod uid: assumed volume bindings that the caches may not contain yet.
    reservations: Mutex<HashMap<String, Arc<Reservation>>>,
    /// Limits the concurrent API writes for pods that wait for volume binding.
    writes: Semaphore,
}

impl VolumePluginState {
    pub(super) fn new(informers: &Informers) -> Arc<Self> {
        Arc::new(Self {
            caches: StorageInformers::new(informers),
            csi_nodes: informers.of(),
            capacities: informers.of(),
            reservations: Mutex::default(),
            writes: Semaphore::new(WRITES_MAX),
        })
    }

    pub(super) fn plugins(self: &Arc<Self>) -> [Box<dyn Plugin>; 3] {
        let plugin = |name, prepare: Prepare| -> Box<dyn Plugin> {
            Box::new(VolumePlugin { name, prepare, volumes: self.clone() })
        };
        [
            plugin(BINDING, needs::pre_filter),
            plugin("VolumeRestrictions", limits::read_write_once_pod),
            plugin(LIMITS, limits::pre_filter_volume_limits),
        ]
    }

    /// Rejects a pod whose claims make it unschedulable on every node.
    pub(super) fn pre_filter(&self, pod: &PodInfo, cluster: &Cluster) -> Option<Decision> {
        let error = self.get_pod_claims(&pod.pod).err()?;
        Some(Decision::Unschedulable(Unschedulable {
            message: format!("0/{} nodes are available: {error}.", cluster.table.len()),
            refused_by: vec![BINDING],
            nominate: Nomination::Nowhere,
            victims: Vec::new(),
        }))
    }
}

type Prepare = fn(&Arc<VolumePluginState>, &PodInfo, &Cluster) -> Option<Box<dyn PreFilterState>>;

struct VolumePlugin {
    name: &'static str,
    prepare: Prepare,
    volumes: Arc<VolumePluginState>,
}

impl Plugin for VolumePlugin {
    fn name(&self) -> &'static str {
        self.name
    }

    fn span(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        _: &EquivalenceClass,
    ) -> Option<Box<dyn PreFilterState>> {
        (self.prepare)(&self.volumes, pod, cluster)
    }

    fn wakes_on(&self) -> &'static [EventKind] {
        if self.name == BINDING {
            &[EventKind::Node]
        } else {
            &[EventKind::Node, EventKind::PodLeft]
        }
    }

    fn helps(&self, _: &PodInfo, event: &ClusterEvent<'_>, _: &Cluster) -> bool {
        match event {
            ClusterEvent::Node { old, new } => {
                old.map(|it| &it.metadata.labels) != new.map(|it| &it.metadata.labels)
            }
            ClusterEvent::Pod { old: Some(deleted), new: None } => {
                !pod_claim_keys(&deleted.pod).is_empty()
            }
            ClusterEvent::Pod { .. } => false,
        }
    }
}

impl Scheduler {
    /// Registers the event handlers for storage objects.
    pub(super) fn add_storage_handlers(self: &Arc<Self>, handlers: &mut EventHandlers) {
        self.register_handler::<PersistentVolumeClaim>(handlers, |this, event| {
            if let Some(claim) = event.newest() {
                this.claim_changed(&claim.key());
            }
        });
        self.register_handler::<PersistentVolume>(handlers, |this, event| {
            match event.newest().and_then(|it| claim_key(it)) {
                Some(claim) => this.claim_changed(&claim),
                None => this.requeue_rejected_by(BINDING),
            }
        });
        self.register_handler::<StorageClass>(handlers, |this, _| {
            this.requeue_rejected_by(BINDING)
        });
        self.register_handler::<CSIDriver>(handlers, |this, _| this.requeue_rejected_by(BINDING));
        self.register_handler::<CSIStorageCapacity>(handlers, |this, _| {
            this.requeue_rejected_by(BINDING)
        });
        self.register_handler::<CSINode>(handlers, |this, _| this.requeue_rejected_by(LIMITS));
        self.register_handler::<VolumeAttachment>(handlers, |this, event| {
            if event.new.is_none() {
                this.requeue_rejected_by(LIMITS);
            }
        });
    }

    fn claim_changed(&self, claim: &ObjectKey) {
        let now = self.context.clock.monotonic();
        for pod in self.volumes.caches.pods_referencing_claim(claim) {
            self.state.lock().queue.wake(pod.uid(), now);
            self.volumes.wake_waiting_pod(pod.uid());
            self.wake.notify_one();
        }
    }

    fn requeue_rejected_by(&self, plugin: &'static str) {
        let now = self.context.clock.monotonic();
        let queue = &mut self.state.lock().queue;
        if queue.is_empty() {
            return;
        }
        // Every volume plugin registers for node events, so a node event reaches all pods that a volume
        // plugin rejected.
        queue.on_cluster_event(&[EventKind::Node], now, |_, by| by.contains(&plugin));
        self.wake.notify_one();
    }
}
