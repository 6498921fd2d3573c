//! The periodic consistency check: all members hash their state at the same log index and compare.
//!
//! The leader proposes a marker entry. The state at that index is immutable, so it is hashed in the
//! background. Each hash is sent to all members, so that any of them can raise the alarm and the next
//! leader knows about it. If a majority agrees, the leader tells each diverged member to request a
//! snapshot; a diverged leader transfers leadership first. Without a majority the mismatch is only
//! reported, until an absent member returns and breaks the tie.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::node::{Node, raft_error};
use super::wire::PeerMessage;
use crate::store::encoding::rows::{self, RowChange};
use crate::store::error::Error;
use crate::store::members::Consistency;
use crate::store::raft::RaftThreadInput;
use crate::store::state::machine::State;

/// The `context` field that marks the Raft entry at which all members hash their state.
pub(super) const CONTEXT: &[u8] = b"check";
/// The number of bytes of state machine data that are serialized and hashed at a time.
const CHUNK_BYTES: usize = 256 * 1024;

pub(in crate::store) type Hash = [u8; 32];

/// The latest state hash that a member reported for a consistency check.
struct MemberHash {
    index: u64,
    hash: Hash,
    agrees: Option<bool>,
}

/// The state of the consistency checks on this member.
#[derive(Default)]
pub(super) struct HashChecks {
    /// The Raft tick of the last consistency check.
    last_check_tick: u64,
    /// Whether this member is currently hashing its state.
    running: bool,
    /// The state hashes received, by member id.
    hashes: BTreeMap<u64, MemberHash>,
    /// This member's state differs from the majority's, so it needs a snapshot.
    pub(super) diverged: bool,
    /// The last log index at startup. Checks at earlier indexes are skipped, because during log replay
    /// this member may have less event history than it originally had (see `disk::deferred_writes`).
    startup_index: u64,
}

impl HashChecks {
    pub(super) fn new(startup_index: u64) -> Self {
        Self { startup_index, ..Self::default() }
    }
}

fn hash(state: &State) -> Result<Hash, Error> {
    let mut hasher = Sha256::new();
    let mut cursor = Some(Vec::new());
    while let Some(from) = cursor {
        cursor = rows::emit_row_page(state, &from, CHUNK_BYTES, |row| {
            if let RowChange::Put(table, key, value) = row {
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
    /// Proposes the entry that makes all members hash their state, if a consistency check is due.
    pub(super) fn propose_hash_check(&mut self) -> Result<(), Error> {
        if self.ticks - self.checks.last_check_tick < self.config.check_ticks {
            return Ok(());
        }

        if self.members_to_hash_check().len() < 2 {
            // There is no other member to compare with.
            self.checks.hashes.clear();
            self.publish_consistency();
            return Ok(());
        }
        if !self.accepts_writes() {
            return Ok(());
        }

        self.checks.last_check_tick = self.ticks;
        match self.raw.propose(CONTEXT.to_vec(), Vec::new()) {
            Ok(()) | Err(::raft::Error::ProposalDropped) => Ok(()),
            Err(error) => Err(raft_error(error)),
        }
    }

    /// Hashes the state as of a consistency check's log entry, on a background thread.
    pub(super) fn hash_state(&mut self, state: Arc<State>) -> Result<(), Error> {
        // If this member becomes leader, its next consistency check is a full interval from now.
        self.checks.last_check_tick = self.ticks;
        if state.index < self.checks.startup_index {
            return Ok(());
        }

        if std::mem::replace(&mut self.checks.running, true) {
            return Ok(());
        }

        let inputs = self.inputs.clone();
        let job = move || {
            let _ = inputs.send(RaftThreadInput::Hashed(state.index, hash(&state)));
        };
        self.helpers.start("store-check", Box::new(job))
    }

    /// Sends this member's state hash to all other members and records it locally.
    pub(super) fn broadcast_hash(
        &mut self,
        index: u64,
        hash: Result<Hash, Error>,
    ) -> Result<(), Error> {
        self.checks.running = false;
        let self_id = self.config.node_id;
        let hash = hash?;

        for id in self.members_to_hash_check().into_iter().filter(|id| *id != self_id) {
            self.send_to(id, &PeerMessage::Hash { index, hash });
        }
        self.record_hash(self_id, index, hash)
    }

    /// Returns the members whose state hashes the consistency check compares.
    fn members_to_hash_check(&self) -> BTreeSet<u64> {
        self.members().ids().collect()
    }

    /// Records a member's state hash and recomputes which members match the majority. On the leader, also
    /// starts the repair of diverged members.
    pub(super) fn record_hash(&mut self, id: u64, index: u64, hash: Hash) -> Result<(), Error> {
        let members = self.members_to_hash_check();
        let hashes = &mut self.checks.hashes;
        hashes.retain(|id, _| members.contains(id));

        // A slow or restarted member may report a hash for an earlier check.
        let is_late = hashes.values().any(|reported| reported.index > index);
        if is_late || !members.contains(&id) {
            return Ok(());
        }

        let before = hashes.get(&id).and_then(|reported| reported.agrees);
        hashes.insert(id, MemberHash { index, hash, agrees: before });

        let current: Vec<Hash> = hashes
            .values()
            .filter(|reported| reported.index == index)
            .map(|reported| reported.hash)
            .collect();
        let count = |hash: &Hash| current.iter().filter(|other| *other == hash).count();
        let majority = current.iter().find(|hash| count(hash) * 2 > members.len());
        let differ = current.iter().any(|other| *other != hash);

        let mut mismatched = Vec::new();
        for (id, reported) in hashes.iter_mut() {
            let verdict = match majority {
                Some(majority) => Some(reported.hash == *majority),
                // No state hash is shared by a majority of the members, at least not yet.
                None => differ.then_some(false),
            };
            let verdict = verdict.filter(|_| reported.index == index);
            if verdict == Some(false) {
                mismatched.push(*id);
            }
            // For a member that sent no hash in this check, an earlier match becomes unknown, while an
            // earlier mismatch stays until a later hash matches.
            reported.agrees = verdict.or(reported.agrees.filter(|same| !same));
        }

        let has_majority = majority.is_some();
        self.publish_consistency();

        if !self.is_leader() || mismatched.is_empty() {
            return Ok(());
        }
        if !has_majority {
            tracing::error!(index, members = ?mismatched, "state hashes differ and none has a majority");
            return Ok(());
        }

        for id in mismatched {
            tracing::error!(member = id, index, "member's state hash differs from the majority");
            self.repair_diverged_member(id)?;
        }
        Ok(())
    }

    fn repair_diverged_member(&mut self, id: u64) -> Result<(), Error> {
        if id != self.config.node_id {
            self.send_to(id, &PeerMessage::HashMismatch);
            return Ok(());
        }

        self.checks.diverged = true;
        self.transfer_leadership(&self.members(), None).map(|_| ())
    }

    /// Handles the leader's report that this member's state differs from the majority's.
    pub(super) fn handle_hash_mismatch(&mut self, from: u64) {
        if self.leader() == Some(from) && !self.is_leader() {
            tracing::error!("local state hash differs from the majority, requesting a snapshot");
            self.checks.diverged = true;
        }
    }

    fn publish_consistency(&self) {
        let hashes = self.checks.hashes.iter();
        let results = hashes.map(|(id, hashes)| Consistency {
            id: *id,
            index: hashes.index,
            agrees: hashes.agrees,
        });
        let results: Vec<Consistency> = results.collect();

        self.shared.consistency.send_if_modified(|reported| {
            let changed = *reported != results;
            *reported = results;
            changed
        });
    }
}
