//! The PersistentVolume controllers.
//!
//! Each is defined by a [`ControllerDefinition`], whose `plan` function computes the API writes from the
//! informer caches. One reconcile writes an object at most once; the resulting watch event requeues the
//! key, and the next reconcile takes the next step.

mod attach;
mod attach_requests;
mod bind;
mod ephemeral;
mod expand;
mod local_class;
mod local_delete;
mod local_provision;
mod phases;
mod protection;
mod recycle;
mod unused;
mod usage;

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;

use super::{Entry, ManagerContext, entry};
use crate::client::{ListOptions, Target};
use crate::model::storage::StorageInformers;
use crate::object::status::Result;
use crate::object::well_known::annotation::PROVISIONED_BY;
use crate::object::{Value, meta, storage_class};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, Change, Controller, EventType, Informer, InformerEvent, Object, ObjectKey, Queue,
};
use crate::stdx::clock::SharedClock;

/// The PVC annotation that names the provisioner that should create its volume.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The most pods that one event names.
const NAMED_PODS_MAX: usize = 10;
/// The requeue delay after a [`WritePrecondition`] has found a stale cache.
const STALE_RETRY: Duration = Duration::from_secs(1);

/// The informer caches and settings that the volume controllers share.
struct VolumeControllerState {
    caches: StorageInformers,
    attributes_classes: Informer<VolumeAttributesClass>,
    clock: SharedClock,
    /// Whether the built-in provisioner is enabled.
    local_storage: bool,
    /// When each VolumeAttachment, by uid, stopped being needed by any pod. It is in memory only, so a
    /// restart delays a forced detach.
    unneeded_since: Mutex<HashMap<String, Duration>>,
}

impl Deref for VolumeControllerState {
    type Target = StorageInformers;

    fn deref(&self) -> &StorageInformers {
        &self.caches
    }
}

impl VolumeControllerState {
    fn default_class(&self) -> Option<String> {
        let classes: Vec<Value> = self.classes.list("").iter().map(|it| it.to_value()).collect();
        storage_class::default_class_name(classes.iter()).map(str::to_owned)
    }
}

/// A precondition that is checked against the API server before a write that may lose data, since one
/// informer cache can lag behind another.
enum WritePrecondition {
    /// The target object does not exist, or has a uid other than this one. With an empty uid, it must not
    /// exist at all.
    Gone(Target, String),
    /// No scheduled pod uses this PVC.
    Unused(Arc<PersistentVolumeClaim>),
}

impl WritePrecondition {
    async fn is_satisfied(&self, pass: &Pass) -> Result<bool> {
        match self {
            Self::Gone(target, uid) => match pass.client().get(target).await {
                Err(status) if status.is_not_found() => Ok(true),
                found => Ok(meta::uid(&found?) != uid && !uid.is_empty()),
            },
            Self::Unused(claim) => {
                let target = Target::all(&Pod::gvr(), claim.namespace());
                let pods = pass.client().list(&target, &ListOptions::default()).await?;
                Ok(!pods.items.iter().any(|pod| protection::json_blocks_deletion(pod, claim)))
            }
        }
    }
}

/// The API writes that one reconcile should make.
#[derive(Default)]
struct ReconcilePlan {
    guard: Option<WritePrecondition>,
    /// The writes, applied in order until one fails.
    changes: Vec<Change>,
    /// An event to record if a write fails; the error is appended to its message.
    on_failure: Option<Change>,
    /// What to log once the writes have been made.
    irreversible: Vec<IrreversibleStep>,
    requeue_after: Option<Duration>,
}

/// A write that erases a volume's data, or takes a volume from a node.
struct IrreversibleStep {
    volume: String,
    action: &'static str,
    reason: String,
}

impl ReconcilePlan {
    fn from_changes(changes: impl IntoIterator<Item = Change>) -> Self {
        Self { changes: changes.into_iter().collect(), ..Self::default() }
    }

    fn with_precondition(self, guard: WritePrecondition) -> Self {
        Self { guard: Some(guard), ..self }
    }

    fn requeue_within(&mut self, delay: Duration) {
        self.requeue_after = Some(self.requeue_after.map_or(delay, |known| known.min(delay)));
    }
}

/// The definition of one volume controller.
struct ControllerDefinition {
    name: &'static str,
    /// The service account that the controller runs as.
    account: &'static str,
    keys: fn(&VolumeControllerState) -> Vec<ObjectKey>,
    /// Adds the informer indexes that the controller needs and registers its event handlers.
    watch: fn(&mut EventHandlers),
    /// Plans the API writes for one work queue key. Returns `None` if there is nothing to do.
    plan: fn(&VolumeControllerState, &ObjectKey) -> Option<ReconcilePlan>,
}

/// The event handlers of one controller.
struct EventHandlers {
    state: Arc<VolumeControllerState>,
    queue: Queue<ObjectKey>,
    subscriptions: Vec<Subscription>,
}

impl EventHandlers {
    /// Registers an informer event handler that maps each event to work queue keys with `keys`.
    fn enqueue_on_event<T: Object>(
        &mut self,
        informer: fn(&VolumeControllerState) -> &Informer<T>,
        keys: fn(&VolumeControllerState, InformerEvent<'_, T>) -> Vec<ObjectKey>,
    ) {
        let state = self.state.clone();
        let queue = self.queue.clone();
        self.subscriptions.push(informer(&self.state).subscribe(move |event| {
            keys(&state, event).into_iter().for_each(|key| queue.add(key));
        }));
    }

    /// Registers an informer event handler that maps both the old and the new object to work queue keys
    /// with `keys`.
    fn enqueue_on_object_change<T: Object>(
        &mut self,
        informer: fn(&VolumeControllerState) -> &Informer<T>,
        keys: fn(&VolumeControllerState, &T) -> Vec<ObjectKey>,
    ) {
        let state = self.state.clone();
        let queue = self.queue.clone();
        self.subscriptions.push(informer(&self.state).subscribe(move |event| {
            let mut keys: Vec<_> =
                event.old_and_new().flat_map(|object| keys(&state, object)).collect();
            keys.dedup();
            keys.into_iter().for_each(|key| queue.add(key));
        }));
    }
}

struct VolumeController {
    definition: ControllerDefinition,
    state: Arc<VolumeControllerState>,
}

#[async_trait]
impl Controller for VolumeController {
    fn name(&self) -> &'static str {
        self.definition.name
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut all = self.state.caches_to_sync();
        all.push(Arc::new(self.state.attributes_classes.clone()));
        all
    }

    fn keys(&self) -> Vec<ObjectKey> {
        (self.definition.keys)(&self.state)
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let mut triggers = EventHandlers {
            state: self.state.clone(),
            queue: queue.clone(),
            subscriptions: Vec::new(),
        };
        (self.definition.watch)(&mut triggers);
        triggers.subscriptions
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(plan) = (self.definition.plan)(&self.state, key) else { return Ok(Action::Await) };
        if let Some(guard) = &plan.guard
            && !guard.is_satisfied(pass).await?
        {
            return Ok(Action::After(STALE_RETRY));
        }

        match pass.apply_all(plan.changes).await {
            Ok(()) => {
                for IrreversibleStep { volume, action, reason } in &plan.irreversible {
                    tracing::info!(volume, reason, "{action}");
                }
                Ok(plan.requeue_after.map_or(Action::Await, Action::After))
            }
            Err(status) if status.is_not_found() => Ok(Action::After(STALE_RETRY)),
            Err(status) => {
                if let Some(Change::Event { regarding, kind, reason, message }) = plan.on_failure {
                    let message = format!("{message}: {status}");
                    pass.apply(Change::Event { regarding, kind, reason, message }).await?;
                }
                Err(status)
            }
        }
    }
}

/// All volume controllers.
pub(super) fn all_volume_controllers(context: &ManagerContext, local_storage: bool) -> Vec<Entry> {
    let loops = vec![
        bind::LOOP,
        phases::LOOP,
        protection::CLAIMS,
        protection::VOLUMES,
        protection::ATTRIBUTES_CLASSES,
        ephemeral::LOOP,
        attach::ATTACHMENTS,
        attach::NODE_STATUS,
        expand::LOOP,
        local_class::LOOP,
        local_provision::LOOP,
        local_delete::LOOP,
        unused::LOOP,
    ];

    let state = Arc::new(VolumeControllerState {
        caches: StorageInformers::new(&context.informers),
        attributes_classes: context.informers.of(),
        clock: context.clock.clone(),
        local_storage,
        unneeded_since: Mutex::default(),
    });

    loops
        .into_iter()
        .map(|definition| {
            entry(
                definition.account,
                definition.name,
                VolumeController { definition, state: state.clone() },
            )
        })
        .collect()
}

fn object_own_queue_key<T: Object>(_: &VolumeControllerState, object: &T) -> Vec<ObjectKey> {
    vec![object.key()]
}

fn object_keys<T: Object>(objects: &[Arc<T>]) -> Vec<ObjectKey> {
    objects.iter().map(|object| object.key()).collect()
}

fn normal_event<T: Object>(object: &T, reason: &str, message: &str) -> Change {
    Change::event(object, EventType::Normal, reason, message)
}

fn warning_event<T: Object>(object: &T, reason: &str, message: &str) -> Change {
    Change::event(object, EventType::Warning, reason, message)
}

fn annotate(metadata: &mut ObjectMeta, key: &str, value: &str) {
    metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.to_owned());
}

/// The update that adds or removes a finalizer, if one is needed.
fn set_finalizer<T: Object>(object: &T, finalizer: &str, present: bool) -> Option<Change> {
    if object.metadata().finalizers.iter().flatten().any(|it| it == finalizer) == present {
        return None;
    }

    let mut changed = object.clone();
    let finalizers = changed.metadata_mut().finalizers.get_or_insert_default();
    finalizers.retain(|it| it != finalizer);
    finalizers.extend(present.then(|| finalizer.to_owned()));
    Some(Change::update(&changed))
}
