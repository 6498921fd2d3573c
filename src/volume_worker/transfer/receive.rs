//! The job `Receive`. No replica changes until the updates of all are durable and known to fit.
//!
//! A path from the sender is never given to the kernel. It is only looked up in the listing of the replica,
//! and hashed for the name of a file in the journal.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};

use jiff::Timestamp;

use super::apply::{Needs, Update};
use super::journal::Journal;
use super::manifest;
use super::piece::{BATCH_PIECES_MAX, Block, Piece};
use super::replica::{self, Replica};
use super::wire::{Fields, Kind, Peer, greeting, invalid, write_record};
use crate::stdx::encoding::varint;
use crate::volume_worker::job::{Comparison, Copied, Destination};
use crate::volume_worker::tree::{At, Entry, Listing, Root, blocks, space, walk};

const VERSIONS_RECORD_BYTES: usize = 64 << 10;

/// Updates the replicas from a `Send` job.
pub(crate) fn receive(
    destinations: &[Destination],
    input: &mut dyn Read,
    output: &mut dyn Write,
) -> io::Result<Copied> {
    let replicas = destinations.iter().map(Replica::create).collect::<io::Result<Vec<_>>>()?;
    let mut peer = Peer::new(input, output);
    let result = update(&replicas, destinations, &mut peer);

    // A first copy may take hours, so it is kept for the next attempt, unless it has filled the disk.
    let may_resume = result.as_ref().is_err_and(|it| it.kind() != ErrorKind::StorageFull);
    let discarded = replicas.iter().try_for_each(|replica| {
        if may_resume && !replica.has_been_complete()? {
            return Ok(());
        }
        replica.discard_unless_committed()
    });
    let copied = result?;
    discarded?;

    let mut answer = Vec::new();
    varint::write(&mut answer, copied.transferred_bytes);
    peer.write(Kind::Stored, &answer)?;
    peer.output.flush()?;
    Ok(copied)
}

fn update(
    replicas: &[Replica],
    destinations: &[Destination],
    peer: &mut Peer<'_>,
) -> io::Result<Copied> {
    let mut receivers = replicas.iter().map(Receiver::new).collect::<io::Result<Vec<_>>>()?;
    for (receiver, destination) in receivers.iter_mut().zip(destinations) {
        if destination.comparison == Comparison::AllData {
            // Without the last run's listing, no file counts as unchanged.
            receiver.stored = None;
        }
    }

    if let Some(time) = answer_offer(&mut receivers, peer)? {
        let copied = Copied { time, transferred_bytes: 0 };
        replica::confirm(replicas, copied)?;
        return Ok(copied);
    }

    let time = receive_files(&mut receivers, peer)?;
    let copied =
        Copied { time, transferred_bytes: receivers.iter().map(|it| it.transferred_bytes).sum() };
    let wanted = replicas.iter().map(|_| manifest::read(peer.input));
    let wanted = wanted.collect::<io::Result<Vec<_>>>()?;

    let mut needs = Needs::default();
    let mut updates = Vec::new();
    for (number, Receiver { data, present, journal, .. }) in receivers.iter().enumerate() {
        let update = Update::plan(data, present, &wanted[number], journal);
        update.rehearse(&mut needs)?;
        journal.sync()?;
        replicas[number].store_listing(&wanted[number])?;
        updates.push(update);
    }

    // The update overwrites the replica in place. All new data is durable in the journal, so after the commit
    // the next job can finish an interrupted update without the sender.
    replica::commit(replicas, copied)?;
    for (update, replica) in updates.iter().zip(replicas) {
        update.apply()?;
        replica.finish()?;
    }
    Ok(copied)
}

/// Returns the offered time if all replicas are up to date. Otherwise, it tells the sender what they have.
fn answer_offer(receivers: &mut [Receiver], peer: &mut Peer<'_>) -> io::Result<Option<Timestamp>> {
    let record = peer.read()?;
    let Some(offer) = record.payload(Kind::Offer)?.strip_prefix(&greeting(receivers.len())[..])
    else {
        let text =
            "the two nodes copy volumes in different ways; run one release of clusterd on both";
        return Err(io::Error::new(ErrorKind::Unsupported, text));
    };

    let mut offer = Fields(offer);
    if !offer.is_empty() {
        let time = offer.time()?;
        if receivers.iter().all(|it| offer.bytes().is_ok_and(|digest| it.holds(digest))) {
            return Ok(Some(time));
        }
    }

    receivers.iter_mut().try_for_each(|receiver| receiver.send_versions(peer))?;
    Ok(None)
}

/// Fills the journals, and returns the point in time.
fn receive_files(receivers: &mut [Receiver], peer: &mut Peer<'_>) -> io::Result<Timestamp> {
    let mut volume: usize = 0;
    loop {
        let receiver = receivers.get_mut(volume).ok_or_else(|| invalid("a volume is unknown"))?;
        let record = peer.read()?;
        if record.is(Kind::Block) {
            receiver.store_block(record.payload(Kind::Block)?)?;
            continue;
        }

        receiver.batch.clear();
        if record.is(Kind::Commit) {
            return record.fields(Kind::Commit)?.time();
        } else if record.is(Kind::Volume) {
            volume = record.fields(Kind::Volume)?.number()?;
        } else {
            receiver.compare(record.fields(Kind::Compare)?, peer)?;
        }
    }
}

/// Fills the journal of one replica.
struct Receiver {
    journal: Journal,
    data: Root,
    /// What the last run left in `data`, until the sender has been told.
    stored: Option<Listing>,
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

impl Receiver {
    fn new(replica: &Replica) -> io::Result<Self> {
        let data = replica.data()?;
        let present = walk(&data, None)?.listing;
        let stored = replica.listing()?;
        let journal = replica.begin_journal()?;
        Ok(Self { journal, data, stored, present, batch: Vec::new(), transferred_bytes: 0 })
    }

    /// Whether the replica is exactly what the listing with this digest describes.
    fn holds(&self, digest: &[u8]) -> bool {
        self.stored.as_ref().is_some_and(|stored| {
            manifest::digest(stored).as_ref() == digest
                && stored.indices() == self.present.indices()
                && !self.intact_entries(stored).contains(&false)
        })
    }

    /// Finds the entries that are still as the last run left them. Someone may have edited the replica.
    fn intact_entries(&self, stored: &Listing) -> Vec<bool> {
        let pairs = stored.entries().iter().zip(stored.counterparts(&self.present));
        pairs
            .map(|(entry, at)| at.is_some_and(|at| is_intact(entry, &self.present[at as usize])))
            .collect()
    }

    fn send_versions(&mut self, peer: &mut Peer<'_>) -> io::Result<()> {
        let stored = self.stored.take().unwrap_or_default();
        let intact = self.intact_entries(&stored);

        let mut versions = Vec::new();
        for index in stored.indices().filter(|&index| intact[index] && stored[index].owns_data()) {
            versions.extend_from_slice(&manifest::file_version(&stored, index).to_be_bytes());
        }

        for part in versions.chunks(VERSIONS_RECORD_BYTES) {
            peer.write(Kind::Versions, part)?;
        }
        peer.write(Kind::Versions, &[])
    }

    fn compare(&mut self, mut request: Fields<'_>, peer: &mut Peer<'_>) -> io::Result<()> {
        let mut presence = Vec::new();
        while !request.is_empty() {
            if self.batch.len() == BATCH_PIECES_MAX {
                return Err(invalid("a batch is too large"));
            }

            let incoming = self.open(Piece::decode(&mut request)?)?;
            presence.push(u8::from(incoming.piece.has_data(&incoming.file)?));
            self.batch.push(incoming);
        }
        peer.write(Kind::Presence, &presence)?;

        for (incoming, _) in self.batch.iter().zip(presence).filter(|(_, present)| *present != 0) {
            // The sender needs the answers so far to get on with its own hashes.
            peer.output.flush()?;
            peer.write(Kind::Hashes, &incoming.piece.hash(&incoming.file)?)?;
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
