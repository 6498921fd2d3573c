//! Watches the Secrets that routes refer to, each by its name, because a node may not list Secrets.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use k8s_openapi::api::core::v1::Secret;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use crate::client::{SharedClient, Target};
use crate::ingress::table::{ObjectName, References, SecretData, SecretHandle};
use crate::reconcile::Object;
use crate::reconcile::reflector::{self, Scope, Sink};
use crate::stdx::tasks::Tasks;

/// One watch for each Secret handle that is in use. Dropping it ends the watches.
pub(super) struct SecretWatches {
    client: SharedClient,
    tasks: Tasks,
    watches: BTreeMap<ObjectName, (Arc<SecretSink>, DropGuard)>,
}

impl SecretWatches {
    pub(super) fn new(client: SharedClient, tasks: &Tasks) -> Self {
        Self { client, tasks: tasks.clone(), watches: BTreeMap::new() }
    }

    /// Starts the watches of new handles, and ends those of dropped ones.
    pub(super) fn sync(&mut self, references: &References) {
        let handles = references.secrets();
        self.watches.retain(|_, (sink, _)| sink.handle.strong_count() > 0);
        for handle in &handles {
            if !self.watches.contains_key(&handle.name) {
                self.watches.insert(handle.name.clone(), self.start_watch(handle));
            }
        }
    }

    /// Waits until every watch has its Secret, or knows that it does not exist.
    pub(super) async fn loaded(&self) {
        for (sink, _) in self.watches.values() {
            // Waiting cannot fail: the sink holds the sender.
            let _ = sink.revision.subscribe().wait_for(|revision| *revision > 0).await;
        }
    }

    fn start_watch(&self, handle: &Arc<SecretHandle>) -> (Arc<SecretSink>, DropGuard) {
        let ObjectName { namespace, name } = &handle.name;
        // The selector differs from the kubelet's for the same Secret, so that an agent's watch cache has a
        // file for each. Only one watch can write a file, and the kubelet's ends with its pod.
        let scope = Scope {
            field_selector: format!("metadata.name={name},metadata.namespace={namespace}"),
            ..Scope::all(Target::all(&Secret::gvr(), namespace))
        };
        let handle = Arc::downgrade(handle);
        let tasks = self.tasks.child();
        let sink = Arc::new(SecretSink { handle, revision: watch::Sender::new(0) });
        reflector::start(&tasks, self.client.clone(), scope, sink.clone());
        (sink, tasks.stop_token().drop_guard())
    }
}

struct SecretSink {
    handle: Weak<SecretHandle>,
    revision: watch::Sender<u64>,
}

impl SecretSink {
    fn set(&self, secret: Option<Secret>, revision: u64) {
        let data = secret.map(|secret| -> SecretData {
            secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect()
        });
        if let Some(handle) = self.handle.upgrade() {
            handle.set_data(data);
        }
        self.revision.send_replace(revision);
    }
}

impl Sink for SecretSink {
    fn replace(&self, items: Vec<Bytes>, revision: u64) {
        self.set(items.first().and_then(|item| Secret::from_json(item).ok()), revision);
    }

    fn upsert(&self, object: Bytes) {
        if let Ok(secret) = Secret::from_json(&object) {
            let revision = secret.revision();
            self.set(Some(secret), revision);
        }
    }

    fn remove(&self, object: Bytes) {
        self.set(None, Secret::from_json(&object).map_or(self.revision(), |it| it.revision()));
    }

    fn progress(&self, revision: u64) {
        self.revision.send_modify(|current| *current = revision.max(*current));
    }

    fn revision(&self) -> u64 {
        *self.revision.borrow()
    }

    /// The leader grants access to a Secret just after the object that names it appears.
    fn is_optional(&self) -> bool {
        true
    }
}
