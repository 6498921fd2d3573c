//! Decides whether pods may use the data on a volume's node, and builds the lineage of each new generation.

use super::copy::{DataCopy, Place, newest};
use super::facts::{NodeState, Planner, Volume, is_in_history};
use crate::volume_worker::lineage::{Base, Generation, Lineage};

/// The limits of a generation's two lists. They are bounded because every copy carries its lineage.
const SUPERSEDED_MAX: usize = 16;
const EARLIER_VOLUMES_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Current,
    /// Pods may use the data, but it needs a generation of its own before it is copied.
    NeedsGeneration,
    /// Pods must wait, because another copy is or may be newer.
    Outdated,
    /// The node has no data, or cannot be asked.
    Missing,
}

/// How the data of a new generation got into its place.
#[derive(Clone, Copy)]
pub enum Arrival<'a> {
    /// The data was already on the node.
    Found,
    /// A move or a failover brought the data from this copy.
    Relocated(&'a DataCopy),
    Restored(&'a DataCopy),
}

impl Planner {
    /// Decides whether pods may use the data on the volume's node.
    pub fn judge(&self, volume: &Volume) -> Verdict {
        let Some(live) = self.live_data(volume) else { return Verdict::Missing };

        // Data that has lost its lineage since a snapshot may be what an abandoned restore has left.
        let is_unknown = live.lineage().is_none() && volume.recorded.is_some();
        let is_doubtful = volume.is_unverified && (is_unknown || !self.rivals(volume).is_empty());
        if is_doubtful || volume.has_superseded(live) {
            return Verdict::Outdated;
        }

        // A restored cluster begins a generation, so that whatever its original does later shows as a fork.
        let is_own = live.lineage().is_some_and(|lineage| lineage.cluster == self.identity.id);
        let has_forked = !self.unlisted_branches(volume).is_empty();
        match is_own && live.generation() == volume.generation() && !has_forked {
            true => Verdict::Current,
            false => Verdict::NeedsGeneration,
        }
    }

    /// Whether the volume's pods wait for a restore.
    pub fn lacks_data(&self, volume: &Volume) -> bool {
        let is_lacking = match self.judge(volume) {
            // A snapshot of the cluster may be older than the volume's first use.
            Verdict::Missing => volume.has_held_data || !self.copies_of(volume).is_empty(),
            Verdict::Outdated => true,
            Verdict::Current | Verdict::NeedsGeneration => false,
        };

        is_lacking || volume.awaits.is_some()
    }

    /// Returns the newest copies that are no part of the history of the data on the volume's node.
    pub fn rivals(&self, volume: &Volume) -> Vec<&DataCopy> {
        let live = self.live_data(volume);
        let ours = live.and_then(DataCopy::generation).or(volume.generation());

        let mut rivals = self.copies_of(volume);
        rivals.retain(|copy| match copy.generation() {
            Some(its) => {
                !is_in_history(ours, its) || live.is_some_and(|live| copy.is_ahead_of(live))
            }
            None if !volume.is_unverified => false,
            None => is_unexplained(volume, copy) || live.is_some_and(|it| it.was_left_before(copy)),
        });
        newest(&rivals)
    }

    /// Returns the directory on another node to which a volume has moved since the cluster snapshot was
    /// taken. Returns `None` if there is any doubt.
    pub fn successor(&self, volume: &Volume) -> Option<&DataCopy> {
        let [copy] = newest(&self.copies_of(volume))[..] else { return None };
        let generation = copy.generation()?;

        let is_later = volume.generation().is_none_or(|recorded| generation.supersedes(recorded));
        let is_elsewhere = copy.place == Place::Directory && copy.node != volume.node;
        (volume.is_unverified && is_later && is_elsewhere && copy.is_reachable).then_some(copy)
    }

    /// Returns the directories on other nodes with which a volume that lacks its data could go on.
    pub fn adoptable(&self, volume: &Volume) -> Vec<&DataCopy> {
        if !self.lacks_data(volume) {
            return Vec::new();
        }

        let mut found = newest(&self.copies_of(volume));
        found.retain(|copy| {
            let is_possible = match copy.generation() {
                Some(_) => copy.node != volume.node && !volume.has_superseded(copy),
                None => is_unexplained(volume, copy),
            };
            copy.place == Place::Directory && copy.is_reachable && is_possible
        });
        found
    }

    /// Returns the lineage to record for a volume whose node has lost its data. With that record, older data
    /// is recognized if it turns up, and new data is not mistaken for the volume's first generation.
    pub fn lineage_of_missing(&self, volume: &Volume, new_id: String) -> Option<Lineage> {
        if volume.node_state != NodeState::Up || !self.lacks_data(volume) {
            return volume.recorded.clone();
        }

        let copies = self.copies_of(volume);
        let known = copies.iter().filter_map(|copy| copy.lineage()).chain(&volume.recorded);
        let highest =
            known.max_by_key(|lineage| (lineage.generation.number, lineage.sequence)).cloned();
        highest.or_else(|| Some(self.next_lineage(volume, Arrival::Found, new_id)))
    }

    /// Returns the lineage with which the data on the volume's node goes on. It supersedes all known ones.
    pub fn next_lineage(&self, volume: &Volume, arrival: Arrival<'_>, id: String) -> Lineage {
        let copies = self.copies_of(volume);
        let source = match arrival {
            Arrival::Found => self.live_data(volume),
            Arrival::Relocated(source) | Arrival::Restored(source) => Some(source),
        };

        // Only data that has always been there is of generation 1.
        let number = if matches!(arrival, Arrival::Found) { 1 } else { 2 };

        // Rewound data is not the end of its generation, so it stands for none of that generation's standbys.
        let is_rewound = source.is_some_and(|source| is_rewound(source, volume, &copies));
        let base = if is_rewound { None } else { source.and_then(base_of) };
        let mut next = Generation { id, number, since: self.now, base, ..Generation::default() };
        for known in copies.iter().filter_map(|copy| copy.generation()).chain(volume.generation()) {
            supersede(&mut next, known);
        }

        // Only a restore from another copy chooses between the volumes that have had the PVC's name.
        let is_own =
            |it: &DataCopy| it.place == Place::Directory && it.origin.handle == volume.handle;
        let before = source.and_then(DataCopy::generation).or(volume.generation());
        next.earlier_volumes = match arrival {
            Arrival::Restored(source) if !is_own(source) => self.handles_of_namesakes(volume),
            _ => before.map(|it| it.earlier_volumes.clone()).unwrap_or_default(),
        };

        Lineage {
            cluster: self.identity.id.clone(),
            generation: next,
            sequence: Some(self.next_sequence(volume)),
            branches: self.next_branches(volume, arrival),
            ..Lineage::default()
        }
    }

    /// Returns the copies of other volumes that have had the PVC's name, the latest first.
    pub fn namesakes(&self, volume: &Volume) -> Vec<&DataCopy> {
        let mut found: Vec<_> = self.copies.iter().collect();
        found.retain(|it| it.origin.claim == volume.claim && it.origin.handle != volume.handle);
        found.sort_unstable_by_key(|copy| std::cmp::Reverse(copy.time));
        found
    }

    fn handles_of_namesakes(&self, volume: &Volume) -> Vec<String> {
        let mut handles = Vec::new();
        for copy in self.namesakes(volume) {
            if handles.len() < EARLIER_VOLUMES_MAX && !handles.contains(&copy.origin.handle) {
                handles.push(copy.origin.handle.clone());
            }
        }

        handles
    }
}

/// Whether this is a directory on a node on which the volume is not known to have been.
fn is_unexplained(volume: &Volume, copy: &DataCopy) -> bool {
    copy.place == Place::Directory
        && copy.node != volume.node
        && !volume.former_nodes.contains(&copy.node)
}

/// Whether this is or was live data whose disk has been set back to before one of its copies.
fn is_rewound(data: &DataCopy, volume: &Volume, copies: &[&DataCopy]) -> bool {
    let is_behind_standby =
        data.origin.sequence().is_some_and(|own| volume.standby_sequence > Some(own));
    data.was_live() && (is_behind_standby || copies.iter().any(|copy| copy.is_ahead_of(data)))
}

fn base_of(source: &DataCopy) -> Option<Base> {
    let generation = source.generation()?.id.clone();
    Some(Base { generation, time: (!source.was_live()).then_some(source.time) })
}

fn supersede(next: &mut Generation, known: &Generation) {
    next.number = next.number.max(known.number.saturating_add(1));
    next.superseded_up_to = next.superseded_up_to.max(known.superseded_up_to);
    next.superseded.extend(known.superseded.clone());
    next.superseded.insert(known.id.clone(), known.number);

    while next.superseded.len() > SUPERSEDED_MAX {
        let lowest = next.superseded.values().copied().min().unwrap_or_default();
        next.superseded_up_to = next.superseded_up_to.max(lowest);
        next.superseded.retain(|_, number| *number > lowest);
    }
}
