//! Offline recovery after the permanent loss of a quorum, or of a single master's log.
//!
//! The recovered member gets a new cluster id, because the other members may come back. Every message
//! carries the id, so old and new members can never take part in the same quorum. Survivors rejoin with
//! new member ids.

use std::fs::File;
use std::path::Path;
use std::sync::mpsc::channel;

use super::corruption;
use super::export::bump_revision;
use crate::stdx::ids;
use crate::store::config::Config;
use crate::store::disk::deferred_writes::DeferredWrites;
use crate::store::disk::lock::{LOCK_FILE, lock_data_dir};
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::rows;
use crate::store::error::Error;
use crate::store::lifecycle::{self, RecoveredStore};
use crate::store::raft::ConfState;
use crate::store::raft::apply::{Applier, ApplyRequest};
use crate::store::raft::storage::{
    INITIAL_POSITION, MemberIdentity, Position, add_identity_to_batch, add_log_start,
    add_members_to_batch, add_session_to_batch, encode_members, last_index_and_term, read_identity,
};
use crate::store::state::machine::AppliedEffects;
use crate::store::txn::Keyspace;

/// Returns the position of the last log entry of the stopped store in `dir`, without modifying it.
pub fn last_log_position(dir: &Path) -> Result<Position, Error> {
    let _lock = lock_existing_store(dir)?;
    last_index_and_term(&Disk::open_corrupt(dir)?)
}

/// Returns the position of the state on disk, for a stopped store whose log is unreadable. Without a
/// graceful shutdown this is the last flush, which may be minutes old on a busy cluster and days old on
/// an idle one.
pub fn last_flushed_position(dir: &Path) -> Result<Position, Error> {
    let _lock = lock_existing_store(dir)?;
    let state = corruption::load_local_state(&Disk::open_corrupt(dir)?)?;
    Ok(Position::of(&state))
}

fn no_store_error(dir: &Path) -> Error {
    Error::Invalid(format!("{} holds no store", dir.display()))
}

/// Locks the data directory of an existing store against other processes.
fn lock_existing_store(dir: &Path) -> Result<File, Error> {
    match dir.join(LOCK_FILE).is_file() {
        true => lock_data_dir(dir),
        false => Err(no_store_error(dir)),
    }
}

/// Returns the id of the member that the directory belongs to.
fn member_id(dir: &Path) -> Result<u64, Error> {
    let disk = Disk::open_corrupt(dir)?;
    match read_identity(&disk)? {
        Some(identity) => Ok(identity.node_id),
        None if disk.flushed_index()? > 0 => Err(Error::Corrupt("the log is missing".to_owned())),
        None => Err(no_store_error(dir)),
    }
}

/// Makes the member in `dir` the only voter of a new cluster, and returns the new cluster id. The
/// directory must not be in use. All log entries are applied, because any of them may have been
/// acknowledged. Writes that only the lost members had are lost. It is safe to rerun after a failure.
pub fn force_new_cluster(dir: &Path) -> Result<String, Error> {
    let _lock = lock_existing_store(dir)?;
    let node_id = member_id(dir)?;
    let config = Config { node_id, ..Config::new(dir) };
    let RecoveredStore { disk, mut log, shared, state, .. } =
        lifecycle::open_and_recover(&config, 0)?;
    if state.index == 0 {
        let text = format!("{} has no state; recover another member instead", dir.display());
        return Err(Error::Invalid(text));
    }

    // Change the cluster id first, to isolate this member from the old cluster.
    let cluster_id = ids::uid();
    let mut batch = Batch::default();
    add_identity_to_batch(
        &disk,
        &mut batch,
        &MemberIdentity { cluster_id: cluster_id.clone(), node_id },
    );
    disk.write_log(batch, true)?;

    let (inputs, _input_rx) = channel();
    let deferred_writes = DeferredWrites::default();
    let mut applier = Applier { disk: disk.clone(), shared, inputs, state, deferred_writes };
    loop {
        let entries = log.entries_after(applier.state.index)?;
        if entries.is_empty() {
            break;
        }
        applier.handle_request(ApplyRequest::Entries(entries))?;
    }
    applier.write_deferred_changes(true)?;

    let members = ConfState { voters: vec![node_id], ..ConfState::default() };
    let mut state = applier.state;
    state.members = encode_members(&members).into();

    // Clients may have seen revisions that this member never received.
    let mut applied = AppliedEffects::default();
    for keyspace in Keyspace::ALL {
        bump_revision(state.keyspace_state_mut(keyspace), &config.clock)?;
        applied.compacted.push((keyspace, state.keyspace_state(keyspace).revision));
    }

    let mut batch = Batch::default();
    rows::emit_changed_rows(&state, &applied, |row| disk.add_state_row(&mut batch, row));
    disk.write_state(batch)?;
    disk.flush_state()?;
    log.reset_to_snapshot(Position::of(&state), members)?;
    Ok(cluster_id)
}

/// Like [`force_new_cluster`], for member `node_id` whose log is unreadable. It quarantines the log and
/// continues from [`last_flushed_position`].
pub fn recover_without_log(dir: &Path, node_id: u64) -> Result<String, Error> {
    let flushed = last_flushed_position(dir)?;
    if flushed.index <= INITIAL_POSITION.index {
        let text = "no data was ever flushed, so nothing can be recovered without the log";
        return Err(Error::Invalid(format!("{}: {text}; restore a snapshot", dir.display())));
    }

    let lock_file = lock_existing_store(dir)?;
    // If this process dies before a new Raft log is written, the store refuses to start and the recovery
    // can be rerun.
    corruption::quarantine_log(dir)?;
    let config = Config { node_id, ..Config::new(dir) };
    let disk = corruption::open_or_quarantine(&config)?;

    // The session number (the count of process starts) was lost with the log. Recover it from the state,
    // because writes with a lower number would be dropped as duplicates.
    let applied_groups = corruption::load_local_state(&disk)?.applied_groups;
    let session = applied_groups.get(&node_id).map_or(0, |last| last.session);

    let members = ConfState { voters: vec![node_id], ..ConfState::default() };
    let mut batch = Batch::default();
    // Use a new cluster id: this member has forgotten its votes and acknowledgements in the old one.
    add_identity_to_batch(&disk, &mut batch, &MemberIdentity { cluster_id: ids::uid(), node_id });
    add_log_start(&disk, &mut batch, flushed);
    add_members_to_batch(&disk, &mut batch, &members, flushed.index);
    add_session_to_batch(&disk, &mut batch, session);
    disk.write_log(batch, true)?;

    drop((disk, lock_file));
    force_new_cluster(dir)
}
