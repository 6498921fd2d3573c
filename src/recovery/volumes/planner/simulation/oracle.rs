//! Judges what happens by the writes that copies really have, and by what people have accepted.
//!
//! # What is accepted
//!
//! A failover, a restore and an empty volume accept that the pod gets that data, but not that any other
//! copy is erased. A restore also gives up the data that it replaces, after a day. A deletion gives up all
//! writes, and the retention all backups but the newest and the newest set.
//!
//! # What cannot be known
//!
//! - Copies on nodes that do not answer. A restored cluster waits only for the nodes that its snapshot names.
//! - Whether another cluster from the same snapshot was a rehearsal or the successor.
//! - How new the data is that an interrupted move has left, since no lineage tells of that move. After a
//!   later loss, it may be passed over, and expire once a person has chosen other data.
//! - Which cluster made a backup by release 0.2.0. So only an original cluster has made any here.
//! - That retained data has become the newest, until the leader has seen the loss. Here, it does in time.
//!
//! No pod writes on a node that is down. Clocks are wrong only in [`super::setbacks`].

use jiff::SignedDuration;

use super::world::{Data, Truth, World};
use crate::model::volume_copies::KeepReason;
use crate::model::volume_operations::{OperationKind, OperationSpec};
use crate::recovery::volumes::planner::copy::{DataCopy, Place};
use crate::recovery::volumes::planner::facts::{NodeState, Volume};

/// For how long a restore can be undone.
const UNDO_TIME: SignedDuration = SignedDuration::from_hours(24);

impl Data {
    fn is_behind(self, other: Self) -> bool {
        self.changed < other.changed && other.writes & !self.writes != 0
    }
}

impl World {
    /// Notes that a pod has written to the PVC's live data, or that a person has chosen to go on with that
    /// data.
    pub fn accept(&mut self, claim: &str, write: u128, is_alone: bool) {
        let claim = self.cluster.claims.get_mut(claim).unwrap();
        let live = self.planner.live_data(&claim.volume).unwrap();
        let Truth { data, is_leftover, .. } = self.truths.get_mut(&live.id).unwrap();
        *is_leftover = false;

        *data = Data {
            writes: data.writes | write,
            changed: self.planner.now,
            site: self.cluster.site,
            is_alone: is_alone || (data.is_alone && write == 0),
        };
        claim.due = *data;
    }

    pub fn mark_leftover(&mut self, handle: &str, node: &str, is_leftover: bool) {
        if let Some(directory) = self.planner.find(handle, &Place::Directory, node) {
            self.truths.get_mut(&directory.id).unwrap().is_leftover = is_leftover;
        }
    }

    pub fn give_up(&mut self, volume: &Volume, writes: u128) {
        *self.given_up.entry(volume.handle.clone()).or_default() |= writes;
    }

    /// Notes that a volume from a cluster snapshot is released to its pod, which must get the newest data
    /// that could be found by then.
    pub fn expect_newest(&mut self, volume: &Volume) {
        let found = self.evidence(&volume.handle).map(|copy| self.data(copy));
        let due = self.cluster.claims[&volume.claim].due;
        self.claim(&volume.claim).due = found.chain([due]).max_by_key(|it| it.changed).unwrap();
    }

    fn is_by_us_or_ancestor(&self, copy: &DataCopy) -> bool {
        let maker = &self.truths[&copy.id].cluster;
        *maker == self.cluster.identity.id || self.cluster.identity.ancestors.contains(maker)
    }

    /// Returns the reachable copies of a volume that belong to this cluster's past.
    fn evidence(&self, handle: &str) -> impl Iterator<Item = &DataCopy> {
        self.reachable().filter(move |copy| copy.origin.handle == handle).filter(|copy| {
            let data = self.data(copy);
            let is_past = data.site == self.cluster.site || data.changed < self.cluster.site;
            is_past
                && !self.truths[&copy.id].is_leftover
                && (!copy.is_backup() || self.is_by_us_or_ancestor(copy))
        })
    }

    /// Whether a volume that a snapshot shows as waiting for its first data has had some since.
    pub fn has_been_used(&self, claim: &str) -> bool {
        let volume = &self.cluster.claims[claim].volume;
        volume.is_unverified && self.evidence(&volume.handle).next().is_some()
    }

    fn is_whole_set(&self, backup: &DataCopy) -> bool {
        let set = self.reachable().filter(|other| other.is_backup() && other.time == backup.time);
        set.count() == self.claim_names.len()
    }

    /// Asserts that the pod gets neither empty nor older data, nor data of two points in time.
    pub fn check_pod(&self) {
        let Some(mounted) = self.mounted() else { return };
        let first = self.data(mounted[0]);

        for live in mounted {
            let data = self.data(live);
            let due = self.cluster.claims[&live.origin.claim].due;
            assert!(!data.is_behind(due), "the pod starts on older data: {live}");

            let has_same_last_write = data.writes.leading_zeros() == first.writes.leading_zeros();
            assert!(
                has_same_last_write || data.is_alone || first.is_alone,
                "the pod starts on two points in time: {live}"
            );
        }
    }

    /// Asserts that a restore that names no copy takes the newest one, of the right volume and of this
    /// cluster.
    pub fn check_default(&self, spec: &OperationSpec, source: &DataCopy) {
        let claim = self.cluster.claims.get(&spec.claim);
        let live = claim.and_then(|claim| self.planner.live_data(&claim.volume));
        let namesakes = || self.reachable().filter(|it| it.origin.claim == spec.claim);
        let is_undelete = spec.kind == OperationKind::Undelete;

        let is_related =
            self.is_by_us_or_ancestor(source) || self.truths[&source.id].site == self.cluster.site;
        let has_own = namesakes()
            .any(|it| it.is_backup() && self.truths[&it.id].cluster == self.cluster.identity.id);
        assert!(is_related || !has_own, "a restore takes another cluster's backup: {source}");

        let own = claim.into_iter().flat_map(|claim| self.evidence(&claim.volume.handle));
        for other in self.evidence(&source.origin.handle).chain(own) {
            let is_eligible = match other.is_backup() {
                _ if is_undelete => other.keep_reason() == Some(KeepReason::Deleted),
                true => !(spec.all_claims || spec.only_if_missing) || self.is_whole_set(other),
                false => live.is_none() || spec.only_if_missing,
            };
            assert!(
                !is_eligible || !self.data(source).is_behind(self.data(other)),
                "a restore passes over newer data: {source} instead of {other}"
            );
        }

        if self.mounted().is_some() && !is_undelete && self.usurpers.contains(&source.origin.handle)
        {
            let mut backups =
                namesakes().filter(|it| it.is_backup() && self.is_by_us_or_ancestor(it));
            assert!(
                backups.all(|it| it.origin.handle == source.origin.handle),
                "a re-created PVC hides the backups of the earlier one: {source}"
            );
        }
    }

    /// Asserts that overwriting a copy loses no write.
    pub fn check_redundant(&self, copy: &DataCopy) {
        let given_up = self.given_up.get(&copy.origin.handle).copied().unwrap_or(0);
        let others = self.reachable().filter(|it| it.origin.handle == copy.origin.handle);
        let covered = others.fold(given_up, |all, other| all | self.data(other).writes);

        assert!(
            self.data(copy).writes & !covered == 0,
            "the only copy of a write is given up: {copy}"
        );
    }

    pub fn check_retained(&self, copy: &DataCopy) {
        let has_limit = matches!(copy.place, Place::Retained { expires: Some(_), .. });
        if has_limit && !self.truths[&copy.id].is_leftover {
            self.check_redundant(copy);
        }
    }

    /// Asserts that a node was allowed to erase this retained data, for its age or for lack of space.
    pub fn check_erased(&self, copy: &DataCopy) {
        let is_recent = self.planner.now.duration_since(copy.time) < UNDO_TIME;
        let is_replaced = copy.keep_reason() == Some(KeepReason::Replaced);
        assert!(!(is_recent && is_replaced), "what a restore has replaced is erased: {copy}");

        let Some(volume) = self.volume(&copy.origin.claim) else { return };
        let is_lost =
            volume.node_state != NodeState::Down && self.planner.live_data(&volume).is_none();
        if is_lost && volume.handle == copy.origin.handle {
            let mut others = self.reachable().filter(|it| it.origin.handle == volume.handle);
            assert!(
                others.any(|other| !self.data(other).is_behind(self.data(copy))),
                "the newest copy of a lost volume is erased: {copy}"
            );
        }
    }

    pub fn check_expired(&self, expired: &[&DataCopy]) {
        let identity = &self.cluster.identity;
        let stays = |copy: &DataCopy| expired.iter().all(|it| it.id != copy.id);

        for backup in expired {
            let is_ours = self.truths[&backup.id].cluster == identity.id
                || (identity.has_taken_over && self.is_by_us_or_ancestor(backup));
            assert!(
                is_ours && !identity.is_rehearsal,
                "another cluster's backup expires: {backup}"
            );
            if self.cluster.deletions.contains_key(&backup.origin.handle) {
                continue;
            }

            let mut left = self.reachable().filter(|it| it.is_backup() && stays(it));
            let has_successor = left.any(|other| {
                other.origin.handle == backup.origin.handle
                    && !self.data(other).is_behind(self.data(backup))
                    && (self.is_whole_set(other) || !self.is_whole_set(backup))
            });
            assert!(has_successor, "the newest backup or set expires: {backup}");

            let mut set = self.reachable().filter(|it| it.is_backup() && it.time == backup.time);
            assert!(!set.any(stays), "a part of a set expires: {backup}");
        }
    }
}
