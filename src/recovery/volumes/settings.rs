//! The settings of volume backups.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::planner::retention::Retention;
use crate::object::schedule::{self, Schedule};
use crate::volume_worker::creation::RepositoryFiles;
use crate::volume_worker::job::Location;

#[derive(Clone)]
pub(crate) struct BackupSettings {
    /// Reads the files with the credentials. It runs for each job, since they may be rotated.
    pub access: Arc<dyn Fn() -> anyhow::Result<RepositoryAccess> + Send + Sync>,
    pub schedule: BackupSchedule,
    pub verify_schedule: BackupSchedule,
    pub retention: Retention,
}

pub(crate) struct RepositoryAccess {
    pub location: Location,
    pub files: Box<dyn RepositoryFiles>,
    /// `None` if the cluster generates it.
    pub password: Option<String>,
}

/// A cron expression, an interval, or `off`.
#[derive(Clone, Debug)]
pub(crate) struct BackupSchedule(Option<Schedule>);

#[derive(Debug, thiserror::Error)]
#[error("expected an interval such as 15m, a cron expression or off ({0})")]
pub(crate) struct InvalidSchedule(String);

impl FromStr for BackupSchedule {
    type Err = InvalidSchedule;

    fn from_str(text: &str) -> Result<Self, InvalidSchedule> {
        let text = text.trim();
        if schedule::means_off(text) {
            return Ok(Self(None));
        }

        let parsed = Schedule::parse(&schedule::interval_as_cron(text)).map_err(InvalidSchedule)?;
        let parsed = Self(Some(parsed));
        match parsed.next(Timestamp::UNIX_EPOCH) {
            Some(_) => Ok(parsed),
            None => Err(InvalidSchedule("that date never comes".to_owned())),
        }
    }
}

impl BackupSchedule {
    pub(crate) fn is_off(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the first run after a time, unless the schedule is off.
    pub(super) fn next(&self, after: Timestamp) -> Option<Timestamp> {
        self.0.as_ref()?.next(after, &TimeZone::UTC)
    }

    /// Returns the time between the next two runs.
    pub(super) fn period(&self, after: Timestamp) -> Option<Duration> {
        let first = self.next(after)?;
        Some(time_between(first, self.next(first)?))
    }
}

/// Returns zero if `to` is not later than `from`.
pub(super) fn time_between(from: Timestamp, to: Timestamp) -> Duration {
    Duration::try_from(to.duration_since(from)).unwrap_or_default()
}
