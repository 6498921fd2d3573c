//! Defines the planner's input, and finds out which cluster and which volume each copy belongs to.

use jiff::Timestamp;

use super::copy::{DataCopy, Place};
use crate::model::cluster_identity::Identity;
use crate::model::volume_operations::Ownership;
use crate::volume_worker::job::Origin;
use crate::volume_worker::lineage::{Generation, Lineage};

pub struct Planner {
    pub identity: Identity,
    pub now: Timestamp,
    /// All known copies of the PVCs in question, which are of one namespace. Those on nodes that are given
    /// up are left out.
    pub copies: Vec<DataCopy>,
}

/// What the API's objects say about a volume.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    pub claim: String,
    pub handle: String,
    pub node: String,
    pub node_state: NodeState,
    pub recorded: Option<Lineage>,
    /// Whether the objects come from a cluster snapshot, and so may know nothing of later generations.
    pub is_unverified: bool,
    pub has_held_data: bool,
    /// The name of the copy from which the volume is to be filled, if it was created for a restore.
    pub awaits: Option<String>,
    pub is_opted_out: bool,
    pub has_pods: bool,
    /// The node that has a complete standby.
    pub standby_node: Option<String>,
    /// That standby's sequence number. It reveals a rewound disk even while the standby's node is down.
    pub standby_sequence: Option<u64>,
    /// The nodes that the volume has left, and on which its old data has not become retained data yet.
    pub former_nodes: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeState {
    #[default]
    Up,
    Down,
    /// An administrator has declared that it will not come back.
    GivenUp,
}

impl Volume {
    pub fn generation(&self) -> Option<&Generation> {
        self.recorded.as_ref().map(|lineage| &lineage.generation)
    }

    /// Whether a later generation has taken the place of the copy's.
    pub fn has_superseded(&self, copy: &DataCopy) -> bool {
        self.generation().zip(copy.generation()).is_some_and(|(ours, its)| ours.supersedes(its))
    }
}

/// Whether `other` is `generation` or belongs to its past.
pub fn is_in_history(generation: Option<&Generation>, other: &Generation) -> bool {
    generation.is_some_and(|it| it.id == other.id || it.supersedes(other))
}

/// Returns whether the data was written by this cluster, by one that it was restored from, or by another.
pub fn ownership(identity: &Identity, origin: &Origin) -> Ownership {
    match &origin.lineage {
        Some(lineage) if lineage.cluster == identity.id => Ownership::Own,
        Some(lineage) if identity.ancestors.contains(&lineage.cluster) => Ownership::Inherited,
        Some(_) => Ownership::Foreign,
        None if identity.ancestors.is_empty() => Ownership::Own,
        None => Ownership::Inherited,
    }
}

impl Planner {
    pub fn ownership(&self, copy: &DataCopy) -> Ownership {
        ownership(&self.identity, &copy.origin)
    }

    /// Whether the copy is part of this cluster's past. After a snapshot is restored a second time, that
    /// includes what the first restored cluster has left on the nodes, and its backups of that data.
    pub(super) fn is_related(&self, copy: &DataCopy, volume: Option<&Volume>) -> bool {
        let recorded = volume.and_then(Volume::generation);
        let is_named = copy
            .generation()
            .zip(recorded)
            .is_some_and(|(its, ours)| ours.id == its.id || ours.superseded.contains_key(&its.id));

        !copy.is_backup() || self.ownership(copy) != Ownership::Foreign || is_named
    }

    /// Returns the volume's copies, without those of unrelated clusters.
    pub(super) fn copies_of(&self, volume: &Volume) -> Vec<&DataCopy> {
        let all = self.copies.iter().filter(|copy| copy.origin.handle == volume.handle);
        all.filter(|copy| self.is_related(copy, Some(volume))).collect()
    }

    pub fn find(&self, handle: &str, place: &Place, node: &str) -> Option<&DataCopy> {
        let mut all = self.copies.iter();
        all.find(|copy| copy.place == *place && copy.node == node && copy.origin.handle == handle)
    }

    /// Returns the data that the volume's pods would get now.
    pub fn live_data(&self, volume: &Volume) -> Option<&DataCopy> {
        self.find(&volume.handle, &Place::Directory, &volume.node).filter(|copy| copy.is_reachable)
    }

    /// Returns the copy of the PVC `claim` that is from the same moment as `copy`.
    pub(super) fn partner(&self, copy: &DataCopy, claim: &str) -> Option<&DataCopy> {
        let found = self.nearest(copy, claim)?;

        // If the true partner is gone, the nearest copy belongs with some other copy of our PVC.
        let is_taken = copy.was_live() && self.nearest(found, &copy.origin.claim) != Some(copy);
        (!is_taken).then_some(found)
    }

    fn nearest(&self, copy: &DataCopy, claim: &str) -> Option<&DataCopy> {
        let of_claim = self.copies.iter().filter(|other| other.origin.claim == claim);
        let matching = of_claim.filter(|other| copy.is_simultaneous(other));
        matching.min_by_key(|other| copy.time.duration_since(other.time).abs())
    }

    /// Whether all other copies from the same pause exist. An interrupted backup may have stored only some.
    pub(super) fn is_complete(&self, copy: &DataCopy) -> bool {
        copy.companions().iter().all(|claim| self.partner(copy, claim).is_some())
    }
}
