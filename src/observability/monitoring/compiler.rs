//! Compiles the regular expressions of one query, rule file or monitor within one budget.

use std::collections::HashMap;
use std::sync::Arc;

use regex_automata::util::captures::Captures;

use crate::stdx::budget::{Charge, Exceeded, KIB};
use crate::stdx::regex::{self, Options, Regex};

/// The lazy DFA of an expression that sees much text gets this memory, and more for a long pattern.
const CACHE_BYTES_MIN: usize = 24 * KIB;
const CACHE_BYTES_PER_BYTE: usize = 64;
const MESSAGE_CHARS_MAX: usize = 1000;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegexError {
    #[error("invalid regular expression {pattern:?}: {reason}")]
    Invalid { pattern: String, reason: regex::Error },
    #[error(transparent)]
    TooLarge(Exceeded),
}

/// A budget, and the expressions that it has paid for. Equal patterns are compiled and charged once.
pub(crate) struct Compiler {
    pub(crate) charge: Charge,
    options: Options,
    is_for_scans: bool,
    by_pattern: HashMap<String, Arc<Regex>>,
}

impl Compiler {
    /// Creates a compiler of patterns that must match the whole text, and in which `.` matches a newline.
    pub(crate) fn new(charge: Charge) -> Self {
        let options = Options { anchored: true, dot_matches_newline: true, ..Options::default() };
        Self { charge, options, is_for_scans: false, by_pattern: HashMap::new() }
    }

    /// Creates a compiler of patterns that match anywhere in the text.
    pub(crate) fn unanchored(charge: Charge) -> Self {
        Self { options: Options::default(), ..Self::new(charge) }
    }

    /// Spends more memory on each expression, so that it is fast enough to see every series.
    pub(crate) fn for_scans(self) -> Self {
        Self { is_for_scans: true, ..self }
    }

    pub(crate) fn regex(&mut self, pattern: &str) -> Result<Arc<Regex>, RegexError> {
        if let Some(known) = self.by_pattern.get(pattern) {
            return Ok(known.clone());
        }

        let mut options = self.options;
        if self.is_for_scans {
            options.cache_bytes = CACHE_BYTES_MIN + pattern.len() * CACHE_BYTES_PER_BYTE;
        }

        let regex = match Regex::compile(pattern, options, &mut self.charge) {
            Ok(regex) => Arc::new(regex),
            Err(regex::Error::TooLarge(exceeded)) => return Err(RegexError::TooLarge(exceeded)),
            Err(reason) => return Err(RegexError::Invalid { pattern: pattern.into(), reason }),
        };

        self.by_pattern.insert(pattern.to_owned(), regex.clone());
        Ok(regex)
    }
}

/// Cuts a message that is kept or reported. It may quote input of any size.
pub(crate) fn shorten(message: &str) -> String {
    message.chars().take(MESSAGE_CHARS_MAX).collect()
}

/// Returns the groups of the first match.
pub(crate) fn captures(regex: &Regex, text: &str) -> Option<Captures> {
    let mut groups = regex.create_captures();
    regex.captures(text, &mut groups);
    groups.is_match().then_some(groups)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::stdx::budget::{MIB, Resource};

    pub(crate) fn compiler() -> Compiler {
        Compiler::new(Charge::standalone(Resource::Bytes("memory"), 16 * MIB))
    }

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
            let regex = compiler().for_scans().regex(pattern).unwrap();
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }

        for invalid in ["a)|(b", "(a", "[a", "a\\", "(a{1000}){1000}"] {
            assert!(compiler().regex(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn equal_patterns_are_charged_once() {
        let mut compiler = compiler();
        compiler.regex("a.*").unwrap();
        let once = compiler.charge.amount();

        compiler.regex("a.*").unwrap();
        assert_eq!(compiler.charge.amount(), once);

        compiler.regex("b.*").unwrap();
        assert_eq!(compiler.charge.amount(), 2 * once);
    }
}
