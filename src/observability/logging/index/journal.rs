//! The journal, which saves the entries that do not fill a block yet, together with the read positions.
//!
//! A commit appends one frame, so entries and positions are saved together or not at all. A block counts
//! as stored only once a frame starts after it. Appends are not synced: what a power failure loses is read
//! from the containers again.
//!
//! A checkpoint shortens the journal without a wait for the disk. Appends continue in `journal.next`, whose
//! first frame holds the whole state. It replaces `journal` once it and the blocks before it are synced.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::block::{Block, Extent};
use super::encoding::{Decoder, ignore_missing, put_frame};
use crate::stdx::encoding::varint;
use crate::stdx::os::files;

const FILE_NAME: &str = "journal";
const NEXT_FILE_NAME: &str = "journal.next";
/// The start of the file. The digit is the format version.
const MAGIC: &[u8; 4] = b"CLJ1";
/// The growth at which a checkpoint is due.
const GROWTH_BYTES: u64 = 2 * 1024 * 1024;

/// How far each source has been read, in a form that only the source knows.
pub(super) type Positions = BTreeMap<String, String>;

/// Whether the blocks up to a sequence number have reached the disk.
type IsStored<'a> = &'a dyn Fn(u64) -> bool;

pub(super) struct Journal {
    directory: PathBuf,
    /// The file that gets the frames. `None` until a valid journal exists.
    file: Option<File>,
    bytes: u64,
    /// The size after the last checkpoint.
    initial_bytes: u64,
    /// The sequence number at which the file starts.
    first_sequence: u64,
    /// The first sequence number and the size of the former file, until a checkpoint has replaced it.
    former: Option<(u64, u64)>,
}

/// The valid frames of a file.
struct Replayed {
    first_sequence: u64,
    bytes: u64,
    state: (Block, Positions),
}

impl Replayed {
    fn read(path: &Path, is_stored: IsStored<'_>) -> Option<Self> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "failed to read a log journal");
                return None;
            }
        };
        let mut input = Decoder(bytes.strip_prefix(MAGIC)?);

        let mut state = None;
        let mut first_sequence = None;
        let mut valid_bytes = 0;
        while let Ok(true) = input.frame().and_then(|frame| replay(frame, &mut state, is_stored)) {
            first_sequence = first_sequence.or(state.as_ref().map(|(head, _)| head.first_sequence));
            valid_bytes = (bytes.len() - input.0.len()) as u64;
        }
        Some(Self { first_sequence: first_sequence?, bytes: valid_bytes, state: state? })
    }
}

impl Journal {
    /// Returns the journal and what it holds, if anything.
    pub(super) fn open(
        directory: &Path,
        is_stored: IsStored<'_>,
    ) -> io::Result<(Self, Option<(Block, Positions)>)> {
        let mut journal = Self {
            directory: directory.to_owned(),
            file: None,
            bytes: 0,
            initial_bytes: 0,
            first_sequence: 0,
            former: None,
        };

        let mut path = directory.join(FILE_NAME);
        let next_path = directory.join(NEXT_FILE_NAME);
        let Some(mut found) = Replayed::read(&path, is_stored) else {
            journal.discard()?;
            return Ok((journal, None));
        };

        match Replayed::read(&next_path, is_stored) {
            Some(next) if next.first_sequence == found.state.0.first_sequence => {
                journal.former = Some((found.first_sequence, found.bytes));
                path = next_path;
                found = next;
            }
            _ => journal.discard()?,
        }

        let file = File::options().write(true).open(path)?;
        file.set_len(found.bytes)?;
        journal.file = Some(file);
        journal.bytes = found.bytes;
        journal.first_sequence = found.first_sequence;
        Ok((journal, Some(found.state)))
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.bytes + self.former.map_or(0, |(_, bytes)| bytes)
    }

    pub(super) fn is_long(&self) -> bool {
        self.bytes > 2 * self.initial_bytes + GROWTH_BYTES
    }

    /// Whether a recovery could need blocks before `sequence`.
    pub(super) fn depends_on_blocks_before(&self, sequence: u64) -> bool {
        self.file.is_some()
            && self.former.map_or(self.first_sequence, |(first, _)| first) < sequence
    }

    /// Saves the part of `head` after `saved`, and the positions that have changed. An empty position is
    /// removed. Returns false if there is no file yet, which [`Self::create`] writes.
    pub(super) fn append<'a>(
        &mut self,
        head: &Block,
        saved: Extent,
        positions: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> io::Result<bool> {
        let Some(file) = &self.file else { return Ok(false) };
        let mut frame = Vec::new();
        put_frame(&mut frame, &encode(head, saved, positions));

        file.write_all_at(&frame, self.bytes)?;
        self.bytes += frame.len() as u64;
        Ok(true)
    }

    /// Durably writes the first journal. The blocks before `head` must have been synced.
    pub(super) fn create(&mut self, head: &Block, positions: &Positions) -> io::Result<()> {
        let path = self.directory.join(FILE_NAME);
        let bytes = encode_file(head, positions);
        files::replace(&path, &bytes)?;
        self.continue_in(File::options().write(true).open(&path)?, head, &bytes);
        Ok(())
    }

    fn continue_in(&mut self, file: File, head: &Block, content: &[u8]) {
        self.file = Some(file);
        self.first_sequence = head.first_sequence;
        self.bytes = content.len() as u64;
        self.initial_bytes = content.len() as u64;
    }

    /// Whether a checkpoint has started and not finished.
    pub(super) fn is_in_checkpoint(&self) -> bool {
        self.former.is_some()
    }

    /// Continues in a new file. Everything in `head` and `positions` must have been appended.
    pub(super) fn start_checkpoint(
        &mut self,
        head: &Block,
        positions: &Positions,
    ) -> io::Result<()> {
        let path = self.directory.join(NEXT_FILE_NAME);
        let bytes = encode_file(head, positions);
        let file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        file.write_all_at(&bytes, 0)?;

        self.former = Some((self.first_sequence, self.bytes));
        self.continue_in(file, head, &bytes);
        Ok(())
    }

    /// Records that [`sync_checkpoint`] has succeeded.
    pub(super) fn finish_checkpoint(&mut self) {
        self.former = None;
    }

    /// Makes the next commit create the journal again.
    pub(super) fn discard(&mut self) -> io::Result<()> {
        self.file = None;
        self.former = None;
        ignore_missing(fs::remove_file(self.directory.join(NEXT_FILE_NAME)))
    }
}

/// Durably replaces the journal with the file of a checkpoint. The blocks before it must have been synced.
pub(super) fn sync_checkpoint(directory: &Path) -> io::Result<()> {
    let next = directory.join(NEXT_FILE_NAME);
    let renamed = File::open(&next)
        .and_then(|file| file.sync_data())
        .and_then(|()| fs::rename(&next, directory.join(FILE_NAME)));
    // An earlier attempt may have failed after the rename.
    ignore_missing(renamed)?;
    File::open(directory)?.sync_all()
}

fn encode_file(head: &Block, positions: &Positions) -> Vec<u8> {
    let positions = positions.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let mut bytes = MAGIC.to_vec();
    put_frame(&mut bytes, &encode(head, Extent::default(), positions));
    bytes
}

fn encode<'a>(
    head: &Block,
    saved: Extent,
    positions: impl Iterator<Item = (&'a str, &'a str)>,
) -> Vec<u8> {
    let mut out = Vec::new();
    varint::write(&mut out, head.first_sequence);
    varint::write_bytes(&mut out, &head.encode_rows(saved));
    varint::write_bytes(&mut out, &head.messages.as_bytes()[saved.message_bytes..]);

    for (key, value) in positions {
        varint::write_bytes(&mut out, key.as_bytes());
        varint::write_bytes(&mut out, value.as_bytes());
    }
    out
}

/// Applies a frame. Returns false if it follows a block that never reached the disk.
fn replay(
    frame: &[u8],
    state: &mut Option<(Block, Positions)>,
    is_stored: IsStored<'_>,
) -> io::Result<bool> {
    let mut input = Decoder(frame);
    let first_sequence = input.number()?;

    let (head, positions) =
        state.get_or_insert_with(|| (Block::starting_at(first_sequence), Positions::new()));
    if first_sequence != head.first_sequence {
        if !is_stored(first_sequence) {
            return Ok(false);
        }
        *head = Block::starting_at(first_sequence);
    }

    head.decode_rows(input.bytes()?)?;
    head.messages.push_str(input.text()?);

    while !input.0.is_empty() {
        match (input.text()?, input.text()?) {
            (key, "") => positions.remove(key),
            (key, value) => positions.insert(key.to_owned(), value.to_owned()),
        };
    }
    Ok(true)
}
