//! The informers of Traefik's kinds, and queries on them.

use std::sync::Arc;

use tokio::sync::watch;

use super::Middlewares;
use super::resources::{IngressRoute, Middleware};
use crate::client::SharedClient;
use crate::ingress::table::ObjectName;
use crate::reconcile::definitions::{watch_when_defined, watch_while_needed};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stdx::tasks::Tasks;

#[derive(Clone)]
pub(crate) struct Caches {
    pub(crate) routes: Informer<IngressRoute>,
    middlewares: Informer<Middleware>,
}

impl Caches {
    pub(crate) fn start(client: SharedClient, tasks: &Tasks) -> Self {
        Self::start_on_node(client, watch::channel(true).1, tasks)
    }

    /// A node may read Middlewares only while it serves Traefik's objects.
    pub(crate) fn start_on_node(
        client: SharedClient,
        replaces_traefik: watch::Receiver<bool>,
        tasks: &Tasks,
    ) -> Self {
        let routes = watch_when_defined(client.clone(), tasks);
        Self { routes, middlewares: watch_while_needed(replaces_traefik, client, tasks) }
    }

    pub(crate) fn all(&self) -> [Arc<dyn CacheSync>; 2] {
        [Arc::new(self.routes.clone()), Arc::new(self.middlewares.clone())]
    }

    pub(crate) async fn synced(&self) {
        self.routes.synced().await;
        self.middlewares.synced().await;
    }

    pub(crate) fn middlewares(&self) -> Middlewares {
        Middlewares::new(self.middlewares.clone())
    }

    pub(crate) fn has_routes(&self) -> bool {
        self.routes.list("").iter().any(|route| route.has_our_class())
    }

    /// Lists the Services that Middlewares name for error pages.
    pub(crate) fn error_services(&self) -> Vec<ObjectName> {
        self.middlewares.list("").iter().filter_map(|it| it.error_service()).collect()
    }

    /// Lists the Secrets that the objects of a namespace name, or those of all for "".
    pub(crate) fn secrets(&self, namespace: &str) -> Vec<ObjectKey> {
        let mut secrets = Vec::new();
        for route in self.routes.list(namespace).iter().filter(|route| route.has_our_class()) {
            secrets.extend(route.tls_secret().map(|name| ObjectKey::new(route.namespace(), name)));
        }
        for middleware in self.middlewares.list(namespace) {
            let name = middleware.auth_secret();
            secrets.extend(name.map(|name| ObjectKey::new(middleware.namespace(), name)));
        }

        secrets
    }

    /// Calls `handler` with the key of each IngressRoute, and again when it changes.
    pub(crate) fn on_route_change(
        &self,
        handler: impl Fn(ObjectKey) + Send + Sync + 'static,
    ) -> Subscription {
        self.routes.subscribe(move |event| event.newest().iter().for_each(|it| handler(it.key())))
    }

    /// Calls `handler` with the key of each Middleware, and again when it changes.
    pub(crate) fn on_middleware_change(
        &self,
        handler: impl Fn(ObjectKey) + Send + Sync + 'static,
    ) -> Subscription {
        let middlewares = &self.middlewares;
        middlewares.subscribe(move |event| event.newest().iter().for_each(|it| handler(it.key())))
    }
}
