//! The rules that thin out backups.
//!
//! The rules for an existing volume count backups, as restic's do, and never measure their age. Neither a
//! wrong clock nor a long outage can therefore leave it without backups.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::str::FromStr;

use jiff::Timestamp;

use super::copy::{DataCopy, Place};

/// How many backups of each volume are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retention {
    last: usize,
    hourly: usize,
    daily: usize,
    weekly: usize,
    monthly: usize,
    /// Backups on request count separately, so that they cannot push out the scheduled ones.
    manual: usize,
    /// For how many days the backups of a deleted PVC stay. With 0, they stay forever.
    deleted_days: usize,
}

impl Default for Retention {
    fn default() -> Self {
        Self { last: 8, hourly: 24, daily: 7, weekly: 4, monthly: 6, manual: 30, deleted_days: 0 }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidRetention {
    #[error(
        "{0:?} is not RULE=COUNT with last, hourly, daily, weekly, monthly, manual or deleted-days"
    )]
    Rule(String),
    #[error("last and manual must be at least 1, or a new backup would be removed at once")]
    KeepsNothing,
}

impl FromStr for Retention {
    type Err = InvalidRetention;

    /// Rules that are left out keep their defaults.
    fn from_str(text: &str) -> Result<Self, InvalidRetention> {
        let mut retention = Self::default();
        for rule in text.split(',') {
            retention.set(rule).ok_or_else(|| InvalidRetention::Rule(rule.to_owned()))?;
        }

        if retention.last == 0 || retention.manual == 0 {
            return Err(InvalidRetention::KeepsNothing);
        }
        Ok(retention)
    }
}

impl Retention {
    fn set(&mut self, rule: &str) -> Option<()> {
        let (name, count) = rule.split_once('=')?;
        let field = match name.trim() {
            "last" => &mut self.last,
            "hourly" => &mut self.hourly,
            "daily" => &mut self.daily,
            "weekly" => &mut self.weekly,
            "monthly" => &mut self.monthly,
            "manual" => &mut self.manual,
            "deleted-days" => &mut self.deleted_days,
            _ => return None,
        };

        *field = count.trim().parse().ok()?;
        Some(())
    }

    pub(crate) fn expires_deleted(&self) -> bool {
        self.deleted_days > 0
    }

    pub(super) fn has_deleted_expired(&self, since: Timestamp, now: Timestamp) -> bool {
        let days = usize::try_from(now.duration_since(since).as_hours() / 24).unwrap_or(0);
        self.expires_deleted() && days >= self.deleted_days
    }

    /// Returns those of one volume's backups that no rule keeps, in the order of their history or in that of
    /// their times. The first order withstands a wrong clock, and the second covers backups without a number.
    pub(super) fn expired<'a>(
        &self,
        mut backups: Vec<&'a DataCopy>,
        now: Timestamp,
    ) -> Vec<&'a DataCopy> {
        // Backups from a time when the clock was ahead must not use up the counts.
        backups.retain(|backup| backup.time <= now);
        let mut expired = self.expired_by_time(backups.clone());

        backups.sort_unstable_by_key(|backup| Reverse((backup.origin.sequence(), backup.time)));
        let by_history: HashSet<_> =
            self.apply(backups).into_iter().map(|backup| &backup.id).collect();
        expired.retain(|backup| by_history.contains(&backup.id));
        expired
    }

    /// Returns the backups that no rule keeps in the order of their times. No release removes more than
    /// these.
    pub(super) fn expired_by_time<'a>(&self, mut backups: Vec<&'a DataCopy>) -> Vec<&'a DataCopy> {
        backups.sort_unstable_by_key(|backup| Reverse(backup.time));
        self.apply(backups)
    }

    /// Returns the backups that no rule keeps, given the newest first.
    fn apply<'a>(&self, backups: Vec<&'a DataCopy>) -> Vec<&'a DataCopy> {
        let (manual, scheduled): (Vec<_>, Vec<_>) = backups
            .into_iter()
            .partition(|it| matches!(it.place, Place::Repository { is_manual: true, .. }));
        let mut expired: Vec<_> = manual.into_iter().skip(self.manual).collect();

        let mut rules = [
            PeriodRule::new("%F %H", self.hourly),
            PeriodRule::new("%F", self.daily),
            PeriodRule::new("%G %V", self.weekly),
            PeriodRule::new("%Y %m", self.monthly),
        ];
        for (index, backup) in scheduled.into_iter().enumerate() {
            let mut is_kept = index < self.last;
            for rule in &mut rules {
                is_kept |= rule.keeps(backup.time);
            }

            if !is_kept {
                expired.push(backup);
            }
        }

        expired
    }
}

/// Keeps the newest backup in each of the last periods that have one.
struct PeriodRule {
    /// Gives the same text for all times in one period.
    format: &'static str,
    periods_left: usize,
    current: String,
}

impl PeriodRule {
    fn new(format: &'static str, periods_left: usize) -> Self {
        Self { format, periods_left, current: String::new() }
    }

    fn keeps(&mut self, time: Timestamp) -> bool {
        let period = time.strftime(self.format).to_string();
        if self.periods_left == 0 || period == self.current {
            return false;
        }

        self.periods_left -= 1;
        self.current = period;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume_worker::job::Backup;

    fn backup(time: &str, is_manual: bool) -> DataCopy {
        DataCopy::backup(&Backup {
            id: time.to_owned(),
            time: format!("2026-{time}:00Z").parse().unwrap(),
            is_manual,
            ..Backup::default()
        })
    }

    #[test]
    fn each_rule_keeps_the_newest_of_its_periods_and_future_backups_do_not_count() {
        let retention: Retention =
            "last=2, hourly=2,daily=2,weekly=0,monthly=2,manual=1".parse().unwrap();
        let kept = [
            "12-01T00:00",
            "03-05T10:45",
            "03-05T10:30",
            "03-05T09:45",
            "03-01T23:00",
            "01-20T00:00",
        ];
        let expired = ["03-05T10:15", "03-05T08:45", "03-01T22:00", "01-19T00:00"];

        let mut backups: Vec<_> = expired.iter().chain(&kept).map(|it| backup(it, false)).collect();
        backups.extend([backup("03-05T11:00", true), backup("03-05T11:01", true)]);

        let found =
            retention.expired(backups.iter().collect(), "2026-09-01T00:00:00Z".parse().unwrap());
        let found: Vec<_> = found.into_iter().filter_map(DataCopy::backup_id).collect();
        assert_eq!(found, [&["03-05T11:00"][..], &expired].concat());
    }

    #[test]
    fn mistakes_are_refused() {
        for text in ["7", "days=7", "daily=-1", "daily", "", "last=0"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
    }
}
