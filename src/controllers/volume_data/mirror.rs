//! Keeps each namespace's VolumeBackup objects equal to its entries in the catalog.
//!
//! The objects go with their namespace, and come back when a namespace of that name is created.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use super::inventory::is_outdated;
use super::state::State;
use crate::client::Target;
use crate::model::volume_operations::{BackupKind, BackupSpec, VolumeBackup};
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Change, Controller, Informer, Informers, Object, ObjectKey, Queue};
use crate::stdx::tasks::Tasks;

/// Collects the events of the controller's own writes, and lets a client see its deletion.
const EVENT_DELAY: Duration = Duration::from_secs(2);

pub(super) struct MirrorController {
    state: Arc<State>,
    backups: Informer<VolumeBackup>,
    namespaces: Informer<Namespace>,
}

impl MirrorController {
    pub fn new(state: Arc<State>, informers: &Informers, tasks: &Tasks) -> Self {
        let backups = watch_when_defined(informers.client(), tasks);
        Self { state, backups, namespaces: informers.of() }
    }

    fn plan(&self, namespace: &str) -> Vec<Change> {
        let entries = self.state.catalog.entries(namespace);
        let mut missing: HashMap<_, _> = entries.iter().map(|it| (it.name(), it.spec())).collect();

        let mut changes = Vec::new();
        for object in self.backups.list(namespace) {
            let is_wrong = match missing.remove(object.name()) {
                Some(spec) => spec != object.spec,
                None => self.is_source_known(&object.spec),
            };
            if is_wrong && !object.is_deleting() {
                changes.push(Change::delete(&*object));
            }
        }

        for (name, spec) in missing {
            let object = json!({
                "apiVersion": VolumeBackup::API_VERSION,
                "kind": VolumeBackup::KIND,
                "metadata": {"name": name},
                "spec": spec,
            });
            let target = Target::all(&VolumeBackup::gvr(), namespace);
            changes.push(Change::Create { target, object });
        }
        changes
    }

    /// A new leader leaves an object alone until it has read the place that the object describes.
    fn is_source_known(&self, spec: &BackupSpec) -> bool {
        let state = &self.state;
        match spec.kind {
            BackupKind::Scheduled | BackupKind::Manual => {
                state.backups.is_none() || state.catalog.check_listed().is_ok()
            }
            _ => state.caches.nodes.get("", &spec.node).is_none_or(|it| !is_outdated(state, &it)),
        }
    }
}

#[async_trait]
impl Controller for MirrorController {
    fn name(&self) -> &'static str {
        "volume-backup-list"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.backups.clone()),
            Arc::new(self.namespaces.clone()),
            Arc::new(self.state.caches.nodes.clone()),
        ]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        *self.state.catalog.observer.lock() = Some(queue.clone());

        let for_backups = queue.clone();
        let for_namespaces = queue.clone();
        vec![
            self.backups.subscribe_to_changes(move |event| {
                if let Some(backup) = event.newest() {
                    for_backups.add_after(ObjectKey::new("", backup.namespace()), EVENT_DELAY);
                }
            }),
            self.namespaces.subscribe_to_changes(move |event| {
                if let Some(namespace) = event.new {
                    for_namespaces.add(namespace.key());
                }
            }),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.namespaces.keys()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if self.namespaces.get_by_key(key).is_none_or(|namespace| namespace.is_deleting()) {
            return Ok(Action::Await);
        }

        // The cache may not have the objects of the last pass yet.
        let results = pass.apply_each(self.plan(&key.name)).await;
        let mut errors = results.into_iter().filter_map(Result::err);
        errors.find(|status| !status.is_already_exists()).map_or(Ok(Action::Await), Err)
    }
}
