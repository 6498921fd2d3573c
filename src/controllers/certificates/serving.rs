//! Approves a node's request for the serving certificate of its kubelet port.
//!
//! The same CA signs the API server's certificate, and a node chooses its own name and address. So only
//! a certificate for the node's InternalIP and no DNS name is approved, and only if that address belongs
//! to no master, Service or other node. Any other request stays pending for an administrator, as upstream.

use std::net::Ipv4Addr;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;

use super::{NODE_PREFIX, approve, has_condition, has_usages, parse, requested_key_usages};
use crate::controllers::{ACCOUNTS, ControllerContext};
use crate::object::node_identity::SERVING_SIGNER as SIGNER;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{self, Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Executor, Informer, Object, ObjectKey, Queue, Recorder};
use crate::stdx::tasks::Tasks;

/// A predicate for IP addresses that no kubelet serving certificate may contain, because clients may
/// expect an API server there.
pub(crate) type Reserved = Box<dyn Fn(Ipv4Addr) -> bool + Send + Sync>;

struct Approver {
    requests: Informer<CertificateSigningRequest>,
    nodes: Informer<Node>,
    reserved: Reserved,
}

/// Runs the approver of kubelet serving CSRs until shutdown.
pub(crate) fn start(context: &ControllerContext, reserved: Reserved, tasks: &Tasks) {
    let account = "certificate-controller";
    let informers = &context.informers;
    let client = (context.client_for)(&format!("{ACCOUNTS}{account}"));
    let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, account, "");
    let approver = Approver { requests: informers.of(), nodes: informers.of(), reserved };
    driver::start(tasks, Arc::new(approver), Executor::new(client, informers.clone(), recorder));
}

fn internal_ip(node: &Node) -> Option<Ipv4Addr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    addresses.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()
}

/// External addresses count too, because a master's is in the API's certificate.
fn has_address(node: &Node, ip: Ipv4Addr) -> bool {
    let entries = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut external = entries.filter(|entry| entry.type_ == "ExternalIP");
    internal_ip(node) == Some(ip) || external.any(|entry| entry.address.parse() == Ok(ip))
}

fn is_pending(csr: &CertificateSigningRequest) -> bool {
    csr.spec.signer_name == SIGNER
        && !["Approved", "Denied", "Failed"].iter().any(|condition| has_condition(csr, condition))
}

impl Approver {
    fn should_approve(&self, csr: &CertificateSigningRequest) -> bool {
        let Some(request) = parse(csr) else { return false };
        let Some(name) = request.common_name.strip_prefix(NODE_PREFIX) else { return false };
        let Some(ip) = request.sole_ipv4_alt_name() else { return false };

        let nodes = self.nodes.list("");
        let owners = nodes.iter().filter(|node| has_address(node, ip));
        csr.spec.username.as_ref() == Some(&request.common_name)
            && csr.spec.groups.iter().flatten().any(|group| group == "system:nodes")
            && request.organizations == ["system:nodes"]
            && has_usages(requested_key_usages(csr), "server auth")
            && !(ip.is_loopback() || ip.is_unspecified() || (self.reserved)(ip))
            && self.nodes.get("", name).is_some_and(|node| internal_ip(&node) == Some(ip))
            && owners.map(|node| node.name()).eq([name])
    }
}

#[async_trait]
impl Controller for Approver {
    fn name(&self) -> &'static str {
        "kubelet-serving-approver"
    }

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
        let of_requests = queue.clone();
        let of_nodes = queue.clone();
        let requests = self.requests.clone();
        vec![
            self.requests.subscribe(move |event| {
                event.new.into_iter().for_each(|request| of_requests.add(request.key()));
            }),
            // A CSR may arrive before its Node exists or reports its new address, so also watch Nodes.
            self.nodes.subscribe(move |event| {
                let [old, new] = [event.old, event.new].map(|node| internal_ip(node?));
                if old != new {
                    let pending = requests.list("").into_iter().filter(|csr| is_pending(csr));
                    pending.for_each(|csr| of_nodes.add(csr.key()));
                }
            }),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if let Some(csr) =
            self.requests.get_by_key(key).filter(|csr| is_pending(csr) && self.should_approve(csr))
        {
            let message = "Auto approving kubelet serving certificate for the node's own address.";
            approve::add_approval_condition(&csr, "Approved", "AutoApproved", message, pass)
                .await?;
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use serde_json::json;

    use super::*;
    use crate::reconcile::reflector::Sink;

    fn csr(requester: &str, node: &str, names: &[&str]) -> CertificateSigningRequest {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
        let pem = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
        let spec = json!({"request": base64::engine::general_purpose::STANDARD.encode(pem),
            "signerName": SIGNER, "usages": ["digital signature", "server auth"],
            "username": format!("system:node:{requester}"), "groups": ["system:nodes"]});
        serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap()
    }

    #[test]
    fn only_the_nodes_own_unshared_address_is_approved() {
        let approver = Approver {
            requests: Informer::detached(),
            nodes: Informer::detached(),
            reserved: Box::new(|ip| ip == Ipv4Addr::new(192, 0, 2, 9)),
        };
        let nodes = [
            ("a", "192.0.2.1"),
            ("twin-1", "192.0.2.2"),
            ("twin-2", "192.0.2.2"),
            ("reserved", "192.0.2.9"),
            ("local", "127.0.0.1"),
        ];
        for (name, ip) in nodes {
            let node = json!({"metadata": {"name": name},
                "status": {"addresses": [{"type": "InternalIP", "address": ip}]}});
            approver.nodes.upsert(node.to_string().into());
        }
        for (name, ip) in nodes {
            assert_eq!(approver.should_approve(&csr(name, name, &[ip])), name == "a", "{name}");
        }
        assert!(!approver.should_approve(&csr("local", "a", &["192.0.2.1"])));
        for names in [&["192.0.2.3"][..], &["192.0.2.1", "a"], &["192.0.2.1", "192.0.2.9"], &[]] {
            assert!(!approver.should_approve(&csr("a", "a", names)), "{names:?}");
        }

        let master = json!({"metadata": {"name": "master"},
            "status": {"addresses": [{"type": "ExternalIP", "address": "192.0.2.1"}]}});
        approver.nodes.upsert(master.to_string().into());
        assert!(!approver.should_approve(&csr("a", "a", &["192.0.2.1"])));
    }
}
