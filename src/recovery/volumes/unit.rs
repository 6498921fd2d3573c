//! Groups the local-path PVCs that pods use together into a *unit*. A unit's PVCs are copied in one pause,
//! and change nodes together.
//!
//! PVCs that no pod uses stay in their last unit, so that scaling a database to zero splits nothing.

use std::collections::BTreeMap;

use super::error::{Error, Result};
use super::state::State;
use super::volume::LocalVolume;
use crate::model::storage::is_ephemeral;
use crate::model::volume_copies::recorded_lineage;
use crate::reconcile::{Object, ObjectKey};

/// The most PVCs in a unit. Pods that share a PVC have one unit, and each pause stops all of those pods.
const CLAIMS_MAX: usize = 100;

pub(super) struct Unit {
    /// The unit's volumes as the cache has them, in the order of their PVCs' names.
    pub members: Vec<LocalVolume>,
    /// Whether the unit would exceed [`CLAIMS_MAX`]. The PVC is then its only member.
    is_too_large: bool,
}

impl Unit {
    pub fn of(state: &State, volume: &LocalVolume) -> Self {
        let members = connected(state, volume, CLAIMS_MAX + 1);
        let is_too_large = members.len() > CLAIMS_MAX;

        Self { members: if is_too_large { vec![volume.clone()] } else { members }, is_too_large }
    }

    pub fn check_size(&self) -> Result<()> {
        if self.is_too_large { Err(Error::TooManyClaims(CLAIMS_MAX)) } else { Ok(()) }
    }

    /// Returns the members that one job can read together with `volume`.
    pub fn beside<'a>(&'a self, volume: &'a LocalVolume) -> impl Iterator<Item = &'a LocalVolume> {
        self.members.iter().filter(|member| {
            let is_readable = member.node() == volume.node() && member.is_filled();
            is_readable || member.origin.claim == volume.origin.claim
        })
    }
}

/// Returns up to `limit` volumes that are linked to this one by pods, in the order of their PVCs' names.
pub(super) fn connected(state: &State, volume: &LocalVolume, limit: usize) -> Vec<LocalVolume> {
    let mut members = BTreeMap::new();
    let mut found = vec![volume.clone()];
    while let Some(volume) = found.pop().filter(|_| members.len() < limit) {
        if members.insert(volume.origin.claim.clone(), volume.clone()).is_none() {
            found.extend(neighbours(state, &volume));
        }
    }

    members.into_values().collect()
}

fn neighbours(state: &State, volume: &LocalVolume) -> Vec<LocalVolume> {
    // An ephemeral PVC ends with its pod, whose successor gets a new one.
    if is_ephemeral(&volume.claim) {
        return Vec::new();
    }

    let claim = volume.claim.key();
    if !state.pods_of(&claim).is_empty() {
        let mut companions = state.companions(&claim);
        companions.retain(|other| !is_tied_only_by_waiting_pods(state, volume, other));
        return companions;
    }

    let keys = remembered(volume).into_iter().map(|name| ObjectKey::new(&claim.namespace, name));
    let unused = keys.filter(|key| state.pods_of(key).is_empty());
    let volumes = unused.filter_map(|key| state.cached_volume(&key));
    volumes.filter(|other| remembered(other).contains(&claim.name)).collect()
}

/// Whether two volumes would be joined, after the loss of a node, by pods that have never started. For
/// example, the next run of a CronJob that dumps a database into a second PVC must not block the database's
/// failover.
fn is_tied_only_by_waiting_pods(state: &State, one: &LocalVolume, other: &LocalVolume) -> bool {
    if state.is_node_up(one.node()) && state.is_node_up(other.node()) {
        return false;
    }

    let was_apart = |volume: &LocalVolume, from: &LocalVolume| {
        recorded_lineage(&volume.object)
            .is_some_and(|lineage| !lineage.companions.contains(&from.origin.claim))
    };
    let mut pods = state.pods_of(&one.claim.key());
    pods.retain(|pod| pod.claim_keys().any(|key| key == other.claim.key()));

    (was_apart(one, other) || was_apart(other, one))
        && pods.iter().all(|pod| pod.status.start_time.is_none() && pod.status.phase == "Pending")
}

fn remembered(volume: &LocalVolume) -> Vec<String> {
    recorded_lineage(&volume.object).map(|lineage| lineage.companions).unwrap_or_default()
}

pub(super) fn names(volumes: &[LocalVolume]) -> Vec<String> {
    volumes.iter().map(|volume| volume.origin.claim.clone()).collect()
}

pub(super) fn names_except(volumes: &[LocalVolume], claim: &str) -> Vec<String> {
    names(volumes).into_iter().filter(|name| name != claim).collect()
}
