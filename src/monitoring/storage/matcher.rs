//! Label matchers, and regular expressions in the RE2 syntax that Prometheus uses.

use regex::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

const PATTERN_BYTES_MAX: usize = 64 * 1024;
const COMPILED_BYTES_MAX: usize = 4 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum MatchOp {
    Equal,
    NotEqual,
    Regex,
    NotRegex,
}

/// A condition on one label. An absent label has the value "".
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "MatcherParts", try_from = "MatcherParts")]
pub(crate) struct Matcher {
    name: String,
    op: MatchOp,
    value: String,
    regex: Option<Regex>,
}

type MatcherParts = (String, MatchOp, String);

impl Matcher {
    pub(crate) fn new(name: &str, op: MatchOp, value: &str) -> Result<Self, String> {
        let is_regex = matches!(op, MatchOp::Regex | MatchOp::NotRegex);
        let regex = is_regex.then(|| anchored_regex(value)).transpose()?;
        Ok(Self { name: name.to_owned(), op, value: value.to_owned(), regex })
    }

    pub(crate) fn equal(name: &str, value: &str) -> Self {
        Self { name: name.to_owned(), op: MatchOp::Equal, value: value.to_owned(), regex: None }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn op(&self) -> MatchOp {
        self.op
    }

    pub(crate) fn value(&self) -> &str {
        &self.value
    }

    pub(crate) fn matches(&self, value: &str) -> bool {
        let is_match = match &self.regex {
            Some(regex) => regex.is_match(value),
            None => self.value == value,
        };
        is_match == matches!(self.op, MatchOp::Equal | MatchOp::Regex)
    }
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        (self.name(), self.op(), self.value()) == (other.name(), other.op(), other.value())
    }
}

impl From<Matcher> for MatcherParts {
    fn from(matcher: Matcher) -> Self {
        (matcher.name, matcher.op, matcher.value)
    }
}

impl TryFrom<MatcherParts> for Matcher {
    type Error = String;

    fn try_from((name, op, value): MatcherParts) -> Result<Self, String> {
        Self::new(&name, op, &value)
    }
}

/// Compiles a pattern that must match the whole text. `.` also matches a newline.
pub(crate) fn anchored_regex(pattern: &str) -> Result<Regex, String> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(format!("a regular expression may have at most {PATTERN_BYTES_MAX} bytes"));
    }
    let invalid = |reason: &str| format!("invalid regular expression {pattern:?}: {reason}");
    let translated = translate_re2(pattern).ok_or_else(|| invalid("unexpected )"))?;
    let mut builder = RegexBuilder::new(&format!("^(?s:{translated})$"));
    builder.size_limit(COMPILED_BYTES_MAX).build().map_err(|error| {
        let text = error.to_string();
        invalid(text.lines().last().unwrap_or("").trim_start_matches("error: "))
    })
}

/// Rewrites what the `regex` crate reads differently from RE2. Returns `None` for an unmatched `)`, which
/// would end the group that anchors the pattern.
fn translate_re2(pattern: &str) -> Option<String> {
    let (mut out, mut rest) = (String::new(), pattern);
    let (mut depth, mut in_class) = (0_usize, false);
    while let Some(character) = rest.chars().next() {
        rest = &rest[character.len_utf8()..];
        match character {
            '\\' => rest = translate_escape(rest, &mut out),
            '[' if !in_class => {
                let after_negation = rest.strip_prefix('^').unwrap_or(rest);
                let members = after_negation.strip_prefix(']').unwrap_or(after_negation);
                out.push('[');
                out.push_str(&rest[..rest.len() - members.len()]);
                (rest, in_class) = (members, true);
            }
            '[' if rest.starts_with(':') && rest.contains(":]") => {
                let (name, after) = rest.split_once(":]")?;
                out.extend(["[", name, ":]"]);
                rest = after;
            }
            '[' | '&' | '~' if in_class => out.extend(['\\', character]),
            '{' if !in_class && !starts_repetition(rest) => out.push_str("\\{"),
            _ => {
                match (character, in_class) {
                    (']', _) => in_class = false,
                    ('(', false) => depth += 1,
                    (')', false) => depth = depth.checked_sub(1)?,
                    _ => {}
                }
                out.push(character);
            }
        }
    }
    Some(out)
}

/// Translates the escape sequence at the start of `text`, which follows a backslash, and returns the rest.
fn translate_escape<'a>(text: &'a str, out: &mut String) -> &'a str {
    let Some(character) = text.chars().next() else {
        out.push('\\');
        return text;
    };
    let rest = &text[character.len_utf8()..];
    match character {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        's' => out.push_str(r"[\t\n\f\r ]"),
        'S' => out.push_str(r"[^\t\n\f\r ]"),
        '<' | '>' => out.push(character),
        'Q' => {
            let (literal, after) = rest.split_once("\\E").unwrap_or((rest, ""));
            out.push_str(&regex::escape(literal));
            return after;
        }
        'p' | 'P' | 'x' if rest.starts_with('{') => {
            let end = text.find('}').map_or(text.len(), |position| position + 1);
            out.extend(["\\", &text[..end]]);
            return &text[end..];
        }
        _ => out.extend(['\\', character]),
    }
    rest
}

/// Whether `text`, which follows a `{`, starts with `2}`, `2,}` or `2,5}`.
fn starts_repetition(text: &str) -> bool {
    let after_minimum = text.trim_start_matches(|character: char| character.is_ascii_digit());
    let maximum = after_minimum.strip_prefix(',').unwrap_or(after_minimum);
    after_minimum.len() < text.len()
        && maximum.trim_start_matches(|character: char| character.is_ascii_digit()).starts_with('}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_anchored_and_follow_re2() {
        for (pattern, matching, other) in [
            ("a|b", "b", "ab"),
            ("", "", "a"),
            ("a.c", "a\nc", "ac"),
            (r"\d{2}", "42", "٤٢"),
            (r"/users/{id}", "/users/{id}", "/users/1"),
            (r"[\w[-]+", "a[-", "a]"),
            (r"[^])]x", "ax", ")x"),
            (r"[[:alpha:]&]+", "a&", "1"),
            (r"\Qa.b\E\p{Han}", "a.b中", "axb中"),
            (r"\<a\>", "<a>", "a"),
        ] {
            let regex = anchored_regex(pattern).unwrap();
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
        for invalid in ["a)|(b", "(a", "[a", "a\\", "(a{1000}){1000}"] {
            assert!(anchored_regex(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_matcher_survives_serialization() {
        let matcher = Matcher::new("job", MatchOp::NotRegex, "a.*").unwrap();
        let copy: Matcher =
            serde_json::from_str(&serde_json::to_string(&matcher).unwrap()).unwrap();
        assert!(copy == matcher && copy.matches("") && !copy.matches("api"));
    }
}
