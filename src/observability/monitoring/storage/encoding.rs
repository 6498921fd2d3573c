//! Reads the fields of the storage formats, and encodes times.

use crate::stdx::encoding::varint;

/// The unread part of an encoding. Every method returns `None` if the bytes are malformed.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*first)
    }

    #[inline]
    pub(super) fn unsigned(&mut self) -> Option<u64> {
        // Most changes of a time or value have one byte. The general decoder is too large to be inlined.
        match self.0.first()? {
            ..0x80 => self.byte().map(u64::from),
            _ => varint::read(&mut self.0).ok(),
        }
    }

    #[inline]
    pub(super) fn signed(&mut self) -> Option<i64> {
        match self.0.first()? {
            ..0x80 => self.unsigned().map(varint::unzigzag),
            _ => varint::read_signed(&mut self.0).ok(),
        }
    }

    pub(super) fn size(&mut self) -> Option<usize> {
        usize::try_from(self.unsigned()?).ok()
    }

    /// Reads the number of the items that follow, each of which has at least one byte.
    pub(super) fn count(&mut self) -> Option<usize> {
        self.size().filter(|count| *count <= self.0.len())
    }

    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        varint::read_bytes(&mut self.0).ok()
    }

    pub(super) fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }
}

/// Encodes each time as the change of its distance from the previous one.
#[derive(Default)]
pub(super) struct TimeDeltas {
    time: i64,
    delta: i64,
}

impl TimeDeltas {
    pub(super) fn put(&mut self, out: &mut Vec<u8>, time: i64) {
        let delta = time.wrapping_sub(self.time);
        varint::write_signed(out, delta.wrapping_sub(self.delta));
        *self = Self { time, delta };
    }

    pub(super) fn take(&mut self, reader: &mut Reader<'_>) -> Option<i64> {
        self.delta = self.delta.wrapping_add(reader.signed()?);
        self.time = self.time.wrapping_add(self.delta);
        Some(self.time)
    }
}
