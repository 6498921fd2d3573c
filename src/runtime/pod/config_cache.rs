//! A watch-based cache of the ConfigMaps and Secrets that this node's pods refer to.
//!
//! Each object has its own watch, because the Node authorizer allows reading only referenced objects, and
//! changes must reach volumes without polling. A watch stops when no pod refers to its object any more.
//!
//! Nearly every pod mounts `kube-root-ca.crt`, which would cost a master one watch per node and namespace.
//! It is therefore read when a pod starts or renews its token, and watched only if it differs from the CA.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::model::PodModel;
use crate::client::error::is_retryable;
use crate::client::{SharedClient, Target};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::reflector::{self, Scope};
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::Tasks;

/// Timeout for the initial sync of the watch on one ConfigMap or Secret.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
pub(in crate::runtime) const ROOT_CA: &str = "kube-root-ca.crt";
/// How long a read of [`ROOT_CA`] is reused. No token is renewed this often.
const ROOT_CA_AGE_MAX: Duration = Duration::from_secs(5 * 60);
/// Without an answer in this time, pods get the node's own copy of the CA.
const ROOT_CA_TIMEOUT: Duration = Duration::from_secs(3);

/// The kind of a cached object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceKind {
    /// A ConfigMap.
    ConfigMap,
    /// A Secret.
    Secret,
}

type Key = (SourceKind, String, String);

/// A callback that receives a pod's uid when a ConfigMap or Secret that the pod refers to changes.
pub type OnChange = Arc<dyn Fn(&str) + Send + Sync>;

/// The watch of an object did not deliver its first list in time.
#[derive(Debug, thiserror::Error)]
#[error("failed to sync {kind} cache: timed out waiting for the condition")]
pub(in crate::runtime) struct SyncTimeout {
    kind: &'static str,
}

#[derive(Clone)]
enum ObjectInformer {
    ConfigMap(Informer<core::ConfigMap>),
    Secret(Informer<core::Secret>),
}

struct Watch {
    informer: ObjectInformer,
    tasks: Tasks,
    users: Arc<Mutex<BTreeSet<String>>>,
    _subscription: Subscription,
    /// Set while the informer of [`ROOT_CA`] is not started: when to read the object again.
    next_read: Option<Instant>,
}

/// The watched ConfigMaps and Secrets.
pub struct ConfigCache {
    client: SharedClient,
    tasks: Tasks,
    on_change: OnChange,
    watches: Mutex<BTreeMap<Key, Watch>>,
    /// The expected content of [`ROOT_CA`].
    root_ca: Option<Arc<core::ConfigMap>>,
}

impl ConfigCache {
    /// Creates an empty cache. `cluster_ca` is the certificate that `kube-root-ca.crt` normally has.
    pub fn new(
        client: SharedClient,
        tasks: Tasks,
        on_change: OnChange,
        cluster_ca: Option<String>,
    ) -> Self {
        let root_ca = cluster_ca.map(root_ca_config_map);
        Self { client, tasks, on_change, watches: Mutex::default(), root_ca }
    }

    /// Sets the ConfigMaps and Secrets that a pod refers to, starting and stopping watches as needed.
    pub fn register(&self, uid: &str, namespace: &str, wanted: &BTreeSet<(SourceKind, String)>) {
        let key = |(kind, name): &(SourceKind, String)| (*kind, namespace.to_owned(), name.clone());
        let wanted: BTreeSet<Key> = wanted.iter().map(key).collect();

        let mut watches = self.watches.lock();
        for key in &wanted {
            if !watches.contains_key(key) {
                watches.insert(key.clone(), self.start_watch(key));
            }
            if let Some(watch) = watches.get(key) {
                watch.users.lock().insert(uid.to_owned());
            }
        }

        let mut unused = Vec::new();
        watches.retain(|key, watch| {
            if wanted.contains(key) {
                return true;
            }
            let mut users = watch.users.lock();
            users.remove(uid);
            if users.is_empty() {
                unused.push(watch.tasks.clone());
            }
            !users.is_empty()
        });
        drop(watches);

        unused.iter().for_each(|tasks| tasks.stop_token().cancel());
    }

    /// Drops a pod's references to ConfigMaps and Secrets.
    pub fn release(&self, uid: &str) {
        self.register(uid, "", &BTreeSet::new());
    }

    fn start_watch(&self, (kind, namespace, name): &Key) -> Watch {
        let tasks = self.tasks.child();
        let users: Arc<Mutex<BTreeSet<String>>> = Arc::default();
        let pods = users.clone();
        let on_change = self.on_change.clone();
        let notify = move || {
            // Copy the uids, so that the callback runs without the lock.
            let users: Vec<String> = pods.lock().iter().cloned().collect();
            users.iter().for_each(|uid| on_change(uid));
        };

        let field = format!("metadata.name={name}");
        let client = self.client.clone();
        let is_deferred =
            *kind == SourceKind::ConfigMap && name == ROOT_CA && self.root_ca.is_some();
        let (informer, subscription) = match kind {
            SourceKind::ConfigMap => {
                let informer = match is_deferred {
                    true => Informer::detached(),
                    false => Informer::start(&tasks, client, namespace, "", &field),
                };
                let subscription = informer.subscribe(move |_| notify());
                (ObjectInformer::ConfigMap(informer), subscription)
            }
            SourceKind::Secret => {
                let informer = Informer::start(&tasks, client, namespace, "", &field);
                let subscription = informer.subscribe(move |_| notify());
                (ObjectInformer::Secret(informer), subscription)
            }
        };

        let next_read = is_deferred.then(Instant::now);
        Watch { informer, tasks, users, _subscription: subscription, next_read }
    }

    /// Returns the cluster's CA if the object needs no watch. Otherwise its watch is running afterwards.
    async fn read_root_ca(&self, key: &Key) -> Option<Arc<core::ConfigMap>> {
        let next_read = self.watches.lock().get(key)?.next_read?;
        let expected = self.root_ca.clone()?;
        if Instant::now() < next_read {
            return Some(expected);
        }

        let (_, namespace, name) = key;
        let gvr = core::ConfigMap::gvr();
        let target = Target::object(&gvr, namespace, name);
        let is_usable = match tokio::time::timeout(ROOT_CA_TIMEOUT, self.client.get(&target)).await
        {
            Ok(Ok(found)) => {
                found["data"] == serde_json::json!(expected.data) && found["binaryData"].is_null()
            }
            Ok(Err(status)) => is_retryable(&status),
            Err(_) => true,
        };

        let mut watches = self.watches.lock();
        let watch = watches.get_mut(key).filter(|watch| watch.next_read.is_some())?;
        watch.next_read = is_usable.then(|| Instant::now() + ROOT_CA_AGE_MAX);
        if !is_usable && let ObjectInformer::ConfigMap(informer) = &watch.informer {
            let field_selector = format!("metadata.name={name}");
            let scope = Scope { field_selector, ..Scope::all(Target::all(&gvr, namespace)) };
            reflector::start(&watch.tasks, self.client.clone(), scope, Arc::new(informer.clone()));
        }

        is_usable.then_some(expected)
    }

    /// Returns the given ConfigMaps and Secrets from the cache, waiting for their watches to sync. They
    /// must be registered first.
    pub(in crate::runtime) async fn read_synced(
        &self,
        namespace: &str,
        wanted: &BTreeSet<(SourceKind, String)>,
    ) -> Result<ConfigMapsAndSecrets, SyncTimeout> {
        let mut found = ConfigMapsAndSecrets::default();
        for (kind, name) in wanted {
            let key = (*kind, namespace.to_owned(), name.clone());
            if let Some(root_ca) = self.read_root_ca(&key).await {
                found.config_maps.insert(name.clone(), root_ca);
                continue;
            }

            let informer = self.watches.lock().get(&key).map(|watch| watch.informer.clone());
            let Some(informer) = informer else { continue };
            match informer {
                ObjectInformer::ConfigMap(informer) => {
                    wait_for_sync(&informer, "configmap").await?;
                    let object = informer.get(namespace, name);
                    found.config_maps.extend(object.map(|object| (name.clone(), object)));
                }
                ObjectInformer::Secret(informer) => {
                    wait_for_sync(&informer, "secret").await?;
                    let object = informer.get(namespace, name);
                    found.secrets.extend(object.map(|object| (name.clone(), object)));
                }
            }
        }

        Ok(found)
    }
}

fn root_ca_config_map(pem: String) -> Arc<core::ConfigMap> {
    let data = Some([("ca.crt".to_owned(), pem)].into());
    Arc::new(core::ConfigMap { data, ..Default::default() })
}

async fn wait_for_sync(informer: &impl CacheSync, kind: &'static str) -> Result<(), SyncTimeout> {
    tokio::time::timeout(SYNC_TIMEOUT, informer.synced()).await.map_err(|_| SyncTimeout { kind })
}

/// The existing ConfigMaps and Secrets that a pod refers to.
#[derive(Clone, Debug, Default)]
pub struct ConfigMapsAndSecrets {
    /// ConfigMaps by name.
    pub config_maps: BTreeMap<String, Arc<core::ConfigMap>>,
    /// Secrets by name.
    pub secrets: BTreeMap<String, Arc<core::Secret>>,
}

/// Returns the names of all ConfigMaps and Secrets that a pod refers to.
pub fn referenced_objects(model: &PodModel) -> BTreeSet<(SourceKind, String)> {
    let mut names = BTreeSet::new();
    let mut add = |kind, name: &str| {
        if !name.is_empty() {
            names.insert((kind, name.to_owned()));
        }
    };

    for unit in &model.units {
        for source in unit.spec.env_from.iter().flatten() {
            source.config_map_ref.iter().for_each(|from| add(SourceKind::ConfigMap, &from.name));
            source.secret_ref.iter().for_each(|from| add(SourceKind::Secret, &from.name));
        }
        for from in unit.spec.env.iter().flatten().filter_map(|one| one.value_from.as_ref()) {
            let key = from.config_map_key_ref.as_ref();
            key.into_iter().for_each(|from| add(SourceKind::ConfigMap, &from.name));
            let key = from.secret_key_ref.as_ref();
            key.into_iter().for_each(|from| add(SourceKind::Secret, &from.name));
        }
    }

    for secret in model.spec().image_pull_secrets.iter().flatten() {
        add(SourceKind::Secret, &secret.name);
    }

    for volume in model.spec().volumes.iter().flatten() {
        if let Some(from) = &volume.config_map {
            add(SourceKind::ConfigMap, &from.name);
        }
        if let Some(from) = &volume.secret {
            add(SourceKind::Secret, from.secret_name.as_deref().unwrap_or(""));
        }
        let projected = volume.projected.iter().flat_map(|all| all.sources.iter().flatten());
        for source in projected {
            source.config_map.iter().for_each(|from| add(SourceKind::ConfigMap, &from.name));
            source.secret.iter().for_each(|from| add(SourceKind::Secret, &from.name));
        }
    }

    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::fake::FakeServer;
    use crate::client::fake::flaky::FlakyClient;
    use crate::stdx::clock::SystemClock;

    #[tokio::test(start_paused = true)]
    async fn the_root_ca_is_watched_only_once_it_differs() {
        let server = FakeServer::new(SystemClock::shared());
        let publish = |pem: &str| {
            let metadata = json!({"namespace": "shop", "name": ROOT_CA});
            let object = json!({"metadata": metadata, "data": {"ca.crt": pem}});
            server.put(&core::ConfigMap::gvr(), object);
        };
        let client = FlakyClient::new(server.client());
        let cache = ConfigCache::new(
            client.clone(),
            Tasks::new(),
            Arc::new(|_| {}),
            Some("own".to_owned()),
        );
        let wanted = BTreeSet::from([(SourceKind::ConfigMap, ROOT_CA.to_owned())]);
        cache.register("uid", "shop", &wanted);
        let read_after = async |delay| {
            tokio::time::sleep(delay).await;
            let found = cache.read_synced("shop", &wanted).await.unwrap();
            let pem = found.config_maps[ROOT_CA].data.as_ref().unwrap()["ca.crt"].clone();
            let is_watched = cache.watches.lock().values().all(|watch| watch.next_read.is_none());
            if is_watched { pem + " watched" } else { pem }
        };
        let second = Duration::from_secs(1);
        client.set_offline(true);
        assert_eq!(read_after(second).await, "own");
        client.set_offline(false);
        publish("own");
        assert_eq!(read_after(ROOT_CA_AGE_MAX).await, "own");
        publish("new");
        assert_eq!(read_after(second).await, "own");
        assert_eq!(read_after(ROOT_CA_AGE_MAX).await, "new watched");
        publish("newer");
        assert_eq!(read_after(second).await, "newer watched");
    }
}
