//! Simulates the events that happen without the planner: writes, accidents, and administrators' actions.

use rand::Rng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::world::{Data, HOUR, World, origin_of};
use crate::model::cluster_identity::Record;
use crate::model::volume_copies::{KeepReason, RetainedData};
use crate::recovery::volumes::planner::copy::Place;
use crate::recovery::volumes::planner::facts::{NodeState, Volume};

/// What release 0.2.0 has done with each PVC before a history begins.
#[derive(Clone, Copy)]
enum OldAction {
    Backup,
    StandbyCopy,
    Failover,
    Restore,
}

impl World {
    pub fn run_pod(&mut self) -> Option<()> {
        self.mounted()?;
        self.check_pod();

        let write = 1_u128.checked_shl(self.write_count)?;
        self.write_count += 1;
        self.pass(1);
        for claim in self.claim_names.clone() {
            self.accept(&claim, write, false);
        }

        self.note("write");
        Some(())
    }

    pub fn create_claims(&mut self) -> Option<()> {
        let used = self.volumes().pop().map(|volume| volume.node);
        let node = used.or_else(|| self.any_node_except("")).filter(|node| self.is_up(node))?;

        for claim in self.claim_names.clone() {
            if !self.cluster.claims.contains_key(&claim) {
                let volume = self.provision(&claim, &node).clone();
                self.start_empty(&volume);
                if self.write_count > 0 {
                    self.usurpers.push(volume.handle);
                    self.note("name used again");
                }
            }
        }
        Some(())
    }

    pub fn accept_empty(&mut self) -> Option<()> {
        for volume in self.volumes() {
            let is_held = volume.is_unverified || volume.awaits.is_some();
            if self.is_up(&volume.node) && !is_held && self.planner.live_data(&volume).is_none() {
                self.start_empty(&volume);
                self.note("empty volume accepted");
            }
        }

        Some(())
    }

    fn start_empty(&mut self, volume: &Volume) {
        self.store(origin_of(volume), Place::Directory, &volume.node, Data::default());
        self.claim(&volume.claim).volume.has_held_data = true;
        self.accept(&volume.claim, 0, true);
    }

    /// Deletes the pod's PVCs. A node that is down keeps its directories.
    pub fn delete_claims(&mut self) -> Option<()> {
        for volume in self.volumes() {
            self.give_up(
                &volume,
                1_u128.checked_shl(self.write_count).unwrap_or(0).wrapping_sub(1),
            );
            if self.is_up(&volume.node)
                && let Some(live) = self.take(&volume, &Place::Directory, &volume.node)
            {
                self.pass(1);
                self.keep(live, KeepReason::Deleted);
            }
        }

        self.cluster.claims.clear();
        self.note("deletion");
        Some(())
    }

    /// Chooses the node for an accident, with a preference for the pod's node.
    fn victim(&mut self) -> Option<String> {
        let used = self.volumes().pop().map(|volume| volume.node);
        used.filter(|node| self.is_up(node) && self.one_in(2)).or_else(|| self.any_node_except(""))
    }

    pub fn stop_node(&mut self) -> Option<()> {
        let name = self.victim()?;
        let state = if self.one_in(3) { NodeState::GivenUp } else { NodeState::Down };

        self.trace(format_args!("{name} is {state:?}"));
        self.cluster.nodes.get_mut(&name)?.state = state;
        Some(())
    }

    /// Brings back a node that is down or full. Even a node that was given up can return with its data.
    pub fn start_node(&mut self) -> Option<()> {
        let nodes = self.cluster.nodes.iter();
        let ailing = nodes.filter(|(_, node)| node.state != NodeState::Up || node.is_full);
        let name = ailing.choose(&mut self.random)?.0.clone();

        self.trace(format_args!("{name} is up"));
        self.cluster.nodes.insert(name, Default::default());
        Some(())
    }

    /// Destroys a node's whole disk, or one volume's directory.
    pub fn lose_data(&mut self) -> Option<()> {
        let node = self.victim()?;
        self.trace(format_args!("{node} loses data"));

        if self.one_in(3) {
            let volume = self.volumes().into_iter().choose(&mut self.random)?;
            return self.take(&volume, &Place::Directory, &node).map(drop);
        }
        self.planner.copies.retain(|copy| copy.is_backup() || copy.node != node);
        self.note("lost disk");
        Some(())
    }

    /// Lets hours pass or a disk fill up, and erases the retained data that a node would then erase.
    pub fn erase_retained(&mut self) -> Option<()> {
        self.volumes().iter().for_each(|volume| self.preserve(volume));
        let node = self.victim()?;
        let is_full = self.one_in(2);
        self.cluster.nodes.get_mut(&node)?.is_full = is_full;
        let hours = if is_full { 0 } else { self.random.random_range(1..40) };
        let now = self.pass(hours * HOUR);

        for copy in self.reachable().filter(|it| it.node == node).cloned().collect::<Vec<_>>() {
            let Place::Retained { reason, expires, .. } = copy.place else { continue };
            let kept = RetainedData {
                id: copy.id,
                origin: copy.origin,
                reason,
                time: copy.time,
                expires,
                copied: None,
                is_only_copy: false,
                token: None,
                bytes: None,
            };

            if expires.is_some_and(|time| time <= now) || (is_full && kept.gives_way()) {
                let erased = self.remove(&kept.id);
                self.check_erased(&erased);
                self.note(if is_full { "retained data gave way" } else { "retained data expired" });
            }
        }
        Some(())
    }

    pub fn change_leader(&mut self) -> Option<()> {
        for node in self.cluster.nodes.values_mut() {
            node.is_unheard = node.state != NodeState::Up;
        }

        self.note("leader change");
        Some(())
    }

    pub fn take_snapshot(&mut self) -> Option<()> {
        self.snapshots.push(self.cluster.clone());
        self.note("snapshot");
        Some(())
    }

    /// Restores any earlier snapshot on the same hosts, or on new ones beside them.
    pub fn restore_snapshot(&mut self) -> Option<()> {
        let own: Vec<_> = self.snapshots.iter().filter(|it| it.site == self.cluster.site).collect();
        let snapshot = (*own.choose(&mut self.random)?).clone();
        let record = Record { identity: snapshot.identity, ..Record::default() };
        let mut identity = record.restored_as(&self.new_id("c")).identity;

        if self.one_in(2) {
            self.note("older snapshot");
        } else {
            self.other = Some(self.cluster.clone());
            self.set_up_hosts();
            identity.is_rehearsal = self.one_in(3);
            self.note(if identity.is_rehearsal { "rehearsal" } else { "second cluster" });
        }

        self.cluster.identity = identity;
        self.cluster.deletions.clear();
        self.cluster.claims = snapshot.claims;
        self.cluster.claims.values_mut().for_each(|claim| claim.volume.is_unverified = true);
        self.trace(format_args!("  {:?} {:?}", self.cluster.identity, self.volumes()));
        self.change_leader()
    }

    /// Goes on in the other cluster, or declares that it is gone.
    pub fn turn_to_other_cluster(&mut self) -> Option<()> {
        if self.cluster.identity.is_copy() && !self.cluster.identity.is_rehearsal && self.one_in(3)
        {
            self.other = None;
            self.cluster.identity.has_taken_over = true;
            self.note("take-over");
        } else {
            std::mem::swap(&mut self.cluster, self.other.as_mut()?);
            self.note("other cluster");
        }

        Some(())
    }

    /// Makes the copies that release 0.2.0 has left. It treated each PVC alone, and wrote no lineage.
    pub fn start_without_lineage(&mut self) -> Option<()> {
        self.note("start without lineage");

        for _ in 0..3 {
            let action = match self.random.random_range(0..7_u32) {
                0 | 1 => OldAction::Backup,
                2..=4 => OldAction::StandbyCopy,
                5 => OldAction::Failover,
                _ => OldAction::Restore,
            };
            let first = self.volumes().swap_remove(0);
            let usual = first.standby_node.filter(|node| self.is_up(node));
            let Some(node) = usual.or_else(|| self.any_node_except(&first.node)) else { break };

            for volume in self.volumes() {
                self.pass(10);
                self.act_as_old_release(action, &volume, &node);
                self.run_pod();
            }
        }

        self.change_leader()
    }

    fn act_as_old_release(&mut self, action: OldAction, volume: &Volume, node: &str) -> Option<()> {
        let live = self.planner.live_data(volume).filter(|live| live.node != node)?.clone();
        match action {
            OldAction::Backup => self.store_backup(&live),
            OldAction::StandbyCopy => {
                self.take(volume, &Place::Standby, node);
                self.store(origin_of(volume), Place::Standby, node, self.data(&live));
                self.record_standby(&volume.claim, node);
            }
            OldAction::Failover => {
                let standby = self.take(volume, &Place::Standby, node)?;
                self.promote(volume, node, self.data(&standby), KeepReason::SetAside);
                self.commit(&volume.claim, node, KeepReason::SetAside);
                self.accept(&volume.claim, 0, true);
            }
            OldAction::Restore => {
                let backup =
                    self.reachable().find(|it| it.is_backup() && it.origin.claim == volume.claim);
                let restored = self.data(backup?);

                self.give_up(volume, self.data(&live).writes);
                self.promote(volume, &live.node, restored, KeepReason::Replaced);
                self.commit(&volume.claim, &live.node, KeepReason::Replaced);
                self.accept(&volume.claim, 0, true);
            }
        }

        Some(())
    }
}
