//! The work of `pvcs`, `generations`, `inventory`, `replicas` and `repository`, without their I/O.

use super::world::World;
use crate::model::volume_copies::KeepReason;
use crate::model::volume_operations::{OperationKind, OperationSpec};
use crate::recovery::volumes::planner::copy::{DataCopy, Place};
use crate::recovery::volumes::planner::facts::{NodeState, Volume};
use crate::recovery::volumes::planner::live::{Arrival, Verdict};
use crate::volume_worker::lineage::Lineage;

const RETENTION: &str = "last=1,hourly=0,daily=0,weekly=0,monthly=0,manual=1,deleted-days=1";

impl World {
    pub fn reconcile(&mut self) {
        for claim in self.claim_names.clone() {
            self.review(&claim);
        }
        self.volumes().iter().for_each(|volume| self.retire_former_data(volume));
        self.retire_standbys();
    }

    fn review(&mut self, claim: &str) -> Option<()> {
        let volume = self.volume(claim)?;
        self.preserve(&volume);

        let standby = volume.standby_node.as_ref().filter(|_| volume.is_unverified);
        if standby.is_some_and(|node| self.state_of(node) == NodeState::Down) {
            return None;
        }

        if volume.awaits.is_some() || self.planner.successor(&volume).is_some() {
            let spec = OperationSpec {
                kind: OperationKind::Restore,
                claim: volume.claim,
                backup: volume.awaits,
                only_if_missing: true,
                ..OperationSpec::default()
            };
            return self.restore(&spec, false);
        }

        if self.planner.judge(&volume) == Verdict::Missing && volume.node_state == NodeState::Up {
            let id = self.new_id("g");
            self.record(&volume, self.planner.lineage_of_missing(&volume, id));
        }
        self.settle(&volume)
    }

    pub fn preserve(&mut self, volume: &Volume) {
        let ids: Vec<_> = self.planner.to_preserve(volume).iter().map(|it| it.id.clone()).collect();
        for id in ids {
            if let Place::Retained { expires, .. } = &mut self.copy_mut(&id).place {
                *expires = None;
            }
            self.note("preserved copy");
        }
    }

    fn settle(&mut self, volume: &Volume) -> Option<()> {
        match self.planner.judge(volume) {
            Verdict::Missing | Verdict::Outdated => return None,
            Verdict::NeedsGeneration => self.begin_generation(volume, Arrival::Found)?,
            Verdict::Current => self.record(volume, volume.recorded.clone()),
        }

        Some(())
    }

    pub fn begin_generation(&mut self, volume: &Volume, arrival: Arrival<'_>) -> Option<()> {
        let count = self.planner.copies.len();
        if let Arrival::Relocated(source) | Arrival::Restored(source) = arrival {
            self.planner.copies.push(source.clone());
        }
        let id = self.new_id("g");
        let mut lineage = self.planner.next_lineage(volume, arrival, id);
        self.planner.copies.truncate(count);

        lineage.companions = self.companions_of(&volume.claim);
        let live = self.planner.live_data(volume)?.id.clone();
        self.trace(format_args!("  {live} begins {:?}", lineage.generation));
        self.copy_mut(&live).origin.lineage = Some(Box::new(lineage.clone()));

        self.survive("leader change before a record")?;
        self.record(volume, Some(lineage));
        Some(())
    }

    fn record(&mut self, volume: &Volume, lineage: Option<Lineage>) {
        if volume.is_unverified {
            self.expect_newest(volume);
            self.note("verified volume");
        }

        let volume = &mut self.claim(&volume.claim).volume;
        volume.recorded = lineage.as_ref().map(Lineage::unnumbered);
        volume.is_unverified = false;
    }

    pub fn companions_of(&self, claim: &str) -> Vec<String> {
        self.cluster.claims.keys().filter(|other| *other != claim).cloned().collect()
    }

    /// Sometimes ends the work in progress.
    pub fn survive(&mut self, interruption: &'static str) -> Option<()> {
        if !self.one_in(12) {
            return Some(());
        }

        self.note(interruption);
        None
    }

    fn retire_former_data(&mut self, volume: &Volume) {
        for node in &volume.former_nodes {
            if volume.is_unverified || !self.is_up(node) {
                continue;
            }

            let planned = self.claim(&volume.claim).former.remove(node).unwrap();
            let reason = self.planner.reason_to_keep_former(volume, node, planned);
            if let Some(former) = self.take(volume, &Place::Directory, node) {
                self.pass(1);
                self.keep(former, reason);
                self.note(if reason == KeepReason::SetAside {
                    "data retained"
                } else {
                    "data retired"
                });
            }
        }
    }

    fn retire_standbys(&mut self) {
        let standbys = self.reachable().filter(|copy| copy.place == Place::Standby);
        let unneeded = standbys.filter(|copy| {
            self.cluster.claims.get(&copy.origin.claim).map(|it| &it.volume).is_none_or(|volume| {
                let is_its = volume.handle == copy.origin.handle
                    && volume.standby_node.as_ref() == Some(&copy.node);
                !is_its && !volume.is_unverified
            })
        });

        for standby in unneeded.cloned().collect::<Vec<_>>() {
            let reason = self.planner.reason_to_keep_standby(&standby, self.is_deleted(&standby));
            self.remove(&standby.id);
            self.keep(standby, reason);
        }
    }

    fn is_deleted(&self, copy: &DataCopy) -> bool {
        self.cluster.claims.values().all(|claim| claim.volume.handle != copy.origin.handle)
    }

    /// Returns the volumes' live data, if all of it is fit to be copied.
    pub fn verify(&mut self, volumes: &[Volume]) -> Option<Vec<DataCopy>> {
        let mut sources = Vec::new();
        for volume in volumes {
            if volume.is_unverified || volume.awaits.is_some() {
                return None;
            }
            self.settle(volume)?;

            let sequence = self.planner.next_sequence(volume);
            let id = self.planner.live_data(volume)?.id.clone();
            self.copy_mut(&id).origin.lineage.as_mut()?.sequence = Some(sequence);

            let mut live = self.planner.live_data(volume)?.clone();
            let claims = volumes.iter().map(|other| other.claim.clone());
            live.origin.lineage.as_mut()?.companions =
                claims.filter(|it| *it != volume.claim).collect();
            sources.push(live);
        }

        self.pass(1);
        Some(sources)
    }

    /// Returns the volumes that one job can read.
    fn on_one_node(&self) -> Option<Vec<Volume>> {
        let mut volumes = self.volumes();
        let node = volumes.first()?.node.clone();
        volumes.retain(|volume| volume.node == node);
        Some(volumes)
    }

    pub fn back_up(&mut self) -> Option<()> {
        let volumes = self.on_one_node().filter(|_| !self.cluster.identity.is_rehearsal)?;
        for live in self.verify(&volumes)? {
            self.survive("interrupted backup")?;
            self.store_backup(&live);
        }

        self.note("backup");
        Some(())
    }

    pub fn store_backup(&mut self, live: &DataCopy) {
        let is_manual = self.write_count.is_multiple_of(5);
        let place = Place::Repository {
            full_id: String::new(),
            is_manual,
            is_damaged: false,
            bytes: 1,
            disk_bytes: 1,
        };
        self.store(live.origin.clone(), place, &live.node, self.data(live));
    }

    pub fn update_standbys(&mut self) -> Option<()> {
        let volumes = self.on_one_node()?;
        let usual = volumes[0].standby_node.clone().filter(|node| self.is_up(node));
        let node = usual.or_else(|| self.any_node_except(&volumes[0].node))?;

        let sources = self.verify(&volumes)?;
        self.replicate(&sources, &node);
        for volume in &volumes {
            self.survive("leader change before a record")?;
            self.record_standby(&volume.claim, &node);
        }

        self.note("standby update");
        Some(())
    }

    pub fn record_standby(&mut self, claim: &str, node: &str) {
        self.claim(claim).volume.standby_node = Some(node.to_owned());
        self.claim(claim).standby_time = self.planner.now;
    }

    pub fn replicate(&mut self, sources: &[DataCopy], node: &str) {
        for live in sources {
            if let Some(old) = self.planner.find(&live.origin.handle, &Place::Standby, node) {
                let may_overwrite = self.planner.may_overwrite(old);
                let old = self.remove(&old.id.clone());
                if may_overwrite {
                    self.check_redundant(&old);
                    self.note("standby overwritten");
                } else {
                    self.keep(old, KeepReason::SetAside);
                    self.note("standby retained");
                }
            }

            self.store(live.origin.clone(), Place::Standby, node, self.data(live));
        }
    }

    pub fn expire_backups(&mut self) -> Option<()> {
        let orphans = self.reachable().filter(|copy| copy.is_backup() && self.is_deleted(copy));
        let handles: Vec<_> = orphans.map(|copy| copy.origin.handle.clone()).collect();
        for handle in handles {
            self.cluster.deletions.entry(handle).or_insert(self.planner.now);
        }

        let expired = self.planner.expired(
            &RETENTION.parse().ok()?,
            &self.volumes(),
            &self.cluster.deletions,
        );
        self.check_expired(&expired);

        for id in expired.iter().map(|backup| backup.id.clone()).collect::<Vec<_>>() {
            self.remove(&id);
            let is_own = self.truths[&id].cluster == self.cluster.identity.id;
            self.note(if is_own { "own backup expired" } else { "inherited backup expired" });
        }
        Some(())
    }
}
