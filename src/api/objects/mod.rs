//! Read-only access to stored objects, for authentication, authorization, admission and allocation.
//!
//! These components get a few kinds by name and watch some of them. The [`Objects`] trait lets their
//! tests run without a store or a server. The submodules index objects for lists, watches and authorization.

pub(crate) mod index;
pub(crate) mod indexes;
#[cfg(test)]
mod memory;
pub(crate) mod partial;
pub(crate) mod weak_map;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use parking_lot::RwLock;

#[cfg(test)]
pub(crate) use self::memory::MemoryObjects;
use super::storage;
use crate::object::Value;
use crate::stdx::tasks::Tasks;
use crate::store::{Entry, Event, EventKind, KeyRange, Keyspace, Store, Watcher};

/// An event from [`Objects::follow`].
#[derive(Clone, Debug)]
pub enum Change {
    /// The complete current state, which replaces all earlier events.
    Reset(Vec<Arc<Value>>),
    /// A new or changed object.
    Put(Arc<Value>),
    /// A deleted object.
    Gone {
        /// The object's namespace, or "" if it is cluster-scoped.
        namespace: String,
        /// The object's name.
        name: String,
    },
}

/// Non-blocking reads of the locally applied state.
pub(crate) trait Objects: Send + Sync + 'static {
    /// Returns one object by name. `namespace` is "" for cluster-scoped kinds.
    fn get(&self, resource: &str, group: &str, namespace: &str, name: &str) -> Option<Arc<Value>>;

    /// Like [`Self::get`] in the core group, for a caller that reads only the fields at the dotted `paths`.
    fn get_fields(
        &self,
        resource: &str,
        namespace: &str,
        name: &str,
        _paths: &[&str],
    ) -> Option<Arc<Value>> {
        self.get(resource, "", namespace, name)
    }

    /// The objects of a resource in one namespace, or in all ("").
    fn list(&self, resource: &str, group: &str, namespace: &str) -> Vec<Arc<Value>>;

    /// Watches a resource: first a [`Change::Reset`], then each change. The stream does not end by
    /// itself. If events were missed, it sends another reset.
    fn follow(&self, resource: &str, group: &str) -> BoxStream<'static, Change>;
}

/// A shared handle to an [`Objects`].
pub type SharedObjects = Arc<dyn Objects>;

/// The capacity of the cache of decoded objects, in bytes of their JSON. They take about ten times as much
/// memory. The cache is cleared when full.
const DECODED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Longer lists bypass the cache of decoded objects.
const CACHED_LIST_OBJECTS_MAX: usize = 64;
/// How often deleted and changed objects are removed from the cache of decoded objects.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct DecodedObjects {
    /// The revision, JSON size and value of each object, by store key.
    by_key: HashMap<Bytes, (u64, usize, Arc<Value>)>,
    bytes: usize,
}

/// Implements [`Objects`] on this master's local copy of the store.
///
/// Single objects are cached in decoded form by revision, because namespaces and service accounts are
/// read on every request and rarely change.
pub struct StoreObjects {
    store: Store,
    decoded: RwLock<DecodedObjects>,
}

impl StoreObjects {
    /// Creates a reader of the store's objects, with an empty decode cache.
    pub fn new(store: Store) -> Self {
        Self { store, decoded: RwLock::default() }
    }

    /// Like [`Self::new`], with a task that removes deleted and changed objects from the cache. Without
    /// it they stay until the cache is full, for example each pod for which a node has read a Secret.
    pub(crate) fn with_sweeper(store: Store, tasks: &Tasks) -> Arc<Self> {
        let objects = Arc::new(Self::new(store));
        let weak = Arc::downgrade(&objects);
        let stop = tasks.stop_token();

        tasks.spawn_once("decoded object sweeper", async move {
            while stop.run_until_cancelled(tokio::time::sleep(SWEEP_INTERVAL)).await.is_some() {
                let Some(objects) = weak.upgrade() else { return };
                objects.remove_outdated();
            }
        });
        objects
    }

    fn remove_outdated(&self) {
        let view = self.store.view(Keyspace::Kubernetes);
        let current_revision = |key: &Bytes| view.get(key).map(|entry| entry.mod_revision);

        let mut decoded = self.decoded.write();
        let outdated: Vec<_> = decoded
            .by_key
            .extract_if(|key, (revision, ..)| current_revision(key) != Some(*revision))
            .collect();
        decoded.bytes = decoded.by_key.values().map(|(_, size, _)| size).sum();
        decoded.by_key.shrink_to_fit();

        // Freeing the objects takes milliseconds, so the lock is released first.
        drop(decoded);
        drop(outdated);
    }

    fn decode_cached(&self, entry: &Entry) -> Option<Arc<Value>> {
        if let Some((revision, _, value)) = self.decoded.read().by_key.get(&entry.key)
            && *revision == entry.mod_revision
        {
            return Some(value.clone());
        }

        let value = decode(entry)?;
        let size = entry.value.len();

        let mut decoded = self.decoded.write();
        let is_full = decoded.bytes + size > DECODED_BYTES_MAX;
        let evicted = is_full.then(|| std::mem::take(&mut *decoded));
        let cached = (entry.mod_revision, size, value.clone());
        let replaced = decoded.by_key.insert(entry.key.clone(), cached);
        decoded.bytes = decoded.bytes + size - replaced.map_or(0, |(_, size, _)| size);

        // Freeing the evicted objects takes milliseconds, so the lock is released first.
        drop(decoded);
        drop(evicted);
        Some(value)
    }
}

/// Decodes an entry. Logs an error and returns `None` if it is corrupt.
fn decode(entry: &Entry) -> Option<Arc<Value>> {
    partial::count_decode();
    match serde_json::from_slice(&entry.value) {
        Ok(value) => Some(Arc::new(value)),
        Err(error) => {
            tracing::error!(key = ?entry.key, %error, "failed to decode a stored object");
            None
        }
    }
}

fn decode_all(store: &Store, prefix: String) -> (u64, Vec<Arc<Value>>) {
    let view = store.view(Keyspace::Kubernetes);
    let range = KeyRange::prefix(prefix);
    let all = view.range(&range, None).filter_map(|entry| decode(&entry)).collect();
    (view.revision(), all)
}

impl Objects for StoreObjects {
    fn get(&self, resource: &str, group: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let key = storage::key(resource, group, namespace, name);
        let entry = self.store.view(Keyspace::Kubernetes).get(&key)?;
        self.decode_cached(&entry)
    }

    fn get_fields(
        &self,
        resource: &str,
        namespace: &str,
        name: &str,
        paths: &[&str],
    ) -> Option<Arc<Value>> {
        let key = storage::key(resource, "", namespace, name);
        let entry = self.store.view(Keyspace::Kubernetes).get(&key)?;
        Some(Arc::new(partial::decode_fields(&entry.value, paths)))
    }

    fn list(&self, resource: &str, group: &str, namespace: &str) -> Vec<Arc<Value>> {
        let prefix = match namespace {
            "" => storage::prefix(resource, group),
            _ => storage::namespace_prefix(resource, group, namespace),
        };
        let view = self.store.view(Keyspace::Kubernetes);
        let range = KeyRange::prefix(prefix);
        let entries: Vec<_> = view.range(&range, None).collect();

        let is_short = entries.len() <= CACHED_LIST_OBJECTS_MAX;
        let decoded =
            |entry: &Arc<Entry>| if is_short { self.decode_cached(entry) } else { decode(entry) };
        entries.iter().filter_map(decoded).collect()
    }

    fn follow(&self, resource: &str, group: &str) -> BoxStream<'static, Change> {
        let prefix = storage::prefix(resource, group);
        let watch =
            ResourceWatch { store: self.store.clone(), prefix, watcher: None, reset_revision: 0 };
        let step = |mut watch: ResourceWatch| async move {
            let changes = watch.next().await?;
            Some((stream::iter(changes), watch))
        };
        stream::unfold(watch, step).flatten().boxed()
    }
}

/// A watch that relists after its revision has been compacted.
struct ResourceWatch {
    store: Store,
    prefix: String,
    watcher: Option<Watcher>,
    /// The store revision of the last list, which was sent as a [`Change::Reset`].
    reset_revision: u64,
}

impl ResourceWatch {
    /// Returns the next watch events, or `None` once the store has stopped.
    async fn next(&mut self) -> Option<Vec<Change>> {
        loop {
            let Some(watcher) = &mut self.watcher else {
                // Start the watch before listing, so that a change in between is duplicated rather than
                // lost.
                let range = KeyRange::prefix(self.prefix.clone());
                self.watcher = Some(self.store.watch(Keyspace::Kubernetes, range, 0).ok()?);
                let (revision, all) = decode_all(&self.store, self.prefix.clone());
                self.reset_revision = revision;
                return Some(vec![Change::Reset(all)]);
            };

            match watcher.next().await? {
                Ok(events) => {
                    let new = events.iter().filter(|event| event.revision > self.reset_revision);
                    return Some(new.filter_map(event_to_change).collect());
                }
                Err(crate::store::Error::Compacted { .. }) => self.watcher = None,
                Err(_) => return None,
            }
        }
    }
}

fn event_to_change(event: &Event) -> Option<Change> {
    match event.kind {
        EventKind::Put => decode(&event.entry).map(Change::Put),
        EventKind::Delete => {
            let (namespace, name) = storage::names(&event.entry.key)?;
            Some(Change::Gone { namespace: namespace.to_owned(), name: name.to_owned() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn store_objects_reflect_updates_and_deletes() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = crate::stdx::tasks::Tasks::new();
        let store = Store::open(crate::store::Config::new(dir.path()), &tasks).await.unwrap();
        let objects = StoreObjects::new(store.clone());
        let put = async |name: &str, label: &str| {
            let object = json!({"metadata": {"name": name, "labels": {"is": label}}});
            let key = storage::key("nodes", "", "", name);
            let op = crate::store::Op::put(key, serde_json::to_vec(&object).unwrap());
            store.txn(crate::store::Txn::new(Keyspace::Kubernetes).then(op)).await.unwrap();
        };
        put("a", "old").await;
        let mut changes = objects.follow("nodes", "");
        let Some(Change::Reset(first)) = changes.next().await else { panic!("no reset") };
        assert_eq!(first.len(), 1);
        let label = |object: Arc<Value>| object["metadata"]["labels"]["is"].clone();
        assert_eq!(label(objects.get("nodes", "", "", "a").unwrap()), "old");
        put("a", "new").await;
        assert_eq!(label(objects.get("nodes", "", "", "a").unwrap()), "new");
        let Some(Change::Put(changed)) = changes.next().await else { panic!("no change") };
        assert_eq!(label(changed), "new");
        let delete = crate::store::Op::delete(storage::key("nodes", "", "", "a"));
        store.txn(crate::store::Txn::new(Keyspace::Kubernetes).then(delete)).await.unwrap();
        assert!(matches!(changes.next().await, Some(Change::Gone { name, .. }) if name == "a"));
        assert!(objects.get("nodes", "", "", "a").is_none());
        assert!(objects.list("nodes", "", "").is_empty());
        drop((changes, objects, store));
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn deleted_and_changed_objects_leave_the_cache_without_another_read() {
        use crate::store::{Config, Op, Txn};

        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let store = Store::open(Config::new(dir.path()), &tasks).await.unwrap();
        let objects = StoreObjects::with_sweeper(store.clone(), &tasks);
        let key = |name: &str| storage::key("pods", "", "ns", name);
        let write = async |op| store.txn(Txn::new(Keyspace::Kubernetes).then(op)).await.unwrap();

        let mut decoded = Vec::new();
        for name in ["deleted", "changed", "unchanged"] {
            write(Op::put(key(name), "{}")).await;
            decoded.push(objects.get("pods", "", "ns", name).unwrap());
        }
        write(Op::delete(key("deleted"))).await;
        write(Op::put(key("changed"), r#"{"spec":{}}"#)).await;

        tokio::time::pause();
        tokio::time::sleep(2 * SWEEP_INTERVAL).await;
        tokio::time::resume();

        assert_eq!(Vec::from_iter(decoded.iter().map(Arc::strong_count)), [1, 1, 2]);
        assert_eq!(objects.decoded.read().bytes, "{}".len());
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn watch_yields_the_state_then_changes_of_its_resource() {
        let objects = MemoryObjects::with([
            ("pods", "", json!({"metadata": {"namespace": "a", "name": "p"}})),
            ("nodes", "", json!({"metadata": {"name": "n"}})),
        ]);
        let mut changes = objects.follow("pods", "");
        let Some(Change::Reset(first)) = changes.next().await else { panic!("no reset") };
        assert_eq!(first.len(), 1);
        objects.put("nodes", "", json!({"metadata": {"name": "n2"}}));
        objects.remove("pods", "", "a", "p");
        assert!(matches!(changes.next().await, Some(Change::Gone { name, .. }) if name == "p"));
        assert!(objects.get("pods", "", "a", "p").is_none());
        assert_eq!(objects.list("nodes", "", "").len(), 2);
    }
}
