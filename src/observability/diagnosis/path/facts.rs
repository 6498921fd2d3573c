//! All that the rules of the request path read: objects, and the answers of nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use crate::model::finding::Subject;
use crate::model::policy_budget::{self, Budgeted};
use crate::model::request_path::{PodSockets, RouteId, Served, Table, Traffic};
use crate::observability::diagnosis::inquiry::Network;
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind, split_api_version};

const NETWORKING: &str = "networking.k8s.io/v1";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

pub(crate) const INGRESS: Kind = Kind::namespaced(NETWORKING, "Ingress", "ingresses");
pub(crate) const INGRESS_CLASS: Kind = Kind::cluster(NETWORKING, "IngressClass", "ingressclasses");
pub(crate) const POLICY: Kind = Kind::namespaced(NETWORKING, "NetworkPolicy", "networkpolicies");
pub(crate) const GATEWAY: Kind = Kind::namespaced(GATEWAY_API, "Gateway", "gateways");
pub(super) const GATEWAY_CLASS: Kind = Kind::cluster(GATEWAY_API, "GatewayClass", "gatewayclasses");
pub(crate) const INGRESS_ROUTE: Kind =
    Kind::namespaced("traefik.io/v1alpha1", "IngressRoute", "ingressroutes");
pub(crate) const HTTP_ROUTE: Kind = Kind::namespaced(GATEWAY_API, "HTTPRoute", "httproutes");
const GRPC_ROUTE: Kind = Kind::namespaced(GATEWAY_API, "GRPCRoute", "grpcroutes");

pub(crate) const ROUTE_KINDS: &[Kind] = &[INGRESS, INGRESS_ROUTE, HTTP_ROUTE, GRPC_ROUTE, GATEWAY];

/// What the rules read, apart from workloads.
pub(in crate::observability::diagnosis) const KINDS: &[Kind] = &[
    INGRESS,
    INGRESS_CLASS,
    INGRESS_ROUTE,
    HTTP_ROUTE,
    GRPC_ROUTE,
    GATEWAY,
    GATEWAY_CLASS,
    POLICY,
    Kind::SERVICE,
    Kind::ENDPOINT_SLICE,
    Kind::POD,
    Kind::NODE,
    Kind::NAMESPACE,
    Kind::EVENT,
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    Status,
    /// The user has asked about another part of the same application. Its sites are checked as for `Why`.
    Application,
    /// The user has asked about this path, so a state that may be intended is a finding too.
    Why,
}

pub(super) struct Facts {
    pub inventory: Arc<Inventory>,
    pub network: Network,
    pub purpose: Purpose,
    /// A node's route table, or `None` if no node that serves routes has answered.
    pub table: Option<Table>,
    /// The traffic of each node that serves routes.
    pub traffic: BTreeMap<String, Traffic>,
    pub sockets: PodSockets,
    /// Why a node did not list its pods' sockets.
    pub socket_errors: BTreeMap<String, String>,
    /// The policies of each namespace that has any. They are parsed on demand.
    policies: BTreeMap<String, OnceLock<Vec<Budgeted>>>,
}

impl Facts {
    pub(super) fn new(inventory: Arc<Inventory>, network: &Network, purpose: Purpose) -> Self {
        let namespaces = inventory.all(POLICY).iter().map(|it| it.metadata.namespace.clone());
        let policies = namespaces.map(|namespace| (namespace, OnceLock::new())).collect();

        Self {
            inventory,
            network: network.clone(),
            purpose,
            table: None,
            traffic: BTreeMap::new(),
            sockets: PodSockets::new(),
            socket_errors: BTreeMap::new(),
            policies,
        }
    }

    pub(super) fn age(&self, item: &Item) -> i64 {
        self.inventory.age(item.metadata.creation_timestamp)
    }

    /// Iterates over the routes and Gateways that the caller may read.
    pub(super) fn routes(&self) -> impl Iterator<Item = &Item> {
        ROUTE_KINDS.iter().flat_map(|kind| self.inventory.all(*kind))
    }

    pub(super) fn sees_all_routes(&self) -> bool {
        ROUTE_KINDS.iter().all(|kind| self.inventory.list(*kind, "").is_some())
    }

    pub(super) fn served(&self, route: &Item) -> Option<&Served> {
        served_in(self.table.as_ref(), route)
    }

    /// Returns the newest warning event with one of these reasons.
    pub(super) fn warning(&self, item: &Item, reasons: &[&str]) -> Option<&Item> {
        let mut warnings = self.inventory.warnings(item).into_iter();
        warnings.find(|warning| reasons.contains(&warning.event().reason.as_str()))
    }

    /// Returns the message of [`Self::warning`], or "".
    pub(super) fn warning_text(&self, item: &Item, reasons: &[&str]) -> &str {
        self.warning(item, reasons).map_or("", |warning| &warning.event().message)
    }

    /// Returns the policies of a namespace as nodes enforce them.
    pub(super) fn policies(&self, namespace: &str) -> &[Budgeted] {
        if !self.network.enforces_policies {
            return &[];
        }

        let Some(cell) = self.policies.get(namespace) else { return &[] };
        if let Some(parsed) = cell.get() {
            return parsed;
        }

        // Each rule that misses the policies has to be refused itself, so that its result is dropped.
        let Some(items) = self.inventory.list(POLICY, namespace) else { return &[] };
        if !items.iter().all(Item::reserve) {
            return &[];
        }

        cell.get_or_init(|| {
            let objects = items.iter().filter_map(Item::decode_reserved).map(Arc::new).collect();
            policy_budget::parse_namespace(objects)
        })
    }
}

/// Returns what a route has in a node's table.
pub(crate) fn served_in<'a>(table: Option<&'a Table>, route: &Item) -> Option<&'a Served> {
    let objects = &table?.objects;
    let id = route_id(route);
    objects.get(objects.binary_search_by(|served| served.id.cmp(&id)).ok()?)
}

pub(super) fn route_id(route: &Item) -> RouteId {
    RouteId {
        kind: route.kind.name.to_owned(),
        namespace: route.metadata.namespace.clone(),
        name: route.metadata.name.clone(),
    }
}

/// Returns the kind of a Service or route. Other API groups have kinds with the same names.
pub(crate) fn kind_of(subject: &Subject) -> Option<Kind> {
    let (group, _) = split_api_version(&subject.api_version);
    ROUTE_KINDS.iter().copied().chain([Kind::SERVICE]).find(|kind| {
        kind.name == subject.kind
            && (subject.api_version.is_empty() || split_api_version(kind.api_version).0 == group)
    })
}
