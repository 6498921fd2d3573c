//! Backs up the PVCs of a pod in one pause.

use jiff::SignedDuration;

use super::{access, check_ready};
use crate::model::volume_copies::Request;
use crate::reconcile::{Object, ObjectKey};
use crate::recovery::volumes::calls::{OnProgress, Work};
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::lanes::Lane;
use crate::recovery::volumes::state::State;
use crate::recovery::volumes::unit::Unit;
use crate::recovery::volumes::volume::LocalVolume;
use crate::recovery::volumes::{generations, records, size, survey};
use crate::volume_worker::job::{Backup, BackupOptions, Origin};

/// An unchanged volume gets a new backup this often, which shows that its node can still make one.
const IDLE_INTERVAL: SignedDuration = SignedDuration::from_hours(6);

/// Returns the PVCs that a backup of `volume` covers.
pub(in crate::recovery::volumes) fn backed_up_with(
    state: &State,
    unit: &Unit,
    volume: &LocalVolume,
) -> Vec<ObjectKey> {
    let failing = state.failing_paths.lock();
    let is_failing = |volume: &LocalVolume| failing.contains_key(&volume.origin.handle);

    let wanted = unit.beside(volume).filter(|member| {
        member.origin.claim == volume.origin.claim
            || !(member.is_opted_out() || is_failing(member) || is_failing(volume))
    });
    wanted.map(|member| member.claim.key()).collect()
}

/// Backs up the volumes of these PVCs, without the bound paths that are too large or cannot be read. The
/// caller must hold their backup lanes.
pub(in crate::recovery::volumes) async fn back_up(
    state: &State,
    claims: &[ObjectKey],
    is_manual: bool,
    on_progress: OnProgress<'_>,
) -> Result<Vec<Backup>> {
    check_ready(state)?;
    if (state.identity)().is_rehearsal {
        return Err(Error::Rehearsal);
    }

    let mut volumes = Vec::new();
    for volume in LocalVolume::fetch_all(&state.client, claims).await? {
        // A directory that cannot be inspected or measured fails below, where that is reported.
        size::note_mounts(state, &volume).await.ok();
        let is_measured = !is_manual && size::is_decisive(state, &volume);
        if !(is_measured && size::measure(state, &volume).await.unwrap_or(false)) {
            volumes.push(volume);
        }
    }

    let may_be_of_path = |error: &Error| !error.shows_outage() && !error.is_transient();
    let error = match back_up_together(state, &volumes, is_manual, on_progress).await {
        Err(error) if volumes.len() > 1 && may_be_of_path(&error) => error,
        result => return result,
    };

    let count = volumes.len();
    for path in volumes.clone().iter().filter(|volume| volume.is_bound_path()) {
        if let Err(error) =
            back_up_together(state, std::slice::from_ref(path), is_manual, on_progress).await
            && may_be_of_path(&error)
        {
            state.failing_paths.lock().insert(path.origin.handle.clone(), error.to_string());
            volumes.retain(|other| other.origin.handle != path.origin.handle);
        }
    }
    if volumes.len() == count || volumes.is_empty() {
        return Err(error);
    }
    back_up_together(state, &volumes, is_manual, on_progress).await
}

async fn back_up_together(
    state: &State,
    volumes: &[LocalVolume],
    is_manual: bool,
    on_progress: OnProgress<'_>,
) -> Result<Vec<Backup>> {
    let origins = generations::begin_copies(state, volumes, Lane::Backup).await?;
    let Some(Origin { node, namespace, .. }) = origins.first() else { return Ok(Vec::new()) };

    // If this fails, the next round of the repository's maintenance makes up for it.
    let handles = origins.iter().map(|origin| origin.handle.clone()).collect();
    if let Err(error) = records::remember_handles(state, handles, None).await {
        tracing::debug!(%error, "failed to record the handles of the volumes to back up");
    }

    let damage_epoch = origins.iter().find_map(|origin| state.damage.needs_read_back(origin));
    let options =
        BackupOptions { is_manual, read_back: damage_epoch.is_some(), previous: Vec::new() };
    let work = Box::pin(run(state, node, &origins, options, on_progress));
    let mut backups = match state.nodes.in_turn(node, Work::Backup, namespace, work).await {
        Err(error @ Error::Job { .. }) if damage_epoch.is_some() => {
            Err(Error::StillDamaged(Box::new(error)))
        }
        result => result,
    }?;

    // The leader knows better than the node whose data it is.
    for (backup, origin) in backups.iter_mut().zip(&origins) {
        backup.origin = origin.clone();
        tracing::debug!(namespace, claim = origin.claim, id = backup.id, "backed up a volume");
    }
    backups.truncate(origins.len());
    state.catalog.add(&backups);
    state
        .failing_paths
        .lock()
        .retain(|handle, _| origins.iter().all(|origin| origin.handle != *handle));

    if let Some(epoch) = damage_epoch {
        state.damage.mark_read_back(&origins, epoch);
    }
    Ok(backups)
}

async fn run(
    state: &State,
    node: &str,
    volumes: &[Origin],
    mut options: BackupOptions,
    on_progress: OnProgress<'_>,
) -> Result<Vec<Backup>> {
    let _shared = state.repository_use.read().await;
    let repository = access(state).await?;

    if !options.is_manual && !options.read_back {
        options.previous = reusable(state, volumes).unwrap_or_default();
    }

    let request = Request::BackupSet { volumes: volumes.to_vec(), repository, options };
    state.nodes.call(node, &request, on_progress).await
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
        if !is_recent
            || newest.is_damaged
            || has_lost_newest(state, volume)
            || found.iter().any(|other| other.time != newest.time)
        {
            return None;
        }
        found.push(newest);
    }

    Some(found)
}

/// Whether the repository has lost the volume's newest backup. Only a new backup ends that state.
pub(in crate::recovery::volumes) fn has_lost_newest(state: &State, volume: &Origin) -> bool {
    let volume = state.cached_volume(&ObjectKey::new(&volume.namespace, &volume.claim));
    let expected = volume.and_then(|volume| survey::expected_backups(state, &volume));
    expected.is_some_and(|expected| expected.missing_newest().is_some())
}
