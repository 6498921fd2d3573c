//! A member whose disk holds something else than was written there: what it can get back from its
//! peers, what it can do without, and what is lost.
//!
//! *The state* is only what the log made of earlier states, so a member with a sound log asks the
//! leader for another and keeps its id: its votes and everything it acknowledged stand in the log.
//! *History* is a part of the state that nobody needs to go on. A member that has no peers to ask
//! begins it anew: who watches from before lists again.
//! *The log* is another matter. With it a member may have forgotten an entry that counted as stored,
//! or a vote; going on under its id, it could help to decide otherwise. It must not start. The safe
//! way is to be a new member: [`set_aside`], join under a new id, and remove the old one. The group's
//! rules for changing members then hold without exception, for the new id never promised anything.

use std::fs;
use std::path::{Path, PathBuf};

use crate::store::config::Config;
use crate::store::disk::{Batch, Disk, JOURNAL_DIR, OLD_LOG_DIR, STATE_DIR};
use crate::store::encoding::rows::{self, Loader};
use crate::store::error::Error;
use crate::store::raft::storage::{add_wish_for_state, awaits_state, known_members, read_identity};
use crate::store::state::machine::{Applied, State};

/// Opens the directory; a state that cannot even be opened is set aside where others have it.
pub(crate) fn open(config: &Config) -> Result<Disk, Error> {
    let dir = &config.dir;
    let text = match Disk::open(dir) {
        Err(Error::Corrupt(text)) => text,
        other => return other,
    };
    let corrupt = |_: Error| Error::Corrupt(text.clone());
    if let Ok(disk) = Disk::open_damaged(dir) {
        let has_peers = has_peers(config, &disk).map_err(corrupt)?;
        // Closes it.
        drop(disk);
        return match has_peers {
            true => open_without_state(dir),
            false => open_without_history(dir).map_err(corrupt),
        };
    }
    let failed = |error: std::io::Error| Error::Disk(format!("{}: {error}", dir.display()));
    let (state, aside) = (dir.join(STATE_DIR), free_name(dir)?);
    fs::rename(&state, &aside).map_err(failed)?;
    let without = Disk::open(dir).and_then(|disk| match has_peers(config, &disk)? {
        true => Ok(disk),
        false => Err(Error::Corrupt(text.clone())),
    });
    if without.is_err() {
        // It was the log, or nobody else has the state: everything stays as it was.
        if state.exists() {
            fs::remove_dir_all(&state).map_err(failed)?;
        }
        fs::rename(&aside, &state).map_err(failed)?;
    }
    without.map_err(corrupt)
}

/// Opens the directory without its state, which cannot be read and is set aside: another one written
/// into the same files would be damaged by their damage.
pub(crate) fn open_without_state(dir: &Path) -> Result<Disk, Error> {
    let failed = |error: std::io::Error| Error::Disk(format!("{}: {error}", dir.display()));
    fs::rename(dir.join(STATE_DIR), free_name(dir)?).map_err(failed)?;
    Disk::open(dir)
}

/// Opens the directory with a new history, which begins where the state stands: the old one cannot be
/// read. Its files go, as merging them with others would fail too.
pub(crate) fn open_without_history(dir: &Path) -> Result<Disk, Error> {
    let disk = Disk::open_damaged(dir)?;
    let state = without_history(&disk)?;
    // Before the rows go: history must not seem to reach back to where it has a gap.
    let mut batch = Batch::default();
    rows::changed(&state, &Applied::default(), |row| disk.add(&mut batch, row));
    disk.write_state(batch)?;
    disk.flush_state()?;
    drop(disk);
    Disk::drop_history(dir)?;
    tracing::error!(index = state.index, "history was damaged: it begins anew");
    Disk::open(dir)
}

/// The state but for its history.
fn without_history(disk: &Disk) -> Result<State, Error> {
    let mut loader = Loader::default();
    disk.load(false, &mut loader)?;
    let mut state = finish(loader)?;
    for space in &mut state.spaces {
        space.compacted = space.revision;
    }
    Ok(state)
}

fn finish(loader: Loader) -> Result<State, Error> {
    let missing = || Error::Corrupt("the state has no position".to_owned());
    loader.finish()?.ok_or_else(missing)
}

/// The state on disk for who has nobody to ask, without its history where only that cannot be read.
/// Sound rows that do not fit each other are refused: some may be missing.
pub(crate) fn own_state(disk: &Disk) -> Result<State, Error> {
    let mut loader = Loader::default();
    match disk.load(true, &mut loader) {
        Err(Error::Corrupt(_)) => without_history(disk),
        read => read.and_then(|()| finish(loader)),
    }
}

/// The state on disk; an empty one at entry 0 where the leader has to send it. Says whether there are
/// rows that cannot be read.
pub(crate) fn load_state(config: &Config, disk: &Disk) -> Result<(State, bool), Error> {
    let mut loader = Loader::default();
    let read = disk.load(true, &mut loader);
    // Sound rows that make no state are what an installation leaves that was cut off.
    let unreadable = matches!(read, Err(Error::Corrupt(_)));
    let damage = match read.and_then(|()| finish(loader)) {
        Ok(state) => return Ok((state, false)),
        Err(Error::Corrupt(text)) => text,
        Err(error) => return Err(error),
    };
    if awaits_state(disk)? {
        return Ok((State::default(), unreadable));
    }
    if !has_peers(config, disk)? {
        let state = own_state(disk).map_err(|_| Error::Corrupt(damage))?;
        return Ok((state, true));
    }
    tracing::error!("the state is damaged, the leader will send it anew: {damage}");
    let mut batch = Batch::default();
    add_wish_for_state(disk, &mut batch);
    disk.write_log(batch, true)?;
    Ok((State::default(), unreadable))
}

/// Whether another member can lead, and so send its state: one without a vote cannot. Who goes on alone
/// has no way to others.
fn has_peers(config: &Config, disk: &Disk) -> Result<bool, Error> {
    let Some(identity) = read_identity(disk)? else { return Ok(false) };
    let members = known_members(disk)?;
    let mut voters = members.voters.iter().chain(&members.outgoing);
    Ok(config.transport.is_some() && voters.any(|id| *id != identity.node_id))
}

fn free_name(dir: &Path) -> Result<PathBuf, Error> {
    let names = (1..u32::MAX).map(|number| dir.join(format!("damaged-{number}")));
    let free = names.into_iter().find(|name| !name.exists());
    free.ok_or_else(|| Error::Disk(format!("{}: no free name", dir.display())))
}

/// Moves a store that cannot be opened out of the way, within `dir`, and says where to: what was
/// there can join anew, with another member id. No process may use the directory.
pub fn set_aside(dir: &Path) -> Result<PathBuf, Error> {
    let _lock = crate::store::lifecycle::lock(dir)?;
    move_aside(dir, &[JOURNAL_DIR, STATE_DIR, OLD_LOG_DIR])
}

/// The same with the log alone, for who holds the directory's lock.
pub(crate) fn set_log_aside(dir: &Path) -> Result<(), Error> {
    move_aside(dir, &[JOURNAL_DIR, OLD_LOG_DIR]).map(drop)
}

fn move_aside(dir: &Path, parts: &[&str]) -> Result<PathBuf, Error> {
    let failed = |error: std::io::Error| Error::Disk(format!("{}: {error}", dir.display()));
    let aside = free_name(dir)?;
    fs::create_dir(&aside).map_err(failed)?;
    for part in parts.iter().filter(|part| dir.join(part).exists()) {
        fs::rename(dir.join(part), aside.join(part)).map_err(failed)?;
    }
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    Ok(aside)
}
