//! The node's control loop: decides whether the node serves, and keeps the routes of Ingresses current.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::NodeContext;
use super::classes::Classes;
use super::secrets::SecretWatches;
use super::translate::{INGRESS_KIND, refusing_routes, translate_ingress};
use crate::ingress::gateway;
use crate::ingress::table::{
    Backlog, RETRY_INTERVAL, Router, Source, Translated, creation_seconds,
};
use crate::object::ingress::{ServingNodes, serving_label};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stdx::tasks::{RESTART, Tasks};

/// How long a node that starts to serve waits for Gateways and Secrets before it opens the ports. If its
/// masters do not respond, an agent takes 3 s for each of three successive watches to use its cache.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// What has changed since the controller last looked.
#[derive(Default)]
struct PendingChanges {
    ingresses: Mutex<BTreeSet<ObjectKey>>,
    ingress_changed: Notify,
    classes_or_nodes_changed: Notify,
}

struct Controller {
    context: NodeContext,
    router: Arc<Router>,
    tasks: Tasks,
    ingresses: Informer<Ingress>,
    classes: Informer<IngressClass>,
    nodes: Informer<Node>,
    pending: Arc<PendingChanges>,
}

/// Starts the controller, which fills `router` while this node serves.
pub(super) fn start(router: &Arc<Router>, context: &NodeContext, tasks: &Tasks) {
    let controller = Arc::new(Controller {
        context: context.clone(),
        router: router.clone(),
        tasks: tasks.clone(),
        // A master of an older release does not let nodes read these.
        ingresses: context.informers.optional(),
        classes: context.informers.optional(),
        nodes: context.informers.of(),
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

impl Controller {
    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        let _subscriptions = self.subscribe_to_classes_and_nodes();
        self.classes.synced().await;
        self.nodes.synced().await;
        self.ingresses.synced().await;
        self.context.informers.of::<Service>().synced().await;
        self.context.informers.of::<EndpointSlice>().synced().await;

        loop {
            if let Some(classes) = self.served_classes() {
                self.serve(classes).await?;
            }

            let sources = self.router.sources().into_iter();
            self.router.update(sources.map(|source| (source, None)).collect());
            self.router.ledger().release_all();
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
    async fn serve(self: &Arc<Self>, mut classes: Classes) -> anyhow::Result<()> {
        let tasks = self.tasks.child();
        let _stop_tasks = tasks.stop_token().drop_guard();
        let mut secrets = SecretWatches::new(self.context.informers.client(), &tasks);
        let references = self.router.references();

        self.router.set_listeners_paused(true);
        let client = self.context.informers.client();
        let mut gateways =
            gateway::start_node(self.router.clone(), self.context.node_ip, client, &tasks);
        let _subscription = self.subscribe_to_ingresses();
        self.mark_all_ingresses();

        let mut backlog = Backlog::default();
        let deadline = Instant::now() + LOAD_TIMEOUT;
        self.apply_ingress_changes(&classes, &mut backlog).await?;
        while !backlog.is_empty() && Instant::now() < deadline {
            self.apply_ingress_changes(&classes, &mut backlog).await?;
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
                    self.apply_ingress_changes(&classes, &mut backlog).await?;
                }
                () = tokio::time::sleep(RETRY_INTERVAL), if self.router.ledger().has_waiting() => {
                    self.pending.ingress_changed.notify_one();
                }
                () = references.secrets_changed() => secrets.sync(references),
                () = self.pending.classes_or_nodes_changed.notified() => {
                    let Some(current) = self.served_classes() else { break };
                    if current != classes {
                        classes = current;
                        self.mark_all_ingresses();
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
        [
            self.classes.subscribe(move |_| on_class.classes_or_nodes_changed.notify_one()),
            self.nodes.subscribe(move |event| {
                let label = |node: &Arc<Node>| serving_label(node);
                if event.old.map(label) != event.new.map(label) {
                    on_node.classes_or_nodes_changed.notify_one();
                }
            }),
        ]
    }

    fn subscribe_to_ingresses(&self) -> Subscription {
        let pending = self.pending.clone();
        self.ingresses.subscribe(move |event| {
            if !event.old.zip(event.new).is_some_and(|(old, new)| has_same_routes(old, new)) {
                pending.ingresses.lock().extend(event.newest().map(|ingress| ingress.key()));
                pending.ingress_changed.notify_one();
            }
        })
    }

    /// Marks every Ingress that exists or still has routes as changed.
    fn mark_all_ingresses(&self) {
        let mut keys = self.ingresses.keys();
        let routed = self.router.sources().into_iter().filter(|it| it.kind == INGRESS_KIND);
        keys.extend(routed.map(|source| ObjectKey::new(&*source.namespace, &*source.name)));
        self.pending.ingresses.lock().extend(keys);
        self.pending.ingress_changed.notify_one();
    }

    /// Adds the changed Ingresses to the backlog, and gives each namespace in it one turn.
    async fn apply_ingress_changes(
        self: &Arc<Self>,
        classes: &Classes,
        backlog: &mut Backlog,
    ) -> anyhow::Result<()> {
        let mut keys = std::mem::take(&mut *self.pending.ingresses.lock());
        if backlog.is_empty() {
            let retries = self.router.ledger().worth_retrying();
            let ours = retries.iter().filter(|source| source.kind == INGRESS_KIND);
            keys.extend(ours.map(|source| ObjectKey::new(&*source.namespace, &*source.name)));
        }

        for key in keys {
            let created = self.ingresses.get_by_key(&key).map(|it| creation_seconds(&it.metadata));
            backlog.add(Source::new(INGRESS_KIND, &key.namespace, &key.name), created);
        }
        if backlog.is_empty() {
            return Ok(());
        }

        // Compiling regular expressions can take long.
        let controller = self.clone();
        let classes = classes.clone();
        let mut moved = std::mem::take(backlog);
        let round = tokio::task::spawn_blocking(move || {
            let changes = moved.run_round(|source| controller.translate(source, &classes));
            controller.router.update(changes);
            moved
        });
        *backlog = round.await?;

        // The round may have made room for Ingresses that were refused.
        let retries = self.router.ledger().worth_retrying();
        if !backlog.is_empty() || retries.iter().any(|source| source.kind == INGRESS_KIND) {
            self.pending.ingress_changed.notify_one();
        }
        Ok(())
    }

    fn translate(&self, source: Source, classes: &Classes) -> Translated {
        let ledger = self.router.ledger();
        let ingress = self.ingresses.get(&source.namespace, &source.name);
        let Some(ingress) = ingress.filter(|ingress| classes.serves(ingress)) else {
            ledger.release(&source);
            return Translated { change: Some((source, None)), spent: 0 };
        };

        let mut charge = ledger.open(&source);
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            translate_ingress(&ingress, self.router.references(), &mut charge)
        }));
        let spent = charge.amount();
        let Ok(translation) = outcome else {
            tracing::error!(ingress = %ingress.key(), "panicked while translating an Ingress; skipping it");
            return Translated { change: None, spent };
        };

        ledger.settle(&source, charge, translation.as_ref().map(|it| &it.routes));
        let routes = translation.ok().map(|it| it.routes).or_else(|| refusing_routes(&ingress));
        Translated { change: Some((source, routes)), spent }
    }
}
