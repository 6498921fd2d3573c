//! Removes the locks that killed jobs leave in a repository.
//!
//! A plain `restic unlock` waits 30 minutes for another host's lock, and tests one of this host by sending
//! SIGHUP to whichever process has its id now.

use std::path::Path;
use std::process::Command;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::error::{Cause, Result};
use super::process::Observer;
use super::program::{HOST_PREFIX, Restic, lock_host};

/// restic's own rule.
const FOREIGN_AGE_MAX: SignedDuration = SignedDuration::from_mins(30);
/// restic renews a lock every five minutes.
const OWN_AGE_MAX: SignedDuration = SignedDuration::from_mins(10);

#[derive(Deserialize)]
struct Lock {
    time: Timestamp,
    exclusive: bool,
    hostname: String,
    pid: u32,
}

impl Lock {
    fn is_stale(&self, now: Timestamp) -> bool {
        let age = now.duration_since(self.time);
        if !self.hostname.starts_with(HOST_PREFIX) {
            return age > FOREIGN_AGE_MAX;
        }

        if self.hostname == lock_host() {
            // Unlike the directory, this link is gone as soon as the process has died.
            return age > OWN_AGE_MAX || !Path::new(&format!("/proc/{}/exe", self.pid)).exists();
        }

        // Only `Forget` locks exclusively, and the leader runs nothing beside it. But a node that the leader
        // cannot reach may still be writing a backup, whose data a prune would remove.
        self.exclusive || age > OWN_AGE_MAX
    }
}

/// Runs a command that takes a lock.
pub(super) fn run(
    restic: &Restic<'_>,
    command: &mut Command,
    observer: Observer<'_>,
) -> Result<()> {
    match restic.run(command, observer) {
        Err(error) if error.is(Cause::Locked) => {}
        result => return result,
    }

    // The removal fails if another job does the same meanwhile, which is as good.
    let removal = remove_if_all_stale(restic);
    match restic.run(command, observer) {
        Err(error) if error.is(Cause::Locked) => removal.and(Err(error)),
        result => result,
    }
}

/// restic cannot remove a single lock.
fn remove_if_all_stale(restic: &Restic<'_>) -> Result<()> {
    let ids = restic.query(&["list", "locks"])?;
    for id in ids.lines() {
        let lock: Lock = serde_json::from_str(&restic.query(&["cat", "lock", id])?)?;
        if !lock.is_stale(Timestamp::now()) {
            return Ok(());
        }
    }

    if !ids.is_empty() {
        restic.query(&["unlock", "--remove-all"])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes_until_stale(hostname: &str, pid: u32, exclusive: bool) -> Option<i64> {
        let lock = Lock { time: Timestamp::UNIX_EPOCH, exclusive, hostname: hostname.into(), pid };
        (0..60).find(|&minutes| lock.is_stale(lock.time + SignedDuration::from_mins(minutes)))
    }

    #[test]
    fn a_lock_stays_while_its_holder_may_be_alive() {
        assert_eq!(minutes_until_stale("laptop", 0, true), Some(31));
        assert_eq!(minutes_until_stale("clusterd-worker.elsewhere", 0, false), Some(11));
        assert_eq!(minutes_until_stale("clusterd-worker.elsewhere", 0, true), Some(0));
        assert_eq!(minutes_until_stale(&lock_host(), std::process::id(), true), Some(11));
        assert_eq!(minutes_until_stale(&lock_host(), 0, false), Some(0));
    }
}
