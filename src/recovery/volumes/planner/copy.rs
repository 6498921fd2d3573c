//! Describes a volume's live data, standbys, retained data and backups in one type, and orders them by age.

use std::fmt;

use jiff::{SignedDuration, Timestamp};
use sha2::{Digest, Sha256};

use crate::model::volume_copies::KeepReason::{Deleted, Moved, Replaced, SetAside};
use crate::model::volume_copies::{Directory, KeepReason, RetainedData, StandbyCopy};
use crate::stdx::ids;
use crate::volume_worker::job::{Backup, Origin};
use crate::volume_worker::lineage::{Generation, Lineage};

const ID_LENGTH: usize = 8;
/// The longest part of a PVC's name in a VolumeBackup's name. It leaves room for the ID.
const CLAIM_NAME_LENGTH_MAX: usize = 240;
/// The longest time between the deletions of one pod's PVCs for which their retained data still counts as
/// simultaneous.
const DELETION_SPREAD: SignedDuration = SignedDuration::from_mins(10);
/// The same limit for the data that a pod's volumes have left on a former node, which the leader retires one
/// volume at a time.
const RETIREMENT_SPREAD: SignedDuration = SignedDuration::from_mins(1);

/// One copy of a volume: live data, a standby, retained data or a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataCopy {
    pub id: String,
    pub origin: Origin,
    pub place: Place,
    /// The node that has the data, or that made the backup.
    pub node: String,
    /// The data's point in time. For data that was live, this only says when it was last seen live.
    pub time: Timestamp,
    pub is_reachable: bool,
    /// See [`Directory::stale_lineage`].
    pub stale_lineage: Option<Box<Lineage>>,
    pub is_checkpoint: bool,
    /// The disk space of retained data, if its node has measured that.
    pub retained_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// Where pods get their data, if the volume is on this node.
    Directory,
    Standby,
    Retained {
        reason: KeepReason,
        expires: Option<Timestamp>,
        is_point_in_time: bool,
    },
    Repository {
        full_id: String,
        is_manual: bool,
        is_damaged: bool,
        bytes: u64,
        disk_bytes: u64,
    },
}

pub fn short_id(id: &str) -> String {
    id.chars().take(ID_LENGTH).collect()
}

impl DataCopy {
    pub fn backup(backup: &Backup) -> Self {
        let place = Place::Repository {
            full_id: backup.id.clone(),
            is_manual: backup.is_manual,
            is_damaged: backup.is_damaged,
            bytes: backup.bytes,
            disk_bytes: backup.disk_bytes.unwrap_or(backup.bytes),
        };

        Self::new(&backup.id, &backup.origin.node, place, &backup.origin, backup.time)
    }

    pub fn kept(node: &str, kept: &RetainedData) -> Self {
        let is_point_in_time = kept.copied.is_some();
        let place =
            Place::Retained { reason: kept.reason, expires: kept.expires, is_point_in_time };

        let copy = Self::new(&kept.id, node, place, &kept.origin, kept.copied.unwrap_or(kept.time));
        Self { is_checkpoint: kept.is_checkpoint(), retained_bytes: kept.bytes, ..copy }
    }

    pub fn standby(node: &str, standby: &StandbyCopy) -> Self {
        let id = derived_id("standby", node, &standby.origin);
        Self::new(&id, node, Place::Standby, &standby.origin, standby.time)
    }

    pub fn directory(node: &str, directory: &Directory) -> Self {
        let id = derived_id("directory", node, &directory.origin);
        let copy = Self::new(&id, node, Place::Directory, &directory.origin, directory.modified);
        Self { stale_lineage: directory.stale_lineage.clone(), ..copy }
    }

    fn new(id: &str, node: &str, place: Place, origin: &Origin, time: Timestamp) -> Self {
        let node = node.to_owned();
        Self {
            id: short_id(id),
            origin: origin.clone(),
            place,
            node,
            time,
            is_reachable: true,
            stale_lineage: None,
            is_checkpoint: false,
            retained_bytes: None,
        }
    }

    /// Returns the name of its VolumeBackup.
    pub fn name(&self) -> String {
        let claim: String = self.origin.claim.chars().take(CLAIM_NAME_LENGTH_MAX).collect();
        format!("{}-{}", claim.trim_end_matches('.'), self.id)
    }

    pub fn is_called(&self, name: &str) -> bool {
        self.id == name || self.backup_id() == Some(name) || self.name() == name
    }

    pub fn backup_id(&self) -> Option<&str> {
        match &self.place {
            Place::Repository { full_id, .. } => Some(full_id),
            _ => None,
        }
    }

    /// Returns the disk space that a backup's files need. It is not known for other copies.
    pub fn disk_bytes(&self) -> Option<u64> {
        match self.place {
            Place::Repository { disk_bytes, .. } => Some(disk_bytes),
            _ => None,
        }
    }

    pub fn is_backup(&self) -> bool {
        self.backup_id().is_some()
    }

    /// Whether this is a backup that lacks a part of what was backed up.
    pub fn is_damaged(&self) -> bool {
        matches!(self.place, Place::Repository { is_damaged: true, .. })
    }

    pub fn keep_reason(&self) -> Option<KeepReason> {
        match self.place {
            Place::Retained { reason, .. } => Some(reason),
            _ => None,
        }
    }

    pub fn lineage(&self) -> Option<&Lineage> {
        self.origin.lineage.as_deref()
    }

    pub fn generation(&self) -> Option<&Generation> {
        self.lineage().map(|lineage| &lineage.generation)
    }

    pub fn companions(&self) -> &[String] {
        self.lineage().map_or(&[], |lineage| &lineage.companions)
    }

    /// Whether this is or was the directory to which pods wrote, so that it has all writes of its generation.
    pub fn was_live(&self) -> bool {
        matches!(self.place, Place::Directory | Place::Retained { is_point_in_time: false, .. })
    }

    /// Returns a time up to which the copy is known to have every write.
    fn earliest(&self) -> Timestamp {
        if !self.was_live() || self.keep_reason() == Some(Deleted) {
            return self.time;
        }

        self.generation().map_or(Timestamp::MIN, |generation| generation.since)
    }

    /// Returns a time after which the copy is known to have no write.
    pub fn latest(&self) -> Timestamp {
        if self.place == Place::Directory { Timestamp::MAX } else { self.time }
    }

    /// Whether `other`, a copy without a lineage, shows that the volume has left this live data for another
    /// node.
    pub fn was_left_before(&self, other: &Self) -> bool {
        let shows_node = matches!(
            other.place,
            Place::Directory | Place::Repository { .. } | Place::Retained { reason: Deleted, .. }
        );
        let is_later = self.generation().is_some_and(|ours| other.time > ours.since);
        self.was_live() && shows_node && other.node != self.node && is_later
    }

    /// Whether this is of the same generation as `other`, and has a higher sequence number.
    pub fn is_ahead_of(&self, other: &Self) -> bool {
        self.lineage().zip(other.lineage()).is_some_and(|(ours, theirs)| ours.is_ahead_of(theirs))
    }

    /// Whether this is known to be a later state of the same volume.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        let Some((ours, theirs)) = self.lineage().zip(other.lineage()) else {
            return self.earliest() > other.latest() && !self.was_left_before(other);
        };

        if ours.generation.id == theirs.generation.id {
            return match self.was_live() {
                _ if other.was_live() => false,
                // Live data has the writes of all its copies, unless its disk was set back.
                true => !theirs.is_ahead_of(ours),
                false if are_ordered_by_number(ours, theirs) => ours.sequence > theirs.sequence,
                false => (self.time, &self.id) > (other.time, &other.id),
            };
        }

        // A restored cluster supersedes its original only up to the restore.
        let has_gone_on =
            ours.cluster != theirs.cluster && other.earliest() > ours.generation.since;
        ours.generation.supersedes(&theirs.generation) && !has_gone_on
    }

    /// Whether this copy and a copy of another PVC are from the same moment, so that their pod can use both.
    pub fn is_simultaneous(&self, other: &Self) -> bool {
        if !self.was_live() {
            return !other.was_live() && self.time == other.time;
        }
        if !other.was_live() || self.node != other.node {
            return false;
        }

        let spread = match (self.keep_reason(), other.keep_reason()) {
            // Pods run between two restores, so only the data that one restore has replaced belongs together.
            (Some(Replaced), Some(Replaced)) => return self.time == other.time,
            (Some(Deleted), Some(Deleted)) => DELETION_SPREAD,
            (Some(Moved | SetAside), Some(Moved | SetAside)) => RETIREMENT_SPREAD,
            (None, None) => SignedDuration::MAX,
            _ => return false,
        };
        let were_live_together = match (self.generation(), other.generation()) {
            (Some(ours), Some(theirs)) => {
                ours.since.max(theirs.since) <= self.latest().min(other.latest())
            }
            // What an abandoned operation has left has no lineage, and may lie beside older data.
            (ours, theirs) => ours == theirs,
        };

        were_live_together && self.time.duration_since(other.time).abs() <= spread
    }
}

/// Whether the sequence numbers of two copies tell which has the later data. They do not if release 0.3.0
/// made one of them, or if a backup and a standby were being made at once.
fn are_ordered_by_number(one: &Lineage, other: &Lineage) -> bool {
    let Some((first, second)) = one.sequence.zip(other.sequence) else { return false };
    first != second && one.overlaps != Some(second) && other.overlaps != Some(first)
}

/// Returns the newest of one volume's copies. It returns several if they cannot be ordered, as after a fork.
pub fn newest<'a>(copies: &[&'a DataCopy]) -> Vec<&'a DataCopy> {
    let mut found = copies.to_vec();
    found.retain(|copy| !copies.iter().any(|other| other.is_newer_than(copy)));

    // With wrong clocks, copies with and without a lineage can each seem newer than the next, in a cycle.
    if found.is_empty() { copies.to_vec() } else { found }
}

fn derived_id(kind: &str, node: &str, origin: &Origin) -> String {
    ids::hex(&Sha256::digest(format!("{kind}/{node}/{}", origin.handle)))
}

impl fmt::Display for DataCopy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, node, .. } = self;
        let time = self.time.strftime("%FT%TZ");

        match &self.place {
            Place::Directory => write!(out, "{id} (the directory on node {node}")?,
            Place::Standby => write!(out, "{id} (the standby of {time} on node {node}")?,
            Place::Retained { .. } if self.is_checkpoint => {
                write!(out, "{id} (a checkpoint of {time} on node {node}")?
            }
            Place::Retained { reason, .. } => {
                write!(out, "{id} ({reason:?} at {time} on node {node}")?
            }
            Place::Repository { bytes, .. } => {
                write!(out, "{id} (a backup of {time}, {bytes} bytes")?
            }
        }

        write!(out, ", volume {}", self.origin.handle)?;
        if let Some(Lineage { cluster, generation, .. }) = self.lineage() {
            write!(out, ", generation {} of cluster {}", generation.number, short_id(cluster))?;
        }
        write!(out, ")")
    }
}
