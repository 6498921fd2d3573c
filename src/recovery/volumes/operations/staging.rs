//! Makes complete copies of a restore's sources on its node, beside the data that they will replace.

use serde::de::IgnoredAny;

use super::destination::Fill;
use super::run::Run;
use crate::model::volume_copies::{Candidate, KeepReason, Request, Slot};
use crate::model::volume_operations::OperationKind;
use crate::recovery::volumes::calls::CopyEnd;
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::planner::copy::{DataCopy, Place};
use crate::recovery::volumes::space::{Reservation, image_bytes};
use crate::recovery::volumes::{repository, survey};
use crate::volume_worker::job::{Comparison, Origin};

/// How many sets of retained data from restores a namespace may have on a node. The node erases none of them
/// early.
const REPLACED_MAX: usize = 200;

/// Returns the source itself if a rename makes it the volume's data, which needs no free space.
fn usable_as_is(run: &Run, source: &DataCopy, volume: &Origin, target: &str) -> Option<Candidate> {
    // An image has the size of its old PVC.
    let has_same_form = source.origin.enforce_size == volume.enforce_size
        && (!volume.enforce_size || source.origin.capacity_bytes == volume.capacity_bytes);

    match source.place {
        _ if source.node != target => None,
        Place::Retained { reason: KeepReason::Deleted, .. }
            if run.spec().kind == OperationKind::Undelete && has_same_form =>
        {
            Some(Candidate::Kept(source.id.clone()))
        }
        // An interrupted restore into a bound path erases its copy, which therefore must not be the only one.
        Place::Retained { .. }
            if run.spec().consume
                && source.origin.handle == volume.handle
                && volume.host_path.is_none()
                && !volume.enforce_size =>
        {
            Some(Candidate::Kept(source.id.clone()))
        }
        Place::Standby if source.origin.handle == volume.handle => {
            Some(Candidate::Slot(Slot::Replica))
        }
        _ => None,
    }
}

pub(super) async fn reserve_space<'a>(
    run: &'a Run,
    fills: &[Fill<'_>],
    target: &str,
) -> Result<Option<Reservation<'a>>> {
    let state = &*run.state;
    survey::read_inventory(state, target).await?;

    let mut replaced = state.catalog.copies(&run.claim().namespace, &|_| true);
    replaced.retain(|it| it.node == target && it.keep_reason() == Some(KeepReason::Replaced));
    if replaced.len() >= REPLACED_MAX {
        return Err(Error::TooManyReplaced { node: target.to_owned(), limit: REPLACED_MAX });
    }
    if run.spec().force {
        return Ok(None);
    }

    let mut bytes = 0_u64;
    for Fill { source, origin, .. } in fills {
        let needed = match usable_as_is(run, source, origin, target) {
            // The node has already set room aside for the image of a standby.
            Some(_) => 0,
            None => size_of_copy(run, source).await?.saturating_add(image_bytes(origin)),
        };
        bytes = bytes.saturating_add(needed);
    }

    state.reserve(target, bytes).await
}

async fn size_of_copy(run: &Run, source: &DataCopy) -> Result<u64> {
    let copy = match source.place {
        Place::Repository { disk_bytes, .. } => return Ok(disk_bytes),
        Place::Retained { .. } => Some(Candidate::Kept(source.id.clone())),
        Place::Standby => Some(Candidate::Slot(Slot::Replica)),
        Place::Directory => None,
    };

    run.state.measure(&source.node, &source.origin, copy).await
}

pub(super) async fn stage(
    run: &Run,
    source: &DataCopy,
    volume: &Origin,
    target: &str,
) -> Result<Candidate> {
    let state = &run.state;
    if let Some(candidate) = usable_as_is(run, source, volume, target) {
        return Ok(candidate);
    }
    run.step(format!("copying {} to node {target}", source.id));

    let volume = volume.clone();
    let request = match &source.place {
        Place::Repository { full_id, .. } => {
            let _shared = state.repository_use.read().await;
            let repository = repository::access(state).await?;
            let request = Request::Restore {
                volume,
                repository,
                id: full_id.clone(),
                allow_damaged: run.spec().allow_damaged,
            };

            let result = state
                .nodes
                .call::<IgnoredAny>(target, &request, &|progress| run.set_progress(progress))
                .await;
            if result.as_ref().is_err_and(Error::shows_damage) {
                repository::report_damage(state, &source.origin);
            }
            return result.map(|_| Candidate::Slot(Slot::Incoming));
        }
        Place::Retained { .. } => Request::SendKept { id: source.id.clone() },
        Place::Standby => Request::SendReplica { volume: source.origin.clone(), time: source.time },
        Place::Directory => Request::Send { volume: source.origin.clone(), is_final: false },
    };

    let from = CopyEnd { node: &source.node, request };
    let to = CopyEnd {
        node: target,
        request: Request::Receive {
            volume,
            slot: Slot::Incoming,
            comparison: Comparison::default(),
        },
    };
    state.nodes.copy(from, to, &|progress| run.set_progress(progress)).await?;
    Ok(Candidate::Slot(Slot::Incoming))
}
