//! The differences between two versions of an object, for people to read.
//!
//! No value of a Secret is copied, also not of one inside another object. The result has a bounded size,
//! and equal fields are only compared, so this is cheaper than encoding the object once.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{Difference, DifferenceType};
use crate::object::Value;
use crate::object::well_known::annotation::LAST_APPLIED;
use crate::stdx::encoding::excerpt::first_bytes;

/// The comparison stops once its differences have this size.
const BYTES_MAX: usize = 8 * 1024;
const BYTES_PER_DIFFERENCE: usize = 64;
/// The longest path, value or line.
const TEXT_BYTES_MAX: usize = 300;
/// How much of a long value is shown before its first difference.
const CONTEXT_BYTES: usize = 40;
const LINES_MAX: usize = 60;

#[derive(Default)]
pub(crate) struct Comparison {
    pub differences: Vec<Difference>,
    /// Whether there are more differences than these.
    pub is_cut: bool,
    bytes: usize,
    is_in_secret: bool,
}

impl Comparison {
    pub(crate) fn of(old: &Value, new: &Value, is_secret: bool) -> Self {
        let mut comparison = Self { is_in_secret: is_secret, ..Self::default() };
        comparison.compare_fields("", old, new);
        comparison
    }

    /// Records the differences between two values at `path`. `Null` stands for an absent value.
    fn compare(&mut self, path: &str, old: &Value, new: &Value) {
        if self.bytes > BYTES_MAX {
            self.is_cut = true;
            return;
        }

        let was_in_secret = self.is_in_secret;
        self.is_in_secret |= is_secret(old) || is_secret(new);

        if has_fields(old) || has_fields(new) {
            self.compare_fields(path, old, new);
        } else if !self.is_in_secret && (has_nested_items(old) || has_nested_items(new)) {
            self.compare_items(path, items(old), items(new));
        } else {
            self.add(path, old, new);
        }
        self.is_in_secret = was_in_secret;
    }

    fn compare_fields(&mut self, path: &str, old: &Value, new: &Value) {
        let item = if new.is_null() { old } else { new };
        let added = keys(new).filter(|key| old.get(key).is_none());
        for key in keys(old).chain(added) {
            if !is_ignored(path, key) && old[key] != new[key] && !repeats_name(path, key, item) {
                let separator = if path.is_empty() { "" } else { "." };
                let path = shorten(&format!("{path}{separator}{key}"), 0);
                self.compare(&path, &old[key], &new[key]);
            }
        }
    }

    fn compare_items(&mut self, path: &str, old: &[Value], new: &[Value]) {
        let Some((old_named, new_named)) = by_name(old).zip(by_name(new)) else {
            return self.compare_positions(path, old, new);
        };

        let added = names(new).filter(|name| !old_named.contains_key(name));
        for name in names(old).chain(added) {
            let old = old_named.get(name).copied().unwrap_or(&Value::Null);
            let new = new_named.get(name).copied().unwrap_or(&Value::Null);
            if old != new {
                self.compare(&shorten(&format!("{path}[{name}]"), 0), old, new);
            }
        }

        // The order matters for init containers and for variables that refer to others.
        let old_order = Vec::from_iter(names(old).filter(|name| new_named.contains_key(name)));
        let new_order = Vec::from_iter(names(new).filter(|name| old_named.contains_key(name)));
        if old_order != new_order {
            self.compare(&format!("{path} (order)"), &old_order.into(), &new_order.into());
        }
    }

    fn compare_positions(&mut self, path: &str, old: &[Value], new: &[Value]) {
        // Without the common end, an insertion would change all later items.
        let pairs = old.iter().rev().zip(new.iter().rev());
        let common = pairs.take_while(|(old, new)| old == new).count();
        let old = &old[..old.len() - common];
        let new = &new[..new.len() - common];

        for index in 0..old.len().max(new.len()) {
            let old = old.get(index).unwrap_or(&Value::Null);
            let new = new.get(index).unwrap_or(&Value::Null);
            if old != new {
                self.compare(&format!("{path}[{index}]"), old, new);
            }
        }
    }

    fn add(&mut self, path: &str, old: &Value, new: &Value) {
        let r#type = match (old, new) {
            (Value::Null, _) => DifferenceType::Added,
            (_, Value::Null) => DifferenceType::Removed,
            _ => DifferenceType::Changed,
        };
        let mut difference =
            Difference { path: path.to_owned(), r#type, old: None, new: None, lines: Vec::new() };

        if !self.is_in_secret {
            let old_text = text(old);
            let new_text = text(new);
            if old_text.contains('\n') || new_text.contains('\n') {
                difference.lines = self.changed_lines(&old_text, &new_text);
            } else {
                let start = common_length(&old_text, &new_text);
                difference.old = (!old.is_null()).then(|| shorten(&old_text, start));
                difference.new = (!new.is_null()).then(|| shorten(&new_text, start));
            }
        }

        let texts = difference.lines.iter().chain(&difference.old).chain(&difference.new);
        self.bytes += BYTES_PER_DIFFERENCE + path.len() + texts.map(String::len).sum::<usize>();
        self.differences.push(difference);
    }

    /// Returns the lines that differ, each marked with `-` or `+`. The result may be longer than the shortest
    /// diff, because finding that would take quadratic time.
    fn changed_lines(&mut self, old: &str, new: &str) -> Vec<String> {
        let mut old = old.split_inclusive('\n').peekable();
        let mut new = new.split_inclusive('\n').peekable();
        let mut lines = Vec::new();

        while old.peek().is_some() || new.peek().is_some() {
            if old.peek() == new.peek() {
                old.next();
                new.next();
                continue;
            }
            if lines.len() >= LINES_MAX {
                self.is_cut = true;
                break;
            }

            let mut removed = Vec::from_iter(old.clone().take(LINES_MAX / 2));
            let mut added = Vec::from_iter(new.clone().take(LINES_MAX / 2));
            end_at_common_line(&mut removed, &mut added);
            lines.extend(old.by_ref().take(removed.len()).map(|line| marked('-', line)));
            lines.extend(new.by_ref().take(added.len()).map(|line| marked('+', line)));
        }
        lines
    }
}

/// Cuts both lists before the nearest line that they share.
fn end_at_common_line(old: &mut Vec<&str>, new: &mut Vec<&str>) {
    for distance in 1..old.len() + new.len() {
        for (index, line) in old.iter().enumerate().take(distance + 1) {
            if new.get(distance - index).is_some_and(|other| other == line) {
                old.truncate(index);
                new.truncate(distance - index);
                return;
            }
        }
    }
}

fn marked(sign: char, line: &str) -> String {
    format!("{sign}{}", shorten(line.trim_end_matches('\n'), 0))
}

/// Whether a field is the server's own, or repeats the others.
fn is_ignored(parent: &str, key: &str) -> bool {
    match parent {
        "" => key == "status",
        "metadata" => matches!(key, "managedFields" | "resourceVersion" | "generation"),
        _ => key == LAST_APPLIED,
    }
}

/// Whether a field is an item's name, which the paths of its other fields show already.
fn repeats_name(path: &str, key: &str, item: &Value) -> bool {
    key == "name" && keys(item).count() > 1 && path.ends_with(&format!("[{}]", text(&item[key])))
}

/// Whether a value is a Secret with data. A reference to a Secret has the same `kind`, but no data.
fn is_secret(value: &Value) -> bool {
    value["kind"] == "Secret" && (has_fields(&value["data"]) || has_fields(&value["stringData"]))
}

fn keys(value: &Value) -> impl Iterator<Item = &str> {
    value.as_object().into_iter().flatten().map(|(key, _)| key.as_str())
}

fn has_fields(value: &Value) -> bool {
    keys(value).next().is_some()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn has_nested_items(value: &Value) -> bool {
    items(value).iter().any(|item| item.is_object() || item.is_array())
}

fn names(items: &[Value]) -> impl Iterator<Item = &str> {
    items.iter().filter_map(|item| item["name"].as_str())
}

/// Returns the items by name, or `None` unless every item has a unique name.
fn by_name(items: &[Value]) -> Option<BTreeMap<&str, &Value>> {
    let named = BTreeMap::from_iter(names(items).zip(items));
    (named.len() == items.len()).then_some(named)
}

fn text(value: &Value) -> Cow<'_, str> {
    match value {
        Value::Null => "".into(),
        Value::String(text) => text.into(),
        other => other.to_string().into(),
    }
}

fn common_length(old: &str, new: &str) -> usize {
    old.bytes().zip(new.bytes()).take_while(|(old, new)| old == new).count()
}

/// Cuts a long text to the part around the byte at `focus`.
fn shorten(text: &str, focus: usize) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }

    let start = first_bytes(text, focus.saturating_sub(CONTEXT_BYTES)).len();
    let end = first_bytes(text, start + TEXT_BYTES_MAX).len();
    let before = if start > 0 { "…" } else { "" };
    let after = if end < text.len() { "…" } else { "" };
    format!("{before}{}{after}", &text[start..end])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn differences(old: Value, new: Value) -> Value {
        json!(Comparison::of(&old, &new, false).differences)
    }

    #[test]
    fn items_are_matched_by_name_or_position() {
        let old = json!({"env": [{"name": "A", "value": "1"}, {"name": "B"}],
            "rules": [{"host": "b"}], "status": 1});
        let new = json!({"env": [{"name": "B"}, {"name": "A", "value": "2"},
                {"name": "C", "value": "3"}],
            "rules": [{"host": "a"}, {"host": "b"}], "status": 2});

        let expected = json!([
            {"path": "env[A].value", "type": "changed", "old": "1", "new": "2"},
            {"path": "env[C].value", "type": "added", "new": "3"},
            {"path": "env (order)", "type": "changed",
                "old": r#"["A","B"]"#, "new": r#"["B","A"]"#},
            {"path": "rules[0].host", "type": "added", "new": "a"},
        ]);
        assert_eq!(differences(old, new), expected);
    }

    #[test]
    fn long_values_show_the_part_that_changed() {
        let lines = "same\n".repeat(1000);
        let word = "ü".repeat(1000);
        let old = json!({"file": format!("a\n{lines}b\nc\n"), "word": format!("{word}1")});
        let new = json!({"file": format!("x\ny\n{lines}c\n"), "word": format!("{word}2")});

        let found = differences(old, new);
        assert_eq!(found[0]["lines"], json!(["-a", "+x", "+y", "-b"]));
        assert_eq!(found[1]["new"], format!("…{}2", "ü".repeat(20)));
    }

    #[test]
    fn a_secret_shows_no_value_even_inside_another_object() {
        let secret = json!({"kind": "Secret", "data": {"key": "hidden"},
            "metadata": {"annotations": {LAST_APPLIED: "hidden", "copy": "hidden\n"}}});

        let expected = json!([
            {"path": "data.key", "type": "added"},
            {"path": "metadata.annotations.copy", "type": "added"},
        ]);
        let found = Comparison::of(&json!({"kind": "Secret"}), &secret, true);
        assert_eq!(json!(found.differences), expected);

        let embedded = differences(json!({}), json!({"objects": [[secret]]})).to_string();
        assert!(embedded.contains("data.key") && !embedded.contains("hidden"), "{embedded}");
    }

    #[test]
    fn the_result_is_bounded() {
        let many = Value::from_iter((0..5000).map(|key| (key.to_string(), "line\n".repeat(99))));
        let found = Comparison::of(&json!({}), &many, false);

        assert!(found.is_cut && json!(found.differences).to_string().len() < 2 * BYTES_MAX);
    }
}
