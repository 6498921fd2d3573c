//! Linearizable reads: which log entry must be applied before one may be answered.
//!
//! Why a context for one question only (member, run, term, counter): raft-rs knows questions by
//! these bytes, and a late answer to an earlier one must not confirm a later read.

use std::collections::BTreeMap;

use tokio::sync::oneshot;

use super::node::Node;
use crate::store::encoding::codec::{Reader, Writer};
use crate::store::error::Error;

type Waiters = Vec<oneshot::Sender<Result<u64, Error>>>;

/// Reads that share a question.
struct Question {
    term: u64,
    asked_tick: u64,
    waiters: Waiters,
}

/// Reads on their way.
#[derive(Default)]
pub(super) struct Reads {
    /// Those of this round.
    pub(super) new: Waiters,
    /// Those that were asked for, by counter.
    asked: BTreeMap<u64, Question>,
    next: u64,
    /// A question could not be sent, as when the leader is heard before it is reached.
    pub(super) unsent: bool,
}

impl Reads {
    /// There is another leader, who knows nothing of what was asked before.
    pub(super) fn ask_anew(&mut self) {
        let asked = std::mem::take(&mut self.asked);
        self.new.extend(asked.into_values().flat_map(|question| question.waiters));
    }
}

impl Node {
    /// All reads of a round share one question.
    pub(super) fn ask_reads(&mut self) {
        self.reads.new.retain(|waiter| !waiter.is_closed());
        if self.reads.new.is_empty() {
            return;
        }
        if self.leader().is_none() || (self.is_leader() && !self.raw.raft.commit_to_current_term())
        {
            // Raft would drop the question without a word; it is asked once there is an answer.
            return;
        }
        let term = self.raw.raft.term;
        let counter = self.reads.next;
        self.reads.next += 1;
        let mut context = Writer::default();
        context.numbers(&[self.config.node_id, self.shared.session, term, counter]);
        let waiters = std::mem::take(&mut self.reads.new);
        let question = Question { term, asked_tick: self.ticks, waiters };
        self.reads.asked.insert(counter, question);
        self.raw.read_index(context.0);
    }

    /// A question can get lost without a word (no leader, nothing committed in its term yet, a
    /// message dropped): after an election timeout its readers ask anew, in a context of its own.
    pub(super) fn ask_reads_again(&mut self) {
        let (now, patience) = (self.ticks, self.config.election_ticks as u64);
        let unsent = std::mem::take(&mut self.reads.unsent);
        let Reads { new, asked, .. } = &mut self.reads;
        asked.retain(|_, question| {
            let lost = unsent || now - question.asked_tick > patience;
            if lost {
                new.append(&mut question.waiters);
            }
            !lost
        });
    }

    pub(super) fn answer_read(&mut self, context: &[u8], index: u64) {
        let mut reader = Reader(context);
        let mut next = || reader.number().unwrap_or(u64::MAX);
        let ours = (self.config.node_id, self.shared.session) == (next(), next());
        let (term, counter) = (next(), next());
        let asked = &mut self.reads.asked;
        if !ours || asked.get(&counter).is_none_or(|question| question.term != term) {
            return;
        }
        let waiters = asked.remove(&counter).map(|question| question.waiters);
        for waiter in waiters.into_iter().flatten() {
            let _ = waiter.send(Ok(index));
        }
    }
}
