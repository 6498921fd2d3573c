//! Creates the built-in IngressClass, or removes it under `--disable ingress`.
//!
//! The class takes nothing away from an existing controller: whether it is the default, and whether it
//! serves the class name `nginx`, is decided once, when it is created. Users may change both later.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::port_conflicts::{external_ports, is_requested_by_load_balancer};
use super::{Caches, GatewayDemand};
use crate::client::{ListOptions, SharedClient, Target, WriteOptions};
use crate::ingress::gateway;
use crate::ingress::node::{class_name, is_ours};
use crate::object::ingress::{
    CLASS_NAME, CONTROLLER_NAME, HTTP_PORT, HTTPS_PORT, NGINX_CLASS_ANNOTATION,
    PORTS_IN_USE_ANNOTATION, ports_in_use,
};
use crate::object::status::Result;
use crate::object::well_known::annotation::IS_DEFAULT_INGRESS_CLASS as IS_DEFAULT;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Change, Controller, Object, ObjectKey, Queue};

/// Which Ingresses the class serves besides those that name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClassSettings {
    is_default: bool,
    serves_nginx: bool,
}

impl ClassSettings {
    fn for_cluster(classes: &[Arc<IngressClass>], ingresses: &[Arc<Ingress>]) -> Self {
        let class_names = || ingresses.iter().map(|ingress| class_name(ingress));
        Self {
            is_default: classes.is_empty() && class_names().all(|name| name.is_some()),
            serves_nginx: class_names().all(|name| name != Some("nginx")),
        }
    }

    fn from_class(class: &IngressClass) -> Self {
        Self {
            is_default: class.annotation(IS_DEFAULT) == Some("true"),
            serves_nginx: class.annotation(NGINX_CLASS_ANNOTATION) != Some("false"),
        }
    }

    /// Says why some Ingresses will not be served.
    fn log_restrictions(self) {
        if !self.is_default {
            tracing::info!(
                "the new IngressClass {CLASS_NAME} is not the default, because another controller \
                 may be in use; annotate it with {IS_DEFAULT}=true to change that"
            );
        }
        if !self.serves_nginx {
            tracing::info!(
                "the built-in ingress leaves the class nginx to another controller; annotate the \
                 IngressClass {CLASS_NAME} with {NGINX_CLASS_ANNOTATION}=true to change that"
            );
        }
    }

    fn to_class(self) -> Value {
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "IngressClass",
            "metadata": {"name": CLASS_NAME, "annotations": {
                IS_DEFAULT: self.is_default.to_string(),
                NGINX_CLASS_ANNOTATION: self.serves_nginx.to_string(),
            }},
            "spec": {"controller": CONTROLLER_NAME},
        })
    }
}

/// Returns the IngressClass of a new cluster.
pub(crate) fn default_class() -> Value {
    ClassSettings::for_cluster(&[], &[]).to_class()
}

async fn list_all<T: Object>(client: &SharedClient) -> Result<Vec<Arc<T>>> {
    let list = client.list(&Target::all(&T::gvr(), ""), &ListOptions::default()).await?;
    Ok(list.items.iter().filter_map(|item| T::from_json(item).ok()).map(Arc::new).collect())
}

/// Creates the class before a new cluster accepts Ingresses, so that the first ones get it as their
/// default.
pub(crate) async fn create_class_if_missing(client: &SharedClient) -> Result<()> {
    let classes = list_all::<IngressClass>(client).await?;
    if classes.iter().any(|class| class.name() == CLASS_NAME) {
        return Ok(());
    }

    let settings = ClassSettings::for_cluster(&classes, &list_all(client).await?);
    settings.log_restrictions();
    let target = Target::all(&IngressClass::gvr(), "");
    client.create(&target, settings.to_class(), &WriteOptions::default()).await.map(drop)
}

fn class_key() -> ObjectKey {
    ObjectKey::new("", CLASS_NAME)
}

pub(super) struct ClassController {
    caches: Caches,
    demand: GatewayDemand,
    is_enabled: bool,
    /// The settings with which a deleted class is recreated.
    last_settings: Mutex<Option<ClassSettings>>,
}

impl ClassController {
    pub(super) fn new(caches: &Caches, demand: GatewayDemand, is_enabled: bool) -> Self {
        Self { caches: caches.clone(), demand, is_enabled, last_settings: Mutex::default() }
    }

    fn plan_creation(&self) -> Change {
        let classes = self.caches.classes.list("");
        let has_default = classes.iter().any(|class| ClassSettings::from_class(class).is_default);
        let settings = match *self.last_settings.lock() {
            Some(last) => ClassSettings { is_default: last.is_default && !has_default, ..last },
            None => ClassSettings::for_cluster(&classes, &self.caches.ingresses.list("")),
        };

        settings.log_restrictions();
        Change::Create {
            target: Target::all(&IngressClass::gvr(), ""),
            object: settings.to_class(),
        }
    }

    /// Records the ports that routes need, except those that a LoadBalancer Service asked for first.
    fn plan_ports(&self, class: &IngressClass) -> Option<Change> {
        let current = ports_in_use(class);
        let mut ports: BTreeSet<u16> =
            self.demand.current().map_or_else(|| current.clone(), |demand| demand.ports);
        if self.caches.has_served_objects() {
            ports.extend([HTTP_PORT, HTTPS_PORT]);
        }
        if ports == current {
            return None;
        }

        let nodes = self.caches.serving_nodes();
        ports.retain(|port| {
            current.contains(port)
                || !(nodes.is_empty() || is_requested_by_load_balancer(&self.caches, &nodes, *port))
        });

        let text: Vec<String> = ports.iter().map(u16::to_string).collect();
        let text = (!text.is_empty()).then(|| text.join(","));
        let patch = json!({"metadata": {"annotations": {PORTS_IN_USE_ANNOTATION: text}}});
        (ports != current).then(|| Change::merge(class, patch))
    }
}

#[async_trait]
impl Controller for ClassController {
    fn name(&self) -> &'static str {
        "ingress-class"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.caches.all()
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![class_key()]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let [for_class, for_ingress, for_service, for_node, for_gateway, for_route] =
            [(); 6].map(|()| {
                let queue = queue.clone();
                move || queue.add(class_key())
            });

        vec![
            self.caches.classes.subscribe(move |_| for_class()),
            self.caches.ingresses.subscribe(move |event| {
                if event.old.map(|it| class_name(it)) != event.new.map(|it| class_name(it)) {
                    for_ingress();
                }
            }),
            self.caches.services.subscribe(move |event| {
                if event.old.is_some_and(|service| !external_ports(service).is_empty()) {
                    for_service();
                }
            }),
            self.caches.traefik.on_route_change(move |_| for_route()),
            self.caches.on_serving_node_change(for_node),
            self.demand.subscribe(move |_| for_gateway()),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let change = match self.caches.classes.get_by_key(key) {
            None => self.is_enabled.then(|| self.plan_creation()),
            Some(class) if !is_ours(&class) || class.is_deleting() => None,
            Some(class) if self.is_enabled => {
                *self.last_settings.lock() = Some(ClassSettings::from_class(&class));
                self.plan_ports(&class)
            }
            Some(class) => Some(Change::delete(&*class)),
        };

        pass.apply_all(change).await?;
        if !self.is_enabled {
            gateway::remove_class(pass.client()).await?;
        }
        Ok(Action::Await)
    }
}
