//! Helpers with which the generators write the fields of a manifest.

use crate::object::Value;

/// Returns `None` for an empty list, so that its field is left out.
pub(super) fn non_empty<T>(items: &[T]) -> Option<&[T]> {
    (!items.is_empty()).then_some(items)
}

/// Converts text to the API's `IntOrString`.
pub(super) fn int_or_string(text: &str) -> Value {
    text.parse::<i32>().map_or_else(|_| text.into(), Value::from)
}

/// Adds the escapes that Go's JSON encoder writes, for JSON whose bytes must equal kubectl's.
pub(super) fn escape_like_go(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        match character {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}
