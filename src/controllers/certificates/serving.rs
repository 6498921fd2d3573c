//! Approves a node's request for the serving certificate of its kubelet port.
//!
//! The same CA signs the API server's certificate, and a node chooses its own name and address. So only
//! a certificate for the node's InternalIPs and no DNS name is approved, and only if each address belongs
//! to no master, Service or other node. Any other request stays pending for an administrator, as upstream.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::Node;

use super::{approve, has_condition, has_usages, parse, requested_key_usages};
use crate::controllers::common::{handlers, node_addresses};
use crate::controllers::{ACCOUNTS, ManagerContext};
use crate::object::node_identity::SERVING_SIGNER as SIGNER;
use crate::object::status::Result;
use crate::object::well_known::NODE_USER_PREFIX;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{self, Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Executor, Informer, Object, ObjectKey, Queue, Recorder};
use crate::stdx::net::ip::{DualStack, HasFamily};
use crate::stdx::tasks::Tasks;

/// A predicate for IP addresses that no kubelet serving certificate may contain, because clients may
/// expect an API server there.
pub(crate) type Reserved = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

struct Approver {
    requests: Informer<CertificateSigningRequest>,
    nodes: Informer<Node>,
    reserved: Reserved,
}

/// Runs the approver of kubelet serving CSRs until shutdown.
pub(crate) fn start(context: &ManagerContext, reserved: Reserved, tasks: &Tasks) {
    let account = "certificate-controller";
    let informers = &context.informers;
    let client = (context.client_for)(&format!("{ACCOUNTS}{account}"));
    let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, account, "");
    let approver = Approver { requests: informers.of(), nodes: informers.of(), reserved };
    driver::start(tasks, Arc::new(approver), Executor::new(client, informers.clone(), recorder));
}

fn internal_ips(node: &Node) -> Option<DualStack<IpAddr>> {
    DualStack::first_of_each(node_addresses::internal(node))
}

fn has_internal_ip(node: &Node, ip: IpAddr) -> bool {
    internal_ips(node).is_some_and(|own| own.get(ip.family()) == Some(ip))
}

/// External addresses count too, because a master's is in the API's certificate.
fn has_address(node: &Node, ip: IpAddr) -> bool {
    has_internal_ip(node, ip) || node_addresses::external(node).any(|own| own == ip)
}

fn is_pending(csr: &CertificateSigningRequest) -> bool {
    csr.spec.signer_name == SIGNER
        && !["Approved", "Denied", "Failed"].iter().any(|condition| has_condition(csr, condition))
}

impl Approver {
    fn should_approve(&self, csr: &CertificateSigningRequest) -> bool {
        let Some(request) = parse(csr) else { return false };
        let Some(name) = request.common_name.strip_prefix(NODE_USER_PREFIX) else { return false };
        let Some(addresses) = request.only_ip_alt_names() else { return false };

        csr.spec.username.as_ref() == Some(&request.common_name)
            && csr.spec.groups.iter().flatten().any(|group| group == "system:nodes")
            && request.organizations == ["system:nodes"]
            && has_usages(requested_key_usages(csr), "server auth")
            && addresses.into_iter().all(|ip| self.belongs_only_to(name, ip))
    }

    /// Go clients take `::ffff:a.b.c.d` for `a.b.c.d`. Such a name never passes, because it is compared
    /// with the node's canonical addresses.
    fn belongs_only_to(&self, name: &str, ip: IpAddr) -> bool {
        let nodes = self.nodes.list("");
        let owners = nodes.iter().filter(|node| has_address(node, ip));

        !(ip.is_loopback() || ip.is_unspecified() || (self.reserved)(ip))
            && self.nodes.get("", name).is_some_and(|node| has_internal_ip(&node, ip))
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
        let of_nodes = queue.clone();
        let requests = self.requests.clone();
        vec![
            handlers::enqueue_self(&self.requests, queue),
            // A CSR may arrive before its Node exists or reports its new address, so also watch Nodes.
            self.nodes.subscribe(move |event| {
                let [old, new] = [event.old, event.new].map(|node| internal_ips(node?));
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
            reserved: Box::new(|ip| ip == IpAddr::from([192, 0, 2, 9])),
        };
        let nodes = [
            ("a", "192.0.2.1"),
            ("twin-1", "192.0.2.2"),
            ("twin-2", "192.0.2.2"),
            ("reserved", "192.0.2.9"),
            ("local", "127.0.0.1"),
            ("local-ipv6", "::1"),
            ("mapped", "::ffff:192.0.2.9"),
            ("twin-3", "2001:db8::2"),
            ("twin-4", "2001:DB8:0::2"),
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

    #[test]
    fn a_certificate_may_have_the_first_address_of_each_family() {
        let approver = Approver {
            requests: Informer::detached(),
            nodes: Informer::detached(),
            reserved: Box::new(|_| false),
        };
        let ips = ["192.0.2.1", "2001:db8::1", "2001:db8::2"];
        let addresses = ips.map(|ip| json!({"type": "InternalIP", "address": ip}));
        let node = json!({"metadata": {"name": "a"}, "status": {"addresses": addresses}});
        approver.nodes.upsert(node.to_string().into());

        assert!(approver.should_approve(&csr("a", "a", &ips[..2])));
        assert!(approver.should_approve(&csr("a", "a", &ips[1..2])));
        assert!(!approver.should_approve(&csr("a", "a", &ips)));
    }
}
