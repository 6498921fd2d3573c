//! Volume-aware scheduling: upstream's VolumeBinding, VolumeZone, VolumeRestrictions and
//! NodeVolumeLimits.
//!
//! These plug-ins read the storage informers directly, and cost nothing for pods without claims.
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

use super::class::Class;
use super::cluster::Cluster;
use super::cycle::{Decision, Nominate, Unschedulable};
use super::event_handlers::Following;
use super::framework::{ClusterEvent, EventKind, Plugin, Span};
use super::pod::PodInfo;
use super::run::{Scheduler, WRITES_MAX};
use crate::reconcile::storage::{Caches, claim_key, claims_of};
use crate::reconcile::{Informer, Informers, Object, ObjectKey};
use bind::Reservation;

const BINDING: &str = "VolumeBinding";
const LIMITS: &str = "NodeVolumeLimits";

/// What the volume plug-ins share.
pub(super) struct Volumes {
    caches: Caches,
    csi_nodes: Informer<CSINode>,
    capacities: Informer<CSIStorageCapacity>,
    /// By pod uid: choices that the caches may not show yet.
    reservations: Mutex<HashMap<String, Arc<Reservation>>>,
    /// Bounds the writes of pods that wait for volumes.
    writes: Semaphore,
}

impl Volumes {
    pub(super) fn new(informers: &Informers) -> Arc<Self> {
        Arc::new(Self {
            caches: Caches::new(informers),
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
            plugin(BINDING, needs::span),
            plugin("VolumeRestrictions", limits::exclusive),
            plugin(LIMITS, limits::counted),
        ]
    }

    /// Refuses a pod whose claims keep it off every node.
    pub(super) fn pre_filter(&self, pod: &PodInfo, cluster: &Cluster) -> Option<Decision> {
        let fault = self.claims(&pod.pod).err()?;
        Some(Decision::Unschedulable(Unschedulable {
            message: format!("0/{} nodes are available: {fault}.", cluster.table.len()),
            refused_by: vec![BINDING],
            nominate: Nominate::Nowhere,
            victims: Vec::new(),
        }))
    }
}

type Prepare = fn(&Arc<Volumes>, &PodInfo, &Cluster) -> Option<Box<dyn Span>>;

struct VolumePlugin {
    name: &'static str,
    prepare: Prepare,
    volumes: Arc<Volumes>,
}

impl Plugin for VolumePlugin {
    fn name(&self) -> &'static str {
        self.name
    }

    fn span(&self, pod: &PodInfo, cluster: &mut Cluster, _: &Class) -> Option<Box<dyn Span>> {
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
            ClusterEvent::Pod { old: Some(gone), new: None } => !claims_of(&gone.pod).is_empty(),
            ClusterEvent::Pod { .. } => false,
        }
    }
}

impl Scheduler {
    /// Subscribes to the storage objects whose changes may help a pod.
    pub(super) fn follow_storage(self: &Arc<Self>, all: &mut Following) {
        self.on::<PersistentVolumeClaim>(all, |this, notice| {
            if let Some(claim) = notice.newest() {
                this.claim_changed(&claim.key());
            }
        });
        self.on::<PersistentVolume>(all, |this, notice| {
            match notice.newest().and_then(|it| claim_key(it)) {
                Some(claim) => this.claim_changed(&claim),
                None => this.retry_refused(BINDING),
            }
        });
        self.on::<StorageClass>(all, |this, _| this.retry_refused(BINDING));
        self.on::<CSIDriver>(all, |this, _| this.retry_refused(BINDING));
        self.on::<CSIStorageCapacity>(all, |this, _| this.retry_refused(BINDING));
        self.on::<CSINode>(all, |this, _| this.retry_refused(LIMITS));
        self.on::<VolumeAttachment>(all, |this, notice| {
            if notice.new.is_none() {
                this.retry_refused(LIMITS);
            }
        });
    }

    fn claim_changed(&self, claim: &ObjectKey) {
        let now = self.context.clock.monotonic();
        for pod in self.volumes.caches.pods_naming(claim) {
            self.state.lock().queue.wake(pod.uid(), now);
            self.volumes.notify(pod.uid());
            self.wake.notify_one();
        }
    }

    fn retry_refused(&self, plugin: &'static str) {
        let now = self.context.clock.monotonic();
        let queue = &mut self.state.lock().queue;
        if queue.is_empty() {
            return;
        }
        // Every volume plug-in listens for node events, so that list has all of their pods.
        queue.happened(&[EventKind::Node], now, |_, by| by.contains(&plugin));
        self.wake.notify_one();
    }
}
