//! Sets standard conditions in the status of an untyped object, and keeps the conditions of other writers.

use jiff::Timestamp;
use serde_json::json;

use crate::client::{PatchKind, Target};
use crate::object::{Value, meta, time};
use crate::reconcile::Change;

/// What a controller wants to report.
pub(crate) struct Condition {
    pub kind: &'static str,
    pub is_true: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Condition {
    /// Sets the condition for the object's generation, and returns whether that changed the object.
    pub(crate) fn set_on(&self, object: &mut Value, now: Timestamp) -> bool {
        let status = if self.is_true { "True" } else { "False" };
        let mut new = json!({"type": self.kind, "status": status, "reason": self.reason,
            "message": self.message, "lastTransitionTime": time::seconds(now)});
        if meta::generation(object) > 0 {
            new["observedGeneration"] = meta::generation(object).into();
        }

        let mut all = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
        if let Some(old) = all.iter_mut().find(|old| old["type"] == self.kind) {
            if old["status"] == status {
                new["lastTransitionTime"] = old["lastTransitionTime"].clone();
            }
            if *old == new {
                return false;
            }
            *old = new;
        } else {
            all.push(new);
        }

        meta::set(object, &["status", "conditions"], all);
        true
    }
}

pub(crate) fn is_true(status: &Value, kind: &str) -> bool {
    let mut all = status["conditions"].as_array().into_iter().flatten();
    all.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Writes an object's status, unless the object has changed since it was read.
pub(crate) fn status_patch(target: Target, object: &Value) -> Change {
    let metadata = json!({"resourceVersion": meta::resource_version(object)});
    let body = json!({"metadata": metadata, "status": object["status"]});
    Change::Patch { target: target.sub("status"), kind: PatchKind::Merge, body }
}
