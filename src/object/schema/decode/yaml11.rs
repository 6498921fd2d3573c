//! Respells the scalars that kubectl's YAML 1.1 reads differently from the YAML 1.2 of our parser.
//!
//! The parser does not say whether a string had quotes, so `yes` and `"yes"` cannot be told apart after it
//! has run. The text is therefore changed first, and each token stays on its line.

use super::{scalars, yaml_guard};

const KNOWN_TAGS: [&str; 7] = ["!!str", "!!int", "!!float", "!!bool", "!!null", "!!map", "!!seq"];

/// A tag that the parser would drop, such as the unquoted password `!Passw0rd`.
#[derive(Debug, thiserror::Error)]
#[error(
    "the value at line {line} begins with !, which YAML reads as a tag: put the value in quotes"
)]
pub(super) struct UnknownTag {
    line: usize,
}

/// Returns a text that has the meaning in YAML 1.2 that `text` has for kubectl.
pub(super) fn to_yaml12(text: &[u8]) -> Result<Vec<u8>, UnknownTag> {
    let mut respelled = Vec::with_capacity(text.len());
    let mut copied = 0;
    let mut is_tagged_as_string = false;

    for token in yaml_guard::tokens(text) {
        let word = String::from_utf8_lossy(&text[token.range.clone()]);
        if word.starts_with('!') && !KNOWN_TAGS.contains(&word.as_ref()) {
            return Err(UnknownTag { line: token.line });
        }

        if !is_tagged_as_string && let Some(spelling) = yaml12_spelling(&word) {
            respelled.extend_from_slice(&text[copied..token.range.start]);
            respelled.extend_from_slice(spelling.as_bytes());
            copied = token.range.end;
        }

        // An anchor may stand between a tag and its scalar.
        is_tagged_as_string = word == "!!str" || (is_tagged_as_string && word.starts_with('&'));
    }

    respelled.extend_from_slice(&text[copied..]);
    Ok(respelled)
}

fn yaml12_spelling(word: &str) -> Option<String> {
    if let Some(value) = scalars::parse_yaml_bool(word) {
        return Some(value.to_string());
    }
    if let Some(number) = scalars::parse_yaml_integer(word) {
        return Some(number.to_string());
    }

    // With quotes, this is an ordinary key. A tag is the only mark that the parser passes on.
    if matches!(word, "\"<<\"" | "'<<'") {
        return Some(format!("!quoted {word}"));
    }

    if !word.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let number: f64 = word.replace('_', "").parse().ok()?;
    number.is_finite().then(|| format!("{number:e}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::object::schema::decode::typed_in_yaml;

    #[test]
    fn scalars_have_the_types_that_kubectl_gives_them() {
        for (text, expected) in [
            ("[1_000, 0b11, -012, 0644, 0x1F, 08, 1e3]", json!([1000, 3, -10, 420, 31, 8, 1000])),
            (
                "[1234567890123456789, -9223372036854775808]",
                json!([1234567890123456789_i64, i64::MIN]),
            ),
            ("[123456789012345678901, 1_0.5]", json!([123456789012345678901.0, 10.5])),
            ("[yes, Off, 'yes', \"012\", !!str &a no]", json!([true, false, "yes", "012", "no"])),
            (
                "[., 22:22, 2026-01-31, 0-1, _1, -inf]",
                json!([".", "22:22", "2026-01-31", "0-1", "_1", "-inf"]),
            ),
            (
                "a: |\r\n  yes\r\nb: no\r\n  more\r\nc: on # 1",
                json!({"a": "yes\n", "b": "no more", "c": true}),
            ),
            ("a: &x {k: 1}\nb: {<<: *x}", json!({"a": {"k": 1}, "b": {"k": 1}})),
            ("'<<': {k: '<<'}", json!({"<<": {"k": "<<"}})),
            (r#"{"a": "\ud83d\udd11"}"#, json!({"a": "🔑"})),
        ] {
            assert_eq!(typed_in_yaml(text), Ok(vec![expected]), "{text}");
        }
    }

    #[test]
    fn a_text_that_would_lose_something_is_refused() {
        for (text, expected) in [
            ("a: 1\nb: !Passw0rd", "line 2 begins with !"),
            ("a: !!Passw0rd", "line 1 begins with !"),
            ("a: {b: 1, b: 2}", "duplicate field \"a.b\""),
        ] {
            let message = typed_in_yaml(text).unwrap_err().message;
            assert!(message.contains(expected), "{text}: {message}");
        }
    }

    #[test]
    fn the_aliases_of_all_documents_share_one_limit() {
        let document = format!("---\na: &a [{}]\nb: [{}]\n", "1,".repeat(200), "*a,".repeat(200));

        assert!(typed_in_yaml(&document).is_ok());
        assert!(typed_in_yaml(&document.repeat(5)).is_err());
    }
}
