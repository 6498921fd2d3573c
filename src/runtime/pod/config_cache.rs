//! A watch-based cache of the ConfigMaps and Secrets that this node's pods refer to.
//!
//! Each object has its own watch, because the Node authorizer allows reading only referenced objects, and
//! changes must reach volumes without polling. A watch stops when no pod refers to its object any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;

use super::model::PodModel;
use crate::client::SharedClient;
use crate::reconcile::Informer;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::stdx::tasks::Tasks;

/// Timeout for the initial sync of the watch on one ConfigMap or Secret.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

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

enum ObjectInformer {
    ConfigMap(Informer<core::ConfigMap>),
    Secret(Informer<core::Secret>),
}

struct Watch {
    informer: ObjectInformer,
    tasks: Tasks,
    users: Arc<Mutex<BTreeSet<String>>>,
    _subscription: Subscription,
}

/// The watched ConfigMaps and Secrets.
pub struct ConfigCache {
    client: SharedClient,
    tasks: Tasks,
    on_change: OnChange,
    watches: Mutex<BTreeMap<Key, Watch>>,
    /// The volume manager.
    pub(in crate::runtime) volumes: crate::runtime::volumes::manager::Manager,
    /// The kubelet's node-wide managers other than the volume manager.
    pub(in crate::runtime) managers: crate::runtime::managers::Managers,
    /// The pods that have a worker.
    pub(in crate::runtime) pods: crate::runtime::worker::registry::PodRegistry,
}

impl ConfigCache {
    /// Creates an empty cache.
    pub fn new(client: SharedClient, tasks: Tasks, on_change: OnChange) -> Self {
        Self {
            client,
            tasks,
            on_change,
            watches: Mutex::default(),
            volumes: Default::default(),
            managers: Default::default(),
            pods: Default::default(),
        }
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
        let (pods, on_change) = (users.clone(), self.on_change.clone());
        let notify = move || {
            let users: Vec<String> = pods.lock().iter().cloned().collect();
            users.iter().for_each(|uid| on_change(uid));
        };
        let field = format!("metadata.name={name}");
        let client = self.client.clone();
        let (informer, subscription) = match kind {
            SourceKind::ConfigMap => {
                let informer = Informer::start(&tasks, client, namespace, "", &field);
                let subscription = informer.subscribe(move |_| notify());
                (ObjectInformer::ConfigMap(informer), subscription)
            }
            SourceKind::Secret => {
                let informer = Informer::start(&tasks, client, namespace, "", &field);
                let subscription = informer.subscribe(move |_| notify());
                (ObjectInformer::Secret(informer), subscription)
            }
        };
        Watch { informer, tasks, users, _subscription: subscription }
    }

    /// Returns the given ConfigMaps and Secrets from the cache, waiting for their watches to sync. They
    /// must be registered first.
    pub async fn read(
        &self,
        namespace: &str,
        wanted: &BTreeSet<(SourceKind, String)>,
    ) -> Result<ConfigMapsAndSecrets, String> {
        let mut found = ConfigMapsAndSecrets::default();
        for (kind, name) in wanted {
            let key = (*kind, namespace.to_owned(), name.clone());
            let informer = match self.watches.lock().get(&key).map(|watch| &watch.informer) {
                Some(ObjectInformer::ConfigMap(informer)) => {
                    ObjectInformer::ConfigMap(informer.clone())
                }
                Some(ObjectInformer::Secret(informer)) => ObjectInformer::Secret(informer.clone()),
                None => continue,
            };
            let timeout_error = |kind: &str| {
                format!("failed to sync {kind} cache: timed out waiting for the condition")
            };
            match informer {
                ObjectInformer::ConfigMap(informer) => {
                    wait_for_sync(&informer).await.ok_or_else(|| timeout_error("configmap"))?;
                    let object = informer.get(namespace, name);
                    found.config_maps.extend(object.map(|object| (name.clone(), object)));
                }
                ObjectInformer::Secret(informer) => {
                    wait_for_sync(&informer).await.ok_or_else(|| timeout_error("secret"))?;
                    let object = informer.get(namespace, name);
                    found.secrets.extend(object.map(|object| (name.clone(), object)));
                }
            }
        }
        Ok(found)
    }
}

async fn wait_for_sync(informer: &impl CacheSync) -> Option<()> {
    tokio::time::timeout(SYNC_TIMEOUT, informer.synced()).await.ok()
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

// Former names, kept for compatibility.
#[doc(hidden)]
pub use self::{
    ConfigCache as Sources, ConfigMapsAndSecrets as Found, referenced_objects as wanted,
};

impl ConfigCache {
    #[doc(hidden)]
    pub fn hold(&self, uid: &str, namespace: &str, wanted: &BTreeSet<(SourceKind, String)>) {
        self.register(uid, namespace, wanted);
    }
}
