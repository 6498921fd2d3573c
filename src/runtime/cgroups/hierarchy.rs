//! The names and directories of one node's cgroups, for cgroup v1 and v2 and both of Docker's drivers.
//!
//! A cgroup is named by its path below the node's root, such as `["burstable", "pod1234"]`.

use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::limits::{CgroupLimits, Version};
use super::systemd;
use crate::runtime::host_paths::CGROUP_ROOT;
use crate::runtime::stats::cgroup::Cgroups;
use crate::stdx::os::optional_io::or_log;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The environment variable that names the parent of the node's root cgroup, for nested hosts with the
/// cgroupfs driver.
const PARENT_VARIABLE: &str = "CLUSTERD_CGROUP_ROOT";
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// The paths of the cgroups that hold Guaranteed, Burstable and BestEffort pods.
pub(super) const QOS_PATHS: [&[&str]; 3] = [&[], &["burstable"], &["besteffort"]];

/// The cgroup driver: cgroupfs or systemd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Driver {
    Cgroupfs,
    Systemd,
}

/// The cgroup hierarchy of one node.
#[derive(Clone, Debug)]
pub(super) struct Hierarchy {
    root: String,
    version: Version,
    pub driver: Driver,
}

/// Returns the name of a node's root cgroup. It depends on the identity of the node's directory, so that
/// several nodes, or a node and another kubelet, can share a machine.
pub(super) fn root_name(node_dir: &Path) -> String {
    let (device, inode) = node_dir.metadata().map_or((0, 0), |dir| (dir.dev(), dir.ino()));
    format!("kubepods_{:08x}", crc32fast::hash(format!("{device}:{inode}").as_bytes()))
}

impl Hierarchy {
    /// Creates a handle to the cgroup hierarchy. Fails if no cgroup file system is mounted. Does blocking
    /// I/O.
    pub(super) fn new(root: &str, driver: Driver) -> anyhow::Result<Self> {
        let exists = |file: &str| Path::new(CGROUP_ROOT).join(file).exists();
        let version = match (exists("cgroup.controllers"), exists("cpu/cgroup.procs")) {
            (true, _) => Version::V2,
            (false, true) => Version::V1,
            (false, false) => anyhow::bail!("no cgroup file system is mounted at {CGROUP_ROOT}"),
        };

        let parent = std::env::var(PARENT_VARIABLE).unwrap_or_default();
        let root = match (driver, parent.trim_matches('/')) {
            (_, "") => root.to_owned(),
            (Driver::Cgroupfs, parent) => format!("{parent}/{root}"),
            (Driver::Systemd, _) => anyhow::bail!("{PARENT_VARIABLE} needs the cgroupfs driver"),
        };
        Ok(Self { root, version, driver })
    }

    /// Returns the existing cgroup hierarchies with this root name, for both cgroup drivers. Does
    /// blocking I/O.
    pub(super) fn existing(root: &str) -> Vec<Self> {
        let all = [Driver::Cgroupfs, Driver::Systemd].map(|driver| Self::new(root, driver));
        all.into_iter().flatten().filter(|one| !one.directories(&[]).is_empty()).collect()
    }

    fn slice_name(&self, path: &[&str]) -> String {
        // In a systemd slice name, a dash separates the hierarchy levels.
        let levels = path.iter().map(|name| format!("-{}", name.replace('-', "_")));
        format!("{}{}.slice", self.root, levels.collect::<String>())
    }

    /// Returns a cgroup's directory relative to a mount point.
    fn relative_dir(&self, path: &[&str]) -> PathBuf {
        match self.driver {
            Driver::Cgroupfs => [self.root.as_str()].iter().chain(path).collect(),
            Driver::Systemd => (0..=path.len()).map(|end| self.slice_name(&path[..end])).collect(),
        }
    }

    /// Returns the cgroup that Docker gives a container of this pod, relative to a mount point.
    pub(super) fn container_cgroup(&self, pod: &[&str], id: &str) -> PathBuf {
        match self.driver {
            Driver::Cgroupfs => self.relative_dir(pod).join(id),
            Driver::Systemd => self.relative_dir(pod).join(format!("docker-{id}.scope")),
        }
    }

    pub(super) fn controller_dir(&self, controller: &str, path: &[&str]) -> PathBuf {
        let controller = if self.version == Version::V1 { controller } else { "" };
        Path::new(CGROUP_ROOT).join(controller).join(self.relative_dir(path))
    }

    /// Returns the value of Docker's `CgroupParent` for containers in this cgroup.
    pub(super) fn engine_parent(&self, path: &[&str]) -> String {
        match self.driver {
            Driver::Cgroupfs => format!("/{}", self.relative_dir(path).display()),
            Driver::Systemd => self.slice_name(path),
        }
    }

    /// Returns the directories from which a cgroup's usage is read.
    pub(super) fn usage_directories(&self, path: &[&str]) -> Cgroups {
        let dir = |controller| self.controller_dir(controller, path);
        match self.version {
            Version::V1 => {
                Cgroups::V1 { cpu: dir("cpuacct"), memory: dir("memory"), pids: dir("pids") }
            }
            Version::V2 => Cgroups::V2(dir("")),
        }
    }

    /// Returns a cgroup's existing directories. With cgroup v1, the OCI runtime creates one for every
    /// controller.
    pub(super) fn directories(&self, path: &[&str]) -> Vec<PathBuf> {
        let mounts = match self.version {
            Version::V1 => subdirectories(Path::new(CGROUP_ROOT)),
            Version::V2 => vec![CGROUP_ROOT.into()],
        };
        let relative = self.relative_dir(path);
        mounts.iter().map(|mount| mount.join(&relative)).filter(|dir| dir.is_dir()).collect()
    }

    /// Returns the parent QoS cgroup's path and the pod uid of each existing pod cgroup.
    pub(super) fn pods(&self) -> Vec<(&'static [&'static str], String)> {
        let mut pods = Vec::new();
        for qos in QOS_PATHS {
            for dir in self.directories(qos).iter().flat_map(|dir| subdirectories(dir)) {
                let name = dir.file_name().unwrap_or_default().to_string_lossy();
                pods.extend(self.parse_pod_uid(&name).map(|uid| (qos, uid)));
            }
        }

        pods.sort();
        pods.dedup();
        pods
    }

    fn parse_pod_uid(&self, directory: &str) -> Option<String> {
        match self.driver {
            Driver::Cgroupfs => directory.strip_prefix("pod").map(str::to_owned),
            Driver::Systemd => {
                let (_, name) = directory.strip_suffix(".slice")?.rsplit_once('-')?;
                Some(name.strip_prefix("pod")?.replace('_', "-"))
            }
        }
    }

    /// Creates a cgroup if it is missing, and sets its limits.
    pub(super) async fn apply(&self, path: &[&str], limits: &CgroupLimits) -> anyhow::Result<()> {
        if self.driver == Driver::Systemd {
            let name = self.slice_name(path);
            return systemd::apply_slice(&name, limits, self.version).await.context(name);
        }

        let files = limits.files(self.version).map(|(file, value)| {
            let controller = file.split('.').next().unwrap_or_default();
            (self.controller_dir(controller, path), file, value)
        });

        let version = self.version;
        let write = move || {
            files.iter().try_for_each(|(dir, file, value)| {
                match create_cgroup(dir, version).and_then(|()| write_file(&dir.join(file), value))
                {
                    // The file is missing if the kernel lacks its cgroup controller.
                    Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                    result => result.with_context(|| format!("{}", dir.join(file).display())),
                }
            })
        };
        spawn_blocking(write).await?
    }

    /// Removes a cgroup and those below it. The caller must have stopped their containers.
    pub(super) async fn remove(&self, path: &[&str]) -> anyhow::Result<()> {
        if self.driver == Driver::Systemd {
            systemd::stop_slice(&self.slice_name(path)).await?;
        }

        let hierarchy = self.clone();
        let path: Vec<String> = path.iter().map(|name| (*name).to_owned()).collect();
        let remove = move || {
            let path: Vec<&str> = path.iter().map(String::as_str).collect();
            hierarchy.directories(&path).iter().try_for_each(|dir| {
                remove_cgroup(dir).with_context(|| format!("cannot remove {}", dir.display()))
            })
        };
        spawn_blocking(remove).await?
    }
}

/// Lists the directories in `dir`, without symlinks.
fn subdirectories(dir: &Path) -> Vec<PathBuf> {
    let entries = or_log(std::fs::read_dir(dir), dir).into_iter().flatten().flatten();
    let is_dir = |entry: &std::fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    entries.filter(is_dir).map(|entry| entry.path()).collect()
}

/// Writes to an existing cgroup file.
pub(super) fn write_file(path: &Path, value: &str) -> io::Result<()> {
    std::fs::File::options().write(true).open(path)?.write_all(value.as_bytes())
}

fn create_cgroup(dir: &Path, version: Version) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }

    // With cgroup v1, a directory directly below the mount point is a controller's file system.
    let parent =
        dir.parent().filter(|parent| version == Version::V2 || *parent != Path::new(CGROUP_ROOT));
    create_cgroup(parent.ok_or(ErrorKind::NotFound)?, version)?;
    match std::fs::create_dir(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        result => result?,
    }

    if version == Version::V2 {
        // A cgroup has the files of only those controllers that its parent enables.
        let control = dir.with_file_name("cgroup.subtree_control");
        for controller in CONTROLLERS {
            match write_file(&control, &format!("+{controller}")) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => result?,
            }
        }
    }
    Ok(())
}

fn remove_cgroup(dir: &Path) -> io::Result<()> {
    subdirectories(dir).iter().try_for_each(|child| remove_cgroup(child))?;
    match std::fs::remove_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_driver_has_its_own_names() {
        let path = ["burstable", "pod12-34"];
        let hierarchy = |driver, version| Hierarchy { root: "kubepods_a".into(), version, driver };
        let cgroupfs = hierarchy(Driver::Cgroupfs, Version::V1);
        assert_eq!(cgroupfs.engine_parent(&path), "/kubepods_a/burstable/pod12-34");
        let memory = Path::new("/sys/fs/cgroup/memory/kubepods_a/burstable/pod12-34");
        assert_eq!(cgroupfs.controller_dir("memory", &path), memory);
        assert_eq!(cgroupfs.parse_pod_uid("pod12-34").as_deref(), Some("12-34"));
        let systemd = hierarchy(Driver::Systemd, Version::V2);
        let slice = "kubepods_a-burstable-pod12_34.slice";
        assert_eq!(systemd.engine_parent(&path), slice);
        let parent = Path::new("/sys/fs/cgroup/kubepods_a.slice/kubepods_a-burstable.slice");
        assert_eq!(systemd.controller_dir("memory", &path), parent.join(slice));
        assert_eq!(systemd.parse_pod_uid(slice).as_deref(), Some("12-34"));
        assert_eq!(systemd.parse_pod_uid("kubepods_a-burstable.slice"), None);
    }

    #[test]
    fn nodes_on_one_machine_have_different_roots() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert_ne!(root_name(one.path()), root_name(other.path()));
        assert_eq!(root_name(one.path()), root_name(&one.path().join(".")));
    }
}
