//! Volume-aware scheduling: upstream's VolumeBinding, VolumeZone, VolumeRestrictions and
//! NodeVolumeLimits.
//!
//! These plugins read the storage informers directly, and cost nothing for pods without PVCs.
//! A pod with unbound PVCs is assumed on its node until they are bound ([`super::volume_binding`]).

mod anonymous;
mod bind;
mod limits;
mod needs;

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::storage::v1::{CSINode, CSIStorageCapacity};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::class::EquivalenceClass;
use super::cluster::Cluster;
use super::cycle::{Decision, Nomination, Unschedulable};
use super::framework::{ClusterEvent, EventKind, Plugin, PreFilterState};
use super::plugins::Curve;
use super::pod::PodInfo;
use crate::model::storage::{StorageInformers, attachable_volume_count};
use crate::reconcile::{Informer, Informers};
pub(super) use bind::{BindError, Reservation};
pub(super) use needs::Choice;

pub(super) const BINDING: &str = "VolumeBinding";
pub(super) const LIMITS: &str = "NodeVolumeLimits";

/// State shared by the volume plugins.
pub(super) struct VolumePluginState {
    pub(super) caches: StorageInformers,
    csi_nodes: Informer<CSINode>,
    capacities: Informer<CSIStorageCapacity>,
    /// By pod uid: assumed volume bindings that the caches may not contain yet.
    reservations: Mutex<HashMap<String, Arc<Reservation>>>,
    /// Limits the concurrent API writes for pods that wait for volumes or devices.
    pub(super) writes: Semaphore,
}

impl VolumePluginState {
    pub(super) fn new(informers: &Informers, writes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            caches: StorageInformers::new(informers),
            csi_nodes: informers.of(),
            capacities: informers.of(),
            reservations: Mutex::default(),
            writes: Semaphore::new(writes_max),
        })
    }

    pub(super) fn plugins(self: &Arc<Self>, scores: &Curve) -> [Box<dyn Plugin>; 3] {
        let plugin = |name, prepare: Prepare| -> Box<dyn Plugin> {
            Box::new(VolumePlugin { name, prepare, volumes: self.clone(), scores: scores.clone() })
        };
        [
            plugin("VolumeRestrictions", limits::read_write_once_pod),
            plugin(LIMITS, limits::pre_filter_volume_limits),
            plugin(BINDING, needs::pre_filter),
        ]
    }

    /// Rejects a pod whose PVCs make it unschedulable on every node.
    pub(super) fn pre_filter(&self, pod: &PodInfo, cluster: &Cluster) -> Option<Decision> {
        let error = self.get_pod_claims(&pod.pod).err()?;
        Some(Decision::Unschedulable(Unschedulable {
            cause: format!("0/{} nodes are available: {error}.", cluster.table.len()),
            preemption: None,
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
    scores: Curve,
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

    fn weight(&self) -> i64 {
        i64::from(self.name == BINDING)
    }

    fn rank(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        _: &EquivalenceClass,
        rows: &[usize],
    ) -> Option<Vec<i64>> {
        self.volumes.volume_requirements(&pod.pod).ok()?.rank(cluster, rows, &self.scores)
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
                attachable_volume_count(&deleted.pod) > 0
            }
            ClusterEvent::Pod { .. } => false,
        }
    }
}
