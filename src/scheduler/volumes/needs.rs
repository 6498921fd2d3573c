//! What a pod's PVCs require of a node. Bound PersistentVolumes must be reachable from the node, and each
//! unbound PVC needs an available PersistentVolume there or a StorageClass that can provision one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

use super::VolumePluginState;
use super::anonymous;
use crate::model::storage::{
    NO_PROVISIONER, PvcOrVolume, SELECTED_NODE, affinity_admits, allows_topology, capacity,
    check_ephemeral_claim_owner, parse_storage_quantity, pod_claim_keys, requested_storage,
    volume_name, waits_for_consumer,
};
use crate::model::volume_operations::{HELD_MESSAGE, is_held};
use crate::object::csi_migration::Plugin;
use crate::object::quantity::Quantity;
use crate::object::selector::Selector;
use crate::object::well_known::label;
use crate::reconcile::Object;
use crate::scheduler::cluster::Cluster;
use crate::scheduler::cluster::podset::selector_of;
use crate::scheduler::framework::{FilterFailure, PreFilterState};
use crate::scheduler::plugins::Curve;
use crate::scheduler::pod::PodInfo;

const NO_VOLUME: &str = "node(s) didn't find available persistent volumes to bind";
/// The zone and region labels of a volume, including the deprecated beta ones, each paired with its GA
/// equivalent.
const ZONE_LABELS: [(&str, &str); 4] = [
    (label::ZONE, label::ZONE),
    (label::REGION, label::REGION),
    (label::BETA_ZONE, label::ZONE),
    (label::BETA_REGION, label::REGION),
];

/// An unbound PVC and the volume chosen for it; none if one is to be provisioned.
pub(in crate::scheduler) type Choice = (Arc<PersistentVolumeClaim>, Option<Arc<PersistentVolume>>);

/// Why a pod's PVCs make it unschedulable on every node.
#[derive(Debug, thiserror::Error)]
pub(in crate::scheduler) enum ClaimError {
    #[error("persistentvolumeclaim {claim:?} not found")]
    NotFound { claim: String },
    #[error(
        "waiting for ephemeral volume controller to create the persistentvolumeclaim {claim:?}"
    )]
    EphemeralNotCreated { claim: String },
    #[error("persistentvolumeclaim {claim:?} is being deleted")]
    Deleting { claim: String },
    #[error("{message}")]
    NotOwned { message: String },
    #[error("persistentvolumeclaim {claim:?} bound to non-existent persistentvolume {volume:?}")]
    VolumeLost { claim: String, volume: String },
    #[error("pod has unbound immediate PersistentVolumeClaims")]
    UnboundImmediate,
    #[error("pod waits because {HELD_MESSAGE}")]
    Held,
}

/// The PVCs of a pod.
#[derive(Default)]
pub(super) struct PodPvcs {
    pub(super) bound: Vec<Arc<PersistentVolume>>,
    pub(super) unbound: Vec<(Arc<PersistentVolumeClaim>, Arc<StorageClass>)>,
}

/// The ways in which an unbound PVC can be satisfied.
struct BindingOptions {
    claim: Arc<PersistentVolumeClaim>,
    /// The existing PersistentVolumes that match the PVC, best match first.
    volumes: Vec<Arc<PersistentVolume>>,
    /// The StorageClass, if it can provision a volume dynamically.
    class: Option<Arc<StorageClass>>,
    /// The PVC's selected node, if dynamic provisioning has started.
    selected: Option<String>,
    /// The node topologies with enough storage capacity, if the CSI driver publishes CSIStorageCapacity
    /// objects.
    with_capacity: Option<Vec<FreeStorage>>,
}

struct FreeStorage {
    nodes: Selector,
    size: Quantity,
}

/// What a pod would take of one StorageClass on one node, in bytes.
#[derive(Default)]
struct ClassUsage {
    requested: f64,
    available: f64,
}

/// The requirements that a pod's PVCs place on a node.
pub(super) struct VolumeRequirements {
    bound: Vec<Arc<PersistentVolume>>,
    unbound: Vec<BindingOptions>,
}

impl VolumePluginState {
    /// Looks up a pod's PVCs.
    pub(super) fn get_pod_claims(&self, pod: &Pod) -> Result<PodPvcs, ClaimError> {
        let mut claims = PodPvcs::default();
        if let Some(volume) = anonymous::volume_to_follow(&self.caches, pod) {
            if is_held(&volume) {
                return Err(ClaimError::Held);
            }
            claims.bound.push(volume);
        }

        for (key, ephemeral) in pod_claim_keys(pod) {
            let Some(claim) = self.caches.claims.get_by_key(&key) else {
                let claim = key.name.clone();
                return Err(match ephemeral {
                    true => ClaimError::EphemeralNotCreated { claim },
                    false => ClaimError::NotFound { claim },
                });
            };
            if claim.is_deleting() {
                return Err(ClaimError::Deleting { claim: key.name.clone() });
            }
            if ephemeral {
                check_ephemeral_claim_owner(&claim, pod)
                    .map_err(|error| ClaimError::NotOwned { message: error.to_string() })?;
            }

            let name = volume_name(&claim);
            let volume = self.caches.bound_volume(&claim);
            if claim.phase() != "Pending" {
                let Some(volume) = volume else {
                    return Err(ClaimError::VolumeLost {
                        claim: key.name.clone(),
                        volume: name.to_owned(),
                    });
                };
                // A held volume may be on another node in a moment.
                if is_held(&volume) {
                    return Err(ClaimError::Held);
                }

                claims.bound.push(volume);
                continue;
            }

            let class = self.caches.classes.get("", claim.class());
            match class.filter(|it| waits_for_consumer(it) && (name.is_empty() || volume.is_some()))
            {
                Some(class) => claims.unbound.push((claim, class)),
                None => return Err(ClaimError::UnboundImmediate),
            }
        }
        Ok(claims)
    }

    pub(super) fn volume_requirements(&self, pod: &Pod) -> Result<VolumeRequirements, ClaimError> {
        let PodPvcs { bound, mut unbound } = self.get_pod_claims(pod)?;
        unbound.sort_by_cached_key(|(claim, _)| requested_storage(claim));
        let unbound =
            unbound.into_iter().map(|(claim, class)| self.binding_options(claim, class)).collect();
        Ok(VolumeRequirements { bound, unbound })
    }

    fn binding_options(
        &self,
        claim: Arc<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
    ) -> BindingOptions {
        let mut reserved =
            self.caches.bound_volume(&claim).or_else(|| self.caches.find_prebound_volume(&claim));
        let selected = claim.annotation(SELECTED_NODE);
        // Ignore a selected-node annotation that names a deleted node, or the PVC would be stuck forever.
        let mut selected = selected.filter(|node| self.caches.nodes.get("", node).is_some());

        // The caches may not show yet what assumed pods have chosen.
        let reservations = self.reservations.lock();
        let mut taken = HashSet::new();
        for reservation in reservations.values() {
            for (other, volume) in &reservation.choices {
                match (other.uid() == claim.uid(), volume) {
                    (true, Some(volume)) => reserved = reserved.or(Some(volume.clone())),
                    (true, None) => selected = Some(reservation.node.as_str()),
                    (false, volume) => taken.extend(volume.as_ref().map(|it| it.name())),
                }
            }
        }

        let provisions = reserved.is_none() && class.provisioner != NO_PROVISIONER;
        let mut volumes = Vec::from_iter(reserved);
        let mut with_capacity = None;
        if volumes.is_empty() && selected.is_none() {
            volumes = self.caches.matching_available_volumes(&claim);
            volumes.retain(|volume| !taken.contains(volume.name()));
            with_capacity = self.topologies_with_capacity(&claim, &class);
        }

        let selected = selected.map(str::to_owned);
        BindingOptions {
            claim,
            volumes,
            class: provisions.then_some(class),
            selected,
            with_capacity,
        }
    }

    fn topologies_with_capacity(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
    ) -> Option<Vec<FreeStorage>> {
        let driver = self.caches.drivers.get("", &class.provisioner)?;
        if driver.spec.storage_capacity != Some(true) {
            return None;
        }

        let wanted = requested_storage(claim);
        let mut capacities = self.capacities.list("");
        capacities.retain(|it| {
            it.storage_class_name == class.name()
                && parse_storage_quantity(it.maximum_volume_size.as_ref().or(it.capacity.as_ref()))
                    >= wanted
        });
        let free =
            capacities.iter().filter(|it| it.node_topology.is_some()).map(|it| FreeStorage {
                nodes: selector_of(it.node_topology.as_ref()),
                size: parse_storage_quantity(
                    it.capacity.as_ref().or(it.maximum_volume_size.as_ref()),
                ),
            });
        Some(free.collect())
    }
}

/// Whether a node can reach a volume.
pub(super) fn check_volume_reachable(
    node: &Node,
    volume: &PersistentVolume,
) -> Result<(), &'static str> {
    if !affinity_admits(volume, node) {
        return Err("node(s) didn't match PersistentVolume's node affinity");
    }

    let driver_zone = Plugin::of_persistent(volume).and_then(|it| node.label(it.zone_label?));
    let zones = volume.label(label::ZONE).or(volume.label(label::BETA_ZONE));
    if zones.zip(driver_zone).is_some_and(|(zones, own)| !zones.split("__").any(|it| it == own)) {
        return Err("node(s) had no available volume zone");
    }

    let elsewhere = ZONE_LABELS.iter().any(|(key, current)| {
        volume.label(key).is_some_and(|zones| {
            !zones.split("__").any(|zone| node.label(key).or(node.label(current)) == Some(zone))
        })
    });
    // A node without zone labels is assumed to be in a single-zone cluster.
    if elsewhere && ZONE_LABELS.iter().any(|(key, _)| node.label(key).is_some()) {
        return Err("node(s) had no available volume zone");
    }
    Ok(())
}

impl BindingOptions {
    fn free_storage(&self, node: &Node) -> Option<Quantity> {
        let mut all = self.with_capacity.iter().flatten();
        all.find(|it| it.nodes.matches_labels(node.metadata.labels.as_ref())).map(|it| it.size)
    }

    fn can_provision(&self, node: &Node) -> Result<(), &'static str> {
        let allowed = allows_topology(self.class.as_ref().ok_or(NO_VOLUME)?, node);
        if !allowed || self.selected.as_ref().is_some_and(|selected| selected != node.name()) {
            return Err(NO_VOLUME);
        }

        if self.with_capacity.is_some() && self.free_storage(node).is_none() {
            return Err("node(s) did not have enough free storage");
        }
        Ok(())
    }
}

impl VolumeRequirements {
    /// Chooses volumes for the unbound PVCs on a node, or returns why the pod cannot run there.
    pub(super) fn choose_volumes(&self, node: &Node) -> Result<Vec<Choice>, &'static str> {
        self.bound.iter().try_for_each(|volume| check_volume_reachable(node, volume))?;

        let mut choices = Vec::new();
        let mut taken = HashSet::new();
        for options in &self.unbound {
            let volume = options
                .volumes
                .iter()
                .find(|it| check_volume_reachable(node, it).is_ok() && !taken.contains(it.name()));
            if let Some(volume) = volume {
                taken.insert(volume.name());
            } else {
                options.can_provision(node)?;
            }
            choices.push((options.claim.clone(), volume.cloned()));
        }
        Ok(choices)
    }

    /// Scores nodes by the share of their storage that the unbound PVCs would take.
    pub(super) fn rank(
        &self,
        cluster: &Cluster,
        rows: &[usize],
        curve: &Curve,
    ) -> Option<Vec<i64>> {
        if self.unbound.iter().all(|it| it.volumes.is_empty() && it.with_capacity.is_none()) {
            return None;
        }

        let scores = rows.iter().map(|row| self.score(cluster.table.row(*row).node()?, curve));
        Some(scores.map(Option::unwrap_or_default).collect())
    }

    /// The mean score of the classes. As upstream, new volumes count only if no existing one is chosen.
    fn score(&self, node: &Node, curve: &Curve) -> Option<i64> {
        let choices = self.choose_volumes(node).ok()?;
        let are_all_new = choices.iter().all(|(_, volume)| volume.is_none());

        let mut classes: HashMap<&str, ClassUsage> = HashMap::new();
        for ((claim, volume), options) in choices.iter().zip(&self.unbound) {
            let size = if are_all_new {
                options.free_storage(node)
            } else {
                volume.as_deref().map(capacity)
            };
            let Some(size) = size.map(|size| size.as_f64()) else { continue };

            let usage = classes.entry(claim.class()).or_default();
            usage.requested += requested_storage(claim).as_f64();
            // New volumes share the free space of their class.
            usage.available = if are_all_new { size } else { usage.available + size };
        }

        let percentages = classes.values().map(|it| (100.0 * it.requested / it.available) as i64);
        percentages.map(|it| curve.score(it)).sum::<i64>().checked_div(classes.len() as i64)
    }
}

pub(super) fn pre_filter(
    volumes: &Arc<VolumePluginState>,
    pod: &PodInfo,
    _: &Cluster,
) -> Option<Box<dyn PreFilterState>> {
    let needs = volumes.volume_requirements(&pod.pod).ok()?;
    if needs.bound.is_empty() && needs.unbound.is_empty() {
        return None;
    }
    Some(Box::new(needs))
}

impl PreFilterState for VolumeRequirements {
    fn filter(&self, cluster: &Cluster, row: usize) -> Result<(), FilterFailure> {
        let node = cluster.table.row(row).node().ok_or(NO_VOLUME);
        node.and_then(|node| self.choose_volumes(node))
            .map(drop)
            .map_err(FilterFailure::unresolvable)
    }

    fn shift(&mut self, _: &Cluster, _: usize, _: &PodInfo, _: i64) {}
}
