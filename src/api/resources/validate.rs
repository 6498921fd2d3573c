//! Validation helpers shared by many kinds: required and allowed values, labels, selectors, numbers,
//! quantities, ports and immutability.
//!
//! They take a [`Field`], so the same error has the same message for every kind.

use std::collections::HashSet;

use super::field::{Errors, Field};
use super::names::{self, Format};
use crate::object::quantity::Quantity;
use crate::object::selector::Selector;
use crate::object::status::FieldError;
use crate::object::{Value, meta};

/// Upstream's message for a negative number.
pub(super) const NEGATIVE: &str = "must be greater than or equal to 0";
/// Upstream's message for a number that must be positive.
pub(super) const NOT_POSITIVE: &str = "must be greater than zero";
/// Upstream's message for a change to an immutable field.
pub(super) const IMMUTABLE: &str = "field is immutable";
/// The supported port protocols.
pub(super) const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

/// Validates a string's format, even if it is empty.
pub(super) fn string_format(field: &Field, format: Format, out: &mut Errors) {
    for message in format(field.str_or_empty()) {
        out.push(field.invalid_with_value(field.str_or_empty(), message));
    }
}

/// Validates a string's format, unless the string is empty or missing.
pub(super) fn optional_format(field: &Field, check: Format, out: &mut Errors) {
    if !field.str_or_empty().is_empty() {
        string_format(field, check, out);
    }
}

/// Validates the format of a string that is a pointer in upstream's Go type: it may be unset, but not
/// empty.
pub(super) fn format_if_set(field: &Field, check: Format, out: &mut Errors) {
    if field.is_set() {
        string_format(field, check, out);
    }
}

/// Requires one of the `allowed` values. An empty string is reported as unsupported.
pub(super) fn supported_value(field: &Field, allowed: &[&str], out: &mut Errors) {
    if !allowed.contains(&field.str_or_empty()) {
        out.push(FieldError::not_supported(field.path(), field.str_or_empty(), allowed));
    }
}

/// Requires the field `member` to be unique among the items of a list.
pub(super) fn unique_by_field(list: &Field, member: &str, out: &mut Errors) {
    let mut seen = HashSet::new();
    for item in list.items() {
        let key = item.get(member);
        if !seen.insert(key.str_or_empty()) {
            out.push(key.duplicate());
        }
    }
}

/// Returns the distinct values of the field `member` in a list's items.
pub(super) fn distinct_field_values<'v>(list: &Field<'_, 'v>, member: &str) -> HashSet<&'v str> {
    list.items().map(|item| item.get(member).str_or_empty()).collect()
}

/// Parses a LabelSelector. Returns `None` if it is invalid.
pub(super) fn parse_selector(field: &Field) -> Option<Selector> {
    let mut errors = Errors::new();
    label_selector(field, &mut errors);
    Selector::from_label_selector(field.value()).ok().filter(|_| errors.is_empty())
}

/// Requires a non-empty string and validates its format.
pub(super) fn required_format(field: &Field, check: Format, out: &mut Errors) {
    if field.str_or_empty().is_empty() {
        out.push(field.required(""));
    } else {
        string_format(field, check, out);
    }
}

/// Requires a non-empty value.
pub(super) fn require_non_empty(field: &Field, out: &mut Errors) {
    if field.is_empty() {
        out.push(field.required(""));
    }
}

/// Requires one of the `allowed` values. An empty string is reported as missing.
pub(super) fn require_one_of(field: &Field, allowed: &[&str], out: &mut Errors) {
    if field.str_or_empty().is_empty() {
        out.push(field.required(""));
    } else {
        optional_one_of(field, allowed, out);
    }
}

/// Requires one of the `allowed` values if the field is set.
pub(super) fn optional_one_of(field: &Field, allowed: &[&str], out: &mut Errors) {
    if field.is_set() && !allowed.contains(&field.str_or_empty()) {
        out.push(field.not_supported(allowed));
    }
}

/// Rejects a negative integer.
pub(super) fn non_negative(field: &Field, out: &mut Errors) {
    if field.as_integer().is_some_and(|number| number < 0) {
        out.push(field.invalid(NEGATIVE));
    }
}

/// Rejects a negative integer in any of the child fields `names`.
pub(super) fn all_non_negative(parent: &Field, names: &[&str], out: &mut Errors) {
    for name in names {
        non_negative(&parent.get(name), out);
    }
}

/// Rejects an integer outside the inclusive range.
pub(super) fn in_range(field: &Field, low: i64, high: i64, out: &mut Errors) {
    if field.as_integer().is_some_and(|number| number < low || number > high) {
        out.push(field.invalid(format!("must be between {low} and {high}, inclusive")));
    }
}

/// Requires a port number between 1 and 65535.
pub(super) fn port_number(field: &Field, out: &mut Errors) {
    if let Some(message) = names::validate_port_number(field.as_integer().unwrap_or(0)) {
        out.push(field.invalid_with_value(field.as_integer().unwrap_or(0), message));
    }
}

/// Validates an IntOrString port: a number or an IANA service name.
pub(super) fn port_number_or_name(field: &Field, out: &mut Errors) {
    if field.value().is_string() {
        string_format(field, names::validate_port_name, out);
    } else {
        port_number(field, out);
    }
}

/// Requires a port protocol of TCP, UDP or SCTP.
pub(super) fn protocol(field: &Field, out: &mut Errors) {
    require_one_of(field, PROTOCOLS, out);
}

/// Validates a map of labels, such as `metadata.labels` or a node selector.
pub(super) fn labels(field: &Field, out: &mut Errors) {
    for (key, value) in field.entries() {
        for message in names::validate_qualified_name(key) {
            out.push(field.invalid_with_value(key, message));
        }
        for message in names::validate_label_value(value.str_or_empty()) {
            out.push(field.invalid_with_value(value.str_or_empty(), message));
        }
    }
}

/// Validates annotation keys and the total size of the map.
pub(super) fn annotations(field: &Field, out: &mut Errors) {
    let mut bytes = 0;
    for (key, value) in field.entries() {
        for message in names::validate_qualified_name(&key.to_lowercase()) {
            out.push(field.invalid_with_value(key, message));
        }
        bytes += key.len() + value.str_or_empty().len();
    }
    let max = crate::stdx::limits::ANNOTATIONS_BYTES_MAX;
    if bytes > max {
        out.push(field.too_long(max));
    }
}

/// Validates the metadata of a claim template, which may set only labels and annotations.
pub(super) fn template_metadata(metadata: &Field, out: &mut Errors) {
    for (name, _) in metadata.entries() {
        let field = metadata.get(name);
        match name {
            "labels" => labels(&field, out),
            "annotations" => annotations(&field, out),
            _ if field.is_empty() => {}
            _ => out.push(field.forbidden("cannot be set")),
        }
    }
}

/// Validates a `metav1.LabelSelector`.
pub(super) fn label_selector(field: &Field, out: &mut Errors) {
    labels(&field.get("matchLabels"), out);

    let expressions = field.get("matchExpressions");
    for expression in expressions.items() {
        let values = expression.get("values");
        let operator = expression.get("operator");
        match operator.str_or_empty() {
            "In" | "NotIn" if values.is_empty() => {
                out.push(values.required("must be specified when `operator` is 'In' or 'NotIn'"));
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                out.push(values.forbidden(
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                ));
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            other => out.push(operator.invalid_with_value(other, "not a valid selector operator")),
        }

        string_format(&expression.get("key"), names::validate_qualified_name, out);
        for value in values.items() {
            string_format(&value, names::validate_label_value, out);
        }
    }
}

/// Returns whether a LabelSelector is empty.
pub(super) fn selects_everything(selector: &Field) -> bool {
    selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty()
}

/// Checks that a selector matches the labels of its pod template.
pub(super) fn selector_matches(selector: &Field, template: &Field, out: &mut Errors) {
    let Some(parsed) = parse_selector(selector) else { return };
    template_matches_selector(&parsed, template, out);
}

/// Checks that an already parsed selector matches the labels of a pod template.
pub(super) fn template_matches_selector(selector: &Selector, template: &Field, out: &mut Errors) {
    let metadata = template.get("metadata");
    let labels = metadata.get("labels");
    if !selector.is_everything() && !selector.matches(labels.value().as_object()) {
        out.push(labels.invalid("`selector` does not match template `labels`"));
    }
}

/// Parses a resource quantity. Returns `None` if it is missing or malformed; request decoding has already
/// rejected malformed ones.
pub(super) fn parse_quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::String(text) => Quantity::parse(text).ok(),
        Value::Number(number) => Quantity::parse(&number.to_string()).ok(),
        _ => None,
    }
}

/// Rejects a negative quantity.
pub(super) fn quantity_non_negative(field: &Field, out: &mut Errors) {
    if let Some(quantity) = parse_quantity(field.value()).filter(Quantity::is_negative) {
        out.push(field.invalid_with_value(quantity.to_string(), NEGATIVE));
    }
}

/// Validates a resource quantity: non-negative, and an integer if the resource is countable.
pub(super) fn resource_amount(resource: &str, field: &Field, out: &mut Errors) {
    quantity_non_negative(field, out);
    let Some(amount) = parse_quantity(field.value()) else { return };
    if is_integer_resource(resource) && !amount.is_whole() {
        out.push(field.invalid_with_value(amount.to_string(), "must be an integer"));
    }
}

/// Returns whether a resource is countable: an object count or an extended resource.
fn is_integer_resource(name: &str) -> bool {
    matches!(
        name,
        "resourcequotas"
            | "services"
            | "replicationcontrollers"
            | "secrets"
            | "configmaps"
            | "persistentvolumeclaims"
            | "pods"
            | "services.nodeports"
            | "services.loadbalancers"
    ) || is_extended_resource(name)
}

/// Returns whether `name` is an extended resource, such as "nvidia.com/gpu".
pub(super) fn is_extended_resource(name: &str) -> bool {
    !is_native_resource(name)
        && !name.starts_with("requests.")
        && names::validate_qualified_name(&format!("requests.{name}")).is_empty()
}

/// Returns whether `name` has no domain or is in the `kubernetes.io` domain.
pub(super) fn is_native_resource(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Reports a "field is immutable" error if the new value differs from the old one.
pub(super) fn immutable(new: &Field, old: &Field, out: &mut Errors) {
    if !semantic_eq(new.value(), old.value()) {
        out.push(new.invalid(IMMUTABLE));
    }
}

/// Reports a "field is immutable" error if the new and old objects differ at `path`.
pub(super) fn immutable_at(new: &Value, old: &Value, path: &[&str], out: &mut Errors) {
    let new = meta::at(new, path).unwrap_or(&Value::Null);
    let old = meta::at(old, path).unwrap_or(&Value::Null);
    if !semantic_eq(new, old) {
        out.push(FieldError::invalid(path.join("."), new.clone(), IMMUTABLE));
    }
}

/// Compares two values like apimachinery's `Semantic.DeepEqual`: a missing value equals null, an empty
/// list and an empty map. Quantities compare as strings, because decoding has made them canonical.
pub(super) fn semantic_eq(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(left), Value::Object(right)) => {
            let keys = left.keys().chain(right.keys().filter(|key| !left.contains_key(*key)));
            keys.into_iter().all(|key| {
                semantic_eq(
                    left.get(key).unwrap_or(&Value::Null),
                    right.get(key).unwrap_or(&Value::Null),
                )
            })
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(a, b)| semantic_eq(a, b))
        }
        _ => a == b || (is_null_or_empty(a) && is_null_or_empty(b)),
    }
}

fn is_null_or_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

/// Validates a non-negative integer or a percentage string.
pub(super) fn int_or_percent(field: &Field, out: &mut Errors) {
    if field.value().is_string() {
        string_format(field, names::validate_percentage, out);
    } else {
        non_negative(field, out);
    }
}

/// Rejects a percentage above 100.
pub(super) fn at_most_100_percent(field: &Field, out: &mut Errors) {
    if parse_percentage(field).is_some_and(|percent| percent > 100) {
        out.push(field.invalid("must not be greater than 100%"));
    }
}

/// Parses a non-negative percentage such as "25%".
pub(super) fn parse_percentage(field: &Field) -> Option<i64> {
    field.str_or_empty().strip_suffix('%')?.parse().ok().filter(|percent: &i64| *percent >= 0)
}

/// Returns the numeric part of an IntOrString, such as 25 for "25%", or 0 if there is none.
pub(super) fn int_or_percent_number(field: &Field) -> i64 {
    parse_percentage(field).or(field.as_integer()).unwrap_or(0)
}

/// Validates a domain-prefixed path such as "acme.io/foo".
pub(super) fn domain_prefixed_path(field: &Field, out: &mut Errors) {
    let text = field.str_or_empty();
    let (domain, path) = text.split_once('/').unwrap_or((text, ""));
    if text.is_empty() {
        out.push(field.required(""));
        return;
    }
    if path.is_empty() || domain.is_empty() {
        out.push(field.invalid("must be a domain-prefixed path (such as \"acme.io/foo\")"));
        return;
    }
    for message in names::validate_dns_subdomain(domain) {
        out.push(field.invalid_with_value(domain, message));
    }
}

/// Validates a path inside a volume: relative, and without "..".
pub(super) fn relative_volume_path(field: &Field, out: &mut Errors) {
    if field.str_or_empty().starts_with('/') {
        out.push(field.invalid("must be a relative path"));
    }
    reject_dot_dot_segments(field, out);
}

/// Rejects a path that contains a ".." element.
pub(super) fn reject_dot_dot_segments(field: &Field, out: &mut Errors) {
    if field.str_or_empty().split('/').any(|part| part == "..") {
        out.push(field.invalid("must not contain '..'"));
    }
}

/// Validates a file path inside a volume: relative, without ".." elements, and without the ".." prefix
/// that the kubelet's atomic writer reserves.
pub(super) fn non_reserved_volume_path(field: &Field, out: &mut Errors) {
    relative_volume_path(field, out);
    if field.str_or_empty().starts_with("..") && !field.str_or_empty().starts_with("../") {
        out.push(field.invalid("must not start with '..'"));
    }
}

/// Validates Unix permission bits.
pub(super) fn file_mode(field: &Field, out: &mut Errors) {
    if field.as_integer().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        out.push(field.invalid("must be a number between 0 and 0777 (octal), both inclusive"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn unset_equals_empty() {
        assert!(semantic_eq(&json!({"a": null, "b": [1]}), &json!({"b": [1], "c": {}})));
        assert!(!semantic_eq(&json!({"a": 1}), &json!({})));
        assert!(!semantic_eq(&json!([1]), &json!([1, 2])));
    }

    #[test]
    fn selector_errors_match_upstream() {
        let object = json!({"selector": {
            "matchLabels": {"a b": "x"},
            "matchExpressions": [{"key": "k", "operator": "In"}, {"key": "k", "operator": "Is"}],
        }});
        let (root, mut out) = (Field::root(&object), Errors::new());
        label_selector(&root.get("selector"), &mut out);
        let texts: Vec<String> = out.iter().map(ToString::to_string).collect();
        assert!(texts[0].starts_with("selector.matchLabels: Invalid value: \"a b\": name part"));
        assert_eq!(
            texts[1],
            "selector.matchExpressions[0].values: Required value: must be specified when \
             `operator` is 'In' or 'NotIn'"
        );
        assert_eq!(
            texts[2],
            "selector.matchExpressions[1].operator: Invalid value: \"Is\": not a valid selector \
             operator"
        );
    }
}
