//! The risks in this host's disks, memory, certificates and kernel. Everything here blocks, and only reads.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;

use crate::certificates::expiry::{Condition, ExpiryCheck};
use crate::cli::commands::check::running;
use crate::cli::commands::configuration::RoleOptions;
use crate::cluster::membership::agent;
use crate::config::ServerOptions;
use crate::model::risk::{Observation, Risk};
use crate::object::time;
use crate::recovery::snapshots;
use crate::runtime::volumes::{STORAGE, pool};

/// The free share of a disk below which it is a risk: three times the default eviction threshold.
const DISK_FREE_PERCENT_MIN: u128 = 15;
const MEMORY_FREE_PERCENT_MIN: u128 = 10;
/// A certificate that expires within this time is a risk. Renewal begins 121 days before expiry, so it has
/// failed for a month by then.
const CERTIFICATE_WARNING: Duration = Duration::from_secs(90 * 86_400);
/// The major device number of SD cards and eMMC.
const MMC_MAJOR: u32 = 179;
const LOCAL_FILE_SYSTEMS: &[&str] =
    &["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "overlay", "tmpfs"];

pub(super) fn examine(role: &RoleOptions) -> anyhow::Result<Vec<Observation>> {
    let mut seen = running::examine_kernel(role)?;
    let mounts = String::from_utf8_lossy(&fs::read("/proc/self/mounts")?).into_owned();
    let check = ExpiryCheck { now: Timestamp::now(), warning_period: CERTIFICATE_WARNING };

    let certificates = match role {
        RoleOptions::Server(server) => {
            seen.extend(disks(&server.data_dir, &mounts)?);
            seen.extend(local_backups(server, &mounts));
            seen.extend(low_memory(&fs::read_to_string("/proc/meminfo")?));
            check.check_master(&server.data_dir.join("pki"))?
        }
        RoleOptions::Agent(options) => {
            seen.extend(disks(&options.data_dir, &mounts)?);
            agent::rotation::check_certificates(&options.data_dir.join(agent::DIRECTORY), &check)?
        }
    };

    // The other conditions also occur for a moment while a renewal replaces the files.
    for certificate in certificates {
        if matches!(certificate.condition, Condition::ExpiresSoon | Condition::Expired)
            && let Some(end) = certificate.expires_at
        {
            let detail = format!("{} is valid until {}", certificate.name, time::seconds(end));
            seen.push(Risk::HostCertificateExpiring.seen(detail));
        }
    }
    Ok(seen)
}

fn disks(data_dir: &Path, mounts: &str) -> anyhow::Result<Vec<Observation>> {
    let mut seen = filling(data_dir)?;
    seen.extend(pool::risks::examine(data_dir));
    let device = fs::metadata(data_dir)?.dev();

    let storage = data_dir.join(STORAGE);
    if fs::metadata(&storage).is_ok_and(|it| it.dev() != device) {
        seen.extend(filling(&storage)?);
    } else {
        let detail = format!("{} is no disk of its own", storage.display());
        seen.push(Risk::VolumesCanFillDisk.seen(detail));
    }

    if rustix::fs::major(device) == MMC_MAJOR
        && let Some(mount) = mount_of(&data_dir.canonicalize()?, mounts)
        && !mount.options.split(',').any(|option| option == "lazytime")
    {
        seen.push(Risk::SdCardWear.seen(format!("{} has {}", mount.point, mount.options)));
    }
    Ok(seen)
}

fn filling(path: &Path) -> anyhow::Result<Vec<Observation>> {
    let stat = rustix::fs::statvfs(path)?;
    let space = percent(stat.f_bavail, stat.f_blocks);
    let inodes = percent(stat.f_favail, stat.f_files);

    let mut seen = Vec::new();
    for (what, free) in [("space", space), ("inodes", inodes)] {
        if free < DISK_FREE_PERCENT_MIN {
            let detail = format!("the disk of {} has {free}% of its {what} free", path.display());
            seen.push(Risk::DiskFilling.seen(detail));
        }
    }
    Ok(seen)
}

/// Returns the free share in percent. A file system without a limit reports a total of 0, and counts as
/// empty.
fn percent(free: u64, total: u64) -> u128 {
    (u128::from(free) * 100).checked_div(total.into()).unwrap_or(100)
}

fn low_memory(meminfo: &str) -> Option<Observation> {
    let free = percent(kibibytes(meminfo, "MemAvailable:")?, kibibytes(meminfo, "MemTotal:")?);
    let detail = format!("{free}% of the memory is available");
    (free < MEMORY_FREE_PERCENT_MIN).then(|| Risk::MasterLowOnMemory.seen(detail))
}

fn kibibytes(meminfo: &str, name: &str) -> Option<u64> {
    meminfo.split_whitespace().skip_while(|word| *word != name).nth(1)?.parse().ok()
}

fn local_backups(server: &ServerOptions, mounts: &str) -> Vec<Observation> {
    let mut seen = Vec::new();
    if server.effective_snapshot_schedule().is_some() {
        let location = snapshots::snapshot_location(server.snapshot_dir.clone(), &server.data_dir);
        seen.extend(on_local_disk(&location, mounts, Risk::LocalSnapshots));
    }
    if let Some(location) = &server.volume_backups.volume_backup_repository {
        seen.extend(on_local_disk(location, mounts, Risk::LocalVolumeBackups));
    }
    seen
}

fn on_local_disk(location: &str, mounts: &str, risk: Risk) -> Option<Observation> {
    if location.contains("://") {
        return None;
    }

    // The directory does not exist before the first backup.
    let absolute = std::path::absolute(location).ok()?;
    let existing: PathBuf = absolute.ancestors().find_map(|path| path.canonicalize().ok())?;
    let kind = mount_of(&existing, mounts)?.kind;

    let detail = format!("{location} is on a local {kind} file system");
    LOCAL_FILE_SYSTEMS.contains(&kind).then(|| risk.seen(detail))
}

/// A line of `/proc/self/mounts`.
struct Mount<'a> {
    point: String,
    kind: &'a str,
    options: &'a str,
}

/// Returns the mount that contains `path`. Of several mounts on one directory, the last is in effect.
fn mount_of<'a>(path: &Path, mounts: &'a str) -> Option<Mount<'a>> {
    let all = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let point = fields.next()?.replace("\\040", " ");
        Some(Mount { point, kind: fields.next()?, options: fields.next()? })
    });
    all.filter(|mount| path.starts_with(&mount.point)).max_by_key(|mount| mount.point.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bucket_or_a_network_mount_outlives_the_host() {
        let mounts = "/dev/sda / ext4 rw 0 0\nnone /proc tmpfs rw 0 0\nnas:/ /proc nfs4 rw 0 0";
        for (location, is_local) in [("/process", true), ("/proc/new", false), ("s3://b", false)] {
            assert_eq!(on_local_disk(location, mounts, Risk::LocalSnapshots).is_some(), is_local);
        }
    }

    #[test]
    fn memory_is_low_below_a_tenth() {
        assert!(low_memory("MemTotal: 100 kB\nMemAvailable: 9 kB").is_some());
        assert!(low_memory("MemTotal: 100 kB\nMemAvailable: 10 kB").is_none());
    }
}
