//! Caches a compiled form of each object of one resource, such as webhook configurations.
//!
//! Each lookup compares the cached revisions with the locally applied store state and recompiles what
//! changed. No background task is needed, and a change applies to the first request after its write.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;

use super::{object_store, storage};
use crate::object::Value;
use crate::store::{KeyRange, View};

/// Caches the result of a compile function for each object.
pub(crate) struct CompileCache<T> {
    current: ArcSwap<CachedItems<T>>,
    /// Held while compiling, so that concurrent requests do not repeat the work.
    compiling: Mutex<()>,
}

struct CachedItems<T> {
    /// The store key and revision of the object behind each compiled item.
    sources: Vec<(Bytes, u64)>,
    items: Arc<[Arc<T>]>,
    /// A store revision at which these are the objects. The requests between two commits share one check.
    valid_at: AtomicU64,
}

impl<T> Default for CompileCache<T> {
    fn default() -> Self {
        let empty = CachedItems {
            sources: Vec::new(),
            items: Vec::new().into(),
            valid_at: AtomicU64::new(0),
        };
        Self { current: ArcSwap::from_pointee(empty), compiling: Mutex::default() }
    }
}

impl<T> CompileCache<T> {
    /// Returns the compiled objects as of a store snapshot, sorted by name.
    pub(crate) fn get(
        &self,
        view: &View,
        resource: &str,
        group: &str,
        compile: &dyn Fn(&Value) -> T,
    ) -> Arc<[Arc<T>]> {
        let current = self.current.load();
        if current.valid_at.load(Ordering::Relaxed) == view.revision() {
            return current.items.clone();
        }

        let range = KeyRange::prefix(storage::prefix(resource, group));
        let revisions = view.range(&range, None).map(|entry| entry.mod_revision);
        if revisions.eq(current.sources.iter().map(|(_, revision)| *revision)) {
            current.valid_at.store(view.revision(), Ordering::Relaxed);
            return current.items.clone();
        }

        let _compiling = self.compiling.lock();
        let previous = self.current.load_full();
        let known: HashMap<_, _> = previous.sources.iter().zip(previous.items.iter()).collect();

        let mut sources = Vec::new();
        let mut items = Vec::new();
        for entry in view.range(&range, None) {
            let source = (entry.key.clone(), entry.mod_revision);
            items.push(match known.get(&source) {
                Some(item) => Arc::clone(item),
                None => Arc::new(compile(&object_store::decode_or_log(&entry).unwrap_or_default())),
            });
            sources.push(source);
        }

        let items: Arc<[Arc<T>]> = items.into();
        let valid_at = AtomicU64::new(view.revision());
        self.current.store(Arc::new(CachedItems { sources, items: items.clone(), valid_at }));
        items
    }
}
