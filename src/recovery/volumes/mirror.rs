//! Keeps each namespace's VolumeBackup objects equal to its copies in the catalog, except live data.
//!
//! While a namespace does not exist, its objects are in [`ORPHANS_NAMESPACE`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;

use super::planner::branches::{Side, listed_by_latest, side_of};
use super::planner::copy::{DataCopy, Place, newest};
use super::planner::facts::ownership;
use super::state::State;
use crate::client::{PatchKind, Target};
use crate::model::cluster_identity::Identity;
use crate::model::storage::claim_key;
use crate::model::volume_copies::{KeepReason, origin_of};
use crate::model::volume_operations::{
    BackupKind, BackupSpec, ORPHANS_NAMESPACE, Ownership, VolumeBackup,
};
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Change, Controller, Informer, Informers, Object, ObjectKey, Queue};
use crate::stdx::tasks::Tasks;

/// The delay between an event and its reconcile. It collects the events of the controller's own writes, and
/// lets a client see its deletion.
const EVENT_DELAY: Duration = Duration::from_secs(2);
/// How often a new leader looks whether it has listed the repository.
const LISTING_POLL: Duration = Duration::from_secs(10);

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

    fn exists(&self, namespace: &str) -> bool {
        self.namespaces.get("", namespace).is_some_and(|namespace| !namespace.is_deleting())
    }

    fn is_live(&self, copy: &DataCopy) -> bool {
        let volume = || origin_of(&*self.state.volume_with_handle(&copy.origin.handle)?);
        copy.place == Place::Directory && volume().is_some_and(|volume| volume.node == copy.node)
    }

    fn wanted(&self, namespace: &str) -> HashMap<String, BackupSpec> {
        let catalog = &self.state.catalog;
        let mut copies = catalog.copies(namespace, &|_| true);
        if namespace == ORPHANS_NAMESPACE {
            let gone = catalog.namespaces().into_iter().filter(|other| !self.exists(other));
            copies.extend(gone.flat_map(|other| catalog.copies(&other, &|_| true)));
        }

        let identity = (self.state.identity)();
        let mut specs = HashMap::new();
        for mut copies in by_volume(&copies, &identity) {
            let branches = listed_by_latest(&copies);
            copies.retain(|copy| !self.is_live(copy));

            let mut lasting = copies.clone();
            lasting.retain(|copy| {
                copy.place != Place::Standby && side_of(&branches, copy) != Side::Discarded
            });
            let (running, other): (Vec<_>, Vec<_>) =
                lasting.into_iter().partition(|copy| side_of(&branches, copy) == Side::Running);
            let newest = [newest(&running), newest(&other)].concat();

            for copy in copies {
                let spec = BackupSpec {
                    newest: newest.contains(&copy),
                    other_branch: side_of(&branches, copy) != Side::Running,
                    ..spec_of(copy, namespace, &identity)
                };
                specs.insert(copy.name(), spec);
            }
        }
        specs
    }

    fn plan(&self, namespace: &str) -> Vec<Change> {
        let mut missing = self.wanted(namespace);

        let mut changes = Vec::new();
        for object in self.backups.list(namespace) {
            match missing.remove(object.name()) {
                _ if object.is_deleting() => {}
                Some(spec) if spec != object.spec => {
                    let body = json!([{"op": "replace", "path": "/spec", "value": spec}]);
                    changes.push(Change::Patch {
                        target: object.target(),
                        kind: PatchKind::Json,
                        body,
                    });
                }
                None if self.is_source_known(&object.spec) => {
                    changes.push(Change::delete(&*object))
                }
                _ => {}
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

    /// Whether this leader has read the repository or the node that a VolumeBackup describes. Until then, it
    /// leaves the object alone.
    fn is_source_known(&self, spec: &BackupSpec) -> bool {
        let state = &self.state;
        match spec.kind {
            BackupKind::Scheduled | BackupKind::Manual => {
                state.backups.is_none() || state.catalog.check_listed().is_ok()
            }
            _ => state
                .caches
                .nodes
                .get("", &spec.node)
                .is_none_or(|it| !state.catalog.lags_behind(&it)),
        }
    }
}

/// Groups the copies that can be compared with each other.
fn by_volume<'a>(copies: &'a [DataCopy], identity: &Identity) -> Vec<Vec<&'a DataCopy>> {
    let mut by_volume = HashMap::<_, Vec<_>>::new();
    for copy in copies {
        // An unrelated cluster's backups are compared only with each other.
        let is_foreign = ownership(identity, &copy.origin) == Ownership::Foreign;
        by_volume.entry((&copy.origin.handle, is_foreign)).or_default().push(copy);
    }

    by_volume.into_values().collect()
}

/// Returns the spec of a copy's VolumeBackup.
fn spec_of(copy: &DataCopy, namespace: &str, identity: &Identity) -> BackupSpec {
    let origin = &copy.origin;
    let has_set = !copy.was_live() || copy.keep_reason() == Some(KeepReason::Deleted);
    let common = BackupSpec {
        id: copy.id.clone(),
        claim: origin.claim.clone(),
        volume: origin.handle.clone(),
        time: copy.time,
        node: copy.node.clone(),
        namespace: Some(origin.namespace.clone()).filter(|own| own != namespace),
        cluster: copy.lineage().map(|lineage| lineage.cluster.clone()),
        ownership: ownership(identity, origin),
        damaged: copy.is_damaged(),
        checkpoint: copy.is_checkpoint,
        generation: copy.generation().map(|generation| generation.number),
        companions: if has_set { copy.companions().to_vec() } else { Vec::new() },
        ..BackupSpec::default()
    };

    match copy.place {
        Place::Directory => BackupSpec { kind: BackupKind::SetAside, ..common },
        Place::Standby => BackupSpec { kind: BackupKind::Standby, ..common },
        Place::Retained { reason, expires, .. } => {
            BackupSpec { kind: kind_of(reason), expires, bytes: copy.retained_bytes, ..common }
        }
        Place::Repository { is_manual, bytes, .. } => {
            let kind = if is_manual { BackupKind::Manual } else { BackupKind::Scheduled };
            BackupSpec { kind, bytes: Some(bytes), ..common }
        }
    }
}

fn kind_of(reason: KeepReason) -> BackupKind {
    match reason {
        KeepReason::Deleted => BackupKind::Deleted,
        KeepReason::Replaced => BackupKind::Replaced,
        KeepReason::Moved => BackupKind::Moved,
        KeepReason::Standby => BackupKind::Standby,
        KeepReason::SetAside => BackupKind::SetAside,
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
            Arc::new(self.state.caches.volumes.clone()),
        ]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        *self.state.catalog.observer.lock() = Some(queue.clone());

        let for_backups = queue.clone();
        let for_namespaces = queue.clone();
        let for_volumes = queue.clone();
        vec![
            self.state.caches.volumes.subscribe_to_changes(move |event| {
                for claim in event.old_and_new().filter_map(|volume| claim_key(volume)) {
                    for_volumes.add_after(ObjectKey::new("", claim.namespace), EVENT_DELAY);
                }
            }),
            self.backups.subscribe_to_changes(move |event| {
                if let Some(backup) = event.newest() {
                    for_backups.add_after(ObjectKey::new("", backup.namespace()), EVENT_DELAY);
                }
            }),
            self.namespaces.subscribe_to_changes(move |event| {
                if let Some(namespace) = event.new {
                    for_namespaces.add(namespace.key());
                    for_namespaces.add_after(ObjectKey::new("", ORPHANS_NAMESPACE), EVENT_DELAY);
                }
            }),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.namespaces.keys()
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        if !self.exists(&key.name) {
            if let Some(queue) = self
                .state
                .catalog
                .observer
                .lock()
                .as_ref()
                .filter(|_| key.name != ORPHANS_NAMESPACE)
            {
                queue.add(ObjectKey::new("", ORPHANS_NAMESPACE));
            }
            return Ok(Action::Await);
        }

        // A listing notifies only the namespaces that have backups, and this one may have lost all of them.
        let is_unlisted =
            self.state.backups.is_some() && self.state.catalog.check_listed().is_err();
        let action = match is_unlisted && !self.backups.list(&key.name).is_empty() {
            true => Action::After(LISTING_POLL),
            false => Action::Await,
        };

        // The cache may not have the objects of the last pass yet.
        let results = pass.apply_each(self.plan(&key.name)).await;
        let mut errors = results.into_iter().filter_map(Result::err);
        errors.find(|status| !status.is_already_exists()).map_or(Ok(action), Err)
    }
}
