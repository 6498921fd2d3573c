//! Keeps the users of a namespace from restoring the data of an earlier namespace with the same name.
//!
//! Copies record only the name of their namespace. So a volume counts as the earlier namespace's if it has a
//! copy from before the present namespace was created, and no PVC has it now.

use jiff::Timestamp;

use super::run::Run;
use crate::model::new_volume::backup_source;
use crate::object::storage_class::{BY_ADMINISTRATOR, RESTORE_FROM};
use crate::reconcile::{Object, ObjectKey};
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::planner::copy::{DataCopy, Place};
use crate::recovery::volumes::planner::promote::RestorePlan;
use crate::recovery::volumes::volume::LocalVolume;

/// Fails if the plan takes a copy of an earlier namespace that no administrator has asked for.
pub(super) fn check(run: &Run, plan: &RestorePlan<'_>, volumes: &[LocalVolume]) -> Result<()> {
    if run.is_by_administrator() {
        return Ok(());
    }

    let state = &run.state;
    let name = run.claim().namespace;
    let namespace = state.namespaces.get("", &name).ok_or(Error::CatalogIncomplete)?;
    let Some(created) = &namespace.metadata.creation_timestamp else { return Ok(()) };

    for copy in plan.partners.iter().copied().chain([plan.source]) {
        let origin = &copy.origin;
        let present = state.cached_volume(&ObjectKey::new(&name, &origin.claim));
        let is_in_use = present.is_some_and(|volume| volume.origin.handle == origin.handle);

        // The planner sees a copy of another namespace only if an administrator has granted it.
        let is_granted =
            origin.namespace != name || volumes.iter().any(|volume| is_chosen_for(volume, copy));
        if is_in_use || is_granted {
            continue;
        }

        let of_volume = state.catalog.copies(&name, &|other| other.handle == origin.handle);
        if copy.time < created.0 || of_volume.iter().any(|other| is_from_before(other, created.0)) {
            return Err(Error::EarlierNamespace(copy.name()));
        }
    }
    Ok(())
}

/// The time of a directory proves nothing, because imported files keep theirs.
fn is_from_before(copy: &DataCopy, time: Timestamp) -> bool {
    copy.place != Place::Directory && copy.time < time
}

/// Whether an administrator has created the volume's PVC with this copy as its source.
fn is_chosen_for(volume: &LocalVolume, copy: &DataCopy) -> bool {
    let claim = &*volume.claim;
    let source = claim.annotation(RESTORE_FROM).or(backup_source(claim));
    claim.annotation(BY_ADMINISTRATOR).is_some() && source.is_some_and(|name| copy.is_called(name))
}
