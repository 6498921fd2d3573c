//! Splits JSON text into its members and items without parsing or copying them.
//!
//! It is for text that is known to be valid, such as stored objects. Invalid text gives arbitrary parts,
//! but never a panic.

/// Beyond this length, a vectorized search for a string's end is worth its call.
const SHORT_STRING_BYTES: usize = 32;

/// Returns the length of the string that starts `text`, with its quotes.
pub(super) fn string_length(text: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);

    // The lowest set bit is in the first byte of `word` that equals `byte`.
    let find = |word: u64, byte: u8| {
        let difference = word ^ (ONES * u64::from(byte));
        difference.wrapping_sub(ONES) & !difference & (ONES << 7)
    };

    let mut at = 1;
    loop {
        while let Some(chunk) = text.get(at..)?.first_chunk() {
            let word = u64::from_le_bytes(*chunk);
            let found = find(word, b'"') | find(word, b'\\');
            at += found.trailing_zeros() as usize / 8;
            if found != 0 {
                break;
            }
            if at > SHORT_STRING_BYTES {
                at += memchr::memchr2(b'"', b'\\', &text[at..])?;
                break;
            }
        }

        match *text.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

fn is_separator(byte: u8) -> bool {
    matches!(byte, b',' | b':') || byte.is_ascii_whitespace()
}

/// The remaining text of an object or array. It yields keys and values alike.
struct Values<'a> {
    rest: &'a [u8],
    /// The deepest nesting of the values so far.
    deepest: usize,
}

impl<'a> Values<'a> {
    fn after(bracket: &[u8], text: &'a [u8]) -> Self {
        Self { rest: text.trim_ascii_start().strip_prefix(bracket).unwrap_or_default(), deepest: 0 }
    }

    /// Returns the length of the object or array that starts `text`.
    fn container_length(&mut self, text: &[u8]) -> Option<usize> {
        let mut at = 0;
        let mut depth = 0_usize;
        loop {
            match *text.get(at)? {
                b'"' => at += string_length(&text[at..])? - 1,
                b'{' | b'[' => {
                    depth += 1;
                    self.deepest = self.deepest.max(depth);
                }
                b'}' | b']' if depth == 1 => return Some(at + 1),
                b'}' | b']' => depth -= 1,
                _ => {}
            }
            at += 1;
        }
    }
}

impl<'a> Iterator for Values<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let text = &self.rest[self.rest.iter().position(|byte| !is_separator(*byte))?..];
        let length = match text[0] {
            b'}' | b']' => return None,
            b'"' => string_length(text)?,
            b'{' | b'[' => self.container_length(text)?,
            _ => text.iter().position(|byte| matches!(byte, b'}' | b']') || is_separator(*byte))?,
        };
        let value;
        (value, self.rest) = text.split_at(length);
        Some(value)
    }
}

/// An iterator over the key, without its quotes, and the text of each member of an object.
pub(crate) struct Members<'a>(Values<'a>);

impl<'a> Members<'a> {
    /// Returns the text after the last member that was read.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.0.rest
    }

    /// Returns the nesting depth of the object, as far as it has been read. `{}` has 1.
    pub(crate) fn depth(&self) -> usize {
        self.0.deepest + 1
    }
}

impl<'a> Iterator for Members<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let key = self.0.next()?.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
        Some((key, self.0.next()?))
    }
}

/// Iterates over the members of an object. Keys are not unescaped. Other values have no members.
pub(crate) fn members(object: &[u8]) -> Members<'_> {
    Members(Values::after(b"{", object))
}

/// Iterates over the text of each item of an array. Other values have no items.
pub(crate) fn items(array: &[u8]) -> impl Iterator<Item = &[u8]> {
    Values::after(b"[", array)
}

/// Iterates over the text of each of several objects that follow each other.
pub(crate) fn sequence(objects: &[u8]) -> impl Iterator<Item = &[u8]> {
    Values { rest: objects, deepest: 0 }
}

/// Returns the text of an object's member, unless it is missing or null.
pub(crate) fn member<'a>(object: &'a [u8], key: &str) -> Option<&'a [u8]> {
    let (_, value) = members(object).find(|(name, _)| *name == key.as_bytes())?;
    (value != b"null").then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn parse(text: &[u8]) -> Value {
        serde_json::from_slice(text).unwrap()
    }

    #[test]
    fn strings_end_at_the_first_unescaped_quote() {
        for (before, after) in (0..60).flat_map(|before| (0..20).map(move |after| (before, after)))
        {
            for special in ["", "\"", "\\", "\\\"", "é#]"] {
                let string =
                    json!(["!".repeat(before), special.into(), "#".repeat(after)].concat());
                let text = format!("{string},\"and more\"");
                assert_eq!(string_length(text.as_bytes()), Some(string.to_string().len()));
            }
        }
    }

    #[test]
    fn the_parts_equal_those_of_the_parsed_value() {
        let value = json!({"a": "}\",\\", "b": [1, {"c": ["]"]}, null, "", -2.5e3], "d": {}, "e": null,
            "f": true});
        for text in [value.to_string(), format!(" {value:#}")] {
            let text = text.as_bytes();
            let name = |key: &[u8]| String::from_utf8(key.to_vec()).unwrap();
            let found: Value = members(text).map(|(key, raw)| (name(key), parse(raw))).collect();
            assert_eq!(found, value);
            assert_eq!(items(member(text, "b").unwrap()).map(parse).collect::<Value>(), value["b"]);
            assert_eq!((member(text, "c"), member(text, "e")), (None, None));
            assert_eq!((items(text).count(), members(b"[1]").count()), (0, 0));
            let mut all = members(text);
            assert_eq!((all.by_ref().count(), all.depth()), (5, 4));
            for end in 0..text.len() {
                assert!(members(&text[..end]).count() <= 5);
            }
        }
    }
}
