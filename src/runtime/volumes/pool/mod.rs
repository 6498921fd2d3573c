//! The volume pool: Btrfs in one file, whose snapshots keep the pause of a backup short on any disk.
//!
//! The pool is mounted on the storage directory, so to all other code it is a disk of
//! its own. Its image is the only entry of the directory that the mount covers.
//!
//! # Guarantees
//!
//! - The image is the only state. No setting can be lost, and whatever keeps the storage directory keeps it.
//! - The covered directory is immutable. Without the mount, volumes are missing, and none can be created.
//! - The image is allocated in full and stays so: a full host disk causes no write errors in the pool.
//! - The loop device turns a flush into an `fsync` of the image.

pub(crate) mod creation;
pub(crate) mod risks;

use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, FlockOperation, IFlags};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, UnmountFlags};

use super::local_path::POOL_IMAGE;
use super::system::{self, host_command, is_btrfs, run, run_on_blocking_thread};
use super::{STORAGE, host};

/// The storage directory as it was before the pool, in the data directory.
pub(crate) const FORMER_STORAGE: &str = "storage.old";
/// Where a pool is built. What is there gets erased, so it has a name that no operator would choose.
pub(crate) const UNFINISHED: &str = "storage.unfinished-pool";

#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub bytes: u64,
    /// What must stay free of the disk under the image.
    pub keep_free_percent: u8,
}

/// Mounts the node's pool, if it has one. If the mount fails, the node still starts, because only its volumes
/// depend on the pool. The node does not start while the volumes are being copied into a new pool.
pub(crate) async fn start(data_dir: &Path) -> Result<()> {
    let storage = data_dir.join(STORAGE);
    let Ok(directory) = File::open(&storage) else { return Ok(()) };
    ensure!(
        rustix::fs::flock(&directory, FlockOperation::NonBlockingLockShared) != Err(Errno::AGAIN),
        "`clusterd volume-pool create` is copying {}: wait for its end",
        storage.display()
    );

    // It may have been mounted by hand.
    if is_mounted(data_dir, STORAGE).unwrap_or_default()
        && let Err(error) = configure_device(&storage).await
    {
        tracing::warn!("failed to configure the volume pool's loop device: {error:#}");
    }

    if is_unmounted(&storage)
        && let Err(error) = mount(&storage).await
    {
        tracing::error!("failed to mount the volume pool, so its volumes are missing: {error:#}");
    }
    Ok(())
}

pub(crate) fn is_unmounted(storage: &Path) -> bool {
    storage.join(POOL_IMAGE).exists()
}

/// Whether the entry `name` of the data directory is a mounted pool.
fn is_mounted(data_dir: &Path, name: &str) -> Result<bool> {
    let directory = data_dir.join(name);
    if !is_btrfs(&directory) || !host::is_mount_point(&directory)? {
        return Ok(false);
    }

    let uncovered = Uncovered::open(data_dir)?;
    Ok(uncovered.image_in(name).exists())
}

/// Mounts the image in `directory` on that directory.
async fn mount(directory: &Path) -> Result<()> {
    let shown = directory.display();
    ensure!(!system::is_mounted(directory).await?, "another disk is mounted on {shown}");
    ensure!(
        fs::read_dir(directory)?.count() == 1,
        "the pool would hide what is in {shown}: move everything but {POOL_IMAGE} elsewhere"
    );
    set_flag(directory, IFlags::IMMUTABLE, true)?;

    // `mount` reuses a loop device that has the image, so two never write to it.
    let options = ["loop,nodiscard,noatime".to_owned()];
    system::mount("btrfs", &directory.join(POOL_IMAGE), directory, &options).await?;
    tracing::info!(path = %shown, "mounted the volume pool");

    configure_device(directory).await
}

async fn configure_device(directory: &Path) -> Result<()> {
    // Many hosts run `fstrim` weekly, which would punch holes into the image. Recent kernels keep this
    // limit after the device is detached, and refuse to raise it again.
    let device = loop_device(directory).await?;
    let limit = device.replace("/dev/", "/sys/block/") + "/queue/discard_max_bytes";
    if let Err(error) = fs::write(&limit, "0") {
        tracing::warn!(%error, "failed to write {limit}: do not run fstrim on the volume pool");
    }

    if let Err(error) = run(host_command("losetup").args(["--direct-io=on", &device]), &[0]).await {
        tracing::warn!("the host caches the volume pool's data twice: {error:#}");
    }
    Ok(())
}

async fn loop_device(mount_point: &Path) -> Result<String> {
    let arguments = ["--noheadings", "--first-only", "--output", "SOURCE", "--mountpoint"];
    let output = run(host_command("findmnt").args(arguments).arg(mount_point), &[0]).await?;

    let device = String::from_utf8(output.stdout)?.trim().to_owned();
    ensure!(device.starts_with("/dev/loop"), "{device} is mounted on {}", mount_point.display());
    Ok(device)
}

fn set_flag(directory: &Path, flag: IFlags, is_set: bool) -> Result<()> {
    let changed = File::open(directory).and_then(|file| {
        let mut flags = rustix::fs::ioctl_getflags(&file)?;
        if flags.contains(flag) == is_set {
            return Ok(());
        }

        flags.set(flag, is_set);
        rustix::fs::ioctl_setflags(&file, flags)?;
        file.sync_all()
    });
    changed.with_context(|| format!("cannot change the attributes of {}", directory.display()))
}

/// The data directory without the mounts in it, through which a mounted pool's image can be reached.
struct Uncovered(OwnedFd);

impl Uncovered {
    fn open(data_dir: &Path) -> Result<Self> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = rustix::mount::open_tree(rustix::fs::CWD, data_dir, flags);
        tree.map(Self).with_context(|| format!("cannot look for a pool in {}", data_dir.display()))
    }

    fn image_in(&self, directory: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{directory}/{POOL_IMAGE}", self.0.as_raw_fd()).into()
    }
}

async fn allocate(image: PathBuf, size: Size) -> Result<()> {
    run_on_blocking_thread(move || {
        let file = File::options().write(true).open(image)?;
        let length = file.metadata()?.len();
        ensure!(size.bytes >= length, "the pool has {}Mi, and cannot shrink", length >> 20);

        let disk = rustix::fs::fstatvfs(&file)?;
        let kept = disk.f_blocks / 100 * u64::from(size.keep_free_percent);
        let most = length + disk.f_bavail.saturating_sub(kept) * disk.f_frsize;
        ensure!(
            size.bytes <= most,
            "the disk has room for a pool of {}Mi, if {}% of it stay free: choose a smaller size",
            most >> 20,
            size.keep_free_percent
        );

        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, size.bytes)
            .context("cannot allocate the pool's image")?;
        Ok(file.sync_all()?)
    })
    .await
}

/// Enlarges the pool, also while pods are running. Repeating the call completes an interrupted attempt.
pub(crate) async fn grow(data_dir: &Path, size: Size) -> Result<()> {
    let storage = data_dir.join(STORAGE);
    let uncovered = Uncovered::open(data_dir)?;
    let image = uncovered.image_in(STORAGE);
    ensure!(image.exists(), "{} is no pool: see `clusterd volume-pool create`", storage.display());

    if is_unmounted(&storage) {
        mount(&storage).await?;
    }
    let device = loop_device(&storage).await?;

    allocate(image, size).await?;
    run(host_command("losetup").args(["--set-capacity", &device]), &[0]).await?;
    run(host_command("btrfs").args(["filesystem", "resize", "max"]).arg(&storage), &[0]).await?;
    Ok(())
}

/// If the entry `name` of the data directory is a pool, makes it a plain directory with the image in it.
pub(crate) fn release(data_dir: &Path, name: &str) -> Result<()> {
    let directory = data_dir.join(name);
    if is_mounted(data_dir, name)? {
        rustix::mount::unmount(&directory, UnmountFlags::DETACH)
            .with_context(|| format!("cannot unmount {}", directory.display()))?;
    }

    if is_unmounted(&directory) {
        set_flag(&directory, IFlags::IMMUTABLE, false)?;
    }
    Ok(())
}
