//! The custom kinds of prometheus-operator, which are watched only while their definition is installed.

use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::client::{SharedClient, Target};
use crate::object::Value;
use crate::reconcile::reflector::{self, Scope, Sink};
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::{RESTART, Tasks};

/// Defines a kind of which an informer caches the metadata and one untyped field.
macro_rules! untyped_kind {
    ($name:ident, $field:ident, $group:literal, $plural:literal, $scope:ident) => {
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub(crate) metadata: ObjectMeta,
            pub(crate) $field: Value,
        }

        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = concat!($group, "/v1");
            const GROUP: &'static str = $group;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::$scope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

untyped_kind! { ServiceMonitor, spec, "monitoring.coreos.com", "servicemonitors", NamespaceResourceScope }
untyped_kind! { PodMonitor, spec, "monitoring.coreos.com", "podmonitors", NamespaceResourceScope }
untyped_kind! { PrometheusRule, spec, "monitoring.coreos.com", "prometheusrules", NamespaceResourceScope }
untyped_kind! {
    CustomResourceDefinition, status, "apiextensions.k8s.io", "customresourcedefinitions",
    ClusterResourceScope
}

/// Returns a cache of a custom kind. While the kind is not defined, the cache is empty and synced, and
/// costs one watch of the definition.
pub(crate) fn watch_when_defined<T: Object>(client: SharedClient, tasks: &Tasks) -> Informer<T> {
    let cache = Informer::<T>::detached();
    let scope = Scope::all(Target::all(&T::gvr(), ""));
    let name = format!("{}.{}", T::URL_PATH_SEGMENT, T::GROUP);
    follow_definition(&name, scope, Arc::new(OptionalSink(Arc::new(cache.clone()))), client, tasks);
    cache
}

fn follow_definition(
    name: &str,
    scope: Scope,
    cache: Arc<dyn Sink>,
    client: SharedClient,
    tasks: &Tasks,
) {
    let (selector, parent) = (format!("metadata.name={name}"), tasks.clone());
    let definitions = Informer::<CustomResourceDefinition>::start_optional(
        tasks,
        client.clone(),
        "",
        "",
        &selector,
    );
    tasks.spawn_loop(format!("definition {name}"), RESTART, move || {
        let (definitions, parent) = (definitions.clone(), parent.clone());
        let (scope, cache, client) = (scope.clone(), cache.clone(), client.clone());
        async move {
            let mut changes = definitions.changes();
            changes.wait_for(|progress| progress.synced).await?;
            loop {
                let (uid, group) = (established_uid(&definitions), parent.child());
                let _stop_on_drop = group.stop_token().drop_guard();
                match uid {
                    Some(_) => {
                        reflector::start(&group, client.clone(), scope.clone(), cache.clone())
                    }
                    None => cache.replace(Vec::new(), 0),
                }
                while established_uid(&definitions) == uid {
                    changes.changed().await?;
                }
                group.shutdown().await;
            }
        }
    });
}

fn established_uid(definitions: &Informer<CustomResourceDefinition>) -> Option<String> {
    let definition = definitions.list("").pop()?;
    let mut conditions = definition.status["conditions"].as_array()?.iter();
    let is_established = conditions.any(|it| it["type"] == "Established" && it["status"] == "True");
    (is_established && !definition.is_deleting()).then(|| definition.uid().to_owned())
}

/// A cache whose resource may be refused for a while: another master may not serve a new definition yet.
struct OptionalSink(Arc<dyn Sink>);

impl Sink for OptionalSink {
    fn replace(&self, items: Vec<Bytes>, revision: u64) {
        self.0.replace(items, revision);
    }

    fn upsert(&self, object: Bytes) {
        self.0.upsert(object);
    }

    fn remove(&self, object: Bytes) {
        self.0.remove(object);
    }

    fn progress(&self, revision: u64) {
        self.0.progress(revision);
    }

    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn is_optional(&self) -> bool {
        true
    }
}
