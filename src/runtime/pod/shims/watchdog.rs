//! Ends a `runc create` that holds up the other containers of its shim.
//!
//! Before containerd 2.3.2, a shim holds one lock while runc creates a container, and needs that lock for
//! every start, signal and exec. runc then mounts the volumes, runs the hooks and reads the container's
//! `/etc/passwd`, within the container's limits. Each of these can hang. Docker never cancels the request, so
//! only the end of runc frees the shim. The container's program has not run at that point.

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use crate::stdx::tasks::blocking::spawn_blocking;

/// How long runc may take. It normally needs a tenth of a second.
pub(super) const CREATE_TIME_MAX: Duration = Duration::from_millis(1500);
/// Most starts have ended before the first search.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The kernel shortens a process's name to 15 bytes.
const SHIM_NAME: &str = "containerd-shim";

struct Process {
    pid: Pid,
    parent: i32,
    is_shim: bool,
}

/// The runtime that is creating a container.
struct Create {
    runtime: Pid,
    /// `runc init` and the hooks. The shim also waits for those that have runc's output open.
    children: Vec<Pid>,
}

/// Returns once it has killed the runtime that creates the container `id`, and never otherwise.
/// `on_sighting` is called whenever that runtime is found, and returns how long it may take.
pub(super) async fn end_stuck_create(id: &str, on_sighting: impl Fn() -> Duration) {
    let mut first_seen = None;
    loop {
        sleep(SEARCH_INTERVAL).await;
        let wanted = id.to_owned();
        let Ok(Some(create)) = spawn_blocking(move || find_create(&wanted)).await else { continue };

        // A start that only waits for the lock has no runtime yet, so it is never blamed.
        let age = first_seen.get_or_insert_with(Instant::now).elapsed();
        if age < on_sighting() {
            continue;
        }

        // If the runtime has just finished, its child is the container, and must live. Nothing may be
        // awaited from here on, or the caller could take the start's error for the container's own.
        if kill_process(create.runtime, Signal::KILL).is_ok() {
            for child in create.children {
                kill_process(child, Signal::KILL).ok();
            }
            tracing::warn!(container = %id, "ended a container's start that held up its shim");
            return;
        }
    }
}

fn find_create(id: &str) -> Option<Create> {
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let processes: Vec<Process> = pids.filter_map(read_process).collect();

    for shim in processes.iter().filter(|process| process.is_shim) {
        let Ok(cgroup) = read_file(shim.pid, "cgroup") else { continue };

        // The children in other cgroups are containers. Their command lines are not read, because that blocks
        // while a process waits for a page of a hanging file.
        let runtime = children_of(shim.pid, &processes).find(|child| {
            read_file(*child, "cgroup").is_ok_and(|own| own == cgroup)
                && read_file(*child, "cmdline").is_ok_and(|line| creates(&line, id))
        });
        if let Some(runtime) = runtime {
            return Some(Create { runtime, children: children_of(runtime, &processes).collect() });
        }
    }
    None
}

fn children_of(parent: Pid, processes: &[Process]) -> impl Iterator<Item = Pid> {
    let parent = parent.as_raw_nonzero().get();
    processes.iter().filter(move |process| process.parent == parent).map(|child| child.pid)
}

fn read_file(pid: Pid, name: &str) -> std::io::Result<Vec<u8>> {
    fs::read(format!("/proc/{}/{name}", pid.as_raw_nonzero()))
}

fn read_process(pid: Pid) -> Option<Process> {
    let stat = read_file(pid, "stat").ok()?;
    let stat = String::from_utf8_lossy(&stat);

    // The line is `PID (NAME) STATE PARENT ...`, and the name may contain any character.
    let (start, fields) = stat.rsplit_once(") ")?;
    let (_, name) = start.split_once(" (")?;
    let parent = fields.split(' ').nth(1)?.parse().ok()?;
    Some(Process { pid, parent, is_shim: name == SHIM_NAME })
}

/// Whether a command line is that of `RUNTIME ... create ... ID`.
fn creates(command_line: &[u8], id: &str) -> bool {
    let mut arguments = command_line.split(|byte| *byte == 0).filter(|text| !text.is_empty());
    arguments.next_back() == Some(id.as_bytes()) && arguments.any(|text| text == b"create")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_creation_of_that_container_matches() {
        for (line, expected) in [
            ("runc --root /run create --bundle /b/abc --pid-file /b/abc/init.pid abc ", true),
            ("runc --root /run create --bundle /b/abc abd ", false),
            ("runc --root /run exec --process /b/abc/process abc ", false),
            ("", false),
        ] {
            assert_eq!(creates(line.replace(' ', "\0").as_bytes(), "abc"), expected, "{line}");
        }
    }

    #[test]
    fn a_process_has_its_parent() {
        let own = read_process(rustix::process::getpid()).unwrap();
        assert_eq!(own.parent.unsigned_abs(), std::os::unix::process::parent_id());
        assert!(!own.is_shim);
    }
}
