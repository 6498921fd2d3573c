//! Records which cluster this is, and from which clusters' snapshots it was restored.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Identity {
    /// The cluster's ID. Every restore of a cluster snapshot gives a new one.
    pub id: String,
    /// The IDs of the clusters from whose snapshots this one descends. It is empty unless it was restored.
    pub ancestors: Vec<String>,
    /// Whether an administrator has declared, since the last restore, that the ancestors are gone.
    pub has_taken_over: bool,
    /// Whether the cluster was restored as a rehearsal, which changes nothing outside itself.
    pub is_rehearsal: bool,
}

impl Identity {
    /// Whether this is a restored cluster whose original may still exist.
    pub(crate) fn is_copy(&self) -> bool {
        !self.ancestors.is_empty() && !self.has_taken_over
    }
}

/// The floating addresses that a cluster may have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Addresses {
    /// No address, until the restored cluster has looked for its original.
    Undecided,
    #[default]
    All,
    /// Only the addresses that the cluster had when it saw a master of its original without a leader.
    Only(BTreeSet<IpAddr>),
    None,
}

/// What a restored cluster has found of its original, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sighting {
    Nothing,
    WithoutLeader,
    WithLeader,
}

impl Addresses {
    pub(crate) fn allows(&self, address: IpAddr) -> bool {
        match self {
            Self::All => true,
            Self::Only(addresses) => addresses.contains(&address),
            Self::Undecided | Self::None => false,
        }
    }

    /// Returns the addresses that the cluster may have after `sighting`. It regains none when its original
    /// stops answering, because the original's masters may only be restarting.
    pub(crate) fn after(&self, sighting: Sighting, in_use: BTreeSet<IpAddr>) -> Self {
        match (self, sighting) {
            (Self::Undecided, Sighting::Nothing) => Self::All,
            (Self::Undecided, _) | (_, Sighting::WithLeader) => Self::None,
            (Self::All, Sighting::WithoutLeader) => Self::Only(in_use),
            _ => self.clone(),
        }
    }
}

/// What the masters store about their cluster's origin. Snapshots carry it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    pub identity: Identity,
    pub addresses: Addresses,
    /// The URLs at which the masters of its ancestors were.
    pub original_masters: BTreeSet<String>,
}

impl Record {
    /// Returns the record of a cluster that is restored from this one's snapshot.
    pub(crate) fn restored_as(mut self, id: &str) -> Self {
        let parent = std::mem::replace(&mut self.identity.id, id.to_owned());
        self.identity.ancestors.push(parent);
        self.identity.has_taken_over = false;
        self
    }

    /// Whether this restored cluster leaves its addresses to another cluster with the same CA. That may be a
    /// second restored cluster, which has replaced their common original.
    pub(crate) fn yields_to(&self, other: &Self) -> bool {
        let own = &self.identity.id;
        let has_addresses = matches!(other.addresses, Addresses::All | Addresses::Only(_));
        has_addresses && other.identity.id != *own && !other.identity.ancestors.contains(own)
    }
}

#[cfg(test)]
mod tests {
    use super::Sighting::{Nothing, WithLeader, WithoutLeader};
    use super::*;

    #[test]
    fn only_an_original_with_a_leader_takes_addresses_away() {
        let in_use = BTreeSet::from([IpAddr::from([192, 0, 2, 1])]);
        let after = |sightings: &[Sighting]| {
            sightings
                .iter()
                .fold(Addresses::Undecided, |old, seen| old.after(*seen, in_use.clone()))
        };

        assert_eq!(after(&[Nothing, Nothing]), Addresses::All);
        assert_eq!(after(&[WithLeader, Nothing]), Addresses::None);
        assert_eq!(after(&[WithoutLeader, Nothing]), Addresses::None);
        assert_eq!(after(&[Nothing, WithoutLeader, Nothing]), Addresses::Only(in_use.clone()));
        assert_eq!(after(&[Nothing, WithoutLeader, WithLeader, WithoutLeader]), Addresses::None);
    }

    #[test]
    fn a_copy_yields_neither_to_itself_nor_to_its_copies_nor_to_a_rehearsal() {
        let original = Record::default();
        let copy = original.clone().restored_as("copy");
        let sibling = original.clone().restored_as("sibling");

        assert!(copy.yields_to(&original) && copy.yields_to(&sibling));
        assert!(!copy.yields_to(&copy));
        assert!(!copy.yields_to(&copy.clone().restored_as("child")));
        assert!(!copy.yields_to(&Record { addresses: Addresses::None, ..sibling }));
    }
}
