//! Keeps one value of each type, for the views that rules have read of an object.

use std::any::Any;
use std::sync::OnceLock;

/// A list that only grows. Most objects are never read, and the others through one or two views, so a
/// field for each view would mostly be wasted.
#[derive(Debug, Default)]
pub(super) struct Cache {
    first: OnceLock<Box<Entry>>,
}

#[derive(Debug)]
struct Entry {
    value: Box<dyn Any + Send + Sync>,
    rest: Cache,
}

impl Cache {
    /// Returns the value of the type `T`. The first call for that type creates it.
    pub(super) fn get_or_init<T: Any + Send + Sync>(&self, create: impl Fn() -> T) -> &T {
        let entry = self
            .first
            .get_or_init(|| Box::new(Entry { value: Box::new(create()), rest: Self::default() }));

        match entry.value.downcast_ref() {
            Some(value) => value,
            None => entry.rest.get_or_init(create),
        }
    }
}
