//! Prometheus' relabeling rules, in the form that ServiceMonitors and PodMonitors give them.

use std::collections::BTreeMap;

use md5::{Digest, Md5};
use regex::{Captures, Regex};
use serde::Deserialize;

use crate::monitoring::storage::anchored_regex;

/// Rules can multiply text, so a label set that grows past these limits is dropped.
const EXPANDED_BYTES_MAX: usize = 16 * 1024;
const LABELS_MAX: usize = 2048;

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
enum Action {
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

#[derive(Clone, Debug)]
pub(super) struct Rule {
    spec: RuleSpec,
    action: Action,
    regex: Regex,
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        self.spec == other.spec
    }
}

impl Rule {
    pub(super) fn new(spec: RuleSpec) -> Result<Self, String> {
        let (action, needs_target) = match spec.action.to_ascii_lowercase().as_str() {
            "" | "replace" => (Action::Replace, true),
            "keep" => (Action::Keep, false),
            "drop" => (Action::Drop, false),
            "keepequal" => (Action::KeepEqual, true),
            "dropequal" => (Action::DropEqual, true),
            "hashmod" if spec.modulus == 0 => {
                return Err("the action hashmod needs a modulus".into());
            }
            "hashmod" => (Action::HashMod, true),
            "lowercase" => (Action::Lowercase, true),
            "uppercase" => (Action::Uppercase, true),
            "labelmap" => (Action::LabelMap, false),
            "labelkeep" => (Action::LabelKeep, false),
            "labeldrop" => (Action::LabelDrop, false),
            _ => return Err(format!("unknown action {:?}", spec.action)),
        };
        if needs_target && spec.target_label.is_empty() {
            return Err(format!("the action {action:?} needs a targetLabel"));
        }
        if spec.source_labels.len() > 64 {
            return Err("a rule may have at most 64 sourceLabels".to_owned());
        }
        let regex = anchored_regex(if spec.regex.is_empty() { "(.*)" } else { &spec.regex })?;
        Ok(Self { spec, action, regex })
    }

    /// Returns `None` if the label set is dropped.
    fn apply(&self, labels: &mut LabelMap) -> Option<()> {
        let RuleSpec { source_labels, separator, target_label: target, replacement, .. } =
            &self.spec;
        let values: Vec<&str> = source_labels.iter().map(|name| value_of(labels, name)).collect();
        let source = values.join(separator.as_deref().unwrap_or(";"));
        let replacement = replacement.as_deref().unwrap_or("$1");
        match self.action {
            Action::Keep => self.regex.is_match(&source).then_some(())?,
            Action::Drop => (!self.regex.is_match(&source)).then_some(())?,
            Action::KeepEqual => (value_of(labels, target) == source).then_some(())?,
            Action::DropEqual => (value_of(labels, target) != source).then_some(())?,
            Action::Lowercase => set_label(labels, target.clone(), source.to_lowercase())?,
            Action::Uppercase => set_label(labels, target.clone(), source.to_uppercase())?,
            Action::HashMod => {
                let digest = Md5::digest(source.as_bytes());
                let hash =
                    digest[8..].iter().fold(0_u64, |hash, byte| (hash << 8) | u64::from(*byte));
                set_label(labels, target.clone(), (hash % self.spec.modulus).to_string())?;
            }
            Action::Replace => {
                if let Some(groups) = self.regex.captures(&source) {
                    set_label(labels, expand(&groups, target)?, expand(&groups, replacement)?)?;
                }
            }
            Action::LabelMap => {
                for (name, value) in labels.clone() {
                    if let Some(groups) = self.regex.captures(&name) {
                        set_label(labels, expand(&groups, replacement)?, value)?;
                    }
                }
            }
            Action::LabelKeep => labels.retain(|name, _| self.regex.is_match(name)),
            Action::LabelDrop => labels.retain(|name, _| !self.regex.is_match(name)),
        }
        Some(())
    }
}

/// Applies rules in order. Returns `None` if they drop the label set.
pub(super) fn relabel(rules: &[Rule], mut labels: LabelMap) -> Option<LabelMap> {
    rules.iter().try_for_each(|rule| rule.apply(&mut labels))?;
    Some(labels)
}

/// Returns the value of a label, or "" if it is absent.
pub(super) fn value_of<'a>(labels: &'a LabelMap, name: &str) -> &'a str {
    labels.get(name).map_or("", String::as_str)
}

fn set_label(labels: &mut LabelMap, name: String, value: String) -> Option<()> {
    let is_within_limits = value.len() <= EXPANDED_BYTES_MAX && labels.len() < LABELS_MAX;
    if value.is_empty() {
        labels.remove(&name);
    } else if !name.is_empty() {
        labels.insert(name, value);
    }
    is_within_limits.then_some(())
}

fn expand(groups: &Captures<'_>, template: &str) -> Option<String> {
    let longest = template.len() + template.matches('$').count() * groups[0].len();
    let mut text = (longest <= 64 * EXPANDED_BYTES_MAX).then(String::new)?;
    groups.expand(template, &mut text);
    (text.len() <= EXPANDED_BYTES_MAX).then_some(text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object::Value;

    fn run(rule: Value) -> Result<Option<String>, String> {
        let rule = Rule::new(serde_json::from_value(rule).map_err(|error| error.to_string())?)?;
        let labels = [("a", "Foo"), ("b", "baz")].map(|(name, value)| (name.into(), value.into()));
        let result = relabel(&[rule], labels.into());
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
