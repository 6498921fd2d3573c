//! Where a copy's data stands in its volume's history. It is stored with the data.
//!
//! A *generation* lasts for as long as pods write to one directory under one cluster. A restore, a move, a
//! failover, an accepted empty volume and a restored cluster each begin a new one. Each generation names the
//! generations that it supersedes. If neither of two names the other, the history has forked.
//!
//! Within a generation, copies are ordered by a *sequence number*. The volume's node stores each number
//! beside the live data before the copy begins. So a copy with a higher number than the live data's proves
//! that the node's disk has been set back, and belongs to another [`Branch`].

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Lineage {
    /// The ID of the cluster whose pods wrote the data.
    pub cluster: String,
    pub generation: Generation,
    /// The other PVCs that were copied in the same pause, whose copies have exactly the same time. For data
    /// that is or was live, the other PVCs of its pods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub companions: Vec<String>,
    /// The copy's sequence number. For data that is or was live, the number of the last copy that was begun.
    /// It is `None` if release 0.3.0 wrote the lineage, and in a PersistentVolume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// The number of a copy that was still being made when this one began. Either may have the later data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overlaps: Option<u64>,
    /// The parts of the volume's history that this data does not descend from.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub branches: Vec<Branch>,
}

/// The copies of one generation that the volume's live data does not descend from, for example because a
/// virtual machine was rolled back to before they were made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Branch {
    /// The generation's ID.
    pub generation: String,
    /// The last sequence number that both branches share. `None` if they share no copy of this generation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// Whether an administrator has given these copies up.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
}

impl Branch {
    pub(crate) fn contains(&self, lineage: &Lineage) -> bool {
        lineage.generation.id == self.generation
            && (self.after.is_none() || lineage.sequence > self.after)
    }
}

impl Lineage {
    /// Returns the lineage without the fields that change with every copy.
    pub(crate) fn unnumbered(&self) -> Self {
        Self { sequence: None, overlaps: None, ..self.clone() }
    }

    /// Whether this is of the same generation as `other`, and has a higher sequence number.
    pub(crate) fn is_ahead_of(&self, other: &Self) -> bool {
        self.generation.id == other.generation.id
            && other.sequence.is_some()
            && self.sequence > other.sequence
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Generation {
    /// The generation's ID. It is random, because the two sides of a fork can have the same number.
    pub id: String,
    /// Counted from 1, and higher than that of every generation that this one supersedes.
    pub number: u64,
    pub since: Timestamp,
    /// The numbers of the latest generations that this one supersedes, by their IDs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub superseded: BTreeMap<String, u64>,
    /// The number up to which this generation supersedes all others. It covers those that the map has no room
    /// for.
    pub superseded_up_to: u64,
    /// The data with which it began, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<Base>,
    /// The handles of earlier volumes under the PVC's name, between which a restore has decided.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier_volumes: Vec<String>,
}

/// A point in an earlier generation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Base {
    pub generation: String,
    /// `None` for the end of that generation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
}

impl Generation {
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        other.number < self.number
            && (other.number <= self.superseded_up_to || self.superseded.contains_key(&other.id))
    }
}
