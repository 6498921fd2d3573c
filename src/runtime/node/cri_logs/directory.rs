//! Keeps one copy for each of the node's containers. All of it blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use super::copy::{self, CopyPaths, LogCopy};
use crate::model::container_logs::{ContainerChange, ContainerLog};
use crate::runtime::node::log_links;
use crate::stdx::clock::{Clock, SharedClock};
use crate::stdx::os::optional_io::or_log;

/// How much of one container's log a round copies. Docker's longest line has about 100 KB.
const BUFFER_BYTES: usize = 256 << 10;
/// How long a copy outlives its container, so that collectors can read its last lines.
pub(super) const REMOVAL_DELAY: Duration = Duration::from_secs(30);
/// The pause after an error, such as a full disk.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The places of the copies and their checkpoints.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    root: PathBuf,
}

impl Layout {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// The directory that readers mount. It is never removed, because they would not see its successor.
    pub(super) fn pods(&self) -> PathBuf {
        self.root.join("pods")
    }

    fn checkpoints(&self) -> PathBuf {
        self.root.join("checkpoints")
    }

    pub(super) fn has_copies(&self) -> bool {
        !entries(&self.checkpoints()).is_empty()
    }

    fn paths(&self, log: &ContainerLog) -> Option<CopyPaths> {
        let [in_pods, _] = log_links::log_paths(log)?;
        Some(CopyPaths {
            log: self.root.join(in_pods),
            checkpoint: self.checkpoints().join(&log.id),
        })
    }
}

struct TrackedContainer {
    log: ContainerLog,
    paths: CopyPaths,
    /// `None` before the first round and after an error.
    copy: Option<LogCopy>,
    /// When to try again, if the last attempt failed.
    retry_at: Option<Duration>,
    /// When to delete the copy, if the container was removed.
    remove_at: Option<Duration>,
}

impl TrackedContainer {
    /// Copies some lines, and returns whether more are waiting.
    fn advance(&mut self, buffer: &mut [u8], clock: &dyn Clock) -> bool {
        let now = clock.monotonic();
        if self.retry_at.is_some_and(|retry_at| now < retry_at) {
            return false;
        }

        match self.try_advance(buffer, clock) {
            Ok(length) => {
                self.retry_at = None;
                if length > 0 && self.remove_at.is_some() {
                    self.remove_at = Some(now + REMOVAL_DELAY);
                }
                length > buffer.len() / 2
            }
            Err(error) => {
                if self.retry_at.replace(now + RETRY_DELAY).is_none() {
                    let path = self.paths.log.display();
                    tracing::warn!(%path, %error, "failed to copy a log for collectors; retrying");
                }
                false
            }
        }
    }

    fn try_advance(&mut self, buffer: &mut [u8], clock: &dyn Clock) -> io::Result<usize> {
        let mut copy = match self.copy.take() {
            Some(copy) => copy,
            None => LogCopy::open(&self.log, self.paths.clone())?,
        };
        // The copy holds the file now. Held here, it would occupy the disk after Docker has deleted it.
        self.log.file = None;

        let length = match copy.make_room(clock.now(), clock.monotonic())? {
            true => copy.copy_lines(buffer)?,
            false => 0,
        };
        self.copy = Some(copy);
        Ok(length)
    }
}

pub(super) struct CopyDirectory {
    layout: Layout,
    clock: SharedClock,
    /// By container id.
    containers: BTreeMap<String, TrackedContainer>,
    buffer: Vec<u8>,
}

impl CopyDirectory {
    pub(super) fn new(layout: Layout, clock: SharedClock) -> Self {
        Self { layout, clock, containers: BTreeMap::new(), buffer: vec![0; BUFFER_BYTES] }
    }

    /// Applies the changes, and gives each container one turn. Returns whether more lines are waiting.
    pub(super) fn run_round(&mut self, changes: Vec<ContainerChange>) -> bool {
        let is_listed = changes.iter().any(|change| matches!(change, ContainerChange::Listed(_)));
        changes.into_iter().for_each(|change| self.apply(change));

        let mut has_more = false;
        for container in self.containers.values_mut() {
            has_more |= container.advance(&mut self.buffer, &*self.clock);
        }

        let now = self.clock.monotonic();
        let count = self.containers.len();
        self.containers.retain(|_, container| container.remove_at.is_none_or(|at| now < at));
        if is_listed || self.containers.len() < count {
            self.remove_untracked_files();
        }
        has_more
    }

    pub(super) fn remove_all(mut self) {
        self.containers.clear();
        self.remove_untracked_files();
    }

    fn apply(&mut self, change: ContainerChange) {
        let remove_at = self.clock.monotonic() + REMOVAL_DELAY;
        match change {
            ContainerChange::Started(log) => self.track(log),
            ContainerChange::Removed(id) => {
                if let Some(container) = self.containers.get_mut(&id) {
                    container.remove_at = Some(remove_at);
                }
            }
            ContainerChange::Listed(logs) => {
                for container in self.containers.values_mut() {
                    container.remove_at.get_or_insert(remove_at);
                }
                logs.into_iter().for_each(|log| self.track(log));
            }
        }
    }

    fn track(&mut self, log: ContainerLog) {
        if let Some(known) = self.containers.get_mut(&log.id) {
            known.remove_at = None;
            return;
        }
        let Some(paths) = self.layout.paths(&log) else { return };

        // A static pod that comes back has the paths of its predecessor.
        self.containers.retain(|_, other| other.paths.log != paths.log);
        let container =
            TrackedContainer { log, paths, copy: None, retry_at: None, remove_at: None };
        self.containers.insert(container.log.id.clone(), container);
    }

    /// Removes the files of containers that are gone, also of those that went while the node was down.
    fn remove_untracked_files(&self) {
        let paths = self.containers.values().map(|container| &container.paths);
        let tracked: BTreeSet<&PathBuf> =
            paths.flat_map(|paths| [&paths.log, &paths.checkpoint]).collect();

        for pod in entries(&self.layout.pods()) {
            for container in entries(&pod) {
                let files = entries(&container).into_iter();
                files
                    .filter(|file| !tracked.contains(&copy::current_file(file)))
                    .for_each(remove_file);
                // This fails for a directory that is in use.
                fs::remove_dir(container).ok();
            }
            fs::remove_dir(pod).ok();
        }

        let checkpoints = entries(&self.layout.checkpoints()).into_iter();
        checkpoints.filter(|file| !tracked.contains(file)).for_each(remove_file);
    }
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = or_log(fs::read_dir(directory), directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn remove_file(path: PathBuf) {
    if let Err(error) = fs::remove_file(&path) {
        tracing::warn!(path = %path.display(), %error, "failed to remove the copy of a log");
    }
}
