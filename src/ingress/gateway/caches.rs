//! The informer caches of Gateway API, and which routes a change in them affects.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::GROUP;
use super::conditions::Problem;
use super::installation::Installation;
use super::resources::{
    BackendTlsPolicy, Gateway, GatewayClass, ReferenceGrant, RouteKey, RouteKind, RouteObject,
};
use crate::model::ownership::sharing::SHARED_WITH;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, InformerEvent, Object, ObjectKey};

pub(super) struct Caches {
    pub(super) classes: Informer<GatewayClass>,
    pub(super) gateways: Informer<Gateway>,
    pub(super) grants: Informer<ReferenceGrant>,
    pub(super) namespaces: Informer<Namespace>,
    pub(super) policies: Informer<BackendTlsPolicy>,
    /// In the order of [`RouteKind`].
    routes: [Informer<RouteObject>; RouteKind::ALL.len()],
}

impl Caches {
    /// Creates empty caches. The caller fills `namespaces`.
    pub(super) fn new(namespaces: Informer<Namespace>) -> Self {
        Self {
            classes: Informer::detached(),
            gateways: Informer::detached(),
            grants: Informer::detached(),
            namespaces,
            policies: Informer::detached(),
            routes: RouteKind::ALL.map(|_| Informer::detached()),
        }
    }

    pub(super) fn routes(&self, kind: RouteKind) -> &Informer<RouteObject> {
        &self.routes[kind as usize]
    }

    /// Starts watching classes and Gateways, and waits for their first list.
    pub(super) async fn load_gateways(&self, installation: &Installation) {
        installation.watch("gatewayclasses", Arc::new(self.classes.clone()));
        installation.watch("gateways", Arc::new(self.gateways.clone()));
        self.classes.synced().await;
        self.gateways.synced().await;
    }

    /// Starts watching routes, grants and policies, and waits for their first list and that of the
    /// namespaces.
    pub(super) async fn load_routes(&self, installation: &Installation) {
        installation.watch("referencegrants", Arc::new(self.grants.clone()));
        installation.watch("backendtlspolicies", Arc::new(self.policies.clone()));
        for kind in RouteKind::ALL {
            installation.watch(kind.plural(), Arc::new(self.routes(kind).clone()));
        }

        self.grants.synced().await;
        self.policies.synced().await;
        for routes in &self.routes {
            routes.synced().await;
        }
        self.namespaces.synced().await;
    }

    /// Checks that an object of `from_kind` in `from_namespace` may refer to a Service or Secret.
    pub(super) fn check_reference(
        &self,
        from_kind: &str,
        from_namespace: &str,
        to_kind: &str,
        to: &ObjectKey,
    ) -> Result<(), Problem> {
        let permits = |grant: &Arc<ReferenceGrant>| {
            let is_from = grant.spec.from.iter().any(|from| {
                from.is_to(GROUP, from_kind) && from.namespace.as_deref() == Some(from_namespace)
            });
            let is_to = grant.spec.to.iter().any(|target| {
                target.is_to("", to_kind) && (target.name.is_empty() || target.name == to.name)
            });
            is_from && is_to
        };

        if to.namespace == from_namespace || self.grants.list(&to.namespace).iter().any(permits) {
            return Ok(());
        }
        let message = format!(
            "no ReferenceGrant in namespace {} allows {from_kind}s of namespace {from_namespace} to refer to {to_kind} {}",
            to.namespace, to.name
        );
        Err(Problem::new("RefNotPermitted", message))
    }

    /// Records every cached object and every later change in `queue`. Changes to only the status of a
    /// route are recorded if `with_route_status` is set.
    pub(super) fn subscribe(
        &self,
        queue: &Arc<ChangeQueue>,
        with_route_status: bool,
    ) -> Vec<Subscription> {
        let mut subscriptions = vec![
            queue.subscribe(&self.classes, |_| true, |changes, _| changes.recheck_gateways = true),
            queue.subscribe(&self.gateways, |_| true, |changes, _| changes.recheck_gateways = true),
            queue.subscribe(&self.policies, |_| true, |changes, _| changes.recheck_policies = true),
            queue.subscribe(
                &self.grants,
                |_| true,
                |changes, key| {
                    changes.recheck_gateways = true;
                    changes.grant_namespaces.insert(key.namespace);
                },
            ),
            queue.subscribe(
                &self.namespaces,
                |event| differs(event, |old, new| old.metadata.labels != new.metadata.labels),
                |changes, key| {
                    changes.namespaces.insert(key.name);
                },
            ),
        ];

        for kind in RouteKind::ALL {
            subscriptions.push(queue.subscribe(
                self.routes(kind),
                move |event| with_route_status || differs(event, has_new_spec),
                move |changes, key| {
                    changes.routes.insert((kind, key));
                },
            ));
        }
        subscriptions
    }

    /// Returns the routes that changed or that depend on something that changed.
    pub(super) fn affected_routes(&self, changes: Changes) -> BTreeSet<RouteKey> {
        let Changes { mut routes, gateways, namespaces, grant_namespaces, services, .. } = changes;
        let has_backend_changes = !grant_namespaces.is_empty() || !services.is_empty();
        if gateways.is_empty() && namespaces.is_empty() && !has_backend_changes {
            return routes;
        }

        for kind in RouteKind::ALL {
            for route in self.routes(kind).list("") {
                let namespace = route.namespace();
                let mut parents = route.spec.gateway_refs();
                let backends = route.spec.rules.iter().flat_map(|rule| &rule.backend_refs);
                let mut backends = backends.map(|backend| backend.target.target_key(namespace));

                if namespaces.contains(namespace)
                    || parents.any(|parent| gateways.contains(&parent.target_key(namespace)))
                    || backends.any(|service| {
                        services.contains(&service) || grant_namespaces.contains(&service.namespace)
                    })
                {
                    routes.insert((kind, route.key()));
                }
            }
        }
        routes
    }
}

/// Whether the event adds or deletes an object, or is an update for which `compare` is true.
pub(super) fn differs<T>(event: InformerEvent<'_, T>, compare: fn(&T, &T) -> bool) -> bool {
    event.old.zip(event.new).is_none_or(|(old, new)| compare(old, new))
}

fn has_new_spec(old: &RouteObject, new: &RouteObject) -> bool {
    old.uid() != new.uid()
        || old.metadata.generation != new.metadata.generation
        || old.annotation(SHARED_WITH) != new.annotation(SHARED_WITH)
}

/// What changed since the last pass.
#[derive(Default)]
pub(super) struct Changes {
    /// Whether a class, a Gateway or a grant changed.
    pub(super) recheck_gateways: bool,
    /// Whether a BackendTLSPolicy or one of its CAs changed.
    pub(super) recheck_policies: bool,
    /// The Gateways whose resolved form changed.
    pub(super) gateways: BTreeSet<ObjectKey>,
    pub(super) routes: BTreeSet<RouteKey>,
    pub(super) services: BTreeSet<ObjectKey>,
    namespaces: BTreeSet<String>,
    grant_namespaces: BTreeSet<String>,
}

/// Collects changes for one consumer, which handles all of them in one pass.
#[derive(Default)]
pub(super) struct ChangeQueue {
    changes: Mutex<Changes>,
    wake: Notify,
}

impl ChangeQueue {
    pub(super) fn subscribe<T: Object>(
        self: &Arc<Self>,
        informer: &Informer<T>,
        is_relevant: impl Fn(InformerEvent<'_, T>) -> bool + Send + Sync + 'static,
        record: impl Fn(&mut Changes, ObjectKey) + Send + Sync + 'static,
    ) -> Subscription {
        let queue = self.clone();
        informer.subscribe(move |event| {
            if is_relevant(event)
                && let Some(object) = event.newest()
            {
                record(&mut queue.changes.lock(), object.key());
                queue.request_pass();
            }
        })
    }

    pub(super) fn request_pass(&self) {
        self.wake.notify_one();
    }

    pub(super) fn recheck_policies(&self) {
        self.changes.lock().recheck_policies = true;
        self.request_pass();
    }

    pub(super) async fn wait(&self) {
        self.wake.notified().await;
    }

    pub(super) fn take(&self) -> Changes {
        std::mem::take(&mut *self.changes.lock())
    }
}
