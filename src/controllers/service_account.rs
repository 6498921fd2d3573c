//! Ensures that every active namespace has the `default` ServiceAccount and the `kube-root-ca.crt`
//! ConfigMap.
//!
//! Each is maintained by its own instance of one generic controller, running as its own user.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};

use super::common::handlers;
use crate::object::status::Result;
use crate::object::well_known::annotation;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, Object, ObjectKey};

/// The name of the ConfigMap with the cluster's CA.
pub const ROOT_CA: &str = "kube-root-ca.crt";
const ROOT_CA_DESCRIPTION: &str = "Contains a CA bundle that can be used to verify the \
    kube-apiserver when using internal endpoints such as the internal service IP or \
    kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes \
    clusters.";

/// Given a namespace and its existing object, returns the desired object, or `None` if it is up to date.
type DesiredObject<T> = Box<dyn Fn(&str, Option<&T>) -> Option<T> + Send + Sync>;

/// A controller that maintains one object in each namespace.
pub struct PerNamespaceObject<T: Object> {
    name: &'static str,
    object: &'static str,
    namespaces: Informer<Namespace>,
    objects: Informer<T>,
    wanted: DesiredObject<T>,
}

/// The controller of the `default` ServiceAccount.
pub fn default_account_controller(informers: &Informers) -> PerNamespaceObject<ServiceAccount> {
    PerNamespaceObject {
        name: "serviceaccount",
        object: "default",
        namespaces: informers.of(),
        objects: informers.of(),
        wanted: Box::new(|namespace, present| {
            let mut account = ServiceAccount::default();
            account.metadata.namespace = Some(namespace.to_owned());
            account.metadata.name = Some("default".to_owned());
            present.is_none().then_some(account)
        }),
    }
}

/// The root CA publisher. `certificate` is in PEM format.
pub fn root_ca(informers: &Informers, certificate: String) -> PerNamespaceObject<ConfigMap> {
    PerNamespaceObject {
        name: "root-ca-certificate-publisher",
        object: ROOT_CA,
        namespaces: informers.of(),
        // Use a field selector to avoid caching all ConfigMaps.
        objects: informers.selected("", &format!("metadata.name={ROOT_CA}")),
        wanted: Box::new(move |namespace, present| {
            let data = std::collections::BTreeMap::from([("ca.crt".into(), certificate.clone())]);
            let described = present.is_some_and(|map| {
                map.annotation(annotation::DESCRIPTION) == Some(ROOT_CA_DESCRIPTION)
            });
            if described && present.is_some_and(|map| map.data.as_ref() == Some(&data)) {
                return None;
            }

            let mut map = present.cloned().unwrap_or_default();
            map.metadata.namespace = Some(namespace.to_owned());
            map.metadata.name = Some(ROOT_CA.to_owned());
            let annotations = map.metadata.annotations.get_or_insert_default();
            annotations.insert(annotation::DESCRIPTION.into(), ROOT_CA_DESCRIPTION.into());
            map.data = Some(data);
            Some(map)
        }),
    }
}

#[async_trait]
impl<T: Object> Controller for PerNamespaceObject<T> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.namespaces.clone()), Arc::new(self.objects.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.namespaces.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let namespaces = handlers::enqueue_self(&self.namespaces, queue);
        let queue = queue.clone();
        let name = self.object;
        let objects = self.objects.subscribe(move |event| {
            if let Some(object) = event.newest().filter(|object| object.name() == name) {
                queue.add(ObjectKey::new("", object.namespace()));
            }
        });
        vec![namespaces, objects]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let live = self.namespaces.get_by_key(key).filter(|namespace| !namespace.is_deleting());
        if live.is_none() {
            return Ok(Action::Await);
        }

        let present = self.objects.get(&key.name, self.object);
        let Some(wanted) = (self.wanted)(&key.name, present.as_deref()) else {
            return Ok(Action::Await);
        };

        let change = match present {
            Some(_) => Change::update(&wanted),
            None => Change::create(&wanted),
        };
        match pass.apply(change).await {
            Err(status) if status.is_already_exists() || is_namespace_terminating(&status) => {}
            Err(status) => return Err(status),
            Ok(_) => {}
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::FakeServer;
    use crate::stdx::clock::SystemClock;
    use crate::stdx::tasks::Tasks;
    use serde_json::json;

    #[tokio::test(start_paused = true)]
    async fn a_changed_certificate_is_published_again() {
        let server = FakeServer::new(SystemClock::shared());
        let tasks = Tasks::new();
        let informers = Informers::new(server.client(), &tasks);
        let publisher = root_ca(&informers, "PEM".to_owned());
        let first = (publisher.wanted)("ns", None).unwrap();
        assert_eq!(first.data.as_ref().unwrap()["ca.crt"], "PEM");
        assert_eq!((publisher.wanted)("ns", Some(&first)), None);
        let mut edited = first.clone();
        edited.data.as_mut().unwrap().insert("ca.crt".to_owned(), "other".to_owned());
        edited.metadata.labels = serde_json::from_value(json!({"mine": "yes"})).unwrap();
        let repaired = (publisher.wanted)("ns", Some(&edited)).unwrap();
        assert_eq!(repaired.data, first.data);
        assert_eq!(repaired.label("mine"), Some("yes"));
        tasks.shutdown().await;
    }
}
