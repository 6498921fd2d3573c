//! Informers: indexed caches of decoded objects that notify event handlers of changes.
//!
//! One cache per type is shared by all components of the process. Objects are decoded once and shared as
//! `Arc<T>`. `managedFields` is dropped because no component reads it. A master caches all pods as
//! [`CachedPod`], not as `Pod`.

mod cache;
mod factory;
mod queries;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use self::cache::{Cache, Erased, IndexId};
pub use self::factory::Informers;
use super::counters::{Counter, count};
use super::decode::without_managed_fields;
use super::reflector::{self, Scope, Sink, work_on_objects};
use super::{CachedPod, Encoded, MetadataRef, Object, ObjectKey};
use crate::client::{SharedClient, Target};
use crate::stdx::tasks::Tasks;

/// An add (only `new`), update (both) or delete (only `old`) notification.
#[derive(Debug)]
pub struct InformerEvent<'a, T> {
    /// The object before the change.
    pub old: Option<&'a Arc<T>>,
    /// The object after the change.
    pub new: Option<&'a Arc<T>>,
}

impl<T> Clone for InformerEvent<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<T> Copy for InformerEvent<'_, T> {}

impl<'a, T> InformerEvent<'a, T> {
    /// The new object, or the final state of a deleted one.
    pub fn newest(&self) -> Option<&'a Arc<T>> {
        self.new.or(self.old)
    }

    /// Iterates over the old and the new object, where present.
    pub(crate) fn old_and_new(&self) -> impl Iterator<Item = &'a Arc<T>> {
        self.old.into_iter().chain(self.new)
    }
}

/// A cached object and the cluster revision at which it was current.
///
/// The object's own resourceVersion cannot order cache entries: after a restore from a snapshot, older
/// objects are served at later cluster revisions.
#[derive(Debug)]
pub struct CacheEntry<T> {
    /// The decoded object.
    pub object: Arc<T>,
    /// The cluster revision at which the cached object was current.
    pub at: u64,
}

impl<T> Clone for CacheEntry<T> {
    fn clone(&self) -> Self {
        Self { object: self.object.clone(), at: self.at }
    }
}

impl<T: Object> CacheEntry<T> {
    /// Creates an entry from a watch event or a write response, at the object's own revision.
    pub fn changed(object: Arc<T>) -> Self {
        Self { at: object.revision(), object }
    }

    /// Whether this entry comes from a relist at a revision later than `known`. If the caller saw the
    /// object deleted at `known`, its reappearance means that the cluster was restored from a snapshot.
    pub(crate) fn is_listed_after(&self, known: u64) -> bool {
        self.at > known && self.at > self.object.revision()
    }
}

/// A subscriber, which gets the old and the new `Arc<T>`.
type Callback = Box<dyn Fn(Option<&dyn Any>, Option<&dyn Any>) + Send + Sync>;

fn untyped_callback<T: Object>(
    callback: impl Fn(InformerEvent<'_, T>) + Send + Sync + 'static,
) -> Callback {
    Box::new(move |old, new| {
        let old = old.and_then(<dyn Any>::downcast_ref);
        let new = new.and_then(<dyn Any>::downcast_ref);
        callback(InformerEvent { old, new });
    })
}

fn as_any<T: Any>(object: Option<&Arc<T>>) -> Option<&dyn Any> {
    Some(object?)
}

/// An index function. It must be a `static`, because its address identifies the index. Components that
/// share an informer therefore cannot collide on an index name.
pub(crate) struct IndexBy<T>(pub fn(&T) -> Vec<String>);

impl<T> IndexBy<T> {
    fn id(&'static self) -> IndexId {
        IndexId::Custom(std::ptr::from_ref(self).addr())
    }
}

/// The sync state of an informer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Whether the initial list has completed.
    pub synced: bool,
    /// The revision up to which all watch events are cached and delivered to the event handlers.
    pub revision: u64,
}

/// Waits on an informer's cache, independent of its object type.
#[async_trait]
pub trait CacheSync: Send + Sync + 'static {
    /// Returns the current sync state.
    fn progress(&self) -> Progress;
    /// Waits until the initial list has completed.
    async fn synced(&self);
    /// Waits until the cache has reached `revision`.
    async fn reached(&self, revision: u64);
    /// Waits until the object with this key and uid is deleted or terminating.
    async fn gone(&self, key: &ObjectKey, uid: &str);
}

/// It does not name the kind, so that its code is compiled once.
struct SharedInformerState {
    contents: RwLock<Cache>,
    /// The first objects of a list that is being received.
    staged: Mutex<Vec<Erased>>,
    subscribers: RwLock<BTreeMap<u64, Callback>>,
    next_subscriber: AtomicU64,
    progress: watch::Sender<Progress>,
    is_optional: bool,
}

impl SharedInformerState {
    fn advance_revision(&self, revision: u64) {
        self.progress.send_if_modified(|progress| {
            let advanced = revision > progress.revision;
            progress.revision = progress.revision.max(revision);
            advanced
        });
    }

    async fn wait_until(&self, is_done: &(dyn Fn(&Progress) -> bool + Sync)) {
        // Waiting cannot fail: the channel's sender lives as long as the informer.
        let _ = self.progress.subscribe().wait_for(is_done).await;
    }
}

/// A handle to an informer cache. Clones share the cache.
pub struct Informer<T> {
    inner: Arc<SharedInformerState>,
    kind: PhantomData<fn() -> T>,
}

impl<T> Clone for Informer<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), kind: PhantomData }
    }
}

fn typed<T: Object>(object: Erased) -> Option<Arc<T>> {
    (object as Arc<dyn Any + Send + Sync>).downcast().ok()
}

fn typed_list<T: Object>(objects: Vec<Erased>) -> Vec<Arc<T>> {
    // `collect` would add some 30 functions for each kind.
    let mut list = Vec::with_capacity(objects.len());
    for object in objects {
        if let Some(object) = typed(object) {
            list.push(object);
        }
    }
    list
}

fn typed_entry<T: Object>((object, at): &(Erased, u64)) -> Option<CacheEntry<T>> {
    Some(CacheEntry { object: typed(object.clone())?, at: *at })
}

type Decoder<T> = fn(Bytes) -> serde_json::Result<T>;

/// Returns the function that reads an object as the API serves it.
fn decoder<T: Object>() -> Decoder<T> {
    let for_pods: Decoder<CachedPod> = CachedPod::from_stored;
    let for_slices: Decoder<Encoded<EndpointSlice>> = Encoded::from_stored;
    let for_endpoints: Decoder<Encoded<Endpoints>> = Encoded::from_stored;
    let whole: Decoder<T> = |bytes| {
        let object = T::from_json(&without_managed_fields(&bytes))?;
        // A decoded list has room for at least four items. A clone has no spare capacity, which makes
        // a typical Ingress a third smaller.
        Ok(T::clone(&object))
    };

    let special = |decoder: &dyn Any| decoder.downcast_ref::<Decoder<T>>().copied();
    special(&for_pods).or(special(&for_slices)).or(special(&for_endpoints)).unwrap_or(whole)
}

/// Removes an event handler when dropped. Dropping it inside a handler of the same informer deadlocks.
pub struct Subscription {
    end: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Subscription {
    /// Creates a subscription to another event source. `end` is called once, on drop.
    pub(crate) fn on_drop(end: impl FnOnce() + Send + Sync + 'static) -> Self {
        Self { end: Some(Box::new(end)) }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Some(end) = self.end.take() {
            end();
        }
    }
}

impl<T: Object> Informer<T> {
    /// Creates an informer without a reflector. Tests fill it through [`Sink`].
    pub(crate) fn detached() -> Self {
        Self::new(false)
    }

    fn new(is_optional: bool) -> Self {
        let inner = SharedInformerState {
            contents: RwLock::new(Cache::default()),
            staged: Mutex::default(),
            subscribers: RwLock::default(),
            next_subscriber: AtomicU64::new(0),
            progress: watch::channel(Progress::default()).0,
            is_optional,
        };
        Self { inner: Arc::new(inner), kind: PhantomData }
    }

    /// Starts an unshared informer for a namespace and selectors; "" selects everything.
    pub fn start(
        tasks: &Tasks,
        client: SharedClient,
        namespace: &str,
        label_selector: &str,
        field_selector: &str,
    ) -> Self {
        Self::detached().watch(tasks, client, namespace, label_selector, field_selector)
    }

    /// Like [`Self::start`], for a watch that the API may refuse (see [`Sink::is_optional`]).
    pub(crate) fn start_optional(
        tasks: &Tasks,
        client: SharedClient,
        namespace: &str,
        labels: &str,
        fields: &str,
    ) -> Self {
        Self::new(true).watch(tasks, client, namespace, labels, fields)
    }

    fn watch(
        self,
        tasks: &Tasks,
        client: SharedClient,
        namespace: &str,
        labels: &str,
        fields: &str,
    ) -> Self {
        let scope = Scope {
            target: Target::all(&T::gvr(), namespace),
            label_selector: labels.to_owned(),
            field_selector: fields.to_owned(),
        };
        reflector::start(tasks, client, scope, Arc::new(self.clone()));
        self
    }

    /// Looks up an object by name. `namespace` is "" for cluster-scoped objects.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        typed(self.inner.contents.read().get(namespace, name)?.0.clone())
    }

    /// Looks up an object by key.
    pub fn get_by_key(&self, key: &ObjectKey) -> Option<Arc<T>> {
        self.get(&key.namespace, &key.name)
    }

    /// Looks up an object by key, with the revision at which it was current.
    pub fn entry(&self, key: &ObjectKey) -> Option<CacheEntry<T>> {
        self.inner.contents.read().get(&key.namespace, &key.name).and_then(typed_entry)
    }

    /// Returns all objects, each with the revision at which it was current.
    pub fn entries(&self) -> Vec<CacheEntry<T>> {
        self.inner.contents.read().entries().filter_map(typed_entry).collect()
    }

    /// Lists the objects of a namespace, or of all for "", sorted by namespace and name.
    pub fn list(&self, namespace: &str) -> Vec<Arc<T>> {
        typed_list(self.inner.contents.read().list(namespace))
    }

    /// The keys of all objects.
    pub fn keys(&self) -> Vec<ObjectKey> {
        self.inner.contents.read().keys()
    }

    /// The number of cached objects.
    pub fn len(&self) -> usize {
        self.inner.contents.read().len()
    }

    /// Whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Registers an event handler. It receives an add for each cached object, then every change in order.
    /// It runs on the informer's task and must not block.
    pub fn subscribe(
        &self,
        callback: impl Fn(InformerEvent<'_, T>) + Send + Sync + 'static,
    ) -> Subscription {
        self.add_subscriber(untyped_callback(callback), true)
    }

    /// Like [`Self::subscribe`], without the adds for cached objects. It suits a controller whose first
    /// resync enqueues all keys anyway.
    pub(crate) fn subscribe_to_changes(
        &self,
        callback: impl Fn(InformerEvent<'_, T>) + Send + Sync + 'static,
    ) -> Subscription {
        self.add_subscriber(untyped_callback(callback), false)
    }

    fn add_subscriber(&self, callback: Callback, replays: bool) -> Subscription {
        let id = self.inner.next_subscriber.fetch_add(1, Ordering::Relaxed);
        let mut callback = Some(callback);

        // Even without a replay, the lock may be held for another subscriber's.
        work_on_objects(self.len(), &mut || {
            let Some(callback) = callback.take() else { return };
            let mut subscribers = self.inner.subscribers.write();
            for object in if replays { self.list("") } else { Vec::new() } {
                callback(None, Some(&object));
            }
            subscribers.insert(id, callback);
        });

        let inner = self.inner.clone();
        let end = Box::new(move || {
            inner.subscribers.write().remove(&id);
        });
        Subscription { end: Some(end) }
    }

    /// Returns a receiver that is notified of each new revision, for callers that only need a wake-up.
    pub fn changes(&self) -> watch::Receiver<Progress> {
        self.inner.progress.subscribe()
    }

    /// Replaces the contents of a [detached](Self::detached) informer that is derived from other caches.
    /// Of several entries with the same key, the last is kept.
    pub(crate) fn replace_entries(&self, entries: Vec<CacheEntry<T>>, progress: Progress) {
        let entries: BTreeMap<_, _> =
            entries.into_iter().map(|entry| (entry.object.key(), entry)).collect();

        // Handlers read the cache, so they are notified only after the lock is released.
        let mut changes = Vec::new();
        {
            let mut contents = self.inner.contents.write();
            for key in contents.keys().into_iter().filter(|key| !entries.contains_key(key)) {
                changes.push((contents.remove(&key.namespace, &key.name).and_then(typed), None));
            }

            for (key, CacheEntry { object, at }) in entries {
                let known = contents.get(&key.namespace, &key.name).and_then(typed_entry::<T>);
                if known.is_none_or(|known| !Arc::ptr_eq(&known.object, &object)) {
                    let old = contents.insert(object.clone() as Erased, at);
                    changes.push((old.and_then(typed), Some(object)));
                }
            }
        }

        for (old, new) in changes {
            self.notify(old.as_ref(), new.as_ref());
        }

        self.inner.progress.send_replace(progress);
    }

    fn decode(bytes: Bytes) -> Option<Arc<T>> {
        count(Counter::ObjectsDecoded, 1);
        let log = |error| reflector::Error::Decode(error).log(&T::gvr(), 1);
        decoder::<T>()(bytes).map_err(log).ok().map(Arc::new)
    }

    /// Caches an object that is current at the revision `at`. Returns the previous one.
    fn store(&self, object: &Arc<T>, at: u64) -> Option<Arc<T>> {
        let old = self.inner.contents.write().insert(object.clone() as Erased, at);
        old.and_then(typed)
    }

    fn notify(&self, old: Option<&Arc<T>>, new: Option<&Arc<T>>) {
        if old.is_none() && new.is_none() {
            return;
        }
        let subscribers = &self.inner.subscribers;
        // A new subscriber holds the lock while it receives the whole cache.
        let objects = if subscribers.is_locked_exclusive() { self.len() } else { 1 };
        work_on_objects(objects, &mut || {
            for callback in subscribers.read().values() {
                callback(as_any(old), as_any(new));
            }
        });
    }
}

impl<T: Object> Sink for Informer<T> {
    fn replace(&self, mut items: Vec<Bytes>, revision: u64) {
        let mut missing: BTreeSet<ObjectKey> = self.keys().into_iter().collect();

        self.stage(&mut items);
        let objects = std::mem::take(&mut *self.inner.staged.lock());
        for object in typed_list::<T>(objects) {
            if !missing.is_empty() {
                missing.remove(&object.key());
            }

            let old = self.store(&object, revision);
            let unchanged = old.as_ref().is_some_and(|old| {
                let old = MetadataRef::of(&**old);
                let new = MetadataRef::of(&*object);
                old.uid == new.uid && old.resource_version == new.resource_version
            });
            if !unchanged {
                self.notify(old.as_ref(), Some(&object));
            }
        }

        for key in missing {
            let old = self.inner.contents.write().remove(&key.namespace, &key.name);
            self.notify(old.and_then(typed).as_ref(), None);
        }

        self.inner.progress.send_replace(Progress { synced: true, revision });
    }

    fn stage(&self, items: &mut Vec<Bytes>) {
        let mut staged = self.inner.staged.lock();
        for item in items.drain(..) {
            if let Some(object) = Self::decode(item) {
                staged.push(object);
            }
        }
    }

    fn discard_staged(&self) {
        self.inner.staged.lock().clear();
    }

    fn upsert(&self, object: Bytes) {
        let Some(object) = Self::decode(object) else { return };
        let old = self.store(&object, object.revision());
        self.notify(old.as_ref(), Some(&object));
        self.inner.advance_revision(object.revision());
    }

    fn remove(&self, object: Bytes) {
        let Some(object) = Self::decode(object) else { return };
        self.inner.contents.write().remove(object.namespace(), object.name());
        // Deliver the final state, which may contain new fields such as the deletion timestamp.
        self.notify(Some(&object), None);
        self.inner.advance_revision(object.revision());
    }

    fn progress(&self, revision: u64) {
        self.inner.advance_revision(revision);
    }

    fn revision(&self) -> u64 {
        let progress = *self.inner.progress.borrow();
        if progress.synced { progress.revision } else { 0 }
    }

    fn is_optional(&self) -> bool {
        self.inner.is_optional
    }
}

#[async_trait]
impl<T: Object> CacheSync for Informer<T> {
    fn progress(&self) -> Progress {
        *self.inner.progress.borrow()
    }

    async fn synced(&self) {
        self.inner.wait_until(&|progress| progress.synced).await;
    }

    async fn reached(&self, revision: u64) {
        self.inner.wait_until(&|progress| progress.revision >= revision).await;
    }

    async fn gone(&self, key: &ObjectKey, uid: &str) {
        let is_gone = |_: &Progress| {
            let found = self.get_by_key(key);
            found.is_none_or(|object| object.uid() != uid || object.is_deleting())
        };
        self.inner.wait_until(&is_gone).await;
    }
}
