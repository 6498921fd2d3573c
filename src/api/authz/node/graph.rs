//! Relates nodes to the objects that their pods refer to.
//!
//! Only pods are indexed: every other object is one lookup away from a pod, and a node has at most a few
//! hundred pods. The index is a persistent data structure, so an update shares most of its memory with
//! the previous version and readers need no lock.

use std::collections::HashSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::StreamExt;
use imbl::{HashMap, OrdMap};

use crate::api::objects::{Change, SharedObjects};
use crate::object::{Value, meta};
use crate::stdx::tasks::{RESTART, Tasks};

/// The maximum number of pod events applied before readers get the updated index.
const CHANGES_PER_INDEX_MAX: usize = 256;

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

/// A pod's node and the objects that the pod refers to.
#[derive(Debug, Default, PartialEq, Eq)]
struct PodReferences {
    node: String,
    needs: HashSet<(ReferenceKind, String)>,
}

/// An index of pods by node.
#[derive(Clone, Default)]
struct PodsByNode {
    pods: HashMap<NamespacedName, Arc<PodReferences>>,
    by_node: HashMap<String, OrdMap<NamespacedName, Arc<PodReferences>>>,
}

impl PodsByNode {
    fn remove(&mut self, names: &NamespacedName) {
        let Some(pod) = self.pods.remove(names) else { return };
        if let Some(pods) = self.by_node.get_mut(&pod.node) {
            pods.remove(names);
            if pods.is_empty() {
                self.by_node.remove(&pod.node);
            }
        }
    }

    fn upsert_pod(&mut self, object: &Value) {
        let names = (meta::namespace(object).to_owned(), meta::name(object).to_owned());
        let pod = extract_pod_references(object);
        if self.pods.get(&names).is_some_and(|old| **old == pod) {
            return;
        }
        self.remove(&names);
        if pod.node.is_empty() {
            return;
        }
        let pod = Arc::new(pod);
        self.by_node.entry(pod.node.clone()).or_default().insert(names.clone(), pod.clone());
        self.pods.insert(names, pod);
    }

    fn apply_change(&mut self, change: Change) {
        match change {
            Change::Reset(all) => {
                *self = Self::default();
                for object in all {
                    self.upsert_pod(&object);
                }
            }
            Change::Put(object) => self.upsert_pod(&object),
            Change::Gone { namespace, name } => self.remove(&(namespace, name)),
        }
    }
}

/// Tracks which objects the pods of each node refer to.
pub struct Graph {
    index: ArcSwap<PodsByNode>,
    objects: SharedObjects,
}

impl Graph {
    /// Builds the graph once from the current pods.
    pub fn load(objects: SharedObjects) -> Self {
        let mut index = PodsByNode::default();
        index.apply_change(Change::Reset(objects.list("pods", "", "")));
        Self { index: ArcSwap::from_pointee(index), objects }
    }

    /// Builds the graph and starts a task that keeps it up to date.
    pub fn start(objects: SharedObjects, tasks: &Tasks) -> Arc<Self> {
        let this = Arc::new(Self::load(objects));
        let graph = this.clone();
        tasks.spawn("node-authorizer-index", RESTART, move |stop| {
            let graph = graph.clone();
            async move {
                let changes = graph.objects.follow("pods", "");
                let mut changes = changes.ready_chunks(CHANGES_PER_INDEX_MAX);
                loop {
                    let batch = tokio::select! {
                        batch = changes.next() => batch,
                        () = stop.cancelled() => return Ok(()),
                    };
                    let Some(batch) = batch else { anyhow::bail!("the pod watch ended") };
                    let mut index = PodsByNode::clone(&graph.index.load());
                    for change in batch {
                        index.apply_change(change);
                    }
                    graph.index.store(Arc::new(index));
                }
            }
        });
        this
    }

    /// Returns whether the pod is bound to `node`.
    pub fn has_pod(&self, node: &str, namespace: &str, name: &str) -> bool {
        let names = (namespace.to_owned(), name.to_owned());
        let indexed = self.index.load().pods.get(&names).is_some_and(|pod| pod.node == node);
        indexed || {
            let pod = self.objects.get("pods", "", namespace, name);
            pod.is_some_and(|pod| meta::text(&pod, &["spec", "nodeName"]) == node)
        }
    }

    /// Returns whether a pod on `node` refers to this object.
    pub fn needs(&self, node: &str, kind: ReferenceKind, namespace: &str, name: &str) -> bool {
        let index = self.index.load();
        let key = (kind, name.to_owned());
        let indexed = index.by_node.get(node).is_some_and(|pods| {
            pods.iter().any(|((at, _), pod)| at == namespace && pod.needs.contains(&key))
                || (kind == ReferenceKind::Secret
                    && self.volumes_use_secret(node, pods, namespace, name))
        });
        indexed || self.scan_namespace(node, namespace, |pod| pod.needs.contains(&key))
    }

    /// Scans the stored pods of a namespace, bypassing the index. A kubelet may request a pod's Secrets
    /// before the index has the pod, and a denial would put the pod into backoff.
    fn scan_namespace(
        &self,
        node: &str,
        namespace: &str,
        predicate: impl Fn(&PodReferences) -> bool,
    ) -> bool {
        let pods = self.objects.list("pods", "", namespace);
        let is_on_node = |pod: &&Arc<Value>| meta::text(pod, &["spec", "nodeName"]) == node;
        pods.iter().filter(is_on_node).any(|pod| predicate(&extract_pod_references(pod)))
    }

    /// Returns whether a pod on `node` uses the claim that the PersistentVolume is bound to.
    pub fn needs_volume(&self, node: &str, name: &str) -> bool {
        let volume = self.objects.get("persistentvolumes", "", "", name);
        volume.is_some_and(|volume| {
            let claim = |field: &str| meta::text(&volume, &["spec", "claimRef", field]).to_owned();
            let (namespace, claim) = (claim("namespace"), claim("name"));
            !claim.is_empty() && self.needs(node, ReferenceKind::Claim, &namespace, &claim)
        })
    }

    /// Returns whether a PersistentVolume used by `pods` refers to this Secret.
    fn volumes_use_secret(
        &self,
        node: &str,
        pods: &OrdMap<NamespacedName, Arc<PodReferences>>,
        namespace: &str,
        name: &str,
    ) -> bool {
        pods.iter().any(|((at, _), pod)| {
            pod.needs.iter().filter(|(needs, _)| *needs == ReferenceKind::Claim).any(
                |(_, claim)| {
                    let claim = self.objects.get("persistentvolumeclaims", "", at, claim);
                    let volume = claim
                        .as_ref()
                        .map(|claim| meta::text(claim, &["spec", "volumeName"]))
                        .filter(|volume| !volume.is_empty())
                        .and_then(|volume| self.objects.get("persistentvolumes", "", "", volume));
                    volume.is_some_and(|volume| {
                        secrets_of_volume(&volume, at)
                            .contains(&(namespace.to_owned(), name.to_owned()))
                            && self.needs_volume(node, meta::name(&volume))
                    })
                },
            )
        })
    }

    /// Returns whether the object exists and its `spec.nodeName` is `node`.
    pub fn names_node(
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
    const REFERENCES: [(&str, &str); 9] = [
        ("azureFile", "secretName"),
        ("cephfs", "secretRef"),
        ("cinder", "secretRef"),
        ("flexVolume", "secretRef"),
        ("rbd", "secretRef"),
        ("scaleIO", "secretRef"),
        ("iscsi", "secretRef"),
        ("csi", "nodePublishSecretRef"),
        ("csi", "nodeStageSecretRef"),
    ];
    const MORE: [(&str, &str); 2] = [("csi", "nodeExpandSecretRef"), ("storageos", "secretRef")];
    let mut names = Vec::new();
    for (source, field) in REFERENCES.into_iter().chain(MORE) {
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
    names
}

/// Extracts a pod's node and references.
fn extract_pod_references(object: &Value) -> PodReferences {
    let node = meta::text(object, &["spec", "nodeName"]).to_owned();
    let is_mirror = meta::annotations(object)
        .is_some_and(|annotations| annotations.contains_key("kubernetes.io/config.mirror"));
    // A node writes its own mirror pods and could refer to any object, so they grant the node no access.
    let needs = if is_mirror { HashSet::new() } else { references(object) };
    PodReferences { node, needs }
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
