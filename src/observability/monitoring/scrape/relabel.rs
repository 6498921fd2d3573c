//! Prometheus' relabeling rules, in the form that ServiceMonitors and PodMonitors give them.

use std::collections::BTreeMap;
use std::sync::Arc;

use md5::{Digest, Md5};
use regex_automata::util::captures::Captures;
use serde::Deserialize;

use crate::observability::monitoring::compiler::{Compiler, RegexError, captures};
use crate::observability::monitoring::deadline::{Deadline, TooSlow};
use crate::stdx::regex::Regex;

/// Rules can multiply text, so a label set that grows past these limits is dropped.
const EXPANDED_BYTES_MAX: usize = 16 * 1024;
const LABELS_MAX: usize = 2048;
const SOURCE_LABELS_MAX: usize = 64;
const SOURCE_BYTES_MAX: usize = 1024 * 1024;
const WRITTEN_BYTES_MAX: usize = 2 * 1024 * 1024;

pub(super) type LabelMap = BTreeMap<String, String>;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RuleSpec {
    source_labels: Vec<String>,
    separator: Option<String>,
    target_label: String,
    regex: String,
    modulus: u64,
    replacement: Option<String>,
    action: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Replace,
    Keep,
    Drop,
    KeepEqual,
    DropEqual,
    HashMod,
    Lowercase,
    Uppercase,
    LabelMap,
    LabelKeep,
    LabelDrop,
}

/// Why a [`RuleSpec`] is not a rule.
#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("unknown action {0:?}")]
    UnknownAction(String),
    #[error("the action hashmod needs a modulus")]
    NoModulus,
    #[error("the action {0:?} needs a targetLabel")]
    NoTarget(Action),
    #[error("a rule may have at most {SOURCE_LABELS_MAX} sourceLabels")]
    TooManySources,
    #[error(transparent)]
    Regex(#[from] RegexError),
}

#[derive(Clone, Debug)]
pub(super) struct Rule {
    spec: RuleSpec,
    action: Action,
    regex: Arc<Regex>,
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        self.spec == other.spec
    }
}

impl Rule {
    pub(super) fn new(spec: RuleSpec, compiler: &mut Compiler) -> Result<Self, RuleError> {
        let (action, needs_target) = match spec.action.to_ascii_lowercase().as_str() {
            "" | "replace" => (Action::Replace, true),
            "keep" => (Action::Keep, false),
            "drop" => (Action::Drop, false),
            "keepequal" => (Action::KeepEqual, true),
            "dropequal" => (Action::DropEqual, true),
            "hashmod" if spec.modulus == 0 => return Err(RuleError::NoModulus),
            "hashmod" => (Action::HashMod, true),
            "lowercase" => (Action::Lowercase, true),
            "uppercase" => (Action::Uppercase, true),
            "labelmap" => (Action::LabelMap, false),
            "labelkeep" => (Action::LabelKeep, false),
            "labeldrop" => (Action::LabelDrop, false),
            _ => return Err(RuleError::UnknownAction(spec.action)),
        };

        if needs_target && spec.target_label.is_empty() {
            return Err(RuleError::NoTarget(action));
        }
        if spec.source_labels.len() > SOURCE_LABELS_MAX {
            return Err(RuleError::TooManySources);
        }

        let regex = compiler.regex(if spec.regex.is_empty() { "(.*)" } else { &spec.regex })?;
        Ok(Self { spec, action, regex })
    }
}

/// Why the rules end early.
enum Stop {
    Dropped,
    TooSlow(TooSlow),
}

impl From<TooSlow> for Stop {
    fn from(error: TooSlow) -> Self {
        Self::TooSlow(error)
    }
}

fn keep_if(condition: bool) -> Result<(), Stop> {
    if condition { Ok(()) } else { Err(Stop::Dropped) }
}

/// A label set on its way through the rules.
struct Relabeling<'a> {
    labels: LabelMap,
    /// The size of the labels that the rules have set.
    written: usize,
    deadline: &'a mut Deadline,
}

impl Relabeling<'_> {
    fn apply(&mut self, rule: &Rule) -> Result<(), Stop> {
        let source = self.join_sources(&rule.spec)?;
        let target = rule.spec.target_label.as_str();
        let replacement = rule.spec.replacement.as_deref().unwrap_or("$1");

        match rule.action {
            Action::Keep => keep_if(self.is_match(rule, &source)?),
            Action::Drop => keep_if(!self.is_match(rule, &source)?),
            Action::KeepEqual => keep_if(value_of(&self.labels, target) == source),
            Action::DropEqual => keep_if(value_of(&self.labels, target) != source),
            Action::Lowercase => self.set(target.to_owned(), source.to_lowercase()),
            Action::Uppercase => self.set(target.to_owned(), source.to_uppercase()),
            Action::HashMod => {
                let digest = Md5::digest(source.as_bytes());
                let hash =
                    digest[8..].iter().fold(0_u64, |hash, byte| (hash << 8) | u64::from(*byte));
                self.set(target.to_owned(), (hash % rule.spec.modulus).to_string())
            }
            Action::Replace => {
                let Some(groups) = self.captures(rule, &source)? else { return Ok(()) };
                let name = self.expand(&groups, &source, target)?;
                let value = self.expand(&groups, &source, replacement)?;
                self.set(name, value)
            }
            Action::LabelMap => self.map_names(rule, replacement),
            Action::LabelKeep => self.retain_names(rule, true),
            Action::LabelDrop => self.retain_names(rule, false),
        }
    }

    fn join_sources(&mut self, spec: &RuleSpec) -> Result<String, Stop> {
        let separator = spec.separator.as_deref().unwrap_or(";");
        let values: Vec<&str> =
            spec.source_labels.iter().map(|name| value_of(&self.labels, name)).collect();

        let length: usize = values.iter().map(|value| value.len() + separator.len()).sum();
        keep_if(length <= SOURCE_BYTES_MAX)?;
        self.deadline.spend(length)?;
        Ok(values.join(separator))
    }

    fn map_names(&mut self, rule: &Rule, replacement: &str) -> Result<(), Stop> {
        for (name, value) in self.labels.clone() {
            self.deadline.spend(value.len())?;
            if let Some(groups) = self.captures(rule, &name)? {
                let new_name = self.expand(&groups, &name, replacement)?;
                self.set(new_name, value)?;
            }
        }
        Ok(())
    }

    fn retain_names(&mut self, rule: &Rule, keeps_matches: bool) -> Result<(), Stop> {
        for (name, value) in std::mem::take(&mut self.labels) {
            if self.is_match(rule, &name)? == keeps_matches {
                self.labels.insert(name, value);
            }
        }
        Ok(())
    }

    fn is_match(&mut self, rule: &Rule, text: &str) -> Result<bool, TooSlow> {
        self.deadline.spend_on_search(&rule.regex, text)?;
        Ok(rule.regex.is_match(text))
    }

    fn captures(&mut self, rule: &Rule, text: &str) -> Result<Option<Captures>, TooSlow> {
        self.deadline.spend_on_search(&rule.regex, text)?;
        Ok(captures(&rule.regex, text))
    }

    /// Replaces the references in `template` by the groups of a match of all of `text`.
    fn expand(&mut self, groups: &Captures, text: &str, template: &str) -> Result<String, Stop> {
        let longest = template.len() + template.matches('$').count() * text.len();
        keep_if(longest <= 64 * EXPANDED_BYTES_MAX)?;
        self.deadline.spend(longest)?;

        let expanded = groups.interpolate_string(text, template);
        keep_if(expanded.len() <= EXPANDED_BYTES_MAX)?;
        Ok(expanded)
    }

    fn set(&mut self, name: String, value: String) -> Result<(), Stop> {
        self.written += name.len() + value.len();
        keep_if(self.written <= WRITTEN_BYTES_MAX)?;
        keep_if(value.len() <= EXPANDED_BYTES_MAX && self.labels.len() < LABELS_MAX)?;
        self.deadline.spend(name.len())?;

        if value.is_empty() {
            self.labels.remove(&name);
        } else if !name.is_empty() {
            self.labels.insert(name, value);
        }
        Ok(())
    }
}

/// Applies rules in order. Returns `None` if they drop the label set.
pub(super) fn relabel(
    rules: &[Rule],
    labels: LabelMap,
    deadline: &mut Deadline,
) -> Result<Option<LabelMap>, TooSlow> {
    let mut relabeling = Relabeling { labels, written: 0, deadline };
    match rules.iter().try_for_each(|rule| relabeling.apply(rule)) {
        Ok(()) => Ok(Some(relabeling.labels)),
        Err(Stop::Dropped) => Ok(None),
        Err(Stop::TooSlow(error)) => Err(error),
    }
}

/// Returns the value of a label, or "" if it is absent.
pub(super) fn value_of<'a>(labels: &'a LabelMap, name: &str) -> &'a str {
    labels.get(name).map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::Value;
    use crate::observability::monitoring::compiler::tests::compiler;

    fn run(rule: Value) -> Result<Option<String>, String> {
        let spec = serde_json::from_value(rule).map_err(|error| error.to_string())?;
        let rule = Rule::new(spec, &mut compiler()).map_err(|error| error.to_string())?;
        let labels = [("a", "Foo"), ("b", "baz")].map(|(name, value)| (name.into(), value.into()));
        let mut deadline = Deadline::after(std::time::Duration::from_secs(600));
        let result = relabel(&[rule], labels.into(), &mut deadline).unwrap();
        let format = |(name, value): (String, String)| format!("{name}={value}");
        Ok(result.map(|labels| labels.into_iter().map(format).collect::<Vec<_>>().join(" ")))
    }

    #[test]
    fn every_action_behaves_as_in_prometheus() {
        for (rule, expected) in [
            (
                json!({"sourceLabels": ["a", "b"], "targetLabel": "c"}),
                Some("a=Foo b=baz c=Foo;baz"),
            ),
            (
                json!({"sourceLabels": ["a"], "regex": "F(.*)", "targetLabel": "x_${1}", "replacement": "$1!"}),
                Some("a=Foo b=baz x_oo=oo!"),
            ),
            (json!({"sourceLabels": ["a"], "regex": "o", "targetLabel": "b"}), Some("a=Foo b=baz")),
            (json!({"targetLabel": "b", "replacement": ""}), Some("a=Foo")),
            (json!({"action": "keep", "sourceLabels": ["missing"], "regex": ".+"}), None),
            (json!({"action": "Drop", "sourceLabels": ["a"], "regex": "F.*"}), None),
            (json!({"action": "keepequal", "sourceLabels": ["a"], "targetLabel": "b"}), None),
            (
                json!({"action": "dropequal", "sourceLabels": ["a"], "targetLabel": "b"}),
                Some("a=Foo b=baz"),
            ),
            (
                json!({"action": "hashmod", "sourceLabels": ["b"], "targetLabel": "b", "modulus": 1000}),
                Some("a=Foo b=976"),
            ),
            (
                json!({"action": "lowercase", "sourceLabels": ["a"], "targetLabel": "b"}),
                Some("a=Foo b=foo"),
            ),
            (
                json!({"action": "uppercase", "sourceLabels": ["a"], "targetLabel": "b"}),
                Some("a=Foo b=FOO"),
            ),
            (
                json!({"action": "labelmap", "regex": "(a)", "replacement": "x_$1"}),
                Some("a=Foo b=baz x_a=Foo"),
            ),
            (json!({"action": "labelkeep", "regex": "a"}), Some("a=Foo")),
            (json!({"action": "labeldrop", "regex": "a"}), Some("b=baz")),
            (
                json!({"sourceLabels": ["a"], "targetLabel": "a", "replacement": "$1".repeat(6000)}),
                None,
            ),
        ] {
            assert_eq!(run(rule.clone()).unwrap().as_deref(), expected, "{rule}");
        }
        for invalid in [
            json!({"action": "other"}),
            json!({"sourceLabels": ["a"]}),
            json!({"action": "hashmod", "targetLabel": "a"}),
            json!({"action": "keep", "regex": "("}),
            json!({"action": "keep", "source_labels": ["a"]}),
        ] {
            assert!(run(invalid.clone()).is_err(), "{invalid}");
        }
    }
}
