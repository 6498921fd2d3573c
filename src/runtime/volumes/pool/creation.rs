//! Turns the storage directory of a stopped node into a pool with the same content.
//!
//! The pool is built in [`UNFINISHED`], and one rename exchanges it with the original. So wherever this is
//! interrupted, the storage directory is either as it was or a complete pool. No volume is ever erased.

use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::fs::{CWD, FlockOperation, IFlags, RenameFlags};

use super::{
    FORMER_STORAGE, POOL_IMAGE, Size, UNFINISHED, allocate, is_btrfs, is_unmounted, mount, release,
    set_flag,
};
use crate::model::local_path::is_valid_volume_handle;
use crate::runtime::volumes::copies::description;
use crate::runtime::volumes::copies::store::Store;
use crate::runtime::volumes::system::{host_command, remove_file, run};
use crate::runtime::volumes::{STORAGE, host, tree};

/// The smallest pool. A smaller Btrfs has too little room for its metadata.
const BYTES_MIN: u64 = 1 << 30;

/// Creates the pool, and copies the node's volumes into it. `ensure_stopped` fails if clusterd is running.
/// Returns whether [`FORMER_STORAGE`] is left with data.
///
/// It blocks its thread, so it is only for a command.
pub(crate) async fn create(
    data_dir: &Path,
    size: Size,
    ensure_stopped: fn(&Path) -> Result<()>,
) -> Result<bool> {
    let storage = data_dir.join(STORAGE);
    let former = data_dir.join(FORMER_STORAGE);
    let unfinished = data_dir.join(UNFINISHED);
    DirBuilder::new().recursive(true).mode(0o700).create(&storage)?;

    let lock = File::open(&storage)?;
    rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .context("another command is creating the pool")?;
    check(&storage, size)?;
    ensure!(former.symlink_metadata().is_err(), "move {} out of the way", former.display());
    ensure_stopped(data_dir)?;
    ensure_unused(&storage)?;
    remove_unfinished(data_dir)?;

    // The lock keeps a node from starting during the copy, but someone may start a container by hand.
    let built = build(&storage, &unfinished, size, &lock).await;
    if let Err(error) = built.and_then(|()| ensure_unused(&storage)) {
        remove_unfinished(data_dir).with_context(|| format!("{error:#}"))?;
        return Err(error.context("no pool was created, and the volumes are as they were"));
    }

    // The exchange erases nothing. The original stays as `former`, which is removed only if it is empty.
    release(data_dir, UNFINISHED)?;
    fs::rename(&unfinished, &former)
        .with_context(|| format!("cannot rename {}", unfinished.display()))?;
    rustix::fs::renameat_with(CWD, &former, CWD, &storage, RenameFlags::EXCHANGE)
        .with_context(|| format!("cannot put the pool in the place of {}", storage.display()))?;
    File::open(data_dir)?.sync_all()?;

    mount(&storage).await.context("the pool is complete but not mounted: start clusterd")?;
    Ok(fs::remove_dir(&former).is_err())
}

fn check(storage: &Path, size: Size) -> Result<()> {
    let shown = storage.display();
    ensure!(
        !is_unmounted(storage) && !is_btrfs(storage),
        "{shown} is a pool or on Btrfs already: `clusterd volume-pool grow` enlarges a pool"
    );
    ensure!(
        !storage.is_symlink() && !host::is_mount_point(storage)?,
        "{shown} is a link or a disk of its own: mount a disk with Btrfs there, which needs no pool"
    );
    ensure!(host::mounts_below(storage)?.is_empty(), "unmount what is mounted below {shown}");

    for entry in fs::read_dir(storage)? {
        let path = entry?.path();
        ensure!(
            path.extension().is_none_or(|extension| extension != "img"),
            "{} is a volume with enforceSize, whose space a pool cannot reserve: move its PVC \
             to another node",
            path.display()
        );
    }

    let used = tree::disk_usage(storage)?.bytes;
    let least = BYTES_MIN.max(used + used / 2);
    ensure!(
        size.bytes >= least,
        "the pool needs at least {}Mi; the volumes have {}Mi, and three times that is a good size",
        least.div_ceil(1 << 20),
        used >> 20
    );
    Ok(())
}

/// Fails if any process has one of the volumes mounted. Containers outlive clusterd, and would go on writing
/// to the former directory.
fn ensure_unused(storage: &Path) -> Result<()> {
    let mut volumes = Vec::new();
    for entry in fs::read_dir(storage)? {
        volumes.push(entry?.file_name().to_string_lossy().into_owned());
    }
    volumes.retain(|name| is_valid_volume_handle(name));

    for process in fs::read_dir("/proc")? {
        let process = process?;
        // Not every entry is a process, and a process can end meanwhile.
        let Ok(mounts) = fs::read(process.path().join("mountinfo")) else { continue };
        let mounts = String::from_utf8_lossy(&mounts);

        for volume in &volumes {
            ensure!(
                !mounts.contains(&format!("/{STORAGE}/{volume}")),
                "a pod still uses the volume {volume}: start clusterd, scale this node's workloads \
                 with PVCs to 0, and stop clusterd when their pods are gone"
            );
        }
    }

    Ok(())
}

/// Erases a pool that was never put in place. It has only copies of the volumes.
fn remove_unfinished(data_dir: &Path) -> Result<()> {
    let pool = data_dir.join(UNFINISHED);
    if !pool.try_exists()? {
        return Ok(());
    }

    release(data_dir, UNFINISHED)?;
    remove_file(&pool.join(POOL_IMAGE))?;
    fs::remove_dir(&pool).with_context(|| format!("move {} out of the way", pool.display()))
}

async fn build(storage: &Path, pool: &Path, size: Size, lock: &File) -> Result<()> {
    run(host_command("btrfs").arg("version"), &[0]).await.context("a pool needs btrfs-progs")?;

    let image = pool.join(POOL_IMAGE);
    DirBuilder::new().mode(0o700).create(pool)?;
    File::options().write(true).create_new(true).mode(0o600).open(&image)?;
    allocate(image.clone(), size).await?;
    run(host_command("mkfs.btrfs").args(["--quiet", "--nodiscard"]).arg(&image), &[0]).await?;

    // Some versions of mkfs truncate the file.
    allocate(image, size).await?;
    mount(pool).await?;

    // All files inherit this. Between backups they are then written in place, as on ext4.
    set_flag(pool, IFlags::NOCOW, true)?;
    fs::set_permissions(pool, Permissions::from_mode(0o700))?;
    let root = File::open(pool)?;

    // `--archive` alone ignores attributes that it cannot copy.
    let mut copy = host_command("cp");
    copy.args(["--archive", "--preserve=xattr", "--"]).arg(storage.join(".")).arg(pool);

    // If this process is killed, no other attempt must begin while `cp` still writes.
    run(copy.stdin(lock.try_clone()?), &[0]).await?;

    description::carry_over(&Store::new(storage.to_owned()), &Store::new(pool.to_owned()))?;
    rustix::fs::syncfs(root).context("cannot write to the pool")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pool_that_was_moved_aside_is_not_taken_for_an_unfinished_one() {
        let data = tempfile::tempdir().unwrap();
        let former = data.path().join(FORMER_STORAGE);
        fs::create_dir(&former).unwrap();
        fs::write(former.join(POOL_IMAGE), "rows").unwrap();

        let size = Size { bytes: BYTES_MIN, keep_free_percent: 100 };
        assert!(create(data.path(), size, |_| Ok(())).await.is_err());
        assert!(former.join(POOL_IMAGE).exists());
    }
}
