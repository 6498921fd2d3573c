//! Returns the memory of maps that have emptied.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};

/// Frees the spare capacity of a map that has lost most of its entries. Call it after each removal.
pub(super) fn shrink_if_sparse<K: Eq + Hash, V, S: BuildHasher>(map: &mut HashMap<K, V, S>) {
    if map.capacity() > 4 * map.len().max(16) {
        map.shrink_to(2 * map.len());
    }
}
