//! Patterns that match normalized text: a word or phrase, text with wildcards, or a regular expression.

use std::sync::Arc;

use memchr::memmem::Finder;

use super::error::QueryError;
use super::text::{self, Term, is_word_character};
use crate::stdx::budget::{Charge, KIB};
use crate::stdx::regex::{self, Regex};

/// The memory with which a regular expression speeds up its search.
const REGEX_CACHE_BYTES: usize = 96 * KIB;
/// Maximum number of index lookups for one pattern.
const TERMS_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) enum Pattern {
    /// Pieces of text with a wildcard between each two. The first and the last may be empty.
    Pieces(Vec<Piece>),
    Regex(Arc<Regex>),
}

#[derive(Clone, Debug)]
pub(super) struct Piece {
    text: String,
    finder: Finder<'static>,
    /// Whether a match must not follow a word character.
    starts_word: bool,
    /// Whether a match must not be followed by a word character.
    ends_word: bool,
}

impl Piece {
    /// Returns where the first match at or after `from` ends.
    fn find_end(&self, text: &str, mut from: usize) -> Option<usize> {
        loop {
            let start = from + self.finder.find(text.as_bytes().get(from..)?)?;
            let end = start + self.text.len();
            let is_inside_word = (self.starts_word && text[..start].ends_with(is_word_character))
                || (self.ends_word && text[end..].starts_with(is_word_character));
            if !is_inside_word {
                return Some(end);
            }
            from = start + 1;
        }
    }

    /// Returns the text without the partial words next to wildcards.
    fn whole_words(&self) -> &str {
        let mut text = self.text.as_str();
        if !self.starts_word {
            text = text.trim_start_matches(is_word_character);
        }
        if self.ends_word { text } else { text.trim_end_matches(is_word_character) }
    }
}

impl Pattern {
    pub(super) fn phrase(text: &str) -> Self {
        Self::from_pieces(&[text])
    }

    pub(super) fn with_wildcards(text: &str) -> Self {
        Self::from_pieces(&Vec::from_iter(text.split('*')))
    }

    fn from_pieces(pieces: &[&str]) -> Self {
        let piece = |(index, piece): (usize, &&str)| {
            let text = text::lower_case(piece);
            Piece {
                finder: Finder::new(&text).into_owned(),
                starts_word: index == 0 && text.starts_with(is_word_character),
                ends_word: index + 1 == pieces.len() && text.ends_with(is_word_character),
                text,
            }
        };
        Self::Pieces(pieces.iter().enumerate().map(piece).collect())
    }

    pub(super) fn regex(source: &str, charge: &mut Charge) -> Result<Self, QueryError> {
        let options = regex::Options {
            case_insensitive: true,
            cache_bytes: REGEX_CACHE_BYTES,
            ..regex::Options::default()
        };

        match Regex::compile(source, options, charge) {
            Ok(regex) => Ok(Self::Regex(Arc::new(regex))),
            Err(regex::Error::TooLarge(exceeded)) => Err(QueryError::RegexTooLarge(exceeded)),
            Err(error) => Err(QueryError::InvalidRegex { pattern: source.to_owned(), error }),
        }
    }

    /// Whether the pattern occurs in `text`.
    pub(super) fn occurs_in(&self, text: &str) -> bool {
        match self {
            Self::Pieces(pieces) => {
                pieces.iter().try_fold(0, |from, piece| piece.find_end(text, from)).is_some()
            }
            Self::Regex(regex) => regex.is_match(text),
        }
    }

    /// Whether the pattern matches all of `text`. A regular expression needs its own anchors for that.
    pub(super) fn equals(&self, text: &str) -> bool {
        let Self::Pieces(pieces) = self else { return self.occurs_in(text) };
        let [first, middle @ .., last] = pieces.as_slice() else {
            return self.literal() == Some(text);
        };
        let rest = text.strip_prefix(&first.text).and_then(|rest| rest.strip_suffix(&last.text));
        rest.is_some_and(|rest| {
            middle.iter().try_fold(0, |from, piece| piece.find_end(rest, from)).is_some()
        })
    }

    /// Returns the text of a pattern without wildcards.
    pub(super) fn literal(&self) -> Option<&str> {
        match self.pieces() {
            [only] => Some(&only.text),
            _ => None,
        }
    }

    fn pieces(&self) -> &[Piece] {
        match self {
            Self::Pieces(pieces) => pieces,
            Self::Regex(_) => &[],
        }
    }

    /// Returns the parts of the pattern that every match contains.
    pub(super) fn fixed_texts(&self) -> impl Iterator<Item = &str> {
        self.pieces().iter().map(|piece| piece.text.as_str()).filter(|text| !text.is_empty())
    }

    /// Returns terms that every text with a match has.
    pub(super) fn terms(&self) -> Vec<Term> {
        let mut terms = Vec::new();
        for piece in self.pieces() {
            text::for_each_term(piece.whole_words(), |term| {
                if terms.len() < TERMS_MAX && !terms.contains(&term) {
                    terms.push(term);
                }
            });
        }
        terms
    }
}
