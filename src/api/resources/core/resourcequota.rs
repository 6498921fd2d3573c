//! The API strategy for ResourceQuota.

use std::collections::HashSet;

use serde_json::json;

use super::persistentvolumeclaim::canonical_quantity_at;
use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::podspec::resources::{
    is_standard_resource_name, validate_resource_name,
};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::validate;
use crate::object::{Value, meta};

pub(in crate::api::resources) const RESOURCE_QUOTA: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[("spec", FieldValidationRule::Check(validate_quota_spec))],
    status_rules: &[
        ("status.hard", FieldValidationRule::Check(validate_amounts)),
        ("status.used", FieldValidationRule::Check(validate_amounts)),
    ],
    warnings: quota_warnings,
    immutable: &["spec.scopes"],
    new_status: || Some(json!({})),
    columns: &[string_column("Request"), string_column("Limit"), AGE],
    cells: &[
        CellSource::Computed(|object| usage_cell(object, false)),
        CellSource::Computed(|object| usage_cell(object, true)),
        CellSource::Age,
    ],
    returns_deleted: true,
    ..DeclarativeStrategy::DEFAULT
};

const SCOPES: &[&str] = &[
    "Terminating",
    "NotTerminating",
    "BestEffort",
    "NotBestEffort",
    "PriorityClass",
    "CrossNamespacePodAffinity",
    "VolumeAttributesClass",
];

/// Formats used and hard amounts for the Request column, or for the Limit column if `limits` is set.
fn usage_cell(object: &Value, limits: bool) -> Value {
    let hard = meta::at(object, &["status", "hard"]).and_then(Value::as_object);
    let displayed: Vec<String> = hard
        .into_iter()
        .flatten()
        .filter(|(name, _)| name.starts_with("limits.") == limits)
        .map(|(name, _)| {
            let used = canonical_quantity_at(object, &["status", "used", name]);
            format!("{name}: {used}/{}", canonical_quantity_at(object, &["status", "hard", name]))
        })
        .collect();
    displayed.join(", ").into()
}

fn quota_warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let hard = |name: String| {
        validate::parse_quantity(&new["spec"]["hard"][&name]).map(|amount| (name, amount))
    };
    let above_limit = |resource: &str| {
        let (request, low) =
            hard(format!("requests.{resource}")).or_else(|| hard(resource.to_owned()))?;
        let (limit, high) = hard(format!("limits.{resource}"))?;
        (old.is_none() && low > high).then(|| {
            format!("ResourceQuota {request} ({low}) should be less than {limit} ({high})")
        })
    };
    ["cpu", "memory", "ephemeral-storage"].into_iter().filter_map(above_limit).collect()
}

fn validate_amounts(list: &Field, out: &mut Errors) {
    for (name, amount) in list.entries() {
        validate_resource_name(name, &amount, out);
        if name == "storage" {
            out.push(amount.invalid_with_value(name, "must be a standard resource for quota"));
        }
        validate::resource_amount(name, &amount, out);
    }
}

/// Rejects conflicting scopes, and scopes that do not apply to one of the quota's standard resources.
fn validate_scopes(field: &Field, scopes: &HashSet<&str>, hard: &Field, out: &mut Errors) {
    for scope in SCOPES.iter().filter(|scope| scopes.contains(**scope)) {
        if hard
            .entries()
            .any(|(name, _)| is_standard_resource_name(name) && !scope_applies(scope, name))
        {
            out.push(field.invalid("unsupported scope applied to resource"));
        }
    }

    for (item, other) in [("BestEffort", "NotBestEffort"), ("Terminating", "NotTerminating")] {
        if scopes.contains(item) && scopes.contains(other) {
            out.push(field.invalid("conflicting scopes"));
        }
    }
}

fn scope_applies(scope: &str, resource: &str) -> bool {
    match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => {
            matches!(resource, "persistentvolumeclaims" | "requests.storage")
        }
        _ => matches!(resource.rsplit('.').next(), Some("pods" | "cpu" | "memory")),
    }
}

fn validate_quota_spec(spec: &Field, out: &mut Errors) {
    let hard = spec.get("hard");
    let scopes = spec.get("scopes");
    validate_amounts(&hard, out);

    if scopes.items().any(|scope| !SCOPES.contains(&scope.str_or_empty())) {
        out.push(scopes.invalid("unsupported scope"));
    }
    validate_scopes(
        &scopes,
        &scopes.items().map(|scope| scope.str_or_empty()).collect(),
        &hard,
        out,
    );

    let selector = spec.get("scopeSelector");
    let expressions = selector.get("matchExpressions");
    validate_scopes(
        &expressions,
        &validate::distinct_field_values(&expressions, "scopeName"),
        &hard,
        out,
    );

    for requirement in expressions.items() {
        // Upstream omits the `matchExpressions` index from the field paths of scope selector errors.
        let scope = expressions.named_child("scopeName", requirement.get("scopeName").value());
        let operator = expressions.named_child("operator", requirement.get("operator").value());
        let values = expressions.named_child("values", requirement.get("values").value());

        if !SCOPES.contains(&scope.str_or_empty()) {
            out.push(scope.invalid_with_value(scope.str_or_empty(), "unsupported scope"));
        } else if !scope.str_or_empty().ends_with("Class") && operator.str_or_empty() != "Exists" {
            out.push(
                operator
                    .invalid(format!("must be 'Exists' when scope is {}", scope.str_or_empty())),
            );
        }

        match operator.str_or_empty() {
            "In" | "NotIn" if values.is_empty() => out.push(values.required(
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            )),
            "Exists" | "DoesNotExist" if !values.is_empty() => out.push(values.invalid(
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            )),
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            other => out.push(operator.invalid_with_value(other, "not a valid selector operator")),
        }
    }
}
