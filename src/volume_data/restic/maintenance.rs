//! The jobs on a whole repository: listing, removing backups and checking.

use std::collections::HashSet;

use super::error::{Cause, Result};
use super::locks;
use super::program::Restic;
use super::snapshots::{self, Snapshot};
use crate::volume_data::job::{Backup, Repository};

/// Keeps a command line well below the kernel's limit.
const IDS_PER_COMMAND: usize = 1000;

pub(crate) fn list(repository: &Repository) -> Result<Vec<Backup>> {
    let snapshots = snapshots::load(&Restic::new(repository)?)?;
    Ok(snapshots.iter().filter_map(Snapshot::backup).collect())
}

pub(crate) fn forget(repository: &Repository, ids: &[String], prune: bool) -> Result<()> {
    let restic = Restic::new(repository)?;
    let ids: HashSet<_> = ids.iter().collect();
    let (named, others): (Vec<_>, Vec<_>) =
        snapshots::load(&restic)?.into_iter().partition(|it| ids.contains(&it.id));

    let parents = snapshots::parents(&others);
    let remains = others.iter().filter(|it| it.is_provisional() && !parents.contains(&&*it.id));
    let unwanted: Vec<_> = named.iter().chain(remains).map(|it| it.id.as_str()).collect();
    for batch in unwanted.chunks(IDS_PER_COMMAND) {
        run_locked(&restic, &[&["forget"], batch].concat())?;
    }

    if !prune {
        return Ok(());
    }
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

pub(crate) fn check(repository: &Repository, part: u32, parts: u32) -> Result<()> {
    let restic = Restic::new(repository)?;

    // Its lock would be exclusive. The packs of a running backup only show as unused, which is no error.
    let subset = format!("--read-data-subset={part}/{parts}");
    restic.run(&mut restic.command(&["check", "--no-lock", &subset]), &mut |_| Ok(()))
}
