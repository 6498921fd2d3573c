//! Reads other objects than the one under admission, and decodes only those whose text may matter.

use k8s_openapi::api::core::v1::ConfigMap;
use serde::de::DeserializeOwned;

use crate::api::admission::Request;
use crate::api::authn::MASTERS;
use crate::api::{object_store, storage};
use crate::ingress::{gateway, traefik};
use crate::model::floating::{CONFIG_MAP, NAMESPACE, Settings};
use crate::object::Status;
use crate::object::status::Result;
use crate::object::well_known::NETWORKING_GROUP;
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::store::{Entry, KeyRange, Keyspace, Store, Watcher};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Resource {
    pub(super) name: &'static str,
    pub(super) group: &'static str,
}

pub(super) const SERVICES: Resource = Resource { name: "services", group: "" };
pub(super) const INGRESSES: Resource = Resource { name: "ingresses", group: NETWORKING_GROUP };
pub(super) const INGRESS_CLASSES: Resource =
    Resource { name: "ingressclasses", group: NETWORKING_GROUP };
pub(super) const INGRESS_ROUTES: Resource =
    Resource { name: "ingressroutes", group: traefik::GROUP };
pub(super) const GATEWAYS: Resource = Resource { name: "gateways", group: gateway::GROUP };
pub(super) const GATEWAY_CLASSES: Resource =
    Resource { name: "gatewayclasses", group: gateway::GROUP };

/// Returns the resources whose objects reserve hosts.
pub(super) fn route_resources() -> impl Iterator<Item = Resource> {
    let routes = gateway::ROUTE_RESOURCES.map(|name| Resource { name, group: gateway::GROUP });
    [INGRESSES, INGRESS_ROUTES, GATEWAYS].into_iter().chain(routes)
}

/// Whether the request is from one of the cluster's controllers or administrators, who give out addresses.
pub(super) fn may_assign_addresses(request: &Request) -> bool {
    let user = &request.attributes.user;
    user.name.starts_with("system:serviceaccount:kube-system:")
        || user.groups.iter().any(|group| group == MASTERS)
}

pub(super) struct Reader {
    pub(super) stored: Stored,
    turns: Turns,
}

impl Reader {
    pub(super) fn new(store: Store) -> Self {
        Self { stored: Stored(store), turns: Turns::new(2) }
    }

    /// Waits until this master's store has every acknowledged reservation. A master with a full disk stops
    /// replicating, but its writes still reach the leader.
    pub(super) async fn catch_up(&self) -> Result<()> {
        let view = self.stored.0.linearizable_view(Keyspace::Kubernetes).await;
        view.map(drop).map_err(object_store::failure)
    }

    /// Runs a search on a blocking thread, for which namespaces take turns.
    pub(super) async fn search<T: Send + 'static>(
        &self,
        namespace: &str,
        work: impl FnOnce(&Stored) -> T + Send + 'static,
    ) -> Result<T> {
        self.catch_up().await?;

        let turn = self.turns.acquire(&Tenant::namespace(namespace)).await;
        let stored = self.stored.clone();
        let finished = spawn_blocking(move || {
            let _turn = turn;
            work(&stored)
        });

        finished.await.map_err(|error| Status::internal(error.to_string()))
    }
}

#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    All,
    In(&'a str),
    Outside(&'a str),
}

impl Scope<'_> {
    fn ranges(self, resource: Resource) -> Vec<KeyRange> {
        let all = KeyRange::prefix(storage::prefix(resource.name, resource.group));
        let (Self::In(namespace) | Self::Outside(namespace)) = self else { return vec![all] };

        let own =
            KeyRange::prefix(storage::namespace_prefix(resource.name, resource.group, namespace));
        if matches!(self, Self::In(_)) {
            return vec![own];
        }

        let before = KeyRange { start: all.start, end: Some(own.start) };
        let after = own.end.map(|start| KeyRange { start, end: all.end });
        [before].into_iter().chain(after).collect()
    }
}

#[derive(Clone)]
pub(super) struct Stored(Store);

impl Stored {
    pub(super) fn get<T: DeserializeOwned>(
        &self,
        resource: Resource,
        namespace: &str,
        name: &str,
    ) -> Option<T> {
        let key = storage::key(resource.name, resource.group, namespace, name);
        serde_json::from_slice(&self.0.view(Keyspace::Kubernetes).get(&key)?.value).ok()
    }

    pub(super) fn floating_settings(&self) -> Settings {
        let resource = Resource { name: "configmaps", group: "" };
        Settings::union_in(self.get::<ConfigMap>(resource, NAMESPACE, CONFIG_MAP).as_ref())
    }

    pub(super) fn has_any(&self, resource: Resource, scope: Scope<'_>) -> bool {
        !self.scan_while(resource, scope, &mut |_| false)
    }

    /// Calls `visit` with the JSON of each object.
    pub(super) fn scan(&self, resource: Resource, scope: Scope<'_>, visit: &mut dyn FnMut(&str)) {
        self.scan_while(resource, scope, &mut |entry| {
            visit(json_of(entry));
            true
        });
    }

    /// Calls `visit` with each object. Stops and returns false as soon as `visit` returns false.
    pub(super) fn scan_while(
        &self,
        resource: Resource,
        scope: Scope<'_>,
        visit: &mut dyn FnMut(&Entry) -> bool,
    ) -> bool {
        let view = self.0.view(Keyspace::Kubernetes);
        scope
            .ranges(resource)
            .iter()
            .all(|range| view.range(range, None).all(|entry| visit(&entry)))
    }

    /// Follows the writes from now on.
    pub(super) fn watch(&self, resource: Resource) -> Option<Watcher> {
        let range = KeyRange::prefix(storage::prefix(resource.name, resource.group));
        self.0.watch(Keyspace::Kubernetes, range, 0).ok()
    }
}

pub(super) fn json_of(entry: &Entry) -> &str {
    str::from_utf8(&entry.value).unwrap_or_default()
}
