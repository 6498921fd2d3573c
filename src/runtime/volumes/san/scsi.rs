//! SCSI disks and their multipath devices, as sysfs shows them.

use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;

use crate::runtime::volumes::system::{host_command, run, run_on_blocking_thread};

/// How long the kernel, udev and multipathd get to create a device after a scan.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(15);
/// sysfs does not notify about new entries.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A block device, by its name in the kernel, such as `sdb` or `dm-0`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Disk(pub(super) String);

impl Disk {
    fn device(&self) -> PathBuf {
        Path::new("/dev").join(&self.0)
    }

    fn attribute(&self, name: &str) -> PathBuf {
        Path::new("/sys/block").join(&self.0).join(name)
    }

    fn is_multipath(&self) -> bool {
        read_attribute(&self.attribute("dm/uuid")).starts_with("mpath-")
    }

    /// Returns the multipath device that this disk is, or is a path of.
    fn multipath(&self) -> Option<Self> {
        let holders = list(&self.attribute("holders")).into_iter().map(Self);
        holders.chain([self.clone()]).find(Self::is_multipath)
    }

    /// Whether a mount, in any mount namespace, or another device holds the disk.
    fn is_busy(&self) -> bool {
        let opened = fs::File::options().read(true).custom_flags(libc::O_EXCL).open(self.device());
        opened.is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
    }
}

/// Returns the sorted names in a directory, or none if it is gone.
pub(super) fn list(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();

    names.sort_unstable();
    names
}

/// Returns the text of a sysfs attribute, which is empty if it is gone.
pub(super) fn read_attribute(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Has a SCSI host, such as `host2`, look for one LUN or for all.
pub(super) async fn scan(host: &str, lun: Option<i32>) -> Result<()> {
    let lun = lun.map_or_else(|| "-".to_owned(), |lun| lun.to_string());
    let path = format!("/sys/class/scsi_host/{host}/scan");
    tokio::fs::write(&path, format!("- - {lun}"))
        .await
        .with_context(|| format!("cannot write {path}"))
}

/// Waits until `find` returns a volume's disks, and returns the device to use. If the volume has several
/// paths, it first waits for their multipath device.
pub(super) async fn wait_for_device(
    has_several_paths: bool,
    find: Arc<dyn Fn() -> Vec<Disk> + Send + Sync>,
) -> Result<Option<PathBuf>> {
    let deadline = Instant::now() + DEVICE_TIMEOUT;
    loop {
        let is_late = Instant::now() >= deadline;
        let accepts_one_path = is_late || !has_several_paths;
        let find = find.clone();
        let device = run_on_blocking_thread(move || Ok(choose(&find(), accepts_one_path))).await?;

        if device.is_some() || is_late {
            return Ok(device);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn choose(disks: &[Disk], accepts_one_path: bool) -> Option<PathBuf> {
    // Mounting a second path of a mounted disk would corrupt it, like mounting it on two nodes.
    let chosen = disks
        .iter()
        .find_map(Disk::multipath)
        .or_else(|| disks.iter().find(|disk| disk.is_busy()).cloned())
        .or_else(|| disks.first().filter(|_| accepts_one_path).cloned())?;

    Some(chosen.device()).filter(|device| device.exists())
}

/// Removes a volume's disks from the host, so that none is stale when its LUN is given to another volume.
pub(super) async fn remove(mut disks: Vec<Disk>) -> Result<()> {
    if let Some(multipath) = disks.iter().find_map(Disk::multipath) {
        disks.retain(|disk| *disk != multipath);
        disks.extend(list(&multipath.attribute("slaves")).into_iter().map(Disk));
        run(host_command("multipath").arg("-f").arg(multipath.device()), &[0]).await?;
    }

    disks.sort_unstable();
    disks.dedup();

    run_on_blocking_thread(move || {
        // An unmount is lazy, and another node must not get the disk before it is complete.
        for disk in &disks {
            ensure!(!disk.is_busy(), "{} is still in use on the node", disk.device().display());
        }

        for disk in &disks {
            fs::write(disk.attribute("device/delete"), "1")
                .with_context(|| format!("cannot remove {}", disk.device().display()))?;
        }
        Ok(())
    })
    .await
}
