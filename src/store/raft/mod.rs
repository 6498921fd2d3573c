//! Raft: the only folder that imports `raft`.
//!
//! | file | what it holds |
//! |---|---|
//! | `node` | the thread that drives the group: a round of inputs, one sync, what is committed |
//! | `writes`, `reads` | transactions on their way into the log, questions to the leader |
//! | `change`, `snapshot` | changing the members, giving one the whole state |
//! | `check` | whether all members hold the same |
//! | `storage`, `upkeep`, `pace` | the log on disk, its length, how long to wait for a leader |
//! | `wire`, `logger` | messages as bytes, raft-rs' voice in our logs |
//!
//! Why one thread: raft-rs is a plain state machine. What arrives while the disk syncs is the next
//! batch, so the thread needs no timer for group commit. A single member is a group of one voter
//! with nobody to send to: the same code, no [`Transport`].

mod conf_change;
mod consistency;
mod election_timeout;
pub(super) mod logger;
mod maintenance;
pub(super) mod node;
mod reads;
mod snapshot;
pub(super) mod storage;
pub(super) mod wire;
mod writes;

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use tokio::sync::oneshot;

use super::error::Error;
use super::members::{Goal, Step};
use super::shared::Waiter;
use super::state::machine::State;
use wire::Wire;

pub(super) use ::raft::eraftpb::ConfState;
#[cfg(test)]
pub(super) use ::raft::eraftpb::{Message, MessageType};

/// A transaction on its way into the log.
pub(super) struct Proposal {
    /// What [`super::encoding::command::encode_txn`] made of it.
    pub(super) bytes: Vec<u8>,
    /// It only removes, so it passes when the disk is nearly full.
    pub(super) only_deletes: bool,
    /// It may wait for company.
    pub(super) patient: bool,
    /// Who waits.
    pub(super) waiter: Waiter,
}

/// What the Raft thread is told.
pub(super) enum Input {
    /// Propose this.
    Propose(Proposal),
    /// Answer with the log index that a linearizable read must have applied.
    Read(oneshot::Sender<Result<u64, Error>>),
    /// A member says this.
    Message(u64, Wire),
    /// This member's process has ended.
    Ended(u64),
    /// Do, or have the leader do, the next step towards this.
    Reach(Goal, oneshot::Sender<Step>),
    /// This is the state at a log entry that checks the members.
    Check(Arc<State>),
    /// The hash of such a state, and its entry.
    Hashed(u64, Result<consistency::Hash, Error>),
    /// The applied state has reached another term, or other members.
    Applied,
    /// End.
    Stop,
}

/// The threads beside the Raft thread. A simulation has a single one and does their work in turn.
pub(super) trait Helpers {
    /// Runs `job` on a thread of its own.
    fn start(&self, name: &str, job: Box<dyn FnOnce() + Send>) -> Result<(), Error>;
    /// Waits until the apply thread says that it has done what it was asked.
    fn wait(&self, done: &Receiver<()>) -> Result<(), Error>;
}

/// Where messages to peers go. The store encodes them; whoever wires it moves the bytes and hands
/// what arrives to [`super::Store::deliver`].
pub trait Transport: Send + Sync {
    /// Sends to a member without waiting; false where it cannot be reached. Messages are bounded (a
    /// little more than 1 MiB), and what gets lost is sent again. Those to one member must arrive in
    /// order, or not at all.
    fn send(&self, to: u64, message: Vec<u8>) -> bool;
}
