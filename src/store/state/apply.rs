//! The apply thread: committed log entries in, published states, replies and rows out.
//!
//! Why replies go out before the rows are written, and mostly minutes before (`unwritten`): an entry is
//! committed when its log rows are synced; rows of the state only save the next start from reading a
//! longer log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};

use bytes::Bytes;

use super::machine::{self, Applied, State};
use crate::store::disk::deferred_writes::Unwritten;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::command::{self, Origin};
use crate::store::encoding::rows;
use crate::store::error::Error;
use crate::store::raft::Input;
use crate::store::raft::storage::{decode_members, plain_members};
use crate::store::shared::Shared;
use crate::store::txn::TxnReply;
use crate::store::version;

/// Most entries applied before a state is published.
const ENTRIES_PER_PUBLISH_MAX: usize = 256;
/// Bytes of rows written at once when the whole state is replaced.
const INSTALL_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A committed log entry.
pub(crate) struct Committed {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// Whose transactions it carries.
    pub(crate) origin: Option<Origin>,
    /// The encoded command; empty for an entry that says nothing to the state.
    pub(crate) data: Vec<u8>,
    /// The members after it, where it changes them.
    pub(crate) members: Option<Bytes>,
    /// Everyone looks at the state as it is after this.
    pub(crate) check: bool,
}

/// What the Raft thread asks of the apply thread.
pub(crate) enum Work {
    /// Apply these.
    Entries(Vec<Committed>),
    /// Replace the state by a snapshot's and tell when that is on disk.
    Install { state: Box<State>, done: Sender<()> },
    /// Write rows of what was applied first: the log gets too long.
    Write,
    /// Write what is left and end.
    Stop,
}

/// The apply thread's own things.
pub(crate) struct Applier {
    pub(crate) disk: Arc<Disk>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) inputs: Sender<Input>,
    pub(crate) state: State,
    pub(crate) unwritten: Unwritten,
}

type Replies = Vec<(u64, Vec<Result<TxnReply, Error>>)>;

impl Applier {
    /// Runs until told to stop.
    pub(crate) fn run(mut self, work: &Receiver<Work>) -> Result<(), Error> {
        while let Ok(next) = work.recv() {
            if !self.take(next)? {
                break;
            }
        }
        // Where the log has failed, the Raft thread says so.
        let _ = self.disk.vouch_for_log();
        if self.shared.is_disk_cramped() {
            return Ok(());
        }
        self.write(true)?;
        self.disk.flush_state()
    }

    /// Does one piece of work; false: it was the last.
    pub(crate) fn take(&mut self, next: Work) -> Result<bool, Error> {
        match next {
            Work::Entries(mut entries) => {
                while !entries.is_empty() {
                    let rest = entries.split_off(entries.len().min(ENTRIES_PER_PUBLISH_MAX));
                    self.entries(entries)?;
                    entries = rest;
                }
                if !self.shared.is_disk_cramped() {
                    self.write(false)?;
                }
            }
            Work::Write => drop(self.write_some(true)?),
            Work::Install { state, done } => {
                self.install(*state)?;
                let _ = done.send(());
            }
            Work::Stop => return Ok(false),
        }
        Ok(true)
    }

    fn entries(&mut self, entries: Vec<Committed>) -> Result<(), Error> {
        let mut applied = Applied::default();
        let mut replies: Replies = Vec::new();
        let before = (self.state.term, self.state.members.clone());
        for entry in entries {
            let cluster_version = version::of(&self.state);
            let mut command = match entry.data.is_empty() {
                true => None,
                false => Some(command::decode(&entry.data)?),
            };
            let repeated = |origin| !machine::settle(&mut self.state, origin, &mut applied);
            if entry.origin.as_ref().is_some_and(repeated)
                && let Some(command) = &mut command
            {
                command.txns.clear();
            }
            machine::apply(&mut self.state, (entry.index, entry.term), command, &mut applied);
            if version::of(&self.state) != cluster_version {
                version::check(&self.state, self.shared.supported_version.load(Ordering::Relaxed))?;
                self.disk.mark_version(version::of(&self.state))?;
            }
            if let Some(members) = entry.members {
                self.state.members = members;
            }
            if entry.check {
                let _ = self.inputs.send(Input::Check(Arc::new(self.state.clone())));
            }
            let outcomes = std::mem::take(&mut applied.outcomes);
            self.shared.counters.txns.fetch_add(outcomes.len() as u64, Ordering::Relaxed);
            let run = (self.shared.member, self.shared.session);
            if let Some(origin) = entry.origin.filter(|from| (from.member, from.session) == run) {
                replies.push((origin.group, outcomes));
            }
        }
        self.publish(&applied);
        self.reply(replies);
        let news = before != (self.state.term, self.state.members.clone());
        if news {
            self.tell_members()?;
            let _ = self.inputs.send(Input::Applied);
        }
        self.unwritten.add(&self.state, applied);
        Ok(())
    }

    /// Writes rows: of what history has let go of, or of everything.
    pub(crate) fn write(&mut self, all: bool) -> Result<(), Error> {
        while self.write_some(all)? {}
        Ok(())
    }

    /// The same for as much as is written at once; false where nothing is left.
    fn write_some(&mut self, all: bool) -> Result<bool, Error> {
        let taken = self.unwritten.take(&self.state, all);
        let Some((after, applied)) = taken else { return Ok(false) };
        let bytes = applied.events.iter().map(|(_, _, event)| event.entry.weight()).sum();
        let mut batch = Batch::with_capacity(bytes);
        rows::changed(&after, &applied, |row| self.disk.add(&mut batch, row));
        self.disk.write_state(batch)?;
        self.shared.counters.written_index.store(after.index, Ordering::Relaxed);
        Ok(true)
    }

    fn publish(&self, applied: &Applied) {
        self.shared.state.store(Arc::new(self.state.clone()));
        for (keyspace, revision) in &applied.compacted {
            self.shared.forget_views_before(*keyspace, *revision);
        }
        for (keyspace, _, event) in &applied.events {
            self.shared.expiry.follow(*keyspace, event);
        }
        self.shared.lessor.follow(&applied.leases);
        let events = applied.events.iter();
        let changes = events.map(|(space, place, event)| (*space, place.0, &event.entry.key[..]));
        self.shared.hub.publish(&self.state, changes);
        self.shared.applied.send_replace(self.state.index);
    }

    fn tell_members(&self) -> Result<(), Error> {
        let now = plain_members(&decode_members(&self.state.members)?);
        self.shared.members.send_if_modified(|known| {
            let changed = *known != now;
            *known = now;
            changed
        });
        Ok(())
    }

    fn reply(&self, replies: Replies) {
        let mut ready = Vec::with_capacity(replies.len());
        let mut waiting = self.shared.waiting.lock();
        for (group, outcomes) in replies {
            if let Some(group) = waiting.remove(&group) {
                ready.push((group, outcomes));
            }
        }
        drop(waiting);
        for (group, outcomes) in ready {
            // A repeat has no outcomes. It finds someone waiting only where the first one came with
            // a snapshot.
            let outcomes = outcomes.into_iter().chain(std::iter::repeat(Err(Error::Unknown)));
            for (waiter, outcome) in group.waiters.into_iter().zip(outcomes) {
                // The caller may have gone away; its write stands all the same.
                let _ = waiter.reply.send(outcome);
            }
        }
    }

    fn install(&mut self, state: State) -> Result<(), Error> {
        self.disk.mark_version(version::of(&state))?;
        self.state = state;
        // In pieces: the position comes last, and a start without it asks for the state again.
        let mut batch = Batch::default();
        self.disk.add_clear(&mut batch);
        let mut cursor = Some(Vec::new());
        while let Some(from) = cursor {
            cursor = rows::after(&self.state, &from, INSTALL_BATCH_BYTES, |row| {
                self.disk.add(&mut batch, row);
            })?;
            self.disk.write_state(std::mem::take(&mut batch))?;
        }
        self.disk.flush_state()?;
        self.unwritten.clear();
        self.shared.counters.written_index.store(self.state.index, Ordering::Relaxed);
        self.shared.state.store(Arc::new(self.state.clone()));
        self.shared.forget_old_views();
        self.shared.expiry.load(&self.state);
        self.shared.lessor.load(&self.state.leases);
        self.shared.hub.replace(&self.state);
        self.shared.applied.send_replace(self.state.index);
        self.tell_members()
    }
}
