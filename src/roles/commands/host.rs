//! Detects whether a data directory belongs to a server or an agent, and whether that is running.

use std::path::Path;

use rustix::fs::{FlockOperation, Mode, OFlags};

use crate::membership::agent;

/// What a machine is to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Server,
    Agent,
}

impl Role {
    /// What the machine was when `data` was last in use.
    pub(super) fn of(data: &Path) -> Option<Self> {
        let has = |name: &str| data.join(name).exists();
        match (has("store"), has(agent::DIRECTORY)) {
            (true, _) => Some(Self::Server),
            (false, true) => Some(Self::Agent),
            (false, false) => None,
        }
    }

    pub(super) fn shown(self) -> &'static str {
        match self {
            Self::Server => "a server",
            Self::Agent => "an agent",
        }
    }
}

/// Whether a server or an agent runs on `data`.
pub(super) fn is_running(data: &Path) -> anyhow::Result<bool> {
    Ok(running(data)?.is_some())
}

/// Who runs on `data`: a server holds the lock of its store, an agent its own.
pub(super) fn running(data: &Path) -> anyhow::Result<Option<Role>> {
    if agent::is_running(data)? {
        return Ok(Some(Role::Agent));
    }
    let path = data.join("store/state/LOCK");
    let lock = match rustix::fs::open(&path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Ok(None),
        lock => lock?,
    };
    // The lock is the process's: closing the file gives it back.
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
    fn a_machine_is_what_its_data_says() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Role::of(dir.path()), None);
        std::fs::create_dir(dir.path().join(agent::DIRECTORY)).unwrap();
        assert_eq!(Role::of(dir.path()), Some(Role::Agent));
        assert_eq!(running(dir.path()).unwrap(), None);
        std::fs::create_dir(dir.path().join("store")).unwrap();
        assert_eq!(Role::of(dir.path()), Some(Role::Server));
    }
}
