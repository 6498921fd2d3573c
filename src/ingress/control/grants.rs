//! Lets the serving nodes read the Secrets and ConfigMaps that routes need, with a Role and a RoleBinding per
//! namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding, Subject};

use super::caches::secret_names;
use super::{Caches, GatewayDemand};
use crate::ingress::node::class_name;
use crate::model::grants::{all_nodes_subject, node_subject, plan_binding, plan_role};
use crate::object::ingress::{ServingNodes, serving_label};
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Controller, Informer, Informers, Object, ObjectKey, Queue};

/// The name of the Role and of the RoleBinding.
const NAME: &str = "clusterd:ingress-secrets";

#[derive(Clone)]
pub(super) struct GrantController {
    caches: Caches,
    roles: Informer<Role>,
    bindings: Informer<RoleBinding>,
    demand: GatewayDemand,
}

fn grant_key(namespace: &str) -> ObjectKey {
    ObjectKey::new(namespace, NAME)
}

fn granted_names(role: Option<&Role>, resource: &str) -> BTreeSet<String> {
    let rules = role.iter().flat_map(|role| role.rules.iter().flatten());
    let rules = rules.filter(|rule| rule.resources.iter().flatten().any(|it| it == resource));
    rules.flat_map(|rule| rule.resource_names.iter().flatten().cloned()).collect()
}

impl GrantController {
    pub(super) fn new(caches: &Caches, informers: &Informers, demand: GatewayDemand) -> Self {
        let by_name = format!("metadata.name={NAME}");
        Self {
            caches: caches.clone(),
            roles: informers.selected("", &by_name),
            bindings: informers.selected("", &by_name),
            demand,
        }
    }

    fn needed_secrets(&self, namespace: &str, role: Option<&Role>) -> BTreeSet<String> {
        let ingresses = self.caches.served_ingresses(namespace);
        let mut names: BTreeSet<String> =
            ingresses.iter().flat_map(|ingress| secret_names(ingress)).collect();
        names.extend(
            self.caches.traefik_secrets(namespace).into_iter().map(|key| key.name.to_string()),
        );

        match self.demand.current() {
            Some(demand) => {
                let here = demand.secrets.iter().filter(|secret| &*secret.namespace == namespace);
                names.extend(here.map(|secret| secret.name.to_string()));
            }
            // Revoke nothing until it is known what Gateways need.
            None => names.extend(granted_names(role, "secrets")),
        }
        names
    }

    /// Returns the ConfigMaps with the CAs of BackendTLSPolicies.
    fn needed_config_maps(&self, namespace: &str, role: Option<&Role>) -> BTreeSet<String> {
        let Some(demand) = self.demand.current() else { return granted_names(role, "configmaps") };

        let here = demand.config_maps.iter().filter(|it| &*it.namespace == namespace);
        here.map(|it| it.name.to_string()).collect()
    }
}

pub(super) fn serving_subjects(caches: &Caches) -> Vec<Subject> {
    let nodes = caches.nodes.list("");
    if nodes.iter().all(|node| serving_label(node).is_none()) {
        return vec![all_nodes_subject()];
    }

    let serving = ServingNodes::new(&nodes);
    let nodes = nodes.iter().filter(|node| serving.contains(node));
    nodes.map(|node| node_subject(node.name())).collect()
}

#[async_trait]
impl Controller for GrantController {
    fn name(&self) -> &'static str {
        "ingress-secret-grants"
    }

    fn workers(&self) -> usize {
        2
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut caches = self.caches.all();
        caches.push(Arc::new(self.roles.clone()));
        caches.push(Arc::new(self.bindings.clone()));
        caches
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let mut keys: BTreeSet<ObjectKey> =
            self.caches.ingresses.keys().iter().map(|key| grant_key(&key.namespace)).collect();
        keys.extend(self.roles.keys().into_iter().chain(self.bindings.keys()));
        keys.extend(self.caches.traefik_secrets("").iter().map(|key| grant_key(&key.namespace)));
        let demand = self.demand.current().unwrap_or_default();
        let needed = demand.secrets.iter().chain(&demand.config_maps);
        keys.extend(needed.map(|name| grant_key(&name.namespace)));
        keys.into_iter().collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let [for_class, for_gateway] = [(); 2].map(|()| {
            let controller = self.clone();
            let queue = queue.clone();
            move || controller.keys().into_iter().for_each(|key| queue.add(key))
        });
        let [for_ingress, for_role, for_binding, for_node] = [(); 4].map(|()| queue.clone());
        let [for_route, for_middleware] = [(); 2].map(|()| queue.clone());
        let traefik = &self.caches.traefik;
        let roles = self.roles.clone();

        vec![
            self.caches.classes.subscribe(move |_| for_class()),
            self.demand.subscribe(move |_| for_gateway()),
            traefik.on_route_change(move |key| for_route.add(grant_key(&key.namespace))),
            traefik.on_middleware_change(move |key| for_middleware.add(grant_key(&key.namespace))),
            self.caches.ingresses.subscribe(move |event| {
                let names = |ingress: Option<&Arc<Ingress>>| {
                    ingress.map(|ingress| secret_names(ingress)).unwrap_or_default()
                };
                let old = names(event.old);
                let new = names(event.new);
                let is_same_class =
                    event.old.map(|it| class_name(it)) == event.new.map(|it| class_name(it));
                if let Some(ingress) = event.newest()
                    && (old != new || !(is_same_class || new.is_empty()))
                {
                    for_ingress.add(grant_key(ingress.namespace()));
                }
            }),
            self.roles.subscribe(move |event| {
                event.newest().into_iter().for_each(|role| for_role.add(role.key()));
            }),
            self.bindings.subscribe(move |event| {
                event.newest().into_iter().for_each(|binding| for_binding.add(binding.key()));
            }),
            self.caches.nodes.subscribe(move |event| {
                if event.old.map(|it| serving_label(it)) != event.new.map(|it| serving_label(it)) {
                    roles.keys().into_iter().for_each(|key| for_node.add(key));
                }
            }),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let role = self.roles.get_by_key(key);
        let binding = self.bindings.get_by_key(key);
        let secrets = self.needed_secrets(&key.namespace, role.as_deref());
        let config_maps = self.needed_config_maps(&key.namespace, role.as_deref());
        let is_unused = secrets.is_empty() && config_maps.is_empty();
        let subjects = if is_unused { Vec::new() } else { serving_subjects(&self.caches) };

        let changes = [
            plan_role(
                key,
                role.as_deref(),
                &["get", "list", "watch"],
                [("configmaps", config_maps), ("secrets", secrets)].into(),
            ),
            plan_binding(key, binding.as_deref(), subjects),
        ];

        match pass.apply_all(changes.into_iter().flatten().collect::<Vec<_>>()).await {
            // A Gateway may name a Secret in a namespace that does not exist.
            Err(status) if is_namespace_terminating(&status) || status.is_not_found() => {
                Ok(Action::Await)
            }
            result => result.map(|()| Action::Await),
        }
    }
}
