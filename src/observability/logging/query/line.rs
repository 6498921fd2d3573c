//! Matches the fields inside a message: the members of a JSON object, and `name=value` in plain text.

use std::cmp::Ordering;

use memchr::memmem;
use serde_json::Value;

use super::pattern::Pattern;
use super::text::{self, is_word_character};
use crate::stdx::encoding::excerpt;

/// A message, with the forms of it that conditions need. Each is computed at most once.
pub(crate) struct Line<'a> {
    message: &'a str,
    normalized: &'a mut String,
    is_normalized: bool,
    /// `Value::Null` if the message is not JSON.
    json: Option<Value>,
}

impl<'a> Line<'a> {
    /// `buffer` is only reused memory.
    pub(crate) fn new(message: &'a str, buffer: &'a mut String) -> Self {
        Self { message, normalized: buffer, is_normalized: false, json: None }
    }

    pub(super) fn normalized(&mut self) -> &str {
        if !std::mem::replace(&mut self.is_normalized, true) {
            text::normalize(self.message, self.normalized);
        }
        self.normalized
    }

    /// Returns the object that ends the message. It may follow a prefix, such as a timestamp.
    fn json(&mut self) -> &Value {
        let message = self.message;
        self.json.get_or_insert_with(|| {
            let start = message.find('{').filter(|_| message.ends_with('}'));
            start.and_then(|start| serde_json::from_str(&message[start..]).ok()).unwrap_or_default()
        })
    }
}

/// A test of a field's value.
#[derive(Clone, Debug)]
pub(super) enum ValueTest {
    Pattern(Pattern),
    /// The value is a number that has this order relative to `bound`, or equals it if `or_equal` is set.
    Compare {
        order: Ordering,
        or_equal: bool,
        bound: f64,
    },
}

impl ValueTest {
    /// Tests all of a lower-case value.
    pub(super) fn matches_whole(&self, value: &str) -> bool {
        match self {
            Self::Pattern(pattern) => pattern.equals(value),
            Self::Compare { order, or_equal, bound } => {
                let actual = value.parse::<f64>().ok().and_then(|value| value.partial_cmp(bound));
                actual.is_some_and(|actual| actual == *order || (*or_equal && actual.is_eq()))
            }
        }
    }

    /// Tests a lower-case value. A number must match whole; in other text the pattern must occur.
    fn matches(&self, value: &str) -> bool {
        match self {
            Self::Pattern(pattern) if value.parse::<f64>().is_err() => pattern.occurs_in(value),
            _ => self.matches_whole(value),
        }
    }

    fn matches_json(&self, value: &Value) -> bool {
        match value {
            Value::Array(items) => items.iter().any(|item| self.matches_json(item)),
            Value::Object(_) => self.matches_whole(""),
            Value::String(string) => self.matches(&text::lower_case(string)),
            scalar => self.matches_whole(&scalar.to_string()),
        }
    }
}

/// A condition on a field inside the message.
#[derive(Clone, Debug)]
pub(super) struct MessageField {
    /// The lower-case name. Dots separate the levels of JSON objects, or are part of a key.
    pub path: String,
    pub test: ValueTest,
}

impl MessageField {
    pub(super) fn matches(&self, line: &mut Line<'_>) -> bool {
        // Parsing is slow, so first look for the text that a match needs.
        let text = line.normalized();
        let key = self.path.rsplit('.').next().unwrap_or_default();
        let lacks_value = match &self.test {
            ValueTest::Pattern(pattern @ Pattern::Pieces(_)) => !pattern.occurs_in(text),
            _ => false,
        };

        if lacks_value || !text.contains(key) {
            return false;
        }
        self.matches_pair(text) || self.matches_member(line.json(), &self.path)
    }

    fn matches_member(&self, value: &Value, path: &str) -> bool {
        match value {
            Value::Array(items) => items.iter().any(|item| self.matches_member(item, path)),
            Value::Object(members) => {
                members.iter().any(|(key, member)| match path.split_at_checked(key.len()) {
                    Some((start, _)) if !is_same_key(start, key) => false,
                    Some((_, "")) => self.test.matches_json(member),
                    Some((_, rest)) => {
                        rest.strip_prefix('.').is_some_and(|rest| self.matches_member(member, rest))
                    }
                    None => false,
                })
            }
            _ => false,
        }
    }

    /// Looks for `name=value`, `name="a value"`, `name:value` or `name: value` in normalized text.
    fn matches_pair(&self, text: &str) -> bool {
        memmem::find_iter(text.as_bytes(), &self.path).any(|start| {
            let is_name_character = |one: char| is_word_character(one) || one == '_';
            let after = &text[start + self.path.len()..];
            let value = after.strip_prefix(": ").or_else(|| after.strip_prefix(['=', ':']));
            !text[..start].ends_with(is_name_character)
                && value.is_some_and(|value| self.test.matches(leading_value(value)))
        })
    }
}

/// Compares a lower-case name from a query with a key in any case.
fn is_same_key(name: &str, key: &str) -> bool {
    name.eq_ignore_ascii_case(key) || (!key.is_ascii() && name == text::lower_case(key))
}

/// Returns the value at the start of `text`, which is limited so that a line with many names is not
/// scanned once for each.
fn leading_value(text: &str) -> &str {
    const BYTES_MAX: usize = 4096;
    let text = excerpt::first_bytes(text, BYTES_MAX);
    let value = match text.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next(),
        None => text.split([' ', '\t', '\n', ',', ';', '"', '&', ')', '}']).next(),
    };
    value.unwrap_or_default()
}
