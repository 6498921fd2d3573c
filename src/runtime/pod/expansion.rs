//! Expands `$(NAME)` references within a budget. Each variable can double the one before it, so a
//! kilobyte of them would otherwise need more memory than any node has.

use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};

/// Twice what Linux passes to a program, as arguments and environment together, with its default stack.
const BYTES_MAX: usize = 4 * MIB;
/// What one string costs besides its text.
const STRING_BYTES: usize = 24;

/// A piece of a text with references.
pub(super) struct Part<'a> {
    /// What the piece stands for, unless it names a defined variable.
    pub text: &'a str,
    pub name: Option<&'a str>,
}

/// Splits a text into references and what lies between them. `$$` stands for `$`.
pub(super) fn parts(text: &str) -> impl Iterator<Item = Part<'_>> {
    // Without this bound, each `$(` after the last `)` would search the rest of the text.
    let unclosed_tail = text.rfind(')').map_or(text.len(), |at| text.len() - at - 1);
    let mut rest = text;

    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        if let Some(after) = rest.strip_prefix("$$") {
            rest = after;
            return Some(Part { text: "$", name: None });
        }

        let is_reference = rest.starts_with("$(") && rest.len() > unclosed_tail;
        let length = match is_reference {
            true => rest.find(')')? + 1,
            false if first == '$' => 1,
            false => rest.find('$').unwrap_or(rest.len()),
        };

        let (text, after) = rest.split_at(length);
        rest = after;
        Some(Part { text, name: is_reference.then(|| &text[2..length - 1]) })
    })
}

/// The strings for one program exceed their budget.
#[derive(Debug, thiserror::Error)]
#[error("{subject} is too large: {source}")]
pub(crate) struct TooLarge {
    subject: &'static str,
    source: Exceeded,
}

/// The budget for the strings that are passed to one program.
pub(in crate::runtime) struct Expansion {
    subject: &'static str,
    charge: Charge,
}

impl Expansion {
    /// `subject` names the strings in an error, as in "the environment".
    pub(in crate::runtime) fn new(subject: &'static str) -> Self {
        Self { subject, charge: Charge::standalone(Resource::Bytes("text"), BYTES_MAX) }
    }

    /// Charges for a string of this length.
    pub(super) fn add_string(&mut self, length: usize) -> Result<(), TooLarge> {
        let added = self.charge.add(STRING_BYTES + length);
        added.map_err(|source| TooLarge { subject: self.subject, source })
    }

    /// Replaces `$(NAME)` with its value and `$$` with `$`. Undefined references are left unchanged.
    pub(in crate::runtime) fn expand<'v>(
        &mut self,
        text: &str,
        lookup: impl Fn(&str) -> Option<&'v str>,
    ) -> Result<String, TooLarge> {
        let mut expanded = String::new();
        for part in parts(text) {
            let piece = part.name.and_then(&lookup).unwrap_or(part.text);
            self.add_string(piece.len())?;
            expanded.push_str(piece);
        }

        Ok(expanded)
    }

    /// Expands each of a command's words.
    pub(in crate::runtime) fn expand_all<'v>(
        &mut self,
        words: Option<&[String]>,
        lookup: impl Fn(&str) -> Option<&'v str>,
    ) -> Result<Vec<String>, TooLarge> {
        words.into_iter().flatten().map(|word| self.expand(word, &lookup)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_and_escapes_are_expanded_as_upstream() {
        for (text, expected) in [
            ("é$(A)$(A)é", "é11é"),
            ("$$(A) $$$(A) $$", "$(A) $1 $"),
            ("$(B) $() $A $", "$(B) $() $A $"),
            ("$($(A)) $(A", "$($(A)) $(A"),
            (") $($$", ") $($"),
        ] {
            let expanded = Expansion::new("it").expand(text, |name| (name == "A").then_some("1"));
            assert_eq!(expanded.unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn the_words_of_a_command_share_one_budget() {
        let value = "x".repeat(MIB);
        let words = vec!["$(A)".to_owned(); 1000];

        let expanded =
            Expansion::new("the command").expand_all(Some(&words), |_| Some(value.as_str()));
        assert!(expanded.unwrap_err().to_string().starts_with("the command is too large"));
    }
}
