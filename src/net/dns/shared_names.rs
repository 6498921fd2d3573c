//! Finds the service of another stack that a pod means by a plain name, such as `db`.
//!
//! As in Compose, a pod knows the names and aliases of the services with which it shares a network. The
//! policy `SERVICE.shared` lists those services. The result depends on the pod, so it is never cached.

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer};

use super::wire::{self, Name};
use crate::model::confinement::LABEL;
use crate::object::annotations::{
    DNS_ALIASES, DNS_ALIASES_MAX, NAMED_NETWORKS, SERVICE_LABEL, STACK_LABEL,
};
use crate::object::well_known::label::NAMESPACE_NAME;
use crate::reconcile::informer::IndexBy;
use crate::reconcile::{Informer, Informers, Object};

/// Docker's default network, in which containers have no names.
const NAMELESS_NETWORK: &str = "bridge";

/// Indexes the policies `SERVICE.shared` by the [`service_key`] of their pods.
static BY_SERVICE: IndexBy<NetworkPolicy> = IndexBy(|policy| Vec::from_iter(key_of_policy(policy)));
/// Indexes the Services of stacks by `NAMESPACE/NAME`, for their names and their aliases.
static BY_NAME: IndexBy<Service> = IndexBy(keys_of_service);

/// Identifies a service of a stack by the labels of its pods.
pub(super) fn service_key(namespace: &str, stack: &str, service: &str) -> String {
    format!("{namespace}/{stack}/{service}")
}

fn key_of_policy(policy: &NetworkPolicy) -> Option<String> {
    policy.controller().filter(|owner| owner.kind == NetworkPolicy::KIND)?;
    let labels = policy.spec.as_ref()?.pod_selector.as_ref()?.match_labels.as_ref()?;
    Some(service_key(policy.namespace(), labels.get(STACK_LABEL)?, labels.get(SERVICE_LABEL)?))
}

fn keys_of_service(service: &Service) -> Vec<String> {
    if service.label(STACK_LABEL).is_none() {
        return Vec::new();
    }

    let aliases = service.annotation(DNS_ALIASES).unwrap_or("").split_terminator(',');
    let names = aliases.take(DNS_ALIASES_MAX).chain([service.name()]);
    names.map(|name| format!("{}/{name}", service.namespace())).collect()
}

/// The node's caches, from which the names are looked up.
pub(super) struct SharedNames {
    policies: Informer<NetworkPolicy>,
    services: Informer<Service>,
    confined: Informer<Namespace>,
}

impl SharedNames {
    pub(super) fn watch(informers: &Informers) -> Self {
        let confined = informers.selected(&format!("{LABEL}=true"), "");
        Self::new(informers.of(), informers.of(), confined)
    }

    pub(super) fn new(
        policies: Informer<NetworkPolicy>,
        services: Informer<Service>,
        confined: Informer<Namespace>,
    ) -> Self {
        policies.add_index(&BY_SERVICE);
        services.add_index(&BY_NAME);
        Self { policies, services, confined }
    }

    /// Returns the full name of the Service that the pods with the [`service_key`] `client` know as `plain`.
    pub(super) fn full_name(&self, client: &str, plain: &[u8], zone: &[u8]) -> Option<Name> {
        let policy = self.policies.by_index(&BY_SERVICE, client).pop()?;
        let own = self.policies.get(policy.namespace(), &policy.controller()?.name)?;
        if own.annotation(NAMED_NETWORKS) == Some(NAMELESS_NETWORK) {
            return None;
        }

        let plain = Vec::from_iter(wire::labels(plain).map(String::from_utf8_lossy)).join(".");
        let peers = policy.spec.as_ref()?.ingress.as_ref()?.first()?.from.as_ref()?;
        let found = peers.iter().filter_map(|peer| self.find_in(peer, &plain));

        // A tenant must capture neither an outside name nor a name that another member has.
        let (_, domain) =
            found.filter(|(is_tenant, _)| !is_tenant || !plain.contains('.')).min()?;
        let domain = wire::name(&domain)?;
        Some([&domain[..domain.len() - 1], zone].concat().into())
    }

    /// Finds a name among a peer's services. Returns whether their namespace is confined, and
    /// `SERVICE.NAMESPACE.svc`.
    fn find_in(&self, peer: &NetworkPolicyPeer, plain: &str) -> Option<(bool, String)> {
        let namespace =
            peer.namespace_selector.as_ref()?.match_labels.as_ref()?.get(NAMESPACE_NAME)?;
        let pods = peer.pod_selector.as_ref()?;
        let stack = pods.match_labels.as_ref()?.get(STACK_LABEL)?;
        let members = pods.match_expressions.as_ref()?.first()?.values.as_ref()?;

        let named = self.services.by_index(&BY_NAME, &format!("{namespace}/{plain}"));
        let service = named.iter().find(|service| {
            service.label(STACK_LABEL) == Some(stack.as_str())
                && members
                    .iter()
                    .any(|member| service.label(SERVICE_LABEL) == Some(member.as_str()))
        })?;

        let is_confined = self.confined.get("", namespace).is_some();
        Some((is_confined, format!("{}.{namespace}.svc", service.name())))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use crate::reconcile::reflector::Sink;

    /// The service `web` of the stack `blog` shares `network` with the services `db` of the stacks `shop` and
    /// `guest`. The latter is confined. Each stack has the namespace of its own name.
    pub(in crate::net::dns) fn names_in(network: &str) -> SharedNames {
        let names =
            SharedNames::new(Informer::detached(), Informer::detached(), Informer::detached());
        names.confined.upsert(json!({"metadata": {"name": "guest"}}).to_string().into());

        for (stack, name, aliases) in [
            ("shop", "db", "shop_db_1,db.example.com"),
            ("shop", "cache", ""),
            ("guest", "db", "mail,example.com"),
        ] {
            let service = json!({"metadata": {"namespace": stack, "name": name,
                "labels": {STACK_LABEL: stack, SERVICE_LABEL: name},
                "annotations": {DNS_ALIASES: aliases}}});
            names.services.upsert(service.to_string().into());
        }

        let peers = ["guest", "shop"].map(|stack| {
            let members = json!({"key": SERVICE_LABEL, "operator": "In", "values": ["db"]});
            json!({"namespaceSelector": {"matchLabels": {NAMESPACE_NAME: stack}},
                "podSelector": {"matchLabels": {STACK_LABEL: stack}, "matchExpressions": [members]}})
        });
        let own = json!({"metadata": {"namespace": "blog", "name": "web",
            "annotations": {NAMED_NETWORKS: network}}});
        let owner = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "name": "web", "uid": "1", "controller": true});
        let shared = json!({
            "metadata": {"namespace": "blog", "name": "web.shared", "ownerReferences": [owner]},
            "spec": {"podSelector": {"matchLabels": {STACK_LABEL: "blog", SERVICE_LABEL: "web"}},
                "ingress": [{"from": peers}]}});
        names.policies.upsert(own.to_string().into());
        names.policies.upsert(shared.to_string().into());
        names
    }

    #[test]
    fn a_pod_knows_only_the_names_in_its_networks() {
        let find = |network: &str, service: &str, plain: &str| {
            let client = service_key("blog", "blog", service);
            names_in(network).full_name(&client, &wire::name(plain).unwrap(), b"\x04zone\0")
        };

        for plain in ["db", "shop_db_1", "db.example.com"] {
            assert_eq!(find("back", "web", plain), wire::name("db.shop.svc.zone"), "{plain}");
        }
        assert_eq!(find("back", "web", "mail"), wire::name("db.guest.svc.zone"));
        assert_eq!(find("back", "web", "example.com"), None);
        assert_eq!(find("back", "web", "cache"), None);
        assert_eq!(find("back", "worker", "db"), None);
        assert_eq!(find("bridge", "web", "db"), None);
    }
}
