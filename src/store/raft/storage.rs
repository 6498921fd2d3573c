//! The Raft log and hard state on disk, as raft-rs wants to read them.
//!
//! Rows of the log: `e` + index -> entry, `h` -> hard state, `t` -> the last entry that was cut
//! off, `i` -> whose directory this is, `n` -> how often it was opened, `s` -> the snapshot that is
//! being installed, `m` -> the members and as of which entry, for a member whose state is damaged: it
//! votes and leads by them until it has another. Why a cache: what was just appended is read again at
//! once, when it is committed; older entries come from disk (a follower that is behind).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use ::raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use ::raft::util::limit_size;
use ::raft::{GetEntriesContext, RaftState, Storage, StorageError};
use prost::Message;

use super::consistency::CONTEXT as CHECK;
use super::snapshot::Offers;
use crate::store::disk::{Batch, Disk};
use crate::store::encoding::codec::{Reader, seal, unseal};
use crate::store::encoding::command::Origin;
use crate::store::error::Error;
use crate::store::members::Members;
use crate::store::shared::Shared;
use crate::store::state::apply::Committed;

/// Bytes of entries kept in memory beyond those still to be committed.
const CACHE_BYTES_MAX: usize = 1024 * 1024;
/// Most entries read at once to bring a state up to the log's end.
const REPLAY_ENTRIES: u64 = 1_000;

const HARD_STATE_KEY: &[u8] = b"h";
const CUT_KEY: &[u8] = b"t";
const IDENTITY_KEY: &[u8] = b"i";
const INSTALL_KEY: &[u8] = b"s";
const SESSION_KEY: &[u8] = b"n";
const MEMBERS_KEY: &[u8] = b"m";
const ENTRY_PREFIX: u8 = b'e';

/// A new group's log begins behind this entry, so that a member that joins with an empty log always
/// gets a snapshot, and with it the members.
pub(in crate::store) const FIRST_CUT: (u64, u64) = (1, 1);

/// The log.
pub(in crate::store) struct LogStore {
    disk: Arc<Disk>,
    pub(super) hard: HardState,
    pub(super) members: ConfState,
    /// What was known to be committed at the start: a state from before may lack some history.
    whole_from: u64,
    /// Without a state: the last committed entry that `members` take into account.
    pub(super) passed: u64,
    /// Index and term of the last entry that was cut off.
    cut: (u64, u64),
    /// Bytes of each entry's row, from the first on.
    sizes: VecDeque<u32>,
    bytes: u64,
    /// The log's newest entries.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// States that are on their way to other members.
    pub(super) offers: RefCell<Offers>,
}

/// Whose directory it is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::store) struct Identity {
    pub(in crate::store) cluster_id: String,
    pub(in crate::store) node_id: u64,
}

fn entry_key(index: u64) -> [u8; 9] {
    let mut key = [ENTRY_PREFIX; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

fn decode<T: Message + Default>(row: &[u8]) -> Result<T, Error> {
    T::decode(unseal(row)?).map_err(|error| Error::Corrupt(error.to_string()))
}

fn encode(message: &impl Message) -> Vec<u8> {
    seal(|writer| {
        writer.reserve(message.encoded_len());
        // A vector has room for everything.
        let _ = message.encode(&mut writer.0);
    })
}

/// The members as the state keeps them: in order, for raft-rs gives them in that of a hash table,
/// and every member must hold the same bytes.
pub(in crate::store) fn encode_members(members: &ConfState) -> Vec<u8> {
    let mut members = members.clone();
    members.voters.sort_unstable();
    members.voters_outgoing.sort_unstable();
    members.learners.sort_unstable();
    members.learners_next.sort_unstable();
    members.encode_to_vec()
}

/// The members for those who know no Raft.
pub(in crate::store) fn plain_members(members: &ConfState) -> Members {
    let ConfState { voters, voters_outgoing, learners, learners_next, .. } = members.clone();
    let learners = [learners, learners_next].concat();
    Members { voters, outgoing: voters_outgoing, learners }
}

/// The members that a state names.
pub(in crate::store) fn decode_members(bytes: &[u8]) -> Result<ConfState, Error> {
    ConfState::decode(bytes).map_err(|error| Error::Corrupt(error.to_string()))
}

/// Reads whose directory it is; `None` for a new one.
pub(in crate::store) fn read_identity(disk: &Disk) -> Result<Option<Identity>, Error> {
    let Some(row) = disk.log_row(IDENTITY_KEY)? else { return Ok(None) };
    let mut reader = Reader(unseal(&row)?);
    let node_id = reader.number()?;
    let cluster_id = String::from_utf8_lossy(reader.slice()?).into_owned();
    Ok(Some(Identity { cluster_id, node_id }))
}

/// Adds whose directory it is.
pub(in crate::store) fn add_identity(disk: &Disk, batch: &mut Batch, identity: &Identity) {
    let row = seal(|writer| {
        writer.number(identity.node_id);
        writer.bytes(identity.cluster_id.as_bytes());
    });
    disk.add_log(batch, IDENTITY_KEY, &row);
}

/// Adds the rows of a log that begins behind `cut`, everything up to there committed.
pub(in crate::store) fn add_head(disk: &Disk, batch: &mut Batch, cut: (u64, u64)) {
    add_position(disk, batch, CUT_KEY, cut);
    let hard = HardState { term: cut.1, commit: cut.0, ..HardState::default() };
    disk.add_log(batch, HARD_STATE_KEY, &encode(&hard));
}

/// Adds the members as of entry `at`. The state's own are what counts; these are for when it is lost.
pub(in crate::store) fn add_members(disk: &Disk, batch: &mut Batch, members: &ConfState, at: u64) {
    let row = seal(|writer| {
        writer.bytes(&encode_members(members));
        writer.number(at);
    });
    disk.add_log(batch, MEMBERS_KEY, &row);
}

/// The members that the log knows of.
pub(in crate::store) fn known_members(disk: &Disk) -> Result<Members, Error> {
    Ok(plain_members(&members_row(disk)?.0))
}

/// The same, and as of which entry: older versions did not write that.
fn members_row(disk: &Disk) -> Result<(ConfState, Option<u64>), Error> {
    let Some(row) = disk.log_row(MEMBERS_KEY)? else { return Ok((ConfState::default(), None)) };
    let mut reader = Reader(unseal(&row)?);
    let members = decode_members(reader.slice()?)?;
    let at = if reader.0.is_empty() { None } else { Some(reader.number()?) };
    Ok((members, at))
}

/// Notes that a snapshot has to become the state before anything else: [`awaits_state`].
pub(in crate::store) fn add_wish_for_state(disk: &Disk, batch: &mut Batch) {
    add_position(disk, batch, INSTALL_KEY, (0, 0));
}

/// Counts this run: its number tells its proposals from those of every earlier one.
pub(in crate::store) fn next_session(disk: &Disk) -> Result<u64, Error> {
    let session = match disk.log_row(SESSION_KEY)? {
        Some(row) => Reader(unseal(&row)?).number()? + 1,
        None => 1,
    };
    let mut batch = Batch::default();
    add_session(disk, &mut batch, session);
    disk.write_log(batch, true)?;
    Ok(session)
}

/// Adds how often the directory was opened.
pub(in crate::store) fn add_session(disk: &Disk, batch: &mut Batch, session: u64) {
    disk.add_log(batch, SESSION_KEY, &seal(|writer| writer.number(session)));
}

/// Whether the state on disk may be missing or half there: this member has never had one, or the
/// last run ended while a snapshot was being installed.
pub(in crate::store) fn awaits_state(disk: &Disk) -> Result<bool, Error> {
    Ok(disk.log_row(INSTALL_KEY)?.is_some())
}

fn add_position(disk: &Disk, batch: &mut Batch, key: &[u8], (index, term): (u64, u64)) {
    let row = seal(|writer| {
        writer.number(index);
        writer.number(term);
    });
    disk.add_log(batch, key, &row);
}

fn position(disk: &Disk, key: &[u8]) -> Result<Option<(u64, u64)>, Error> {
    let Some(row) = disk.log_row(key)? else { return Ok(None) };
    let mut reader = Reader(unseal(&row)?);
    Ok(Some((reader.number()?, reader.number()?)))
}

/// Index and term of the log's last entry.
pub(in crate::store) fn last_entry(disk: &Disk) -> Result<(u64, u64), Error> {
    let missing = || Error::Corrupt("the log's head is missing".to_owned());
    let mut last = position(disk, CUT_KEY)?.ok_or_else(missing)?;
    disk.load_log(|key, value| {
        if key.first() == Some(&ENTRY_PREFIX) {
            let entry: Entry = decode(value)?;
            last = (entry.index, entry.term);
        }
        Ok(())
    })?;
    Ok(last)
}

impl LogStore {
    /// Reads the log and checks every entry; the published state is the one on disk. One at entry 0
    /// is none: this member waits for a snapshot.
    pub(in crate::store) fn load(disk: Arc<Disk>, shared: Arc<Shared>) -> Result<Self, Error> {
        let state = shared.state.load_full();
        let (members, applied) = (decode_members(&state.members)?, (state.index, state.term));
        let missing = || Error::Corrupt("the log's head is missing".to_owned());
        let mut hard: HardState = decode(&disk.log_row(HARD_STATE_KEY)?.ok_or_else(missing)?)?;
        let cut = position(&disk, CUT_KEY)?.ok_or_else(missing)?;
        let installing = position(&disk, INSTALL_KEY)?;
        let mut sizes = VecDeque::new();
        let mut bytes = 0_u64;
        disk.load_log(|key, value| {
            if key.first() != Some(&ENTRY_PREFIX) {
                return Ok(());
            }
            let entry: Entry = decode(value)?;
            let expected = cut.0 + 1 + sizes.len() as u64;
            if entry.index < expected && sizes.is_empty() {
                return Ok(());
            }
            if entry.index != expected || key != entry_key(expected) {
                return Err(Error::Corrupt(format!(
                    "the log lacks entry {expected} (found {})",
                    entry.index
                )));
            }
            sizes.push_back(value.len() as u32);
            bytes += value.len() as u64;
            Ok(())
        })?;
        let last = cut.0 + sizes.len() as u64;
        // The commit index is written with the next batch, so the flushed state may be ahead of
        // it; what was applied was committed.
        hard.commit = hard.commit.max(applied.0);
        let mut log = Self {
            disk,
            whole_from: hard.commit,
            hard,
            members,
            passed: 0,
            cut,
            sizes,
            bytes,
            cache: VecDeque::new(),
            cache_bytes: 0,
            offers: RefCell::new(Offers::new(shared)),
        };
        // Where the log holds the entry at which the state stands, nothing is missing: a snapshot
        // for the same place may have been announced once and never have come.
        let within = (log.cut.0..=last).contains(&applied.0);
        if applied.0 == 0 {
            log.go_without_state()?;
            return Ok(log);
        }
        if within && log.term_at(applied.0)? == applied.1 {
            let mut batch = Batch::default();
            if installing.is_some() {
                log.disk.cut_log(&mut batch, INSTALL_KEY, b"t");
            }
            // A power cut may have taken the row that was written with the last change.
            add_members(&log.disk, &mut batch, &log.members, applied.0);
            log.disk.write_log(batch, false)?;
            return Ok(log);
        }
        if installing == Some(applied) {
            // The last run ended between the state's replacement and the log's.
            let members = log.members.clone();
            log.restart_behind(applied, members)?;
            return Ok(log);
        }
        Err(Error::Corrupt(format!(
            "the state stands at entry {} of term {}, the log holds {} to {last}",
            applied.0,
            applied.1,
            log.first()
        )))
    }

    /// Takes the members from the log, where there is no state: a member without them cannot lead, and
    /// its log may be the only one that holds all that counts as stored. What was committed since they
    /// were written down is passed by once more, for their changes. Without that entry they may be
    /// outdated, and are left out.
    fn go_without_state(&mut self) -> Result<(), Error> {
        self.hard.commit = self.hard.commit.max(self.cut.0);
        self.passed = self.hard.commit;
        let (members, Some(at)) = members_row(&self.disk)? else { return Ok(()) };
        let (passed, last) = (at.max(self.cut.0), self.last());
        if passed > last {
            let text = format!("the log ends at entry {last}, and {passed} had been committed");
            return Err(Error::Corrupt(text));
        }
        (self.members, self.passed) = (members, passed);
        self.hard.commit = self.hard.commit.max(passed);
        Ok(())
    }

    pub(super) fn first(&self) -> u64 {
        self.cut.0 + 1
    }

    pub(in crate::store) fn last(&self) -> u64 {
        self.cut.0 + self.sizes.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Takes entries over and adds their rows to a batch; those they replace are gone.
    pub(super) fn append(&mut self, batch: &mut Batch, entries: &[Entry]) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        let old_last = self.last();
        if first <= old_last {
            let kept = first.saturating_sub(self.first()) as usize;
            let gone = self.sizes.split_off(kept);
            self.bytes -= gone.into_iter().map(u64::from).sum::<u64>();
            while self.cache.back().is_some_and(|entry| entry.index >= first) {
                let gone = self.cache.pop_back();
                self.cache_bytes -= gone.map_or(0, |entry| entry.data.len());
            }
            self.disk.cut_log(batch, &entry_key(first), &entry_key(old_last + 1));
        }
        for entry in entries {
            let row = encode(entry);
            self.disk.add_log(batch, &entry_key(entry.index), &row);
            self.sizes.push_back(row.len() as u32);
            self.bytes += row.len() as u64;
            self.cache_bytes += entry.data.len();
            self.cache.push_back(entry.clone());
        }
    }

    /// Where the newest entries begin that are no more than so many, nor more than so many bytes.
    pub(super) fn tail(&self, entries: u64, bytes: u64) -> u64 {
        let mut total = 0;
        let within = self.sizes.iter().rev().take(entries as usize).take_while(|size| {
            total += u64::from(**size);
            total <= bytes
        });
        self.last() + 1 - within.count() as u64
    }

    /// Adds the hard state to a batch.
    pub(super) fn add_hard(&self, batch: &mut Batch) {
        self.disk.add_log(batch, HARD_STATE_KEY, &encode(&self.hard));
    }

    /// Lets go of cached entries up to `committed` beyond the cache's bound.
    pub(super) fn trim_cache(&mut self, committed: u64) {
        while self.cache_bytes > CACHE_BYTES_MAX
            && self.cache.front().is_some_and(|entry| entry.index <= committed)
        {
            let gone = self.cache.pop_front();
            self.cache_bytes -= gone.map_or(0, |entry| entry.data.len());
        }
    }

    /// Cuts everything up to and including `index`, which must be flushed with the state.
    pub(super) fn cut(&mut self, index: u64) -> Result<(), Error> {
        if index <= self.cut.0 || index > self.last() {
            return Ok(());
        }
        let term = self.term_at(index)?;
        let mut batch = Batch::default();
        self.disk.cut_log(&mut batch, &entry_key(0), &entry_key(index + 1));
        add_position(&self.disk, &mut batch, CUT_KEY, (index, term));
        self.disk.write_log(batch, false)?;
        for size in self.sizes.drain(..(index - self.cut.0) as usize) {
            self.bytes -= u64::from(size);
        }
        self.cut = (index, term);
        while self.cache.front().is_some_and(|entry| entry.index <= index) {
            let gone = self.cache.pop_front();
            self.cache_bytes -= gone.map_or(0, |entry| entry.data.len());
        }
        Ok(())
    }

    /// Notes that the state is about to become a snapshot's, which the log then does not reach.
    pub(in crate::store) fn announce_install(&self, at: (u64, u64)) -> Result<(), Error> {
        let mut batch = Batch::default();
        add_position(&self.disk, &mut batch, INSTALL_KEY, at);
        self.disk.write_log(batch, true)
    }

    /// Begins again behind a snapshot that has become the state.
    pub(in crate::store) fn restart_behind(
        &mut self,
        (index, term): (u64, u64),
        members: ConfState,
    ) -> Result<(), Error> {
        let mut batch = Batch::default();
        self.disk.cut_log(&mut batch, &entry_key(0), &entry_key(u64::MAX));
        self.disk.cut_log(&mut batch, INSTALL_KEY, b"t");
        add_position(&self.disk, &mut batch, CUT_KEY, (index, term));
        add_members(&self.disk, &mut batch, &members, index);
        self.cut = (index, term);
        self.members = members;
        self.hard.commit = self.hard.commit.max(index);
        if self.hard.term < term {
            (self.hard.term, self.hard.vote) = (term, 0);
        }
        self.sizes.clear();
        self.cache.clear();
        (self.bytes, self.cache_bytes) = (0, 0);
        self.add_hard(&mut batch);
        self.disk.write_log(batch, true)
    }

    /// The next entries behind `index` for the state, committed or not; changes of members in them
    /// are left out.
    pub(in crate::store) fn behind(&self, index: u64) -> Result<Vec<Committed>, Error> {
        let last = self.last().min(index + REPLAY_ENTRIES);
        (index + 1..=last).map(|index| Ok(for_state(self.entry(index)?, None))).collect()
    }

    /// Takes over the members after a change, which entry `at` made.
    pub(super) fn set_members(&mut self, members: ConfState, at: u64) -> Result<(), Error> {
        let mut batch = Batch::default();
        add_members(&self.disk, &mut batch, &members, at);
        self.members = members;
        self.disk.write_log(batch, false)
    }

    fn cached(&self, index: u64) -> Option<&Entry> {
        let first = self.cache.front()?.index;
        self.cache.get(index.checked_sub(first)? as usize)
    }

    fn entry(&self, index: u64) -> Result<Entry, Error> {
        if let Some(entry) = self.cached(index) {
            return Ok(entry.clone());
        }
        let row = self.disk.log_row(&entry_key(index))?;
        decode(&row.ok_or_else(|| Error::Corrupt(format!("log entry {index} is missing")))?)
    }

    fn term_at(&self, index: u64) -> Result<u64, Error> {
        match self.cached(index) {
            _ if index == self.cut.0 => Ok(self.cut.1),
            Some(entry) => Ok(entry.term),
            None => Ok(self.entry(index)?.term),
        }
    }
}

/// What an entry says to the state, with the members after it where it changes them.
pub(super) fn for_state(entry: Entry, members: Option<bytes::Bytes>) -> Committed {
    let normal = entry.get_entry_type() == EntryType::EntryNormal;
    let origin = if normal { Origin::decode(&entry.context) } else { None };
    let data = if normal { entry.data } else { Vec::new() };
    let check = normal && entry.context == CHECK;
    Committed { index: entry.index, term: entry.term, origin, data, members, check }
}

fn unreadable(error: Error) -> ::raft::Error {
    ::raft::Error::Store(StorageError::Other(Box::new(error)))
}

impl Storage for LogStore {
    fn initial_state(&self) -> ::raft::Result<RaftState> {
        Ok(RaftState::new(self.hard.clone(), self.members.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> ::raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(::raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(::raft::Error::Store(StorageError::Unavailable));
        }
        let max_size = max_size.into();
        let mut size = 0;
        let mut entries = Vec::new();
        for index in low..high {
            let entry = self.entry(index).map_err(unreadable)?;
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
        if index < self.cut.0 {
            return Err(::raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last() {
            return Err(::raft::Error::Store(StorageError::Unavailable));
        }
        self.term_at(index).map_err(unreadable)
    }

    fn first_index(&self) -> ::raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> ::raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> ::raft::Result<Snapshot> {
        let needed = request_index.max(self.cut.0).max(self.whole_from);
        // Where the applied state is not there yet, raft-rs asks again.
        let unavailable = ::raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
        self.offers.borrow_mut().offer(to, needed).map_err(unreadable)?.ok_or(unavailable)
    }
}
