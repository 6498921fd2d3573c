//! Whether all members hold the same: each hashes its state as it is after the same log entry.
//!
//! Why a log entry: it names a moment that every member comes by. The state at that moment never
//! changes, so the hash is computed beside everything else. Everyone hears every hash: any member
//! can tell of a difference, and whoever leads next knows of it. The leader acts. Where more than
//! half of the members agree, one that does not gets the state anew; a leader that is the odd one
//! out hands over first. Without such a majority nobody can say who is right: that is only shown,
//! until one that was away is back and decides it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::node::{Node, raft_error};
use super::wire::Wire;
use crate::store::encoding::rows::{self, Row};
use crate::store::error::Error;
use crate::store::members::Consistency;
use crate::store::raft::Input;
use crate::store::state::machine::State;

/// The context of the log entry at which everyone looks.
pub(super) const CONTEXT: &[u8] = b"check";
/// Bytes of rows hashed at a time.
const PIECE_BYTES: usize = 256 * 1024;

pub(in crate::store) type Hash = [u8; 32];

/// What a member's state looked like.
struct Found {
    index: u64,
    hash: Hash,
    agrees: Option<bool>,
}

/// Checks of the group.
#[derive(Default)]
pub(super) struct Checks {
    /// The tick of the last one.
    began: u64,
    /// A hash is being computed here.
    running: bool,
    /// By member, as heard here.
    found: BTreeMap<u64, Found>,
    /// This member is the odd one out: it wants the state anew.
    pub(super) distrusted: bool,
    /// Where the log ended at the start. Before that, this member may have less history than it had
    /// when it came by for the first time (`unwritten`).
    started_at: u64,
}

impl Checks {
    /// For a member whose log ended there at its start.
    pub(super) fn new(started_at: u64) -> Self {
        Self { started_at, ..Self::default() }
    }
}

fn hash(state: &State) -> Result<Hash, Error> {
    let mut hasher = Sha256::new();
    let mut cursor = Some(Vec::new());
    while let Some(from) = cursor {
        cursor = rows::after(state, &from, PIECE_BYTES, |row| {
            if let Row::Put(table, key, value) = row {
                hasher.update([table as u8]);
                for part in [key, value] {
                    hasher.update((part.len() as u64).to_be_bytes());
                    hasher.update(part);
                }
            }
        })?;
    }
    Ok(hasher.finalize().into())
}

impl Node {
    /// Puts the entry into the log at which everyone looks, when it is time.
    pub(super) fn begin_check(&mut self) -> Result<(), Error> {
        if self.ticks - self.checks.began < self.config.check_ticks {
            return Ok(());
        }
        if self.compared().len() < 2 {
            // There is nobody left to differ from.
            self.checks.found.clear();
            self.tell_consistency();
            return Ok(());
        }
        if !self.takes_writes() {
            return Ok(());
        }
        self.checks.began = self.ticks;
        match self.raw.propose(CONTEXT.to_vec(), Vec::new()) {
            Ok(()) | Err(::raft::Error::ProposalDropped) => Ok(()),
            Err(error) => Err(raft_error(error)),
        }
    }

    /// That entry came by: hashes the state after it, on a thread of its own.
    pub(super) fn check(&mut self, state: Arc<State>) -> Result<(), Error> {
        // Whoever leads next begins a whole interval later.
        self.checks.began = self.ticks;
        if state.index < self.checks.started_at {
            return Ok(());
        }
        if std::mem::replace(&mut self.checks.running, true) {
            return Ok(());
        }
        let inputs = self.inputs.clone();
        let job = move || {
            let _ = inputs.send(Input::Hashed(state.index, hash(&state)));
        };
        self.helpers.start("store-check", Box::new(job))
    }

    /// This member's hash is there: for everyone.
    pub(super) fn hashed(&mut self, index: u64, hash: Result<Hash, Error>) -> Result<(), Error> {
        self.checks.running = false;
        let (own, hash) = (self.config.node_id, hash?);
        for id in self.compared().into_iter().filter(|id| *id != own) {
            self.tell(id, &Wire::Hash { index, hash });
        }
        self.compare(own, index, hash)
    }

    /// Whose states should be the same.
    fn compared(&self) -> BTreeSet<u64> {
        self.members().ids().collect()
    }

    /// Hears a member's hash: says of everyone what can be known by now, and the leader mends.
    pub(super) fn compare(&mut self, id: u64, index: u64, hash: Hash) -> Result<(), Error> {
        let members = self.compared();
        let found = &mut self.checks.found;
        found.retain(|id, _| members.contains(id));
        // Who was held up or started anew may speak of an entry that the others have left behind.
        let is_late = found.values().any(|known| known.index > index);
        if is_late || !members.contains(&id) {
            return Ok(());
        }
        let before = found.get(&id).and_then(|known| known.agrees);
        found.insert(id, Found { index, hash, agrees: before });
        let here: Vec<Hash> =
            found.values().filter(|known| known.index == index).map(|known| known.hash).collect();
        let count = |hash: &Hash| here.iter().filter(|other| *other == hash).count();
        let right = here.iter().find(|hash| count(hash) * 2 > members.len());
        let differ = here.iter().any(|other| *other != hash);
        let mut odd = Vec::new();
        for (id, known) in found.iter_mut() {
            let verdict = match right {
                Some(right) => Some(known.hash == *right),
                // Nobody can say who is right, or not yet.
                None => differ.then_some(false),
            };
            let verdict = verdict.filter(|_| known.index == index);
            if verdict == Some(false) {
                odd.push(*id);
            }
            // Who was the same and is silent now may be so no more; who was not stays known for it.
            known.agrees = verdict.or(known.agrees.filter(|same| !same));
        }
        let certain = right.is_some();
        self.tell_consistency();
        if !self.is_leader() || odd.is_empty() {
            return Ok(());
        }
        if !certain {
            tracing::error!(index, members = ?odd, "states differ: nobody can say who is right");
            return Ok(());
        }
        for id in odd {
            tracing::error!(member = id, index, "a member's state differs from the others'");
            self.mend(id)?;
        }
        Ok(())
    }

    fn mend(&mut self, id: u64) -> Result<(), Error> {
        if id != self.config.node_id {
            self.tell(id, &Wire::Distrust);
            return Ok(());
        }
        self.checks.distrusted = true;
        self.hand_over(&self.members(), None).map(|_| ())
    }

    /// The leader says that this member's state differs from the others'.
    pub(super) fn distrust(&mut self, from: u64) {
        if self.leader() == Some(from) && !self.is_leader() {
            tracing::error!("this member's state differs from the others': it is replaced");
            self.checks.distrusted = true;
        }
    }

    fn tell_consistency(&self) {
        let found = self.checks.found.iter();
        let shown = found.map(|(id, found)| Consistency {
            id: *id,
            index: found.index,
            agrees: found.agrees,
        });
        let shown: Vec<Consistency> = shown.collect();
        self.shared.consistency.send_if_modified(|known| {
            let changed = *known != shown;
            *known = shown;
            changed
        });
    }
}
