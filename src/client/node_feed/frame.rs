//! A frame of a feed: a header and zstd-compressed records.
//!
//! The header has, in big-endian order, the compressed length (4 bytes), the length of the records (4),
//! the revision (8) and the kind (1).

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};

const HEADER_BYTES: usize = 17;
/// The size of the records at which a master starts another frame.
pub(crate) const RECORDS_BYTES_TARGET: usize = 256 * 1024;
/// The largest frame that a node accepts, compressed or not.
const FRAME_BYTES_MAX: usize = 32 * 1024 * 1024;
const COMPRESSION_LEVEL: i32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The changes up to the revision. The first ones may be known to the node already.
    Changes = 0,
    /// Some of the objects at the revision.
    Initial = 1,
    /// All objects at the revision have been sent.
    InitialEnd = 2,
    /// The master no longer has the changes that the node needs.
    Expired = 3,
}

pub(crate) struct Frame {
    pub(crate) kind: Kind,
    pub(crate) revision: u64,
    pub(crate) records: Vec<u8>,
}

pub(super) fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

pub(crate) fn encode(kind: Kind, revision: u64, records: &[u8]) -> io::Result<Bytes> {
    let payload = match records.is_empty() {
        true => Vec::new(),
        false => zstd::bulk::compress(records, COMPRESSION_LEVEL)?,
    };

    let mut frame = Vec::with_capacity(HEADER_BYTES + payload.len());
    for length in [payload.len(), records.len()] {
        frame.put_u32(u32::try_from(length).map_err(io::Error::other)?);
    }
    frame.put_u64(revision);
    frame.put_u8(kind as u8);
    frame.extend_from_slice(&payload);
    Ok(frame.into())
}

/// Removes the first frame from `buffer`, if it is complete.
pub(crate) fn decode(buffer: &mut BytesMut) -> io::Result<Option<Frame>> {
    let Some(mut header) = buffer.get(..HEADER_BYTES) else { return Ok(None) };
    let compressed = header.get_u32() as usize;
    let length = header.get_u32() as usize;
    let revision = header.get_u64();
    let kind = match header.get_u8() {
        0 => Kind::Changes,
        1 => Kind::Initial,
        2 => Kind::InitialEnd,
        3 => Kind::Expired,
        _ => return Err(malformed("unknown kind of frame")),
    };

    if compressed.max(length) > FRAME_BYTES_MAX {
        return Err(malformed("a frame exceeds the size limit"));
    }
    let Some(payload) = buffer.get(HEADER_BYTES..HEADER_BYTES + compressed) else {
        return Ok(None);
    };

    let records = match payload.is_empty() {
        true => Vec::new(),
        false => zstd::bulk::decompress(payload, length)?,
    };
    buffer.advance(HEADER_BYTES + compressed);
    Ok(Some(Frame { kind, revision, records }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_decoded_once_it_is_complete() {
        let (encoded, mut buffer) = (encode(Kind::Initial, 7, b"abc").unwrap(), BytesMut::new());
        for byte in encoded.iter() {
            assert!(decode(&mut buffer).unwrap().is_none());
            buffer.put_u8(*byte);
        }
        let frame = decode(&mut buffer).unwrap().unwrap();
        assert_eq!((frame.kind, frame.revision), (Kind::Initial, 7));
        assert!(frame.records == b"abc" && buffer.is_empty());
        assert!(decode(&mut BytesMut::from(&br#"{"type":"ADDED","object":{}}"#[..])).is_err());
    }
}
