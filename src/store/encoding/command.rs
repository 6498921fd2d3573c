//! The payload of a Raft log entry: a batch ("group") of independent transactions, and the revisions to
//! which the event history is compacted.
//!
//! Transactions that arrive during an fsync are grouped into one entry, so that many clients share the
//! next fsync (group commit). The callers' tasks encode their transactions; the Raft thread only
//! concatenates the buffers.

use super::codec::{Reader, Writer};
use crate::store::error::Error;
use crate::store::state::condition::{Field, NESTING_MAX, Nested, Relation};
use crate::store::state::lease::LeaseOp;
use crate::store::txn::{Compare, KeyRange, Keyspace, Op, Txn};

/// The command encoding's version.
const VERSION: u8 = 1;

/// A decoded log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Command {
    /// Per keyspace, the revision up to which (inclusive) history is compacted before `txns` are applied.
    pub(crate) compact: Vec<(Keyspace, u64)>,
    /// Independent transactions, applied in order.
    pub(crate) txns: Vec<Txn>,
}

impl Command {
    /// Returns whether the command adds no data.
    pub(crate) fn only_deletes(&self) -> bool {
        self.txns.iter().all(Txn::only_deletes)
    }
}

/// Identifies the batch ("group") of transactions in a log entry, so that resent duplicates can be
/// detected. Stored in the Raft entry's `context` field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Origin {
    /// The member that received the transactions and responds to their callers.
    pub(crate) member: u64,
    /// The session number of `member`, which increases each time its process starts.
    pub(crate) session: u64,
    /// The sequence number of this transaction group within the session.
    pub(crate) group: u64,
    /// The lowest group number that `member` still waits for. All lower ones are applied or abandoned,
    /// and will not be resent.
    pub(crate) oldest: u64,
}

impl Origin {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        self.write(&mut writer);
        writer.0
    }

    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.numbers(&[self.member, self.session, self.group, self.oldest]);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Error> {
        let (member, session) = (reader.number()?, reader.number()?);
        Ok(Self { member, session, group: reader.number()?, oldest: reader.number()? })
    }

    /// Decodes an entry's context. Returns `None` for an entry without transactions.
    pub(crate) fn decode(context: &[u8]) -> Option<Self> {
        let mut reader = Reader(context);
        let origin = Self::read(&mut reader).ok()?;
        reader.end().ok().map(|()| origin)
    }
}

/// Concatenates transactions encoded by [`encode_txn`] into one command.
pub(crate) fn encode<'a>(
    compact: &[(Keyspace, u64)],
    txns: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
) -> Vec<u8> {
    let size = txns.clone().map(<[u8]>::len).sum::<usize>();
    let mut writer = Writer(Vec::with_capacity(size + 16 + compact.len() * 10));
    writer.byte(VERSION);
    writer.number(compact.len() as u64);
    for (keyspace, revision) in compact {
        writer.byte(keyspace.byte());
        writer.number(*revision);
    }
    writer.number(txns.len() as u64);
    txns.for_each(|txn| writer.0.extend_from_slice(txn));
    writer.0
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Command, Error> {
    let mut reader = Reader(bytes);
    let version = reader.byte()?;
    if version != VERSION {
        return Err(Error::unknown_tag("a log entry of version", version));
    }
    let compact = (0..reader.count()?)
        .map(|_| Ok((keyspace(&mut reader)?, reader.number()?)))
        .collect::<Result<_, Error>>()?;
    let txns = (0..reader.count()?).map(|_| txn(&mut reader)).collect::<Result<_, Error>>()?;
    reader.end()?;
    Ok(Command { compact, txns })
}

pub(crate) fn encode_txn(txn: &Txn) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.byte(txn.keyspace.byte());
    writer.optional(txn.term);
    match txn.request_id {
        None => writer.byte(0),
        Some(id) => {
            writer.byte(1);
            writer.0.extend_from_slice(&id.to_be_bytes());
        }
    }
    write_branches(&mut writer, &txn.compares, &txn.success, &txn.failure);
    writer.0
}

fn write_branches(writer: &mut Writer, compares: &[Compare], success: &[Op], failure: &[Op]) {
    writer.number(compares.len() as u64);
    compares.iter().for_each(|compare| write_compare(writer, compare));
    for branch in [success, failure] {
        writer.number(branch.len() as u64);
        branch.iter().for_each(|op| write_op(writer, op));
    }
}

/// Reads comparisons and both branches. `depth` is the number of enclosing transactions.
fn read_branches(reader: &mut Reader, depth: usize) -> Result<Nested, Error> {
    if depth > NESTING_MAX {
        return Err(Error::Corrupt("a transaction is nested too deep".to_owned()));
    }
    let compares = (0..reader.count()?).map(|_| compare(reader)).collect::<Result<_, _>>()?;
    let success = (0..reader.count()?).map(|_| op(reader, depth)).collect::<Result<_, _>>()?;
    let failure = (0..reader.count()?).map(|_| op(reader, depth)).collect::<Result<_, _>>()?;
    Ok(Nested { compares, success, failure })
}

fn keyspace(reader: &mut Reader) -> Result<Keyspace, Error> {
    let byte = reader.byte()?;
    Keyspace::from_byte(byte).ok_or_else(|| Error::unknown_tag("a log entry for keyspace", byte))
}

fn txn(reader: &mut Reader) -> Result<Txn, Error> {
    let keyspace = keyspace(reader)?;
    let term = reader.optional()?;
    let request_id = match reader.byte()? {
        0 => None,
        _ => Some(u128::from_be_bytes(reader.take(16)?.try_into().unwrap_or_default())),
    };
    let Nested { compares, success, failure } = read_branches(reader, 0)?;
    Ok(Txn { keyspace, term, request_id, compares, success, failure, patient: false })
}

fn write_range(writer: &mut Writer, range: &KeyRange) {
    writer.bytes(&range.start);
    writer.byte(u8::from(range.end.is_some()));
    if let Some(end) = &range.end {
        writer.bytes(end);
    }
}

fn range(reader: &mut Reader) -> Result<KeyRange, Error> {
    let start = reader.bytes()?;
    let end = if reader.byte()? == 0 { None } else { Some(reader.bytes()?) };
    Ok(KeyRange { start, end })
}

fn write_compare(writer: &mut Writer, compare: &Compare) {
    let (tag, key, equals) = match compare {
        Compare::ModRevision { key, equals } => (1, key, *equals),
        Compare::CreateRevision { key, equals } => (2, key, *equals),
        Compare::Version { key, equals } => (3, key, *equals),
        Compare::Value { key, equals } => {
            writer.byte(4);
            writer.bytes(key);
            return writer.bytes(equals);
        }
        Compare::RangeEmpty { range } => {
            writer.byte(5);
            return write_range(writer, range);
        }
        Compare::Each { range, field, relation } => {
            writer.byte(6);
            write_range(writer, range);
            writer.byte(*relation as u8);
            return write_field(writer, field);
        }
    };
    writer.byte(tag);
    writer.bytes(key);
    writer.number(equals);
}

fn write_field(writer: &mut Writer, field: &Field) {
    let (tag, number) = match field {
        Field::CreateRevision(number) => (1, number),
        Field::ModRevision(number) => (2, number),
        Field::Version(number) => (3, number),
        Field::Lease(number) => (4, number),
        Field::Value(value) => {
            writer.byte(5);
            return writer.bytes(value);
        }
    };
    writer.byte(tag);
    writer.number(number.cast_unsigned());
}

fn field(reader: &mut Reader) -> Result<Field, Error> {
    let tag = reader.byte()?;
    if tag == 5 {
        return Ok(Field::Value(reader.bytes()?));
    }
    let number = reader.number()?.cast_signed();
    match tag {
        1 => Ok(Field::CreateRevision(number)),
        2 => Ok(Field::ModRevision(number)),
        3 => Ok(Field::Version(number)),
        4 => Ok(Field::Lease(number)),
        _ => Err(Error::unknown_tag("a log entry with field", tag)),
    }
}

fn compare(reader: &mut Reader) -> Result<Compare, Error> {
    let tag = reader.byte()?;
    if tag == 5 {
        return Ok(Compare::RangeEmpty { range: range(reader)? });
    }
    if tag == 6 {
        let range = range(reader)?;
        let byte = reader.byte()?;
        let relation = Relation::from_byte(byte)
            .ok_or_else(|| Error::unknown_tag("a log entry with relation", byte))?;
        return Ok(Compare::Each { range, field: field(reader)?, relation });
    }
    match tag {
        1 => Ok(Compare::ModRevision { key: reader.bytes()?, equals: reader.number()? }),
        2 => Ok(Compare::CreateRevision { key: reader.bytes()?, equals: reader.number()? }),
        3 => Ok(Compare::Version { key: reader.bytes()?, equals: reader.number()? }),
        4 => Ok(Compare::Value { key: reader.bytes()?, equals: reader.bytes()? }),
        _ => Err(Error::unknown_tag("a log entry with comparison", tag)),
    }
}

fn write_op(writer: &mut Writer, op: &Op) {
    match op {
        Op::Put { key, value, slot, expires_at_ms } => {
            writer.byte(1);
            writer.bytes(key);
            writer.bytes(value);
            writer.optional(slot.map(u64::from));
            writer.optional(*expires_at_ms);
        }
        Op::Delete { key } => {
            writer.byte(2);
            writer.bytes(key);
        }
        Op::DeleteRange { range } => {
            writer.byte(3);
            write_range(writer, range);
        }
        Op::Get { key } => {
            writer.byte(4);
            writer.bytes(key);
        }
        Op::PutLeased { key, value, lease } => {
            writer.byte(5);
            writer.bytes(key);
            writer.byte(u8::from(value.is_some()) | u8::from(lease.is_some()) << 1);
            value.iter().for_each(|value| writer.bytes(value));
            lease.iter().for_each(|lease| writer.number(lease.cast_unsigned()));
        }
        Op::Look { at } => {
            writer.byte(6);
            writer.optional(*at);
        }
        Op::Nested(nested) => {
            writer.byte(7);
            write_branches(writer, &nested.compares, &nested.success, &nested.failure);
        }
        Op::Compact { revision } => {
            writer.byte(8);
            writer.number(*revision);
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
    writer.byte(tag);
    writer.number(id.cast_unsigned());
    match op {
        LeaseOp::Grant { ttl, .. } => writer.number(*ttl),
        LeaseOp::Renew { .. } => {}
        LeaseOp::Revoke { renewed, .. } => writer.optional(*renewed),
    }
}

/// Reads the lease operation that follows `tag`.
fn lease(tag: u8, reader: &mut Reader) -> Result<Op, Error> {
    let id = reader.number()?.cast_signed();
    Ok(Op::Lease(match tag {
        9 => LeaseOp::Grant { id, ttl: reader.number()? },
        10 => LeaseOp::Renew { id },
        _ => LeaseOp::Revoke { id, renewed: reader.optional()? },
    }))
}

fn op(reader: &mut Reader, depth: usize) -> Result<Op, Error> {
    match reader.byte()? {
        1 => {
            let (key, value) = (reader.bytes()?, reader.bytes()?);
            let slot = reader.optional()?.map(u32::try_from).transpose();
            let slot = slot.map_err(|_| Error::Corrupt("a slot is too large".to_owned()))?;
            Ok(Op::Put { key, value, slot, expires_at_ms: reader.optional()? })
        }
        2 => Ok(Op::Delete { key: reader.bytes()? }),
        3 => Ok(Op::DeleteRange { range: range(reader)? }),
        4 => Ok(Op::Get { key: reader.bytes()? }),
        5 => {
            let (key, parts) = (reader.bytes()?, reader.byte()?);
            let value = if parts & 1 == 0 { None } else { Some(reader.bytes()?) };
            let lease = if parts & 2 == 0 { None } else { Some(reader.number()?.cast_signed()) };
            Ok(Op::PutLeased { key, value, lease })
        }
        6 => Ok(Op::Look { at: reader.optional()? }),
        7 => Ok(Op::Nested(Box::new(read_branches(reader, depth + 1)?))),
        8 => Ok(Op::Compact { revision: reader.number()? }),
        tag @ 9..=11 => lease(tag, reader),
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
