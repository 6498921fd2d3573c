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
use crate::volume_worker::lineage::Branch;

/// The most backups in the list, which must fit into an annotation. The default retention keeps 79 at most.
const ENTRIES_MAX: usize = 1000;
const MANUAL: &str = "/manual";
const OTHER_BRANCH: &str = "/other";

/// One expected backup. It is stored as `ID/UNIX-TIME`, followed by [`MANUAL`] and [`OTHER_BRANCH`] if they
/// apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: String,
    pub time: Timestamp,
    is_manual: bool,
    /// Whether the backup is on another branch, where no retention rule removes it.
    is_on_other_branch: bool,
    pub is_missing: bool,
}

/// The expected backups of a volume, with the newest last.
#[derive(Debug)]
pub struct Expected(Vec<Entry>);

impl Entry {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/');
        Some(Self {
            id: parts.next()?.to_owned(),
            time: Timestamp::from_second(parts.next()?.parse().ok()?).ok()?,
            is_manual: text.contains(MANUAL),
            is_on_other_branch: text.contains(OTHER_BRANCH),
            is_missing: false,
        })
    }

    fn of(backup: &DataCopy) -> Self {
        let is_manual = matches!(backup.place, Place::Repository { is_manual: true, .. });
        Self {
            id: backup.id.clone(),
            time: backup.time,
            is_manual,
            is_on_other_branch: false,
            is_missing: false,
        }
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

    /// Returns the latest remaining backups, with the newest first, if one of the last two backups is
    /// missing. The last but one counts too, because the last may have been made only to replace it, and
    /// after the mistake that a restore is to undo.
    pub fn around_recent_loss(&self) -> Vec<&Entry> {
        let newest_first = || self.0.iter().rev();
        if !newest_first().take(2).any(|entry| entry.is_missing) {
            return Vec::new();
        }

        newest_first().filter(|entry| !entry.is_missing).take(2).collect()
    }

    /// Returns the newest backup if the repository has lost it.
    pub fn missing_newest(&self) -> Option<&Entry> {
        self.0.last().filter(|entry| entry.is_missing)
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.0.iter().map(|entry| {
            let manual = if entry.is_manual { MANUAL } else { "" };
            let branch = if entry.is_on_other_branch { OTHER_BRANCH } else { "" };
            format!("{}/{}{manual}{branch}", entry.id, entry.time.as_second())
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

        let branches = self.branches(volume);
        mark_other_branch(&mut entries, &branches, &listed);

        let gone: Vec<_> =
            entries.iter().filter(|entry| entry.is_missing).map(Entry::as_copy).collect();
        let expired = retention.expired_by_time(listed.iter().copied().chain(&gone).collect());
        let expired = expired.into_iter().filter(|backup| !listed_ids.contains(&backup.id));

        let discarded =
            listed.iter().copied().filter(|backup| side_of(&branches, backup) == Side::Discarded);

        let excused: HashSet<_> = expired.chain(discarded).map(|backup| &backup.id).collect();
        entries.retain(|entry| entry.is_on_other_branch || !excused.contains(&entry.id));
        Expected(entries.split_off(entries.len().saturating_sub(ENTRIES_MAX)))
    }
}

/// Notes which entries are on another branch. A missing backup stays there until the fork has ended.
fn mark_other_branch(entries: &mut [Entry], branches: &[Branch], listed: &[&DataCopy]) {
    let is_forked = branches.iter().any(|branch| !branch.is_discarded);
    let others = listed.iter().filter(|backup| side_of(branches, backup) == Side::Other);
    let others: HashSet<_> = others.map(|backup| &backup.id).collect();

    for entry in entries {
        entry.is_on_other_branch = others.contains(&entry.id)
            || (entry.is_on_other_branch && entry.is_missing && is_forked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_identity::Identity;
    use crate::volume_worker::lineage::Lineage;

    fn compare(stored: &str, listed: &str) -> Expected {
        compare_for(&Volume::default(), stored, listed)
    }

    fn compare_for(volume: &Volume, stored: &str, listed: &str) -> Expected {
        let copies =
            listed.split(' ').filter_map(Entry::parse).map(|entry| entry.as_copy()).collect();
        let planner = Planner { identity: Identity::default(), now: Timestamp::UNIX_EPOCH, copies };
        let retention = "last=2,hourly=0,daily=0,weekly=0,monthly=0".parse().unwrap();
        planner.expected(volume, stored, &retention)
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

    #[test]
    fn retention_does_not_excuse_a_loss_on_the_other_branch() {
        for (is_discarded, next) in [(false, "a/1/other c/3 d/4"), (true, "c/3 d/4")] {
            let branches = vec![Branch { is_discarded, ..Branch::default() }];
            let volume = Volume {
                recorded: Some(Lineage { branches, ..Lineage::default() }),
                ..Volume::default()
            };
            assert_eq!(compare_for(&volume, "a/1/other", "c/3 d/4").to_string(), next);
        }
    }

    #[test]
    fn a_restore_asks_until_the_replacement_of_a_lost_backup_has_a_successor() {
        for (listed, choices) in [("a/1", "a"), ("a/1 c/3", "ca"), ("a/1 c/3 d/4", "")] {
            let expected = compare("a/1 b/2/manual", listed);
            let found = expected.around_recent_loss().into_iter().map(|entry| entry.id.as_str());
            assert_eq!(String::from_iter(found), choices);
        }
    }
}
