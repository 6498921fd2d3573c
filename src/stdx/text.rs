//! Reads text that was saved with a byte order mark, as editors and shells on Windows do.

use std::borrow::Cow;
use std::io;

/// Converts text to UTF-8 and strips its byte order mark. Invalid UTF-16 is returned unchanged.
pub(crate) fn to_utf8(bytes: &[u8]) -> Cow<'_, [u8]> {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => return rest.into(),
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return bytes.into(),
    };
    let (pairs, odd) = bytes[2..].as_chunks::<2>();
    match char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>() {
        Ok(text) if odd.is_empty() => text.into_bytes().into(),
        _ => bytes.into(),
    }
}

/// Reads the whole input as text in UTF-8, or in UTF-16 with a byte order mark.
pub(crate) fn read_utf8_or_utf16(mut input: impl io::Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    io::read_to_string(&*to_utf8(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_encodings_give_the_same_text() {
        for bytes in [&b"a\xc3\xa9"[..], b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0"] {
            assert_eq!(read_utf8_or_utf16(bytes).unwrap(), "aé");
        }
        assert_eq!(read_utf8_or_utf16(&b"\xfe\xff\0a\0\xe9"[..]).unwrap(), "aé");
        assert!(read_utf8_or_utf16(&b"\xff\xfea"[..]).is_err());
    }
}
