//! What members say to each other, as bytes.
//!
//! Each message begins with what it is, the cluster and the member it is for: one that went astray
//! (an address that now belongs to another cluster, a member that was replaced) is refused before
//! anything in it is looked at. Why cut: a transaction may be larger than what a connection should
//! carry in one go, so a long message travels in parts and is put together again here.

use std::collections::HashMap;
use std::sync::Arc;

use ::raft::eraftpb::Message;
use prost::Message as _;
use sha2::{Digest, Sha256};

use super::consistency::Hash;
use super::snapshot::Piece;
use crate::store::encoding::codec::{Reader, Writer};
use crate::store::encoding::command::{self, Origin};
use crate::store::error::Error;
use crate::store::members::{Goal, Step};
use crate::store::txn::TXN_BYTES_MAX;

/// Most bytes of a message; longer ones are cut.
const PART_BYTES_MAX: usize = 1024 * 1024;
/// Most parts of a message: the largest transaction, and whatever shares its entry.
const PARTS_MAX: usize = 2 * TXN_BYTES_MAX / PART_BYTES_MAX;

/// A group of transactions that a member wants in the log.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::store) struct Write {
    pub(in crate::store) origin: Origin,
    /// How often it was sent before.
    pub(in crate::store) attempt: u64,
    /// It only removes, so it passes when the disk is nearly full.
    pub(in crate::store) only_deletes: bool,
    /// The encoded command.
    pub(in crate::store) data: Arc<Vec<u8>>,
}

/// Why a leader does not take a [`Write`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) enum Refusal {
    /// It does not lead, or is handing over.
    NotLeading,
    /// Its disk is nearly full.
    DiskFull { free: u64, needed: u64 },
}

/// One message.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::store) enum Wire {
    /// Raft's own.
    Raft(Box<Message>),
    /// To the leader.
    Write(Write),
    /// The leader's answer to the group and attempt, where it does not take it.
    Refused { session: u64, group: u64, attempt: u64, why: Refusal },
    /// To who offered a state.
    AskPiece { index: u64, cursor: Vec<u8> },
    /// The answer.
    Piece(Piece),
    /// The answer where that state is no longer held.
    NoPiece { index: u64 },
    /// To the leader.
    Reach { question: u64, goal: Goal },
    /// The answer.
    Step { question: u64, step: Step },
    /// To everyone: the state's hash at an entry.
    Hash { index: u64, hash: Hash },
    /// To a member whose hash is another than everyone's.
    Distrust,
    /// A part of a message that was cut.
    Part { message: u64, number: usize, count: usize, bytes: Vec<u8> },
}

/// The cluster's mark in each message.
pub(in crate::store) fn mark(cluster_id: &str) -> [u8; 8] {
    let mut mark = [0; 8];
    mark.copy_from_slice(&Sha256::digest(cluster_id)[..8]);
    mark
}

impl Wire {
    /// The message for a member, whole.
    pub(in crate::store) fn encode(&self, mark: [u8; 8], to: u64) -> Vec<u8> {
        let mut writer = Writer(Vec::with_capacity(64));
        writer.byte(self.kind());
        writer.0.extend_from_slice(&mark);
        writer.number(to);
        match self {
            Wire::Raft(message) => {
                writer.0.reserve(message.encoded_len());
                // A vector has room for everything.
                let _ = message.encode(&mut writer.0);
            }
            Wire::Write(write) => {
                write.origin.write(&mut writer);
                writer.number(write.attempt);
                writer.byte(u8::from(write.only_deletes));
                writer.0.extend_from_slice(&write.data);
            }
            Wire::Refused { session, group, attempt, why } => {
                writer.numbers(&[*session, *group, *attempt]);
                if let Refusal::DiskFull { free, needed } = why {
                    writer.numbers(&[*free, *needed]);
                }
            }
            Wire::AskPiece { index, cursor } => {
                writer.number(*index);
                writer.bytes(cursor);
            }
            Wire::Piece(piece) => {
                writer.number(piece.index);
                writer.bytes(&piece.cursor);
                writer.bytes(piece.next.as_deref().unwrap_or_default());
                writer.0.extend_from_slice(&piece.rows);
            }
            Wire::NoPiece { index } => writer.number(*index),
            Wire::Reach { question, goal } => {
                writer.number(*question);
                write_goal(&mut writer, *goal);
            }
            Wire::Step { question, step } => {
                writer.number(*question);
                write_step(&mut writer, step);
            }
            Wire::Hash { index, hash } => {
                writer.number(*index);
                writer.0.extend_from_slice(hash);
            }
            Wire::Distrust => {}
            Wire::Part { message, number, count, bytes } => {
                writer.numbers(&[*message, *number as u64, *count as u64]);
                writer.0.extend_from_slice(bytes);
            }
        }
        writer.0
    }

    fn kind(&self) -> u8 {
        match self {
            Wire::Raft(_) => 1,
            Wire::Write(_) => 2,
            Wire::Refused { .. } => 3,
            Wire::AskPiece { .. } => 4,
            Wire::Piece(_) => 5,
            Wire::NoPiece { .. } => 6,
            Wire::Reach { .. } => 7,
            Wire::Step { .. } => 8,
            Wire::Part { .. } => 9,
            Wire::Hash { .. } => 10,
            Wire::Distrust => 11,
        }
    }

    /// Reads what `from` sent to this member. A group of transactions is read through here, on the
    /// caller's thread: one that cannot be applied must never reach the log.
    pub(in crate::store) fn decode(
        bytes: &[u8],
        mark: [u8; 8],
        (from, to): (u64, u64),
    ) -> Result<Self, Error> {
        let mut reader = Reader(bytes);
        let kind = reader.byte()?;
        if reader.take(mark.len())? != mark {
            return Err(Error::Invalid(format!("a message of member {from} of another cluster")));
        }
        let meant = reader.number()?;
        if meant != to {
            return Err(Error::Invalid(format!(
                "member {from} sent a message for {meant} to {to}"
            )));
        }
        let wire = Self::read(kind, &mut reader)?;
        let claimed = match &wire {
            Wire::Raft(message) => message.from,
            Wire::Write(write) => write.origin.member,
            _ => from,
        };
        if claimed != from {
            return Err(Error::Invalid(format!("member {from} spoke for member {claimed}")));
        }
        Ok(wire)
    }

    fn read(kind: u8, reader: &mut Reader) -> Result<Self, Error> {
        let unreadable = |error: prost::DecodeError| Error::Invalid(format!("message: {error}"));
        let wire = match kind {
            1 => Wire::Raft(Box::new(Message::decode(rest(reader)).map_err(unreadable)?)),
            2 => {
                let (origin, attempt) = (Origin::read(reader)?, reader.number()?);
                let only_deletes = reader.byte()? != 0;
                let data = Arc::new(rest(reader).to_vec());
                command::decode(&data)?;
                Wire::Write(Write { origin, attempt, only_deletes, data })
            }
            3 => {
                let (session, group) = (reader.number()?, reader.number()?);
                let attempt = reader.number()?;
                let why = match reader.0.is_empty() {
                    true => Refusal::NotLeading,
                    false => {
                        let free = reader.number()?;
                        Refusal::DiskFull { free, needed: reader.number()? }
                    }
                };
                Wire::Refused { session, group, attempt, why }
            }
            4 => Wire::AskPiece { index: reader.number()?, cursor: reader.slice()?.to_vec() },
            5 => {
                let (index, cursor) = (reader.number()?, reader.slice()?.to_vec());
                let next = Some(reader.slice()?.to_vec()).filter(|next| !next.is_empty());
                Wire::Piece(Piece { index, cursor, next, rows: rest(reader).to_vec() })
            }
            6 => Wire::NoPiece { index: reader.number()? },
            7 => Wire::Reach { question: reader.number()?, goal: read_goal(reader)? },
            8 => Wire::Step { question: reader.number()?, step: read_step(reader)? },
            9 => {
                let (message, number) = (reader.number()?, reader.number()? as usize);
                let (count, bytes) = (reader.number()? as usize, rest(reader).to_vec());
                Wire::Part { message, number, count, bytes }
            }
            10 => {
                let index = reader.number()?;
                let hash = rest(reader).try_into();
                let hash =
                    hash.map_err(|_| Error::Invalid("a hash of another length".to_owned()))?;
                Wire::Hash { index, hash }
            }
            11 => Wire::Distrust,
            _ => return Err(Error::Invalid(format!("a message of unknown kind {kind}"))),
        };
        reader.end()?;
        Ok(wire)
    }
}

fn rest<'a>(reader: &mut Reader<'a>) -> &'a [u8] {
    std::mem::take(&mut reader.0)
}

fn write_goal(writer: &mut Writer, goal: Goal) {
    let (kind, id) = match goal {
        Goal::Learner(id) => (1, id),
        Goal::Voter(id) => (2, id),
        Goal::Gone(id) => (3, id),
        Goal::Leader(id) => (4, id.unwrap_or(0)),
    };
    writer.byte(kind);
    writer.number(id);
}

fn read_goal(reader: &mut Reader) -> Result<Goal, Error> {
    let (kind, id) = (reader.byte()?, reader.number()?);
    match kind {
        1 => Ok(Goal::Learner(id)),
        2 => Ok(Goal::Voter(id)),
        3 => Ok(Goal::Gone(id)),
        4 => Ok(Goal::Leader(Some(id).filter(|id| *id != 0))),
        _ => Err(Error::Invalid(format!("unknown goal {kind}"))),
    }
}

fn write_step(writer: &mut Writer, step: &Step) {
    match step {
        Step::Reached => writer.byte(1),
        Step::Taken => writer.byte(2),
        Step::Refused(why) => {
            writer.byte(3);
            writer.bytes(why.as_bytes());
        }
        Step::Behind { id, entries } => {
            writer.byte(4);
            writer.numbers(&[*id, *entries]);
        }
    }
}

fn read_step(reader: &mut Reader) -> Result<Step, Error> {
    match reader.byte()? {
        1 => Ok(Step::Reached),
        2 => Ok(Step::Taken),
        3 => Ok(Step::Refused(String::from_utf8_lossy(reader.slice()?).into_owned())),
        4 => Ok(Step::Behind { id: reader.number()?, entries: reader.number()? }),
        kind => Err(Error::Invalid(format!("unknown step {kind}"))),
    }
}

/// Cuts what is sent and joins what comes.
pub(super) struct Cutter {
    mark: [u8; 8],
    next: u64,
    /// By sender: the message under way, its parts so far.
    open: HashMap<u64, (u64, Vec<Vec<u8>>)>,
}

impl Cutter {
    pub(super) fn new(mark: [u8; 8]) -> Self {
        Self { mark, next: 0, open: HashMap::new() }
    }

    /// The messages that carry this one.
    pub(super) fn cut(&mut self, to: u64, wire: &Wire) -> Vec<Vec<u8>> {
        let whole = wire.encode(self.mark, to);
        if whole.len() <= PART_BYTES_MAX {
            return vec![whole];
        }
        self.next += 1;
        let (message, count) = (self.next, whole.len().div_ceil(PART_BYTES_MAX));
        let part = |(number, bytes): (usize, &[u8])| {
            Wire::Part { message, number, count, bytes: bytes.to_vec() }.encode(self.mark, to)
        };
        whole.chunks(PART_BYTES_MAX).enumerate().map(part).collect()
    }

    /// Takes a part; the whole message with its last one. Parts come in order or not at all.
    pub(super) fn join(
        &mut self,
        from: u64,
        (message, number, count): (u64, usize, usize),
        bytes: Vec<u8>,
    ) -> Option<Vec<u8>> {
        if number == 0 {
            self.open.insert(from, (message, Vec::new()));
        }
        let (open, parts) = self.open.get_mut(&from)?;
        if *open != message || parts.len() != number || count > PARTS_MAX {
            self.open.remove(&from);
            return None;
        }
        parts.push(bytes);
        if parts.len() < count {
            return None;
        }
        self.open.remove(&from).map(|(_, parts)| parts.concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::txn::{Keyspace, Op, Txn};

    const MARK: [u8; 8] = *b"cluster1";

    fn every_kind() -> Vec<Wire> {
        let txn = command::encode_txn(&Txn::new(Keyspace::Etcd).then(Op::put("k", "v")));
        let data = command::encode(&[], [&txn[..]].into_iter());
        let origin = Origin { member: 3, session: 9, group: 300, oldest: 7 };
        let raft = Message { from: 3, to: 4, term: 9, ..Message::default() };
        let piece = |next: Option<Vec<u8>>| {
            Wire::Piece(Piece { index: 8, cursor: b"a".to_vec(), next, rows: b"rows".to_vec() })
        };
        let refused = |why| Wire::Refused { session: 1, group: 2, attempt: 3, why };
        let reach = |goal| Wire::Reach { question: 1, goal };
        let step = |step| Wire::Step { question: 1, step };
        vec![
            Wire::Raft(Box::new(raft)),
            Wire::Write(Write { origin, attempt: 2, only_deletes: true, data: Arc::new(data) }),
            refused(Refusal::NotLeading),
            refused(Refusal::DiskFull { free: 1, needed: 2 }),
            Wire::AskPiece { index: 1, cursor: Vec::new() },
            piece(None),
            piece(Some(b"b".to_vec())),
            Wire::NoPiece { index: 1 },
            reach(Goal::Learner(5)),
            reach(Goal::Voter(5)),
            reach(Goal::Gone(5)),
            reach(Goal::Leader(None)),
            reach(Goal::Leader(Some(5))),
            step(Step::Reached),
            step(Step::Taken),
            step(Step::Refused("no".to_owned())),
            step(Step::Behind { id: 4, entries: 900 }),
            Wire::Hash { index: 1, hash: [7; 32] },
            Wire::Distrust,
        ]
    }

    #[test]
    fn every_message_comes_back_and_no_cut_of_it_panics() {
        for wire in every_kind() {
            let bytes = wire.encode(MARK, 4);
            assert_eq!(Wire::decode(&bytes, MARK, (3, 4)).unwrap(), wire);
            for length in 0..bytes.len() {
                let _ = Wire::decode(&bytes[..length], MARK, (3, 4));
            }
        }
    }

    #[test]
    fn a_message_of_another_cluster_for_another_member_or_in_anothers_name_is_refused() {
        let bytes = every_kind()[0].encode(MARK, 4);
        let refused = |mark, way| matches!(Wire::decode(&bytes, mark, way), Err(Error::Invalid(_)));
        assert!(refused(*b"cluster2", (3, 4)));
        assert!(refused(MARK, (3, 5)));
        assert!(refused(MARK, (2, 4)));
        let garbage = Write {
            origin: Origin { member: 3, session: 1, group: 1, oldest: 1 },
            attempt: 1,
            only_deletes: false,
            data: Arc::new(b"no command".to_vec()),
        };
        let bytes = Wire::Write(garbage).encode(MARK, 4);
        assert!(Wire::decode(&bytes, MARK, (3, 4)).is_err(), "it must never reach the log");
    }

    #[test]
    fn a_long_message_travels_in_parts_and_a_lost_part_loses_it_alone() {
        let rows: Vec<u8> = (0..3 * PART_BYTES_MAX).map(|byte| (byte % 251) as u8).collect();
        let piece = Piece { index: 1, cursor: Vec::new(), next: None, rows };
        let wire = Wire::Piece(piece);
        let (mut sender, mut receiver) = (Cutter::new(MARK), Cutter::new(MARK));
        let join = |receiver: &mut Cutter, bytes: &[u8]| {
            let Wire::Part { message, number, count, bytes } =
                Wire::decode(bytes, MARK, (3, 4)).unwrap()
            else {
                panic!("no part");
            };
            receiver.join(3, (message, number, count), bytes)
        };
        let parts = sender.cut(4, &wire);
        assert_eq!(parts.len(), 4);
        assert!(parts.iter().all(|part| part.len() < PART_BYTES_MAX + 100));
        for part in [&parts[0], &parts[2], &parts[3]] {
            assert_eq!(join(&mut receiver, part), None);
        }
        let whole = sender.cut(4, &wire).iter().find_map(|part| join(&mut receiver, part));
        assert_eq!(Wire::decode(&whole.unwrap(), MARK, (3, 4)).unwrap(), wire);
    }
}
