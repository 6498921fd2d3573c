//! An ordered set that counts its members, for values that several Nodes may have.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

/// A value stays in the set until it has been removed as often as it was inserted.
pub(super) struct Multiset<T>(BTreeMap<T, u32>);

impl<T> Default for Multiset<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Copy + Ord> Multiset<T> {
    /// Returns whether the value is new.
    pub(super) fn insert(&mut self, value: T) -> bool {
        let count = self.0.entry(value).or_default();
        *count += 1;
        *count == 1
    }

    /// Returns whether this removed the value's last occurrence.
    pub(super) fn remove(&mut self, value: T) -> bool {
        let Some(count) = self.0.get_mut(&value) else { return false };
        *count -= 1;
        *count == 0 && self.0.remove(&value).is_some()
    }

    pub(super) fn contains(&self, value: T) -> bool {
        self.0.contains_key(&value)
    }

    /// Iterates over the distinct values within `bounds`, in order.
    pub(super) fn range(&self, bounds: impl RangeBounds<T>) -> impl Iterator<Item = T> {
        self.0.range(bounds).map(|(value, _)| *value)
    }
}
