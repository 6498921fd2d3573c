//! The one way in which a workload controller gets its object and updates it.
//!
//! On a federation's hub, a propagated workload holds the spec and the status of all clusters together.
//! Its controller must see only the hub's copy, and must write only the status of that. A
//! [`WorkloadController`] is handed a [`LocalWorkload`], which does both.

use std::sync::Arc;

use async_trait::async_trait;

use crate::object::federation::workload::{HUB_COPY, HubCopy, hub_view, record_view};
use crate::object::status::Result;
use crate::object::{Status, Value};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Action, Change, Controller, Informer, Object, ObjectKey, Queue};

/// A [`Controller`] of a kind whose objects run pods, and so can be propagated.
pub(crate) trait WorkloadController: Send + Sync + 'static {
    type Workload: Object;

    /// See [`Controller::name`].
    const NAME: &'static str;

    fn workloads(&self) -> &Informer<Self::Workload>;

    /// See [`Controller::reads`].
    fn reads(&self) -> Vec<Arc<dyn CacheSync>>;

    /// See [`Controller::watch`].
    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription>;

    /// See [`Controller::keys`].
    fn keys(&self) -> Vec<ObjectKey> {
        self.workloads().keys()
    }

    /// Reconciles what this cluster runs of the workload at `key`.
    fn reconcile(
        &self,
        key: &ObjectKey,
        workload: &LocalWorkload<Self::Workload>,
        pass: &Pass,
    ) -> impl Future<Output = Result<Action>> + Send;

    /// Runs instead of [`Self::reconcile`] if the workload does not exist, or has not been placed yet.
    fn clean_up(&self, _key: &ObjectKey, _pass: &Pass) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

#[async_trait]
impl<C: WorkloadController> Controller for C {
    fn name(&self) -> &'static str {
        C::NAME
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        WorkloadController::reads(self)
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        WorkloadController::watch(self, queue)
    }

    fn keys(&self) -> Vec<ObjectKey> {
        WorkloadController::keys(self)
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(workload) = LocalWorkload::get(self.workloads(), key)? else {
            self.clean_up(key, pass).await?;
            return Ok(Action::Await);
        };

        WorkloadController::reconcile(self, key, &workload, pass).await
    }
}

/// What this cluster runs of a workload: the workload itself, or the hub's copy if it is propagated.
pub(crate) struct LocalWorkload<T> {
    object: Arc<T>,
    propagated: Option<Box<Propagated>>,
}

struct Propagated {
    /// The whole workload, as this reconcile read it.
    stored: Value,
    copy: HubCopy,
}

impl<T: Object> LocalWorkload<T> {
    fn get(workloads: &Informer<T>, key: &ObjectKey) -> Result<Option<Self>> {
        let Some(object) = workloads.get_by_key(key) else { return Ok(None) };
        if object.annotation(HUB_COPY).is_none() {
            return Ok(Some(Self { object, propagated: None }));
        }

        let stored = object.to_value();
        let Some(copy) = HubCopy::of(&stored).filter(HubCopy::is_decided) else { return Ok(None) };
        let view = T::from_value(hub_view(T::KIND, &stored, &copy)).map_err(Status::internal)?;

        let propagated = Propagated { stored, copy };
        Ok(Some(Self { object: Arc::new(view), propagated: Some(Box::new(propagated)) }))
    }

    /// The object as it was when the reconcile started. Update it only through the methods of this type.
    pub fn object(&self) -> &T {
        &self.object
    }

    /// Whether the workload runs only in other clusters.
    pub(crate) fn runs_elsewhere(&self) -> bool {
        self.propagated.as_ref().is_some_and(|propagated| !propagated.copy.runs())
    }

    /// Stores the status and the annotations of a changed [`Self::object`].
    pub(crate) async fn update_status(&self, pass: &Pass, changed: &T) -> Result<()> {
        let target = changed.target().sub("status");
        let Some(propagated) = &self.propagated else {
            return pass
                .apply(Change::Update { target, object: changed.to_value() })
                .await
                .map(drop);
        };

        // The copy's status is an annotation. Writing it through `/status` leaves the generation alone.
        let mut object = propagated.stored.clone();
        record_view(&mut object, &changed.to_value());
        pass.apply(Change::Update { target, object }).await.map(drop)
    }
}
