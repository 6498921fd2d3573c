//! PersistentVolume and PVC helpers shared by the scheduler and the volume controllers.
//!
//! The scheduler selects volumes that the binder must then accept, so they share the matching rules, the
//! annotations and the indexes.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod,
};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass, VolumeAttachment};
use serde_json::json;

use super::attachment::VolumeId;
use super::local_path;
use super::predicates::term_matches;
use crate::object::Value;
use crate::object::csi_migration::Plugin;
use crate::object::quantity::Quantity;
use crate::object::selector::Selector;
use crate::object::storage_class::DataPolicy;
pub(crate) use crate::object::storage_class::SELECTED_NODE;
use crate::object::well_known::annotation::BETA_STORAGE_CLASS;
use crate::object::well_known::label;
use crate::reconcile::change::reference_to;
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers};
use crate::reconcile::{CachedPod, Object, ObjectKey};

/// PVC annotation: the volume binder has completed the binding.
pub(crate) const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// PVC and PV annotation: the binding was chosen by the control plane, not pre-bound by the user.
pub(crate) const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The deprecated StorageClass annotation. It takes precedence over `spec.storageClassName`.
pub(crate) const BETA_CLASS: &str = BETA_STORAGE_CLASS;
/// The provisioner name of StorageClasses without dynamic provisioning.
pub(crate) const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Accessors for the fields that PersistentVolumeClaims and PersistentVolumes share.
pub(crate) trait PvcOrVolume {
    /// Returns the PVC's or PV's `status.phase`.
    fn phase(&self) -> &str;
    /// Returns the StorageClass name, or "" if there is none.
    fn class(&self) -> &str;
    /// Returns the VolumeAttributesClass name, or "" if there is none.
    fn attributes_class(&self) -> &str;
    /// Returns the PVC's or PV's `spec.accessModes`.
    fn modes(&self) -> &[String];
    /// Whether `spec.volumeMode` is `Block`.
    fn is_block(&self) -> bool;

    /// Whether the access modes allow several nodes to mount the volume at once.
    fn is_multi_node(&self) -> bool {
        self.modes().iter().any(|mode| mode.ends_with("Many"))
    }
}

macro_rules! bindable {
    ($kind:ty) => {
        impl PvcOrVolume for $kind {
            fn phase(&self) -> &str {
                self.status.as_ref().and_then(|it| it.phase.as_deref()).unwrap_or("Pending")
            }

            fn class(&self) -> &str {
                let field = self.spec.as_ref().and_then(|it| it.storage_class_name.as_deref());
                self.annotation(BETA_CLASS).or(field).unwrap_or("")
            }

            fn attributes_class(&self) -> &str {
                let spec = self.spec.as_ref();
                spec.and_then(|it| it.volume_attributes_class_name.as_deref()).unwrap_or("")
            }

            fn modes(&self) -> &[String] {
                self.spec.as_ref().and_then(|it| it.access_modes.as_deref()).unwrap_or_default()
            }

            fn is_block(&self) -> bool {
                self.spec.as_ref().and_then(|it| it.volume_mode.as_deref()) == Some("Block")
            }
        }
    };
}
bindable!(PersistentVolume);
bindable!(PersistentVolumeClaim);

/// Parses a storage quantity; zero if it is absent or invalid.
pub(crate) fn parse_storage_quantity(
    quantity: Option<&k8s_openapi::apimachinery::pkg::api::resource::Quantity>,
) -> Quantity {
    quantity.and_then(|quantity| Quantity::parse(&quantity.0).ok()).unwrap_or(Quantity::ZERO)
}

/// The size that a PVC requests.
pub(crate) fn requested_storage(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    parse_storage_quantity(
        resources.and_then(|resources| resources.requests.as_ref()?.get("storage")),
    )
}

/// The size of a volume.
pub(crate) fn capacity(volume: &PersistentVolume) -> Quantity {
    parse_storage_quantity(
        volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage")),
    )
}

/// Returns a PVC's `spec.volumeName`, or "" if it is unset.
pub(crate) fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or("")
}

/// Returns a PersistentVolume's CSI source (`spec.csi`), if any.
pub(crate) fn csi_source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// The PVC that a volume is bound to or reserved for.
pub(crate) fn claim_key(volume: &PersistentVolume) -> Option<ObjectKey> {
    let ObjectReference { namespace, name, .. } = claim_ref(volume)?;
    Some(ObjectKey::new(namespace.as_deref().unwrap_or(""), name.as_deref().unwrap_or("")))
}

/// Returns the node that has the data, if this is a bound local-path volume.
pub(crate) fn data_node(volume: &PersistentVolume) -> Option<&str> {
    let source = csi_source(volume)?;
    let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
    if !is_bound || source.driver != local_path::DRIVER {
        return None;
    }

    source.volume_attributes.as_ref()?.get(local_path::NODE_ATTRIBUTE).map(String::as_str)
}

/// The uid in the volume's `claimRef`; "" while the volume is unbound or pre-bound by name only.
pub(crate) fn claim_uid(volume: &PersistentVolume) -> &str {
    claim_ref(volume).and_then(|claim| claim.uid.as_deref()).unwrap_or("")
}

/// Whether the volume is bound to or reserved for this PVC.
pub(crate) fn is_reserved_for_claim(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> bool {
    claim_key(volume) == Some(claim.key()) && ["", claim.uid()].contains(&claim_uid(volume))
}

/// Returns a copy of the volume with `spec.claimRef` set to the PVC.
pub(crate) fn with_claim_ref(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> PersistentVolume {
    let mut bound = volume.clone();
    if claim_ref(volume).is_none() {
        let annotations = bound.metadata.annotations.get_or_insert_default();
        annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    }
    bound.spec.get_or_insert_default().claim_ref = Some(reference_to(claim));
    bound
}

/// Returns why a PV cannot be bound to a PVC, if it cannot. The StorageClass need not match if the PV is
/// pre-bound to the PVC.
pub(crate) fn binding_mismatch_reason(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<&'static str> {
    let checks = [
        (volume.is_deleting(), "the volume is marked for deletion"),
        (capacity(volume) < requested_storage(claim), "requested PV is too small"),
        (
            volume.class() != claim.class() && !is_reserved_for_claim(volume, claim),
            "storageClassName does not match",
        ),
        (
            volume.attributes_class() != claim.attributes_class(),
            "volumeAttributesClassName does not match",
        ),
        (volume.is_block() != claim.is_block(), "incompatible volumeMode"),
        (
            claim.modes().iter().any(|mode| !volume.modes().contains(mode)),
            "incompatible accessMode",
        ),
    ];

    checks.into_iter().find_map(|(failed, reason)| failed.then_some(reason))
}

/// Whether the StorageClass has `volumeBindingMode: WaitForFirstConsumer`.
pub(crate) fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Whether a class's `allowedTopologies` admit a node.
pub(crate) fn allows_topology(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().filter_map(|term| term.match_label_expressions.as_ref()).any(|all| {
            all.iter()
                .all(|it| it.values.iter().any(|value| node.label(&it.key) == Some(value.as_str())))
        })
}

/// Whether a volume's `nodeAffinity` admits a node.
pub(crate) fn affinity_admits(volume: &PersistentVolume, node: &Node) -> bool {
    let required = volume.spec.as_ref().and_then(|it| it.node_affinity.as_ref()?.required.as_ref());
    let Some(required) = required else { return true };

    let mut terms = required.node_selector_terms.iter();
    let Some(plugin) = Plugin::of_persistent(volume) else {
        return terms.any(|term| term_matches(term, node));
    };

    // An in-tree cloud volume may name labels that nodes no longer have.
    let zone = plugin.zone_label.filter(|key| node.label(key).is_some()).unwrap_or(label::ZONE);
    terms.cloned().any(|mut term| {
        for expression in term.match_expressions.iter_mut().flatten() {
            match expression.key.as_str() {
                key if node.label(key).is_some() => {}
                label::ZONE | label::BETA_ZONE => expression.key = zone.to_owned(),
                label::BETA_REGION => expression.key = label::REGION.to_owned(),
                _ => {}
            }
        }
        term_matches(&term, node)
    })
}

/// Returns the `nodeAffinity` of a volume on this node.
pub(crate) fn affinity_for_node(node: &Node) -> Value {
    // Tools expect a PV's node affinity to use the hostname label, but only the node name is certain to
    // be unique, so use the label only if it equals the node name.
    let (list, key) = match node.label(label::HOSTNAME) == Some(node.name()) {
        true => ("matchExpressions", label::HOSTNAME),
        false => ("matchFields", "metadata.name"),
    };
    let term = json!({list: [{"key": key, "operator": "In", "values": [node.name()]}]});

    json!({"required": {"nodeSelectorTerms": [term]}})
}

/// Whether a PVC belongs to a generic ephemeral volume, and so is deleted with its pod. A StatefulSet's
/// PVC has a pod as its owner only after a scale-down, when it is about to be deleted too.
pub(crate) fn is_ephemeral(claim: &PersistentVolumeClaim) -> bool {
    claim.controller().is_some_and(|owner| owner.kind == "Pod")
}

/// Counts the volumes of a pod that may need an attachment: PVCs and cloud disks.
pub(crate) fn attachable_volume_count(pod: &Pod) -> usize {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let attachable = volumes.filter(|it| {
        it.persistent_volume_claim.is_some()
            || it.ephemeral.is_some()
            || Plugin::of_inline(it).is_some()
    });
    attachable.count()
}

/// Returns the keys of a pod's PVCs, each with a flag that is true for a generic ephemeral volume.
pub(crate) fn pod_claim_keys(pod: &Pod) -> BTreeSet<(ObjectKey, bool)> {
    let implied = super::stack::claims::of_pod(pod);
    let mut claims: BTreeSet<_> =
        implied.map(|name| (ObjectKey::new(pod.namespace(), name), false)).collect();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        if let Some(source) = &volume.persistent_volume_claim {
            claims.insert((ObjectKey::new(pod.namespace(), &source.claim_name), false));
        } else if volume.ephemeral.is_some() {
            let name = format!("{}-{}", pod.name(), volume.name);
            claims.insert((ObjectKey::new(pod.namespace(), name), true));
        }
    }
    claims
}

/// Fails unless the PVC of an ephemeral volume was created for this pod.
pub(crate) fn check_ephemeral_claim_owner(
    claim: &PersistentVolumeClaim,
    pod: &impl Object,
) -> Result<(), String> {
    if claim.controller().is_some_and(|owner| owner.uid == pod.uid()) {
        return Ok(());
    }
    Err(format!("PVC {} was not created for pod {} (pod is not owner)", claim.key(), pod.key()))
}

/// Whether a pod references this PVC and, for a generic ephemeral volume, owns it.
pub(crate) fn pod_uses_claim(pod: &CachedPod, claim: &PersistentVolumeClaim) -> bool {
    let mut volumes = pod.claims.iter().filter(|volume| volume.claim_name == claim.name());
    pod.namespace() == claim.namespace()
        && volumes.any(|it| !it.is_ephemeral || check_ephemeral_claim_owner(claim, pod).is_ok())
}

static PODS_BY_PVC: IndexBy<CachedPod> =
    IndexBy(|pod| pod.claim_keys().map(|key| key.to_string()).collect());
static VOLUMES_BY_PVC: IndexBy<PersistentVolume> =
    IndexBy(|volume| claim_key(volume).iter().map(ObjectKey::to_string).collect());
static FREE_BY_CLASS: IndexBy<PersistentVolume> = IndexBy(|volume| {
    // Include Pending volumes. Otherwise a PVC could be assigned the default StorageClass just before a
    // matching volume becomes Available.
    let free = claim_ref(volume).is_none() && matches!(volume.phase(), "Available" | "Pending");
    Vec::from_iter(free.then(|| volume.class().to_owned()))
});
static ATTACHMENTS_BY_NODE: IndexBy<VolumeAttachment> =
    IndexBy(|attachment| vec![attachment.spec.node_name.clone()]);

/// The shared informers for PVs, PVCs and related objects.
#[derive(Clone)]
pub(crate) struct StorageInformers {
    pub(crate) claims: Informer<PersistentVolumeClaim>,
    pub(crate) volumes: Informer<PersistentVolume>,
    pub(crate) classes: Informer<StorageClass>,
    pub(crate) drivers: Informer<CSIDriver>,
    pub(crate) attachments: Informer<VolumeAttachment>,
    pub(crate) pods: Informer<CachedPod>,
    pub(crate) nodes: Informer<Node>,
}

impl StorageInformers {
    pub(crate) fn new(informers: &Informers) -> Self {
        let caches = Self {
            claims: informers.of(),
            volumes: informers.of(),
            classes: informers.of(),
            drivers: informers.of(),
            attachments: informers.of(),
            pods: informers.of(),
            nodes: informers.of(),
        };

        caches.pods.add_index(&PODS_BY_PVC);
        caches.volumes.add_index(&VOLUMES_BY_PVC);
        caches.volumes.add_index(&FREE_BY_CLASS);
        caches.attachments.add_index(&ATTACHMENTS_BY_NODE);
        caches
    }

    /// The informer caches that must sync before a storage controller starts.
    pub(crate) fn caches_to_sync(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.claims.clone()),
            Arc::new(self.volumes.clone()),
            Arc::new(self.classes.clone()),
            Arc::new(self.drivers.clone()),
            Arc::new(self.attachments.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.nodes.clone()),
        ]
    }

    /// Returns the policy of a local-path class, or the default if the class is gone.
    pub(crate) fn data_policy(&self, class: &str) -> DataPolicy {
        let parameters = self.classes.get("", class).and_then(|class| class.parameters.clone());
        DataPolicy::new(&parameters.unwrap_or_default())
    }

    /// The pods that reference a PVC.
    pub(crate) fn pods_referencing_claim(&self, claim: &ObjectKey) -> Vec<Arc<CachedPod>> {
        self.pods.by_index(&PODS_BY_PVC, &claim.to_string())
    }

    /// Returns the PVs whose `claimRef` has this namespace and name, regardless of its uid.
    pub(crate) fn volumes_referencing_claim(
        &self,
        claim: &ObjectKey,
    ) -> Vec<Arc<PersistentVolume>> {
        self.volumes.by_index(&VOLUMES_BY_PVC, &claim.to_string())
    }

    /// The VolumeAttachments of a node.
    pub(crate) fn attachments_on_node(&self, node: &str) -> Vec<Arc<VolumeAttachment>> {
        self.attachments.by_index(&ATTACHMENTS_BY_NODE, node)
    }

    /// The storage that a VolumeAttachment refers to.
    pub(crate) fn attached_volume(&self, attachment: &VolumeAttachment) -> Option<VolumeId> {
        match &attachment.spec.source.persistent_volume_name {
            Some(name) => VolumeId::of(&*self.volumes.get("", name)?),
            None => VolumeId::of_inline(attachment),
        }
    }

    /// Returns the PV bound to a PVC, if the two reference each other.
    pub(crate) fn bound_volume(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Option<Arc<PersistentVolume>> {
        self.volumes.get("", volume_name(claim)).filter(|volume| claim_uid(volume) == claim.uid())
    }

    /// A matching volume that is pre-bound to the PVC, preferring one that has the PVC's uid.
    pub(crate) fn find_prebound_volume(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Option<Arc<PersistentVolume>> {
        let mut volumes = self.volumes_referencing_claim(&claim.key());
        volumes.retain(|volume| {
            is_reserved_for_claim(volume, claim) && binding_mismatch_reason(volume, claim).is_none()
        });
        volumes.into_iter().min_by_key(|volume| claim_uid(volume).is_empty())
    }

    /// The available volumes that match a PVC: fewest access modes first, then smallest.
    pub(crate) fn matching_available_volumes(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Vec<Arc<PersistentVolume>> {
        let selector = match claim.spec.as_ref().and_then(|spec| spec.selector.as_ref()) {
            Some(selector) => Selector::from_label_selector(&serde_json::json!(selector))
                .unwrap_or_else(|_| Selector::nothing()),
            None => Selector::everything(),
        };

        let mut volumes = self.volumes.by_index(&FREE_BY_CLASS, claim.class());
        volumes.retain(|volume| {
            selector.matches_labels(volume.metadata.labels.as_ref())
                && binding_mismatch_reason(volume, claim).is_none()
        });
        volumes.sort_by_cached_key(|volume| (volume.modes().len(), capacity(volume)));
        volumes
    }
}
