//! Chooses the copies for PVCs that are used together. The copies are from one point in time, unless the user
//! has named each of them.

use std::time::Duration;

use jiff::Timestamp;

use super::request::Problem;
use crate::model::volume_operations::{
    BACKUP_REUSE_MAX, BackupKind, BackupSpec, Ownership, VolumeBackup,
};
use crate::object::time;

/// How far apart in time the retained data of PVCs may be, and still count as one deletion. No pod runs while
/// one of its PVCs is gone.
const DELETION_SPAN: Duration = Duration::from_secs(10 * 60);

/// A PVC that gets a copy's data.
pub(super) struct Member<'a> {
    pub claim: &'a str,
    /// The handle of its volume in the snapshot.
    pub handle: String,
    /// The copies of all volumes that a PVC of this name has had.
    pub copies: Vec<&'a VolumeBackup>,
    /// The copy that the user or an interrupted run has chosen.
    pub named: Option<&'a VolumeBackup>,
    /// The time up to which its data was backed up, as the snapshot has it. A volume that has not changed
    /// gets no new backup, so this can be later than the time of the last one.
    pub backed_up_until: Option<Timestamp>,
}

/// Which kinds of copies fit the present state of the PVCs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Allowed {
    Any,
    /// Only backups, because present data is replaced. Retained data may hold the very mistake to undo.
    Backups,
    /// Only the data retained at deletion. The pod's other PVCs keep their data, and only the last state of
    /// the missing PVCs matches that data.
    Deleted,
}

/// Returns a copy for each member: the closest to `time`, or else the newest. Returns `None` if they have no
/// time in common.
pub(super) fn choose<'a>(
    members: &[Member<'a>],
    allowed: Allowed,
    time: Option<Timestamp>,
) -> Option<Vec<&'a VolumeBackup>> {
    if let Some(named) = members.iter().map(|member| member.named).collect() {
        return Some(named);
    }

    let mut anchors: Vec<_> = members.iter().filter_map(|member| member.named).collect();
    if anchors.is_empty() {
        anchors = members.first()?.own_copies();
    }

    anchors.retain(|copy| match allowed {
        Allowed::Any => true,
        Allowed::Backups => matches!(copy.spec.kind, BackupKind::Scheduled | BackupKind::Manual),
        Allowed::Deleted => copy.spec.kind == BackupKind::Deleted,
    });
    anchors.sort_by_key(|copy| std::cmp::Reverse(recency(&copy.spec)));
    if let Some(time) = time {
        let first = members.first()?;
        anchors.sort_by_key(|copy| distance(first.last_time_of(&copy.spec), time));
    }

    anchors.into_iter().find_map(|anchor| members.iter().map(|it| it.copy_beside(anchor)).collect())
}

/// Returns a sort key that is highest for the newest copy.
///
/// The cluster's planner marks the newest copy, and the others are ordered by generation and time. The data
/// of a deleted volume counts as its last generation if the node has recorded none.
fn recency(copy: &BackupSpec) -> impl Ord + use<> {
    let last = (copy.kind == BackupKind::Deleted).then_some(u64::MAX);
    (copy.newest, copy.generation.or(last), copy.time)
}

fn distance(left: Timestamp, right: Timestamp) -> Duration {
    left.duration_since(right).unsigned_abs()
}

impl<'a> Member<'a> {
    /// Returns the copies of the volume that the PVC has in the snapshot. Copies made by an unrelated cluster
    /// are returned only if there are no others.
    pub fn own_copies(&self) -> Vec<&'a VolumeBackup> {
        let mut copies = self.copies.clone();
        copies.retain(|copy| copy.spec.volume == self.handle);
        if copies.iter().any(|copy| copy.spec.ownership != Ownership::Foreign) {
            copies.retain(|copy| copy.spec.ownership != Ownership::Foreign);
        }
        copies
    }

    /// Returns the latest time at which the volume is known to have had a copy's data. A backup on request
    /// also stands for the later requests that have found no change.
    fn last_time_of(&self, copy: &BackupSpec) -> Timestamp {
        let Some(until) = self.backed_up_until else { return copy.time };
        let is_followed = self.own_copies().iter().any(|other| {
            copy.time < other.spec.time && other.spec.time.as_second() <= until.as_second()
        });

        let may_be_reused = copy.kind == BackupKind::Manual
            && distance(copy.time, until) < BACKUP_REUSE_MAX
            && !is_followed;
        if may_be_reused { until.max(copy.time) } else { copy.time }
    }

    /// Returns this PVC's copy from the same point in time as `anchor`.
    fn copy_beside(&self, anchor: &VolumeBackup) -> Option<&'a VolumeBackup> {
        let anchor = &anchor.spec;
        let span = if anchor.kind == BackupKind::Deleted { DELETION_SPAN } else { Duration::ZERO };

        let mut copies = self.named.map_or_else(|| self.copies.clone(), |named| vec![named]);
        copies.retain(|copy| {
            copy.spec.kind == anchor.kind && copy.spec.ownership == anchor.ownership
        });
        let closest = copies.into_iter().min_by_key(|copy| distance(copy.spec.time, anchor.time));
        closest.filter(|copy| distance(copy.spec.time, anchor.time) <= span)
    }

    /// Fails if the volume's history has forked, or a later PVC of the same name has newer data than
    /// `chosen`. Only the user knows whether the later PVC continued from a restore, or began empty by
    /// mistake.
    pub fn check_newest(&self, chosen: &BackupSpec) -> Result<(), Problem> {
        let branches = self.own_copies().into_iter().filter(|copy| copy.spec.newest);
        let branches: Vec<_> = branches.map(|copy| describe(&copy.spec)).collect();
        if branches.len() > 1 {
            let claim = self.claim.to_owned();
            return Err(Problem::Forked { claim, copies: branches.join(" or ") });
        }

        let others = self.copies.iter().map(|copy| &copy.spec).filter(|copy| {
            copy.volume != chosen.volume
                && copy.time > chosen.time
                && copy.ownership != Ownership::Foreign
        });
        let Some(later) = others.max_by_key(|copy| copy.time) else { return Ok(()) };

        let claim = self.claim.to_owned();
        Err(Problem::NameReused { claim, own: describe(chosen), later: describe(later) })
    }
}

pub(super) fn describe(copy: &BackupSpec) -> String {
    let origin = if copy.ownership == Ownership::Foreign { ", of another cluster" } else { "" };
    format!("{} ({:?}, {}{origin})", copy.id, copy.kind, time::seconds(copy.time))
}
