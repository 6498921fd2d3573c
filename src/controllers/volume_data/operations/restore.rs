//! Restores a claim from the repository, or from a copy that a node has kept.

use serde::de::IgnoredAny;

use super::destination;
use super::run::Run;
use super::switch::Switch;
use crate::controllers::volume_data::calls::{CopyEnd, Work};
use crate::controllers::volume_data::catalog::Entry;
use crate::controllers::volume_data::error::{Error, Result};
use crate::controllers::volume_data::inventory::is_outdated;
use crate::controllers::volume_data::repository;
use crate::controllers::volume_data::state::{State, is_up};
use crate::controllers::volume_data::volume::LocalVolume;
use crate::model::storage::claim_uid;
use crate::model::volume_copies::{Candidate, KeepReason, Request, Slot, origin_of};
use crate::model::volume_operations::{BackupKind, OperationKind, RESTORE_FROM};
use crate::object::time;
use crate::reconcile::{Object, ObjectKey};

pub(super) async fn restore(run: &Run) -> Result<String> {
    let state = &run.state;
    let claim = run.claim();
    run.step(format!("preparing claim {}", claim.name));
    let _lanes = state.lanes.take_over(&claim).await;

    let volume = match destination::find_volume(run).await? {
        Some(volume) => volume,
        None => destination::provision(run, &find_source(run, None)?).await?,
    };
    let target = destination::choose_node(run, &volume)?;
    let switch = Switch { run, volume, target: &target };

    // This comes before the source is looked up, since a promotion uses a kept copy up.
    if switch.is_promoted().await? {
        commit(&switch).await?;
        return Ok(format!("restored claim {} on node {target}", claim.name));
    }
    if run.spec().only_if_missing && !is_missing(&switch).await? {
        return Ok(format!("claim {} has its data, and is left as it is", claim.name));
    }

    let source = find_source(run, Some(&switch.volume))?;
    switch.check().await?;
    run.update(|status| status.node = Some(target.clone()));
    run.save().await?;

    let candidate = stage(&switch, &source).await?;
    if run.spec().only_if_missing && !is_missing(&switch).await? {
        run.update(|status| status.backup = None);
        return Ok(format!("the data of claim {} is back, and is left as it is", claim.name));
    }

    switch.stop_pods().await?;
    switch.promote(candidate, run.uid()).await?;
    commit(&switch).await?;

    let source = source.spec();
    let time = time::seconds(source.time);
    Ok(format!("restored claim {} on node {target} from {} of {time}", claim.name, source.id))
}

async fn is_missing(switch: &Switch<'_>) -> Result<bool> {
    let volume = &switch.volume;
    if volume.object.annotation(RESTORE_FROM).is_some() {
        return Ok(true);
    }

    // A snapshot of the cluster may be older than the volume's first use.
    let has_backups = !switch.run.state.catalog.backups_of(&volume.origin).is_empty();
    Ok((volume.has_held_data() || has_backups) && !switch.has_live_data().await?)
}

async fn commit(switch: &Switch<'_>) -> Result<()> {
    let is_up = switch.run.state.is_node_up(switch.volume.node());
    switch.commit(if is_up { KeepReason::Replaced } else { KeepReason::SetAside }).await
}

/// Finds the data to restore, and notes it in the status so that every attempt takes the same.
fn find_source(run: &Run, volume: Option<&LocalVolume>) -> Result<Entry> {
    let state = &run.state;
    let spec = run.spec();
    let claim = ObjectKey::new(run.claim().namespace, &spec.claim);
    let awaited = volume.and_then(|volume| volume.object.annotation(RESTORE_FROM));
    let awaited = awaited.filter(|_| spec.only_if_missing).map(str::to_owned);

    let source = match run.status().backup.or(spec.backup.clone()).or(awaited) {
        Some(name) => find_by_name(state, &claim.namespace, name)?,
        None if spec.kind == OperationKind::Undelete => {
            check_copies_known(state, &claim)?;
            let found = newest(state, &claim, &[BackupKind::Deleted]);
            found.ok_or(Error::NothingToUndelete(claim.name))?
        }
        None => {
            repository::check_ready(state)?;
            let found = newest(state, &claim, &[BackupKind::Scheduled, BackupKind::Manual]);
            found.ok_or(Error::NoBackup(claim.name))?
        }
    };

    run.update(|status| status.backup = Some(source.spec().id));
    Ok(source)
}

fn find_by_name(state: &State, namespace: &str, name: String) -> Result<Entry> {
    let found = state.catalog.entries(namespace).into_iter().find(|entry| match entry {
        Entry::Backup(backup) if backup.id == name => true,
        _ => entry.spec().id == name || entry.name() == name,
    });
    if let Some(entry) = found {
        return Ok(entry);
    }

    if state.backups.is_some() {
        state.catalog.check_listed()?;
    }
    check_inventories_read(state)?;
    Err(Error::UnknownBackup(name))
}

fn newest(state: &State, claim: &ObjectKey, kinds: &[BackupKind]) -> Option<Entry> {
    let mut entries = state.catalog.entries(&claim.namespace);
    entries.retain(|it| it.origin().claim == claim.name && kinds.contains(&it.spec().kind));
    entries.into_iter().max_by_key(|entry| entry.spec().time)
}

fn check_inventories_read(state: &State) -> Result<()> {
    let nodes = state.caches.nodes.list("");
    match nodes.iter().any(|node| is_up(node) && is_outdated(state, node)) {
        true => Err(Error::CatalogIncomplete),
        false => Ok(()),
    }
}

/// Just after a deletion, the newest copy in the catalog may be that of an earlier claim of the same name.
fn check_copies_known(state: &State, claim: &ObjectKey) -> Result<()> {
    let current = state.caches.claims.get_by_key(claim);
    for volume in state.caches.volumes_referencing_claim(claim) {
        let is_released = current.as_ref().is_none_or(|it| it.uid() != claim_uid(&volume));
        let Some(origin) = origin_of(&volume).filter(|_| is_released) else { continue };

        let policy =
            volume.spec.as_ref().and_then(|it| it.persistent_volume_reclaim_policy.as_deref());
        return Err(match policy {
            Some("Delete") if state.is_node_up(&origin.node) => Error::CatalogIncomplete,
            Some("Delete") => Error::NodeDown(origin.node),
            _ => Error::Retained(volume.name().to_owned()),
        });
    }

    check_inventories_read(state)
}

/// Makes a complete copy of the source on the target node, while the claim's pods go on running.
async fn stage(switch: &Switch<'_>, source: &Entry) -> Result<Candidate> {
    let Switch { run, target, .. } = *switch;
    let state = &run.state;
    let volume = switch.volume.origin.clone();

    // An undelete only renames a directory, so it needs no free space. An image has the size of its old
    // claim.
    if let Entry::Kept { node, copy } = source
        && node == target
        && run.spec().kind == OperationKind::Undelete
        && copy.origin.enforce_size == volume.enforce_size
        && (!volume.enforce_size || copy.origin.capacity_bytes == volume.capacity_bytes)
    {
        return Ok(Candidate::Kept(copy.id.clone()));
    }

    run.step(format!("copying {} to node {target}", source.spec().id));
    let _turn = state.nodes.turn(target, Work::RestoreOrMove, &volume.namespace).await;

    match source {
        Entry::Backup(backup) => {
            let _shared = state.repository_use.read().await;
            let repository = repository::access(state).await?;
            let request = Request::Restore { volume, repository, id: backup.id.clone() };
            state.nodes.call::<IgnoredAny>(target, &request, &|it| run.set_progress(it)).await?;
        }
        Entry::Kept { node, copy } => {
            let from = CopyEnd { node, request: Request::SendKept { id: copy.id.clone() } };
            let request = Request::Receive { volume, slot: Slot::Incoming };
            let to = CopyEnd { node: target, request };
            state.nodes.copy(from, to, &|progress| run.set_progress(progress)).await?;
        }
    }

    Ok(Candidate::Slot(Slot::Incoming))
}
