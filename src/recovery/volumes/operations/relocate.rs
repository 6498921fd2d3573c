//! Moves a pod's volumes to another node. A move copies the live data from the current node. A failover
//! promotes the standbys, and needs no help from the current node.

use super::run::Run;
use super::switch::Switch;
use crate::model::volume_copies::{Candidate, KeepReason, Slot};
use crate::model::volume_operations::HELD_BY;
use crate::object::time;
use crate::reconcile::Object;
use crate::recovery::volumes::calls::Work;
use crate::recovery::volumes::commit::Decision;
use crate::recovery::volumes::error::Result;
use crate::recovery::volumes::placement::Placement;
use crate::recovery::volumes::planner::copy::Place;
use crate::recovery::volumes::planner::live::Arrival;
use crate::recovery::volumes::planner::promote::Refusal;
use crate::recovery::volumes::replicas::Round;
use crate::recovery::volumes::space::{Reservation, image_bytes};
use crate::recovery::volumes::unit::{self, Unit, names};
use crate::recovery::volumes::volume::{LocalVolume, Standby};
use crate::recovery::volumes::{generations, replicas, survey};
use crate::volume_worker::job::Origin;

/// Carries out a move, or resumes an interrupted one. Returns the message for the operation's status.
pub(super) async fn move_volumes(run: &Run) -> Result<String> {
    let state = &run.state;
    let mut switch = match Switch::chosen(run).await? {
        Some(switch) => switch,
        None => plan_move(run).await?,
    };
    run.step(format!("preparing the move to node {}", switch.target));
    switch.save().await?;

    let claims = names(&switch.volumes);
    let _lanes = state.lanes.take_over(&run.keys(&claims)).await;
    switch.volumes = LocalVolume::fetch_all(&state.client, &run.keys(&claims)).await?;
    switch.volumes.retain(|volume| volume.node() != switch.target);

    if switch.is_promoted(run.uid()).await? {
        switch.commit(KeepReason::Moved).await?;
    } else {
        switch.check().await?;
        adopt_or_copy(&switch).await?;
    }
    Ok(format!("the data of {} is on node {}", claims.join(", "), switch.target))
}

/// Chooses the volumes that move together, and their target node.
async fn plan_move(run: &Run) -> Result<Switch<'_>> {
    let state = &run.state;
    let volume = LocalVolume::fetch(&state.client, &run.claim()).await?;

    // A pod cannot run with its volumes on two nodes.
    let volumes = unit::connected(state, &volume, usize::MAX);
    let placement = Placement::of(state, &volumes);
    let target = match &run.spec().node {
        Some(node) if volumes.iter().all(|volume| volume.node() == node) => node.clone(),
        Some(node) => placement.check(node).map(|()| node.clone())?,
        None => {
            let standby = volume.standby().map(|standby| standby.node);
            placement.choose(volume.node(), standby.as_deref())?
        }
    };

    Ok(Switch { run, volumes, target })
}

/// Switches the volumes to the target node. Their data is copied there unless the target has it already.
async fn adopt_or_copy(switch: &Switch<'_>) -> Result<()> {
    let Switch { run, volumes, target } = switch;
    let state = &run.state;

    // The data is there already if the volumes' host has joined again under another name.
    let planner = survey::fresh(state, volumes).await?;
    let found = survey::facts_of_all(state, volumes).into_iter().map(|volume| {
        planner
            .adoptable(&volume)
            .into_iter()
            .find(|copy| copy.node == *target)
            .map(Arrival::Relocated)
    });
    let found: Option<Vec<_>> = found.collect();
    if let Some(arrivals) = found.filter(|_| run.spec().node.is_some()) {
        return switch.adopt(arrivals).await;
    }

    let mut origins = Vec::new();
    for volume in volumes {
        origins.push(generations::begin_copy(state, volume).await?);
    }
    let planner = survey::cached(state, volumes);
    copy_and_promote(switch, &origins).await?;
    switch.commit(KeepReason::Moved).await?;

    let facts = survey::facts_of_all(state, volumes);
    let sources =
        facts.iter().map(|it| planner.live_data(it).map_or(Arrival::Found, Arrival::Relocated));
    switch.begin_generations(sources.collect()).await
}

/// Copies the data while the pods run, stops the pods, copies the last changes, and makes the result the
/// target's live data.
async fn copy_and_promote(switch: &Switch<'_>, origins: &[Origin]) -> Result<()> {
    let Switch { run, volumes, target } = switch;
    let state = &run.state;

    let _turn = state.nodes.turn(target, Work::RestoreOrMove, &run.claim().namespace).await;
    replicas::protect(state, volumes, target).await?;
    let _space = reserve_space(switch).await?;

    // The second round takes what has changed during the long first one.
    if volumes.iter().all(|volume| volume.object.annotation(HELD_BY).is_none()) {
        copy(switch, origins, "copying", Round::Thorough).await?;
        copy(switch, origins, "copying the changes of", Round::Changes).await?;
    }

    switch.stop_pods().await?;
    copy(switch, origins, "copying the last changes of", Round::Final).await?;

    let candidates = vec![Candidate::Slot(Slot::Replica); volumes.len()];
    switch.promote(candidates, KeepReason::SetAside, run.uid()).await
}

/// Reserves disk space on the target node for the data that the node does not have yet.
async fn reserve_space<'a>(switch: &Switch<'a>) -> Result<Option<Reservation<'a>>> {
    let state = &*switch.run.state;
    let target = &switch.target;
    let inventory = state.catalog.inventory_of(target);

    let mut bytes = 0_u64;
    for LocalVolume { origin, .. } in &switch.volumes {
        let has_standby = inventory.standbys.iter().any(|it| it.origin.handle == origin.handle);
        let has_replica = inventory.replicas.iter().any(|it| it.handle == origin.handle);

        let whole = state.measure(&origin.node, origin, None).await?;
        let there = match has_standby {
            true => state.measure(target, origin, Some(Candidate::Slot(Slot::Replica))).await?,
            // An interrupted copy goes on, and stops by itself before the disk is full.
            false if has_replica => whole,
            false => 0,
        };

        // The node has already set room aside for the image of a standby.
        let image = if has_standby { 0 } else { image_bytes(origin) };
        bytes = bytes.saturating_add(whole.saturating_sub(there)).saturating_add(image);
    }

    state.reserve(target, bytes).await
}

async fn copy(switch: &Switch<'_>, origins: &[Origin], step: &str, round: Round) -> Result<()> {
    let Switch { run, target, .. } = switch;
    for batch in replicas::batches(origins) {
        let claims: Vec<_> = batch.iter().map(|origin| origin.claim.as_str()).collect();
        run.step(format!("{step} PVC {} to node {target}", claims.join(", ")));

        replicas::copy(&run.state, batch, target, round, &|it| run.set_progress(it)).await?;
    }

    Ok(())
}

/// Fails a pod's volumes over to their standbys. Returns the message for the operation's status.
pub(super) async fn fail_over(run: &Run) -> Result<String> {
    let state = &run.state;
    let volume = LocalVolume::fetch(&state.client, &run.claim()).await?;
    let unit = Unit::of(state, &volume);
    unit.check_size()?;

    let chosen = Switch::chosen(run).await?;
    let claims = names(chosen.as_ref().map_or(&unit.members, |switch| &switch.volumes));
    let _lanes = state.lanes.take_over(&run.keys(&claims)).await;
    let volumes = LocalVolume::fetch_all(&state.client, &run.keys(&claims)).await?;

    let done = |node: &str| match claims.as_slice() {
        [claim] => format!("PVC {claim} has failed over to node {node}"),
        _ => format!("the set of PVCs {} has failed over to node {node}", claims.join(", ")),
    };
    if let Some(decision) = Decision::find(&volumes, run.uid()) {
        decision.commit(state, &volumes).await?;
        return Ok(done(&decision.node));
    }

    // The operation for another PVC of the pod may have come first.
    let node = volumes[0].node();
    let has_left = run.status().node.as_deref() == Some(node)
        || node != volume.node()
        || has_failed_over_as_set(run, &volumes).await?;
    if has_left && volumes.iter().all(|volume| volume.node() == node) {
        return Ok(done(node));
    }

    let Some(Standby { node, time: Some(copied), .. }) = volumes[0].standby() else {
        return Err(explain_missing_standby(run, &volumes[0]).into());
    };

    // The token depends only on the standby, so that a later operation can finish what this one began.
    let switch = Switch { run, volumes, target: node };
    promote_standbys(&switch, &format!("standby-{}", copied.as_nanosecond())).await?;
    Ok(format!("{}, with its data of {}", done(&switch.target), time::seconds(copied)))
}

/// Returns the reason why a volume has no standby to fail over to. Right after a restore, `volume ls` still
/// shows a standby, but that standby has the data that the restore has replaced.
fn explain_missing_standby(run: &Run, volume: &LocalVolume) -> Refusal {
    let planner = survey::cached(&run.state, std::slice::from_ref(volume));
    let claim = volume.origin.claim.clone();

    match volume
        .standby()
        .and_then(|standby| planner.find(&volume.origin.handle, &Place::Standby, &standby.node))
    {
        Some(_) => Refusal::StandbySuperseded(claim),
        None => Refusal::NoStandby(claim),
    }
}

/// Whether an earlier failover has already taken all these volumes to a working node. A script may request
/// a failover for each PVC of a pod, and only the first request has anything to do.
async fn has_failed_over_as_set(run: &Run, volumes: &[LocalVolume]) -> Result<bool> {
    let state = &run.state;
    let has_left_data =
        volumes[0].former_nodes().into_values().any(|it| it == KeepReason::SetAside);
    if volumes.len() == 1 || !has_left_data || run.spec().force {
        return Ok(false);
    }

    let planner = survey::fresh(state, volumes).await?;
    Ok(planner.has_all_data(&survey::facts_of_all(state, volumes)))
}

/// Makes the standbys the live data, and points the volumes at their node. Unless the operation is forced, it
/// fails if the current node still has the data, or if the pods could not run on the standbys' node.
async fn promote_standbys(switch: &Switch<'_>, token: &str) -> Result<()> {
    let Switch { run, volumes, target } = switch;
    let state = &run.state;
    let facts = survey::facts_of_all(state, volumes);

    // A forced failover skips these checks, because a node whose disk hangs would never answer.
    if !run.spec().force {
        survey::fresh(state, volumes).await?.check_failover_needed(&facts)?;
        Placement::of(state, volumes).for_standby().check(target)?;
    }

    let is_promoted = switch.is_promoted(token).await?;
    let planner = survey::cached(state, volumes);
    let standbys = if is_promoted { Vec::new() } else { planner.standby_set(&facts)? };

    // The pods are deleted only once the standbys are known to be usable, because a host that is merely cut
    // off still runs them.
    switch.save().await?;
    switch.hold().await?;
    let candidates = vec![Candidate::Slot(Slot::Replica); volumes.len()];
    switch.promote(candidates, KeepReason::SetAside, token).await?;
    switch.commit(KeepReason::SetAside).await?;

    switch.begin_generations(standbys.into_iter().map(Arrival::Relocated).collect()).await
}
