//! Pauses the processes of pods with the freezer of cgroup version 1 or 2.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{getpriority_process, setpriority_process};

use super::tree::At;

const V1_STATE: &str = "freezer.state";
const V2_REQUEST: &str = "cgroup.freeze";
const V2_EVENTS: &str = "cgroup.events";

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Frozen pods wait for the worker, so it must not have its usual low priority.
const NICENESS_IN_PAUSE: i32 = -10;

/// Locked while a freeze is requested.
static MAY_FREEZE: Mutex<bool> = Mutex::new(true);

/// Gives this thread, and those that it starts, a high priority until this is dropped.
pub(crate) struct Urgency {
    niceness: i32,
}

impl Urgency {
    pub(crate) fn raise() -> io::Result<Self> {
        let niceness = getpriority_process(None)?;

        // Without the privilege, the work only takes longer.
        let _ = setpriority_process(None, NICENESS_IN_PAUSE);
        Ok(Self { niceness })
    }
}

impl Drop for Urgency {
    fn drop(&mut self) {
        let _ = setpriority_process(None, self.niceness);
    }
}

/// Frozen cgroups. They are thawed when this is dropped or its time limit ends, whichever comes first.
pub(crate) struct Pause {
    cgroups: Vec<PathBuf>,
    started: Instant,
    limit: Duration,
    _urgency: Option<Urgency>,
    stop_watchdog: mpsc::Sender<()>,
    watchdog: Option<JoinHandle<()>>,
    /// They keep two jobs from ending each other's pause.
    _locks: Vec<File>,
}

impl Pause {
    /// Waits for any other job's pause, and then until all processes have stopped. Cgroups that no longer
    /// exist are ignored.
    pub(crate) fn begin(cgroups: &[PathBuf], limit: Duration) -> io::Result<Self> {
        // One order for all jobs rules out a deadlock.
        let mut cgroups = cgroups.to_vec();
        cgroups.sort_unstable();
        cgroups.dedup();
        let locks = lock(&cgroups)?;

        let urgency = (!cgroups.is_empty()).then(Urgency::raise).transpose()?;

        let started = Instant::now();
        let (stop_watchdog, stopped) = mpsc::channel();
        let watched = cgroups.clone();
        let watchdog = thread::Builder::new().name("thaw".to_owned()).spawn(move || {
            // The job's own thread may hang on a disk.
            if stopped.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                thaw_all(&watched);
            }
        })?;

        let watchdog = Some(watchdog);
        let pause = Self {
            cgroups,
            started,
            limit,
            _urgency: urgency,
            stop_watchdog,
            watchdog,
            _locks: locks,
        };
        pause.freeze()?;
        Ok(pause)
    }

    fn freeze(&self) -> io::Result<()> {
        loop {
            // Version 1 can miss a process that is forking, unless the request is repeated.
            freeze_all(&self.cgroups)?;

            // This comes first, because the watchdog ends no freeze that was requested after the limit.
            if self.is_overdue() {
                let text = format!(
                    "the pod's processes did not pause within {:?}; one may be waiting for a slow \
                     disk or a network file system",
                    self.limit
                );
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }

            if self.holds()? {
                return Ok(());
            }

            #[allow(clippy::disallowed_methods)] // Version 1 has no event to wait for.
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether all cgroups are still frozen. The time limit and [`thaw`] end a pause early.
    pub(crate) fn holds(&self) -> io::Result<bool> {
        for cgroup in &self.cgroups {
            if unless_removed(is_frozen(cgroup)).at("read the state of", cgroup)? == Some(false) {
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// For how long pods have been paused.
    pub(crate) fn elapsed(&self) -> Duration {
        if self.cgroups.is_empty() { Duration::ZERO } else { self.started.elapsed() }
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.elapsed() >= self.limit
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        thaw_all(&self.cgroups);

        // The watchdog must not outlive the locks. It may have ended already.
        let _ = self.stop_watchdog.send(());
        let _ = self.watchdog.take().map(JoinHandle::join);
    }
}

/// Lets a cgroup run, if it exists. It never waits: a job whose pause it ends notices that, and pauses again.
pub(crate) fn thaw(cgroup: &Path) -> io::Result<()> {
    request(cgroup, false).at("thaw", cgroup)
}

/// Keeps all threads from freezing anything from now on, so that the process can thaw its pods and end.
pub(crate) fn forbid_freezing() {
    *MAY_FREEZE.lock() = false;
}

fn freeze_all(cgroups: &[PathBuf]) -> io::Result<()> {
    let may_freeze = MAY_FREEZE.lock();
    if !*may_freeze {
        return Err(io::Error::other("the job was cancelled"));
    }

    cgroups.iter().try_for_each(|cgroup| request(cgroup, true).at("freeze", cgroup))
}

fn thaw_all(cgroups: &[PathBuf]) {
    for cgroup in cgroups {
        if let Err(error) = thaw(cgroup) {
            tracing::warn!(%error, "a pod may still be paused");
        }
    }
}

fn lock(cgroups: &[PathBuf]) -> io::Result<Vec<File>> {
    let mut locks = Vec::new();
    for cgroup in cgroups {
        if let Some(directory) = unless_removed(File::open(cgroup)).at("open", cgroup)? {
            directory.lock().at("lock", cgroup)?;
            locks.push(directory);
        }
    }

    Ok(locks)
}

fn request(cgroup: &Path, frozen: bool) -> io::Result<()> {
    let written = if cgroup.join(V1_STATE).exists() {
        overwrite(&cgroup.join(V1_STATE), if frozen { "FROZEN" } else { "THAWED" })
    } else {
        overwrite(&cgroup.join(V2_REQUEST), if frozen { "1" } else { "0" })
    };

    if unless_removed(written)?.is_none() && frozen && cgroup.join("cgroup.procs").exists() {
        let text = "the cgroup has no freezer; cgroup version 2 has one since Linux 5.2";
        return Err(io::Error::new(ErrorKind::Unsupported, text));
    }
    Ok(())
}

fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    File::options().write(true).truncate(true).open(path)?.write_all(text.as_bytes())
}

fn is_frozen(cgroup: &Path) -> io::Result<bool> {
    if cgroup.join(V1_STATE).exists() {
        return Ok(fs::read_to_string(cgroup.join(V1_STATE))?.trim() == "FROZEN");
    }

    Ok(fs::read_to_string(cgroup.join(V2_EVENTS))?.lines().any(|line| line == "frozen 1"))
}

/// A pod may end at any time. The open files of its cgroup then give `ENODEV`.
fn unless_removed<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    /// A plain file behaves like the freezer of version 1 in an empty cgroup.
    fn cgroup() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(V1_STATE), "THAWED").unwrap();
        directory
    }

    #[test]
    fn a_pause_locks_out_other_jobs_and_ignores_a_vanished_pod() {
        let cgroup = cgroup();
        let path = cgroup.path();

        let pause = Pause::begin(&[path.into(), path.join("gone"), path.into()], LONG).unwrap();
        assert!(is_frozen(path).unwrap());
        assert!(File::open(path).unwrap().try_lock().is_err());

        drop(pause);
        assert!(!is_frozen(path).unwrap());
    }

    #[test]
    fn a_pause_notices_a_thaw_by_another_job() {
        let cgroup = cgroup();
        let pause = Pause::begin(&[cgroup.path().into()], LONG).unwrap();
        assert!(pause.holds().unwrap());

        thaw(cgroup.path()).unwrap();
        assert!(!pause.holds().unwrap());
    }

    #[test]
    fn the_limit_thaws_the_pods_of_a_job_that_hangs() {
        let cgroup = cgroup();
        let mut pause = Pause::begin(&[cgroup.path().into()], Duration::from_secs(2)).unwrap();

        pause.watchdog.take().unwrap().join().unwrap();
        assert!(pause.is_overdue());
        assert!(!is_frozen(cgroup.path()).unwrap());
    }

    #[test]
    fn processes_that_do_not_stop_are_released() {
        let cgroup = tempfile::tempdir().unwrap();
        fs::write(cgroup.path().join(V2_REQUEST), "0").unwrap();
        fs::write(cgroup.path().join(V2_EVENTS), "populated 1\nfrozen 0\n").unwrap();

        let error = Pause::begin(&[cgroup.path().into()], POLL_INTERVAL).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert_eq!(fs::read(cgroup.path().join(V2_REQUEST)).unwrap(), b"0");
    }
}
