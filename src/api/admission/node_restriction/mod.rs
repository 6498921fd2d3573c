//! NodeRestriction: limits a kubelet to its own Node, Lease and pods, and prevents privilege escalation
//! through them.
//!
//! The Node authorizer sees only object names. This plug-in sees the object, so it can restrict node
//! labels, mirror pods and service account tokens.

mod instructions;
mod pod_certificates;

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;

use super::certificates::Subject;
use super::{Operation, Plugin, Request, list_at_path};
use crate::api::authz::node::{NODE_PREFIX, ReferenceKind, node_of, references};
use crate::api::authz::{Authorizer, Decision};
use crate::api::context::Attributes;
use crate::api::objects::SharedObjects;
use crate::object::csi_migration;
use crate::object::ingress::SERVING_LABEL;
use crate::object::stack::is_implied_claim;
use crate::object::status::Result;
use crate::object::storage_class::{BUILT_IN, RESTORE_FROM, SELECTED_NODE};
use crate::object::volume_usage::{ACCEPT_EMPTY, DATA_NODE, HAS_HELD_DATA, Usage};
use crate::object::well_known;
use crate::object::well_known::NODE_LEASE_NAMESPACE;
use crate::object::{Gvr, Status, Value, meta};

const MIRROR: &str = well_known::annotation::MIRROR_POD;

/// Labels in the `kubernetes.io` namespace that a kubelet may set on its Node.
const KUBELET_LABELS: [&str; 11] = [
    well_known::label::HOSTNAME,
    well_known::label::ZONE,
    well_known::label::REGION,
    well_known::label::BETA_ZONE,
    well_known::label::BETA_REGION,
    well_known::label::BETA_INSTANCE_TYPE,
    well_known::label::INSTANCE_TYPE,
    well_known::label::OS,
    well_known::label::ARCH,
    well_known::label::BETA_OS,
    well_known::label::BETA_ARCH,
];

pub(super) struct NodeRestriction {
    objects: SharedObjects,
    authorizer: Arc<dyn Authorizer>,
}

/// A rejection: the message of a 403, or a complete Status where upstream returns another error.
enum Rejection {
    Forbidden(String),
    Status(Status),
}

impl From<String> for Rejection {
    fn from(message: String) -> Self {
        Self::Forbidden(message)
    }
}

impl From<&str> for Rejection {
    fn from(message: &str) -> Self {
        Self::Forbidden(message.to_owned())
    }
}

type Check = std::result::Result<(), Rejection>;

fn reject(message: impl Into<Rejection>) -> Check {
    Err(message.into())
}

impl NodeRestriction {
    pub(super) fn new(objects: SharedObjects, authorizer: Arc<dyn Authorizer>) -> Self {
        Self { objects, authorizer }
    }

    async fn check(&self, node: &str, request: &Request) -> Check {
        if let Some(what) = instructions::forbidden_change(node, request) {
            return reject(format!("node {node:?} is not allowed to modify {what}"));
        }

        let Some(gvr) = &request.attributes.gvr else { return Ok(()) };
        let subresource = request.attributes.subresource.as_str();
        match (gvr.group.as_str(), gvr.resource.as_str()) {
            ("", "pods") => match subresource {
                "" => self.check_pod(node, request),
                "status" => check_pod_status(node, request),
                "eviction" => self.check_eviction(node, request),
                other => reject(format!(
                    "unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"
                )),
            },
            ("", "nodes") => check_node(node, request),
            ("", "persistentvolumeclaims") if subresource == "status" => {
                check_claim_status(node, request)
            }
            ("", "persistentvolumeclaims") if request.operation == Operation::Create => {
                check_implied_claim(node, request)
            }
            ("", "persistentvolumeclaims") => reject("may only update PVC status"),
            ("", "persistentvolumes") => check_volume_record(node, request),
            ("", "serviceaccounts")
                if subresource == "token" && request.operation == Operation::Create =>
            {
                self.check_token(node, request).await
            }
            ("coordination.k8s.io", "leases") => check_lease(node, request),
            ("storage.k8s.io", "csinodes") if target_object_name(request) != node => {
                reject("can only access CSINode with the same name as the requesting node")
            }
            ("resource.k8s.io", "resourceslices") => check_resource_slice(node, request),
            ("certificates.k8s.io", "certificatesigningrequests") => check_csr(node, request),
            ("certificates.k8s.io", "podcertificaterequests") => {
                self.check_pod_certificate(node, request).await
            }
            _ => Ok(()),
        }
    }

    /// Returns a pod's identity, node and volumes.
    fn stored_pod(
        &self,
        request: &Request,
        name: &str,
    ) -> std::result::Result<Arc<Value>, Rejection> {
        let paths = [
            "metadata.name",
            "metadata.namespace",
            "metadata.uid",
            "spec.nodeName",
            "spec.volumes",
        ];
        let pod = self.objects.get_fields("pods", &request.attributes.namespace, name, &paths);
        let missing = || Rejection::Status(Status::not_found(&Gvr::new("", "v1", "pods"), name));
        pod.ok_or_else(missing)
    }

    fn check_pod(&self, node: &str, request: &Request) -> Check {
        match request.operation {
            Operation::Create => self.check_pod_create(node, request),
            Operation::Delete => {
                let pod = match &request.old {
                    Some(pod) => pod.clone(),
                    None => self.stored_pod(request, target_object_name(request))?,
                };
                if meta::text(&pod, &["spec", "nodeName"]) == node {
                    return Ok(());
                }
                reject(format!(
                    "node {node:?} can only delete pods with spec.nodeName set to itself"
                ))
            }
            operation => reject(format!(
                "unexpected operation {:?}, node {node:?} can only create and delete mirror pods",
                format!("{operation:?}").to_uppercase()
            )),
        }
    }

    fn check_pod_create(&self, node: &str, request: &Request) -> Check {
        let pod = request.object.as_ref().unwrap_or(&Value::Null);
        if !meta::annotations(pod).is_some_and(|all| all.contains_key(MIRROR)) {
            return reject(format!(
                "pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"
            ));
        }

        let only = |what: &str| reject(format!("node {node:?} can only create pods with {what}"));
        if meta::text(pod, &["spec", "nodeName"]) != node {
            return only("spec.nodeName set to itself");
        }

        let owner = match meta::owners(pod) {
            [] => return only("an owner reference set to itself"),
            [owner] => owner,
            _ => return only("a single owner reference set to itself"),
        };
        let text = |field: &str| meta::text(owner, &[field]);
        if (text("apiVersion"), text("kind"), text("name")) != ("v1", "Node", node) {
            return only("an owner reference set to itself");
        }
        if owner.get("controller") != Some(&Value::Bool(true)) {
            return only("a controller owner reference set to itself");
        }
        if owner.get("blockOwnerDeletion") == Some(&Value::Bool(true)) {
            return reject(format!(
                "node {node:?} must not set blockOwnerDeletion on an owner reference"
            ));
        }

        let Some(stored) = self.objects.get("nodes", "", "", node) else {
            let gvr = Gvr::new("", "v1", "nodes");
            return Err(Rejection::Status(Status::not_found(&gvr, node)));
        };
        if text("uid") != meta::uid(&stored) {
            let expected = text("uid");
            let got = meta::uid(&stored);
            return reject(format!("node {node} UID mismatch: expected {expected} got {got}"));
        }

        match referenced_resource(pod) {
            Some(resource) => {
                reject(format!("node {node:?} can not create pods that reference {resource}"))
            }
            None => Ok(()),
        }
    }

    fn check_eviction(&self, node: &str, request: &Request) -> Check {
        let own = request.object.as_ref().map_or("", |object| meta::name(object));
        let name = match request.attributes.name.as_str() {
            "" => own,
            name => name,
        };
        if name.is_empty() {
            return reject("could not determine pod from request data");
        }

        let pod = self.stored_pod(request, name)?;
        if meta::text(&pod, &["spec", "nodeName"]) != node {
            return reject(format!(
                "node {node} can only evict pods with spec.nodeName set to itself"
            ));
        }
        Ok(())
    }

    async fn check_token(&self, node: &str, request: &Request) -> Check {
        let body = request.object.as_ref().unwrap_or(&Value::Null);
        let text = |field: &str| meta::text(body, &["spec", "boundObjectRef", field]);
        if (text("apiVersion"), text("kind")) != ("v1", "Pod") || text("name").is_empty() {
            return reject("node requested token not bound to a pod");
        }
        if text("uid").is_empty() {
            return reject("node requested token with a pod binding without a uid");
        }

        let pod = self.stored_pod(request, text("name"))?;
        if meta::uid(&pod) != text("uid") {
            return reject(format!(
                "the UID in the bound object reference ({}) does not match the UID in record. The \
                 object might have been deleted and then recreated",
                text("uid")
            ));
        }
        if meta::text(&pod, &["spec", "nodeName"]) != node {
            return reject("node requested token bound to a pod scheduled on a different node");
        }

        self.check_audience(request, body, &pod).await
    }

    /// Allows only token audiences that the pod's volumes reference or the authorizer permits.
    async fn check_audience(&self, request: &Request, body: &Value, pod: &Value) -> Check {
        let audience = match list_at_path(body, &["spec", "audiences"]) {
            [] => "",
            [one] => one.as_str().unwrap_or(""),
            _ => return reject("node may only request 0 or 1 audiences"),
        };
        if self.pod_references_audience(pod, audience) {
            return Ok(());
        }

        let what = Attributes {
            verb: "request-serviceaccounts-token-audience".to_owned(),
            gvr: Some(Gvr::new("", "v1", audience)),
            subresource: String::new(),
            ..request.attributes.clone()
        };
        if matches!(self.authorizer.authorize(&what).await, Decision::Allow(_)) {
            return Ok(());
        }

        let user = &request.attributes.user.name;
        reject(format!(
            "audience {audience:?} not found in pod spec volume, {user} is not authorized to \
             request tokens for this audience"
        ))
    }

    fn pod_references_audience(&self, pod: &Value, audience: &str) -> bool {
        list_at_path(pod, &["spec", "volumes"]).iter().any(|volume| {
            let projected = list_at_path(volume, &["projected", "sources"]).iter().any(|source| {
                source.get("serviceAccountToken").is_some_and(|token| {
                    token.is_object() && meta::text(token, &["audience"]) == audience
                })
            });
            projected || self.csi_driver_references_audience(pod, volume, audience)
        })
    }

    fn csi_driver_references_audience(&self, pod: &Value, volume: &Value, audience: &str) -> bool {
        let own = csi_driver(volume).to_owned();
        let claim = match meta::text(volume, &["persistentVolumeClaim", "claimName"]) {
            "" if volume.get("ephemeral").is_some_and(Value::is_object) => {
                format!("{}-{}", meta::name(pod), meta::text(volume, &["name"]))
            }
            claim => claim.to_owned(),
        };

        let driver = if own.is_empty() {
            self.csi_driver_of_claim(meta::namespace(pod), &claim).unwrap_or_default()
        } else {
            own
        };
        let driver = (!driver.is_empty())
            .then(|| self.objects.get("csidrivers", "storage.k8s.io", "", &driver))
            .flatten();
        driver.is_some_and(|driver| {
            list_at_path(&driver, &["spec", "tokenRequests"])
                .iter()
                .any(|token_request| meta::text(token_request, &["audience"]) == audience)
        })
    }

    /// Returns the CSI driver of the volume that a claim is bound to.
    fn csi_driver_of_claim(&self, namespace: &str, claim: &str) -> Option<String> {
        if claim.is_empty() {
            return None;
        }
        let claim = self.objects.get("persistentvolumeclaims", "", namespace, claim)?;

        let volume = meta::text(&claim, &["spec", "volumeName"]);
        if volume.is_empty() {
            return None;
        }
        let volume = self.objects.get("persistentvolumes", "", "", volume)?;

        Some(csi_driver(&volume["spec"]).to_owned())
    }
}

/// Returns the driver of a pod's volume or of a PersistentVolume's spec, or "".
fn csi_driver(volume: &Value) -> &str {
    let plugin = csi_migration::Plugin::of_json(volume);
    plugin.map_or(meta::text(volume, &["csi", "driver"]), |plugin| plugin.driver)
}

/// Returns the name of the target object: from the body for a create, otherwise from the URL.
fn target_object_name(request: &Request) -> &str {
    match request.name.as_str() {
        "" => request.attributes.name.as_str(),
        name => name,
    }
}

fn projected_sources(pod: &Value) -> impl Iterator<Item = &Value> {
    let volumes = list_at_path(pod, &["spec", "volumes"]).iter();
    volumes.flat_map(|volume| list_at_path(volume, &["projected", "sources"]))
}

/// Returns the resource type of an API object that the pod references, if there is any.
fn referenced_resource(pod: &Value) -> Option<&'static str> {
    let projected = [
        ("serviceAccountToken", "serviceaccounts"),
        ("clusterTrustBundle", "clustertrustbundles"),
        ("podCertificate", "podcertificates"),
    ];
    let projected = projected.into_iter().filter_map(|(field, resource)| {
        projected_sources(pod).any(|source| source[field].is_object()).then_some(resource)
    });

    let needs: BTreeSet<&str> = references(pod)
        .into_iter()
        .map(|(needs, _)| match needs {
            ReferenceKind::ServiceAccount => "serviceaccounts",
            ReferenceKind::Secret => "secrets",
            ReferenceKind::ConfigMap => "configmaps",
            ReferenceKind::Claim => "persistentvolumeclaims",
            ReferenceKind::ResourceClaim => "resourceclaims",
        })
        .chain(projected)
        .collect();
    needs.into_iter().next()
}

/// A node may create only the PVCs that its stacks' pods imply, with new volumes on itself.
fn check_implied_claim(node: &str, request: &Request) -> Check {
    let Some(claim) = &request.object else { return reject("unexpected operation") };
    let spec = &claim["spec"];

    let is_implied = is_implied_claim(meta::name(claim))
        && claim["metadata"]["annotations"][SELECTED_NODE] == node
        && claim["metadata"]["annotations"][RESTORE_FROM].is_null()
        && spec["storageClassName"] == BUILT_IN
        && ["volumeName", "dataSource", "dataSourceRef"].iter().all(|field| spec[field].is_null());
    if is_implied { Ok(()) } else { reject("may only update PVC status") }
}

fn check_pod_status(node: &str, request: &Request) -> Check {
    let (Some(old), Some(new)) = (&request.old, &request.object) else {
        return reject("unexpected operation");
    };
    if meta::text(old, &["spec", "nodeName"]) != node {
        return reject(format!(
            "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
        ));
    }

    let differs = |path: &[&str]| meta::at(old, path) != meta::at(new, path);
    for (path, what) in [
        (["metadata", "labels"], "labels through pod status"),
        (["status", "resourceClaimStatuses"], "resource claim statues"),
        (["status", "extendedResourceClaimStatus"], "extended resource claim status"),
    ] {
        if differs(&path) {
            return reject(format!("node {node:?} cannot update {what}"));
        }
    }
    Ok(())
}

fn check_claim_status(node: &str, request: &Request) -> Check {
    let (Some(old), Some(new)) = (&request.old, &request.object) else {
        return reject("unexpected operation");
    };

    let rest = |object: &Value| {
        let mut object = object.clone();
        for path in [
            ["metadata", "resourceVersion"],
            ["metadata", "managedFields"],
            ["status", "capacity"],
            ["status", "conditions"],
            ["status", "allocatedResourceStatuses"],
            ["status", "allocatedResources"],
        ] {
            meta::remove(&mut object, &path);
        }
        object
    };

    if rest(old) == rest(new) {
        return Ok(());
    }
    reject(format!(
        "node {node:?} is not allowed to update fields other than status.quantity and \
         status.conditions"
    ))
}

/// Allows a node to record that it has used a volume, and no other change to a PersistentVolume.
fn check_volume_record(node: &str, request: &Request) -> Check {
    if let (Some(old), Some(new)) = (&request.old, &request.object) {
        let mut recorded = Value::clone(old);
        meta::set(&mut recorded, &["metadata", "annotations", HAS_HELD_DATA], Usage::Used.as_str());
        meta::set(&mut recorded, &["metadata", "annotations", DATA_NODE], node);
        meta::remove(&mut recorded, &["metadata", "annotations", ACCEPT_EMPTY]);

        let mut requested = Value::clone(new);
        for object in [&mut recorded, &mut requested] {
            meta::remove(object, &["metadata", "resourceVersion"]);
            meta::remove(object, &["metadata", "managedFields"]);
        }
        if requested == recorded {
            return Ok(());
        }
    }

    reject(format!("node {node:?} may only record that it has used the volume"))
}

fn check_node(node: &str, request: &Request) -> Check {
    let name = target_object_name(request);
    if name != node {
        return reject(format!("node {node:?} is not allowed to modify node {name:?}"));
    }

    let Some(new) = &request.object else { return Ok(()) };
    let differs = |path: &[&str]| {
        let old = request.old.as_deref().and_then(|old| meta::at(old, path));
        meta::at(new, path).filter(|value| !value.is_null()) != old
    };
    let source = ["spec", "configSource"];
    let has_source = meta::at(new, &source).is_some_and(|value| !value.is_null());

    match request.operation {
        Operation::Create if has_source => reject(format!(
            "node {node:?} is not allowed to create pods with a non-nil configSource"
        )),
        Operation::Update if has_source && differs(&source) => reject(format!(
            "node {node:?} is not allowed to update configSource to a new non-nil configSource"
        )),
        Operation::Update if differs(&["spec", "taints"]) => {
            reject(format!("node {node:?} is not allowed to modify taints"))
        }
        Operation::Update if differs(&["metadata", "ownerReferences"]) => {
            reject(format!("node {node:?} is not allowed to modify ownerReferences"))
        }
        _ => {
            let labels = forbidden_labels(new, request.old.as_deref());
            if labels.is_empty() {
                return Ok(());
            }
            let labels = labels.into_iter().collect::<Vec<_>>().join(", ");
            if request.operation == Operation::Create {
                return reject(format!(
                    "node {node:?} is not allowed to set the following labels: {labels}"
                ));
            }
            reject(format!("is not allowed to modify labels: {labels}"))
        }
    }
}

/// Returns the changed labels that a kubelet may not modify.
fn forbidden_labels(new: &Value, old: Option<&Value>) -> BTreeSet<String> {
    let none = crate::object::Map::new();
    let new = meta::labels(new).unwrap_or(&none);
    let old = old.and_then(meta::labels).unwrap_or(&none);
    let changed = new.keys().chain(old.keys()).filter(|key| new.get(*key) != old.get(*key));
    changed.filter(|key| is_forbidden_label(key)).cloned().collect()
}

/// Returns whether a kubelet is forbidden to set or change this label on its Node.
pub fn is_forbidden_label(key: &str) -> bool {
    let Some((namespace, _)) = key.split_once('/') else { return false };
    let within = |domain: &str| {
        namespace == domain
            || namespace.strip_suffix(domain).is_some_and(|head| head.ends_with('.'))
    };
    let is_kubelet_label = KUBELET_LABELS.contains(&key)
        || within("kubelet.kubernetes.io")
        || within("node.kubernetes.io");

    key == SERVING_LABEL
        || within("node-restriction.kubernetes.io")
        || ((within("kubernetes.io") || within("k8s.io")) && !is_kubelet_label)
}

fn check_lease(node: &str, request: &Request) -> Check {
    if request.attributes.namespace != NODE_LEASE_NAMESPACE {
        return reject(format!(
            "can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"
        ));
    }
    if target_object_name(request) != node {
        return reject("can only access node lease with the same name as the requesting node");
    }
    Ok(())
}

fn check_resource_slice(node: &str, request: &Request) -> Check {
    let (object, verb) = match request.operation {
        Operation::Create => (request.object.as_ref(), "create"),
        Operation::Delete => (request.old.as_deref(), "delete"),
        _ => return Ok(()),
    };
    if object.is_some_and(|slice| meta::text(slice, &["spec", "nodeName"]) == node) {
        return Ok(());
    }
    reject(format!("can only {verb} ResourceSlice with the same NodeName as the requesting node"))
}

/// Allows a node to request kubelet certificates only for its own name.
fn check_csr(node: &str, request: &Request) -> Check {
    const SIGNERS: [&str; 2] =
        [well_known::signer::KUBELET_SERVING, well_known::signer::KUBELET_CLIENT];
    let object = request.object.as_ref().unwrap_or(&Value::Null);
    let is_kubelet_signer = SIGNERS.contains(&meta::text(object, &["spec", "signerName"]));
    if request.operation != Operation::Create || !is_kubelet_signer {
        return Ok(());
    }

    let subject = Subject::parse(object)
        .map_err(|error| Rejection::Forbidden(format!("unable to parse csr: {error}")))?;
    if subject.common_name != format!("{NODE_PREFIX}{node}") {
        return reject(format!("can only create a node CSR with CN={NODE_PREFIX}{node}"));
    }
    Ok(())
}

#[async_trait]
impl Plugin for NodeRestriction {
    fn name(&self) -> &'static str {
        "NodeRestriction"
    }

    async fn admit(&self, request: &mut Request) -> Result<()> {
        let user = request.attributes.user.clone();
        let Some(node) = node_of(&user) else { return Ok(()) };
        if request.operation == Operation::Connect {
            return Ok(());
        }

        if node.is_empty() {
            let message = format!("could not determine node from user {:?}", user.name);
            return Err(request.forbidden(message));
        }

        self.check(node, request).await.map_err(|rejection| match rejection {
            Rejection::Forbidden(message) => request.forbidden(message),
            Rejection::Status(status) => status,
        })
    }
}

#[cfg(test)]
mod tests;
