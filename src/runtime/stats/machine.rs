//! Reads the machine's CPU, memory, disk and network usage.
//!
//! It uses `/proc`, which is the same on all hosts; the root cgroup has no usage files in cgroup v2.

use std::path::Path;

use crate::runtime::Host;
use crate::runtime::engine::Usage;
use crate::stdx::os::optional_io::{or_log, read_or_empty};

pub(crate) use super::interface::Interface;

/// Nanoseconds per tick in `/proc/stat`.
const NANOS_PER_TICK: u64 = 10_000_000;
/// The shift that converts the KiB values in `/proc/meminfo` to bytes.
const KIB: u32 = 10;

/// A line of `/proc/diskstats`.
pub(super) struct BlockDevice {
    /// The major and minor number, such as "8:0".
    pub(super) number: String,
    pub(super) name: String,
    pub(super) counters: Vec<u64>,
}

/// The capacity and usage of a filesystem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// The total size in bytes.
    pub capacity: u64,
    /// Available bytes.
    pub available: u64,
    /// Bytes in use.
    pub used: u64,
    /// The total number of inodes.
    pub inodes: u64,
    /// Free inodes.
    pub inodes_free: u64,
}

/// CPU time and memory of the whole machine.
pub fn usage(host: &Host) -> Usage {
    let stat = read_or_empty("/proc/stat");
    let line = stat.lines().next().unwrap_or("");
    let ticks: Vec<u64> = line.split_whitespace().filter_map(|text| text.parse().ok()).collect();
    // Busy CPU time is the sum of the user, nice, system, irq, softirq and steal columns of `/proc/stat`.
    let busy: u64 = [0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum();

    let memory = read_or_empty("/proc/meminfo");
    let of = |name: &str| -> u64 {
        let line = memory.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let number = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse().ok());
        number.unwrap_or(0_u64) << KIB
    };

    let faults = read_or_empty("/proc/vmstat");
    let faults = |name: &str| -> u64 {
        let line = faults.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|text| text.parse().ok()).unwrap_or(0)
    };

    let total = u64::try_from(host.machine.memory).unwrap_or(0);
    Usage {
        cpu_nanos: busy * NANOS_PER_TICK,
        memory: total.saturating_sub(of("MemFree")),
        working_set: total.saturating_sub(of("MemAvailable")),
        rss: of("AnonPages"),
        page_faults: faults("pgfault"),
        major_page_faults: faults("pgmajfault"),
        pids: count_processes(),
    }
}

/// Returns the number of processes and threads, from `/proc/loadavg`.
pub(crate) fn count_processes() -> u64 {
    let load = read_or_empty("/proc/loadavg");
    let counts = load.split_whitespace().nth(3).and_then(|text| text.split_once('/'));
    counts.and_then(|(_, all)| all.parse().ok()).unwrap_or(0)
}

/// Returns the `kernel.pid_max` sysctl.
pub fn pid_max() -> u64 {
    read_or_empty("/proc/sys/kernel/pid_max").trim().parse().unwrap_or(0)
}

/// Returns the maximum number of processes and threads, which two sysctls limit.
pub(crate) fn tasks_max() -> u64 {
    let threads = read_or_empty("/proc/sys/kernel/threads-max").trim().parse();
    pid_max().min(threads.unwrap_or(u64::MAX))
}

/// Returns the boot time in seconds since the Unix epoch.
pub fn boot_seconds() -> i64 {
    crate::stdx::metrics::process::boot_seconds()
}

pub(super) fn block_devices() -> Vec<BlockDevice> {
    let parse = |line: &str| {
        let mut words = line.split_whitespace();
        let major = words.next()?;
        let minor = words.next()?;
        let name = words.next()?.to_owned();
        let counters = words.map_while(|word| word.parse().ok()).collect();
        Some(BlockDevice { number: format!("{major}:{minor}"), name, counters })
    };
    read_or_empty("/proc/diskstats").lines().filter_map(parse).collect()
}

/// Returns the interfaces in a process's network namespace, except loopback.
pub fn interfaces(pid: i64) -> Vec<Interface> {
    parse_interfaces(&read_or_empty(format!("/proc/{pid}/net/dev")))
}

/// Returns the host's interfaces, except loopback.
pub fn own_interfaces() -> Vec<Interface> {
    parse_interfaces(&read_or_empty("/proc/self/net/dev"))
}

fn parse_interfaces(text: &str) -> Vec<Interface> {
    let parse = |line: &str| {
        let (name, numbers) = line.split_once(':')?;
        let numbers: Vec<u64> =
            numbers.split_whitespace().filter_map(|text| text.parse().ok()).collect();
        let from = |at: usize| numbers.get(at..at + 4)?.try_into().ok();
        Some(Interface { name: name.trim().to_owned(), received: from(0)?, sent: from(8)? })
    };
    text.lines().filter_map(parse).filter(|one| one.name != "lo").collect()
}

/// Returns the usage of the filesystem that contains `path`.
pub fn disk(path: &Path) -> Option<Disk> {
    let stat = or_log(rustix::fs::statvfs(path).map_err(Into::into), path)?;
    Some(Disk {
        capacity: stat.f_blocks * stat.f_frsize,
        available: stat.f_bavail * stat.f_frsize,
        used: stat.f_blocks.saturating_sub(stat.f_bfree) * stat.f_frsize,
        inodes: stat.f_files,
        inodes_free: stat.f_ffree,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_read_without_loopback() {
        let text = "Inter-|   Receive\n face |bytes\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  \
                    eth0: 10 2 3 4 0 0 0 0 50 6 7 8 0 0 0 0\n";
        let found = parse_interfaces(text);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].received, found[0].sent), ([10, 2, 3, 4], [50, 6, 7, 8]));
    }
}
