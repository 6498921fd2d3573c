//! The informers that the leader's ingress controllers share, and queries on them.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::nodes::{ServingNode, published_addresses};
use super::port_conflicts::{PODS_BY_HOST_PORT, SERVICES_BY_EXTERNAL_PORT};
use super::secret_watch::SecretWatch;
use crate::ingress::filters;
use crate::ingress::node::Classes;
use crate::ingress::traefik;
use crate::model::floating::SettingsCache;
use crate::object::ingress::{ServingNodes, serving_label};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{CachedPod, Informer, Informers, Object, ObjectKey};
use crate::stdx::tasks::Tasks;

#[derive(Clone)]
pub(crate) struct Caches {
    pub(crate) ingresses: Informer<Ingress>,
    pub(crate) classes: Informer<IngressClass>,
    pub(crate) nodes: Informer<Node>,
    pub(crate) services: Informer<Service>,
    pub(crate) pods: Informer<CachedPod>,
    pub(crate) secrets: Arc<SecretWatch>,
    pub(crate) floating: SettingsCache,
    pub(crate) traefik: traefik::Caches,
}

impl Caches {
    pub(super) fn new(informers: &Informers, tasks: &Tasks) -> Self {
        let services = informers.of::<Service>();
        let pods = informers.of::<CachedPod>();
        services.add_index(&SERVICES_BY_EXTERNAL_PORT);
        pods.add_index(&PODS_BY_HOST_PORT);
        Self {
            ingresses: informers.of(),
            classes: informers.of(),
            nodes: informers.of(),
            services,
            pods,
            secrets: Arc::new(SecretWatch::new(informers.client(), tasks)),
            floating: SettingsCache::new(informers),
            traefik: traefik::Caches::start(informers.client(), tasks),
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut caches: Vec<Arc<dyn CacheSync>> = vec![
            Arc::new(self.ingresses.clone()),
            Arc::new(self.classes.clone()),
            Arc::new(self.nodes.clone()),
            Arc::new(self.services.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.floating.informer.clone()),
        ];
        caches.extend(self.traefik.all());
        caches
    }

    pub(crate) fn served_classes(&self) -> Classes {
        Classes::new(self.classes.list("").iter().map(Arc::as_ref))
    }

    /// Lists the Ingresses of our classes in a namespace, or in all for "".
    pub(super) fn served_ingresses(&self, namespace: &str) -> Vec<Arc<Ingress>> {
        let classes = self.served_classes();
        let mut ingresses = self.ingresses.list(namespace);
        ingresses.retain(|ingress| classes.serves(ingress));
        ingresses
    }

    /// Lists the Secrets that the served objects of Traefik name in a namespace, or in all for "".
    pub(super) fn traefik_secrets(&self, namespace: &str) -> Vec<ObjectKey> {
        match self.served_classes().replaces_traefik() {
            true => self.traefik.secrets(namespace),
            false => Vec::new(),
        }
    }

    pub(super) fn has_served_objects(&self) -> bool {
        !self.served_ingresses("").is_empty()
            || (self.served_classes().replaces_traefik() && self.traefik.has_routes())
    }

    /// Lists the nodes that run the ingress, by name.
    pub(crate) fn serving_nodes(&self) -> Vec<ServingNode> {
        let nodes = self.nodes.list("");
        let serving = ServingNodes::new(&nodes);
        let nodes = nodes.iter().filter(|node| serving.contains(node));
        nodes.filter_map(|node| ServingNode::from_node(node)).collect()
    }

    /// Returns the addresses at which clients reach these nodes' ingress: `--ingress-vip`, or else their own.
    pub(super) fn published_addresses(&self, nodes: &[ServingNode]) -> Vec<String> {
        let floating = self.floating.current().ingress;
        if floating.is_empty() || nodes.is_empty() {
            return published_addresses(nodes);
        }
        floating.iter().map(ToString::to_string).collect()
    }

    /// Calls `handler` when [`Self::serving_nodes`] may have changed.
    pub(super) fn on_serving_node_change(
        &self,
        handler: impl Fn() + Send + Sync + 'static,
    ) -> Subscription {
        self.nodes.subscribe(move |event| {
            let fields = |node: &Arc<Node>| (serving_label(node), ServingNode::from_node(node));
            if event.old.map(fields) != event.new.map(fields) {
                handler();
            }
        })
    }
}

/// Returns the names of the Secrets in `spec.tls`.
pub(super) fn tls_secret_names(ingress: &Ingress) -> BTreeSet<&str> {
    let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    entries.filter_map(|tls| tls.secret_name.as_deref()).filter(|name| !name.is_empty()).collect()
}

/// Returns the names of all Secrets that an Ingress uses. They are in its own namespace.
pub(super) fn secret_names(ingress: &Ingress) -> BTreeSet<String> {
    let auth = filters::auth_secret_name(ingress);
    let auth = auth.filter(|secret| &*secret.namespace == ingress.namespace());
    let tls = tls_secret_names(ingress).into_iter().map(str::to_owned);
    tls.chain(auth.map(|secret| secret.name.to_string())).collect()
}
