//! Reports the missing Services and the unusable certificate of each IngressRoute as events.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;

use super::caches::Caches;
use super::problems::{Problem, check_backend, check_certificate, missing_certificate};
use super::reports::Reports;
use super::secret_watch::get_secret;
use crate::ingress::traefik::IngressRoute;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, IndexBy, Subscription};
use crate::reconcile::{Action, Controller, Object, ObjectKey, Queue};
use crate::stdx::clock::SharedClock;

/// By the Services and the Secret that a route names. If two of them share a name, it costs one more check.
static BY_REFERENCE: IndexBy<IngressRoute> = IndexBy(|route| {
    let services = route.service_backends().into_iter().map(|backend| backend.name);
    let names = services.chain(route.tls_secret().map(str::to_owned));
    names.map(|name| ObjectKey::new(route.namespace(), name).to_string()).collect()
});

pub(super) struct IngressRouteController {
    caches: Caches,
    clock: SharedClock,
    reports: Reports,
}

impl IngressRouteController {
    pub(super) fn new(caches: &Caches, clock: &SharedClock) -> Self {
        caches.traefik.routes.add_index(&BY_REFERENCE);
        Self { caches: caches.clone(), clock: clock.clone(), reports: Reports::new(clock.clone()) }
    }

    /// Returns a callback that enqueues the routes which name an object, or all for `None`.
    fn enqueue_users(&self, queue: &Queue<ObjectKey>) -> impl Fn(Option<&ObjectKey>) + use<> {
        let routes = self.caches.traefik.routes.clone();
        let queue = queue.clone();

        move |named| {
            let users = match named {
                Some(key) => routes.by_index(&BY_REFERENCE, &key.to_string()),
                None => routes.list(""),
            };
            users.iter().for_each(|route| queue.add(route.key()));
        }
    }

    async fn find_problems(&self, route: &IngressRoute, pass: &Pass) -> Result<BTreeSet<Problem>> {
        let namespace = route.namespace();
        let mut problems = BTreeSet::new();
        for backend in route.service_backends() {
            problems.extend(check_backend(&self.caches.services, namespace, &backend));
        }

        if let Some(name) = route.tls_secret() {
            let key = ObjectKey::new(namespace, name);
            problems.extend(match get_secret(&self.caches.secrets, pass.client(), &key).await? {
                Some(secret) => check_certificate(name, secret, self.clock.now()),
                None => Some(missing_certificate(name)),
            });
        }
        Ok(problems)
    }
}

#[async_trait]
impl Controller for IngressRouteController {
    fn name(&self) -> &'static str {
        "ingress-route-events"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.caches.all()
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.caches.traefik.routes.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let for_class = self.enqueue_users(queue);
        let for_service = self.enqueue_users(queue);
        let for_secret = self.enqueue_users(queue);
        let queue = queue.clone();

        vec![
            self.caches.traefik.on_route_change(move |key| queue.add(key)),
            self.caches.classes.subscribe(move |_| for_class(None)),
            self.caches.services.subscribe(move |event| {
                event.newest().into_iter().for_each(|service| for_service(Some(&service.key())));
            }),
            self.caches.secrets.subscribe(for_secret),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let route = self.caches.traefik.routes.get_by_key(key).filter(|it| it.has_our_class());
        let Some(route) = route.filter(|_| self.caches.served_classes().replaces_traefik()) else {
            self.reports.forget(key);
            return Ok(Action::Await);
        };

        if let Some(grace) = self.reports.remaining_grace(&route.metadata) {
            return Ok(Action::After(grace));
        }

        self.reports.report(&*route, self.find_problems(&route, pass).await?, pass);
        Ok(Action::Await)
    }
}
