//! API writes described as data ([`Change`]), and the executor that sends them.
//!
//! A controller function that returns changes can be tested without a server. All writes go through one
//! executor, which records their revisions so that the next reconcile can wait until the informer caches
//! contain them.
//!
//! The executor logs each change at debug level, so that `-v` shows what every controller decides. It logs
//! which object changes but never the object's contents, because Secrets pass through it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;

use super::informer::Informers;
use super::recorder::{EventType, Recorder};
use super::{MetadataRef, Object, ObjectKey};
use crate::client::{DeleteOptions, PatchKind, SharedClient, Target, WriteOptions};
use crate::object::status::Result;
use crate::object::{Gvr, Value, meta};
use crate::stdx::tasks::thread_safety::prove_send_and_sync;

/// How long a reconcile waits for its writes to appear in the informer caches. After that the object may
/// be reconciled again anyway, as when upstream's controller expectations expire.
const CACHE_WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum number of concurrent writes in one reconcile pass.
pub(crate) const CONCURRENT_WRITES_MAX: usize = 64;

/// An API write, or an Event to record.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Creates an object.
    Create {
        /// The API collection in which to create the object.
        target: Target,
        /// The request body.
        object: Value,
    },
    /// Replaces an object or a subresource (`status`, `finalize`). The body's resourceVersion is the
    /// precondition.
    Update {
        /// The object or subresource to replace.
        target: Target,
        /// The new content of the object or subresource.
        object: Value,
    },
    /// Patches an object or a subresource.
    Patch {
        /// The object or subresource to patch.
        target: Target,
        /// The patch type.
        kind: PatchKind,
        /// The patch document.
        body: Value,
    },
    /// Deletes an object. NotFound counts as success.
    Delete {
        /// The object to delete.
        target: Target,
        /// Grace period, propagation policy and preconditions.
        options: DeleteOptions,
    },
    /// Evicts a pod through the Eviction API.
    Evict {
        /// The pod to evict.
        target: Target,
    },
    /// Records an Event.
    Event {
        /// The object that the Event is about (`involvedObject`).
        regarding: ObjectReference,
        /// The Event's type: Normal or Warning.
        kind: EventType,
        /// A CamelCase reason, such as "SuccessfulCreate".
        reason: String,
        /// The human-readable message.
        message: String,
    },
}

impl Change {
    /// Creates a typed object.
    pub fn create<T: Object>(object: &T) -> Self {
        let target = Target::all(&T::gvr(), object.namespace());
        Self::Create { target, object: object.to_value() }
    }

    /// Replaces a typed object.
    pub fn update<T: Object>(object: &T) -> Self {
        Self::Update { target: object.target(), object: object.to_value() }
    }

    /// Replaces a typed object's status.
    pub(crate) fn update_status<T: Object>(object: &T) -> Self {
        Self::Update { target: object.target().sub("status"), object: object.to_value() }
    }

    /// Builds a merge patch with the object's uid as precondition.
    pub fn merge<T: Object>(object: &T, mut body: Value) -> Self {
        meta::set(&mut body, &["metadata", "uid"], object.uid());
        Self::Patch { target: object.target(), kind: PatchKind::Merge, body }
    }

    /// Builds a merge patch with the object's uid and resourceVersion as preconditions. Use it to change
    /// list fields: a merge patch replaces the whole list and could lose a concurrent update.
    pub(crate) fn merge_exact<T: Object>(object: &T, mut body: Value) -> Self {
        let revision = MetadataRef::of(object).resource_version.as_deref().unwrap_or("");
        meta::set(&mut body, &["metadata", "resourceVersion"], revision);
        Self::merge(object, body)
    }

    /// Deletes the object with its default grace period and its uid as precondition.
    pub fn delete<T: Object>(object: &T) -> Self {
        let options =
            DeleteOptions { uid: Some(object.uid().to_owned()), ..DeleteOptions::default() };
        Self::Delete { target: object.target(), options }
    }

    /// Records an Event about a typed object.
    pub fn event<T: Object>(
        object: &T,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) -> Self {
        let regarding = reference_to(object);
        Self::Event { regarding, kind, reason: reason.to_owned(), message: message.into() }
    }

    /// Logs the change at debug level, without the body of the request.
    fn log(&self) {
        let (verb, target) = match self {
            Self::Create { target, .. } => ("create", target),
            Self::Update { target, .. } => ("update", target),
            Self::Patch { target, .. } => ("patch", target),
            Self::Delete { target, .. } => ("delete", target),
            Self::Evict { target } => ("evict", target),
            Self::Event { regarding, kind, reason, message } => {
                return log_event(regarding, *kind, reason, message);
            }
        };

        tracing::debug!(
            verb,
            resource = target.gvr.group_resource(),
            subresource = (!target.subresource.is_empty()).then_some(target.subresource.as_str()),
            object = %self.object_key(target),
            "applying a change"
        );
    }

    /// Returns the key of the object at `target`. A new object has its name in the request's body, or only
    /// the prefix from which the API server generates the name.
    fn object_key(&self, target: &Target) -> ObjectKey {
        let name = match self {
            Self::Create { object, .. } if target.name.is_empty() => match meta::name(object) {
                "" => meta::text(object, &["metadata", "generateName"]),
                name => name,
            },
            _ => target.name.as_str(),
        };
        ObjectKey::new(target.namespace.as_deref().unwrap_or(""), name)
    }
}

/// Logs an Event at debug level. The message of a Warning is left out, because it often quotes an error,
/// which can contain the values of an object.
fn log_event(regarding: &ObjectReference, kind: EventType, reason: &str, message: &str) {
    tracing::debug!(
        kind = regarding.kind.as_deref(),
        object = %ObjectKey::new(
            regarding.namespace.as_deref().unwrap_or(""),
            regarding.name.as_deref().unwrap_or(""),
        ),
        reason,
        note = (kind == EventType::Normal).then_some(message),
        "recording an Event"
    );
}

/// Builds the `involvedObject` reference of an Event.
pub(crate) fn reference_to<T: Object>(object: &T) -> ObjectReference {
    let metadata = MetadataRef::of(object);
    ObjectReference {
        api_version: Some(T::API_VERSION.to_owned()),
        kind: Some(T::KIND.to_owned()),
        name: metadata.name.clone(),
        namespace: metadata.rest.namespace.clone(),
        uid: metadata.uid.clone(),
        resource_version: metadata.resource_version.clone(),
        field_path: None,
    }
}

/// Sends a controller's writes to the API server, under that controller's identity.
#[derive(Clone)]
pub struct Executor {
    client: SharedClient,
    informers: Informers,
    recorder: Recorder,
}

impl Executor {
    /// Creates an executor that writes through `client` and waits for the caches of `informers`.
    pub fn new(client: SharedClient, informers: Informers, recorder: Recorder) -> Self {
        Self { client, informers, recorder }
    }

    /// Creates the write context ([`Pass`]) for one reconcile.
    pub fn pass(&self) -> Pass {
        Pass {
            executor: Arc::new(self.clone()),
            written: Mutex::default(),
            objects: 0.into(),
            is_busy: false,
        }
    }
}

enum CompletedWrite {
    Revision(Gvr, u64),
    Deleted(Gvr, ObjectKey, String),
}

/// The write context of one reconcile. It sends API writes and tracks them, so that the object's next
/// reconcile can wait until the informer caches contain them.
pub struct Pass {
    executor: Arc<Executor>,
    written: Mutex<Vec<CompletedWrite>>,
    objects: AtomicUsize,
    is_busy: bool,
}

prove_send_and_sync!(Pass: executor, written, objects, is_busy);

impl Pass {
    /// The client, for reads that must bypass the cache. Writes go through [`Pass::apply`].
    pub fn client(&self) -> &SharedClient {
        &self.executor.client
    }

    /// Applies one change. Returns the API's response, or null for an Event or if the object to delete
    /// was not found.
    pub async fn apply(&self, change: Change) -> Result<Value> {
        change.log();

        let client = &self.executor.client;
        let write = WriteOptions::default();

        match change {
            Change::Create { target, object } => {
                let response = client.create(&target, object, &write).await?;
                Ok(self.record_write(&target, response))
            }
            Change::Update { target, object } => {
                let response = client.update(&target, object, &write).await?;
                Ok(self.record_write(&target, response))
            }
            Change::Patch { target, kind, body } => {
                let response = client.patch(&target, kind, body, &write).await?;
                Ok(self.record_write(&target, response))
            }
            Change::Delete { target, options } => match client.delete(&target, &options).await {
                Ok(response) => {
                    self.record_delete(&target, &options, &response);
                    Ok(response)
                }
                Err(status) if status.is_not_found() => Ok(Value::Null),
                Err(status) => Err(status),
            },
            Change::Evict { target } => {
                let body = serde_json::json!({"apiVersion": "policy/v1", "kind": "Eviction",
                    "metadata": {"namespace": target.namespace, "name": target.name}});
                client.create(&target.sub("eviction"), body, &write).await
            }
            Change::Event { regarding, kind, reason, message } => {
                self.executor.recorder.event(&regarding, kind, &reason, message);
                Ok(Value::Null)
            }
        }
    }

    /// Applies changes in order and stops at the first error.
    pub(crate) async fn apply_all(&self, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        for change in changes {
            self.apply(change).await?;
        }
        Ok(())
    }

    /// Applies independent changes concurrently. Returns the results in the order of `changes`.
    pub(crate) async fn apply_each(&self, changes: Vec<Change>) -> Vec<Result<Value>> {
        let writes = changes.into_iter().map(|change| self.apply(change));
        futures::stream::iter(writes).buffered(CONCURRENT_WRITES_MAX).collect().await
    }

    /// Records an event.
    pub fn event<T: Object>(&self, object: &T, kind: EventType, reason: &str, message: String) {
        let regarding = reference_to(object);
        log_event(&regarding, kind, reason, &message);
        self.executor.recorder.event(&regarding, kind, reason, message);
    }

    /// Records that this reconcile read, or sent an update to, so many objects or nodes. The more there
    /// are, the sooner the controller's events are batched (see [`super::batching`]).
    pub(crate) fn record_objects(&self, objects: usize) {
        self.objects.fetch_add(objects, Ordering::Relaxed);
    }

    pub(super) fn with_busy(self, is_busy: bool) -> Self {
        Self { is_busy, ..self }
    }

    /// Whether the controller's events were being batched when this reconcile started.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Whether a write of this reconcile has succeeded.
    pub(crate) fn has_written(&self) -> bool {
        !self.written.lock().is_empty()
    }

    pub(super) fn recorded_objects(&self) -> usize {
        self.objects.load(Ordering::Relaxed)
    }

    /// Waits until the informer caches contain all writes of this reconcile.
    pub(crate) async fn wait_for_caches(&self) {
        let written = std::mem::take(&mut *self.written.lock());

        let wait = async {
            for write in &written {
                match write {
                    CompletedWrite::Revision(gvr, revision) => {
                        for informer in self.executor.informers.all_for_resource(gvr) {
                            informer.reached(*revision).await;
                        }
                    }
                    CompletedWrite::Deleted(gvr, key, uid) => {
                        for informer in self.executor.informers.all_for_resource(gvr) {
                            informer.gone(key, uid).await;
                        }
                    }
                }
            }
        };

        if tokio::time::timeout(CACHE_WAIT_MAX, wait).await.is_err() {
            tracing::warn!(timeout = ?CACHE_WAIT_MAX, "informer caches did not catch up in time");
        }
    }

    fn record_write(&self, target: &Target, object: Value) -> Value {
        if let Ok(revision) = meta::resource_version(&object).parse() {
            self.written.lock().push(CompletedWrite::Revision(target.gvr.clone(), revision));
        }
        object
    }

    fn record_delete(&self, target: &Target, options: &DeleteOptions, response: &Value) {
        if options.dry_run {
            return;
        }

        // A delete returns either the terminating object or a Status with the object's uid.
        if let Ok(revision) = meta::resource_version(response).parse() {
            self.written.lock().push(CompletedWrite::Revision(target.gvr.clone(), revision));
            return;
        }

        let uid = options.uid.as_deref().unwrap_or(meta::text(response, &["details", "uid"]));
        let namespace = target.namespace.as_deref().unwrap_or("");
        let key = ObjectKey::new(namespace, target.name.as_str());
        self.written.lock().push(CompletedWrite::Deleted(target.gvr.clone(), key, uid.to_owned()));
    }
}
