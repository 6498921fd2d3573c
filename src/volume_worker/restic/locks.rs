//! Waits for the locks of running jobs, and removes those that killed jobs leave in a repository.
//!
//! Another cluster's lock is removed only when it is no longer renewed. Locks are removed by their holder's
//! name, so one that is taken meanwhile stays.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::error::{Cause, Error, Result};
use super::holder::{Holder, WORKER_PREFIX};
use super::process::Observer;
use super::program::Restic;
use crate::stdx::tasks::backoff::Backoff;

/// The age at which another program's lock counts as stale. This is restic's own rule.
const FOREIGN_AGE_MAX: SignedDuration = SignedDuration::from_mins(30);
/// The age at which a worker's lock counts as stale. restic renews a lock every five minutes.
const WORKER_AGE_MAX: SignedDuration = SignedDuration::from_mins(10);
/// The longest wait for a lock. It outlasts the lock of another cluster's killed job.
const WAIT_MAX: Duration = Duration::from_secs(12 * 60);
const WAIT: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

#[derive(Deserialize)]
struct Lock {
    time: Timestamp,
    exclusive: bool,
    hostname: String,
    pid: u32,
}

impl Lock {
    fn is_stale(&self, own: &Holder, now: Timestamp) -> bool {
        let age = now.duration_since(self.time);
        if !self.hostname.starts_with(WORKER_PREFIX) {
            return age > FOREIGN_AGE_MAX;
        }

        if self.hostname.starts_with(&own.host_prefix) {
            // Unlike the directory, this link is gone as soon as the process has died.
            return age > WORKER_AGE_MAX || !Path::new(&format!("/proc/{}/exe", self.pid)).exists();
        }

        // Only `Forget` locks exclusively, and the leader runs nothing beside it. But a node that the leader
        // cannot reach may still be writing a backup, whose data a prune would remove.
        (self.exclusive && self.hostname.starts_with(&own.cluster_prefix)) || age > WORKER_AGE_MAX
    }
}

/// Runs a command that takes a shared lock, after any exclusive one has ended.
pub(super) fn run_when_free(
    restic: &Restic<'_>,
    command: &mut Command,
    observer: Observer<'_>,
) -> Result<()> {
    let started = Instant::now();
    let mut failures = 0;

    loop {
        match run(restic, command, observer) {
            Err(error) if error.is(Cause::Locked) && started.elapsed() < WAIT_MAX => failures += 1,
            result => return result,
        }

        #[allow(clippy::disallowed_methods)] // The worker process has no async tasks.
        std::thread::sleep(WAIT.delay(failures));
    }
}

/// Runs a command that takes a lock, and fails if a running job's lock is in the way.
pub(super) fn run(
    restic: &Restic<'_>,
    command: &mut Command,
    observer: Observer<'_>,
) -> Result<()> {
    match restic.run(command, observer) {
        Err(error) if error.is(Cause::Locked) => {}
        Err(error)
            if may_be_unreadable(&error)
                && Locks::read(restic).is_ok_and(|locks| locks.has_unreadable) => {}
        result => return result,
    }

    // The removal fails if a lock goes away meanwhile, which is as good.
    let removal = remove_stale(restic);
    let result = restic.run(command, observer);
    if let Err(error) = removal
        && result.is_err()
    {
        eprintln!("cannot remove abandoned locks from the backup repository: {error}");
    }
    result
}

/// Whether an unreadable file can be the cause of an error. Depending on the file and its version, restic
/// even panics.
fn may_be_unreadable(error: &Error) -> bool {
    error.is(Cause::Other) || error.is(Cause::Damaged)
}

#[derive(Default)]
struct Locks {
    readable: Vec<Lock>,
    has_unreadable: bool,
}

impl Locks {
    fn read(restic: &Restic<'_>) -> Result<Self> {
        let mut locks = Self::default();
        for id in restic.query(&["list", "locks"])?.lines() {
            match restic.query(&["cat", "lock", id]) {
                // Otherwise the lock has only been renewed under another ID.
                Err(error)
                    if may_be_unreadable(&error)
                        && restic.query(&["list", "locks"])?.contains(id) =>
                {
                    locks.has_unreadable = true;
                }
                json => locks.readable.push(serde_json::from_str(&json?)?),
            }
        }
        Ok(locks)
    }
}

fn remove_stale(restic: &Restic<'_>) -> Result<()> {
    let Locks { readable: mut locks, has_unreadable } = Locks::read(restic)?;
    let now = Timestamp::now();

    // restic removes an unreadable lock only together with all others, so running jobs must end first.
    if has_unreadable {
        if locks.iter().all(|lock| lock.is_stale(&restic.holder, now)) {
            restic.query(&["unlock", "--remove-all"])?;
        }
        return Ok(());
    }

    // This needs no privilege.
    if locks.extract_if(.., |lock| now.duration_since(lock.time) > FOREIGN_AGE_MAX).count() > 0 {
        restic.query(&["unlock"])?;
    }

    // In release 0.2.0, the jobs of a host share a name.
    locks.sort_unstable_by(|one, other| one.hostname.cmp(&other.hostname));
    for group in locks.chunk_by(|one, other| one.hostname == other.hostname) {
        if group.iter().all(|lock| lock.is_stale(&restic.holder, now)) {
            restic.unlock_host(&group[0].hostname)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes_until_stale(hostname: &str, pid: u32, exclusive: bool) -> Option<i64> {
        let lock = Lock { time: Timestamp::UNIX_EPOCH, exclusive, hostname: hostname.into(), pid };
        let own = Holder::new("own", "here");
        (0..60).find(|&minutes| lock.is_stale(&own, lock.time + SignedDuration::from_mins(minutes)))
    }

    #[test]
    fn a_lock_stays_while_its_holder_may_be_alive() {
        assert_eq!(minutes_until_stale("laptop", 0, true), Some(31));
        assert_eq!(minutes_until_stale("clusterd-worker.here", 0, true), Some(11));
        assert_eq!(minutes_until_stale(&Holder::new("copy", "here").name, 0, true), Some(11));
        assert_eq!(minutes_until_stale(&Holder::new("own", "there").name, 0, false), Some(11));
        assert_eq!(minutes_until_stale(&Holder::new("own", "there").name, 0, true), Some(0));
        assert_eq!(
            minutes_until_stale(&Holder::new("own", "here").name, std::process::id(), true),
            Some(11)
        );
        assert_eq!(minutes_until_stale(&Holder::new("own", "here").name, 0, false), Some(0));
    }
}
