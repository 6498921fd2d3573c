//! Creates a directory from a backup.
//!
//! A backup that cannot fit is refused before anything is written. restic is stopped if the disk nears its
//! reserve all the same, because pods write too, or because the size was not known.
//!
//! restic compares each restored file with its hashes, and the files must have the number and the total size
//! that were recorded at the backup.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::backup::{entry_count, file_bytes};
use super::error::{Cause, Error, Result};
use super::link_targets;
use super::process::Event;
use super::program::Restic;
use super::snapshots::{self, VOLUME};
use crate::stdx::ids;
use crate::volume_worker::channel::Output;
use crate::volume_worker::deadline;
use crate::volume_worker::job::{Backup, Progress, Repository};
use crate::volume_worker::tree::blocks::{self, BLOCK_BYTES};
use crate::volume_worker::tree::{At, Listing, Root, Size, space, walk};

const SPARSE_SINCE: u32 = 15;
const PROGRESS_SINCE: u32 = 16;

pub(crate) fn restore(
    repository: &Repository,
    id: &str,
    target: &Path,
    allow_damaged: bool,
    output: &Output,
) -> Result<()> {
    let restic = Restic::new(repository)?;
    let found = Found::look_up(&restic, id, allow_damaged)?;
    create_directory(&restic, found, target, allow_damaged, output)
}

/// Restores or reads a backup as a new host would. Returns false if the files do not fit.
pub(crate) fn test_restore(
    repository: &Repository,
    id: &str,
    target: Option<&Path>,
    output: &Output,
) -> Result<bool> {
    let mut restic = Restic::new(repository)?;
    restic.bypass_cache();

    // A test is of a volume's newest backup, which does not expire. restic lists no snapshot that it cannot
    // read, and the leader's cache of the repository hides that.
    let found = Found::look_up(&restic, id, false).map_err(|error| match error {
        Error::NoSuchBackup(id) => Error::NewestBackupLost(id),
        other => other,
    })?;

    // The leader takes a known total as the sign that the download has begun, also for an empty volume.
    output.report(Progress { total_bytes: found.backup.bytes.max(1), ..Progress::default() })?;

    let Some(target) = target else {
        deadline::allow([Size { disk_bytes: found.backup.bytes, ..Size::default() }]);
        return restic.read_back(id).map(|()| true);
    };

    match create_directory(&restic, found, target, false, output) {
        Err(Error::Io(error)) if error.kind() == ErrorKind::StorageFull => Ok(false),
        Err(error) if error.is(Cause::TargetFull) => Ok(false),
        result => result.map(|()| true),
    }
}

struct Found {
    backup: Backup,
    /// The number of its files, directories and links. Release 0.3.0 did not record it.
    entries: Option<usize>,
}

impl Found {
    fn look_up(restic: &Restic<'_>, id: &str, allow_damaged: bool) -> Result<Self> {
        let snapshot = snapshots::load(restic)?.into_iter().find(|snapshot| snapshot.id == id);
        let entries = snapshot.as_ref().and_then(|snapshot| snapshot.tag("entries")?.parse().ok());

        match snapshot.and_then(|snapshot| snapshot.backup()) {
            None => Err(Error::NoSuchBackup(id.to_owned())),
            Some(backup) if backup.is_damaged && !allow_damaged => Err(Error::Incomplete),
            Some(backup) => Ok(Self { backup, entries }),
        }
    }
}

fn create_directory(
    restic: &Restic<'_>,
    found: Found,
    target: &Path,
    allow_damaged: bool,
    output: &Output,
) -> Result<()> {
    let Found { backup, entries } = found;

    DirBuilder::new().recursive(true).mode(0o700).create(target).at("create", target)?;
    if target.read_dir().at("list", target)?.next().is_some() {
        Err(ErrorKind::DirectoryNotEmpty).at("restore into", target)?;
    }

    // A sync reports only the write errors since its descriptor was opened.
    let root = Root::open(target)?;

    // It is inside the target, so that the caller's removal of that leaves nothing behind.
    let unpacked = target.join(format!("restore-{}", ids::suffix(16)));
    if let Err(error) = unpack(restic, &backup, &root, &unpacked, output) {
        // The space is needed back at once.
        let _ = fs::remove_dir_all(&unpacked);
        return Err(error);
    }

    let volume_path = unpacked.join(VOLUME);
    let volume = Root::open(&volume_path)?;
    link_targets::apply(&unpacked, &volume)?;

    let listing = walk(&volume, None)?.listing;
    let is_short = file_bytes(&listing) < backup.bytes || Some(entry_count(&listing)) < entries;
    if is_short && !allow_damaged {
        return Err(Error::Incomplete);
    }
    if restic.minor_version < SPARSE_SINCE {
        make_sparse(&volume, &listing)?;
    }

    for index in listing.indices().skip(1).take_while(|&index| listing[index].parent == 0) {
        let name = Path::new(listing.name(index));
        root.move_in(&volume_path.join(name), name)?;
    }
    fs::remove_dir_all(&unpacked).at("remove", &unpacked)?;
    root.set_metadata(Path::new(""), &listing[0].metadata)?;

    rustix::fs::syncfs(&root).at("sync", target)?;
    Ok(output.report(progress(&backup, backup.bytes))?)
}

fn expected_disk_bytes(restic: &Restic<'_>, backup: &Backup) -> u64 {
    if restic.minor_version < SPARSE_SINCE {
        return backup.bytes.max(backup.disk_bytes.unwrap_or(0));
    }

    // What exceeds the PVC in a backup of release 0.2.0 may be holes.
    backup.disk_bytes.unwrap_or(backup.bytes.min(backup.origin.capacity_bytes.unsigned_abs()))
}

fn unpack(
    restic: &Restic<'_>,
    backup: &Backup,
    disk: &Root,
    directory: &Path,
    output: &Output,
) -> Result<()> {
    let expected = expected_disk_bytes(restic, backup);
    space::require(disk, expected, 1)?;
    deadline::allow([Size { disk_bytes: expected.max(backup.bytes), ..Size::default() }]);

    let mut command = restic.command(&["restore", "--no-lock", "--json", "--verify", &backup.id]);
    command.arg("--target").arg(directory);
    command.args((restic.minor_version >= SPARSE_SINCE).then_some("--sparse"));

    let mut last_written = 0;
    let result = restic.run(&mut command, &mut |event| {
        if let Event::Written(written) = event {
            // Beyond the expected size, there must be room for what restic writes until it can be stopped.
            let step = written.saturating_sub(last_written.max(expected));
            space::require(disk, (2 * step).max(1), 1)?;
            last_written = written;
        }

        let bytes = match event {
            Event::Processed(bytes) => bytes,
            Event::Written(bytes) if restic.minor_version < PROGRESS_SINCE => bytes,
            _ => return Ok(()),
        };
        Ok(output.report(progress(backup, bytes))?)
    });

    result.map_err(|error| match error {
        Error::Restic { cause: Cause::Full, message } => {
            Error::Restic { cause: Cause::TargetFull, message }
        }
        error => error,
    })
}

fn progress(backup: &Backup, bytes: u64) -> Progress {
    Progress { done_bytes: bytes.min(backup.bytes), total_bytes: backup.bytes, paused_millis: None }
}

fn make_sparse(volume: &Root, listing: &Listing) -> io::Result<()> {
    for (index, entry) in listing.entries().iter().enumerate() {
        if !entry.owns_data() || entry.metadata.size < BLOCK_BYTES as u64 {
            continue;
        }

        let path = listing.path(index);
        let file = volume.edit_file(&path)?;
        if punch_holes(&file, entry.metadata.size).at("free the zeros of", &path)? {
            // Like a write, a hole sets the time and clears capabilities.
            volume.set_metadata(&path, &entry.metadata)?;
        }
    }
    Ok(())
}

/// Returns whether the file had a block of zeros.
fn punch_holes(file: &File, size: u64) -> io::Result<bool> {
    let mut block = [0; BLOCK_BYTES];
    let mut has_holes = false;

    for number in 0..size / BLOCK_BYTES as u64 {
        let offset = number * BLOCK_BYTES as u64;
        blocks::read(file, offset, &mut block)?;

        if blocks::is_zero(&block) {
            blocks::write(file, offset, &block)?;
            has_holes = true;
        }
    }
    Ok(has_holes)
}
