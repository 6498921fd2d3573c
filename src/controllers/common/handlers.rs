//! Informer event handlers that map a changed object to the work queue keys to reconcile.

use super::pods::is_active;
use crate::object::selector::Selector;
use crate::reconcile::informer::{Informer, Subscription};
use crate::reconcile::{CachedPod, MetadataRef, Object, ObjectKey, Queue};

/// An owner with at most this many pods replaces a lost one at once, whatever the load.
const SMALL_OWNER_PODS_MAX: usize = 100;

/// Enqueues an object's own key on each of its events.
pub fn enqueue_self<T: Object>(objects: &Informer<T>, queue: &Queue<ObjectKey>) -> Subscription {
    let queue = queue.clone();
    objects.subscribe(move |event| {
        let Some(object) = event.newest() else { return };

        // A deleted Deployment would otherwise stay in the queue until its progress deadline.
        if event.new.is_none() {
            queue.cancel_delay(&object.key());
        }
        queue.add(object.key());
    })
}

/// Like [`enqueue_self`], but batches the updates that leave the spec alone. Otherwise each status write
/// would cause another for as long as pods keep changing.
pub fn enqueue_workload<T: Object>(
    objects: &Informer<T>,
    queue: &Queue<ObjectKey>,
) -> Subscription {
    let queue = queue.clone();
    objects.subscribe_to_changes(move |event| match (event.old, event.new) {
        (Some(old), Some(new))
            if old.uid() == new.uid() && old.metadata().generation == new.metadata().generation =>
        {
            queue.add_batched(new.key());
        }
        _ => event.newest().into_iter().for_each(|object| queue.add(object.key())),
    })
}

/// Like [`enqueue_owners`] for pods, whose events are batched unless a small owner has lost a pod.
pub fn enqueue_pod_owners<O: Object>(
    pods: &Informer<CachedPod>,
    owners: &Informer<O>,
    selector: fn(&O) -> Selector,
    queue: &Queue<ObjectKey>,
) -> Subscription {
    let all = pods.clone();
    let owners = owners.clone();
    let queue = queue.clone();

    pods.subscribe_to_changes(move |event| {
        let keys = event.old_and_new().flat_map(|pod| owner_keys(&**pod, &owners, selector));
        let mut keys: Vec<ObjectKey> = keys.collect();
        keys.dedup();

        // The final state of a pod that was deleted without a grace period may be terminating.
        let lost =
            event.old.filter(|old| event.new.is_none_or(|new| is_active(old) && !is_active(new)));
        let is_urgent = lost
            .and_then(|pod| pod.controller())
            .is_some_and(|owner| all.count_owned_by(&owner.uid) <= SMALL_OWNER_PODS_MAX);

        for key in keys {
            if is_urgent { queue.add(key) } else { queue.add_batched(key) }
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
    let owners = owners.clone();
    let queue = queue.clone();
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
            let labels = MetadataRef::of(object).rest.labels.as_ref();
            let matching = owners.selecting(selector, object.namespace(), labels);
            matching.iter().map(|owner| owner.key()).collect()
        }
    }
}
