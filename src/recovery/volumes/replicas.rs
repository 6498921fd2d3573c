//! Copies live data to another node for a standby or a move. It never overwrites a write that exists only in
//! an earlier standby there.

use super::calls::{CopyEnd, OnProgress};
use super::erasure::DataOnNode;
use super::error::Result;
use super::planner::copy::{DataCopy, Place};
use super::state::State;
use super::survey;
use super::volume::LocalVolume;
use crate::model::volume_copies::{Request, Slot};
use crate::model::volume_names::NodeName;
use crate::volume_worker::job::{Comparison, Origin};

/// Turns those standbys on `node` into retained data that must not be overwritten with these volumes' live
/// data.
pub(super) async fn protect(state: &State, volumes: &[LocalVolume], node: &str) -> Result<()> {
    survey::ask(state, node, volumes).await?;
    let planner = survey::cached(state, volumes);

    for volume in volumes {
        let standby = planner.find(&volume.origin.handle, &Place::Standby, node);
        if let Some(standby) = standby.filter(|standby| !planner.may_overwrite(standby)) {
            set_aside(state, volume, standby).await?;
        }
    }

    Ok(())
}

async fn set_aside(state: &State, volume: &LocalVolume, standby: &DataCopy) -> Result<()> {
    DataOnNode::new(&volume.origin, NodeName(&standby.node))?.retain_standby(state).await?;

    let message = format!(
        "the standby on node {} may have writes that the volume lacks, and is retained: see `clusterd \
         ctl volume ls`",
        standby.node
    );
    state.warn(volume, "VolumeDataSetAside", message);
    Ok(())
}

/// Splits volumes into those that can be copied in one pause, because they are on one node.
pub(super) fn batches(volumes: &[Origin]) -> Vec<&[Origin]> {
    volumes.chunk_by(|a, b| a.node == b.node).collect()
}

/// How one update of a replica is made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// Both nodes read all data, so that damage in the replica is repaired.
    Thorough,
    Changes,
    /// The last changes of a move, after the pods have stopped.
    Final,
}

/// Updates the replicas of one batch, which overwrites their data. The caller must have called [`protect`].
pub(super) async fn copy(
    state: &State,
    batch: &[Origin],
    target: &str,
    round: Round,
    on_progress: OnProgress<'_>,
) -> Result<()> {
    let is_final = round == Round::Final;
    let comparison = match round {
        Round::Thorough => Comparison::AllData,
        Round::Changes | Round::Final => Comparison::ChangedFiles,
    };

    let [send, receive] = match batch {
        [] => return Ok(()),
        [volume] => [
            Request::Send { volume: volume.clone(), is_final },
            Request::Receive { volume: volume.clone(), slot: Slot::Replica, comparison },
        ],
        _ => [
            Request::SendSet { volumes: batch.to_vec(), is_final },
            Request::ReceiveSet { volumes: batch.to_vec(), comparison },
        ],
    };

    let from = CopyEnd { node: &batch[0].node, request: send };
    let to = CopyEnd { node: target, request: receive };
    state.nodes.copy(from, to, on_progress).await
}
