//! Reads the cgroup counters that only `/metrics/cadvisor` reports: CPU throttling, page cache, swap, OOM
//! kills, disk I/O and pressure. A counter is missing if the kernel or the cgroup does not provide it.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use super::cgroup::{Cgroups, read_key_values, read_number};
use super::pressure::Pressures;
use crate::runtime::host_paths::CGROUP_ROOT;
use crate::stdx::os::optional_io::read_or_empty;

const MICROS_PER_SECOND: f64 = 1e6;
const NANOS_PER_SECOND: f64 = 1e9;

/// The cgroup directories of one container.
#[derive(Clone, Debug)]
pub(super) enum DetailCgroups {
    V1 { cpu: Option<PathBuf>, memory: PathBuf, blkio: Option<PathBuf> },
    V2(PathBuf),
}

/// A container's I/O on one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct DeviceIo {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
}

/// The counters of a container with a CPU limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Throttling {
    pub(super) quota_micros: u64,
    pub(super) period_micros: u64,
    pub(super) periods: u64,
    pub(super) throttled_periods: u64,
    pub(super) throttled_seconds: f64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Details {
    pub(super) throttling: Option<Throttling>,
    pub(super) cache: Option<u64>,
    pub(super) swap: Option<u64>,
    pub(super) oom_kills: Option<u64>,
    /// By device number, such as "8:0".
    pub(super) io: BTreeMap<String, DeviceIo>,
    pub(super) pressures: Pressures,
}

impl DetailCgroups {
    /// Completes `known`, the cgroups of a process.
    pub(super) fn new(pid: i64, known: &Cgroups) -> Self {
        let memory = match known {
            Cgroups::V2(all) => return Self::V2(all.clone()),
            Cgroups::V1 { memory, .. } => memory.clone(),
        };

        let text = read_or_empty(format!("/proc/{pid}/cgroup"));
        let find = |controller: &str| {
            text.lines().find_map(|line| {
                let (names, path) = line.split_once(':')?.1.split_once(":/")?;
                let is_match = names.split(',').any(|name| name == controller) && !path.is_empty();
                is_match.then(|| Path::new(CGROUP_ROOT).join(controller).join(path))
            })
        };
        Self::V1 { cpu: find("cpu"), memory, blkio: find("blkio") }
    }

    pub(super) fn read(&self) -> Details {
        match self {
            Self::V1 { cpu, memory, blkio } => {
                let stat = read_key_values(&memory.join("memory.stat")).unwrap_or_default();
                Details {
                    throttling: cpu.as_deref().and_then(read_v1_throttling),
                    cache: stat.get("total_cache").copied(),
                    swap: stat.get("total_swap").copied(),
                    oom_kills: read_key(&memory.join("memory.oom_control"), "oom_kill"),
                    io: blkio.as_deref().map(read_v1_io).unwrap_or_default(),
                    pressures: Pressures::default(),
                }
            }
            Self::V2(all) => Details {
                throttling: read_v2_throttling(all),
                cache: read_key(&all.join("memory.stat"), "file"),
                swap: read_number(&all.join("memory.swap.current")),
                oom_kills: read_key(&all.join("memory.events"), "oom_kill"),
                io: read_v2_io(all),
                pressures: Pressures::of_directory(all),
            },
        }
    }
}

fn read_key(path: &Path, key: &str) -> Option<u64> {
    read_key_values(path)?.get(key).copied()
}

fn read_v1_throttling(dir: &Path) -> Option<Throttling> {
    // Without a limit the quota is -1, which does not parse.
    let quota_micros = read_number(&dir.join("cpu.cfs_quota_us"))?;
    let stat = read_key_values(&dir.join("cpu.stat"))?;
    Some(Throttling {
        quota_micros,
        period_micros: read_number(&dir.join("cpu.cfs_period_us"))?,
        periods: *stat.get("nr_periods")?,
        throttled_periods: *stat.get("nr_throttled")?,
        throttled_seconds: *stat.get("throttled_time")? as f64 / NANOS_PER_SECOND,
    })
}

fn read_v2_throttling(dir: &Path) -> Option<Throttling> {
    let limit = read_or_empty(dir.join("cpu.max"));
    let (quota, period) = limit.trim().split_once(' ')?;
    // Without a limit the quota is "max".
    let quota_micros = quota.parse().ok()?;
    let stat = read_key_values(&dir.join("cpu.stat"))?;
    Some(Throttling {
        quota_micros,
        period_micros: period.parse().ok()?,
        periods: *stat.get("nr_periods")?,
        throttled_periods: *stat.get("nr_throttled")?,
        throttled_seconds: *stat.get("throttled_usec")? as f64 / MICROS_PER_SECOND,
    })
}

/// Reads lines such as "8:0 Read 4096".
fn read_v1_io(dir: &Path) -> BTreeMap<String, DeviceIo> {
    let mut devices = BTreeMap::<String, DeviceIo>::new();
    for (file, is_bytes) in [("io_serviced", false), ("io_service_bytes", true)] {
        for line in read_or_empty(dir.join(format!("blkio.throttle.{file}"))).lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [device, direction, count] = words[..] else { continue };

            let io = devices.entry(device.to_owned()).or_default();
            let counter = match (direction, is_bytes) {
                ("Read", false) => &mut io.reads,
                ("Write", false) => &mut io.writes,
                ("Read", true) => &mut io.read_bytes,
                ("Write", true) => &mut io.written_bytes,
                _ => continue,
            };
            *counter = count.parse().unwrap_or(0);
        }
    }

    devices.retain(|_, io| *io != DeviceIo::default());
    devices
}

/// Reads lines such as "8:0 rbytes=4096 wbytes=0 rios=1 wios=0".
fn read_v2_io(dir: &Path) -> BTreeMap<String, DeviceIo> {
    let parse = |line: &str| {
        let (device, rest) = line.split_once(' ')?;
        let counts: HashMap<_, _> =
            rest.split(' ').filter_map(|pair| pair.split_once('=')).collect();
        let count = |name: &str| counts.get(name)?.parse::<u64>().ok();
        let io = DeviceIo {
            reads: count("rios")?,
            writes: count("wios")?,
            read_bytes: count("rbytes")?,
            written_bytes: count("wbytes")?,
        };
        Some((device.to_owned(), io))
    };
    read_or_empty(dir.join("io.stat")).lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(name, text)| std::fs::write(dir.path().join(name), text).unwrap());
        dir
    }

    #[test]
    fn both_cgroup_versions_give_the_same_details() {
        let v1 = directory_with(&[
            ("cpu.cfs_quota_us", "50000\n"),
            ("cpu.cfs_period_us", "100000\n"),
            ("cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_time 1500000000\n"),
            ("memory.stat", "total_cache 30\ntotal_swap 5\n"),
            ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            ("blkio.throttle.io_serviced", "8:0 Read 1\n8:0 Write 2\n7:0 Read 0\nTotal 3\n"),
            ("blkio.throttle.io_service_bytes", "8:0 Read 10\n8:0 Write 20\n8:0 Total 30\n"),
        ]);
        let v2 = directory_with(&[
            ("cpu.max", "50000 100000\n"),
            ("cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_usec 1500000\n"),
            ("memory.stat", "anon 1\nfile 30\n"),
            ("memory.swap.current", "5\n"),
            ("memory.events", "oom 3\noom_kill 2\n"),
            ("io.stat", "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n7:0 \n"),
        ]);
        let io = DeviceIo { reads: 1, writes: 2, read_bytes: 10, written_bytes: 20 };
        let expected = Details {
            throttling: Some(Throttling {
                quota_micros: 50_000,
                period_micros: 100_000,
                periods: 9,
                throttled_periods: 4,
                throttled_seconds: 1.5,
            }),
            cache: Some(30),
            swap: Some(5),
            oom_kills: Some(2),
            io: [("8:0".to_owned(), io)].into(),
            pressures: Pressures::default(),
        };
        let dir = || v1.path().to_owned();
        let cgroups = DetailCgroups::V1 { cpu: Some(dir()), memory: dir(), blkio: Some(dir()) };
        assert_eq!(cgroups.read(), expected);
        assert_eq!(DetailCgroups::V2(v2.path().to_owned()).read(), expected);
        std::fs::write(v2.path().join("cpu.max"), "max 100000\n").unwrap();
        assert_eq!(read_v2_throttling(v2.path()), None);
    }
}
