//! Limits which helm processes run at the same time.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::reconcile::ObjectKey;

pub(super) const RUNS_MAX: usize = 3;
/// One namespace's slow charts leave a worker for the others.
const RUNS_PER_NAMESPACE_MAX: usize = RUNS_MAX - 1;

/// The releases that helm is working on, each with the namespace of its HelmChart.
#[derive(Default)]
pub(super) struct Slots(Mutex<HashMap<ObjectKey, String>>);

pub(super) struct Slot<'a> {
    slots: &'a Slots,
    release: ObjectKey,
}

impl Slots {
    /// HelmCharts of two namespaces can name the same release, and must not take each other's pending
    /// revision for an interrupted one.
    pub(super) fn take(&self, namespace: &str, release: ObjectKey) -> Option<Slot<'_>> {
        let mut running = self.0.lock();

        let of_namespace = running.values().filter(|own| *own == namespace).count();
        if of_namespace >= RUNS_PER_NAMESPACE_MAX || running.contains_key(&release) {
            return None;
        }

        running.insert(release.clone(), namespace.to_owned());
        Some(Slot { slots: self, release })
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.slots.0.lock().remove(&self.release);
    }
}
