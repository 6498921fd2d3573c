//! Decodes users' text by its byte order mark, or else as UTF-8. Also quotes words for a shell, and finds
//! the name that a user misspelled.

use std::borrow::Cow;
use std::io::{self, Read as _};
use std::path::Path;

/// Maximum size of a text file. It keeps a wrong path, such as a device, from filling the memory.
const TEXT_BYTES_MAX: u64 = 256 << 20;

/// A text has bytes that its encoding forbids, or a NUL, as UTF-16 without a byte order mark has.
#[derive(Debug, thiserror::Error)]
#[error("line {line} is neither UTF-8 nor UTF-16 with a byte order mark: save the file as UTF-8")]
pub(crate) struct InvalidText {
    line: usize,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and strips the mark. Line endings are not changed.
pub(crate) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, InvalidText> {
    let (text, _encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    match text.find(if is_malformed { char::REPLACEMENT_CHARACTER } else { '\0' }) {
        Some(at) => Err(InvalidText { line: text[..at].split('\n').count() }),
        None => Ok(text),
    }
}

/// Like [`decode`], but puts U+FFFD in place of invalid bytes. It is for a list of users or certificates, in
/// which a bad comment must not disable the entries. The caller must refuse an entry with that character.
pub(crate) fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Reads the whole input as text in UTF-8 or UTF-16. Line endings are not changed.
pub(crate) fn read_utf8_or_utf16(input: impl io::Read) -> io::Result<String> {
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    let mut bytes = Vec::new();
    input.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(invalid(format!("the text is larger than {} MiB", TEXT_BYTES_MAX >> 20)));
    }
    decode(&bytes).map(Cow::into_owned).map_err(|error| invalid(error.to_string()))
}

/// Reads a text file that a user supplied, in UTF-8 or UTF-16. Line endings are not changed.
pub(crate) fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_utf8_or_utf16(std::fs::File::open(path)?)
}

/// Quotes `text` for a shell if necessary. Drops its control characters, on which a terminal would act.
pub(crate) fn shell_word(text: &str) -> String {
    // Quoting fails only for a NUL, which is a control character.
    shlex::try_quote(&text.replace(char::is_control, "")).unwrap_or_default().into_owned()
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
    let letters = |text: &str| -> String {
        text.to_lowercase().chars().filter(|letter| letter.is_alphanumeric()).collect()
    };
    let key = letters(key);
    let distances = names.map(|name| (strsim::levenshtein(&key, &letters(name)), name));
    distances
        .filter(|(distance, _)| *distance <= (key.chars().count() / 2).min(2))
        .min()
        .map(|(_, name)| name)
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

    #[test]
    fn utf16_without_a_byte_order_mark_is_refused() {
        for bytes in [&b"a\0b\0"[..], b"\0a\0b", b"a\0\xe9\0"] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains("line 1") && error.contains("byte order mark"), "{error}");
        }
        assert_eq!(decode("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }

    #[test]
    fn a_quoted_word_is_one_argument_without_control_characters() {
        assert_eq!(shell_word("pod/web-1.a:v_2"), "pod/web-1.a:v_2");
        assert_eq!(shell_word(""), "''");
        assert_eq!(shell_word("a $(b)\n\0\x1b\u{9b}"), "'a $(b)'");
        assert_eq!(shell_word("a'$(b)"), r#""a'"'$(b)'"#);
    }
}
