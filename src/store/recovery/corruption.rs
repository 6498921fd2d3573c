//! Handles a corrupt data directory at startup.
//!
//! - The *state* can be rebuilt. A member with an intact log requests a snapshot and keeps its id,
//!   because its votes and acknowledgements are in the log.
//! - *History* is not essential. A member without peers discards it, and watchers have to relist.
//! - The *log* cannot be repaired. The member may have forgotten a committed entry or a vote, so
//!   continuing under its id could violate Raft's safety. It refuses to start. The safe remedy is to
//!   move the data away, join with a new id and remove the old member. That is an ordinary
//!   membership change, because the new id has never voted or acknowledged anything.

use std::fs;
use std::path::{Path, PathBuf};

use crate::store::config::Config;
use crate::store::disk::{Batch, Disk, JOURNAL_DIR, OLD_LOG_DIR, STATE_DIR};
use crate::store::encoding::rows::{self, StateLoader};
use crate::store::error::{Error, IoContext};
use crate::store::raft::storage::{
    add_snapshot_request, awaits_snapshot, read_identity, stored_members,
};
use crate::store::state::machine::{AppliedEffects, State};

/// Opens the directory. A state database that fails to open is quarantined if a peer can replace it.
pub(crate) fn open_or_quarantine(config: &Config) -> Result<Disk, Error> {
    let dir = &config.dir;
    let text = match Disk::open(dir) {
        Err(Error::Corrupt(text)) => text,
        other => return other,
    };

    let corrupt = |_: Error| Error::Corrupt(text.clone());
    // The database opens without its checks, so the log can say whether there are peers.
    if let Ok(disk) = Disk::open_corrupt(dir) {
        let has_peers = has_other_voters(config, &disk).map_err(corrupt)?;
        // Close the database before its files are moved.
        drop(disk);
        return match has_peers {
            true => open_without_state(dir),
            false => open_without_history(dir).map_err(corrupt),
        };
    }

    // The log can only be read once the database is out of the way.
    let state = dir.join(STATE_DIR);
    let target = quarantine_path(dir)?;
    fs::rename(&state, &target).io_context("quarantine", &state)?;

    let reopened = Disk::open(dir).and_then(|disk| match has_other_voters(config, &disk)? {
        true => Ok(disk),
        false => Err(Error::Corrupt(text.clone())),
    });
    if reopened.is_err() {
        // The log is corrupt, or no peer can send a snapshot. Move the state database back out of
        // quarantine.
        if state.exists() {
            fs::remove_dir_all(&state).io_context("remove", &state)?;
        }
        fs::rename(&target, &state).io_context("move back", &target)?;
    }
    reopened.map_err(corrupt)
}

/// Quarantines the corrupt state database and opens the data directory without it. The replacement
/// snapshot must go into a new database, where the corrupt files cannot affect it.
pub(crate) fn open_without_state(dir: &Path) -> Result<Disk, Error> {
    let state = dir.join(STATE_DIR);
    fs::rename(&state, quarantine_path(dir)?).io_context("quarantine", &state)?;
    Disk::open(dir)
}

/// Discards the corrupt event history and opens the data directory with all past revisions marked as
/// compacted. The history files are deleted, because a RocksDB compaction of them would fail too.
pub(crate) fn open_without_history(dir: &Path) -> Result<Disk, Error> {
    let disk = Disk::open_corrupt(dir)?;
    let state = load_without_history(&disk)?;

    // Persist the compacted revisions before deleting the history, so that a crash cannot leave a store
    // that serves watches with events missing.
    let mut batch = Batch::default();
    rows::emit_changed_rows(&state, &AppliedEffects::default(), |row| {
        disk.add_state_row(&mut batch, row)
    });
    disk.write_state(batch)?;
    disk.flush_state()?;

    drop(disk);
    Disk::drop_history(dir)?;
    tracing::error!(index = state.index, "discarded corrupt history");
    Disk::open(dir)
}

/// Loads the state machine's data without the event history.
fn load_without_history(disk: &Disk) -> Result<State, Error> {
    let mut loader = StateLoader::default();
    disk.load_state_rows(false, &mut loader)?;
    let mut state = finish_loading_state(loader)?;

    for space in &mut state.spaces {
        space.compacted = space.revision;
    }
    Ok(state)
}

fn finish_loading_state(loader: StateLoader) -> Result<State, Error> {
    let missing = || Error::Corrupt("the state has no position row".to_owned());
    loader.finish()?.ok_or_else(missing)
}

/// Loads the state for a member without peers, omitting the event history if nothing else is corrupt.
/// Rows with valid checksums that contradict each other are an error, because other rows may be missing.
pub(crate) fn load_local_state(disk: &Disk) -> Result<State, Error> {
    let mut loader = StateLoader::default();
    match disk.load_state_rows(true, &mut loader) {
        Err(Error::Corrupt(_)) => load_without_history(disk),
        read => read.and_then(|()| finish_loading_state(loader)),
    }
}

/// Loads the state machine's data, or returns an empty state at index 0 if the leader has to send a
/// snapshot. Also returns whether corrupt records were found.
pub(crate) fn load_state(config: &Config, disk: &Disk) -> Result<(State, bool), Error> {
    let mut loader = StateLoader::default();
    let read = disk.load_state_rows(true, &mut loader);

    // An interrupted snapshot installation leaves valid but incomplete rows, which do not count as
    // corruption.
    let has_corrupt_rows = matches!(read, Err(Error::Corrupt(_)));
    let cause = match read.and_then(|()| finish_loading_state(loader)) {
        Ok(state) => return Ok((state, false)),
        Err(Error::Corrupt(text)) => text,
        Err(error) => return Err(error),
    };

    if awaits_snapshot(disk)? {
        return Ok((State::default(), has_corrupt_rows));
    }
    if !has_other_voters(config, disk)? {
        let state = load_local_state(disk).map_err(|_| Error::Corrupt(cause))?;
        return Ok((state, true));
    }

    tracing::error!(%cause, "state is corrupt, requesting a snapshot from the leader");
    let mut batch = Batch::default();
    add_snapshot_request(disk, &mut batch);
    disk.write_log(batch, true)?;
    Ok((State::default(), has_corrupt_rows))
}

/// Returns whether there is another voter that could lead and send a snapshot. Offline recovery has no
/// transport and therefore no peers.
fn has_other_voters(config: &Config, disk: &Disk) -> Result<bool, Error> {
    let Some(identity) = read_identity(disk)? else { return Ok(false) };
    let members = stored_members(disk)?;
    let mut voters = members.voters.iter().chain(&members.outgoing);
    Ok(config.transport.is_some() && voters.any(|id| *id != identity.node_id))
}

fn quarantine_path(dir: &Path) -> Result<PathBuf, Error> {
    let names = (1..u32::MAX).map(|number| dir.join(format!("damaged-{number}")));
    let free = names.into_iter().find(|name| !name.exists());
    free.ok_or_else(|| {
        Error::Disk(format!("failed to find an unused quarantine name in {}", dir.display()))
    })
}

/// Moves only the Raft log into quarantine. The caller must hold the data directory's lock.
pub(crate) fn quarantine_log(dir: &Path) -> Result<(), Error> {
    let target = quarantine_path(dir)?;
    fs::create_dir(&target).io_context("create", &target)?;

    for part in [JOURNAL_DIR, OLD_LOG_DIR].into_iter().filter(|part| dir.join(part).exists()) {
        let path = dir.join(part);
        fs::rename(&path, target.join(part)).io_context("quarantine", &path)?;
    }

    fs::File::open(dir).and_then(|dir| dir.sync_all()).io_context("sync", dir)
}
