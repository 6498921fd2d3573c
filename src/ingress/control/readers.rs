//! Lets only the nodes that serve routes read routes and Middlewares, whose headers may hold tokens.
//!
//! Masters create the two ClusterRoleBindings when they start. Only the subjects are set here.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;

use super::Caches;
use super::grants::serving_subjects;
use crate::object::ingress::serving_label;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Change, Controller, Informer, Informers, ObjectKey, Queue};

const ROUTES: &str = "clusterd:ingress-routes";
const MIDDLEWARES: &str = "clusterd:ingress-middlewares";

pub(super) struct ReaderController {
    caches: Caches,
    routes: Informer<ClusterRoleBinding>,
    middlewares: Informer<ClusterRoleBinding>,
}

impl ReaderController {
    pub(super) fn new(caches: &Caches, informers: &Informers) -> Self {
        Self {
            caches: caches.clone(),
            routes: informers.selected("", &format!("metadata.name={ROUTES}")),
            middlewares: informers.selected("", &format!("metadata.name={MIDDLEWARES}")),
        }
    }

    fn plan(&self, binding: Option<Arc<ClusterRoleBinding>>, is_served: bool) -> Option<Change> {
        let old = binding?;
        let subjects = if is_served { serving_subjects(&self.caches) } else { Vec::new() };
        if subjects == old.subjects.as_deref().unwrap_or_default() {
            return None;
        }

        Some(Change::update(&ClusterRoleBinding { subjects: Some(subjects), ..(*old).clone() }))
    }
}

/// Returns the controller's only key. One pass covers both bindings.
fn key() -> ObjectKey {
    ObjectKey::new("", ROUTES)
}

#[async_trait]
impl Controller for ReaderController {
    fn name(&self) -> &'static str {
        "ingress-route-readers"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.caches.classes.clone()),
            Arc::new(self.caches.nodes.clone()),
            Arc::new(self.routes.clone()),
            Arc::new(self.middlewares.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![key()]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let [for_routes, for_middlewares, for_class, for_node] = [(); 4].map(|()| queue.clone());

        vec![
            self.routes.subscribe(move |_| for_routes.add(key())),
            self.middlewares.subscribe(move |_| for_middlewares.add(key())),
            self.caches.classes.subscribe(move |_| for_class.add(key())),
            self.caches.nodes.subscribe(move |event| {
                if event.old.map(|it| serving_label(it)) != event.new.map(|it| serving_label(it)) {
                    for_node.add(key());
                }
            }),
        ]
    }

    async fn reconcile(&self, _: &ObjectKey, pass: &Pass) -> Result<Action> {
        let classes = self.caches.served_classes();

        let mut changes = Vec::new();
        changes.extend(self.plan(self.routes.get("", ROUTES), classes.is_enabled()));
        changes
            .extend(self.plan(self.middlewares.get("", MIDDLEWARES), classes.replaces_traefik()));

        pass.apply_all(changes).await?;
        Ok(Action::Await)
    }
}
