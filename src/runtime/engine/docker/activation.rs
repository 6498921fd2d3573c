//! Keeps the kubelet from restarting a Docker daemon that an administrator has stopped.
//!
//! After `systemctl stop docker`, systemd still listens on Docker's socket and starts the daemon on the next
//! connection, even one made while the daemon was shutting down. The daemon closes its copy of the listening
//! socket as soon as it is told to stop, so connections are made only while it holds that copy.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::{EngineError, Result};
use crate::stdx::os::optional_io::or_log;
use crate::stdx::tasks::blocking::spawn_blocking;

const PROC: &str = "/proc";
const SYSTEMD_PID: &str = "1";
/// The `Flags` column of a listening socket in `/proc/net/unix`.
const LISTENING_FLAGS: &str = "00010000";

/// The processes that have Docker's listening socket open.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SocketHolders {
    /// systemd does not hold the socket, so connecting cannot start the Docker daemon.
    WithoutSystemd,
    OnlySystemd,
    /// systemd and the Docker daemon both hold the socket. The daemon's `descriptor` in `/proc` is a
    /// symlink to `target`.
    SystemdAndDaemon {
        descriptor: PathBuf,
        target: PathBuf,
    },
}

/// Tracks whether a connection to Docker's socket would start the daemon.
#[derive(Default)]
pub(super) struct SocketActivation {
    /// The processes holding Docker's socket; `None` until the daemon has been seen to share it with
    /// systemd.
    holders: Mutex<Option<SocketHolders>>,
}

impl SocketActivation {
    /// Detects socket activation. Call it when the daemon has just answered a request.
    pub(super) async fn detect(&self, socket: &str) {
        let holders = scan_holders(socket).await;
        if matches!(holders, SocketHolders::SystemdAndDaemon { .. }) {
            *self.holders.lock() = Some(holders);
        }
    }

    /// Fails if the daemon is stopped or stopping, and a connection would start it again.
    pub(super) async fn check_daemon_is_listening(&self, socket: &str) -> Result<()> {
        match &*self.holders.lock() {
            None => return Ok(()),
            Some(SocketHolders::SystemdAndDaemon { descriptor, target })
                if fs::read_link(descriptor).is_ok_and(|found| found == *target) =>
            {
                return Ok(());
            }
            Some(_) => {}
        }

        let holders = scan_holders(socket).await;
        let is_stopped = holders == SocketHolders::OnlySystemd;
        *self.holders.lock() = Some(holders);
        if is_stopped {
            let text = "Docker is stopped: start it with `systemctl start docker`";
            return Err(EngineError::Unreachable(text.to_owned()));
        }
        Ok(())
    }
}

async fn scan_holders(socket: &str) -> SocketHolders {
    let socket = PathBuf::from(socket);
    let scan = spawn_blocking(move || find_holders(Path::new(PROC), &socket));
    scan.await.unwrap_or(SocketHolders::WithoutSystemd)
}

fn find_holders(proc: &Path, socket: &Path) -> SocketHolders {
    let target = listening_socket_link(proc, socket);
    let Some(target) = target.filter(|link| find_descriptor(proc, SYSTEMD_PID, link).is_some())
    else {
        return SocketHolders::WithoutSystemd;
    };

    let pid_file = socket.with_file_name("docker.pid");
    let pid = or_log(fs::read_to_string(&pid_file), &pid_file);
    match pid.and_then(|pid| find_descriptor(proc, pid.trim(), &target)) {
        Some(descriptor) => SocketHolders::SystemdAndDaemon { descriptor, target },
        None => SocketHolders::OnlySystemd,
    }
}

/// Returns the `socket:[INODE]` that the descriptors of the listening socket link to.
fn listening_socket_link(proc: &Path, socket: &Path) -> Option<PathBuf> {
    let socket = socket.canonicalize().ok()?;
    let table = fs::read(proc.join(SYSTEMD_PID).join("net/unix")).ok()?;
    String::from_utf8_lossy(&table).lines().find_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, _, _, LISTENING_FLAGS, _, _, inode, path] = columns[..] else { return None };
        let path = Path::new(path);
        let is_same = path.file_name() == socket.file_name() && path.canonicalize().ok()? == socket;
        is_same.then(|| PathBuf::from(format!("socket:[{inode}]")))
    })
}

fn find_descriptor(proc: &Path, pid: &str, target: &Path) -> Option<PathBuf> {
    let descriptors = fs::read_dir(proc.join(pid).join("fd")).ok()?;
    let mut paths = descriptors.flatten().map(|entry| entry.path());
    paths.find(|path| fs::read_link(path).is_ok_and(|found| found == target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_that_closed_the_listening_socket_counts_as_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let (proc, socket) = (dir.path().join("proc"), dir.path().join("docker.sock"));
        for path in ["1/net", "1/fd", "70/fd"] {
            fs::create_dir_all(proc.join(path)).unwrap();
        }
        fs::write(&socket, "").unwrap();
        fs::write(dir.path().join("docker.pid"), "70").unwrap();
        let path = socket.display();
        let table = format!("0: 3 0 00000000 1 03 41 {path}\n0: 2 0 00010000 1 01 42 {path}\n");
        fs::write(proc.join("1/net/unix"), table).unwrap();
        let (descriptor, target) = (proc.join("70/fd/4"), PathBuf::from("socket:[42]"));
        std::os::unix::fs::symlink(&target, &descriptor).unwrap();
        assert_eq!(find_holders(&proc, &socket), SocketHolders::WithoutSystemd);
        std::os::unix::fs::symlink(&target, proc.join("1/fd/9")).unwrap();
        let shared = SocketHolders::SystemdAndDaemon { descriptor: descriptor.clone(), target };
        assert_eq!(find_holders(&proc, &socket), shared);
        fs::remove_file(descriptor).unwrap();
        assert_eq!(find_holders(&proc, &socket), SocketHolders::OnlySystemd);
    }
}
