//! Confirms that the repository has the files of a backup, without reading its data.
//!
//! restic stores no data again that its index names, even if the pack with that data is gone. So a new backup
//! can lack data just like an earlier one.

use serde::Deserialize;

use super::error::{Cause, Error, Result};
use super::process::Event;
use super::program::Restic;
use crate::volume_worker::job::Repository;

/// `restic check` says this when it has compared the packs with the index.
const AFTER_PACKS: &str = "check snapshots, trees and blobs";
/// What it says of a pack that is gone or cut short.
const LOSS_SIGNS: &[&str] = &[": does not exist", ": unexpected file size"];

/// What `restic stats --json` prints.
#[derive(Deserialize)]
struct Statistics {
    snapshots_count: usize,
}

/// Whether the repository has all these snapshots with their directories, and the index has all their data.
/// It fails if a pack is gone that the index names.
pub(crate) fn confirm(repository: &Repository, ids: &[String]) -> Result<bool> {
    let restic = Restic::new(repository)?;

    std::thread::scope(|scope| {
        let snapshots = scope.spawn(|| has_snapshots(&restic, ids));
        check_packs(&restic)?;
        snapshots.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn has_snapshots(restic: &Restic<'_>, ids: &[String]) -> Result<bool> {
    // Without an ID, restic would read all snapshots.
    if ids.is_empty() {
        return Ok(true);
    }

    let mut arguments = vec!["stats", "--json", "--mode=raw-data"];
    arguments.extend(ids.iter().map(String::as_str));

    // restic only warns of a snapshot that it does not find, and has many words for one that it cannot read.
    let json = match restic.query(&arguments) {
        Err(error) if error.is(Cause::Other) || error.is(Cause::Overtaken) => return Ok(false),
        json => json?,
    };
    Ok(serde_json::from_str::<Statistics>(&json)?.snapshots_count == ids.len())
}

/// Runs the first part of `restic check`. The rest would read the directories of all backups.
fn check_packs(restic: &Restic<'_>) -> Result<()> {
    // In one stream, the complaints about packs are sure to come before the next step's line.
    let mut command = restic.redirected(">&2", &["check", "--no-lock", "--with-cache"]);

    let result = restic.run(&mut command, &mut |event| match event {
        Event::Warning(line) if is_lost_pack(line) => {
            Err(Error::Restic { cause: Cause::Damaged, message: line.to_owned() })
        }
        Event::Warning(line) if line.starts_with(AFTER_PACKS) => Err(Error::Enough),
        _ => Ok(()),
    });
    match result {
        Err(Error::Enough) => Ok(()),
        result => result,
    }
}

fn is_lost_pack(line: &str) -> bool {
    line.starts_with("pack ") && LOSS_SIGNS.iter().any(|sign| line.contains(sign))
}
