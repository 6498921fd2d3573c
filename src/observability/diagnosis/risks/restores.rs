//! Tells when each PVC was last restored, and which backups have not been shown to be restorable.

use std::time::Duration;

use super::objects::at;
use crate::model::finding::{RestoredPvc, ctl_command};
use crate::model::restore_testing::{LAST_RESTORE, LastRestore, RESTORE_TESTED};
use crate::model::risk::{Observation, Risk};
use crate::model::volume_operations::BACKED_UP;
use crate::object::Value;
use crate::object::restore_testing::Settings;
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};
use crate::stdx::encoding::text::shell_word;

const LISTED_MAX: usize = 200;
/// How long after its time a scheduled test counts as missed.
const GRACE: Duration = Duration::from_secs(24 * 3600);

fn last_restore(claim: &Item) -> Option<LastRestore> {
    LastRestore::parse(claim.annotation(LAST_RESTORE)?)
}

/// Returns the PVCs that have been restored, beginning with the one whose last restore is the oldest.
pub(super) fn list(inventory: &Inventory) -> Vec<RestoredPvc> {
    let restored = inventory.all(Kind::CLAIM).iter().filter_map(|claim| {
        let last = last_restore(claim)?;
        Some(RestoredPvc {
            namespace: claim.metadata.namespace.clone(),
            name: claim.metadata.name.clone(),
            last,
        })
    });

    let mut restored: Vec<_> = restored.collect();
    restored.sort_unstable_by_key(|claim| claim.last.time);
    restored.truncate(LISTED_MAX);
    restored
}

/// Reports the backups that have not been shown to be restorable. `annotations` are those of `kube-system`.
pub(super) fn assess(inventory: &Inventory, annotations: &Value) -> Vec<Observation> {
    let interval = Settings::read(|key| annotations[key].as_str()).unwrap_or_default().interval;
    let claims = inventory.all(Kind::CLAIM);

    let mut seen = Vec::new();
    for claim in claims {
        let verify = format!("volume verify {}", shell_word(&claim.metadata.name));
        let command = Some(ctl_command(&verify, &claim.metadata.namespace));
        seen.extend(
            problem(inventory, claim, interval).map(|problem| Observation { command, ..problem }),
        );
    }
    seen
}

fn has_backups(claim: &Item) -> bool {
    claim.condition_with(BACKED_UP, "True").is_some()
}

fn problem(inventory: &Inventory, claim: &Item, interval: Option<Duration>) -> Option<Observation> {
    if let Some(test) = claim.condition(RESTORE_TESTED).filter(|test| test.status != "True") {
        let risk =
            if test.status == "False" { Risk::RestoreTestFailing } else { Risk::RestoreNotTested };
        return Some(at(claim, risk, &test.message));
    }
    if !has_backups(claim) {
        return None;
    }

    let Some(last) = last_restore(claim) else {
        return Some(at(claim, Risk::RestoreNotTested, "no backup has ever been restored"));
    };
    let is_overdue =
        inventory.now.duration_since(last.time).unsigned_abs() > interval?.saturating_add(GRACE);
    is_overdue.then(|| {
        at(
            claim,
            Risk::RestoreNotTested,
            &format!("the last restore was {} ago", last.age(inventory.now)),
        )
    })
}
