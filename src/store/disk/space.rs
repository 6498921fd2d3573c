//! Monitors free disk space, rejects writes before it runs out, and manages a ballast file.
//!
//! ENOSPC while writing the log is fatal, because it is unknown what reached the disk. Rejecting
//! proposals below a watermark prevents that. If another program fills the disk anyway, the ballast is
//! deleted so that running flushes can finish. Deletions and status reports go on below the watermark, for
//! as long as there is [`Room`]: free space, or the log's [`Reserve`].

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FallocateFlags, Mode, OFlags};

use super::Disk;
use super::inodes::{self, SpareInodes};
use super::reserve::Reserve;
use crate::stdx::clock::SharedClock;

/// The minimum interval between checks of the free space.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The name of the ballast file, which reserves disk space that can be freed in an emergency.
const BALLAST_FILE: &str = "ballast";

/// What a member still has room for, counting its reserve. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Room {
    #[default]
    Deletions,
    /// What the leader has accepted. A follower goes on for longer than a leader, or the last entries that
    /// the leader has accepted could never commit.
    Replication,
    Statuses,
    /// These stop first, so that a flood of them leaves room for statuses.
    Events,
    Everything,
}

impl Room {
    /// Returns the level for `bytes` of free space and reserve, while writes are rejected below `min`.
    fn below_minimum(bytes: u64, min: u64) -> Self {
        let levels =
            [(min / 16, Self::Events), (min / 64, Self::Statuses), (min / 128, Self::Replication)];
        let reached = levels.into_iter().find(|(needed, _)| bytes >= *needed);

        reached.map_or(Self::Deletions, |(_, room)| room)
    }
}

/// Monitors the free space of the data directory's file system.
pub(crate) struct SpaceMonitor {
    dir: PathBuf,
    disk: Arc<Disk>,
    clock: SharedClock,
    /// The free disk space in bytes below which writes are rejected.
    min: u64,
    ballast_bytes: u64,
    ballast: bool,
    reserve: Reserve,
    spare_inodes: SpareInodes,
    /// Whether the reserve has been filled since the disk was last low on space.
    is_reserve_filled: bool,
    room: Room,
    /// The monotonic time of the last free-space check.
    last_check: Option<Duration>,
    /// The free bytes at the last check if writes are being rejected, and `None` otherwise.
    low: Option<u64>,
}

/// Whether to reject writes and whether the ballast should exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct FreeSpaceDecision {
    reject: bool,
    ballast: bool,
}

/// Applies hysteresis to the free space. Writes are rejected below `min` and accepted again at 125 % of
/// `min`. The ballast file is deleted below 25 % of `min`, and recreated once 125 % would remain free.
fn plan(free: u64, min: u64, ballast_bytes: u64, now: FreeSpaceDecision) -> FreeSpaceDecision {
    let resume = min.saturating_add(min / 4);
    let reject = free < if now.reject { resume } else { min };
    let ballast = match now.ballast {
        true => free >= min / 4,
        false => free >= resume.saturating_add(ballast_bytes),
    };
    FreeSpaceDecision { reject, ballast: ballast && ballast_bytes > 0 }
}

impl SpaceMonitor {
    /// Creates a free-space monitor for `dir`. The first check that finds enough space creates the
    /// ballast file.
    pub(crate) fn new(
        dir: &Path,
        disk: Arc<Disk>,
        clock: SharedClock,
        min: u64,
        ballast_bytes: u64,
    ) -> Self {
        let ballast = dir.join(BALLAST_FILE).exists();

        Self {
            dir: dir.to_owned(),
            disk,
            clock,
            min,
            ballast_bytes,
            ballast,
            reserve: Reserve::in_dir(dir),
            spare_inodes: SpareInodes::in_dir(dir),
            is_reserve_filled: false,
            room: Room::Everything,
            last_check: None,
            low: None,
        }
    }

    /// Returns what there was room for at the last check.
    pub(crate) fn room(&self) -> Room {
        self.room
    }

    /// Returns the required free space in bytes.
    pub(crate) fn required_free_bytes(&self) -> u64 {
        self.min
    }

    /// Returns the free bytes if writes must be rejected, and `None` otherwise.
    pub(crate) fn free_bytes_if_low(&mut self) -> Option<u64> {
        let now = self.clock.monotonic();
        if self.last_check.is_none_or(|at| now.saturating_sub(at) >= CHECK_INTERVAL) {
            self.last_check = Some(now);
            self.check_free_space();
        }
        self.low
    }

    fn check_free_space(&mut self) {
        let free = match self.disk.free_bytes() {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(%error, "failed to read free disk space");
                return;
            }
        };

        let now = FreeSpaceDecision { reject: self.low.is_some(), ballast: self.ballast };
        let next = plan(free, self.min, self.ballast_bytes, now);
        if next.reject != now.reject {
            let needed = self.min;
            match next.reject {
                true => tracing::error!(free, needed, "disk nearly full, rejecting writes"),
                false => tracing::info!(free, "disk space recovered, accepting writes"),
            }
        }

        self.low = next.reject.then_some(free);
        self.update_reserve(free);

        if next.ballast != now.ballast {
            let changed = if next.ballast { self.create_ballast() } else { self.delete_ballast() };
            match changed {
                Ok(()) => self.ballast = next.ballast,
                Err(error) => tracing::warn!(%error, "failed to create or delete the ballast file"),
            }
        }
    }

    /// Measures the reserve while the disk is low on space, and refills it afterwards.
    fn update_reserve(&mut self, free: u64) {
        if self.low.is_some() {
            self.is_reserve_filled = false;
            self.room = Room::below_minimum(free.saturating_add(self.reserve.bytes()), self.min);

            if self.ballast_bytes > 0
                && let Err(error) = self.spare_inodes.release_until_free(inodes::NEEDED_TO_RUN)
            {
                tracing::warn!(%error, "failed to free spare inodes");
            }
            return;
        }

        self.room = Room::Everything;
        let bytes = self.ballast_bytes / 2;
        if !self.is_reserve_filled && bytes > 0 && free >= self.min.saturating_add(bytes) {
            self.is_reserve_filled = true;
            if let Err(error) = self.reserve.fill(bytes).and_then(|()| self.spare_inodes.fill()) {
                tracing::warn!(%error, "failed to reserve disk space for the log");
            }
        }
    }

    fn create_ballast(&self) -> rustix::io::Result<()> {
        let path = self.dir.join(BALLAST_FILE);
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = rustix::fs::open(&path, flags, Mode::RUSR | Mode::WUSR)?;
        match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, self.ballast_bytes) {
            // The file system does not support fallocate(2). Run without a ballast file and rely on the
            // free-space minimum.
            Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
            other => other,
        }
    }

    fn delete_ballast(&self) -> rustix::io::Result<()> {
        match rustix::fs::unlink(self.dir.join(BALLAST_FILE)) {
            Err(rustix::io::Errno::NOENT) => Ok(()),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_stop_before_statuses_and_a_leader_before_its_followers() {
        let rooms = [16, 15, 4, 3, 2, 1].map(|bytes| Room::below_minimum(bytes, 256));
        let expected = [
            Room::Events,
            Room::Statuses,
            Room::Statuses,
            Room::Replication,
            Room::Replication,
            Room::Deletions,
        ];
        assert_eq!(rooms, expected);
    }

    #[test]
    fn watermark_and_ballast_have_hysteresis() {
        let healthy = FreeSpaceDecision { reject: false, ballast: true };
        let plan = |free, now| plan(free, 1_000, 500, now);
        assert_eq!(plan(1_000, healthy), healthy);
        let rejecting = FreeSpaceDecision { reject: true, ballast: true };
        assert_eq!(plan(999, healthy), rejecting);
        assert_eq!(plan(1_249, rejecting), rejecting);
        assert_eq!(plan(1_250, rejecting), healthy);
        let no_ballast = FreeSpaceDecision { reject: true, ballast: false };
        assert_eq!(plan(249, rejecting), no_ballast);
        assert_eq!(plan(1_249, no_ballast), no_ballast);
        assert_eq!(plan(1_749, no_ballast), FreeSpaceDecision { reject: false, ballast: false });
        assert_eq!(plan(1_750, no_ballast), healthy);
    }
}
