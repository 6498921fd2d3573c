//! Watches of custom kinds whose CustomResourceDefinition may be installed or deleted at any time.

use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::reflector::{self, Scope, Sink};
use super::{Informer, Object, custom_kind};
use crate::client::{SharedClient, Target};
use crate::object::{Gvr, Value};
use crate::stdx::tasks::{RESTART, Tasks};

/// A CustomResourceDefinition without its schemas.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Definition {
    metadata: ObjectMeta,
    #[serde(skip_serializing)]
    spec: DefinitionSpec,
    status: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct DefinitionSpec {
    versions: Vec<DefinitionVersion>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct DefinitionVersion {
    name: String,
    served: bool,
}

custom_kind! {
    Definition as "CustomResourceDefinition", "apiextensions.k8s.io", "v1", "customresourcedefinitions",
    ClusterResourceScope
}

impl Definition {
    /// Starts an informer of the definition with this name, which is `PLURAL.GROUP`.
    pub(crate) fn watch(tasks: &Tasks, client: SharedClient, name: &str) -> Informer<Self> {
        Informer::start_optional(tasks, client, "", "", &format!("metadata.name={name}"))
    }

    /// Whether the definition is established, is not being deleted, and serves this version.
    pub(crate) fn serves(&self, version: &str) -> bool {
        let mut conditions = self.status["conditions"].as_array().into_iter().flatten();
        conditions.any(|it| it["type"] == "Established" && it["status"] == "True")
            && !self.is_deleting()
            && self.spec.versions.iter().any(|own| own.served && own.name == version)
    }
}

/// Fills `cache` with all objects of a resource whose definition has been seen, until `tasks` stop.
pub(crate) fn watch_objects(
    tasks: &Tasks,
    client: SharedClient,
    resource: &Gvr,
    cache: Arc<dyn Sink>,
) {
    let scope = Scope::all(Target::all(resource, ""));
    reflector::start(tasks, client, scope, Arc::new(OptionalSink(cache)));
}

/// Returns a cache of a custom kind. While the kind is not defined, the cache is empty and synced, and
/// costs one watch of the definition.
pub(crate) fn watch_when_defined<T: Object>(client: SharedClient, tasks: &Tasks) -> Informer<T> {
    watch_while_needed(watch::channel(true).1, client, tasks)
}

/// Like [`watch_when_defined`], but the cache is also empty while `is_needed` is false.
pub(crate) fn watch_while_needed<T: Object>(
    is_needed: watch::Receiver<bool>,
    client: SharedClient,
    tasks: &Tasks,
) -> Informer<T> {
    let cache = Informer::<T>::detached();
    follow_definition(T::gvr(), Arc::new(cache.clone()), is_needed, client, tasks);
    cache
}

fn follow_definition(
    resource: Gvr,
    cache: Arc<dyn Sink>,
    is_needed: watch::Receiver<bool>,
    client: SharedClient,
    tasks: &Tasks,
) {
    let name = format!("{}.{}", resource.resource, resource.group);
    let definitions = Definition::watch(tasks, client.clone(), &name);
    let parent = tasks.clone();

    tasks.spawn_loop(format!("definition {name}"), RESTART, move || {
        let definitions = definitions.clone();
        let parent = parent.clone();
        let resource = resource.clone();
        let cache = cache.clone();
        let client = client.clone();
        let mut is_needed = is_needed.clone();

        async move {
            let mut changes = definitions.changes();
            changes.wait_for(|progress| progress.synced).await?;

            loop {
                let uid = served_uid(&definitions, &resource.version);
                let was_needed = *is_needed.borrow();
                let group = parent.child();
                let _stop_on_drop = group.stop_token().drop_guard();
                match uid {
                    Some(_) if was_needed => {
                        watch_objects(&group, client.clone(), &resource, cache.clone())
                    }
                    _ => cache.replace(Vec::new(), 0),
                }

                // A definition that is deleted and created again has another uid, and needs a new list.
                while served_uid(&definitions, &resource.version) == uid
                    && *is_needed.borrow() == was_needed
                {
                    tokio::select! {
                        changed = changes.changed() => changed?,
                        Ok(()) = is_needed.changed() => {}
                    }
                }
                group.shutdown().await;
            }
        }
    });
}

/// Returns the uid of the watched definition, if it serves this version.
fn served_uid(definitions: &Informer<Definition>, version: &str) -> Option<String> {
    let definition = definitions.list("").pop()?;
    definition.serves(version).then(|| definition.uid().to_owned())
}

/// A cache whose resource may be refused for a while: another master may not serve a new definition yet,
/// and a deleted one is noticed only afterwards.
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
