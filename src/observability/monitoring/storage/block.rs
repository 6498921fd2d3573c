//! A block: a finished frame on disk. It is immutable and needs no other data to be read.
//!
//! A header of fixed size is followed by an index and by two zstd pages for each stripe, one with its
//! labels and one with its rows. The header, the index and each page have a CRC-32.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use zstd::bulk::{Compressor, Decompressor};

use super::encoding::{Reader, TimeDeltas};
use super::frame::{Frame, FrameHeader, LabelReader, NameFilter, TimeRange};
use super::labels::pairs;
use crate::stdx::encoding::varint;

/// The magic number and the format version.
const SIGNATURE: [u8; 5] = *b"CDMB\x01";
const HEADER_BYTES: usize = SIGNATURE.len() + 2 * 8 + 4 * 4;
/// How much is read with a header. It includes the index of a block of up to about 3,000 series.
const FIRST_READ_BYTES: usize = 2048;
const COMPRESSION_LEVEL: i32 = 3;
const PAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How much is read at a time in the search for the block that follows a damaged one.
const SEARCH_BYTES: usize = 64 * 1024;

pub(super) fn encode(frame: &Frame) -> io::Result<Vec<u8>> {
    let mut index = Vec::new();
    let mut pages = Vec::new();
    varint::write_bytes(&mut index, frame.header.common.encoded().as_bytes());
    index.push(frame.header.has_overrides.into());
    varint::write(&mut index, frame.header.row_times.len() as u64);
    let mut times = TimeDeltas::default();
    frame.header.row_times.iter().for_each(|time| times.put(&mut index, *time));

    varint::write(&mut index, frame.stripes.len() as u64);
    let mut compressor = Compressor::new(COMPRESSION_LEVEL)?;
    let mut reader = LabelReader::default();
    for stripe in &frame.stripes {
        let labels = reader.read(stripe);
        varint::write(&mut index, stripe.first_row as u64);
        index.extend_from_slice(&stripe.names.0.to_le_bytes());
        for plain in [labels.as_bytes(), stripe.rows.as_slice()] {
            let page = compressor.compress(plain)?;
            varint::write(&mut index, page.len() as u64);
            varint::write(&mut index, plain.len() as u64);
            index.extend_from_slice(&crc32fast::hash(&page).to_le_bytes());
            pages.extend_from_slice(&page);
        }
    }

    let mut block = Vec::with_capacity(HEADER_BYTES + index.len() + pages.len());
    block.extend_from_slice(&SIGNATURE);
    block.extend([frame.range.min, frame.range.max].into_iter().flat_map(i64::to_le_bytes));
    let numbers = [index.len() as u32, pages.len() as u32, crc32fast::hash(&index)];
    block.extend(numbers.into_iter().flat_map(u32::to_le_bytes));
    let header_checksum = crc32fast::hash(&block);
    block.extend_from_slice(&header_checksum.to_le_bytes());

    block.append(&mut index);
    block.append(&mut pages);
    Ok(block)
}

/// Why a part of a block could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    /// The file's content is wrong, for good.
    #[error("is damaged")]
    Damaged,
    /// The disk or the system failed. The data may be intact.
    #[error("cannot be read: {0}")]
    Io(io::Error),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // The file is shorter than its blocks say.
            io::ErrorKind::UnexpectedEof => Self::Damaged,
            _ => Self::Io(error),
        }
    }
}

/// The fixed part of a block.
pub(super) struct BlockHeader {
    pub(super) range: TimeRange,
    /// The position of the next block.
    pub(super) end: u64,
    index_position: u64,
    index_length: usize,
    index_checksum: u32,
    /// The start of the block, which usually saves a system call for the index.
    first_bytes: Vec<u8>,
}

pub(super) struct BlockIndex {
    pub(super) header: FrameHeader,
    pub(super) stripes: Vec<StoredStripe>,
}

pub(super) struct StoredStripe {
    pub(super) first_row: usize,
    pub(super) names: NameFilter,
    pub(super) labels: Page,
    pub(super) rows: Page,
}

pub(super) struct Page {
    position: u64,
    length: usize,
    pub(super) plain_length: usize,
    pub(super) checksum: u32,
}

impl BlockHeader {
    pub(super) fn read(file: &File, position: u64) -> Result<Self, ReadError> {
        let mut bytes = vec![0; FIRST_READ_BYTES];
        let length = file.read_at(&mut bytes, position)?;

        // After a short read, the next one tells the end of the file from an I/O error.
        bytes.truncate(length.max(HEADER_BYTES));
        file.read_exact_at(&mut bytes[length..], position + length as u64)?;
        Self::parse(bytes, position).ok_or(ReadError::Damaged)
    }

    fn parse(first_bytes: Vec<u8>, position: u64) -> Option<Self> {
        let (fields, checksum) = first_bytes.get(..HEADER_BYTES)?.split_last_chunk::<4>()?;
        if crc32fast::hash(fields) != u32::from_le_bytes(*checksum) {
            return None;
        }

        let mut reader = Reader(fields.strip_prefix(&SIGNATURE)?);
        let [min, max] = [reader.array()?, reader.array()?].map(i64::from_le_bytes);
        let [index_length, pages_length, index_checksum] =
            [reader.array()?, reader.array()?, reader.array()?].map(u32::from_le_bytes);

        let index_position = position + HEADER_BYTES as u64;
        Some(Self {
            range: TimeRange { min, max },
            end: index_position + u64::from(index_length) + u64::from(pages_length),
            index_position,
            index_length: index_length as usize,
            index_checksum,
            first_bytes,
        })
    }

    /// Returns `None` if `excludes` holds for the encoded labels that all series have. Most blocks belong to
    /// other targets than a query's, and parsing an index takes longer than reading it.
    pub(super) fn read_index_unless(
        &self,
        file: &File,
        excludes: impl FnOnce(&str) -> bool,
    ) -> Result<Option<BlockIndex>, ReadError> {
        let bytes = self.index_bytes(file)?;

        let mut reader = Reader(&bytes);
        let common = reader.text().ok_or(ReadError::Damaged)?;
        let has_overrides = reader.byte().ok_or(ReadError::Damaged)? != 0;
        if !has_overrides && excludes(common) {
            return Ok(None);
        }

        self.parse_index(&bytes).map(Some).ok_or(ReadError::Damaged)
    }

    fn index_bytes(&self, file: &File) -> Result<Cow<'_, [u8]>, ReadError> {
        match self.first_bytes[HEADER_BYTES..].get(..self.index_length) {
            Some(bytes) if crc32fast::hash(bytes) == self.index_checksum => Ok(bytes.into()),
            Some(_) => Err(ReadError::Damaged),
            None => read_checked(file, self.index_position, self.index_length, self.index_checksum)
                .map(Cow::Owned),
        }
    }

    fn parse_index(&self, bytes: &[u8]) -> Option<BlockIndex> {
        let mut reader = Reader(bytes);
        let common = pairs(reader.text()?).collect();
        let has_overrides = reader.byte()? != 0;

        let mut times = TimeDeltas::default();
        let row_times =
            (0..reader.count()?).map(|_| times.take(&mut reader)).collect::<Option<_>>()?;

        let mut position = self.index_position + self.index_length as u64;
        let mut stripes = Vec::new();
        for _ in 0..reader.count()? {
            stripes.push(StoredStripe {
                first_row: reader.size()?,
                names: NameFilter(u128::from_le_bytes(reader.array()?)),
                labels: Page::take(&mut reader, &mut position)?,
                rows: Page::take(&mut reader, &mut position)?,
            });
        }

        Some(BlockIndex { header: FrameHeader { common, has_overrides, row_times }, stripes })
    }
}

impl Page {
    fn take(reader: &mut Reader<'_>, position: &mut u64) -> Option<Self> {
        let length = reader.size().filter(|length| *length <= PAGE_BYTES_MAX)?;
        let plain_length = reader.size().filter(|length| *length <= PAGE_BYTES_MAX)?;
        let checksum = u32::from_le_bytes(reader.array()?);
        let page = Self { position: *position, length, plain_length, checksum };
        *position += length as u64;
        Some(page)
    }

    pub(super) fn read(
        &self,
        file: &File,
        decompressor: &mut Decompressor<'_>,
    ) -> Result<Vec<u8>, ReadError> {
        let bytes = read_checked(file, self.position, self.length, self.checksum)?;
        decompressor.decompress(&bytes, self.plain_length).map_err(|_| ReadError::Damaged)
    }
}

fn read_checked(
    file: &File,
    position: u64,
    length: usize,
    checksum: u32,
) -> Result<Vec<u8>, ReadError> {
    if length > PAGE_BYTES_MAX {
        return Err(ReadError::Damaged);
    }

    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, position)?;
    if crc32fast::hash(&bytes) == checksum { Ok(bytes) } else { Err(ReadError::Damaged) }
}

/// Returns the position of the first block signature after `position`.
pub(super) fn find_next(file: &File, mut position: u64) -> io::Result<Option<u64>> {
    let mut bytes = vec![0; SEARCH_BYTES];
    position += 1;
    loop {
        let length = file.read_at(&mut bytes, position)?;
        if length < HEADER_BYTES {
            return Ok(None);
        }
        if let Some(found) = memchr::memmem::find(&bytes[..length], &SIGNATURE) {
            return Ok(Some(position + found as u64));
        }
        position += (length - SIGNATURE.len()) as u64;
    }
}
