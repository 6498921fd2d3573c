//! Backs up a PVC, or all PVCs of a namespace, on request. The PVCs of each pod have one point in time.

use std::collections::HashSet;

use futures::{StreamExt, stream};

use super::run::Run;
use crate::model::storage::is_ephemeral;
use crate::reconcile::{Object, ObjectKey};
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::lanes::Lane;
use crate::recovery::volumes::planner::copy::short_id;
use crate::recovery::volumes::repository::{self, RecentBackups};
use crate::recovery::volumes::unit::Unit;
use crate::recovery::volumes::volume::LocalVolume;

/// How many sets of PVCs run, or wait for their turn on a node, at a time.
const SETS_MAX: usize = 16;

pub(super) async fn back_up(run: &Run) -> Result<String> {
    match run.spec().all_claims {
        true => back_up_namespace(run).await,
        false => back_up_one(run).await,
    }
}

async fn back_up_one(run: &Run) -> Result<String> {
    let claim = run.claim();
    run.step(format!("backing up PVC {}", claim.name));
    repository::check_ready(&run.state)?;

    let volume = LocalVolume::fetch(&run.state.client, &claim).await?;
    let recent = back_up_volumes(run, &[volume]).await?;

    let mut others = run.status().backups;
    let id = others.remove(&claim.name).unwrap_or_default();
    let mut message = format!("made backup {id} of PVC {}", claim.name);
    if !others.is_empty() {
        message += &format!(", together with {}", Vec::from_iter(others.into_keys()).join(", "));
    }
    if recent.contains(&id) {
        message = format!("already {message}, and nothing has changed since");
    }

    run.update(|status| status.backup = Some(id));
    Ok(message)
}

async fn back_up_namespace(run: &Run) -> Result<String> {
    let state = &run.state;
    run.step("backing up all PVCs".to_owned());
    repository::check_ready(state)?;

    let claims = state.caches.claims.list(&run.claim().namespace);
    let mut volumes =
        Vec::from_iter(claims.iter().filter_map(|pvc| state.cached_volume(&pvc.key())));
    volumes.retain(|volume| {
        volume.is_filled() && !volume.is_opted_out() && !is_ephemeral(&volume.claim)
    });
    if volumes.is_empty() {
        return Err(Error::NothingToBackUp);
    }
    let recent = back_up_volumes(run, &volumes).await?;

    let results = run.status().backups.into_iter().map(|(claim, id)| match recent.contains(&id) {
        true => format!("{claim} (unchanged since {id})"),
        false => format!("{claim} ({id})"),
    });
    Ok(format!("backed up PVC {}", Vec::from_iter(results).join(", ")))
}

/// Backs up these volumes and the other volumes of their pods, and lists the backups in the status. One pod's
/// failure does not keep the others from their backups. Returns the earlier backups that may be among those.
async fn back_up_volumes(run: &Run, volumes: &[LocalVolume]) -> Result<RecentBackups> {
    let state = &run.state;
    let sets = remaining_sets(run, volumes);
    let members: HashSet<_> = sets.iter().flatten().collect();
    let members = Vec::from_iter(members.into_iter().filter_map(|key| state.cached_volume(key)));
    let recent = RecentBackups::of(state, &members).await;

    let jobs = Vec::from_iter(sets.iter().map(|set| Box::pin(back_up_set(run, set, &recent))));
    let results: Vec<Result<()>> = tokio::select! {
        results = stream::iter(jobs).buffer_unordered(SETS_MAX).collect() => results,
        never = recent.confirm_ahead(state) => never,
    };

    // An error that may pass comes first, since it makes the operation try again.
    let errors = results.into_iter().filter_map(Result::err);
    if let Some(error) = errors.min_by_key(|error| !error.is_transient()) {
        return Err(error);
    }

    let made = run.status().backups;
    match volumes.iter().find(|volume| !made.contains_key(&volume.origin.claim)) {
        Some(left_out) => Err(Error::Unreadable(left_out.origin.claim.clone())),
        None => Ok(recent),
    }
}

/// Groups the PVCs that need one point in time. It skips those that an earlier attempt has backed up, whose
/// repeated backups would push older ones out of the retention.
fn remaining_sets(run: &Run, volumes: &[LocalVolume]) -> Vec<Vec<ObjectKey>> {
    let state = &run.state;
    let mut covered: HashSet<_> = run.status().backups.into_keys().collect();

    let mut sets = Vec::new();
    for volume in volumes {
        if !covered.contains(&volume.origin.claim) {
            let set = repository::backed_up_with(state, &Unit::of(state, volume), volume);
            covered.extend(set.iter().map(|claim| claim.name.clone()));
            sets.push(set);
        }
    }
    sets
}

async fn back_up_set(run: &Run, claims: &[ObjectKey], recent: &RecentBackups) -> Result<()> {
    let state = &run.state;
    let mut lanes = Vec::new();
    for member in claims {
        lanes.push(state.lanes.enter(member, Lane::Backup).await);
    }

    let started = state.clock.now();
    let on_progress = |progress| run.set_progress(progress);
    let result = repository::back_up(state, claims, Some(recent), &on_progress).await;
    let backups = match result {
        Err(cause) if run.spec().all_claims => {
            let names = Vec::from_iter(claims.iter().map(|claim| claim.name.as_str()));
            return Err(Error::NotBackedUp { claims: names.join(", "), cause: Box::new(cause) });
        }
        result => result?,
    };

    // An earlier backup has the data up to now too, which its own time does not show.
    claims.iter().for_each(|member| state.lanes.note_success(member, Lane::Backup, started));

    run.update(|status| {
        let ids = backups.iter().map(|backup| (backup.origin.claim.clone(), short_id(&backup.id)));
        status.backups.extend(ids);
        status.claims = status.backups.keys().cloned().collect();
    });
    Ok(())
}
