//! Informer event handlers that map a changed object to the work queue keys to reconcile.

use crate::object::selector::Selector;
use crate::reconcile::informer::{Informer, Subscription};
use crate::reconcile::{Object, ObjectKey, Queue};

/// Enqueues an object's own key on each of its events.
pub fn enqueue_self<T: Object>(objects: &Informer<T>, queue: &Queue<ObjectKey>) -> Subscription {
    let queue = queue.clone();
    objects.subscribe(move |event| {
        if let Some(object) = event.newest() {
            queue.add(object.key());
        }
    })
}

/// Registers a handler that enqueues the owners of a dependent object, before and after each change to
/// it; see [`owner_keys`].
pub fn enqueue_owners<O: Object, T: Object>(
    dependents: &Informer<T>,
    owners: &Informer<O>,
    selector: fn(&O) -> Selector,
    queue: &Queue<ObjectKey>,
) -> Subscription {
    let (owners, queue) = (owners.clone(), queue.clone());
    dependents.subscribe(move |event| {
        for object in event.old_and_new() {
            owner_keys(&**object, &owners, selector).into_iter().for_each(|key| queue.add(key));
        }
    })
}

/// Returns the work queue key of an object's controller if that is of kind `O`. For an orphan, returns
/// the keys of all `owners` that could adopt it.
pub fn owner_keys<O: Object, T: Object>(
    object: &T,
    owners: &Informer<O>,
    selector: fn(&O) -> Selector,
) -> Vec<ObjectKey> {
    match object.controller() {
        Some(owner) if owner.kind == O::KIND => {
            vec![ObjectKey::new(object.namespace(), owner.name.as_str())]
        }
        Some(_) => Vec::new(),
        None => {
            let labels = object.metadata().labels.as_ref();
            let mut matching = owners.list(object.namespace());
            matching.retain(|owner| selector(owner).matches_labels(labels));
            matching.iter().map(|owner| owner.key()).collect()
        }
    }
}
