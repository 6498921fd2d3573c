//! Keeps the lineage that is stored with a volume's live data equal to the one in its PersistentVolume.
//!
//! A generation begins only once the volume is on its data, so an abandoned operation leaves nothing that
//! looks newer than the volume. The node's record is written first, so a crash between the two writes makes
//! no data look outdated. All callers have the PVC's [`Lane::Lineage`].
//!
//! Only the node's record has the sequence number, so numbering a copy costs no write to the API.

use serde_json::json;

use super::error::{Error, Result};
use super::lanes::Lane;
use super::planner::Planner;
use super::planner::copy::DataCopy;
use super::planner::live::{Arrival, Verdict};
use super::state::State;
use super::survey;
use super::unit::{Unit, names_except};
use super::volume::LocalVolume;
use crate::model::storage::is_ephemeral;
use crate::model::volume_copies::{
    DISCARD_BRANCHES, LINEAGE, Request, UNVERIFIED, recorded_lineage,
};
use crate::model::volume_operations::is_held;
use crate::reconcile::Object;
use crate::stdx::ids;
use crate::volume_worker::job::Origin;
use crate::volume_worker::lineage::Lineage;

const ID_LENGTH: usize = 10;

pub(super) fn new_id() -> String {
    ids::suffix(ID_LENGTH)
}

/// Returns the description that the node should store with the live data.
fn description(state: &State, volume: &LocalVolume, lineage: Lineage) -> Origin {
    let companions = names_except(&Unit::of(state, volume).members, &volume.origin.claim);
    Origin {
        lineage: Some(Box::new(Lineage { companions, ..lineage })),
        ..volume.origin_with_metadata()
    }
}

/// Whether the node and the PersistentVolume both have the up-to-date description of the live data.
pub(super) fn is_described(state: &State, planner: &Planner, volume: &LocalVolume) -> bool {
    let facts = survey::facts(state, volume);
    let Some((live, recorded)) = planner.live_data(&facts).zip(facts.recorded.as_ref()) else {
        return false;
    };

    let stored = live.origin.unnumbered();
    stored.lineage.as_deref() == Some(recorded)
        && stored == description(state, volume, recorded.clone())
}

/// Calls [`begin_copy`] for each volume of one job in `lane`, while it holds that volume's lineage lane.
pub(super) async fn begin_copies(
    state: &State,
    volumes: &[LocalVolume],
    lane: Lane,
) -> Result<Vec<Origin>> {
    let mut origins = Vec::new();
    for volume in volumes {
        if is_held(&volume.object) {
            return Err(Error::Held(volume.origin.claim.clone()));
        }

        let _lane = state.lanes.enter(&volume.claim.key(), Lane::Lineage).await;
        let mut origin = begin_copy(state, volume).await?;
        if let Some(lineage) = &mut origin.lineage {
            lineage.companions = names_except(volumes, &origin.claim);
            lineage.overlaps = state.lanes.begin_copy(&volume.claim.key(), lane, lineage.sequence);
        }
        origins.push(origin);
    }

    Ok(origins)
}

/// Fails unless the live data is fit to be copied, and returns the description of its next copy.
pub(super) async fn begin_copy(state: &State, volume: &LocalVolume) -> Result<Origin> {
    let volume = volume.refresh(&state.client).await?;
    if !state.is_node_up(volume.node()) {
        return Err(Error::node_down(volume.node()));
    }
    if volume.is_unverified() {
        return Err(Error::NotCurrent(volume.origin.claim));
    }

    let volumes = std::slice::from_ref(&volume);
    survey::ask(state, volume.node(), volumes).await?;
    settle(state, &survey::cached(state, volumes), &volume).await
}

/// Confirms the data on the volume's node as the live data, and gives it the next sequence number. It begins
/// a generation if one is needed, and fails if the data is missing or outdated.
pub(super) async fn settle(
    state: &State,
    planner: &Planner,
    volume: &LocalVolume,
) -> Result<Origin> {
    let facts = survey::facts(state, volume);
    let mut lineage = match planner.judge(&facts) {
        Verdict::Missing => {
            return Err(Error::DataMissing { claim: facts.claim, node: facts.node });
        }
        Verdict::Outdated => return Err(Error::NotCurrent(facts.claim)),
        Verdict::NeedsGeneration => planner.next_lineage(&facts, Arrival::Found, new_id()),
        Verdict::Current => Lineage {
            sequence: Some(planner.next_sequence(&facts)),
            branches: planner.branches(&facts),
            ..facts.recorded.clone().unwrap_or_default()
        },
    };

    // The copies of a discarded branch are erased. The annotation names the generation that the administrator
    // has seen, and a later fork begins another, so it gives up no branch that has appeared since.
    let discarded_in = volume.object.annotation(DISCARD_BRANCHES);
    if discarded_in == Some(&lineage.generation.id) {
        let claim = volume.claim.key();
        tracing::info!(%claim, generation = discarded_in, "discarding a volume's other branches on request");
        lineage.branches.iter_mut().for_each(|branch| branch.is_discarded = true);
    }

    let origin = store(state, planner, volume, lineage).await?;
    if discarded_in.is_some() {
        volume.annotate_current(&state.client, json!({DISCARD_BRANCHES: null})).await?;
    }

    let is_new = facts.recorded.is_none() && !is_ephemeral(&volume.claim);
    if let Some(earlier) = planner.namesakes(&facts).first().filter(|_| is_new) {
        let scope = if earlier.companions().is_empty() { "" } else { " --all-claims" };
        let message = format!(
            "an earlier PVC of this name has left data, which this one does not have: `clusterd ctl volume \
             restore {}{scope} --backup {}` brings back {earlier}",
            facts.claim, earlier.id
        );
        state.warn(volume, "EarlierDataExists", message);
    }
    Ok(origin)
}

/// Begins a generation with the data that an operation has just given the volume.
pub(super) async fn begin(state: &State, volume: &LocalVolume, arrival: Arrival<'_>) -> Result<()> {
    let volume = LocalVolume::fetch(&state.client, &volume.claim.key()).await?;
    let volumes = std::slice::from_ref(&volume);
    survey::ask(state, volume.node(), volumes).await?;

    // The promotion may have consumed the source, so the catalog may no longer list it.
    let mut planner = survey::cached(state, volumes);
    if let Arrival::Relocated(source) | Arrival::Restored(source) = arrival {
        planner.copies.push(source.clone());
    }

    let lineage = planner.next_lineage(&survey::facts(state, &volume), arrival, new_id());
    store(state, &planner, &volume, lineage).await.map(drop)
}

async fn store(
    state: &State,
    planner: &Planner,
    volume: &LocalVolume,
    lineage: Lineage,
) -> Result<Origin> {
    let node = volume.node();
    let origin = description(state, volume, lineage);
    let live = planner.live_data(&survey::facts(state, volume));
    let request = Request::Describe {
        volume: origin.clone(),
        former: live.and_then(DataCopy::generation).map(|generation| generation.id.clone()),
        former_sequence: live.and_then(|live| live.origin.sequence()),
    };
    state.nodes.run(node, &request).await?;
    survey::ask(state, node, std::slice::from_ref(volume)).await?;

    record(state, volume, origin.lineage.as_deref()).await?;
    Ok(origin)
}

/// Writes the lineage to the PersistentVolume, and removes the mark that the volume is unverified.
pub(super) async fn record(
    state: &State,
    volume: &LocalVolume,
    lineage: Option<&Lineage>,
) -> Result<()> {
    let lineage = lineage.map(Lineage::unnumbered);
    if recorded_lineage(&volume.object) == lineage && !volume.is_unverified() {
        return Ok(());
    }

    let generation = lineage.as_ref().map(|lineage| lineage.generation.number);
    let claim = volume.claim.key();
    tracing::info!(%claim, node = volume.node(), generation, "recording a volume's lineage");

    let text = lineage.as_ref().map(serde_json::to_string).transpose()?;
    volume.annotate_current(&state.client, json!({LINEAGE: text, UNVERIFIED: null})).await
}
