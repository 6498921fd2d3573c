//! Reports to the diagnosis a pool that is not mounted, and volumes that need a pool. It blocks.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use jiff::Timestamp;

use super::{is_btrfs, is_unmounted};
use crate::model::local_path::is_valid_volume_handle;
use crate::model::risk::{Observation, Risk};
use crate::runtime::volumes::local_path::MOUNT_POINTS;
use crate::runtime::volumes::{STORAGE, tree};

/// A volume with more recently changed data than this needs a pool. Comparing this much during a backup's
/// pause takes over a second, and the backup fails after ten.
const CHANGING_BYTES_MAX: u64 = 2 << 30;
/// How long a file counts as recently changed. A database may write to its tables only at checkpoints.
const RECENT_SECONDS: i64 = 3600;
/// The time limit for measuring all volumes together. Databases have few files, so they need little of it.
const PATIENCE: Duration = Duration::from_millis(500);

pub(crate) fn examine(data_dir: &Path) -> Vec<Observation> {
    let storage = data_dir.join(STORAGE);
    if is_unmounted(&storage) {
        let detail = format!("{} holds only the pool's image", storage.display());
        return vec![Risk::VolumePoolNotMounted.seen(detail)];
    }

    let places = [storage, data_dir.join("node").join(MOUNT_POINTS)];
    let entries = places.iter().flat_map(fs::read_dir).flatten().flatten();
    let volumes = Vec::from_iter(entries.filter(|entry| !has_reflinks(&entry.path())));
    let share = PATIENCE / volumes.len().max(1) as u32;

    let mut seen = Vec::new();
    for volume in volumes {
        let handle = volume.file_name().to_string_lossy().into_owned();
        if !is_valid_volume_handle(&handle) {
            continue;
        }

        let bytes = changing_bytes(&volume.path(), share);
        if bytes >= CHANGING_BYTES_MAX {
            // A master of release 0.4.0 takes the handle from the start of the detail.
            let detail = format!("{handle} has {} GiB in files that change", bytes >> 30);
            seen.push(Observation {
                volume_handle: Some(handle),
                ..Risk::LongBackupPause.seen(detail)
            });
        }
    }
    seen
}

fn has_reflinks(path: &Path) -> bool {
    is_btrfs(path) || rustix::fs::statfs(path).is_ok_and(|it| it.f_type == libc::XFS_SUPER_MAGIC)
}

/// Returns the size of a volume's recently changed files. A walk that fails or takes too long still gives a
/// lower bound.
fn changing_bytes(volume: &Path, patience: Duration) -> u64 {
    let start = Instant::now();
    let since = Timestamp::now().as_second() - RECENT_SECONDS;

    let mut bytes = 0;
    let _ = tree::walk_post_order(volume, &mut |_, file| {
        if file.st_mtime >= since {
            bytes += file.st_blocks as u64 * 512;
        }

        ensure!(start.elapsed() < patience, "too many files");
        Ok(())
    });
    bytes
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn old_files_and_holes_do_not_count_as_changing() {
        let volume = tempfile::tempdir().unwrap();
        let [new, old] = ["new", "old"].map(|name| volume.path().join(name));
        fs::write(new, vec![1; 1 << 20]).unwrap();
        fs::write(&old, vec![1; 1 << 20]).unwrap();
        fs::File::open(old).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        fs::File::create(volume.path().join("sparse")).unwrap().set_len(1 << 30).unwrap();

        assert_eq!(changing_bytes(volume.path(), Duration::MAX) >> 20, 1);
    }
}
