//! node-exporter's series of file systems and block devices.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{StatVfs, StatVfsMountFlags};

use crate::runtime::stats::machine;
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::os::optional_io::or_log;

/// File systems without a block device that store data locally. Network file systems are left out,
/// because `statvfs` does not return while their server is down.
const TYPES_WITHOUT_DEVICE: [&str; 3] = ["tmpfs", "zfs", "ubifs"];
/// Read-only images, which are always full.
const IMAGE_TYPES: [&str; 3] = ["squashfs", "iso9660", "erofs"];
const IGNORED_DIRECTORIES: [&str; 7] =
    ["/dev/", "/proc/", "/sys/", "/run/credentials/", "/run/user/", "/run/netns", "/run/docker/"];
/// Parts of the paths at which volumes of pods and containers are mounted. The data directories can move.
const VOLUME_PATH_PARTS: [&str; 4] = ["/pods/", "/plugins/", "/containers/", "/overlay2/"];
/// `/proc/diskstats` always counts in sectors of this size.
const SECTOR_BYTES: f64 = 512.0;
/// How long a scrape waits for another one's `statvfs` calls before it leaves out the file systems.
const STATVFS_WAIT: Duration = Duration::from_secs(1);

/// Held during `statvfs`, so that a device that does not respond blocks one thread, not one per scrape.
static STATVFS_LOCK: Mutex<()> = Mutex::new(());

const FILESYSTEM_METRICS: [(&str, &str, fn(&StatVfs) -> u64); 6] = [
    ("size_bytes", "Size of the file system.", |it| it.f_blocks.saturating_mul(it.f_frsize)),
    ("free_bytes", "Free space.", |it| it.f_bfree.saturating_mul(it.f_frsize)),
    ("avail_bytes", "Free space that is not reserved for root.", |it| {
        it.f_bavail.saturating_mul(it.f_frsize)
    }),
    ("files", "Number of inodes.", |it| it.f_files),
    ("files_free", "Number of free inodes.", |it| it.f_ffree),
    ("readonly", "Whether it is mounted read-only.", |it| {
        it.f_flag.contains(StatVfsMountFlags::RDONLY).into()
    }),
];

/// Counters of `/proc/diskstats`: position, factor, name suffix and help.
const DEVICE_METRICS: [(usize, f64, &str, &str); 9] = [
    (0, 1.0, "reads_completed_total", "Number of reads."),
    (2, SECTOR_BYTES, "read_bytes_total", "Bytes read."),
    (3, 0.001, "read_time_seconds_total", "Summed time of all reads."),
    (4, 1.0, "writes_completed_total", "Number of writes."),
    (6, SECTOR_BYTES, "written_bytes_total", "Bytes written."),
    (7, 0.001, "write_time_seconds_total", "Summed time of all writes."),
    (8, 1.0, "io_now", "Number of requests in progress."),
    (9, 0.001, "io_time_seconds_total", "Time for which the device was busy."),
    (10, 0.001, "io_time_weighted_seconds_total", "Busy time, weighted by the number of requests."),
];

pub(super) fn write(out: &mut String) {
    write_filesystems(out);

    let mut devices = machine::block_devices();
    devices.retain(|device| is_whole_disk(&device.name));
    for (position, factor, name, help) in DEVICE_METRICS {
        let mut family = ScrapeTimeFamily::new(format!("node_disk_{name}"), help);
        for device in &devices {
            if let Some(count) = device.counters.get(position) {
                family.add_sample(&[("device", &device.name)], *count as f64 * factor);
            }
        }
        family.write(out);
    }
}

fn write_filesystems(out: &mut String) {
    let Some(_lock) = STATVFS_LOCK.try_lock_for(STATVFS_WAIT) else { return };
    let table_file = "/proc/self/mounts";
    let table = or_log(std::fs::read(table_file), table_file).unwrap_or_default();
    let mut mounts = Vec::new();
    for (path, (device, kind)) in parse_local_mounts(&String::from_utf8_lossy(&table)) {
        if let Some(stat) = or_log(rustix::fs::statvfs(path.as_str()).map_err(Into::into), &path) {
            mounts.push((path, device, kind, stat));
        }
    }

    for (name, help, value) in FILESYSTEM_METRICS {
        let mut family = ScrapeTimeFamily::new(format!("node_filesystem_{name}"), help);
        for (path, device, kind, stat) in &mounts {
            let labels = [("device", device.as_str()), ("fstype", kind), ("mountpoint", path)];
            family.add_sample(&labels, value(stat) as f64);
        }
        family.write(out);
    }
}

/// Returns the device and the type of each reported mount point. A later mount hides an earlier one.
fn parse_local_mounts(table: &str) -> BTreeMap<String, (String, String)> {
    let unescape =
        |text: &str| text.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\134", r"\");
    let mut mounts = BTreeMap::new();
    for line in table.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [device, path, kind, ..] = words[..] else { continue };
        mounts.insert(unescape(path), (unescape(device), kind.to_owned()));
    }

    mounts.retain(|path, (device, kind)| {
        let has_device = device.starts_with("/dev/") && !IMAGE_TYPES.contains(&kind.as_str());
        (has_device || TYPES_WITHOUT_DEVICE.contains(&kind.as_str()))
            && !IGNORED_DIRECTORIES
                .iter()
                .any(|directory| format!("{path}/").starts_with(directory))
            && !VOLUME_PATH_PARTS.iter().any(|part| path.contains(part))
    });
    mounts
}

/// Whether a device is neither a partition, whose I/O its disk counts too, nor backed by memory or a file.
fn is_whole_disk(name: &str) -> bool {
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| stem.starts_with(prefix));
    let is_partition = has_prefix(&["sd", "hd", "vd", "xvd"])
        || (has_prefix(&["nvme", "mmcblk"]) && stem.ends_with('p'));
    stem == name || !(is_partition || has_prefix(&["loop", "ram", "zram", "fd"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_file_systems_of_the_host_are_reported() {
        let table = "proc /proc proc rw 0 0\n/dev/sda1 / ext4 rw 0 0\ntmpfs /dev/shm tmpfs rw 0 0\n\
            /dev/sdb /my\\040data xfs rw 0 0\n/dev/sdc /mnt ext4 rw 0 0\nhost:/x /mnt nfs4 rw 0 0\n\
            tmpfs /var/lib/clusterd/node/pods/u/volumes/v tmpfs rw 0 0\ntmpfs /run tmpfs rw 0 0\n\
            /dev/loop0 /snap/core/1 squashfs ro 0 0\n/dev/sdd /var/lib/docker xfs rw 0 0\n";
        let paths: Vec<String> = parse_local_mounts(table).into_keys().collect();
        assert_eq!(paths, ["/", "/my data", "/run", "/var/lib/docker"]);
    }

    #[test]
    fn partitions_and_loop_devices_are_not_disks() {
        assert!(["sda", "vdb", "nvme0n1", "mmcblk0", "dm-0", "md1"].into_iter().all(is_whole_disk));
        assert!(
            !["sda1", "nvme0n1p2", "mmcblk0p1", "loop7", "zram0"].into_iter().any(is_whole_disk)
        );
    }
}
