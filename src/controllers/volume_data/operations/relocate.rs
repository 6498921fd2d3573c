//! Moves volumes to another node, with their own node's help or without it.

use std::collections::BTreeSet;

use super::run::Run;
use super::switch::Switch;
use crate::controllers::volume_data::calls::{CopyEnd, Work};
use crate::controllers::volume_data::error::{Error, Result, Unfit};
use crate::controllers::volume_data::placement::Placement;
use crate::controllers::volume_data::state::State;
use crate::controllers::volume_data::volume::{LocalVolume, Standby};
use crate::model::storage::is_ephemeral;
use crate::model::volume_copies::{Candidate, KeepReason, Request, Slot};
use crate::model::volume_operations::HELD_BY;
use crate::object::time;
use crate::reconcile::{Object, ObjectKey};

pub(super) async fn move_volumes(run: &Run) -> Result<String> {
    let state = &run.state;
    let namespace = run.claim().namespace;
    let target = match run.status().node {
        Some(target) => target,
        None => plan_move(run).await?,
    };
    run.step(format!("preparing the move to node {target}"));
    run.save().await?;

    let claims = run.status().claims;
    let mut lanes = Vec::new();
    let mut switches = Vec::new();
    for name in &claims {
        let claim = ObjectKey::new(&namespace, name);
        lanes.push(state.lanes.take_over(&claim).await);

        let volume = LocalVolume::fetch(&state.client, &claim).await?;
        if volume.node() != target {
            switches.push(Switch { run, volume, target: &target });
        }
    }

    let _turn = state.nodes.turn(&target, Work::RestoreOrMove, &namespace).await;
    copy_and_promote(run, &switches).await?;
    for switch in &switches {
        switch.commit(KeepReason::Moved).await?;
    }

    Ok(format!("the data of {} is on node {target}", claims.join(", ")))
}

/// Chooses the node and the claims, and notes both in the status.
async fn plan_move(run: &Run) -> Result<String> {
    let state = &run.state;
    let volume = LocalVolume::fetch(&state.client, &run.claim()).await?;
    let target = match &run.spec().node {
        Some(node) => node.clone(),
        None => {
            let standby = volume.standby().map(|standby| standby.node);
            placement_of(state, &volume).choose(volume.node(), standby.as_deref())?
        }
    };

    // A pod cannot run with its volumes on two nodes.
    let mut claims = BTreeSet::new();
    let mut found = vec![volume];
    while let Some(volume) = found.pop() {
        if !claims.insert(volume.origin.claim.clone()) {
            continue;
        }
        if volume.node() != target {
            placement_of(state, &volume).check(&target)?;
        }

        let companions = state.companions(&volume.claim.key());
        found.extend(companions.into_iter().filter(|other| !is_ephemeral(&other.claim)));
    }

    run.update(|status| {
        status.node = Some(target.clone());
        status.claims = claims.into_iter().collect();
    });
    Ok(target)
}

fn placement_of<'a>(state: &'a State, volume: &LocalVolume) -> Placement<'a> {
    Placement::new(state, &volume.claim.key(), &volume.origin.storage_class)
}

async fn copy_and_promote(run: &Run, switches: &[Switch<'_>]) -> Result<()> {
    let mut pending = Vec::new();
    for switch in switches {
        if switch.is_promoted().await? {
            continue;
        }
        if !run.state.is_node_up(switch.volume.node()) {
            return Err(Error::NodeDown(switch.volume.node().to_owned()));
        }

        switch.check().await?;
        pending.push(switch);
    }

    // The second round takes what has changed during the long first one.
    for step in ["copying", "copying the changes of"] {
        for switch in pending.iter().filter(|it| it.volume.object.annotation(HELD_BY).is_none()) {
            copy(switch, step, false).await?;
        }
    }

    for switch in &pending {
        switch.stop_pods().await?;
    }
    for switch in &pending {
        copy(switch, "copying the last changes of", true).await?;
    }
    for switch in &pending {
        switch.promote(Candidate::Slot(Slot::Replica), run.uid()).await?;
    }
    Ok(())
}

async fn copy(switch: &Switch<'_>, step: &str, is_final: bool) -> Result<()> {
    let Switch { run, volume, target } = switch;
    run.step(format!("{step} claim {} to node {target}", volume.origin.claim));

    let send = Request::Send { volume: volume.origin.clone(), is_final };
    let receive = Request::Receive { volume: volume.origin.clone(), slot: Slot::Replica };

    let from = CopyEnd { node: volume.node(), request: send };
    let to = CopyEnd { node: target, request: receive };
    run.state.nodes.copy(from, to, &|progress| run.set_progress(progress)).await
}

pub(super) async fn fail_over(run: &Run) -> Result<String> {
    let state = &run.state;
    let claim = run.claim();
    let _lanes = state.lanes.take_over(&claim).await;

    let volume = LocalVolume::fetch(&state.client, &claim).await?;
    if run.status().node.as_deref() == Some(volume.node()) {
        return Ok(format!("claim {} has failed over to node {}", claim.name, volume.node()));
    }

    let Some(Standby { node, time: Some(copied) }) = volume.standby() else {
        return Err(Error::NoStandby(claim.name));
    };
    if !state.is_node_up(&node) {
        return Err(Error::UnfitNode { node, reason: Unfit::Down });
    }

    let switch = Switch { run, volume, target: &node };
    if switch.has_live_data().await? {
        return Err(Error::NodeWorks(switch.volume.origin.node));
    }

    // The pods go only once the copy is known to be usable, because a host that is merely cut off runs them
    // still. The token is the copy's, so that a later operation can finish what this one began.
    run.update(|status| status.node = Some(node.clone()));
    switch.hold().await?;
    let token = format!("standby-{}", copied.as_nanosecond());
    switch.promote(Candidate::Slot(Slot::Replica), &token).await?;
    switch.commit(KeepReason::SetAside).await?;

    let copied = time::seconds(copied);
    Ok(format!("claim {} has failed over to node {node}, with its data of {copied}", claim.name))
}
