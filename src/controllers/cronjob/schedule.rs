//! Computes the most recent due time of a CronJob and the delay until the next one.
//!
//! Only the latest missed run is started, so a control plane outage does not cause a burst of Jobs
//! (upstream's `mostRecentScheduleTime`).

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::CronJob;

use crate::controllers::common::duration;
use crate::object::schedule::Schedule;
use crate::object::time_zone;

/// A margin added to the requeue delay, so that the next scheduled time has passed when the CronJob is
/// reconciled.
const DELTA: Duration = Duration::from_millis(100);
/// The number of missed CronJob runs above which a warning event is recorded.
const MISSED_MAX: i64 = 100;

/// A CronJob with its parsed schedule and time zone.
pub struct CronSchedule<'a> {
    pub cron: &'a CronJob,
    pub schedule: Schedule,
    /// The CronJob's `spec.timeZone`, or the cluster's zone if it is unset.
    pub zone: TimeZone,
}

/// The scheduled times that have passed since the last run.
#[derive(Debug, PartialEq)]
struct MissedRuns {
    /// The start of the period that was searched for missed runs.
    since: Timestamp,
    /// The scheduled time of the most recent missed run.
    latest: Option<Timestamp>,
    count: i64,
}

/// The most recent scheduled time that is due.
#[derive(Debug, PartialEq)]
pub struct DueRun {
    pub at: Timestamp,
    /// Whether so many runs were missed before it that the user should be warned.
    pub too_many_missed: bool,
}

/// Why a CronJob's schedule cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("invalid timeZone: {name:?}: {source}")]
    UnknownTimeZone { name: String, source: jiff::Error },
    #[error("unparseable schedule: {schedule:?} : {problem}")]
    UnparseableSchedule { schedule: String, problem: String },
}

impl ParseError {
    /// The reason of the Event that reports this error.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::UnknownTimeZone { .. } => "UnknownTimeZone",
            Self::UnparseableSchedule { .. } => "UnparseableSchedule",
        }
    }
}

/// Why a schedule that can be read gives no time for a run.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum InvalidSchedule {
    #[error("time difference between two schedules is less than 1 second")]
    RunsTooClose,
    #[error("no date matches it, so no Job will ever start; correct its day or month")]
    NeverDue,
}

impl<'a> CronSchedule<'a> {
    pub fn parse(cron: &'a CronJob, cluster_zone: &str) -> Result<Self, ParseError> {
        let name = cron.spec.time_zone.as_deref().unwrap_or(cluster_zone);
        let zone = time_zone::lookup(name)
            .map_err(|source| ParseError::UnknownTimeZone { name: name.to_owned(), source })?;

        let text = &cron.spec.schedule;
        let schedule = Schedule::parse(text).map_err(|problem| {
            ParseError::UnparseableSchedule { schedule: text.clone(), problem: problem.to_string() }
        })?;

        Ok(Self { cron, schedule, zone })
    }

    fn next_run_after(&self, after: Timestamp) -> Option<Timestamp> {
        self.schedule.next(after, &self.zone)
    }

    fn missed_runs(
        &self,
        now: Timestamp,
        within_deadline: bool,
    ) -> Result<MissedRuns, InvalidSchedule> {
        let status = self.cron.status.as_ref();
        let created = self.cron.metadata.creation_timestamp.as_ref();
        let last = status.and_then(|status| status.last_schedule_time.as_ref()).or(created);
        let mut since = last.map_or(Timestamp::UNIX_EPOCH, |time| time.0);
        // A clock that was far ahead has written that time. Waiting for it would skip all runs until then.
        if since.duration_since(now) > SignedDuration::from_hours(1) {
            since = now - SignedDuration::from_mins(1);
        }

        let deadline = self.cron.spec.starting_deadline_seconds;
        if let Some(seconds) = deadline.filter(|_| within_deadline) {
            since = since.max(now - duration::from_seconds(seconds));
        }

        let first = self.next_run_after(since).ok_or(InvalidSchedule::NeverDue)?;
        if first > now {
            return Ok(MissedRuns { since, latest: None, count: 0 });
        }
        let Some(second) = self.next_run_after(first).filter(|second| *second <= now) else {
            return Ok(MissedRuns { since, latest: Some(first), count: 1 });
        };

        // Many runs may have been missed, so skip close to `now` instead of iterating over all of them.
        let between = second.duration_since(first).as_secs();
        if between < 1 {
            return Err(InvalidSchedule::RunsTooClose);
        }
        let count = now.duration_since(first).as_secs() / between + 1;
        let near = first + SignedDuration::from_secs((count - 2) * between);

        let mut latest = None;
        let mut at = near;
        while let Some(next) = self.next_run_after(at).filter(|next| *next <= now) {
            latest = Some(next);
            at = next;
        }

        Ok(MissedRuns { since, latest, count })
    }

    /// Returns the run that should start now, if there is one.
    pub fn latest_due_time(&self, now: Timestamp) -> Result<Option<DueRun>, InvalidSchedule> {
        let missed = self.missed_runs(now, true)?;
        Ok(missed.latest.map(|at| DueRun { at, too_many_missed: missed.count > MISSED_MAX }))
    }

    /// The delay until the next scheduled time, or `None` if there is none.
    pub fn wait(&self, now: Timestamp) -> Option<Duration> {
        let from = match self.missed_runs(now, false) {
            Ok(MissedRuns { latest: Some(latest), .. }) => latest,
            Ok(MissedRuns { since, count: 0, .. }) => since,
            _ => now,
        };

        let next = self.next_run_after(from)?;
        Some(Duration::try_from(next.duration_since(now)).unwrap_or_default() + DELTA)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn due_time_for_schedule(
        schedule: &str,
        deadline: Option<i64>,
        last: Option<&str>,
    ) -> Option<(String, bool)> {
        let cron = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:30Z"},
            "spec": {"schedule": schedule, "startingDeadlineSeconds": deadline,
                "jobTemplate": {}}, "status": {"lastScheduleTime": last}});
        let cron = serde_json::from_value(cron).unwrap();
        let schedule = Schedule::parse(schedule).unwrap();
        let cron_schedule = CronSchedule { cron: &cron, schedule, zone: TimeZone::UTC };
        let due =
            cron_schedule.latest_due_time("2026-01-01T03:00:10Z".parse().unwrap()).unwrap()?;
        Some((due.at.to_string(), due.too_many_missed))
    }

    #[test]
    fn only_the_latest_start_is_due() {
        let some = |at: &str, many| Some((format!("2026-01-01T{at}Z"), many));
        assert_eq!(due_time_for_schedule("* * * * *", None, None), some("03:00:00", true));
        assert_eq!(due_time_for_schedule("0 * * * *", None, None), some("03:00:00", false));
        assert_eq!(due_time_for_schedule("30 2 * * *", None, None), some("02:30:00", false));
        assert_eq!(due_time_for_schedule("30 2 * * *", Some(60), None), None);
        assert_eq!(due_time_for_schedule("0 * * * *", None, Some("2026-01-01T03:00:00Z")), None);
        assert_eq!(due_time_for_schedule("0 4 * * *", None, None), None);
    }

    #[test]
    fn a_last_run_far_in_the_future_does_not_stop_the_schedule() {
        let is_due = |schedule, last| due_time_for_schedule(schedule, None, Some(last)).is_some();

        assert!(is_due("0 3 * * *", "2026-01-11T03:00:00Z"));
        assert!(!is_due("0 2 * * *", "2026-01-11T02:00:00Z"));
        assert!(!is_due("* * * * *", "2026-01-01T03:07:00Z"));
    }

    #[test]
    fn requeue_is_just_after_the_next_scheduled_time() {
        let cron = json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:30Z"},
            "spec": {"schedule": "", "jobTemplate": {}}});
        let cron = serde_json::from_value(cron).unwrap();
        let schedule = Schedule::parse("*/5 * * * *").unwrap();
        let cron_schedule = CronSchedule { cron: &cron, schedule, zone: TimeZone::UTC };
        let wait = cron_schedule.wait("2026-01-01T01:01:00Z".parse().unwrap());
        assert_eq!(wait, Some(Duration::from_millis(240_100)));
    }
}
