//! Going on alone, after a majority of the voters is gone for good, or after a single one's log is.
//!
//! Why a new cluster id: the others may not be as gone as they seem. Messages carry the id, so the
//! old group's members and this one can no longer talk to each other, and there is no way in which
//! both could take part in one decision. Whoever is left of them joins anew, with a new member id.

use std::fs::File;
use std::path::Path;
use std::sync::mpsc::channel;

use super::corruption;
use super::export::leap;
use crate::stdx::ids;
use crate::store::config::Config;
use crate::store::disk::deferred_writes::Unwritten;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::rows;
use crate::store::error::Error;
use crate::store::lifecycle::{self, Recovery};
use crate::store::raft::ConfState;
use crate::store::raft::storage::{
    FIRST_CUT, Identity, add_head, add_identity, add_members, add_session, encode_members,
    last_entry, read_identity,
};
use crate::store::state::apply::{Applier, Work};
use crate::store::state::machine::Applied;
use crate::store::txn::Keyspace;

/// How far a member has come: the later term has it, and in the same term the higher index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    /// The term of its last entry.
    pub term: u64,
    /// The number of its last entry.
    pub index: u64,
}

/// Looks how far the stopped member whose store is in `dir` has come, and changes nothing.
pub fn look_alone(dir: &Path) -> Result<Position, Error> {
    let _lock = lock(dir)?;
    let (index, term) = last_entry(&Disk::open_damaged(dir)?)?;
    Ok(Position { term, index })
}

/// The same for one whose log cannot be read: how far its state on the disk has come. Unless the
/// member was stopped in order, that is its last flush: minutes ago where much is written, days where
/// little is.
pub fn look_without_log(dir: &Path) -> Result<Position, Error> {
    let _lock = lock(dir)?;
    let state = corruption::own_state(&Disk::open_damaged(dir)?)?;
    Ok(Position { term: state.term, index: state.index })
}

fn nothing(dir: &Path) -> Error {
    Error::Invalid(format!("{} holds no store", dir.display()))
}

/// Keeps other processes out of a store that is there.
fn lock(dir: &Path) -> Result<File, Error> {
    match dir.join(lifecycle::LOCK_FILE).is_file() {
        true => lifecycle::lock(dir),
        false => Err(nothing(dir)),
    }
}

/// Whose store it is.
fn owner(dir: &Path) -> Result<u64, Error> {
    let disk = Disk::open_damaged(dir)?;
    match read_identity(&disk)? {
        Some(identity) => Ok(identity.node_id),
        None if disk.flushed_index()? > 0 => Err(Error::Corrupt("the log is missing".to_owned())),
        None => Err(nothing(dir)),
    }
}

/// Makes the member whose store is in `dir` the only voter of a group with a new cluster id, which
/// is returned. No process may use the directory. Everything in its log is kept, for any of it may
/// have been acknowledged; writes that only the lost members knew of are lost. If it fails halfway,
/// it can be run again.
pub fn recover_alone(dir: &Path) -> Result<String, Error> {
    let _lock = lock(dir)?;
    let node_id = owner(dir)?;
    let config = Config { node_id, ..Config::new(dir) };
    let Recovery { disk, mut log, shared, state, .. } = lifecycle::open(&config, 0)?;
    if state.index == 0 {
        let text = format!("{} has no state of its own: recover another member", dir.display());
        return Err(Error::Invalid(text));
    }
    // Before anything else: from here on the old group is another one.
    let cluster_id = ids::uid();
    let mut batch = Batch::default();
    add_identity(&disk, &mut batch, &Identity { cluster_id: cluster_id.clone(), node_id });
    disk.write_log(batch, true)?;

    let (inputs, _unheard) = channel();
    let unwritten = Unwritten::default();
    let mut applier = Applier { disk: disk.clone(), shared, inputs, state, unwritten };
    loop {
        let entries = log.behind(applier.state.index)?;
        if entries.is_empty() {
            break;
        }
        applier.take(Work::Entries(entries))?;
    }
    applier.write(true)?;
    let members = ConfState { voters: vec![node_id], ..ConfState::default() };
    let mut state = applier.state;
    state.members = encode_members(&members).into();
    // Others may have seen revisions that this one never heard of.
    let mut applied = Applied::default();
    for keyspace in Keyspace::ALL {
        leap(state.space_mut(keyspace), &config.clock)?;
        applied.compacted.push((keyspace, state.space(keyspace).revision));
    }
    let mut batch = Batch::default();
    rows::changed(&state, &applied, |row| disk.add(&mut batch, row));
    disk.write_state(batch)?;
    disk.flush_state()?;
    log.restart_behind((state.index, state.term), members)?;
    Ok(cluster_id)
}

/// The same for member `node_id`, whose log cannot be read, from where [`look_without_log`] says. The
/// log is set aside.
pub fn recover_without_log(dir: &Path, node_id: u64) -> Result<String, Error> {
    let Position { term, index } = look_without_log(dir)?;
    if index <= FIRST_CUT.0 {
        let text = "without its log it holds what it began with, and nothing else";
        return Err(Error::Invalid(format!("{}: {text}: restore a snapshot", dir.display())));
    }
    let in_use = lock(dir)?;
    // Until there is another one, a start finds that the log is missing, and this can be run again.
    corruption::set_log_aside(dir)?;
    let config = Config { node_id, ..Config::new(dir) };
    let disk = corruption::open(&config)?;
    // The log counted the runs, too. What one with a lower number writes would pass for a repeat.
    let settled = corruption::own_state(&disk)?.settled;
    let session = settled.get(&node_id).map_or(0, |last| last.session);
    let members = ConfState { voters: vec![node_id], ..ConfState::default() };
    let mut batch = Batch::default();
    // Never again in the old group, where this member has forgotten what it promised.
    add_identity(&disk, &mut batch, &Identity { cluster_id: ids::uid(), node_id });
    add_head(&disk, &mut batch, (index, term));
    add_members(&disk, &mut batch, &members, index);
    add_session(&disk, &mut batch, session);
    disk.write_log(batch, true)?;
    drop((disk, in_use));
    recover_alone(dir)
}
