//! Recognizes the watch events that a controller's own updates cause, which need no reconcile.
//!
//! An update has the resourceVersion as its precondition. So the next event of that version is either the
//! update's own, or the update fails and the reconcile is retried.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::object::status::Result;
use crate::object::{Value, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::{Change, InformerEvent, Object};

/// An update adds as much to the load as its event would, which is as much as reading this many objects.
const OBJECTS_PER_UPDATE: usize = 100;

/// The uid and the previous resourceVersion of each update that is under way. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct OwnUpdates(Arc<Mutex<BTreeSet<(String, u64)>>>);

impl OwnUpdates {
    /// Applies a change. After an update, it waits until the caches have delivered its event.
    pub(crate) async fn apply(&self, pass: &Pass, change: Change) -> Result<Value> {
        let Change::Update { object, .. } = &change else { return pass.apply(change).await };

        let revision = meta::resource_version(object).parse().unwrap_or(0);
        let replaced = (meta::uid(object).to_owned(), revision);
        self.0.lock().insert(replaced.clone());

        pass.record_objects(OBJECTS_PER_UPDATE);
        let result = pass.apply(change).await;
        pass.wait_for_caches().await;

        self.0.lock().remove(&replaced);
        result
    }

    pub(crate) fn caused<T: Object>(&self, event: InformerEvent<'_, T>) -> bool {
        let (Some(old), Some(_)) = (event.old, event.new) else { return false };
        self.0.lock().remove(&(old.uid().to_owned(), old.revision()))
    }
}
