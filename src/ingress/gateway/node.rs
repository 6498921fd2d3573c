//! Keeps a node's route table equal to the Gateways and routes of our classes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures::FutureExt;
use k8s_openapi::api::core::v1::Namespace;
use tokio::sync::watch;

use super::attachment::{attach_route, served_hostnames};
use super::caches::{Caches, ChangeQueue, Changes};
use super::gateways::{Gateways, ResolvedGateway, refresh_gateways, resolve_gateways};
use super::installation::{Installation, spawn_per_installation};
use super::resources::{RouteKind, RouteObject};
use super::rules::translate_rules;
use crate::ingress::node::NodeContext;
use crate::ingress::table::{
    HostCertificate, HostMatch, Listener, ObjectName, Route, RouteSet, Router, Source,
    creation_seconds,
};
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::Tasks;

const GATEWAY_KIND: &str = "Gateway";

/// Starts serving Gateway API on this node, until `tasks` shut down. The receiver becomes true once the
/// table has the existing Gateways and routes.
pub(crate) fn start_node(
    router: Arc<Router>,
    context: &NodeContext,
    tasks: &Tasks,
) -> watch::Receiver<bool> {
    let (node_ip, client) = (context.node_ip, context.informers.client());
    let (loaded, is_loaded) = watch::channel(false);
    spawn_per_installation(tasks, "gateway routes", client, move |installation| {
        run(installation, TableWriter::new(router.clone(), node_ip), loaded.clone()).boxed()
    });
    is_loaded
}

async fn run(installation: Installation, mut table: TableWriter, loaded: watch::Sender<bool>) {
    if !installation.has_gateways() {
        table.remove_all();
        loaded.send_replace(true);
        return;
    }
    let caches = Caches::new(Informer::detached());
    let queue = Arc::<ChangeQueue>::default();
    let _subscriptions = caches.subscribe(&queue, false);
    caches.load_gateways(&installation).await;
    // Where only other controllers have Gateways, their routes are not worth caching.
    while resolve_gateways(&caches).is_empty() {
        table.remove_all();
        loaded.send_replace(true);
        queue.wait().await;
    }
    installation.watch_resource(&Namespace::gvr(), Arc::new(caches.namespaces.clone()));
    caches.load_routes(&installation).await;
    loop {
        table.apply(&caches, queue.take()).await;
        loaded.send_replace(true);
        queue.wait().await;
    }
}

/// Translates changed objects and writes them to the route table.
pub(super) struct TableWriter {
    router: Arc<Router>,
    node_ip: IpAddr,
    gateways: Gateways,
    /// What an earlier writer left in the table. It is served until the first pass replaces it.
    inherited: BTreeSet<Source>,
}

impl TableWriter {
    pub(super) fn new(router: Arc<Router>, node_ip: IpAddr) -> Self {
        let is_ours = |source: &Source| {
            source.kind == GATEWAY_KIND
                || RouteKind::ALL.iter().any(|kind| kind.name() == source.kind)
        };
        let inherited = router.sources().into_iter().filter(is_ours).collect();
        Self { router, node_ip, gateways: Gateways::new(), inherited }
    }

    fn remove_all(&mut self) {
        let sources = std::mem::take(&mut self.inherited);
        if !sources.is_empty() {
            self.router.update(sources.into_iter().map(|source| (source, None)).collect());
        }
    }

    /// Applies all changes to the table at once.
    pub(super) async fn apply(&mut self, caches: &Caches, mut changes: Changes) {
        let inherited = std::mem::take(&mut self.inherited);
        let mut updates: BTreeMap<_, _> = inherited.into_iter().map(|old| (old, None)).collect();
        if changes.recheck_gateways {
            changes.gateways = refresh_gateways(&mut self.gateways, caches);
        }
        for key in &changes.gateways {
            let listeners = self.gateways.get(key).map(|gateway| self.translate_gateway(gateway));
            updates.insert(Source::new(GATEWAY_KIND, &key.namespace, &key.name), listeners);
        }
        for (kind, key) in caches.affected_routes(changes) {
            let route = caches.routes(kind).get_by_key(&key);
            let routes = route.and_then(|route| self.translate_route(caches, kind, &route));
            updates.insert(Source::new(kind.name(), &key.namespace, &key.name), routes);
            tokio::task::coop::consume_budget().await;
        }
        if !updates.is_empty() {
            self.router.update(updates.into_iter().collect());
        }
    }

    fn translate_gateway(&self, gateway: &ResolvedGateway) -> RouteSet {
        let mut set = RouteSet::default();
        for resolved in &gateway.listeners {
            for listener in gateway.table_listeners(resolved, Some(self.node_ip)) {
                if !set.listeners.contains(&listener) {
                    set.listeners.push(listener);
                }
                for key in &resolved.certificates {
                    let name = ObjectName::new(&key.namespace, &key.name);
                    set.certificates.push(HostCertificate {
                        listener,
                        host: HostMatch::gateway(&resolved.hostname),
                        secret: self.router.references().secret(name),
                        created: gateway.created,
                    });
                }
            }
        }
        set
    }

    /// Returns `None` for a route that is served nowhere.
    fn translate_route(
        &self,
        caches: &Caches,
        kind: RouteKind,
        object: &RouteObject,
    ) -> Option<RouteSet> {
        let mut hosts: BTreeMap<(&str, Vec<&str>), BTreeSet<Listener>> = BTreeMap::new();
        for attachment in attach_route(caches, &self.gateways, kind, object) {
            for resolved in attachment.listeners.unwrap_or_default() {
                for listener in attachment.gateway.table_listeners(resolved, Some(self.node_ip)) {
                    for host in served_hostnames(attachment.gateway, resolved, object) {
                        hosts.entry(host).or_default().insert(listener);
                    }
                }
            }
        }
        if hosts.is_empty() {
            return None;
        }
        let rules = translate_rules(caches, self.router.references(), kind, object);
        let source = Source::new(kind.name(), object.namespace(), object.name());
        let mut set = RouteSet::default();
        for ((host, excluded), listeners) in hosts {
            for (index, matched) in (0..).zip(&rules.matches) {
                let mut route = Route::new(
                    source.clone(),
                    creation_seconds(&object.metadata),
                    index,
                    listeners.iter().copied().collect::<Vec<_>>(),
                    HostMatch::gateway(host),
                    matched.path.clone(),
                    matched.action.clone(),
                );
                route.filters = matched.filters.clone();
                let mut conditions = matched.conditions.clone();
                conditions.excluded_hosts =
                    excluded.iter().map(|host| HostMatch::gateway(host)).collect();
                route.conditions = Arc::new(conditions);
                set.routes.push(Arc::new(route));
            }
        }
        Some(set)
    }
}
