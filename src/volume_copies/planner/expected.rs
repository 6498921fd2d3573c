//! Knows which backups of a volume the repository should hold.
//!
//! A backup is expected from the time that it is first listed. When it disappears, it is missed unless the
//! retention rules would have removed it. Nobody records a removal, so the list stays right after a leader of
//! release 0.3.0 has expired backups, and in a cluster that is restored from an old snapshot.

use std::collections::HashSet;
use std::fmt;

use jiff::Timestamp;

use super::branches::{Side, side_of};
use super::copy::{DataCopy, Place};
use super::facts::{Planner, Volume};
use super::retention::Retention;
use crate::model::volume_operations::Ownership;
use crate::volume_worker::job::Backup;

/// The list is an annotation, so only the latest backups are in it. The default retention keeps 79 at most.
const ENTRIES_MAX: usize = 1000;
const MANUAL: &str = "/manual";

/// One expected backup. It is stored as `ID/UNIX-TIME`, with [`MANUAL`] after a backup on request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: String,
    pub time: Timestamp,
    is_manual: bool,
    pub is_missing: bool,
}

/// The expected backups of a volume, with the newest last.
#[derive(Debug)]
pub struct Expected(Vec<Entry>);

impl Entry {
    fn parse(text: &str) -> Option<Self> {
        let (id, seconds) = text.trim_end_matches(MANUAL).split_once('/')?;
        let time = Timestamp::from_second(seconds.parse().ok()?).ok()?;
        Some(Self { id: id.to_owned(), time, is_manual: text.ends_with(MANUAL), is_missing: false })
    }

    fn of(backup: &DataCopy) -> Self {
        let is_manual = matches!(backup.place, Place::Repository { is_manual: true, .. });
        Self { id: backup.id.clone(), time: backup.time, is_manual, is_missing: false }
    }

    /// Returns as much of the backup as the retention rules read.
    fn as_copy(&self) -> DataCopy {
        let Self { id, time, is_manual, .. } = self.clone();
        DataCopy::backup(&Backup { id, time, is_manual, ..Backup::default() })
    }
}

/// Whether a stored list has the backup with this short ID.
pub fn has_entry(stored: &str, id: &str) -> bool {
    stored.split(' ').any(|entry| entry.split('/').next() == Some(id))
}

impl Expected {
    pub fn missing(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter(|entry| entry.is_missing)
    }

    /// Returns the newest backup if the repository has lost it.
    pub fn missing_newest(&self) -> Option<&Entry> {
        self.0.last().filter(|entry| entry.is_missing)
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.0.iter().map(|entry| {
            let suffix = if entry.is_manual { MANUAL } else { "" };
            format!("{}/{}{suffix}", entry.id, entry.time.as_second())
        });
        out.write_str(&Vec::from_iter(words).join(" "))
    }
}

impl Planner {
    /// Compares the `stored` list with the volume's backups. The repository must have been listed.
    pub fn expected(&self, volume: &Volume, stored: &str, retention: &Retention) -> Expected {
        let mut listed = self.copies_of(volume);
        listed.retain(|copy| {
            copy.is_backup() && !copy.is_damaged() && self.ownership(copy) != Ownership::Foreign
        });
        listed.sort_unstable_by_key(|backup| (backup.origin.sequence(), backup.time));
        let listed_ids: HashSet<_> = listed.iter().map(|backup| &backup.id).collect();

        let mut entries: Vec<_> = stored.split(' ').filter_map(Entry::parse).collect();
        for entry in &mut entries {
            entry.is_missing = !listed_ids.contains(&entry.id);
        }

        let known: HashSet<_> = entries.iter().map(|entry| entry.id.clone()).collect();
        let room =
            ENTRIES_MAX.saturating_sub(entries.iter().filter(|entry| entry.is_missing).count());
        let latest = &listed[listed.len().saturating_sub(room.max(1))..];
        entries.extend(
            latest
                .iter()
                .filter(|backup| !known.contains(&backup.id))
                .map(|backup| Entry::of(backup)),
        );

        let gone: Vec<_> =
            entries.iter().filter(|entry| entry.is_missing).map(Entry::as_copy).collect();
        let expired = retention.expired_by_time(listed.iter().copied().chain(&gone).collect());
        let expired = expired.into_iter().filter(|backup| !listed_ids.contains(&backup.id));

        let branches = self.branches(volume);
        let discarded =
            listed.iter().copied().filter(|backup| side_of(&branches, backup) == Side::Discarded);

        let excused: HashSet<_> = expired.chain(discarded).map(|backup| &backup.id).collect();
        entries.retain(|entry| !excused.contains(&entry.id));
        Expected(entries.split_off(entries.len().saturating_sub(ENTRIES_MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_identity::Identity;

    fn compare(stored: &str, listed: &str) -> Expected {
        let copies =
            listed.split(' ').filter_map(Entry::parse).map(|entry| entry.as_copy()).collect();
        let planner = Planner { identity: Identity::default(), now: Timestamp::UNIX_EPOCH, copies };
        let retention = "last=2,hourly=0,daily=0,weekly=0,monthly=0".parse().unwrap();
        planner.expected(&Volume::default(), stored, &retention)
    }

    #[test]
    fn only_a_backup_that_retention_would_keep_is_missed() {
        for (stored, listed, next, missing) in [
            ("", "b/2 a/1", "a/1 b/2", ""),
            ("a/1 b/2", "c/3 d/4", "c/3 d/4", ""),
            ("a/1 b/2", "c/3", "b/2 c/3", "b"),
            ("a/1 b/2", "", "a/1 b/2", "ab"),
            ("a/1/manual b/2", "c/3 d/4", "a/1/manual c/3 d/4", "a"),
            ("nonsense a/x", "c/3", "c/3", ""),
        ] {
            let expected = compare(stored, listed);
            assert_eq!(expected.to_string(), next);
            assert_eq!(
                String::from_iter(expected.missing().map(|entry| entry.id.as_str())),
                missing
            );
        }
    }

    #[test]
    fn a_list_at_its_limit_stays_as_it_is() {
        let listed = Vec::from_iter((0..1100).map(|number| format!("{number}/{number}"))).join(" ");
        let stored = compare("", &listed).to_string();

        assert!(stored.starts_with("100/100 "));
        assert_eq!(compare(&stored, &listed).to_string(), stored);
    }
}
