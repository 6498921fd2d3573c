//! Detects whether a data directory belongs to a server or an agent, and whether that is running.

use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{FlockOperation, Mode, OFlags};

use crate::cluster::membership::agent;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Server,
    Agent,
}

impl Role {
    /// Returns whether a server or an agent last used the data directory `data`.
    pub(super) fn from_data_dir(data: &Path) -> Option<Self> {
        let has = |name: &str| data.join(name).exists();
        match (has("store"), has(agent::DIRECTORY)) {
            (true, _) => Some(Self::Server),
            (false, true) => Some(Self::Agent),
            (false, false) => None,
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Server => "a server",
            Self::Agent => "an agent",
        }
    }
}

/// Returns whether a server or an agent is running with the data directory `data`.
pub(crate) fn is_running(data: &Path) -> anyhow::Result<bool> {
    Ok(running_role(data)?.is_some())
}

/// Returns the role (server or agent) of the process that is using the data directory, if any. A server
/// holds the store's lock file, and an agent holds a separate one.
pub(super) fn running_role(data: &Path) -> anyhow::Result<Option<Role>> {
    find_lock_holder(data).with_context(|| format!("cannot inspect {}", data.display()))
}

fn find_lock_holder(data: &Path) -> anyhow::Result<Option<Role>> {
    if agent::is_running(data)? {
        return Ok(Some(Role::Agent));
    }

    let path = data.join("store/state/LOCK");
    let lock = match rustix::fs::open(&path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Ok(None),
        lock => lock?,
    };

    // If the lock is acquired, closing the file releases it.
    match rustix::fs::fcntl_lock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(None),
        Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => Ok(Some(Role::Server)),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_is_detected_from_the_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Role::from_data_dir(dir.path()), None);
        std::fs::create_dir(dir.path().join(agent::DIRECTORY)).unwrap();
        assert_eq!(Role::from_data_dir(dir.path()), Some(Role::Agent));
        assert_eq!(running_role(dir.path()).unwrap(), None);
        std::fs::create_dir(dir.path().join("store")).unwrap();
        assert_eq!(Role::from_data_dir(dir.path()), Some(Role::Server));
    }
}
