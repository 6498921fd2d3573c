//! Normalizes text and splits it into index terms. The index and the queries must agree on both.
//!
//! A word is a run of letters and digits. Scripts without spaces, such as Chinese, are split into single
//! characters and overlapping pairs. A term is a 26-bit hash of a word, so that the index stays small when
//! every line has a unique ID. Matches are verified against the text, so a collision costs only time.

use crate::observability::logging::entry::Level;
use crate::stdx::encoding::text::decode_json_escape;

const ESCAPE: char = '\u{1b}';
const HASH_START: u64 = 0xcbf2_9ce4_8422_2325;

/// [`is_word_character`] for the bytes that are ASCII, as a table, because indexing tests every byte.
const IS_ASCII_WORD: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0_u8;
    while byte < 128 {
        table[byte as usize] = byte.is_ascii_alphanumeric();
        byte += 1;
    }
    table
};

/// A hash of a word or field, below 2^26. The hash function is part of the stored format.
pub(crate) type Term = u32;

fn add_to_hash(hash: u64, code: u32) -> u64 {
    (hash ^ u64::from(code)).wrapping_mul(0x0100_0000_01b3)
}

fn finish_hash(hash: u64) -> Term {
    ((hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 38) as Term
}

/// Returns the term that marks a block with a stream that has this field.
pub(crate) fn field_term(name: &str, value: &str) -> Term {
    let text = name.chars().chain(['=']).chain(value.chars()).flat_map(char::to_lowercase);
    finish_hash(text.fold(HASH_START, |hash, one| add_to_hash(hash, one.into())))
}

/// Returns the term that marks a block with an entry of this level.
pub(crate) fn level_term(level: Level) -> Term {
    field_term("level", level.name().unwrap_or_default())
}

/// Whether a character is from Thai, Lao, Khmer, Japanese, Chinese or Korean.
fn is_unspaced(character: char) -> bool {
    matches!(
        u32::from(character),
        0x0e00..=0x0eff
            | 0x1780..=0x17ff
            | 0x3040..=0x30ff
            | 0x3400..=0x9fff
            | 0xac00..=0xd7af
            | 0xf900..=0xfaff
            | 0x2_0000..=0x3_ffff
    )
}

/// Whether a character can be part of a word.
pub(super) fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric()
        || (!character.is_ascii() && !is_unspaced(character) && character.is_alphanumeric())
}

/// Calls `emit` with each term of normalized text.
pub(crate) fn for_each_term(text: &str, mut emit: impl FnMut(Term)) {
    let bytes = text.as_bytes();
    let mut at = 0;
    let mut previous_unspaced = None;
    while at < bytes.len() {
        let start = at;
        let mut hash = HASH_START;
        let separator = loop {
            while let Some(byte) = bytes.get(at).filter(|byte| IS_ASCII_WORD[usize::from(**byte)]) {
                hash = add_to_hash(hash, (*byte).into());
                at += 1;
            }
            if bytes.get(at).is_none_or(u8::is_ascii) {
                break ' ';
            }
            let character = text[at..].chars().next().unwrap_or_default();
            if !is_word_character(character) {
                break character;
            }
            hash = add_to_hash(hash, character.into());
            at += character.len_utf8();
        };

        let previous = previous_unspaced.take().filter(|_| at == start);
        if at > start {
            emit(finish_hash(hash));
        }

        at += separator.len_utf8();
        if !separator.is_ascii() && is_unspaced(separator) {
            let single = add_to_hash(HASH_START, separator.into());
            emit(finish_hash(single));
            if let Some(previous) = previous {
                emit(finish_hash(add_to_hash(previous, separator.into())));
            }
            previous_unspaced = Some(single);
        }
    }
}

/// Returns text in lower case. Unlike `str::to_lowercase`, it maps each character without its context.
pub(super) fn lower_case(text: &str) -> String {
    text.chars().flat_map(char::to_lowercase).collect()
}

/// Replaces `out` with the searchable form of a message: in lower case, without terminal colours, and with
/// the escapes of JSON decoded, because many libraries write Chinese as `\u4e2d`.
pub(crate) fn normalize(message: &str, out: &mut String) {
    out.clear();
    let is_json = message.ends_with('}');
    let is_special = |byte: u8| byte >= 0x80 || byte == ESCAPE as u8 || (is_json && byte == b'\\');
    // Without an early exit, the compiler vectorizes the check.
    let is_plain = !message.bytes().fold(false, |found, byte| found | is_special(byte));

    let mut rest = message;
    while let Some(at) = if is_plain { None } else { rest.bytes().position(is_special) } {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let first = rest.chars().next().unwrap_or_default();
        let (character, length) = decode_json_escape(rest).unwrap_or((first, first.len_utf8()));
        rest = &rest[length..];
        match character {
            ESCAPE => rest = skip_colour(rest),
            _ if is_unspaced(character) => out.push(character),
            _ => out.extend(character.to_lowercase()),
        }
    }

    out.push_str(rest);
    out.make_ascii_lowercase();
}

/// Skips what follows the escape character in a sequence such as `ESC[1;31m`.
fn skip_colour(text: &str) -> &str {
    let Some(parameters) = text.strip_prefix('[') else { return text };
    let end = parameters.trim_start_matches(|one: char| one.is_ascii_digit() || one == ';');
    end.strip_prefix(|one: char| one.is_ascii_alphabetic()).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_colours_and_json_escapes_are_normalized() {
        for (message, expected) in [
            ("GET /Straße ÄÖ", "get /straße äö"),
            ("\u{1b}[1;31mERROR\u{1b}[0m x", "error x"),
            (
                r#"{"m":"\u6570\u636E\nA \ud83d\ude00 \ud83d \q"}"#,
                "{\"m\":\"数据\na 😀 \\ud83d \\q\"}",
            ),
            (r"C:\new", r"c:\new"),
        ] {
            let mut normalized = String::new();
            normalize(message, &mut normalized);
            assert_eq!(normalized, expected);
        }
    }

    /// Stored indexes would no longer find their words if a term changed.
    #[test]
    fn terms_are_stable() {
        let mut terms = Vec::new();
        for_each_term("db_1数据", |term| terms.push(term));
        terms.push(field_term("Pod", "Web"));
        assert_eq!(terms, [40093594, 64176556, 24176908, 28718907, 61768547, 36048291]);
    }
}
