//! The payload of a Raft log entry: a batch ("group") of independent transactions, and the revisions to
//! which the event history is compacted.
//!
//! Transactions that arrive during an fsync are grouped into one entry, so that many clients share the
//! next fsync (group commit). The callers' tasks encode their transactions; the Raft thread only
//! concatenates the buffers.

use super::codec::{Reader, Writer};
use crate::store::condition::{Field, NESTING_MAX, Nested, Relation};
use crate::store::error::Error;
use crate::store::lease::LeaseOp;
use crate::store::txn::{Compare, KeyRange, Keyspace, Op, Txn};

/// The format version of the payload of a Raft log entry.
const VERSION: u8 = 1;

/// The decoded payload of a Raft log entry: history compactions and transactions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Command {
    /// Per keyspace, the revision up to which (inclusive) history is compacted before `txns` are applied.
    pub(crate) compact: Vec<(Keyspace, u64)>,
    /// Independent transactions, applied in order.
    pub(crate) txns: Vec<Txn>,
}

impl Command {
    /// Returns whether this log entry adds no data to the store, as with deletions.
    pub(crate) fn only_deletes(&self) -> bool {
        self.txns.iter().all(Txn::only_deletes)
    }
}

/// Identifies the batch ("group") of transactions in a log entry, so that resent duplicates can be
/// detected. Stored in the Raft entry's `context` field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TxnBatchId {
    /// The member that received the transactions and responds to their callers.
    pub(crate) member: u64,
    /// The session number of `member`, which increases each time its process starts.
    pub(crate) session: u64,
    /// The sequence number of this transaction group within the session.
    pub(crate) group: u64,
    /// The lowest sequence number of a transaction batch that `member` still waits for. All earlier
    /// batches are applied or abandoned, and will not be resent.
    pub(crate) oldest: u64,
}

impl TxnBatchId {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        self.write(&mut writer);
        writer.0
    }

    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.write_varints(&[self.member, self.session, self.group, self.oldest]);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Error> {
        Ok(Self {
            member: reader.read_varint()?,
            session: reader.read_varint()?,
            group: reader.read_varint()?,
            oldest: reader.read_varint()?,
        })
    }

    /// Decodes a Raft entry's `context` field. Returns `None` for an entry without transactions.
    pub(crate) fn decode(context: &[u8]) -> Option<Self> {
        let mut reader = Reader(context);
        let origin = Self::read(&mut reader).ok()?;
        reader.expect_end_of_input().ok().map(|()| origin)
    }
}

/// Concatenates transactions encoded by [`encode_txn`] into one command.
pub(crate) fn encode<'a>(
    compact: &[(Keyspace, u64)],
    txns: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
) -> Vec<u8> {
    let size = txns.clone().map(<[u8]>::len).sum::<usize>();
    let mut writer = Writer(Vec::with_capacity(size + 16 + compact.len() * 10));
    writer.write_byte(VERSION);

    writer.write_varint(compact.len() as u64);
    for (keyspace, revision) in compact {
        writer.write_byte(keyspace.byte());
        writer.write_varint(*revision);
    }

    writer.write_varint(txns.len() as u64);
    txns.for_each(|txn| writer.0.extend_from_slice(txn));
    writer.0
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Command, Error> {
    let mut reader = Reader(bytes);
    let version = reader.read_byte()?;
    if version != VERSION {
        return Err(Error::unknown_tag("a log entry of version", version));
    }

    let compact = (0..reader.read_item_count()?)
        .map(|_| Ok((read_keyspace(&mut reader)?, reader.read_varint()?)))
        .collect::<Result<_, Error>>()?;
    let txns = (0..reader.read_item_count()?)
        .map(|_| read_txn(&mut reader))
        .collect::<Result<_, Error>>()?;

    reader.expect_end_of_input()?;
    Ok(Command { compact, txns })
}

/// Estimates the encoded size of a transaction, so that a growing buffer does not copy its values.
fn estimated_size(txn: &Txn) -> usize {
    const OTHER_FIELDS_BYTES: usize = 64;

    let sizes = txn.success.iter().map(|op| match op {
        // Most writes also compare their key.
        Op::Put { key, value, .. } => 2 * key.len() + value.len() + OTHER_FIELDS_BYTES,
        _ => OTHER_FIELDS_BYTES,
    });
    sizes.sum()
}

pub(crate) fn encode_txn(txn: &Txn) -> Vec<u8> {
    let mut writer = Writer(Vec::with_capacity(estimated_size(txn)));
    writer.write_byte(txn.keyspace.byte());
    writer.write_optional_varint(txn.term);

    match txn.request_id {
        None => writer.write_byte(0),
        Some(id) => {
            writer.write_byte(1);
            writer.0.extend_from_slice(&id.to_be_bytes());
        }
    }

    write_branches(&mut writer, &txn.compares, &txn.success, &txn.failure);
    writer.0
}

fn write_branches(writer: &mut Writer, compares: &[Compare], success: &[Op], failure: &[Op]) {
    writer.write_varint(compares.len() as u64);
    compares.iter().for_each(|compare| write_compare(writer, compare));
    for branch in [success, failure] {
        writer.write_varint(branch.len() as u64);
        branch.iter().for_each(|op| write_op(writer, op));
    }
}

/// Decodes a transaction's comparisons and its success and failure branches. `depth` is the number of
/// enclosing transactions.
fn read_branches(reader: &mut Reader, depth: usize) -> Result<Nested, Error> {
    if depth > NESTING_MAX {
        return Err(Error::Corrupt("a transaction is nested too deep".to_owned()));
    }

    let compares =
        (0..reader.read_item_count()?).map(|_| read_compare(reader)).collect::<Result<_, _>>()?;
    let success =
        (0..reader.read_item_count()?).map(|_| read_op(reader, depth)).collect::<Result<_, _>>()?;
    let failure =
        (0..reader.read_item_count()?).map(|_| read_op(reader, depth)).collect::<Result<_, _>>()?;
    Ok(Nested { compares, success, failure })
}

fn read_keyspace(reader: &mut Reader) -> Result<Keyspace, Error> {
    let byte = reader.read_byte()?;
    Keyspace::from_byte(byte).ok_or_else(|| Error::unknown_tag("a log entry for keyspace", byte))
}

fn read_txn(reader: &mut Reader) -> Result<Txn, Error> {
    let keyspace = read_keyspace(reader)?;
    let term = reader.read_optional_varint()?;
    let request_id = match reader.read_byte()? {
        0 => None,
        _ => Some(u128::from_be_bytes(reader.take(16)?.try_into().unwrap_or_default())),
    };

    let Nested { compares, success, failure } = read_branches(reader, 0)?;
    Ok(Txn { keyspace, term, request_id, compares, success, failure, patient: false })
}

fn write_range(writer: &mut Writer, range: &KeyRange) {
    writer.write_byte_string(&range.start);
    writer.write_byte(u8::from(range.end.is_some()));
    if let Some(end) = &range.end {
        writer.write_byte_string(end);
    }
}

fn read_range(reader: &mut Reader) -> Result<KeyRange, Error> {
    let start = reader.read_owned_bytes()?;
    let end = if reader.read_byte()? == 0 { None } else { Some(reader.read_owned_bytes()?) };
    Ok(KeyRange { start, end })
}

fn write_compare(writer: &mut Writer, compare: &Compare) {
    let (tag, key, equals) = match compare {
        Compare::ModRevision { key, equals } => (1, key, *equals),
        Compare::CreateRevision { key, equals } => (2, key, *equals),
        Compare::Version { key, equals } => (3, key, *equals),
        Compare::Value { key, equals } => {
            writer.write_byte(4);
            writer.write_byte_string(key);
            return writer.write_byte_string(equals);
        }
        Compare::RangeEmpty { range } => {
            writer.write_byte(5);
            return write_range(writer, range);
        }
        Compare::Each { range, field, relation } => {
            writer.write_byte(6);
            write_range(writer, range);
            writer.write_byte(*relation as u8);
            return write_field(writer, field);
        }
    };

    writer.write_byte(tag);
    writer.write_byte_string(key);
    writer.write_varint(equals);
}

fn write_field(writer: &mut Writer, field: &Field) {
    let (tag, number) = match field {
        Field::CreateRevision(number) => (1, number),
        Field::ModRevision(number) => (2, number),
        Field::Version(number) => (3, number),
        Field::Lease(number) => (4, number),
        Field::Value(value) => {
            writer.write_byte(5);
            return writer.write_byte_string(value);
        }
    };

    writer.write_byte(tag);
    writer.write_varint(number.cast_unsigned());
}

fn read_field(reader: &mut Reader) -> Result<Field, Error> {
    let tag = reader.read_byte()?;
    if tag == 5 {
        return Ok(Field::Value(reader.read_owned_bytes()?));
    }

    let number = reader.read_varint()?.cast_signed();
    match tag {
        1 => Ok(Field::CreateRevision(number)),
        2 => Ok(Field::ModRevision(number)),
        3 => Ok(Field::Version(number)),
        4 => Ok(Field::Lease(number)),
        _ => Err(Error::unknown_tag("a log entry with field", tag)),
    }
}

fn read_compare(reader: &mut Reader) -> Result<Compare, Error> {
    match reader.read_byte()? {
        1 => Ok(Compare::ModRevision {
            key: reader.read_owned_bytes()?,
            equals: reader.read_varint()?,
        }),
        2 => Ok(Compare::CreateRevision {
            key: reader.read_owned_bytes()?,
            equals: reader.read_varint()?,
        }),
        3 => {
            Ok(Compare::Version { key: reader.read_owned_bytes()?, equals: reader.read_varint()? })
        }
        4 => Ok(Compare::Value {
            key: reader.read_owned_bytes()?,
            equals: reader.read_owned_bytes()?,
        }),
        5 => Ok(Compare::RangeEmpty { range: read_range(reader)? }),
        6 => {
            let range = read_range(reader)?;
            let byte = reader.read_byte()?;
            let relation = Relation::from_byte(byte)
                .ok_or_else(|| Error::unknown_tag("a log entry with relation", byte))?;
            Ok(Compare::Each { range, field: read_field(reader)?, relation })
        }
        tag => Err(Error::unknown_tag("a log entry with comparison", tag)),
    }
}

fn write_op(writer: &mut Writer, op: &Op) {
    match op {
        Op::Put { key, value, slot, expires_at_ms } => {
            writer.write_byte(1);
            writer.write_byte_string(key);
            writer.write_byte_string(value);
            writer.write_optional_varint(slot.map(u64::from));
            writer.write_optional_varint(*expires_at_ms);
        }
        Op::Delete { key } => {
            writer.write_byte(2);
            writer.write_byte_string(key);
        }
        Op::DeleteRange { range } => {
            writer.write_byte(3);
            write_range(writer, range);
        }
        Op::Get { key } => {
            writer.write_byte(4);
            writer.write_byte_string(key);
        }
        Op::PutLeased { key, value, lease } => {
            writer.write_byte(5);
            writer.write_byte_string(key);
            // The two lowest bits say whether a value and a lease follow.
            writer.write_byte(u8::from(value.is_some()) | u8::from(lease.is_some()) << 1);
            value.iter().for_each(|value| writer.write_byte_string(value));
            lease.iter().for_each(|lease| writer.write_varint(lease.cast_unsigned()));
        }
        Op::Look { at } => {
            writer.write_byte(6);
            writer.write_optional_varint(*at);
        }
        Op::Nested(nested) => {
            writer.write_byte(7);
            write_branches(writer, &nested.compares, &nested.success, &nested.failure);
        }
        Op::Compact { revision } => {
            writer.write_byte(8);
            writer.write_varint(*revision);
        }
        Op::Lease(op) => write_lease(writer, op),
    }
}

fn write_lease(writer: &mut Writer, op: &LeaseOp) {
    let (tag, id) = match op {
        LeaseOp::Grant { id, .. } => (9, id),
        LeaseOp::Renew { id } => (10, id),
        LeaseOp::Revoke { id, .. } => (11, id),
    };

    writer.write_byte(tag);
    writer.write_varint(id.cast_unsigned());

    match op {
        LeaseOp::Grant { ttl, .. } => writer.write_varint(*ttl),
        LeaseOp::Renew { .. } => {}
        LeaseOp::Revoke { renewed, .. } => writer.write_optional_varint(*renewed),
    }
}

/// Decodes a lease grant, renewal or revocation, whose type byte `tag` was already read.
fn read_lease_op(tag: u8, reader: &mut Reader) -> Result<Op, Error> {
    let id = reader.read_varint()?.cast_signed();
    Ok(Op::Lease(match tag {
        9 => LeaseOp::Grant { id, ttl: reader.read_varint()? },
        10 => LeaseOp::Renew { id },
        _ => LeaseOp::Revoke { id, renewed: reader.read_optional_varint()? },
    }))
}

fn read_op(reader: &mut Reader, depth: usize) -> Result<Op, Error> {
    match reader.read_byte()? {
        1 => {
            let key = reader.read_owned_bytes()?;
            let value = reader.read_owned_bytes()?;
            let slot = reader.read_optional_varint()?.map(u32::try_from).transpose();
            let slot = slot.map_err(|_| Error::Corrupt("a slot is too large".to_owned()))?;
            Ok(Op::Put { key, value, slot, expires_at_ms: reader.read_optional_varint()? })
        }
        2 => Ok(Op::Delete { key: reader.read_owned_bytes()? }),
        3 => Ok(Op::DeleteRange { range: read_range(reader)? }),
        4 => Ok(Op::Get { key: reader.read_owned_bytes()? }),
        5 => {
            let key = reader.read_owned_bytes()?;
            let parts = reader.read_byte()?;
            let value = if parts & 1 == 0 { None } else { Some(reader.read_owned_bytes()?) };
            let lease =
                if parts & 2 == 0 { None } else { Some(reader.read_varint()?.cast_signed()) };
            Ok(Op::PutLeased { key, value, lease })
        }
        6 => Ok(Op::Look { at: reader.read_optional_varint()? }),
        7 => Ok(Op::Nested(Box::new(read_branches(reader, depth + 1)?))),
        8 => Ok(Op::Compact { revision: reader.read_varint()? }),
        tag @ 9..=11 => read_lease_op(tag, reader),
        tag => Err(Error::unknown_tag("a log entry with operation", tag)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn commands_round_trip_and_truncated_ones_are_rejected() {
        let key = || Bytes::from_static(b"key");
        let mut txn = Txn::new(Keyspace::Kubernetes)
            .when(Compare::ModRevision { key: key(), equals: 4 })
            .when(Compare::CreateRevision { key: key(), equals: 5 })
            .when(Compare::Version { key: key(), equals: 6 })
            .when(Compare::Value { key: key(), equals: Bytes::from_static(b"v") })
            .when(Compare::RangeEmpty { range: KeyRange::all() })
            .then(Op::Put { key: key(), value: key(), slot: Some(2), expires_at_ms: Some(9) })
            .then(Op::delete("gone"))
            .otherwise(Op::DeleteRange { range: KeyRange::prefix("a/") })
            .otherwise(Op::Get { key: key() })
            .in_term(3);
        let range = || KeyRange::between("a", "b");
        let numbers = [Field::CreateRevision(-1), Field::ModRevision(2), Field::Version(3)];
        let fields = numbers.into_iter().chain([Field::Lease(i64::MIN), Field::Value(key())]);
        let relations = [Relation::Equal, Relation::Greater, Relation::Less, Relation::NotEqual];
        let each = fields.zip(relations.into_iter().cycle());
        let nested = Nested {
            compares: each
                .map(|(field, relation)| Compare::Each { range: range(), field, relation })
                .collect(),
            success: vec![Op::Look { at: None }, Op::Look { at: Some(4) }],
            failure: vec![
                Op::PutLeased { key: key(), value: Some(key()), lease: None },
                Op::PutLeased { key: key(), value: None, lease: Some(-5) },
                Op::Compact { revision: 7 },
            ],
        };
        txn = txn
            .then(Op::Nested(Box::new(nested)))
            .then(Op::Lease(LeaseOp::Grant { id: 1, ttl: 60 }))
            .then(Op::Lease(LeaseOp::Renew { id: -1 }))
            .then(Op::Lease(LeaseOp::Revoke { id: 1, renewed: Some(8) }));
        txn.request_id = Some(u128::MAX - 1);
        let other = Txn::new(Keyspace::Internal);
        let encoded = [encode_txn(&txn), encode_txn(&other)];
        let compact = vec![(Keyspace::Etcd, 12)];
        let bytes = encode(&compact, encoded.iter().map(|txn| &txn[..]));
        assert_eq!(decode(&bytes).unwrap(), Command { compact, txns: vec![txn, other] });
        for length in 0..bytes.len() {
            assert!(decode(&bytes[..length]).is_err(), "truncated at {length}");
        }
    }
}
