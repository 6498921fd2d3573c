//! Values that are decoded once, and found again by their JSON text for as long as they are in use.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

pub(super) struct Table<T: 'static>(Mutex<BTreeMap<Arc<[u8]>, Weak<Interned<T>>>>);

#[derive(Clone)]
pub(super) struct Interned<T: 'static> {
    pub(super) value: T,
    json: Arc<[u8]>,
    table: &'static Table<T>,
}

impl<T> Table<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    pub(super) fn get_or_decode(
        &'static self,
        json: &[u8],
        decode: fn(&[u8]) -> serde_json::Result<T>,
    ) -> serde_json::Result<Arc<Interned<T>>> {
        let known = self.0.lock().get(json).and_then(Weak::upgrade);
        if let Some(known) = known {
            return Ok(known);
        }

        let new = Arc::new(Interned { value: decode(json)?, json: json.into(), table: self });
        self.0.lock().insert(new.json.clone(), Arc::downgrade(&new));
        Ok(new)
    }
}

impl<T> Drop for Interned<T> {
    fn drop(&mut self) {
        let mut table = self.table.0.lock();
        // Another thread may have put a new value in its place.
        if table.get(&*self.json).is_some_and(|value| value.strong_count() == 0) {
            table.remove(&*self.json);
        }
    }
}

impl<T: PartialEq> PartialEq for Interned<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: fmt::Debug> fmt::Debug for Interned<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(out)
    }
}
