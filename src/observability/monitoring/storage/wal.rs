//! The write-ahead log of a frame: one file, which is deleted when the frame has become a block.
//!
//! After the signature come records, each with its length and CRC-32. The first holds the common labels.
//! The log is not synced: it protects against the end of the process, and a power failure may lose its end.
//! Small records reach the file late, through `shared_log`.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use super::encoding::Reader;
use super::frame::Frame;
use super::labels::{Labels, pairs};
use crate::stdx::encoding::varint;

pub(super) const EXTENSION: &str = "wal";
const MAGIC: &[u8] = b"CDMW";
const VERSION: u8 = 1;

pub(super) fn put_file_header(out: &mut Vec<u8>, common: &Labels) {
    out.extend_from_slice(MAGIC);
    out.push(VERSION);
    put_record(out, common.encoded().as_bytes());
}

pub(super) fn put_record(out: &mut Vec<u8>, record: &[u8]) {
    varint::write_bytes(out, record);
    out.extend_from_slice(&crc32fast::hash(record).to_le_bytes());
}

pub(super) fn take_record<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let record = reader.bytes()?;
    (u32::from_le_bytes(reader.array()?) == crc32fast::hash(record)).then_some(record)
}

pub(super) fn write_at(path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(offset == 0).mode(0o600).open(path)?;
    file.write_all_at(bytes, offset)
}

/// The result of reading a log.
pub(super) enum Replay {
    Complete(Frame),
    /// The records before the first damaged one.
    Damaged(Frame),
    /// A newer release wrote the log.
    UnknownVersion,
}

pub(super) fn replay(bytes: &[u8]) -> Replay {
    let mut reader = Reader(bytes.strip_prefix(MAGIC).unwrap_or_default());
    if reader.byte().is_some_and(|version| version > VERSION) {
        return Replay::UnknownVersion;
    }

    let Some(Ok(common)) = take_record(&mut reader).map(std::str::from_utf8) else {
        return Replay::Damaged(Frame::new(Labels::default()));
    };

    let mut frame = Frame::new(pairs(common).collect());
    while !reader.0.is_empty() {
        if take_record(&mut reader).and_then(|record| frame.apply(record)).is_none() {
            return Replay::Damaged(frame);
        }
    }

    Replay::Complete(frame)
}
