//! Notices when a volume's history has forked, and knows which copies are on the other branch.
//!
//! A history forks when the cluster forgets copies that it has made: a virtual machine is rolled back, a disk
//! is rewound, or the quorum is recovered on an outdated master. The volume then goes on in a new generation,
//! whose lineage lists the forgotten copies as a [`Branch`]. Every later copy carries that list, so the fork
//! is known even after the loss of the cluster.
//!
//! The copies of the other branch are neither overwritten nor expired, and a restore asks which branch to
//! take. That ends when an administrator discards the other branch, or restores the volume from it.

use super::copy::{DataCopy, newest};
use super::facts::{Planner, Volume, is_in_history};
use super::live::{Arrival, Verdict};
use crate::model::volume_operations::Ownership;
use crate::volume_worker::lineage::{Branch, Lineage};

/// Every copy carries the list of branches, so only the latest entries stay.
const BRANCHES_MAX: usize = 64;

/// Where a copy stands in a history that may have forked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// On the branch that pods use, or before the fork.
    Running,
    Other,
    Discarded,
}

/// Returns on which side of the forks in `branches` a copy is.
pub fn side_of(branches: &[Branch], copy: &DataCopy) -> Side {
    let contains =
        |branch: &&Branch| copy.lineage().is_some_and(|lineage| branch.contains(lineage));

    match branches.iter().find(contains) {
        None => Side::Running,
        Some(branch) if branch.is_discarded => Side::Discarded,
        Some(_) => Side::Other,
    }
}

/// Returns the branches that the latest of one volume's copies lists.
pub fn listed_by_latest(copies: &[&DataCopy]) -> Vec<Branch> {
    let lineages = copies.iter().filter_map(|copy| copy.lineage());
    let latest = lineages.max_by_key(|lineage| (lineage.generation.number, lineage.sequence));
    latest.map(|lineage| lineage.branches.clone()).unwrap_or_default()
}

/// Returns the newest copy of each branch that has not been discarded.
pub(super) fn tips<'a>(branches: &[Branch], copies: &[&'a DataCopy]) -> Vec<&'a DataCopy> {
    let mut found = Vec::new();
    for branch in branches {
        let mut members = copies.to_vec();
        members.retain(|copy| side_of(std::slice::from_ref(branch), copy) == Side::Other);
        found.extend(newest(&members));
    }

    found
}

impl Planner {
    /// Returns the other branches of a volume, including those that are not in its lineage yet.
    pub fn branches(&self, volume: &Volume) -> Vec<Branch> {
        [self.listed_branches(volume), self.unlisted_branches(volume)].concat()
    }

    /// Returns the volume's copies that stand on one side.
    pub fn copies_on(&self, side: Side, volume: &Volume) -> Vec<&DataCopy> {
        let branches = self.branches(volume);
        let mut copies = self.copies_of(volume);
        copies.retain(|copy| side_of(&branches, copy) == side);
        copies
    }

    /// Returns the newest sound backup on the volume's running branch, with the other backups of its pause.
    pub fn newest_backup_set(&self, volume: &Volume) -> Vec<&DataCopy> {
        let mut backups = self.copies_on(Side::Running, volume);
        backups.retain(|copy| copy.is_backup() && !copy.is_damaged());
        let Some(backup) = newest(&backups).into_iter().max_by_key(|copy| copy.time) else {
            return Vec::new();
        };

        let partners = backup.companions().iter().filter_map(|claim| self.partner(backup, claim));
        std::iter::once(backup).chain(partners).collect()
    }

    /// Returns the retained data of discarded branches, which may be erased. Returns nothing unless the
    /// volume's live data is verified and current, because the volume may otherwise need that data after all.
    pub fn to_discard(&self, volume: &Volume) -> Vec<&DataCopy> {
        if volume.is_unverified || self.judge(volume) != Verdict::Current {
            return Vec::new();
        }

        let mut copies = self.copies_on(Side::Discarded, volume);
        copies.retain(|copy| copy.is_reachable && copy.keep_reason().is_some());
        copies
    }

    /// Returns a sequence number above those of all known copies, also in other generations.
    pub fn next_sequence(&self, volume: &Volume) -> u64 {
        let numbers = self.copies_of(volume).into_iter().filter_map(|copy| copy.origin.sequence());
        numbers.chain(volume.standby_sequence).max().unwrap_or(0).saturating_add(1)
    }

    fn listed_branches(&self, volume: &Volume) -> Vec<Branch> {
        match (self.live_data(volume).and_then(DataCopy::lineage), &volume.recorded) {
            (Some(live), _) if is_in_use(volume, live) => live.branches.clone(),
            (_, Some(recorded)) if !volume.is_unverified => recorded.branches.clone(),
            _ => listed_by_latest(&self.copies_of(volume)),
        }
    }

    /// Returns the branches that this cluster has made, and of which the live data knows nothing.
    pub(super) fn unlisted_branches(&self, volume: &Volume) -> Vec<Branch> {
        let Some(data) = self.live_data(volume) else { return Vec::new() };

        // Pods never wait for data whose record is stale, however old that record is.
        let in_use = data.lineage().filter(|live| is_in_use(volume, live));
        let Some(live) = in_use.or(data.stale_lineage.as_deref()) else { return Vec::new() };

        // Release 0.3.0 stored no number, without which nothing shows that a copy is ahead of the data.
        if live.sequence.is_none() {
            return Vec::new();
        }

        let mut copies = self.copies_of(volume);
        copies.retain(|copy| !copy.was_live() && self.ownership(copy) == Ownership::Own);
        let lineages = || copies.iter().filter_map(|copy| copy.lineage());

        let mut found = Vec::new();
        if volume.standby_sequence > live.sequence || lineages().any(|copy| copy.is_ahead_of(live))
        {
            let generation = live.generation.id.clone();
            found.push(Branch { generation, after: live.sequence, is_discarded: false });
        }

        for Lineage { generation, .. } in lineages() {
            let is_found = found.iter().any(|branch| branch.generation == generation.id);
            if !is_found && !is_in_history(Some(&live.generation), generation) {
                found.push(Branch { generation: generation.id.clone(), ..Branch::default() });
            }
        }
        found
    }

    /// Returns the branches that the volume's next generation lists.
    pub(super) fn next_branches(&self, volume: &Volume, arrival: Arrival<'_>) -> Vec<Branch> {
        let mut branches = self.branches(volume);
        if let Arrival::Relocated(source) | Arrival::Restored(source) = arrival
            && let Some(source) = source.lineage()
        {
            branches.retain(|branch| !descends_from(source, branch));
        }

        branches.split_off(branches.len().saturating_sub(BRANCHES_MAX))
    }
}

/// Whether pods may be writing to live data of this lineage. Outdated data is no branch: its pods wait.
fn is_in_use(volume: &Volume, live: &Lineage) -> bool {
    !volume.generation().is_some_and(|recorded| recorded.supersedes(&live.generation))
}

/// Whether data of this lineage continues `branch`. A restore of such data chooses that branch.
fn descends_from(lineage: &Lineage, branch: &Branch) -> bool {
    let has_left_it = lineage.branches.iter().any(|own| own.generation == branch.generation);
    let is_later = lineage.generation.superseded.contains_key(&branch.generation);
    branch.contains(lineage) || (is_later && !has_left_it)
}
