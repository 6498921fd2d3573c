//! Lists the variables that Compose files refer to, without loading the project.
//!
//! Loading stops at the first required variable that has no value, but a form must show all of them at once.

use std::collections::BTreeMap;

use serde_json::Value;

use super::source::{self, Budget, Content, Node};
use super::stored::describes_machine;
use crate::stdx::encoding::duration::split_while;

/// Longer defaults and hints are cut.
const OPERAND_LENGTH_MAX: usize = 200;

/// How the files use one variable.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Reference {
    /// Whether some place has no default for it.
    pub is_needed: bool,
    /// Whether the project fails to load without it, as with `${NAME:?hint}`.
    pub is_required: bool,
    pub default: Option<String>,
    pub hint: String,
}

/// Returns the references by the variables' names. A text that is not YAML has none.
pub(crate) fn find<'a>(texts: impl IntoIterator<Item = &'a str>) -> BTreeMap<String, Reference> {
    let budget = Budget::new();
    let mut found = BTreeMap::new();
    for text in texts {
        for document in source::parse("", text, &budget).unwrap_or_default() {
            visit(&document, &mut found);
        }
    }

    found.retain(|name, _| !describes_machine(name));
    found
}

fn visit(node: &Node, found: &mut BTreeMap<String, Reference>) {
    match &node.content {
        Content::Scalar(Value::String(text)) => scan(text, found),
        Content::List(items) => items.iter().for_each(|item| visit(item, found)),
        Content::Map(map) => map.values().for_each(|value| visit(value, found)),
        _ => {}
    }
}

fn scan(mut text: &str, found: &mut BTreeMap<String, Reference>) {
    // The number of braces that are open. A variable in another one's default may never be asked for.
    let mut depth = 0usize;
    while let Some((before, after)) = text.split_once('$') {
        depth = depth.saturating_sub(before.matches('}').count());
        if let Some(rest) = after.strip_prefix('$') {
            text = rest;
            continue;
        }

        let is_nested = depth > 0;
        let braced = after.strip_prefix('{');
        let is_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        let name;
        (name, text) = split_while(braced.unwrap_or(after), is_name);
        depth += usize::from(braced.is_some());
        if !name.starts_with(|letter: char| !letter.is_ascii_digit()) {
            continue;
        }

        let mut rest = text.strip_prefix(':').unwrap_or(text).chars();
        let operator = rest.next().filter(|_operator| braced.is_some());
        let operand = rest.take_while(|letter| *letter != '}').take(OPERAND_LENGTH_MAX);

        let reference = found.entry(name.to_owned()).or_default();
        match operator {
            Some('-') => reference.default = Some(operand.collect()),
            Some('+') => {}
            _ if is_nested => {}
            Some('?') => {
                reference.is_needed = true;
                reference.is_required = true;
                reference.hint = operand.collect();
            }
            _ => reference.is_needed = true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_reference_is_found_and_comments_are_not() {
        let found = find(["a: ['$PLAIN $$NOT', '${MUST:?say it}', '${MAY:-${INNER}}'] # $NEVER"]);
        assert_eq!(Vec::from_iter(found.keys()), ["INNER", "MAY", "MUST", "PLAIN"]);

        assert!(found["PLAIN"].is_needed && !found["PLAIN"].is_required);
        assert!(found["MUST"].is_required && found["MUST"].hint == "say it");
        assert!(!found["MAY"].is_needed && !found["INNER"].is_needed);
    }
}
