//! Approves kubelet client CSRs and prevents one machine from taking another's node name.
//!
//! Authorization follows upstream's `csrapproving`: the requester must be allowed to create
//! `certificatesigningrequests/selfnodeclient` for its own name, or `…/nodeclient` for any name.
//!
//! Upstream, a bootstrap token can obtain the certificate of any node, and so the Secrets of its pods.
//! Here a token is enough only for an unused name. A Node is annotated with the hash of its key
//! ([`IDENTITY_KEY`]). A machine that still has this key can rejoin with a token; any other is denied
//! until the Node is deleted.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use super::{
    KUBELET_CLIENT, has_condition, is_issued, kubelet_client_error, parse, requested_key_usages,
};
use crate::client::{Target, WriteOptions};
use crate::controllers::common::handlers;
use crate::object::csr::SigningRequest;
use crate::object::node_identity::IDENTITY_KEY;
use crate::object::status::Result;
use crate::object::well_known::NODE_USER_PREFIX;
use crate::object::{Gvr, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, IndexBy, Subscription};
use crate::reconcile::{Change, Informer, Informers, Object, ObjectKey, Queue};

/// A placeholder namespace that marks a work queue key as naming a Node instead of a CSR. The dot makes
/// it invalid as a real namespace.
const NODE: &str = "a.node";

/// The requests for a kubelet's client certificate, by their common name.
static CLIENTS_BY_COMMON_NAME: IndexBy<CertificateSigningRequest> = IndexBy(|csr| {
    let request = (csr.spec.signer_name == KUBELET_CLIENT).then(|| parse(csr)).flatten();
    Vec::from_iter(request.map(|request| request.common_name))
});

/// The CSR approval controller.
pub struct Approver {
    requests: Informer<CertificateSigningRequest>,
    nodes: Informer<Node>,
}

impl Approver {
    pub fn new(informers: &Informers) -> Self {
        let requests = informers.of::<CertificateSigningRequest>();
        requests.add_index(&CLIENTS_BY_COMMON_NAME);
        Self { requests, nodes: informers.of() }
    }

    /// Returns the denial message if the requested node name belongs to another machine.
    fn node_name_conflict_message(
        &self,
        own: &CertificateSigningRequest,
        request: &SigningRequest,
    ) -> Option<String> {
        let name = request.common_name.strip_prefix(NODE_USER_PREFIX)?;
        let key = request.key_id();

        if let Some(node) = self.nodes.get("", name) {
            if node.annotation(IDENTITY_KEY) == Some(&key) {
                return None;
            }
            return Some(format!(
                "the node {name:?} exists and another machine holds its identity: choose another \
                 --node-name, or delete the Node object first if this machine replaces it. To \
                 keep the Node, run `clusterd ctl annotate --overwrite node {name} {IDENTITY_KEY}={key}`"
            ));
        }

        // Another CSR for this name was approved, and that machine has not registered its Node yet. A
        // renewal reserves nothing, because it comes from a node that had registered before.
        let others = self.requests.by_index(&CLIENTS_BY_COMMON_NAME, &request.common_name);
        let reserved = others.iter().any(|other| {
            other.uid() != own.uid()
                && other.spec.username.as_ref() != Some(&request.common_name)
                && has_condition(other, "Approved")
                && parse(other).is_some_and(|other| other.key_id() != key)
        });
        reserved.then(|| {
            format!(
                "another machine is joining as node {name:?} right now: choose another --node-name"
            )
        })
    }

    /// Deletes the issued bootstrap CSRs for a node name. Such a CSR reserves the name until the Node
    /// exists, and if kept would block a replacement machine.
    async fn delete_bootstrap_csrs(&self, name: &str, pass: &Pass) -> Result<()> {
        let common_name = format!("{NODE_USER_PREFIX}{name}");
        for csr in self.requests.by_index(&CLIENTS_BY_COMMON_NAME, &common_name) {
            let by_token = csr.spec.username.as_ref() != Some(&common_name);
            if by_token && is_issued(&csr) {
                pass.apply(Change::delete(&*csr)).await?;
            }
        }
        Ok(())
    }
}

/// Checks with a SubjectAccessReview whether the requester may create `subresource`.
async fn is_authorized(
    csr: &CertificateSigningRequest,
    subresource: &str,
    pass: &Pass,
) -> Result<bool> {
    let spec = &csr.spec;
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "spec": {
            "user": spec.username,
            "uid": spec.uid.as_deref().unwrap_or(""),
            "groups": spec.groups,
            "extra": spec.extra,
            "resourceAttributes": {
                "group": "certificates.k8s.io",
                "resource": "certificatesigningrequests",
                "verb": "create",
                "subresource": subresource,
                "version": "*",
            },
        },
    });

    let reviews = Gvr::new("authorization.k8s.io", "v1", "subjectaccessreviews");
    let target = Target::all(&reviews, "");
    let response = pass.client().create(&target, review, &WriteOptions::default()).await?;
    Ok(meta::at(&response, &["status", "allowed"]) == Some(&Value::Bool(true)))
}

/// Adds an Approved or Denied condition to a CSR.
pub(super) async fn add_approval_condition(
    csr: &CertificateSigningRequest,
    kind: &str,
    reason: &str,
    message: &str,
    pass: &Pass,
) -> Result<()> {
    let mut object = csr.to_value();
    let condition = json!({"type": kind, "status": "True", "reason": reason, "message": message});
    let mut conditions = meta::at(&object, &["status", "conditions"]).cloned().unwrap_or_default();
    match conditions.as_array_mut() {
        Some(list) => list.push(condition),
        None => conditions = json!([condition]),
    }
    meta::set(&mut object, &["status", "conditions"], conditions);

    pass.apply(Change::Update { target: csr.target().sub("approval"), object }).await?;
    Ok(())
}

#[async_trait]
impl Controller for Approver {
    fn name(&self) -> &'static str {
        "csrapproving"
    }

    /// Uses a single worker, so that the second of two CSRs for one node name sees the approval of the
    /// first.
    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.requests.clone()), Arc::new(self.nodes.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.requests.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let of_nodes = queue.clone();
        vec![
            handlers::enqueue_self(&self.requests, queue),
            self.nodes.subscribe(move |event| {
                if let (Some(node), None) | (None, Some(node)) = (event.old, event.new) {
                    of_nodes.add(ObjectKey::new(NODE, node.name()));
                }
            }),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if key.namespace == NODE {
            self.delete_bootstrap_csrs(&key.name, pass).await?;
            return Ok(Action::Await);
        }

        let Some(csr) = self.requests.get_by_key(key) else { return Ok(Action::Await) };
        let decided =
            is_issued(&csr) || has_condition(&csr, "Approved") || has_condition(&csr, "Denied");
        if decided || csr.spec.signer_name != KUBELET_CLIENT {
            return Ok(Action::Await);
        }

        let Some(request) = parse(&csr) else { return Ok(Action::Await) };
        if kubelet_client_error(&request, requested_key_usages(&csr)).is_some() {
            return Ok(Action::Await);
        }

        let is_renewal = csr.spec.username.as_deref() == Some(&request.common_name);
        if is_renewal && is_authorized(&csr, "selfnodeclient", pass).await? {
            let message =
                "Auto approving self kubelet client certificate after SubjectAccessReview.";
            add_approval_condition(&csr, "Approved", "AutoApproved", message, pass).await?;
        } else if is_authorized(&csr, "nodeclient", pass).await? {
            if let Some(message) = self.node_name_conflict_message(&csr, &request) {
                add_approval_condition(&csr, "Denied", "NodeNameTaken", &message, pass).await?;
                return Ok(Action::Await);
            }
            let message = "Auto approving kubelet client certificate after SubjectAccessReview.";
            add_approval_condition(&csr, "Approved", "AutoApproved", message, pass).await?;
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::reflector::Sink;
    use bytes::Bytes;
    use rcgen::KeyPair;

    fn csr(name: &str, node: &str, key: &KeyPair, approved: bool) -> CertificateSigningRequest {
        use base64::Engine;
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, format!("system:node:{node}"));
        let pem = params.serialize_request(key).unwrap().pem().unwrap();
        let pem = base64::engine::general_purpose::STANDARD.encode(pem);
        let conditions = match approved {
            true => json!([{"type": "Approved", "status": "True"}]),
            false => json!([]),
        };
        serde_json::from_value(json!({
            "metadata": {"name": name, "uid": name, "resourceVersion": "1"},
            "spec": {"request": pem, "signerName": KUBELET_CLIENT,
                "username": "system:bootstrap:abcdef"},
            "status": {"conditions": conditions},
        }))
        .unwrap()
    }

    #[test]
    fn the_renewal_of_a_deleted_node_does_not_reserve_its_name() {
        let approver = Approver { requests: Informer::detached(), nodes: Informer::detached() };
        approver.requests.add_index(&CLIENTS_BY_COMMON_NAME);
        let mut renewal = csr("old", "a", &KeyPair::generate().unwrap(), true);
        renewal.spec.username = Some("system:node:a".to_owned());
        approver.requests.upsert(Bytes::from(renewal.to_value().to_string()));

        let new = csr("new", "a", &KeyPair::generate().unwrap(), false);
        assert_eq!(approver.node_name_conflict_message(&new, &parse(&new).unwrap()), None);
    }

    #[test]
    fn a_node_name_is_bound_to_its_key() {
        let (ours, theirs) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let approver = Approver { requests: Informer::detached(), nodes: Informer::detached() };
        approver.requests.add_index(&CLIENTS_BY_COMMON_NAME);
        let name_conflict = |node: &str, key: &KeyPair| {
            let csr = csr("new", node, key, false);
            approver.node_name_conflict_message(&csr, &parse(&csr).unwrap())
        };
        assert_eq!(name_conflict("a", &theirs), None);
        // The node name is reserved for a machine that has not registered its Node yet.
        let reserved = csr("old", "a", &ours, true).to_value().to_string();
        approver.requests.upsert(Bytes::from(reserved));
        assert!(name_conflict("a", &theirs).unwrap().contains("joining as node \"a\" right now"));
        assert_eq!(name_conflict("a", &ours), None);
        assert_eq!(name_conflict("b", &theirs), None);
        // The Node exists and is annotated with the hash of its machine's key.
        let id = parse(&csr("x", "b", &ours, false)).unwrap().key_id();
        for (name, annotations) in [("b", json!({IDENTITY_KEY: id})), ("master", json!({}))] {
            let node = json!({"metadata": {"name": name, "annotations": annotations}});
            approver.nodes.upsert(Bytes::from(node.to_string()));
        }
        assert_eq!(name_conflict("b", &ours), None);
        assert!(
            name_conflict("b", &theirs).unwrap().contains("another machine holds its identity")
        );
        assert!(name_conflict("master", &ours).is_some());
    }
}
