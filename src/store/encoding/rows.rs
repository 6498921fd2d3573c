//! The state as rows: what stands on disk, and what a Raft snapshot carries, is the same.
//!
//! Why history rows hold only the state *before* a change: the state after it is either the next
//! change's "before" or what exists now, so each value is written once; loading walks history
//! backwards and puts them together again.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::codec::{Reader, Writer, seal, unseal};
use crate::stdx::format;
use crate::store::error::Error;
use crate::store::state::lease::Lease;
use crate::store::state::machine::{Applied, Place, Requested, Settled, State};
use crate::store::txn::{Entry, Event, EventKind, Keyspace, Slot};
use crate::store::version;

/// Which column family a row lives in.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Table {
    /// What exists: keyspace byte and key -> entry.
    State = 1,
    /// What happened: keyspace byte, revision, number -> event.
    History = 2,
    /// Position, revisions, members, request ids.
    Meta = 3,
}

/// One change of the state on disk.
pub(crate) enum Row {
    /// Writes a row.
    Put(Table, Vec<u8>, Vec<u8>),
    /// Removes a row.
    Delete(Table, Vec<u8>),
    /// Removes rows from the first key up to, not including, the second.
    DeleteRange(Table, Vec<u8>, Vec<u8>),
}

/// The meta row that says how far the state on disk is.
pub(crate) const POSITION_KEY: &[u8] = b"position";
/// Begins the meta rows of request ids.
const REQUEST_PREFIX: u8 = b'r';
const REQUEST_KEY_BYTES: usize = 17;
/// Begins the meta rows of members whose groups were settled.
const SETTLED_PREFIX: u8 = b's';
const SETTLED_KEY_BYTES: usize = 9;
/// Begins the meta rows of leases.
const LEASE_PREFIX: u8 = b'l';
const LEASE_KEY_BYTES: usize = 9;

fn state_key(keyspace: Keyspace, key: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(key.len() + 1);
    row.push(keyspace.byte());
    row.extend_from_slice(key);
    row
}

fn history_key(keyspace: Keyspace, (revision, sub): Place) -> Vec<u8> {
    let mut row = Vec::with_capacity(13);
    row.push(keyspace.byte());
    row.extend_from_slice(&revision.to_be_bytes());
    row.extend_from_slice(&sub.to_be_bytes());
    row
}

fn request_key(id: u128) -> Vec<u8> {
    let mut row = Vec::with_capacity(REQUEST_KEY_BYTES);
    row.push(REQUEST_PREFIX);
    row.extend_from_slice(&id.to_be_bytes());
    row
}

fn settled_key(member: u64) -> Vec<u8> {
    let mut row = Vec::with_capacity(SETTLED_KEY_BYTES);
    row.push(SETTLED_PREFIX);
    row.extend_from_slice(&member.to_be_bytes());
    row
}

fn write_entry(writer: &mut Writer, entry: &Entry) {
    writer.number(entry.create_revision);
    writer.number(entry.mod_revision);
    writer.number(entry.version);
    writer.maybe(entry.expires_at_ms);
    writer.maybe(entry.slot.map(|slot| u64::from(slot.offset)));
    writer.byte(entry.slot.map_or(0, |slot| slot.digits));
    writer.bytes(&entry.value);
    // Behind the rest, so that rows from before there were leases still read.
    if entry.lease != 0 {
        writer.number(entry.lease.cast_unsigned());
    }
}

fn read_entry(key: Bytes, reader: &mut Reader) -> Result<Entry, Error> {
    let create_revision = reader.number()?;
    let mod_revision = reader.number()?;
    let version = reader.number()?;
    let expires_at_ms = reader.maybe()?;
    let offset = reader.maybe()?;
    let digits = reader.byte()?;
    let value = reader.bytes()?;
    let lease = if reader.0.is_empty() { 0 } else { reader.number()?.cast_signed() };
    let slot = offset.map(|offset| Slot { offset: offset as u32, digits });
    if slot.is_some_and(|slot| slot.offset as usize + slot.digits as usize > value.len()) {
        return Err(Error::Corrupt("a slot outside its value".to_owned()));
    }
    Ok(Entry { key, value, slot, create_revision, mod_revision, version, expires_at_ms, lease })
}

fn entry_row(keyspace: Keyspace, entry: &Entry) -> Row {
    let value = seal(|writer| write_entry(writer, entry));
    Row::Put(Table::State, state_key(keyspace, &entry.key), value)
}

fn event_row(keyspace: Keyspace, place: Place, event: &Event) -> Row {
    let value = seal(|writer| {
        writer.byte(u8::from(event.kind == EventKind::Delete));
        writer.bytes(&event.entry.key);
        writer.byte(u8::from(event.prev.is_some()));
        if let Some(prev) = &event.prev {
            write_entry(writer, prev);
        }
    });
    Row::Put(Table::History, history_key(keyspace, place), value)
}

fn request_row(id: u128, requested: &Requested) -> Row {
    let value = seal(|writer| {
        writer.number(requested.order);
        writer.byte(u8::from(requested.succeeded));
        writer.number(requested.revision);
    });
    Row::Put(Table::Meta, request_key(id), value)
}

fn settled_row(member: u64, settled: &Settled) -> Row {
    let value = seal(|writer| {
        writer.number(settled.session);
        writer.number(settled.below);
        writer.number(settled.ahead.len() as u64);
        settled.ahead.iter().for_each(|group| writer.number(*group));
    });
    Row::Put(Table::Meta, settled_key(member), value)
}

fn lease_key(id: i64) -> Vec<u8> {
    let mut row = Vec::with_capacity(LEASE_KEY_BYTES);
    row.push(LEASE_PREFIX);
    row.extend_from_slice(&id.to_be_bytes());
    row
}

fn lease_id(row: &[u8]) -> Result<i64, Error> {
    let id = row.strip_prefix(&[LEASE_PREFIX]).and_then(|id| id.try_into().ok());
    id.map(i64::from_be_bytes).ok_or_else(|| Error::Corrupt("not a lease's row".to_owned()))
}

fn lease_row(lease: &Lease) -> Row {
    let value = seal(|writer| {
        writer.number(lease.ttl);
        writer.number(lease.renewed);
    });
    Row::Put(Table::Meta, lease_key(lease.id), value)
}

fn position_row(state: &State) -> Row {
    let value = seal(|writer| {
        writer.number(state.index);
        writer.number(state.term);
        for space in &state.spaces {
            writer.number(space.revision);
            writer.number(space.compacted);
        }
        writer.bytes(&state.members);
        // Mostly the same, and then members of earlier versions can read the row, and hash it alike.
        if state.spaces.iter().any(|space| space.judged != space.compacted) {
            state.spaces.iter().for_each(|space| writer.number(space.judged));
        }
    });
    Row::Put(Table::Meta, POSITION_KEY.to_vec(), value)
}

/// The log index that a position row names.
pub(crate) fn position_index(row: &[u8]) -> Result<u64, Error> {
    Reader(unseal(row)?).number()
}

/// The rows that change with `applied`; `state` is the one after it. Each once: what was replaced
/// since, or is history no more, has none.
pub(crate) fn changed(state: &State, applied: &Applied, mut emit: impl FnMut(Row)) {
    let mut newer = HashSet::with_capacity(applied.events.len());
    for (keyspace, place, event) in applied.events.iter().rev() {
        if place.0 > state.space(*keyspace).compacted {
            emit(event_row(*keyspace, *place, event));
        }
        if !newer.insert((*keyspace, &event.entry.key)) {
            continue;
        }
        match event.kind {
            EventKind::Put => emit(entry_row(*keyspace, &event.entry)),
            EventKind::Delete => {
                emit(Row::Delete(Table::State, state_key(*keyspace, &event.entry.key)));
            }
        }
    }
    let compacted: BTreeMap<Keyspace, u64> = applied.compacted.iter().copied().collect();
    for (keyspace, revision) in compacted {
        let from = history_key(keyspace, (0, 0));
        emit(Row::DeleteRange(Table::History, from, history_key(keyspace, (revision + 1, 0))));
    }
    for (id, requested) in &applied.requests {
        emit(match requested {
            Some(requested) => request_row(*id, requested),
            None => Row::Delete(Table::Meta, request_key(*id)),
        });
    }
    for member in &applied.settled {
        if let Some(settled) = state.settled.get(member) {
            emit(settled_row(*member, settled));
        }
    }
    for (id, lease) in &applied.leases {
        emit(match lease {
            Some(lease) => lease_row(lease),
            None => Row::Delete(Table::Meta, lease_key(*id)),
        });
    }
    emit(position_row(state));
}

/// Every row of a state: a snapshot, and the measure of whether two members are equal.
#[cfg(test)]
pub(crate) fn all(state: &State, emit: impl FnMut(Row)) {
    let rest = after(state, &[], usize::MAX, emit);
    assert!(matches!(rest, Ok(None)));
}

/// The next rows of a state, until they make so many bytes: those behind `cursor`, which is what
/// the call before gave back, and empty at first. `None` at the end. The position comes with the
/// last ones: rows without it are no state.
pub(crate) fn after(
    state: &State,
    cursor: &[u8],
    bytes_max: usize,
    mut emit: impl FnMut(Row),
) -> Result<Option<Vec<u8>>, Error> {
    let mut bytes = 0;
    // Gives the cursor where the rows are enough.
    let mut tell = |row: Row| {
        let Row::Put(table, key, value) = &row else { return None };
        bytes += key.len() + value.len();
        let cursor = (bytes >= bytes_max).then(|| [&[*table as u8], &key[..]].concat());
        emit(row);
        cursor
    };
    let mut reader = Reader(cursor);
    let table = if cursor.is_empty() { Table::State as u8 } else { reader.byte()? };
    let (mut first, mut key, mut lease) = (Keyspace::ALL[0], None, None);
    if table == Table::Meta as u8 {
        lease = Some(lease_id(reader.0)?);
    } else if !reader.0.is_empty() {
        first = keyspace_of(&mut reader)?;
        key = Some(reader.0);
    }
    if table == Table::State as u8 {
        for keyspace in Keyspace::ALL.into_iter().filter(|keyspace| *keyspace >= first) {
            let from = key.take().map_or(Bound::Unbounded, Bound::Excluded);
            let map = &state.space(keyspace).map;
            for (_, entry) in map.range::<_, [u8]>((from, Bound::Unbounded)) {
                if let Some(cursor) = tell(entry_row(keyspace, entry)) {
                    return Ok(Some(cursor));
                }
            }
        }
        first = Keyspace::ALL[0];
    }
    if table <= Table::History as u8 {
        for keyspace in Keyspace::ALL.into_iter().filter(|keyspace| *keyspace >= first) {
            let from = key.take().map(place_of).transpose()?;
            let from = from.map_or(Bound::Unbounded, Bound::Excluded);
            let history = &state.space(keyspace).history;
            for (place, event) in history.range::<_, Place>((from, Bound::Unbounded)) {
                if let Some(cursor) = tell(event_row(keyspace, *place, event)) {
                    return Ok(Some(cursor));
                }
            }
        }
    }
    if lease.is_none() {
        // Bounded by the number of requests that are remembered, and by that of members.
        let requests = state.requests.iter();
        requests.for_each(|(id, requested)| drop(tell(request_row(*id, requested))));
        let settled = state.settled.iter();
        settled.for_each(|(member, settled)| drop(tell(settled_row(*member, settled))));
    }
    for lease in state.leases.behind(lease) {
        if let Some(cursor) = tell(lease_row(lease)) {
            return Ok(Some(cursor));
        }
    }
    tell(position_row(state));
    Ok(None)
}

/// The next rows of a state as [`after`] gives them, as bytes for [`Loader::rows`], and its cursor.
pub(crate) fn pack(
    state: &State,
    cursor: &[u8],
    bytes_max: usize,
) -> Result<(Vec<u8>, Option<Vec<u8>>), Error> {
    let mut writer = Writer::default();
    let next = after(state, cursor, bytes_max, |row| {
        if let Row::Put(table, key, value) = row {
            writer.byte(table as u8);
            writer.bytes(&key);
            writer.bytes(&value);
        }
    })?;
    Ok((writer.0, next))
}

/// Puts a state together from its rows, whatever their order.
#[derive(Default)]
pub(crate) struct Loader {
    state: State,
    positioned: bool,
    events: Vec<(Keyspace, Place, RawEvent)>,
}

struct RawEvent {
    kind: EventKind,
    key: Bytes,
    prev: Option<Arc<Entry>>,
}

impl Loader {
    /// Takes rows that [`pack`] gave, and checks each.
    pub(crate) fn rows(&mut self, packed: &[u8]) -> Result<(), Error> {
        let mut reader = Reader(packed);
        while !reader.0.is_empty() {
            let table = match reader.byte()? {
                1 => Table::State,
                2 => Table::History,
                3 => Table::Meta,
                other => return Err(Error::unknown_tag("a row of table", other)),
            };
            let key = reader.slice()?;
            self.row(table, key, reader.slice()?)?;
        }
        Ok(())
    }

    /// Takes one row.
    pub(crate) fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let mut reader = Reader(unseal(value)?);
        let reader = &mut reader;
        match table {
            Table::State => {
                let mut row = Reader(key);
                let keyspace = keyspace_of(&mut row)?;
                let entry = read_entry(Bytes::copy_from_slice(row.0), reader)?;
                self.state.leases.attach(entry.lease, &entry.key);
                let map = &mut self.state.space_mut(keyspace).map;
                map.insert(entry.key.clone(), Arc::new(entry));
                if keyspace == Keyspace::Internal {
                    version::check(&self.state, format::SUPPORTED)?;
                }
            }
            Table::History => {
                let mut row = Reader(key);
                let keyspace = keyspace_of(&mut row)?;
                self.events.push((keyspace, place_of(row.0)?, raw_event(reader)?));
            }
            Table::Meta if key == POSITION_KEY => self.position(reader)?,
            Table::Meta if key.len() == REQUEST_KEY_BYTES && key[0] == REQUEST_PREFIX => {
                let id = u128::from_be_bytes(key[1..].try_into().unwrap_or_default());
                let order = reader.number()?;
                let succeeded = reader.byte()? != 0;
                let revision = reader.number()?;
                self.state.requests.insert(id, Requested { order, succeeded, revision });
                self.state.requests_by_order.insert(order, id);
            }
            Table::Meta if key.len() == SETTLED_KEY_BYTES && key[0] == SETTLED_PREFIX => {
                let member = u64::from_be_bytes(key[1..].try_into().unwrap_or_default());
                let (session, below) = (reader.number()?, reader.number()?);
                let ahead = (0..reader.count()?).map(|_| reader.number()).collect::<Result<_, _>>();
                self.state.settled.insert(member, Settled { session, below, ahead: ahead? });
            }
            Table::Meta if key.len() == LEASE_KEY_BYTES && key[0] == LEASE_PREFIX => {
                let (ttl, renewed) = (reader.number()?, reader.number()?);
                self.state.leases.put(Lease { id: lease_id(key)?, ttl, renewed });
            }
            Table::Meta => return Err(Error::UnsupportedVersion("a metadata row".to_owned())),
        }
        reader.end().map_err(|_| Error::UnsupportedVersion("a row with more fields".to_owned()))
    }

    fn position(&mut self, reader: &mut Reader) -> Result<(), Error> {
        self.state.index = reader.number()?;
        self.state.term = reader.number()?;
        for space in &mut self.state.spaces {
            space.revision = reader.number()?;
            space.compacted = reader.number()?;
        }
        self.state.members = reader.bytes()?;
        for space in &mut self.state.spaces {
            space.judged = if reader.0.is_empty() { space.compacted } else { reader.number()? };
        }
        self.positioned = true;
        Ok(())
    }

    /// The state, or `None` where no position was among the rows.
    pub(crate) fn finish(mut self) -> Result<Option<State>, Error> {
        if !self.positioned {
            let empty = self.events.is_empty()
                && self.state.spaces.iter().all(|space| space.map.is_empty());
            let lost = || Error::Corrupt("rows without a position".to_owned());
            return if empty { Ok(None) } else { Err(lost()) };
        }
        self.events.sort_by_key(|(keyspace, place, _)| std::cmp::Reverse((*keyspace, *place)));
        let mut newer: HashMap<(Keyspace, Bytes), Option<Arc<Entry>>> = HashMap::new();
        for (keyspace, place, raw) in std::mem::take(&mut self.events) {
            let space = self.state.space_mut(keyspace);
            let slot = (keyspace, raw.key.clone());
            let after = newer
                .insert(slot, raw.prev.clone())
                .unwrap_or_else(|| space.map.get(&raw.key).cloned());
            let entry = match raw.kind {
                EventKind::Put => after.filter(|entry| entry.mod_revision == place.0),
                EventKind::Delete => raw.prev.clone(),
            };
            let entry = entry.ok_or_else(|| {
                Error::Corrupt(format!("history at {} does not match the state", place.0))
            })?;
            let event = Event { revision: place.0, kind: raw.kind, entry, prev: raw.prev };
            space.remember(place, event);
        }
        Ok(Some(self.state))
    }
}

fn keyspace_of(row: &mut Reader) -> Result<Keyspace, Error> {
    let byte = row.byte()?;
    Keyspace::from_byte(byte).ok_or_else(|| Error::unknown_tag("a row of keyspace", byte))
}

fn place_of(row: &[u8]) -> Result<Place, Error> {
    let mut row = Reader(row);
    let revision = u64::from_be_bytes(row.take(8)?.try_into().unwrap_or_default());
    let sub = u32::from_be_bytes(row.take(4)?.try_into().unwrap_or_default());
    row.end()?;
    Ok((revision, sub))
}

fn raw_event(reader: &mut Reader) -> Result<RawEvent, Error> {
    let kind = if reader.byte()? == 0 { EventKind::Put } else { EventKind::Delete };
    let key = reader.bytes()?;
    let prev = match reader.byte()? {
        0 => None,
        _ => Some(Arc::new(read_entry(key.clone(), reader)?)),
    };
    Ok(RawEvent { kind, key, prev })
}
