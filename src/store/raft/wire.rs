//! The encoding of messages between members.
//!
//! Each message starts with its type, the cluster tag and the recipient's id. A misdirected message (to
//! an address that now belongs to another cluster, or to a replaced member) is rejected before its body
//! is parsed. A transaction can be larger than a connection should carry at once, so large messages are
//! fragmented and reassembled here.

use std::collections::HashMap;
use std::sync::Arc;

use ::raft::eraftpb::Message;
use prost::Message as _;

use super::consistency::Hash;
use super::snapshot::Chunk;
use crate::store::encoding::codec::{Reader, Writer};
use crate::store::encoding::command::{self, TxnBatchId};
use crate::store::error::Error;
use crate::store::members::{ChangeStatus, MembershipGoal};
use crate::store::txn::TXN_BYTES_MAX;

/// Messages larger than this are fragmented.
const FRAGMENT_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of fragments: enough for the largest transaction and the rest of its entry.
const FRAGMENTS_MAX: usize = 2 * TXN_BYTES_MAX / FRAGMENT_BYTES_MAX;

/// A group of transactions that a follower forwards to the leader.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::store) struct ForwardedWrite {
    pub(in crate::store) origin: TxnBatchId,
    /// The number of earlier attempts to submit these transactions to a leader.
    pub(in crate::store) attempt: u64,
    /// Whether the transactions are allowed on a nearly full disk: they only delete, or are essential.
    pub(in crate::store) uses_reserve: bool,
    /// The transactions, encoded as the payload of a Raft log entry.
    pub(in crate::store) data: Arc<Vec<u8>>,
}

/// Why a member rejected a [`ForwardedWrite`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::store) enum RejectReason {
    /// The receiver is not the leader, or is transferring leadership.
    NotLeader,
    /// The receiver's disk is nearly full.
    DiskFull { free: u64, needed: u64 },
}

/// A message between members.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::store) enum PeerMessage {
    /// A raft-rs message.
    Raft(Box<Message>),
    /// A write forwarded to the leader.
    Write(ForwardedWrite),
    /// The response to a forwarded write that was not accepted.
    WriteRejected { session: u64, group: u64, attempt: u64, reason: RejectReason },
    /// Requests the chunk after `cursor` of the snapshot at `index`.
    ChunkRequest { index: u64, cursor: Vec<u8> },
    /// The requested snapshot chunk.
    Chunk(Chunk),
    /// The requested snapshot is no longer retained.
    ChunkUnavailable { index: u64 },
    /// A membership request forwarded to the leader.
    MembershipRequest { request_id: u64, goal: MembershipGoal },
    /// The leader's response to a membership request.
    MembershipResponse { request_id: u64, status: ChangeStatus },
    /// The sender's state hash at a log index, sent to all members.
    Hash { index: u64, hash: Hash },
    /// Tells a member that its state hash differs from the majority's.
    HashMismatch,
    /// One fragment of a large message.
    Fragment { message: u64, number: usize, count: usize, bytes: Vec<u8> },
}

/// Why a peer's message was not delivered.
#[derive(Debug, thiserror::Error)]
pub(in crate::store) enum MessageError {
    #[error("member {from} belongs to another cluster")]
    WrongCluster { from: u64 },
    #[error("member {from} sent a message for member {recipient} to member {to}")]
    WrongRecipient { from: u64, recipient: u64, to: u64 },
    #[error("member {from} sent a message with the sender id {claimed}")]
    WrongSender { from: u64, claimed: u64 },
    /// The message is malformed, or the store has stopped.
    #[error(transparent)]
    Store(#[from] Error),
}

impl From<MessageError> for Error {
    fn from(error: MessageError) -> Self {
        match error {
            MessageError::Store(error) => error,
            misdirected => Error::Invalid(misdirected.to_string()),
        }
    }
}

impl PeerMessage {
    /// Encodes the message for member `to`, without fragmenting it.
    pub(in crate::store) fn encode(&self, cluster_tag: [u8; 8], to: u64) -> Vec<u8> {
        let mut writer = Writer(Vec::with_capacity(64));
        writer.write_byte(self.kind());
        writer.0.extend_from_slice(&cluster_tag);
        writer.write_varint(to);

        match self {
            PeerMessage::Raft(message) => {
                writer.0.reserve(message.encoded_len());
                // Encoding into a `Vec` cannot fail.
                let _ = message.encode(&mut writer.0);
            }
            PeerMessage::Write(write) => {
                write.origin.write(&mut writer);
                writer.write_varint(write.attempt);
                writer.write_byte(u8::from(write.uses_reserve));
                writer.0.extend_from_slice(&write.data);
            }
            PeerMessage::WriteRejected { session, group, attempt, reason } => {
                writer.write_varints(&[*session, *group, *attempt]);
                if let RejectReason::DiskFull { free, needed } = reason {
                    writer.write_varints(&[*free, *needed]);
                }
            }
            PeerMessage::ChunkRequest { index, cursor } => {
                writer.write_varint(*index);
                writer.write_byte_string(cursor);
            }
            PeerMessage::Chunk(chunk) => {
                writer.write_varint(chunk.index);
                writer.write_byte_string(&chunk.cursor);
                writer.write_byte_string(chunk.next.as_deref().unwrap_or_default());
                writer.0.extend_from_slice(&chunk.rows);
            }
            PeerMessage::ChunkUnavailable { index } => writer.write_varint(*index),
            PeerMessage::MembershipRequest { request_id, goal } => {
                writer.write_varint(*request_id);
                write_membership_goal(&mut writer, *goal);
            }
            PeerMessage::MembershipResponse { request_id, status } => {
                writer.write_varint(*request_id);
                write_change_status(&mut writer, status);
            }
            PeerMessage::Hash { index, hash } => {
                writer.write_varint(*index);
                writer.0.extend_from_slice(hash);
            }
            PeerMessage::HashMismatch => {}
            PeerMessage::Fragment { message, number, count, bytes } => {
                writer.write_varints(&[*message, *number as u64, *count as u64]);
                writer.0.extend_from_slice(bytes);
            }
        }

        writer.0
    }

    fn kind(&self) -> u8 {
        match self {
            PeerMessage::Raft(_) => 1,
            PeerMessage::Write(_) => 2,
            PeerMessage::WriteRejected { .. } => 3,
            PeerMessage::ChunkRequest { .. } => 4,
            PeerMessage::Chunk(_) => 5,
            PeerMessage::ChunkUnavailable { .. } => 6,
            PeerMessage::MembershipRequest { .. } => 7,
            PeerMessage::MembershipResponse { .. } => 8,
            PeerMessage::Fragment { .. } => 9,
            PeerMessage::Hash { .. } => 10,
            PeerMessage::HashMismatch => 11,
        }
    }

    /// Decodes and validates a message from `from` to `to`. Forwarded transactions are fully parsed here,
    /// on the caller's thread, so that a malformed one never reaches the log.
    pub(in crate::store) fn decode(
        bytes: &[u8],
        cluster_tag: [u8; 8],
        (from, to): (u64, u64),
    ) -> Result<Self, MessageError> {
        let mut reader = Reader(bytes);
        let kind = reader.read_byte()?;
        if reader.take(cluster_tag.len())? != cluster_tag {
            return Err(MessageError::WrongCluster { from });
        }

        let recipient = reader.read_varint()?;
        if recipient != to {
            return Err(MessageError::WrongRecipient { from, recipient, to });
        }

        let decoded = Self::read(kind, &mut reader)?;
        let claimed = match &decoded {
            PeerMessage::Raft(message) => message.from,
            PeerMessage::Write(write) => write.origin.member,
            _ => from,
        };
        if claimed != from {
            return Err(MessageError::WrongSender { from, claimed });
        }
        Ok(decoded)
    }

    fn read(kind: u8, reader: &mut Reader) -> Result<Self, Error> {
        let malformed =
            |error: prost::DecodeError| Error::Invalid(format!("malformed raft message: {error}"));
        let decoded = match kind {
            1 => PeerMessage::Raft(Box::new(
                Message::decode(read_remaining(reader)).map_err(malformed)?,
            )),
            2 => {
                let origin = TxnBatchId::read(reader)?;
                let attempt = reader.read_varint()?;
                let uses_reserve = reader.read_byte()? != 0;
                let data = Arc::new(read_remaining(reader).to_vec());
                command::decode(&data)?;
                PeerMessage::Write(ForwardedWrite { origin, attempt, uses_reserve, data })
            }
            3 => read_write_rejection(reader)?,
            4 => PeerMessage::ChunkRequest {
                index: reader.read_varint()?,
                cursor: reader.read_byte_slice()?.to_vec(),
            },
            5 => {
                let index = reader.read_varint()?;
                let cursor = reader.read_byte_slice()?.to_vec();
                let next = Some(reader.read_byte_slice()?.to_vec()).filter(|next| !next.is_empty());
                PeerMessage::Chunk(Chunk {
                    index,
                    cursor,
                    next,
                    rows: read_remaining(reader).to_vec(),
                })
            }
            6 => PeerMessage::ChunkUnavailable { index: reader.read_varint()? },
            7 => PeerMessage::MembershipRequest {
                request_id: reader.read_varint()?,
                goal: read_membership_goal(reader)?,
            },
            8 => PeerMessage::MembershipResponse {
                request_id: reader.read_varint()?,
                status: read_change_status(reader)?,
            },
            9 => {
                let message = reader.read_varint()?;
                let number = reader.read_varint()? as usize;
                let count = reader.read_varint()? as usize;
                let bytes = read_remaining(reader).to_vec();
                PeerMessage::Fragment { message, number, count, bytes }
            }
            10 => {
                let index = reader.read_varint()?;
                let hash = read_remaining(reader).try_into();
                let hash =
                    hash.map_err(|_| Error::Invalid("invalid state hash length".to_owned()))?;
                PeerMessage::Hash { index, hash }
            }
            11 => PeerMessage::HashMismatch,
            _ => return Err(Error::Invalid(format!("unknown message type {kind}"))),
        };

        reader.expect_end_of_input()?;
        Ok(decoded)
    }
}

fn read_write_rejection(reader: &mut Reader) -> Result<PeerMessage, Error> {
    let session = reader.read_varint()?;
    let group = reader.read_varint()?;
    let attempt = reader.read_varint()?;
    let reason = match reader.0.is_empty() {
        true => RejectReason::NotLeader,
        false => {
            let free = reader.read_varint()?;
            RejectReason::DiskFull { free, needed: reader.read_varint()? }
        }
    };
    Ok(PeerMessage::WriteRejected { session, group, attempt, reason })
}

fn read_remaining<'a>(reader: &mut Reader<'a>) -> &'a [u8] {
    std::mem::take(&mut reader.0)
}

fn write_membership_goal(writer: &mut Writer, goal: MembershipGoal) {
    let (kind, id) = match goal {
        MembershipGoal::Learner(id) => (1, id),
        MembershipGoal::Voter(id) => (2, id),
        MembershipGoal::Removed(id) => (3, id),
        MembershipGoal::Leader(id) => (4, id.unwrap_or(0)),
    };
    writer.write_byte(kind);
    writer.write_varint(id);
}

fn read_membership_goal(reader: &mut Reader) -> Result<MembershipGoal, Error> {
    let kind = reader.read_byte()?;
    let id = reader.read_varint()?;
    match kind {
        1 => Ok(MembershipGoal::Learner(id)),
        2 => Ok(MembershipGoal::Voter(id)),
        3 => Ok(MembershipGoal::Removed(id)),
        4 => Ok(MembershipGoal::Leader(Some(id).filter(|id| *id != 0))),
        _ => Err(Error::Invalid(format!("unknown membership request type {kind}"))),
    }
}

fn write_change_status(writer: &mut Writer, status: &ChangeStatus) {
    match status {
        ChangeStatus::Done => writer.write_byte(1),
        ChangeStatus::InProgress => writer.write_byte(2),
        ChangeStatus::Rejected(reason) => {
            writer.write_byte(3);
            writer.write_byte_string(reason.as_bytes());
        }
        ChangeStatus::Behind { id, entries } => {
            writer.write_byte(4);
            writer.write_varints(&[*id, *entries]);
        }
    }
}

fn read_change_status(reader: &mut Reader) -> Result<ChangeStatus, Error> {
    match reader.read_byte()? {
        1 => Ok(ChangeStatus::Done),
        2 => Ok(ChangeStatus::InProgress),
        3 => Ok(ChangeStatus::Rejected(
            String::from_utf8_lossy(reader.read_byte_slice()?).into_owned(),
        )),
        4 => Ok(ChangeStatus::Behind { id: reader.read_varint()?, entries: reader.read_varint()? }),
        kind => Err(Error::Invalid(format!("unknown membership response type {kind}"))),
    }
}

/// Fragments outgoing messages and reassembles incoming ones.
pub(super) struct Fragmenter {
    cluster_tag: [u8; 8],
    next: u64,
    /// By sender: the id of the message being reassembled and its fragments so far.
    partial: HashMap<u64, (u64, Vec<Vec<u8>>)>,
}

impl Fragmenter {
    pub(super) fn new(cluster_tag: [u8; 8]) -> Self {
        Self { cluster_tag, next: 0, partial: HashMap::new() }
    }

    /// Encodes a message, in several fragments if it is large.
    pub(super) fn split(&mut self, to: u64, message: &PeerMessage) -> Vec<Vec<u8>> {
        let encoded = message.encode(self.cluster_tag, to);
        if encoded.len() <= FRAGMENT_BYTES_MAX {
            return vec![encoded];
        }

        self.next += 1;
        let message = self.next;
        let count = encoded.len().div_ceil(FRAGMENT_BYTES_MAX);
        let fragment = |(number, bytes): (usize, &[u8])| {
            PeerMessage::Fragment { message, number, count, bytes: bytes.to_vec() }
                .encode(self.cluster_tag, to)
        };

        encoded.chunks(FRAGMENT_BYTES_MAX).enumerate().map(fragment).collect()
    }

    /// Adds a fragment, and returns the message if it is complete. If a fragment is missing, the partial
    /// message is discarded.
    pub(super) fn reassemble(
        &mut self,
        from: u64,
        (message, number, count): (u64, usize, usize),
        bytes: Vec<u8>,
    ) -> Option<Vec<u8>> {
        if number == 0 {
            self.partial.insert(from, (message, Vec::new()));
        }

        let (partial, fragments) = self.partial.get_mut(&from)?;
        if *partial != message || fragments.len() != number || count > FRAGMENTS_MAX {
            self.partial.remove(&from);
            return None;
        }

        fragments.push(bytes);
        if fragments.len() < count {
            return None;
        }
        self.partial.remove(&from).map(|(_, fragments)| fragments.concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::txn::{Keyspace, Op, Txn};

    const TAG: [u8; 8] = *b"cluster1";

    fn sample_peer_messages() -> Vec<PeerMessage> {
        let txn = command::encode_txn(&Txn::new(Keyspace::Etcd).then(Op::put("k", "v")));
        let data = command::encode(&[], [&txn[..]].into_iter());
        let origin = TxnBatchId { member: 3, session: 9, group: 300, oldest: 7 };
        let raft = Message { from: 3, to: 4, term: 9, ..Message::default() };
        let chunk = |next: Option<Vec<u8>>| {
            PeerMessage::Chunk(Chunk {
                index: 8,
                cursor: b"a".to_vec(),
                next,
                rows: b"rows".to_vec(),
            })
        };
        let rejected =
            |reason| PeerMessage::WriteRejected { session: 1, group: 2, attempt: 3, reason };
        let request = |goal| PeerMessage::MembershipRequest { request_id: 1, goal };
        let status = |status| PeerMessage::MembershipResponse { request_id: 1, status };
        vec![
            PeerMessage::Raft(Box::new(raft)),
            PeerMessage::Write(ForwardedWrite {
                origin,
                attempt: 2,
                uses_reserve: true,
                data: Arc::new(data),
            }),
            rejected(RejectReason::NotLeader),
            rejected(RejectReason::DiskFull { free: 1, needed: 2 }),
            PeerMessage::ChunkRequest { index: 1, cursor: Vec::new() },
            chunk(None),
            chunk(Some(b"b".to_vec())),
            PeerMessage::ChunkUnavailable { index: 1 },
            request(MembershipGoal::Learner(5)),
            request(MembershipGoal::Voter(5)),
            request(MembershipGoal::Removed(5)),
            request(MembershipGoal::Leader(None)),
            request(MembershipGoal::Leader(Some(5))),
            status(ChangeStatus::Done),
            status(ChangeStatus::InProgress),
            status(ChangeStatus::Rejected("no".to_owned())),
            status(ChangeStatus::Behind { id: 4, entries: 900 }),
            PeerMessage::Hash { index: 1, hash: [7; 32] },
            PeerMessage::HashMismatch,
        ]
    }

    #[test]
    fn messages_round_trip_and_truncated_ones_do_not_panic() {
        for message in sample_peer_messages() {
            let bytes = message.encode(TAG, 4);
            assert_eq!(PeerMessage::decode(&bytes, TAG, (3, 4)).unwrap(), message);
            for length in 0..bytes.len() {
                let _ = PeerMessage::decode(&bytes[..length], TAG, (3, 4));
            }
        }
    }

    #[test]
    fn wrong_cluster_recipient_or_sender_is_rejected() {
        let bytes = sample_peer_messages()[0].encode(TAG, 4);
        let rejected = |cluster_tag, route| {
            let decoded = PeerMessage::decode(&bytes, cluster_tag, route);
            matches!(decoded.map_err(Error::from), Err(Error::Invalid(_)))
        };
        assert!(rejected(*b"cluster2", (3, 4)));
        assert!(rejected(TAG, (3, 5)));
        assert!(rejected(TAG, (2, 4)));
        let garbage = ForwardedWrite {
            origin: TxnBatchId { member: 3, session: 1, group: 1, oldest: 1 },
            attempt: 1,
            uses_reserve: false,
            data: Arc::new(b"no command".to_vec()),
        };
        let bytes = PeerMessage::Write(garbage).encode(TAG, 4);
        assert!(PeerMessage::decode(&bytes, TAG, (3, 4)).is_err(), "it must never reach the log");
    }

    #[test]
    fn lost_fragment_discards_only_its_own_message() {
        let rows: Vec<u8> = (0..3 * FRAGMENT_BYTES_MAX).map(|byte| (byte % 251) as u8).collect();
        let chunk = Chunk { index: 1, cursor: Vec::new(), next: None, rows };
        let message = PeerMessage::Chunk(chunk);
        let (mut sender, mut receiver) = (Fragmenter::new(TAG), Fragmenter::new(TAG));
        let join = |receiver: &mut Fragmenter, bytes: &[u8]| {
            let PeerMessage::Fragment { message, number, count, bytes } =
                PeerMessage::decode(bytes, TAG, (3, 4)).unwrap()
            else {
                panic!("expected a fragment");
            };
            receiver.reassemble(3, (message, number, count), bytes)
        };
        let fragments = sender.split(4, &message);
        assert_eq!(fragments.len(), 4);
        assert!(fragments.iter().all(|fragment| fragment.len() < FRAGMENT_BYTES_MAX + 100));
        for fragment in [&fragments[0], &fragments[2], &fragments[3]] {
            assert_eq!(join(&mut receiver, fragment), None);
        }
        let encoded =
            sender.split(4, &message).iter().find_map(|fragment| join(&mut receiver, fragment));
        assert_eq!(PeerMessage::decode(&encoded.unwrap(), TAG, (3, 4)).unwrap(), message);
    }
}
