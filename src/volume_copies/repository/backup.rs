//! Backs up the claims of a pod in one pause.

use jiff::SignedDuration;

use super::{access, check_ready};
use crate::model::volume_copies::Request;
use crate::reconcile::{Object, ObjectKey};
use crate::volume_copies::calls::{OnProgress, Work};
use crate::volume_copies::error::{Error, Result};
use crate::volume_copies::generations;
use crate::volume_copies::lanes::Lane;
use crate::volume_copies::state::State;
use crate::volume_copies::unit::Unit;
use crate::volume_copies::volume::LocalVolume;
use crate::volume_worker::job::{Backup, Origin};

/// An unchanged volume gets a new backup this often, which shows that its node can still make one.
const IDLE_INTERVAL: SignedDuration = SignedDuration::from_hours(6);

/// Returns the claims that a backup of `volume` covers.
pub(in crate::volume_copies) fn backed_up_with(
    unit: &Unit,
    volume: &LocalVolume,
) -> Vec<ObjectKey> {
    let members = unit.beside(volume);
    let wanted = members.filter(|it| !it.is_opted_out() || it.origin.claim == volume.origin.claim);
    wanted.map(|member| member.claim.key()).collect()
}

/// The caller has the claims' backup lanes.
pub(in crate::volume_copies) async fn back_up(
    state: &State,
    claims: &[ObjectKey],
    is_manual: bool,
    on_progress: OnProgress<'_>,
) -> Result<Vec<Backup>> {
    check_ready(state)?;
    if (state.identity)().is_rehearsal {
        return Err(Error::Rehearsal);
    }

    let volumes = LocalVolume::fetch_all(&state.client, claims).await?;
    let origins = generations::begin_copies(state, &volumes, Lane::Backup).await?;
    let Some(Origin { node, namespace, .. }) = origins.first() else { return Ok(Vec::new()) };

    let work = Box::pin(run(state, node, &origins, is_manual, on_progress));
    let mut backups = state.nodes.in_turn(node, Work::Backup, namespace, work).await?;

    // Whose data it is, the leader knows better than the node.
    for (backup, origin) in backups.iter_mut().zip(&origins) {
        backup.origin = origin.clone();
        tracing::debug!(namespace, claim = origin.claim, id = backup.id, "backed up a volume");
    }
    backups.truncate(origins.len());
    state.catalog.add(&backups);
    Ok(backups)
}

async fn run(
    state: &State,
    node: &str,
    volumes: &[Origin],
    is_manual: bool,
    on_progress: OnProgress<'_>,
) -> Result<Vec<Backup>> {
    let _shared = state.repository_use.read().await;
    let repository = access(state).await?;

    if state.catalog.knows_lineage(node) {
        let previous = reusable(state, volumes).filter(|_| !is_manual).unwrap_or_default();
        let request =
            Request::BackupSet { volumes: volumes.to_vec(), repository, is_manual, previous };
        return state.nodes.call(node, &request, on_progress).await;
    }

    let mut backups = Vec::new();
    for volume in volumes {
        let request =
            Request::Backup { volume: volume.clone(), repository: repository.clone(), is_manual };
        backups.push(state.nodes.call(node, &request, on_progress).await?);
    }
    Ok(backups)
}

/// Returns the backups that stand for a new one if the node finds the volumes unchanged.
fn reusable(state: &State, volumes: &[Origin]) -> Option<Vec<Backup>> {
    let now = state.clock.now();

    let mut found = Vec::<Backup>::new();
    for volume in volumes {
        let mut backups = state.catalog.backups_of(volume);
        backups.retain(|backup| {
            backup.origin.unnumbered() == volume.unnumbered() && !backup.is_manual
        });
        let newest =
            backups.into_iter().max_by_key(|backup| (backup.origin.sequence(), backup.time))?;

        let is_recent = now.duration_since(newest.time).abs() < IDLE_INTERVAL;
        if !is_recent || found.iter().any(|other| other.time != newest.time) {
            return None;
        }
        found.push(newest);
    }

    Some(found)
}
