//! Shows a workload controller only the hub's copy of a propagated workload, and redirects its writes.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Object;
use crate::client::{SharedClient, Target, WriteOptions};
use crate::object::federation::workload::{self, HUB_COPY, HubCopy};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta, raw_json};

/// Returns what this cluster runs of a workload, if anything. The result is only for reading and patching.
pub(crate) fn running_copy<T: Object>(workload: Arc<T>) -> Option<Arc<T>> {
    let view = HubView::default();
    view.open(Some(workload)).ok()?.filter(|_| !view.is_excluded())
}

/// Returns the replicas that this cluster should run of a workload, given its `spec.replicas`.
pub(crate) fn local_replicas<T: Object>(workload: &T, replicas: Option<i32>) -> i32 {
    let Some(copy) = workload.annotation(HUB_COPY) else { return replicas.unwrap_or(1) };
    let spec = raw_json::member(copy.as_bytes(), "spec");
    let share = spec.and_then(|spec| raw_json::member(spec, "replicas"));
    share.and_then(|text| serde_json::from_slice(text).ok()).unwrap_or(0)
}

/// The propagated workload of one reconcile, if there is one.
#[derive(Default)]
pub(super) struct HubView(Mutex<Option<Box<Viewed>>>);

#[derive(Clone)]
pub(super) struct Viewed {
    kind: &'static str,
    stored: Value,
    copy: HubCopy,
}

impl HubView {
    pub(super) fn open<T: Object>(&self, object: Option<Arc<T>>) -> Result<Option<Arc<T>>> {
        let Some(propagated) = object.as_ref().filter(|it| it.annotation(HUB_COPY).is_some())
        else {
            return Ok(object);
        };
        let Some(view) = self.open_value(T::KIND, propagated.to_value()) else { return Ok(None) };
        Ok(Some(Arc::new(T::from_value(view).map_err(Status::internal)?)))
    }

    fn open_value(&self, kind: &'static str, stored: Value) -> Option<Value> {
        let copy = HubCopy::of(&stored).filter(HubCopy::is_decided)?;
        let view = workload::hub_view(kind, &stored, &copy);
        *self.0.lock() = Some(Box::new(Viewed { kind, stored, copy }));
        Some(view)
    }

    pub(super) fn is_excluded(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|viewed| !viewed.copy.runs())
    }

    /// Returns the workload if `object` is its view.
    pub(super) fn behind(&self, object: &Value) -> Option<Box<Viewed>> {
        let viewed = self.0.lock();
        viewed.as_ref().filter(|it| meta::uid(&it.stored) == meta::uid(object)).cloned()
    }

    /// Stores the changes to a view, and returns the new view.
    pub(super) async fn update(
        &self,
        client: &SharedClient,
        target: &Target,
        mut viewed: Box<Viewed>,
        view: &Value,
    ) -> Result<Value> {
        workload::record_view(&mut viewed.stored, view);
        let (target, stored) = (target.clone().sub("status"), std::mem::take(&mut viewed.stored));
        viewed.stored = client.update(&target, stored, &WriteOptions::default()).await?;
        let view = workload::hub_view(viewed.kind, &viewed.stored, &viewed.copy);
        *self.0.lock() = Some(viewed);
        Ok(view)
    }
}
