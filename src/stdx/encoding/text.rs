//! Reads text in the encodings that editors and shells on Windows write: UTF-8 with a byte order mark,
//! and UTF-16 with or without one. Also finds the name that a user misspelled.

use std::borrow::Cow;
use std::io::{self, Read as _};
use std::path::Path;

/// Maximum size of a text file. It keeps a wrong path, such as a device, from filling the memory.
const TEXT_BYTES_MAX: u64 = 256 << 20;

/// Converts text to UTF-8 and strips its byte order mark. Invalid UTF-16 is returned unchanged.
///
/// As in YAML, UTF-16 without a byte order mark is recognized by its first character, which must be ASCII.
pub(crate) fn to_utf8(bytes: &[u8]) -> Cow<'_, [u8]> {
    let (unit, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => return rest.into(),
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        [1..=0x7f, 0, ..] => (u16::from_le_bytes, bytes),
        [0, 1..=0x7f, ..] => (u16::from_be_bytes, bytes),
        _ => return bytes.into(),
    };
    let (pairs, odd) = rest.as_chunks::<2>();
    match char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>() {
        Ok(text) if odd.is_empty() && !text.contains('\0') => text.into_bytes().into(),
        _ => bytes.into(),
    }
}

/// Reads the whole input as text in UTF-8 or UTF-16. Line endings are not changed.
pub(crate) fn read_utf8_or_utf16(input: impl io::Read) -> io::Result<String> {
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    let mut bytes = Vec::new();
    input.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(invalid(format!("the text is larger than {} MiB", TEXT_BYTES_MAX >> 20)));
    }
    String::from_utf8(to_utf8(&bytes).into_owned()).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        invalid(format!("line {line} is neither UTF-8 nor UTF-16: save the file as UTF-8"))
    })
}

/// Reads a text file that a user supplied, in UTF-8 or UTF-16. Line endings are not changed.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_utf8_or_utf16(std::fs::File::open(path)?)
}

/// Names a cause of an error in YAML that is hard to see, after a colon, or returns nothing. The parser may
/// stop a line after the cause.
pub(crate) fn syntax_hint(text: &str, error_line: Option<usize>) -> &'static str {
    let line = error_line.unwrap_or(1);
    let mut near = text.lines().take(line).skip(line.saturating_sub(2));
    near.find_map(pasting_hint).unwrap_or_default()
}

/// Like [`pasting_hint`], for a key. A line that is indented with non-breaking spaces is valid YAML, and has
/// them in its key.
pub(crate) fn key_hint(key: &str) -> Option<&'static str> {
    if key.starts_with('\u{a0}') { pasting_hint(key) } else { None }
}

/// Names what a line has kept from the web page or chat from which it was copied, after a colon.
pub(crate) fn pasting_hint(line: &str) -> Option<&'static str> {
    if line.chars().take_while(|letter| letter.is_whitespace()).any(|letter| letter == '\t') {
        Some(": indent with spaces, not tabs")
    } else if line.contains('\u{a0}') {
        Some(": replace the non-breaking spaces (U+00A0) with spaces")
    } else {
        line.starts_with("```").then_some(": remove the Markdown fence")
    }
}

/// Returns the name that `key` most likely misspells, if any is close.
pub(crate) fn closest_name<'a>(key: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let letters = |text: &str| -> Vec<char> {
        text.to_lowercase().chars().filter(|letter| letter.is_alphanumeric()).collect()
    };
    let key = letters(key);
    let distances = names.map(|name| (edit_distance(&key, &letters(name)), name));
    distances
        .filter(|(distance, _)| *distance <= (key.len() / 2).min(2))
        .min()
        .map(|(_, name)| name)
}

/// Returns the Levenshtein distance.
fn edit_distance(left: &[char], right: &[char]) -> usize {
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (index, letter) in left.iter().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], index + 1);
        for (column, other) in right.iter().enumerate() {
            let replaced = diagonal + usize::from(letter != other);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[right.len()]
}

/// Returns the character that a JSON escape at the start of `text` stands for, and the escape's length.
pub(crate) fn decode_json_escape(text: &str) -> Option<(char, usize)> {
    let unit = |at: usize| u16::from_str_radix(text.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
    let character = match text.strip_prefix('\\')?.bytes().next()? {
        b'n' => '\n',
        b't' => '\t',
        b'r' => '\r',
        byte @ (b'"' | b'\\' | b'/') => byte.into(),
        b'u' => {
            let character = char::decode_utf16([unit(0)?, unit(6).unwrap_or(0)]).next()?.ok()?;
            return Some((character, 6 * character.len_utf16()));
        }
        _ => return None,
    };
    Some((character, 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_encodings_give_the_same_text() {
        for bytes in [
            &b"a\xc3\xa9"[..],
            b"\xef\xbb\xbfa\xc3\xa9",
            b"\xff\xfea\0\xe9\0",
            b"\xfe\xff\0a\0\xe9",
            b"a\0\xe9\0",
            b"\0a\0\xe9",
        ] {
            assert_eq!(read_utf8_or_utf16(bytes).unwrap(), "aé");
        }
        assert!(read_utf8_or_utf16(&b"\xff\xfea"[..]).is_err());
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        let error = read_utf8_or_utf16(&b"a: b\nc: caf\xe9\n"[..]).unwrap_err().to_string();
        assert!(error.contains("line 2") && error.contains("UTF-8"), "{error}");
        assert!(read_utf8_or_utf16(&b"\xff\xfe\0\0a\0\0\0"[..]).is_err(), "UTF-32");
    }
}
