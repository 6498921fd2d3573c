//! An in-memory API server for tests. It implements `Client` with revisions, watches, selectors,
//! optimistic concurrency, finalizers and graceful deletion.
//!
//! Controllers, the scheduler and the kubelet are level-triggered, so their tests check the state that
//! they converge to, which call-recording mocks cannot show. Metadata follows upstream's rules, and
//! `rules.rs` covers a few kinds. There is no authorization, validation or garbage collection.

mod client;
pub mod flaky;
mod rules;
pub(super) mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;

use crate::client::{
    Client, DeleteOptions, List, ListOptions, PatchKind, Propagation, SharedClient, Target, Watch,
    WatchEvent, WriteOptions,
};
use crate::object::selector::{FieldRequirement, Selector, parse_fields};
use crate::object::status::{Cause, Result};
use crate::object::{Gvr, Status, Value, meta, time};
use crate::stdx::clock::SharedClock;
use crate::stdx::ids;
use client::FakeClient;

/// Number of changes retained in the watch history. A watch that is further behind gets a 410.
const HISTORY_CHANGES_MAX: usize = 100_000;
/// Number of requests retained in the request log.
const LOG_REQUESTS_MAX: usize = 100_000;

/// A logged write request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The name of the user who sent the request.
    pub user: String,
    /// The request's verb: "create", "update", "patch", "delete" or "deletecollection".
    pub verb: &'static str,
    /// The object or collection that the request addressed.
    pub target: Target,
}

/// A hook that rejects a write by returning a Status. It receives the body, which is null for deletes.
pub type Gate = Arc<dyn Fn(&Request, &Value) -> Option<Status> + Send + Sync>;

/// An in-memory API server. Clones share the same state.
#[derive(Clone)]
pub struct FakeServer {
    inner: Arc<FakeServerInner>,
}

struct FakeServerInner {
    state: Mutex<FakeServerState>,
    revision: watch::Sender<u64>,
    clock: SharedClock,
}

/// Objects of one resource by namespace and name.
type Collection = BTreeMap<(String, String), Arc<StoredObject>>;
/// A resource's key: its group and name. All versions of a resource share one collection.
type Key = (String, String);

#[derive(Default)]
struct FakeServerState {
    revision: u64,
    collections: BTreeMap<Key, Collection>,
    history: VecDeque<ObjectChange>,
    /// The revision up to which (inclusive) the watch history has been compacted.
    compacted: u64,
    log: VecDeque<Request>,
    gate: Option<Gate>,
    /// The error with which streaming lists end.
    streaming_list_error: Option<Status>,
    addresses: u32,
}

struct StoredObject {
    value: Value,
    bytes: Bytes,
}

#[derive(Clone)]
struct ObjectChange {
    revision: u64,
    key: Key,
    namespace: String,
    before: Option<Arc<StoredObject>>,
    /// The object after the change. For a deletion, its last state with the revision of the deletion.
    after: Arc<StoredObject>,
    deleted: bool,
}

fn collection_key(gvr: &Gvr) -> Key {
    (gvr.group.clone(), gvr.resource.clone())
}

/// The namespace, name and selectors of a list or watch.
struct ObjectFilter {
    namespace: Option<String>,
    name: String,
    labels: Selector,
    fields: Vec<FieldRequirement>,
}

impl ObjectFilter {
    fn new(target: &Target, options: &ListOptions) -> Result<Self> {
        Ok(Self {
            namespace: target.namespace.clone(),
            name: target.name.clone(),
            labels: Selector::parse(&options.label_selector).map_err(Status::bad_request)?,
            fields: parse_fields(&options.field_selector).map_err(Status::bad_request)?,
        })
    }

    fn matches(&self, object: &Value) -> bool {
        self.namespace.as_deref().is_none_or(|namespace| namespace == meta::namespace(object))
            && (self.name.is_empty() || self.name == meta::name(object))
            && self.labels.matches(meta::labels(object))
            && self.fields.iter().all(|field| {
                let path: Vec<&str> = field.field.split('.').collect();
                (meta::text(object, &path) == field.value) != field.negated
            })
    }

    fn watch_event_for(&self, change: &ObjectChange) -> Option<WatchEvent> {
        let before = change.before.as_ref().is_some_and(|old| self.matches(&old.value));
        let after = !change.deleted && self.matches(&change.after.value);
        let bytes = || change.after.bytes.clone();
        match (before, after) {
            (false, true) => Some(WatchEvent::Added(bytes())),
            (true, true) => Some(WatchEvent::Modified(bytes())),
            (true, false) => Some(WatchEvent::Deleted(bytes())),
            (false, false) => None,
        }
    }
}

impl FakeServer {
    /// Creates an empty server that takes timestamps from `clock`.
    pub fn new(clock: SharedClock) -> Self {
        let (revision, _) = watch::channel(0);
        Self { inner: Arc::new(FakeServerInner { state: Mutex::default(), revision, clock }) }
    }

    /// Returns a client for the user `system:admin`.
    pub fn client(&self) -> SharedClient {
        self.client_as("system:admin")
    }

    /// Returns a client whose requests are logged as `user`.
    pub fn client_as(&self, user: &str) -> SharedClient {
        Arc::new(FakeClient { server: self.clone(), user: user.to_owned() })
    }

    /// Installs a hook that sees each write request and may reject it by returning a Status.
    pub fn set_gate(
        &self,
        gate: impl Fn(&Request, &Value) -> Option<Status> + Send + Sync + 'static,
    ) {
        self.inner.state.lock().gate = Some(Arc::new(gate));
    }

    /// Removes the hook installed by `set_gate`, so that it rejects no more writes.
    pub fn clear_gate(&self) {
        self.inner.state.lock().gate = None;
    }

    /// Makes streaming lists fail with this error, or succeed again.
    pub(crate) fn set_streaming_list_error(&self, error: Option<Status>) {
        self.inner.state.lock().streaming_list_error = error;
    }

    /// Returns the logged writes, oldest first, and clears the log.
    pub fn take_log(&self) -> Vec<Request> {
        self.inner.state.lock().log.drain(..).collect()
    }

    /// Returns the current revision.
    pub fn revision(&self) -> u64 {
        self.inner.state.lock().revision
    }

    /// Compacts all history. Watches that resume from an earlier revision get a 410.
    pub fn compact(&self) {
        let mut state = self.inner.state.lock();
        state.compacted = state.revision;
        state.history.clear();
    }

    /// Stores an object as given, including its status, replacing any with the same name. Fills in the
    /// UID, creation timestamp and resource version.
    pub fn put(&self, gvr: &Gvr, mut object: Value) -> Value {
        let mut state = self.inner.state.lock();
        self.set_uid_and_timestamp(&mut object);
        self.inner.store_object(&mut state, gvr, object)
    }

    /// Returns all objects of a resource, sorted by namespace and name.
    pub fn all(&self, gvr: &Gvr) -> Vec<Value> {
        let state = self.inner.state.lock();
        let collection = state.collections.get(&collection_key(gvr));
        collection
            .into_iter()
            .flat_map(|all| all.values())
            .map(|stored| stored.value.clone())
            .collect()
    }

    fn set_uid_and_timestamp(&self, object: &mut Value) {
        if meta::uid(object).is_empty() {
            meta::set(object, &["metadata", "uid"], ids::uid());
        }
        if meta::text(object, &["metadata", "creationTimestamp"]).is_empty() {
            let now = time::seconds(self.inner.clock.now());
            meta::set(object, &["metadata", "creationTimestamp"], now);
        }
    }
}

impl FakeServerInner {
    fn store_object(&self, state: &mut FakeServerState, gvr: &Gvr, object: Value) -> Value {
        self.commit_change(state, gvr, object, false)
    }

    fn remove(&self, state: &mut FakeServerState, gvr: &Gvr, object: Value) -> Value {
        self.commit_change(state, gvr, object, true)
    }

    fn commit_change(
        &self,
        state: &mut FakeServerState,
        gvr: &Gvr,
        mut object: Value,
        deleted: bool,
    ) -> Value {
        state.revision += 1;
        let revision = state.revision;
        meta::set(&mut object, &["metadata", "resourceVersion"], revision.to_string());

        let object_key = (meta::namespace(&object).to_owned(), meta::name(&object).to_owned());
        let bytes = Bytes::from(serde_json::to_vec(&object).unwrap_or_default());
        let after = Arc::new(StoredObject { value: object.clone(), bytes });

        let collection = state.collections.entry(collection_key(gvr)).or_default();
        let namespace = object_key.0.clone();
        let before = match deleted {
            true => collection.remove(&object_key),
            false => collection.insert(object_key, after.clone()),
        };

        let key = collection_key(gvr);
        state.history.push_back(ObjectChange { revision, key, namespace, before, after, deleted });
        if state.history.len() > HISTORY_CHANGES_MAX
            && let Some(oldest) = state.history.pop_front()
        {
            state.compacted = oldest.revision;
        }

        self.revision.send_replace(revision);
        object
    }

    /// Stores an updated object, or removes it if its deletion is complete.
    fn store_or_remove(&self, state: &mut FakeServerState, gvr: &Gvr, object: Value) -> Value {
        match rules::is_deletion_complete(gvr, &object) {
            true => self.remove(state, gvr, object),
            false => self.store_object(state, gvr, object),
        }
    }
}

impl FakeServerState {
    fn find(&self, target: &Target) -> Result<Arc<StoredObject>> {
        let object_key = (target.namespace.clone().unwrap_or_default(), target.name.clone());
        let found =
            self.collections.get(&collection_key(&target.gvr)).and_then(|all| all.get(&object_key));
        found.cloned().ok_or_else(|| Status::not_found(&target.gvr, &target.name))
    }

    fn exists(&self, gvr: &Gvr, object: &Value) -> bool {
        let object_key = (meta::namespace(object).to_owned(), meta::name(object).to_owned());
        self.collections.get(&collection_key(gvr)).is_some_and(|all| all.contains_key(&object_key))
    }

    fn matching_objects(&self, target: &Target, filter: &ObjectFilter) -> Vec<Arc<StoredObject>> {
        let collection = self.collections.get(&collection_key(&target.gvr));
        let all = collection.into_iter().flat_map(|all| all.values());
        all.filter(|stored| filter.matches(&stored.value)).cloned().collect()
    }

    /// Rejects new objects in a terminating namespace, like the NamespaceLifecycle admission plugin.
    fn check_namespace(&self, target: &Target) -> Result<()> {
        let Some(namespace) = &target.namespace else { return Ok(()) };
        let object_key = Target::object(&Gvr::new("", "v1", "namespaces"), "", namespace);
        let Ok(found) = self.find(&object_key) else { return Ok(()) };
        if !meta::is_deleting(&found.value) {
            return Ok(());
        }

        let message = format!(
            "unable to create new content in namespace {namespace} because it is being terminated"
        );
        let mut status = Status::forbidden(&target.gvr, &target.name, &message);
        if let Some(details) = &mut status.details {
            details.causes.push(Cause {
                reason: "NamespaceTerminating".to_owned(),
                message: format!("namespace {namespace} is being terminated"),
                field: "metadata.namespace".to_owned(),
            });
        }
        Err(status)
    }
}
