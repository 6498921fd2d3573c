//! The `name` rules of CoreDNS's `rewrite` plugin.
//!
//! As in CoreDNS, a rule sees the name in lower case and with its trailing dot.

use std::collections::BTreeMap;

use crate::stdx::budget::Charge;
use crate::stdx::regex::{self, Options, Regex};

/// The length of the longest name, with its trailing dot.
const NAME_BYTES_MAX: usize = 254;

#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("only `rewrite name [exact|prefix|suffix|substring|regex] FROM TO` is supported")]
    Unsupported,
    #[error(transparent)]
    Regex(#[from] regex::Error),
}

#[derive(Debug)]
enum Pattern {
    Exact(String),
    Prefix(String),
    Suffix(String),
    Substring(String),
    Regex(Box<Regex>),
}

#[derive(Debug)]
pub(super) struct Rule {
    pattern: Pattern,
    replacement: String,
    /// Whether later rules see the result.
    continues: bool,
}

fn with_dot(name: &str) -> String {
    format!("{}.", name.trim_end_matches('.').to_ascii_lowercase())
}

/// Whether these words only restore the queried name in the response, which always happens here.
fn restores_name(mut words: &[&str]) -> bool {
    loop {
        words = match words {
            [] => return true,
            ["answer", "auto", rest @ ..] | ["answer", "name", _, _, rest @ ..] => rest,
            _ => return false,
        };
    }
}

impl Rule {
    /// Parses the words after `rewrite`, followed by those of its block.
    pub(super) fn parse(words: &[&str], charge: &mut Charge) -> Result<Self, RuleError> {
        let continues = words.first() == Some(&"continue");
        let words = match words {
            ["stop" | "continue", rest @ ..] => rest,
            all => all,
        };

        let (kind, from, to) = match *words {
            ["name", from, to, ref rest @ ..] if restores_name(rest) => ("exact", from, to),
            ["name", kind, from, to, ref rest @ ..] if restores_name(rest) => (kind, from, to),
            _ => return Err(RuleError::Unsupported),
        };
        if to.len() > NAME_BYTES_MAX {
            return Err(RuleError::Unsupported);
        }

        let pattern = match kind {
            "exact" => Pattern::Exact(with_dot(from)),
            "prefix" => Pattern::Prefix(with_dot(from)),
            "suffix" => Pattern::Suffix(with_dot(from)),
            "substring" => Pattern::Substring(with_dot(from)),
            "regex" => Pattern::Regex(Box::new(Regex::compile(from, Options::default(), charge)?)),
            _ => return Err(RuleError::Unsupported),
        };
        Ok(Self { pattern, replacement: with_dot(to), continues })
    }

    fn apply(&self, name: &str) -> Option<String> {
        let to = &self.replacement;

        match &self.pattern {
            Pattern::Exact(from) => (name == from).then(|| to.clone()),
            Pattern::Prefix(from) => name.strip_prefix(from).map(|rest| format!("{to}{rest}")),
            Pattern::Suffix(from) => name.strip_suffix(from).map(|rest| format!("{rest}{to}")),
            Pattern::Substring(from) => name.contains(from).then(|| name.replace(from, to)),
            Pattern::Regex(regex) => expand(regex, name, to),
        }
    }
}

/// Returns `template` with each `{N}` replaced by that group, if the expression matches.
fn expand(regex: &Regex, name: &str, template: &str) -> Option<String> {
    let mut captures = regex.create_captures();
    regex.captures(name, &mut captures);
    captures.get_match()?;

    let mut result = template.to_owned();
    for (index, span) in captures.iter().enumerate() {
        let group = span.and_then(|span| name.get(span.range())).unwrap_or_default();
        result = result.replace(&format!("{{{index}}}"), group);
    }
    Some(with_dot(&result))
}

/// The rules of all server blocks.
#[derive(Debug, Default)]
pub(crate) struct Rewrites {
    /// The rules of each block.
    blocks: Vec<Vec<Rule>>,
    /// The position in `blocks` for each zone. The root zone is "".
    zones: BTreeMap<String, usize>,
}

impl Rewrites {
    /// A block without rules matters too: it keeps those of a wider zone from its names.
    pub(super) fn add_block(&mut self, zones: &[String], rules: Vec<Rule>) {
        self.zones.extend(zones.iter().map(|zone| (zone.clone(), self.blocks.len())));
        self.blocks.push(rules);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.iter().all(Vec::is_empty)
    }

    /// Returns the names and suffixes that rules ask for literally, without their trailing dots.
    pub(crate) fn literal_names(&self) -> impl Iterator<Item = &str> {
        self.blocks.iter().flatten().filter_map(|rule| match &rule.pattern {
            Pattern::Exact(from) | Pattern::Suffix(from) => Some(from.trim_matches('.')),
            _ => None,
        })
    }

    /// Returns the name that is resolved in place of `name`. Neither has a trailing dot.
    pub(crate) fn apply(&self, name: &str) -> Option<String> {
        let parents = name.match_indices('.').map(|(dot, _)| &name[dot + 1..]);
        let mut zones = [name].into_iter().chain(parents).chain([""]);
        let block = zones.find_map(|zone| self.zones.get(zone))?;

        let original = with_dot(name);
        let mut rewritten: Option<String> = None;
        for rule in &self.blocks[*block] {
            let Some(new) = rule.apply(rewritten.as_ref().unwrap_or(&original)) else { continue };

            // Each further rule could multiply a name that is already invalid.
            let is_last = !rule.continues || new.len() > NAME_BYTES_MAX;
            rewritten = Some(new);
            if is_last {
                break;
            }
        }

        rewritten.map(|name| name.trim_end_matches('.').to_owned())
    }
}
