//! A test double of [`Objects`] that needs no store.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use parking_lot::RwLock;
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;

use super::{Change, Objects};
use crate::api::storage;
use crate::object::{Value, meta};

/// How many changes a watcher of [`MemoryObjects`] may lag before it gets a reset.
const MEMORY_BACKLOG_MAX: usize = 1024;

/// Objects in memory, for tests.
pub struct MemoryObjects {
    state: Arc<RwLock<BTreeMap<Bytes, Arc<Value>>>>,
    changes: broadcast::Sender<(Bytes, Change)>,
}

impl Default for MemoryObjects {
    fn default() -> Self {
        let (changes, _) = broadcast::channel(MEMORY_BACKLOG_MAX);
        Self { state: Arc::default(), changes }
    }
}

impl MemoryObjects {
    /// Creates an in-memory store with these objects, each given as (resource, group, object).
    pub fn with(objects: impl IntoIterator<Item = (&'static str, &'static str, Value)>) -> Self {
        let this = Self::default();
        for (resource, group, object) in objects {
            this.put(resource, group, object);
        }
        this
    }

    /// Stores an object under its `metadata.namespace` and `metadata.name`.
    pub fn put(&self, resource: &str, group: &str, object: Value) {
        let key = storage::key(resource, group, meta::namespace(&object), meta::name(&object));
        let object = Arc::new(object);
        let mut state = self.state.write();
        state.insert(key.clone(), object.clone());
        // Sending fails if there is no watcher, which is fine.
        let _ = self.changes.send((key, Change::Put(object)));
    }

    /// Removes an object.
    pub fn remove(&self, resource: &str, group: &str, namespace: &str, name: &str) {
        let key = storage::key(resource, group, namespace, name);
        let mut state = self.state.write();
        state.remove(&key);
        let gone = Change::Gone { namespace: namespace.to_owned(), name: name.to_owned() };
        let _ = self.changes.send((key, gone));
    }
}

fn objects_with_key_prefix(state: &BTreeMap<Bytes, Arc<Value>>, prefix: &str) -> Vec<Arc<Value>> {
    state
        .range(Bytes::copy_from_slice(prefix.as_bytes())..)
        .take_while(|(key, _)| key.starts_with(prefix.as_bytes()))
        .map(|(_, object)| object.clone())
        .collect()
}

impl Objects for MemoryObjects {
    fn get(&self, resource: &str, group: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.state.read().get(&storage::key(resource, group, namespace, name)).cloned()
    }

    fn list(&self, resource: &str, group: &str, namespace: &str) -> Vec<Arc<Value>> {
        let prefix = match namespace {
            "" => storage::prefix(resource, group),
            _ => storage::namespace_prefix(resource, group, namespace),
        };
        objects_with_key_prefix(&self.state.read(), &prefix)
    }

    fn follow(&self, resource: &str, group: &str) -> BoxStream<'static, Change> {
        let prefix = storage::prefix(resource, group);

        // Subscribe under the lock, so that no change is lost between the list and the watch.
        let guard = self.state.read();
        let changes = BroadcastStream::new(self.changes.subscribe());
        let first = Change::Reset(objects_with_key_prefix(&guard, &prefix));
        drop(guard);

        let state = self.state.clone();
        let rest = changes.filter_map(move |change| {
            let change = match change {
                Ok((key, change)) => key.starts_with(prefix.as_bytes()).then_some(change),
                Err(_lagged) => {
                    Some(Change::Reset(objects_with_key_prefix(&state.read(), &prefix)))
                }
            };
            async move { change }
        });
        stream::once(async move { first }).chain(rest).boxed()
    }
}
