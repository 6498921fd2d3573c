//! The checks that claims, classes and slices have in common.

use std::collections::HashSet;

use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::scheduling::validate_node_selector;
use crate::api::resources::podspec::sources::validate_driver_name;
use crate::api::resources::{names, validate};
use crate::object::Value;
use crate::object::status::FieldError;

/// The longest list of requests, constraints, configurations, selectors, attributes or counters.
pub(super) const ITEMS_MAX: usize = 32;
/// The largest CEL expression or piece of a driver's own data.
pub(super) const BYTES_MAX: usize = 10 * 1024;
pub(super) const TAINT_EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];
const IDENTIFIER_BYTES_MAX: usize = 32;
const POOL_NAME_BYTES_MAX: usize = 253;
const BINDING_CONDITIONS_MAX: usize = 4;

pub(super) type Check<'a> = &'a dyn Fn(&Field, &mut Errors);

/// Validates a list's length and, unless it is too long, its items.
pub(super) fn validate_bounded_list(list: &Field, max: usize, check: Check, out: &mut Errors) {
    if list.len() > max {
        return out.push(list.too_many(max));
    }
    list.items().for_each(|item| check(&item, out));
}

/// Like [`validate_bounded_list`], for distinct strings or for objects that differ in the field `key`.
pub(super) fn validate_each_distinct(
    list: &Field,
    key: &str,
    max: usize,
    check: Check,
    out: &mut Errors,
) {
    validate_bounded_list(list, max, check, out);
    if list.len() > max {
        return;
    }

    let mut seen = HashSet::new();
    for item in list.items() {
        let name = item.value().as_str().unwrap_or(item.get(key).str_or_empty());
        if !seen.insert(name) {
            out.push(FieldError::duplicate(item.path(), name));
        }
    }
}

pub(super) fn validate_length(text: &Field, max: usize, out: &mut Errors) {
    if text.str_or_empty().len() > max {
        out.push(text.too_long(max));
    }
}

pub(super) fn validate_pool_name(name: &Field, out: &mut Errors) {
    validate_length(name, POOL_NAME_BYTES_MAX, out);
    validate::required_format(
        name,
        |name| name.split('/').flat_map(names::validate_dns_subdomain).take(2).collect(),
        out,
    );
}

/// Validates JSON that only a driver understands.
pub(super) fn validate_driver_data(data: &Field, out: &mut Errors) {
    match data.value() {
        Value::Null => out.push(data.required("")),
        value if value.to_string().len() > BYTES_MAX => out.push(data.too_long(BYTES_MAX)),
        Value::Object(_) => {}
        _ => out.push(data.invalid_omitting_value("must be a valid JSON object")),
    }
}

/// Validates the name of an attribute or a capacity: a C identifier with an optional domain prefix.
pub(super) fn validate_attribute_name(field: &Field, name: &str, out: &mut Errors) {
    let identifier = match name.split_once('/') {
        // Upstream does not check a name with several slashes.
        Some((_, rest)) if rest.contains('/') => return,
        Some(("", identifier)) => {
            out.push(field.invalid_with_value("", "the domain must not be empty"));
            identifier
        }
        Some((domain, identifier)) => {
            validate_driver_name(&field.named_child("", &domain.into()), out);
            identifier
        }
        None => name,
    };

    if identifier.len() > IDENTIFIER_BYTES_MAX {
        out.push(field.too_long(IDENTIFIER_BYTES_MAX));
    }
    if !identifier.starts_with(|c: char| !c.is_ascii_digit())
        || !identifier.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    {
        let detail = "a valid C identifier must start with alphabetic character or '_', followed by a \
                   string of alphanumeric characters or '_'";
        out.push(field.invalid_with_value(identifier, detail));
    }
}

/// Requires that exactly one of `fields` says on which nodes a slice or a device is available.
pub(super) fn validate_node_fields(parent: &Field, fields: &[&str], out: &mut Errors) {
    let mut count = 0;
    for name in fields {
        let field = parent.get(name);
        match field.value() {
            Value::Null => {}
            Value::Bool(false) => out.push(field.invalid("must be either unset or set to true")),
            value if value == "" => out.push(field.invalid("must be either unset or not empty")),
            _ => count += 1,
        }
    }

    validate::optional_format(&parent.get("nodeName"), names::validate_dns_subdomain, out);
    let selector = parent.get("nodeSelector");
    if selector.is_set() {
        validate_node_selector(&selector, out);
    }

    let rule = format!("exactly one of `{}` is required", fields.join("`, `"));
    match count {
        0 => out.push(parent.required(&rule)),
        1 => {}
        _ => {
            out.push(parent.invalid_omitting_value(format!("{rule}, but multiple fields are set")))
        }
    }
}

/// Validates the conditions that a pod waits for before it is bound, on a device or its allocation.
pub(super) fn validate_binding_conditions(device: &Field, out: &mut Errors) {
    let awaited = device.get("bindingConditions");
    let failures = device.get("bindingFailureConditions");

    for (list, other) in [(&awaited, &failures), (&failures, &awaited)] {
        let check = |name: &Field, out: &mut Errors| {
            validate::string_format(name, names::validate_qualified_name, out);
        };
        validate_each_distinct(list, "", BINDING_CONDITIONS_MAX, &check, out);

        if list.is_empty() && !other.is_empty() {
            out.push(
                list.invalid("bindingConditions and bindingFailureConditions need each other"),
            );
        }
    }

    for failure in failures.items().take(BINDING_CONDITIONS_MAX) {
        if awaited.items().any(|condition| condition.value() == failure.value()) {
            out.push(failure.invalid("must not also be in bindingConditions"));
        }
    }
}
