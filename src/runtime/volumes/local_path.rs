//! The node side of the built-in `local-path` StorageClass: creates, expands and deletes its volumes.
//!
//! A volume is the directory `HANDLE` in the storage directory or, with an enforced size, an ext4 file
//! system in the file `HANDLE.img`. [`crate::model::local_path`] describes the protocol between the
//! provisioner and the node.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::FallocateFlags;

use super::record::MountRecord;
use super::system::{self, host_command, run, run_on_blocking_thread};
use crate::runtime::Kubelet;

/// The directory on whose entries images are mounted, in the node's directory.
pub(super) const MOUNT_POINTS: &str = "local-path";
/// Visible in the storage directory while its pool is not mounted. No volume has such a name.
pub(super) const POOL_IMAGE: &str = ".pool.btrfs";
/// The minimum size of a volume's image file: the smallest ext4 file system with a journal.
const IMAGE_BYTES_MIN: u64 = 8 << 20;

/// The host paths of one `local-path` volume.
pub(super) struct Volume {
    storage: PathBuf,
    pub directory: PathBuf,
    pub image: PathBuf,
    /// The temporary path of the ext4 image file while it is being formatted.
    partial: PathBuf,
    /// A marker file that exists during a resize, while the file system may be smaller than the image.
    resizing: PathBuf,
    pub mount_point: PathBuf,
}

impl Volume {
    pub fn new(kubelet: &Kubelet, handle: &str) -> Self {
        let storage = kubelet.volumes.storage_dir.clone();
        let directory = storage.join(handle);
        Self {
            image: directory.with_extension("img"),
            partial: directory.with_extension("partial"),
            resizing: directory.with_extension("resizing"),
            mount_point: kubelet.config.data_dir.join(MOUNT_POINTS).join(handle),
            directory,
            storage,
        }
    }

    /// Returns the image or the directory that holds the volume's data.
    pub fn data(&self, enforce_size: bool) -> &Path {
        if enforce_size { &self.image } else { &self.directory }
    }

    async fn create_storage_dir(&self) -> Result<()> {
        let storage = self.storage.clone();
        run_on_blocking_thread(|| {
            ensure!(
                !storage.join(POOL_IMAGE).exists(),
                "the volume pool is not mounted: see the node's log"
            );
            Ok(fs::DirBuilder::new().recursive(true).mode(0o700).create(storage)?)
        })
        .await
    }

    /// Returns the path of a volume that is a plain directory, creating it on first use.
    pub async fn directory(&self) -> Result<PathBuf> {
        self.create_storage_dir().await?;
        ensure_world_writable_dir(self.directory.clone()).await
    }

    /// Mounts the volume's ext4 image and returns a subdirectory for pods, because databases refuse a
    /// data directory that contains `lost+found`.
    pub async fn mount(&self, record: &MountRecord) -> Result<PathBuf> {
        self.create_storage_dir().await?;
        if !tokio::fs::try_exists(&self.image).await? {
            let formatted = self.format(record.capacity).await;
            tokio::fs::remove_file(&self.partial).await.ok();
            formatted?;
        }

        // Retry a failed online resize. If it fails again, the PVC's status reports it.
        if tokio::fs::try_exists(&self.resizing).await?
            && let Err(error) = self.grow_filesystem(record.capacity).await
        {
            tracing::debug!(volume = %record.name, "failed to resize volume before mounting: {error:#}");
        }

        let options = [&["loop".to_owned()], record.options.as_slice()].concat();
        system::mount("ext4", &self.image, &self.mount_point, &options).await?;
        ensure_world_writable_dir(self.mount_point.join("data")).await
    }

    /// Mounts an existing image for a job that reads it, unless a pod has. Returns the pods' directory.
    pub async fn mount_for_job(&self) -> Result<PathBuf> {
        system::mount("ext4", &self.image, &self.mount_point, &["loop".to_owned()]).await?;
        ensure_world_writable_dir(self.mount_point.join("data")).await
    }

    /// Applies mount options to an image that a job has mounted without them.
    pub async fn remount(&self, options: &[String]) -> Result<()> {
        if options.is_empty() || !system::is_mounted(&self.mount_point).await? {
            return Ok(());
        }

        let options = format!("remount,{}", options.join(","));
        run(host_command("mount").args(["-o", &options]).arg(&self.mount_point), &[0])
            .await
            .map(drop)
    }

    pub async fn unmount(&self) -> Result<()> {
        system::unmount(&self.mount_point).await
    }

    async fn format(&self, bytes: i64) -> Result<()> {
        format_image(&self.partial, bytes).await?;
        tokio::fs::rename(&self.partial, &self.image).await?;
        Ok(tokio::fs::File::open(&self.storage).await?.sync_all().await?)
    }

    pub async fn resize_at_next_mount(&self) -> Result<()> {
        Ok(tokio::fs::File::create(&self.resizing).await?.sync_all().await?)
    }

    /// Grows the file system to at least `bytes`, mounted or not.
    pub async fn grow_filesystem(&self, bytes: i64) -> Result<()> {
        let fits = tokio::fs::metadata(&self.image).await?.len() >= disk_image_size(bytes);
        if fits && !tokio::fs::try_exists(&self.resizing).await? {
            return Ok(());
        }

        self.resize_at_next_mount().await?;
        preallocate_file(&self.image, bytes).await?;

        // Check for a loop device to tell whether the image is mounted. This also detects mounts in other
        // mount namespaces.
        let list = ["--noheadings", "--output", "NAME", "--associated"];
        let devices = run(host_command("losetup").args(list).arg(&self.image), &[0]).await?.stdout;
        if let Some(device) = String::from_utf8(devices)?.split_whitespace().next() {
            run(host_command("losetup").args(["--set-capacity", device]), &[0]).await?;
            run(host_command("resize2fs").arg(device), &[0])
                .await
                .context("online resize failed; recreate the pod to resize offline")?;
        } else {
            run(host_command("e2fsck").args(["-f", "-p"]).arg(&self.image), &[0, 1]).await?;
            run(host_command("resize2fs").arg(&self.image), &[0]).await?;
            // resize2fs truncates the file if it leaves a last, tiny block group unused.
            preallocate_file(&self.image, bytes).await?;
        }

        Ok(tokio::fs::remove_file(&self.resizing).await?)
    }

    pub async fn delete(self) -> Result<()> {
        self.unmount().await?;
        run_on_blocking_thread(move || {
            let dir = &self.directory;
            let shown = dir.display();
            ensure!(
                dir.is_symlink() || !super::host::is_mount_point(dir)?,
                "{shown} is a mount point: unmount it"
            );
            super::clean(dir)?;

            let files = [&self.image, &self.partial, &self.resizing];
            files.into_iter().try_for_each(|file| system::remove_file(file))
        })
        .await
    }
}

/// Creates a directory that every user may write to, unless it exists.
async fn ensure_world_writable_dir(path: PathBuf) -> Result<PathBuf> {
    run_on_blocking_thread(move || {
        if !path.try_exists()? {
            // Create the directory under a temporary name, so that a crash cannot leave it with the wrong
            // mode.
            let new = path.with_extension("new");
            fs::create_dir_all(&new).with_context(|| format!("cannot create {new:?}"))?;
            fs::set_permissions(&new, fs::Permissions::from_mode(0o777))?;
            fs::rename(&new, &path)?;

            // The volume is about to be recorded as used, so its directory must survive a power loss.
            if let Some(parent) = path.parent() {
                fs::File::open(parent)?.sync_all()?;
            }
        }
        Ok(path)
    })
    .await
}

/// Creates a file with an empty ext4 file system.
pub(super) async fn format_image(path: &Path, capacity: i64) -> Result<()> {
    preallocate_file(path, capacity).await?;

    let arguments = ["-qF", "-m0", "-b4096", "-i16384", "-Enodiscard"];
    run(host_command("mkfs.ext4").args(arguments).arg(path), &[0]).await.map(drop)
}

pub(super) fn disk_image_size(capacity: i64) -> u64 {
    u64::try_from(capacity).unwrap_or(0).max(IMAGE_BYTES_MIN).next_multiple_of(1 << 20)
}

/// Extends a file with allocated blocks, so that a full host disk causes no I/O errors in it.
async fn preallocate_file(path: &Path, capacity: i64) -> Result<()> {
    let path = path.to_owned();
    let bytes = disk_image_size(capacity);
    run_on_blocking_thread(move || {
        let mut options = fs::File::options();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(&path)?;
        let have = file.metadata()?.len();
        let disk = rustix::fs::fstatvfs(&file)?;
        if bytes <= have {
            return Ok(());
        }

        ensure!(
            bytes - have <= disk.f_bavail * disk.f_frsize,
            "not enough free disk space for {}: {} MiB are needed",
            path.display(),
            (bytes - have) >> 20
        );

        match rustix::fs::fallocate(&file, FallocateFlags::empty(), have, bytes - have) {
            Err(rustix::io::Errno::OPNOTSUPP) => file.set_len(bytes)?,
            done => done.with_context(|| format!("cannot allocate {}", path.display()))?,
        }
        Ok(file.sync_all()?)
    })
    .await
}
