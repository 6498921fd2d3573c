//! Pressure stall information (PSI): for how long tasks have waited for the CPU, memory or I/O.
//!
//! Nothing is reported where the kernel does not measure it. Containers and pods need cgroup v2.

use std::path::Path;

use serde::Serialize;
use serde_json::{Value, json};

use super::cgroup::Cgroups;
use crate::stdx::os::optional_io::or_log;

const MICROS_PER_SECOND: f64 = 1e6;

/// One line of a pressure file. The names are those of `/stats/summary`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Stall {
    /// The cumulative time in microseconds.
    total: u64,
    /// The percentage of the last 10, 60 and 300 seconds.
    avg10: f64,
    avg60: f64,
    avg300: f64,
}

impl Stall {
    pub(super) fn seconds(self) -> f64 {
        self.total as f64 / MICROS_PER_SECOND
    }

    /// Parses the line of `text` that looks like `KIND avg10=0.00 avg60=0.00 avg300=0.00 total=0`.
    fn parse(text: &str, kind: &str) -> Option<Self> {
        let line = text.lines().find_map(|line| line.strip_prefix(kind))?;
        let field = |name: &str| line.split(' ').find_map(|pair| pair.strip_prefix(name));

        Some(Self {
            total: field("total=")?.parse().ok()?,
            avg10: field("avg10=")?.parse().ok()?,
            avg60: field("avg60=")?.parse().ok()?,
            avg300: field("avg300=")?.parse().ok()?,
        })
    }
}

/// The pressure on one resource.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Pressure {
    /// The time in which at least one task waited.
    pub(super) some: Stall,
    /// The time in which all tasks waited.
    pub(super) full: Stall,
}

impl Pressure {
    fn read(path: &Path) -> Option<Self> {
        let text = or_log(std::fs::read_to_string(path), path)?;
        // Before Linux 5.13, the CPU has no such line.
        let full = Stall::parse(&text, "full").unwrap_or_default();
        Some(Self { some: Stall::parse(&text, "some")?, full })
    }
}

/// The pressure on each resource of the host or of a cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Pressures {
    pub(super) cpu: Option<Pressure>,
    pub(super) memory: Option<Pressure>,
    pub(super) io: Option<Pressure>,
}

impl Pressures {
    pub(super) fn of_host() -> Self {
        Self::read(Path::new("/proc/pressure"), "")
    }

    pub(super) fn of_cgroups(cgroups: Option<&Cgroups>) -> Self {
        match cgroups {
            Some(Cgroups::V2(dir)) => Self::of_directory(dir),
            _ => Self::default(),
        }
    }

    /// Reads the directory of a cgroup v2.
    pub(super) fn of_directory(dir: &Path) -> Self {
        Self::read(dir, ".pressure")
    }

    fn read(dir: &Path, suffix: &str) -> Self {
        let [cpu, memory, io] = ["cpu", "memory", "io"]
            .map(|resource| Pressure::read(&dir.join(format!("{resource}{suffix}"))));
        Self { cpu, memory, io }
    }

    /// Adds `psi` to the entry of a node, a pod or a container in `/stats/summary`.
    pub(super) fn add_to_summary(self, entry: &mut Value, now: &str) {
        for (resource, pressure) in [("cpu", self.cpu), ("memory", self.memory), ("io", self.io)] {
            if let Some(pressure) = pressure {
                entry[resource]["time"] = now.into();
                entry[resource]["psi"] = json!(pressure);
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a cgroup directory in which the CPU and I/O are measured, and memory is not.
    pub(in crate::runtime::stats) fn cgroup_under_pressure() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let some = "some avg10=1.50 avg60=0.25 avg300=0.00 total=2500000\n";
        let full = "full avg10=0.50 avg60=0.00 avg300=0.00 total=500000\n";

        std::fs::write(dir.path().join("cpu.pressure"), some).unwrap();
        std::fs::write(dir.path().join("io.pressure"), [some, full].concat()).unwrap();
        dir
    }

    #[test]
    fn the_summary_has_the_pressure_that_the_kernel_measures() {
        let dir = cgroup_under_pressure();
        let cgroups = Cgroups::V2(dir.path().to_owned());
        let mut entry = json!({"cpu": {"usageNanoCores": 7}, "memory": {}});
        Pressures::of_cgroups(Some(&cgroups)).add_to_summary(&mut entry, "now");

        let some = json!({"total": 2_500_000, "avg10": 1.5, "avg60": 0.25, "avg300": 0.0});
        assert_eq!(entry["cpu"]["psi"]["some"], some);
        assert_eq!(entry["cpu"]["psi"]["full"]["total"], 0);
        assert_eq!(entry["cpu"]["usageNanoCores"], 7);
        assert_eq!(entry["io"]["psi"]["full"]["total"], 500_000);
        assert_eq!(entry["memory"], json!({}));
    }
}
