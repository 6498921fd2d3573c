//! The journal, which saves the entries that do not fill a block yet, together with the read positions.
//!
//! A commit appends one frame, so entries and positions are saved together or not at all. A block counts
//! as stored only once a frame starts after it. Appends are not synced: what a power failure loses is read
//! from the containers again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::block::{Block, Extent};
use super::encoding::{Decoder, put_bytes, put_frame, put_number};
use crate::stdx::files;

const FILE_NAME: &str = "journal";
/// The start of the file. The digit is the format version.
const MAGIC: &[u8; 4] = b"CLJ1";

/// How far each source has been read, in a form that only the source knows.
pub(super) type Positions = BTreeMap<String, String>;

pub(super) struct Journal {
    path: PathBuf,
    /// `None` until a valid journal exists.
    file: Option<File>,
    pub bytes: u64,
    /// The size after the last rewrite.
    pub initial_bytes: u64,
}

impl Journal {
    /// Returns the journal and what it holds, if anything. The stored blocks end at `stored_end`.
    pub(super) fn open(directory: &Path, stored_end: u64) -> (Self, Option<(Block, Positions)>) {
        let path = directory.join(FILE_NAME);
        let bytes = fs::read(&path).unwrap_or_default();
        let mut input = Decoder(bytes.strip_prefix(MAGIC).unwrap_or_default());
        let (mut state, mut valid_bytes) = (None, 0);
        while let Ok(true) = input.frame().and_then(|frame| replay(frame, &mut state, stored_end)) {
            valid_bytes = (bytes.len() - input.0.len()) as u64;
        }
        let file = state.as_ref().and_then(|_| File::options().write(true).open(&path).ok());
        let file = file.filter(|file| file.set_len(valid_bytes).is_ok());
        (Self { path, file, bytes: valid_bytes, initial_bytes: 0 }, state)
    }

    /// Saves the part of `head` after `saved`, and the positions that have changed. An empty position is
    /// removed. Returns false if there is no file yet, which [`Self::rewrite`] creates.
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

    /// Durably replaces the journal with one frame. The blocks before `head` must have been synced.
    pub(super) fn rewrite(&mut self, head: &Block, positions: &Positions) -> io::Result<()> {
        let positions = positions.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let mut bytes = MAGIC.to_vec();
        put_frame(&mut bytes, &encode(head, Extent::default(), positions));
        self.discard();
        files::replace(&self.path, &bytes)?;
        self.file = Some(File::options().write(true).open(&self.path)?);
        (self.bytes, self.initial_bytes) = (bytes.len() as u64, bytes.len() as u64);
        Ok(())
    }

    /// Makes the next commit rewrite the file.
    pub(super) fn discard(&mut self) {
        self.file = None;
    }
}

fn encode<'a>(
    head: &Block,
    saved: Extent,
    positions: impl Iterator<Item = (&'a str, &'a str)>,
) -> Vec<u8> {
    let mut out = Vec::new();
    put_number(&mut out, head.first_sequence);
    put_bytes(&mut out, &head.encode_rows(saved));
    put_bytes(&mut out, &head.messages.as_bytes()[saved.message_bytes..]);
    for (key, value) in positions {
        put_bytes(&mut out, key.as_bytes());
        put_bytes(&mut out, value.as_bytes());
    }
    out
}

/// Applies a frame. Returns false if it follows a block that never reached the disk.
fn replay(
    frame: &[u8],
    state: &mut Option<(Block, Positions)>,
    stored_end: u64,
) -> io::Result<bool> {
    let mut input = Decoder(frame);
    let first_sequence = input.number()?;
    let (head, positions) =
        state.get_or_insert_with(|| (Block::starting_at(first_sequence), Positions::new()));
    if first_sequence != head.first_sequence {
        if first_sequence > stored_end {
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
