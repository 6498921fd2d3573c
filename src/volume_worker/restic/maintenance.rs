//! The jobs on a whole repository: listing, removing backups and checking.

use std::collections::HashSet;

use jiff::{SignedDuration, Timestamp};

use super::error::{Cause, Result};
use super::locks;
use super::program::Restic;
use super::snapshots::{self, Snapshot};
use crate::volume_worker::job::{Backup, Owner, Repository};

/// The version of restic that has renamed `rebuild-index`.
const REPAIR_SINCE: u32 = 16;
/// Keeps a command line well below the kernel's limit.
const IDS_PER_COMMAND: usize = 1000;
/// The age at which a provisional snapshot of release 0.2.0 may be removed. A younger one may belong to
/// another cluster's running backup.
const UNOWNED_AGE_MIN: SignedDuration = SignedDuration::from_hours(24);

pub(crate) fn list(repository: &Repository) -> Result<Vec<Backup>> {
    let restic = Restic::new(repository)?;
    Ok(snapshots::load(&restic)?.iter().filter_map(Snapshot::backup).collect())
}

/// Removes backups, and with `prune` frees their space. Returns false if another cluster or program is using
/// the repository.
pub(crate) fn forget(
    repository: &Repository,
    owner: &Owner,
    ids: &[String],
    prune: bool,
) -> Result<bool> {
    match remove(repository, owner, ids, prune) {
        Err(error) if error.is(Cause::Locked) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Whether no running job needs a provisional snapshot. Those of no known cluster wait for a prune.
fn is_left_over(snapshot: &Snapshot, owner: &Owner, prune: bool) -> bool {
    match snapshot.tag("cluster") {
        Some(cluster) => cluster == owner.cluster || owner.predecessors.contains(&cluster),
        None => prune && Timestamp::now().duration_since(snapshot.time) > UNOWNED_AGE_MIN,
    }
}

fn remove(repository: &Repository, owner: &Owner, ids: &[String], prune: bool) -> Result<()> {
    let restic = Restic::for_cluster(repository, &owner.cluster)?;
    let ids: HashSet<_> = ids.iter().collect();
    let (named, others): (Vec<_>, Vec<_>) =
        snapshots::load(&restic)?.into_iter().partition(|it| ids.contains(&it.id));

    // The leader has chosen `named`. A provisional snapshot is no backup, and only speeds up the next one.
    let parents: HashSet<_> = snapshots::parents(&others).into_iter().map(|it| &it.id).collect();
    let remains = others.iter().filter(|it| it.is_provisional() && !parents.contains(&it.id));
    let remains = remains.filter(|it| is_left_over(it, owner, prune));
    let unwanted: Vec<_> = named.iter().chain(remains).map(|it| it.id.as_str()).collect();
    for batch in unwanted.chunks(IDS_PER_COMMAND) {
        run_locked(&restic, &[&["forget"], batch].concat())?;
    }

    if !prune {
        return Ok(());
    }

    // A prune erases only data that no snapshot refers to. Its exclusive lock keeps out running backups.
    match run_locked(&restic, &["prune"]) {
        // Removing only the wholly unused packs needs hardly any space.
        Err(error) if error.is(Cause::Full) => {
            run_locked(&restic, &["prune", "--max-repack-size=0"])
        }
        result => result,
    }
}

fn run_locked(restic: &Restic<'_>, arguments: &[&str]) -> Result<()> {
    locks::run(restic, &mut restic.command(arguments), &mut |_| Ok(()))
}

/// Makes the index list the data that the repository has.
///
/// It removes no data and changes no snapshot, so it can be repeated after lost files are put back.
pub(crate) fn rebuild_index(repository: &Repository, cluster: &str) -> Result<()> {
    let mut restic = Restic::for_cluster(repository, cluster)?;
    restic.bypass_cache();

    match restic.minor_version >= REPAIR_SINCE {
        true => run_locked(&restic, &["repair", "index"]),
        false => run_locked(&restic, &["rebuild-index"]),
    }
}

/// Checks one part of the repository. Returns a description of the damage, if there is any, and fails if the
/// repository cannot be examined.
pub(crate) fn check(repository: &Repository, part: u32, parts: u32) -> Result<Option<String>> {
    let restic = Restic::new(repository)?;

    // Its lock would be exclusive. The packs of a running backup only show as unused, which is no error.
    let subset = format!("--read-data-subset={part}/{parts}");
    match restic.run(&mut restic.command(&["check", "--no-lock", &subset]), &mut |_| Ok(())) {
        // restic has many words for damage, so a failure without another known cause counts as damage.
        Err(error) if error.is(Cause::Damaged) || error.is(Cause::Other) => {
            Ok(Some(error.to_string()))
        }
        result => result.map(|()| None),
    }
}
