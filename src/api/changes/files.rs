//! The history's files, encrypted like the store and readable only by its owner.
//!
//! A segment is named `AUTHOR-ID.v1`, after a hash of its author and its format. It holds a salt and then
//! frames: a little-endian `u32` length and sealed JSON records, with the frame's offset as the nonce.
//! Nothing is appended after a failure or a restart. So only the last frame can be torn, no nonce
//! repeats, and the two processes of a reload never share a file.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;

use jiff::{SignedDuration, Timestamp};
use sha2::{Digest, Sha256};

use super::queue::{Batch, Record};
use crate::stdx::budget::{KIB, MIB};
use crate::stdx::clock::Clock;
use crate::stdx::crypto::aead::{self, Key, SALT_BYTES, Salt, Secret, TAG_BYTES};
use crate::stdx::ids;
use crate::stdx::os::files;
use crate::stdx::sort::StableSort;

pub(super) const RETENTION: SignedDuration = SignedDuration::from_hours(7 * 24);
const TOTAL_BYTES_MAX: usize = 64 * MIB;
const AUTHOR_BYTES_MAX: usize = 8 * MIB;
const SEGMENT_BYTES: usize = 256 * KIB;
/// The time that one segment covers. A segment expires as a whole, so a change stays on the disk for up to
/// this much longer.
const SEGMENT_SPAN: SignedDuration = SignedDuration::from_hours(24);
/// The disk space that the smallest file takes. Counting it limits the number of files.
const BLOCK_BYTES: usize = 4 * KIB;
const FORMAT: &str = "v1";
const KEY_FILE: &str = "key";
const PURPOSE: &str = "clusterd change history";

pub(super) struct Segment {
    pub path: PathBuf,
    /// When the file was last written. None of its records is newer.
    pub modified: Timestamp,
    author_hash: String,
    bytes: usize,
}

/// The segment to which this process appends an author's records.
struct OpenSegment {
    path: PathBuf,
    salt: Salt,
    created: Timestamp,
    bytes: usize,
}

pub(super) struct Files {
    pub directory: PathBuf,
    open: HashMap<String, OpenSegment>,
}

impl Files {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, open: HashMap::new() }
    }

    fn secret(&self) -> io::Result<Secret> {
        let bytes = fs::read(self.directory.join(KEY_FILE))?;
        Secret::try_from(bytes)
            .map_err(|_| io::Error::other("its key is damaged: remove the directory"))
    }

    fn create_key_if_missing(&mut self) -> io::Result<()> {
        let path = self.directory.join(KEY_FILE);
        if !path.try_exists()? {
            self.open.clear();
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            files::replace(&path, &aead::random::<{ aead::SECRET_BYTES }>())?;
        }
        Ok(())
    }

    /// Appends a frame, and returns whether it began a new segment.
    pub(super) fn append(&mut self, batch: &Batch, now: Timestamp) -> io::Result<bool> {
        self.create_key_if_missing()?;

        let open = self.open.remove(&batch.author).filter(|open| open.has_room(now));
        let is_new = open.is_none();
        let mut segment = open.unwrap_or_else(|| {
            let hash = format!("{:x}", Sha256::digest(&batch.author));
            let path = self.directory.join(format!("{hash:.32}-{}.{FORMAT}", ids::uid()));
            OpenSegment { path, salt: aead::random(), created: now, bytes: 0 }
        });

        let mut bytes = if is_new { segment.salt.to_vec() } else { Vec::new() };
        let offset = segment.bytes + bytes.len();
        bytes.extend(((batch.records.len() + TAG_BYTES) as u32).to_le_bytes());
        let key = Key::derive(&self.secret()?, &segment.salt, PURPOSE);
        key.seal(offset as u64, &[], &batch.records, &mut bytes);

        let mut file =
            OpenOptions::new().append(true).create_new(is_new).mode(0o600).open(&segment.path)?;
        if let Err(error) = file.write_all(&bytes) {
            // On a full disk, each attempt would leave another empty file.
            if is_new {
                fs::remove_file(&segment.path)?;
            }
            return Err(error);
        }
        file.set_modified(now.into())?;

        segment.bytes += bytes.len();
        self.open.insert(batch.author.clone(), segment);
        Ok(is_new)
    }

    /// Returns the segments of all formats, oldest first.
    pub(super) fn segments(&self) -> io::Result<Vec<Segment>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut segments = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some((hash, _)) = name.split_once('-').filter(|_| name.contains(".v")) else {
                continue;
            };

            let metadata = entry.metadata()?;
            segments.push(Segment {
                path: entry.path(),
                modified: Timestamp::try_from(metadata.modified()?).unwrap_or_default(),
                author_hash: hash.to_owned(),
                bytes: (metadata.len() as usize).max(BLOCK_BYTES),
            });
        }

        segments.sort_stable_by_key(|segment| segment.modified);
        Ok(segments)
    }

    /// Passes the encoded records of each frame to `each`. Returns `None` if the segment could not be read to
    /// its end.
    pub(super) fn read(&self, segment: &Segment, each: &mut dyn FnMut(&[u8])) -> Option<()> {
        segment.path.extension().filter(|format| *format == FORMAT)?;
        let bytes = fs::read(&segment.path).ok()?;
        let (salt, mut rest) = bytes.split_first_chunk::<SALT_BYTES>()?;
        let key = Key::derive(&self.secret().ok()?, salt, PURPOSE);

        while !rest.is_empty() {
            let offset = bytes.len() - rest.len();
            let (length, frames) = rest.split_first_chunk::<4>()?;
            let (sealed, later) = frames.split_at_checked(u32::from_le_bytes(*length) as usize)?;

            each(&key.open(offset as u64, &[], sealed)?);
            rest = later;
        }
        Some(())
    }

    /// Removes expired segments. Then, until the limits hold, removes the oldest segment of the author who
    /// uses the most space, and passes its records to `evicted`.
    pub(super) fn prune(
        &mut self,
        clock: &dyn Clock,
        evicted: &mut dyn FnMut(Record),
    ) -> io::Result<()> {
        let now = clock.now();
        let mut by_author: HashMap<String, Vec<Segment>> = HashMap::new();
        for segment in self.segments()? {
            if now.duration_since(segment.modified) > RETENTION && clock.is_settled() {
                fs::remove_file(&segment.path)?;
            } else {
                by_author.entry(segment.author_hash.clone()).or_default().push(segment);
            }
        }

        let mut total: usize = by_author.values().map(|segments| size(segments)).sum();
        while let Some(largest) = by_author.values_mut().max_by_key(|segments| size(segments))
            && (total > TOTAL_BYTES_MAX || size(largest) > AUTHOR_BYTES_MAX)
        {
            let oldest = largest.remove(0);
            self.read(&oldest, &mut |records| Record::decode_all(records).for_each(&mut *evicted));
            fs::remove_file(&oldest.path)?;
            total -= oldest.bytes;
        }

        self.open.retain(|_, open| open.has_room(now));
        Ok(())
    }
}

impl OpenSegment {
    fn has_room(&self, now: Timestamp) -> bool {
        self.bytes < SEGMENT_BYTES
            && now.duration_since(self.created).abs() < SEGMENT_SPAN
            && fs::metadata(&self.path).is_ok_and(|file| file.len() == self.bytes as u64)
    }
}

fn size(segments: &[Segment]) -> usize {
    segments.iter().map(|segment| segment.bytes).sum()
}
