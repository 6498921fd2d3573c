//! Relates nodes to the objects that their pods refer to.
//!
//! Nothing is stored per pod. A check finds the node's pods through the index that lists and watches use,
//! and decodes those that mention the object. It sees a pod as soon as a kubelet's watch can.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use memchr::memmem;

use crate::api::objects::SharedObjects;
use crate::api::objects::indexes::PodsByNode;
use crate::api::storage;
use crate::object::annotations::STACK_LABEL;
use crate::object::csi_migration;
use crate::object::stack::is_implied_claim;
use crate::object::storage_class::NODE_ATTRIBUTE;
use crate::object::well_known;
use crate::object::{Value, meta};
use crate::store::{KeyRange, Keyspace, Store};

/// The kind of an object that a pod refers to in its own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReferenceKind {
    /// A Secret.
    Secret,
    /// A ConfigMap.
    ConfigMap,
    /// A PersistentVolumeClaim.
    Claim,
    /// A ResourceClaim.
    ResourceClaim,
    /// The pod's ServiceAccount.
    ServiceAccount,
}

type NamespacedName = (String, String);

/// Tells which objects the pods of each node refer to.
pub(crate) struct Graph {
    objects: SharedObjects,
    index: OnceLock<(Store, PodsByNode)>,
}

impl Graph {
    /// Creates a graph that reads the current pods of `objects` for each check.
    pub fn load(objects: SharedObjects) -> Self {
        Self { objects, index: OnceLock::new() }
    }

    /// Makes later checks find a node's pods through `index`, instead of reading a whole namespace.
    pub(in crate::api) fn use_index(&self, store: Store, index: PodsByNode) {
        self.index.get_or_init(|| (store, index));
    }

    /// Waits while the index is being built, which is much cheaper than a check without it.
    pub(super) async fn wait_for_index(&self) {
        if let Some((_, index)) = self.index.get() {
            index.built().await;
        }
    }

    /// Returns whether the pod is bound to `node`.
    pub(crate) fn has_pod(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.names_node(node, "pods", "", namespace, name)
    }

    /// Returns whether a pod on `node` refers to this object.
    pub(crate) fn needs(
        &self,
        node: &str,
        kind: ReferenceKind,
        namespace: &str,
        name: &str,
    ) -> bool {
        let key = (kind, name.to_owned());
        // The name of an ephemeral volume's claim is derived, so the pod does not contain it.
        let text = if kind == ReferenceKind::Claim { "" } else { name };
        let refers = |pod: &Value| granted_references(pod).contains(&key);
        let mounts = |pod: &Value| self.volumes_use_secret(node, pod, namespace, name);

        // Nearly every pod names its service account and mounts the cluster's CA from a ConfigMap. A part of
        // a pod grants no more than the whole, because it includes the mirror annotation.
        let refers_in = |field: &str| {
            let paths = ["metadata.annotations", "spec.nodeName", field];
            self.any_pod(node, namespace, text, Some(paths.as_slice()), &refers)
        };
        let refers_anywhere = || self.any_pod(node, namespace, text, None, &refers);

        !namespace.is_empty()
            && match kind {
                ReferenceKind::ServiceAccount => refers_in("spec.serviceAccountName"),
                ReferenceKind::ConfigMap => refers_in("spec.volumes") || refers_anywhere(),
                ReferenceKind::Secret => {
                    refers_anywhere() || self.any_pod(node, "", "", None, &mounts)
                }
                ReferenceKind::Claim | ReferenceKind::ResourceClaim => refers_anywhere(),
            }
    }

    /// Returns whether `predicate` holds for a pod on `node` in `namespace`, or in any (""). Pods whose JSON
    /// does not contain `text` may be skipped, and so may the fields outside `paths`.
    fn any_pod(
        &self,
        node: &str,
        namespace: &str,
        text: &str,
        paths: Option<&[&str]>,
        predicate: &dyn Fn(&Value) -> bool,
    ) -> bool {
        let holds =
            |pod: Arc<Value>| meta::text(&pod, &["spec", "nodeName"]) == node && predicate(&pod);

        let range = KeyRange::prefix(match namespace {
            "" => storage::prefix("pods", ""),
            _ => storage::namespace_prefix("pods", "", namespace),
        });
        let indexed = self.index.get().and_then(|(store, index)| {
            let view = store.view(Keyspace::Kubernetes);
            let keys = index.current()?.keys(&view, &range, node)?;
            Some(keys.into_iter().filter_map(move |key| view.get(&key)))
        });
        let Some(pods) = indexed else {
            return self.objects.list("pods", "", namespace).into_iter().any(holds);
        };

        pods.filter(|pod| memmem::find(&pod.value, text.as_bytes()).is_some())
            .filter_map(|pod| {
                let (namespace, name) = storage::names(&pod.key)?;
                match paths {
                    Some(paths) => self.objects.get_fields("pods", namespace, name, paths),
                    None => self.objects.get("pods", "", namespace, name),
                }
            })
            .any(holds)
    }

    /// Returns whether a pod on `node` uses the claim that the PersistentVolume is bound to.
    pub(crate) fn needs_volume(&self, node: &str, name: &str) -> bool {
        let volume = self.objects.get("persistentvolumes", "", "", name);
        volume.is_some_and(|volume| {
            let namespace = meta::text(&volume, &["spec", "claimRef", "namespace"]);
            let claim = meta::text(&volume, &["spec", "claimRef", "name"]);
            // A node writes its pods' lists of implied PVCs, so it gets only those whose data it has.
            let home = meta::text(&volume, &["spec", "csi", "volumeAttributes", NODE_ATTRIBUTE]);
            let is_implied = is_implied_claim(claim) && home == node;

            (is_implied && self.has_stack(node, namespace))
                || (!claim.is_empty() && self.needs(node, ReferenceKind::Claim, namespace, claim))
        })
    }

    /// Returns whether `node` has a pod of a stack in this namespace.
    pub(super) fn has_stack(&self, node: &str, namespace: &str) -> bool {
        let is_of_stack = |pod: &Value| {
            let mirror = ["metadata", "annotations", well_known::annotation::MIRROR_POD];
            pod["metadata"]["labels"][STACK_LABEL].is_string() && meta::at(pod, &mirror).is_none()
        };
        !namespace.is_empty() && self.any_pod(node, namespace, STACK_LABEL, None, &is_of_stack)
    }

    /// Returns whether a PersistentVolume used by `pod` refers to this Secret.
    fn volumes_use_secret(&self, node: &str, pod: &Value, namespace: &str, name: &str) -> bool {
        let at = meta::namespace(pod);
        let secret = (namespace.to_owned(), name.to_owned());
        let references = granted_references(pod);

        references.iter().filter(|(kind, _)| *kind == ReferenceKind::Claim).any(|(_, claim)| {
            let claim = self.objects.get("persistentvolumeclaims", "", at, claim);
            let volume = claim
                .as_ref()
                .map(|claim| meta::text(claim, &["spec", "volumeName"]))
                .filter(|volume| !volume.is_empty())
                .and_then(|volume| self.objects.get("persistentvolumes", "", "", volume));
            volume.is_some_and(|volume| {
                secrets_of_volume(&volume, at).contains(&secret)
                    && self.needs_volume(node, meta::name(&volume))
            })
        })
    }

    /// Returns whether the object exists and its `spec.nodeName` is `node`.
    pub(crate) fn names_node(
        &self,
        node: &str,
        resource: &str,
        group: &str,
        namespace: &str,
        name: &str,
    ) -> bool {
        let object = self.objects.get(resource, group, namespace, name);
        object.is_some_and(|object| meta::text(&object, &["spec", "nodeName"]) == node)
    }
}

fn items_at_path<'a>(object: &'a Value, path: &[&str]) -> impl Iterator<Item = &'a Value> {
    meta::at(object, path).and_then(Value::as_array).into_iter().flatten()
}

/// Returns the namespace and name of each Secret that a kubelet needs to mount a volume (upstream's
/// `VisitPVSecretNames`). `claim_namespace` is the default namespace.
fn secrets_of_volume(volume: &Value, claim_namespace: &str) -> Vec<NamespacedName> {
    const REFERENCES: [(&str, &str); 11] = [
        ("azureFile", "secretName"),
        ("cephfs", "secretRef"),
        ("cinder", "secretRef"),
        ("flexVolume", "secretRef"),
        ("rbd", "secretRef"),
        ("scaleIO", "secretRef"),
        ("iscsi", "secretRef"),
        ("csi", "nodePublishSecretRef"),
        ("csi", "nodeStageSecretRef"),
        ("csi", "nodeExpandSecretRef"),
        ("storageos", "secretRef"),
    ];

    let mut names = Vec::new();
    for (source, field) in REFERENCES {
        let Some(reference) = meta::at(volume, &["spec", source, field]) else { continue };
        let (namespace, name) = match reference.as_str() {
            Some(name) => (meta::text(volume, &["spec", source, "secretNamespace"]), name),
            None => (meta::text(reference, &["namespace"]), meta::text(reference, &["name"])),
        };
        let namespace = if namespace.is_empty() { claim_namespace } else { namespace };
        if !name.is_empty() {
            names.push((namespace.to_owned(), name.to_owned()));
        }
    }

    names.extend(csi_migration::portworx_secret(volume).and_then(|it| it.namespace.zip(it.name)));
    names
}

/// Returns the objects that a pod gives its node access to.
fn granted_references(pod: &Value) -> HashSet<(ReferenceKind, String)> {
    let is_mirror = meta::annotations(pod)
        .is_some_and(|annotations| annotations.contains_key(well_known::annotation::MIRROR_POD));
    // A node writes its own mirror pods and could refer to any object, so they grant the node no access.
    if is_mirror { HashSet::new() } else { references(pod) }
}

/// Returns the objects that a pod refers to.
pub fn references(pod: &Value) -> HashSet<(ReferenceKind, String)> {
    let mut needs = HashSet::new();
    let mut add = |kind: ReferenceKind, name: &str| {
        if !name.is_empty() {
            needs.insert((kind, name.to_owned()));
        }
    };

    add(ReferenceKind::ServiceAccount, meta::text(pod, &["spec", "serviceAccountName"]));
    for secret in items_at_path(pod, &["spec", "imagePullSecrets"]) {
        add(ReferenceKind::Secret, meta::text(secret, &["name"]));
    }
    for containers in ["containers", "initContainers", "ephemeralContainers"] {
        for container in items_at_path(pod, &["spec", containers]) {
            add_container_references(container, &mut add);
        }
    }

    for volume in items_at_path(pod, &["spec", "volumes"]) {
        add_volume_references(meta::name(pod), volume, &mut add);
    }

    for claim in items_at_path(pod, &["spec", "resourceClaims"]) {
        add(ReferenceKind::ResourceClaim, meta::text(claim, &["resourceClaimName"]));
    }
    for status in items_at_path(pod, &["status", "resourceClaimStatuses"]) {
        add(ReferenceKind::ResourceClaim, meta::text(status, &["resourceClaimName"]));
    }
    let extended = ["status", "extendedResourceClaimStatus", "resourceClaimName"];
    add(ReferenceKind::ResourceClaim, meta::text(pod, &extended));

    needs
}

fn add_container_references(container: &Value, add: &mut impl FnMut(ReferenceKind, &str)) {
    for source in items_at_path(container, &["envFrom"]) {
        add(ReferenceKind::Secret, meta::text(source, &["secretRef", "name"]));
        add(ReferenceKind::ConfigMap, meta::text(source, &["configMapRef", "name"]));
    }
    for variable in items_at_path(container, &["env"]) {
        add(ReferenceKind::Secret, meta::text(variable, &["valueFrom", "secretKeyRef", "name"]));
        add(
            ReferenceKind::ConfigMap,
            meta::text(variable, &["valueFrom", "configMapKeyRef", "name"]),
        );
    }
}

fn add_volume_references(pod: &str, volume: &Value, add: &mut impl FnMut(ReferenceKind, &str)) {
    const SECRETS: [[&str; 2]; 9] = [
        ["secret", "secretName"],
        ["azureFile", "secretName"],
        ["cephfs", "secretRef"],
        ["cinder", "secretRef"],
        ["flexVolume", "secretRef"],
        ["rbd", "secretRef"],
        ["scaleIO", "secretRef"],
        ["iscsi", "secretRef"],
        ["storageos", "secretRef"],
    ];

    for path in SECRETS {
        add(ReferenceKind::Secret, meta::text(volume, &path));
        add(ReferenceKind::Secret, meta::text(volume, &[path[0], path[1], "name"]));
    }
    add(ReferenceKind::Secret, meta::text(volume, &["csi", "nodePublishSecretRef", "name"]));

    add(ReferenceKind::ConfigMap, meta::text(volume, &["configMap", "name"]));
    for source in items_at_path(volume, &["projected", "sources"]) {
        add(ReferenceKind::Secret, meta::text(source, &["secret", "name"]));
        add(ReferenceKind::ConfigMap, meta::text(source, &["configMap", "name"]));
    }

    add(ReferenceKind::Claim, meta::text(volume, &["persistentVolumeClaim", "claimName"]));
    if volume.get("ephemeral").is_some_and(Value::is_object) {
        add(ReferenceKind::Claim, &format!("{pod}-{}", meta::text(volume, &["name"])));
    }
}
