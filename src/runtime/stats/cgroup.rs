//! Reads a container's resource usage directly from its cgroup files.
//!
//! This is cheaper than a stats request to Docker, which reads the same files. The caller falls back to
//! the engine if they are unreadable (another cgroup namespace, or a remote engine).

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use crate::runtime::engine::Usage;
use crate::runtime::host_paths::CGROUP_ROOT;
use crate::stdx::os::optional_io::or_log;

/// cgroup v2 reports CPU time in microseconds.
const NANOS_PER_MICRO: u64 = 1000;

/// The cgroup directories of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cgroups {
    /// cgroup v1, with one hierarchy per controller.
    V1 {
        /// The directory in the `cpuacct` hierarchy.
        cpu: PathBuf,
        /// The directory in the `memory` hierarchy.
        memory: PathBuf,
        /// The directory in the `pids` hierarchy.
        pids: PathBuf,
    },
    /// cgroup v2, with one unified hierarchy.
    V2(PathBuf),
}

impl Cgroups {
    /// Returns the cgroups of a process.
    pub fn of(pid: i64) -> Option<Self> {
        let path = format!("/proc/{pid}/cgroup");
        let text = or_log(std::fs::read_to_string(&path), &path)?;
        Self::parse(&text, Path::new(CGROUP_ROOT))
    }

    /// Parses `/proc/PID/cgroup`. Returns `None` for a root cgroup, whose usage is the whole machine's.
    fn parse(text: &str, root: &Path) -> Option<Self> {
        let at = |dir: &str, path: &str| {
            (path.len() > 1 && !path.contains("..")).then(|| root.join(dir).join(&path[1..]))
        };

        let mut v1 = HashMap::new();
        let mut unified = None;
        for line in text.lines() {
            let mut parts = line.splitn(3, ':');
            let (Some(_), Some(names), Some(path)) = (parts.next(), parts.next(), parts.next())
            else {
                continue;
            };
            match names {
                "" => unified = at("", path),
                names => v1.extend(names.split(',').map(|name| (name, path))),
            }
        }

        let of = |name: &str| at(name, v1.get(name)?);
        match (of("cpuacct"), of("memory"), of("pids")) {
            (Some(cpu), Some(memory), Some(pids)) => Some(Self::V1 { cpu, memory, pids }),
            _ if v1.is_empty() => unified.map(Self::V2),
            _ => None,
        }
    }

    /// Returns the container's current usage, or `None` if its cgroup no longer exists.
    pub(crate) fn usage(&self) -> Option<Usage> {
        let (memory, cpu_nanos, used, pids, prefix) = match self {
            Self::V1 { cpu, memory, pids } => (
                memory,
                read_number(&cpu.join("cpuacct.usage"))?,
                read_number(&memory.join("memory.usage_in_bytes"))?,
                read_number(&pids.join("pids.current")),
                "total_",
            ),
            Self::V2(all) => {
                let cpu = read_key_values(&all.join("cpu.stat"))?;
                let micros = cpu.get("usage_usec").copied().unwrap_or(0);
                (
                    all,
                    micros * NANOS_PER_MICRO,
                    read_number(&all.join("memory.current"))?,
                    read_number(&all.join("pids.current")),
                    "",
                )
            }
        };

        let details = read_key_values(&memory.join("memory.stat"))?;
        let detail = |name: &str| details.get(&*format!("{prefix}{name}")).copied().unwrap_or(0);
        let anonymous = if prefix.is_empty() { "anon" } else { "rss" };
        Some(Usage {
            cpu_nanos,
            memory: used,
            working_set: used.saturating_sub(detail("inactive_file")),
            rss: detail(anonymous),
            page_faults: detail("pgfault"),
            major_page_faults: detail("pgmajfault"),
            pids: pids.unwrap_or(0),
        })
    }

    /// Returns the memory in use apart from the page cache, which the kernel can reclaim.
    pub(crate) fn unreclaimable_memory(&self) -> Option<u64> {
        let (dir, usage_file, prefix) = match self {
            Self::V1 { memory, .. } => (memory, "memory.usage_in_bytes", "total_"),
            Self::V2(all) => (all, "memory.current", ""),
        };
        let details = read_key_values(&dir.join("memory.stat"))?;
        let cache = ["active_file", "inactive_file", "slab_reclaimable"];
        let cache = cache.iter().filter_map(|name| details.get(&format!("{prefix}{name}")));
        Some(read_number(&dir.join(usage_file))?.saturating_sub(cache.sum()))
    }
}

pub(super) fn read_number(path: &Path) -> Option<u64> {
    or_log(std::fs::read_to_string(path), path)?.trim().parse().ok()
}

/// Parses a file of "name value" lines.
pub(super) fn read_key_values(path: &Path) -> Option<HashMap<String, u64>> {
    let text = or_log(std::fs::read_to_string(path), path)?;
    let line = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        Some((name.to_owned(), value.parse().ok()?))
    };
    Some(text.lines().filter_map(line).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v1_and_v2_cgroups_are_parsed_but_not_the_root() {
        let root = Path::new("/r");
        let v1 = "9:name=systemd:/\n8:pids:/docker/c\n4:memory:/docker/c\n\
                   2:cpu,cpuacct:/docker/c\n0::/\n";
        let groups = Cgroups::parse(v1, root).unwrap();
        let Cgroups::V1 { cpu, .. } = &groups else { panic!("{groups:?}") };
        assert_eq!(cpu, Path::new("/r/cpuacct/docker/c"));
        assert_eq!(
            Cgroups::parse("0::/system.slice/docker-c.scope\n", root),
            Some(Cgroups::V2("/r/system.slice/docker-c.scope".into()))
        );
        assert_eq!(Cgroups::parse("8:pids:/\n4:memory:/\n2:cpuacct:/\n0::/\n", root), None);
        assert_eq!(Cgroups::parse("0::/../x\n", root), None);
    }

    #[test]
    fn usage_is_read_from_cgroup_files() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("cpu.stat", "usage_usec 5\nuser_usec 3\n");
        write("memory.current", "100\n");
        write("memory.stat", "anon 40\ninactive_file 30\npgfault 7\npgmajfault 1\n");
        write("pids.current", "2\n");
        let usage = Cgroups::V2(dir.path().to_owned()).usage().unwrap();
        assert_eq!((usage.cpu_nanos, usage.memory, usage.working_set), (5000, 100, 70));
        assert_eq!((usage.rss, usage.page_faults, usage.pids), (40, 7, 2));
        assert_eq!(Cgroups::V2(dir.path().join("gone")).usage(), None);
    }
}
