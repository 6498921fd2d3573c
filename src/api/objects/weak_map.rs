//! A map through which requests share a value for as long as one of them holds it.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A locked map of weak references.
pub(crate) type WeakMap<K, V> = Mutex<WeakValues<K, V>>;

pub(crate) struct WeakValues<K, V> {
    values: HashMap<K, Weak<V>>,
    /// The number of keys at which those of dropped values are next removed.
    sweep_at: usize,
}

impl<K, V> Default for WeakValues<K, V> {
    fn default() -> Self {
        Self { values: HashMap::new(), sweep_at: 0 }
    }
}

impl<K: Hash + Eq, V> WeakValues<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<Arc<V>> {
        self.values.get(key)?.upgrade()
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Arc<V> {
        if self.values.len() >= self.sweep_at {
            self.values.retain(|_, value| value.strong_count() > 0);
            self.sweep_at = 2 * self.values.len() + 1;
        }
        let value = Arc::new(value);
        self.values.insert(key, Arc::downgrade(&value));
        value
    }

    pub(crate) fn get_or_insert(&mut self, key: K, make: impl FnOnce() -> V) -> Arc<V> {
        self.get(&key).unwrap_or_else(|| self.insert(key, make()))
    }
}
