//! The leader's part of the ingress.
//!
//! - [`class`] creates the IngressClass, and records the ports that load balancers must leave free.
//! - [`status`] publishes the serving nodes' addresses in each Ingress, and its problems as events.
//! - [`ingress_routes`] reports the missing Services and Secrets of Traefik's routes.
//! - [`service`] maintains the Service through which pods reach the ingress.
//! - [`grants`] lets the serving nodes read the Secrets that routes name.
//! - [`readers`] keeps routes and Middlewares from the other nodes.
//!
//! These also run under `--disable ingress`: without the class they withdraw what they have written.

mod caches;
mod class;
mod grants;
mod ingress_routes;
mod nodes;
mod port_conflicts;
mod problems;
mod readers;
mod reports;
mod secret_watch;
mod service;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::sync::{Notify, watch};

pub(super) use self::caches::Caches;
pub(crate) use self::class::create_class_if_missing;
pub(super) use self::class::default_class;
pub(super) use self::nodes::ServingNode;
pub(super) use self::problems::{check_backend, service_backends};
pub(super) use self::secret_watch::get_secret;
use super::acme::{AcmeConfig, AcmeController};
use super::gateway::{self, Demand};
use crate::client::SharedClient;
use crate::reconcile::batching;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Controller, Executor, Informers, Recorder, driver};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// The user of the ingress's controllers.
pub(crate) const USER: &str = "system:serviceaccount:kube-system:clusterd-ingress";
/// The user of the ACME controller.
pub(crate) const ACME_USER: &str = "system:serviceaccount:kube-system:clusterd-acme";
/// The field manager of the writes of [`USER`], and the source of its events.
const COMPONENT: &str = "clusterd-ingress";

/// The dependencies of the leader's ingress controllers.
#[derive(Clone)]
pub(crate) struct ControlContext {
    pub(crate) informers: Informers,
    /// A client that acts as [`USER`].
    pub(crate) client: SharedClient,
    pub(crate) clock: SharedClock,
    /// False under `--disable ingress`.
    pub(crate) is_enabled: bool,
    /// The ACME settings and a client that acts as [`ACME_USER`], if `--acme-server` is set.
    pub(crate) acme: Option<(Arc<AcmeConfig>, SharedClient)>,
}

/// Starts the controllers, which run until `tasks` shut down.
pub(crate) fn start(context: &ControlContext, tasks: &Tasks) {
    let caches = Caches::new(&context.informers, tasks);
    let (demand_sender, demand) = watch::channel((!context.is_enabled).then(Demand::default));
    let demand = GatewayDemand { receiver: demand, tasks: tasks.clone() };

    let executor = |client: &SharedClient, component: &str| {
        let recorder = Recorder::new(client.clone(), context.clock.clone(), tasks, component, "");
        Executor::new(client.clone(), context.informers.clone(), recorder)
    };
    let controllers: [Arc<dyn Controller>; 6] = [
        Arc::new(class::ClassController::new(&caches, demand.clone(), context.is_enabled)),
        Arc::new(grants::GrantController::new(&caches, &context.informers, demand)),
        Arc::new(service::ServiceController::new(&caches, &context.informers, context.is_enabled)),
        Arc::new(readers::ReaderController::new(&caches, &context.informers)),
        Arc::new(status::StatusController::new(&caches, context)),
        Arc::new(ingress_routes::IngressRouteController::new(&caches, &context.clock)),
    ];

    let shared_executor = executor(&context.client, COMPONENT);
    for controller in controllers {
        driver::start(tasks, controller, shared_executor.clone());
    }

    if !context.is_enabled {
        return;
    }

    if let Some((config, client)) = &context.acme {
        let clock = context.clock.clone();
        let controller =
            AcmeController::new(&caches, config.clone(), clock, &context.informers, tasks);
        driver::start(tasks, Arc::new(controller), executor(client, "clusterd-acme"));
    }

    let run = run_gateway(context.clone(), caches, demand_sender, tasks.clone());
    let stop = tasks.stop_token();
    tasks.spawn_once("gateway addresses", async move {
        stop.run_until_cancelled(run).await;
    });
}

/// Starts the Gateway API controller once the nodes' addresses are known, and keeps them current.
async fn run_gateway(
    context: ControlContext,
    caches: Caches,
    demand: watch::Sender<Option<Demand>>,
    tasks: Tasks,
) {
    caches.nodes.synced().await;
    caches.floating.informer.synced().await;

    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    let _subscription = caches.on_serving_node_change(move || notify.notify_one());
    let notify = changed.clone();
    let _floating = caches.floating.informer.subscribe(move |_| notify.notify_one());
    let current = || caches.published_addresses(&caches.serving_nodes());
    let (sender, addresses) = watch::channel(current());

    let ControlContext { client, informers, clock, .. } = context;
    let demand = Arc::new(demand);
    gateway::start_leader(
        &tasks,
        gateway::LeaderContext { client, informers, clock, addresses, demand },
    );

    loop {
        changed.notified().await;
        let new = current();
        if *sender.borrow() != new {
            sender.send_replace(new);
        }
        tokio::time::sleep(batching::pause_after(caches.nodes.len())).await;
    }
}

/// The Secrets and ports that Gateways need.
#[derive(Clone)]
struct GatewayDemand {
    receiver: watch::Receiver<Option<Demand>>,
    tasks: Tasks,
}

impl GatewayDemand {
    /// Returns `None` until the Gateway API objects have been read.
    fn current(&self) -> Option<Demand> {
        self.receiver.borrow().clone()
    }

    /// Calls `handler` now and after each change.
    fn subscribe(&self, handler: impl Fn(Option<Demand>) + Send + Sync + 'static) -> Subscription {
        let mut receiver = self.receiver.clone();
        let group = self.tasks.child();
        let stop = group.stop_token();
        let follow = async move {
            loop {
                let demand = receiver.borrow_and_update().clone();
                handler(demand);
                if receiver.changed().await.is_err() {
                    return;
                }
            }
        };

        let cancel = stop.clone();
        group.spawn_once("gateway demand", async move {
            stop.run_until_cancelled(follow).await;
        });
        Subscription::on_drop(move || cancel.cancel())
    }
}
