//! The results of the checks in [`super::data_guard`], and their metric.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::record::MountRecord;
use crate::reconcile::{Object, ObjectKey};
use crate::runtime::pod::model::PodModel;
use crate::stdx::metrics::ScrapeTimeFamily;

/// What the node knows about the data of its pods' volumes.
#[derive(Default)]
pub(crate) struct DataGuard {
    /// Whether the data was missing at the last check, by pod uid and claim.
    checks: Mutex<BTreeMap<String, BTreeMap<ObjectKey, bool>>>,
    pub(super) first_revision: OnceCell<u64>,
}

impl DataGuard {
    pub(super) fn forget_pod(&self, uid: &str) {
        self.checks.lock().remove(uid);
    }

    /// Stores the result of a check, and returns whether it differs from the last one.
    pub(super) fn set_missing(
        &self,
        model: &PodModel,
        record: &MountRecord,
        is_missing: bool,
    ) -> bool {
        let claim = ObjectKey::new(model.pod.namespace(), record.claim.as_deref().unwrap_or(""));
        let mut checks = self.checks.lock();

        checks.entry(record.pod.clone()).or_default().insert(claim, is_missing) != Some(is_missing)
    }

    pub(super) fn missing_claims(&self, uid: &str) -> Vec<String> {
        let checks = self.checks.lock();
        let missing = checks.get(uid).into_iter().flatten().filter(|(_, is_missing)| **is_missing);

        missing.map(|(claim, _)| claim.name.clone()).collect()
    }

    /// Writes `clusterd_volume_data_missing`, with one series for each claim that a pod needs.
    pub(crate) fn write_metrics(&self, out: &mut String) {
        let mut claims: BTreeMap<ObjectKey, bool> = BTreeMap::new();
        for (claim, is_missing) in self.checks.lock().values().flatten() {
            *claims.entry(claim.clone()).or_default() |= *is_missing;
        }
        if claims.is_empty() {
            return;
        }

        let mut family = ScrapeTimeFamily::new(
            "clusterd_volume_data_missing",
            "Whether a pod waits because the data that its volume has held is missing",
        );
        for (claim, is_missing) in &claims {
            let labels = [
                ("namespace", claim.namespace.as_str()),
                ("persistentvolumeclaim", claim.name.as_str()),
            ];
            family.add_sample(&labels, f64::from(u8::from(*is_missing)));
        }
        family.write(out);
    }
}
