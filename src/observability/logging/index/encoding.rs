//! The frames and the decoder of the stored formats, which consist of varints and byte strings.

use std::io;

use crate::stdx::encoding::varint;

/// The error for stored data that fails its checksum or cannot be decoded.
pub(super) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the data is damaged")
}

/// Treats the error for a file that does not exist as success.
pub(super) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Reads values from the bytes that remain.
pub(super) struct Decoder<'a>(pub &'a [u8]);

impl<'a> Decoder<'a> {
    pub(super) fn number(&mut self) -> io::Result<u64> {
        varint::read(&mut self.0).map_err(|_| damaged())
    }

    pub(super) fn signed(&mut self) -> io::Result<i64> {
        self.number().map(varint::unzigzag)
    }

    pub(super) fn bytes(&mut self) -> io::Result<&'a [u8]> {
        let length = self.number()? as usize;
        self.take(length)
    }

    pub(super) fn text(&mut self) -> io::Result<&'a str> {
        std::str::from_utf8(self.bytes()?).map_err(|_| damaged())
    }

    pub(super) fn take(&mut self, length: usize) -> io::Result<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or_else(damaged)?;
        self.0 = rest;
        Ok(taken)
    }

    pub(super) fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| damaged())
    }
}

/// Appends `payload` after its length and checksum.
pub(super) fn put_frame(out: &mut Vec<u8>, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&crc32fast::hash(payload).to_le_bytes());
    out.extend_from_slice(payload);
}

impl<'a> Decoder<'a> {
    /// Reads what [`put_frame`] wrote. An empty frame is refused, because zeros would pass as one.
    pub(super) fn frame(&mut self) -> io::Result<&'a [u8]> {
        let length = u32::from_le_bytes(self.array()?);
        let checksum = u32::from_le_bytes(self.array()?);
        let payload = self.take(length as usize)?;
        if length > 0 && crc32fast::hash(payload) == checksum {
            Ok(payload)
        } else {
            Err(damaged())
        }
    }
}
