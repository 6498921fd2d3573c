//! Keeps a node's route table equal to the Gateways and routes of our classes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::core::v1::Namespace;
use tokio::sync::watch;

use super::attachment::attach_route;
use super::backend_tls::Policies;
use super::caches::{Caches, ChangeQueue, Changes};
use super::gateways::{Gateways, ResolvedGateway, refresh_gateways, resolve_gateways};
use super::installation::{Installation, spawn_per_installation};
use super::resources::{RouteKind, RouteObject};
use super::rules::translate_rules;
use super::translate::ServedHosts;
use crate::client::SharedClient;
use crate::ingress::table::{
    Backlog, HostCertificate, HostMatch, Listener, ObjectName, RETRY_INTERVAL, RouteSet, Router,
    Source, Translated, creation_millis,
};
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stdx::budget::{Charge, Exceeded};
use crate::stdx::net::ip::DualStack;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::blocking::run_in_place;

const GATEWAY_KIND: &str = "Gateway";
/// How long the first table waits for the CAs of policies. Their backends get no requests without them.
const CA_WAIT_MAX: Duration = Duration::from_secs(4);

/// Starts serving Gateway API on this node, until `tasks` shut down. The receiver becomes true once the
/// table has the existing Gateways and routes.
pub(crate) fn start_node(
    router: Arc<Router>,
    node_ips: DualStack<IpAddr>,
    client: SharedClient,
    tasks: &Tasks,
) -> watch::Receiver<bool> {
    let (loaded, is_loaded) = watch::channel(false);
    spawn_per_installation(tasks, "gateway routes", client, move |installation| {
        run(installation, TableWriter::new(router.clone(), node_ips), loaded.clone()).boxed()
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

    let mut policies = Policies::new(&installation, queue.clone());
    let _ = tokio::time::timeout(CA_WAIT_MAX, load_policies(&mut policies, &caches, &queue)).await;
    queue.recheck_policies();

    loop {
        // Policies come first, so that no new route reaches its backend without them.
        let changes = queue.take();
        if changes.recheck_policies {
            run_in_place(|| policies.refresh(caches.policies.list("")));
            table.router.tls_policies().replace(policies.by_service());
        }

        table.apply(&caches, changes).await;
        if !table.backlog.is_empty() {
            continue;
        }

        loaded.send_replace(true);
        tokio::select! {
            () = queue.wait() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if table.router.ledger().has_waiting() => {}
        }
    }
}

async fn load_policies(policies: &mut Policies, caches: &Caches, queue: &ChangeQueue) {
    run_in_place(|| policies.refresh(caches.policies.list("")));
    while policies.is_loading() {
        queue.wait().await;
    }
}

/// Translates changed objects and writes them to the route table.
pub(super) struct TableWriter {
    router: Arc<Router>,
    node_ips: DualStack<IpAddr>,
    gateways: Gateways,
    /// What an earlier writer left in the table. It is served until the first pass replaces it.
    inherited: BTreeSet<Source>,
    backlog: Backlog,
}

impl TableWriter {
    pub(super) fn new(router: Arc<Router>, node_ips: DualStack<IpAddr>) -> Self {
        let waiting = router.ledger().waiting().into_iter().map(|(source, _)| source);
        let known = router.sources().into_iter().chain(waiting);
        let inherited =
            known.filter(|it| it.kind == GATEWAY_KIND || route_kind(it).is_some()).collect();

        Self { router, node_ips, gateways: Gateways::new(), inherited, backlog: Backlog::default() }
    }

    fn remove_all(&mut self) {
        let sources = std::mem::take(&mut self.inherited);
        if !sources.is_empty() {
            sources.iter().for_each(|source| self.router.ledger().release(source));
            self.router.update(sources.into_iter().map(|source| (source, None)).collect());
        }
    }

    /// Applies the changes of Gateways, and gives each namespace with changed routes one turn.
    pub(super) async fn apply(&mut self, caches: &Caches, mut changes: Changes) {
        if changes.recheck_gateways {
            changes.gateways = refresh_gateways(&mut self.gateways, caches);
        }

        let mut sources = std::mem::take(&mut self.inherited);
        for key in &changes.gateways {
            sources.insert(Source::new(GATEWAY_KIND, &key.namespace, &key.name));
        }
        for (kind, key) in caches.affected_routes(changes) {
            sources.insert(Source::new(kind.name(), &key.namespace, &key.name));
        }
        if self.backlog.is_empty() {
            let retries = self.router.ledger().worth_retrying();
            sources.extend(retries.into_iter().filter(|source| route_kind(source).is_some()));
        }

        let mut updates = Vec::new();
        for source in sources {
            if let Some(kind) = route_kind(&source) {
                let route = caches.routes(kind).get(&source.namespace, &source.name);
                self.backlog.add(source, route.map(|route| creation_millis(&route.metadata)));
            } else {
                let gateway = self.gateways.get(&ObjectKey::new(&*source.namespace, &*source.name));
                updates.push((source, gateway.map(|gateway| self.translate_gateway(gateway))));
            }
        }
        if updates.is_empty() && self.backlog.is_empty() {
            return;
        }

        let mut backlog = std::mem::take(&mut self.backlog);
        updates.extend(run_in_place(|| backlog.run_round(|source| self.translate(caches, source))));
        self.backlog = backlog;

        self.router.update(updates);
        tokio::task::yield_now().await;
    }

    fn translate_gateway(&self, gateway: &ResolvedGateway) -> RouteSet {
        let mut set = RouteSet::default();
        for resolved in &gateway.listeners {
            for own in gateway.table_listeners(resolved, Some(self.node_ips)) {
                if !set.listeners.contains(&own) {
                    set.listeners.push(own);
                }

                let listener = Listener { scheme: own.scheme.of_socket(), ..own };
                for key in &resolved.certificates {
                    let name = ObjectName::new(&key.namespace, &key.name);
                    set.certificates.push(HostCertificate {
                        listener,
                        host: HostMatch::gateway(&resolved.hostname),
                        secret: self.router.references().secret(name),
                        since: resolved.since.max(gateway.placed(resolved, own)),
                        allows_http_meanwhile: false,
                    });
                }
            }
        }
        set
    }

    fn translate(&self, caches: &Caches, source: Source) -> Translated {
        let ledger = self.router.ledger();
        let mut charge = ledger.open(&source);
        let kind = route_kind(&source);
        let object = kind.and_then(|kind| caches.routes(kind).get(&source.namespace, &source.name));

        let routes = match kind.zip(object) {
            Some((kind, object)) => self.translate_route(caches, kind, &object, &mut charge),
            None => Ok(None),
        };
        let spent = charge.amount();
        if let Some(outcome) = routes.as_ref().map(Option::as_ref).transpose() {
            ledger.settle(&source, charge, outcome);
        }

        Translated { change: Some((source, routes.unwrap_or_default())), spent }
    }

    /// Returns `None` for a route that is served nowhere.
    fn translate_route(
        &self,
        caches: &Caches,
        kind: RouteKind,
        object: &RouteObject,
        charge: &mut Charge,
    ) -> Result<Option<RouteSet>, Exceeded> {
        let attachments = attach_route(caches, &self.gateways, kind, object);
        let hosts = ServedHosts::new(&attachments, object, Some(self.node_ips), charge)?;
        if hosts.is_empty() {
            return Ok(None);
        }

        let rules = translate_rules(caches, self.router.references(), kind, object, charge)?;
        hosts.charge_routes(&rules, charge)?;

        let source = Source::new(kind.name(), object.namespace(), object.name());
        Ok(Some(hosts.routes(&source, object, &rules)))
    }
}

fn route_kind(source: &Source) -> Option<RouteKind> {
    RouteKind::ALL.into_iter().find(|kind| kind.name() == source.kind)
}
