//! The netlink wire format: a message builder and an attribute parser.
//!
//! A message is built in one buffer. The length of a nested attribute is only known at its end and is
//! patched in place, so no intermediate tree is needed.

use crate::stdx::build_info::IS_DEVELOPMENT;

/// Size of `struct nlmsghdr` in bytes.
pub const HEADER: usize = 16;
/// `NLA_F_NESTED`: the attribute contains other attributes.
const NESTED: u16 = 0x8000;
/// `NLA_TYPE_MASK`: the attribute type without its flag bits.
const KIND_MASK: u16 = 0x3fff;

/// A netlink message builder.
#[derive(Clone, Debug)]
pub struct Message {
    bytes: Vec<u8>,
}

impl Message {
    /// Starts a message with a type, `NLM_F_` flags and the family-specific header.
    pub fn new(kind: u16, flags: u16, fixed: &[u8]) -> Self {
        let mut bytes = vec![0; HEADER];
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes[6..8].copy_from_slice(&flags.to_ne_bytes());
        let mut message = Self { bytes };
        message.raw(fixed);
        message
    }

    /// Appends bytes, padded to a multiple of four.
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(bytes);
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
        self
    }

    /// Appends an attribute.
    pub fn attr(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        let length = (value.len() + 4) as u16;
        self.bytes.extend_from_slice(&length.to_ne_bytes());
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        self.raw(value)
    }

    /// Appends a big-endian `u32` attribute.
    pub(crate) fn be32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.attr(kind, &value.to_be_bytes())
    }

    /// Appends a NUL-terminated string attribute.
    pub fn text(&mut self, kind: u16, value: &str) -> &mut Self {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.attr(kind, &bytes)
    }

    /// Appends a nested attribute whose contents the `fill` callback writes. An attribute is limited to
    /// 64 KiB, so callers must split long lists across messages.
    pub fn nest(&mut self, kind: u16, fill: impl FnOnce(&mut Self)) -> &mut Self {
        let start = self.bytes.len();
        self.attr(kind | NESTED, &[]);
        fill(self);

        let length = self.bytes.len() - start;
        if IS_DEVELOPMENT {
            assert!(length <= usize::from(u16::MAX), "attribute exceeds 64 KiB");
        }
        self.bytes[start..start + 2].copy_from_slice(&(length as u16).to_ne_bytes());
        self
    }

    /// Adds `NLM_F_` flags.
    pub fn flag(&mut self, flags: u16) -> &mut Self {
        let combined = u16::from_ne_bytes([self.bytes[6], self.bytes[7]]) | flags;
        self.bytes[6..8].copy_from_slice(&combined.to_ne_bytes());
        self
    }

    /// Returns the current length of the message in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Sets the length and sequence number, and returns the encoded message.
    pub fn finish(mut self, sequence: u32) -> Vec<u8> {
        let length = self.bytes.len() as u32;
        self.bytes[0..4].copy_from_slice(&length.to_ne_bytes());
        self.bytes[8..12].copy_from_slice(&sequence.to_ne_bytes());
        self.bytes
    }
}

/// A parsed netlink attribute.
#[derive(Clone, Copy, Debug)]
pub struct Attr<'a> {
    /// The attribute type, without flag bits.
    pub kind: u16,
    /// The payload, without padding.
    pub value: &'a [u8],
}

impl<'a> Attr<'a> {
    /// Iterates over the nested attributes.
    pub fn attrs(&self) -> impl Iterator<Item = Attr<'a>> + use<'a> {
        attrs(self.value)
    }

    /// Returns the payload as a string without the trailing NUL, or "" if it is not UTF-8.
    pub fn text(&self) -> &'a str {
        let bytes = self.value.strip_suffix(&[0]).unwrap_or(self.value);
        std::str::from_utf8(bytes).unwrap_or("")
    }

    /// Returns the payload as a big-endian `u32`, or 0 if it is too short.
    pub(crate) fn be32(&self) -> u32 {
        self.value.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }
}

/// Iterates over the attributes in `bytes`. Stops at the first malformed one.
pub fn attrs(mut bytes: &[u8]) -> impl Iterator<Item = Attr<'_>> {
    std::iter::from_fn(move || {
        let length = usize::from(read_native_u16(bytes, 0));
        if length < 4 || length > bytes.len() {
            return None;
        }

        let attr = Attr { kind: read_native_u16(bytes, 2) & KIND_MASK, value: &bytes[4..length] };
        bytes = &bytes[length.next_multiple_of(4).min(bytes.len())..];
        Some(attr)
    })
}

/// A received netlink message.
#[derive(Clone, Copy, Debug)]
pub struct Received<'a> {
    /// The message type.
    pub kind: u16,
    /// The `NLM_F_` flags.
    pub flags: u16,
    /// The sequence number of the corresponding request.
    pub sequence: u32,
    /// The port ID of the socket whose request caused this message.
    pub port: u32,
    /// The bytes after the header.
    pub payload: &'a [u8],
}

/// Iterates over the messages in `bytes`. Stops at the first malformed one.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Received<'_>> {
    std::iter::from_fn(move || {
        let length = read_native_u32(bytes, 0) as usize;
        if length < HEADER || length > bytes.len() {
            return None;
        }

        let message = Received {
            kind: read_native_u16(bytes, 4),
            flags: read_native_u16(bytes, 6),
            sequence: read_native_u32(bytes, 8),
            port: read_native_u32(bytes, 12),
            payload: &bytes[HEADER..length],
        };
        bytes = &bytes[length.next_multiple_of(4).min(bytes.len())..];
        Some(message)
    })
}

/// Reads a native-endian `u16` at `offset`. Returns 0 if it is out of bounds.
pub fn read_native_u16(bytes: &[u8], offset: usize) -> u16 {
    let part = bytes.get(offset..).and_then(|rest| rest.first_chunk());
    part.map_or(0, |bytes| u16::from_ne_bytes(*bytes))
}

/// Reads a native-endian `u32` at `offset`. Returns 0 if it is out of bounds.
pub fn read_native_u32(bytes: &[u8], offset: usize) -> u32 {
    let part = bytes.get(offset..).and_then(|rest| rest.first_chunk());
    part.map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_round_trips() {
        let mut message = Message::new(7, 1, &[2, 0, 0, 0]);
        message.text(1, "eth0").nest(2, |inner| {
            inner.be32(3, 80).attr(4, &[9]);
        });
        let bytes = message.finish(5);
        let read: Vec<_> = messages(&bytes).collect();
        assert_eq!((read.len(), read[0].kind, read[0].sequence), (1, 7, 5));
        let found: Vec<_> = attrs(&read[0].payload[4..]).collect();
        assert_eq!((found[0].kind, found[0].text()), (1, "eth0"));
        let inner: Vec<_> = found[1].attrs().collect();
        assert_eq!((inner[0].be32(), inner[1].value), (80, &[9][..]));
    }

    #[test]
    fn parsing_stops_at_an_invalid_length() {
        assert_eq!(attrs(&[3, 0, 1, 0]).count(), 0);
        assert_eq!(attrs(&[200, 0, 1, 0]).count(), 0);
        assert_eq!(messages(&[1, 2, 3]).count(), 0);
    }
}
