//! The node's control loop: decides whether the node serves, and keeps the routes of Ingresses and
//! IngressRoutes current.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::NodeContext;
use super::permission;
use super::routed::Routed;
use super::secrets::SecretWatches;
use super::translate::{INGRESS_KIND, service_backends};
use crate::ingress::filters::{middleware_names, traefik_annotations};
use crate::ingress::gateway;
use crate::ingress::table::{Backlog, RETRY_INTERVAL, Router, Source, Translated, creation_millis};
use crate::ingress::traefik::{self, Lookups, ROUTE_KIND};
use crate::model::ingress_classes::Classes;
use crate::object::ingress::{ServingNodes, serving_label};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

/// How long a node that starts to serve waits for Gateways and Secrets before it opens the ports. If its
/// masters do not respond, an agent takes 3 s for each of three successive watches to use its cache.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// What has changed since the controller last looked.
#[derive(Default)]
struct PendingChanges {
    sources: Mutex<BTreeSet<Source>>,
    has_changed_middlewares: AtomicBool,
    /// The Services whose settings for Traefik may have changed.
    services: Mutex<ServiceNames>,
    ingress_changed: Notify,
    classes_or_nodes_changed: Notify,
}

/// The names of Services, by namespace.
#[derive(Default)]
struct ServiceNames(BTreeMap<String, BTreeSet<String>>);

impl ServiceNames {
    fn add(&mut self, service: &Service) {
        self.0.entry(service.namespace().into()).or_default().insert(service.name().into());
    }

    fn has_error_service(&self, traefik: &traefik::Caches) -> bool {
        !self.0.is_empty()
            && traefik.error_services().iter().any(|service| {
                self.0.get(&*service.namespace).is_some_and(|names| names.contains(&*service.name))
            })
    }
}

impl PendingChanges {
    fn mark(&self, sources: impl IntoIterator<Item = Source>) {
        self.sources.lock().extend(sources);
        self.ingress_changed.notify_one();
    }
}

/// What a serving node has to serve.
#[derive(Clone)]
struct Served {
    classes: Classes,
    traefik: traefik::Caches,
}

struct Controller {
    context: NodeContext,
    router: Arc<Router>,
    tasks: Tasks,
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    nodes: Informer<Node>,
    services: Informer<Service>,
    pending: Arc<PendingChanges>,
}

/// Starts the controller, which fills `router` while this node serves.
pub(super) fn start(router: &Arc<Router>, context: &NodeContext, tasks: &Tasks) {
    let controller = Arc::new(Controller {
        context: context.clone(),
        router: router.clone(),
        tasks: tasks.clone(),
        ingresses: context.informers.of(),
        classes: context.informers.of(),
        nodes: context.informers.of(),
        services: context.informers.of(),
        pending: Arc::default(),
    });
    tasks.spawn_loop("ingress routes", RESTART, move || controller.clone().run());
}

/// Whether two versions of an Ingress translate to the same routes. A new status does not matter.
fn has_same_routes(old: &Ingress, new: &Ingress) -> bool {
    old.uid() == new.uid()
        && old.spec == new.spec
        && old.metadata.annotations == new.metadata.annotations
}

fn source_of(kind: &'static str, key: &ObjectKey) -> Source {
    Source::new(kind, &key.namespace, &key.name)
}

/// The objects of Gateway API have a controller of their own.
fn is_translated_here(source: &Source) -> bool {
    [INGRESS_KIND, ROUTE_KIND].contains(&source.kind)
}

impl Controller {
    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        let _subscriptions = self.subscribe_to_classes_and_nodes();
        self.classes.synced().await;
        self.nodes.synced().await;
        self.ingresses.synced().await;
        self.services.synced().await;
        self.context.informers.of::<EndpointSlice>().synced().await;

        loop {
            if let Some(classes) = self.served_classes() {
                if permission::is_missing(self.context.informers.client()).await {
                    tracing::info!("waiting for the ClusterRoleBinding clusterd:ingress-routes");
                    tokio::time::sleep(permission::RETRY).await;
                    continue;
                }
                self.serve(classes).await?;
            }

            let sources = self.router.sources().into_iter();
            self.router.update(sources.map(|source| (source, None)).collect());
            self.router.ledger().release_all();
            self.router.clear_warnings();
            self.router.set_loaded();
            self.pending.classes_or_nodes_changed.notified().await;
        }
    }

    /// Returns the classes to serve, or `None` if this node does not serve.
    fn served_classes(&self) -> Option<Classes> {
        let classes = Classes::new(self.classes.list("").iter().map(Arc::as_ref));
        let node = self.nodes.get("", &self.context.node_name)?;
        let is_serving = ServingNodes::new(&self.nodes.list("")).contains(&node);
        (is_serving && classes.is_enabled()).then_some(classes)
    }

    /// Serves until this node is no longer one of the serving nodes.
    async fn serve(self: &Arc<Self>, classes: Classes) -> anyhow::Result<()> {
        let tasks = self.tasks.child();
        let _stop_tasks = tasks.stop_token().drop_guard();
        let mut secrets = SecretWatches::new(self.context.informers.client(), &tasks);
        let references = self.router.references();

        self.router.set_listeners_paused(true);
        let client = self.context.informers.client();
        let mut gateways =
            gateway::start_node(self.router.clone(), self.context.node_ips, client, &tasks);

        let replaces_traefik = watch::Sender::new(classes.replaces_traefik());
        let client = self.context.informers.client();
        let traefik = traefik::Caches::start_on_node(client, replaces_traefik.subscribe(), &tasks);
        tokio::time::timeout(LOAD_TIMEOUT, traefik.synced()).await.ok();
        let _traefik_subscriptions = self.subscribe_to_traefik(&traefik);
        let _subscription = self.subscribe_to_ingresses();
        let mut served = Served { classes, traefik };
        self.mark_all(&served.traefik);

        let mut backlog = Backlog::default();
        let deadline = Instant::now() + LOAD_TIMEOUT;
        self.apply_changes(&served, &mut backlog).await?;
        while !backlog.is_empty() && Instant::now() < deadline {
            self.apply_changes(&served, &mut backlog).await?;
        }
        secrets.sync(references);

        let loaded = async {
            gateways.wait_for(|is_loaded| *is_loaded).await.ok();
            secrets.sync(references);
            secrets.loaded().await;
        };
        tokio::time::timeout(LOAD_TIMEOUT, loaded).await.ok();
        self.router.set_listeners_paused(false);
        self.router.set_loaded();

        loop {
            tokio::select! {
                () = self.pending.ingress_changed.notified() => {
                    self.apply_changes(&served, &mut backlog).await?;
                }
                () = tokio::time::sleep(RETRY_INTERVAL), if self.router.ledger().has_waiting() => {
                    self.pending.ingress_changed.notify_one();
                }
                () = references.secrets_changed() => secrets.sync(references),
                () = self.pending.classes_or_nodes_changed.notified() => {
                    let Some(current) = self.served_classes() else { break };
                    if current != served.classes {
                        replaces_traefik.send_replace(current.replaces_traefik());
                        served.classes = current;
                        self.mark_all(&served.traefik);
                    }
                }
            }
        }

        tasks.shutdown().await;
        Ok(())
    }

    fn subscribe_to_classes_and_nodes(&self) -> [Subscription; 2] {
        let on_class = self.pending.clone();
        let on_node = self.pending.clone();
        let own_name = self.context.node_name.clone();
        [
            self.classes.subscribe(move |_| on_class.classes_or_nodes_changed.notify_one()),
            self.nodes.subscribe(move |event| {
                let label = |node: &Arc<Node>| serving_label(node);
                // Another node matters only if its label makes all serving nodes need one.
                let matters = event
                    .old_and_new()
                    .any(|node| node.name() == own_name || label(node) == Some(true));

                if matters && event.old.map(label) != event.new.map(label) {
                    on_node.classes_or_nodes_changed.notify_one();
                }
            }),
        ]
    }

    fn subscribe_to_ingresses(&self) -> Subscription {
        let pending = self.pending.clone();
        self.ingresses.subscribe(move |event| {
            if !event.old.zip(event.new).is_some_and(|(old, new)| has_same_routes(old, new)) {
                pending.mark(event.newest().map(|ingress| source_of(INGRESS_KIND, &ingress.key())));
            }
        })
    }

    fn subscribe_to_traefik(&self, traefik: &traefik::Caches) -> [Subscription; 3] {
        let on_service = self.pending.clone();
        let on_route = self.pending.clone();
        let on_middleware = self.pending.clone();
        [
            self.services.subscribe(move |event| {
                let versions = event.old.zip(event.new);
                if !versions.is_some_and(|(old, new)| traefik::has_same_settings(old, new)) {
                    event.newest().into_iter().for_each(|it| on_service.services.lock().add(it));
                    on_service.ingress_changed.notify_one();
                }
            }),
            traefik.on_route_change(move |key| on_route.mark([source_of(ROUTE_KIND, &key)])),
            traefik.on_middleware_change(move |_| {
                on_middleware.has_changed_middlewares.store(true, Ordering::Relaxed);
                on_middleware.ingress_changed.notify_one();
            }),
        ]
    }

    /// Marks every Ingress and IngressRoute that exists or still has routes as changed.
    fn mark_all(&self, traefik: &traefik::Caches) {
        self.pending.mark(self.ingresses.keys().iter().map(|key| source_of(INGRESS_KIND, key)));
        self.pending.mark(traefik.routes.keys().iter().map(|key| source_of(ROUTE_KIND, key)));
        self.pending.mark(self.router.sources().into_iter().filter(is_translated_here));
    }

    /// Chains and other namespaces can lead to a Middleware, so its change affects all who name any.
    fn middleware_users(&self, traefik: &traefik::Caches) -> Vec<Source> {
        let mut ingresses = self.ingresses.list("");
        ingresses.retain(|it| middleware_names(it.metadata.annotations.as_ref()).is_some());
        let mut routes = traefik.routes.list("");
        routes.retain(|route| route.has_middlewares());

        let ingresses = ingresses.iter().map(|it| source_of(INGRESS_KIND, &it.key()));
        ingresses.chain(routes.iter().map(|it| source_of(ROUTE_KIND, &it.key()))).collect()
    }

    /// Returns the objects that name a changed Service.
    fn service_users(&self, changed: ServiceNames, traefik: &traefik::Caches) -> Vec<Source> {
        let mut users = Vec::new();
        for (namespace, names) in changed.0 {
            let mut ingresses = self.ingresses.list(&namespace);
            ingresses.retain(|it| service_backends(it).any(|it| names.contains(&it.name)));
            users.extend(ingresses.iter().map(|it| source_of(INGRESS_KIND, &it.key())));

            let mut routes = traefik.routes.list(&namespace);
            routes.retain(|route| route.service_names().any(|name| names.contains(name)));
            users.extend(routes.iter().map(|it| source_of(ROUTE_KIND, &it.key())));
        }
        users
    }

    /// Adds the changed objects to the backlog, and gives each namespace in it one turn.
    async fn apply_changes(
        self: &Arc<Self>,
        served: &Served,
        backlog: &mut Backlog,
    ) -> anyhow::Result<()> {
        let mut sources = std::mem::take(&mut *self.pending.sources.lock());
        let mut services = std::mem::take(&mut *self.pending.services.lock());
        if self.pending.has_changed_middlewares.swap(false, Ordering::Relaxed)
            || services.has_error_service(&served.traefik)
        {
            sources.extend(self.middleware_users(&served.traefik));
            for service in self.services.list("") {
                if traefik_annotations(service.metadata.annotations.as_ref()).next().is_some() {
                    services.add(&service);
                }
            }
        }
        sources.extend(self.service_users(services, &served.traefik));

        if backlog.is_empty() {
            let retries = self.router.ledger().worth_retrying();
            sources.extend(retries.into_iter().filter(is_translated_here));
        }

        for source in sources {
            let created = self.find(&source, served).map(|it| creation_millis(it.metadata()));
            backlog.add(source, created);
        }
        if backlog.is_empty() {
            return Ok(());
        }

        // Compiling regular expressions can take long.
        let controller = self.clone();
        let served = served.clone();
        let mut moved = std::mem::take(backlog);
        let round = spawn_blocking(move || {
            let changes = moved.run_round(|source| controller.translate(source, &served));
            controller.router.update(changes);
            moved
        });
        *backlog = round.await?;

        // The round may have made room for objects that were refused.
        let retries = self.router.ledger().worth_retrying();
        if !backlog.is_empty() || retries.iter().any(is_translated_here) {
            self.pending.ingress_changed.notify_one();
        }
        Ok(())
    }

    /// Returns `None` for an object that is deleted or belongs to another controller.
    fn find(&self, source: &Source, served: &Served) -> Option<Routed> {
        if source.kind == INGRESS_KIND {
            let ingress = self.ingresses.get(&source.namespace, &source.name)?;
            return served.classes.serves(&ingress).then_some(Routed::Ingress(ingress));
        }

        let route = served.traefik.routes.get(&source.namespace, &source.name)?;
        let is_ours = served.classes.replaces_traefik() && route.has_our_class();
        is_ours.then_some(Routed::IngressRoute(route))
    }

    fn translate(&self, source: Source, served: &Served) -> Translated {
        let ledger = self.router.ledger();
        let Some(object) = self.find(&source, served) else {
            ledger.release(&source);
            self.router.set_warnings(&source, None);
            return Translated { change: Some((source, None)), spent: 0 };
        };

        let mut lookups = Lookups::default();
        if served.classes.replaces_traefik() {
            lookups.middlewares = served.traefik.middlewares();
            lookups.services = Some(self.services.clone());
        }

        let mut charge = ledger.open(&source);
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            object.translate(&lookups, self.router.references(), &mut charge)
        }));
        let spent = charge.amount();
        let Ok(translation) = outcome else {
            tracing::error!(?source, "panicked while translating an object; skipping it");
            return Translated { change: None, spent };
        };

        ledger.settle(&source, charge, translation.as_ref().map(|it| &it.routes));
        self.router.set_warnings(&source, object.node_warnings(&translation));
        let routes = translation.ok().map(|it| it.routes).or_else(|| object.refusing_routes());
        Translated { change: Some((source, routes)), spent }
    }
}
