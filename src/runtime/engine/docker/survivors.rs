//! Kills the processes of a container that Docker reports as exited.
//!
//! When a shim dies, containerd has five seconds to kill its containers, and then reports their exit whether
//! or not that worked. With many containers on one shim, or on a busy host, some keep running. A replacement
//! would then share its volumes with the original.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::stdx::os::optional_io::or_log;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The mount points of cgroup v2, and of the v1 controller that Docker cannot run without.
const MOUNT_POINTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/devices"];
const ROUND_INTERVAL: Duration = Duration::from_millis(20);
/// A process that outlasts these rounds is blocked in the kernel, and dies before it runs its own code again.
const ROUNDS_MAX: usize = 100;

/// Kills what is left in a container's cgroup, and waits for its exit. `parent` is Docker's `CgroupParent`.
pub(super) async fn kill(parent: &str, id: &str) {
    let Some(cgroup) = cgroup_path(parent, id) else { return };
    let mut directories = MOUNT_POINTS.iter().map(|mount| Path::new(mount).join(&cgroup));
    let Some(directory) = directories.find(|directory| directory.exists()) else { return };

    // Later rounds catch the processes that were being forked.
    for round in 0..ROUNDS_MAX {
        let directory = directory.clone();
        let killed = spawn_blocking(move || kill_processes(&directory)).await;
        if killed.unwrap_or(0) == 0 {
            return;
        }

        if round == 0 {
            tracing::warn!(container = %id, "killed a container that had lost its shim");
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Returns a container's cgroup relative to a mount point, or `None` if the kubelet did not choose it.
fn cgroup_path(parent: &str, id: &str) -> Option<PathBuf> {
    if id.is_empty() {
        return None;
    }
    let Some(slice) = parent.strip_suffix(".slice") else {
        return Some(Path::new(parent.strip_prefix('/')?).join(id));
    };

    // systemd puts the slice `a-b` in the slice `a`.
    let ancestors = slice.match_indices('-').map(|(end, _)| format!("{}.slice", &slice[..end]));
    Some(ancestors.chain([parent.to_owned(), format!("docker-{id}.scope")]).collect())
}

/// Returns the number of processes that the cgroup had.
fn kill_processes(cgroup: &Path) -> usize {
    let processes = list_processes(cgroup);
    for process in &processes {
        // The process may have exited since it was listed.
        kill_process(*process, Signal::KILL).ok();
    }
    processes.len()
}

/// Lists the processes of a cgroup and of those below it.
fn list_processes(cgroup: &Path) -> Vec<Pid> {
    let file = cgroup.join("cgroup.procs");
    let text = or_log(fs::read_to_string(&file), &file).unwrap_or_default();
    // A process of another PID namespace is listed as 0, which is no `Pid`.
    let mut processes: Vec<Pid> =
        text.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect();

    for entry in or_log(fs::read_dir(cgroup), cgroup).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            processes.extend(list_processes(&entry.path()));
        }
    }
    processes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cgroup_is_the_containers_own_with_either_driver() {
        for (parent, id, expected) in [
            ("/pods/pod-1", "c", Some("pods/pod-1/c")),
            ("a-b-p_1.slice", "c", Some("a.slice/a-b.slice/a-b-p_1.slice/docker-c.scope")),
            ("", "c", None),
            ("/pods/pod-1", "", None),
        ] {
            assert_eq!(cgroup_path(parent, id), expected.map(PathBuf::from), "{parent}");
        }
    }

    #[test]
    fn nested_cgroups_are_listed_without_foreign_processes() {
        let cgroup = tempfile::tempdir().unwrap();
        fs::create_dir(cgroup.path().join("nested")).unwrap();
        fs::write(cgroup.path().join("cgroup.procs"), "7\n0\n").unwrap();
        fs::write(cgroup.path().join("nested/cgroup.procs"), "8\n").unwrap();

        assert_eq!(list_processes(cgroup.path()), [7, 8].map(|pid| Pid::from_raw(pid).unwrap()));
    }
}
