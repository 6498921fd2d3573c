//! Tells controllers when a Secret changes, without caching Secrets.
//!
//! The watch starts with the first read of a Secret, so a cluster without TLS has none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::client::{SharedClient, Target};
use crate::object::status::{Result, Status};
use crate::reconcile::informer::Subscription;
use crate::reconcile::reflector::{self, Scope, Sink};
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::tasks::Tasks;

/// Receives the key of a changed Secret, or `None` if any Secret may have changed.
type Handler = Box<dyn Fn(Option<&ObjectKey>) + Send + Sync>;

pub(crate) struct SecretWatch {
    client: SharedClient,
    tasks: Tasks,
    is_started: AtomicBool,
    revision: AtomicU64,
    next_handler: AtomicU64,
    handlers: Mutex<BTreeMap<u64, Handler>>,
}

#[derive(Deserialize)]
struct SecretIdentity {
    metadata: IdentityFields,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct IdentityFields {
    namespace: String,
    name: String,
    resource_version: String,
}

impl SecretWatch {
    pub(super) fn new(client: SharedClient, tasks: &Tasks) -> Self {
        Self {
            client,
            tasks: tasks.clone(),
            is_started: AtomicBool::new(false),
            revision: AtomicU64::new(0),
            next_handler: AtomicU64::new(0),
            handlers: Mutex::default(),
        }
    }

    pub(crate) fn subscribe(
        self: &Arc<Self>,
        handler: impl Fn(Option<&ObjectKey>) + Send + Sync + 'static,
    ) -> Subscription {
        let id = self.next_handler.fetch_add(1, Ordering::Relaxed);
        self.handlers.lock().insert(id, Box::new(handler));
        let watch = self.clone();
        Subscription::on_drop(move || drop(watch.handlers.lock().remove(&id)))
    }

    fn notify(&self, key: Option<&ObjectKey>, revision: u64) {
        self.handlers.lock().values().for_each(|handler| handler(key));
        self.revision.store(revision, Ordering::Relaxed);
    }
}

impl Sink for SecretWatch {
    fn replace(&self, _items: Vec<Bytes>, revision: u64) {
        self.notify(None, revision);
    }

    fn upsert(&self, object: Bytes) {
        if let Ok(SecretIdentity { metadata }) = serde_json::from_slice(&object) {
            let key = ObjectKey::new(metadata.namespace, metadata.name);
            self.notify(Some(&key), metadata.resource_version.parse().unwrap_or(0));
        }
    }

    fn remove(&self, object: Bytes) {
        self.upsert(object);
    }

    fn progress(&self, revision: u64) {
        self.revision.fetch_max(revision, Ordering::Relaxed);
    }

    fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }
}

/// Reads a Secret. The handlers of `watch` hear of every later change.
pub(crate) async fn get_secret(
    watch: &Arc<SecretWatch>,
    client: &SharedClient,
    key: &ObjectKey,
) -> Result<Option<Secret>> {
    if !watch.is_started.swap(true, Ordering::Relaxed) {
        let scope = Scope::all(Target::all(&Secret::gvr(), ""));
        reflector::start(&watch.tasks, watch.client.clone(), scope, watch.clone());
    }

    match client.get(&Target::object(&Secret::gvr(), &key.namespace, &key.name)).await {
        // The decoder's message could quote the Secret.
        Ok(value) => Secret::from_value(value)
            .map(Some)
            .map_err(|_| Status::internal(format!("failed to decode the Secret {key}"))),
        Err(status) if status.is_not_found() => Ok(None),
        Err(status) => Err(status),
    }
}
