//! Declarative validation: tables of (field path, rule) pairs.
//!
//! Most kinds only need required, enum, range and immutability checks. A table is shorter than code and
//! always reports the right field path.

use super::field::{Errors, Field};
use super::names::Format;
use super::validate;
use crate::object::Value;

/// A validation rule for one field.
#[derive(Clone, Copy)]
pub(super) enum FieldValidationRule {
    /// The field must be set and not empty.
    Required,
    /// The field is required and must be one of these values.
    OneOf(&'static [&'static str]),
    /// If set, the field must be one of these values.
    OptionalOneOf(&'static [&'static str]),
    /// The integer must not be negative.
    NonNegative,
    /// The integer must be within this inclusive range.
    Range(i64, i64),
    /// The field is required and must pass this string format check, such as DNS label.
    RequiredFormat(Format),
    /// If not empty, the field must pass this string format check.
    OptionalFormat(Format),
    /// The field must be a valid `metav1.LabelSelector`.
    Selector,
    /// The field must be a map of valid label keys and values.
    Labels,
    /// The field must be a non-negative resource quantity.
    Quantity,
    /// The field is validated by this function.
    Check(fn(&Field, &mut Errors)),
}

/// A table of (field path, validation rule) pairs. In a path, `[]` selects every list item, as in
/// `spec.ports[].name`.
pub(super) type Rules = &'static [(&'static str, FieldValidationRule)];

/// Validates an object against `rules`.
pub(super) fn validate_object(object: &Value, rules: Rules) -> Errors {
    let mut out = Errors::new();
    validate_relative_to(&Field::root(object), rules, &mut out);
    out
}

/// Validates a nested field against rules whose paths are relative to that field.
pub(super) fn validate_relative_to(field: &Field, rules: Rules, out: &mut Errors) {
    for (path, rule) in rules {
        visit_path(field, path, &mut |found| apply_rule_to_field(found, rule, out));
    }
}

/// Calls `visit` with each field at a path in the syntax of [`Rules`].
pub(super) fn visit_path(field: &Field, path: &str, visit: &mut dyn FnMut(&Field)) {
    if path.is_empty() {
        return visit(field);
    }

    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    match step.strip_suffix("[]") {
        Some(name) => {
            let list = field.get(name);
            list.items().for_each(|item| visit_path(&item, rest, visit));
        }
        None => {
            let member = field.get(step);
            // A nested field is not required if its parent is unset.
            if !rest.is_empty() && !member.is_set() {
                return;
            }
            visit_path(&member, rest, visit);
        }
    }
}

fn apply_rule_to_field(field: &Field, rule: &FieldValidationRule, out: &mut Errors) {
    match rule {
        FieldValidationRule::Required => validate::require_non_empty(field, out),
        FieldValidationRule::OneOf(allowed) => validate::require_one_of(field, allowed, out),
        FieldValidationRule::OptionalOneOf(allowed) => {
            validate::optional_one_of(field, allowed, out)
        }
        FieldValidationRule::NonNegative => validate::non_negative(field, out),
        FieldValidationRule::Range(low, high) => validate::in_range(field, *low, *high, out),
        FieldValidationRule::RequiredFormat(format) => {
            validate::required_format(field, *format, out)
        }
        FieldValidationRule::OptionalFormat(format) => {
            validate::optional_format(field, *format, out)
        }
        FieldValidationRule::Selector => validate::label_selector(field, out),
        FieldValidationRule::Labels => validate::labels(field, out),
        FieldValidationRule::Quantity => validate::quantity_non_negative(field, out),
        FieldValidationRule::Check(check) => check(field, out),
    }
}

/// Rejects changes to the fields at the dotted `paths`.
pub(super) fn check_immutable(new: &Value, old: &Value, paths: &[&str], out: &mut Errors) {
    for path in paths {
        let steps: Vec<&str> = path.split('.').collect();
        validate::immutable_at(new, old, &steps, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rules_apply_to_list_items_and_skip_missing_parents() {
        const RULES: Rules = &[
            ("spec.kind", FieldValidationRule::OneOf(&["A", "B"])),
            ("spec.ports[].port", FieldValidationRule::Range(1, 65_535)),
            ("spec.extra.name", FieldValidationRule::Required),
        ];
        let object = json!({"spec": {"kind": "C", "ports": [{"port": 80}, {"port": 0}]}});
        let texts: Vec<String> =
            validate_object(&object, RULES).iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "spec.kind: Unsupported value: \"C\": supported values: \"A\", \"B\"",
                "spec.ports[1].port: Invalid value: 0: must be between 1 and 65535, inclusive",
            ]
        );
    }
}
