//! Approves nodes' requests for client certificates, and guards nodes' names.
//!
//! Who may have one is upstream's rule (`csrapproving`): the requester must be allowed to create
//! `certificatesigningrequests/selfnodeclient` for its own name, or `…/nodeclient` for any.
//!
//! Why more than upstream: there, any bootstrap token is good for the name of any node, and so for
//! the secrets of its pods. Here a token alone gets a name only while nobody has it. A Node carries
//! the hash of its owner's key ([`IDENTITY_KEY`]); a machine that still has this key may come back
//! with a token, any other is denied until the Node object is deleted.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use super::{KUBELET_CLIENT, NODE_PREFIX, has, is_issued, kubelet_client_fault, parse, usages};
use crate::client::{Target, WriteOptions};
use crate::object::csr::SigningRequest;
use crate::object::status::Result;
use crate::object::{Gvr, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{Followed, Subscription};
use crate::reconcile::{Change, Informer, Informers, Object, ObjectKey, Queue};

/// A Node's annotation: the hash of the key that its certificates are made for.
pub const IDENTITY_KEY: &str = "clusterd.io/identity-key";
/// The namespace of queue keys that name a Node; no real namespace has a dot.
const NODE: &str = "a.node";

/// The controller.
pub struct Approver {
    requests: Informer<CertificateSigningRequest>,
    nodes: Informer<Node>,
}

impl Approver {
    /// Over the requests and nodes of `informers`.
    pub fn new(informers: &Informers) -> Self {
        Self { requests: informers.of(), nodes: informers.of() }
    }

    /// Why a token alone does not get the name that it asks for.
    fn taken(&self, own: &CertificateSigningRequest, request: &SigningRequest) -> Option<String> {
        let name = request.common_name.strip_prefix(NODE_PREFIX)?;
        let key = request.key_id();
        if let Some(node) = self.nodes.get("", name) {
            if node.annotation(IDENTITY_KEY) == Some(&key) {
                return None;
            }
            return Some(format!(
                "the node {name:?} exists and another machine holds its identity: choose another \
                 --node-name, or delete the Node object first if this machine replaces it"
            ));
        }
        // Approved a moment ago, and the machine has not made its Node yet.
        let promised = self.requests.list("").into_iter().any(|other| {
            let same = |other: &SigningRequest| {
                other.common_name == request.common_name && other.key_id() != key
            };
            other.uid() != own.uid()
                && other.spec.signer_name == KUBELET_CLIENT
                && has(&other, "Approved")
                && parse(&other).is_ok_and(|other| same(&other))
        });
        promised.then(|| {
            format!(
                "another machine is joining as node {name:?} right now: choose another --node-name"
            )
        })
    }

    /// A request that was approved for a token holds the name until the Node is there to hold it.
    /// From then on it would only be in the way of the next owner, so it goes.
    async fn fulfil(&self, name: &str, pass: &Pass) -> Result<()> {
        let common_name = format!("{NODE_PREFIX}{name}");
        for csr in self.requests.list("") {
            let by_token = csr.spec.username.as_ref() != Some(&common_name);
            let is_its = by_token
                && csr.spec.signer_name == KUBELET_CLIENT
                && is_issued(&csr)
                && parse(&csr).is_ok_and(|parsed| parsed.common_name == common_name);
            if is_its {
                pass.apply(Change::delete(&*csr)).await?;
            }
        }
        Ok(())
    }
}

/// Asks whether the requester may create `subresource`.
async fn may(csr: &CertificateSigningRequest, subresource: &str, pass: &Pass) -> Result<bool> {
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
    let answer = pass.client().create(&target, review, &WriteOptions::default()).await?;
    Ok(meta::at(&answer, &["status", "allowed"]) == Some(&Value::Bool(true)))
}

/// Adds a decision to a request.
pub(super) async fn decide(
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

    /// One: of two requests for one name the second must see the first.
    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn Followed>> {
        vec![Arc::new(self.requests.clone()), Arc::new(self.nodes.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.requests.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let (of_requests, of_nodes) = (queue.clone(), queue.clone());
        vec![
            self.requests.subscribe(move |notice| {
                notice.new.into_iter().for_each(|request| of_requests.add(request.key()));
            }),
            self.nodes.subscribe(move |notice| {
                if let (Some(node), None) | (None, Some(node)) = (notice.old, notice.new) {
                    of_nodes.add(ObjectKey::new(NODE, node.name()));
                }
            }),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if key.namespace == NODE {
            self.fulfil(&key.name, pass).await?;
            return Ok(Action::Await);
        }
        let Some(csr) = self.requests.at(key) else { return Ok(Action::Await) };
        let decided = is_issued(&csr) || has(&csr, "Approved") || has(&csr, "Denied");
        if decided || csr.spec.signer_name != KUBELET_CLIENT {
            return Ok(Action::Await);
        }
        let Ok(request) = parse(&csr) else { return Ok(Action::Await) };
        if kubelet_client_fault(&request, usages(&csr)).is_some() {
            return Ok(Action::Await);
        }
        let of_itself = csr.spec.username.as_deref() == Some(&request.common_name);
        if of_itself && may(&csr, "selfnodeclient", pass).await? {
            let message =
                "Auto approving self kubelet client certificate after SubjectAccessReview.";
            decide(&csr, "Approved", "AutoApproved", message, pass).await?;
        } else if may(&csr, "nodeclient", pass).await? {
            if let Some(why) = self.taken(&csr, &request) {
                decide(&csr, "Denied", "NodeNameTaken", &why, pass).await?;
                return Ok(Action::Await);
            }
            let message = "Auto approving kubelet client certificate after SubjectAccessReview.";
            decide(&csr, "Approved", "AutoApproved", message, pass).await?;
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
    fn a_name_belongs_to_the_key_that_has_it() {
        let (ours, theirs) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let approver = Approver { requests: Informer::detached(), nodes: Informer::detached() };
        let taken = |node: &str, key: &KeyPair| {
            let csr = csr("new", node, key, false);
            approver.taken(&csr, &parse(&csr).unwrap())
        };
        assert_eq!(taken("a", &theirs), None);
        // Promised to one machine that has not made its Node yet.
        let promised = csr("old", "a", &ours, true).to_value().to_string();
        approver.requests.upsert(Bytes::from(promised));
        assert!(taken("a", &theirs).unwrap().contains("joining as node \"a\" right now"));
        assert_eq!(taken("a", &ours), None);
        assert_eq!(taken("b", &theirs), None);
        // The Node is there and says whose it is.
        let id = parse(&csr("x", "b", &ours, false)).unwrap().key_id();
        for (name, annotations) in [("b", json!({IDENTITY_KEY: id})), ("master", json!({}))] {
            let node = json!({"metadata": {"name": name, "annotations": annotations}});
            approver.nodes.upsert(Bytes::from(node.to_string()));
        }
        assert_eq!(taken("b", &ours), None);
        assert!(taken("b", &theirs).unwrap().contains("another machine holds its identity"));
        assert!(taken("master", &ours).is_some());
    }
}
