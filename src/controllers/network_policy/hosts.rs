//! The group of the cluster's hosts (`model::network_policy::HOSTS_GROUP`).
//!
//! Nodes need it to keep confined namespaces from the hosts, and to let another node's ingress recognize
//! their pods. It is published only while one of the two is needed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::model::floating::{Assignments, RESERVED_ANNOTATION};
use crate::model::host_addresses::other_addresses;
use crate::model::network_policy::{
    HOSTS_GROUP, INGRESS_COMPONENT, Member, may_filter_clients, members_of_slice,
};
use crate::model::ownership::holders::{API_SLICE, addresses_of};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::SERVICE_NAME;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Encoded, Informer, Informers, Object, ObjectKey, Queue, custom_kind};
use crate::stdx::net::ip::{IpCidr, is_routable};
use crate::stdx::tasks::Tasks;

/// A Middleware or an IngressRoute of Traefik, reduced to whether it filters clients by their address.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct TraefikSpec {
    #[serde(rename = "ipAllowList")]
    allow_list: Option<IgnoredAny>,
    #[serde(rename = "ipWhiteList")]
    former_allow_list: Option<IgnoredAny>,
    routes: Vec<TraefikRoute>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct TraefikRoute {
    #[serde(rename = "match")]
    rule: TraefikRule,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "String")]
struct TraefikRule {
    names_client: bool,
}

impl From<String> for TraefikRule {
    fn from(rule: String) -> Self {
        Self { names_client: rule.to_ascii_lowercase().contains("clientip") }
    }
}

impl TraefikSpec {
    fn filters_clients(&self) -> bool {
        self.allow_list.is_some()
            || self.former_allow_list.is_some()
            || self.routes.iter().any(|route| route.rule.names_client)
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Middleware {
    metadata: ObjectMeta,
    #[serde(skip_serializing)]
    spec: TraefikSpec,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct IngressRoute {
    metadata: ObjectMeta,
    #[serde(skip_serializing)]
    spec: TraefikSpec,
}

custom_kind!(Middleware, "traefik.io", "v1alpha1", "middlewares", NamespaceResourceScope);
custom_kind!(IngressRoute, "traefik.io", "v1alpha1", "ingressroutes", NamespaceResourceScope);

/// The addresses of one node.
#[derive(PartialEq)]
struct NodeAddresses {
    /// Its addresses in its pod CIDRs.
    gateways: BTreeSet<IpAddr>,
    /// Its external addresses, and the floating ones that it may get.
    published: BTreeSet<IpAddr>,
    all: BTreeSet<IpAddr>,
}

impl NodeAddresses {
    fn of(node: &Node) -> Self {
        let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        let gateways: BTreeSet<IpAddr> =
            ranges.filter_map(|range| range.parse::<IpCidr>().ok()?.nth(1)).collect();

        let listed = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let external = listed.filter(|entry| entry.type_ == "ExternalIP");
        let mut published: BTreeSet<IpAddr> =
            external.filter_map(|entry| entry.address.parse().ok()).collect();
        published.extend(Assignments::of(node).addresses.iter().map(|it| it.address));

        let mut all = &addresses_of(node) | &other_addresses(node);
        all.extend(gateways.iter().chain(&published));
        Self { gateways, published, all }
    }
}

/// The caches from which the group is computed.
pub(super) struct Hosts {
    nodes: Informer<Node>,
    slices: Informer<Encoded<EndpointSlice>>,
    ingresses: Informer<Ingress>,
    middlewares: Informer<Middleware>,
    ingress_routes: Informer<IngressRoute>,
}

fn is_slice_of_ingress(slice: &Encoded<EndpointSlice>) -> bool {
    slice.namespace() == SYSTEM_NAMESPACE && slice.label(SERVICE_NAME) == Some(INGRESS_COMPONENT)
}

/// Enqueues the group when `read` gives another result for a changed object. A missing object gives the
/// default.
fn requeue_on_change<T: Object, V: Default + PartialEq + 'static>(
    informer: &Informer<T>,
    queue: &Queue<ObjectKey>,
    read: fn(&T) -> V,
) -> Subscription {
    let queue = queue.clone();
    informer.subscribe_to_changes(move |event| {
        let value = |object: Option<&Arc<T>>| object.map(|it| read(it)).unwrap_or_default();
        if value(event.old) != value(event.new) {
            queue.add_batched(ObjectKey::new("", HOSTS_GROUP));
        }
    })
}

impl Hosts {
    pub(super) fn new(informers: &Informers, tasks: &Tasks) -> Self {
        Self {
            nodes: informers.of(),
            slices: informers.of(),
            ingresses: informers.of(),
            middlewares: watch_when_defined(informers.client(), tasks),
            ingress_routes: watch_when_defined(informers.client(), tasks),
        }
    }

    pub(super) fn reads(&self) -> [Arc<dyn CacheSync>; 4] {
        [
            Arc::new(self.nodes.clone()),
            Arc::new(self.ingresses.clone()),
            Arc::new(self.middlewares.clone()),
            Arc::new(self.ingress_routes.clone()),
        ]
    }

    pub(super) fn watch(&self, queue: &Queue<ObjectKey>) -> [Subscription; 5] {
        [
            requeue_on_change(&self.nodes, queue, |node| Some(NodeAddresses::of(node))),
            requeue_on_change(&self.slices, queue, |slice| {
                let is_of_api = (slice.namespace(), slice.name()) == API_SLICE;
                (is_of_api || is_slice_of_ingress(slice)).then(|| slice.revision())
            }),
            requeue_on_change(&self.ingresses, queue, may_filter_clients),
            requeue_on_change(&self.middlewares, queue, |it| it.spec.filters_clients()),
            requeue_on_change(&self.ingress_routes, queue, |it| it.spec.filters_clients()),
        ]
    }

    /// Returns whether all pods must be recognized by the ingress of other nodes, because an allow list could
    /// otherwise take a pod for its node.
    pub(super) fn must_recognize_pods(&self) -> bool {
        if self.nodes.len() < 2 {
            return false;
        }

        self.ingresses.list("").iter().any(|ingress| may_filter_clients(ingress))
            || self.middlewares.list("").iter().any(|it| it.spec.filters_clients())
            || self.ingress_routes.list("").iter().any(|it| it.spec.filters_clients())
    }

    /// Returns each address of a host with the port 0, and the endpoints of the API and the ingress.
    pub(super) fn members(&self) -> BTreeSet<Member> {
        let nodes = Vec::from_iter(self.nodes.list("").iter().map(|node| NodeAddresses::of(node)));
        let mut open = self.api_endpoints(&nodes);
        open.extend(self.ingress_endpoints());

        // A master need not be a node, and is then known only as an endpoint of the API.
        let hosts = nodes.iter().flat_map(|node| &node.all).chain(open.iter().map(|it| &it.0));
        let mut members: BTreeSet<Member> = hosts.map(|address| (*address, 0)).collect();
        members.extend(open);

        // The API would refuse the whole slice for one such address.
        members.retain(|(address, _)| is_routable(*address));
        members
    }

    fn api_endpoints(&self, nodes: &[NodeAddresses]) -> Vec<Member> {
        let slice = self.slices.get(API_SLICE.0, API_SLICE.1).and_then(|slice| slice.decode());
        let Some(slice) = slice else { return Vec::new() };
        let floating = slice.annotation(RESERVED_ANNOTATION).unwrap_or_default().split(',');
        let floating = floating.filter_map(|text| text.parse::<IpAddr>().ok());

        let mut endpoints = Vec::new();
        for (master, port) in members_of_slice(&slice) {
            let as_node = nodes.iter().filter(|node| node.all.contains(&master));
            let addresses = as_node.flat_map(|node| &node.all).copied().chain([master]);
            endpoints.extend(addresses.chain(floating.clone()).map(|address| (address, port)));
        }
        endpoints
    }

    /// Returns the addresses and ports at which the ingress listens. They come from the ingress's Service,
    /// which lists the serving nodes whose port no other Service or pod has taken.
    fn ingress_endpoints(&self) -> Vec<Member> {
        let mut slices = self.slices.list(SYSTEM_NAMESPACE);
        slices.retain(|slice| is_slice_of_ingress(slice));

        let mut endpoints = Vec::new();
        for slice in Encoded::decode_all(slices) {
            let port = slice.ports.iter().flatten().find_map(|it| u16::try_from(it.port?).ok());
            let Some(port) = port else { continue };

            for endpoint in slice.endpoints.iter().flatten() {
                let node = endpoint.node_name.as_ref().and_then(|name| self.nodes.get("", name));
                let listed = endpoint.addresses.first().and_then(|text| text.parse().ok());
                let Some((node, listed)) = node.zip(listed) else { continue };

                // The Service lists a gateway only if the ingress listens on all of the node's addresses.
                let node = NodeAddresses::of(&node);
                let others =
                    if node.gateways.contains(&listed) { node.all } else { node.published };
                endpoints.extend(others.into_iter().chain([listed]).map(|it| (it, port)));
            }
        }
        endpoints
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn allow_lists_are_found_in_the_objects_of_traefik() {
        for (spec, expected) in [
            (json!({"ipAllowList": {"sourceRange": ["192.0.2.0/24"]}}), true),
            (json!({"ipWhiteList": {}}), true),
            (json!({"routes": [{"match": "Host(`a`) && ClientIP(`192.0.2.0/24`)"}]}), true),
            (json!({"routes": [{"match": "Host(`a`)"}, {}]}), false),
            (json!({"compress": {}}), false),
        ] {
            let object = Middleware::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(object.spec.filters_clients(), expected, "{spec}");
        }
    }
}
