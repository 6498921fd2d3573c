//! Fills new PVCs with the live data of PVCs of another namespace, on the originals' nodes.
//!
//! The originals are only read, and not even their lineage is written. Each clone is a new volume whose
//! history begins with its first generation. Admission has checked the requester's rights in both namespaces.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use super::checkpoint::{Copying, by_node, with_data};
use super::destination;
use super::run::Run;
use super::switch::Switch;
use crate::model::storage::{PvcOrVolume, SELECTED_NODE};
use crate::model::volume_copies::{Candidate, KeepReason, Request, Slot};
use crate::model::volume_operations::{CREATED_BY, is_held};
use crate::reconcile::{Object, ObjectKey};
use crate::recovery::volumes::error::{Error, Result};
use crate::recovery::volumes::planner::copy::DataCopy;
use crate::recovery::volumes::planner::live::{Arrival, Verdict};
use crate::recovery::volumes::space::image_bytes;
use crate::recovery::volumes::survey;
use crate::recovery::volumes::volume::{LocalVolume, fetch_optional};
use crate::volume_worker::job::Origin;

/// A PVC to create, and the volume whose data it gets.
struct Pair {
    claim: ObjectKey,
    original: LocalVolume,
    /// The original's live data, without its lineage and its PVC's metadata.
    data: DataCopy,
}

/// The clones on one node.
struct Batch<'a> {
    originals: Vec<Origin>,
    switch: Switch<'a>,
}

pub(super) async fn clone_volumes(run: &Run) -> Result<String> {
    if !run.status().source_checked {
        return Err(Error::CloneUnchecked);
    }

    let state = &run.state;
    run.step("measuring the data".to_owned());
    let claims = run.keys(&Vec::from_iter(run.spec().sources.keys().cloned()));
    let _lanes = state.lanes.take_over(&claims).await;

    let mut pairs = Vec::new();
    for claim in claims {
        pairs.extend(pair(run, claim).await?);
    }
    run.update(|status| status.claims = pairs.iter().map(|pair| pair.claim.name.clone()).collect());

    let mut copying = Copying::new(run);
    let mut batches = Vec::new();
    for batch in prepare(run, &pairs, &mut copying).await? {
        // An earlier attempt may have got this far, and pods may be using those clones.
        if batch.switch.is_promoted(run.uid()).await? {
            batch.switch.commit(KeepReason::SetAside).await?;
        } else {
            batches.push(batch);
        }
    }

    let requests = batches.iter().map(|Batch { originals, switch }| {
        let clones = switch.volumes.iter().map(|volume| volume.origin.clone()).collect();
        (switch.target.clone(), Request::FillClones { volumes: originals.clone(), clones })
    });
    copying.capture(Vec::from_iter(requests)).await?;
    run.step("writing the copy to the disk".to_owned());

    for (Batch { switch, .. }, result) in batches.iter().zip(copying.finish().await?) {
        put_in_place(switch, &serde_json::from_slice::<Vec<bool>>(&result)?).await?;
    }

    let namespace = run.spec().source_namespace.as_deref().unwrap_or_default();
    Ok(match run.status().claims.join(", ").as_str() {
        "" => format!("no PVC has data in namespace {namespace} yet, so nothing was copied"),
        claims => format!("filled PVC {claims} with the data of namespace {namespace}"),
    })
}

/// Checks a new PVC and its original. Returns `None` if the original has never had data.
async fn pair(run: &Run, claim: ObjectKey) -> Result<Option<Pair>> {
    let state = &run.state;
    let existing: Option<PersistentVolumeClaim> = fetch_optional(&state.client, &claim).await?;
    if let Some(existing) = existing.filter(|pvc| pvc.annotation(CREATED_BY) != Some(run.uid()))
        && (existing.phase() == "Bound" || existing.annotation(SELECTED_NODE).is_some())
    {
        return Err(Error::CloneExists(claim.name));
    }

    let namespace = run.spec().source_namespace.as_deref().unwrap_or_default();
    let source = ObjectKey::new(namespace, &run.spec().sources[&claim.name]);
    let Some(original) = with_data(run, &source).await? else { return Ok(None) };
    if is_held(&original.object) {
        return Err(Error::Held(source.name));
    }

    let planner = survey::fresh(state, std::slice::from_ref(&original)).await?;
    let facts = survey::facts(state, &original);
    let Some(data) = planner.live_data(&facts) else {
        return Err(Error::DataMissing { claim: facts.claim, node: facts.node });
    };
    if facts.is_unverified || planner.judge(&facts) == Verdict::Outdated {
        return Err(Error::NotCurrent(facts.claim));
    }

    let data = DataCopy { origin: original.origin.clone(), ..data.clone() };
    Ok(Some(Pair { claim, original, data }))
}

/// Reserves space on every node, and only then creates the new volumes.
async fn prepare<'a>(
    run: &'a Run,
    pairs: &[Pair],
    copying: &mut Copying<'_>,
) -> Result<Vec<Batch<'a>>> {
    let originals = Vec::from_iter(pairs.iter().map(|pair| pair.original.clone()));
    let mut planned = Vec::new();
    let mut total = 0_u64;
    for node in by_node(&originals).into_keys() {
        let mut fills = Vec::new();
        let mut needed = 0_u64;
        for Pair { claim, data, .. } in pairs.iter().filter(|pair| pair.original.node() == node) {
            let fill = destination::fill(run, claim.clone(), data, &[]).await?;
            let bytes = run.state.measure(&node, &data.origin, None).await?;
            total = total.saturating_add(bytes);
            needed = needed.saturating_add(bytes).saturating_add(image_bytes(&fill.origin));
            fills.push(fill);
        }

        copying.reserve(&node, needed).await?;
        planned.push((node, fills));
    }
    run.update(|status| status.bytes = Some(total));

    let mut batches = Vec::new();
    for (target, fills) in planned {
        let volumes = destination::provision(run, &fills, &target).await?;

        // A pod may have got the PVC its own volume meanwhile, whose data must stay.
        let is_foreign = |volume: &&LocalVolume| {
            volume.claim.annotation(CREATED_BY) != Some(run.uid()) || volume.node() != target
        };
        if let Some(volume) = volumes.iter().find(is_foreign) {
            return Err(Error::CloneExists(volume.origin.claim.clone()));
        }

        let originals = fills.iter().map(|fill| fill.source.origin.clone()).collect();
        batches.push(Batch { originals, switch: Switch { run, volumes, target } });
    }
    Ok(batches)
}

async fn put_in_place(switch: &Switch<'_>, single_files: &[bool]) -> Result<()> {
    let run = switch.run;
    for (volume, _) in switch.volumes.iter().zip(single_files).filter(|(_, is_file)| **is_file) {
        run.update(|status| {
            status.single_files.retain(|claim| *claim != volume.origin.claim);
            status.single_files.push(volume.origin.claim.clone());
        });
    }

    let count = switch.volumes.len();
    let candidates = vec![Candidate::Slot(Slot::Incoming); count];
    switch.hold().await?;
    switch.promote(candidates, KeepReason::SetAside, run.uid()).await?;
    switch.commit(KeepReason::SetAside).await?;
    switch.begin_generations(vec![Arrival::Found; count]).await
}
