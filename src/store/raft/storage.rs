//! The Raft log and hard state on disk, behind raft-rs's `Storage` trait.
//!
//! | row key | value |
//! |---|---|
//! | `e` + index | a log entry |
//! | `h` | the hard state |
//! | `t` | the index and term of the last truncated entry |
//! | `i` | the member id and cluster id |
//! | `n` | the session number: how often the directory was opened |
//! | `s` | the position of the snapshot being installed |
//! | `m` | the membership and its index, so that a member with a corrupt state can vote and lead |
//!
//! New entries are cached because they are read again as soon as they commit. Older ones, for a lagging
//! follower, are read from disk.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use ::raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use ::raft::util::limit_size;
use ::raft::{GetEntriesContext, RaftState, Storage, StorageError};
use prost::Message;

use super::apply::CommittedEntry;
use super::consistency::CONTEXT as CHECK;
use super::snapshot::OutgoingSnapshots;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::codec::{Reader, encode_with_checksum, verify_envelope};
use crate::store::encoding::command::TxnBatchId;
use crate::store::error::Error;
use crate::store::members::Members;
use crate::store::shared::SharedStoreState;
use crate::store::state::machine::State;

/// The size limit of the in-memory cache of log entries. Uncommitted entries stay cached even above it.
const CACHE_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of entries read at once during offline replay.
const REPLAY_ENTRIES: u64 = 1_000;

const HARD_STATE_KEY: &[u8] = b"h";
const TRUNCATED_KEY: &[u8] = b"t";
const IDENTITY_KEY: &[u8] = b"i";
const INSTALL_KEY: &[u8] = b"s";
const SESSION_KEY: &[u8] = b"n";
const MEMBERS_KEY: &[u8] = b"m";
const ENTRY_PREFIX: u8 = b'e';

/// The index and term after which a new cluster's log starts. Because the index is not 0, a member that
/// joins with an empty log always gets a snapshot, and with it the membership.
pub(in crate::store) const INITIAL_POSITION: Position = Position { term: 1, index: 1 };

/// A position in the Raft log. Positions are ordered by term, then by index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    /// The term of the entry.
    pub term: u64,
    /// The index of the entry.
    pub index: u64,
}

impl Position {
    /// The position before any entry.
    pub(in crate::store) const NONE: Self = Self { term: 0, index: 0 };

    /// Returns the position of the last entry that was applied to `state`.
    pub(in crate::store) fn of(state: &State) -> Self {
        Self { term: state.term, index: state.index }
    }
}

/// The persistent Raft log.
pub(in crate::store) struct LogStore {
    disk: Arc<Disk>,
    pub(super) hard_state: HardState,
    pub(super) members: ConfState,
    /// The commit index at startup. Until replay reaches it, the state may lack event history and must
    /// not be sent as a snapshot.
    replay_end: u64,
    /// While this member waits for a snapshot: the last committed index whose configuration changes are
    /// included in `members`.
    pub(super) skipped_index: u64,
    /// The index and term of the last truncated entry.
    truncated: Position,
    /// The size on disk of each log entry, oldest first.
    sizes: VecDeque<u32>,
    bytes: u64,
    /// The in-memory cache of the newest Raft log entries.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// The snapshots being sent to other members.
    pub(super) offers: RefCell<OutgoingSnapshots>,
}

/// The cluster and member that a directory belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::store) struct MemberIdentity {
    pub(in crate::store) cluster_id: String,
    pub(in crate::store) node_id: u64,
}

fn entry_key(index: u64) -> [u8; 9] {
    let mut key = [ENTRY_PREFIX; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

fn decode<T: Message + Default>(row: &[u8]) -> Result<T, Error> {
    T::decode(verify_envelope(row)?).map_err(|error| Error::Corrupt(error.to_string()))
}

fn encode(message: &impl Message) -> Vec<u8> {
    encode_with_checksum(|writer| {
        writer.reserve(message.encoded_len());
        // Encoding into a `Vec` cannot fail.
        let _ = message.encode(&mut writer.0);
    })
}

/// Encodes the membership for the state. Ids are sorted, because raft-rs returns them in hash order and
/// all members must store identical bytes.
pub(in crate::store) fn encode_members(members: &ConfState) -> Vec<u8> {
    let mut members = members.clone();
    members.voters.sort_unstable();
    members.voters_outgoing.sort_unstable();
    members.learners.sort_unstable();
    members.learners_next.sort_unstable();
    members.encode_to_vec()
}

/// Converts raft-rs's `ConfState` to the public type.
pub(in crate::store) fn to_members(members: &ConfState) -> Members {
    let ConfState { voters, voters_outgoing, learners, learners_next, .. } = members.clone();
    let learners = [learners, learners_next].concat();
    Members { voters, outgoing: voters_outgoing, learners }
}

pub(in crate::store) fn decode_members(bytes: &[u8]) -> Result<ConfState, Error> {
    ConfState::decode(bytes).map_err(|error| Error::Corrupt(error.to_string()))
}

/// Reads the data directory's cluster id and member id. Returns `None` for a new directory.
pub(in crate::store) fn read_identity(disk: &Disk) -> Result<Option<MemberIdentity>, Error> {
    let Some(row) = disk.read_log_row(IDENTITY_KEY)? else { return Ok(None) };
    let mut reader = Reader(verify_envelope(&row)?);
    let node_id = reader.read_varint()?;
    let cluster_id = String::from_utf8_lossy(reader.read_byte_slice()?).into_owned();
    Ok(Some(MemberIdentity { cluster_id, node_id }))
}

pub(in crate::store) fn add_identity_to_batch(
    disk: &Disk,
    batch: &mut Batch,
    identity: &MemberIdentity,
) {
    let row = encode_with_checksum(|writer| {
        writer.write_varint(identity.node_id);
        writer.write_byte_string(identity.cluster_id.as_bytes());
    });
    disk.add_log_row(batch, IDENTITY_KEY, &row);
}

/// Adds to `batch` the records of an empty log that starts after the committed entry `truncated`.
pub(in crate::store) fn add_log_start(disk: &Disk, batch: &mut Batch, truncated: Position) {
    add_index_term_to_batch(disk, batch, TRUNCATED_KEY, truncated);
    let hard_state =
        HardState { term: truncated.term, commit: truncated.index, ..HardState::default() };
    disk.add_log_row(batch, HARD_STATE_KEY, &encode(&hard_state));
}

/// Adds to `batch` the log's copy of the membership as of index `at`. This copy is only used if the state
/// database is lost.
pub(in crate::store) fn add_members_to_batch(
    disk: &Disk,
    batch: &mut Batch,
    members: &ConfState,
    at: u64,
) {
    let row = encode_with_checksum(|writer| {
        writer.write_byte_string(&encode_members(members));
        writer.write_varint(at);
    });
    disk.add_log_row(batch, MEMBERS_KEY, &row);
}

/// Returns the membership stored in the log.
pub(in crate::store) fn stored_members(disk: &Disk) -> Result<Members, Error> {
    Ok(to_members(&read_membership_row(disk)?.0))
}

/// Returns the membership stored in the log and its index, which older releases did not write.
fn read_membership_row(disk: &Disk) -> Result<(ConfState, Option<u64>), Error> {
    let Some(row) = disk.read_log_row(MEMBERS_KEY)? else {
        return Ok((ConfState::default(), None));
    };

    let mut reader = Reader(verify_envelope(&row)?);
    let members = decode_members(reader.read_byte_slice()?)?;
    let at = if reader.0.is_empty() { None } else { Some(reader.read_varint()?) };
    Ok((members, at))
}

/// Records that this member needs a snapshot before it can apply anything (see [`awaits_snapshot`]).
pub(in crate::store) fn add_snapshot_request(disk: &Disk, batch: &mut Batch) {
    add_index_term_to_batch(disk, batch, INSTALL_KEY, Position::NONE);
}

/// Increments and persists the session number, which distinguishes this process's proposals from those
/// made before a restart.
pub(in crate::store) fn increment_session_number(disk: &Disk) -> Result<u64, Error> {
    let session = match disk.read_log_row(SESSION_KEY)? {
        Some(row) => Reader(verify_envelope(&row)?).read_varint()? + 1,
        None => 1,
    };

    let mut batch = Batch::default();
    add_session_to_batch(disk, &mut batch, session);
    disk.write_log(batch, true)?;
    Ok(session)
}

pub(in crate::store) fn add_session_to_batch(disk: &Disk, batch: &mut Batch, session: u64) {
    disk.add_log_row(
        batch,
        SESSION_KEY,
        &encode_with_checksum(|writer| writer.write_varint(session)),
    );
}

/// Returns whether the state database may be missing or incomplete, because this member has never
/// received a snapshot or crashed while installing one.
pub(in crate::store) fn awaits_snapshot(disk: &Disk) -> Result<bool, Error> {
    Ok(disk.read_log_row(INSTALL_KEY)?.is_some())
}

fn add_index_term_to_batch(disk: &Disk, batch: &mut Batch, key: &[u8], position: Position) {
    let row = encode_with_checksum(|writer| {
        writer.write_varint(position.index);
        writer.write_varint(position.term);
    });
    disk.add_log_row(batch, key, &row);
}

fn read_index_and_term(disk: &Disk, key: &[u8]) -> Result<Option<Position>, Error> {
    let Some(row) = disk.read_log_row(key)? else { return Ok(None) };
    let mut reader = Reader(verify_envelope(&row)?);
    let index = reader.read_varint()?;
    let term = reader.read_varint()?;
    Ok(Some(Position { term, index }))
}

fn missing_log_start() -> Error {
    Error::Corrupt("the log's hard state or start position is missing".to_owned())
}

/// Returns the index and term of the last log entry.
pub(in crate::store) fn last_index_and_term(disk: &Disk) -> Result<Position, Error> {
    let mut last = read_index_and_term(disk, TRUNCATED_KEY)?.ok_or_else(missing_log_start)?;
    disk.load_log(|key, value| {
        if key.first() == Some(&ENTRY_PREFIX) {
            let entry: Entry = decode(value)?;
            last = Position { term: entry.term, index: entry.index };
        }
        Ok(())
    })?;
    Ok(last)
}

/// Checks that the entries from index `first` on are intact and have no gap, and returns their sizes.
fn verify_entries(disk: &Disk, first: u64) -> Result<VecDeque<u32>, Error> {
    let mut sizes = VecDeque::new();
    disk.load_log(|key, value| {
        if key.first() != Some(&ENTRY_PREFIX) {
            return Ok(());
        }

        let entry: Entry = decode(value)?;
        let expected = first + sizes.len() as u64;
        if entry.index < expected && sizes.is_empty() {
            return Ok(());
        }
        if entry.index != expected || key != entry_key(expected) {
            let text = format!("the log lacks entry {expected} (found {})", entry.index);
            return Err(Error::Corrupt(text));
        }

        sizes.push_back(value.len() as u32);
        Ok(())
    })?;
    Ok(sizes)
}

impl LogStore {
    /// Loads the log and verifies every entry. The published state must be the one on disk. A state at
    /// index 0 means that this member is waiting for a snapshot.
    pub(in crate::store) fn load(
        disk: Arc<Disk>,
        shared: Arc<SharedStoreState>,
    ) -> Result<Self, Error> {
        let state = shared.state.load_full();
        let members = decode_members(&state.members)?;
        let applied = Position::of(&state);

        let mut hard_state: HardState =
            decode(&disk.read_log_row(HARD_STATE_KEY)?.ok_or_else(missing_log_start)?)?;
        let truncated = read_index_and_term(&disk, TRUNCATED_KEY)?.ok_or_else(missing_log_start)?;
        let installing = read_index_and_term(&disk, INSTALL_KEY)?;

        let sizes = verify_entries(&disk, truncated.index + 1)?;
        let bytes = sizes.iter().copied().map(u64::from).sum();
        let last = truncated.index + sizes.len() as u64;

        // The commit index is only persisted with the next batch, so the flushed state may be ahead of
        // it. Everything that was applied was committed.
        hard_state.commit = hard_state.commit.max(applied.index);
        shared.replay_end.store(hard_state.commit, std::sync::atomic::Ordering::Relaxed);

        let mut log = Self {
            disk,
            replay_end: hard_state.commit,
            hard_state,
            members,
            skipped_index: 0,
            truncated,
            sizes,
            bytes,
            cache: VecDeque::new(),
            cache_bytes: 0,
            offers: RefCell::new(OutgoingSnapshots::new(shared)),
        };

        // If the log contains the last applied entry, log and state are consistent. A snapshot
        // installation marker for that index is then a leftover from a snapshot that never arrived.
        let within = (log.truncated.index..=last).contains(&applied.index);
        if applied.index == 0 {
            log.load_without_state()?;
            return Ok(log);
        }

        if within && log.term_at(applied.index)? == applied.term {
            let mut batch = Batch::default();
            if installing.is_some() {
                log.disk.delete_log_range(&mut batch, INSTALL_KEY, b"t");
            }
            // A power loss may have dropped the unsynced record of the last membership change.
            add_members_to_batch(&log.disk, &mut batch, &log.members, applied.index);
            log.disk.write_log(batch, false)?;
            return Ok(log);
        }

        if installing == Some(applied) {
            // The last run crashed after replacing the state and before resetting the log.
            let members = log.members.clone();
            log.reset_to_snapshot(applied, members)?;
            return Ok(log);
        }

        Err(Error::Corrupt(format!(
            "the state is at entry {} of term {}, but the log holds entries {} to {last}",
            applied.index,
            applied.term,
            log.first_log_index()
        )))
    }

    /// Loads the membership from the log when the state machine data is missing. A member cannot lead
    /// without the membership, and its log may be the only one with all committed entries. Entries
    /// committed after the stored membership's index are scanned again for configuration changes. A
    /// membership stored without an index may be outdated and is ignored.
    fn load_without_state(&mut self) -> Result<(), Error> {
        self.hard_state.commit = self.hard_state.commit.max(self.truncated.index);
        self.skipped_index = self.hard_state.commit;

        let (members, Some(at)) = read_membership_row(&self.disk)? else { return Ok(()) };
        let skipped_index = at.max(self.truncated.index);
        let last = self.last_log_index();
        if skipped_index > last {
            let text =
                format!("the log ends at entry {last}, but entry {skipped_index} was committed");
            return Err(Error::Corrupt(text));
        }

        self.members = members;
        self.skipped_index = skipped_index;
        self.hard_state.commit = self.hard_state.commit.max(skipped_index);
        Ok(())
    }

    pub(super) fn first_log_index(&self) -> u64 {
        self.truncated.index + 1
    }

    pub(in crate::store) fn last_log_index(&self) -> u64 {
        self.truncated.index + self.sizes.len() as u64
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends entries and adds their rows to the batch, replacing any conflicting suffix.
    pub(super) fn append(&mut self, batch: &mut Batch, entries: &[Entry]) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        let old_last = self.last_log_index();
        if first <= old_last {
            let retained = first.saturating_sub(self.first_log_index()) as usize;
            let removed = self.sizes.split_off(retained);
            self.bytes -= removed.into_iter().map(u64::from).sum::<u64>();
            while self.cache.back().is_some_and(|entry| entry.index >= first) {
                let removed = self.cache.pop_back();
                self.cache_bytes -= removed.map_or(0, |entry| entry.data.len());
            }
            self.disk.delete_log_range(batch, &entry_key(first), &entry_key(old_last + 1));
        }

        for entry in entries {
            let row = encode(entry);
            self.disk.add_log_row(batch, &entry_key(entry.index), &row);
            self.sizes.push_back(row.len() as u32);
            self.bytes += row.len() as u64;
            self.cache_bytes += entry.data.len();
            self.cache.push_back(entry.clone());
        }
    }

    /// Returns the first index of the longest suffix that has at most `entries` entries and `bytes`
    /// bytes.
    pub(super) fn suffix_start_within_limits(&self, entries: u64, bytes: u64) -> u64 {
        let mut total = 0;
        let within = self.sizes.iter().rev().take(entries as usize).take_while(|size| {
            total += u64::from(**size);
            total <= bytes
        });
        self.last_log_index() + 1 - within.count() as u64
    }

    pub(super) fn add_hard_state(&self, batch: &mut Batch) {
        self.disk.add_log_row(batch, HARD_STATE_KEY, &encode(&self.hard_state));
    }

    /// Evicts log entries up to index `committed` while the entry cache exceeds its size limit. The only
    /// member of a cluster sends entries to nobody, so it keeps just the last of those, for its term.
    pub(super) fn trim_cache(&mut self, committed: u64, is_sole_member: bool) {
        while let Some(oldest) = self.cache.front().map(|entry| entry.index)
            && ((self.cache_bytes > CACHE_BYTES_MAX && oldest <= committed)
                || (is_sole_member && oldest < committed))
        {
            let removed = self.cache.pop_front();
            self.cache_bytes -= removed.map_or(0, |entry| entry.data.len());
        }
    }

    /// Discards the log entries up to and including `index`. Their effects must already be flushed to the
    /// state database.
    pub(super) fn truncate(&mut self, index: u64) -> Result<(), Error> {
        if index <= self.truncated.index || index > self.last_log_index() {
            return Ok(());
        }

        let term = self.term_at(index)?;
        let mut batch = Batch::default();
        self.disk.delete_log_range(&mut batch, &entry_key(0), &entry_key(index + 1));
        add_index_term_to_batch(&self.disk, &mut batch, TRUNCATED_KEY, Position { term, index });
        self.disk.write_log(batch, false)?;

        for size in self.sizes.drain(..(index - self.truncated.index) as usize) {
            self.bytes -= u64::from(size);
        }
        self.truncated = Position { term, index };
        while self.cache.front().is_some_and(|entry| entry.index <= index) {
            let removed = self.cache.pop_front();
            self.cache_bytes -= removed.map_or(0, |entry| entry.data.len());
        }
        Ok(())
    }

    /// Writes the snapshot installation marker: a durable record that the state is about to be replaced
    /// by the snapshot at `at`, before the log is reset.
    pub(in crate::store) fn mark_snapshot_installing(&self, at: Position) -> Result<(), Error> {
        let mut batch = Batch::default();
        add_index_term_to_batch(&self.disk, &mut batch, INSTALL_KEY, at);
        self.disk.write_log(batch, true)
    }

    /// Discards all entries and restarts the log after an installed snapshot.
    pub(in crate::store) fn reset_to_snapshot(
        &mut self,
        position: Position,
        members: ConfState,
    ) -> Result<(), Error> {
        let Position { term, index } = position;
        let mut batch = Batch::default();
        self.disk.delete_log_range(&mut batch, &entry_key(0), &entry_key(u64::MAX));
        self.disk.delete_log_range(&mut batch, INSTALL_KEY, b"t");
        add_index_term_to_batch(&self.disk, &mut batch, TRUNCATED_KEY, position);
        add_members_to_batch(&self.disk, &mut batch, &members, index);

        self.truncated = position;
        self.members = members;
        self.hard_state.commit = self.hard_state.commit.max(index);
        if self.hard_state.term < term {
            self.hard_state.term = term;
            self.hard_state.vote = 0;
        }
        self.sizes.clear();
        self.cache.clear();
        self.bytes = 0;
        self.cache_bytes = 0;

        self.add_hard_state(&mut batch);
        self.disk.write_log(batch, true)
    }

    /// Returns the next entries after `index` for replay, committed or not. Membership changes are
    /// ignored.
    pub(in crate::store) fn entries_after(&self, index: u64) -> Result<Vec<CommittedEntry>, Error> {
        let last = self.last_log_index().min(index + REPLAY_ENTRIES);
        (index + 1..=last).map(|index| Ok(to_committed_entry(self.entry(index)?, None))).collect()
    }

    /// Stores the membership that results from the change at index `at`.
    pub(super) fn set_members(&mut self, members: ConfState, at: u64) -> Result<(), Error> {
        let mut batch = Batch::default();
        add_members_to_batch(&self.disk, &mut batch, &members, at);
        self.members = members;
        self.disk.write_log(batch, false)
    }

    fn cached_entry(&self, index: u64) -> Option<&Entry> {
        let first = self.cache.front()?.index;
        self.cache.get(index.checked_sub(first)? as usize)
    }

    fn entry(&self, index: u64) -> Result<Entry, Error> {
        if let Some(entry) = self.cached_entry(index) {
            return Ok(entry.clone());
        }
        let row = self.disk.read_log_row(&entry_key(index))?;
        decode(&row.ok_or_else(|| Error::Corrupt(format!("log entry {index} is missing")))?)
    }

    fn term_at(&self, index: u64) -> Result<u64, Error> {
        match self.cached_entry(index) {
            _ if index == self.truncated.index => Ok(self.truncated.term),
            Some(entry) => Ok(entry.term),
            None => Ok(self.entry(index)?.term),
        }
    }
}

/// Converts an entry for the apply thread. `members` is the new membership if the entry changes it.
pub(super) fn to_committed_entry(entry: Entry, members: Option<bytes::Bytes>) -> CommittedEntry {
    let normal = entry.get_entry_type() == EntryType::EntryNormal;
    let origin = if normal { TxnBatchId::decode(&entry.context) } else { None };
    let data = if normal { entry.data } else { Vec::new() };
    let check = normal && entry.context == CHECK;
    CommittedEntry { index: entry.index, term: entry.term, origin, data, members, check }
}

fn storage_error(error: Error) -> ::raft::Error {
    ::raft::Error::Store(StorageError::Other(Box::new(error)))
}

impl Storage for LogStore {
    fn initial_state(&self) -> ::raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> ::raft::Result<Vec<Entry>> {
        if low < self.first_log_index() {
            return Err(::raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last_log_index() + 1 {
            return Err(::raft::Error::Store(StorageError::Unavailable));
        }

        let max_size = max_size.into();
        let mut size = 0;
        let mut entries = Vec::new();
        for index in low..high {
            let entry = self.entry(index).map_err(storage_error)?;
            size += entry.data.len() as u64;
            entries.push(entry);
            if max_size.is_some_and(|max| size > max) {
                break;
            }
        }

        limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> ::raft::Result<u64> {
        if index < self.truncated.index {
            return Err(::raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last_log_index() {
            return Err(::raft::Error::Store(StorageError::Unavailable));
        }
        self.term_at(index).map_err(storage_error)
    }

    fn first_index(&self) -> ::raft::Result<u64> {
        Ok(self.first_log_index())
    }

    fn last_index(&self) -> ::raft::Result<u64> {
        Ok(self.last_log_index())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> ::raft::Result<Snapshot> {
        let needed = request_index.max(self.truncated.index).max(self.replay_end);
        // If the applied state is too old to serve as the snapshot, raft-rs retries later.
        let unavailable = ::raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
        self.offers
            .borrow_mut()
            .snapshot_for_member(to, needed)
            .map_err(storage_error)?
            .ok_or(unavailable)
    }
}
