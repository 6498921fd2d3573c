//! The job `Receive`.
//!
//! A path from the sender is never given to the kernel. It is only looked up in the listing of the replica,
//! and hashed for the name of a file in the journal.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use jiff::Timestamp;

use super::apply::Update;
use super::journal::Journal;
use super::manifest;
use super::piece::{BATCH_PIECES_MAX, Block, Piece};
use super::replica::Replica;
use super::wire::{Fields, Kind, PROTOCOL_VERSION, Peer, invalid, write_record};
use crate::stdx::varint;
use crate::volume_data::job::Copied;
use crate::volume_data::tree::{At, Entry, Listing, Root, blocks, space, walk};

const VERSIONS_RECORD_BYTES: usize = 64 << 10;

/// Updates `directory/data` from a `Send` job.
pub(crate) fn receive(
    directory: &Path,
    input: &mut dyn Read,
    output: &mut dyn Write,
) -> io::Result<Copied> {
    let replica = Replica::create(directory)?;
    let is_first = !replica.has_been_complete()?;
    let data = replica.data()?;
    let present = walk(&data, None)?.listing;

    let mut receiver = Receiver {
        peer: Peer::new(input, output),
        journal: replica.begin_journal()?,
        data,
        present,
        batch: Vec::new(),
        transferred_bytes: 0,
    };
    let result = receiver.run(&replica);

    // A first copy may take hours, so it is kept for the next attempt, unless it has filled the disk.
    let may_resume =
        is_first && result.as_ref().is_err_and(|it| it.kind() != ErrorKind::StorageFull);
    let discarded = if may_resume { Ok(()) } else { replica.discard_unless_committed() };
    let copied = result?;
    discarded?;

    let mut answer = Vec::new();
    varint::write(&mut answer, copied.transferred_bytes);
    receiver.peer.write(Kind::Stored, &answer)?;
    receiver.peer.output.flush()?;
    Ok(copied)
}

struct Receiver<'a> {
    peer: Peer<'a>,
    journal: Journal,
    data: Root,
    /// What is in `data`.
    present: Listing,
    batch: Vec<Incoming>,
    transferred_bytes: u64,
}

struct Incoming {
    piece: Piece,
    file: File,
    /// Whether `file` is a new one in the journal. Otherwise it belongs to the earlier copy, and must not
    /// change.
    is_new: bool,
    patch: Option<File>,
}

impl Receiver<'_> {
    fn run(&mut self, replica: &Replica) -> io::Result<Copied> {
        if let Some(time) = self.answer_offer(replica.listing()?)? {
            let copied = Copied { time, transferred_bytes: 0 };
            replica.confirm(copied)?;
            return Ok(copied);
        }

        let time = self.receive_files()?;
        let wanted = manifest::read(self.peer.input)?;
        let copied = Copied { time, transferred_bytes: self.transferred_bytes };

        let update = Update::plan(&self.data, &self.present, &wanted, &self.journal);
        update.rehearse()?;
        self.journal.sync()?;
        replica.commit(&wanted, copied)?;

        update.apply()?;
        replica.finish()?;
        Ok(copied)
    }

    /// Returns the offered time if the replica is up to date. Otherwise, it tells the sender what it has.
    fn answer_offer(&mut self, stored: Option<Listing>) -> io::Result<Option<Timestamp>> {
        let record = self.peer.read()?;
        let mut offer = record.fields(Kind::Offer)?;
        if offer.number::<u64>()? != PROTOCOL_VERSION {
            let text =
                "the two nodes copy volumes in different ways; run one release of clusterd on both";
            return Err(io::Error::new(ErrorKind::Unsupported, text));
        }

        if let Some(stored) = stored {
            let intact = self.intact_entries(&stored);
            let is_intact = !intact.contains(&false) && stored.indices() == self.present.indices();

            if is_intact && !offer.is_empty() {
                let time = offer.time()?;
                if offer.bytes()? == manifest::digest(&stored).as_ref() {
                    return Ok(Some(time));
                }
            }
            self.send_versions(&stored, &intact)?;
        }

        self.peer.write(Kind::Versions, &[])?;
        Ok(None)
    }

    /// Finds the entries that are still as the last run left them. Someone may have edited the replica.
    fn intact_entries(&self, stored: &Listing) -> Vec<bool> {
        let pairs = stored.entries().iter().zip(stored.counterparts(&self.present));
        pairs
            .map(|(entry, at)| at.is_some_and(|at| is_intact(entry, &self.present[at as usize])))
            .collect()
    }

    fn send_versions(&mut self, stored: &Listing, intact: &[bool]) -> io::Result<()> {
        let mut versions = Vec::new();
        for index in stored.indices().filter(|&index| intact[index] && stored[index].owns_data()) {
            versions.extend_from_slice(&manifest::file_version(stored, index).to_be_bytes());
        }

        versions
            .chunks(VERSIONS_RECORD_BYTES)
            .try_for_each(|part| self.peer.write(Kind::Versions, part))
    }

    /// Fills the journal, and returns the point in time.
    fn receive_files(&mut self) -> io::Result<Timestamp> {
        loop {
            let record = self.peer.read()?;
            if record.is(Kind::Block) {
                self.store_block(record.payload(Kind::Block)?)?;
                continue;
            }

            self.batch.clear();
            if record.is(Kind::Commit) {
                return record.fields(Kind::Commit)?.time();
            }
            self.compare(record.fields(Kind::Compare)?)?;
        }
    }

    fn compare(&mut self, mut request: Fields<'_>) -> io::Result<()> {
        let mut presence = Vec::new();
        while !request.is_empty() {
            if self.batch.len() == BATCH_PIECES_MAX {
                return Err(invalid("a batch is too large"));
            }

            let incoming = self.open(Piece::decode(&mut request)?)?;
            presence.push(u8::from(incoming.piece.has_data(&incoming.file)?));
            self.batch.push(incoming);
        }
        self.peer.write(Kind::Presence, &presence)?;

        for (incoming, _) in self.batch.iter().zip(presence).filter(|(_, present)| *present != 0) {
            // The sender needs the answers so far to get on with its own hashes.
            self.peer.output.flush()?;
            self.peer.write(Kind::Hashes, &incoming.piece.hash(&incoming.file)?)?;
        }
        Ok(())
    }

    fn open(&mut self, piece: Piece) -> io::Result<Incoming> {
        // Only the first of several hard links is patched, since the others may have become separate files.
        let earlier = self.present.find(&piece.path).filter(|&it| self.present[it].owns_data());
        let Some(index) = earlier else {
            let file = self.journal.open_new_file(&piece).at("store", &piece.path)?;
            return Ok(Incoming { piece, file, is_new: true, patch: None });
        };

        // A file that changed after the live pass comes again, and is again compared with the earlier copy.
        let path = self.present.path(index);
        if piece.start == 0 {
            self.journal.remove_patch(&path)?;
        }

        let file = self.data.open_file(&path, self.present[index].stamp.inode)?;
        let file = file.ok_or(ErrorKind::NotFound).at("open the earlier copy of", &path)?;
        Ok(Incoming { piece, file, is_new: false, patch: None })
    }

    fn store_block(&mut self, encoded: &[u8]) -> io::Result<()> {
        let block = Block::decode(Fields(encoded))?;
        let length = block.data.len() as u64;
        let incoming = self.batch.get_mut(block.piece);
        let incoming = incoming.filter(|it| block.offset.saturating_add(length) <= it.piece.end());
        let incoming = incoming.ok_or_else(|| invalid("a block is outside its file"))?;

        let path = &incoming.piece.path;
        space::require(&self.data, length, 0).at("store", path)?;
        self.transferred_bytes += encoded.len() as u64;

        if incoming.is_new {
            return blocks::write(&incoming.file, block.offset, block.data).at("store", path);
        }

        let patch = match &mut incoming.patch {
            Some(patch) => patch,
            none => none.insert(self.journal.open_patch(path).at("store", path)?),
        };
        write_record(patch, Kind::Block, encoded).at("store", path)
    }
}

fn is_intact(stored: &Entry, present: &Entry) -> bool {
    stored.metadata == present.metadata && stored.owns_data() == present.owns_data()
}
